//! The openraft runtime: tokio with extendable timeouts and seedable randomness, which makes simulations repeatable.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt::{self, Debug};
use std::future::Future;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use openraft::{AsyncRuntime, Instant as _, OptionalSend, TokioRuntime};
use rand::rngs::{SmallRng, ThreadRng};
use rand::{Rng as _, SeedableRng, TryRng};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::spawn_blocking;
use tokio::task_local;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::domain::hex;

task_local! {
    /// Seed for this task's next random draw. Set only in simulations.
    static SEED: Cell<u64>;
}

/// Runs `future`, and the Raft tasks that it spawns, with randomness derived from `seed`.
pub async fn seeded<F: Future>(seed: u64, future: F) -> F::Output {
    SEED.scope(Cell::new(seed), future).await
}

/// Returns and advances this task's seed, if it has one.
fn take_seed() -> Option<u64> {
    SEED.try_with(|cell| {
        let seed = cell.get();
        cell.set(mix(seed, 0x6a09_e667_f3bc_c908));
        seed
    })
    .ok()
}

/// `SplitMix64`. Each `gamma` gives a different sequence.
fn mix(seed: u64, gamma: u64) -> u64 {
    let z = seed.wrapping_add(gamma);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

pub(crate) fn random_bits() -> [u8; 16] {
    let mut bits = [0; 16];
    Runtime::thread_rng().fill_bytes(&mut bits);
    bits
}

/// Runs `work` on the blocking thread pool. On a current-thread runtime it runs inline, which keeps simulations
/// deterministic.
///
/// # Errors
/// When the work panics.
pub async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return Ok(work());
    }
    spawn_blocking(work).await.map_err(io::Error::other)
}

/// Tokio with [`Rng`] and [`ExtendableTimeout`].
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

/// The thread's generator, or one from the task's seed.
pub(crate) enum Rng {
    Thread(ThreadRng),
    Seeded(SmallRng),
}

impl TryRng for Rng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        match self {
            Self::Thread(rng) => rng.try_next_u32(),
            Self::Seeded(rng) => rng.try_next_u32(),
        }
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        match self {
            Self::Thread(rng) => rng.try_next_u64(),
            Self::Seeded(rng) => rng.try_next_u64(),
        }
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        match self {
            Self::Thread(rng) => rng.try_fill_bytes(bytes),
            Self::Seeded(rng) => rng.try_fill_bytes(bytes),
        }
    }
}

impl fmt::Debug for Rng {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Rng")
    }
}

impl AsyncRuntime for Runtime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = ExtendableTimeout<T>;
    type ThreadLocalRng = Rng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        match take_seed() {
            None => TokioRuntime::spawn(future),
            Some(seed) => TokioRuntime::spawn(SEED.scope(Cell::new(mix(seed, 0x9e37_79b9_7f4a_7c15)), future)),
        }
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

    fn thread_rng() -> Rng {
        match take_seed() {
            None => Rng::Thread(rand::rng()),
            Some(seed) => Rng::Seeded(SmallRng::seed_from_u64(seed)),
        }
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
    /// Set by the future that is being polled on this thread.
    static REQUESTED_TIMEOUT: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Extends the enclosing openraft timeout to `time_limit`, measured from its start.
pub(crate) fn extend_timeout(time_limit: Duration) {
    REQUESTED_TIMEOUT.set(Some(time_limit));
}

/// A timeout that the inner future can extend. openraft cancels vote RPCs after `election_timeout_min`, so without this
/// no election succeeds on a disk that syncs more slowly.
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
