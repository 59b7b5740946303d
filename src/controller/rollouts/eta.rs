//! Estimates the remaining time of a rollout, which the API shows as the ETA.
//!
//! At first, the estimate is the plan's own. Once the rollout has run for long enough, it comes from the measured
//! speed:
//!
//! 1. [`measure_loop`] reads the [`Position`] of each unfinished rollout whenever the state changes.
//! 2. A [`Meter`] per rollout turns these positions into a speed.
//! 3. `estimate_remaining_seconds` divides the remaining work by that speed. It adds the actions that move no slots,
//!    such as joins, and the time outside the windows to which the policy confines rollouts.
//!
//! Slots, keys and bytes are counted in one unit, *work*.
//!
//! Each member measures the speed in memory, because the replicated state does not record the length of a pause.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{
    Action, ActionState, Activity, CauseCode, ClusterId, Instant, Migrated, PlanId, PlanState, Rollout,
    stretch_over_windows,
};
use slotkeeper_planner as planner;
use tokio::time::sleep;

use crate::controller::Cluster;
use crate::controller::{Controller, PlanRecord, Rollouts};

/// Minimum time between two looks at the rollouts.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);

/// Work is counted in bytes. Moving one key takes about as long as moving this many bytes.
const KEY_WORK: u128 = 4 << 10;

/// The work of handing one slot over, apart from its keys.
const SLOT_WORK: u128 = 16 * KEY_WORK;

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

/// The speed of each active rollout.
#[derive(Default)]
pub(in crate::controller) struct Meters(Mutex<BTreeMap<MeterKey, Meter>>);

/// Identifies a measurement. A rollback or another throttle changes the speed, and therefore starts a new measurement.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MeterKey {
    cluster: ClusterId,
    plan: PlanId,
    /// Whether the rollout is being aborted or rolled back.
    is_ending: bool,
    /// The rate limit that an operator has set during the rollout.
    slots_per_second: Option<u32>,
}

impl MeterKey {
    fn new(record: &PlanRecord, rollout: &Rollout) -> Self {
        Self {
            cluster: record.plan.base.cluster_id.clone(),
            plan: record.plan.id.clone(),
            is_ending: rollout.is_ending(),
            slots_per_second: rollout.slots_per_second,
        }
    }
}

impl Rollouts<'_> {
    /// Returns the minimum and maximum remaining time of a plan's rollout in seconds. Returns `None` if the rollout is
    /// not advancing, or if the plan has no estimate and no speed has been measured.
    #[must_use]
    pub fn estimate_remaining_seconds(self, cluster: &Cluster, record: &PlanRecord) -> Option<(u64, u64)> {
        let plan = &record.plan;
        if !is_advancing(record) {
            return None;
        }
        let rollout = record.rollout.as_ref()?;
        // After the move of a cache's slots, the leader copies their values to the new owner, and the rollout lasts
        // until it is done. Only the slots are on record, not how many values they have, so there is no estimate.
        if !rollout.unmoved_values.is_empty() {
            return None;
        }
        let now = self.controller.now();
        let windows = cluster.find_windows(record);
        let position = Position::read(record, rollout, windows.opens_at(now).is_some());
        // First, the actions that move no slots. The planner needs to know how long each has run, or `None` if it takes
        // no more time.
        let elapsed_ms = |id| {
            // The estimate for a rollback covers only its slots.
            if rollout.is_ending() {
                return None;
            }
            match rollout.actions.get(&id) {
                Some(action) if action.state == ActionState::Done => None,
                Some(action) if action.state == ActionState::Begun => Some(now.since_ms(action.since)),
                // The action has yet to begin, or must begin again.
                _ => Some(0),
            }
        };
        let (low_ms, high_ms) = planner::estimate_steps_ms(&plan.body, plan.driver, elapsed_ms).unwrap_or_default();
        // Then the slots. If none is left, the rollout can still wait for the last overlap, or for the actions above.
        let slots_ms = if position.slots_left > 0 {
            self.estimate_moves_ms(record, rollout, position, now)?
        } else if let Some(overlap_end) = record.find_overlap_end() {
            overlap_end.since_ms(now)
        } else if high_ms > 0 {
            0
        } else {
            // Nothing that has an estimate is left.
            return None;
        };
        // Finally, add the time in which the windows are closed. Only an action that has yet to begin waits for a
        // window, and a rollback ignores them.
        let has_pending = plan.body.actions.iter().any(|action| rollout.is_pending(action.id));
        let windows = if has_pending && !rollout.is_ending() { windows.list() } else { &[] };
        let seconds = |steps_ms| stretch_over_windows(windows, now, slots_ms.saturating_add(steps_ms)).div_ceil(1000);
        Some((seconds(low_ms), seconds(high_ms)))
    }

    /// Returns the time that the remaining slots need, including the last overlap of a cache.
    fn estimate_moves_ms(
        self,
        record: &PlanRecord,
        rollout: &Rollout,
        position: Position,
        now: Instant,
    ) -> Option<u64> {
        let plan = &record.plan;
        // Bring a copy of the meter up to date. Only `measure_loop` changes the stored one.
        let meter = self.meters.0.lock().get(&MeterKey::new(record, rollout)).copied();
        let mut meter = meter.unwrap_or(Meter::new(position));
        meter.observe(position, now);
        // The moves cannot be faster than the throttle allows. `max` also picks the only estimate if one is `None`.
        let rate = rollout.slots_per_second.or(plan.limits.slots_per_second);
        let throttled_ms = rate.map(|rate| 1000 * u64::from(position.slots_left) / u64::from(rate.max(1)));
        let moves_ms = meter.estimate_ms(planner::expected_move_ms(plan)).max(throttled_ms)?;
        let overlap_ms = if plan.driver.capabilities().moves_data { 0 } else { plan.limits.overlap_ms };
        Some(moves_ms.saturating_add(overlap_ms))
    }
}

/// Measures the unfinished rollouts whenever the state changes.
pub(in crate::controller) async fn measure_loop(controller: &Controller) {
    let mut applied = controller.applied();
    loop {
        applied.borrow_and_update();
        // Build a new map each time, so that the meters of ended rollouts are dropped.
        let mut meters = BTreeMap::new();
        for cluster in controller.clusters() {
            for record in cluster.list_rollouts() {
                let Some(rollout) = &record.rollout else { continue };
                let now = controller.now();
                let is_window_closed = cluster.find_windows(record).opens_at(now).is_some();
                let mut position = Position::read(record, rollout, is_window_closed);
                // The rollout's own state does not show that an urgent plan has interrupted it.
                position.is_moving &= !cluster.is_interrupted(&record.plan.id);
                let key = MeterKey::new(record, rollout);
                let known = controller.rollouts().meters.0.lock().get(&key).copied();
                let mut meter = known.unwrap_or(Meter::new(position));
                meter.observe(position, now);
                meters.insert(key, meter);
            }
        }
        *controller.rollouts().meters.0.lock() = meters;
        sleep(OBSERVE_INTERVAL).await;
        if applied.changed().await.is_err() {
            return;
        }
    }
}

/// How far a rollout has come.
///
/// In Redis Cluster, an action copies the keys, and its slots change their owner at its end. In a cache, they change
/// their owner as soon as the action begins, and the action then stays in flight for the overlap.
#[derive(Clone, Copy, Debug)]
struct Position {
    /// The slots that are with the owner that they should have. In a rollback, that is their original owner.
    pub slots_done: u32,
    /// The slots that have yet to change their owner.
    pub slots_left: u32,
    /// The keys and bytes that have moved so far.
    pub moved: Migrated,
    /// What the plan expects to move in total.
    pub expected: Migrated,
    /// Whether the time that passes now is spent on slots.
    pub is_moving: bool,
}

impl Position {
    /// Computes the position from the recorded progress of each action of the plan.
    fn read(record: &PlanRecord, rollout: &Rollout, is_window_closed: bool) -> Self {
        let plan = &record.plan;
        let mut total = 0;
        let mut done = 0;
        let mut in_flight = 0;
        for action in &plan.body.actions {
            total += count_slots(action);
            // A move can stop halfway, for example for a pause. Its completed part then has the slots that have moved
            // and are not being moved back.
            if rollout.is_skipped(action.id) {
                done += count_slots(action);
            } else if let Some(part) = rollout.completed_part(action) {
                done += count_slots(&part);
            }
            if rollout.state_of(action.id).is_some_and(ActionState::is_in_flight) {
                in_flight += count_slots(&rollout.active_part(action));
            }
        }
        // In a cache, the slots in flight already have their new owner, so they do not count as left. The time of their
        // overlap is estimated separately.
        let has_overlap = record.find_overlap_end().is_some();
        let in_overlap = if has_overlap { in_flight } else { 0 };
        let (slots_left, moved, expected) = if rollout.is_ending() {
            // A rollback must return every slot that has moved or is moving. The key count adds up both directions, so
            // only the slots show how far the rollback has come.
            (done + in_flight, Migrated::default(), Migrated::default())
        } else {
            let summary = &plan.body.summary;
            // If the driver does not count what it moves, the expected keys would never be seen to arrive. The slots
            // are then the only work.
            let expected = if plan.driver.capabilities().counts_bytes {
                Migrated { keys: summary.keys_est.unwrap_or(0), bytes: summary.bytes_est.unwrap_or(0) }
            } else {
                Migrated::default()
            };
            (total - done, rollout.total_migrated(), expected)
        };
        let slots_left = slots_left - in_overlap;
        let is_moving = is_moving_slots(record, rollout, in_flight, is_window_closed);
        Self { slots_done: total - slots_left, slots_left, moved, expected, is_moving }
    }

    fn work_done(&self) -> u128 {
        count_work(self.slots_done, self.moved)
    }

    /// Returns the work of the remaining slots, with the keys and bytes that they are expected to have.
    fn work_left(&self) -> u128 {
        let slots_left = u64::from(self.slots_left);
        // If more has moved than the plan expected, the remaining slots probably have the same surplus.
        let left = |expected: u64, moved: u64| match expected.checked_sub(moved) {
            Some(left) => left,
            None => (moved - expected).saturating_mul(slots_left) / u64::from(self.slots_done.max(1)),
        };
        let keys = left(self.expected.keys, self.moved.keys);
        let bytes = left(self.expected.bytes, self.moved.bytes);
        count_work(self.slots_left, Migrated { keys, bytes })
    }
}

/// Returns how many slots `action` moves, assigns or repairs. That is 0 for an action on a node, such as a join.
fn count_slots(action: &Action) -> u32 {
    u32::try_from(action.kind.touched()).expect("a slot count fits in u32: it is at most 16384")
}

fn count_work(slots: u32, data: Migrated) -> u128 {
    u128::from(slots) * SLOT_WORK + u128::from(data.keys) * KEY_WORK + u128::from(data.bytes)
}

/// Returns whether the rollout may begin actions, forwards or in a rollback, while its plan is the active one.
const fn is_advancing(record: &PlanRecord) -> bool {
    matches!(record.state_without_interruption(), PlanState::Running(Activity::Moving | Activity::RollingBack))
}

/// Returns whether the time that passes now counts towards the measured speed.
fn is_moving_slots(record: &PlanRecord, rollout: &Rollout, slots_in_flight: u32, is_window_closed: bool) -> bool {
    if !is_advancing(record) {
        return false;
    }
    if let Some(cause) = &rollout.cause {
        // Such a wait says nothing about the speed, so it is left out. There are two exceptions, in which the time
        // counts as long as slots are in flight. Backing off to spare busy servers is part of the speed that they
        // allow. And a cause does not block a rollback, which stays in the state `RollingBack`.
        let may_move_despite_cause = cause.code == CauseCode::BackingOff || rollout.is_ending();
        return may_move_despite_cause && slots_in_flight > 0;
    }
    let is_between_actions = rollout.in_flight().next().is_none();
    if is_between_actions {
        // Each move has such a gap, so it counts. The wait for the next time window does not.
        return !is_window_closed;
    }
    // The actions in flight may be joins or others that move no slots. Those have their own estimate.
    slots_in_flight > 0
}

/// Measures the speed of one rollout. Its durations leave out the time in which the rollout does not move slots.
///
/// For example, a plan expects 10 s, but the rollout has done a fifth of its work after 20 s. The measured speed then
/// replaces the plan's, and the estimate is 80 s.
#[derive(Clone, Copy, Debug)]
struct Meter {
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
    const fn new(sample: Position) -> Self {
        Self { sample, since_sample_ms: 0, moving_at: None, measured_work: 0, measured_ms: 0 }
    }

    /// Counts the time since the last call, and takes a new sample if `position` shows progress.
    fn observe(&mut self, position: Position, now: Instant) {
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
    fn estimate_ms(&self, planned_ms: Option<u64>) -> Option<u64> {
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
