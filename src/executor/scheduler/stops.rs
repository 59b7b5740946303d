//! Decides which moves in flight must stop at their next turn. See decision record 0008.
//!
//! A request is final. The rest of a stopped move begins like any other action, so it passes the same checks.

use slotkeeper_core::domain::{ActionKind, ActionState, Instant, Rollout, RolloutState, opens_at};
use slotkeeper_driver::StopMode;

use super::LocalProgress;
use crate::controller::PlanRecord;
use crate::executor::rate_limit::SlotRateLimiter;

/// Gives each move in flight a signal in `local.stops`, and sets it if the move could not begin now.
pub fn request_stops(record: &PlanRecord, rollout: &Rollout, local: &mut LocalProgress, now_ms: u64, now: Instant) {
    let is_rate_lowered = match (local.throttle, rollout.slots_per_second) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => new < old,
    };
    local.throttle = rollout.slots_per_second;
    if is_rate_lowered {
        // The tokens from the old rate would let a stopped move continue at once.
        local.rate_limiter = SlotRateLimiter::new(now_ms);
    }
    let must_wait = local.recovery_wait.is_some() || opens_at(record.windows(), now).is_some();

    for id in rollout.jobs() {
        let action = record.plan.body.action(id).expect("the action is in the plan");
        if !matches!(action.kind, ActionKind::MoveSlots { .. }) {
            continue;
        }
        let signal = local.stops.entry(id).or_default();
        // The moves of a rollback ignore the time windows and the back-off.
        let is_forward = rollout.state_of(id) == Some(ActionState::Begun);
        match rollout.state {
            RolloutState::Pausing | RolloutState::Aborting => signal.request(StopMode::CancelTransfer),
            _ if local.must_yield => signal.request(StopMode::CancelTransfer),
            _ if is_forward && rollout.is_ending() => signal.request(StopMode::CancelTransfer),
            _ if is_forward && must_wait => signal.request(StopMode::FinishTransfer),
            // A stalled move must stay in flight, because only its retries show when the cause is gone.
            RolloutState::Blocked if !local.retries.contains_key(&id) => signal.request(StopMode::FinishTransfer),
            _ if is_rate_lowered => signal.request(StopMode::FinishTransfer),
            _ => {}
        }
    }
}
