//! Turns the measured results into sentences of advice, which end with a recommended hash family.
//!
//! The families are ranked by their *waste*, which adds up needless moves and uneven load. Families whose waste differs
//! only by sampling noise are ranked by their flexibility, cache misses and memory.

use std::cmp::Reverse;

use slotkeeper_core::domain::{SLOT_COUNT, ShardId};

use super::scenario::Scenario;
use crate::{Comparison, Family, FamilyMetrics, Millionths};

/// Two hash families' `waste` scores must differ by at least this much to count as different, in millionths (1 %).
const NOISE_MIN: u64 = 10_000;
/// Memory use is compared in units of this many bytes.
const MEMORY_GRANULARITY: u64 = 1 << 10;

/// Returns the findings as sentences, with the recommendation last.
pub(super) fn advice(comparison: &Comparison) -> Vec<String> {
    let noise = estimate_noise(comparison);
    let ranked = rank_families(comparison, noise);
    let mut sentences = Vec::new();
    sentences.extend(describe_unsupported(comparison));
    sentences.extend(describe_worst(&ranked, comparison.keys, noise, comparison.requests_are_uneven()));
    sentences.push(describe_hot_key(comparison));
    sentences.push(recommend(&ranked, comparison));
    sentences
}

/// Returns how much a [`waste`] score can vary by chance between key samples, in millionths. A node's key count has a
/// relative standard deviation of about `sqrt(nodes / keys)`. The result allows two standard deviations for the fullest
/// node's load and two for the number of moved keys.
fn estimate_noise(comparison: &Comparison) -> u64 {
    let nodes = u64::try_from(comparison.after.len()).expect("the node count fits in u64");
    // The factor is a million squared, so that the square root is in millionths.
    let variance = u128::from(nodes) * 1_000_000_000_000 / u128::from(comparison.keys.max(1));
    NOISE_MIN.max(4 * u64::try_from(variance.isqrt()).unwrap_or(u64::MAX / 4))
}

/// Returns the families that support the event, the best first. They are ranked by `waste`, rounded down to multiples
/// of `noise` so that chance does not affect the order. Among ties, it prefers a family that can remove any node and
/// supports weights, then a low peak miss rate, then less memory.
fn rank_families(comparison: &Comparison, noise: u64) -> Vec<(Family, &FamilyMetrics)> {
    let mut ranked: Vec<(Family, &FamilyMetrics)> = comparison
        .outcomes
        .iter()
        .filter_map(|outcome| Some((outcome.family, outcome.figures.as_ref().ok()?)))
        .collect();
    let least_waste = ranked.iter().map(|(_, metrics)| waste(metrics, comparison.keys)).min().unwrap_or(0);
    let least_peak = ranked.iter().map(|(_, metrics)| metrics.misses.peak_per_second).min().unwrap_or(0);
    ranked.sort_by_key(|(family, metrics)| {
        let waste = (waste(metrics, comparison.keys) - least_waste) / noise;
        let flexibility = (Reverse(family.any_may_leave()), Reverse(family.has_weights()));
        let has_high_peak = metrics.misses.peak_per_second > 2 * least_peak;
        (waste, flexibility, has_high_peak, metrics.memory_bytes / MEMORY_GRANULARITY, *family)
    });
    ranked
}

/// Returns a note for the user if a shard's initial slot count is more than 5 % off its fair share. The `slots` family
/// then moves extra keys to correct that imbalance, which the other families do not have.
pub(super) fn imbalance_note(scenario: &Scenario) -> Option<String> {
    let table = scenario.table.as_ref()?;
    let total: u64 = scenario.before.iter().map(|member| u64::from(member.node.weight)).sum();
    let slots = u64::try_from(SLOT_COUNT).expect("the slot count fits in u64");
    let mut members = scenario.before.iter();
    let is_unbalanced = members.any(|member| {
        let owned =
            ShardId::new(member.node.name.as_str()).map_or(0, |shard| u64::from(table.count_of(&shard))) * total;
        let share = slots * u64::from(member.node.weight);
        // Both sides are multiplied by `total`, so the limit is 5 % of the share plus one slot for rounding.
        owned.abs_diff(share) > share / 20 + total
    });
    is_unbalanced.then(|| {
        "The slots are currently unbalanced, so the moves for slots include rebalancing. The other families \
         start from even shares."
            .to_owned()
    })
}

/// Returns a score in millionths, where lower is better. It sums the key moves beyond the minimum, the fullest node's
/// load beyond its share, and the moves between nodes that the event did not change.
fn waste(metrics: &FamilyMetrics, keys: u64) -> u64 {
    let above_one = |ratio: Millionths| ratio.0.saturating_sub(Millionths::ONE.0);
    // `moved_to_least` is the moved keys divided by the minimum. It is `None` if no key has to move, and every move is
    // then waste.
    metrics.moved_to_least.map_or(Millionths::ratio(metrics.keys_moved, keys).0, above_one)
        + above_one(metrics.balance.heaviest)
        + Millionths::ratio(metrics.stray_moves, keys).0
}

fn describe_unsupported(comparison: &Comparison) -> Option<String> {
    let names: Vec<&str> = comparison
        .outcomes
        .iter()
        .filter(|outcome| outcome.figures.is_err())
        .map(|outcome| outcome.family.as_str())
        .collect();
    (!names.is_empty()).then(|| format!("Event not supported by: {}.", names.join(", ")))
}

/// Describes the most wasteful family, unless it differs from the best one only by noise.
fn describe_worst(ranked: &[(Family, &FamilyMetrics)], keys: u64, noise: u64, uneven: bool) -> Option<String> {
    let (family, metrics) = ranked.iter().max_by_key(|(_, metrics)| waste(metrics, keys))?;
    let best = ranked.first()?.1;
    if ranked.len() < 2 || waste(metrics, keys) < waste(best, keys) + noise {
        return None;
    }
    Some(format!("Most wasteful: {family}; it {}.", describe(metrics, uneven)))
}

/// Says how a family performs, as the predicate of a sentence. `uneven` says that some keys are requested more often
/// than others, in which case the fullest node need not be the busiest.
fn describe(metrics: &FamilyMetrics, uneven: bool) -> String {
    let least = match metrics.moved_to_least {
        Some(ratio) => format!(" ({ratio:.2} x the minimum)"),
        None => String::new(),
    };
    let heaviest = metrics.balance.heaviest;
    let load = if uneven {
        format!(
            "puts {heaviest:.2} x its share of keys on the fullest node and {:.2} x its share of requests on \
             the busiest",
            metrics.heaviest_requests
        )
    } else {
        format!("puts {heaviest:.2} x its share on the fullest node")
    };
    format!(
        "moves {} keys{least}, {load}, and peaks at {} misses/s",
        metrics.keys_moved, metrics.misses.peak_per_second
    )
}

/// Returns whether a single key gets more than one node's share of the requests.
fn has_hot_key(comparison: &Comparison) -> bool {
    let nodes = u64::try_from(comparison.after.iter().filter(|node| node.weight > 0).count())
        .expect("the node count fits in u64");
    comparison.hot.hottest > Millionths::ratio(1, nodes)
}

/// Says whether there is a hot key, and how much it would help to cache it on a tree of other nodes.
fn describe_hot_key(comparison: &Comparison) -> String {
    let hot = &comparison.hot;
    let share = Millionths(hot.hottest.0.saturating_mul(100));
    if !has_hot_key(comparison) {
        return format!("No hot keys: the top key gets {share:.2} % of the requests, less than a node's share.");
    }
    format!(
        "Hot keys: the top key gets {share:.1} % of the requests, more than a node's share under any family. A \
         cache tree of arity {} lowers the busiest node from {:.1} to {:.1} x its share of these requests.",
        hot.arity, hot.owner_alone, hot.nodes_climb
    )
}

/// Returns whether clients need state beyond the node list: removal order, node loads or a slot table.
const fn needs_coordinator(family: Family) -> bool {
    matches!(family, Family::Anchor | Family::BoundedLoad | Family::Slots)
}

/// Recommends the first of the `ranked` families.
fn recommend(ranked: &[(Family, &FamilyMetrics)], comparison: &Comparison) -> String {
    let Some((best, metrics)) = ranked.first() else {
        return "Recommendation: none of these families supports the event.".to_owned();
    };
    let uneven = comparison.requests_are_uneven();
    let mut text = format!("Recommendation: {best}, because it {}", describe(metrics, uneven));
    let (role, alternative) = if *best == Family::Slots {
        ("without a coordinator", ranked.iter().find(|(family, _)| !needs_coordinator(*family)))
    } else {
        ("next", ranked.iter().find(|(family, _)| *family != Family::Slots && family != best))
    };
    if let Some((next, metrics)) = alternative {
        text.extend(["; ", role, " ", next.as_str(), ", which ", &describe(metrics, uneven)]);
    } else if comparison.outcomes.len() == 1 {
        text += "; no other family was compared";
    }
    text.push('.');
    if has_hot_key(comparison) {
        let share = Millionths(comparison.hot.hottest.0.saturating_mul(100));
        let hot = format!("one key alone gets {share:.1} % of the requests; replicate it to other nodes.");
        text.extend([" With any family, ", &hot]);
    }
    text
}
