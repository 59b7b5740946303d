//! Tells `slotkeeper apply` what holds up an unfinished *rollout*, the execution of an earlier plan.
//!
//! A rollout that waits or has stopped has a `cause`. Its `remedy` lists the steps that the user can take.

use slotkeeper_core::domain::{Ack, Activity, CauseCode, PlanState, RemedyStep, StopReason};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, RolloutView};

use super::Apply;
use crate::error::CliError;

impl Apply<'_> {
    /// Returns whether an `--ack` of this command answers what has blocked the rollout.
    ///
    /// For example, a move has met a big key and waits for consent. The ack must be of a kind that a running action can
    /// wait for (`answers_action`), and the rollout's remedy must suggest resuming with it. `discard-values:ID`, which
    /// chooses between two values of a key, always counts.
    pub(super) fn has_awaited_ack(&self, rollout: &RolloutView) -> bool {
        let steps = rollout.remedy().map(|remedy| remedy.steps()).unwrap_or_default();
        self.args.ack.iter().any(|ack| {
            let is_offered = steps.contains(&RemedyStep::Resume { ack: Some(ack.clone()) });
            matches!(ack, Ack::DiscardValues(_)) || (ack.answers_action() && is_offered)
        })
    }

    /// Returns whether the rollout is stuck, so that `--repair` aborts it. Any other rollout goes on after the repair.
    pub(super) fn is_stuck(&self, rollout: &RolloutView) -> Result<bool, CliError> {
        // No process is running a local rollout, so only a clean pause shows that it has left nothing half done.
        if self.session.is_local() {
            let is_cleanly_paused = rollout.state == PlanState::Stopped(StopReason::Paused) && rollout.cause.is_none();
            return Ok(!is_cleanly_paused);
        }
        // The controller cannot repair a cluster whose nodes it cannot query, so an abort would gain nothing.
        if !self.api.call(self.api.cluster.show())?.driver.capabilities().observes_nodes {
            return Ok(false);
        }
        let cause = rollout.cause.as_ref().map(|cause| cause.code);
        Ok(match rollout.state.without_interruption(rollout.direction) {
            PlanState::Stopped(StopReason::Blocked) | PlanState::Running(Activity::Aborting) => true,
            // A pause that waits for a server leaves slots open.
            PlanState::Running(Activity::Pausing) => cause.is_some(),
            // A slow first copy goes on during the repair.
            _ if cause == Some(CauseCode::ActionStalled) && only_joins(rollout) => false,
            // Waiting for a node and backing off from a loaded server are ordinary waits. Any other cause means stuck.
            _ => !matches!(cause, None | Some(CauseCode::ActionWaiting | CauseCode::BackingOff)),
        })
    }
}

/// Returns whether each action in flight is a join.
fn only_joins(rollout: &RolloutView) -> bool {
    let mut in_flight = rollout.actions.iter().filter(|action| action.state == ActionStatus::Begun);
    in_flight.all(|action| matches!(action.action.kind, ActionKindView::Join { .. }))
}
