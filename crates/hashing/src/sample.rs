//! The keys that a comparison places, with the number of requests for each.
//!
//! The keys come from a trace of the user's requests, or are generated.

use slotkeeper_core::domain::Invalid;

use super::key::Key;

/// Maximum number of keys in a sample.
pub const KEYS_MAX: usize = 10_000_000;

/// Distinct keys in order of first occurrence, with their request counts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeySample {
    pub(super) keys: Vec<Key>,
    pub(super) counts: Vec<u64>,
    pub(super) requests: u64,
}

impl KeySample {
    /// Builds a sample from a trace with one entry per request. Keys are compared by their hashes.
    ///
    /// # Errors
    /// [`Invalid`] if the trace is empty or longer than [`KEYS_MAX`].
    pub fn of_trace(trace: &[Key]) -> Result<Self, Invalid> {
        check_count(trace.len())?;
        // Sort the positions in the trace so that equal keys are adjacent, with the earliest first. A `Key` consists of
        // three hashes of the key's name.
        let mut order: Vec<u32> = (0..).take(trace.len()).collect();
        let identity = |&index: &u32| {
            let key = &trace[index as usize];
            (key.hash, key.ketama, key.slot, index)
        };
        order.sort_unstable_by_key(identity);
        // Record the first position and the number of occurrences of each distinct key, then sort by position.
        let mut firsts: Vec<(u32, u64)> = order
            .chunk_by(|&a, &b| trace[a as usize] == trace[b as usize])
            .map(|run| (run[0], u64::try_from(run.len()).expect("the key count fits in u64")))
            .collect();
        firsts.sort_unstable();
        let requests = u64::try_from(trace.len()).expect("the key count fits in u64");
        let keys = firsts.iter().map(|&(index, _)| trace[index as usize]).collect();
        Ok(Self { keys, counts: firsts.into_iter().map(|(_, count)| count).collect(), requests })
    }

    /// Builds a sample with one request per key. If `skewed`, the k-th of n keys gets ⌈n/k⌉ requests instead, which is
    /// a Zipf distribution.
    ///
    /// # Errors
    /// As [`Self::of_trace`].
    pub fn of_generated(keys: Vec<Key>, skewed: bool) -> Result<Self, Invalid> {
        check_count(keys.len())?;
        let count = u64::try_from(keys.len()).expect("the key count fits in u64");
        let counts: Vec<u64> =
            if skewed { (1..=count).map(|rank| count.div_ceil(rank)).collect() } else { vec![1; keys.len()] };
        let requests = counts.iter().sum();
        Ok(Self { keys, counts, requests })
    }

    /// Number of distinct keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Always false: empty samples are rejected.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns at most `max` evenly spaced keys.
    pub(super) fn subsample(&self, max: usize) -> Vec<Key> {
        let step = self.keys.len().div_ceil(max).max(1);
        self.keys.iter().step_by(step).copied().collect()
    }
}

/// Hashes the key `key:{seed}:{n}` for each `n` in `numbers`.
#[must_use]
pub fn generate(seed: u64, numbers: std::ops::Range<u64>) -> Vec<Key> {
    use std::io::Write as _;
    let mut text = Vec::with_capacity(48);
    let key = |number| {
        text.clear();
        write!(text, "key:{seed}:{number}").expect("writing to a Vec cannot fail");
        Key::of(&text)
    };
    numbers.map(key).collect()
}

fn check_count(count: usize) -> Result<(), Invalid> {
    match count {
        0 => Err(Invalid::new("keys", "must not be empty".to_owned())),
        1..=KEYS_MAX => Ok(()),
        _ => Err(Invalid::new("keys", format!("{count} exceeds the limit of {KEYS_MAX}"))),
    }
}
