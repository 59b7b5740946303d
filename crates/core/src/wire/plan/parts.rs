//! The sections of the plan document, which a reviewer reads before approving a plan.
//!
//! A plan is a list of *actions* in *waves* that can run concurrently. Its *intent* is what was asked for, and its
//! *base* is the cluster state that it was computed from. Its *certificate* proves a lower bound on the moves, from
//! each shard's *band* of acceptable slot counts.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::RebalanceView;
use crate::domain::{
    ActionId, Address, ClusterId, Digest, Fingerprint, Invalid, NodeId, NodeRepair, Pace, Principal, Resize, ShardId,
    ShardState, Slot, SlotRange, Weight, Window,
};
#[cfg(feature = "openapi")]
use crate::wire::schema;
use crate::wire::timestamp::Timestamp;

/// The goal and the desired-state changes that a plan implements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct IntentView {
    /// How the plan evens out all shards. Omitted if it moves only what its changes need.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<RebalanceView>,
    /// The resized shards, if the request had no `rebalance`. The plan makes the fewest moves that these shards, the
    /// draining ones and those outside their bounds need. A shard is `growing` or `shrinking` to its share, `inheriting`
    /// the slots that must move up to its share, or `replacing` the draining shards.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<BTreeMap<String, String>>))]
    pub scope: Option<BTreeMap<ShardId, Resize>>,
    /// The slots that the request has named, if any. The plan then moves no other slot.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(value_type = Option<crate::wire::SlotMoveRequest>))]
    pub move_slots: Option<SlotMoveView>,
    /// New shards that own no slots yet.
    pub add: Vec<ShardWeight>,
    /// Shards to drain.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub drain: Vec<ShardId>,
    /// Drained nodes that leave the topology when the plan succeeds. The `redis` driver has `remove` actions instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub remove: Vec<NodeId>,
    /// Shards with a new weight.
    pub reweight: Vec<ShardWeight>,
    /// Reason given by the author. May be empty.
    pub reason: String,
    /// Whether the plan only switches primaries over.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub switchover: bool,
    /// Whether each removal ends with a shutdown of the server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[cfg_attr(feature = "openapi", schema(required = false))]
    pub shutdown: bool,
    /// The roll that this switchover belongs to. An approval of the plan also covers the roll's later switchovers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub roll: Option<String>,
}

/// Named slots, and the shard that is to own them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotMoveView {
    /// Inclusive slot ranges, including the slots that the shard already owns.
    pub ranges: Vec<SlotRange>,
    /// Shard ID.
    pub to: ShardId,
}

/// A shard and its weight.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardWeight {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
    /// Relative share of the slots, from 0 to 10000.
    #[cfg_attr(feature = "openapi", schema(value_type = u32, maximum = 10000))]
    pub weight: Weight,
}

/// The cluster state that a plan was computed from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BaseView {
    /// Cluster ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub cluster_id: ClusterId,
    /// Cluster generation at planning time.
    pub generation: u64,
    /// Cluster epoch at planning time.
    pub epoch: u64,
    /// SHA-256 of the planner's inputs. The plan becomes stale if they change before it starts.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub fingerprint: Fingerprint,
}

/// Whether a plan is still valid for the current cluster state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct FreshnessView {
    /// `false` if the plan is stale.
    pub fresh: bool,
    /// Current cluster epoch.
    pub epoch: u64,
    /// Changes that made the plan stale.
    pub changes: Vec<String>,
}

/// Summary statistics of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SummaryView {
    /// Number of slots that change owner.
    pub slots: u32,
    /// Number of previously unassigned slots that get an owner.
    #[serde(default)]
    pub assigned: u32,
    /// Number of contiguous slot ranges before the plan.
    pub ranges_before: u32,
    /// Number of contiguous slot ranges after the plan.
    pub ranges_after: u32,
    /// No plan can reach this goal with fewer slot moves. If `load.hot` lists slots that are too busy for any shard,
    /// the bound applies only to plans that put those slots on the same shards as this plan does.
    pub lower_bound: u32,
    /// Whether the plan reaches its goal and `slots` equals `lower_bound`.
    pub minimal: bool,
    /// Number of waves. A wave is a group of actions that may run concurrently.
    pub waves: u32,
    /// Lower bound on the number of waves for these actions and limits.
    pub waves_lower_bound: u32,
    /// Estimated number of keys to move, if known.
    pub keys_est: Option<u64>,
    /// Estimated number of bytes to move, if known.
    pub bytes_est: Option<u64>,
    /// Estimated duration in seconds, as `[min, max]`, if known.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<u64>>))]
    pub eta_seconds: Option<(u64, u64)>,
    /// Largest difference between any shard's slot count and its weighted share of the slots.
    pub worst_deviation: DeviationView,
}

/// A shard's slot count minus its weighted share of the slots. Negative if the shard has too few.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeviationView {
    /// Deviation before the plan.
    pub before: i64,
    /// Deviation after the plan.
    pub after: i64,
}

/// The numbers that prove the lower bound: every plan must move at least `max(surplus, deficit - unassigned, 0)` slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CertificateView {
    /// Total number of slots by which shards exceed their `max` in `bands` before the plan.
    pub surplus: u32,
    /// Total number of slots by which shards fall short of their `min` in `bands` before the plan.
    pub deficit: u32,
    /// Number of unassigned slots.
    pub unassigned: u32,
    /// The minimum and maximum number of slots that each shard may own after the plan, sorted by shard ID.
    pub bands: Vec<BandView>,
}

/// The minimum and maximum number of slots that a shard may own after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BandView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
    /// Minimum number of slots.
    pub min: u32,
    /// Maximum number of slots.
    pub max: u32,
}

/// A shard before and after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardChangeView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub id: ShardId,
    /// Relative share of the slots.
    #[cfg_attr(feature = "openapi", schema(value_type = u32, maximum = 10000))]
    pub weight: Weight,
    /// Desired state.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::shard_state))]
    pub state: ShardState,
    /// Exact weighted share of the slots, as a reduced fraction.
    #[cfg_attr(feature = "openapi", schema(example = "16384/5"))]
    pub quota: String,
    /// Slot count before the plan.
    pub before: u32,
    /// Slot count after the plan.
    pub after: u32,
    /// Target slot count. Always equals `after`.
    pub target: u32,
    /// Configured minimum slot count, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_slots: Option<u16>,
    /// Configured maximum slot count, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_slots: Option<u16>,
    /// Slots that must not leave this shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub pinned: Vec<SlotRange>,
    /// The shard's nodes when the plan was proposed, primary first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub nodes: Vec<NodeId>,
    /// The `HOST:PORT` that each entry of `nodes` had when the plan was proposed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub addresses: Vec<Address>,
    /// Memory of the shard's primary. Omitted if unknown. Not covered by the digest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory: Option<ShardMemoryView>,
}

/// The memory of a shard's primary before and after the plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardMemoryView {
    /// Bytes in use when the plan was proposed.
    pub before_bytes: u64,
    /// Estimated bytes in use after the rollout.
    pub after_bytes: u64,
    /// `maxmemory`. Omitted if it is not set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes: Option<u64>,
}

/// All moves between one pair of shards.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MoveView {
    /// Source shard, or `null` for unassigned slots.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub from: Option<ShardId>,
    /// Target shard.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub to: ShardId,
    /// Inclusive slot ranges. Adjacent ranges are merged.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
    pub ranges: Vec<SlotRange>,
    /// Number of slots.
    pub slots: u32,
}

/// One step of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ActionView {
    /// Action ID: `a-1`, `a-2` and so on.
    #[cfg_attr(feature = "openapi", schema(value_type = String, example = "a-1"))]
    pub id: ActionName,
    /// Action type and parameters.
    #[serde(flatten)]
    pub kind: ActionKindView,
}

/// The type and parameters of an action.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum ActionKindView {
    /// Make a new server a member of the cluster.
    Join {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// The shard whose data the node copies as a replica. Omitted for the primary of a new shard.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
        replica_of: Option<ShardId>,
    },
    /// Reset a server that serves no slots, make the other nodes forget it, and remove it from the topology.
    Remove {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
    },
    /// Move slots with their data.
    MoveSlots {
        /// Source shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        from: ShardId,
        /// Target shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: ShardId,
        /// Inclusive slot ranges, sorted and disjoint.
        #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
        ranges: Vec<SlotRange>,
    },
    /// Assign slots without migrating data.
    AssignSlots {
        /// The lost shard that owned the slots, or `null` if they were unassigned.
        #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
        from: Option<ShardId>,
        /// Target shard.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: ShardId,
        /// Inclusive slot ranges, sorted and disjoint.
        #[cfg_attr(feature = "openapi", schema(value_type = Vec<[u16; 2]>))]
        ranges: Vec<SlotRange>,
    },
    /// Make a replica the primary of its shard.
    Promote {
        /// Shard ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        shard: ShardId,
        /// Current primary.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        from: NodeId,
        /// Replica to promote.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        to: NodeId,
    },
    /// Make a node a replica of a shard.
    SetReplicaOf {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// Shard to replicate.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        shard: ShardId,
    },
    /// Repair a slot so that only `owner` serves it.
    RepairSlot {
        /// Slot number.
        #[cfg_attr(feature = "openapi", schema(value_type = u16, maximum = 16383))]
        slot: Slot,
        /// Owner after the repair.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        owner: ShardId,
    },
    /// Change the servers so that a node's cluster membership or role matches the controller's record again.
    RepairNode {
        /// Node ID.
        #[cfg_attr(feature = "openapi", schema(value_type = String))]
        node: NodeId,
        /// `meet` introduces the node to its peers, `reattach` makes it a replica of its shard again, and `forget`
        /// makes the other servers forget a dead node. `collect_keys` moves the node's stray keys to their owners, and
        /// `discard_keys` deletes them.
        #[cfg_attr(feature = "openapi", schema(schema_with = schema::node_repair))]
        repair: NodeRepair,
    },
}

/// An [`ActionId`] written as `a-N`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ActionName(pub ActionId);

/// Concurrency and rate limits of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LimitsView {
    /// Maximum concurrent actions per source shard.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_source: u32,
    /// Maximum concurrent actions per target shard.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_target: u32,
    /// Maximum slots per action.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub slots_per_move: u32,
    /// Slot rate limit across all actions. `null` means unlimited.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1_000_000))]
    pub slots_per_second: Option<u32>,
    /// Byte rate limit across all actions. `null` means unlimited.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub bytes_per_second: Option<u64>,
    /// With the `cache` driver, how long a slot range stays in the topology's `moving` list after its owner changes.
    /// During this time, clients can fetch missing values from the previous owner. At most `1d`.
    #[serde(rename = "overlap", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub overlap_ms: u64,
    /// The size of the batches of a classic migration. A failover of a target can lose 200 keys, or 2,000 with `fast`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::pace))]
    pub pace: Pace,
    /// Weekly UTC time windows in which actions may start. An empty list allows any time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::WindowText>, inline, max_items = 32))]
    pub windows: Vec<Window>,
}

/// An approval of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApprovalView {
    /// Approver.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Approval time.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub at: Timestamp,
    /// Digest that was approved.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub digest: Digest,
}

/// Details of a plan's rejection or withdrawal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct EndedView {
    /// Principal that rejected or withdrew the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = schema::PrincipalSchema))]
    pub by: Principal,
    /// Time of the rejection or withdrawal.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub at: Timestamp,
    /// Reason given, if any.
    pub reason: Option<String>,
}

impl TryFrom<String> for ActionName {
    type Error = Invalid;
    fn try_from(text: String) -> Result<Self, Invalid> {
        text.parse().map(Self)
    }
}

impl From<ActionName> for String {
    fn from(name: ActionName) -> Self {
        name.0.to_string()
    }
}
