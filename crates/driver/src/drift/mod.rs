//! Finds *drift*: the differences between what slotkeeper has recorded and what the Redis servers report. This module
//! performs no I/O. The controller calls it after each poll of the nodes, and when it plans a repair.
//!
//! It has three inputs:
//!
//! - The *topology* has the recorded shards, nodes and slot table. A node in it is *lost* if an operator has declared
//!   that it will not return.
//! - A *survey* has each node's reply, which is called a *reading* or *report*, or the error of the query.
//! - [`ExpectedChanges`] lists what a running rollout is changing on purpose, which is no drift.
//!
//! [`drift`] returns the differences. Each has a *finding*, which says what is wrong, and a *remedy*, which is advice
//! for the operator. The main remedies are:
//!
//! - *Repair*: run a plan that makes the servers match the topology.
//! - *Import*: record the servers' present layout as the topology.
//! - *Give up*: start a node that is down, or declare it lost.
//!
//! [`repairs()`] and [`node_repairs`] select the drift that a repair can fix. The leader records the results of
//! [`failovers`], [`replica_migrations`] and [`address_updates`] without a plan.
//!
//! The checks share a `SurveyIndex` of the inputs, which uses these terms:
//!
//! - `reading(node)` exists only if the node has replied with its expected ID and still knows the cluster. In contrast,
//!   `survey.report(node)` is the reply of any server at its address.
//! - A reachable node *claims* the slots that it lists as its own. An unreachable one claims those that a majority of
//!   the primaries list for it. `owns(node)` is about the topology instead: the node is the recorded primary of a shard
//!   with slots.
//! - The *connected peers* of a node have a healthy cluster bus link to it.
//! - A node has *departed* if its server replies from outside the cluster, as after `CLUSTER RESET`. It is *isolated*
//!   if it has also kept its ID, has no peers and no slots, and is still recorded as active.
//! - A node is *alone* if it owns slots but has yet to meet the others, as after a restore from a backup.

mod addresses;
mod claims;
mod index;
mod lost;
mod members;
mod migrations;
mod open;
mod owners;
mod remedies;
mod repairs;
mod stray_keys;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::{FlagHealth, LineRole, NodeEntry};
use slotkeeper_core::domain::{
    Absence, Address, Condition, Drift, Finding, FindingCode, Node, NodeId, NodeState, Outage, Remedy, ShardId, Slot,
    SlotSet, Topology, TopologyShard, Until, WrongRole,
};

pub use self::addresses::{address_updates, find_last_copy, misaddressed, relocate};
use self::index::SurveyIndex;
pub(crate) use self::index::count_recorded_slots;
pub use self::lost::{LostMoves, find_lost_moves};
pub use self::members::can_return;
pub(super) use self::members::{has_expected_id, live_shards, members};
pub use self::migrations::{ObservedMigration, replica_migrations};
pub(crate) use self::repairs::is_taken_for_primary;
pub use self::repairs::{find_new_identities, find_replaced_nodes, find_unmet, node_repairs};
pub use self::stray_keys::COVERED_MAX;
pub(crate) use self::stray_keys::{has_lost_redirect, list_foreign_slots};
use super::nodes::{NodesError, Survey};
use super::reading::Reading;

/// Changes made by the controller, which drift detection takes into account.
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

/// A change of primary within a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedFailover {
    /// The shard.
    pub shard: ShardId,
    /// The recorded primary.
    pub from: NodeId,
    /// The primary that the nodes report.
    pub to: NodeId,
}

/// Returns a predicate that tests whether a node is running, even if it is marked as lost. A node is running if it
/// reports its own ID, turns the controller away, is loading, or is connected to a peer.
pub fn runs<'a>(topology: &'a Topology, survey: &'a Survey) -> impl Fn(&NodeId) -> bool + 'a {
    let index = SurveyIndex::new(topology, survey);
    move |node| {
        survey.report(node).is_some_and(|report| has_expected_id(node, report))
            || survey.nodes.get(node).is_some_and(|node| {
                matches!(node.report, Err(NodesError::Denied(_) | NodesError::Closed(_) | NodesError::Loading(_)))
            })
            || !index.connected_peers(node).is_empty()
    }
}

/// Returns all drift, most urgent first.
#[must_use]
pub fn drift(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let index = SurveyIndex::new(topology, survey);
    let mut found = owners::claims(&index, expected_changes);
    found.extend(owners::third_party_claims(&index, expected_changes));
    found.extend(open::on_primaries(&index, expected_changes));
    found.extend(open::on_replicas(&index, expected_changes));
    found.extend(unreachable_nodes(&index));
    found.extend(duplicates(&index));
    found.extend(addresses::stale_addresses(&index));
    found.extend(roles(&index, expected_changes));
    found.extend(membership(&index, expected_changes));
    found.extend(owners::disagreement(&index, expected_changes));
    // These two checks report only what the drift above does not explain.
    found.extend(marked_failed(&index, &found));
    found.extend(cluster_down(&index, &found));
    found.retain(|drift| !expected_changes.explains_membership(drift));
    found.extend(stray_keys::find(&index));
    // Each check has chosen its remedy alone. Replace those that cannot succeed before another one has.
    remedies::order(&index, expected_changes, &mut found);
    // Sort by kind, but put an unreachable or replaced primary first in two cases: its slots are unavailable, or its
    // shard has no slots. The second case is urgent because Redis does not fail over such a primary, and no repair plan
    // can start without it.
    let empty_shards = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) == 0);
    let empty_primaries: BTreeSet<&NodeId> = empty_shards.map(|shard| &shard.primary.id).collect();
    // `false` sorts first. The `slots` of an absent node are those that clients cannot use.
    let can_wait = |drift: &Drift| {
        !is_node_absent(drift.code())
            || drift.slots.is_empty() && drift.node.as_ref().is_none_or(|node| !empty_primaries.contains(node))
    };
    found.sort_by(|a, b| {
        (can_wait(a), a.code().rank(), &a.shard, &a.node).cmp(&(can_wait(b), b.code().rank(), &b.shard, &b.node))
    });
    found
}

/// Returns the unplanned failovers that both the new primary and a majority of the primaries confirm.
#[must_use]
pub fn failovers(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> Vec<ObservedFailover> {
    let index = SurveyIndex::new(topology, survey);
    let found = topology.shards.iter().filter_map(|shard| index.failover(shard));
    found.filter(|failover| !expected_changes.promotes(failover)).collect()
}

/// Returns the slots that a repair can fix, each with the shard that should own it. A slot that is unassigned in the
/// table stays with the node that has it.
///
/// Slots are skipped if the repair cannot read their keys, or if their shard is lost, is down or has no primary.
#[must_use]
pub fn repairs(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> BTreeMap<Slot, ShardId> {
    let found = drift(topology, survey, expected_changes);
    let index = SurveyIndex::new(topology, survey);
    let unrepairable = index.unrepairable_slots();
    // The shards that can receive slots: one of their nodes replies, and they do not replicate another shard.
    let mut eligible: BTreeSet<&ShardId> = BTreeSet::new();
    // The shards whose primary is lost, and no longer owns a slot on the other nodes.
    let mut forgotten: BTreeSet<&ShardId> = BTreeSet::new();
    for shard in &topology.shards {
        let has_replied = shard.nodes().any(|node| survey.report(&node.id).is_some());
        if has_replied && !index.is_shard_lost(&shard.id) && index.foreign_replication(&shard.id).is_none() {
            eligible.insert(&shard.id);
        }
        if index.is_lost(&shard.primary.id) && !index.claims.has(&shard.primary.id) {
            forgotten.insert(&shard.id);
        }
    }
    let misaddressed = misaddressed(topology, survey);
    let mut destinations = BTreeMap::new();
    for drift in &found {
        let is_disagreement = drift.code() == FindingCode::Disagreement;
        // Keep the findings about slots: a wrong or missing owner, an open slot, or a primary that lists a wrong owner.
        if !drift.code().affects_ownership() && !is_disagreement {
            continue;
        }
        // The primary is lost and its peers have forgotten it, so its slots have no owner. The replica that the repair
        // promotes takes them all, so they need no action of their own.
        let has_forgotten_primary = drift.shard.as_ref().is_some_and(|shard| forgotten.contains(shard));
        if drift.code() == FindingCode::Uncovered && has_forgotten_primary {
            continue;
        }
        let reading = drift.node.as_ref().and_then(|node| index.reading(node));
        for slot in drift.slots.iter().filter(|slot| !unrepairable.contains(*slot)) {
            // This node lists a wrong owner or none. If it has yet to meet the real owner, it learns the slot when they
            // meet, so the slot needs no repair.
            if is_disagreement && !reading.is_some_and(|reading| has_met_owners(&index, &misaddressed, reading, slot)) {
                continue;
            }
            let owner = topology.table.owner(slot).or_else(|| index.shard_for_unassigned(slot, drift.node.as_ref()));
            if let Some(owner) = owner
                && eligible.contains(owner)
            {
                destinations.insert(slot, owner.clone());
            }
        }
    }
    destinations
}

/// Returns whether the node with `reading` knows every node that claims `slot`, and has been able to hear its claim.
fn has_met_owners(
    index: &SurveyIndex<'_>,
    misaddressed: &BTreeMap<&NodeId, Vec<&NodeId>>,
    reading: &Reading,
    slot: Slot,
) -> bool {
    index.claims.of(slot).iter().all(|owner| {
        // Peers have a wrong address for the owner, which explains why this node lists no owner at all.
        let is_cut_off = misaddressed.contains_key(*owner) && reading.owner(slot).is_none();
        reading.knows(owner) && !is_cut_off
    })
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

/// Finds nodes that are unreachable, were reset, or were replaced by another server.
fn unreachable_nodes(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let mut found = Vec::new();
    for (id, node) in &index.survey.nodes {
        let absence = match node.report.as_ref().map(|report| report.own_entry()) {
            Ok(Some(_)) if index.reading(id).is_some() => continue,
            Ok(Some(me)) if me.id == *id => Absence::Outside,
            Ok(Some(me)) => Absence::OtherId { reported: me.id.clone(), expected: id.clone() },
            Ok(None) => Absence::NoId,
            Err(_) if node.address.is_placeholder() => Absence::NoAddress,
            Err(error) => Absence::NoReply(error.to_string()),
        };
        let name = node.address.to_string();
        if index.is_lost(id) {
            // The operator already knows about a node that is marked as lost, so report it only while it owns slots.
            if index.owns(id) {
                let slots = index.unavailable_slots(id);
                let remedy = remedies::give_up(&node.address, false);
                found.push(Drift {
                    slots,
                    remedy,
                    ..node_drift(index, id, Finding::LostOwner { node: name, absence })
                });
            }
            continue;
        }
        let remedy = choose_for_absent(index, id);
        // The server replies from outside the cluster, and is not the primary of any recorded slot. No client suffers.
        if index.has_departed(id) && !index.owns(id) {
            found.push(Drift { remedy, ..node_drift(index, id, Finding::Departed { node: name, absence }) });
            continue;
        }
        // Nodes with a reading were skipped above, so a server that still has the ID has forgotten the cluster.
        let is_reset = index.survey.report(id).is_some_and(|report| has_expected_id(id, report));
        let is_denied = matches!(node.report, Err(NodesError::Denied(_) | NodesError::Closed(_)));
        // A node that only the controller cannot use still serves its clients, so its slots stay available.
        let is_down = is_reset || index.connected_peers(id).is_empty() && !is_denied;
        let slots = if is_down { index.unavailable_slots(id) } else { SlotSet::new() };
        let outage = find_outage(index, id, slots.len());
        found.push(Drift { slots, remedy, ..node_drift(index, id, Finding::Absent { node: name, absence, outage }) });
    }
    found
}

/// Returns the remedy for a node that does not reply as a member at its address.
///
/// The second argument of `give_up` adds a warning that the node may be running at another address.
fn choose_for_absent(index: &SurveyIndex<'_>, id: &NodeId) -> Remedy {
    let node = &index.survey.nodes[id];
    let peers = index.connected_peers(id);
    // A repair can take back a server that has lost its ID or its peers.
    if node.report.is_ok() && (index.find_new_identity(id).is_some() || index.list_isolated().any(|other| other == id))
    {
        return Remedy::Repair;
    }
    // A peer reaches the node at another address than the recorded one.
    if let Some(to) = peers.first().and_then(|peer| index.moved(id, peer)) {
        return Remedy::FollowMove { from: node.address.clone(), to };
    }
    match &node.report {
        // The server was reset a moment ago, and the peers still list the old node as connected. Their next ping
        // corrects that, and a repair can then take the server back.
        Ok(report) if report.has_no_peers() && !peers.is_empty() && index.is_needed(id) => Remedy::Wait(Until::Gossip),
        // The server has left the cluster, and no slot depends on it.
        Ok(_) if index.has_departed(id) && !index.owns(id) => remove(index, id),
        // The node is a recorded slot owner, but has joined another cluster.
        Ok(report) if has_expected_id(id, report) => Remedy::StopDeparted,
        // Another server has the address, so the node may be running elsewhere.
        Ok(_) => remedies::give_up(&node.address, true),
        // The server is there but unusable, for example because it is loading or rejects the password.
        Err(error) if error.condition() != Condition::Unreachable => Remedy::Treat(error.condition()),
        // The peers reach the node, so only the controller is cut off from it.
        Err(_) if !peers.is_empty() => Remedy::ReachNode,
        // Without a peer's word, nothing tells a dead node from one that the controller is cut off from.
        Err(_) if index.readings.is_empty() => Remedy::ReachCluster,
        // If most primaries are unreachable, the nodes may all have changed their addresses.
        Err(_) => remedies::give_up(&node.address, 2 * index.primaries().count() < index.topology.shards.len()),
    }
}

/// Returns the removal of a node. A primary can be removed only after its replicas.
fn remove(index: &SurveyIndex<'_>, node: &NodeId) -> Remedy {
    let led = index.topology.shards.iter().filter(|shard| shard.primary.id == *node);
    let replicas = led.flat_map(|shard| &shard.replicas).map(Address::from);
    Remedy::Remove(replicas.chain([index.survey.nodes[node].address.clone()]).collect())
}

/// Finds nodes whose ID a second server has.
fn duplicates(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let found = index.survey.reports().filter_map(|(id, report)| {
        let finding =
            Finding::Duplicate { id: id.clone(), node: index.name(id), duplicate: report.facts.duplicate.clone()? };
        Some(Drift { remedy: Remedy::StopDuplicate, ..node_drift(index, id, finding) })
    });
    found.collect()
}

/// Returns an item for each node that replies but is not healthy, unless `found` explains that. A replica that is only
/// synchronizing needs nothing, and is left out.
#[must_use]
pub fn unhealthy_nodes(
    topology: &Topology,
    survey: &Survey,
    expected_changes: &ExpectedChanges,
    found: &[Drift],
) -> Vec<Drift> {
    let mut absent: BTreeSet<&NodeId> = BTreeSet::new();
    let mut changing_role: BTreeSet<&NodeId> = expected_changes.roles.iter().collect();
    for drift in found {
        match drift.code() {
            FindingCode::ReplicaElsewhere | FindingCode::MissingNode | FindingCode::Failover => {
                changing_role.extend(&drift.node);
            }
            code if is_node_absent(code) => absent.extend(&drift.node),
            _ => {}
        }
    }
    let mut unhealthy = Vec::new();
    for shard in &topology.shards {
        for node in shard.nodes() {
            if node.state == NodeState::Lost || absent.contains(&node.id) {
                continue;
            }
            let Some(report) = survey.report(&node.id) else { continue };
            let Some(diagnosis) = &report.facts.diagnosis else { continue };
            // A broken replication link needs no item of its own if its cause is already reported or intended.
            let is_explained = match diagnosis.condition {
                Condition::Synchronizing => true,
                Condition::ReplicationDown => {
                    let follows_another_shard =
                        report.facts.is_linked_replica() && may_follow_another_shard(topology, shard, node);
                    absent.contains(&shard.primary.id) || changing_role.contains(&node.id) || follows_another_shard
                }
                _ => false,
            };
            if is_explained {
                continue;
            }
            // The usual advice for a wrong identity is to look at the drift. That is known here, so give its remedy.
            let remedy = match found.iter().find(|drift| drift.node.as_ref() == Some(&node.id)) {
                Some(drift) if diagnosis.condition == Condition::WrongIdentity => drift.remedy.clone(),
                _ => Remedy::Treat(diagnosis.condition),
            };
            unhealthy.push(Drift {
                node: Some(node.id.clone()),
                shard: Some(shard.id.clone()),
                remedy,
                ..new_drift(Finding::Unhealthy { node: node.to_string(), detail: diagnosis.detail.clone() })
            });
        }
    }
    unhealthy.sort_by_cached_key(|drift| drift.node.as_ref().map(|node| survey.nodes[node].condition()));
    if found.is_empty() && unhealthy.is_empty() {
        unhealthy.extend(misinformed_replicas(topology, survey));
    }
    unhealthy
}

/// Finds replicas that answer `CLUSTERDOWN` because they flag a running slot owner as failed, or know no owner for a
/// slot. Such a replica serves no reads, but does not keep a plan from running.
fn misinformed_replicas(topology: &Topology, survey: &Survey) -> Vec<Drift> {
    let mut found = Vec::new();
    for shard in &topology.shards {
        for node in &shard.replicas {
            let Some(finding) = explain_down_replica(survey, node) else { continue };
            found.push(Drift {
                node: Some(node.id.clone()),
                shard: Some(shard.id.clone()),
                remedy: Remedy::Wait(Until::Gossip),
                ..new_drift(finding)
            });
        }
    }
    found
}

/// Returns why the replica `node` regards the cluster as down, if it does and its `CLUSTER NODES` output shows why.
fn explain_down_replica(survey: &Survey, node: &Node) -> Option<Finding> {
    let report = survey.report(&node.id).filter(|report| report.facts.serves == Some(false))?;
    let replica = node.to_string();
    if let Some(owner) = report.slot_owners().find(|entry| entry.health == FlagHealth::Failed) {
        return Some(Finding::OwnerFlaggedFailed { replica, owner: survey.nodes.get(&owner.id)?.address.to_string() });
    }
    let unknown: SlotSet = Slot::all().filter(|slot| report.owner(*slot).is_none()).collect();
    if unknown.is_empty() { None } else { Some(Finding::OwnerUnknownToReplica { replica, slots: unknown.ranges() }) }
}

/// Returns what clients suffer if `node` is a missing primary, and `slots` of its slots are unavailable.
fn find_outage(index: &SurveyIndex<'_>, node: &NodeId, slots: usize) -> Option<Outage> {
    let shard = index.topology.shards.iter().find(|shard| shard.primary.id == *node && slots > 0)?;
    Some(Outage {
        shard: shard.id.clone(),
        slots,
        has_replica: shard.replicas.iter().any(|replica| index.reading(&replica.id).is_some()),
        stops_cluster: index.primaries().any(|(other, _)| index.serves(other) == Some(false)),
    })
}

/// Returns whether the shard of `node` was emptied on purpose. By default, its servers then follow other primaries.
fn may_follow_another_shard(topology: &Topology, shard: &TopologyShard, node: &Node) -> bool {
    (node.state == NodeState::Draining || shard.weight.get() == 0) && topology.table.count_of(&shard.id) == 0
}

/// Finds nodes whose role differs from the topology, ignoring planned role changes.
fn roles(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    let mut found = Vec::new();
    for shard in &index.topology.shards {
        let failover = index.failover(shard);
        if let Some(ObservedFailover { from, to, .. }) =
            failover.as_ref().filter(|failover| !expected_changes.promotes(failover))
        {
            let finding = Finding::Failover { shard: shard.id.clone(), from: index.name(from), to: index.name(to) };
            found.push(Drift { node: Some(to.clone()), shard: Some(shard.id.clone()), ..new_drift(finding) });
        }
        let nodes = std::iter::once(&shard.primary).chain(&shard.replicas);
        for node in nodes.filter(|node| !expected_changes.roles.contains(&node.id)) {
            let Some(role) = index.role(&node.id) else { continue };
            // Whether the node should be the primary. After a confirmed failover, that is the promoted replica.
            let is_primary = failover.as_ref().map_or(node.id == shard.primary.id, |failover| failover.to == node.id);
            let may_follow_others = may_follow_another_shard(index.topology, shard, node);
            // Whether the node is a recorded replica that does not replicate properly, and that a repair can fix.
            let can_reattach = || repairs::can_reattach(index, shard, &node.id);
            let wrong_role = match role {
                // Redis makes the nodes of an emptied shard follow another primary. That matters only if that primary
                // is down, because the node may then have the last copy of its keys.
                LineRole::ReplicaOf(primary) if may_follow_others && !index.is_unreachable_owner(primary) => continue,
                LineRole::ReplicaOf(primary) if index.shard_of(primary) != Some(&shard.id) => {
                    WrongRole::FollowsOtherShard(index.name(primary))
                }
                LineRole::ReplicaOf(_) if is_primary && failover.is_none() => WrongRole::Demoted,
                LineRole::Master if !is_primary => WrongRole::Promoted,
                // The node's primary still lists it as a primary, and Valkey then ignores its messages.
                LineRole::ReplicaOf(_) if is_taken_for_primary(index.survey, &node.id) => WrongRole::TakenForPrimary,
                // The node follows the right primary, so the only fault left is that it dials an old address.
                LineRole::ReplicaOf(other) if *other == shard.primary.id && can_reattach() => {
                    WrongRole::FollowsOldAddress(index.name(other))
                }
                LineRole::ReplicaOf(other) if !expected_changes.roles.contains(other) && can_reattach() => {
                    WrongRole::FollowsReplica(index.name(other))
                }
                _ => continue,
            };
            let finding = Finding::WrongRole { node: index.name(&node.id), shard: shard.id.clone(), role: wrong_role };
            let id = Some(node.id.clone());
            let shard_id = Some(shard.id.clone());
            let is_drained =
                index.topology.table.count_of(&shard.id) == 0 || node.state != NodeState::Active && !is_primary;
            // The first remedy that applies:
            // 1. A repair makes the node a replica of its recorded primary again, if that is safe.
            // 2. If the node follows a dead slot owner, it may have the last copy of those keys. An import keeps it
            //    there.
            // 3. The node is removed if it is no longer needed and claims no slots.
            // 4. If both the node and the shard's primary own slots, a repair merges them.
            // 5. Otherwise, an import accepts the node's present role.
            let remedy = match role {
                _ if repairs::can_reattach(index, shard, &node.id) => Remedy::Repair,
                LineRole::ReplicaOf(other) if index.is_unreachable_owner(other) => remedies::import(index),
                _ if is_drained && !index.claims.has(&node.id) => remove(index, &node.id),
                _ if index.is_second_primary(&shard.id, &node.id, expected_changes) => Remedy::Repair,
                _ => remedies::import(index),
            };
            found.push(Drift { node: id, shard: shard_id, remedy, ..new_drift(finding) });
        }
    }
    found
}

/// Compares each node's `CLUSTER NODES` output with the topology, and reports the nodes listed in only one of them.
fn membership(index: &SurveyIndex<'_>, expected_changes: &ExpectedChanges) -> Vec<Drift> {
    // For each node outside the topology: the first entry that was found for it, and the nodes that list it.
    let mut unknown: BTreeMap<&NodeId, (&NodeEntry, Vec<&NodeId>)> = BTreeMap::new();
    // For each node of the topology: the nodes that do not list it.
    let mut missing: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (observer, reading) in &index.readings {
        // Walk this node's `CLUSTER NODES` entries and the topology's nodes in step. Both are sorted by ID.
        let mut lines = reading.entries().peekable();
        let mut members = index.members.keys().peekable();
        loop {
            let order = match (lines.peek(), members.peek()) {
                (Some(line), Some(member)) => line.id.cmp(member),
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (None, None) => break,
            };
            let line = lines.next_if(|_| order != Ordering::Greater);
            let member = members.next_if(|_| order != Ordering::Less);
            match (line, member) {
                (Some(entry), None) => {
                    let (_, peers) = unknown.entry(&entry.id).or_insert((entry, Vec::new()));
                    peers.push(observer);
                }
                // A restored node that has met no other node yet is reported once, as a stale address.
                (None, Some(node)) if index.is_alone(node) || index.is_alone(observer) => {}
                (None, Some(node)) if !index.is_lost(node) && !index.has_departed(node) => {
                    missing.entry(node).or_default().push(observer);
                }
                _ => {}
            }
        }
    }
    let mut found = Vec::new();
    for (entry, peers) in unknown.into_values() {
        found.push(unknown_node_drift(index, expected_changes, entry, &peers));
    }
    for (node, peers) in missing {
        found.push(node_drift(
            index,
            node,
            Finding::UnknownToPeers { node: index.name(node), peers: index.names(&peers) },
        ));
    }
    found
}

/// Returns the drift for a node that is not in the topology, although `peers` list it as in `entry`.
fn unknown_node_drift(
    index: &SurveyIndex<'_>,
    expected_changes: &ExpectedChanges,
    entry: &NodeEntry,
    peers: &[&NodeId],
) -> Drift {
    let node = &entry.id;
    let address = entry.host.as_ref().map(|host| format!("{host}:{}", entry.port));
    let peers = index.names(peers);
    let finding = if entry.is_in_handshake() {
        Finding::Handshake { address, peers }
    } else {
        let was_removed = expected_changes.removed.contains(node);
        let is_dead_owner = index.is_failed_unknown_owner(node);
        Finding::UnknownNode { id: node.clone(), address, peers, was_removed, is_dead_owner }
    };
    let is_connected = !entry.is_in_handshake() && !index.connected_peers(node).is_empty();
    // A ghost is dead, owns no slots, and has no replica that needs it.
    let remedy = if repairs::is_ghost(index, node) {
        Remedy::Forget
    } else if index.members.keys().any(|member| index.find_new_identity(member) == Some(node)) {
        // The peers have met the server that has returned at a member's address.
        Remedy::Repair
    } else if index.claims.has(node)
        || is_connected
        || index.readings.iter().any(|(_, reading)| reading.depends_on(node))
    {
        // The node takes part in the cluster, so the topology must record it.
        remedies::import(index)
    } else {
        Remedy::Wait(Until::Gossip)
    };
    Drift { node: Some(node.clone()), remedy, ..new_drift(finding) }
}

/// Finds reachable nodes that a primary marks as failed, unless `found` shows that peers have a wrong address for them.
fn marked_failed(index: &SurveyIndex<'_>, found: &[Drift]) -> Vec<Drift> {
    let mut failed: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (observer, reading) in index.primaries() {
        for entry in reading.entries().filter(|entry| entry.health == FlagHealth::Failed) {
            if index.reading(&entry.id).is_some() && !index.is_lost(&entry.id) {
                failed.entry(&entry.id).or_default().push(observer);
            }
        }
    }
    let mut drifts = Vec::new();
    for (node, peers) in failed {
        if !has_drift(found, FindingCode::StaleAddress, node) {
            drifts.push(node_drift(
                index,
                node,
                Finding::MarkedFailed { node: index.name(node), peers: index.names(&peers) },
            ));
        }
    }
    drifts
}

/// Reports the primaries that reply with `CLUSTERDOWN`, unless other drift in `found` explains that.
fn cluster_down(index: &SurveyIndex<'_>, found: &[Drift]) -> Option<Drift> {
    let mut down: Vec<&NodeId> = Vec::new();
    for (node, _) in index.primaries() {
        // A primary that wrongly believes that a dead node owns a slot replies with `CLUSTERDOWN`. Skip such primaries:
        // they are already reported as `Disagreement`, and repairing that also ends the `CLUSTERDOWN`.
        if index.serves(node) == Some(false) && !has_drift(found, FindingCode::Disagreement, node) {
            down.push(node);
        }
    }
    if down.is_empty() || found.iter().any(|drift| explains_cluster_down(index.topology, drift)) {
        return None;
    }
    let is_unassigned = |slot: &Slot| index.claims.of(*slot).is_empty() && index.topology.table.owner(*slot).is_none();
    let slots: SlotSet = Slot::all().filter(is_unassigned).collect();
    let drift = new_drift(Finding::ClusterDown { primaries: index.names(&down), unassigned: slots.ranges() });
    Some(if slots.is_empty() { drift } else { Drift { slots, remedy: Remedy::Cover, ..drift } })
}

/// Whether `drift` can be the cause of `CLUSTERDOWN`: a slot has no single reachable owner, or nodes have lost contact.
fn explains_cluster_down(topology: &Topology, drift: &Drift) -> bool {
    match drift.code() {
        FindingCode::Uncovered | FindingCode::TwoOwners | FindingCode::StaleAddress => true,
        code => {
            is_node_absent(code) && topology.shards.iter().any(|shard| drift.node.as_ref() == Some(&shard.primary.id))
        }
    }
}

fn has_drift(found: &[Drift], code: FindingCode, node: &NodeId) -> bool {
    found.iter().any(|drift| drift.code() == code && drift.node.as_ref() == Some(node))
}

#[cfg(test)]
mod tests;
