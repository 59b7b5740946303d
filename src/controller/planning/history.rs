//! Finds out who has owned a slot before, from the finished plans that the cluster still keeps on record.
//!
//! The slot table has only the present owners. The planner gets the previous ones from [`owner_history`], so that it
//! can prefer to return a slot to the shard that had it. The `explain` module uses both functions to show a slot as an
//! old plan saw it. A *rollout* is the execution of a plan, so a plan that never started has none.
//!
//! Plans are ordered by time. If two timestamps are equal, the plan that was proposed first counts as earlier, so the
//! comparisons use pairs of a time and the plan's `sequence` number.

use slotkeeper_core::domain::{ActionKind, PlanId, Slot};
use slotkeeper_planner::OwnerHistory;

use crate::controller::{Cluster, PlanRecord};

/// Finds the previous owners of slots from finished rollouts. If `as_of` is set, uses only the rollouts that ended
/// before that plan was created.
pub fn owner_history(cluster: &Cluster, as_of: Option<&PlanRecord>) -> OwnerHistory {
    let mut finished = Vec::new();
    for record in cluster.plans.values().filter(|record| record.state.is_final()) {
        let Some(rollout) = &record.rollout else { continue };
        // `ended_at` is never `None` here: it is set in the step that gives a started plan its final state.
        let ended = (rollout.ended_at, record.sequence);
        let is_early_enough = match as_of {
            Some(reference) => ended < (Some(reference.plan.created_at), reference.sequence),
            None => true,
        };
        if is_early_enough {
            finished.push((ended, &record.plan, rollout));
        }
    }
    // `OwnerHistory` expects the newest move first.
    finished.sort_by_key(|(ended, ..)| std::cmp::Reverse(*ended));
    let mut history = OwnerHistory::default();
    for (_, plan, rollout) in finished {
        for action in plan.body.actions.iter().rev() {
            // An abort can stop a move halfway. The completed part has only the slots that have really moved.
            let Some(completed) = rollout.completed_part(action) else { continue };
            let (Some(from), Some(to)) = (completed.kind.source(), completed.kind.target()) else { continue };
            match &completed.kind {
                ActionKind::MoveSlots { ranges, .. } => history.record_move(from, to, ranges),
                // An assignment that has a source has taken the slots from a lost shard.
                ActionKind::AssignSlots { ranges, .. } => history.record_loss(from, to, ranges),
                _ => {}
            }
        }
    }
    history
}

/// Returns the first other plan that moved `slot` after `reference` was created, with its action.
pub fn first_later_move<'a>(
    cluster: &'a Cluster,
    reference: &PlanRecord,
    slot: Slot,
) -> Option<(&'a PlanId, &'a ActionKind)> {
    let mut later = Vec::new();
    for record in cluster.plans.values().filter(|record| record.plan.id != reference.plan.id) {
        let Some(rollout) = &record.rollout else { continue };
        // A plan moves each slot at most once, so the first match is the only move.
        let mut actions = record.plan.body.actions.iter();
        let Some(action) = actions.find(|action| action.kind.target().is_some() && action.kind.affects_slot(slot))
        else {
            continue;
        };
        let Some(progress) = rollout.actions.get(&action.id) else { continue };
        let has_moved = rollout.completed_part(action).is_some_and(|part| part.kind.affects_slot(slot));
        // `since` is the time of the action's last state change. If the slot has moved, that is normally when the
        // action finished or stopped. The time at which a single slot moved is not recorded here.
        let when = (progress.since, record.sequence);
        if has_moved && when > (reference.plan.created_at, reference.sequence) {
            later.push((when, &record.plan.id, &action.kind));
        }
    }
    let (_, plan, kind) = later.into_iter().min_by_key(|(when, ..)| *when)?;
    Some((plan, kind))
}
