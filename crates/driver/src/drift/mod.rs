//! Finds drift, by comparing the recorded topology with a survey. This module performs no I/O.
//!
//! [`drift`] runs all checks. Each item has a finding and a remedy. [`repairs`] and [`node_repairs()`] select what a
//! repair plan can fix. The leader records the results of [`failovers`], [`replica_migrations`] and [`address_updates`]
//! without a plan.
//!
//! A node *knows* another if its `CLUSTER NODES` output lists it. Every node lists itself.

mod absent;
mod addresses;
mod claims;
mod departed;
mod disagreement;
mod failover;
mod index;
mod lost;
pub(crate) mod members;
mod migrations;
mod node_lists;
pub(crate) mod node_repairs;
mod open;
mod owners;
mod relocation;
mod remedies;
mod roles;
mod slot_repairs;
mod stray_keys;
mod symptoms;
mod unhealthy;
mod unrepairable;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Drift, Finding, FindingCode, NodeId, Remedy, ShardId, Slot, SlotSet, Topology};

pub use self::absent::runs;
pub use self::addresses::{find_last_copy, misaddressed};
pub(crate) use self::failover::count_recorded_slots;
pub use self::failover::{ObservedFailover, failovers};
use self::index::SurveyIndex;
pub use self::lost::{LostMoves, find_lost_moves};
pub use self::members::can_return;
pub(super) use self::members::{has_expected_id, live_shards, members};
pub use self::migrations::{ObservedMigration, replica_migrations};
pub(crate) use self::node_repairs::is_taken_for_primary;
pub use self::node_repairs::{find_forgotten, find_new_identities, find_replaced_nodes, find_unmet, node_repairs};
pub use self::relocation::{address_updates, relocate};
pub use self::slot_repairs::repairs;
pub use self::stray_keys::COVERED_MAX;
pub(crate) use self::stray_keys::{has_lost_redirect, list_foreign_slots};
pub use self::unhealthy::unhealthy_nodes;
use super::nodes::Survey;

/// What the controller is changing on purpose, and is therefore no drift.
#[derive(Clone, Debug, Default)]
pub struct ExpectedChanges {
    /// The slots of actions in flight, each with its source and target shards.
    pub busy: BTreeMap<Slot, BTreeSet<ShardId>>,
    /// Nodes that were removed.
    pub removed: BTreeSet<NodeId>,
    /// Nodes whose role a rollout action is changing, or whose recorded role changed while the nodes were being
    /// queried.
    pub roles: BTreeSet<NodeId>,
    /// Nodes that a rollout action is joining or removing.
    pub membership: BTreeSet<NodeId>,
    /// Nodes that import slots while a repair takes their stray keys.
    pub collected: BTreeSet<NodeId>,
    /// Nodes that may be down for maintenance.
    pub stopped: BTreeSet<NodeId>,
}

impl ExpectedChanges {
    /// Returns whether the item only shows that a node without slots has partly joined or left.
    fn explains_membership(&self, drift: &Drift) -> bool {
        matches!(drift.code(), FindingCode::UnknownNode | FindingCode::MissingNode | FindingCode::OtherNode)
            && drift.slots.is_empty()
            && drift.node.as_ref().is_some_and(|node| self.membership.contains(node))
    }

    /// Returns whether the controller itself requested this failover.
    fn promotes(&self, failover: &ObservedFailover) -> bool {
        [&failover.from, &failover.to].into_iter().all(|node| self.roles.contains(node))
    }
}

/// Returns all drift, most urgent first.
#[must_use]
pub fn drift(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let index = SurveyIndex::new(topology, survey);
    let mut found = owners::find_wrong_owners(&index, expected_changes);
    found.extend(owners::third_party_claims(&index, expected_changes));
    found.extend(open::on_primaries(&index, expected_changes));
    found.extend(open::on_replicas(&index, expected_changes));
    found.extend(absent::find(&index));
    found.extend(find_duplicates(&index));
    found.extend(addresses::stale_addresses(&index));
    found.extend(roles::find(&index, expected_changes));
    found.extend(node_lists::find(&index, expected_changes));
    found.extend(disagreement::find(&index, expected_changes));
    // These two checks report only what the drift above does not explain.
    found.extend(symptoms::marked_failed(&index, &found));
    found.extend(symptoms::cluster_down(&index, &found));
    found.retain(|drift| !expected_changes.explains_membership(drift));
    found.extend(stray_keys::find(&index));

    remedies::put_prerequisites_first(&index, expected_changes, &mut found);
    sort_by_urgency(topology, &mut found);
    found
}

/// Finds nodes whose ID a second server has.
fn find_duplicates(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let mut found = Vec::new();
    for (id, report) in index.survey.reports() {
        let Some(duplicate) = report.facts.duplicate.clone() else { continue };
        let finding = Finding::Duplicate { id: id.clone(), node: index.name(id), duplicate };
        found.push(Drift { remedy: Remedy::StopDuplicate, ..node_drift(index, id, finding) });
    }
    found
}

/// Puts the urgent items first, and otherwise sorts by kind.
fn sort_by_urgency(topology: &Topology, found: &mut [Drift]) {
    let empty_shards = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) == 0);
    let empty_primaries: BTreeSet<&NodeId> = empty_shards.map(|shard| &shard.primary.id).collect();
    let is_urgent = |drift: &Drift| {
        let has_unavailable_slots = !drift.slots.is_empty();
        // Redis does not fail over a primary without slots, and no repair plan can start without it.
        let blocks_repair = drift.node.as_ref().is_some_and(|node| empty_primaries.contains(node));
        is_node_absent(drift.code()) && (has_unavailable_slots || blocks_repair)
    };
    found.sort_by(|a, b| {
        let urgent_first = is_urgent(b).cmp(&is_urgent(a));
        urgent_first.then_with(|| (a.code().rank(), &a.shard, &a.node).cmp(&(b.code().rank(), &b.shard, &b.node)))
    });
}

/// Whether the finding says that a node does not reply, or that its address or ID does not lead to that member alone.
const fn is_node_absent(kind: FindingCode) -> bool {
    matches!(kind, FindingCode::Unreachable | FindingCode::OtherNode)
}

/// Returns drift with the default remedy for its finding, and without a node, a shard or slots.
fn new_drift(finding: Finding) -> Drift {
    let remedy = remedies::choose_default(finding.code());
    Drift { finding, node: None, shard: None, slots: SlotSet::new(), remedy }
}

/// Returns drift that affects `node` and its shard.
fn node_drift(index: &SurveyIndex<'_>, node: &NodeId, finding: Finding) -> Drift {
    Drift { node: Some(node.clone()), shard: index.shard_of(node).cloned(), ..new_drift(finding) }
}

#[cfg(test)]
mod tests;
