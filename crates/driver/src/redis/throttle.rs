//! Throttles key migration. Batch sizes adapt to how long `MIGRATE` blocks the source, and a rate limiter enforces the
//! plan's bytes per second.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use redis::{Cmd, Value};
use tokio::time::Instant;

use super::conn::reply::{command, field, text};
use super::wait::delay_until;

/// Batch sizes are measured in *weight*, an estimate of migration cost. A key weighs 1, plus 1 for each multiple of
/// this many bytes.
const BYTES_PER_WEIGHT: u64 = 2048;
/// A batch of at most this weight is so small that its duration measures the fixed overhead of any batch.
const SMALL_WEIGHT: u64 = 2;
/// The longest fixed overhead per batch that is attributed to disk syncs. A longer overhead does not raise the time
/// limit of a batch above `max_block_time`.
const FLOOR_MAX: Duration = Duration::from_millis(50);
const WEIGHT_MAX: u64 = 1000;
/// The maximum weight of a pipeline that has keys from several slots. A larger pipeline would save round trips but
/// block the source for too long.
const GROUP_WEIGHT_MAX: u64 = 12;
/// The assumed time per key before any measurement.
const INITIAL_KEY_COST: Duration = Duration::from_micros(100);
/// The approximate minimum time of a batch.
const BATCH_OVERHEAD: Duration = Duration::from_micros(50);
/// The longest measurement window between two batch size adjustments, as a multiple of `max_block_time`.
const WINDOW_MAX: u32 = 64;
/// For this many initial batches, the batch size is adjusted after every batch instead of once per measurement window.
const WARMUP_BATCHES: u32 = 16;

/// Returns how many commands fit in `max_block_time` if each takes `cost`. The result is at least 1.
pub(crate) fn pipeline_size(max_block_time: Duration, cost: Duration) -> usize {
    usize::try_from(max_block_time.as_nanos() / cost.as_nanos()).unwrap_or(usize::MAX).max(1)
}

/// Returns the relative cost of migrating a key of this size.
pub(crate) const fn weight(bytes: u64) -> u64 {
    1 + bytes / BYTES_PER_WEIGHT
}

/// Adapts the batch size so that one batch blocks the source for about `max_block_time`.
///
/// With `appendfsync always`, every batch waits for disk syncs on the source and the target, which alone can take
/// longer than `max_block_time`. Smaller batches would then only block clients more often, so the time limit of a batch
/// is raised above the duration of the syncs.
#[derive(Clone, Debug)]
pub(crate) struct BatchSizer {
    max_block_time: Duration,
    /// The current maximum weight of a batch.
    weight: u64,
    /// The fixed overhead of a batch, measured as the duration of the smallest batches.
    floor: Option<Duration>,
    /// Estimates how long batches block the source. `None` before the first batch.
    estimator: Option<BlockTimeEstimator>,
    adjustments: u32,
}

impl BatchSizer {
    /// Starts with a conservative batch size.
    pub(crate) fn new(max_block_time: Duration) -> Self {
        Self {
            max_block_time,
            weight: pipeline_size(max_block_time, INITIAL_KEY_COST) as u64,
            floor: None,
            estimator: None,
            adjustments: 0,
        }
    }

    pub(crate) const fn weight_max(&self) -> u64 {
        self.weight
    }

    /// Returns the maximum weight of a pipeline that spans several slots.
    pub(crate) fn group_weight_max(&self) -> u64 {
        if self.limit() > self.max_block_time { self.weight } else { self.weight.min(GROUP_WEIGHT_MAX) }
    }

    /// Returns the time limit of a batch, allowing for disk syncs.
    fn limit(&self) -> Duration {
        let disk_wait = self.floor.filter(|floor| *floor > self.max_block_time && *floor <= FLOOR_MAX);
        disk_wait.map_or(self.max_block_time, |floor| floor + floor.min(20 * self.max_block_time))
    }

    pub(crate) const fn is_new(&self) -> bool {
        self.estimator.is_none()
    }

    /// Sets the server's `MIGRATE` statistics from before the first batch. Pass `None` if they are unavailable or
    /// understate how long the server blocks.
    pub(crate) fn begin(&mut self, stats: Option<MigrateStats>) {
        self.estimator = Some(BlockTimeEstimator::new(stats));
    }

    /// Returns whether the next call to [`Self::record`] needs the server's statistics.
    pub(crate) fn needs_stats(&self) -> bool {
        self.estimator.as_ref().is_some_and(|estimator| estimator.has_stats() && estimator.is_due(self.window()))
    }

    /// Records a finished batch. If it completes a measurement window, adjusts the maximum weight of later batches.
    pub(crate) fn record(&mut self, sent: BatchSample, reported: Option<MigrateStats>) {
        let after = self.window();
        if let Some((weight, elapsed)) = self.estimator.get_or_insert_default().record(sent, after, reported) {
            self.adjust(weight, elapsed);
        }
    }

    fn window(&self) -> Duration {
        if self.adjustments < WARMUP_BATCHES {
            Duration::ZERO
        } else {
            self.adjustments.min(WINDOW_MAX) * self.max_block_time
        }
    }

    fn adjust(&mut self, weight: u64, elapsed: Duration) {
        self.floor = match self.floor {
            Some(floor) if weight <= SMALL_WEIGHT => Some((3 * floor + elapsed) / 4),
            Some(floor) => Some(floor.min(elapsed)),
            None => Some(elapsed).filter(|_| weight <= SMALL_WEIGHT),
        };
        let limit = self.limit();
        let is_disk_bound = limit > self.max_block_time;
        if elapsed > limit * 5 / 4 {
            // Reduce the batch size sharply, because every slow batch delays clients.
            let percent = (limit.as_nanos() * 100 / elapsed.as_nanos()).clamp(25, 75);
            self.weight =
                weight.min(self.weight) * u64::try_from(percent).expect("`percent` is clamped to at most 75") / 100;
        } else {
            let overhead = BATCH_OVERHEAD.min(elapsed / 2).min(limit / 2);
            let limit = limit.saturating_sub(overhead);
            let elapsed = elapsed.saturating_sub(overhead);
            let fits = u128::from(weight) * limit.as_nanos() / elapsed.as_nanos().max(1);
            let fits = u64::try_from(fits).unwrap_or(u64::MAX).min(2 * weight.min(self.weight));
            // A batch below the maximum weight is no reason to lower the maximum. After a full batch, raise the maximum
            // by at least one key, or by a quarter if disk syncs dominate the time.
            let increased = match (weight >= self.weight, is_disk_bound) {
                (false, _) => self.weight,
                (true, false) => self.weight + 1,
                (true, true) => self.weight * 5 / 4 + 1,
            };
            self.weight = if elapsed > limit { fits } else { fits.max(increased) };
        }
        self.weight = self.weight.clamp(1, WEIGHT_MAX);
        self.adjustments = self.adjustments.saturating_add(1);
    }
}

/// Limits the bytes per second of all jobs of a plan.
#[derive(Debug)]
pub(crate) struct ByteRateLimiter {
    free_at: Mutex<Instant>,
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
    pub(crate) fn reserve(&self, bytes: u64, per_second: Option<u64>) -> Option<Instant> {
        let per_second = per_second.filter(|limit| *limit > 0)?;
        let duration = Duration::from_nanos(
            u64::try_from(u128::from(bytes) * 1_000_000_000 / u128::from(per_second)).unwrap_or(u64::MAX),
        );
        let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
        let start = (*free_at).max(Instant::now());
        *free_at = start + duration;
        Some(start)
    }
}

/// A server's cumulative `MIGRATE` statistics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct MigrateStats {
    pub(crate) calls: u64,
    pub(crate) busy: Duration,
}

impl MigrateStats {
    /// Returns the command that reads the statistics. It costs about as much as migrating a few keys.
    pub(crate) fn query() -> Cmd {
        command(&["INFO", "commandstats"])
    }

    /// Returns `None` if the server reports no command statistics, and zeros if it has never run `MIGRATE`.
    pub(crate) fn parse(reply: &Value) -> Option<Self> {
        let stats = text(reply)?;
        let Some(line) = field(stats, "cmdstat_migrate") else {
            return stats.contains("cmdstat_").then(Self::default);
        };
        let stat = |name: &str| {
            let mut pairs = line.split(',').filter_map(|stat| stat.split_once('='));
            pairs.find(|(key, _)| *key == name)?.1.parse().ok()
        };
        Some(Self { calls: stat("calls")?, busy: Duration::from_micros(stat("usec")?) })
    }
}

/// The measurement of one pipeline of `MIGRATE` commands.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BatchSample {
    pub(crate) commands: u32,
    /// The total weight of the keys that moved.
    pub(crate) weight: u64,
    /// The time observed by the controller, including `rtt`.
    pub(crate) elapsed: Duration,
    pub(crate) rtt: Duration,
}

/// Estimates how long `MIGRATE` blocks the source, over a window of batches.
///
/// It prefers the server's statistics, because the controller's timings include network and scheduling delays.
#[derive(Clone, Debug, Default)]
pub(crate) struct BlockTimeEstimator {
    /// The statistics at the start of the window, if they are available and complete.
    last: Option<MigrateStats>,
    commands: u32,
    /// The number of `MIGRATE` commands in this window, counting only batches that moved keys.
    effective_commands: u32,
    batches: u32,
    weight: u64,
    elapsed: Duration,
    /// The elapsed time of batches that moved keys, excluding round trips.
    observed: Duration,
    /// The weight and duration of this window's fastest batch, measured as time per unit of weight.
    best: Option<(u64, Duration)>,
}

impl BlockTimeEstimator {
    pub(crate) fn new(stats: Option<MigrateStats>) -> Self {
        Self { last: stats, ..Self::default() }
    }

    /// Returns whether the measurement window has lasted at least `after`, so that the next batch completes it.
    pub(crate) fn is_due(&self, after: Duration) -> bool {
        self.elapsed >= after
    }

    pub(crate) const fn has_stats(&self) -> bool {
        self.last.is_some()
    }

    fn add(&mut self, batch: (u64, Duration)) {
        if self.best.is_none_or(|best| is_faster(batch, best)) {
            self.best = Some(batch);
        }
    }

    /// Records a batch. If it completes a measurement window of length `after`, returns a batch weight and the
    /// estimated time for which a batch of that weight blocks the source.
    ///
    /// CPU contention delays most batches regardless of their size. The estimate is therefore the time of the fastest
    /// batch or the mean time that the server reports, whichever is lower. It is never below half of the mean, because
    /// slow batches delay clients whatever the cause.
    pub(crate) fn record(
        &mut self,
        sent: BatchSample,
        after: Duration,
        stats: Option<MigrateStats>,
    ) -> Option<(u64, Duration)> {
        let is_last = self.is_due(after);
        self.commands += sent.commands;
        self.elapsed += sent.elapsed;
        // A batch that moved no keys is not representative.
        if sent.weight > 0 {
            let observed = sent.elapsed.saturating_sub(sent.rtt);
            self.effective_commands += sent.commands;
            self.batches += 1;
            self.weight += sent.weight;
            self.observed += observed;
            self.add((sent.weight, observed));
        }
        if !is_last || self.batches == 0 {
            return None;
        }
        let weight = self.weight / u64::from(self.batches);
        let server_time = self.last.zip(stats).and_then(|(before, now)| self.server_time(before, now));
        if let Some(busy) = server_time {
            self.add((weight, busy));
        }
        let half = (weight, server_time.unwrap_or(self.observed / self.batches) / 2);
        let best = std::mem::replace(self, Self::new(stats)).best?;
        Some(if is_faster(best, half) { half } else { best })
    }

    /// Returns the mean time per batch from the server's statistics. Returns `None` if they were reset or include other
    /// clients' `MIGRATE` calls.
    fn server_time(&self, before: MigrateStats, now: MigrateStats) -> Option<Duration> {
        now.calls.checked_sub(before.calls).filter(|calls| *calls == u64::from(self.commands))?;
        Some(now.busy.checked_sub(before.busy)? * self.effective_commands / self.commands.max(1) / self.batches)
    }
}

/// Returns whether the first batch took less time per weight than the second.
fn is_faster((weight, elapsed): (u64, Duration), (other, other_elapsed): (u64, Duration)) -> bool {
    elapsed.as_nanos() * u128::from(other) < other_elapsed.as_nanos() * u128::from(weight)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the final batch size for a server with the given costs per batch and per key.
    fn converge(sizer: &mut BatchSizer, batch_us: u64, key_us: u64) -> u64 {
        for _ in 0..100 {
            let weight = sizer.weight_max();
            sizer.adjust(weight, Duration::from_micros(batch_us + key_us * weight));
        }
        sizer.weight_max()
    }

    #[test]
    fn batch_size_converges_to_block_time_limit() {
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        assert_eq!(sizer.weight_max(), 5);
        // At 200 µs per batch plus 5 µs per key, 60 keys fit in the limit of 500 µs.
        assert!((42..=76).contains(&converge(&mut sizer, 200, 5)), "{}", sizer.weight_max());
        assert!((15..=31).contains(&converge(&mut sizer, 0, 20)), "{}", sizer.weight_max());
        // Send whole slots of 12 keys, at 190 µs per slot. The batch size must grow to two slots, which fit in 500 µs.
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        for _ in 0..20 {
            let slots = (sizer.weight_max() / 12).max(1);
            sizer.adjust(12 * slots, Duration::from_micros(190 * slots));
        }
        assert!((24..=35).contains(&sizer.weight_max()), "{}", sizer.weight_max());
        // One slow batch shrinks the size to a quarter. Repeated ones shrink it to a single key.
        let before = sizer.weight_max();
        sizer.adjust(before, Duration::from_millis(100));
        assert_eq!(sizer.weight_max(), before / 4);
        assert_eq!(converge(&mut sizer, 0, 60_000_000), 1, "lower bound");
        assert_eq!(converge(&mut sizer, 0, 0), 1000, "upper bound");
        assert_eq!(BatchSizer::new(Duration::from_micros(50)).weight_max(), 1, "lower bound");
        // The first batch includes connecting to the target. Later ones take 300 µs plus 5 µs per key.
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        sizer.adjust(5, Duration::from_millis(3));
        assert_eq!(sizer.weight_max(), 1);
        assert!((32..=41).contains(&converge(&mut sizer, 300, 5)), "{}", sizer.weight_max());
    }

    /// Returns the final batch size for a server that takes 45 µs per batch and 8 µs per key. `server_delay` affects
    /// three of four batches, and `controller_delay` all of them.
    fn converge_with_delays(
        rtt: Duration,
        (server_delay, controller_delay): (Duration, Duration),
        has_stats: bool,
    ) -> u64 {
        let mut sizer = BatchSizer::new(Duration::from_micros(500));
        let mut stats = MigrateStats { calls: 7, busy: Duration::from_secs(3) };
        sizer.begin(Some(stats).filter(|_| has_stats));
        for batch in 0..400 {
            let weight = sizer.weight_max();
            let delay = if batch % 4 == 0 { Duration::ZERO } else { server_delay };
            let busy = Duration::from_micros(45 + 8 * weight) + delay;
            stats = MigrateStats { calls: stats.calls + 1, busy: stats.busy + busy };
            let reported = sizer.needs_stats().then_some(stats);
            assert!(has_stats || reported.is_none());
            sizer.record(BatchSample { commands: 1, weight, elapsed: rtt + controller_delay + busy, rtt }, reported);
        }
        sizer.weight_max()
    }

    #[test]
    fn controller_delays_do_not_shrink_batches() {
        let (us, ms) = (Duration::from_micros, Duration::from_millis);
        for (rtt, delay, has_stats) in [
            (us(50), (us(0), us(0)), true),
            (us(50), (us(0), us(600)), true),
            (us(50), (us(500), us(0)), true),
            (ms(50), (us(0), us(600)), true),
            (ms(300), (us(0), ms(5)), true),
            (us(50), (us(0), us(0)), false),
            (us(50), (us(500), us(0)), false),
            (ms(50), (us(0), us(0)), false),
        ] {
            let weight = converge_with_delays(rtt, delay, has_stats);
            assert!((50..=60).contains(&weight), "{weight} at {rtt:?} and {delay:?}, {has_stats}");
        }
    }

    /// With 12 ms of disk syncs per batch, single-key batches would move only 80 keys per second.
    #[test]
    fn slow_disks_do_not_force_single_key_batches() {
        for disks in [2, 12, 30, 45] {
            let mut sizer = BatchSizer::new(Duration::from_micros(500));
            let weight = converge(&mut sizer, disks * 1000, 20);
            assert!(weight >= 80, "{weight} with {disks} ms");
        }
    }

    #[test]
    fn fixed_overhead_does_not_shrink_batches() {
        let ms = Duration::from_millis;
        let mut sizer = BatchSizer::new(ms(1));
        // Each batch takes two disk syncs of 3 ms each, plus 20 µs per key.
        let duration = |weight: u64| ms(6) + Duration::from_micros(20 * weight);
        let mut longest = Duration::ZERO;
        for _ in 0..100 {
            let weight = sizer.weight_max();
            longest = longest.max(duration(weight));
            sizer.adjust(weight, duration(weight));
        }
        assert!(sizer.weight_max() >= 200, "{}", sizer.weight_max());
        assert!(longest <= ms(14), "{longest:?}: about twice what the smallest takes");
        // Disk syncs become very slow, and then fast.
        for _ in 0..100 {
            sizer.adjust(sizer.weight_max(), ms(200));
        }
        assert_eq!(sizer.weight_max(), 1, "200 ms is not attributed to disk syncs");
        for _ in 0..200 {
            let weight = sizer.weight_max();
            sizer.adjust(weight, Duration::from_micros(100 + 50 * weight));
        }
        assert!((10..=25).contains(&sizer.weight_max()), "{}", sizer.weight_max());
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

    const US: Duration = Duration::from_micros(1);

    fn stats(calls: u64, usec: u32) -> Option<MigrateStats> {
        let text = format!(
            "# Commandstats\r\ncmdstat_info:calls=7,usec=9,usec_per_call=1.00\r\n\
             cmdstat_migrate:calls={calls},usec={usec},usec_per_call=1.00,rejected_calls=0,failed_calls=0\r\n"
        );
        MigrateStats::parse(&Value::BulkString(text.into_bytes()))
    }

    fn sent(weight: u64, elapsed: u32) -> BatchSample {
        BatchSample { commands: 2, weight, elapsed: (elapsed + 200) * US, rtt: 200 * US }
    }

    #[test]
    fn server_time_is_used_when_below_observed_time() {
        let mut estimator = BlockTimeEstimator::new(stats(98, 4700));
        let after = 2000 * US;
        assert_eq!(estimator.record(sent(10, 1000), after, None), None);
        assert_eq!(estimator.record(sent(30, 1000), after, None), None);
        assert!(estimator.is_due(after));
        assert_eq!(estimator.record(sent(20, 1000), after, stats(104, 5300)), Some((20, 200 * US)), "mean of three");
        // One unusually fast batch cannot lower the estimate below half of the mean time that the server reports.
        assert_eq!(estimator.record(sent(20, 2000), after, None), None);
        assert_eq!(estimator.record(sent(20, 150), US, stats(108, 9000)), Some((20, 925 * US)));
        // Another client runs `MIGRATE`, then the statistics are reset, then they are usable again.
        assert_eq!(estimator.record(sent(20, 1000), Duration::ZERO, stats(111, 9300)), Some((20, 1000 * US)));
        assert_eq!(estimator.record(sent(20, 1000), Duration::ZERO, stats(2, 100)), Some((20, 1000 * US)));
        assert_eq!(estimator.record(sent(20, 1000), Duration::ZERO, stats(4, 400)), Some((20, 300 * US)));
        // A batch whose keys were already deleted is ignored.
        assert_eq!(estimator.record(sent(0, 10), Duration::ZERO, stats(6, 410)), None);
        assert_eq!(estimator.record(sent(20, 1000), Duration::ZERO, stats(8, 1000)), Some((20, 300 * US)));
    }

    #[test]
    fn missing_statistics_are_not_queried_again() {
        let unused = Value::BulkString(b"cmdstat_info:calls=7,usec=9\r\n".to_vec());
        assert_eq!(MigrateStats::parse(&unused), Some(MigrateStats::default()));
        let invalid = ["", "# Commandstats\r\n", "cmdstat_migrate:calls=1", "cmdstat_migrate:calls=x,usec=1"];
        for text in invalid.map(|text| Value::BulkString(text.into())).into_iter().chain([Value::Nil]) {
            assert_eq!(MigrateStats::parse(&text), None, "{text:?}");
            let mut estimator = BlockTimeEstimator::new(stats(1, 1));
            assert_eq!(
                estimator.record(sent(10, 1000), Duration::ZERO, MigrateStats::parse(&text)),
                Some((10, 1000 * US))
            );
            assert!(!estimator.has_stats());
        }
    }
}
