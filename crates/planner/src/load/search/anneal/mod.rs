//! Improves a plan that balances load by simulated annealing (Kirkpatrick, Gelatt and Vecchi, 1983).
//!
//! The *large* slots are those that have already moved, and those above a threshold of load. Only they are hard to
//! place, because moving one can carry a shard past its band. Annealing therefore tries random moves and swaps of large
//! slots, and only estimates how many small slots must follow. The seed and the step counts are fixed, so the result is
//! deterministic.

mod candidate;
mod estimate;
mod propose;

use super::{greedy, merge, slot_counts, undo};
use crate::load::assignment::Assignment;
use crate::load::ranking::Ranking;
use candidate::Candidate;

/// A round runs at most this many steps per slot in the table, so that small tables finish quickly.
const STEPS_PER_SLOT: usize = 500;

/// A round cools in `STAGES` stages. Each lowers the temperature by `1 / COOLING` of its current value, so the round
/// ends at about a tenth of its initial temperature.
const STAGES: usize = 32;

const COOLING: i64 = 14;

/// The temperature is stored multiplied by this factor, so that integer division loses little precision during cooling.
const TEMPERATURE_SCALE: i64 = 256;

/// At this temperature, a shard that misses its band by a quarter of the mean band width costs as much as one move.
const REFERENCE_TEMPERATURE: i64 = 700;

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

/// The result of [`Random::negative_log2`] is multiplied by this factor.
const LOG_SCALE: i64 = 1 << 10;

/// Runs annealing rounds until the assignment is feasible with `lower_bound` moves, or no rounds are left. A round that
/// makes the assignment worse is undone.
pub(super) fn improve(assignment: &mut Assignment<'_>, ranking: &Ranking, lower_bound: u32) {
    let mut random = Random::new();
    for (rounds_done, round) in choose(assignment).iter().enumerate() {
        if rounds_done >= limit(assignment, lower_bound) {
            return;
        }
        let cost_before = assignment.cost();
        let checkpoint = assignment.checkpoint();
        run_round(assignment, ranking, round, &mut random);
        if assignment.cost() > cost_before {
            assignment.roll_back(checkpoint);
            // Before the first round, the moves had never been merged.
            if rounds_done == 0 {
                merge::merge_moves(assignment);
                undo::undo_needless_moves(assignment);
            }
        }
    }
}

fn run_round(assignment: &mut Assignment<'_>, ranking: &Ranking, round: &Round, random: &mut Random) {
    if round.restarts {
        undo::undo_optional_moves(assignment);
    }
    // Place the large slots.
    let mut candidate = Candidate::new(assignment, ranking, round.large_slot_divisor);
    let steps = round.steps.min(STEPS_PER_SLOT * assignment.owners.len());
    anneal(&mut candidate, steps, round.temperature, random);
    for (slot, owner) in (0_u16..).zip(candidate.owners()) {
        if owner != assignment.owner(slot) {
            assignment.transfer(slot, owner);
        }
    }
    // Let the small slots follow. Annealing has also ignored the bounds on the slot counts.
    greedy::balance(assignment);
    slot_counts::enforce_bounds(assignment);
    // Remove moves.
    undo::undo_needless_moves(assignment);
    merge::merge_moves(assignment);
    undo::undo_needless_moves(assignment);
}

/// Proposes `steps` random changes while the temperature falls, and applies those that are accepted.
fn anneal(candidate: &mut Candidate, steps: usize, initial_temperature: i64, random: &mut Random) {
    let mut scaled_temperature = initial_temperature * TEMPERATURE_SCALE;
    for _ in 0..STAGES {
        // Imbalance gets more expensive as the temperature falls. The early stages can thus pass through unbalanced
        // assignments, and the late ones cannot afford to.
        let moves_per_band_width = 4 * REFERENCE_TEMPERATURE * TEMPERATURE_SCALE / scaled_temperature;
        candidate.set_penalty(moves_per_band_width);
        for step in 0..steps / STAGES {
            let Some(change) = propose::propose(candidate, step, random) else { continue };
            if accepts(candidate.cost_delta(&change), scaled_temperature / TEMPERATURE_SCALE, random) {
                candidate.apply(&change);
            }
        }
        scaled_temperature -= scaled_temperature / COOLING;
    }
}

/// Decides whether to apply a change. One that raises the cost is accepted with a probability of about
/// `2^(-cost_delta / temperature)`, which is the Metropolis rule.
fn accepts(cost_delta: i64, temperature: i64, random: &mut Random) -> bool {
    cost_delta <= 0 || cost_delta * LOG_SCALE < temperature * random.negative_log2()
}

/// The parameters of one annealing round.
///
/// The numbers are tuning values. They decide how short the plan is and how long planning takes. A poor value cannot
/// make the plan worse than the greedy one, because a round that does so is undone.
struct Round {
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
fn choose(assignment: &Assignment<'_>) -> &'static [Round] {
    // With a hot slot, the lower bound on moves is too far below the optimum to show whether a second round would help.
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
fn limit(assignment: &Assignment<'_>, lower_bound: u32) -> usize {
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

/// The pseudo-random numbers of simulated annealing (xorshift*). Every plan draws the same sequence.
struct Random {
    state: u64,
}

impl Random {
    pub const fn new() -> Self {
        // Any fixed seed other than 0 would do.
        Self { state: 0x9E37_79B9_7F4A_7C15 }
    }

    const fn next(&mut self) -> u64 {
        self.state ^= self.state << 13;
        self.state ^= self.state >> 7;
        self.state ^= self.state << 17;
        self.state.wrapping_mul(0x2545_F491_4F6C_DD1D)
    }

    /// Returns a random number in `0..n`, or 0 if `n` is 0.
    pub fn below(&mut self, n: usize) -> usize {
        usize::try_from(((self.next() >> 32) * n as u64) >> 32).expect("the random number is less than `n`")
    }

    /// Returns a random entry of `list`, or `None` if it is empty.
    pub fn one_of(&mut self, list: &[u16]) -> Option<u16> {
        (!list.is_empty()).then(|| list[self.below(list.len())])
    }

    /// Returns approximately `-log₂(U) · LOG_SCALE` for a uniform `U` in (0, 1).
    pub fn negative_log2(&mut self) -> i64 {
        let bits = self.next() | 1;
        // The leading zeros give the integer part of the logarithm, and the ten bits after the first one its fraction.
        let zeros = bits.leading_zeros();
        let fraction = (bits << zeros << 1) >> 54;
        (i64::from(zeros) + 1) * LOG_SCALE - fraction.cast_signed()
    }
}
