//! The section of the JSON plan document that says what was asked for, such as adding or draining (emptying) shards.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::RebalanceView;
use crate::domain::{Goal, Intent, NodeId, Resize, ShardId, SlotMove, SlotRange, Weight};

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

impl From<&Intent> for IntentView {
    fn from(intent: &Intent) -> Self {
        let weights = |list: &[(ShardId, Weight)]| {
            list.iter().map(|(shard, weight)| ShardWeight { shard: shard.clone(), weight: *weight }).collect()
        };
        // Every intent has a `goal`, but the API shows it only for a plan that evens out all shards.
        let resizes_some_shards = intent.scope.is_some();
        let only_drains = intent.goal == Goal::DrainOnly;
        let is_rebalance = !(resizes_some_shards || intent.switchover || only_drains);
        Self {
            rebalance: is_rebalance.then(|| intent.goal.into()),
            scope: intent.scope.clone(),
            move_slots: intent.move_slots.clone().map(|SlotMove { ranges, to }| SlotMoveView { ranges, to }),
            add: weights(&intent.add),
            drain: intent.drain.clone(),
            remove: intent.remove.clone(),
            reweight: weights(&intent.reweight),
            reason: intent.reason.clone(),
            switchover: intent.switchover,
            shutdown: intent.shutdown,
            roll: intent.roll.clone(),
        }
    }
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
