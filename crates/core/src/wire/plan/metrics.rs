//! The `load` section of the plan document, for a plan that balances keys, memory or operations instead of slot counts.
//! It only informs the reviewer, so the plan's digest does not cover it.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{HotSlot, LoadMetric, LoadReport, ShardId, ShardLoad, Slot};
#[cfg(feature = "openapi")]
use crate::wire::schema;

/// The result of load balancing. Deviations are in parts per million of a shard's weighted share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadView {
    /// The kind of load that the plan balances: keys, memory or operations.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::load_metric))]
    pub metric: LoadMetric,
    /// Total load of all slots.
    pub total: u64,
    /// The requested limit on any shard's deviation from its share of the load, in parts per million.
    pub requested_ppm: u32,
    /// Largest deviation of any shard from its share of the load before the plan, in parts per million, rounded up.
    pub before_ppm: u32,
    /// Largest deviation of any shard from its share of the load after the plan, in parts per million.
    pub reached_ppm: u32,
    /// Lower bound on `reached_ppm`: no assignment of slots to shards can achieve a smaller deviation.
    pub floor_ppm: u32,
    /// Explains why `reached_ppm` exceeds `requested_ppm` and suggests a remedy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreached: Option<String>,
    /// Slots whose load alone is more than any shard is allowed to carry, highest load first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub hot: Vec<HotSlotView>,
    /// Load of each shard, sorted by shard ID. Any plan must move at least as many slots as the sum of the `shed`
    /// values, and at least as many as the sum of the `fill` values minus the number of unassigned slots.
    pub shards: Vec<ShardLoadView>,
}

/// A slot whose load alone is more than any shard is allowed to carry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct HotSlotView {
    /// Slot number.
    #[cfg_attr(feature = "openapi", schema(value_type = u16, maximum = 16383))]
    pub slot: Slot,
    /// Load of the slot.
    pub load: u64,
    /// Owner after the plan.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
}

/// One shard's load.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ShardLoadView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
    /// Load before the plan.
    pub before: u64,
    /// Load after the plan.
    pub after: u64,
    /// Minimum allowed load.
    pub min: u64,
    /// Maximum allowed load.
    pub max: u64,
    /// This shard's part of the lower bound on outgoing slot moves.
    pub shed: u32,
    /// This shard's part of the lower bound on incoming slot moves.
    pub fill: u32,
}

impl From<&LoadReport> for LoadView {
    fn from(load: &LoadReport) -> Self {
        let hot = |hot: &HotSlot| HotSlotView { slot: hot.slot, load: hot.load, shard: hot.shard.clone() };
        let shard = |load: &ShardLoad| ShardLoadView {
            shard: load.shard.clone(),
            before: load.before,
            after: load.after,
            min: load.lo,
            max: load.hi,
            shed: load.shed,
            fill: load.fill,
        };
        Self {
            metric: load.metric,
            total: load.total,
            requested_ppm: load.requested.0,
            before_ppm: load.before.0,
            reached_ppm: load.reached.0,
            floor_ppm: load.floor.0,
            unreached: load.unreached.clone(),
            hot: load.hot.iter().map(hot).collect(),
            shards: load.shards.iter().map(shard).collect(),
        }
    }
}
