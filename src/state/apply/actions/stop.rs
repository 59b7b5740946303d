//! Records that a move in a Redis Cluster has stopped early, for example for a pause.
//!
//! If a move of the slots 0-99 stops after slot 39, the slots 0-39 get their new owner and the action is `Stopped`. A
//! resume then moves 40-99, and a rollback returns 0-39.

use slotkeeper_core::domain::{Action, ActionId, ActionKind, ActionState, Arrival, PlanId, Rejection, SlotSet};

use super::finish::record_arrival;
use super::{direction_in_flight, reject, resolve, set_progress, with_merged};
use crate::state::apply::active::{active_rollout, active_rollout_mut, end_when_idle};
use crate::state::apply::effect::{Direction, apply_stop, apply_success};
use crate::state::apply::{Context, Outcome};
use crate::state::{AuditEvent, Cluster};

/// Ends the move `job`, and those that were merged into it, before all slots have moved. All their slots except
/// `unmoved` change their owner. `arrivals` is as in `finish`.
pub(in crate::state::apply) fn stop(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    job: ActionId,
    unmoved: &SlotSet,
    arrivals: &[(ActionId, Arrival)],
) -> Result<Outcome, Rejection> {
    let (parts, _) = resolve(cluster, context, id, &with_merged(cluster, id, &[job]), "stop")?;
    for part in &parts {
        let is_redis_cluster = cluster.driver.capabilities().observes_nodes;
        if is_redis_cluster && let ActionKind::Join { replica_of: Some(_), .. } = &part.kind {
            stop_join(cluster, context, id, part)?;
            continue;
        }
        if !is_redis_cluster || !matches!(part.kind, ActionKind::MoveSlots { .. }) {
            return Err(reject(part.id, "only a move between two servers can stop part of the way".to_owned()));
        }
        let direction = direction_in_flight(active_rollout(cluster, id, "stop")?, part.id)?;
        let arrived = part.filter_slots(|slot| !unmoved.contains(slot));
        apply_stop(cluster, part, &arrived, direction);
        record_arrival(active_rollout_mut(cluster, id)?, &arrived, arrivals);
        set_state_from_owners(cluster, context, id, part.id, direction)?;
    }
    let event = AuditEvent::ActionStopped { action: job, unmoved_slots: unmoved.len() };
    Ok(end_when_idle(cluster, context, id, vec![event]))
}

/// Records that a replica is a member, and has yet to finish its first copy. The action runs again to wait for that.
fn stop_join(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId, join: &Action) -> Result<(), Rejection> {
    if direction_in_flight(active_rollout(cluster, id, "stop")?, join.id)? == Direction::Reverse {
        return Err(reject(join.id, "the rollback of a join cannot stop part of the way".to_owned()));
    }
    apply_success(cluster, join, Direction::Forward, None);
    set_progress(cluster, context, id, join.id, ActionState::Stopped, |progress| progress.error = None)
}

/// Gives a move that has stopped the state that matches the owners of its slots.
fn set_state_from_owners(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    direction: Direction,
) -> Result<(), Rejection> {
    let planned = &cluster.plans[id].plan.body.action(action).expect("`resolve` has found the action").kind;
    let slots = planned.ranges().iter().flat_map(|range| range.slots());
    let on_target: SlotSet = slots.filter(|slot| cluster.table.owner(*slot) == planned.target()).collect();
    let (state, moved) = if on_target.len() == planned.slots() {
        (ActionState::Done, SlotSet::new())
    } else if !on_target.is_empty() {
        (ActionState::Stopped, on_target)
    } else if direction == Direction::Reverse {
        (ActionState::Reverted, SlotSet::new())
    } else {
        // Nothing has moved, so the action is pending again.
        active_rollout_mut(cluster, id)?.actions.remove(action);
        return Ok(());
    };
    set_progress(cluster, context, id, action, state, |progress| {
        progress.moved = moved;
        progress.error = None;
    })
}
