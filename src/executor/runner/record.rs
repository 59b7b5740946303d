//! Answers the runner's questions about a `PlanRecord`, which is a plan together with its replicated progress (its
//! rollout). Performs no I/O.
//!
//! The work of one driver call can differ from the action in the plan in two ways:
//!
//! - A move that was stopped, for example by a pause, has already moved some of its slots. The rest is its *active
//!   part*.
//! - Several moves between the same two shards can be *merged* into one transfer. The ID of the first move then stands
//!   for all of them.

use std::borrow::Cow;

use slotkeeper_core::domain::{Action, ActionId, ActionKind, ActionState, Rollout, RolloutState};

use crate::controller::PlanRecord;

/// Returns whether the rollout is aborting or rolling back.
pub(super) fn is_ending(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_ending)
}

pub(super) fn is_aborting(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(|rollout| rollout.state == RolloutState::Aborting)
}

/// Returns whether the rollout is blocked, and the runner may resume it once the cause is gone. After a loss of data,
/// only an operator may resume it.
pub(super) fn may_resume_by_itself(rollout: &Rollout) -> bool {
    rollout.state == RolloutState::Blocked && rollout.data_loss.unacknowledged().is_empty()
}

/// Returns whether a rollback is undoing action `id` at this moment.
pub(super) fn is_reverting(record: &PlanRecord, id: ActionId) -> bool {
    record.rollout.as_ref().and_then(|rollout| rollout.state_of(id)) == Some(ActionState::Reverting)
}

/// Returns `id` and the moves that were merged into its transfer.
pub(super) fn with_merged(record: &PlanRecord, id: ActionId) -> Vec<ActionId> {
    record.rollout.as_ref().map_or_else(|| vec![id], |rollout| rollout.with_merged(&[id]))
}

/// Returns action `id` of the plan, without the slots that it has dealt with before a stop.
fn active_part(record: &PlanRecord, id: ActionId) -> Cow<'_, Action> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    rollout.active_part(record.plan.body.action(id).expect("the action is in the plan"))
}

/// Returns the active part of action `id`. If other moves were merged into its transfer, it includes their slots.
pub(super) fn merged_action(record: &PlanRecord, id: ActionId) -> Action {
    let mut action = active_part(record, id).into_owned();
    if let ActionKind::MoveSlots { ranges, .. } = &mut action.kind {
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
