//! Records why slots of a classic migration do not move, and describes that to the operator.
//!
//! There are three kinds of reason:
//!
//! - A *rejection* is a command that failed or was postponed. The next iteration tries again.
//! - An *obstacle* is a slot state for which no step is safe, such as an unexpected owner. Gossip may resolve it.
//! - A *blocked slot* needs an operator, or has had an obstacle for [`OBSTACLE_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use slotkeeper_core::domain::{Remedy, Slot};
use tokio::time::Instant;

use super::Destination;
use crate::Reason;
use crate::reason::merge_remedies;
use crate::redis::hints;
use crate::redis::probe::NodeError;
use crate::redis::wait::PollTimer;

/// How long to wait for gossip to resolve an unexpected slot state (an `Obstacle`) before the slot counts as blocked.
pub(super) const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum number of different reasons in the description of a stall.
const REASONS_MAX: usize = 3;

/// The latest transient failure of each slot. The next probe selects the slot's next step.
#[derive(Default)]
pub(super) struct Rejections(BTreeMap<Slot, Reason>);

impl Rejections {
    pub(super) fn insert(&mut self, slot: Slot, reason: Reason) {
        self.0.insert(slot, reason);
    }

    /// Records why `slots` must wait. Returns an empty list, which the caller can return as the slots that may proceed.
    pub(super) fn postpone(&mut self, slots: &[Slot], reason: &Reason) -> Vec<Slot> {
        self.0.extend(slots.iter().map(|slot| (*slot, reason.clone())));
        Vec::new()
    }

    /// Returns the slots whose `SETSLOT` has succeeded, and records the errors of the others. `errors` has one entry
    /// for each slot, which is `None` for a success.
    pub(super) fn record(&mut self, slots: &[Slot], errors: Vec<Option<String>>) -> Vec<Slot> {
        let mut accepted = Vec::with_capacity(slots.len());
        for (slot, error) in slots.iter().zip(errors) {
            match error {
                None => accepted.push(*slot),
                Some(reason) => self.insert(*slot, reason.into()),
            }
        }
        accepted
    }

    pub(super) fn extend(&mut self, later: Self) {
        self.0.extend(later.0);
    }
}

/// An unexpected slot state that gossip may still resolve.
struct PendingObstacle {
    since: Instant,
    reason: Reason,
    /// Whether neither the source nor the target owns the slot.
    foreign: bool,
}

/// The reasons for which slots do not move.
#[derive(Default)]
pub(super) struct Problems {
    pub(super) rejections: Rejections,
    obstacles: BTreeMap<Slot, PendingObstacle>,
    /// Slots that cannot move until an operator intervenes, each with the reason.
    blocked: BTreeMap<Slot, Reason>,
    /// Slots that stayed unassigned or owned by a third node for [`OBSTACLE_TIMEOUT`].
    foreign: BTreeSet<Slot>,
}

impl Problems {
    pub(super) fn block(&mut self, slots: &[Slot], reason: &Reason) {
        self.blocked.extend(slots.iter().map(|slot| (*slot, reason.clone())));
    }

    pub(super) fn is_blocked(&self, slot: Slot) -> bool {
        self.blocked.contains_key(&slot)
    }

    pub(super) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns whether `slot` has stayed unassigned or owned by a third node for [`OBSTACLE_TIMEOUT`].
    pub(super) fn is_foreign(&self, slot: Slot) -> bool {
        self.foreign.contains(&slot)
    }

    pub(super) fn has_foreign(&self) -> bool {
        !self.foreign.is_empty()
    }

    /// Forgets which slots were blocked or rejected, so that a rollback tries all of them.
    pub(super) fn retry_all(&mut self) {
        self.blocked.clear();
        self.rejections.0.clear();
    }

    /// Records the present obstacle of `slot`. Its timeout counts from the first of consecutive obstacles.
    pub(super) fn record_obstacle(&mut self, slot: Slot, reason: Reason, foreign: bool) {
        let since = self.obstacles.get(&slot).map_or_else(Instant::now, |entry| entry.since);
        self.obstacles.insert(slot, PendingObstacle { since, reason, foreign });
    }

    pub(super) fn remove_obstacle(&mut self, slot: Slot) {
        self.obstacles.remove(&slot);
    }

    pub(super) fn forget_obstacles(&mut self) {
        self.obstacles.clear();
    }

    /// Marks slots as blocked if their unexpected state has lasted too long to be explained by delayed gossip.
    /// `destination` is where the slots should end up: `Target` normally, and `Source` in a rollback.
    pub(super) fn expire_obstacles(&mut self, destination: Destination, timer: &PollTimer) {
        self.obstacles.retain(|slot, entry| {
            if timer.age_of(entry.since) < OBSTACLE_TIMEOUT {
                return true;
            }
            let is_newly_foreign = entry.foreign && !self.foreign.contains(slot);
            if is_newly_foreign {
                self.foreign.insert(*slot);
            }
            // Block the slot, unless a rollback has just found that neither the source nor the target owns it. The
            // next iteration then clears `MIGRATING` and `IMPORTING`, so that the rollback can finish.
            if !is_newly_foreign || destination == Destination::Target {
                self.blocked.insert(*slot, std::mem::take(&mut entry.reason));
            }
            false
        });
    }

    /// Describes why the blocked slots and `remaining` do not move. Only a few slots are `MIGRATING` at a time, and
    /// `is_waiting` tells which ones merely wait for their turn.
    pub(super) fn describe(
        &self,
        remaining: &[Slot],
        last_error: Option<&NodeError>,
        is_waiting: impl Fn(Slot) -> bool,
    ) -> Reason {
        let no_progress = Reason::from("no progress");
        // Slots move a few at a time, and one that only waits for its turn is not the cause. Leave it out if another
        // slot explains the stall. A `last_error` is the failure of a whole iteration, and so applies to all slots.
        let omits_waiting = remaining.iter().any(|slot| !is_waiting(*slot)) && last_error.is_none();
        let mut pending = Vec::new();
        for slot in remaining {
            if self.blocked.contains_key(slot) || (omits_waiting && is_waiting(*slot)) {
                continue;
            }
            let obstacle = self.obstacles.get(slot).map(|entry| &entry.reason);
            let rejection = self.rejections.0.get(slot);
            let reason = last_error.map(NodeError::reason).or(obstacle).or(rejection);
            pending.push((slot, reason.unwrap_or(&no_progress)));
        }
        summarize(self.blocked.iter().chain(pending))
    }
}

/// Returns one reason that lists the slots of each message, for at most [`REASONS_MAX`] messages.
fn summarize<'a>(reasons: impl Iterator<Item = (&'a Slot, &'a Reason)>) -> Reason {
    // Slots with the same message share the remedy of the first one.
    let mut groups: BTreeMap<&str, (&Option<Remedy>, Vec<Slot>)> = BTreeMap::new();
    for (slot, reason) in reasons {
        groups.entry(&reason.message).or_insert_with(|| (&reason.remedy, Vec::new())).1.push(*slot);
    }
    let omitted = groups.len().saturating_sub(REASONS_MAX);
    let mut messages = Vec::new();
    let mut remedies = Vec::new();
    for (message, (remedy, slots)) in groups.into_iter().take(REASONS_MAX) {
        messages.push(format!("{}: {message}", hints::format_slots(&slots)));
        remedies.push(remedy.clone());
    }
    if omitted > 0 {
        messages.push(format!("and {omitted} more reasons"));
    }
    Reason::new(messages.join("; "), merge_remedies(remedies))
}
