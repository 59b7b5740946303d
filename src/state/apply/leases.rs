//! Records which mover works on which action of a plan.
//!
//! 1. A mover begins an action (`actions::begin`), and thereby leases it. The lease gets a fencing number, with which
//!    the data nodes can refuse a mover that had an earlier lease.
//! 2. The mover renews the lease with progress reports, and ends it with a report of success or failure.
//! 3. If the reports stop, the leader submits `Op::Expire`. The lease is then released, and any mover can begin the
//!    action again.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionProgress, ActionState, Cause, CauseCode, Instant, Migrated, PlanId, Rejection, Role,
    RolloutDirection, Version,
};

use super::action_outcomes::{Direction, apply_failure};
use super::actions::{fail, finish, reject, resolve, set_progress};
use super::active::{active_rollout, active_rollout_mut, end_when_idle};
use super::review::plan_outcome;
use super::roles::{find_blocker, is_overtaken};
use super::{Context, Outcome, TEXT_MAX_BYTES};
use crate::state::{AuditEvent, Cluster, LeaseReport};

/// Applies the report of a mover, unless the lease with the number `fence` has ended.
///
/// `id` is the plan. `copied` is what the mover has copied since its last report. An admin may omit `fence`, to end a
/// lease that a mover has abandoned.
pub(super) fn report_lease(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: ActionId,
    fence: Option<Version>,
    copied: Migrated,
    report: &LeaseReport,
) -> Result<Outcome, Rejection> {
    // `actions` has one element, the plan's definition of `action`. The verb is for error messages.
    let (actions, rollout) = resolve(cluster, context, id, &[action], "report")?;
    if fence.is_none() && context.by.role == Role::Mover {
        return Err(Rejection::invalid("fence", &"a mover must send the fencing number of its lease"));
    }
    let lease = rollout.actions.get(&action).filter(|lease| lease.state.is_in_flight());
    let lease = lease.cloned().ok_or_else(|| reject(action, "not in flight".to_owned()))?;
    if let Some(fence) = fence {
        // A fencing number includes the cluster's generation. A restored state can list a lease that has ended since
        // the backup, so no lease of an earlier generation counts.
        let predates_restore = fence.generation != cluster.generation;
        if lease.fence != Some(fence) || predates_restore {
            return Err(reject(action, format!("the lease {fence} has ended")));
        }
    }

    let rollout = active_rollout_mut(cluster, id)?;
    rollout.migrated.keys = rollout.migrated.keys.saturating_add(copied.keys);
    rollout.migrated.bytes = rollout.migrated.bytes.saturating_add(copied.bytes);
    // An earlier mover may have given the action up, and its error is then the rollout's cause. It stays visible until
    // a later attempt copies something or ends.
    if copied.keys > 0 || *report != LeaseReport::Working {
        rollout.cause.take_if(|cause| cause.code == CauseCode::ActionWaiting && cause.action == Some(action));
    }
    match report {
        LeaseReport::Working => {
            // The lease expires a fixed time after `since`, so this renews it.
            rollout.actions.insert(action, ActionProgress { since: context.now, ..lease });
            Ok(plan_outcome(cluster, id, vec![AuditEvent::LeasesRenewed { actions: vec![action] }]))
        }
        // `undone` says whether the mover has reverted the action or executed it. `finish` rejects a mismatch.
        LeaseReport::Done { undone } => finish(cluster, context, id, &[action], *undone, &[]),
        LeaseReport::Failed(error) => {
            fail(cluster, context, id, action, &Cause::new(CauseCode::MoverFailed, error.as_str()))
        }
        // Only this attempt has failed, and any mover may make another.
        LeaseReport::Interrupted(error) => {
            let cause =
                Cause::new(CauseCode::ActionWaiting, error.as_str()).truncated(TEXT_MAX_BYTES).for_action(action);
            // A rollout shows one cause. If it already has one, that stays.
            let cause = Some(rollout.cause.get_or_insert(cause).clone());
            release(cluster, context, id, &actions[0])?;
            // A pause, an abort or a rollback may have been waiting for this lease. `end_when_idle` completes it.
            Ok(end_when_idle(cluster, context, id, vec![AuditEvent::RolloutWaiting { cause }]))
        }
    }
}

impl Cluster {
    /// Returns why no remaining action of the active rollout can begin, or `None` if one can.
    #[must_use]
    pub fn find_lease_obstacle(&self) -> Option<String> {
        let record = self.active_plan()?;
        let body = &record.plan.body;
        let rollout = record.rollout.as_ref()?;
        // A rollback can lease the actions that are done. Otherwise, the pending ones can be leased, which have no
        // state.
        let (direction, leasable_state) = match rollout.direction {
            RolloutDirection::Rollback => (Direction::Reverse, Some(ActionState::Done)),
            _ => (Direction::Forward, None),
        };
        let mut first_obstacle = None;
        for action in &body.actions {
            // An urgent plan, such as a failover, may have made the action obsolete meanwhile.
            if rollout.state_of(action.id) != leasable_state || rollout.is_obsolete(action.id) {
                continue;
            }
            // A blocker is a node with the wrong role, or an action that must come first.
            let blocker = find_blocker(self, body, rollout, action, direction);
            // An overtaken action finishes as soon as it is leased, whatever blocks it.
            match blocker {
                Some(reason) if !is_overtaken(self, &action.kind, direction) => {
                    first_obstacle.get_or_insert_with(|| format!("{} cannot begin: {reason}", action.id));
                }
                // This action can be leased.
                _ => return None,
            }
        }
        first_obstacle
    }

    /// Returns the actions in flight whose mover has not renewed its lease in time.
    #[must_use]
    pub fn find_expired_leases(&self, now: Instant) -> Vec<ActionId> {
        let Some(record) = self.active_plan() else { return Vec::new() };
        let Some(rollout) = &record.rollout else { return Vec::new() };
        // After a restore from a backup, the rollout stays as it is until an operator has reviewed it.
        if record.state.is_restored() || !self.driver.capabilities().external_movers {
            return Vec::new();
        }
        rollout
            .in_flight()
            .filter(|id| now.since_ms(rollout.actions[id].since) >= self.policy.lease_timeout_ms)
            .collect()
    }
}

/// Releases the expired leases, so that any mover can begin their actions again.
pub(super) fn expire_leases(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let expired = cluster.find_expired_leases(context.now);
    let Some(plan) = cluster.active_plan().map(|record| Arc::clone(&record.plan)) else {
        return Ok(Outcome::default());
    };
    let mut audit = Vec::new();
    for action in expired.iter().filter_map(|id| plan.body.action(*id)) {
        audit.push(release(cluster, context, &plan.id, action)?);
    }
    Ok(if audit.is_empty() { Outcome::default() } else { end_when_idle(cluster, context, &plan.id, audit) })
}

/// Ends the lease on an action in flight, and returns the action to its state before the lease.
pub(super) fn release(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    action: &Action,
) -> Result<AuditEvent, Rejection> {
    let lease = active_rollout(cluster, id, "release")?.actions[&action.id].clone();
    // `apply_failure` takes the action's slots off the list of moving ranges, and leaves them with their owner. An
    // action that a rollback was reverting becomes `Done` again, so that another mover can revert it.
    if lease.state == ActionState::Reverting {
        apply_failure(cluster, action, Direction::Reverse);
        set_progress(cluster, context, id, action.id, ActionState::Done, |_| ())?;
    } else {
        apply_failure(cluster, action, Direction::Forward);
        // An action without an entry is pending.
        active_rollout_mut(cluster, id)?.actions.remove(action.id);
    }
    Ok(AuditEvent::LeaseExpired { action: action.id, mover: lease.by })
}
