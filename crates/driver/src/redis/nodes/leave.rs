//! Removes a node from a Redis cluster. A plan does this after the node has given up its slots and its replicas.
//!
//! 1. [`start_removal`] waits until no slot or replica depends on the node, and sends it `CLUSTER RESET HARD`.
//! 2. [`Removal::forget`] sends `CLUSTER FORGET` to all other nodes.
//! 3. [`Removal::confirm`] checks that the server has not met the cluster again under its new ID.
//!
//! Every step can be repeated after a crash. The `check` functions at the end also serve the checks of a plan.
//!
//! The *topology* is the controller's record of the nodes. A *survey* asks all of them for `INFO` and `CLUSTER NODES`
//! (`Depth::Views`). It has one *report* per node that has replied, and each line of `CLUSTER NODES` in a report is an
//! *entry*. A node is *lost* if an operator has declared that it will not return.
//!
//! A *member* is a recorded node that replies with its ID and still knows the cluster. `has_expected_id(id, report)`
//! says that the report comes from node `id`, and not from another server at its address or from the node after its
//! reset. The `guard` confirms before each command that this controller is still the leader.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Address, Node, NodeId, NodeRepair, NodeState, Slot, Topology, plural};

use super::introduction::is_meeting;
use super::members::{address_of, check_last_copy, has_expected_id, is_member, members};
use super::{CONCURRENCY, Servers, marks, nodes_of};
use crate::drift::{node_repairs, runs};
use crate::nodes::{Depth, LeaseGuard, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::wait::{Interval, PollTimer};

/// The time limit for making all nodes forget a node. It must be well below 60 s, because `CLUSTER FORGET` stops gossip
/// from adding the node back only for that long.
const FORGET_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a removal waits for handshakes to end, and for every node to hear of new roles. Gossip has no time limit.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(10);
/// The longer wait while a peer still lists slots or replicas for the node. A peer that forgot the owner of a slot
/// would see that slot as unserved, and answer `CLUSTERDOWN`.
const OWNER_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Interval =
    Interval::Growing { divisor: 4, min: Duration::from_millis(200), max: Duration::from_secs(2) };
const RESET: [&str; 3] = ["CLUSTER", "RESET", "HARD"];

/// A removal in which the other nodes have yet to forget the node.
pub(in crate::redis) struct Removal<'a> {
    servers: &'a Servers,
    guard: &'a LeaseGuard,
    topology: &'a Topology,
    id: &'a NodeId,
    /// The survey from before the reset.
    survey: Survey,
    warnings: Vec<String>,
}

impl Removal<'_> {
    /// Makes all other nodes forget the node.
    pub(in crate::redis) async fn forget(&self) -> Result<(), NodesError> {
        forget_everywhere(self.servers, self.guard, self.topology, &self.survey, self.id).await
    }

    /// Checks that the reset server has stayed out of the cluster, and removes it again if not. Call this after
    /// [`Self::forget`]. Returns warnings for the operator.
    ///
    /// A peer may begin a handshake with the node's address just as the node is reset. Valkey 9 does so by itself when
    /// only one of two nodes knows the other. The handshake then adds the server under its new ID, which the ban of
    /// `CLUSTER FORGET` does not cover.
    pub(in crate::redis) async fn confirm(self) -> Result<Vec<String>, NodesError> {
        let Self { servers, guard, topology, id, .. } = self;
        // A node that did not reply with its ID was not reset by this removal.
        let Some(before) = self.survey.report(id).filter(|report| has_expected_id(id, report)) else {
            return Ok(self.warnings);
        };
        let address = &self.survey.nodes[id].address;
        let mut timer = PollTimer::start(RETRY_INTERVAL);
        loop {
            let survey = servers.survey_cluster(topology, Depth::Views).await;
            // Only the same process under a new ID can have met the cluster again.
            let is_reset = |now: &&Reading| now.facts.run_id == before.facts.run_id && !has_expected_id(id, now);
            let Some(server) = survey.report(id).filter(is_reset) else { break };
            // The server is out if no member lists it, it lists no member, and no handshake is under way.
            let entries = self.list_entries_at_address(&survey);
            let knows_member = topology.nodes().any(|node| server.knows(&node.id));
            let mut related = server.entries().chain(entries.iter().copied());
            let is_meeting = related.any(NodeEntry::is_in_handshake);
            if entries.is_empty() && !knows_member && !is_meeting {
                break;
            }
            // A server that has gained slots or a primary is in use again, and another reset could lose data.
            let is_unused = server.has_primary_role() && !server.has_slots();
            if !is_unused || timer.has_lasted(FORGET_TIMEOUT) {
                return Err(NodesError::Refused(format!("{address} has met the cluster again since its reset")));
            }
            // A handshake must end first, because it would bring the server back once more.
            if !is_meeting {
                let returned: BTreeSet<&NodeId> = entries.iter().map(|entry| &entry.id).collect();
                servers.client(address).execute(guard, &RESET, "before-reset").await?;
                for id in returned.into_iter().chain(&server.facts.id) {
                    forget_everywhere(servers, guard, topology, &survey, id).await?;
                }
            }
            timer.pause().await;
        }
        Ok(self.warnings)
    }

    /// Returns what the members in `survey` list at the addresses that the node had. Leaves out other recorded nodes,
    /// which may have taken over such an address.
    fn list_entries_at_address<'s>(&self, survey: &'s Survey) -> Vec<&'s NodeEntry> {
        let former = self.survey.reports().filter_map(|(_, report)| report.entry(self.id));
        let addresses: BTreeSet<_> = former.filter_map(|entry| Some((entry.host.as_ref()?, entry.port))).collect();
        let is_there = |entry: &&NodeEntry| {
            entry.host.as_ref().is_some_and(|host| addresses.contains(&(host, entry.port)))
                && (entry.id == *self.id || !survey.nodes.contains_key(&entry.id))
        };
        members(self.topology, survey).into_iter().flat_map(|(_, report)| report.entries()).filter(is_there).collect()
    }
}

/// Waits until the node can be removed, and resets it if it is reachable. Refuses a lost node that is running.
/// Idempotent.
///
/// A reset that fails or is skipped only adds a warning. Call `forget` and then `confirm` on the result.
pub(in crate::redis) async fn start_removal<'a>(
    servers: &'a Servers,
    guard: &'a LeaseGuard,
    topology: &'a Topology,
    id: &'a NodeId,
) -> Result<Removal<'a>, NodesError> {
    let address = address_of(topology, id)?;
    let mut survey = wait_until_removable(servers, topology, id).await?;
    let mut warnings = Vec::new();
    if is_member(topology, &survey, id) {
        // Leave a note with the node's ID in the server's script cache. If the user has asked to shut the server down,
        // that step recognizes it by the note after the reset has changed its ID. A failure is ignored here, because
        // the shutdown reports a missing note.
        drop(marks::write_removal(&servers.links, &address, id).await);
        // Reset the node so that it gets a new ID and can be added again immediately: `CLUSTER FORGET` bans the old ID
        // for a minute, and Redis 7.2 and later gossip the ban. If the reset fails, the node keeps its keys and is
        // still removed.
        let reset = servers.client(&address).execute(guard, &RESET, "before-reset").await;
        if let Err(error) = reset {
            // If the reset has failed because this controller is no longer the leader, stop here.
            guard.confirm().await?;
            // The reset may have failed because the node was just promoted, so check again that it can be removed.
            survey = servers.survey_cluster(topology, Depth::Views).await;
            check(topology, &survey, id)?;
            warnings.push(format!("{address} was not reset and keeps its keys ({error}); stop it, and start it with an empty directory if \
                 you use it again"));
        } else if let Err(error) = servers.client(&address).rewrite_data_files(guard).await {
            warnings.push(format!(
                "{address} was reset, but its data files may still hold keys ({error}); start it with an empty \
                 directory if you use it again"
            ));
        }
    } else if topology.nodes().all(|node| node.id != *id || node.state != NodeState::Lost) {
        // A lost node is not expected to be reset: it is dead, or its server is a member under a new ID.
        let reason = match &survey.nodes[id].report {
            // A server that knows no other node was reset by an earlier attempt.
            Ok(report) if has_expected_id(id, report) || report.node_count() == 1 => None,
            Ok(_) => Some("another node is at that address".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        warnings.push(match reason {
            Some(reason) => format!(
                "{address} was not reset ({reason}); keep it from contacting the other nodes, and start it with an \
                 empty directory if you use it again"
            ),
            None if survey.report(id).is_some_and(|report| report.facts.is_empty()) => format!(
                "{address} needed no reset because it no longer knows this cluster; start it with an empty \
                 directory if you use it again"
            ),
            None => format!("{address} needed no reset because it no longer knows this cluster"),
        });
    }
    Ok(Removal { servers, guard, topology, id, survey, warnings })
}

/// Returns a survey in which nothing depends on the node. The nodes may not have heard yet of the move or the promotion
/// that came just before the removal.
async fn wait_until_removable(servers: &Servers, topology: &Topology, id: &NodeId) -> Result<Survey, NodesError> {
    let mut timer = PollTimer::start(RETRY_INTERVAL);
    loop {
        let mut survey = servers.survey_cluster(topology, Depth::Views).await;
        check_still_lost(topology, &survey, id)?;
        // A node is *lagging* if it may not have heard the latest news: it still lists slots, replicas or a handshake
        // for the leaving node. The wait normally ends after `GOSSIP_TIMEOUT`. It goes on until `OWNER_TIMEOUT` only
        // while the check fails and some node is lagging.
        let is_late = timer.has_lasted(GOSSIP_TIMEOUT);
        let mut lagging = list_lagging(&survey, id);
        let result = check(topology, &survey, id);
        let keeps_waiting = match &result {
            // The removal is safe, so lagging nodes may delay it only for a short time.
            Ok(()) => !lagging.is_empty() && !is_late,
            // Gossip may still resolve the objection, especially while a node is known to lag.
            Err(NodesError::Refused(_)) => !is_late || !lagging.is_empty() && !timer.has_lasted(OWNER_TIMEOUT),
            // Another node is unreachable, which gossip cannot resolve.
            Err(_) => false,
        };
        if !keeps_waiting {
            return result.map(|()| survey);
        }
        timer.pause().await;
        // Poll only the lagging nodes, which is cheaper than another survey.
        while !lagging.is_empty() && !timer.has_lasted(if is_late { OWNER_TIMEOUT } else { GOSSIP_TIMEOUT }) {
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
    let depends = |entry: &NodeEntry| {
        entry.id == *id && entry.has_slots() || entry.follows(id) && survey.report(&entry.id).is_some()
    };
    let peers = survey.reports().filter(|(node, report)| has_expected_id(node, report) && *node != id);
    let lagging = peers.filter(|(_, report)| report.entries().any(depends) || is_meeting(report, id));
    let own = survey.report(id).filter(|report| is_meeting(report, id)).map(|_| id);
    lagging.map(|(node, _)| node).chain(own).cloned().collect()
}

/// Returns `survey` as it will be once every node has heard of the latest changes of roles, other than that of
/// `except`.
///
/// Each report gets the role that a node states for itself. A peer that has yet to hear of a promotion then does not
/// make a check fail. The exception is the node that leaves: what its peers believe about it decides whether they can
/// forget it.
pub(super) fn anticipate_gossip(survey: &Survey, except: Option<&NodeId>) -> Survey {
    let mut settled = survey.clone();
    let reports = settled.nodes.values_mut().filter_map(|node| node.report.as_mut().ok());
    let find_own_entry = |id: &NodeId| survey.report(id)?.own_entry().filter(|own| own.id == *id && Some(id) != except);
    for report in reports {
        report.update_roles(find_own_entry);
    }
    settled
}

impl Servers {
    /// Resets a node if it is reachable, and makes all other nodes forget it. Returns warnings for the operator.
    /// Idempotent.
    pub(in crate::redis) async fn forget(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        id: &NodeId,
    ) -> Result<Vec<String>, NodesError> {
        let removal = start_removal(self, guard, topology, id).await?;
        removal.forget().await?;
        removal.confirm().await
    }

    /// Takes a newly added node out again when its plan is rolled back. Like [`Self::forget`], but refuses a primary
    /// that holds keys. A replica may hold keys, because they are copies.
    pub(in crate::redis) async fn undo_join(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &Node,
    ) -> Result<Vec<String>, NodesError> {
        if let Ok(report) = self.client(&node.into()).report(Depth::Status).await
            && report.facts.id.as_ref() == Some(&node.id)
            && !report.facts.is_replica()
            && report.facts.keys != Some(0)
        {
            let keys = report.facts.describe_keys();
            return Err(NodesError::Refused(format!("{node} cannot leave the cluster: it holds {keys}")));
        }
        self.forget(guard, topology, &node.id).await
    }

    /// Sends `CLUSTER FORGET` for a *ghost*: a dead node that the servers still list but the topology does not. Fails
    /// if the node is running again or still in use.
    pub(crate) async fn forget_ghost(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        id: &NodeId,
    ) -> Result<(), NodesError> {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        // If no node knows the ID, an earlier attempt has finished. Otherwise `node_repairs`, which has proposed this
        // step for the plan, must still propose it for the fresh survey. A node is in use if another replicates it or
        // migrates a slot to or from it.
        let is_known = survey.reports().any(|(node, report)| has_expected_id(node, report) && report.knows(id));
        let is_in_use = survey.reports().any(|(_, report)| report.depends_on(id));
        if is_in_use || is_known && !node_repairs(topology, &survey).contains(&(NodeRepair::Forget, id.clone())) {
            return Err(NodesError::Refused(format!("cannot forget node {id}: it is running again or still in use")));
        }
        forget_everywhere(self, guard, topology, &survey, id).await
    }
}

/// Sends `CLUSTER FORGET` to the nodes that replied to `survey` until none of them knows the node.
async fn forget_everywhere(
    servers: &Servers,
    guard: &LeaseGuard,
    topology: &Topology,
    survey: &Survey,
    id: &NodeId,
) -> Result<(), NodesError> {
    let mut timer = PollTimer::start(RETRY_INTERVAL);
    loop {
        // Send to every node in each round, so that gossip cannot reintroduce the node.
        let is_reachable = |node: &NodeId| survey.report(node).is_some_and(|report| has_expected_id(node, report));
        let others = nodes_of(topology).filter(|(node, _)| *node != id && is_reachable(node));
        let (peers, others): (Vec<NodeId>, Vec<Address>) = others.map(|(node, at)| (node.clone(), at)).unzip();
        let mut others = others.into_iter();
        // Try one node first, so that an error stops the removal early.
        if let Some(first) = others.next() {
            servers.client(&first).forget(guard, id).await?;
        }
        let results = others.map(|other| async move { servers.client(&other).forget(guard, id).await });
        let results: Vec<_> = stream::iter(results).buffer_unordered(CONCURRENCY).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
        let answers = servers.ask_about((survey, &peers), id, None).await;
        let Some((peer, _)) = answers.iter().find(|(_, knows)| **knows) else { return Ok(()) };
        if timer.has_lasted(FORGET_TIMEOUT) {
            let at = &survey.nodes[peer].address;
            return Err(NodesError::Unavailable(format!("{at} still knows node {id}")));
        }
        timer.pause().await;
    }
}

/// Checks that no slot or replica depends on the node, and that all other nodes are reachable or lost.
pub(super) fn check(topology: &Topology, survey: &Survey, id: &NodeId) -> Result<(), NodesError> {
    check_after(topology, &anticipate_gossip(survey, Some(id)), id, &[])
}

/// Checks that every node that remains after `removed` can be made to forget node `id`.
pub(super) fn check_others(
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

/// Like [`check`], but takes `survey` as it is. `removed` has the nodes that the same plan removes earlier, which
/// therefore need not be reachable and do not count as replicas.
pub(super) fn check_after(
    topology: &Topology,
    survey: &Survey,
    id: &NodeId,
    removed: &[&NodeId],
) -> Result<(), NodesError> {
    let address = &address_of(topology, id)?;
    check_others(topology, survey, id, removed)?;
    let is_lost = |id: &NodeId| topology.nodes().any(|node| node.id == *id && node.state == NodeState::Lost);
    let in_cluster = is_member(topology, survey, id);
    if in_cluster && let Some(report) = survey.report(id) {
        check_last_copy(survey, address, report)?;
    }
    // The view of every node counts, because each of them must be able to forget the node.
    for (reporter, report) in survey.reports() {
        // Ignore another server at a node's address, and the node's own view if it has joined another cluster.
        if !has_expected_id(reporter, report) || reporter == id && !in_cluster {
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
            && !is_lost(id)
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
            if is_ghost || removed.contains(&&replica.id) || is_lost(&replica.id) {
                continue;
            }
            return Err(NodesError::Refused(format!("{} still replicates {address} according to {at}", replica.id)));
        }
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
