//! Which family to choose, and why: derived from the figures of the comparison, not from what is known of the families.

use std::cmp::Reverse;

use super::question::Question;
use crate::domain::{Comparison, Family, FamilyMetrics, Millionths, SLOT_COUNT, ShardId};

/// Families whose waste differs by less are equal in it, however many keys there are: 1 %.
const BAND_MIN: u64 = 10_000;
/// Bytes that a client does not feel.
const MEMORY_UNFELT: u64 = 1 << 10;

/// How much waste may differ by chance alone, in millionths: a node's share of `keys` drawn at random is off by about
/// `sqrt(nodes / keys)`, that of the heaviest by twice as much, and so is what a new node takes.
fn band(comparison: &Comparison) -> u64 {
    let nodes = u64::try_from(comparison.after.len()).expect("few nodes");
    let variance = u128::from(nodes) * 1_000_000_000_000 / u128::from(comparison.keys.max(1));
    BAND_MIN.max(4 * u64::try_from(variance.isqrt()).unwrap_or(u64::MAX / 4))
}

/// Sentences; the last tells which to choose.
pub(super) fn advice(comparison: &Comparison) -> Vec<String> {
    let mut ranked: Vec<(Family, &FamilyMetrics)> = comparison
        .outcomes
        .iter()
        .filter_map(|outcome| Some((outcome.family, outcome.figures.as_ref().ok()?)))
        .collect();
    let least_waste = ranked.iter().map(|(_, figures)| waste(figures, comparison.keys)).min().unwrap_or(0);
    let least_peak = ranked.iter().map(|(_, figures)| figures.misses.peak_per_second).min().unwrap_or(0);
    let band = band(comparison);
    // In bands from the best on, so that other keys of the same kind lead to the same advice; within a band what carries more events,
    // then what spares the source half of the misses, then memory.
    ranked.sort_by_key(|(family, figures)| {
        let waste = (waste(figures, comparison.keys) - least_waste) / band;
        let carries = (Reverse(family.any_may_leave()), Reverse(family.has_weights()));
        let floods = figures.misses.peak_per_second > 2 * least_peak;
        (waste, carries, floods, figures.memory_bytes / MEMORY_UNFELT, *family)
    });
    let mut sentences = Vec::new();
    sentences.extend(refused(comparison));
    sentences.extend(worst(&ranked, comparison.keys, band, comparison.requests_are_uneven()));
    sentences.push(hot(comparison));
    sentences.push(choice(&ranked, comparison));
    sentences
}

/// Said where the slots are more than a twentieth away from the shares before the event: what levels that is no cost of the event.
pub(super) fn uneven_start(question: &Question) -> Option<String> {
    let table = question.table.as_ref()?;
    let total: u64 = question.before.iter().map(|member| u64::from(member.node.weight)).sum();
    let slots = u64::try_from(SLOT_COUNT).expect("few");
    let mut members = question.before.iter();
    let is_away = members.any(|member| {
        let has = ShardId::new(member.node.name.as_str()).map_or(0, |shard| u64::from(table.count_of(&shard))) * total;
        let share = slots * u64::from(member.node.weight);
        has.abs_diff(share) > share / 20 + total
    });
    is_away.then(|| {
        "The slots are not even now. Fixed slots start from that and level it as well, so their moves are not those of the event \
         alone; the other families start from even shares."
            .to_owned()
    })
}

/// What a family does worse than could be: moves above the least, load above the share, keys that moved for nothing.
fn waste(figures: &FamilyMetrics, keys: u64) -> u64 {
    let above_one = |ratio: Millionths| ratio.0.saturating_sub(Millionths::ONE.0);
    figures.moved_to_least.map_or(Millionths::ratio(figures.keys_moved, keys).0, above_one)
        + above_one(figures.balance.heaviest)
        + Millionths::ratio(figures.stray_moves, keys).0
}

fn refused(comparison: &Comparison) -> Option<String> {
    let names: Vec<&str> = comparison
        .outcomes
        .iter()
        .filter(|outcome| outcome.figures.is_err())
        .map(|outcome| outcome.family.as_str())
        .collect();
    (!names.is_empty()).then(|| format!("Cannot carry this event: {}.", names.join(", ")))
}

fn worst(ranked: &[(Family, &FamilyMetrics)], keys: u64, band: u64, uneven: bool) -> Option<String> {
    let (family, figures) = ranked.iter().max_by_key(|(_, figures)| waste(figures, keys))?;
    let best = ranked.first()?.1;
    if ranked.len() < 2 || waste(figures, keys) < waste(best, keys) + band {
        return None;
    }
    Some(format!("Most wasteful: {family}; it {}.", what(figures, uneven)))
}

fn what(figures: &FamilyMetrics, uneven: bool) -> String {
    let least = match figures.moved_to_least {
        Some(ratio) => format!(" ({ratio:.2} x the least)"),
        None => String::new(),
    };
    let heaviest = figures.balance.heaviest;
    let load = if uneven {
        format!(
            "one node holds {heaviest:.2} of its share of the keys, one bears {:.2} of its share of the requests",
            figures.heaviest_requests
        )
    } else {
        format!("its heaviest node bears {heaviest:.2} of its share")
    };
    format!(
        "moves {} keys{least}, {load}, and the source sees at most {} misses/s",
        figures.keys_moved, figures.misses.peak_per_second
    )
}

/// Whether one key alone is more than a node's share.
fn one_is_hot(comparison: &Comparison) -> bool {
    let nodes = u64::try_from(comparison.after.iter().filter(|node| node.weight > 0).count()).expect("few nodes");
    comparison.hot.hottest > Millionths::ratio(1, nodes)
}

fn hot(comparison: &Comparison) -> String {
    let hot = &comparison.hot;
    let share = Millionths(hot.hottest.0.saturating_mul(100));
    if !one_is_hot(comparison) {
        return format!("No key is hot: the first gets {share:.2} % of the requests, less than a node's share.");
    }
    format!(
        "Hot keys: the first gets {share:.1} % of the requests, more than a node's share, and no family helps; a tree of arity \
         {} brings the heaviest node from {:.1} to {:.1} shares of these requests.",
        hot.arity, hot.owner_alone, hot.nodes_climb
    )
}

/// Whether clients have to be told more than the nodes there are: who left in which order, who is full, who has which slot.
const fn needs_coordinator(family: Family) -> bool {
    matches!(family, Family::Anchor | Family::BoundedLoad | Family::Slots)
}

fn choice(ranked: &[(Family, &FamilyMetrics)], comparison: &Comparison) -> String {
    let Some((best, figures)) = ranked.first() else {
        return "Which to choose: none of these can carry the event.".to_owned();
    };
    let uneven = comparison.requests_are_uneven();
    let mut text = format!("Which to choose: {best}, because it {}", what(figures, uneven));
    let is_next = |family: Family| family != *best && (*best != Family::Slots || !needs_coordinator(family));
    let next = ranked.iter().find(|(family, _)| *family != Family::Slots && is_next(*family));
    if let Some((next, figures)) = next {
        let role = if *best == Family::Slots { "without a coordinator" } else { "next" };
        text.extend(["; ", role, " ", next.as_str(), ", which ", &what(figures, uneven)]);
    } else if comparison.outcomes.len() == 1 {
        text += "; it was the only one asked for";
    }
    text.push('.');
    if one_is_hot(comparison) {
        let share = Millionths(comparison.hot.hottest.0.saturating_mul(100));
        let hot = format!("one key alone gets {share:.1} % of the requests; give it copies on other nodes.");
        text.extend([" Whichever it is: ", &hot]);
    }
    text
}
