//! Decides which rounds of simulated annealing run, and how many.
//!
//! The numbers are tuning values. They decide how short the plan is and how long planning takes. A poor value cannot
//! make the plan worse than the greedy one, because a round that does so is undone.

use crate::load::assignment::Assignment;

/// The parameters of one annealing round.
pub(super) struct Round {
    /// How many random moves or swaps the round tries. 100,000 steps take about 10 ms.
    pub steps: usize,
    /// The round places the slots whose load is at least the mean width of the bands divided by this value. With bands
    /// of `900..=1100` and a divisor of 4, those are the slots of 50 or more.
    pub large_slot_divisor: u64,
    /// The initial temperature, in units of which one move costs 1,024. A higher temperature accepts more changes that
    /// worsen the assignment.
    pub temperature: i64,
    /// Whether to start from the original owners instead of the best assignment so far. Restarting escapes a poor local
    /// minimum more reliably than annealing for longer does.
    pub restarts: bool,
}

/// Returns the rounds that suit the cluster, in order. [`limit`] can end them early.
pub(super) fn choose(assignment: &Assignment<'_>) -> &'static [Round] {
    // With a hot slot, whose load is too much for any shard, the lower bound on moves is too far below the optimum to
    // show whether a second round would help.
    let has_hot_slot = !assignment.bands.hot.is_empty();
    match (assignment.has_many_shards(), has_hot_slot) {
        (false, false) => &FULL_SEARCH,
        (false, true) => &WITH_HOT_SLOT,
        (true, false) => &WITH_MANY_SHARDS,
        (true, true) => &WITH_MANY_SHARDS_AND_HOT_SLOT,
    }
}

/// Returns how many rounds may run in total, given how good the assignment is now. No plan has fewer moves than
/// `lower_bound`.
pub(super) fn limit(assignment: &Assignment<'_>, lower_bound: u32) -> usize {
    if !assignment.is_feasible() {
        return ROUNDS_WHEN_INFEASIBLE;
    }
    let moves = assignment.moves();
    if moves <= lower_bound {
        return 0;
    }
    let is_within_ten_percent = 10 * moves <= 11 * lower_bound;
    if !is_within_ten_percent {
        return ROUNDS_MAX;
    }
    if assignment.has_many_shards() { 1 } else { ROUNDS_WHEN_NEAR }
}

/// This limit is low because there may be no solution.
const ROUNDS_WHEN_INFEASIBLE: usize = 8;

/// This limit is low because the lower bound can be far below the optimum.
const ROUNDS_MAX: usize = 10;

const ROUNDS_WHEN_NEAR: usize = 3;

const FULL_SEARCH: [Round; ROUNDS_MAX] = [
    Round { steps: 200_000, large_slot_divisor: 1, temperature: 700, restarts: true },
    Round { steps: 100_000, large_slot_divisor: 1, temperature: 350, restarts: false },
    Round { steps: 50_000, large_slot_divisor: 4, temperature: 100, restarts: false },
    Round { steps: 400_000, large_slot_divisor: 2, temperature: 700, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 4, temperature: 300, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 1, temperature: 300, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 4, temperature: 100, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 2, temperature: 400, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 1, temperature: 700, restarts: true },
    Round { steps: 400_000, large_slot_divisor: 1, temperature: 700, restarts: true },
];

const WITH_HOT_SLOT: [Round; 1] = [Round { steps: 100_000, large_slot_divisor: 1, temperature: 700, restarts: true }];

const WITH_MANY_SHARDS: [Round; 2] = [
    Round { steps: 100_000, large_slot_divisor: 1, temperature: 500, restarts: false },
    Round { steps: 200_000, large_slot_divisor: 1, temperature: 700, restarts: true },
];

const WITH_MANY_SHARDS_AND_HOT_SLOT: [Round; 1] =
    [Round { steps: 50_000, large_slot_divisor: 1, temperature: 700, restarts: true }];
