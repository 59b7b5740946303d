//! The driver calls of a rollout that have not returned yet.
//!
//! The calls are not spawned as tasks, so dropping the runner cancels them. In return, they advance only while the
//! runner polls them. `drive_calls_until` keeps them going while the runner awaits something else, such as a Raft
//! commit.

use std::pin::pin;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use slotkeeper_core::domain::ActionId;
use slotkeeper_driver::{Direction, DriverError};

/// The outcome of one driver call.
pub(super) type CallResult = (ActionId, Direction, Result<(), DriverError>);
/// Pending driver calls. They make progress only while this stream is polled.
pub(super) type InFlightCalls = FuturesUnordered<BoxFuture<'static, CallResult>>;

/// Awaits `future` while polling the driver calls, because a stalled migration delays clients.
///
/// Returns the future's output and the results of the calls that finished in the meantime.
pub(super) async fn drive_calls_until<T>(
    future: impl Future<Output = T>,
    calls: &mut InFlightCalls,
) -> (T, Vec<CallResult>) {
    let mut future = pin!(future);
    let mut results = Vec::new();
    loop {
        tokio::select! {
            biased;
            output = &mut future => return (output, results),
            Some(result) = calls.next() => results.push(result),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::sync::oneshot;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn calls_progress_while_another_future_is_awaited() {
        let mut calls = InFlightCalls::new();
        let (sender, receiver) = oneshot::channel();
        calls.push(Box::pin(async move {
            sender.send(()).unwrap();
            (ActionId(1), Direction::Forward, Ok(()))
        }));
        let outcome = timeout(Duration::from_secs(10), drive_calls_until(receiver, &mut calls)).await;
        let (signal, results) = outcome.expect("the call is polled");
        signal.unwrap();
        assert_eq!(results.len() + calls.len(), 1, "the result is not lost");
        let ((), results) = drive_calls_until(async {}, &mut calls).await;
        assert!(results.is_empty(), "a ready future returns immediately");
    }
}
