//! Expected cache misses over time after keys change node.
//!
//! A moved key misses once, on its first request at the new node. Requests are drawn at random from the sample. If a
//! key has `c` of the sample's `T` requests, it is still uncached after `r` requests with probability `(1 − c/T)^r`.
//!
//! The result is a curve of [`STEPS`] time steps for each family. In the family with 16384 fixed slots, the keys move
//! gradually, at `slots_per_second`. In the others, they all move at once.

use std::collections::BTreeMap;

use slotkeeper_core::domain::SLOT_COUNT;

use crate::MissCurve;
use crate::fixed::{BITS, ONE, power};
use crate::sample::KeySample;
use crate::scenario::Scenario;

/// The number of time steps in a miss curve.
pub const STEPS: u32 = 40;

/// Returns the length of one time step, which all miss curves share. `least_keys` is the smallest number of the
/// sample's keys that must move to keep the nodes balanced.
///
/// A curve lasts as long as clients take to send as many requests as the sample has. That time is limited to between
/// 1.5 and 4 times the time to move the slots of `least_keys`, and then to between 10 s and one day. For example, if a
/// quarter of the keys must move, that is 4096 slots. At 64 slots per second they take 64 s, so the curve lasts 96 to
/// 256 s.
pub fn step_ms(scenario: &Scenario, sample: &KeySample, least_keys: u64) -> u64 {
    let keys = u128::try_from(sample.len()).expect("the key count fits in u128");
    let slots = u128::from(least_keys) * 16_384 / keys;
    let rollout_ms = slots * 1000 / u128::from(scenario.options.slots_per_second);
    // The time that clients take to send as many requests as the sample has.
    let pass_ms = u128::from(sample.requests) * 1000 / u128::from(scenario.options.requests_per_second);
    let curve_ms = pass_ms.clamp(rollout_ms * 3 / 2, rollout_ms * 4).clamp(10_000, 86_400_000);
    u64::try_from(curve_ms / u128::from(STEPS)).expect("a time step is at most one day, so it fits in u64")
}

/// Computes one hash family's expected cache misses per time step. `before` and `after` hold each key's node.
/// `moved_slots` is in migration order, and empty if all keys move at once.
pub fn curve(
    scenario: &Scenario,
    sample: &KeySample,
    before: &[u16],
    after: &[u16],
    moved_slots: &[u16],
    step_ms: u64,
) -> MissCurve {
    let move_steps = schedule_slots(moved_slots, scenario.options.slots_per_second, step_ms);
    let requests_before = |step: u64| step * scenario.options.requests_per_second * step_ms / 1000;
    // The number of requests per time step may be fractional, so some steps get one more than `per_step`.
    let per_step = requests_before(1);
    let has_extra_request: Vec<bool> =
        (0..u64::from(STEPS)).map(|step| requests_before(step + 1) - requests_before(step) > per_step).collect();

    // Misses and probabilities are fixed-point numbers, in which `ONE` stands for 1.
    let mut expected = vec![0_u128; STEPS as usize];
    let mut total = 0;
    for (count, keys_by_move_step) in group_moved_keys(sample, before, after, move_steps.as_deref()) {
        let unrequested_in_step = cold_probability(count, sample.requests, per_step);
        let unrequested_in_longer_step = cold_probability(count, sample.requests, per_step + 1);
        let unrequested_in_all_steps = cold_probability(count, sample.requests, requests_before(STEPS.into()));
        for (move_step, keys) in keys_by_move_step {
            // Count each key's misses over `STEPS` time steps from its own move, even past the end of the curve.
            // Otherwise, a family that moves keys later would appear to cause fewer misses.
            total += (ONE - unrequested_in_all_steps) * u128::from(keys);
            // The probability that a key has not been requested since its move. It falls by that of a miss.
            let mut cold = ONE;
            for (misses, &is_longer) in expected.iter_mut().zip(&has_extra_request).skip(move_step as usize) {
                let unrequested = if is_longer { unrequested_in_longer_step } else { unrequested_in_step };
                let still_cold = (cold * unrequested) >> BITS;
                *misses += (cold - still_cold) * u128::from(keys);
                cold = still_cold;
            }
        }
    }
    let half = ONE / 2;
    let round = |misses: u128| u64::try_from((misses + half) >> BITS).expect("the number of misses fits in u64");
    let peak = expected.iter().copied().max().unwrap_or(0);
    MissCurve {
        step_ms,
        peak_per_second: round(peak * 1000 / u128::from(step_ms)),
        total: round(total),
        misses: expected.into_iter().map(round).collect(),
    }
}

/// Returns the time step of the miss curve in which each slot moves, indexed by slot, or `None` if `moved_slots` is
/// empty. A slot that moves after the end of the curve gets `STEPS`.
fn schedule_slots(moved_slots: &[u16], slots_per_second: u64, step_ms: u64) -> Option<Vec<u32>> {
    if moved_slots.is_empty() {
        return None;
    }
    let mut starts = vec![0; SLOT_COUNT];
    for (order, &slot) in (0_u64..).zip(moved_slots) {
        let step = order * 1000 / slots_per_second / step_ms;
        starts[usize::from(slot)] = u32::try_from(step).unwrap_or(STEPS).min(STEPS);
    }
    Some(starts)
}

/// Counts the moved keys by their number of requests, and then by the time step in which they move.
fn group_moved_keys(
    sample: &KeySample,
    before: &[u16],
    after: &[u16],
    move_steps: Option<&[u32]>,
) -> BTreeMap<u64, BTreeMap<u32, u64>> {
    let mut groups: BTreeMap<u64, BTreeMap<u32, u64>> = BTreeMap::new();
    for (index, key) in sample.keys.iter().enumerate() {
        if before[index] != after[index] {
            let move_step = move_steps.map_or(0, |steps| steps[usize::from(key.slot)]);
            *groups.entry(sample.counts[index]).or_default().entry(move_step).or_default() += 1;
        }
    }
    groups
}

/// Returns the fixed-point probability that none of `requests` requests asks for a key: `(1 − count/total)^requests`.
fn cold_probability(count: u64, total: u64, requests: u64) -> u128 {
    power((u128::from(total - count) << BITS) / u128::from(total), requests)
}
