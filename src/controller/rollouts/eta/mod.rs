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
//! Each member measures the speed in memory, because the replicated state does not record the length of a pause.

mod meter;
mod position;

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ActionState, ClusterId, Instant, PlanId, Rollout, stretch_over_windows};
use slotkeeper_planner as planner;
use tokio::time::sleep;

use self::meter::Meter;
use self::position::{Position, is_advancing};
use crate::controller::{Controller, PlanRecord, Rollouts};

/// Minimum time between two looks at the rollouts.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);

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
    pub fn estimate_remaining_seconds(self, record: &PlanRecord) -> Option<(u64, u64)> {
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
        let position = Position::read(record, rollout, now);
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
        let windows = if has_pending && !rollout.is_ending() { record.windows() } else { &[] };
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
                let mut position = Position::read(record, rollout, now);
                // A rollout that is *interrupted* waits for an urgent plan, such as the replacement of a dead node. Its
                // own state does not show that.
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
