//! Remembers for each slot whether the owner's copy of a key is newer than a copy on the other node of a move.
//!
//! A key exists on both nodes if, for example, `MIGRATE` times out after the target has stored it. Clients go on using
//! the owner's copy, because the owner sends `ASK` only for keys that it lacks. That copy is thus the newer one, unless
//! one of two things has happened:
//!
//! - The owner has restarted or was promoted, which can bring back keys that had already moved. Its *history*
//!   (`NodeProbe::history`) is a token that changes in both cases.
//! - The owner has lost its `MIGRATING` flag while the other node had keys, so clients may have written to both.

use std::collections::BTreeMap;

use slotkeeper_core::domain::Slot;

/// What the readings of both nodes have shown. Nothing is known of a slot without an entry, for example because another
/// leader began its migration.
#[derive(Debug, Default)]
pub(crate) struct NewerCopies(BTreeMap<Slot, Evidence>);

#[derive(Debug)]
enum Evidence {
    /// The owner's copies are newer for as long as it reports `history`.
    OwnerIsNewer { history: String },
    /// Either copy may be newer.
    FlagWasMissing,
}

impl NewerCopies {
    /// Records that the other node has no keys in `slot`, so that any copy that it gets later comes from the owner.
    pub(crate) fn record_owner_is_newer(&mut self, slot: Slot, owner_history: &str) {
        self.0.insert(slot, Evidence::OwnerIsNewer { history: owner_history.to_owned() });
    }

    /// Records that `slot` is not `MIGRATING` on its owner, although the other node has keys in it.
    pub(crate) fn record_missing_flag(&mut self, slot: Slot) {
        self.0.insert(slot, Evidence::FlagWasMissing);
    }

    /// Forgets for all slots that the owner's copies are newer.
    pub(crate) fn forget_newer_owners(&mut self) {
        self.0.retain(|_, evidence| matches!(evidence, Evidence::FlagWasMissing));
    }

    /// Returns whether the copies of an owner that now reports `owner_history` are known to be the newer ones.
    pub(super) fn is_owner_newer(&self, slot: Slot, owner_history: &str) -> bool {
        matches!(self.0.get(&slot), Some(Evidence::OwnerIsNewer { history }) if history == owner_history)
    }

    pub(super) fn was_flag_missing(&self, slot: Slot) -> bool {
        matches!(self.0.get(&slot), Some(Evidence::FlagWasMissing))
    }
}
