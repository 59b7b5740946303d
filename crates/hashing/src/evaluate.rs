//! Runs a comparison: measures each hash family, and combines the results.
//!
//! [`evaluate`] places the sampled keys before and after the event, and computes all metrics of one family. The
//! families are independent, so callers can evaluate them in parallel. [`summarize`] then adds what does not depend on
//! the family, and a recommendation.

use slotkeeper_core::domain::SLOT_COUNT;

use super::build;
use super::error::HashingError;
use super::event::describe;
use super::key::Key;
use super::metrics::{hot, measure, misses, replicas, takeover, views};
use super::placement::{ComparedNode, KeyMapping};
use super::recommendation::{advice, imbalance_note};
use super::sample::KeySample;
use super::scenario::Scenario;
use crate::{Comparison, Evenness, Family, FamilyMetrics, FamilyOutcome, Millionths, PlacedNode};

/// Evaluates one family. `clock` returns monotonic nanoseconds and is used only to time lookups.
#[must_use]
pub fn evaluate(scenario: &Scenario, sample: &KeySample, family: Family, clock: &dyn Fn() -> u64) -> FamilyOutcome {
    let figures = compute_metrics(scenario, sample, family, clock).map_err(|error| error.to_string());
    FamilyOutcome { family, figures }
}

fn compute_metrics(
    scenario: &Scenario,
    sample: &KeySample,
    family: Family,
    clock: &dyn Fn() -> u64,
) -> Result<FamilyMetrics, HashingError> {
    // `before` and `after` are the family's mappings for the two node lists. `scenario.table` is an optional slot table
    // to start from.
    let before = build(family, &scenario.before, scenario.options.tuning, scenario.table.as_ref())?;
    let after = before.with_members(&scenario.after)?;
    let old_owners = before.place(&sample.keys);
    let new_owners = after.place(&sample.keys);
    // A stray move is a needless one, between two nodes that were not added, removed or reweighted.
    let (keys_moved, stray_moves) = measure::moves(scenario, &old_owners, &new_owners);
    // The fewest keys that any balanced placement would have to move.
    let least = measure::least_moves(scenario, sample.len());
    // The keys and the requests per node after the event.
    let key_counts = measure::tally(&new_owners, None, scenario.node_count);
    let requests = measure::tally(&new_owners, Some(&sample.counts), scenario.node_count);
    // Replica placement and lookup time are measured on only 2000 of the keys.
    let subset = sample.subsample(replicas::COPY_KEYS);
    // The length of one time step in the curve of cache misses.
    let step_ms = misses::step_ms(scenario, sample, least);
    Ok(FamilyMetrics {
        keys_moved,
        moved_to_least: (least > 0).then(|| Millionths::ratio(keys_moved, least)),
        stray_moves,
        balance: measure::balance(&scenario.after, &key_counts),
        heaviest_requests: measure::heaviest(&scenario.after, &requests),
        // What happens if clients have different node lists.
        views: views::views(scenario, &*after),
        // How the other nodes absorb the keys of a removed node.
        takeover: takeover::takeover(scenario, &*before),
        // How well each key's replicas are spread over nodes and zones.
        copies: replicas::copies(scenario, &*before, &*after, &subset),
        lookup_ps: lookup_ps(&*before, &subset, clock),
        memory_bytes: after.memory_bytes(),
        metadata_bytes: list_bytes(&scenario.after) + after.metadata_bytes(),
        misses: misses::curve(scenario, sample, &old_owners, &new_owners, after.moved_slots(), step_ms),
    })
}

/// Times one lookup in picoseconds, taking the best of several rounds to exclude noise.
fn lookup_ps(placement: &dyn KeyMapping, keys: &[Key], clock: &dyn Fn() -> u64) -> u64 {
    const ROUNDS: usize = 8;
    let round = |_| {
        let started = clock();
        std::hint::black_box(placement.place(std::hint::black_box(keys)));
        clock().saturating_sub(started)
    };
    let best_ns = (0..ROUNDS).map(round).min().expect("at least one round is timed");
    best_ns * 1000 / u64::try_from(keys.len()).expect("the key count fits in u64")
}

/// Returns the size in bytes of the node list that a client needs. Each node takes its name, a terminator byte and a
/// 16-bit weight.
fn list_bytes(members: &[ComparedNode]) -> u64 {
    members.iter().map(|member| u64::try_from(member.name().len()).expect("a name's length fits in u64") + 3).sum()
}

/// Combines the outcomes, given in any order, into a comparison with a recommendation.
#[must_use]
pub fn summarize(scenario: &Scenario, sample: &KeySample, mut outcomes: Vec<FamilyOutcome>) -> Comparison {
    outcomes.sort_unstable_by_key(|outcome| outcome.family);
    let nodes =
        |members: &[ComparedNode]| -> Vec<PlacedNode> { members.iter().map(|member| member.node.clone()).collect() };
    let before = nodes(&scenario.before);
    let after = nodes(&scenario.after);
    let mut comparison = Comparison {
        event: describe(&before, &after),
        before,
        after,
        keys: u64::try_from(sample.len()).expect("the key count fits in u64"),
        requests: sample.requests,
        requests_per_second: scenario.options.requests_per_second,
        slots_per_second: scenario.options.slots_per_second,
        least_keys: measure::least_moves(scenario, sample.len()),
        outcomes,
        evenness: evenness(scenario, sample),
        hot: hot::analyze(scenario, sample),
        advice: Vec::new(),
    };
    comparison.advice = imbalance_note(scenario).into_iter().chain(advice(&comparison)).collect();
    comparison
}

/// Measures how evenly the sampled keys are spread over the slots, and over the shards before the scaling event. Both
/// results are reduced χ² statistics, which are near 1 for uniformly random keys.
fn evenness(scenario: &Scenario, sample: &KeySample) -> Evenness {
    let mut counts = vec![0_u64; SLOT_COUNT];
    sample.keys.iter().for_each(|key| counts[usize::from(key.slot)] += 1);
    let slots = vec![1_u64; SLOT_COUNT];
    let per_shard = build(Family::Slots, &scenario.before, scenario.options.tuning, scenario.table.as_ref())
        .ok()
        .and_then(|placement: Box<dyn KeyMapping>| {
            let mut keys = vec![0; scenario.node_count];
            let mut sizes = vec![0; scenario.node_count];
            for (slot, count) in (0_u16..).zip(&counts) {
                // The slots family reads only a key's slot.
                let owner = usize::from(placement.owner(&Key { hash: 0, ketama: 0, slot }));
                keys[owner] += count;
                sizes[owner] += 1;
            }
            reduced_chi_squared(&keys, &sizes)
        });
    Evenness {
        per_slot: reduced_chi_squared(&counts, &slots).expect("χ² is defined because there is more than one slot"),
        per_shard,
    }
}

/// Computes the reduced χ² statistic, `Σ (count − expected)² / expected / (classes − 1)`. A class is one entry of
/// `counts`, such as a slot or a shard, and its expected count is proportional to its entry in `sizes`. Ignores classes
/// of size 0.
fn reduced_chi_squared(counts: &[u64], sizes: &[u64]) -> Option<Millionths> {
    let total: u128 = counts.iter().map(|&count| u128::from(count)).sum();
    let span: u128 = sizes.iter().map(|&size| u128::from(size)).sum();
    let classes = sizes.iter().filter(|&&size| size > 0).count();
    let freedom = u128::try_from(classes.checked_sub(1)?).expect("the number of slots or shards fits in u128");
    // With e = total·size/span, (c − e)²/e equals (c·span − total·size)² / (total·size·span).
    let term = |(&count, &size): (&u64, &u64)| {
        let observed = u128::from(count) * span;
        let expected = total * u128::from(size);
        let difference = observed.abs_diff(expected);
        // Compute each term in billionths, to limit the rounding error of the sum, which is reported in millionths.
        difference * difference / (expected * span).max(1) * 1_000_000_000
            + difference * difference % (expected * span).max(1) * 1_000_000_000 / (expected * span).max(1)
    };
    let sum: u128 = counts.iter().zip(sizes).filter(|(_, size)| **size > 0).map(term).sum();
    Some(Millionths(u64::try_from((sum.checked_div(freedom)? + 500) / 1000).unwrap_or(u64::MAX)))
}
