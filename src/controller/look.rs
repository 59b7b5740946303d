//! Tells whether a look at the servers is evidence against them.
//!
//! A pause of this process lets a deadline pass, and also makes the queries in flight time out. The leader therefore
//! gives up only after a look that began after the deadline, and that no pause has met.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep};

const TICK: Duration = Duration::from_millis(250);
/// A tick that takes this long means a pause. It is less than the timeout of a query.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// When a look was taken.
#[derive(Clone, Copy)]
pub(super) struct Look {
    began: Instant,
    /// Whether this process has was paused during the look.
    pub(super) was_paused: bool,
}

impl Look {
    /// Runs `queries`, and watches for a pause meanwhile.
    pub(super) async fn take<T>(queries: impl Future<Output = T>) -> (Self, T) {
        let mut look = Self { began: Instant::now(), was_paused: false };
        let mut queries = pin!(queries);
        loop {
            let ticked = Instant::now();
            let result = tokio::select! {
                biased;
                result = &mut queries => Some(result),
                () = sleep(TICK) => None,
            };
            look.was_paused |= ticked.elapsed() >= PAUSE_MIN;
            if let Some(result) = result {
                return (look, result);
            }
        }
    }

    /// Returns for how long a fault that this look shows is known to have lasted, if it was first seen at `since`.
    pub(super) fn proves_since(self, since: Instant) -> Duration {
        if self.was_paused { Duration::ZERO } else { self.began.saturating_duration_since(since) }
    }
}
