//! Makes a joining server and all members of the cluster know each other. `candidate` has validated the server.
//! [`Introduction::run`] has these steps:
//!
//! 1. Copy the cluster's functions to a new primary.
//! 2. Send `CLUSTER MEET` until the server and each member list each other.
//! 3. Wait until their handshakes have ended.
//! 4. For a replica, send `CLUSTER REPLICATE`, and wait until all members know the new role.
//!
//! The cost of a survey grows with the square of the cluster's size. The polling loops therefore ask only about the new
//! server, and only the members that have not heard of it. One survey confirms the result.
//!
//! A node's *own entry* is the `myself` line of its reading.

use std::collections::BTreeMap;
use std::time::Duration;

use slotkeeper_core::domain::{Address, NodeId, Topology};
use tokio::time::Instant;

use super::Servers;
use super::client::to_nodes_error;
use super::endpoints::{bus_port, can_reach};
use super::meet::{BusAddress, Meeting, Pair};
use super::members::{check_last_copy, has_expected_id, live_shards, members};
use crate::nodes::{Candidate, Depth, LeaseGuard, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::peer_address;
use crate::redis::wait::{Interval, PollTimer};

/// How long the nodes may take to learn of a new node or its role.
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// Each pause is an eighth of the time waited so far, within `min` and `max`.
pub(super) const POLL_INTERVAL: Interval =
    Interval::Growing { divisor: 8, min: Duration::from_millis(100), max: Duration::from_secs(1) };
/// The least time between two `CLUSTER MEET` commands for the same member.
const MEET_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How often the members that hold up the join are read again. They may have failed, or changed their role or slots.
const REFRESH_INTERVAL: Duration = Duration::from_secs(6);

/// The join of one server.
pub(super) struct Introduction<'a> {
    pub servers: &'a Servers,
    /// Confirms before each command that this controller is still the leader.
    pub guard: &'a LeaseGuard,
    /// The cluster without the candidate.
    pub topology: &'a Topology,
    /// The cluster with the candidate, and with the servers that join at the same time.
    pub planned: &'a Topology,
    pub candidate: &'a Candidate,
}

impl Introduction<'_> {
    /// Introduces the server, and makes it a replica if `replica_of` is set. Updates `survey`.
    pub async fn run(&self, survey: &mut Survey, replica_of: Option<&NodeId>) -> Result<(), NodesError> {
        if replica_of.is_none() {
            self.copy_functions().await?;
        }
        self.meet_members(survey).await?;
        // `survey` may be out of date, so the first round may have missed a member. Survey again and repeat. The new
        // survey also shows the handshakes that remain.
        *survey = self.servers.survey_cluster(self.planned, Depth::Views).await;
        self.meet_members(survey).await?;
        self.wait_for_handshakes(survey).await?;
        match replica_of {
            Some(primary) => self.replicate(survey, primary).await,
            None => Ok(()),
        }
    }

    /// Copies the cluster's functions to a new primary. With `min-replicas-to-write`, a primary rejects them until it
    /// has replicas, and `copy_deferred_functions` copies them later.
    async fn copy_functions(&self) -> Result<(), NodesError> {
        let Self { servers, guard, topology, planned, candidate } = *self;
        let shard = planned.shards.iter().find(|shard| shard.primary.id == candidate.id);
        let gains_replicas = shard.is_some_and(|shard| !shard.replicas.is_empty());
        let server = servers.client(&candidate.address);
        let is_deferred = gains_replicas && server.report(Depth::Status).await?.facts.min_replicas > 0;
        if is_deferred {
            return Ok(());
        }
        servers.copy_functions(guard, topology, &candidate.address).await
    }

    /// Returns the members, other than the candidate, whose ID and report match.
    fn select_peers(&self, survey: &Survey, is_match: impl Fn(&NodeId, &Reading) -> bool) -> Vec<NodeId> {
        let mut peers = Vec::new();
        for (id, report) in members(self.topology, survey) {
            if *id != self.candidate.id && is_match(id, report) {
                peers.push(id.clone());
            }
        }
        peers
    }

    fn describe_timeout(&self, reason: &str) -> NodesError {
        NodesError::Refused(format!(
            "{} did not finish joining: {reason}; check that the nodes can reach each other's cluster bus ports",
            self.candidate.address
        ))
    }

    /// Returns once the server and the members in `survey` know each other. Fails if a primary is unreachable and has
    /// not been declared lost.
    async fn meet_members(&self, survey: &mut Survey) -> Result<(), NodesError> {
        let Self { servers, guard, topology, candidate, .. } = *self;
        let is_primary = |id: &NodeId| live_shards(topology).any(|shard| shard.primary.id == *id);
        let mut unaware = self.select_peers(survey, |_, report| !report.knows(&candidate.id));
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut refreshed_at = Instant::now();
        let mut met_at = BTreeMap::<NodeId, Instant>::new();
        loop {
            check_primaries(topology, survey)?;
            let reading = match servers.client(&candidate.address).read().await {
                // The output of `CLUSTER NODES` can be invalid just after `CLUSTER MEET`.
                Err(NodesError::Refused(_)) if !timer.has_lasted(JOIN_TIMEOUT) => {
                    timer.pause().await;
                    continue;
                }
                reading => reading?,
            };
            let mut pending =
                self.select_peers(survey, |id, report| unaware.contains(id) || !has_learned(&reading, report));
            // Put the primaries first.
            pending.sort_by_key(|id| !is_primary(id));
            let Some(first) = pending.first() else { return Ok(()) };
            if timer.has_lasted(JOIN_TIMEOUT) {
                let at = &survey.nodes[first].address;
                return Err(self.describe_timeout(&format!("the new node and {at} do not know each other")));
            }
            // Try one node first, so that an error from a primary stops the join early. Then send MEET to all others,
            // because gossip is slow in large clusters.
            let is_trial = met_at.is_empty() && is_primary(first);
            let mut due = if is_trial { vec![first.clone()] } else { pending.clone() };
            due.retain(|id| met_at.get(id).is_none_or(|at| at.elapsed() >= MEET_RETRY_INTERVAL));
            if !due.is_empty() {
                // Apart from the trial, a failed `MEET` is repeated later. A lost lease must still end the join at
                // once.
                let result = servers.meet(guard, self.list_meetings(survey, &reading, &due).await?).await;
                guard.confirm().await?;
                if is_trial {
                    result?;
                }
                met_at.extend(due.into_iter().map(|id| (id, Instant::now())));
            }
            timer.pause().await;
            // Each answer says whether that member lists the server now. A member that does not reply has none.
            let answers = servers.ask_about((survey, &unaware), &candidate.id, None).await;
            unaware.retain(|id| answers.get(id) != Some(&true));
            if refreshed_at.elapsed() >= REFRESH_INTERVAL {
                servers.refresh(survey, &pending).await;
                refreshed_at = Instant::now();
            }
        }
    }

    /// Returns the `CLUSTER MEET` commands that connect the server with `peers`. `reading` is the server's own. In a
    /// `Meeting`, the `sender` runs the command with the address of the `receiver`.
    ///
    /// Normally the peers are the senders. If the server is known only by a loopback address that some peer cannot
    /// reach, the server is the sender instead.
    async fn list_meetings<'s>(
        &'s self,
        survey: &'s Survey,
        reading: &Reading,
        peers: &[NodeId],
    ) -> Result<Vec<Meeting<'s>>, NodesError> {
        let Self { servers, candidate, .. } = *self;
        let address = &candidate.address;
        let server = servers.client(address);
        let link = server.link().await?;
        // A server lists itself with the IP address at which a peer has reached it, and the ports that it announces.
        let me = reading.own_entry();
        let mut ip_seen_by_peer = None;
        // The controller may reach the server through loopback, as with a published port. If a peer has met the server,
        // the address in its own line is a better hint for `find_ip`, which chooses the address for peers.
        if link.ip().to_canonical().is_loopback() && reading.node_count() > 1 {
            ip_seen_by_peer = me.and_then(|me| me.host.as_ref()?.as_str().parse().ok());
        }
        let ip =
            peer_address::find_ip(&servers.links.settings().networks, (&link, address.port), ip_seen_by_peer).await;
        let ip = ip.map_err(|error| to_nodes_error(&error))?;
        let cannot_reach_server = |report| BusAddress::of(report).is_some_and(|peer| !can_reach(peer.ip, ip));
        if survey.reports().any(|(_, report)| cannot_reach_server(report)) {
            // A peer learns the server's address from the incoming connection. Skip the peers that would be called over
            // loopback, because they would learn the address that others cannot reach.
            let mut meetings = self.list_meetings_from_candidate(survey, reading, peers);
            meetings.retain(|meeting| !meeting.receiver.ip.is_loopback());
            return Ok(meetings);
        }
        let port = me.map_or(address.port, |me| me.port);
        let receiver = BusAddress { ip, port, bus_port: bus_port(&server.raw_nodes().await?) };
        Ok(peers
            .iter()
            .map(|id| Meeting { sender: &survey.nodes[id].address, receiver, pair: Pair::Joining })
            .collect())
    }

    /// Returns the meetings in which the server sends `CLUSTER MEET` to each of `peers`.
    fn list_meetings_from_candidate(&self, survey: &Survey, reading: &Reading, peers: &[NodeId]) -> Vec<Meeting<'_>> {
        let receivers = peers.iter().filter_map(|id| BusAddress::seen_by(reading, survey.report(id)?));
        receivers.map(|receiver| Meeting { sender: &self.candidate.address, receiver, pair: Pair::Joining }).collect()
    }

    /// Waits until no member is in a handshake with the server. A late one would replace a link that is in use.
    async fn wait_for_handshakes(&self, survey: &mut Survey) -> Result<(), NodesError> {
        let mut timer = PollTimer::start(POLL_INTERVAL);
        loop {
            let busy = self.select_peers(survey, |_, report| is_meeting(report, &self.candidate.id));
            let Some(first) = busy.first() else { return Ok(()) };
            if timer.has_lasted(JOIN_TIMEOUT) {
                return Err(self.describe_timeout(&format!("{} is in a handshake", survey.nodes[first].address)));
            }
            timer.pause().await;
            self.servers.refresh(survey, &busy).await;
        }
    }

    /// Makes the server a replica of `primary`, and waits until every reachable node of the topology knows that.
    async fn replicate(&self, survey: &Survey, primary: &NodeId) -> Result<(), NodesError> {
        let Self { servers, guard, topology, candidate, .. } = *self;
        let server = servers.client(&candidate.address);
        let mut unaware = self.select_peers(survey, |id, _| topology.nodes().any(|node| node.id == *id));
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut announced_at = None::<Instant>;
        loop {
            let reading = server.read().await?;
            if reading.follows(primary) {
                let answers = servers.ask_about((survey, &unaware), &candidate.id, Some(primary)).await;
                // A member that does not reply is dropped too, so that it cannot hold up the join.
                unaware.retain(|id| answers.get(id) == Some(&false));
                if unaware.is_empty() {
                    // The `MEET` commands below start new handshakes, so wait for those to end.
                    return server.status_after_handshakes().await.map(drop);
                }
                // A node learns a role only from a message of the node that has it. `CLUSTER MEET` makes the server
                // send one now. An error is ignored, because the next regular ping has the same effect.
                if announced_at.is_none_or(|at| at.elapsed() >= MEET_RETRY_INTERVAL) {
                    drop(servers.meet(guard, self.list_meetings_from_candidate(survey, &reading, &unaware)).await);
                    announced_at = Some(Instant::now());
                }
            } else {
                self.send_replicate(&reading, primary).await?;
            }
            if timer.has_lasted(JOIN_TIMEOUT) {
                let reason = format!("not every node sees {} as a replica of {primary} yet", candidate.address);
                return Err(NodesError::Unavailable(reason));
            }
            timer.pause().await;
        }
    }

    /// Sends `CLUSTER REPLICATE` to the server, whose view is `reading`. If it is already a replica of another node,
    /// that erases its keys, so this fails if they may be the last copy of that node's data.
    async fn send_replicate(&self, reading: &Reading, primary: &NodeId) -> Result<(), NodesError> {
        let Self { servers, guard, topology, candidate, .. } = *self;
        if !reading.has_primary_role() {
            let latest = servers.survey_cluster(topology, Depth::Views).await;
            check_last_copy(&latest, &candidate.address, reading)?;
        }
        let server = servers.client(&candidate.address);
        let failpoint = "before-replicate";
        server.execute(guard, &["CLUSTER", "REPLICATE", primary.as_str()], failpoint).await?;
        Ok(())
    }
}

/// Returns whether the new server, whose view is `reading`, knows the role and the slots of `peer`. A handshake does
/// not bring the slots; a second `CLUSTER MEET` does.
fn has_learned(reading: &Reading, peer: &Reading) -> bool {
    let Some(own) = peer.own_entry() else { return false };
    let Some(seen) = reading.entry(&own.id) else { return false };
    let has_role = seen.is_primary() || seen.followed_primary().is_some();
    if own.is_primary() {
        return has_role && seen.ranges == own.ranges;
    }
    // Do not wait for the role of a replica whose primary is unhealthy. Gossip omits a primary without an address, so
    // the new server may never learn whom that replica follows.
    let primary = own.followed_primary().and_then(|id| peer.entry(id));
    has_role || primary.is_some_and(|primary| !primary.is_healthy())
}

/// Returns whether `reading` shows a handshake in which `node` takes part.
///
/// A handshake has a temporary ID, so it is matched by address. In the reading of `node` itself, every handshake
/// counts.
pub(super) fn is_meeting(reading: &Reading, node: &NodeId) -> bool {
    let Some(known) = reading.entry(node) else { return false };
    let mut handshakes = reading.entries().filter(|entry| entry.is_in_handshake());
    handshakes.any(|entry| known.myself || entry.host == known.host && entry.port == known.port)
}

/// Fails if a primary that is not marked as lost could not learn of a new node.
pub(super) fn check_primaries(topology: &Topology, survey: &Survey) -> Result<(), NodesError> {
    let members = members(topology, survey);
    for shard in live_shards(topology) {
        let id = &shard.primary.id;
        let reason = match survey.nodes.get(id).map(|node| &node.report) {
            Some(Err(error)) => error.to_string(),
            Some(Ok(report)) if !has_expected_id(id, report) => "another node is at that address".to_owned(),
            Some(Ok(_)) if members.iter().all(|(member, _)| *member != id) => {
                "it does not know most of the other primaries: a check of the cluster shows what to do".to_owned()
            }
            _ => continue,
        };
        let at = Address::from(&shard.primary);
        return Err(NodesError::Unavailable(format!("cannot use the primary of shard {} at {at}: {reason}", shard.id)));
    }
    Ok(())
}
