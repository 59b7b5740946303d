//! Tests what a stop reports. `clients/conformance/rust/test_readme.py` has the signals and the exit status.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use slotkeeper_client::{CallbackError, SlotCallbacks, WorkerRange};

use super::forward::{OWN_PORT, start_with};

/// Fails its first `failures` releases.
struct Store {
    failures: u32,
    releases: AtomicU32,
}

impl Store {
    fn failing(failures: u32) -> Arc<Self> {
        Arc::new(Self { failures, releases: AtomicU32::new(0) })
    }
}

impl SlotCallbacks for Store {
    async fn acquire(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
        Ok(())
    }

    async fn release(&self, _: &[WorkerRange]) -> Result<(), CallbackError> {
        let attempt = self.releases.fetch_add(1, Ordering::Relaxed) + 1;
        if attempt > self.failures { Ok(()) } else { Err(format!("disk full at attempt {attempt}").into()) }
    }
}

#[tokio::test]
async fn stop_fails_only_if_a_release_is_given_up() {
    let lost = "the worker has stopped without saving 16384 slots: the release has failed: disk full at attempt 145";
    // The first round is one call, and each further one has 16.
    for (failures, expected) in [(1 + 8 * 16, Ok(false)), (1 + 9 * 16, Err(lost.to_owned()))] {
        let (worker, _controller, _poll) = start_with(OWN_PORT, Store::failing(failures)).await;
        drop(worker.guard(b"key").await.unwrap());
        tokio::time::pause();
        assert_eq!(worker.stop(Duration::ZERO).await.map_err(|error| error.to_string()), expected);
        tokio::time::resume();
    }
}

#[tokio::test]
async fn stop_fails_if_work_keeps_a_slot() {
    let (worker, _controller, _poll) = start_with(OWN_PORT, ()).await;
    let _guard = worker.guard(b"key").await.unwrap();
    tokio::time::pause();
    let error = worker.stop(Duration::ZERO).await.unwrap_err().to_string();
    assert_eq!(error, "the worker has stopped without saving 1 slot: work or a callback has not ended in 15s");
}

#[tokio::test]
async fn slots_are_saved_when_the_server_fails() {
    let store = Store::failing(0);
    let (worker, _controller, _poll) = start_with(OWN_PORT, Arc::clone(&store)).await;
    drop(worker.guard(b"key").await.unwrap());
    let error = worker.serve(Duration::ZERO, |_| async { Err::<(), _>("no more files") }).await.unwrap_err();
    assert_eq!(error.to_string(), "the worker's server has failed: no more files");
    assert_eq!(store.releases.load(Ordering::Relaxed), 1);
}
