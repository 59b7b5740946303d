//! Decides whether a rollout in which no action can begin now is complete, is blocked, or must keep waiting.

use slotkeeper_core::domain::{
    Action, ActionKind, ActionState, Activity, Cause, CauseCode, PlanState, Remedy, SlotRange,
};

use super::{LocalProgress, NextWakeup, RunnerStep, Scheduler};

impl Scheduler<'_> {
    /// Returns the step that ends or blocks a rollout which has no work left. Returns `None` if it has some.
    pub(super) fn end_if_done(&self, local: &LocalProgress, wakeup: &NextWakeup) -> Option<RunnerStep> {
        let has_action_in_flight = self.rollout.in_flight().next().is_some();
        let is_moving_cache_values = !self.rollout.unmoved_values.is_empty();
        if has_action_in_flight || is_moving_cache_values {
            return None;
        }
        match self.state {
            PlanState::Running(Activity::Moving) => self.complete_or_block(local, wakeup),
            PlanState::Running(Activity::Aborting) => self.complete_abort_or_rollback(local),
            PlanState::Running(Activity::RollingBack) if !self.rollout.has_revertible() => {
                self.complete_abort_or_rollback(local)
            }
            _ => None,
        }
    }

    /// Decides the end of a running rollout. Returns `None` if it should keep waiting.
    fn complete_or_block(&self, local: &LocalProgress, wakeup: &NextWakeup) -> Option<RunnerStep> {
        let is_filling_cache_replicas = !local.filling.is_empty();
        if is_filling_cache_replicas {
            return None;
        }
        // A deferred action sets a timer until it has used up its attempts.
        if !wakeup.is_set()
            && let Some(cause) = local.first_deferral_cause()
        {
            return Some(RunnerStep::Block(cause.clone().context("cannot begin")));
        }

        let mut first_failed = None;
        let mut has_pending = false;
        for action in &self.body.actions {
            match self.rollout.state_of(action.id) {
                Some(ActionState::Done) => {}
                Some(ActionState::Failed) => first_failed = first_failed.or(Some(action)),
                _ => has_pending = true,
            }
        }
        // A pending action that neither a timer nor a mover will begin depends on a failed one, such as a promotion.
        let can_proceed = has_pending && (wakeup.is_set() || self.has_movers);
        match first_failed {
            Some(action) if !can_proceed => Some(RunnerStep::Block(self.explain_failure(action))),
            None if !has_pending => Some(self.complete_after_overlap(local)),
            _ => None,
        }
    }

    /// An abort or a rollback needs a last step only to verify the servers or to wait for an overlap. Otherwise, the
    /// state machine ends it together with its last action.
    fn complete_abort_or_rollback(&self, local: &LocalProgress) -> Option<RunnerStep> {
        let must_verify_servers = self.is_redis_cluster && !self.has_movers;
        if must_verify_servers {
            return Some(RunnerStep::Complete);
        }
        // That is so if cache moves have finished before their overlap, to make way for an urgent plan.
        let has_overlap = self.rollout.overlap_ends_at.is_some();
        if has_overlap {
            return Some(self.complete_after_overlap(local));
        }
        None
    }

    /// Waits for the *overlap*, in which cache clients still read from the previous owners, because the end of the
    /// rollout removes those nodes.
    fn complete_after_overlap(&self, local: &LocalProgress) -> RunnerStep {
        let has_overlap = local.slots_without_overlap.len() < SlotRange::ALL.count();
        match self.rollout.overlap_ends_at {
            Some(end) if has_overlap && end > self.now => RunnerStep::Wait(Some(end.since_ms(self.now))),
            _ => RunnerStep::Complete,
        }
    }

    /// Explains why failed actions block the rollout, using the error of `first`, the first failed action in the plan.
    fn explain_failure(&self, first: &Action) -> Cause {
        let error = self.rollout.actions[&first.id].error.clone();
        let error = error.unwrap_or_else(|| Cause::new(CauseCode::ActionFailed, "unknown error"));
        let count = self.rollout.in_state(&[ActionState::Failed]).count();
        let others = if count > 1 { format!(" (first of {count} failed actions)") } else { String::new() };
        let cause = error.for_action(first.id).context(format!("{} failed{others}", describe(&first.kind)));
        if self.is_redis_cluster { cause.or_remedy(Remedy::RetryOrAbort) } else { cause }
    }
}

/// Names an action in a failure message.
fn describe(kind: &ActionKind) -> String {
    match (kind.source(), kind.target()) {
        (Some(from), Some(to)) => format!("move {from} -> {to}"),
        (None, Some(to)) => format!("assignment to {to}"),
        _ => match kind {
            ActionKind::Promote { shard, to, .. } => format!("promotion of {to} in {shard}"),
            ActionKind::SetReplicaOf { node, shard } => format!("making {node} a replica of {shard}"),
            ActionKind::Join { node, .. } => format!("join of {node}"),
            ActionKind::Remove { node } => format!("removal of {node}"),
            _ => "repair".to_owned(),
        },
    }
}
