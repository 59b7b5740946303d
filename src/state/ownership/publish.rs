//! Turns the ownership numbers and the overlaps into what clients see in the topology.
//!
//! An *ownership number* is a counter of a slot or node that cache clients put in front of their keys, and that rises
//! to hide values which may be outdated.

use slotkeeper_core::domain::{KeyLayout, Moving, Serving, SlotNumbers, SlotRange};

use crate::state::Cluster;

/// The driver `none` publishes `generation * NUMBERS_PER_GENERATION + number`. The *generation* is the Unix time in
/// seconds at which the cluster was created or last restored from a backup. A restore thus skips far more numbers than
/// can have been used since the backup. The sum stays below 2^53, so that JSON parsers read it exactly.
const NUMBERS_PER_GENERATION: u64 = 1_000_000;

impl Cluster {
    /// Returns how clients hash and store keys.
    pub(in crate::state) fn key_layout(&self) -> KeyLayout {
        let hash_tags = self.policy.hash_tags;
        // With plain keys, clients that do not use slotkeeper can share the cache, and they write only to primaries.
        // Replicas are then out of date. No numbers are published, which tells all clients not to use a replica as a
        // copy.
        if self.policy.plain_keys {
            return KeyLayout { hash_tags, ..KeyLayout::default() };
        }
        let ownership = &self.ownership;
        KeyLayout {
            hash_tags,
            numbers: self.publish_numbers(),
            previous: ownership.previous.clone(),
            nodes: ownership.nodes.iter().filter_map(|(id, node)| Some((id.clone(), node.number?))).collect(),
        }
    }

    /// Returns the numbers of the slots as clients see them. With the driver `none`, they include the generation, so
    /// that every fencing token after a restore from a backup exceeds those from before it.
    fn publish_numbers(&self) -> SlotNumbers {
        if !self.driver.capabilities().fences_owners {
            return self.ownership.slots.clone();
        }
        let offset = self.generation.0 * NUMBERS_PER_GENERATION;
        let mut numbers = SlotNumbers::default();
        for (range, number) in self.ownership.slots.runs() {
            numbers.set(range, offset + number);
        }
        numbers
    }

    /// Returns the moving ranges as clients see them. In a cache, these are the overlaps. They are split where the
    /// previous number changes, and adjacent ones that agree are merged.
    #[must_use]
    pub fn published_moves(&self) -> Vec<Moving> {
        if self.driver.capabilities().moves_data {
            return self.moving.clone();
        }
        let previous = &self.ownership.previous;
        let mut all: Vec<_> =
            self.moving.iter().chain(self.ownership.overlaps.iter().map(|overlap| &overlap.moving)).collect();
        all.sort_by_key(|moving| moving.range);
        let mut moves: Vec<Moving> = Vec::new();
        for moving in all {
            // This skips the slots without a previous number, whose overlap has ended.
            for (range, number) in previous.runs_in(moving.range) {
                if let Some(last) = moves.last_mut() {
                    let is_adjacent = last.range.last().index() + 1 == range.first().index();
                    let has_same_shards = last.from == moving.from && last.to == moving.to;
                    if is_adjacent && has_same_shards && previous.get(last.range.last()) == number {
                        last.range = SlotRange::new(last.range.first(), range.last()).unwrap_or(range);
                        continue;
                    }
                }
                // `Serving::To` says that the new owner already serves the range.
                moves.push(Moving { range, serving: Serving::To, ..moving.clone() });
            }
        }
        moves
    }

    /// Whether a slot that returns to a node exposes the values that the node cached earlier. That is so in a cache
    /// with plain keys.
    #[must_use]
    pub const fn can_revive_values(&self) -> bool {
        self.driver.capabilities().caches_values && self.policy.plain_keys
    }
}
