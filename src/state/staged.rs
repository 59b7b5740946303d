//! Desired-state changes submitted with a plan. They are recorded so that rejecting or withdrawing the plan can revert
//! them.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::domain::{Intent, NodeId, NodeState, ShardId, SlotSet, Weight};

/// The desired-state changes made by a plan and by the plans that it superseded.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedChanges {
    /// Nodes added.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub nodes: BTreeSet<NodeId>,
    /// Requested node states, including those that were already in effect.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub states: BTreeMap<NodeId, BeforeAfter<NodeState>>,
    /// Requested shard settings, including those that were already in effect.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub shards: BTreeMap<ShardId, StagedSettings>,
    /// Shards that the plan would fill but that have since been removed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub removed_shards: BTreeSet<ShardId>,
}

/// A value before and after.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeforeAfter<T> {
    /// The old value.
    pub from: T,
    /// The new value.
    pub to: T,
}

/// Requested changes to one shard's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StagedSettings {
    /// The weight.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub weight: Option<BeforeAfter<Weight>>,
    /// The lower bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_slots: Option<BeforeAfter<Option<u16>>>,
    /// The upper bound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_slots: Option<BeforeAfter<Option<u16>>>,
    /// The pins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<BeforeAfter<SlotSet>>,
}

impl StagedChanges {
    /// Combines these changes with those of a superseded plan, keeping the oldest `from` and the newest `to` values.
    pub(super) fn merge(self, earlier: Self) -> Self {
        let Self { mut nodes, mut states, mut shards, .. } = earlier;
        nodes.extend(self.nodes);
        for (node, diff) in self.states {
            states.entry(node).and_modify(|first| first.to = diff.to).or_insert(diff);
        }
        for (shard, later) in self.shards {
            let settings = shards.entry(shard).or_default();
            merge_setting(&mut settings.weight, later.weight);
            merge_setting(&mut settings.min_slots, later.min_slots);
            merge_setting(&mut settings.max_slots, later.max_slots);
            merge_setting(&mut settings.pinned, later.pinned);
        }
        Self { nodes, states, shards, removed_shards: self.removed_shards }
    }

    /// Returns a copy without the removed `nodes` and `shards`, or `None` if it refers to none of them. This protects a
    /// node or shard that later reuses an id from being reverted.
    pub(super) fn without(
        &self,
        nodes: &BTreeSet<NodeId>,
        shards: &BTreeSet<ShardId>,
        intent: &Intent,
    ) -> Option<Self> {
        let intended = intent.add.iter().map(|(shard, _)| shard);
        let removed_shards: Vec<_> =
            intended.filter(|id| shards.contains(*id) && !self.removed_shards.contains(*id)).collect();
        let has_nodes = nodes.iter().any(|id| self.nodes.contains(id) || self.states.contains_key(id));
        if removed_shards.is_empty() && !has_nodes && !shards.iter().any(|id| self.shards.contains_key(id)) {
            return None;
        }
        let mut remaining = self.clone();
        remaining.nodes.retain(|id| !nodes.contains(id));
        remaining.states.retain(|id, _| !nodes.contains(id));
        remaining.shards.retain(|id, _| !shards.contains(id));
        remaining.removed_shards.extend(removed_shards.into_iter().cloned());
        Some(remaining)
    }

    /// Whether no changes are recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.states.is_empty() && self.shards.is_empty() && self.removed_shards.is_empty()
    }
}

fn merge_setting<T>(first: &mut Option<BeforeAfter<T>>, later: Option<BeforeAfter<T>>) {
    match (first, later) {
        (Some(first), Some(later)) => first.to = later.to,
        (first @ None, later) => *first = later,
        (Some(_), None) => {}
    }
}
