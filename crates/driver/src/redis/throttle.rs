//! Throttles key migration. Batch sizes adapt to how long `MIGRATE` blocks the source, and a rate limiter enforces the
//! plan's bytes per second.
//!
//! `MIGRATE` blocks its source, and all clients wait meanwhile. The key migration therefore asks a [`BatchSizer`] how
//! much it may send next, and tells it how long each batch took. The plan's pace scales the limits.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::Pace;
use tokio::time::Instant;

use super::conn::pool::ConnectionPool;
use super::wait::delay_until;
use crate::Job;

/// Batch sizes are measured by their *key weight*, an estimate of migration cost. A key weighs 1, plus 1 for each
/// multiple of this many bytes.
const BYTES_PER_WEIGHT: u64 = 2048;
/// The assumed time per unit of weight before any measurement.
const INITIAL_WEIGHT_COST: Duration = Duration::from_micros(100);
/// The number of recent batches from which the costs are derived.
const SAMPLES_MAX: usize = 32;
/// A batch weighs at most this many times as much as the heaviest one that was measured.
const GROWTH_MAX: u64 = 4;

/// The limits of a job's batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchLimits {
    pub(super) pace: Pace,
    /// How long a batch may block a server at that pace.
    pub(super) block_time: Duration,
    /// The setting `big_key_bytes`.
    pub(super) big_key_bytes: u64,
}

impl BatchLimits {
    pub(crate) fn of(pool: &ConnectionPool, job: &Job) -> Self {
        Self::at_pace(pool, job.limits.pace)
    }

    pub(super) fn at_pace(pool: &ConnectionPool, pace: Pace) -> Self {
        let settings = pool.settings();
        let block_time = settings.max_block_time * pace.block_percent() / 100;
        Self { pace, block_time, big_key_bytes: settings.big_key_bytes }
    }

    /// Converts a number of keys at the normal pace to this pace. The fast pace allows ten times as many.
    pub(super) fn widen(self, keys: usize) -> usize {
        keys * usize::try_from(self.pace.width()).unwrap_or(1)
    }
}

/// Returns how many commands fit in `max_block_time` if each takes `cost`. The result is at least 1.
pub(super) fn pipeline_size(max_block_time: Duration, cost: Duration) -> usize {
    usize::try_from(max_block_time.as_nanos() / cost.as_nanos()).unwrap_or(usize::MAX).max(1)
}

/// Returns the relative cost of migrating a key of this size.
pub(crate) const fn weight(bytes: u64) -> u64 {
    1 + bytes / BYTES_PER_WEIGHT
}

/// The measurement of one `MIGRATE`, or the mean of a pipeline of them.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSample {
    pub(crate) keys: u64,
    pub(crate) weight: u64,
    /// The time until the reply, less the controller's round trip.
    pub(super) blocked: Duration,
}

/// Sizes the batches from one source to one target.
///
/// A `MIGRATE` has a fixed cost, for the round trip to the target and any disk syncs, and a cost per unit of weight.
/// **A batch may block the source for `max_block_time`, or for twice as long as a single key does if that is longer.**
/// Smaller batches would spend most of the blocked time on the fixed cost.
///
/// Noise only adds to a measured time, so the sizer trusts the best measurements instead of an average. It takes the
/// fastest recent batch as the cost of any command, and compares it with heavier batches to find the cost of more
/// weight.
#[derive(Clone, Debug)]
pub(crate) struct BatchSizer {
    max_block_time: Duration,
    samples: VecDeque<BatchSample>,
}

impl BatchSizer {
    pub(crate) const fn new(max_block_time: Duration) -> Self {
        Self { max_block_time, samples: VecDeque::new() }
    }

    /// Returns a sizer with the same measurements and another limit.
    pub(super) fn with_limit(&self, max_block_time: Duration) -> Self {
        Self { max_block_time, samples: self.samples.clone() }
    }

    pub(super) fn record(&mut self, sample: BatchSample) {
        self.samples.push_front(sample);
        self.samples.truncate(SAMPLES_MAX);
    }

    /// Returns the most weight for a pipeline of this many `MIGRATE` commands. The result can be less than the weight
    /// of any key; one key is sent regardless.
    ///
    /// For example, the limit is 500 µs. The fastest batch had weight 1 and took 205 µs, and one of weight 41 took
    /// 405 µs, so more weight costs 5 µs per unit. One command leaves 295 µs over, and gets 1 + 59 = 60. Two commands
    /// leave 90 µs, and get 2 + 18 = 20 together. Three commands exceed the limit, and get 0.
    pub(super) fn weight_max(&self, commands: u32) -> u64 {
        // Nothing has been measured yet, so use the assumed cost.
        let Some(fastest) = self.samples.iter().min_by_key(|sample| sample.blocked) else {
            return pipeline_size(self.max_block_time, INITIAL_WEIGHT_COST * commands) as u64;
        };
        let Some(limit) = self.find_time_limit(fastest) else {
            // A weight of 0 makes the next batch a single key, which measures the fixed cost.
            return 0;
        };
        // Each command costs at least as much as the fastest batch, and carries that batch's weight for it.
        let Some(spare_time) = limit.checked_sub(fastest.blocked * commands) else { return 0 };
        let heaviest = self.samples.iter().map(|sample| sample.weight).fold(1, u64::max);
        let added_weight = self.fill_spare_time(spare_time, fastest, heaviest);
        let commands = u64::from(commands);
        (commands * fastest.weight).saturating_add(added_weight).min(commands * GROWTH_MAX * heaviest)
    }

    /// Returns how long a batch may block the source, or `None` if a single key must be measured first.
    fn find_time_limit(&self, fastest: &BatchSample) -> Option<Duration> {
        let has_measured_single_key = self.samples.iter().any(|sample| sample.keys == 1);
        if has_measured_single_key {
            // The fastest batch shows the fixed cost.
            return Some(self.max_block_time.max(2 * fastest.blocked));
        }
        let may_fixed_cost_raise_limit = fastest.blocked > self.max_block_time / 2;
        if may_fixed_cost_raise_limit { None } else { Some(self.max_block_time) }
    }

    /// Returns how much more weight fits into `spare_time`. `heaviest` is the greatest weight that was measured.
    fn fill_spare_time(&self, spare_time: Duration, fastest: &BatchSample, heaviest: u64) -> u64 {
        // A batch is clearly heavier if it has at least half the weight of the heaviest, and 1.5 times that of the
        // fastest. Between batches of similar weight, the difference in time would be mostly noise.
        let heavy = self.samples.iter().filter(|sample| 2 * sample.weight >= heaviest.max(3 * fastest.weight));
        let extrapolate = |sample: &BatchSample| {
            scale(sample.weight - fastest.weight, spare_time, sample.blocked.saturating_sub(fastest.blocked))
        };
        // Fill the spare time at the best rate of the clearly heavier batches. If there is none, use the rate of the
        // fastest batch, which is cautious because it includes the fixed cost.
        heavy.map(extrapolate).max().unwrap_or_else(|| scale(fastest.weight, spare_time, fastest.blocked))
    }
}

/// Returns the weight that takes `available` if `weight` takes `cost`.
fn scale(weight: u64, available: Duration, cost: Duration) -> u64 {
    u64::try_from(u128::from(weight) * available.as_nanos().max(1) / cost.as_nanos().max(1)).unwrap_or(u64::MAX)
}

/// Limits the bytes per second of all jobs of a plan.
#[derive(Debug)]
pub struct ByteRateLimiter {
    /// The time at which all bytes that are reserved so far will have been sent at the permitted rate.
    free_at: Mutex<Instant>,
}

impl Default for ByteRateLimiter {
    fn default() -> Self {
        Self::new()
    }
}

impl ByteRateLimiter {
    pub(crate) fn new() -> Self {
        Self { free_at: Mutex::new(Instant::now()) }
    }

    /// Waits until `bytes` may be sent.
    pub(crate) async fn take(&self, bytes: u64, per_second: Option<u64>) {
        if let Some(start) = self.reserve(bytes, per_second) {
            delay_until(start).await;
        }
    }

    /// Reserves bandwidth for `bytes`, in call order. Returns the time at which they may be sent, or `None` if there is
    /// no limit. `bytes` may exceed `per_second`: a large reservation delays only the reservations after it.
    pub(super) fn reserve(&self, bytes: u64, per_second: Option<u64>) -> Option<Instant> {
        let per_second = per_second.filter(|limit| *limit > 0)?;
        let mut free_at = self.free_at.lock();
        let start = (*free_at).max(Instant::now());
        *free_at = start + time_to_send(bytes, per_second);
        Some(start)
    }

    /// Returns the bandwidth that was reserved for `bytes` which will not be sent.
    pub(super) fn refund(&self, bytes: u64, per_second: Option<u64>) {
        let Some(per_second @ 1..) = per_second else { return };
        *self.free_at.lock() -= time_to_send(bytes, per_second);
    }
}

fn time_to_send(bytes: u64, per_second: u64) -> Duration {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(per_second);
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends 200 batches of up to 100 keys, and returns the median number of keys in the second half.
    fn converge(sizer: &mut BatchSizer, key_weight: u64, mut blocked_us: impl FnMut(u64) -> u64) -> u64 {
        let mut counts = Vec::new();
        for _ in 0..200 {
            let keys = (sizer.weight_max(1) / key_weight).clamp(1, 100);
            let blocked = Duration::from_micros(blocked_us(keys));
            sizer.record(BatchSample { keys, weight: keys * key_weight, blocked });
            counts.push(keys);
        }
        counts[100..].sort_unstable();
        counts[150]
    }

    #[test]
    fn batch_takes_the_block_time_or_twice_the_time_of_one_key() {
        // One sizer serves all rows, so it must also follow a change.
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        for (fixed_us, key_us, key_weight, expected) in [
            (200, 5, 1, 60),
            (0, 20, 1, 25),
            (1000, 20, 1, 52),
            (12_000, 20, 1, 100),
            (100, 50, 1, 8),
            (5000, 500, 30, 12),
            (0, 3000, 50, 2),
            (0, 0, 1, 100),
        ] {
            let keys = converge(&mut sizer, key_weight, |keys| fixed_us + key_us * keys);
            assert_eq!(keys, expected, "{fixed_us} us and {key_us} us per key");
        }
    }

    #[test]
    fn jitter_does_not_shrink_batches() {
        for jitter_us in [500, 5000, 20_000] {
            let mut delays = (0..).map(|batch: u64| batch * 37 % 100 * jitter_us / 100);
            let mut sizer = BatchSizer::new(Duration::from_millis(2));
            let keys = converge(&mut sizer, 1, |keys| 400 + 20 * keys + delays.next().unwrap());
            assert!(keys >= 60, "{keys} instead of 80 keys with {jitter_us} us of jitter");
        }
    }

    #[test]
    fn each_command_of_a_pipeline_pays_the_fixed_cost() {
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        converge(&mut sizer, 1, |keys| 200 + 5 * keys);
        assert_eq!([1, 2, 3].map(|commands| sizer.weight_max(commands)), [60, 20, 0]);
    }

    #[test]
    fn pipeline_size_follows_command_cost() {
        let (busy, cost) = (Duration::from_micros(300), Duration::from_micros(60));
        assert_eq!((pipeline_size(busy, cost), pipeline_size(cost, busy), pipeline_size(cost, cost)), (5, 1, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn limiter_enforces_byte_rate() {
        let limiter = ByteRateLimiter::new();
        let start = Instant::now();
        for _ in 0..11 {
            limiter.take(100, Some(1000)).await;
        }
        assert_eq!(start.elapsed().as_millis(), 1000, "the first is immediate, then one per 100 ms");
        limiter.take(1 << 40, None).await;
        assert_eq!(start.elapsed().as_millis(), 1000);
    }
}
