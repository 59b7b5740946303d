//! The response body of `GET /v1/clusters/{cluster}/topology`. `encode` builds it, and `parse` validates it.
//!
//! Unknown fields are ignored so that older clients work with newer controllers.

use serde::{Deserialize, Serialize};

use crate::domain::{Serving, ShardState};

mod delta;
mod encode;
mod parse;

pub use delta::{DeltaKind, OwnedRange, ShardChangeBody, TopologyDelta, TopologyResponse};

/// The value of [`TopologyBody::key_hash`].
pub const KEY_HASH: &str = "crc16-xmodem";
/// The value of [`TopologyBody::hash_tag`] in a cluster with hash tags.
pub const HASH_TAG: &str = "{}";

/// The full topology at one version.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyBody {
    /// Always `full`.
    pub kind: TopologyKind,
    /// Cluster ID. Clients must reject a topology whose ID differs from the cached one, because it describes another
    /// cluster or a recreated one.
    pub cluster_id: String,
    /// Increases when the cluster is restored from a backup. Clients must then replace their entire topology.
    pub generation: u64,
    /// Increases by one with every change that is visible to clients.
    pub epoch: u64,
    /// The version as `GENERATION.EPOCH`, for use in the `after` and `min_version` query parameters. Ignored when a
    /// topology is read from a file.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[cfg_attr(feature = "openapi", schema(required = true, example = "1772460300.41"))]
    pub version: String,
    /// Number of slots: 16384.
    #[cfg_attr(feature = "openapi", schema(example = 16384))]
    pub slots: u32,
    /// Hash function. A key's slot is its hash modulo `slots`.
    #[cfg_attr(feature = "openapi", schema(example = "crc16-xmodem"))]
    pub key_hash: String,
    /// Delimiters of the hash tag in a key. Empty if the entire key is always hashed.
    #[cfg_attr(feature = "openapi", schema(example = "{}"))]
    pub hash_tag: String,
    /// Shards, sorted by ID.
    pub shards: Vec<TopologyShardBody>,
    /// Inclusive ranges of unassigned slots.
    #[cfg_attr(feature = "openapi", schema(example = json!([[16000, 16383]])))]
    pub unassigned: Vec<[u16; 2]>,
    /// Slot ranges being migrated.
    pub moving: Vec<MovingBody>,
    /// The slots that a worker has lost and not yet released. Their new owner waits for that. Omitted if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub releasing: Vec<ReleasingBody>,
    /// The first slot, last slot and ownership number of each range, in ascending order. A slot's number increases when
    /// it gets a new owner. The clients of a cache put it into their stored keys, and workers fence with it. Omitted
    /// if clients store plain keys.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 16383, 1_772_460_301]])))]
    pub ownership: Vec<[u64; 3]>,
}

/// Identifies a full topology response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TopologyKind {
    /// A full topology.
    Full,
}

/// A shard, its nodes and its slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyShardBody {
    /// Shard ID.
    pub id: String,
    /// Relative share of the slots, from 0 to 10000.
    pub weight: u32,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::wire::schema::shard_state))]
    pub state: ShardState,
    /// Primary node.
    pub primary: TopologyNodeBody,
    /// Replica nodes.
    pub replicas: Vec<TopologyNodeBody>,
    /// Inclusive ranges of the slots that the shard owns.
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 5460]])))]
    pub ranges: Vec<[u16; 2]>,
}

/// The address of a data node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TopologyNodeBody {
    /// Node ID.
    pub id: String,
    /// Host name or IP address, without brackets.
    pub host: String,
    /// Client port.
    pub port: u16,
    /// Failure domain, if known.
    pub zone: Option<String>,
    /// The node's ownership number in a `cache` or `none` cluster. Omitted for a replica that clients must not use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ownership: Option<u64>,
    /// The `run_id` from `INFO server` of a Redis server in a `cache` cluster, once the controller has read it. A server
    /// that reports another one has restarted, and may have outdated values.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub run_id: Option<String>,
}

/// A slot range being migrated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MovingBody {
    /// First and last slot.
    #[cfg_attr(feature = "openapi", schema(example = json!([0, 63])))]
    pub range: [u16; 2],
    /// Source shard.
    pub from: String,
    /// Target shard.
    pub to: String,
    /// Whether the source (`from`) or the target (`to`) shard currently serves client requests for these slots.
    #[cfg_attr(feature = "openapi", schema(schema_with = crate::wire::schema::serving))]
    pub serving: Serving,
    /// The ownership number under which the source stored these slots. Omitted if clients store plain keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(nullable = false))]
    pub ownership: Option<u64>,
}

/// Slots that a worker has lost, and may still work on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReleasingBody {
    /// Host of the worker, which may have left `shards`.
    pub host: String,
    /// Port of the worker.
    pub port: u16,
    /// Inclusive ranges of the slots.
    #[cfg_attr(feature = "openapi", schema(example = json!([[0, 99]])))]
    pub ranges: Vec<[u16; 2]>,
    /// How long the new owner waits at most, by its own clock.
    pub timeout_ms: u64,
}

#[cfg(test)]
mod tests;
