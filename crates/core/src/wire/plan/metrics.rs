//! The `costs`, `curve` and `load` sections of the plan document. The plan digest does not cover them, so the verifier
//! recomputes them.

use serde::{Deserialize, Serialize};

use crate::domain::{
    Cost, Costs, CurvePoint, HotSlot, Invalid, LoadCost, LoadCosts, LoadMetric, LoadReport, Objective, PlanMetrics,
    ShardId, ShardLoad, Slot, Tolerance,
};
#[cfg(feature = "openapi")]
use crate::wire::schema;

/// The plan's cost under both slot selection objectives: fewest slot ranges (`ranges`) and fewest bytes moved
/// (`bytes`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CostsView {
    /// Objective used to select the slots.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::objective))]
    pub objective: Objective,
    /// Cost of this plan.
    pub chosen: CostView,
    /// What the plan would cost if it moved the same number of slots, but chose them by the other objective.
    pub other: CostView,
}

/// The cost of moving a particular set of slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CostView {
    /// Number of contiguous slot ranges after the plan.
    pub ranges: u32,
    /// Bytes in the moved slots.
    pub bytes: u64,
}

/// The cost of a load-balancing plan when it minimizes either slot ranges or slot moves.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadCostView {
    /// Number of moved slots.
    pub slots: u32,
    /// Number of contiguous slot ranges after the plan.
    pub ranges: u32,
    /// Keys in the moved slots, if the statistics include keys.
    pub keys: Option<u64>,
    /// Bytes in the moved slots, if the statistics include bytes.
    pub bytes: Option<u64>,
}

/// The costs of a load-balancing plan when it minimizes the number of slot ranges (`ranges`) and when it minimizes the
/// number of moved slots (`moves`). The two are equal if the planner found no worthwhile way to get fewer ranges by
/// moving more data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadCostsView {
    /// The objective that the plan uses: `ranges` or `moves`.
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::objective))]
    pub objective: Objective,
    /// The cost when contiguous ranges are preferred.
    pub ranges: LoadCostView,
    /// The cost with the fewest moves that the planner found.
    pub moves: LoadCostView,
}

impl LoadCostsView {
    /// Returns each objective with its cost.
    #[must_use]
    pub const fn by_objective(&self) -> [(Objective, LoadCostView); 2] {
        [(Objective::Ranges, self.ranges), (Objective::Moves, self.moves)]
    }
}

/// The minimum number of slot moves needed if a given imbalance is tolerated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CurvePointView {
    /// Allowed deviation from a shard's weighted share, in parts per million (10000 is 1%).
    pub tolerance_ppm: u32,
    /// Slot moves needed to bring every shard within `tolerance_ppm`. For the `balance_load` goal, this is only a lower
    /// bound.
    pub moves: u32,
}

/// The result of load balancing. Deviations are in parts per million of a shard's weighted share.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LoadView {
    /// The kind of load that the plan balances: keys, bytes or operations.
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
    /// Costs under the `ranges` and `moves` objectives.
    pub costs: LoadCostsView,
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

impl From<Costs> for CostsView {
    fn from(costs: Costs) -> Self {
        let cost = |cost: Cost| CostView { ranges: cost.ranges, bytes: cost.bytes };
        Self { objective: costs.objective, chosen: cost(costs.chosen), other: cost(costs.other) }
    }
}

impl From<CostsView> for Costs {
    fn from(costs: CostsView) -> Self {
        let cost = |cost: CostView| Cost { ranges: cost.ranges, bytes: cost.bytes };
        Self { objective: costs.objective, chosen: cost(costs.chosen), other: cost(costs.other) }
    }
}

impl From<LoadCosts> for LoadCostsView {
    fn from(costs: LoadCosts) -> Self {
        let cost = |LoadCost { slots, ranges, keys, bytes }| LoadCostView { slots, ranges, keys, bytes };
        Self { objective: costs.objective, ranges: cost(costs.ranges), moves: cost(costs.moves) }
    }
}

impl From<LoadCostsView> for LoadCosts {
    fn from(costs: LoadCostsView) -> Self {
        let cost = |LoadCostView { slots, ranges, keys, bytes }| LoadCost { slots, ranges, keys, bytes };
        Self { objective: costs.objective, ranges: cost(costs.ranges), moves: cost(costs.moves) }
    }
}

impl From<CurvePoint> for CurvePointView {
    fn from(point: CurvePoint) -> Self {
        Self { tolerance_ppm: point.tolerance.0, moves: point.moves }
    }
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
            costs: load.costs.into(),
            shards: load.shards.iter().map(shard).collect(),
        }
    }
}

impl From<&LoadView> for LoadReport {
    fn from(load: &LoadView) -> Self {
        let hot = |hot: &HotSlotView| HotSlot { slot: hot.slot, load: hot.load, shard: hot.shard.clone() };
        let shard = |load: &ShardLoadView| ShardLoad {
            shard: load.shard.clone(),
            before: load.before,
            after: load.after,
            lo: load.min,
            hi: load.max,
            shed: load.shed,
            fill: load.fill,
        };
        Self {
            metric: load.metric,
            total: load.total,
            requested: Tolerance(load.requested_ppm),
            before: Tolerance(load.before_ppm),
            reached: Tolerance(load.reached_ppm),
            floor: Tolerance(load.floor_ppm),
            unreached: load.unreached.clone(),
            hot: load.hot.iter().map(hot).collect(),
            costs: load.costs.into(),
            shards: load.shards.iter().map(shard).collect(),
        }
    }
}

/// Validates the metrics of a plan document and converts them to domain types.
pub(super) fn parse_metrics(
    costs: Option<CostsView>,
    curve: &[CurvePointView],
    load: Option<&LoadView>,
) -> Result<PlanMetrics, Invalid> {
    if let Some(load) = load
        && !load.shards.is_sorted_by(|a, b| a.shard < b.shard)
    {
        return Err(Invalid::new("load.shards", "a shard is listed twice or out of order"));
    }
    let point = |point: &CurvePointView| CurvePoint { tolerance: Tolerance(point.tolerance_ppm), moves: point.moves };
    Ok(PlanMetrics {
        costs: costs.map(Costs::from),
        curve: curve.iter().map(point).collect(),
        load: load.map(LoadReport::from),
    })
}
