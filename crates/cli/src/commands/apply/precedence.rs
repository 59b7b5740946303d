//! Decides what `slotkeeper apply` does first if the cluster has an unfinished *rollout*, the execution of an earlier
//! plan: finish that rollout, or send the new request.
//!
//! A controller *group* keeps running, so it can queue the new plan behind the rollout. A *local* controller (`--seed`)
//! exits with this command. It therefore takes only an *urgent* plan, such as one that adds a missing replica, which
//! runs before the rest of the rollout.

use slotkeeper_client::ClientError;
use slotkeeper_core::domain::PlanId;
use slotkeeper_core::wire::{NodeRole, PlanRequest, RolloutView};

use super::Apply;
use crate::api;
use crate::error::CliError;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FirstStep {
    FinishRollout,
    SendRequest,
}

/// What the controller would do with a request while a rollout is unfinished.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequestKind {
    /// The unfinished rollout already carries out this request.
    Repetition,
    Urgent,
    Ordinary,
    NeedsNoPlan,
    RefusedDuringRollout,
    RefusedForOtherReason,
}

impl Apply<'_> {
    /// Chooses between the unfinished rollout of `plan` and the new `request`.
    pub(super) fn choose_first_step(&self, plan: &PlanId, request: &PlanRequest) -> Result<FirstStep, CliError> {
        let Self { api, args, .. } = *self;
        let rollout = api.call(api.cluster.plan(plan).rollout())?;
        let only_continues_rollout = args.asks_for_nothing() || self.has_awaited_ack(&rollout);
        if only_continues_rollout {
            return Ok(FirstStep::FinishRollout);
        }
        // A repair begins by aborting a rollout that is stuck.
        if args.repair && self.is_stuck(&rollout)? {
            return Ok(FirstStep::FinishRollout);
        }
        if self.session.is_local() { self.choose_locally(&rollout, request) } else { self.choose_in_group(request) }
    }

    fn choose_in_group(&self, request: &PlanRequest) -> Result<FirstStep, CliError> {
        Ok(match self.classify_request(request)? {
            RequestKind::Repetition | RequestKind::RefusedDuringRollout => FirstStep::FinishRollout,
            // Waiting would not remove another reason for a refusal. Sending the request reports it.
            RequestKind::Urgent
            | RequestKind::Ordinary
            | RequestKind::NeedsNoPlan
            | RequestKind::RefusedForOtherReason => FirstStep::SendRequest,
        })
    }

    fn choose_locally(&self, rollout: &RolloutView, request: &PlanRequest) -> Result<FirstStep, CliError> {
        // An abort or a rollback cannot pause for an urgent plan.
        if rollout.is_ending() {
            return Ok(FirstStep::FinishRollout);
        }
        // An urgent plan waits until the moves in flight have stopped, which they cannot do if a primary is lost. The
        // rollout must be aborted instead, which gives up on those moves and reports their slots.
        if rollout.progress.actions_in_flight > 0 && self.declares_primary_lost(request)? {
            return Ok(FirstStep::FinishRollout);
        }
        Ok(match self.classify_request(request)? {
            RequestKind::Urgent => FirstStep::SendRequest,
            // The rollout is not stuck, so it is cleanly paused. A repair that finds nothing to do leaves it so.
            RequestKind::NeedsNoPlan if self.args.repair => FirstStep::SendRequest,
            // This includes every refusal, because the end of the rollout may remove its reason.
            _ => FirstStep::FinishRollout,
        })
    }

    /// Finds out with a dry run what the controller would do with `request`.
    pub(super) fn classify_request(&self, request: &PlanRequest) -> Result<RequestKind, CliError> {
        match self.api.try_while(api::PLANNING, self.api.cluster.propose(request, true)) {
            Ok(response) => Ok(match response.plan {
                // The controller answers an equal request with the running plan.
                Some(plan) if plan.state.is_rolling_out() => RequestKind::Repetition,
                Some(plan) if plan.urgent => RequestKind::Urgent,
                Some(_) => RequestKind::Ordinary,
                None => RequestKind::NeedsNoPlan,
            }),
            Err(ClientError::Problem(refusal)) if refusal.code == "rollout-active" => {
                Ok(RequestKind::RefusedDuringRollout)
            }
            Err(ClientError::Problem(_)) => Ok(RequestKind::RefusedForOtherReason),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns whether the request declares a primary lost, alone or with its whole shard.
    fn declares_primary_lost(&self, request: &PlanRequest) -> Result<bool, CliError> {
        if !request.lost {
            return Ok(false);
        }
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let mut primaries = nodes.iter().filter(|node| node.role == NodeRole::Primary);
        Ok(!request.drain_shards.is_empty() || primaries.any(|node| self.args.drains(node)))
    }
}
