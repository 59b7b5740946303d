//! Applies the Raft commands that change a rollout as a whole. This file starts an approved plan and ends its rollout.
//!
//! | Module | Commands |
//! |---|---|
//! | `steer` | An operator pauses, resumes, aborts, rolls back or throttles it, or the leader retries it |
//! | `reports` | The leader says why it waits or is blocked, warns, or reports lost keys and measurements |

mod reports;
pub(super) mod steer;

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionState, Activity, Plan, PlanId, PlanState, PlanVerb, Rejection, Rollout, SHORTFALLS_MAX,
};

pub(super) use self::reports::{
    add_checkpoints, block, report_data_loss, set_cause, set_claim, set_migrated, set_target_memory, warn,
};
pub(super) use self::steer::{retry, steer, stop_for_new_risk, throttle};
use crate::state::apply::active::{active_rollout, find_early_end, finish_rollout};
use crate::state::apply::change::apply_changes;
use crate::state::apply::review::{self, plan_outcome};
use crate::state::apply::staleness::invalid_plan_state;
use crate::state::apply::{Context, Outcome, actions, approval, probes_and_failover};
use crate::state::{AuditEvent, Cluster};

/// Starts the rollout of the plan that is next in the queue. Only `queue::advance_queue` calls this.
///
/// With the driver `none`, the same command also runs all actions and gives the verdict. Clients therefore see only the
/// slot table before the plan and the one after it.
pub(super) fn start(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let starter = cluster.plans[id].starter().cloned().expect("the plan is queued");
    let context = &Context { by: &starter, ..*context };
    let mut outcome = open_rollout(cluster, context, id)?;

    let capabilities = cluster.driver.capabilities();
    if capabilities.runs_at_once {
        outcome.audit.extend(actions::finish_pending(cluster, context, id)?);
    }
    // A plan without actions has nothing left to do either, and neither has the failover of a cache.
    let done = active_rollout(cluster, id, "complete")?.in_state(&[ActionState::Done]).count();
    let plan = &cluster.plans[id].plan;
    if done == plan.body.actions.len() && (capabilities.runs_at_once || done == 0 || plan.author.is_system()) {
        outcome.append(complete(cluster, context, id)?);
    }
    if capabilities.runs_at_once {
        probes_and_failover::record_new_workers(cluster, context, id);
        outcome.audit.extend(conclude_at_once(cluster, context, id)?);
    }
    Ok(outcome)
}

/// Gives the verdict on a plan that has just run at once, from the recorded health of the nodes that its request lists.
/// A request that needs a follow-up is left to the leader.
fn conclude_at_once(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Vec<AuditEvent>, Rejection> {
    let record = cluster.record(id)?;
    let Some(expectation) = &record.derivation.expectation else { return Ok(Vec::new()) };
    if expectation.follow_up.is_some() || !record.awaits_verdict() {
        return Ok(Vec::new());
    }
    let mut shortfalls = Vec::new();
    for node in expectation.nodes.iter().filter(|node| cluster.has_failed(node)) {
        shortfalls.extend(cluster.describe_listed_outage(node));
    }
    shortfalls.truncate(SHORTFALLS_MAX);
    Ok(review::conclude(cluster, context, id, &shortfalls)?.audit)
}

/// Applies the changes of an approved plan and creates its rollout, which is active afterwards.
fn open_rollout(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    // `derivation` has what the controller has derived from the user's request, such as the nodes to add or to drain.
    let derivation = Arc::clone(&cluster.record(id)?.derivation);
    let has_rules_of_18 = cluster.record(id)?.has_rules_of_18();
    let mut audit = apply_changes(cluster, &derivation.changes, has_rules_of_18)?.audit;
    // If the leader has proposed this plan to fail dead nodes over, note that they should return to service when they
    // recover.
    cluster.mark_ejected(id);
    let approvals = cluster.record(id)?.approvals.len();
    if !cluster.is_within_worker_range(&cluster.record(id)?.request) {
        probes_and_failover::note_unreviewed_shares(cluster, approvals);
    }
    let record = cluster.record_mut(id)?;
    record.change_state(PlanVerb::Start, "start")?;
    // Some requests need a further plan after this one. The leader starts that in the name of the user who has started
    // this one.
    record.set_starter(derivation.starts_on_approval.then(|| context.by.clone()));
    record.rollout = Some(Rollout::new(id.clone(), context.by.principal.clone(), context.now));
    let body = &record.plan.body;
    audit.insert(0, AuditEvent::RolloutStarted { actions: body.actions.len(), slots: body.touched() });
    cluster.active = Some(id.clone());
    // If the plan belongs to a rolling restart, its approvals also cover the later plans of that restart.
    approval::record_start(cluster, id, context.now);
    let mut outcome = review::plan_outcome(cluster, id, audit);
    if !cluster.driver.capabilities().moves_data {
        // Only the drivers `redis` and `manual` move data. For the others, such as `cache`, a new owner is only a
        // change of the slot table, so slots without a live owner get one in this same log entry.
        outcome.audit.extend(actions::restore_service(cluster, context, id)?);
    }
    Ok(outcome)
}

/// Ends a rollout. Success requires that all actions are done and all slots have their planned owners.
pub(super) fn complete(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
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
    if record.state() != PlanState::Running(Activity::Moving) {
        return Err(invalid_plan_state(id, record.state(), "complete"));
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
