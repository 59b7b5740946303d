//! Waits for a condition by polling.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// Upper bound on any wait. It is generous because tests run in parallel on small machines.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// The result of one poll: a `bool`, an `Option`, or a `Result` whose error describes the current state.
pub trait PollResult {
    /// What the wait returns.
    type Value;

    /// Returns the value if the condition holds.
    ///
    /// # Errors
    /// Returns the text that the failure message shows for this poll.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl PollResult for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).ok_or_else(|| "false".to_owned())
    }
}

impl<T> PollResult for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(|| "None".to_owned())
    }
}

impl<T> PollResult for Result<T, String> {
    type Value = T;

    fn into_result(self) -> Self {
        self
    }
}

/// Polls every 25 ms until the condition holds. Panics after [`TIMEOUT`] on tokio's clock, which may be paused.
pub async fn eventually<R: PollResult, F: Future<Output = R>>(condition: &str, poll: impl FnMut() -> F) -> R::Value {
    eventually_every(25, condition, poll).await
}

/// Like [`eventually`], for a test that must react to the condition sooner.
pub async fn eventually_every<R: PollResult, F: Future<Output = R>>(
    interval_ms: u64,
    condition: &str,
    mut poll: impl FnMut() -> F,
) -> R::Value {
    let started = Instant::now();
    loop {
        let next = Instant::now() + Duration::from_millis(interval_ms);
        match poll().await.into_result() {
            Ok(value) => return value,
            Err(last) => assert_in_time(started.elapsed(), condition, &last),
        }
        sleep_until(next).await;
    }
}

/// Like [`eventually`], but blocks the thread and pauses for 20 ms between polls.
#[track_caller]
pub fn until<R: PollResult>(condition: &str, mut poll: impl FnMut() -> R) -> R::Value {
    let started = std::time::Instant::now();
    loop {
        match poll().into_result() {
            Ok(value) => return value,
            Err(last) => assert_in_time(started.elapsed(), condition, &last),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[track_caller]
fn assert_in_time(elapsed: Duration, condition: &str, last: &str) {
    assert!(elapsed < TIMEOUT, "timed out after {TIMEOUT:?} waiting for: {condition}; last poll: {last}");
}
