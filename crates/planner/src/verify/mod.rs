//! The plan verifier, which recomputes everything that a plan states from the planner's input.
//!
//! Every plan is verified before anyone sees it, and a violation means that the planner has a bug. This module must
//! therefore not call planner code. It uses a different algorithm wherever possible, so that the same bug is unlikely
//! to be repeated here.
//!
//! There is one public function per kind of plan. Each takes these steps, and collects all violations instead of
//! stopping at the first:
//!
//! 1. `check_common` *replays* the actions on a copy of the slot table, computes each shard's share, and compares the
//!    plan's summary, estimates and waves with the results.
//! 2. The rules for the kind of plan give each shard's band.
//! 3. `certificate` checks the plan's proof that no plan reaches those bands with fewer moves.

use std::fmt;

use bands::Expected;
use replay::Replay;
use share::Share;
use slotkeeper_core::domain::{
    ActionKind, Goal, Limits, PlanBody, Resizes, ShardId, ShardState, Slot, SlotMove, SlotRange,
};

use super::Input;

mod bands;
mod budget;
mod certificate;
mod estimates;
mod load;
mod repair;
mod replay;
mod scope;
pub(crate) mod share;
mod waves;

/// Verifies a plan against the input, goal and limits that it was created for.
///
/// Each slot must move at most once and from its owner, slots that an operator has pinned to a shard must stay, and
/// every shard must end with a slot count that the goal accepts. The lower bound, certificate, summary and waves (the
/// groups of actions that run concurrently) must match their recomputed values. Actions that move no slots must not
/// share a wave with actions that do.
///
/// # Errors
/// Returns one message per violation.
pub fn check(input: &Input<'_>, goal: Goal, limits: &Limits, body: &PlanBody) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    if let Some((replay, shares)) = check_common(input, limits, body, &mut violations) {
        let expected = Expected::of(goal, input, &replay, &shares, &mut violations);
        if let Goal::Budget { max_moves } = goal {
            budget::check(input, &replay, &shares, max_moves, &mut violations);
        }
        if !expected.moves_chosen_slots {
            // If only the counts matter, a shard that both gives and receives wastes moves.
            for id in replay.list_giving_targets(input) {
                violations.add(format_args!("{id} both gives and receives slots"));
            }
        }
        if goal == Goal::DrainOnly {
            check_only_draining_give(input, &replay, &mut violations);
        }
        if let Goal::BalanceLoad { metric, tolerance } = goal {
            load::check(metric, tolerance, input, &replay, body, &mut violations);
        }
        certificate::check(input, &replay, &expected, body, &mut violations);
    }
    violations.into_result()
}

/// Verifies a plan from [`plan_scoped`](super::plan_scoped), which serves a request without a goal, such as "add this
/// server". `scope` names the shards that must grow or shrink. No other plan that does so may take fewer moves, or be
/// more even with as many. The goal-independent rules of [`check`] also apply.
///
/// # Errors
/// Returns one message per violation.
pub fn check_scoped(input: &Input<'_>, scope: &Resizes, limits: &Limits, body: &PlanBody) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    if let Some((replay, shares)) = check_common(input, limits, body, &mut violations) {
        scope::check(input, scope, &replay, &shares, &mut violations);
        // The planner returns its plan for exact balance if the scope needs every move of it. Otherwise it chooses one
        // count per shard, so that each band is a single number. `scope::check` has just verified those counts.
        let expected = if body.certificate.bands.iter().all(|band| band.lo == band.hi) {
            Expected { assigns_all: true, ..Expected::counts(&replay) }
        } else {
            Expected::of(Goal::EXACT_BALANCE, input, &replay, &shares, &mut violations)
        };
        certificate::check(input, &replay, &expected, body, &mut violations);
    }
    violations.into_result()
}

/// Verifies a plan for named slots. They must end on the named shard, and no other slot may move. The goal-independent
/// rules of [`check`] also apply.
///
/// # Errors
/// Returns one message per violation.
pub fn check_slot_move(
    input: &Input<'_>,
    named: &SlotMove,
    limits: &Limits,
    body: &PlanBody,
) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    if let Some((replay, _)) = check_common(input, limits, body, &mut violations) {
        let mut after = input.table.clone();
        if let Err(reason) = named.ranges.iter().try_for_each(|range| after.assign(*range, Some(&named.to))) {
            violations.add(reason);
        }
        if let Some(slot) = Slot::all().find(|slot| after.owner(*slot) != replay.after.owner(*slot)) {
            violations.add(format_args!("slot {slot} ends with another owner than requested"));
        }
        certificate::check(input, &replay, &Expected::counts(&replay), body, &mut violations);
    }
    violations.into_result()
}

/// Verifies a plan from [`revert`](super::revert). It must move back exactly the unpinned slots that `original` moved
/// and that their target still owns. The goal-independent rules of [`check`] also apply.
///
/// # Errors
/// Returns one message per violation.
pub fn check_revert(
    input: &Input<'_>,
    original: &PlanBody,
    limits: &Limits,
    body: &PlanBody,
) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    if let Some((replay, _)) = check_common(input, limits, body, &mut violations) {
        let mut after = input.table.clone();
        for action in &original.actions {
            let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
            for slot in ranges.iter().flat_map(|range| range.slots()) {
                let stays = replay::pinned(input, slot) || input.table.owner(slot) != Some(to);
                if !stays && after.assign(SlotRange::single(slot), Some(from)).is_err() {
                    violations.add(format_args!("slot {slot} would return to {from}, which is not in the cluster"));
                }
            }
        }
        if let Some(slot) = Slot::all().find(|slot| after.owner(*slot) != replay.after.owner(*slot)) {
            let name = |owner: Option<&ShardId>| owner.map_or("(unassigned)".to_owned(), ToString::to_string);
            let expected = name(after.owner(slot));
            let actual = name(replay.after.owner(slot));
            violations
                .add(format_args!("slot {slot} should have owner {expected} after the revert, but has owner {actual}"));
        }
        // A revert has no choice of slots, so its lower bound on moves equals the number of slots that it moves back.
        let expected = Expected { moves_chosen_slots: true, ..Expected::counts(&replay) };
        violations.compare("summary: lower_bound", body.summary.lower_bound, replay.moved);
        certificate::check(input, &replay, &expected, body, &mut violations);
    }
    violations.into_result()
}

/// Verifies a plan from [`repair`](crate::repair). It may contain only promotions, node removals and repairs, at
/// most one per slot, and must preserve the owner of every assigned slot. The goal-independent rules of [`check`] apply
/// too.
///
/// # Errors
/// Returns one message per violation.
pub fn check_repair(input: &Input<'_>, limits: &Limits, body: &PlanBody) -> Result<(), Vec<String>> {
    let mut violations = Violations::default();
    repair::check_actions(input, body, &mut violations);
    if let Some((replay, _)) = check_common(input, limits, body, &mut violations) {
        certificate::check(input, &replay, &Expected::counts(&replay), body, &mut violations);
    }
    violations.into_result()
}

/// Runs the goal-independent checks. Returns `None` if the input is too inconsistent to continue.
fn check_common(
    input: &Input<'_>,
    limits: &Limits,
    body: &PlanBody,
    violations: &mut Violations,
) -> Option<(Replay, Vec<Share>)> {
    if !input.shards.iter().map(|shard| &shard.id).eq(input.table.shards()) {
        violations.add("the shard list does not match the slot table");
        return None;
    }
    let replay = Replay::of(input, limits, body, violations);
    let shares = match share::balanced(input) {
        Ok(shares) => shares,
        Err(reason) => {
            violations.add(reason);
            return None;
        }
    };
    check_shards(input, &replay, &shares, body, violations);
    check_summary(input, &replay, &shares, body, violations);
    estimates::check(input, &replay, body, violations);
    waves::check(limits, body, violations);
    if body.no_plan_reason.is_some() != body.actions.is_empty() {
        violations.add("the plan has both actions and a `no_plan_reason`, or has neither");
    }
    Some((replay, shares))
}

/// Verifies what the plan reports about each shard.
fn check_shards(input: &Input<'_>, replay: &Replay, shares: &[Share], body: &PlanBody, violations: &mut Violations) {
    if !body.shards.iter().map(|change| &change.id).eq(input.table.shards()) {
        return violations.add("the plan does not list every shard once, ascending by id");
    }
    for (i, (change, shard)) in body.shards.iter().zip(input.shards).enumerate() {
        let id = &shard.id;
        violations.compare(format_args!("{id}: slots before"), change.before, replay.count_before[i]);
        violations.compare(format_args!("{id}: slots after"), change.after, replay.count_after[i]);
        violations.compare(format_args!("{id}: weight"), change.weight.get(), shard.weight.get());
        if (change.state, &change.bounds) != (shard.state, &shard.into()) {
            violations.add(format_args!("{id}: state or bounds do not match the cluster"));
        }
        // The quota is the share in the form that a plan stores: a fraction in lowest terms.
        violations.compare(format_args!("{id}: quota"), change.quota, shares[i].quota());
    }
}

fn check_summary(input: &Input<'_>, replay: &Replay, shares: &[Share], body: &PlanBody, violations: &mut Violations) {
    let summary = &body.summary;
    violations.compare("summary: slots", summary.slots, replay.moved);
    // `adopted` counts the unassigned slots that get their owner from a repair.
    violations.compare("summary: assigned", summary.assigned, replay.assigned + replay.adopted);
    violations.compare("summary: ranges_before", summary.ranges_before as usize, input.table.range_count());
    violations.compare("summary: ranges_after", summary.ranges_after as usize, replay.after.range_count());
    for (field, stated, counts) in [
        ("summary: worst_before", summary.worst_before, &replay.count_before),
        ("summary: worst_after", summary.worst_after, &replay.count_after),
    ] {
        let worst: Vec<i64> = share::farthest(shares, counts);
        // Accept any value in `worst`, because one shard can be as far above its ideal count as another is below.
        let is_zero_without_shards = worst.is_empty() && stated == 0;
        if !worst.contains(&stated) && !is_zero_without_shards {
            violations.add(format_args!("{field}: the plan has {stated}, expected one of {worst:?}"));
        }
    }
}

fn check_only_draining_give(input: &Input<'_>, replay: &Replay, violations: &mut Violations) {
    for (i, shard) in input.shards.iter().enumerate().filter(|(_, shard)| shard.state != ShardState::Draining) {
        if replay.gave[i] > 0 {
            violations.add(format_args!("{} is not draining but gives {} slots", shard.id, replay.gave[i]));
        }
    }
}

/// Violation messages in the order of detection.
#[derive(Default)]
struct Violations(Vec<String>);

impl Violations {
    fn add(&mut self, message: impl fmt::Display) {
        self.0.push(message.to_string());
    }

    fn compare<T: PartialEq + fmt::Display + Copy>(&mut self, field: impl fmt::Display, stated: T, computed: T) {
        if stated != computed {
            self.add(format_args!("{field}: the plan has {stated}, expected {computed}"));
        }
    }

    fn into_result(self) -> Result<(), Vec<String>> {
        if self.0.is_empty() { Ok(()) } else { Err(self.0) }
    }
}
