//! Task-local random seeds, which make the simulation tests repeatable.
//!
//! Raft draws random numbers for election timeouts and IDs. A simulation starts each member with [`seeded`], and
//! `runtime` passes a derived seed to each task that openraft spawns. The same seed then gives the same run. This file
//! is compiled only with the feature `test-util`.

use std::cell::Cell;
use std::convert::Infallible;
use std::fmt;

use rand::rngs::{SmallRng, ThreadRng};
use rand::{SeedableRng, TryRng};
use tokio::task_local;

task_local! {
    /// Seed for this task's next random draw. Set only in simulations.
    static SEED: Cell<u64>;
}

/// Runs `future`, and the Raft tasks that it spawns, with randomness derived from `seed`.
pub fn seeded<F: Future>(seed: u64, future: F) -> impl Future<Output = F::Output> {
    SEED.scope(Cell::new(seed), future)
}

/// Returns and advances this task's seed, if it has one.
fn take_seed() -> Option<u64> {
    SEED.try_with(|cell| {
        let seed = cell.get();
        // The constant is arbitrary. It differs from the one in `child_seed`, so that a task and its child do not get
        // the same seed.
        cell.set(mix(seed, 0x6a09_e667_f3bc_c908));
        seed
    })
    .ok()
}

/// Derives a new seed with one step of the `SplitMix64` generator. Each increment `gamma` gives a different sequence.
fn mix(seed: u64, gamma: u64) -> u64 {
    let z = seed.wrapping_add(gamma);
    let z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}

/// Derives the seed for a task that this task spawns.
pub(super) fn child_seed() -> Option<u64> {
    take_seed().map(|seed| mix(seed, 0x9e37_79b9_7f4a_7c15))
}

pub(super) fn rng() -> Rng {
    match take_seed() {
        None => Rng::Thread(rand::rng()),
        Some(seed) => Rng::Seeded(SmallRng::seed_from_u64(seed)),
    }
}

/// A random number generator: the thread-local one by default, or a deterministic one if the task has a seed.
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
