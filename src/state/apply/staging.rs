//! Records the desired-state changes submitted with a plan.

use crate::domain::{NodeId, Shard, ShardId};
use crate::state::{BeforeAfter, Change, Cluster, StagedChanges};

impl StagedChanges {
    /// Records the effect of `changes`. Imports, address changes and removals cannot be reverted and are ignored.
    pub(super) fn from_changes(changes: &[Change], before: &Cluster, after: &Cluster) -> Self {
        let mut staged = Self::default();
        for change in changes {
            match change {
                Change::AddNode { node, .. } => {
                    staged.nodes.insert(node.id.clone());
                }
                Change::DrainNode { node, .. } | Change::UndrainNode { node } => {
                    staged.record_state(node, before, after);
                }
                Change::DrainShard { shard } | Change::UndrainShard { shard } => {
                    let nodes = before.shards.get(shard).into_iter().flat_map(|shard| shard.value.nodes());
                    nodes.for_each(|node| staged.record_state(node, before, after));
                }
                Change::SetShard { shard, weight, min_slots, max_slots, pinned, .. } => {
                    let requested = [weight.is_some(), min_slots.is_some(), max_slots.is_some(), pinned.is_some()];
                    staged.record_settings(shard, requested, before, after);
                }
                Change::Import { .. } | Change::SetNode { .. } | Change::RemoveNode { .. } => {}
            }
        }
        staged
    }

    fn record_state(&mut self, node: &NodeId, before: &Cluster, after: &Cluster) {
        if let (Some(from), Some(to)) = (before.nodes.get(node), after.nodes.get(node)) {
            self.states.insert(node.clone(), BeforeAfter { from: from.value.state, to: to.value.state });
        }
    }

    fn record_settings(&mut self, id: &ShardId, requested: [bool; 4], before: &Cluster, after: &Cluster) {
        let (Some(from), Some(to)) = (before.shards.get(id), after.shards.get(id)) else { return };
        let (from, to) = (&from.value, &to.value);
        let [weight, min_slots, max_slots, pinned] = requested;
        let settings = self.shards.entry(id.clone()).or_default();
        settings.weight = diff(weight, from, to, |shard| shard.weight).or(settings.weight.take());
        settings.min_slots = diff(min_slots, from, to, |shard| shard.min_slots).or(settings.min_slots.take());
        settings.max_slots = diff(max_slots, from, to, |shard| shard.max_slots).or(settings.max_slots.take());
        settings.pinned = diff(pinned, from, to, |shard| shard.pinned.clone()).or(settings.pinned.take());
    }
}

fn diff<T>(requested: bool, from: &Shard, to: &Shard, of: impl Fn(&Shard) -> T) -> Option<BeforeAfter<T>> {
    requested.then(|| BeforeAfter { from: of(from), to: of(to) })
}
