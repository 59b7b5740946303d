//! Gives a slot a new ownership number after each command that changes where its values are, or whether they are valid.
//!
//! A *moved* slot belongs to another shard than before. It keeps its former number as its previous one, so that cache
//! clients can still read its values on the previous owner. An *emptied* slot has values that cannot be trusted, so it
//! gets no previous number.
//!
//! An *ownership number* is a counter of a slot or node that cache clients put in front of their keys, and that rises
//! to hide values which may be outdated.

use slotkeeper_core::domain::{SlotNumbers, SlotRange, SlotSet};

use super::Ownership;
use super::nodes::PrimaryChanges;
use crate::state::Cluster;

impl Cluster {
    /// Renews the numbers that a command requires, and ends the overlaps that it makes unsafe. `before` is the cluster
    /// before the command.
    pub(in crate::state) fn update_ownership(&mut self, before: &Self) {
        // Keys that migrate with their slots need no numbers.
        if self.driver.capabilities().moves_data {
            // Keep `latest`, so that no number is used twice if the cluster becomes a cache again.
            self.ownership = Ownership { latest: self.ownership.latest, ..Ownership::default() };
            return;
        }
        let starts_afresh = self.has_new_key_layout(before);
        if starts_afresh {
            self.ownership.latest += 1;
        }
        // Start at the generation, which is a Unix time. After a restore, that skips the numbers that were used since
        // the backup.
        self.ownership.latest = self.ownership.latest.max(self.generation.0);

        // Nodes come before slots, because numbering them can raise `latest`. It visits every node, so it is skipped
        // for the many commands that only move slots.
        let may_affect_nodes = starts_afresh || !self.has_same_node_records(before);
        let primaries = if may_affect_nodes { self.number_nodes(before) } else { PrimaryChanges::default() };

        let moved = self.table.changed_since(&before.table);
        let mut emptied = self.list_outdated_slots(&primaries);
        if starts_afresh {
            emptied.insert_range(SlotRange::ALL);
        }
        let previous = self.take_previous_numbers(before, &moved, &emptied);
        let mut renewed = moved;
        for range in emptied.ranges() {
            renewed.insert_range(range);
        }
        self.ownership.renew(&renewed);

        if self.driver.capabilities().fences_owners {
            // The numbers are the fencing tokens of workers, and must only rise, so no slot may return to a former one.
            // Workers have no values to fetch either, so the previous numbers are dropped.
            return;
        }
        if !starts_afresh && !renewed.is_empty() {
            self.restore_returned_numbers(before, &primaries.replaced);
        }
        self.prune_overlaps(&renewed, &primaries.replaced, &previous);
    }

    /// Whether the cluster has no numbers yet, or its clients must hash or store their keys differently than `before`.
    fn has_new_key_layout(&self, before: &Self) -> bool {
        self.ownership.slots.is_empty()
            || self.driver != before.driver
            || self.policy.hash_tags != before.policy.hash_tags
            || self.policy.plain_keys != before.policy.plain_keys
    }

    /// Returns the slots of the shards whose new primary may have missed writes, or must fence the old one.
    fn list_outdated_slots(&self, primaries: &PrimaryChanges) -> SlotSet {
        let mut slots = SlotSet::new();
        for range in primaries.outdated.iter().flat_map(|shard| self.table.ranges_of(shard)) {
            slots.insert_range(range);
        }
        slots
    }

    /// Removes the previous numbers from the cluster, and returns them as they are after this command. `prune_overlaps`
    /// stores back those that an overlap still needs.
    fn take_previous_numbers(&mut self, before: &Self, moved: &SlotSet, emptied: &SlotSet) -> SlotNumbers {
        let mut previous = std::mem::take(&mut self.ownership.previous);
        for (range, number) in moved.ranges().into_iter().flat_map(|range| before.ownership.slots.runs_in(range)) {
            previous.set(range, number);
        }
        for range in emptied.ranges() {
            // The number 0 means none.
            previous.set(range, 0);
        }
        previous
    }
}
