//! Remembers which shard had a slot before its present owner, so that a plan can send the slot back there. The
//! controller builds an [`OwnerHistory`] from finished plans.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ShardId, Slot, SlotRange, SlotSet};

/// The previous owners of moved slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OwnerHistory {
    /// For each shard, the slots that it is the previous owner of.
    previous_owner: BTreeMap<ShardId, SlotSet>,
    /// For each shard, the slots whose latest move went to that shard.
    latest_target: BTreeMap<ShardId, SlotSet>,
    /// The slots whose latest move has been recorded.
    recorded: SlotSet,
    /// Slots that were taken from a lost shard. Their earlier moves are ignored.
    reassigned: SlotSet,
}

impl OwnerHistory {
    /// Records a past move. Call this in reverse chronological order.
    ///
    /// A slot's previous owner is the source of its latest move. The exception is a round trip: if the slot moved from
    /// A to B and back to A, then B held it only temporarily and the slot has no previous owner. The same applies to a
    /// longer trip that ends at A.
    pub fn record_move(&mut self, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) {
        let mut moved = SlotSet::new();
        for range in ranges {
            moved.insert_range(*range);
        }
        if let Some(returned) = self.latest_target.get(from) {
            // This older move took these slots from the shard to which their latest move has returned them.
            let mut round_trips = moved.intersection(returned);
            round_trips.remove_all(&self.reassigned);
            if !round_trips.is_empty() {
                for slots in self.previous_owner.values_mut() {
                    slots.remove_all(&round_trips);
                }
            }
        }
        // For the slots without a record, this is the latest move.
        moved.remove_all(&self.recorded);
        if !moved.is_empty() {
            self.recorded.insert_all(&moved);
            self.previous_owner.entry(from.clone()).or_default().insert_all(&moved);
            self.latest_target.entry(to.clone()).or_default().insert_all(&moved);
        }
    }

    /// Like [`Self::record_move`], for slots that were reassigned because all nodes of shard `from` were dead.
    ///
    /// This never counts as a round trip. If a slot moved from A to B, and fell back to A only because B died, then B
    /// remains its previous owner and regains it after a recovery.
    pub fn record_loss(&mut self, from: &ShardId, to: &ShardId, ranges: &[SlotRange]) {
        self.record_move(from, to, ranges);
        for range in ranges {
            self.reassigned.insert_range(*range);
        }
    }

    /// Returns the slot's previous owner, if known.
    #[must_use]
    pub fn previous_owner(&self, slot: Slot) -> Option<&ShardId> {
        if !self.recorded.contains(slot) {
            return None;
        }
        let (id, _) = self.previous_owner.iter().find(|(_, slots)| slots.contains(slot))?;
        Some(id)
    }

    /// Returns the slots whose previous owner is `shard`.
    pub(super) fn former_slots(&self, shard: &ShardId) -> Option<&SlotSet> {
        self.previous_owner.get(shard)
    }

    /// Whether no move has been recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.previous_owner.is_empty()
    }
}
