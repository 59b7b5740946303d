//! Records which slots and shards changed between published topology versions, so that a client can be sent a delta
//! instead of the full topology.
//!
//! Only slot ranges and shard IDs are stored. A delta takes their values from the newest topology.
//!
//! A change of the ownership number of a slot or a node counts as a change of that slot, or of the node's shard.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use slotkeeper_core::domain::{ShardId, SlotRange, SlotSet, Topology, TopologyShard, Version};

/// The maximum number of topology versions whose changes are kept.
const HISTORY_MAX: usize = 1024;
/// Maximum total number of ranges and shards in the history.
const ENTRIES_MAX: usize = 16_384;

/// The difference between two topology versions that this member published consecutively.
#[derive(Debug)]
struct Change {
    /// The earlier version.
    base: Version,
    slots: Vec<SlotRange>,
    /// Shards that were added, removed, or changed in anything other than their slots.
    shards: Vec<ShardId>,
}

/// Recent changes of one cluster, oldest first. All have the same generation.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    history: VecDeque<Arc<Change>>,
    /// Total size of `history`, as counted by [`Change::entries`].
    entries: usize,
}

impl Change {
    fn between(previous: &Topology, current: &Topology) -> Self {
        // A changed shard appears in both lists, and the set keeps it once.
        let removed = previous.shards.iter().filter(|shard| !is_unchanged(shard, previous, current));
        let added = current.shards.iter().filter(|shard| !is_unchanged(shard, current, previous));
        let shards: BTreeSet<&ShardId> = removed.chain(added).map(|shard| &shard.id).collect();
        Self {
            base: previous.version,
            slots: changed_slots(previous, current),
            shards: shards.into_iter().cloned().collect(),
        }
    }

    /// Returns the size of this change. An empty one counts as 1.
    fn entries(&self) -> usize {
        1 + self.slots.len() + self.shards.len()
    }
}

/// Returns whether `shard` of `topology` is the same in `other`, including the numbers and run IDs of its nodes.
fn is_unchanged(shard: &TopologyShard, topology: &Topology, other: &Topology) -> bool {
    let Ok(index) = other.shards.binary_search_by(|candidate| candidate.id.cmp(&shard.id)) else { return false };
    other.shards[index] == *shard
        && shard.nodes().all(|node| topology.keys.nodes.get(&node.id) == other.keys.nodes.get(&node.id))
        && shard.nodes().all(|node| topology.keys.run_ids.get(&node.id) == other.keys.run_ids.get(&node.id))
}

/// Returns the slots whose owner or ownership number changed.
fn changed_slots(previous: &Topology, current: &Topology) -> Vec<SlotRange> {
    let mut slots = current.table.changed_since(&previous.table);
    // A run is a range of slots with the same number.
    for (range, number) in current.keys.numbers.runs() {
        let differing = previous.keys.numbers.runs_in(range).filter(|(_, old)| *old != number);
        differing.for_each(|(range, _)| slots.insert_range(range));
    }
    slots.ranges()
}

impl Changes {
    /// Returns a copy of the history with the changes from `previous` to `current` appended. Returns an empty history
    /// if they differ in something that a delta cannot express.
    pub fn with_publication(&self, previous: &Topology, current: &Topology) -> Self {
        // The cluster was recreated or restored from a backup, or its clients must treat keys differently: they start
        // or stop using hash tags, or plain keys.
        if previous.cluster_id != current.cluster_id
            || previous.version.generation != current.version.generation
            || previous.keys.hash_tags != current.keys.hash_tags
            || previous.keys.is_plain() != current.keys.is_plain()
        {
            return Self::default();
        }
        let change = Change::between(previous, current);
        let mut changes = self.clone();
        changes.entries += change.entries();
        changes.history.push_back(Arc::new(change));
        while changes.history.len() > HISTORY_MAX || changes.entries > ENTRIES_MAX {
            let Some(oldest) = changes.history.pop_front() else { break };
            changes.entries -= oldest.entries();
        }
        changes
    }

    /// Returns the slots and shards that may have changed since `version`, or `None` if it is not in the history.
    ///
    /// The version must match exactly, because a member can skip versions. Suppose that version 11 moves a slot,
    /// version 12 moves it back, and this member has published only 10 and 12. A client has 11 from another member. The
    /// change from 10 to 12 does not mention the slot, so a delta built from it would leave that client with the wrong
    /// owner.
    pub fn since(&self, version: Version) -> Option<(SlotSet, BTreeSet<ShardId>)> {
        let first = self.history.binary_search_by_key(&version, |change| change.base).ok()?;
        let mut slots = SlotSet::new();
        let mut shards = BTreeSet::new();
        for change in self.history.range(first..) {
            change.slots.iter().for_each(|range| slots.insert_range(*range));
            shards.extend(change.shards.iter().cloned());
        }
        Some((slots, shards))
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{ClusterName, DriverKind};

    use super::*;
    use crate::state::State;
    use crate::state::fixture::{command, create, id, import};

    #[test]
    fn new_run_id_changes_the_shard_of_its_node() {
        let mut state = State::default();
        for op in [create("main", DriverKind::Cache), import("main", &[("a", "0-9"), ("b", "10-16383")])] {
            state.apply(&command(0, op)).outcome.unwrap();
        }
        let previous = state.clusters[&id::<ClusterName>("main")].topology();
        let mut current = previous.clone();
        current.keys.run_ids.insert(previous.shards[1].primary.id.clone(), "new".to_owned());
        assert_eq!(Change::between(&previous, &current).shards, [id::<ShardId>("b")]);
    }
}
