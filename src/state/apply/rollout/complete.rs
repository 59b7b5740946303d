//! Ends a *rollout*, which is the execution of a plan.

use slotkeeper_core::domain::{ActionState, Activity, Plan, PlanId, PlanState, Rejection, Rollout};

use crate::state::apply::active::{
    active_rollout, active_rollout_mut, end_when_idle, find_early_end, finish_rollout, set_rollout_state,
};
use crate::state::apply::review::plan_outcome;
use crate::state::apply::staleness::invalid_plan_state;
use crate::state::apply::{Context, Outcome, actions};
use crate::state::{AuditEvent, Cluster};

/// Ends a rollout. Success requires that all actions are done and all slots have their planned owners.
pub(in crate::state::apply) fn complete(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Outcome, Rejection> {
    let rollout = active_rollout(cluster, id, "complete")?;
    if cluster.is_interrupted(id) {
        return Err(Rejection::conflict(format!("cannot complete plan {id}: its rollout has yielded to urgent work")));
    }
    // An abort or a rollback ends here. The rest of the function is for a rollout that has run to its end.
    let record = &cluster.plans[id];
    if let Some(event) = find_early_end(record) {
        let audit = finish_rollout(cluster, context, id, event);
        return Ok(plan_outcome(cluster, id, audit));
    }
    if record.state != PlanState::Running(Activity::Moving) {
        return Err(invalid_plan_state(id, record.state, "complete"));
    }
    let plan = &record.plan;
    check_all_done(cluster, plan, rollout)?;
    let actions = plan.body.actions.len();
    let event = AuditEvent::RolloutCompleted { actions, data_loss: rollout.data_loss.is_certain() };
    let audit = finish_rollout(cluster, context, id, event);
    Ok(plan_outcome(cluster, id, audit))
}

/// Checks that every action is done, and that its slots belong to its target.
fn check_all_done(cluster: &Cluster, plan: &Plan, rollout: &Rollout) -> Result<(), Rejection> {
    let id = &plan.id;
    let actions = &plan.body.actions;
    let open = actions.iter().filter(|action| rollout.state_of(action.id) != Some(ActionState::Done)).count();
    if open > 0 {
        let all = actions.len();
        return Err(Rejection::conflict(format!("{open} of {all} actions of plan {id} are not done")));
    }
    // An obsolete action was skipped, because an urgent plan has changed its slots or nodes.
    for action in actions.iter().filter(|action| !rollout.is_obsolete(action.id)) {
        let Some(target) = action.kind.target() else { continue };
        let mut slots = action.kind.ranges().iter().flat_map(|range| range.slots());
        if let Some(slot) = slots.find(|slot| cluster.table.owner(*slot) != Some(target)) {
            return Err(Rejection::conflict(format!(
                "slot {slot} is not owned by the target of {} in plan {id}",
                action.id
            )));
        }
    }
    Ok(())
}

/// Aborts the active rollout of a cluster that moves no data, if any, within this log entry. An automatic failover uses
/// this to drop the actions of its plan that go beyond the failover.
///
/// Moves in flight count as finished. Clients can still fetch their values from the previous owners for the usual time.
pub(in crate::state::apply) fn abort_at_once(
    cluster: &mut Cluster,
    context: &Context<'_>,
) -> Result<Outcome, Rejection> {
    let Some(id) = cluster.active.clone() else { return Ok(Outcome::default()) };
    set_rollout_state(cluster, &id, PlanState::Running(Activity::Aborting));
    let rollout = active_rollout_mut(cluster, &id)?;
    rollout.reason = context.reason.map(str::to_owned);
    let in_flight: Vec<_> = rollout.in_flight().collect();
    let mut outcome = if in_flight.is_empty() {
        end_when_idle(cluster, context, &id, Vec::new())
    } else {
        actions::finish(cluster, context, &id, &in_flight, None, &[])?
    };
    outcome.audit.insert(0, AuditEvent::PlanPreempted { plan: id });
    Ok(outcome)
}
