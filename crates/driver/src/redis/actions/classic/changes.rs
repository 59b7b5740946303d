//! Tracks which slots one attempt at a classic (key-by-key) migration may have changed.
//!
//! When the migration stalls, this decides how it ends: an action whose slots are all clean can simply fail, and any
//! other must be retried or rolled back. Each *probe*, a fresh reading of the two nodes, updates the record.
//!
//! A slot is *clean* if it is neither `MIGRATING` nor `IMPORTING`, and all its keys are on the source.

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

    /// Returns whether no earlier attempt and no failover can have left keys of the action on the target.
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

    /// Marks the slots that satisfy `is_clean` as clean. Callers use this when they cannot get a usable probe of both
    /// nodes. Such evidence is weak, so it is ignored once this attempt has changed a slot's state or has probed both
    /// nodes.
    pub(super) fn presume_clean(&mut self, slots: &[Slot], is_clean: impl Fn(Slot) -> bool) {
        if !self.opened && !self.probed_both {
            for slot in slots.iter().filter(|slot| is_clean(**slot)) {
                self.unclean.remove(slot);
            }
        }
    }
}
