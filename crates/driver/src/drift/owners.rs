//! Compares slot ownership on the nodes with the slot table that the controller has recorded.
//!
//! The input is a *survey*: the `CLUSTER NODES` output of each node that has replied, which `SurveyIndex` makes
//! searchable. Each difference becomes a `Drift`. That has a *finding*, which says what is wrong, and a *remedy*, which
//! is the advice to the operator. A *repair* changes the servers to match the table, and an *import* changes the table
//! to match the servers.
//!
//! A node *claims* a slot if it lists itself as the owner, or, if it did not reply, if most primaries list it so. A
//! slot is *busy* while the controller itself is moving it, so that either shard of the move may claim it. The parent
//! module runs three checks on each survey:
//!
//! - [`claims`] finds slots that are claimed by no node, by several, or by a node of the wrong shard.
//! - [`third_party_claims`] finds busy slots that are claimed outside their move.
//! - [`disagreement`] finds primaries that name another owner than the node that claims the slot.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use slotkeeper_core::domain::{Drift, Finding, NodeId, ShardId, Slot, SlotSet};

use super::index::SurveyIndex;
use super::{COVERED_MAX, ExpectedChanges, new_drift, node_drift, remedies};

/// The number in [`SurveyIndex::sole_owners`] that stands for no node.
const NO_OWNER: u32 = 0;

/// Finds slots whose owner on the nodes differs from the slot table. Slots with the same claiming nodes and the same
/// recorded owner are reported as one item.
pub(super) fn claims(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    // The key is the nodes that claim the slots, and the shard that has them in the slot table.
    let mut groups: BTreeMap<(&[&NodeId], Option<&ShardId>), SlotSet> = BTreeMap::new();
    // A run is a range of slots with the same claimants. `runs_in` splits it further by recorded owner.
    for (run, claimants) in index.claims.runs() {
        for (owner, part) in index.topology.table.runs_in(run) {
            let slots = part.slots().filter(|slot| !expected_changes.busy.contains_key(slot));
            let group = groups.entry((claimants, owner)).or_default();
            for slot in slots {
                group.insert(slot);
            }
        }
    }
    // The slots whose keys a repair would miss, such as those of a node outside the topology. They are computed lazily,
    // because most surveys find nothing.
    let unrepairable = LazyCell::new(|| index.unrepairable_slots());
    let mut found = Vec::new();
    for ((claimants, owner), slots) in groups.into_iter().filter(|(_, slots)| !slots.is_empty()) {
        let Some(finding) = compare_claims(index, expected_changes, claimants, owner, &slots) else { continue };
        // A repair needs a primary to give the slots to. There is none if the recorded shard has no primary and
        // replicates a node of another shard (`foreign_replication`). Nor is there one if the slots have no recorded
        // shard and no claimant has replied, in which case `role` is `None`.
        let is_out_of_reach = match owner {
            Some(owner) => index.foreign_replication(owner).is_some(),
            None => claimants.iter().all(|node| index.role(node).is_none()),
        };
        // Many slots on another shard suggest that another tool has resharded the cluster. A repair would return them
        // one by one. It is far quicker to import the new layout, and to rebalance afterwards if that is wanted. The
        // threshold is `COVERED_MAX`, which also limits how many unassigned slots a repair handles one by one.
        let is_reshard = matches!(finding, Finding::ForeignClaim { .. })
            && slots.len() > COVERED_MAX
            && claimants.iter().all(|node| index.shard_of(node) != owner);
        let remedy = if is_out_of_reach || is_reshard {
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
        let is_uncovered = recorded.is_some() && index.primaries().next().is_some();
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
    // The shard is right, but the claimant is a promoted replica while the shard's primary still owns other slots. That
    // happens if the replica was promoted before it had learned of its primary's newest slots.
    if others.is_empty() && index.is_second_primary(shard, first, expected_changes) {
        let owner = index.name_shard(shard);
        return Some(Finding::SecondPrimary { slots: slots.ranges(), claimants: index.names(claimants), owner });
    }
    None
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

/// Finds primaries whose `CLUSTER NODES` output has the wrong owner for a slot. Checks only slots that exactly one node
/// claims.
pub(super) fn disagreement(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    // Nodes are compared by number instead of by ID, because this loop runs for every slot and every primary. `numbers`
    // maps a node's ID to its number, and `owners` has the number of each slot's only claimant. A slot whose entry is
    // `NO_OWNER` is not checked.
    let (numbers, mut owners) = index.sole_owners();
    for slot in expected_changes.busy.keys() {
        owners[slot.index()] = NO_OWNER;
    }
    // A node is *alone* if it owns slots but has met no peer, as after a restore. That is reported as one finding of
    // its own, so skip both its slots and its view.
    for (run, _) in index.claims.runs().filter(|(_, claimants)| claimants.iter().any(|node| index.is_alone(node))) {
        owners[run.first().index()..=run.last().index()].fill(NO_OWNER);
    }
    let mut found = Vec::new();
    for (observer, reading) in index.primaries().filter(|(node, _)| !index.is_alone(node)) {
        // The owner of each slot according to the `CLUSTER NODES` output of `observer`.
        let mut reported = vec![NO_OWNER; owners.len()];
        for line in reading.slot_owners() {
            let number = numbers.get(&line.id).copied().unwrap_or(NO_OWNER);
            for range in &line.ranges {
                reported[range.first().index()..=range.last().index()].fill(number);
            }
        }
        let differs = |slot: &Slot| owners[slot.index()] != NO_OWNER && owners[slot.index()] != reported[slot.index()];
        // A server learns a claim only from the node that makes it. A server that has just joined therefore cannot know
        // the slots of a dead node.
        let cannot_know = |slot: &Slot| {
            reading.owner(*slot).is_none() && index.claims.of(*slot).iter().all(|owner| index.reading(owner).is_none())
        };
        let slots: SlotSet = Slot::all().filter(differs).filter(|slot| !cannot_know(slot)).collect();
        if !slots.is_empty() {
            // `serves` says whether the node reports `cluster_state:ok`.
            let is_down = index.serves(observer) == Some(false);
            let finding = Finding::StaleView { slots: slots.ranges(), node: index.name(observer), is_down };
            found.push(Drift { slots, ..node_drift(index, observer, finding) });
        }
    }
    found
}
