//! The async runtime for openraft, and helpers that keep slow work from delaying Raft's heartbeats.
//!
//! [`Runtime`] is tokio, except that the simulation tests can seed its random numbers to make a run repeatable (see
//! `seeding`). All randomness of the Raft module must therefore come from here.

use std::future::Future;
use std::io;
use std::time::Duration;

use openraft::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;
use rand::Rng as _;
use slotkeeper_core::domain::hex;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{block_in_place, spawn_blocking};

#[cfg(feature = "test-util")]
use super::seeding;

fn random_bits() -> [u8; 16] {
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

/// Tokio, with seedable randomness if the `test-util` feature is enabled.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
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
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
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

pub(super) fn random_id() -> String {
    hex(&random_bits())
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
