//! Finds the slot moves that were interrupted because their source or target shard is lost.
//!
//! A shard is lost if all its nodes are. Suppose that slot 5 was half moved from shard A to shard B:
//!
//! - If A is lost, the slot is *leaving* a lost shard. B has the keys that had moved, and a repair should keep them.
//! - If B is lost, the slot is *entering* a lost shard. The keys that had moved are gone, and A has the rest.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::{Flag, Open};
use slotkeeper_core::domain::{NodeId, ShardId, Slot, SlotSet, Topology};

use super::index::SurveyIndex;
use super::unrepairable::list_unrepairable_slots;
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
        let may_have_lost_target = hides_target(&index, open) && !lost.is_empty();
        if has_lost_owner(open.slot) {
            moves.leaving.insert(open.slot);
        } else if is_lost(other) || may_have_lost_target {
            moves.entering.insert(open.slot);
        }
    }
    // A repair collects keys only from the recorded primaries. It must skip the slots whose keys are on another node,
    // such as one outside the topology.
    for slot in list_unrepairable_slots(&index).iter() {
        moves.leaving.remove(slot);
    }
    moves
}

/// Whether `open` names a running node that has no flag for the slot, so that the real target is unknown.
///
/// If a `MIGRATE` times out, the target may have stale copies of its keys. To keep clients away from those, slotkeeper
/// marks the slot as `MIGRATING` to an uninvolved third primary.
fn hides_target(index: &SurveyIndex<'_>, open: &Open) -> bool {
    let Flag::Migrating(named) = &open.flag else { return false };
    index.reading(named).is_some_and(|reading| reading.flag(open.slot).is_none())
}
