//! Shares one read index request among concurrent readers.
//!
//! Before a linearizable read, a member asks the leader for the *read index*, and waits until it has applied the log
//! that far. Each request costs a round trip, so `Raft::catch_up` goes through a [`ReadIndexBatcher`]. One request is
//! in flight at a time, and all readers that arrive meanwhile share the next one.
//!
//! A reader never joins a request that is already in flight, because that request's index could miss a write that
//! committed before the read began.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::requests::ReadIndex;
use crate::raft::RaftError;

pub(crate) type Outcome = Result<ReadIndex, RaftError>;
type Reader = oneshot::Sender<Outcome>;

#[derive(Default)]
pub(crate) struct ReadIndexBatcher(Mutex<Queue>);

#[derive(Default)]
struct Queue {
    /// The readers that wait for the next request.
    readers: Vec<Reader>,
    /// Whether a task is serving the queue.
    running: bool,
}

impl ReadIndexBatcher {
    /// Returns the result of the next call to `fetch`. The calls run in a separate task so that cancelling one reader
    /// does not affect the others.
    pub(crate) async fn next<F>(self: &Arc<Self>, fetch: impl Fn() -> F + Send + Sync + 'static) -> Outcome
    where
        F: Future<Output = Outcome> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let was_running = {
            let mut queue = self.0.lock();
            queue.readers.push(sender);
            std::mem::replace(&mut queue.running, true)
        };
        if !was_running {
            tokio::spawn(run(TaskGuard(Arc::clone(self)), fetch));
        }
        receiver.await.unwrap_or(Err(RaftError::NoLeader))
    }
}

/// Fails the waiting reads if the task that fetches read indexes panics, so that they do not hang.
struct TaskGuard(Arc<ReadIndexBatcher>);

impl TaskGuard {
    /// Takes the next batch of readers, or marks the task as finished if there are none.
    fn take_readers(&self) -> Option<Vec<Reader>> {
        let mut queue = self.0.0.lock();
        queue.running = !queue.readers.is_empty();
        if queue.running { Some(std::mem::take(&mut queue.readers)) } else { None }
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        // Reset the queue only after a panic. After a normal exit, a new task may already be serving the queue.
        if std::thread::panicking() {
            let mut queue = self.0.0.lock();
            queue.running = false;
            queue.readers.clear();
        }
    }
}

/// Serves one batch of readers after another, until none is waiting.
async fn run<F: Future<Output = Outcome>>(guard: TaskGuard, fetch: impl Fn() -> F) {
    while let Some(readers) = guard.take_readers() {
        let outcome = fetch().await;
        for reader in readers {
            // The reader may have been cancelled.
            let _ = reader.send(outcome.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::join_all;
    use tokio::sync::Semaphore;

    use super::*;

    /// A batcher with fake read index requests. Each waits for a permit from `gate` and returns its sequence number as
    /// the index.
    struct Fixture {
        batcher: Arc<ReadIndexBatcher>,
        started: Arc<AtomicU64>,
        gate: Arc<Semaphore>,
    }

    impl Fixture {
        fn new() -> Self {
            Self { batcher: Arc::default(), started: Arc::default(), gate: Arc::new(Semaphore::new(0)) }
        }

        fn read(&self) -> tokio::task::JoinHandle<u64> {
            let (batcher, started, gate) =
                (Arc::clone(&self.batcher), Arc::clone(&self.started), Arc::clone(&self.gate));
            tokio::spawn(async move {
                let fetch = move || {
                    let (started, gate) = (Arc::clone(&started), Arc::clone(&gate));
                    async move {
                        let number = started.fetch_add(1, Ordering::SeqCst) + 1;
                        gate.acquire().await.unwrap().forget();
                        Ok(ReadIndex::From(number))
                    }
                };
                match batcher.next(fetch).await {
                    Ok(ReadIndex::From(number)) => number,
                    other => panic!("{other:?}"),
                }
            })
        }

        async fn settle(&self) {
            for _ in 0..100 {
                tokio::task::yield_now().await;
            }
        }
    }

    #[tokio::test]
    async fn readers_share_the_next_request_not_the_current_one() {
        let fixture = Fixture::new();
        let first = fixture.read();
        fixture.settle().await;
        let later: Vec<_> = (0..50).map(|_| fixture.read()).collect();
        fixture.settle().await;
        assert_eq!(fixture.started.load(Ordering::SeqCst), 1, "one at a time");
        fixture.gate.add_permits(2);
        assert_eq!(first.await.unwrap(), 1);
        assert!(join_all(later).await.into_iter().all(|number| number.unwrap() == 2));
        fixture.gate.add_permits(1);
        assert_eq!(fixture.read().await.unwrap(), 3, "the batcher restarts after being idle");
    }

    #[tokio::test]
    async fn cancelled_readers_do_not_affect_others() {
        let fixture = Fixture::new();
        let first = fixture.read();
        fixture.settle().await;
        let (second, third) = (fixture.read(), fixture.read());
        fixture.settle().await;
        first.abort();
        second.abort();
        fixture.gate.add_permits(2);
        assert_eq!(third.await.unwrap(), 2);
    }

    #[tokio::test]
    async fn panic_releases_waiting_readers() {
        let batcher: Arc<ReadIndexBatcher> = Arc::default();
        let panics = || async { panic!("on purpose") };
        assert!(matches!(batcher.next(panics).await, Err(RaftError::NoLeader)));
        let good = || async { Ok(ReadIndex::From(7)) };
        assert!(matches!(batcher.next(good).await, Ok(ReadIndex::From(7))));
    }
}
