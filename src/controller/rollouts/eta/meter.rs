//! Turns the positions of a rollout into its speed, and estimates the time for the remaining slots.
//!
//! For example, a plan expects 10 s, but the rollout has done a fifth of its work after 20 s. The measured speed then
//! replaces the plan's, and the estimate is 80 s.

use slotkeeper_core::domain::Instant;

use super::position::{Position, count_work};

/// The leader commits the key count every 2 s, but slots at once. Slots alone make a sample only after this time, so
/// that keys which are not counted yet do not look like a slowdown.
const KEY_COUNT_DELAY_MS: u64 = 2_500;
/// The measured speed replaces the plan's once it covers `MEASURED_MS_MIN` and `MEASURED_PERCENT_MIN` of the remaining
/// work, or else `MEASURED_MS_ENOUGH`. A shorter measurement consists mostly of the time that the first actions take to
/// begin.
const MEASURED_MS_MIN: u64 = 1_500;
const MEASURED_PERCENT_MIN: u128 = 10;
const MEASURED_MS_ENOUGH: u64 = 10_000;
/// The speed is an average over about this time.
const AVERAGE_MS: u64 = 60_000;

/// Measures the speed of one rollout. Its durations leave out the time in which the rollout does not move slots.
#[derive(Clone, Copy, Debug)]
pub(super) struct Meter {
    /// The position at the last sample.
    sample: Position,
    /// The time spent on moves since the last sample.
    since_sample_ms: u64,
    /// The time of the last observation, if the rollout was moving then.
    moving_at: Option<Instant>,
    /// The speed is `measured_work` per `measured_ms`.
    measured_work: u128,
    measured_ms: u64,
}

impl Meter {
    pub(super) const fn new(sample: Position) -> Self {
        Self { sample, since_sample_ms: 0, moving_at: None, measured_work: 0, measured_ms: 0 }
    }

    /// Counts the time since the last call, and takes a new sample if `position` shows progress.
    pub(super) fn observe(&mut self, position: Position, now: Instant) {
        // The slots left can rise: the rollback of a cache first finishes the moves in flight, and must then undo those
        // too. The earlier samples no longer fit, so the measurement starts again.
        if position.slots_left > self.sample.slots_left {
            *self = Self::new(position);
        }
        self.since_sample_ms += self.moving_at.map_or(0, |at| now.since_ms(at));
        self.moving_at = position.is_moving.then_some(now);
        let work = position.work_done().saturating_sub(self.sample.work_done());
        // Without a new sample, the time keeps adding up in `since_sample_ms`, and is counted with the next one.
        let awaits_key_count = position.moved == self.sample.moved && self.since_sample_ms < KEY_COUNT_DELAY_MS;
        if work == 0 || awaits_key_count {
            return;
        }
        // Scale the older samples down, so that the speed follows recent changes.
        if self.measured_ms > AVERAGE_MS {
            self.measured_work = self.measured_work * u128::from(AVERAGE_MS) / u128::from(self.measured_ms);
            self.measured_ms = AVERAGE_MS;
        }
        self.measured_work += work;
        self.measured_ms += std::mem::take(&mut self.since_sample_ms);
        self.sample = position;
    }

    /// Returns the time for the remaining slots. `planned_ms` is the plan's estimate for all slots.
    pub(super) fn estimate_ms(&self, planned_ms: Option<u64>) -> Option<u64> {
        let Position { slots_done, slots_left, expected, .. } = self.sample;
        let work_left = self.sample.work_left();
        let covers_enough_work = self.measured_work * 100 >= work_left * MEASURED_PERCENT_MIN;
        let required_ms = if covers_enough_work { MEASURED_MS_MIN } else { MEASURED_MS_ENOUGH };
        // The speed is `work` per `ms`, either as measured or as planned.
        let (ms, work) = if self.measured_ms >= required_ms {
            (self.measured_ms, self.measured_work)
        } else {
            // The total is at least the remaining work, so that this estimate never exceeds the plan's.
            (planned_ms?, count_work(slots_done + slots_left, expected).max(work_left))
        };
        let at_sample_ms = u64::try_from(work_left.saturating_mul(ms.into()).checked_div(work)?).ok()?;
        // Count down between two samples. If the next one is late, stop at a quarter, because zero would say that the
        // rollout is done.
        Some(at_sample_ms.saturating_sub(self.since_sample_ms).max(at_sample_ms / 4))
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::Migrated;

    use super::*;

    const TOTAL: Migrated = Migrated { keys: 1_000_000, bytes: 100_000_000 };

    /// The position of a rollout that takes 100 s, and whose keys are counted every 2 s.
    fn steady(second: u64) -> Position {
        let counted = second / 2 * 2;
        let moved = Migrated { keys: counted * 10_000, bytes: counted * 1_000_000 };
        let slots_done = u32::try_from(second * 10).unwrap();
        Position { slots_done, slots_left: 1000 - slots_done, moved, expected: TOTAL, is_moving: true }
    }

    /// Observes one position per second, and returns each estimate in seconds.
    fn follow(planned_ms: Option<u64>, positions: impl Iterator<Item = Position>) -> Vec<Option<u64>> {
        let mut meter = None;
        let estimate = |(second, position): (u64, Position)| {
            let meter = meter.get_or_insert(Meter::new(position));
            meter.observe(position, Instant(second * 1000));
            meter.estimate_ms(planned_ms).map(|ms| (ms + 500) / 1000)
        };
        (0..).zip(positions).map(estimate).collect()
    }

    #[test]
    fn wrong_plan_is_corrected_once_and_then_counts_down() {
        for planned in [10, 100, 1000] {
            let estimates = follow(Some(planned * 1000), (0..100).map(steady));
            assert_eq!(estimates[0], Some(planned));
            assert_eq!(estimates[10..], (1..=90).rev().map(Some).collect::<Vec<_>>());
        }
    }

    #[test]
    fn slow_start_does_not_multiply_the_estimate() {
        let estimates = follow(Some(100_000), [steady(0); 3].into_iter().chain((0..100).map(steady)));
        assert!(estimates.iter().all(|seconds| seconds.unwrap() < 140), "{estimates:?}");
    }

    #[test]
    fn keys_show_the_progress_within_one_slot() {
        let positions = (0..=50).map(|second| Position { slots_done: 0, slots_left: 1, ..steady(second) });
        assert_eq!(follow(Some(5_000), positions)[50], Some(50));
    }

    #[test]
    fn large_values_at_the_end_are_not_overlooked() {
        // Nearly all slots and keys have moved, but only 1 GB of 10 GB, in 10 s.
        let start = Position { expected: Migrated { keys: 1000, bytes: 10_000_000_000 }, slots_left: 10, ..steady(0) };
        let late =
            Position { slots_done: 9, slots_left: 1, moved: Migrated { keys: 900, bytes: 1_000_000_000 }, ..start };
        assert_eq!(follow(None, [start; 10].into_iter().chain([late]))[10], Some(90));
    }

    #[test]
    fn pause_does_not_count_as_slowness() {
        let pause = std::iter::repeat_n(Position { is_moving: false, ..steady(20) }, 3600);
        let positions = (0..20).map(steady).chain(pause).chain((20..=30).map(steady));
        assert_eq!(follow(Some(100_000), positions).pop(), Some(Some(70)));
    }

    #[test]
    fn slots_give_an_estimate_where_the_plan_has_none() {
        let unsampled = |second| Position { expected: Migrated::default(), ..steady(second) };
        assert_eq!(follow(None, (0..=40).map(unsampled))[40], Some(60));
        let uncounted = follow(None, (0..=40).map(|at| Position { moved: Migrated::default(), ..unsampled(at) }));
        assert_eq!((uncounted[0], uncounted[40]), (None, Some(60)));
    }
}
