//! Polling and delays. No other module of the Redis driver sleeps.
//!
//! A [`PollTimer`] cancels nothing, and never shortens a pause. Each loop tests its timeout itself, because only the
//! loop knows at which step it is safe to stop.
//!
//! A loop gives up only after an attempt that *began* after its deadline. If this process is paused during an attempt,
//! that attempt times out and the deadline passes, although the servers may be fine.

use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

/// The length of the pauses between the attempts of a polling loop.
#[derive(Clone, Copy, Debug)]
pub(super) enum Interval {
    /// Every pause has this length.
    Fixed(Duration),
    /// A pause is the elapsed time divided by `divisor`, within `min..=max`.
    Growing { divisor: u32, min: Duration, max: Duration },
    /// The first pause is `min`. Each further one is twice as long, up to `max`.
    Doubling { min: Duration, max: Duration },
}

/// The timer of a polling loop. It paces the attempts and measures the time that counts towards the timeout.
#[derive(Debug)]
pub(super) struct PollTimer {
    interval: Interval,
    started_at: Instant,
    attempt_began_at: Instant,
    last_pause: Option<Duration>,
}

impl PollTimer {
    /// Starts a timer now.
    pub(super) fn start(interval: Interval) -> Self {
        Self::start_at(Instant::now(), interval)
    }

    /// Starts a timer whose time counts from an earlier event, such as the start of an outage.
    pub(super) fn start_at(started_at: Instant, interval: Interval) -> Self {
        Self { interval, started_at, attempt_began_at: Instant::now(), last_pause: None }
    }

    pub(super) const fn started_at(&self) -> Instant {
        self.started_at
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started_at.elapsed()
    }

    /// Notes that an attempt begins. [`Self::pause`] does this too.
    pub(super) fn begin_attempt(&mut self) {
        self.attempt_began_at = Instant::now();
    }

    /// Returns how long ago `time` was when the current attempt began.
    pub(super) fn age_of(&self, time: Instant) -> Duration {
        self.attempt_began_at.saturating_duration_since(time)
    }

    /// Returns whether at least `duration` had elapsed when the current attempt began. The caller passes its timeout
    /// each time, because an abort or a reload of the settings can change it.
    pub(super) fn has_lasted(&self, duration: Duration) -> bool {
        self.age_of(self.started_at) >= duration
    }

    /// Counts the elapsed time from now. A doubling interval keeps its length.
    pub(super) fn reset_elapsed(&mut self) {
        self.started_at = Instant::now();
    }

    /// Waits until the next attempt is due.
    pub(super) async fn pause(&mut self) {
        let pause = match self.interval {
            Interval::Fixed(pause) => pause,
            Interval::Growing { divisor, min, max } => (self.elapsed() / divisor).clamp(min, max),
            Interval::Doubling { min, max } => self.last_pause.map_or(min, |last| (last * 2).min(max)),
        };
        self.last_pause = Some(pause);
        sleep(pause).await;
        self.begin_attempt();
    }
}

/// Delays a single step. A loop that waits for a condition uses [`PollTimer`].
pub(super) async fn delay(duration: Duration) {
    sleep(duration).await;
}

/// Delays a single step until `start`.
pub(super) async fn delay_until(start: Instant) {
    sleep_until(start).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(20);
    const MAX: Duration = Duration::from_millis(100);

    async fn measure_pause_ms(timer: &mut PollTimer) -> u128 {
        let before = Instant::now();
        timer.pause().await;
        before.elapsed().as_millis()
    }

    #[tokio::test(start_paused = true)]
    async fn pauses_follow_the_interval() {
        for (interval, pauses_ms) in [
            (Interval::Fixed(MIN), [20; 7]),
            (Interval::Growing { divisor: 2, min: MIN, max: 2 * MIN }, [20, 20, 20, 30, 40, 40, 40]),
            (Interval::Doubling { min: MIN, max: MAX }, [20, 40, 80, 100, 100, 100, 100]),
        ] {
            let mut timer = PollTimer::start(interval);
            for expected_ms in pauses_ms {
                assert_eq!(measure_pause_ms(&mut timer).await, expected_ms, "{interval:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn attempt_that_began_before_the_deadline_is_not_the_last() {
        let mut timer = PollTimer::start(Interval::Fixed(MIN));
        sleep(10 * MAX).await;
        assert!(!timer.has_lasted(MAX));
        timer.pause().await;
        assert!(timer.has_lasted(MAX));
        // An outage that is known to be old needs only one attempt.
        assert!(PollTimer::start_at(timer.started_at(), Interval::Fixed(MIN)).has_lasted(MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn reset_postpones_the_timeout_and_keeps_the_interval() {
        let mut timer = PollTimer::start(Interval::Doubling { min: MIN, max: MAX });
        timer.pause().await;
        assert!(timer.has_lasted(MIN));
        timer.reset_elapsed();
        assert!(!timer.has_lasted(MIN));
        assert_eq!(measure_pause_ms(&mut timer).await, 40);
    }
}
