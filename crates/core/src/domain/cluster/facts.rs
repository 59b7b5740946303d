//! What slotkeeper has read from one Redis server, mostly with `INFO` and `CONFIG GET`. The planner uses it to tell
//! whether a plan is safe.
//!
//! Clients cannot read stray keys. Such keys remain, for example, after a `CLUSTER SETSLOT STABLE` in the middle of a
//! migration.

use std::collections::BTreeSet;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::domain::{Address, Diagnosis, Finding, Host, MemoryFacts, NodeId, ServerVersion, SlotSet, plural};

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
    /// Whether the node has been declared dead, so that plans no longer rely on it.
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

    /// Reports the node if it replies and its stray keys could not be counted.
    #[must_use]
    pub fn find_uncounted_keys(&self) -> Option<Finding> {
        let is_uncounted = self.is_in_service() && self.has_failed_count();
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

    /// Returns whether the node runs the controller's commands, and has not been declared dead.
    pub(super) fn is_in_service(&self) -> bool {
        !self.lost && self.outage().is_none()
    }

    /// Returns why the node does not run the controller's commands, or `None` if it does.
    #[must_use]
    pub fn outage(&self) -> Option<&Diagnosis> {
        self.diagnosis.as_ref().filter(|diagnosis| !diagnosis.condition.is_available())
    }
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
