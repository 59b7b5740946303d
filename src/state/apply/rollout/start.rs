//! Starts the execution of a plan: applies its changes to nodes and shards, and creates its *rollout*.

use std::sync::Arc;

use slotkeeper_core::domain::{PlanId, PlanVerb, Rejection, Rollout};

use crate::state::apply::active::rollout_outcome;
use crate::state::apply::edit::apply_changes;
use crate::state::apply::policy::check_policy;
use crate::state::apply::staleness::{check_startable, invalid_plan_state};
use crate::state::apply::{Context, Outcome, actions, roll};
use crate::state::{AuditEvent, Cluster};

/// Starts the rollout of an approved plan. This is the first command with which the plan changes the cluster.
pub(in crate::state::apply) fn start(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
) -> Result<Outcome, Rejection> {
    let record = cluster.record(id)?;
    let state = record.state.after(PlanVerb::Start).ok_or_else(|| invalid_plan_state(id, record.state, "start"))?;
    // No other rollout may be active. Only an urgent plan may start while others are interrupted.
    cluster.ensure_turn(record)?;
    check_startable(cluster, record, context.now, "start")?;
    // `check_policy` returns whether the present policy lets the plan run without an approval.
    let lacks_approval = record.approvals.is_empty() && !check_policy(cluster, &record.plan)?;
    if lacks_approval {
        let reason = "it was approved automatically, but the policy now requires an approval";
        return Err(Rejection::PlanStale { epoch: cluster.epoch.0, changes: vec![reason.to_owned()] });
    }

    // `derivation` has what the controller has derived from the user's request, such as the nodes to add or to drain.
    let derivation = Arc::clone(&record.derivation);
    let mut audit = apply_changes(cluster, &derivation.changes)?.audit;
    // If the leader has proposed this plan to fail dead nodes over, note that they should return to service when they
    // recover.
    cluster.mark_ejected(id);
    let record = cluster.record_mut(id)?;
    record.state = state;
    // Some requests need a further plan after this one. The leader starts that in the name of the user who has started
    // this one, which `start_by` stores from here on.
    record.start_by = derivation.starts_follow_up.then(|| context.by.clone());
    record.start_delay = None;
    record.rollout = Some(Rollout::new(id.clone(), context.by.principal.clone(), context.now));
    let body = &record.plan.body;
    audit.insert(0, AuditEvent::RolloutStarted { actions: body.actions.len(), slots: body.touched() });
    cluster.active = Some(id.clone());
    // If the plan belongs to a rolling restart, its approvals also cover the later plans of that restart.
    roll::record_start(cluster, id, context.now);
    let mut outcome = rollout_outcome(cluster, id, audit);
    if !cluster.driver.capabilities().moves_data {
        // Only the drivers `redis` and `manual` move data. For the others, such as `cache`, a new owner is only a
        // change of the slot table, so slots without a live owner get one in this same log entry.
        outcome.audit.extend(actions::restore_service(cluster, context, id)?);
    }
    outcome.events.insert(0, cluster.plan_changed(id));
    Ok(outcome)
}
