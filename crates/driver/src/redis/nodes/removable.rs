//! Checks that a node can leave its cluster, and waits until it can. The checks of a plan use the same rules.
//!
//! The inputs are the recorded topology and a survey.

use std::time::Duration;

use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Address, NodeId, NodeState, Slot, Topology, plural};

use super::Servers;
use super::forget::RETRY_INTERVAL;
use super::introduction::is_meeting;
use super::members::{address_of, check_last_copy, has_expected_id, is_member};
use crate::drift::runs;
use crate::nodes::{Depth, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::wait::PollTimer;

/// How long a removal waits for handshakes to end, and for every node to hear of new roles. Gossip has no time limit.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(10);

/// The longer wait while a peer still lists slots or replicas for the node. A peer that forgot the owner of a slot
/// would see that slot as unserved, and answer `CLUSTERDOWN`.
const OWNER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a survey in which nothing depends on the node. Some nodes may be lagging: they have not heard yet of the
/// move or the promotion that came just before the removal.
pub(super) async fn wait_until_removable(
    servers: &Servers,
    topology: &Topology,
    id: &NodeId,
) -> Result<Survey, NodesError> {
    let mut timer = PollTimer::start(RETRY_INTERVAL);
    loop {
        let mut survey = servers.survey_cluster(topology, Depth::Views).await;
        check_still_lost(topology, &survey, id)?;
        let is_in_gossip_period = !timer.has_lasted(GOSSIP_TIMEOUT);
        let mut lagging = list_lagging(&survey, id);
        let is_any_lagging = !lagging.is_empty();
        let result = check(topology, &survey, id);
        let keeps_waiting = match &result {
            // The removal is safe, so lagging nodes may delay it only for a short time.
            Ok(()) => is_any_lagging && is_in_gossip_period,
            // Gossip may still resolve the objection, especially while a node is known to lag.
            Err(NodesError::Refused(_)) => is_in_gossip_period || (is_any_lagging && !timer.has_lasted(OWNER_TIMEOUT)),
            // Another node is unreachable, which gossip cannot resolve.
            Err(_) => false,
        };
        if !keeps_waiting {
            return result.map(|()| survey);
        }
        timer.pause().await;
        // Poll only the lagging nodes, which is cheaper than another survey.
        let time_limit = if is_in_gossip_period { GOSSIP_TIMEOUT } else { OWNER_TIMEOUT };
        while !lagging.is_empty() && !timer.has_lasted(time_limit) {
            timer.pause().await;
            servers.refresh(&mut survey, &lagging).await;
            lagging = list_lagging(&survey, id);
        }
    }
}

/// Fails if the node is marked as lost but has returned. The reviewers have not agreed to erase a working copy.
fn check_still_lost(topology: &Topology, survey: &Survey, id: &NodeId) -> Result<(), NodesError> {
    match topology.nodes().find(|node| node.id == *id) {
        // `runs` also counts a node that does not reply to the controller, but to which a peer has a link.
        Some(node) if node.state == NodeState::Lost && runs(topology, survey)(id) => {
            let reason = format!(
                "{node} is marked as lost but is running, so it was not removed; to keep it, abort the rollout, and \
                 undrain the node if it is still listed as lost; to remove it, stop it and continue the rollout"
            );
            // A peer's link alone is weak evidence, so that error is transient. Until the node timeout has passed, each
            // attempt of a peer to reconnect to a dead node looks like a link for a moment.
            let has_replied = survey.report(id).is_some();
            Err(if has_replied { NodesError::Refused(reason) } else { NodesError::Unavailable(reason) })
        }
        _ => Ok(()),
    }
}

/// Returns the nodes that have a handshake with node `id`, or list slots or running replicas for it.
pub(super) fn list_lagging(survey: &Survey, id: &NodeId) -> Vec<NodeId> {
    let depends_on_node = |entry: &NodeEntry| {
        let shows_slots = entry.id == *id && entry.has_slots();
        let is_running_replica = entry.follows(id) && survey.report(&entry.id).is_some();
        shows_slots || is_running_replica
    };
    let mut lagging = Vec::new();
    for (peer, report) in survey.reports().filter(|(node, report)| has_expected_id(node, report) && *node != id) {
        if report.entries().any(depends_on_node) || is_meeting(report, id) {
            lagging.push(peer.clone());
        }
    }
    if survey.report(id).is_some_and(|report| is_meeting(report, id)) {
        lagging.push(id.clone());
    }
    lagging
}

/// Checks that no slot or replica depends on the node, and that all other nodes are reachable or lost.
pub(super) fn check(topology: &Topology, survey: &Survey, id: &NodeId) -> Result<(), NodesError> {
    check_unneeded(topology, &anticipate_gossip(survey, Some(id)), id, &[])
}

/// Returns `survey` as it will be once every node has heard of the latest changes of roles, other than that of
/// `except`.
///
/// Each report gets the role that a node states for itself. A peer that has yet to hear of a promotion then does not
/// make a check fail. The exception is the node that leaves: what its peers believe about it decides whether they can
/// forget it.
pub(super) fn anticipate_gossip(survey: &Survey, except: Option<&NodeId>) -> Survey {
    let mut anticipated = survey.clone();
    let reports = anticipated.nodes.values_mut().filter_map(|node| node.report.as_mut().ok());
    let find_own_entry = |id: &NodeId| survey.report(id)?.own_entry().filter(|own| own.id == *id && Some(id) != except);
    for report in reports {
        report.update_roles(find_own_entry);
    }
    anticipated
}

/// Like [`check`], but takes `survey` as it is. `removed` has the nodes that the same plan removes earlier, which
/// therefore need not be reachable and do not count as replicas.
pub(super) fn check_unneeded(
    topology: &Topology,
    survey: &Survey,
    id: &NodeId,
    removed: &[&NodeId],
) -> Result<(), NodesError> {
    let address = &address_of(topology, id)?;
    check_peers_can_forget(topology, survey, id, removed)?;
    let in_cluster = is_member(topology, survey, id);
    if in_cluster && let Some(report) = survey.report(id) {
        check_last_copy(survey, address, report)?;
    }
    // The view of every node counts, because each of them must be able to forget the node.
    for (reporter, report) in survey.reports() {
        // Ignore another server at a node's address, and the node's own view if it has joined another cluster.
        let is_outsider = !has_expected_id(reporter, report) || (reporter == id && !in_cluster);
        if is_outsider {
            continue;
        }
        let at = &survey.nodes[reporter].address;
        let Some(entry) = report.entry(id) else { continue };
        let owned = entry.slot_count();
        if owned > 0 {
            let reason =
                format!("{address} still owns {} according to {at}; repair the cluster first", plural(owned, "slot"));
            return Err(NodesError::Refused(reason));
        }
        // Refuse the removal while a slot is migrating to or from the node. The servers would silently clear the
        // migration state, making the imported keys unreachable.
        if let Some(slot) = find_slot_open_with(report, id)
            && !is_lost(topology, id)
        {
            let hint = if survey.report(id).is_some() {
                "repair the cluster first"
            } else {
                "start it, or drain it with the option `lost`"
            };
            let reason = format!("slot {slot} is open between {address} and another node according to {at}: {hint}");
            return Err(NodesError::Refused(reason));
        }
        for replica in report.replicas_of(id) {
            // Ignore the replicas that leave first, and failed ones that are no longer in the topology. A lost replica
            // never follows the successor of its primary, so ignore it too.
            let is_ghost = replica.has_failed() && !survey.nodes.contains_key(&replica.id);
            if is_ghost || removed.contains(&&replica.id) || is_lost(topology, &replica.id) {
                continue;
            }
            return Err(NodesError::Refused(format!("{} still replicates {address} according to {at}", replica.id)));
        }
    }
    Ok(())
}

/// Checks that every node that remains after `removed` can be made to forget node `id`.
pub(super) fn check_peers_can_forget(
    topology: &Topology,
    survey: &Survey,
    id: &NodeId,
    removed: &[&NodeId],
) -> Result<(), NodesError> {
    let remaining = topology.nodes().filter(|node| node.id != *id && !removed.contains(&&node.id));
    for node in remaining.filter(|node| node.state != NodeState::Lost) {
        let (reason, hint) = match survey.nodes.get(&node.id).map(|node| &node.report) {
            Some(Err(error)) => (error.to_string(), "start it"),
            // A server with another ID is at this address. That is harmless only if it knows no other node: it was then
            // reset, and cannot gossip the removed node back into the cluster.
            Some(Ok(report)) if !has_expected_id(&node.id, report) && report.node_count() > 1 => {
                ("another node is at that address".to_owned(), "update its address")
            }
            _ => continue,
        };
        let at = Address::from(node);
        let lost = topology.nodes().filter(|other| other.state == NodeState::Lost).chain([node]);
        let lost: Vec<String> = lost.map(ToString::to_string).collect();
        let lost = lost.join(", ");
        return Err(NodesError::Unavailable(format!(
            "{at} could not forget node {id} ({reason}) and would reintroduce it: {hint}, or give it up with a \
             repair that drains {lost} as lost"
        )));
    }
    Ok(())
}

/// Returns a slot that `report` shows as migrating to or from node `id`. Checks only primaries, because the state on
/// replicas may be stale.
fn find_slot_open_with(report: &Reading, id: &NodeId) -> Option<Slot> {
    if !report.has_primary_role() {
        return None;
    }
    for open in report.open_slots() {
        let (Flag::Importing(other) | Flag::Migrating(other)) = &open.flag;
        // In the node's own report, every open slot involves it.
        if has_expected_id(id, report) || other == id {
            return Some(open.slot);
        }
    }
    None
}

/// Whether an operator has declared that the node will not return.
pub(super) fn is_lost(topology: &Topology, id: &NodeId) -> bool {
    topology.nodes().any(|node| node.id == *id && node.state == NodeState::Lost)
}
