//! Finds the slot moves that were interrupted because their source or target shard is lost.
//!
//! A node is *lost* if an operator has declared that it will not return, and a shard is lost if all its nodes are.
//! Suppose that slot 5 was half moved from shard A to shard B:
//!
//! - If A is lost, the slot is *leaving* a lost shard. B has the keys that had moved, and a repair should keep them.
//! - If B is lost, the slot is *entering* a lost shard. The keys that had moved are gone, and A has the rest.
//!
//! The controller calls [`find_lost_moves`] before it plans for a cluster with a lost primary. The function compares
//! slotkeeper's recorded slot table with a *survey*, which has the `CLUSTER NODES` reply of each node. A node *claims*
//! a slot if it lists itself as the owner or, if it does not reply, if most primaries list it so. A slot is *open* on a
//! node that has it as `MIGRATING` or `IMPORTING`.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, ShardId, Slot, SlotSet, Topology};

use super::index::SurveyIndex;
use crate::nodes::Survey;

/// The slots that were moving between a lost shard and another one.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LostMoves {
    /// Slots of lost shards that another node claims or has open. A repair keeps the keys on a running node.
    pub leaving: SlotSet,
    /// Slots of other shards that a lost shard claims or was receiving. A repair gives up the keys that had moved.
    pub entering: SlotSet,
}

/// Returns the interrupted moves of the shards whose nodes are all marked as lost.
#[must_use]
pub fn find_lost_moves(topology: &Topology, survey: &Survey) -> LostMoves {
    let index = SurveyIndex::new(topology, survey);
    let shards = topology.shards.iter().filter(|shard| index.is_lost(&shard.primary.id)).map(|shard| &shard.id);
    let lost: BTreeSet<&ShardId> = shards.filter(|shard| index.is_shard_lost(shard)).collect();
    let is_lost = |node: &NodeId| index.shard_of(node).is_some_and(|shard| lost.contains(shard));
    let has_lost_owner = |slot: Slot| topology.table.owner(slot).is_some_and(|shard| lost.contains(shard));
    let mut moves = LostMoves::default();
    // First, the slots that the table gives to one shard, but that a node of another shard claims. The target has run
    // `CLUSTER SETSLOT NODE`, and the move was interrupted before the table recorded that.
    for slot in Slot::all() {
        for node in index.claims.of(slot) {
            if index.shard_of(node) == topology.table.owner(slot) {
                continue;
            }
            if has_lost_owner(slot) {
                moves.leaving.insert(slot);
            } else if is_lost(node) {
                moves.entering.insert(slot);
            }
        }
    }
    // Second, the slots that are still open on a running primary.
    for open in index.primaries().flat_map(|(_, reading)| reading.open_slots()) {
        let (Flag::Migrating(other) | Flag::Importing(other)) = &open.flag;
        // If a `MIGRATE` times out, the target may have stale copies of its keys. To keep clients away from those,
        // slotkeeper marks the slot as `MIGRATING` to an uninvolved third primary. That case shows as a running `other`
        // that has no flag for the slot. The real target is then unknown, and may be a lost node.
        let hides_target = matches!(open.flag, Flag::Migrating(_))
            && index.reading(other).is_some_and(|reading| reading.flag(open.slot).is_none());
        if has_lost_owner(open.slot) {
            moves.leaving.insert(open.slot);
        } else if is_lost(other) || hides_target && !lost.is_empty() {
            moves.entering.insert(open.slot);
        }
    }
    // A repair collects keys only from the recorded primaries. It must skip the slots whose keys are on another node,
    // such as one outside the topology.
    for slot in index.unrepairable_slots().iter() {
        moves.leaving.remove(slot);
    }
    moves
}
