//! Estimates how many small slots must move to bring the shards into their bands. Simulated annealing places only the
//! large slots, and uses this estimate for the rest of the plan.
//!
//! For example, a shard is 10 above its band, and its largest small slots have loads of 8 and 4. That counts as 1.5
//! moves: the first slot and half of the second.

use crate::load::assignment::{Assignment, SlotLoad};
use crate::load::ranking::Ranking;

/// The cost of one slot move. Costs are scaled by this value so that integers can express fractions of a move.
pub(super) const MOVE_COST: i64 = 1 << 10;

/// Every shard outside its band costs this much extra.
const OUT_OF_BAND_COST: i64 = MOVE_COST / 8;

/// Caps the cost of one shard's remaining imbalance, so that the sum over all shards cannot overflow.
const REST_COST_MAX: u64 = 1 << 36;

/// The unmoved slots that annealing leaves alone, as running totals: entry `k` of a list is the load of its `k` largest
/// slots.
pub(super) struct SmallSlots {
    by_shard: Vec<Vec<u64>>,
    of_all_shards: Vec<u64>,
    /// If the small slots do not suffice, this much of the remaining imbalance costs as much as one move.
    pub imbalance_per_move: u64,
}

impl SmallSlots {
    /// Collects the unmoved slots whose load is below `large_load`.
    pub fn new(assignment: &Assignment<'_>, ranking: &Ranking, large_load: u64) -> Self {
        Self {
            by_shard: assignment.unmoved.iter().map(|slots| sum_shard(slots, large_load)).collect(),
            of_all_shards: sum_all_shards(assignment, ranking, large_load),
            imbalance_per_move: 1,
        }
    }

    /// Estimates the cost of removing `excess` from `shard`, which can give only its own slots.
    pub fn cost_to_give(&self, shard: usize, excess: u64) -> i64 {
        self.cost_to_move(&self.by_shard[shard], excess)
    }

    /// Estimates the cost of filling the `deficit` of a shard, which can take the slots of any other.
    pub fn cost_to_take(&self, deficit: u64) -> i64 {
        self.cost_to_move(&self.of_all_shards, deficit)
    }

    /// `load` must be above 0.
    fn cost_to_move(&self, totals: &[u64], load: u64) -> i64 {
        // `totals[0]` is 0, so the partition point is at least 1.
        let whole_slots = totals.partition_point(|total| *total < load) - 1;
        let covered = totals[whole_slots];
        let next_slot_load = totals.get(whole_slots + 1).map_or(self.imbalance_per_move, |total| total - covered);
        let rest_cost = (load - covered).saturating_mul(MOVE_COST.unsigned_abs()) / next_slot_load;
        OUT_OF_BAND_COST
            + MOVE_COST * i64::try_from(whole_slots).expect("a slot count is at most 16384")
            + i64::try_from(rest_cost.min(REST_COST_MAX)).expect("REST_COST_MAX fits in i64")
    }
}

fn sum_shard(ascending: &[SlotLoad], large_load: u64) -> Vec<u64> {
    let small = &ascending[..ascending.partition_point(|entry| entry.load < large_load)];
    running_totals(small.iter().rev().map(|entry| entry.load))
}

fn sum_all_shards(assignment: &Assignment<'_>, ranking: &Ranking, large_load: u64) -> Vec<u64> {
    // Collect only enough slots to cover the largest possible deficit, which is the highest minimum load of any shard.
    // A shorter list speeds up the binary searches.
    let mut missing_load = assignment.bands.lo.iter().max().copied().unwrap_or(0);
    let mut small = Vec::new();
    for &slot in &ranking.slots {
        if missing_load == 0 {
            break;
        }
        let load = assignment.slot_load(slot);
        if load < large_load && assignment.is_unmoved(slot) {
            small.push(load);
            missing_load = missing_load.saturating_sub(load);
        }
    }
    running_totals(small.into_iter())
}

/// Returns 0, followed by the running totals of `loads`.
fn running_totals(loads: impl Iterator<Item = u64>) -> Vec<u64> {
    let mut totals = vec![0];
    let mut total = 0;
    // Skip slots without load, because moving them cannot correct an imbalance.
    for load in loads.filter(|load| *load > 0) {
        total += load;
        totals.push(total);
    }
    totals
}

/// The costs of all shards, summed separately for the two sides of the bands.
#[derive(Clone, Copy, Default)]
pub(super) struct ImbalanceCost {
    overloaded: i64,
    underloaded: i64,
}

impl ImbalanceCost {
    /// Replaces one shard's cost, which is positive if the shard is overloaded and negative if it is underloaded.
    pub fn replace(&mut self, old: i64, new: i64) {
        self.overloaded += new.max(0) - old.max(0);
        self.underloaded += old.min(0) - new.min(0);
    }

    /// One move often helps both an overloaded and an underloaded shard, so the smaller side counts only a quarter. It
    /// is not dropped entirely, because a slot that suits both shards does not always exist.
    pub fn total(self) -> i64 {
        self.overloaded.max(self.underloaded) + self.overloaded.min(self.underloaded) / 4
    }
}
