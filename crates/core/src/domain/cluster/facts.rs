//! What slotkeeper has read from the Redis servers of a cluster, and simple questions about it.
//!
//! [`NodeFacts`] has the state and the settings of one Redis server, mostly from `INFO` and `CONFIG GET`. A [`Sample`]
//! has the key counts and sizes of the slots that a plan moves. The planner uses both to tell whether a plan is safe,
//! for example whether a target has enough memory. It reports each problem as a [`Finding`].
//!
//! A *survey* is one reading of all nodes. A node is *lost* if it has been declared dead, so that plans no longer rely
//! on it. *Stray keys* are keys in slots that their node does not own, so clients cannot read them. They remain, for
//! example, if someone sends `CLUSTER SETSLOT STABLE` in the middle of a migration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::domain::{
    Address, Diagnosis, Finding, Host, MemoryFacts, NodeId, ServerVersion, ShardId, Slot, SlotSet, plural,
};

/// The observed state of one node. A fact that was not read, or could not be read, is `None`.
///
/// A driver reads the server's status and configuration. The controller then sets `address`, `lost`, `alive` and
/// `missed_s`, which also depend on the topology and on other nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeFacts {
    /// The address at which clients connect to the node.
    pub address: String,
    /// What is wrong with the node, such as that it does not reply. `None` if nothing is. If the node is
    /// [unavailable](Self::outage), only `address`, `lost` and `alive` are meaningful.
    pub diagnosis: Option<Diagnosis>,
    /// The node ID that the server reports.
    pub id: Option<NodeId>,
    /// The address of a second server that has this node's ID.
    pub duplicate: Option<Address>,
    /// A hash of the server's process, role, epochs and counts of slots and peers. It changes with most changes of the
    /// server's `CLUSTER NODES` output, but not when a slot is opened or closed.
    pub cluster_hash: u64,
    /// Whether the node is marked as lost.
    pub lost: bool,
    /// Whether the node is running despite being marked as lost.
    pub alive: bool,
    /// For how many seconds this replica's primary kept running after their replication link had broken. A promotion of
    /// the replica loses the writes of that time. `None` if no gap is known, and [`u64::MAX`] if the replica has had no
    /// link since it started.
    pub missed_s: Option<u64>,
    /// A random ID that changes on every restart.
    pub run_id: Option<String>,
    /// The seconds since the server started.
    pub uptime_s: Option<u64>,
    /// `redis` or `valkey`.
    pub server: String,
    /// The server version as reported, or an empty string. See [`Self::release`].
    pub version: String,
    /// Whether cluster mode is enabled.
    pub cluster: Option<bool>,
    /// Whether `CLUSTER INFO` reports `cluster_state:ok`.
    pub serves: Option<bool>,
    /// The server's addresses.
    pub endpoints: Option<Endpoints>,
    /// The number of keys in all databases.
    pub keys: Option<u64>,
    /// The slots for which no client is sent to this node, so that any key in them is a stray key. Empty unless stray
    /// keys were counted.
    pub foreign_slots: SlotSet,
    /// The number of its keys in `foreign_slots`.
    pub stray_keys: StrayCount,
    /// The stray keys that this replica would delete if it replaced its primary. Valkey does that on a promotion.
    pub keys_lost_on_promotion: StrayCount,
    /// The commands per second, averaged by the server over about two seconds.
    pub ops_per_second: u64,
    /// The number of channels and patterns with subscribers, without sharded channels.
    pub subscriptions: u64,
    /// The number of sharded channels with subscribers.
    pub sharded_channels: u64,
    /// The number of clients that cache replies and rely on this server to invalidate them.
    pub tracking_clients: u64,
    /// `notify-keyspace-events`.
    pub keyspace_events: Option<String>,
    /// The memory in use, and its limits.
    pub memory: Option<MemoryFacts>,
    /// `proto-max-bulk-len` in bytes.
    pub bulk_max_bytes: Option<u64>,
    /// The names of the loaded modules, without those that are built into the server.
    pub modules: Option<BTreeSet<String>>,
    /// The replication stream to which `offset` refers.
    pub replication_id: Option<String>,
    /// The replication offset in bytes.
    pub offset: Option<u64>,
    /// The number of replicas that wait for or receive a full copy from this server.
    pub syncing_replicas: usize,
    /// The addresses that this server's connected replicas have given it.
    pub downstream: Vec<Address>,
    /// Whether the server is a primary or a replica.
    pub role: ReplicationRole,
    /// The persistence level.
    pub durability: Durability,
    /// Whether the last snapshot or the last write to the AOF has failed.
    pub has_disk_error: bool,
    /// `cluster-allow-replica-migration`.
    pub replica_migration: Option<bool>,
    /// The replicas that the server needs as a primary to accept writes (`min-replicas-to-write`).
    pub min_replicas: u64,
    /// `cluster-node-timeout`.
    pub node_timeout_ms: Option<u64>,
    /// The controller's ACL user.
    pub user: Option<String>,
    /// The names of all ACL users.
    pub users: Option<BTreeSet<String>>,
    /// Whether the server has a password with which it logs in to a primary (`masterauth`).
    pub has_primary_auth: Option<bool>,
    /// Commands that the controller needs but that its ACL user may not run.
    pub denied: Option<Vec<String>>,
}

/// The result of counting stray keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StrayCount {
    /// The survey did not count, because it was not asked to or because the node cannot have such keys.
    #[default]
    Skipped,
    /// The survey has asked the server, but got no count.
    Failed,
    /// The server has this many.
    Counted(u64),
}

impl StrayCount {
    /// Returns the number of keys that were found.
    #[must_use]
    pub const fn found(self) -> u64 {
        if let Self::Counted(keys) = self { keys } else { 0 }
    }
}

impl From<Option<u64>> for StrayCount {
    fn from(keys: Option<u64>) -> Self {
        keys.map_or(Self::Failed, Self::Counted)
    }
}

/// The role that a server reports in `INFO replication`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ReplicationRole {
    /// The server has not reported a role.
    #[default]
    Unknown,
    /// The server replicates no other server.
    Primary,
    /// The server replicates another server, or tries to.
    Replica(ReplicaFacts),
}

/// The state of a replica's link to its primary.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplicaFacts {
    /// Whether the replication link is up.
    pub is_linked: bool,
    /// The address from which the replica replicates, or tries to.
    pub upstream: Option<Address>,
    /// How many bytes of its primary's stream the replica has not applied. `None` without a link to the primary.
    pub lag_bytes: Option<u64>,
    /// When the replication link went down, in Unix milliseconds on the server's clock. `None` while it is up, and 0 if
    /// it was never up.
    pub link_lost_ms: Option<u64>,
}

impl NodeFacts {
    /// Returns the product and its version.
    #[must_use]
    pub fn release(&self) -> Option<ServerVersion> {
        ServerVersion::parse(&self.server, &self.version)
    }

    /// Returns the required commands that the controller's user is known to be denied.
    #[must_use]
    pub fn denied_commands(&self) -> &[String] {
        self.denied.as_deref().unwrap_or_default()
    }

    /// Names the settings and `INFO` fields that a full survey has failed to read.
    #[must_use]
    pub fn list_unknown(&self) -> Vec<&'static str> {
        let facts = [
            ("used_memory, maxmemory", self.memory.is_none()),
            ("master_repl_offset", self.offset.is_none()),
            ("keyspace", self.keys.is_none()),
            ("appendfsync, save", self.durability == Durability::Unknown),
            ("cluster-allow-replica-migration", self.replica_migration.is_none()),
            ("cluster-node-timeout", self.node_timeout_ms.is_none()),
            ("proto-max-bulk-len", self.bulk_max_bytes.is_none()),
            ("notify-keyspace-events", self.keyspace_events.is_none()),
            ("ACL users", self.users.is_none()),
            ("modules", self.modules.is_none()),
            ("stray keys", self.has_failed_count()),
        ];
        facts.into_iter().filter_map(|(name, is_unknown)| is_unknown.then_some(name)).collect()
    }

    fn has_failed_count(&self) -> bool {
        [self.stray_keys, self.keys_lost_on_promotion].contains(&StrayCount::Failed)
    }

    /// Returns the state of the replication link if the server is known to be a replica.
    #[must_use]
    pub const fn replica(&self) -> Option<&ReplicaFacts> {
        match &self.role {
            ReplicationRole::Replica(replica) => Some(replica),
            ReplicationRole::Primary | ReplicationRole::Unknown => None,
        }
    }

    /// Returns whether the server is known to be a replica.
    #[must_use]
    pub const fn is_replica(&self) -> bool {
        self.replica().is_some()
    }

    /// Returns whether the server is a replica whose replication link is up.
    #[must_use]
    pub fn is_linked_replica(&self) -> bool {
        self.replica().is_some_and(|replica| replica.is_linked)
    }

    /// Returns whether the server is a replica whose replication link is down.
    #[must_use]
    pub fn is_unlinked_replica(&self) -> bool {
        self.replica().is_some_and(|replica| !replica.is_linked)
    }

    /// Returns whether the node is a replica and has stray keys that its primary lacks. Before Redis 7.2, a primary
    /// that loses a slot deletes its keys without telling its replicas.
    #[must_use]
    pub const fn is_replica_with_stray_keys(&self) -> bool {
        self.stray_keys.found() > 0 && self.is_replica()
    }

    /// Returns whether the node is a disconnected replica that may have more keys than its running `primary`. It loses
    /// the difference when it reconnects, for example to a primary that has restarted without persistence.
    #[must_use]
    pub fn is_ahead_of(&self, primary: &Self) -> bool {
        let is_running = |node: &Self| !node.lost && node.outage().is_none();
        // An unknown count is taken in the way that is least safe: as many on this node, and as none on the primary.
        let may_have_more = self.keys.is_none_or(|keys| keys > primary.keys.unwrap_or(0));
        self.is_unlinked_replica() && is_running(self) && is_running(primary) && may_have_more
    }

    /// Reports the node if it replies and its stray keys could not be counted.
    #[must_use]
    pub fn find_uncounted_keys(&self) -> Option<Finding> {
        let is_uncounted = self.outage().is_none() && !self.lost && self.has_failed_count();
        is_uncounted.then(|| Finding::UncountedStrayKeys(self.address.clone()))
    }

    /// Returns whether the server is known to hold no keys.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys == Some(0) && self.outage().is_none()
    }

    /// Returns whether the server reports keys, or is available and does not report their number.
    #[must_use]
    pub fn may_hold_keys(&self) -> bool {
        self.keys.map_or_else(|| self.outage().is_none(), |keys| keys > 0)
    }

    /// Describes the number of keys, as in "3 keys".
    #[must_use]
    pub fn describe_keys(&self) -> String {
        self.keys.map_or_else(|| "an unknown number of keys".to_owned(), |keys| plural(keys, "key"))
    }

    /// Returns why the node does not run the controller's commands, or `None` if it does.
    #[must_use]
    pub fn outage(&self) -> Option<&Diagnosis> {
        self.diagnosis.as_ref().filter(|diagnosis| !diagnosis.condition.is_available())
    }

    /// Reports this replica if it could not hold the data of `primary`.
    ///
    /// A replica ignores its `maxmemory` until it is promoted. A full cache with the same limit on both is no problem.
    #[must_use]
    pub fn find_memory_shortage(&self, primary: &Self) -> Option<Finding> {
        let (address, MemoryFacts { used_bytes, max_bytes, .. }) = (&self.address, self.memory.as_ref()?);
        let primary_max_bytes = primary.memory.as_ref().map_or(0, |memory| memory.max_bytes);
        // A `maxmemory` of 0 means that there is no limit.
        let is_lower = *max_bytes > 0 && (primary_max_bytes == 0 || *max_bytes < primary_max_bytes);
        (is_lower && primary.outage().is_none() && used_bytes > max_bytes).then(|| Finding::ReplicaTooSmall {
            node: address.clone(),
            used_bytes: *used_bytes,
            max_bytes: *max_bytes,
        })
    }

    /// Returns the ACL users that `member` has and this server is known to lack.
    #[must_use]
    pub fn list_missing_users<'a>(&'a self, member: &'a Self) -> Vec<&'a String> {
        let (Some(own), Some(expected)) = (&self.users, &member.users) else { return Vec::new() };
        // The controller can have another user on each server.
        expected.difference(own).filter(|user| member.user.as_ref() != Some(*user)).collect()
    }

    /// Describes each way in which this new server would serve clients worse than `member`, or differently. Every
    /// entry is a phrase whose subject is the new server. [`Self::list_unknown`] has what cannot be compared.
    #[must_use]
    pub fn compare_with(&self, member: &Self) -> Vec<String> {
        let users = self.list_missing_users(member).into_iter();
        let mut differences: Vec<String> = users.map(|user| format!("lacks the ACL user {user:?}")).collect();
        if let Some((own, expected)) = self.memory.as_ref().zip(member.memory.as_ref()) {
            // More memory is a common reason to add a server, but no limit at all lets it exhaust its host. No limit is
            // written as 0, so this comparison covers it.
            let is_lower_or_unlimited = own.max_bytes < expected.max_bytes;
            let is_newly_limited = own.max_bytes > 0 && expected.max_bytes == 0;
            if is_lower_or_unlimited || is_newly_limited {
                differences.push(format!("has maxmemory {} instead of {}", own.max_bytes, expected.max_bytes));
            }
            let (own, expected) = (&own.eviction_policy, &expected.eviction_policy);
            if own != expected {
                differences.push(format!("has maxmemory-policy {own:?} instead of {expected:?}"));
            }
        }
        if let Some((own, expected)) =
            self.bulk_max_bytes.zip(member.bulk_max_bytes).filter(|(own, expected)| own < expected)
        {
            differences.push(format!("has proto-max-bulk-len {own} instead of {expected}"));
        }
        if let Some((own, expected)) = self.keyspace_events.as_ref().zip(member.keyspace_events.as_ref())
            && !expected.chars().all(|class| own.contains(class))
        {
            differences.push(format!("has notify-keyspace-events {own:?} instead of {expected:?}"));
        }
        differences
    }
}

/// The addresses at which clients and peers reach a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoints {
    /// The address that clients should use, or `None` if the server's settings could not be read.
    pub preferred: Option<Address>,
    /// The valid hosts of this server. A peer that lists another host for it in `CLUSTER NODES` has an outdated
    /// address.
    pub hosts: Vec<Host>,
    /// The IP address for cluster bus connections: the one that the server announces, or else the one that the
    /// controller connected to.
    pub bus_ip: IpAddr,
    /// The cluster bus port, if reported.
    pub bus_port: Option<u16>,
}

/// A server's persistence level, from weakest to strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Durability {
    /// The persistence settings could not be read.
    #[default]
    Unknown,
    /// Nothing is written to disk.
    None,
    /// A crash loses the writes since the last snapshot.
    Snapshots,
    /// A crash loses the writes that the operating system has not flushed.
    System,
    /// A crash loses about one second of writes.
    EverySecond,
    /// A crash loses no acknowledged write.
    Always,
}

impl Durability {
    /// Describes the level in terms of the server configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "persistence settings unknown",
            Self::None => "no persistence",
            Self::Snapshots => "snapshots only",
            Self::System => "appendfsync no",
            Self::EverySecond => "appendfsync everysec",
            Self::Always => "appendfsync always",
        }
    }
}

/// Key counts and sampled key sizes for a set of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The key count of each requested slot.
    pub keys: BTreeMap<u16, u64>,
    /// The estimated size of each slot in bytes, if available. The estimates for all slots of a server add up to the
    /// data that it reports.
    pub slot_bytes: BTreeMap<u16, u64>,
    /// The data that a server reports beyond what its measured keys explain, by the address of that server.
    pub unexplained: BTreeMap<Address, Unexplained>,
    /// The cumulative CPU time of each slot in microseconds, if the server tracks it.
    pub slot_busy_us: BTreeMap<u16, u64>,
    /// The number of keys whose size was measured.
    pub measured: u64,
    /// The largest measured keys, in descending order of size.
    pub largest: Vec<LargeKey>,
    /// A lower bound on the keys that a shard's primary holds in slots that it does not own. Known only for shards
    /// whose slots were all requested.
    pub stray_keys: BTreeMap<ShardId, u64>,
    /// One message per shard that could not be sampled.
    pub errors: Vec<String>,
}

impl Sample {
    /// Returns the total key count of `slots`, or `None` if any of them was not counted.
    #[must_use]
    pub fn keys_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().map(|slot| self.keys.get(&slot.get()).copied()).sum()
    }

    /// Returns the estimated total size of `slots` in bytes, or `None` if the size of any of them is unknown.
    #[must_use]
    pub fn bytes_in(&self, slots: impl IntoIterator<Item = Slot>) -> Option<u64> {
        slots.into_iter().try_fold(0_u64, |sum, slot| Some(sum.saturating_add(*self.slot_bytes.get(&slot.get())?)))
    }

    /// Like [`Self::bytes_in`], in the worst case that the sample allows.
    ///
    /// A sample can miss a few large keys. Suppose that a server with 100 slots reports 1,000 MB, and its measured keys
    /// explain only 800 MB. `slot_bytes` spreads the other 200 MB over the slots, say 2 MB on each. For 10 of these
    /// slots, `bytes_in` includes 20 MB of that data. This function includes all 200 MB, because the missed keys could
    /// all be there. It does so for each server that has one of `slots`.
    #[must_use]
    pub fn worst_bytes_in(&self, slots: &SlotSet) -> Option<u64> {
        let remainders = self.unexplained.values().filter_map(|memory| {
            let shares = slots.iter().filter_map(|slot| memory.shares.get(&slot.get()).copied());
            // `bytes_in` already includes the shares. Without any, `reduce` yields `None` and the server is skipped.
            Some(memory.bytes.saturating_sub(shares.reduce(u64::saturating_add)?))
        });
        Some(remainders.fold(self.bytes_in(slots.iter())?, u64::saturating_add))
    }
}

/// The data of one server that its measured keys do not explain, and whose slots are therefore unknown.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unexplained {
    /// The size of the data.
    pub bytes: u64,
    /// For each sampled slot that could hold this data, how many of `bytes` were added to its estimate in
    /// [`Sample::slot_bytes`].
    pub shares: BTreeMap<u16, u64>,
}

/// A key and its size.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LargeKey {
    /// The key's slot.
    pub slot: u16,
    /// The key name, escaped and truncated.
    pub name: String,
    /// The size reported by `MEMORY USAGE`.
    pub bytes: u64,
}
