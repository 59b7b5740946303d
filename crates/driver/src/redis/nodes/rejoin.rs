//! Brings servers back into the cluster that have forgotten their peers, or that their peers have forgotten. Unlike in
//! a normal join, they keep their keys.
//!
//! A repair calls these methods, one for each kind of fault:
//!
//! - `join_with_keys`: a server has lost its `nodes.conf`, and runs with its data under a new node ID.
//! - `check_or_meet_peers`: a node has kept its ID, but `CLUSTER RESET SOFT` or `CLUSTER FORGET` has isolated it.
//! - `confirm_reattachment`: a replica has been pointed at its primary again, which may not know that yet.
//!   `wait_until_role_is_known` then waits for the other members.
//!
//! The string `before-meet` names a failpoint for tests.

use std::time::Duration;

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Node, NodeId, Slot, Topology};

use super::Servers;
use super::members::{address_of, members};
use crate::drift::{can_return, find_unmet, is_taken_for_primary};
use crate::nodes::{Candidate, Depth, LeaseGuard, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::wait::{Interval, PollTimer};

/// The time between two polls while a member has not heard of a replica's role.
const GOSSIP_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(300));
/// After this time, `confirm_reattachment` ends without an error. Drift detection then reports that the primary has the
/// wrong role for its replica.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long `confirm_reattachment` waits for the members to agree on the primary's slots. A longer dispute needs
/// another repair, which this wait would hold up.
const DISPUTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long `wait_until_role_is_known` waits. With the default node timeout, a node pings each peer within 7.5 s.
const ROLE_TIMEOUT: Duration = Duration::from_secs(10);

impl Servers {
    /// Joins a server that was a node under another ID, as a primary without slots. Later actions of the repair decide
    /// what becomes of its keys. Idempotent.
    ///
    /// `node` is the server's new ID. Only `planned`, the topology after the repair, has it.
    pub(in crate::redis) async fn join_with_keys(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        planned: &Topology,
        node: &NodeId,
    ) -> Result<(), NodesError> {
        let address = address_of(planned, node)?;
        let reading = self.client(&address).read().await?;
        let knows_member = topology.nodes().any(|member| reading.knows(&member.id));
        let may_join = |me: &&NodeEntry| {
            // An earlier attempt has dropped the server's slots, and introduced it to some members.
            let is_half_joined = knows_member && !me.has_slots();
            // `can_return` rules out a node of another cluster, which `CLUSTER MEET` would merge with this one.
            me.id == *node && (is_half_joined || can_return(topology, &reading))
        };
        let Some(me) = reading.own_entry().filter(may_join) else {
            return Err(NodesError::Refused(format!("{address} cannot join: it has changed since the plan")));
        };
        // Make the server give up its slots before it meets anyone. Otherwise, it would delete the keys of each slot
        // that it loses to a peer. `CLUSTER DELSLOTS` keeps the keys.
        let claimed = me.slots().collect();
        self.change_slots(guard, &address, "DELSLOTS", claimed).await?;
        // Send `CLUSTER MEET` until the server and all members know each other. `None` leaves it a primary.
        self.admit(guard, topology, planned, &Candidate { id: node.clone(), address, notes: Vec::new() }, None).await
    }

    /// Sends `CLUSTER MEET` once to each peer that has forgotten `node` or that `node` has forgotten. Returns `true` if
    /// `node` has replied and there was no such peer. The caller repeats the call until then.
    pub(in crate::redis) async fn check_or_meet_peers(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        node: &NodeId,
    ) -> Result<bool, NodesError> {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        let Some(report) = survey.report(node) else { return Ok(false) };
        let members = members(topology, &survey);
        // First come the members that do not list the node, or all members if the node was reset.
        let mut peers = find_unmet(topology, &survey).remove(node).unwrap_or_default();
        let was_reset = report.has_no_peers() && report.own_entry().is_some_and(|me| !me.has_slots());
        if was_reset && !peers.is_empty() {
            // `CLUSTER RESET SOFT` has made the node drop its slots, but its peers still list it as their owner. Give
            // it those slots back before it meets them.
            let slots = list_uncontested_slots(topology, &members, node);
            self.change_slots(guard, &survey.nodes[node].address, "ADDSLOTS", slots).await?;
        }
        // Once every member knows the node, continue with the members that the node does not know.
        if peers.is_empty() && members.iter().any(|(id, _)| *id == node) {
            peers.extend(members.iter().map(|(id, _)| *id).filter(|id| !report.knows(id)));
        }
        self.send_meet(guard, &survey, node, &peers).await?;
        Ok(peers.is_empty())
    }

    /// Waits until `primary` knows that `replica` follows it. This may raise the primary's config epoch, so the caller
    /// must hold the cluster's repair lock for the whole call, which keeps other repairs from changing a slot's owner.
    ///
    /// The replica is already attached, so this also returns `Ok` if a node does not reply or a timeout passes. Drift
    /// detection reports what remains.
    pub(in crate::redis) async fn confirm_reattachment(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        replica: &Node,
        primary: &Node,
    ) -> Result<(), NodesError> {
        let mut timer = PollTimer::start(GOSSIP_INTERVAL);
        let mut survey = self.survey_cluster(topology, Depth::Views).await;
        while !timer.has_lasted(GOSSIP_TIMEOUT) {
            let (Some(primary_view), Some(_)) = (survey.report(&primary.id), survey.report(&replica.id)) else { break };
            // A primary that does not list the replica at all has no wrong role for it.
            let Some(seen) = primary_view.entry(&replica.id) else { break };
            if seen.follows(&primary.id) {
                break;
            }
            let mut to_read_again = vec![primary.id.clone(), replica.id.clone()];
            if primary_view.is_valkey() && is_taken_for_primary(&survey, &replica.id) {
                // The replica was a primary before, and its primary still lists it as one, with a higher config epoch
                // than its own. Valkey then discards the replica's messages as stale, and would never learn the new
                // role. `CLUSTER BUMPEPOCH` ends that. The higher epoch would also win any slot that the primary
                // wrongly claims, so all members must first agree on its slots.
                let disputing = list_disputing_members(topology, &survey, &primary.id, primary_view);
                if disputing.is_empty() {
                    self.client(&primary.into()).execute(guard, &["CLUSTER", "BUMPEPOCH"], "before-meet").await?;
                } else if timer.has_lasted(DISPUTE_TIMEOUT) {
                    break;
                }
                to_read_again.extend(disputing);
            }
            timer.pause().await;
            self.refresh(&mut survey, &to_read_again).await;
        }
        Ok(())
    }

    /// Waits until no reachable member lists `replica` in another role than as a replica of `primary`. Such a member
    /// would not vote for the replica in a failover.
    ///
    /// The replica is already attached, so a timeout is not an error. Drift detection reports what remains.
    pub(in crate::redis) async fn wait_until_role_is_known(&self, topology: &Topology, replica: &Node, primary: &Node) {
        let mut timer = PollTimer::start(GOSSIP_INTERVAL);
        let mut survey = self.survey_cluster(topology, Depth::Views).await;
        loop {
            let mut unaware = Vec::new();
            for (id, report) in members(topology, &survey) {
                if report.entry(&replica.id).is_some_and(|entry| !entry.follows(&primary.id)) {
                    unaware.push(id.clone());
                }
            }
            if unaware.is_empty() || timer.has_lasted(ROLE_TIMEOUT) {
                return;
            }
            timer.pause().await;
            self.refresh(&mut survey, &unaware).await;
        }
    }

    /// Sends `CLUSTER ADDSLOTS` or `CLUSTER DELSLOTS`, as `verb` says.
    async fn change_slots(
        &self,
        guard: &LeaseGuard,
        address: &Address,
        verb: &str,
        slots: Vec<Slot>,
    ) -> Result<(), NodesError> {
        if slots.is_empty() {
            return Ok(());
        }
        let numbers: Vec<String> = slots.iter().map(ToString::to_string).collect();
        let mut args = vec!["CLUSTER", verb];
        args.extend(numbers.iter().map(String::as_str));
        self.client(address).execute(guard, &args, "before-meet").await.map(drop)
    }
}

/// Returns the recorded slots of the primary `node`, except any that a member lists for another node.
fn list_uncontested_slots(topology: &Topology, members: &[(&NodeId, &Reading)], node: &NodeId) -> Vec<Slot> {
    let shard = topology.shards.iter().find(|shard| shard.primary.id == *node);
    let ranges = shard.map(|shard| topology.table.ranges_of(&shard.id)).unwrap_or_default();
    let is_uncontested =
        |slot: &Slot| members.iter().all(|(_, peer)| peer.owner(*slot).is_none_or(|owner| owner.id == *node));
    ranges.iter().flat_map(|range| range.slots()).filter(is_uncontested).collect()
}

/// Returns the members that list other slots for `primary` than it does in its `own_view`.
fn list_disputing_members(topology: &Topology, survey: &Survey, primary: &NodeId, own_view: &Reading) -> Vec<NodeId> {
    let list_slots = |reading: &Reading| reading.entry(primary).map(|entry| entry.ranges.clone());
    let mut disputing = Vec::new();
    for (id, peer) in members(topology, survey) {
        if list_slots(peer) != list_slots(own_view) {
            disputing.push(id.clone());
        }
    }
    disputing
}
