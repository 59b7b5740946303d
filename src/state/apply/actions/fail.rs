//! Records that an action of a rollout has failed, or that a rollback has failed to revert it.

use slotkeeper_core::domain::{Action, ActionId, ActionState, Cause, CauseCode, PlanId, Rejection};

use super::{direction_in_flight, resolve, set_progress, with_merged};
use crate::state::apply::active::{active_rollout, active_rollout_mut, end_when_idle};
use crate::state::apply::effect::{Direction, apply_failure};
use crate::state::apply::{Context, Outcome, TEXT_MAX_BYTES};
use crate::state::{AuditEvent, Cluster};

/// Records the failure of an action in flight, and of those that were merged into it.
pub(in crate::state::apply) fn fail(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    error: &Cause,
) -> Result<Outcome, Rejection> {
    let (actions, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[action]), "fail")?;
    let mut events = Vec::new();
    for action in &actions {
        events.push(fail_one(cluster, context, id, action, error)?);
    }
    Ok(end_when_idle(cluster, context, id, events))
}

fn fail_one(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: &Action,
    error: &Cause,
) -> Result<AuditEvent, Rejection> {
    let rollout = active_rollout(cluster, id, "fail")?;
    let direction = direction_in_flight(rollout, action.id)?;
    let state = match direction {
        Direction::Forward => ActionState::Failed,
        // After a failed revert, the action is as it was before: done, or stopped with some of its slots moved.
        Direction::Reverse if rollout.actions[&action.id].moved.is_empty() => ActionState::Done,
        Direction::Reverse => ActionState::Stopped,
    };
    let is_left_to_repair = error.code == CauseCode::ActionIncomplete && !rollout.is_aborting();
    if is_left_to_repair {
        // This entry says which keys the Redis target has taken. The repair returns those keys to the source, and the
        // leader's next check for lost keys would then miss them on the target.
        active_rollout_mut(cluster, id)?.evidence.claims.remove(&action.id);
    }
    apply_failure(cluster, action, direction);
    let error = error.truncated(TEXT_MAX_BYTES).for_action(action.id);
    set_progress(cluster, context, id, action.id, state, |progress| progress.error = Some(error.clone()))?;
    Ok(AuditEvent::ActionFailed {
        action: action.id,
        slots: action.kind.touched(),
        reverting: direction == Direction::Reverse,
        error,
    })
}
