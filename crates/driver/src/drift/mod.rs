//! The diagnosis: finds the differences between the recorded topology and a survey of the nodes, each with a remedy.
//! Performs no I/O. The leader records the results of [`failovers`], [`replica_migrations`] and [`address_updates`].
//!
//! A reachable node is trusted about which slots it owns. For an unreachable node, the slots are those that a majority
//! of the primaries list for it.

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

use slotkeeper_cluster_nodes::{Health, Role};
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
pub use self::migrations::{ReplicaMigration, replica_migrations};
pub(crate) use self::repairs::is_taken_for_primary;
pub use self::repairs::{find_new_identities, find_replaced_nodes, find_unmet, node_repairs};
pub use self::stray_keys::COVERED_MAX;
pub(crate) use self::stray_keys::{has_lost_redirect, list_foreign_slots};
use super::nodes::{NodesError, Survey};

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
    fn promotes(&self, failover: &Failover) -> bool {
        [&failover.from, &failover.to].into_iter().all(|node| self.roles.contains(node))
    }
}

/// A change of primary within a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failover {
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
    found.extend(down(&index, &found));
    found.retain(|drift| !expected_changes.explains_membership(drift));
    found.extend(stray_keys::find(&index));
    remedies::order(&index, expected_changes, &mut found);
    // Sort by kind, but put an unreachable or replaced primary first in two cases: its slots are unavailable, or its
    // shard has no slots. The second case is urgent because Redis does not fail over such a primary, and no repair plan
    // can start without it.
    let empty_shards = topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) == 0);
    let empty_primaries: BTreeSet<&NodeId> = empty_shards.map(|shard| &shard.primary.id).collect();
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
pub fn failovers(topology: &Topology, survey: &Survey, expected_changes: &ExpectedChanges) -> Vec<Failover> {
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
    let replies = |shard: &&TopologyShard| {
        std::iter::once(&shard.primary).chain(&shard.replicas).any(|node| survey.report(&node.id).is_some())
    };
    let shards = topology.shards.iter().filter(replies).map(|shard| &shard.id);
    let eligible: BTreeSet<&ShardId> =
        shards.filter(|shard| !index.is_shard_lost(shard) && index.foreign_replication(shard).is_none()).collect();
    let is_forgotten = |node: &NodeId| index.is_lost(node) && !index.claims.has(node);
    let forgotten: Vec<_> = topology.shards.iter().filter(|shard| is_forgotten(&shard.primary.id)).collect();
    let misaddressed = misaddressed(topology, survey);
    let mut destinations = BTreeMap::new();
    for drift in
        found.iter().filter(|drift| drift.code().affects_ownership() || drift.code() == FindingCode::Disagreement)
    {
        let reading = drift.node.as_ref().and_then(|node| index.reading(node));
        // A node learns the slots of a peer when they meet, and a promotion claims those of a forgotten primary.
        let needs_action = |slot: &Slot| match drift.code() {
            FindingCode::Disagreement => reading.is_some_and(|reading| {
                let has_met = |owner: &&NodeId| {
                    let is_cut_off = misaddressed.contains_key(*owner) && reading.owner(*slot).is_none();
                    reading.knows(owner) && !is_cut_off
                };
                index.claims.of(*slot).iter().all(has_met)
            }),
            FindingCode::Uncovered => !forgotten.iter().any(|shard| drift.shard.as_ref() == Some(&shard.id)),
            _ => true,
        };
        for slot in drift.slots.iter().filter(|slot| !unrepairable.contains(*slot)).filter(needs_action) {
            let owner = topology.table.owner(slot).or_else(|| index.shard_for_unassigned(slot, drift.node.as_ref()));
            destinations.extend(owner.filter(|owner| eligible.contains(owner)).map(|owner| (slot, owner.clone())));
        }
    }
    destinations
}

const fn is_node_absent(kind: FindingCode) -> bool {
    matches!(kind, FindingCode::Unreachable | FindingCode::OtherNode)
}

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
        if index.has_departed(id) && !index.owns(id) {
            found.push(Drift { remedy, ..node_drift(index, id, Finding::Departed { node: name, absence }) });
            continue;
        }
        let is_reset = index.survey.report(id).is_some_and(|report| has_expected_id(id, report));
        let is_denied = matches!(node.report, Err(NodesError::Denied(_) | NodesError::Closed(_)));
        let is_down = is_reset || index.connected_peers(id).is_empty() && !is_denied;
        let slots = if is_down { index.unavailable_slots(id) } else { SlotSet::new() };
        let outage = find_outage(index, id, slots.len());
        found.push(Drift { slots, remedy, ..node_drift(index, id, Finding::Absent { node: name, absence, outage }) });
    }
    found
}

/// Returns the remedy for a node that does not reply as a member at its address.
fn choose_for_absent(index: &SurveyIndex<'_>, id: &NodeId) -> Remedy {
    let node = &index.survey.nodes[id];
    let peers = index.connected_peers(id);
    if node.report.is_ok() && (index.find_new_identity(id).is_some() || index.list_isolated().any(|other| other == id))
    {
        return Remedy::Repair;
    }
    if let Some(to) = peers.first().and_then(|peer| index.moved(id, peer)) {
        return Remedy::FollowMove { from: node.address.clone(), to };
    }
    match &node.report {
        // The peers notice the new ID with their next ping.
        Ok(report) if report.has_no_peers() && !peers.is_empty() && index.is_needed(id) => Remedy::Wait(Until::Gossip),
        Ok(_) if index.has_departed(id) && !index.owns(id) => remove(index, id),
        Ok(report) if has_expected_id(id, report) => Remedy::StopDeparted,
        Ok(_) => remedies::give_up(&node.address, true),
        Err(error) if error.condition() != Condition::Unreachable => Remedy::Treat(error.condition()),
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
    let absent: BTreeSet<&NodeId> =
        found.iter().filter(|drift| is_node_absent(drift.code())).filter_map(|drift| drift.node.as_ref()).collect();
    let changes_role = |drift: &&Drift| {
        matches!(drift.code(), FindingCode::ReplicaElsewhere | FindingCode::MissingNode | FindingCode::Failover)
    };
    let misplaced = found.iter().filter(changes_role).filter_map(|drift| drift.node.as_ref());
    let misplaced: BTreeSet<&NodeId> = misplaced.chain(&expected_changes.roles).collect();
    let mut unhealthy = Vec::new();
    for shard in &topology.shards {
        let is_linked = |node: &Node| survey.report(&node.id).is_some_and(|report| report.facts.is_linked_replica());
        let is_expected = |node: &Node, condition| match condition {
            Condition::ReplicationDown => {
                absent.contains(&shard.primary.id)
                    || misplaced.contains(&node.id)
                    || is_linked(node) && may_follow_another_shard(topology, shard, node)
            }
            other => other == Condition::Synchronizing,
        };
        let nodes = std::iter::once(&shard.primary).chain(&shard.replicas);
        for node in nodes.filter(|node| node.state != NodeState::Lost && !absent.contains(&node.id)) {
            let diagnosis = survey.report(&node.id).and_then(|report| report.facts.diagnosis.as_ref());
            let Some(diagnosis) = diagnosis.filter(|diagnosis| !is_expected(node, diagnosis.condition)) else {
                continue;
            };
            // The treatment of a wrong identity is to look at the drift, which is at hand here.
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

/// Finds replicas that flag a running slot owner as failed, or lack one. They serve no reads, but keep no plan from
/// running.
fn misinformed_replicas(topology: &Topology, survey: &Survey) -> Vec<Drift> {
    let replicas = topology.shards.iter().flat_map(|shard| shard.replicas.iter().map(move |node| (shard, node)));
    let found = replicas.filter_map(|(shard, node)| {
        let report = survey.report(&node.id).filter(|report| report.facts.serves == Some(false))?;
        let unknown: SlotSet = Slot::all().filter(|slot| report.owner(*slot).is_none()).collect();
        let mut owners = report.slot_owners();
        let replica = node.to_string();
        let finding = match owners.find(|entry| entry.health == Health::Failed) {
            Some(owner) => {
                Finding::OwnerFlaggedFailed { replica, owner: survey.nodes.get(&owner.id)?.address.to_string() }
            }
            None if unknown.is_empty() => return None,
            None => Finding::OwnerUnknownToReplica { replica, slots: unknown.ranges() },
        };
        let drift = new_drift(finding);
        Some(Drift {
            node: Some(node.id.clone()),
            shard: Some(shard.id.clone()),
            remedy: Remedy::Wait(Until::Gossip),
            ..drift
        })
    });
    found.collect()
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
        if let Some(Failover { from, to, .. }) =
            failover.as_ref().filter(|failover| !expected_changes.promotes(failover))
        {
            let finding = Finding::Failover { shard: shard.id.clone(), from: index.name(from), to: index.name(to) };
            found.push(Drift { node: Some(to.clone()), shard: Some(shard.id.clone()), ..new_drift(finding) });
        }
        let nodes = std::iter::once(&shard.primary).chain(&shard.replicas);
        for node in nodes.filter(|node| !expected_changes.roles.contains(&node.id)) {
            let Some(role) = index.role(&node.id) else { continue };
            let is_primary = failover.as_ref().map_or(node.id == shard.primary.id, |failover| failover.to == node.id);
            let is_kept = may_follow_another_shard(index.topology, shard, node);
            let can_reattach = || repairs::can_reattach(index, shard, &node.id);
            let wrong_role = match role {
                Role::ReplicaOf(primary) if is_kept && !index.is_unreachable_owner(primary) => continue,
                Role::ReplicaOf(primary) if index.shard_of(primary) != Some(&shard.id) => {
                    WrongRole::FollowsOtherShard(index.name(primary))
                }
                Role::ReplicaOf(_) if is_primary && failover.is_none() => WrongRole::Demoted,
                Role::Master if !is_primary => WrongRole::Promoted,
                Role::ReplicaOf(_) if is_taken_for_primary(index.survey, &node.id) => WrongRole::TakenForPrimary,
                Role::ReplicaOf(other) if *other == shard.primary.id && can_reattach() => {
                    WrongRole::FollowsOldAddress(index.name(other))
                }
                Role::ReplicaOf(other) if !expected_changes.roles.contains(other) && can_reattach() => {
                    WrongRole::FollowsReplica(index.name(other))
                }
                _ => continue,
            };
            let finding = Finding::WrongRole { node: index.name(&node.id), shard: shard.id.clone(), role: wrong_role };
            let id = Some(node.id.clone());
            let shard_id = Some(shard.id.clone());
            let is_drained =
                index.topology.table.count_of(&shard.id) == 0 || node.state != NodeState::Active && !is_primary;
            let remedy = match role {
                _ if repairs::can_reattach(index, shard, &node.id) => Remedy::Repair,
                Role::ReplicaOf(other) if index.is_unreachable_owner(other) => remedies::import(index),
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
    let mut unknown: BTreeMap<&NodeId, (Option<String>, bool, Vec<&NodeId>)> = BTreeMap::new();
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
                (Some(node), None) => {
                    let address = node.host.as_ref().map(|host| format!("{host}:{}", node.port));
                    let handshake = node.is_in_handshake();
                    unknown.entry(&node.id).or_insert((address, handshake, Vec::new())).2.push(observer);
                }
                (None, Some(node)) if index.is_alone(node) || index.is_alone(observer) => {}
                (None, Some(node)) if !index.is_lost(node) && !index.has_departed(node) => {
                    missing.entry(node).or_default().push(observer);
                }
                _ => {}
            }
        }
    }
    let to_drift = |(node, (address, handshake, peers)): (&NodeId, (Option<String>, bool, Vec<&NodeId>))| {
        let peers = index.names(&peers);
        let finding = if handshake {
            Finding::Handshake { address, peers }
        } else {
            let was_removed = expected_changes.removed.contains(node);
            let is_dead_owner = index.is_failed_unknown_owner(node);
            Finding::UnknownNode { id: node.clone(), address, peers, was_removed, is_dead_owner }
        };
        let is_in_use = || index.readings.iter().any(|(_, reading)| reading.depends_on(node));
        let remedy = if repairs::is_ghost(index, node) {
            Remedy::Forget
        } else if index.members.keys().any(|member| index.find_new_identity(member) == Some(node)) {
            // The peers have met the server that has returned at a member's address.
            Remedy::Repair
        } else if index.claims.has(node) || !handshake && !index.connected_peers(node).is_empty() || is_in_use() {
            remedies::import(index)
        } else {
            Remedy::Wait(Until::Gossip)
        };
        Drift { node: Some(node.clone()), remedy, ..new_drift(finding) }
    };
    let mut found: Vec<Drift> = unknown.into_iter().map(to_drift).collect();
    found.extend(missing.into_iter().map(|(node, peers)| {
        node_drift(index, node, Finding::UnknownToPeers { node: index.name(node), peers: index.names(&peers) })
    }));
    found
}

/// Finds reachable nodes that are marked as failed, and `CLUSTERDOWN` states that no other drift explains.
fn down(index: &SurveyIndex<'_>, found: &[Drift]) -> Vec<Drift> {
    let is_primary = |node: &NodeId| index.topology.shards.iter().any(|shard| shard.primary.id == *node);
    let explains = |drift: &Drift| match drift.code() {
        FindingCode::Uncovered | FindingCode::TwoOwners | FindingCode::StaleAddress => true,
        kind => is_node_absent(kind) && drift.node.as_ref().is_some_and(is_primary),
    };
    let mut failed: BTreeMap<&NodeId, Vec<&NodeId>> = BTreeMap::new();
    for (observer, reading) in index.primaries() {
        for node in reading.entries().filter(|node| node.health == Health::Failed).map(|node| &node.id) {
            if index.reading(node).is_some() && !index.is_lost(node) {
                failed.entry(node).or_default().push(observer);
            }
        }
    }
    for node in
        found.iter().filter(|drift| drift.code() == FindingCode::StaleAddress).filter_map(|drift| drift.node.as_ref())
    {
        failed.remove(node);
    }
    let mut drifts: Vec<Drift> = Vec::new();
    for (node, peers) in failed {
        drifts.push(node_drift(
            index,
            node,
            Finding::MarkedFailed { node: index.name(node), peers: index.names(&peers) },
        ));
    }
    // A primary that wrongly believes that a dead node owns a slot replies with `CLUSTERDOWN`. Skip such primaries:
    // they are already reported as `Disagreement`, and repairing that also ends the `CLUSTERDOWN`.
    let has_stale_view = |node: &NodeId| {
        found.iter().any(|drift| drift.code() == FindingCode::Disagreement && drift.node.as_ref() == Some(node))
    };
    let down = index
        .primaries()
        .map(|(node, _)| node)
        .filter(|node| index.serves(node) == Some(false) && !has_stale_view(node));
    let down: Vec<&NodeId> = down.collect();
    if !down.is_empty() && !found.iter().any(explains) {
        let is_unassigned =
            |slot: &Slot| index.claims.of(*slot).is_empty() && index.topology.table.owner(*slot).is_none();
        let slots: SlotSet = Slot::all().filter(is_unassigned).collect();
        let drift = new_drift(Finding::ClusterDown { primaries: index.names(&down), unassigned: slots.ranges() });
        drifts.push(if slots.is_empty() { drift } else { Drift { slots, remedy: Remedy::Cover, ..drift } });
    }
    drifts
}

#[cfg(test)]
mod tests;
