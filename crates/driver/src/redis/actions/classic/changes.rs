//! Tracks which slots one attempt at a classic (key-by-key) migration may have changed.
//!
//! A slot is *clean* if it is neither `MIGRATING` nor `IMPORTING`, and all its keys are on the source. If the migration
//! stalls while all slots are clean, the action can simply fail. Otherwise it must be retried or rolled back, because
//! clients depend on a half-moved slot.
//!
//! The migration updates the record in this order:
//!
//! 1. It begins with `assume_unclean`, because an earlier attempt may have left any slot half-moved.
//! 2. Each time it has read the slots on both the source and the target (a *probe*), it calls `mark_probed_both`, and
//!    `set_clean` for each slot. If it can read only one of the nodes, it calls `presume_clean` instead.
//! 3. It calls `mark_opened` before it sends `CLUSTER SETSLOT IMPORTING` or `MIGRATING`, because the command can take
//!    effect even if its reply is lost.

use std::collections::BTreeSet;

use slotkeeper_core::domain::Slot;

use crate::Job;

/// What one attempt may have changed on the nodes.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether this attempt may have set a slot to `IMPORTING` or `MIGRATING`.
    opened: bool,
    /// Whether this attempt has had a usable probe of both nodes.
    probed_both: bool,
    /// Slots that are not known to be clean.
    unclean: BTreeSet<Slot>,
}

impl Changes {
    pub(super) const fn has_opened(&self) -> bool {
        self.opened
    }

    /// Returns whether every slot is known to be clean.
    pub(super) fn is_clean(&self) -> bool {
        self.unclean.is_empty()
    }

    /// Returns whether the action cannot have sent any key to the target yet. Keys that the target has in its slots are
    /// then left over from something else.
    ///
    /// This turns false as soon as this attempt opens a slot. `job.resumed` means that the action may have run before,
    /// and `job.failed_over` lists its shards that have failed over.
    pub(super) fn is_first_attempt(&self, job: &Job) -> bool {
        !job.resumed && job.failed_over.is_empty() && !self.opened
    }

    /// Starts over with `slots`, of which none is known to be clean.
    pub(super) fn assume_unclean(&mut self, slots: &[Slot]) {
        self.unclean = slots.iter().copied().collect();
    }

    /// Records that `slots` may now be `IMPORTING` or `MIGRATING`. The next probe of both nodes shows their real state.
    pub(super) fn mark_opened(&mut self, slots: &[Slot]) {
        self.opened |= !slots.is_empty();
        self.unclean.extend(slots);
    }

    pub(super) const fn mark_probed_both(&mut self) {
        self.probed_both = true;
    }

    /// Records that the action has changed nothing. The caller uses this when a first attempt finds leftover keys on
    /// the target, and fails before it opens a slot.
    pub(super) fn mark_all_clean(&mut self) {
        self.unclean.clear();
    }

    pub(super) fn set_clean(&mut self, slot: Slot, is_clean: bool) {
        if is_clean {
            self.unclean.remove(&slot);
        } else {
            self.unclean.insert(slot);
        }
    }

    /// Marks the slots that satisfy `is_clean` as clean, without a usable probe of both nodes. For example, if the
    /// target is down and the source owns a slot that has no flag, the slot was probably never touched.
    ///
    /// Such evidence is weak, so it is ignored once this attempt has opened a slot or has probed both nodes.
    pub(super) fn presume_clean(&mut self, slots: &[Slot], is_clean: impl Fn(Slot) -> bool) {
        if !self.opened && !self.probed_both {
            for slot in slots.iter().filter(|slot| is_clean(**slot)) {
                self.unclean.remove(slot);
            }
        }
    }
}
