//! Tells the operator why a rollout of the `manual` driver makes no progress. Performs no I/O.

use slotkeeper_core::domain::{ActionState, Cause, CauseCode, Instant, Remedy, RolloutState, opens_at};

use super::scheduler::Step;
use crate::controller::{Cluster, PlanRecord};

/// Movers count as absent after the claim timeout, but not within their pause between two attempts.
const IDLE_TIMEOUT_MIN_MS: u64 = 5000;

/// Measures for how long a rollout has not changed.
#[derive(Debug, Default)]
pub struct IdleTimer {
    revision: u64,
    since_ms: u64,
}

impl IdleTimer {
    /// Returns the step for a rollout that otherwise waits. `now_ms` is the monotonic clock.
    pub fn next_step(&mut self, cluster: &Cluster, record: &PlanRecord, now_ms: u64, now: Instant) -> Step {
        let Some(rollout) = &record.rollout else { return Step::Wait(None) };
        let is_running = rollout.state == RolloutState::Running;
        let has_work = is_running || rollout.state == RolloutState::RollingBack;
        if !has_work || rollout.restored || rollout.in_flight().next().is_some() {
            return Step::Wait(None);
        }
        if self.revision != record.revision || is_running && opens_at(record.windows(), now).is_some() {
            *self = Self { revision: record.revision, since_ms: now_ms };
        }
        let due_ms = self.since_ms + cluster.policy.claim_timeout_ms.max(IDLE_TIMEOUT_MIN_MS);
        if now_ms < due_ms {
            return Step::Wait(Some(due_ms - now_ms));
        }
        let cause = match cluster.find_claim_obstacle() {
            None => Cause::new(CauseCode::NoMover, "no mover claims the next action").with_remedy(Remedy::StartMover),
            Some(reason) => {
                let failure =
                    rollout.in_state(&[ActionState::Failed]).find_map(|id| rollout.actions[&id].error.clone());
                failure.unwrap_or_else(|| {
                    Cause::new(CauseCode::ActionRejected, reason).with_remedy(Remedy::AbortAndRepeat)
                })
            }
        };
        match cause.code {
            code if rollout.cause.as_ref().is_some_and(|current| current.code == code) => Step::Wait(None),
            CauseCode::NoMover if is_running => Step::SetCause(Some(cause)),
            _ => Step::Block(cause),
        }
    }
}
