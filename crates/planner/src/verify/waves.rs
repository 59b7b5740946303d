//! Verifies how a plan groups its actions into waves.
//!
//! The waves must contain each action once, and respect the limits on concurrent moves per source and per target shard.
//! There must also be no more waves than the busiest shard needs, plus those for actions that move no slots.
//!
//! Actions that move no slots, such as promotions, have neither a source nor a target. An assignment of unassigned
//! slots has only a target.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionId, ActionKind, Limits, PlanBody, ShardId};

use super::Violations;

/// Selects an action's source or target.
type Endpoint = fn(&ActionKind) -> Option<&ShardId>;

/// Adds a violation for each of the above rules that `body` breaks, and for wrong wave counts in its summary.
pub(super) fn check(limits: &Limits, body: &PlanBody, violations: &mut Violations) {
    // `body.actions` is sorted by ID, which `Replay::of` verifies. The sorted IDs of the waves therefore equal those of
    // the actions exactly if each action is listed once.
    let mut listed: Vec<ActionId> = body.waves.iter().flatten().copied().collect();
    listed.sort_unstable();
    if !listed.iter().eq(body.actions.iter().map(|action| &action.id)) {
        violations.add("the waves do not list each action exactly once");
    }
    // The number of waves with actions that move no slots. It is taken as the plan has it, because the order of such
    // actions follows from other rules than the limits.
    let mut slotless_waves = 0;
    for (number, wave) in (1..).zip(&body.waves) {
        let kinds: Vec<&ActionKind> =
            wave.iter().filter_map(|id| body.action(*id)).map(|action| &action.kind).collect();
        if kinds.is_empty() {
            violations.add(format_args!("wave {number} is empty"));
        }
        let without_slots = kinds.iter().filter(|kind| kind.target().is_none()).count();
        if without_slots > 0 {
            slotless_waves += 1;
            if without_slots < kinds.len() {
                violations.add(format_args!("wave {number} mixes actions with and without slots"));
            }
        }
        check_concurrency(limits, number, &kinds, violations);
    }

    let bound = count_needed_slot_waves(limits, body) + slotless_waves;
    violations.compare("summary: waves_lower_bound", body.summary.waves_lower_bound, bound);
    violations.compare("summary: waves", body.summary.waves as usize, body.waves.len());
    if body.waves.len() != bound as usize {
        violations.add(format_args!("the plan has {} waves, but the minimum is {bound}", body.waves.len()));
    }
}

/// Checks that no shard is the source or the target of too many of `kinds`, the actions of the wave `number`.
fn check_concurrency(limits: &Limits, number: usize, kinds: &[&ActionKind], violations: &mut Violations) {
    let ends: [(_, Endpoint, _); 2] = [
        ("leave", ActionKind::source, limits.moves_per_source),
        ("enter", ActionKind::target, limits.moves_per_target),
    ];
    for (end, shard_at, limit) in ends {
        for (shard, degree) in degrees(kinds, shard_at).into_iter().filter(|(_, degree)| *degree > limit) {
            violations.add(format_args!("in wave {number}, {degree} actions {end} {shard}; the limit is {limit}"));
        }
    }
}

/// Returns the fewest waves in which the actions that move slots can run.
///
/// A shard with `d` actions and a limit of `l` needs at least ⌈d / l⌉ waves. The largest such number can always be
/// reached, so any further wave is a bug. To see why, treat each action as an edge from its source to its target,
/// and each wave as a colour. Split each shard into `l` vertices that share its edges evenly. This graph is
/// bipartite, so by König's theorem it has an edge colouring with as many colours as its highest degree.
fn count_needed_slot_waves(limits: &Limits, body: &PlanBody) -> u32 {
    let all: Vec<&ActionKind> = body.actions.iter().map(|action| &action.kind).collect();
    let waves_needed =
        |end: Endpoint, limit: u32| degrees(&all, end).values().map(|d| d.div_ceil(limit.max(1))).max().unwrap_or(0);
    waves_needed(ActionKind::source, limits.moves_per_source)
        .max(waves_needed(ActionKind::target, limits.moves_per_target))
}

/// Counts the actions per source or per target shard, which is the shard's *degree*.
fn degrees<'a>(kinds: &[&'a ActionKind], end: Endpoint) -> BTreeMap<&'a ShardId, u32> {
    let mut degrees = BTreeMap::new();
    for shard in kinds.iter().filter_map(|kind| end(kind)) {
        *degrees.entry(shard).or_insert(0) += 1;
    }
    degrees
}
