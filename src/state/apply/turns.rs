//! Interrupts the active rollout for urgent work, and continues it afterwards.
//!
//! A *rollout* is the execution of a plan. Only one may act on a cluster at a time: it is *active*, or *has the turn*.
//! An *urgent* plan, such as a failover, must not wait for hours behind a rebalance. Neither must a *maintenance*, in
//! which an operator stops a node that the rollout still needs. [`take_turns`] runs after every command that has
//! changed a cluster:
//!
//! 1. An urgent plan is approved and ready to start. `must_yield` becomes true, and the active rollout begins no more
//!    actions.
//! 2. When its last action has stopped, it is set aside on the stack `Cluster::interrupted`. Its *undo log*, which has
//!    the values that a rollback would restore, goes with it. The urgent plan can now start.
//! 3. When no work goes before it any more, the rollout becomes active again. It skips the actions that the urgent work
//!    has made impossible.
//!
//! The same steps, applied to a copy, predict the cluster that a new plan will find when it starts.

use slotkeeper_core::domain::{PlanId, Rejection};

use super::active::{active_rollout, active_rollout_mut, end_when_idle, set_rollout_state};
use super::{Context, Outcome, actions, remainder, rollout};
use crate::state::{AuditEvent, Cluster, Interruption};

/// Interrupts the active rollout if other work must go first, and continues an interrupted one once none does. Starting
/// the urgent plan is a separate command. The returned `Outcome` has the events for the audit log.
pub(super) fn take_turns(cluster: &mut Cluster, context: &Context<'_>) -> Result<Outcome, Rejection> {
    let mut outcome = Outcome::default();
    if cluster.must_yield() {
        outcome.append(interrupt(cluster, context)?);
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
    if !cluster.plans[&id].state.is_blocked() {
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
    // The urgent plan may have removed what had blocked the rollout.
    outcome.append(rollout::retry(cluster, context, &id)?);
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
            set_rollout_state(self, &plan, self.plans[&plan].state);
        }
    }

    /// Makes the last interrupted rollout the active one, and returns its plan.
    fn take_interrupted(&mut self) -> Option<PlanId> {
        let Interruption { plan, undo } = self.interrupted.pop()?;
        self.undo = undo;
        self.active = Some(plan.clone());
        set_rollout_state(self, &plan, self.plans[&plan].state_without_interruption());
        Some(plan)
    }
}
