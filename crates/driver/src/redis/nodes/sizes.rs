//! Turns the keys that `sample` has measured into slot sizes that add up to the data that their server reports.
//! Performs no I/O. See `docs/decisions/0011-memory.md`.
//!
//! A sample can miss a few very large keys, or contain one and overrate all others. The server's used memory reveals
//! both. An estimate above it is scaled down. A gap below it is attributed first to the overhead of hash tables. The
//! rest is *unexplained*: it is spread over the slots, and also returned separately, because all of it could be in one
//! slot.
//!
//! The file has two entry points. [`estimate`] returns the most likely size of each slot. [`bound_hidden_data`] is for
//! a quick sample of a few hundred keys, and returns how much data such a sample may have missed.
//!
//! The *requested* slots are those that the caller wants to move. `tallies` has one entry for each, by slot number.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{LargeKey, Unexplained};

/// Memory that `INFO` does not tell from data, such as a latency histogram of 24 KiB for each command in use.
const NOISE_BYTES: u64 = 2 << 20;
/// The most that hash tables add to `MEMORY USAGE` for each key, each expiry and each slot with keys.
const TABLE_BYTES_PER_KEY: u64 = 32;
const TABLE_BYTES_PER_EXPIRY: u64 = 48;
const TABLE_BYTES_PER_SLOT: u64 = 256;
/// The least that a hash table adds for each key and each expiry: one pointer.
const TABLE_BYTES_PER_ENTRY_MIN: u64 = 8;
/// The error of a quick sample can conceal one part in this many of a server's data.
const SAMPLING_ERROR_DIVISOR: u64 = 32;
/// A sample explains a server's data if they differ by at most one part in this many.
const TOLERANCE_DIVISOR: u64 = 10;

/// What is known about the keys of one requested slot.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Tally {
    /// The keys for which `MEMORY USAGE` has returned a size.
    pub measured_keys: u64,
    /// The sum of those sizes.
    pub measured_bytes: u64,
    /// The slot's other keys, which were only counted.
    pub unmeasured_keys: u64,
}

impl Tally {
    pub const fn keys(&self) -> u64 {
        self.measured_keys.saturating_add(self.unmeasured_keys)
    }
}

/// Figures for the whole server, including the slots that were not requested.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Totals {
    /// The memory of all keys, values and hash tables according to `INFO`, or `None` if it is not reported.
    pub data_bytes: Option<u64>,
    /// The keys outside the requested slots.
    pub other_keys: u64,
    /// The keys with a TTL. Each has an entry in a second hash table.
    pub expiring_keys: u64,
    /// The number of slots that the server owns, or 16,384 if that is unknown.
    pub owned_slots: u64,
}

/// The result of [`estimate`].
#[derive(Debug)]
pub(super) struct Sizes {
    /// The estimated size of each requested slot. A slot whose size is unknown has no entry.
    pub slot_bytes: BTreeMap<u16, u64>,
    /// The server's data that neither keys nor hash tables account for. Its `shares` say how much of it `slot_bytes`
    /// already includes for each slot.
    pub unexplained: Unexplained,
    /// Whether the sample explains the server's data within the tolerance. If not, the caller measures more keys.
    pub is_consistent: bool,
}

/// Estimates the size of each requested slot as the sum of four parts: its measured keys, a guess for its unmeasured
/// keys, its share of the hash tables, and its share of the unexplained data.
///
/// For example, suppose that the sample predicts 10 MB. If the server reports only 6 MB, the guesses are reduced. If it
/// reports 50 MB, the sample has probably missed large keys, and what the hash tables cannot account for is
/// unexplained.
pub(super) fn estimate(tallies: &BTreeMap<u16, Tally>, totals: Totals) -> Sizes {
    // Step 1: predict the server's data from the sample alone. An unmeasured key is guessed to have the mean size of
    // its slot's measured keys, or of all measured keys if its slot has none.
    let sum = |value: &dyn Fn(&Tally) -> u64| tallies.values().map(value).fold(0, u64::saturating_add);
    let measured_keys = sum(&|tally| tally.measured_keys);
    let measured_bytes = sum(&|tally| tally.measured_bytes);
    let guess = |tally: &Tally| match tally.measured_keys {
        0 => scale(tally.unmeasured_keys, measured_bytes, measured_keys),
        keys => scale(tally.unmeasured_keys, tally.measured_bytes, keys),
    };
    let guessed_bytes = sum(&guess);
    let other_bytes = scale(totals.other_keys, measured_bytes, measured_keys);
    let expected_bytes = measured_bytes.saturating_add(guessed_bytes).saturating_add(other_bytes);
    // Without a figure from the server, the prediction stands, and steps 2 and 3 change nothing.
    let data_bytes = totals.data_bytes.unwrap_or(expected_bytes);

    // Step 2: correct a prediction that is too high. The requested slots cannot hold more than the whole server. The
    // guesses are cut first, and the measured sizes only if they alone exceed the limit. `other_bytes` is not
    // subtracted from the limit, because it is only a guess: the other slots may hold nothing but small keys.
    let limit_bytes = data_bytes.saturating_add(NOISE_BYTES);
    let kept_measured_bytes = measured_bytes.min(limit_bytes);
    let kept_guessed_bytes = guessed_bytes.min(limit_bytes - kept_measured_bytes);

    // Step 3: correct a prediction that is too low. Hash tables take as much of the gap as they plausibly can, and the
    // rest is unexplained.
    let all_keys = sum(&Tally::keys).saturating_add(totals.other_keys);
    let unmeasured_keys = all_keys - measured_keys;
    let missing_bytes = data_bytes.saturating_sub(NOISE_BYTES).saturating_sub(expected_bytes);
    let table_bytes = missing_bytes.min(bound_table_bytes(all_keys, totals));
    let mut unexplained = Unexplained { bytes: missing_bytes - table_bytes, shares: BTreeMap::new() };

    // Step 4: add up the parts of each slot. If no key was measured and `INFO` shows no data either, nothing tells the
    // size of a slot that has keys. Such a slot is left out, so that its size is unknown instead of 0.
    let mut slot_bytes = BTreeMap::new();
    let has_evidence = measured_keys > 0 || missing_bytes > 0;
    for (slot, tally) in tallies.iter().filter(|(_, tally)| has_evidence || tally.keys() == 0) {
        // The unexplained data is most likely in keys that were not measured, so each of those gets an equal share. If
        // all keys were measured, `MEMORY USAGE` has underestimated some of them, and the shares follow the sizes.
        let (weight, total_weight) = match unmeasured_keys {
            0 => (tally.measured_bytes, measured_bytes),
            keys => (tally.unmeasured_keys, keys),
        };
        let share = scale(unexplained.bytes, weight, total_weight);
        // An entry says that the slot could hold all of the unexplained data, even if its share rounds to 0.
        if weight > 0 && unexplained.bytes > 0 {
            unexplained.shares.insert(*slot, share);
        }
        let parts = [
            scale(tally.measured_bytes, kept_measured_bytes, measured_bytes),
            scale(guess(tally), kept_guessed_bytes, guessed_bytes),
            scale(table_bytes, tally.keys(), all_keys),
            share,
        ];
        slot_bytes.insert(*slot, parts.into_iter().fold(0, u64::saturating_add));
    }
    // The prediction was either too low, which leaves unexplained data, or too high, which exceeds the limit.
    let excess_bytes = expected_bytes.saturating_sub(limit_bytes);
    let difference_bytes = unexplained.bytes.max(excess_bytes);
    Sizes { slot_bytes, unexplained, is_consistent: difference_bytes <= data_bytes / TOLERANCE_DIVISOR }
}

/// Returns the data that can be in large keys which a sample has missed: all that the server has beyond what its keys
/// would take if they were like the ordinary keys of the sample. `largest` are the sample's largest keys, descending.
///
/// The result is a worst case for the memory check of a move. Every requested slot with keys could hold that data, so
/// each is listed in `shares`. The shares are 0, because the slot sizes are not meant to include this worst case.
pub(super) fn bound_hidden_data(tallies: &BTreeMap<u16, Tally>, totals: Totals, largest: &[LargeKey]) -> Unexplained {
    let mut shares = BTreeMap::new();
    let mut all_keys = totals.other_keys;
    let mut measured_keys = 0;
    let mut ordinary_bytes = 0_u64;
    for (slot, tally) in tallies.iter().filter(|(_, tally)| tally.keys() > 0) {
        shares.insert(*slot, 0);
        all_keys = all_keys.saturating_add(tally.keys());
        measured_keys += tally.measured_keys;
        ordinary_bytes = ordinary_bytes.saturating_add(tally.measured_bytes);
    }
    // Count each of the largest keys only with the size of the smallest among them. Suppose that the sample has hit one
    // key of 1 MB among 100 small ones. The mean would then explain a hundred more such keys as evenly spread data,
    // although they could all be in the slot that is about to move.
    let ordinary_key_bytes = largest.last().map_or(0, |key| key.bytes);
    for key in largest {
        ordinary_bytes = ordinary_bytes.saturating_sub(key.bytes - ordinary_key_bytes);
    }
    // Assume the smallest hash tables, which leaves the most data unexplained.
    let table_bytes = all_keys.saturating_add(totals.expiring_keys).saturating_mul(TABLE_BYTES_PER_ENTRY_MIN);
    let explained_bytes = scale(all_keys, ordinary_bytes, measured_keys).saturating_add(table_bytes);
    // If the server does not report its data, any amount can be hidden.
    let data_bytes = totals.data_bytes.unwrap_or(u64::MAX);
    // A sample that explains too much is as unreliable as one that explains too little.
    let bytes = data_bytes.abs_diff(explained_bytes).saturating_add(data_bytes / SAMPLING_ERROR_DIVISOR);
    Unexplained { bytes: bytes.min(data_bytes), shares }
}

/// Returns the most memory that the server's hash tables can take for `keys` keys.
fn bound_table_bytes(keys: u64, totals: Totals) -> u64 {
    let parts = [
        keys.saturating_mul(TABLE_BYTES_PER_KEY),
        totals.expiring_keys.saturating_mul(TABLE_BYTES_PER_EXPIRY),
        keys.min(totals.owned_slots) * TABLE_BYTES_PER_SLOT,
    ];
    parts.into_iter().fold(0, u64::saturating_add)
}

/// Returns `value * numerator / denominator` without overflow. A denominator of 0 counts as 1.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    u64::try_from(u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1))).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each slot is given as its measured keys, their bytes and its unmeasured keys.
    fn estimate_from(slots: &[(u64, u64, u64)], other_keys: u64, data_bytes: Option<u64>) -> Sizes {
        let tally = |&(measured_keys, measured_bytes, unmeasured_keys)| Tally {
            measured_keys,
            measured_bytes,
            unmeasured_keys,
        };
        let tallies = (1..=9).zip(slots.iter().map(tally)).collect();
        estimate(&tallies, Totals { data_bytes, other_keys, ..Totals::default() })
    }

    #[test]
    fn large_sampled_key_does_not_inflate_the_total() {
        let slots = [(10, 5_000_000, 30_000), (0, 0, 10_000), (0, 0, 0)];
        assert_eq!(estimate_from(&slots, 0, None).slot_bytes, [(1, 15_005_000_000), (2, 5_000_000_000), (3, 0)].into());
        let sizes = estimate_from(&slots, 0, Some(9_000_000 - NOISE_BYTES));
        assert_eq!(sizes.slot_bytes, [(1, 8_000_000), (2, 1_000_000), (3, 0)].into());
        assert!(!sizes.is_consistent);
    }

    #[test]
    fn missing_memory_is_attributed_to_unmeasured_keys() {
        // 100 keys of 100 bytes need 13,200 bytes with their tables.
        let sizes = estimate_from(&[(10, 1000, 0), (10, 1000, 20)], 60, Some(NOISE_BYTES + 13_200 + 40_000_000));
        assert_eq!(sizes.slot_bytes, [(1, 1320), (2, 10_003_960)].into());
        assert_eq!(sizes.unexplained, Unexplained { bytes: 40_000_000, shares: [(2, 10_000_000)].into() });
        assert!(!sizes.is_consistent);
    }

    #[test]
    fn large_keys_stay_hidden_data_if_the_sample_has_one_of_them() {
        // The server has 10,000 keys of 1,000 bytes, of which 100 have another megabyte.
        let totals = Totals { data_bytes: Some(110_080_000), other_keys: 9_000, ..Totals::default() };
        for extra_bytes in [0, 1_000_000] {
            let tally = Tally { measured_keys: 100, measured_bytes: 100_000 + extra_bytes, unmeasured_keys: 900 };
            let largest = [1000 + extra_bytes, 1000].map(|bytes| LargeKey { slot: 1, name: String::new(), bytes });
            let hidden = bound_hidden_data(&[(1, tally)].into(), totals, &largest);
            assert!((100_000_000..105_000_000).contains(&hidden.bytes), "{hidden:?}");
        }
    }

    #[test]
    fn nearly_empty_server_keeps_its_measured_sizes() {
        for data_bytes in [0, 900_000] {
            let sizes = estimate_from(&[(2, 200, 1)], 0, Some(data_bytes));
            assert_eq!(sizes.slot_bytes, [(1, 300)].into());
            assert!(sizes.is_consistent);
        }
    }
}
