//! Turns the keys that `sample` has measured into slot sizes that add up to the data that their server reports.
//! Performs no I/O. See `docs/decisions/0011-memory.md`.
//!
//! A sample can miss a few very large keys, or contain one and overrate all others. The server's used memory reveals
//! both. An estimate above it is scaled down. A gap below it is attributed first to the overhead of hash tables. The
//! unexplained rest is spread over the slots, and also returned separately, because all of it could be in one slot.
//!
//! The file has two entry points. [`estimate`] returns the most likely size of each slot. [`bound_hidden_data`] is for
//! a quick sample of a few hundred keys, and returns how much data such a sample may have missed.
//!
//! The requested slots are those that the caller wants to move. `tallies` has one entry for each, by slot number.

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

    /// Gives each unmeasured key the mean size of the slot's measured keys, or of the whole sample if it has none.
    fn guess_unmeasured_bytes(&self, sample_bytes: u64, sample_keys: u64) -> u64 {
        match self.measured_keys {
            0 => scale(self.unmeasured_keys, sample_bytes, sample_keys),
            keys => scale(self.unmeasured_keys, self.measured_bytes, keys),
        }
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

/// Estimates the size of each requested slot: predicts the server's data from the sample, corrects the prediction to
/// what the server reports, and divides the result among the slots.
///
/// For example, a server has 100 keys, of which 20 were measured at 100 bytes each, so the prediction is 10 kB. The
/// server reports 40 MB beyond the noise. Hash tables explain only a few kB, so nearly all of that is unexplained. A
/// slot with 20 of the 80 unmeasured keys gets a quarter of it, 10 MB.
pub(super) fn estimate(tallies: &BTreeMap<u16, Tally>, totals: Totals) -> Sizes {
    let prediction = Prediction::new(tallies, totals);
    let data_bytes = totals.data_bytes.unwrap_or(prediction.total_bytes);
    let corrected = prediction.correct(data_bytes, totals);

    let mut slot_bytes = BTreeMap::new();
    let mut unexplained = Unexplained { bytes: corrected.unexplained, shares: BTreeMap::new() };
    let has_size_evidence = prediction.measured_keys > 0 || corrected.tables > 0 || corrected.unexplained > 0;
    for (slot, tally) in tallies {
        if tally.keys() > 0 && !has_size_evidence {
            // The slot's size is unknown, and not 0.
            continue;
        }
        let share = prediction.share_unexplained(tally, corrected.unexplained);
        if let Some(share) = share {
            unexplained.shares.insert(*slot, share);
        }
        let guessed_bytes = tally.guess_unmeasured_bytes(prediction.measured_bytes, prediction.measured_keys);
        let slot_parts = [
            scale(tally.measured_bytes, corrected.measured, prediction.measured_bytes),
            scale(guessed_bytes, corrected.guessed, prediction.guessed_bytes),
            scale(corrected.tables, tally.keys(), prediction.server_keys),
            share.unwrap_or(0),
        ];
        slot_bytes.insert(*slot, sum(slot_parts));
    }
    let error_bytes = corrected.unexplained.max(corrected.overestimated);
    Sizes { slot_bytes, unexplained, is_consistent: error_bytes <= data_bytes / TOLERANCE_DIVISOR }
}

/// What the sample alone says about the server's data.
struct Prediction {
    /// All keys of the server, also those outside the requested slots.
    server_keys: u64,
    measured_keys: u64,
    measured_bytes: u64,
    /// The guess for the unmeasured keys of the requested slots.
    guessed_bytes: u64,
    /// The measured and guessed bytes, and a guess for the keys outside the requested slots.
    total_bytes: u64,
}

/// The parts of a [`Prediction`] that has been corrected to the data that the server reports.
struct CorrectedBytes {
    measured: u64,
    guessed: u64,
    tables: u64,
    unexplained: u64,
    /// By how much the prediction was too high. It is not given to any slot.
    overestimated: u64,
}

impl Prediction {
    fn new(tallies: &BTreeMap<u16, Tally>, totals: Totals) -> Self {
        let server_keys = sum(tallies.values().map(Tally::keys)).saturating_add(totals.other_keys);
        let measured_keys = sum(tallies.values().map(|tally| tally.measured_keys));
        let measured_bytes = sum(tallies.values().map(|tally| tally.measured_bytes));
        let guessed_bytes =
            sum(tallies.values().map(|tally| tally.guess_unmeasured_bytes(measured_bytes, measured_keys)));
        let other_bytes = scale(totals.other_keys, measured_bytes, measured_keys);
        let total_bytes = sum([measured_bytes, guessed_bytes, other_bytes]);
        Self { server_keys, measured_keys, measured_bytes, guessed_bytes, total_bytes }
    }

    fn correct(&self, data_bytes: u64, totals: Totals) -> CorrectedBytes {
        // Too high: the requested slots cannot hold more than the whole server. The guesses are cut first. Nothing is
        // reserved for the other slots, because they may hold nothing but small keys.
        let limit_bytes = data_bytes.saturating_add(NOISE_BYTES);
        let measured = self.measured_bytes.min(limit_bytes);
        let guessed = self.guessed_bytes.min(limit_bytes - measured);
        let overestimated = self.total_bytes.saturating_sub(limit_bytes);

        // Too low: hash tables take as much of the gap as they plausibly can, and the rest is unexplained.
        let gap_bytes = data_bytes.saturating_sub(NOISE_BYTES).saturating_sub(self.total_bytes);
        let tables = gap_bytes.min(bound_table_bytes(self.server_keys, totals));
        let unexplained = gap_bytes - tables;
        CorrectedBytes { measured, guessed, tables, unexplained, overestimated }
    }

    /// Returns a slot's share of the unexplained data, or `None` if the slot cannot hold any. A slot whose share rounds
    /// to 0 could still hold all of it.
    fn share_unexplained(&self, tally: &Tally, unexplained_bytes: u64) -> Option<u64> {
        let unmeasured_keys = self.server_keys - self.measured_keys;
        let (weight, total_weight) = if unmeasured_keys > 0 {
            // The data is most likely in keys that were not measured.
            (tally.unmeasured_keys, unmeasured_keys)
        } else {
            // `MEMORY USAGE` has underestimated some keys.
            (tally.measured_bytes, self.measured_bytes)
        };
        (weight > 0 && unexplained_bytes > 0).then(|| scale(unexplained_bytes, weight, total_weight))
    }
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
    sum(parts)
}

fn sum(values: impl IntoIterator<Item = u64>) -> u64 {
    values.into_iter().fold(0, u64::saturating_add)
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
