//! Records which mover works on which action of a plan.
//!
//! 1. A mover begins an action (`actions::begin`), and thereby leases it. The lease gets a fencing number, with which
//!    the data nodes can refuse a mover that had an earlier lease.
//! 2. The mover renews the lease with progress reports, and ends it with a report of success or failure.
//! 3. If the reports stop, the leader submits `Op::Expire`. The lease is then released, and any mover can begin the
//!    action again.
//!
//! Each attempt publishes two topologies, and so wakes every client twice. Repeated failures therefore delay the next
//! lease. The delay covers the action's whole route, because what stops one move also stops the others between the same
//! shards.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionId, ActionProgress, ActionState, Cause, CauseCode, Instant, LeaseDelay, Migrated, PlanBody, PlanId,
    Rejection, Role, Rollout, RolloutDirection, Version,
};

use super::action_outcomes::{Direction, apply_failure};
use super::actions::{fail, finish, reject, resolve, set_progress};
use super::active::{active_rollout, active_rollout_mut, end_when_idle};
use super::review::plan_outcome;
use super::roles::{find_blocker, is_overtaken};
use super::{Context, Outcome, TEXT_MAX_BYTES};
use crate::state::{AuditEvent, Cluster, LeaseReport, VERSION_18};

/// The wait after the second failure on a route. It doubles with each further one, up to `DELAY_MAX_MS`.
const DELAY_MIN_MS: u64 = 1000;
const DELAY_MAX_MS: u64 = 30_000;
/// If many routes fail, their waits grow further, until all of them together make one attempt in this time.
const ATTEMPT_SPACING_MS: u64 = 5000;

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

    let plan = Arc::clone(&cluster.plans[id].plan);
    let rollout = active_rollout_mut(cluster, id)?;
    rollout.migrated.keys = rollout.migrated.keys.saturating_add(copied.keys);
    rollout.migrated.bytes = rollout.migrated.bytes.saturating_add(copied.bytes);
    // An earlier mover may have given the action up, and its error is then the rollout's cause. It stays visible until
    // a later attempt copies something or ends.
    if copied.keys > 0 || *report != LeaseReport::Working {
        rollout.cause.take_if(|cause| cause.code == CauseCode::ActionWaiting && cause.action == Some(action));
    }
    if context.version >= VERSION_18 && *report != LeaseReport::Working {
        update_delays(rollout, &plan.body, action, report, context.now);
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
            // A rollout shows one cause. If it already has one, that stays.
            let cause = Some(rollout.cause.get_or_insert(explain_wait(action, error)).clone());
            release(cluster, context, id, &actions[0])?;
            // A pause, an abort or a rollback may have been waiting for this lease. `end_when_idle` completes it.
            Ok(end_when_idle(cluster, context, id, vec![AuditEvent::RolloutWaiting { cause }]))
        }
    }
}

fn explain_wait(action: ActionId, error: &str) -> Cause {
    Cause::new(CauseCode::ActionWaiting, error).truncated(TEXT_MAX_BYTES).for_action(action)
}

/// Lengthens the delay of the route of `action` after a failure, and ends it after a success.
fn update_delays(rollout: &mut Rollout, body: &PlanBody, action: ActionId, report: &LeaseReport, now: Instant) {
    let delays = &mut rollout.lease_delays;
    let wait_max_ms = DELAY_MAX_MS.max(ATTEMPT_SPACING_MS * delays.len() as u64);
    let earlier = delays.extract_if(.., |delay| is_same_route(body, delay.action, action)).next();
    let wait_ms = earlier.map_or(0, |delay| (delay.wait_ms * 2).clamp(DELAY_MIN_MS, wait_max_ms));
    let delay = |cause| LeaseDelay { action, since: now, wait_ms, cause };
    match report {
        LeaseReport::Interrupted(error) => delays.push(delay(Some(explain_wait(action, error)))),
        LeaseReport::Failed(_) => delays.push(delay(None)),
        LeaseReport::Working | LeaseReport::Done { .. } => {}
    }
    // Another route may still wait.
    if rollout.cause.is_none() {
        rollout.cause = delays.iter().rev().find_map(|delay| delay.cause.clone());
    }
}

/// Refuses a lease on `action` while its route is delayed.
pub(super) fn check_delay(rollout: &Rollout, body: &PlanBody, action: ActionId, now: Instant) -> Result<(), Rejection> {
    let delay = rollout.lease_delays.iter().find(|delay| is_same_route(body, delay.action, action));
    let Some(delay) = delay.filter(|delay| delay.remaining_ms(now) > 0) else { return Ok(()) };
    let seconds = delay.remaining_ms(now).div_ceil(1000);
    Err(reject(action, format!("an attempt at {} has failed; the next can begin in {seconds} s", delay.action)))
}

fn is_same_route(body: &PlanBody, first: ActionId, second: ActionId) -> bool {
    let route = |id| body.action(id).map(|Action { kind, .. }| (kind.source(), kind.target(), kind.nodes()));
    route(first) == route(second)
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
        if record.state().is_restored() || !self.driver.capabilities().external_movers {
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
