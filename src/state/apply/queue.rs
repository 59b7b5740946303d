//! The queue of a cluster: the one place that starts, interrupts and continues rollouts.
//!
//! Users, maintenances and the leader only queue a plan, by scheduling its start. [`advance_queue`] runs after every
//! command that has changed a cluster, and decides what acts next:
//!
//! 1. If an urgent plan is queued, `must_yield` is true, and the active rollout begins no more actions. When its last
//!    action has stopped, it is set aside on the stack `Cluster::interrupted`, together with its undo log.
//! 2. The next queued plan starts. The state machine cannot query servers, so this needs a command whose submitter has
//!    just checked them: the plan's proposal, or `Op::Start`. A failover thus takes a single log entry.
//! 3. When no work goes before an interrupted rollout any more, it becomes active again. It skips the actions that the
//!    urgent work has made impossible, and stops if the others now do more than was approved.
//!
//! The same steps, applied to a copy, predict the cluster that a new plan will find when it starts.

use slotkeeper_core::domain::{PlanId, PlanState, Rejection};

use super::active::{active_rollout, active_rollout_mut, change_rollout_state, end_when_idle};
use super::staleness::{check_startable, invalid_plan_state};
use super::{Context, Outcome, actions, remainder, review, rollout};
use crate::state::{AuditEvent, Cluster, Interruption, Step};

/// Handles `Op::Start`: queues an approved plan in the name of the submitter.
pub(super) fn enqueue(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let record = cluster.record(id)?;
    if record.state() != PlanState::Approved {
        return Err(invalid_plan_state(id, record.state(), "start"));
    }
    // The submitter's check of the servers says nothing about the time after another rollout.
    cluster.ensure_no_earlier_work(record)?;
    check_startable(cluster, record, context.now, "start")?;

    let mut outcome = review::schedule_start(cluster, context, id)?;
    if is_next(cluster, context, id) {
        // The audit log shows the start instead.
        outcome.audit.clear();
        outcome.events.clear();
    }
    outcome.checked_plan = Some(id.clone());
    Ok(outcome)
}

/// Interrupts the active rollout if other work must go first, starts the plan `checked` if it is next, and continues an
/// interrupted rollout once nothing goes before it. The returned `Outcome` has the events for the audit log.
pub(super) fn advance_queue(
    cluster: &mut Cluster,
    context: &Context<'_>,
    checked: Option<&PlanId>,
) -> Result<Outcome, Rejection> {
    let mut outcome = Outcome::default();
    if cluster.must_yield() {
        outcome.append(interrupt(cluster, context)?);
    }

    if let Some(id) = checked
        && is_next(cluster, context, id)
    {
        outcome.append(rollout::start(cluster, context, id)?);
    }

    // This is a loop because a rollout that was aborted meanwhile can end as soon as it continues. No rollout is active
    // here, so `first_rollout` is the one that was interrupted last.
    while cluster.active.is_none() {
        let Some(next) = cluster.first_rollout() else { break };
        // An urgent plan or a maintenance still goes before this rollout.
        if cluster.find_precedence(next).is_some() {
            break;
        }
        outcome.append(continue_next(cluster, context)?);
    }
    Ok(outcome)
}

fn is_next(cluster: &Cluster, context: &Context<'_>, id: &PlanId) -> bool {
    cluster.find_course_in(context.version, &cluster.plans[id], context.now).step() == Some(Step::Start)
}

/// Sets the active rollout aside, unless data is still moving.
fn interrupt(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    // In a cache, a move in flight has already given its slots to the new owner, and only waits while clients may still
    // read from the old one. That wait can go on without the action, so such moves finish here. If the servers move the
    // data, as in Redis Cluster, this does nothing.
    let mut outcome = actions::finish_early(cluster, context)?;
    // Finishing the last actions of an abort or a rollback can have ended the rollout.
    let Some(id) = cluster.active.clone() else { return Ok(outcome) };
    let rollout = active_rollout(cluster, &id, "interrupt")?;
    // The executor stops these actions. The command that ends the last of them comes here again.
    if rollout.in_flight().next().is_some() {
        return Ok(outcome);
    }
    // `cause` tells operators what the rollout waits for, and no runner would update it during the interruption. A
    // rollout that an error has blocked keeps its cause, because `rollout::retry` decides by it whether to resume.
    if !cluster.plans[&id].state().is_blocked() {
        active_rollout_mut(cluster, &id)?.cause = None;
    }
    cluster.set_active_aside();
    outcome.audit.push(AuditEvent::RolloutInterrupted { plan: id });
    Ok(outcome)
}

/// Makes the last interrupted rollout active again, and adapts it to what the urgent work has changed.
fn continue_next(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let id = cluster.take_interrupted().expect("the caller has found an interrupted rollout");
    let mut audit = vec![AuditEvent::RolloutContinued { plan: id.clone() }];
    // Mark the remaining actions that can no longer run, so that the rollout skips them.
    audit.extend(remainder::adapt(cluster, context, &id)?);
    let mut outcome = Outcome { audit, ..Outcome::default() };
    // The urgent plan may have removed what had blocked the rollout, or added a risk that no reviewer has accepted.
    outcome.append(rollout::retry(cluster, context, &id)?);
    outcome.audit.extend(rollout::stop_for_new_risk(cluster, &id)?);
    // If an operator has aborted the rollout during its interruption, it can end now.
    if cluster.active.is_some() {
        outcome.append(end_when_idle(cluster, context, &id, Vec::new()));
    }
    Ok(outcome)
}

impl Cluster {
    /// Returns a copy of the cluster as an urgent plan finds it: the active rollout has yielded where it is now.
    #[must_use]
    pub fn at_interruption(&self) -> Self {
        let mut copy = self.clone();
        // `moving` lists the slots that are being migrated. A rollout yields only when there are none.
        copy.moving.clear();
        copy.set_active_aside();
        copy
    }

    /// Returns a copy of the cluster as its unfinished rollouts will leave it.
    #[must_use]
    pub fn after_rollouts(&self) -> Self {
        let mut copy = self.at_interruption();
        while let Some(id) = copy.take_interrupted() {
            // Apply the rollout's remaining actions to the copy.
            remainder::predict_end(&mut copy, &id);
        }
        copy
    }

    /// Returns the cluster for which a plan is made, and against which it is checked. `follows_rollouts` is true if the
    /// plan waits for the unfinished rollouts, and false if it interrupts them.
    #[must_use]
    pub fn at_plan_start(&self, follows_rollouts: bool) -> Self {
        if follows_rollouts { self.after_rollouts() } else { self.at_interruption() }
    }

    fn set_active_aside(&mut self) {
        let undo = std::mem::take(&mut self.undo);
        if let Some(plan) = self.active.take() {
            self.interrupted.push(Interruption { plan: plan.clone(), undo });
            change_rollout_state(self, &plan, None, "interrupt").expect("the rollout is unfinished");
        }
    }

    /// Makes the last interrupted rollout the active one, and returns its plan.
    fn take_interrupted(&mut self) -> Option<PlanId> {
        let Interruption { plan, undo } = self.interrupted.pop()?;
        self.undo = undo;
        self.active = Some(plan.clone());
        change_rollout_state(self, &plan, None, "continue").expect("the rollout is unfinished");
        Some(plan)
    }
}
