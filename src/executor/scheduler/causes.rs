//! Chooses a rollout's cause: the message that tells the operator why the rollout is delayed or blocked.
//!
//! One cause is reported at a time and kept while it applies. Otherwise, two causes could keep replacing each other,
//! with a Raft commit each time.

use slotkeeper_core::domain::{Action, ActionKind, ActionState, Cause, CauseCode, Remedy, RolloutState};

use super::{LocalProgress, Scheduler, Step};

/// The message of a waiting action shows its progress, and is committed at most once in this time.
const REFRESH_INTERVAL_MS: u64 = 10_000;

impl Scheduler<'_> {
    /// Reports what blocks the rollout or, if nothing does, what it is waiting for.
    pub(super) fn report_obstacle(&self, local: &LocalProgress, now_ms: u64) -> Option<Step> {
        let incomplete = local.incomplete.values().next();
        if self.rollout.state == RolloutState::Blocked && local.has_new_stall && incomplete.is_some() {
            // What can end by itself comes first, because `apply` exits as soon as it sees a decision.
            let stall = local.incomplete.values().chain(&local.waiting).min_by_key(|cause| cause.needs_decision)?;
            return Some(Step::Block(Cause { code: CauseCode::ActionIncomplete, ..stall.clone() }));
        }
        let obstacle = match self.rollout.state {
            RolloutState::Running => local.block.as_ref().or(incomplete),
            RolloutState::Aborting => incomplete,
            RolloutState::RollingBack => incomplete.or_else(|| local.deferred.values().next().map(|(_, cause)| cause)),
            _ => None,
        };
        match obstacle {
            Some(cause) if self.rollout.is_ending() && local.reported.as_ref() == Some(cause) => None,
            Some(cause) => Some(Step::Block(cause.clone())),
            None => self.report_wait(local, now_ms),
        }
    }

    /// Returns the step that records what the rollout is waiting for, or that clears this cause when the wait is over.
    /// Returns `None` if the recorded cause needs no change.
    fn report_wait(&self, local: &LocalProgress, now_ms: u64) -> Option<Step> {
        let is_recent = now_ms < local.reported_at_ms + REFRESH_INTERVAL_MS;
        let is_reported = |cause: &Cause, current: &Cause| {
            cause.action == current.action && (cause.action.is_some() && is_recent || cause.is_stored_as(current))
        };
        let outage = local.outage.as_ref().and_then(|wait| wait.cause.as_ref());
        match self.rollout.state {
            RolloutState::Running | RolloutState::Pausing | RolloutState::Paused => {
                let backoff = local.recovery_wait.as_ref().map(|wait| &wait.violation.cause);
                // Partly applied actions normally block the rollout, but a paused rollout cannot become blocked. They
                // still affect clients, so report them as something that the rollout is waiting for.
                let mut candidates = local.waiting.iter().chain(local.incomplete.values()).chain(backoff).chain(outage);
                match &self.rollout.cause {
                    Some(current) if candidates.clone().any(|cause| is_reported(cause, current)) => None,
                    Some(_) => Some(Step::SetCause(candidates.next().cloned())),
                    None => candidates.next().map(|cause| Step::SetCause(Some(cause.clone()))),
                }
            }
            RolloutState::Aborting | RolloutState::RollingBack => {
                match (local.waiting.as_ref().or(outage), &local.reported) {
                    (Some(cause), Some(reported))
                        if cause.action == reported.action && (is_recent || cause.is_stored_as(reported)) =>
                    {
                        None
                    }
                    (Some(cause), _) => Some(Step::Block(cause.clone())),
                    // Keep a `SlotsOpen` cause, because only the next verification can show that the slots were closed.
                    (None, Some(reported)) if reported.code != CauseCode::SlotsOpen => Some(Step::SetCause(None)),
                    (None, _) => None,
                }
            }
            _ => None,
        }
    }

    /// Explains why failed actions block the rollout, using the error of `first`, the first failed action in the plan.
    pub(super) fn failure_cause(&self, first: &Action) -> Cause {
        let error = self.rollout.actions[&first.id].error.clone();
        let error = error.unwrap_or_else(|| Cause::new(CauseCode::ActionFailed, "unknown error"));
        let count = self.rollout.in_state(&[ActionState::Failed]).count();
        let others = if count > 1 { format!(" (first of {count} failed actions)") } else { String::new() };
        let cause = error.for_action(first.id).context(format!("{} failed{others}", describe(&first.kind)));
        if self.has_live_nodes { cause.or_remedy(Remedy::RetryOrAbort) } else { cause }
    }
}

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
