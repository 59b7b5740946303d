//! The status of a node, and the load of nodes, shards and clusters, as the API and the web console show them.
//!
//! The leader of the controllers polls every Redis node. The results change all the time, so it keeps them in memory
//! and not in the Raft log. The other members ask the leader for them.

use serde::{Deserialize, Serialize};

use crate::domain::{Condition, Diagnosis, NodeFacts};

/// What a node is doing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// What is wrong with the node, or `None` if it is healthy.
    pub diagnosis: Option<Diagnosis>,
    /// What the server last reported, or `None` if it has not answered yet. The figures are kept while it is down.
    pub server: Option<ServerFigures>,
}

/// The figures that a server reported.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerFigures {
    /// Milliseconds since the figures were read.
    pub age_ms: u64,
    /// `redis` or `valkey`.
    pub product: String,
    /// The server version.
    pub version: String,
    /// Whether the server calls itself a replica.
    pub is_replica: bool,
    /// Memory, keys, operations and lag.
    pub load: LoadFigures,
}

/// The load of a node, a shard or a cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadFigures {
    /// Memory in use.
    pub used_bytes: u64,
    /// `maxmemory`, if it is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
    /// Keys in all databases.
    pub keys: u64,
    /// Commands per second.
    pub ops_per_second: u64,
    /// How many bytes of its primary's replication stream a replica has not applied, or `None` without a link to a
    /// primary. For a shard or a cluster, this is the largest lag of its replicas.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_bytes: Option<u64>,
}

impl NodeStatus {
    /// Returns the node's condition.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.diagnosis.as_ref().map_or(Condition::Healthy, |diagnosis| diagnosis.condition)
    }

    /// Returns the load if the last poll has read it.
    #[must_use]
    pub fn current_load(&self) -> Option<LoadFigures> {
        if !self.condition().is_available() {
            return None;
        }
        Some(self.server.as_ref()?.load)
    }

    /// Returns the load of the shard whose recorded primary is this node, with the largest lag of its `replicas`.
    ///
    /// Returns `None` if the load is unknown, or if the server calls itself a replica. Redis can turn a primary that
    /// has lost its last slot into a replica of another shard, whose keys would then be counted twice.
    #[must_use]
    pub fn shard_load<'a>(&self, replicas: impl IntoIterator<Item = &'a Self>) -> Option<LoadFigures> {
        if self.server.as_ref()?.is_replica {
            return None;
        }
        let lag_bytes = replicas.into_iter().filter_map(|replica| replica.current_load()?.lag_bytes).max();
        Some(LoadFigures { lag_bytes, ..self.current_load()? })
    }
}

impl From<&NodeFacts> for ServerFigures {
    fn from(facts: &NodeFacts) -> Self {
        let memory = facts.memory.as_ref();
        Self {
            age_ms: 0,
            product: facts.server.clone(),
            version: facts.version.clone(),
            is_replica: facts.is_replica(),
            load: LoadFigures {
                used_bytes: memory.map_or(0, |memory| memory.used_bytes),
                max_bytes: memory.map(|memory| memory.max_bytes).filter(|bytes| *bytes > 0),
                keys: facts.keys.unwrap_or(0),
                ops_per_second: facts.ops_per_second,
                lag_bytes: facts.replica().and_then(|replica| replica.lag_bytes),
            },
        }
    }
}

impl LoadFigures {
    /// Adds up the loads of shards. The total has a memory limit only if every shard has one.
    #[must_use]
    pub fn total(shards: impl IntoIterator<Item = Self>) -> Option<Self> {
        shards.into_iter().reduce(|sum, load| Self {
            used_bytes: sum.used_bytes.saturating_add(load.used_bytes),
            max_bytes: sum.max_bytes.zip(load.max_bytes).map(|(sum, max)| sum.saturating_add(max)),
            keys: sum.keys.saturating_add(load.keys),
            ops_per_second: sum.ops_per_second.saturating_add(load.ops_per_second),
            lag_bytes: sum.lag_bytes.max(load.lag_bytes),
        })
    }
}
