//! Chooses a rollout's *cause*: the message that tells the operator why the execution of a plan is delayed or blocked.
//!
//! The functions here only decide. They read `LocalProgress`, the leader's in-memory notes on the rollout, and return a
//! step that the caller commits to the Raft log. Which step records a cause depends on the rollout's state:
//!
//! - While it runs, an error such as a move that has failed halfway gives `Block`. The state becomes `Blocked`, and no
//!   new action begins. A harmless wait, such as for a replica to catch up, gives `SetCause`, which keeps the state.
//! - While it is *ending* (`Aborting` or `RollingBack`), both give `Block`, because the state machine then accepts
//!   `SetCause` only to clear the cause. Despite its name, `Block` does not stop an ending rollout.
//!
//! One cause is reported at a time and kept while it applies. Otherwise, two causes could keep replacing each other,
//! with a Raft commit each time. There are two records of what was reported:
//!
//! - `self.rollout.cause` is the committed cause. A cause for `SetCause` is compared with it. The state cuts off long
//!   messages, so this needs `is_stored_as`, which accepts a prefix.
//! - `local.reported` is the cause of the last `Block` step, and is used while the rollout is ending. It is complete if
//!   this leader has committed it, so `==` works. If it was copied from the state after a change of leader, it may be
//!   cut off, and `==` then costs one more commit.

use slotkeeper_core::domain::{Action, ActionKind, ActionState, Cause, CauseCode, Remedy, RolloutState};

use super::{LocalProgress, RunnerStep, Scheduler};

/// The message of a waiting action shows its progress, and is committed at most once in this time.
const REFRESH_INTERVAL_MS: u64 = 10_000;

impl Scheduler<'_> {
    /// Returns the step that records what blocks the rollout or, if nothing does, what it is waiting for. Returns
    /// `None` if the recorded cause needs no change.
    pub(super) fn report_obstacle(&self, local: &LocalProgress, now_ms: u64) -> Option<RunnerStep> {
        // An *incomplete* action is partly applied, such as a move that has left its slot `MIGRATING`. It is retried
        // without a limit, even while the rollout is blocked.
        let incomplete = local.incomplete.values().next();
        if self.rollout.state == RolloutState::Blocked && local.has_new_stall && incomplete.is_some() {
            // `has_new_stall` says that another attempt has failed since the last `Block` step, so update the cause.
            // Prefer one that can end by itself (`false` sorts first), because the `apply` command exits as soon as it
            // sees a cause that needs an operator's decision.
            let cause = local.incomplete.values().chain(&local.waiting).min_by_key(|cause| cause.needs_decision)?;
            // The state machine rejects `Block` for a rollout that is already blocked, unless the cause has this code.
            return Some(RunnerStep::Block(Cause { code: CauseCode::ActionIncomplete, ..cause.clone() }));
        }
        // `local.block` is the driver's request to stop beginning the plan's actions. In all states but `Running`, they
        // have stopped already.
        // `local.deferred` has the errors of actions that could not begin or be reverted, and are tried again later.
        // Only a rollback depends on them: it cannot end until it has reverted every action.
        let error = match self.rollout.state {
            RolloutState::Running => local.block.as_ref().or(incomplete),
            RolloutState::Aborting => incomplete,
            RolloutState::RollingBack => incomplete.or_else(|| local.deferred.values().next().map(|(_, cause)| cause)),
            _ => None,
        };
        match error {
            // An ending rollout keeps its state on `Block`. Without this arm, every call would commit the same cause.
            Some(cause) if self.rollout.is_ending() && local.reported.as_ref() == Some(cause) => None,
            Some(cause) => Some(RunnerStep::Block(cause.clone())),
            None => self.report_wait(local, now_ms),
        }
    }

    /// Returns the step that records what the rollout is waiting for, or that clears this cause when the wait is over.
    /// Returns `None` if the recorded cause needs no change.
    fn report_wait(&self, local: &LocalProgress, now_ms: u64) -> Option<RunnerStep> {
        let is_recent = now_ms < local.reported_at_ms + REFRESH_INTERVAL_MS;
        match self.rollout.state {
            RolloutState::Running | RolloutState::Pausing | RolloutState::Paused => {
                self.report_forward_wait(local, is_recent)
            }
            RolloutState::Aborting | RolloutState::RollingBack => report_wait_while_ending(local, is_recent),
            _ => None,
        }
    }

    /// Like `report_wait`, for a rollout that runs or is paused. `is_recent` says whether a cause was committed within
    /// the last `REFRESH_INTERVAL_MS`.
    fn report_forward_wait(&self, local: &LocalProgress, is_recent: bool) -> Option<RunnerStep> {
        // No move begins while a server exceeds a limit on latency, memory or replica lag.
        let overload = local.recovery_wait.as_ref().map(|wait| &wait.violation.cause);
        // No move begins while a shard is down, or while a target has too little free memory.
        let outage = local.outage.as_ref().and_then(|wait| wait.cause.as_ref());
        // `local.waiting` is what a running action is waiting for. Incomplete actions normally block the rollout, but a
        // paused rollout cannot become blocked. They still affect clients, so report them as a wait.
        let mut candidates = local.waiting.iter().chain(local.incomplete.values()).chain(overload).chain(outage);
        let Some(current) = &self.rollout.cause else {
            return candidates.next().map(|cause| RunnerStep::SetCause(Some(cause.clone())));
        };
        // Keep the committed cause if a candidate for the same action still has its message, or was reported recently.
        for cause in candidates.clone() {
            // The message of a waiting action changes with its progress, which is not worth a commit each time.
            let is_throttled = cause.action.is_some() && is_recent;
            if cause.action == current.action && (is_throttled || cause.is_stored_as(current)) {
                return None;
            }
        }
        // The committed cause is outdated. Replace it with the first candidate, or clear it if there is none.
        Some(RunnerStep::SetCause(candidates.next().cloned()))
    }

    /// Explains why failed actions block the rollout, using the error of `first`, the first failed action in the plan.
    pub(super) fn failure_cause(&self, first: &Action) -> Cause {
        let error = self.rollout.actions[&first.id].error.clone();
        let error = error.unwrap_or_else(|| Cause::new(CauseCode::ActionFailed, "unknown error"));
        let count = self.rollout.in_state(&[ActionState::Failed]).count();
        let others = if count > 1 { format!(" (first of {count} failed actions)") } else { String::new() };
        let cause = error.for_action(first.id).context(format!("{} failed{others}", describe(&first.kind)));
        // `has_live_nodes` is true only for a Redis Cluster, as opposed to a fleet of caches, for example. There,
        // advise the operator to retry or abort, unless the error comes with its own advice (its *remedy*).
        if self.has_live_nodes { cause.or_remedy(Remedy::RetryOrAbort) } else { cause }
    }
}

/// Like `report_wait`, for an abort or a rollback. The wait is recorded with `Block`, because the state machine rejects
/// `SetCause(Some(_))` in these states.
fn report_wait_while_ending(local: &LocalProgress, is_recent: bool) -> Option<RunnerStep> {
    let outage = local.outage.as_ref().and_then(|wait| wait.cause.as_ref());
    let Some(cause) = local.waiting.as_ref().or(outage) else {
        // The wait is over, so clear what was reported. `SlotsOpen` stays. It means that the check at the end of the
        // abort or rollback has found slots that are still `MIGRATING` or `IMPORTING`, and only the next such check can
        // show that they were closed.
        let reported = local.reported.as_ref()?;
        return if reported.code == CauseCode::SlotsOpen { None } else { Some(RunnerStep::SetCause(None)) };
    };
    // Keep the reported cause if it is about the same action, and is either recent or has the same message.
    if let Some(reported) = &local.reported
        && cause.action == reported.action
        && (is_recent || cause.is_stored_as(reported))
    {
        return None;
    }
    Some(RunnerStep::Block(cause.clone()))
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
