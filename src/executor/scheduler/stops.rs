//! Decides which running moves must stop early. See decision record 0008.
//!
//! A move of many large slots can take minutes, so a pause or an abort cannot wait for its end. Each move therefore has
//! a signal that its driver watches. When that is set, the driver finishes the few slots that it has open, and leaves
//! the others with their owner. An atomic transfer has no such stopping point, so the `StopMode` says whether it is
//! cancelled or may finish.
//!
//! The runner calls `request_stops` before it asks for each step. A request is never taken back. The rest of a stopped
//! move later begins like any other action, so it passes the same checks.

use slotkeeper_core::domain::{ActionKind, ActionState, Instant, Rollout, RolloutState, opens_at};
use slotkeeper_driver::StopMode;

use super::LocalProgress;
use crate::controller::PlanRecord;
use crate::executor::rate_limit::SlotRateLimiter;

/// Gives each move in flight a signal in `local.stops`, and sets it if the move could not begin now.
pub fn request_stops(record: &PlanRecord, rollout: &Rollout, local: &mut LocalProgress, now_ms: u64, now: Instant) {
    // The throttle is the rate limit that an operator can change while the rollout runs.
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
    // A server is overloaded, or the plan's time window has closed.
    let must_wait = local.recovery_wait.is_some() || opens_at(record.windows(), now).is_some();

    for id in rollout.jobs() {
        let action = record.plan.body.action(id).expect("the action is in the plan");
        if !matches!(action.kind, ActionKind::MoveSlots { .. }) {
            continue;
        }
        let signal = local.stops.entry(id).or_default();
        // A move that runs as planned is `Begun`, and one that a rollback undoes is `Reverting`. The latter ignores the
        // time windows and overloaded servers.
        let is_forward = rollout.state_of(id) == Some(ActionState::Begun);
        let is_halted = matches!(rollout.state, RolloutState::Pausing | RolloutState::Aborting);
        // `is_ending` is true during an abort or a rollback.
        let must_turn_back = is_forward && rollout.is_ending();
        // A blocked rollout stops its moves, except those that have failed and are being retried. Such a move may be
        // what has blocked it, and only a successful retry shows that the obstacle is gone.
        let is_blocked = rollout.state == RolloutState::Blocked && !local.retries.contains_key(&id);
        if is_halted || must_turn_back || local.must_yield {
            // An operator or an urgent plan is waiting for this stop.
            signal.request(StopMode::CancelTransfer);
        } else if (is_forward && must_wait) || is_blocked || is_rate_lowered {
            // These reasons can recur. A transfer that was cancelled each time would never end.
            signal.request(StopMode::FinishTransfer);
        }
    }
}
