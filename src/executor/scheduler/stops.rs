//! Decides which running moves must stop early.
//!
//! A move of many large slots can take minutes, so a pause or an abort cannot wait for its end. Each move therefore has
//! a signal, which the code that migrates the keys watches.
//!
//! Suppose that an operator pauses after 20 of a move's 64 slots. A classic migration finishes its turn, and leaves the
//! other slots with their owner. They move after the resume, and pass the same checks as a new move. An atomic
//! migration cannot stop halfway. The `StopMode` says whether it is cancelled or may finish.
//!
//! The runner calls `request_stops` before each decision. A request is never withdrawn.

use slotkeeper_core::domain::{ActionKind, ActionState, Activity, CauseCode, Instant, PlanState, Rollout};
use slotkeeper_driver::StopMode;

use super::LocalProgress;
use crate::controller::PlanRecord;
use crate::executor::rate_limit::SlotRateLimiter;

/// Gives each running move a signal in `local.stop_signals`, and sets it if the move must stop.
///
/// `rollout` is the replicated state, and `local` is what only this leader knows. `now_ms` is from a monotonic clock,
/// for the rate limiter. `now` is the wall clock, for the plan's time windows.
pub fn request_stops(record: &PlanRecord, rollout: &Rollout, local: &mut LocalProgress, now_ms: u64, now: Instant) {
    // A running move has begun under the operator's former limit, so a lower one stops it. `None` means no limit.
    let is_rate_lowered = match (local.last_slots_per_second, rollout.slots_per_second) {
        (_, None) => false,
        (None, Some(_)) => true,
        (Some(old), Some(new)) => new < old,
    };
    local.last_slots_per_second = rollout.slots_per_second;
    if is_rate_lowered {
        // Reset the token bucket. The tokens from the old rate would let a stopped move continue at once.
        local.rate_limiter = SlotRateLimiter::new(now_ms);
    }
    let is_overloaded = local.recovery_wait.is_some();
    // `opens_at` returns the start of the next time window, or `None` if moves may run now.
    let is_outside_windows = local.windows.opens_at(now).is_some();

    // `jobs` lists the running actions. Moves that were merged into one transfer count as one.
    for id in rollout.jobs() {
        let action = record.plan.body.action(id).expect("the action is in the plan");
        let must_make_way = match action.kind {
            // The copy of a new replica goes on without its action.
            ActionKind::Join { .. } => Some(local.must_yield),
            // These must begin again, so they are abandoned only for an outage, or if they make no progress.
            _ if action.kind.can_be_abandoned() => {
                let wait = local.action_wait.as_ref().filter(|wait| wait.action == Some(id));
                let has_stalled = wait.is_some_and(|wait| wait.code == CauseCode::ActionStalled);
                Some(
                    local.yields_to_outage || (local.must_yield && (has_stalled || local.incomplete.contains_key(&id))),
                )
            }
            _ => None,
        };
        if let Some(must_make_way) = must_make_way {
            let signal = local.stop_signals.entry(id).or_default();
            if must_make_way {
                signal.request(StopMode::CancelTransfer);
            }
        }
        if !matches!(action.kind, ActionKind::MoveSlots { .. }) {
            continue;
        }
        let signal = local.stop_signals.entry(id).or_default();
        // A move that a rollback undoes is `Reverting`. It ignores the time windows and overloaded servers.
        let is_forward = rollout.state_of(id) == Some(ActionState::Begun);
        let must_wait = is_forward && (is_overloaded || is_outside_windows);
        let is_pausing = record.state() == PlanState::Running(Activity::Pausing);
        let must_turn_back = is_forward && rollout.is_ending();
        // A blocked rollout stops its moves, except those that have failed and are being retried. Such a move may be
        // what has blocked it, and only a successful retry shows that the obstacle is gone.
        let is_blocked = record.state().is_blocked() && !local.retries.contains_key(&id);
        if record.state() == PlanState::Running(Activity::Aborting) || local.yields_to_repair {
            signal.request(StopMode::GiveUp);
        } else if is_pausing || must_turn_back || local.must_yield {
            // Someone is waiting for this stop: an operator or, with `must_yield`, an urgent plan.
            signal.request(StopMode::CancelTransfer);
        } else if must_wait || is_blocked || is_rate_lowered {
            // These reasons can recur. For example, a transfer that itself overloads a server would be cancelled on
            // every attempt, and never end.
            signal.request(StopMode::FinishTransfer);
        }
    }
}
