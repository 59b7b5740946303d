//! Reads the progress of a plan from its `PlanRecord`. Performs no I/O.
//!
//! A plan is a list of *actions*, such as "move slots 0-99 from shard A to shard B". Its execution is a *rollout*,
//! whose progress is replicated through Raft. The *runner*, which calls these functions, is the leader's task that
//! executes the actions. The slots that it works on can differ from those of the action in the plan:
//!
//! - A pause can stop the move of slots 0-99 after slot 39. Its *active part* is then 40-99 if the rollout resumes, and
//!   0-39 if the rollout is rolled back.
//! - Moves between the same two shards, such as 0-99 and 100-199 from A to B, can be *merged* and run as one. The ID of
//!   the first move then stands for all of them.

use std::borrow::Cow;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, ActionState, Rollout};

use crate::controller::PlanRecord;

/// Returns whether the rollout is aborting or rolling back.
pub(super) fn is_ending(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_ending)
}

pub(super) fn is_aborting(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_aborting)
}

/// Returns whether the rollout is *blocked*, which means stopped by a fault such as an unreachable node, and the runner
/// may resume it once the fault is gone. That is not allowed while a report of lost keys waits for an operator to
/// acknowledge it.
pub(super) fn may_resume_by_itself(record: &PlanRecord) -> bool {
    let Some(rollout) = &record.rollout else { return false };
    record.state.is_blocked() && rollout.data_loss.unacknowledged().is_empty()
}

/// Returns whether a rollback is undoing action `id` at this moment.
pub(super) fn is_reverting(record: &PlanRecord, id: ActionId) -> bool {
    record.rollout.as_ref().and_then(|rollout| rollout.state_of(id)) == Some(ActionState::Reverting)
}

/// Returns `id`, followed by the IDs of the moves that are merged with it.
pub(super) fn with_merged(record: &PlanRecord, id: ActionId) -> Vec<ActionId> {
    record.rollout.as_ref().map_or_else(|| vec![id], |rollout| rollout.with_merged(&[id]))
}

/// Returns action `id` of the plan, reduced to the slots of its active part. Panics if the plan has not started.
fn active_part(record: &PlanRecord, id: ActionId) -> Cow<'_, Action> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    rollout.active_part(record.plan.body.action(id).expect("the action is in the plan"))
}

/// Returns the active part of action `id`. If other moves are merged with it, the result includes their slots.
pub(super) fn merged_action(record: &PlanRecord, id: ActionId) -> Action {
    let mut action = active_part(record, id).into_owned();
    if let ActionKind::MoveSlots { ranges, .. } = &mut action.kind {
        // The loop adds these ranges again, because `with_merged` includes `id` itself.
        ranges.clear();
        for merged in with_merged(record, id) {
            ranges.extend(active_part(record, merged).kind.ranges());
        }
        ranges.sort_unstable();
    }
    action
}

/// Returns the number of slots that `actions` have yet to move, assign or repair.
pub(super) fn slot_count(record: &PlanRecord, actions: &[ActionId]) -> usize {
    actions.iter().map(|id| active_part(record, *id).kind.touched()).sum()
}
