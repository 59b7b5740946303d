//! Reads how far a rollout has come, and counts its slots, keys and bytes in one unit, *work*.
//!
//! In Redis Cluster, an action copies the keys, and its slots change their owner at its end. In a cache, they change
//! their owner as soon as the action begins, and the action then stays in flight for the overlap.

use slotkeeper_core::domain::{
    Action, ActionState, Activity, CauseCode, Instant, Migrated, PlanState, Rollout, opens_at,
};

use crate::controller::PlanRecord;

/// *Work* is counted in bytes. Moving one key takes about as long as moving this many bytes.
const KEY_WORK: u128 = 4 << 10;
/// The work of handing one slot over, apart from its keys.
const SLOT_WORK: u128 = 16 * KEY_WORK;

/// How far a rollout has come.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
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
    pub(super) fn read(record: &PlanRecord, rollout: &Rollout, now: Instant) -> Self {
        let plan = &record.plan;
        let mut total = 0;
        let mut done = 0;
        let mut in_flight = 0;
        for action in &plan.body.actions {
            total += count_slots(action);
            // A move can stop halfway, for example for a pause. Its *completed part* is the slots that have moved and
            // are not being moved back. Its *active part* is the slots that it is working on.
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
        let is_moving = is_moving_slots(record, rollout, in_flight, now);
        Self { slots_done: total - slots_left, slots_left, moved, expected, is_moving }
    }

    pub(super) fn work_done(&self) -> u128 {
        count_work(self.slots_done, self.moved)
    }

    /// Returns the work of the remaining slots, with the keys and bytes that they are expected to have.
    pub(super) fn work_left(&self) -> u128 {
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

pub(super) fn count_work(slots: u32, data: Migrated) -> u128 {
    u128::from(slots) * SLOT_WORK + u128::from(data.keys) * KEY_WORK + u128::from(data.bytes)
}

/// Returns whether the rollout may begin actions, forwards or in a rollback, when it has its turn.
pub(super) const fn is_advancing(record: &PlanRecord) -> bool {
    matches!(record.state_without_interruption(), PlanState::Running(Activity::Moving | Activity::RollingBack))
}

/// Returns whether the time that passes now counts towards the measured speed.
fn is_moving_slots(record: &PlanRecord, rollout: &Rollout, slots_in_flight: u32, now: Instant) -> bool {
    if !is_advancing(record) {
        return false;
    }
    // A *cause* is what the leader has reported as delaying the rollout, such as a node that is down.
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
        let is_window_closed = opens_at(record.windows(), now).is_some();
        return !is_window_closed;
    }
    // The actions in flight may be joins or others that move no slots. Those have their own estimate.
    slots_in_flight > 0
}
