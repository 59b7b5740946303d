//! Provides the keys on which `slotkeeper compare` measures the ways to place keys on nodes.
//!
//! They come from the user's file, in which each occurrence of a key counts as one request, or from a seeded generator.
//! Only a key's hashes are kept.

use slotkeeper_hashing::{self as hashing, KEYS_MAX, Key, KeySample};

use super::CompareKeyArgs;
use crate::error::CliError;
use crate::shared::key_list::{self, Limits};
use crate::term::input;

const DEFAULT_SAMPLE: usize = 100_000;
const LIMITS: Limits = Limits { key_bytes: 64 << 10, list_bytes: 1 << 30 };

pub fn sample(args: &CompareKeyArgs) -> Result<KeySample, CliError> {
    if let Some(path) = &args.keys {
        let keys = key_list::read(path, args.null, LIMITS, Key::of)?;
        return KeySample::of_trace(&keys).map_err(|error| CliError::from(error).context(input::name(path)));
    }
    let count = args.sample.unwrap_or(DEFAULT_SAMPLE);
    if !(1..=KEYS_MAX).contains(&count) {
        return Err(CliError::invalid(format!("--sample {count}: expected a count in 1..={KEYS_MAX}")));
    }
    Ok(KeySample::of_generated(generate(args.seed, count as u64), args.zipf)?)
}

/// Returns the number of threads to compute with.
pub fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from).min(16)
}

/// Generates `count` keys in parallel. The result does not depend on the number of threads.
fn generate(seed: u64, count: u64) -> Vec<Key> {
    let parts = processors() as u64;
    std::thread::scope(|scope| {
        let part = |n| scope.spawn(move || hashing::generate(seed, n * count / parts..(n + 1) * count / parts));
        let threads: Vec<_> = (0..parts).map(part).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("hashing thread panicked")).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parallel_generation_matches_sequential() {
        assert_eq!(hashing::generate(3, 0..1001), generate(3, 1001));
    }
}
