//! Selects the slots that a repair plan can fix, and the shard that each of them should go to.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Drift, FindingCode, NodeId, ShardId, Slot, Topology};

use super::addresses::misaddressed;
use super::index::SurveyIndex;
use super::unrepairable::list_unrepairable_slots;
use super::{ExpectedChanges, drift};
use crate::nodes::Survey;

/// Returns the slots that a repair can fix, each with the shard that should own it. A slot that is unassigned in the
/// table stays with the node that has it.
///
/// Slots are skipped if the repair cannot read their keys, or if their shard is lost, is down or has no primary.
#[must_use]
pub fn repairs(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> BTreeMap<Slot, ShardId> {
    let found = drift(topology, survey, expected_changes);
    let index = SurveyIndex::new(topology, survey);
    let unrepairable = list_unrepairable_slots(&index);
    let receivers = list_receiving_shards(&index);
    let awaiting_promotion = list_shards_with_forgotten_primary(&index);
    let misaddressed = misaddressed(topology, survey);

    let mut destinations = BTreeMap::new();
    for drift in found.iter().filter(|drift| needs_slot_repair(drift, &awaiting_promotion)) {
        for slot in drift.slots.iter().filter(|slot| !unrepairable.contains(*slot)) {
            // A node that has yet to hear from the real owner learns the slot when they meet, without a repair.
            if drift.code() == FindingCode::Disagreement && !has_met_owners(&index, &misaddressed, drift, slot) {
                continue;
            }
            let owner = topology.table.owner(slot).or_else(|| shard_for_unassigned(&index, slot, drift.node.as_ref()));
            if let Some(owner) = owner
                && receivers.contains(owner)
            {
                destinations.insert(slot, owner.clone());
            }
        }
    }
    destinations
}

/// Returns the shards that can receive slots.
fn list_receiving_shards<'a>(index: &SurveyIndex<'a>) -> BTreeSet<&'a ShardId> {
    let mut receivers = BTreeSet::new();
    for shard in &index.topology.shards {
        let has_replied = shard.nodes().any(|node| index.survey.report(&node.id).is_some());
        if has_replied && !index.is_shard_lost(&shard.id) && !index.replicates_other_shard(&shard.id) {
            receivers.insert(&shard.id);
        }
    }
    receivers
}

/// Returns the shards whose primary is lost, and no longer owns a slot on the other nodes.
fn list_shards_with_forgotten_primary<'a>(index: &SurveyIndex<'a>) -> BTreeSet<&'a ShardId> {
    let mut shards = BTreeSet::new();
    for shard in &index.topology.shards {
        if index.is_lost(&shard.primary.id) && !index.claims.has(&shard.primary.id) {
            shards.insert(&shard.id);
        }
    }
    shards
}

/// Whether the slots of `drift` need actions of their own.
fn needs_slot_repair(drift: &Drift, awaiting_promotion: &BTreeSet<&ShardId>) -> bool {
    // The replica that the repair promotes takes all slots of its shard.
    let awaits_promotion = drift.shard.as_ref().is_some_and(|shard| awaiting_promotion.contains(shard));
    if drift.code() == FindingCode::Uncovered && awaits_promotion {
        return false;
    }
    drift.code().affects_ownership() || drift.code() == FindingCode::Disagreement
}

/// Whether the node of `drift` knows every node that claims `slot`, and has been able to hear its claim.
fn has_met_owners(
    index: &SurveyIndex<'_>,
    misaddressed: &BTreeMap<&NodeId, Vec<&NodeId>>,
    drift: &Drift,
    slot: Slot,
) -> bool {
    let Some(reading) = drift.node.as_ref().and_then(|node| index.reading(node)) else { return false };
    index.claims.of(slot).iter().all(|owner| {
        // Peers have a wrong address for the owner, which explains why this node lists no owner at all.
        let is_cut_off = misaddressed.contains_key(*owner) && reading.owner(slot).is_none();
        reading.knows(owner) && !is_cut_off
    })
}

/// Chooses the shard that should own a slot that is unassigned in the table. This is the shard of a reachable node
/// that claims the slot. If no node claims it, it is the shard of `open_at`, a node that is migrating or importing
/// it. Returns `None` if there is no such node, or if it is not in the topology.
fn shard_for_unassigned<'a>(index: &SurveyIndex<'a>, slot: Slot, open_at: Option<&NodeId>) -> Option<&'a ShardId> {
    let claimants = index.claims.of(slot);
    let node =
        if claimants.is_empty() { open_at } else { claimants.iter().copied().find(|node| index.is_member(node)) };
    index.shard_of(node?)
}
