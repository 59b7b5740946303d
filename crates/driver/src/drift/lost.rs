//! Finds the slot moves that were interrupted because their source or target shard is lost.
//!
//! A node is *lost* if an operator has declared that it will not return, and a shard is lost if all its nodes are. A
//! slot that was moving to or from such a shard has part of its keys on a running node. The controller calls
//! [`find_lost_moves`] when it plans a repair. The evidence is in a *survey*, which has the reply of each node: a claim
//! to own a slot that differs from the slot table, or a `MIGRATING` or `IMPORTING` flag.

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
    // First, the slots that a node of another shard than the recorded one claims. Their move had reached its hand-over.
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
        // After an interrupted `MIGRATE`, the driver makes the source name a third node instead of its target (see
        // `redis::keys::in_doubt`). The real target is then unknown, and may be one of the lost nodes.
        let hides_target = matches!(open.flag, Flag::Migrating(_))
            && index.reading(other).is_some_and(|reading| reading.flag(open.slot).is_none());
        if has_lost_owner(open.slot) {
            moves.leaving.insert(open.slot);
        } else if is_lost(other) || hides_target && !lost.is_empty() {
            moves.entering.insert(open.slot);
        }
    }
    // The keys of these slots are on a node that is not a recorded primary. A repair cannot read them there, so it must
    // leave the slots alone.
    for slot in index.unrepairable_slots().iter() {
        moves.leaving.remove(slot);
    }
    moves
}
