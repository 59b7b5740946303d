//! Selects the next step of a slot's repair from the slot's state on all primaries.
//!
//! A repair gives a slot one owner, the *target*, and moves all of the slot's keys there. It stores no progress. Before
//! each step, `repair_survey` reads every primary afresh, and [`SlotSurvey::next_step`] is a pure function of the
//! result.
//!
//! A node *claims* a slot if it lists itself as the owner. A node that hears of a newer claim to one of its slots
//! deletes its keys in that slot.

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Slot, SlotSet};

use crate::redis::probe::NodeProbe;

/// The state of one slot as reported by its next owner (`target`) and by all other primaries.
pub(super) struct SlotSurvey {
    pub slot: Slot,
    /// Whether `target` is the receiver of an interrupted move, instead of the recorded owner.
    ///
    /// Suppose that A owns the slot and has moved half of its keys to B. A accepts them back only after it has stopped
    /// sending clients to B, and until they arrive they read as missing. The repair avoids that with a *detour*: it
    /// finishes the move to B, and an ordinary move returns the slot to A later.
    pub is_detour: bool,
    pub target: NodeProbe,
    pub others: Vec<NodeProbe>,
}

/// The next step of a repair.
pub(super) enum RepairStep<'a> {
    /// Two nodes claim the slot. The one with the older config epoch must give up its claim.
    Withdraw { older: &'a NodeProbe, newer: &'a NodeProbe },
    /// Move this node's keys to the target.
    Fetch(&'a NodeProbe),
    /// Set `MIGRATING` on this owner, so that it accepts no new keys.
    Open(&'a NodeProbe),
    /// `claimant` takes the slot. It is normally the target. If the slot has no owner, it may instead be a node that
    /// holds some of its keys.
    Claim { claimant: &'a NodeProbe, owner: Option<&'a NodeProbe> },
    /// The target owns the slot. Clear any remaining flags.
    Close,
}

impl SlotSurvey {
    /// Selects the next step. Conflicting owners come first, then keys on other nodes, and then the ownership itself.
    pub fn next_step(&self) -> RepairStep<'_> {
        let slot = self.slot;
        let target = &self.target;
        let owners: Vec<&NodeProbe> = self.all().filter(|probe| probe.slot_state(slot).is_owner()).collect();
        let Some(owner) = owners.iter().copied().max_by_key(|owner| owner.config_epoch()) else {
            // Keys in an unassigned slot cannot be migrated, so a node that has keys claims the slot first.
            return RepairStep::Claim { claimant: self.key_holder().unwrap_or(target), owner: None };
        };
        if let Some(older) = owners.iter().copied().find(|other| other.id != owner.id) {
            return RepairStep::Withdraw { older, newer: owner };
        }
        if let Some(holder) = self.key_holder() {
            return RepairStep::Fetch(holder);
        }
        if owner.id == target.id {
            return RepairStep::Close;
        }
        if owner.slot_state(slot).flag != Some(Flag::Migrating(target.id.clone())) {
            return RepairStep::Open(owner);
        }
        RepairStep::Claim { claimant: target, owner: Some(owner) }
    }

    /// Returns the probes of all primaries, with the target last.
    pub fn all(&self) -> impl Iterator<Item = &NodeProbe> {
        self.others.iter().chain([&self.target])
    }

    /// Returns a node other than the target that has keys in the slot.
    pub fn key_holder(&self) -> Option<&NodeProbe> {
        self.others.iter().find(|other| other.slot_state(self.slot).keys > 0)
    }

    /// If the slot is half-moved, returns the index in `others` of the node that has the moved keys. The slot is
    /// half-moved if the target is its only owner, has it `MIGRATING`, and another node has keys in it.
    ///
    /// The `MIGRATING` flag can name the wrong node: the receiver may have failed over, and after a failed `MIGRATE`,
    /// the driver points the flag at a third primary to keep clients away from stale copies.
    pub fn find_receiver(&self) -> Option<usize> {
        let slot = self.slot;
        let Some(Flag::Migrating(named)) = self.target.flag(slot) else { return None };
        // Prefer a node with keys, then one that imports the slot, then the one that the target names.
        let (index, receiver) = self.others.iter().enumerate().max_by_key(|(_, other)| {
            let state = other.slot_state(slot);
            (state.keys > 0, other.imports_slot(slot), other.id == *named, state.keys)
        })?;
        let is_only_owner = self.target.owns(slot) && !self.others.iter().any(|other| other.owns(slot));
        (is_only_owner && receiver.slot_state(slot).keys > 0).then_some(index)
    }

    /// Returns whether the target owns the slot and no node has it open.
    pub fn is_closed(&self) -> bool {
        matches!(self.next_step(), RepairStep::Close)
            && self.all().all(|probe| probe.slot_state(self.slot).flag.is_none())
    }

    /// Finds any slot of `server`, not only the surveyed one, that another node claims with an equal or higher config
    /// epoch. Returns it with that node. If `server` raised its epoch now, it would win that slot back, and the other
    /// node would delete its keys.
    pub fn find_superseded_claim(&self, server: &NodeProbe) -> Option<(Slot, &NodeProbe)> {
        let claimed: SlotSet = server.owned().collect();
        let mut newer =
            self.all().filter(|other| other.id != server.id && other.config_epoch() >= server.config_epoch());
        newer.find_map(|other| Some((other.owned().find(|slot| claimed.contains(*slot))?, other)))
    }
}
