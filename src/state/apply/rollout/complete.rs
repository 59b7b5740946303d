//! Ends a *rollout*, which is the execution of a plan.

use slotkeeper_core::domain::{ActionState, Activity, Plan, PlanId, PlanState, Rejection, Rollout};

use crate::state::apply::active::{active_rollout, find_early_end, finish_rollout};
use crate::state::apply::review::plan_outcome;
use crate::state::apply::staleness::invalid_plan_state;
use crate::state::apply::{Context, Outcome};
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
