//! The types of the fields of a [`Finding`](super::Finding), which is a fact that slotkeeper reports about a plan or a
//! cluster.

use std::fmt;

use crate::domain::Diagnosis;

/// How a sentence names a node or a shard: by an address, unless it has a name that people chose.
pub type Name = String;

/// A node or a shard that an acknowledgement refers to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Named<Id> {
    /// What the acknowledgement records.
    pub id: Id,
    /// What the reviewer reads.
    pub name: Name,
}

impl<Id> fmt::Display for Named<Id> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// How much memory a primary uses, or would use after a plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryUsage {
    /// The primary.
    pub node: Name,
    /// The estimated use.
    pub bytes: u64,
    /// `maxmemory`, or the host's memory if that is not set.
    pub capacity_bytes: u64,
    /// Whether the capacity is the host's memory.
    pub is_host_memory: bool,
}

/// Why a replica cannot be promoted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unready {
    /// It does not run the controller's commands.
    Unavailable(Diagnosis),
    /// It replicates no server.
    NoReplica,
    /// Its replication link is down.
    Unlinked,
}

/// What a replica has missed of the writes of its lost primary, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MissedWrites {
    /// The writes of this many seconds.
    Seconds(u64),
    /// The replica cannot tell when it was last in sync.
    Unknown,
    /// The replica is empty.
    All,
}

/// What happened when a node was asked for its view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Absence {
    /// The query failed with this error.
    NoReply(String),
    /// Another server has taken the node's address, so there was nothing to query.
    NoAddress,
    /// The server has the node's ID, but belongs to no cluster or to another.
    Outside,
    /// The server has another ID.
    OtherId {
        /// Whether it has no keys and knows no other node, as after a restart without its files.
        is_empty: bool,
    },
    /// The server reports no ID.
    NoId,
}

/// What the absence of a primary means for clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The number of slots that no node serves.
    pub slots: usize,
    /// Whether a replica of the shard is reachable.
    pub has_replica: bool,
    /// Whether other primaries reply with `CLUSTERDOWN`.
    pub stops_cluster: bool,
}

/// How the role of a node differs from the topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WrongRole {
    /// The recorded primary is a replica.
    Demoted,
    /// A recorded replica is a primary.
    Promoted,
    /// The node is a replica, but its peers take it for a primary.
    TakenForPrimary,
    /// The node replicates this node of another shard.
    FollowsOtherShard(Name),
    /// The node replicates this node of its shard, which is not the primary.
    FollowsReplica(Name),
    /// The node tries to reach this primary at an old address.
    FollowsOldAddress(Name),
}

/// The numbers of a shard that has too few replicas to accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaShortage {
    /// The highest `min-replicas-to-write` of its nodes.
    pub required: u64,
    /// The number of its synchronized replicas.
    pub replicas: u64,
}
