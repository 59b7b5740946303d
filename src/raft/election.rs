//! Leader election on slow disks.
//!
//! A voter replies only after syncing its vote. Vote RPCs therefore have a long timeout (see `peer::network`), and
//! [`ElectionBackoff`] delays the next election by a random time so that equally slow members do not keep splitting the
//! vote.
//!
//! The store calls `record_sync` after it has saved a vote, and `peer::network` calls `wait` before each pre-vote.

use std::time::Duration;

use openraft::AsyncRuntime;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::time::{Instant, sleep_until};

use super::runtime::Runtime;

const PAUSE_MAX: Duration = Duration::from_secs(5);

/// The earliest time at which this member may request votes again. With a fast disk, the backoff ends well before the
/// election timeout and so delays nothing.
#[derive(Debug, Default)]
pub(crate) struct ElectionBackoff(Mutex<Option<Instant>>);

impl ElectionBackoff {
    /// Delays the next election by 1.5 to 4 times `elapsed`, the time that this member took to sync its vote to disk.
    /// This lets the current election finish: other voters need about as long to sync, and the winner syncs once more
    /// before its first heartbeat.
    pub(super) fn record_sync(&self, elapsed: Duration) {
        let max = elapsed.saturating_mul(4).min(PAUSE_MAX);
        let min = (elapsed * 3 / 2).min(max);
        let backoff = Runtime::thread_rng().random_range(min..=max);
        *self.0.lock() = Some(Instant::now() + backoff);
    }

    /// Returns once the backoff has ended. Another vote can extend it meanwhile.
    pub(crate) async fn wait(&self) {
        loop {
            let until = *self.0.lock();
            match until {
                Some(until) if until > Instant::now() => sleep_until(until).await,
                _ => return,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn backoff_is_randomized_and_scales_with_sync_time() {
        let backoff = ElectionBackoff::default();
        timeout(LONG, backoff.wait()).await.expect("no initial backoff");
        let mut pauses = Vec::new();
        for _ in 0..20 {
            let started = Instant::now();
            backoff.record_sync(Duration::from_millis(400));
            backoff.wait().await;
            pauses.push(started.elapsed());
        }
        assert!(pauses.iter().all(|backoff| (600..1_605).contains(&backoff.as_millis())), "{pauses:?}");
        assert!(pauses.iter().any(|backoff| *backoff != pauses[0]), "backoff has no jitter");
        let started = Instant::now();
        backoff.record_sync(LONG);
        backoff.wait().await;
        assert!(started.elapsed() < PAUSE_MAX + Duration::from_millis(5));
    }
}
