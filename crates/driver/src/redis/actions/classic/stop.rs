//! Ends a classic (key-by-key) migration early, when the rollout is paused, aborted or interrupted.
//!
//! A migration first sends `SETSLOT IMPORTING` to the target for all its slots, and then moves them a few at a time.
//! Suppose that a pause arrives while slots 0-9 of 0-99 are moving. Those ten finish their move. Slots 10-99 are still
//! *waiting*, so they are *closed* with `SETSLOT STABLE` on the target, and stay on the source.
//!
//! The migration is a loop. It reads both nodes (a *probe*), makes a [`Decision`], which has the next command for each
//! slot, and sends those commands. After a stop request, it passes each decision through [`UnmovedSlots::withhold`].

use slotkeeper_core::domain::{Slot, SlotSet};

use super::changes::Changes;
use super::decide::Decision;
use crate::Job;
use crate::redis::probe::NodeProbe;
use crate::redis::protocol::{Mode, SlotStep};

/// The slots that a stop leaves on the source.
#[derive(Default)]
pub(super) struct UnmovedSlots {
    /// The waiting slots that a probe has shown as `IMPORTING` and without keys on the target.
    seen_empty: SlotSet,
    /// The slots that are back in their original state on both nodes.
    pub(super) closed: SlotSet,
}

impl UnmovedSlots {
    /// Changes `decision` so that the waiting slots are closed on the target, instead of being set to `MIGRATING` on
    /// the source. `changes` records what this attempt has changed on the servers so far.
    ///
    /// A slot takes two calls. The first adds the step that closes it, and one after the next probe finds it without a
    /// flag and adds it to `closed`. A waiting slot has no keys on the target, as far as the probe shows.
    pub(super) fn withhold(&mut self, job: &Job, target: &NodeProbe, changes: &Changes, decision: &mut Decision) {
        // Before the driver sends `SETSLOT NODE` to the target, it commits the slots and their key counts to the Raft
        // log. That record is the *claim*.
        let claimed = job.progress.claim(job.action.id).map(|claim| claim.keys).unwrap_or_default();
        let claimed: SlotSet = claimed.into_iter().map(|(slot, _)| slot).collect();
        // Redis 8.4 reports 0 keys for a slot that it neither owns nor imports. An earlier attempt may have moved keys
        // to the target, and a failover may since have cleared the `IMPORTING` flag. Leaving such a slot on the source
        // would strand those keys, so it must first be seen empty while it is `IMPORTING`.
        let may_hide_keys = target.hides_unowned_keys() && !changes.is_first_attempt(job);

        let mut withheld = SlotSet::new();
        let mut closing: Vec<Slot> = Vec::new();
        for &slot in &decision.waiting {
            if claimed.contains(slot) {
                // The target may already have been instructed to own this slot, so its move must finish.
                continue;
            }
            if target.flag(slot).is_some() {
                // The slot is still `IMPORTING`, so close it now.
                self.seen_empty.insert(slot);
                closing.push(slot);
                withheld.insert(slot);
            } else if !may_hide_keys || self.seen_empty.contains(slot) {
                // The slot has no flag and no keys on the target, so nothing is left to do.
                self.closed.insert(slot);
                withheld.insert(slot);
            }
        }

        // Cancel the planned steps of the withheld slots. A slot that may have hidden keys is not among them. It keeps
        // its step `Import`, so that the next probe can count its keys.
        for slots in decision.steps.values_mut() {
            slots.retain(|slot| !withheld.contains(*slot));
        }
        // Steps are grouped by the direction of the move and the command. `Forward` is from the source to the target.
        decision.steps.entry((Mode::Forward, SlotStep::CloseTarget)).or_default().extend(closing);
        decision.steps.retain(|_, slots| !slots.is_empty());
        decision.waiting.retain(|slot| !withheld.contains(*slot) && !claimed.contains(*slot));
    }
}
