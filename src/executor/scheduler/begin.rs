//! Chooses the actions that begin next. In a rollback, to begin an action means to begin undoing it.

use slotkeeper_core::domain::{Action, ActionKind, Activity, PlanState};

use super::limits::ConcurrencyLimits;
use super::{LocalProgress, NextWakeup, RunnerStep, Scheduler, slots_per_second};

impl Scheduler<'_> {
    /// Returns the step that begins as many actions as the limits allow and as fit in one Raft entry.
    ///
    /// An action may overtake one that is waiting for a concurrency limit, but not one that is rate limited.
    pub(super) fn begin_actions(&self, local: &mut LocalProgress, wakeup: &mut NextWakeup) -> Option<RunnerStep> {
        if !matches!(self.state, PlanState::Running(Activity::Moving | Activity::RollingBack)) {
            return None;
        }
        let per_second = slots_per_second(self.limits, self.rollout);
        let mut concurrency = ConcurrencyLimits::of(self);
        let mut chosen = Vec::new();
        let mut chosen_slots = 0;
        let mut paced_slots = 0;
        for id in self.list_candidates(local) {
            if !self.rollout.is_queued(id) {
                continue;
            }
            let action = self.action(id);
            if self.awaits_cache_values(action, local) {
                continue;
            }
            let is_first = chosen.is_empty();
            let action_slots = self.rollout.active_part(action).kind.touched();
            if !is_first && chosen_slots + action_slots > self.batch_slots_max {
                break;
            }
            if self.is_deferred(action, local, wakeup) {
                continue;
            }
            // If the action passes, this also counts it against the limits of the later candidates.
            if !concurrency.admit(action, self.is_rolling_back()) {
                continue;
            }
            // An assignment moves no keys, and clients wait for it.
            let is_paced = !matches!(action.kind, ActionKind::AssignSlots { .. });
            if is_paced {
                // The first action sets the capacity of the token bucket, so that it can begin even if it is larger
                // than the rate allows in one second.
                if paced_slots == 0 {
                    local.rate_limiter.fill(self.now_ms, per_second, action_slots);
                }
                paced_slots += action_slots;
                if local.rate_limiter.allowance(per_second) < paced_slots as u64 {
                    // A timer is needed only if nothing begins, because the runner asks again after a `Begin`.
                    if is_first {
                        wakeup.at(self.now_ms + local.rate_limiter.wait_ms(per_second, action_slots).max(1));
                    }
                    break;
                }
            }
            chosen.push(id);
            chosen_slots += action_slots;
        }
        if chosen.is_empty() { None } else { Some(RunnerStep::Begin(chosen)) }
    }

    /// Returns whether `action` must wait until the leader has copied values between the servers of a cache.
    ///
    /// Clients look for a value only on the owner and on one previous owner. A rollback therefore moves a slot again
    /// only after its values have arrived. A promotion waits while values are copied to or from its shard.
    fn awaits_cache_values(&self, action: &Action, local: &LocalProgress) -> bool {
        self.rollout.awaits_values(action) || local.held_promotions.contains(&action.id)
    }

    /// Returns whether `action` must be skipped, because it could not begin or be reverted earlier. Sets a timer for
    /// its next attempt, if there is to be one.
    fn is_deferred(&self, action: &Action, local: &LocalProgress, wakeup: &mut NextWakeup) -> bool {
        let Some(deferral) = local.deferred.get(&action.id) else { return false };
        // Assigned slots have no previous owner to return to.
        let can_never_succeed =
            self.is_rolling_back() && self.is_redis_cluster && matches!(action.kind, ActionKind::AssignSlots { .. });
        if can_never_succeed {
            return true;
        }
        if deferral.not_before_ms <= self.now_ms {
            return false;
        }
        // A rollback retries forever. A forward rollout sets no further timer, and blocks once no other one is set.
        if self.is_rolling_back() || !deferral.is_persistent() {
            wakeup.at(deferral.not_before_ms);
        }
        true
    }
}
