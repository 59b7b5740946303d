//! The stable names of findings.
//!
//! The comments in the table are written for users, because `docs/reference/findings.md` is generated from them.

use std::cmp::Ordering;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::domain::text::quote;
use crate::domain::{Invalid, NewerName};

/// Defines `FindingCode` from groups of the form `GROUP { Variant = "name", ... }`. Each group also becomes a constant
/// that lists its codes, and each variant's doc comment becomes the text that `describe` returns.
macro_rules! finding_codes {
    ($(#[$group_doc:meta] $group:ident { $($(#[doc = $doc:literal])+ $variant:ident = $name:literal,)* })*) => {
        /// Names a kind of [`Finding`](super::Finding) in the API, the CLI, metrics and acknowledgements.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(try_from = "String", into = "String")]
        pub enum FindingCode {
            $($($(#[doc = $doc])+ $variant,)*)*
            /// A code that only a newer release knows. Deserialization accepts it, so that this release can read the
            /// responses of that one. `from_str` rejects it, so that a user's typing error is reported.
            Newer(NewerName),
        }

        impl FindingCode {
            $(#[$group_doc] pub const $group: &[Self] = &[$(Self::$variant),*];)*
            const ALL: &[Self] = &[$($(Self::$variant,)*)*];

            /// Returns the name, such as `open-slot`.
            #[must_use]
            pub fn as_str(&self) -> &str {
                match self {
                    $($(Self::$variant => $name,)*)*
                    Self::Newer(name) => name.as_str(),
                }
            }

            /// Returns what the code means, as Markdown. It is empty for the code of a newer release.
            #[must_use]
            pub const fn describe(self) -> &'static str {
                match self {
                    $($(Self::$variant => concat!($($doc),+).trim_ascii_start(),)*)*
                    Self::Newer(_) => "",
                }
            }
        }
    };
}

finding_codes! {
    /// The differences between the nodes and the recorded topology, the most urgent first.
    DRIFT {
        /// Peers have an outdated address for a running node, or none.
        StaleAddress = "stale-address",
        /// Primaries reply to clients with `CLUSTERDOWN`.
        ClusterDown = "cluster-down",
        /// Other nodes flag a node as failed, although the controller can reach it.
        MarkedFailed = "marked-failed",
        /// No node owns slots that the slot table assigns to a shard.
        Uncovered = "uncovered",
        /// Nodes of different shards claim the same slot.
        TwoOwners = "two-owners",
        /// The wrong shard owns a slot, or a second primary of the right shard does.
        ForeignClaim = "foreign-claim",
        /// A slot is marked as migrating or importing, but no rollout is moving it.
        OpenSlot = "open-slot",
        /// A node cannot be queried.
        Unreachable = "unreachable",
        /// The server at a node's address has another ID or has left the cluster, or a second server has its ID.
        OtherNode = "other-node",
        /// A node replies, but is not healthy. A full copy to a replica counts only once it has lasted long.
        UnhealthyNode = "unhealthy-node",
        /// A replica has become the primary of its shard. The leader records that by itself.
        Failover = "failover",
        /// A node has the wrong role, or replicates the wrong node or an old address.
        ReplicaElsewhere = "replica-elsewhere",
        /// The servers know a node that is not in the topology.
        UnknownNode = "unknown-node",
        /// A node of the topology has forgotten its peers, or they have forgotten it.
        MissingNode = "missing-node",
        /// A primary has a stale view of who owns a slot.
        Disagreement = "disagreement",
        /// A Valkey replica still marks a slot as open, and must not be promoted.
        OpenAtReplica = "open-at-replica",
        /// A node holds keys to which no client is sent. The leader's polls do not look for them. A plan that could
        /// delete or reveal them needs an acknowledgement, and one that cannot count them fails.
        StrayKeys = "stray-keys",
    }

    /// The checks that follow from a plan and the recorded topology.
    PLAN {
        /// Warns if slots remain without an owner.
        Coverage = "coverage",
        /// Says whether the controller moves the values of a cache and fills its new replicas, and warns if it does
        /// not.
        CacheValues = "cache-values",
        /// Slots get a new owner without their keys. Needs an acknowledgement, except for a cache.
        DataLoss = "data-loss",
        /// Fails if the cluster's driver does not support an action.
        Driver = "driver",
        /// A revert leaves an active shard without slots.
        Emptied = "emptied",
        /// All replicas of a shard are on the host of its primary, and the cluster has other hosts. A Redis plan that
        /// causes this needs an acknowledgement.
        HostSingle = "host-single",
        /// Warns that a failover of a target can lose keys at the `fast` pace, and says how many.
        KeysAtRisk = "keys-at-risk",
        /// States the fewest moves for the goal, and warns if the plan has more.
        Minimal = "minimal",
        /// Warns of irregularities in the input file of an offline plan.
        Nodes = "nodes",
        /// Warns that a draining shard keeps some slots.
        NotEmptied = "not-emptied",
        /// Warns that a load plan does not reach its tolerance.
        NotReached = "not-reached",
        /// Warns that a plan which moves slots leaves a shard above or below its share.
        OffBalance = "off-balance",
        /// Lists the actions that a rollback does not undo.
        OneWay = "one-way",
        /// Warns that the statistics omit shards or slots.
        PartialStatistics = "partial-statistics",
        /// Warns that a promoted cache replica may lack values that its primary has.
        Promotion = "promotion",
        /// Counts the slots that the plan closes and returns to their owners.
        Repair = "repair",
        /// Warns that the approval of this switchover covers a whole roll.
        Roll = "roll",
        /// A shard has no replica. A Redis plan that causes this needs an acknowledgement, unless no other shard has
        /// one before the plan. A replica that is down or runs as a primary is no reason to erase another.
        SingleNodeShard = "single-node-shard",
        /// A cache has plain keys, so servers can serve old values. A revert and the return of an unflushed node need
        /// an acknowledgement.
        StaleCache = "stale-cache",
        /// Warns that a shard has no synchronized replica during part of the rollout.
        TemporarilyUnreplicated = "temporarily-unreplicated",
        /// Lists the times at which actions start.
        TimeWindows = "time-windows",
        /// Warns that the driver ignores a rate limit of the plan.
        UnenforcedLimit = "unenforced-limit",
        /// Needs an acknowledgement to assign slots that no known node has. A forgotten owner would lose its keys.
        UnknownOwner = "unknown-owner",
        /// All nodes of a shard are in one zone. A Redis plan that causes this needs an acknowledgement, unless the
        /// other shards are like that.
        ZoneSingle = "zone-single",
    }

    /// The checks that compare a plan with the live state of Redis servers.
    SERVERS {
        /// States what an abort would do.
        Abort = "abort",
        /// Fails if the controller's user lacks a command, and warns if that cannot be checked. Needs Redis 7 or later.
        AclPermissions = "acl-permissions",
        /// Needs an acknowledgement if a sampled key would block its servers for too long, or if key sizes are unknown.
        BigKey = "big-key",
        /// Warns that classic migration keeps a slot open for seconds. Commands that use several of its keys can fail
        /// meanwhile.
        CrowdedSlot = "crowded-slot",
        /// Warns that a node could not load a full copy from the replica that the plan promotes, except in a roll.
        DataFormat = "data-format",
        /// Needs an acknowledgement if a repair deletes stray keys, or if Valkey deletes them in a promotion.
        DiscardKeys = "discard-keys",
        /// Warns that the round trips from slotkeeper to the servers at least double the duration.
        Distance = "distance",
        /// Fails if there is drift that affects the plan, and that the plan does not fix.
        Drift = "drift",
        /// Names one thing that is wrong, and that the repair is about.
        Fault = "fault",
        /// Needs an acknowledgement if a target lacks a replica or persistence that its source has, or if none of its
        /// replicas is reachable.
        LessDurable = "less-durable",
        /// A replica lacks an ACL user of its primary, or the primary could not log in to it. A plan that promotes it
        /// needs an acknowledgement.
        Lockout = "lockout",
        /// Fails if a node that is marked as lost is running. Warns if it accepts connections but does not reply.
        LostNodeRunning = "lost-node-running",
        /// Fails if a server cannot join or leave.
        Membership = "membership",
        /// Fails if the keys do not fit into a target or into a replica to promote. Needs an acknowledgement if a node
        /// would evict keys, and warns if little memory remains. `check` warns of a primary that will soon refuse
        /// writes.
        Memory = "memory",
        /// Names the method. Fails if none works between a source and its target, and warns if a requirement could not
        /// be verified.
        MigrationMethod = "migration-method",
        /// Needs an acknowledgement if a node is not known to have a module of the server whose keys it gets.
        MissingModule = "missing-module",
        /// Needs an acknowledgement if a repair takes in a server that has keys.
        NewIdentity = "new-identity",
        /// Warns that the slots cannot move back, so a rollback will be refused.
        NoRollback = "no-rollback",
        /// Warns that slots move while `cluster-node-timeout` is below 2 s.
        NodeTimeout = "node-timeout",
        /// Fails while another slotkeeper holds the cluster, or while another tool migrates slots. A tool that is
        /// silent for more than 3 s goes unnoticed.
        OtherMigration = "other-migration",
        /// Fails if a primary is unavailable, and warns if a replica of an affected shard is.
        Reachable = "reachable",
        /// Needs an acknowledgement if a repair reconnects a replica that may have more keys than its primary.
        ReplicaAhead = "replica-ahead",
        /// Warns that a replica is disconnected, synchronizing or more than 16 MiB behind.
        ReplicaLag = "replica-lag",
        /// Warns that the servers may move a spare replica to a primary that the plan leaves without one.
        ReplicaMigration = "replica-migration",
        /// Fails if a replica to promote is unreachable or does not replicate.
        ReplicaNotInSync = "replica-not-in-sync",
        /// Warns that clients may read from replicas, which can answer nil for keys that have moved.
        ReplicaReads = "replica-reads",
        /// Warns that a new server, a new replica or a replica to promote has other ACL users, limits, events or
        /// persistence than the server whose keys it gets.
        ServerSettings = "server-settings",
        /// `check` warns of Redis 7.0.13 to 7.0.15 and 7.2.0 to 7.2.3. There, a plan needs an acknowledgement to move
        /// slots that an abort has rolled back, or to take slots back from another owner.
        SlotLossBug = "slot-loss-bug",
        /// Needs an acknowledgement if the node that replaces a lost primary has missed writes.
        StaleReplica = "stale-replica",
        /// Warns that a source has sharded channels, clients that cache replies, or subscribers of keyspace events.
        /// These do not move with a slot.
        Subscribers = "subscribers",
        /// Needs an acknowledgement if replicas must replace lost primaries without an election.
        Takeover = "takeover",
        /// Warns that settings could not be read. The other checks then assume the worst.
        UnknownFacts = "unknown-facts",
        /// Warns that keys could not be sampled, or that the sample does not explain a server's memory.
        Unsampled = "unsampled",
        /// Fails if a server is older than 6.2, or if a target cannot read the data of a source. Warns if a target is
        /// older than a source.
        Versions = "versions",
        /// Fails if a primary rejects the writes or the new replica that the plan needs, or if the plan would stop
        /// writes by leaving a shard below `min-replicas-to-write`. Warns if a shard that it changes stays below that.
        Writable = "writable",
    }

    /// The risks that only `slotkeeper check` reports.
    STANDING {
        /// A primary with slots writes nothing to disk.
        Durability = "durability",
        /// Nodes are in maintenance, so their outages are not reported as failures.
        Maintenance = "maintenance",
        /// One zone or host has so many primaries that the others could not elect their replicas, and another layout
        /// would avoid that.
        PrimariesConcentrated = "primaries-concentrated",
        /// A primary replicates to more servers than its shard has replicas. One may be a forgotten node or a backup
        /// tool.
        UnknownReplica = "unknown-replica",
    }
}

impl FindingCode {
    /// Returns whether the finding says that a slot has no owner or the wrong one, or is `MIGRATING` or `IMPORTING`.
    #[must_use]
    pub const fn affects_ownership(self) -> bool {
        matches!(self, Self::Uncovered | Self::TwoOwners | Self::ForeignClaim | Self::OpenSlot)
    }

    /// Returns a key that sorts the most urgent drift first, and all other codes last.
    #[must_use]
    pub fn rank(self) -> usize {
        Self::DRIFT.iter().position(|code| *code == self).unwrap_or(Self::DRIFT.len())
    }
}

impl fmt::Display for FindingCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for FindingCode {
    type Err = Invalid;
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let known = Self::ALL.iter().copied().find(|name| name.as_str() == text);
        known.ok_or_else(|| Invalid::new("check", format!("{} is unknown", quote(text))))
    }
}

impl TryFrom<String> for FindingCode {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().or_else(|unknown| NewerName::try_from(text).map(Self::Newer).map_err(|_| unknown))
    }
}

impl From<FindingCode> for String {
    fn from(name: FindingCode) -> Self {
        name.as_str().to_owned()
    }
}

/// Orders by text, so that every release sorts a set in the same way.
impl Ord for FindingCode {
    fn cmp(&self, other: &Self) -> Ordering {
        self.as_str().cmp(other.as_str())
    }
}

impl PartialOrd for FindingCode {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
