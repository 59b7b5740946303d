//! Improves a plan that balances load by simulated annealing (Kirkpatrick, Gelatt and Vecchi, 1983).
//!
//! Only the *large* slots are hard to place, because moving one can carry a shard past its band, the range of loads
//! that it may have. Annealing therefore tries random moves and swaps of large slots, and only estimates how many small
//! slots must follow. The seed and the step counts are fixed, so the result is deterministic.

use candidate::Candidate;
use random::Random;
use rounds::Round;

use super::{greedy, merge, slot_counts, undo};
use crate::load::assignment::Assignment;
use crate::load::ranking::Ranking;

mod candidate;
mod estimate;
mod propose;
mod random;
mod rounds;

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

/// Runs annealing rounds until the assignment is feasible with `lower_bound` moves, or no rounds are left. A round that
/// makes the assignment worse is undone.
pub(super) fn improve(assignment: &mut Assignment<'_>, ranking: &Ranking, lower_bound: u32) {
    let mut random = Random::new();
    for (rounds_done, round) in rounds::choose(assignment).iter().enumerate() {
        if rounds_done >= rounds::limit(assignment, lower_bound) {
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
    cost_delta <= 0 || cost_delta * random::LOG_SCALE < temperature * random.negative_log2()
}
