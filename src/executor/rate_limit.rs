//! Limits the number of slots that begin moving per second.
//!
//! The scheduler fills the bucket and reads its allowance when it chooses the moves to begin. The runner takes the
//! tokens once those moves are committed, and refunds them if a move fails. The rate is an argument of each call,
//! because an operator can change it during a rollout. `None` means that there is no limit.

/// A token bucket. Times are milliseconds on a monotonic clock.
///
/// The bucket starts empty and holds one second of tokens, so neither a leader change nor a pause causes a burst.
#[derive(Clone, Copy, Debug)]
pub struct SlotRateLimiter {
    /// Available tokens, in thousandths of a slot.
    tokens: u64,
    filled_at_ms: u64,
}

/// With this unit, a rate in slots per second equals the tokens per millisecond.
const TOKENS_PER_SLOT: u64 = 1000;
const UNLIMITED: u64 = u64::MAX;

impl SlotRateLimiter {
    pub const fn new(now_ms: u64) -> Self {
        Self { tokens: 0, filled_at_ms: now_ms }
    }

    /// Adds tokens for the time since the last call. The capacity is at least `largest` slots, so that an action of
    /// that size can eventually begin.
    pub fn fill(&mut self, now_ms: u64, per_second: Option<u32>, largest: usize) {
        let elapsed_ms = now_ms.saturating_sub(self.filled_at_ms);
        self.filled_at_ms = now_ms;
        let per_second = per_second.map_or(0, u64::from);
        let capacity = per_second.max(largest as u64) * TOKENS_PER_SLOT;
        self.tokens = self.tokens.saturating_add(elapsed_ms.saturating_mul(per_second)).min(capacity);
    }

    /// Returns how many slots may begin now.
    pub const fn allowance(&self, per_second: Option<u32>) -> u64 {
        if per_second.is_some() { self.tokens / TOKENS_PER_SLOT } else { UNLIMITED }
    }

    pub fn take(&mut self, slots: usize) {
        self.tokens = self.tokens.saturating_sub(slots as u64 * TOKENS_PER_SLOT);
    }

    /// Puts the tokens for slots that did not move back into the bucket.
    pub fn refund(&mut self, slots: usize) {
        self.tokens = self.tokens.saturating_add(slots as u64 * TOKENS_PER_SLOT);
    }

    /// Returns the milliseconds until the bucket holds enough tokens to move `slots` slots.
    pub fn wait_ms(&self, per_second: Option<u32>, slots: usize) -> u64 {
        let missing = (slots as u64 * TOKENS_PER_SLOT).saturating_sub(self.tokens);
        per_second.map_or(0, |per_second| missing.div_ceil(u64::from(per_second.max(1))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a caller that sleeps for `wait_ms` before each action and wakes up `late_ms` too late.
    #[test]
    fn throughput_stays_just_below_the_rate() {
        for (rate, action, late_ms) in [(64_u32, 16_usize, 7_u64), (1, 16, 0), (3, 1, 50), (1000, 64, 1), (10, 10, 3)] {
            let mut limiter = SlotRateLimiter::new(0);
            let (mut begun, mut now, mut times) = (0_u64, 0, 0);
            while begun < 20 * u64::from(rate) {
                limiter.fill(now, Some(rate), action);
                if limiter.allowance(Some(rate)) >= action as u64 {
                    limiter.take(action);
                    begun += action as u64;
                    times += 1;
                }
                assert!(begun * 1000 <= u64::from(rate) * now, "{begun} slots at {now} ms with {rate}/s");
                now += limiter.wait_ms(Some(rate), action).max(1) + late_ms;
            }
            let ideal = begun * 1000 / u64::from(rate);
            assert!(
                now <= ideal + (late_ms + 1) * (times + 2) + limiter.wait_ms(Some(rate), action),
                "{begun} slots took {now} ms, not {ideal}"
            );
        }
    }

    #[test]
    fn refund_restores_tokens_up_to_the_capacity() {
        let mut limiter = SlotRateLimiter::new(0);
        limiter.fill(1000, Some(64), 16);
        limiter.take(64);
        limiter.refund(16);
        assert_eq!(limiter.allowance(Some(64)), 16);
        limiter.refund(1000);
        limiter.fill(1000, Some(64), 16);
        assert_eq!(limiter.allowance(Some(64)), 64, "no burst");
    }

    #[test]
    fn idle_time_does_not_cause_a_burst() {
        let mut limiter = SlotRateLimiter::new(0);
        limiter.fill(3_600_000, Some(64), 16);
        assert_eq!(limiter.allowance(Some(64)), 64);
        limiter.take(64);
        assert_eq!(limiter.wait_ms(Some(64), 16), 250);
        assert_eq!(limiter.allowance(None), UNLIMITED);
    }
}
