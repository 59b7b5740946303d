//! Ends a classic (key-by-key) migration early, when the rollout is paused, aborted or interrupted.
//!
//! An action sets all its slots to `IMPORTING` on the target, and then moves them in *turns* of a few at a time. On a
//! stop, the slots whose turn has begun finish their move. Those that still wait for their turn are *closed*, which
//! clears their flag on the target, and stay on the source. The migration loop calls [`UnmovedSlots::withhold`] on each
//! decision about the next steps.

use slotkeeper_core::domain::{Slot, SlotSet};

use super::changes::Changes;
use super::decide::Decision;
use crate::Job;
use crate::redis::probe::NodeProbe;
use crate::redis::protocol::{Mode, SlotStep};

/// The slots that a stop leaves on the source.
#[derive(Default)]
pub(super) struct UnmovedSlots {
    /// The slots in which the target had no key while it imported them.
    counted: SlotSet,
    /// The slots that are back in their original state on both nodes.
    pub(super) closed: SlotSet,
}

impl UnmovedSlots {
    /// Changes `decision` so that the waiting slots are closed on the target instead of opened on the source.
    ///
    /// A slot takes two calls. The first adds the step that closes it, and one after the next probe finds it without a
    /// flag and adds it to `closed`. A waiting slot has no keys on the target, as far as the probe shows.
    pub(super) fn withhold(&mut self, job: &Job, target: &NodeProbe, changes: &Changes, decision: &mut Decision) {
        // Before the target takes a slot, the driver commits that claim to the Raft log. These are the slots in it.
        let claimed = job.progress.claim(job.action.id).map(|claim| claim.keys).unwrap_or_default();
        let claimed: SlotSet = claimed.into_iter().map(|(slot, _)| slot).collect();
        // Redis 8.4 counts keys only in slots that it owns or imports. After a failover, it may have received keys that
        // it does not show, so a slot is left behind only once it was seen empty while importing.
        let may_hide_keys = target.hides_unowned_keys() && !changes.is_first_attempt(job);

        let mut withheld = SlotSet::new();
        let mut closing: Vec<Slot> = Vec::new();
        for &slot in &decision.waiting {
            if claimed.contains(slot) {
                // The hand-over of this slot has begun, so it must finish.
                continue;
            }
            if target.flag(slot).is_some() {
                self.counted.insert(slot);
                closing.push(slot);
                withheld.insert(slot);
            } else if !may_hide_keys || self.counted.contains(slot) {
                self.closed.insert(slot);
                withheld.insert(slot);
            }
        }

        // A slot that met neither condition keeps its `Import` step, so that the next probe can count its keys.
        for slots in decision.steps.values_mut() {
            slots.retain(|slot| !withheld.contains(*slot));
        }
        decision.steps.entry((Mode::Forward, SlotStep::CloseTarget)).or_default().extend(closing);
        decision.steps.retain(|_, slots| !slots.is_empty());
        decision.waiting.retain(|slot| !withheld.contains(*slot) && !claimed.contains(*slot));
    }
}
