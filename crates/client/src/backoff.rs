//! Exponential backoff with jitter.
//!
//! The client waits for these delays before it retries a request or a poll. The jitter keeps clients that have failed
//! together from retrying together.

use std::time::Duration;

const INITIAL_DELAY: Duration = Duration::from_millis(100);
pub(super) const MAX_DELAY: Duration = Duration::from_secs(10);

/// Produces retry delays. `step` starts at 100 ms and doubles after each delay, up to 10 s. Each delay is a random 50%
/// to 100% of `step`.
#[derive(Debug)]
pub(super) struct Backoff {
    step: Duration,
}

impl Backoff {
    pub(super) const fn new() -> Self {
        Self { step: INITIAL_DELAY }
    }

    /// Creates a backoff whose `step` is already `MAX_DELAY`.
    pub(super) const fn longest() -> Self {
        Self { step: MAX_DELAY }
    }

    /// Returns the next delay.
    pub(super) fn next(&mut self) -> Duration {
        let delay = self.step.mul_f64(rand::random_range(0.5..=1.0));
        self.step = (self.step * 2).min(MAX_DELAY);
        delay
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_ten_seconds() {
        let mut backoff = Backoff::new();
        for step_ms in [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000] {
            let delay = backoff.next();
            assert!((step_ms / 2..=step_ms).contains(&delay.as_millis()), "{delay:?} of {step_ms} ms");
        }
    }
}
