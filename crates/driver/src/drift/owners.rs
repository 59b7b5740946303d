//! Compares the nodes that claim each slot with the recorded slot table. While a rollout moves a slot, either shard of
//! that move may claim it.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use slotkeeper_core::domain::{Drift, Finding, NodeId, ShardId, SlotSet};

use super::failover::is_second_primary;
use super::index::SurveyIndex;
use super::unrepairable::list_unrepairable_slots;
use super::{COVERED_MAX, ExpectedChanges, new_drift, remedies};

/// Finds slots whose owner on the nodes differs from the slot table. Slots with the same claiming nodes and the same
/// recorded owner are reported as one item.
pub(super) fn find_wrong_owners(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    // The key is the nodes that claim the slots, and the shard that has them in the slot table.
    let mut groups: BTreeMap<(&[&NodeId], Option<&ShardId>), SlotSet> = BTreeMap::new();
    // `runs_in` splits each run further by recorded owner.
    for (run, claimants) in index.claims.runs() {
        for (owner, part) in index.topology.table.runs_in(run) {
            let group = groups.entry((claimants, owner)).or_default();
            group.insert_range(part);
            for (slot, _) in expected_changes.busy.range(part.first()..=part.last()) {
                group.remove(*slot);
            }
        }
    }
    // The slots whose keys a repair would miss, such as those of a node outside the topology. They are computed lazily,
    // because most surveys find nothing.
    let unrepairable = LazyCell::new(|| list_unrepairable_slots(index));
    let mut found = Vec::new();
    for ((claimants, owner), slots) in groups.into_iter().filter(|(_, slots)| !slots.is_empty()) {
        let Some(finding) = compare_claims(index, expected_changes, claimants, owner, &slots) else { continue };
        let is_reshard =
            matches!(finding, Finding::ForeignClaim { .. }) && is_bulk_move(index, claimants, owner, &slots);
        let remedy = if !has_receiver(index, claimants, owner) || is_reshard {
            remedies::import(index)
        } else {
            remedies::choose_for_slots(index, &unrepairable, &slots)
        };
        let node = claimants.first().map(|node| (*node).clone());
        found.push(Drift { node, shard: owner.cloned(), slots, remedy, ..new_drift(finding) });
    }
    found
}

/// Compares the nodes that claim `slots` with `recorded`, the shard that has them in the slot table. Returns `None` if
/// they agree.
fn compare_claims(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    claimants: &[&NodeId],
    recorded: Option<&ShardId>,
    slots: &SlotSet,
) -> Option<Finding> {
    let name_owner = || recorded.map(|shard| index.name_shard(shard));
    let Some((first, others)) = claimants.split_first() else {
        // If no primary is reachable, every slot looks unowned. The unreachable nodes are reported instead.
        let is_uncovered = recorded.is_some() && index.has_reachable_primary();
        return is_uncovered.then(|| Finding::Uncovered { slots: slots.ranges(), owner: name_owner() });
    };
    // Two nodes of one shard claim its slots during a failover. A node outside the topology has no shard.
    let shard = index.shard_of(first);
    let is_rival = |node: &&NodeId| shard.is_none() || index.shard_of(node) != shard;
    if others.iter().any(is_rival) {
        return Some(Finding::TwoOwners {
            slots: slots.ranges(),
            claimants: index.names(claimants),
            owner: name_owner(),
        });
    }
    let Some(shard) = shard.filter(|shard| Some(*shard) == recorded) else {
        return Some(Finding::ForeignClaim {
            slots: slots.ranges(),
            claimants: index.names(claimants),
            owner: name_owner(),
        });
    };
    if others.is_empty() && is_second_primary(index, shard, first, expected_changes) {
        let owner = index.name_shard(shard);
        return Some(Finding::SecondPrimary { slots: slots.ranges(), claimants: index.names(claimants), owner });
    }
    None
}

/// Whether so many `slots` are on another shard that another tool has probably resharded the cluster. A repair would
/// return them one by one. It is far quicker to import the new layout, and to rebalance afterwards if that is wanted.
fn is_bulk_move(index: &SurveyIndex<'_>, claimants: &[&NodeId], recorded: Option<&ShardId>, slots: &SlotSet) -> bool {
    slots.len() > COVERED_MAX && claimants.iter().all(|node| index.shard_of(node) != recorded)
}

/// Whether a repair has a primary to give the slots to: that of the `recorded` shard, or else one of the claimants.
fn has_receiver(index: &SurveyIndex<'_>, claimants: &[&NodeId], recorded: Option<&ShardId>) -> bool {
    match recorded {
        Some(shard) => !index.replicates_other_shard(shard),
        None => claimants.iter().any(|node| index.is_member(node)),
    }
}

/// Finds slots that a rollout is moving but that are claimed by a node outside the move's source and target shards.
pub(super) fn third_party_claims(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let mut found: BTreeMap<(&NodeId, Option<&ShardId>), SlotSet> = BTreeMap::new();
    for (slot, shards) in &expected_changes.busy {
        for node in index.claims.of(*slot) {
            if index.shard_of(node).is_none_or(|shard| !shards.contains(shard)) {
                found.entry((*node, index.topology.table.owner(*slot))).or_default().insert(*slot);
            }
        }
    }
    let to_drift = |((node, owner), slots): ((&NodeId, Option<&ShardId>), SlotSet)| {
        let recorded = owner.and_then(|id| index.topology.shards.iter().find(|shard| shard.id == *id));
        let primary = recorded.map(|shard| shard.primary.to_string());
        let finding = Finding::ThirdPartyClaim { slots: slots.ranges(), claimant: index.name(node), owner: primary };
        Drift { node: Some(node.clone()), shard: owner.cloned(), slots, ..new_drift(finding) }
    };
    found.into_iter().map(to_drift).collect()
}
