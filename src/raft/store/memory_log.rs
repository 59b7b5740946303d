//! The copy of the Raft log that a member keeps in memory. It includes the writes that are still queued for the disk.
//!
//! Each entry records a running total of bytes, so that the size of any range is a subtraction. For example, entries of
//! 100, 50 and 70 bytes have the totals 100, 150 and 220, and the last two together take 220 - 100 bytes.

use std::collections::BTreeMap;

use openraft::entry::RaftEntry;

use crate::raft::types::{Entry, LogId, Vote};

#[derive(Default)]
pub(super) struct Log {
    /// Log entries by index.
    pub(super) entries: BTreeMap<u64, CountedEntry>,
    /// The total size of the entries that were purged since startup.
    purged_bytes: u64,
    pub(super) purged: Option<LogId>,
    pub(super) vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
}

pub(super) struct CountedEntry {
    pub(super) entry: Entry,
    /// The size of this entry and all earlier ones, including those purged since startup.
    total_bytes: u64,
}

impl Log {
    pub(super) fn new(purged: Option<LogId>, vote: Option<Vote>, committed: Option<LogId>) -> Self {
        Self { purged, vote, committed, ..Self::default() }
    }

    pub(super) fn push(&mut self, entry: Entry, size: usize) {
        let total_bytes = self.bytes_before(entry.index()) + size as u64;
        self.entries.insert(entry.index(), CountedEntry { entry, total_bytes });
    }

    /// Drops the entries up to and including `upto`.
    pub(super) fn purge(&mut self, upto: LogId) {
        self.purged_bytes = self.bytes_before(upto.index + 1);
        // `split_off` returns the entries from that index on, which are the ones to keep.
        self.entries = self.entries.split_off(&(upto.index + 1));
        self.purged = Some(upto);
    }

    /// Returns the first entries of `start..end` that fit into `max_bytes`. The entry at `start` is always included.
    pub(super) fn read_batch(&self, start: u64, end: u64, max_bytes: u64) -> Vec<Entry> {
        let limit = self.bytes_before(start) + max_bytes;
        let entries = self.entries.range(start..end);
        let batch = entries.take_while(|(index, counted)| **index == start || counted.total_bytes <= limit);
        batch.map(|(_, counted)| counted.entry.clone()).collect()
    }

    /// Counts backwards from index `upto` and returns how many entries fit into `bytes`, up to `limit` entries.
    pub(super) fn entries_within(&self, upto: u64, limit: u64, bytes: u64) -> u64 {
        // Search for the lowest index `low` at which the entries in `(low, upto]` fit.
        let mut low = upto.saturating_sub(limit);
        let mut high = upto;
        while low < high {
            let middle = low.midpoint(high);
            if self.bytes_between(middle, upto) <= bytes { high = middle } else { low = middle + 1 }
        }
        upto - low
    }

    /// Total size in bytes of the log entries with an index in `(after, upto]`.
    pub(super) fn bytes_between(&self, after: u64, upto: u64) -> u64 {
        self.bytes_before(upto + 1).saturating_sub(self.bytes_before(after + 1))
    }

    /// Total size in bytes of the entries before `index`, including those purged since startup.
    fn bytes_before(&self, index: u64) -> u64 {
        self.entries.range(..index).next_back().map_or(self.purged_bytes, |(_, counted)| counted.total_bytes)
    }
}
