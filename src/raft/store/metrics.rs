//! A histogram of how long the commits of a member's database take, including their fsync. The writer thread records
//! each commit, and `Raft::status` passes the histogram on to the metrics endpoint.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Inclusive upper bounds of the buckets, in microseconds. A final bucket is unbounded.
pub const BOUNDS_US: [u64; 13] =
    [250, 500, 1000, 2000, 4000, 8000, 16_000, 32_000, 64_000, 128_000, 256_000, 512_000, 1_024_000];

/// Commit latencies since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CommitLatency {
    /// Non-cumulative counts for each of [`BOUNDS_US`], followed by the overflow bucket.
    pub counts: [u64; BOUNDS_US.len() + 1],
    /// Total latency in microseconds.
    pub sum_us: u64,
}

#[derive(Debug, Default)]
pub(super) struct LatencyRecorder {
    counts: [AtomicU64; BOUNDS_US.len() + 1],
    sum_us: AtomicU64,
}

impl LatencyRecorder {
    pub fn record(&self, elapsed: Duration) {
        let us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
        self.counts[BOUNDS_US.partition_point(|bound| *bound < us)].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    pub fn read(&self) -> CommitLatency {
        let counts = std::array::from_fn(|bucket| self.counts[bucket].load(Ordering::Relaxed));
        CommitLatency { counts, sum_us: self.sum_us.load(Ordering::Relaxed) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_commit_is_counted_in_one_bucket() {
        let recorder = LatencyRecorder::default();
        for us in [0, 250, 251, 1_024_000, 1_024_001, 9_000_000] {
            recorder.record(Duration::from_micros(us));
        }
        let times = recorder.read();
        assert_eq!(times.counts, [2, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 2]);
        assert_eq!(times.sum_us, 250 + 251 + 1_024_000 + 1_024_001 + 9_000_000);
    }
}
