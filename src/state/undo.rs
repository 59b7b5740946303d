//! The undo log of a rollout.
//!
//! A plan's changes can add a node, drain one, declare one lost, or change the settings of a shard.
//!
//! The start of the rollout applies the changes, and the undo log keeps the values that they replaced. If a plan raises
//! a shard's weight from 1 to 2, the log has the weight 1, and a rollback restores it. `apply::discard` does that.
//! Without a rollout, the log is empty.
//!
//! The log also answers what a plan changes. The controller applies the changes to a copy of the cluster, and reads
//! their net effect from the copy's log as a list of [`Edit`]s. Reviewers see that list.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    Address, NodeId, NodeState, Shard, ShardId, ShardState, SharedMap, SlotRange, SlotSet, Weight, Zone,
};

use super::{Change, Cluster, Place, PlanRecord};

/// The values that the changes of a plan replaced. Every entry refers to an existing node or shard.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoLog {
    /// The nodes that the plan has added. The map serves as a set.
    pub(super) added: SharedMap<NodeId, ()>,
    /// The former state of each node whose state the plan has changed.
    pub(super) states: SharedMap<NodeId, NodeState>,
    /// The former settings of each shard whose settings the plan has changed.
    pub(super) settings: SharedMap<ShardId, ShardSettings>,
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

/// The net effect of the changes of a plan on one node or shard.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub enum Edit {
    /// A node was added.
    AddNode { node: NodeId, address: Address, shard: ShardId },
    /// A node was drained, undrained or marked as lost.
    SetState { node: NodeId, from: NodeState, to: NodeState },
    /// A shard's weight, minimum or maximum slot count, or pinned slots were changed.
    SetShard { shard: ShardId, from: ShardSettings, to: ShardSettings },
    /// A node got another zone.
    SetZone { node: NodeId, to: Option<Zone> },
    /// A node got another address.
    SetAddress { node: NodeId, to: Address },
    /// A node was deleted from the record at once, because no command had to run on any server for that.
    RemoveNode { node: NodeId, address: Address },
}

impl From<&Shard> for ShardSettings {
    fn from(shard: &Shard) -> Self {
        let Shard { weight, min_slots, max_slots, .. } = *shard;
        Self { weight, min_slots, max_slots, pinned: shard.pinned.ranges() }
    }
}

impl UndoLog {
    /// Whether the changes have had no effect.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.states.is_empty() && self.settings.is_empty()
    }
}

impl PlanRecord {
    /// Whether the plan adds this node or changes its state.
    #[must_use]
    pub fn changes_node(&self, id: &NodeId) -> bool {
        self.edits.iter().any(|edit| match edit {
            Edit::AddNode { node, .. } | Edit::SetState { node, .. } => node == id,
            _ => false,
        })
    }

    /// Returns the shards that the start of the plan creates.
    pub fn list_founded_shards(&self) -> impl Iterator<Item = &ShardId> {
        self.derivation.changes.iter().filter_map(|change| match change {
            Change::AddNode { place: Place::NewShard { shard, .. }, .. } => Some(shard),
            _ => None,
        })
    }

    /// Whether the plan changes this node, or has an action for it.
    #[must_use]
    pub fn involves_node(&self, id: &NodeId) -> bool {
        self.changes_node(id) || self.plan.body.actions.iter().any(|action| action.kind.nodes().contains(&id))
    }
}

impl Cluster {
    /// Lists the edits in the undo log: added nodes, then node states, then shard settings, each sorted by id.
    #[must_use]
    pub fn list_edits(&self) -> Vec<Edit> {
        let added = self.undo.added.keys().map(|node| Edit::AddNode {
            node: node.clone(),
            address: Address::from(&self.nodes[node].value),
            shard: self.shards.containing(node).expect("every node is in a shard").clone(),
        });
        let states = self.undo.states.iter().map(|(node, from)| Edit::SetState {
            node: node.clone(),
            from: *from,
            to: self.nodes[node].value.state,
        });
        let settings = self.undo.settings.iter().map(|(shard, from)| Edit::SetShard {
            shard: shard.clone(),
            from: from.clone(),
            to: ShardSettings::from(&self.shards[shard].value),
        });
        added.chain(states).chain(settings).collect()
    }

    /// Lists all differences between `before` and `self`, which must be a result of `before.with_changes(..)`. Besides
    /// the edits in the undo log, these are new zones, new addresses and removed nodes. The log does not record those
    /// three, so a rollback leaves them in place.
    #[must_use]
    pub fn list_edits_since(&self, before: &Self) -> Vec<Edit> {
        let mut edits = self.list_edits();
        for (id, old, new) in before.nodes.differences(&self.nodes, Arc::ptr_eq) {
            let Some(old) = old else { continue };
            let old_address = Address::from(&old.value);
            let Some(new) = new else {
                edits.push(Edit::RemoveNode { node: id.clone(), address: old_address });
                continue;
            };
            if new.value.zone != old.value.zone {
                edits.push(Edit::SetZone { node: id.clone(), to: new.value.zone.clone() });
            }
            // Two nodes cannot share an address. If a new node takes over this one's address, this one gets a made-up
            // placeholder address. That is bookkeeping, and reviewers need not see it.
            let new_address = Address::from(&new.value);
            if new_address != old_address && !new_address.is_placeholder() {
                edits.push(Edit::SetAddress { node: id.clone(), to: new_address });
            }
        }
        edits
    }

    /// Lists the lost nodes that the changes return to service.
    #[must_use]
    pub fn returning_nodes(&self) -> Vec<NodeId> {
        self.undo.states.iter().filter(|(_, from)| **from == NodeState::Lost).map(|(node, _)| node.clone()).collect()
    }

    /// Whether a drain in the undo log is incomplete: the node's shard is draining but still owns slots, for example
    /// because they are pinned to it.
    #[must_use]
    pub fn has_unfinished_drain(&self) -> bool {
        let mut shards = self.undo.states.keys().filter_map(|node| self.shards.containing(node));
        shards.any(|id| self.shards[id].value.state == ShardState::Draining && self.table.count_of(id) > 0)
    }

    /// Returns the slots in `ranges` that `shard` owns. Used when restoring pinned slots, because a shard can pin only
    /// its own slots.
    pub(super) fn owned_slots(&self, shard: &ShardId, ranges: &[SlotRange]) -> SlotSet {
        ranges.iter().flat_map(|range| range.slots()).filter(|slot| self.table.owner(*slot) == Some(shard)).collect()
    }

    /// Records in the undo log how the nodes and shards differ from `before`. A value that was changed back to its
    /// original is dropped from the log.
    pub(super) fn record_undo(&mut self, before: &Self) {
        let mut undo = std::mem::take(&mut self.undo);
        // `differences` yields each changed entry. `old` is `None` for an added node, and `new` for a removed one.
        for (id, old, new) in before.nodes.differences(&self.nodes, Arc::ptr_eq) {
            if old.is_none() {
                undo.added.insert(id.clone(), ());
            } else if new.is_none() {
                // The node was removed, so a rollback has nothing to do for it.
                undo.added.remove(id);
            }
            let original_state = match (old, new) {
                (Some(old), _) => old.value.state,
                // A repair adds this node at the address of a node that was draining already, and the new node drains
                // in its place. This plan did not begin the drain, so its rollback must not make the node active.
                (None, Some(new)) if self.continues_drain(&new.value) => NodeState::Draining,
                // Any other new node counts as added in the active state, so a drain in the same plan shows as an edit.
                (None, _) => NodeState::Active,
            };
            keep_original(&mut undo.states, id, original_state, new.map(|new| &new.value.state));
        }
        for (id, old, new) in before.shards.differences(&self.shards, Arc::ptr_eq) {
            let Some(old) = old else { continue };
            let new = new.map(|new| ShardSettings::from(&new.value));
            keep_original(&mut undo.settings, id, ShardSettings::from(&old.value), new.as_ref());
        }
        self.undo = undo;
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
