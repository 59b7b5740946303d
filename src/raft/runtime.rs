//! The openraft runtime: tokio with extendable timeouts and seedable randomness, which makes simulations repeatable.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _, OptionalSend, TokioRuntime};
use rand::Rng as _;
use slotkeeper_core::domain::hex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};
use tokio::time::{Instant, Sleep, sleep_until};

#[cfg(feature = "test-util")]
use super::seeding;

pub(crate) fn random_bits() -> [u8; 16] {
    let mut bits = [0; 16];
    Runtime::thread_rng().fill_bytes(&mut bits);
    bits
}

/// Runs `work` on the blocking thread pool. On a current-thread runtime it runs inline, which keeps simulations
/// deterministic.
///
/// # Errors
/// Fails if `work` panics on the blocking thread pool.
pub async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    spawn_blocking(work).await.map_err(io::Error::other)
}

/// Runs CPU-heavy `work` on this thread while tokio moves the thread's other tasks elsewhere. Unlike [`off_thread`],
/// this lets `work` borrow from the caller.
pub fn run_blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}

/// Tokio with [`ExtendableTimeout`] and, with the `test-util` feature, seedable randomness.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = ExtendableTimeout<T>;
    #[cfg(feature = "test-util")]
    type ThreadLocalRng = seeding::Rng;
    #[cfg(not(feature = "test-util"))]
    type ThreadLocalRng = rand::rngs::ThreadRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        #[cfg(feature = "test-util")]
        if let Some(seed) = seeding::child_seed() {
            return TokioRuntime::spawn(seeding::seeded(seed, future));
        }
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        ExtendableTimeout::new(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        ExtendableTimeout::new(deadline.saturating_duration_since(Self::Instant::now()), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    #[cfg(feature = "test-util")]
    fn thread_rng() -> Self::ThreadLocalRng {
        seeding::rng()
    }

    #[cfg(not(feature = "test-util"))]
    fn thread_rng() -> Self::ThreadLocalRng {
        rand::rng()
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

pub(crate) fn random_id() -> String {
    hex(&random_bits())
}

thread_local! {
    /// Passes a new time limit from `extend_timeout` to the `ExtendableTimeout` that this thread is polling.
    static REQUESTED_TIMEOUT: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Extends the `ExtendableTimeout` that openraft wrapped around the calling future, so that it expires `time_limit`
/// after it was created.
pub(crate) fn extend_timeout(time_limit: Duration) {
    REQUESTED_TIMEOUT.set(Some(time_limit));
}

/// A timeout that the inner future can extend. openraft cancels vote RPCs after `election_timeout_min`. Without an
/// extension, no election could succeed if syncing a vote to disk takes longer than that.
pub(crate) struct ExtendableTimeout<F> {
    future: Pin<Box<F>>,
    started: Instant,
    deadline: Pin<Box<Sleep>>,
}

#[derive(Debug, thiserror::Error)]
#[error("deadline elapsed")]
pub(crate) struct Elapsed;

impl<F> ExtendableTimeout<F> {
    pub(crate) fn new(time_limit: Duration, future: F) -> Self {
        let started = Instant::now();
        Self { future: Box::pin(future), started, deadline: Box::pin(sleep_until(started + time_limit)) }
    }
}

impl<F: Future> Future for ExtendableTimeout<F> {
    type Output = Result<F::Output, Elapsed>;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { future, started, deadline } = self.get_mut();
        REQUESTED_TIMEOUT.set(None);
        if let Poll::Ready(output) = future.as_mut().poll(context) {
            return Poll::Ready(Ok(output));
        }
        if let Some(time_limit) = REQUESTED_TIMEOUT.take() {
            deadline.as_mut().reset(*started + time_limit);
        }
        deadline.as_mut().poll(context).map(|()| Err(Elapsed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::seeded;

    async fn draws() -> (Vec<[u8; 16]>, [u8; 16]) {
        let own = (0..3).map(|_| random_bits()).collect();
        (own, Runtime::spawn(async { random_bits() }).await.unwrap())
    }

    #[tokio::test]
    async fn seed_makes_randomness_repeatable_across_tasks() {
        let (first, second) = (seeded(7, draws()).await, seeded(7, draws()).await);
        assert_eq!(first, second);
        assert!(!first.0.contains(&first.1), "a spawned task has its own sequence");
        assert_ne!(first, seeded(8, draws()).await);
        assert_ne!(draws().await, draws().await);
    }
}
