//! Records the progress of actions.
//!
//! The leader's executor, or a mover, commits the beginning of an action before it touches a server, and the result
//! afterwards. A new leader may repeat a begin or a finish, so a repetition is accepted and changes nothing.
//!
//! ```text
//! pending ── begin ──► Begun ── finish ──► Done ── begin ──► Reverting ── finish ──► Reverted
//! ```
//!
//! The second half happens only in a rollback. While an action is `Begun` or `Reverting`, it can also fail, or stop
//! with only some of its slots moved.
//!
//! `begin` starts actions, and `finish` ends them. This file has what the two share.

mod begin;
mod finish;

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Action, ActionId, ActionProgress, ActionState, PlanId, Rejection, Role, Rollout, SlotSet,
};

pub(super) use self::begin::{begin, begin_merged};
pub(super) use self::finish::{fail, finish, finish_early, finish_pending, restore_service, stop};
use super::action_outcomes::Direction;
use super::active::active_rollout_mut;
use super::staleness::invalid_plan_state;
use super::{Context, Outcome};
use crate::state::Cluster;

const BEGIN_VERB: &str = "begin";

/// Looks up the actions and their rollout, which may have ended, and checks that the caller may operate on them. Of a
/// move that has stopped earlier, returns only the [active part](Rollout::active_part).
///
/// `verb` names the operation in error messages.
pub(super) fn resolve<'a>(
    cluster: &'a Cluster,
    context: &Context<'_>,
    id: &PlanId,
    ids: &[ActionId],
    verb: &str,
) -> Result<(Vec<Action>, &'a Rollout), Rejection> {
    let record = cluster.record(id)?;
    if context.by.role == Role::Mover && !cluster.driver.capabilities().external_movers {
        let action = format!("{verb} actions of the driver {}", cluster.driver.as_str());
        return Err(Rejection::Forbidden { role: context.by.role.to_string(), action });
    }
    let rollout = record.rollout.as_ref().ok_or_else(|| invalid_plan_state(id, record.state(), verb))?;
    let unique: BTreeSet<_> = ids.iter().collect();
    if ids.is_empty() || unique.len() != ids.len() {
        return Err(Rejection::invalid("actions", &"must be a non-empty list without duplicates"));
    }
    // A second start would move the data twice. A mover may finish or fail only its own actions, whereas an admin may
    // do so for an action that a mover has abandoned.
    if verb == BEGIN_VERB || context.by.role == Role::Mover {
        check_not_taken(rollout, context, ids)?;
    }
    let mut actions = Vec::new();
    for id in ids {
        let action = record.plan.body.action(*id).ok_or_else(|| Rejection::not_found("action", id))?;
        actions.push(rollout.active_part(action).into_owned());
    }
    Ok((actions, rollout))
}

/// Checks that no other caller has one of the actions in flight.
fn check_not_taken(rollout: &Rollout, context: &Context<'_>, ids: &[ActionId]) -> Result<(), Rejection> {
    for id in ids {
        if let Some(progress) = rollout.actions.get(id)
            && progress.state.is_in_flight()
            && let Some(other) = &progress.by
            && *other != context.by.principal.id()
        {
            return Err(reject(*id, format!("already started by {other}")));
        }
    }
    Ok(())
}

/// Returns `ids` together with the actions that were merged into them.
fn with_merged(cluster: &Cluster, id: &PlanId, ids: &[ActionId]) -> Vec<ActionId> {
    let rollout = cluster.plans.get(id).and_then(|record| record.rollout.as_ref());
    rollout.map_or_else(|| ids.to_vec(), |rollout| rollout.with_merged(ids))
}

/// Returns the direction in which an action is running. Fails if it is not in flight.
fn direction_in_flight(rollout: &Rollout, action: ActionId) -> Result<Direction, Rejection> {
    match rollout.state_of(action) {
        Some(ActionState::Begun) => Ok(Direction::Forward),
        Some(ActionState::Reverting) => Ok(Direction::Reverse),
        _ => Err(reject(action, "not in flight".to_owned())),
    }
}

/// Sets an action's state and applies `change` to its progress.
pub(super) fn set_progress(
    cluster: &mut Cluster,
    context: &Context<'_>,
    plan: &PlanId,
    action: ActionId,
    state: ActionState,
    change: impl FnOnce(&mut ActionProgress),
) -> Result<(), Rejection> {
    let actions = &mut active_rollout_mut(cluster, plan)?.actions;
    let mut progress = actions.get(&action).cloned().unwrap_or_else(|| new_progress(context));
    // These two fields apply only while the action is in flight. `begin` sets them again in `change`.
    progress.merged_into = None;
    progress.fence = None;
    change(&mut progress);
    progress.state = state;
    progress.since = context.now;
    actions.insert(action, progress);
    Ok(())
}

fn new_progress(context: &Context<'_>) -> ActionProgress {
    ActionProgress {
        state: ActionState::Begun,
        since: context.now,
        attempts: 0,
        error: None,
        came_from: None,
        by: None,
        merged_into: None,
        fence: None,
        moved: SlotSet::new(),
    }
}

fn is_in(rollout: &Rollout, action: ActionId, states: &[ActionState]) -> bool {
    rollout.state_of(action).is_some_and(|state| states.contains(&state))
}

/// Returns the outcome of an accepted command that had no effect.
fn unchanged(id: &PlanId) -> Outcome {
    let mut outcome = Outcome::default();
    outcome.receipt.plan = Some(id.clone());
    outcome
}

pub(super) fn reject(action: ActionId, reason: String) -> Rejection {
    Rejection::ActionRefused { action: action.to_string(), reason }
}
