//! Pending changes: edits to nodes and shards, such as additions and drains, that are waiting for a rollout.
//!
//! A change is visible in the cluster at once, and an undo log keeps the value that it replaced. The pending changes
//! belong to the cluster's unfinished plan or, if there is none, to the next plan proposed. If that plan succeeds, they
//! become permanent. If a new plan supersedes it, the new plan inherits them. If it ends in any other way, they are
//! undone. See `docs/decisions/0026-pending-changes.md`.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Address, NodeId, NodeState, PrincipalName, Shard, ShardId, ShardState, SharedMap, SlotRange, SlotSet, Weight,
};

use super::{Change, Cluster, PlanRecord};

/// The values that a cluster's pending changes replaced. Every entry refers to an existing node or shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoLog {
    pub(super) added: SharedMap<NodeId, ()>,
    pub(super) states: SharedMap<NodeId, NodeState>,
    pub(super) settings: SharedMap<ShardId, ShardSettings>,
    /// The principals that made the changes.
    pub authors: BTreeSet<PrincipalName>,
}

/// The settings that determine which slots a shard should own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardSettings {
    /// Relative share of the slots.
    pub weight: Weight,
    /// Minimum slot count.
    pub min_slots: Option<u16>,
    /// Maximum slot count.
    pub max_slots: Option<u16>,
    /// Slots that must not leave the shard.
    pub pinned: Vec<SlotRange>,
}

/// A change to one node or shard that is waiting for a rollout. Repeated edits of the same value count as one change,
/// from the original value to the current one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum PendingChange {
    /// A node was added.
    AddNode { node: NodeId, address: Address, shard: ShardId },
    /// A node was drained, undrained or marked as lost.
    SetState { node: NodeId, from: NodeState, to: NodeState },
    /// A shard's weight, minimum or maximum slot count, or pinned slots were changed.
    SetShard { shard: ShardId, from: ShardSettings, to: ShardSettings },
}

impl From<&Shard> for ShardSettings {
    fn from(shard: &Shard) -> Self {
        let Shard { weight, min_slots, max_slots, .. } = *shard;
        Self { weight, min_slots, max_slots, pinned: shard.pinned.ranges() }
    }
}

impl UndoLog {
    /// Whether no change is pending.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.states.is_empty() && self.settings.is_empty()
    }
}

impl PlanRecord {
    /// Whether the plan adds this node or changes its state.
    #[must_use]
    pub fn changes_node(&self, id: &NodeId) -> bool {
        self.changes.iter().any(|change| match change {
            PendingChange::AddNode { node, .. } | PendingChange::SetState { node, .. } => node == id,
            PendingChange::SetShard { .. } => false,
        })
    }
}

impl Cluster {
    /// Lists the pending changes: added nodes, then node states, then shard settings, each sorted by id.
    #[must_use]
    pub fn pending_changes(&self) -> Vec<PendingChange> {
        let added = self.undo.added.keys().map(|node| PendingChange::AddNode {
            node: node.clone(),
            address: Address::from(&self.nodes[node].value),
            shard: self.shards.containing(node).expect("every node is in a shard").clone(),
        });
        let states = self.undo.states.iter().map(|(node, from)| PendingChange::SetState {
            node: node.clone(),
            from: *from,
            to: self.nodes[node].value.state,
        });
        let settings = self.undo.settings.iter().map(|(shard, from)| PendingChange::SetShard {
            shard: shard.clone(),
            from: from.clone(),
            to: ShardSettings::from(&self.shards[shard].value),
        });
        added.chain(states).chain(settings).collect()
    }

    /// Lists the lost nodes that a pending change returns to service.
    #[must_use]
    pub fn returning_nodes(&self) -> Vec<NodeId> {
        self.undo.states.iter().filter(|(_, from)| **from == NodeState::Lost).map(|(node, _)| node.clone()).collect()
    }

    /// Whether a pending drain is incomplete: the node's shard is draining but still owns slots, for example because
    /// they are pinned to it.
    #[must_use]
    pub fn has_unfinished_drain(&self) -> bool {
        let mut shards = self.undo.states.keys().filter_map(|node| self.shards.containing(node));
        shards.any(|id| self.shards[id].value.state == ShardState::Draining && self.table.count_of(id) > 0)
    }

    /// Returns the changes that were discarded when a plan was aborted, so that they can be applied again. Skips the
    /// nodes and settings that were changed or removed since.
    #[must_use]
    pub fn remaining_changes(&self, aborted: &PlanRecord) -> Vec<Change> {
        let restore = |change: &PendingChange| match change {
            PendingChange::AddNode { node, address, .. } => {
                let current = &self.nodes.get(node)?.value;
                (current.state == NodeState::Draining && Address::from(current) == *address)
                    .then(|| Change::UndrainNode { node: node.clone() })
            }
            PendingChange::SetState { node, from, to } => {
                (self.nodes.get(node)?.value.state == *from).then(|| match to {
                    NodeState::Active => Change::UndrainNode { node: node.clone() },
                    _ => Change::DrainNode { node: node.clone(), lost: *to == NodeState::Lost },
                })
            }
            PendingChange::SetShard { shard, from, to } => {
                let current = &self.shards.get(shard)?.value;
                Some(Change::SetShard {
                    shard: shard.clone(),
                    if_match: None,
                    weight: (current.weight == from.weight && from.weight != to.weight).then_some(to.weight),
                    min_slots: (current.min_slots == from.min_slots).then_some(to.min_slots),
                    max_slots: (current.max_slots == from.max_slots).then_some(to.max_slots),
                    pinned: (current.pinned == self.owned_slots(shard, &from.pinned))
                        .then(|| self.owned_slots(shard, &to.pinned).ranges()),
                })
            }
        };
        aborted.discarded.iter().filter_map(restore).collect()
    }

    /// Returns the slots in `ranges` that `shard` owns. Used when restoring pinned slots, because a shard can pin only
    /// its own slots.
    pub(super) fn owned_slots(&self, shard: &ShardId, ranges: &[SlotRange]) -> SlotSet {
        ranges.iter().flat_map(|range| range.slots()).filter(|slot| self.table.owner(*slot) == Some(shard)).collect()
    }

    /// Records in the undo log how the nodes and shards differ from `before`. A value that was changed back to its
    /// original is dropped from the log.
    pub(super) fn record_undo(&mut self, before: &Self) {
        let undo = &mut self.undo;
        for (id, old, new) in before.nodes.differences(&self.nodes, Arc::ptr_eq) {
            if old.is_none() {
                undo.added.insert(id.clone(), ());
            } else if new.is_none() {
                undo.added.remove(id);
            }
            let old = old.map_or(NodeState::Active, |old| old.value.state);
            keep_original(&mut undo.states, id, old, new.map(|new| &new.value.state));
        }
        for (id, old, new) in before.shards.differences(&self.shards, Arc::ptr_eq) {
            let Some(old) = old else { continue };
            let new = new.map(|new| ShardSettings::from(&new.value));
            keep_original(&mut undo.settings, id, ShardSettings::from(&old.value), new.as_ref());
        }
        if undo.is_empty() {
            undo.authors.clear();
        }
    }
}

/// Stores `old` as the original value of `key`, unless one is already stored. Removes the entry if `new` equals the
/// original or is `None`.
fn keep_original<K: Ord + Clone, V: PartialEq + Clone>(log: &mut SharedMap<K, V>, key: &K, old: V, new: Option<&V>) {
    let original = log.remove(key).unwrap_or(old);
    if new.is_some_and(|new| *new != original) {
        log.insert(key.clone(), original);
    }
}
