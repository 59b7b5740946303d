//! Reports the recorded nodes that are *absent*: they do not reply, were reset, or were replaced by another server.

use std::net::IpAddr;

use slotkeeper_core::domain::{
    Absence, Address, Condition, Drift, Finding, Host, NodeId, Outage, Remedy, SlotSet, Topology, Until,
};

use super::addresses::describe_invalid_host;
use super::departed::{find_new_identity, has_departed, is_needed, list_isolated};
use super::index::SurveyIndex;
use super::members::has_expected_id;
use super::{node_drift, remedies};
use crate::nodes::{NodeSurvey, NodesError, Survey};
use crate::reading::Reading;

/// Returns one item for each absent node.
pub(super) fn find(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let mut found = Vec::new();
    for (id, node) in &index.survey.nodes {
        let Some(absence) = find_absence(index, id, node) else { continue };
        let name = node.address.to_string();
        if index.is_lost(id) {
            // The operator already knows about a lost node, so report it only while it owns slots.
            if index.is_recorded_owner(id) {
                found.push(Drift {
                    slots: list_unavailable_slots(index, id),
                    remedy: remedies::give_up(&node.address),
                    ..node_drift(index, id, Finding::LostOwner { node: name, absence })
                });
            }
            continue;
        }
        let remedy = choose_remedy(index, id, node);
        if has_left_without_slots(index, id) {
            found.push(Drift { remedy, ..node_drift(index, id, Finding::Departed { node: name, absence }) });
            continue;
        }
        let slots =
            if is_down_for_clients(index, id, node) { list_unavailable_slots(index, id) } else { SlotSet::new() };
        let outage = find_outage(index, id, slots.len());
        found.push(Drift { slots, remedy, ..node_drift(index, id, Finding::Absent { node: name, absence, outage }) });
    }
    found
}

/// Returns in which way a node is absent, or `None` if it has replied as a member of the cluster.
fn find_absence(index: &SurveyIndex<'_>, id: &NodeId, node: &NodeSurvey) -> Option<Absence> {
    match node.report.as_ref().map(|report| report.own_entry()) {
        Ok(Some(_)) if index.is_member(id) => None,
        Ok(Some(me)) if me.id == *id => Some(Absence::Outside),
        Ok(Some(_)) => {
            let is_empty = node.report.as_ref().is_ok_and(|report| report.facts.is_empty() && report.has_no_peers());
            Some(Absence::OtherId { is_empty })
        }
        Ok(None) => Some(Absence::NoId),
        Err(_) if node.address.is_placeholder() => {
            Some(find_invalid_host(index, id).map_or(Absence::NoAddress, Absence::NoReply))
        }
        Err(error) => Some(Absence::NoReply(error.to_string())),
    }
}

/// Describes the invalid host under which a peer lists a running `node`.
fn find_invalid_host(index: &SurveyIndex<'_>, node: &NodeId) -> Option<String> {
    index.readings.iter().find_map(|(_, reading)| describe_invalid_host(reading.entry(node)?))
}

/// Whether the server replies from outside the cluster, and no recorded slot depends on it.
fn has_left_without_slots(index: &SurveyIndex<'_>, id: &NodeId) -> bool {
    has_departed(index, id) && !index.is_recorded_owner(id)
}

/// Whether clients cannot use an absent node either. A node that only the controller cannot use still serves them.
fn is_down_for_clients(index: &SurveyIndex<'_>, id: &NodeId, node: &NodeSurvey) -> bool {
    match &node.report {
        // An absent node that still replies with its ID has forgotten the cluster.
        Ok(report) if has_expected_id(id, report) => true,
        Err(NodesError::Denied(_) | NodesError::Closed(_)) => false,
        _ => index.connected_peers(id).is_empty(),
    }
}

/// Returns the slots that are unavailable while the primary `node` is down: those of its shard that only `node` claims.
/// If no primary is reachable, no claims are known, and all slots of the shard count.
fn list_unavailable_slots(index: &SurveyIndex<'_>, node: &NodeId) -> SlotSet {
    let mut slots = SlotSet::new();
    let Some(shard) = index.topology.shards.iter().find(|shard| shard.primary.id == *node) else { return slots };
    for (run, claimants) in index.claims.runs() {
        let is_sole_claimant = *claimants == [node];
        let is_claimant_unknown = claimants.is_empty() && !index.has_reachable_primary();
        if is_sole_claimant || is_claimant_unknown {
            for (_, range) in index.topology.table.runs_in(run).filter(|(owner, _)| *owner == Some(&shard.id)) {
                slots.insert_range(range);
            }
        }
    }
    slots
}

/// Returns what clients suffer if `node` is a missing primary, and `slots` of its slots are unavailable.
fn find_outage(index: &SurveyIndex<'_>, node: &NodeId, slots: usize) -> Option<Outage> {
    let shard = index.topology.shards.iter().find(|shard| shard.primary.id == *node && slots > 0)?;
    Some(Outage {
        slots,
        has_replica: shard.replicas.iter().any(|replica| index.reading(&replica.id).is_some()),
        stops_cluster: index.primaries().any(|(other, _)| index.reports_cluster_down(other)),
    })
}

fn choose_remedy(index: &SurveyIndex<'_>, id: &NodeId, node: &NodeSurvey) -> Remedy {
    if node.report.is_ok() && can_take_back(index, id) {
        return Remedy::Repair;
    }
    if find_invalid_host(index, id).is_some() {
        return Remedy::UseReachableAddress;
    }
    let peers = index.connected_peers(id);
    if let Some(to) = peers.first().and_then(|peer| find_new_address(index, id, peer)) {
        return Remedy::FollowMove { from: node.address.clone(), to };
    }
    match &node.report {
        Ok(report) => choose_after_reply(index, id, &node.address, report, &peers),
        Err(error) => choose_after_error(index, &node.address, error, &peers),
    }
}

/// Whether a repair can take back the server at the address of `id`, which has lost its ID or its peers.
fn can_take_back(index: &SurveyIndex<'_>, id: &NodeId) -> bool {
    find_new_identity(index, id).is_some() || list_isolated(index).any(|other| other == id)
}

/// Returns the address that `peer` has for `node` if it differs from the recorded one. Compares only IP addresses, and
/// returns `None` if either host is a DNS name.
fn find_new_address(index: &SurveyIndex<'_>, node: &NodeId, peer: &NodeId) -> Option<Address> {
    let entry = index.reading(peer)?.entry(node).filter(|entry| entry.port > 0)?;
    let recorded = &index.recorded.get(node)?.address;
    let ip = |host: &Host| host.as_str().parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let current = Address { host: entry.host.clone()?, port: entry.port };
    ((ip(&current.host)?, current.port) != (ip(&recorded.host)?, recorded.port)).then_some(current)
}

/// Returns the remedy if a server has replied at the node's address, but not as that member of the cluster.
fn choose_after_reply(
    index: &SurveyIndex<'_>,
    id: &NodeId,
    address: &Address,
    report: &Reading,
    connected_peers: &[&NodeId],
) -> Remedy {
    let was_just_reset = report.has_no_peers() && !connected_peers.is_empty();
    if was_just_reset && is_needed(index, id) {
        // The peers notice the reset at their next ping, and a repair can then take the server back.
        Remedy::Wait(Until::Gossip)
    } else if has_left_without_slots(index, id) {
        remedies::remove(index, id)
    } else if has_expected_id(id, report) {
        // The node is a recorded slot owner, but has joined another cluster.
        Remedy::StopDeparted
    } else {
        // Another server has the address.
        remedies::give_up_unless_moved(address)
    }
}

/// Returns the remedy if the query of the node has failed.
fn choose_after_error(
    index: &SurveyIndex<'_>,
    address: &Address,
    error: &NodesError,
    connected_peers: &[&NodeId],
) -> Remedy {
    if error.condition() != Condition::Unreachable {
        // The server is there but unusable, for example because it is loading or rejects the password.
        return Remedy::Treat(error.condition());
    }
    if !connected_peers.is_empty() {
        // Only the controller is cut off from the node.
        return Remedy::ReachNode;
    }
    if index.readings.is_empty() {
        // Without a peer's word, nothing tells a dead node from one that the controller is cut off from.
        return Remedy::ReachCluster;
    }
    let are_most_primaries_unreachable = 2 * index.primaries().count() < index.topology.shards.len();
    if are_most_primaries_unreachable {
        // The nodes may all have changed their addresses.
        remedies::give_up_unless_moved(address)
    } else {
        remedies::give_up(address)
    }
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
