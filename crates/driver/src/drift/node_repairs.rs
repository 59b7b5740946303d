//! Finds the nodes whose membership or replication a repair plan can fix. `slot_repairs` does the same for slots.
//!
//! The controller calls this when it plans a repair, and the driver repeats some checks when it runs the plan. There
//! are three repairs:
//!
//! - *Meet*: peers have a wrong address for a running node, and get a `CLUSTER MEET`.
//! - *Reattach*: a recorded replica does not follow the primary of its shard, and is made to.
//! - *Forget*: the servers list a *ghost*, which is a dead node outside the topology, and get a `CLUSTER FORGET`.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::{FlagHealth, LineRole, NodeEntry};
use slotkeeper_core::domain::{NodeId, NodeRepair, NodeState, Topology, TopologyShard};

use super::departed::{find_new_identity, is_needed, list_isolated};
use super::failover::find_failover;
use super::index::SurveyIndex;
use crate::nodes::Survey;

/// Returns the node repairs needed to make the Redis cluster's membership and replication match the topology.
#[must_use]
pub fn node_repairs(topology: &Topology, survey: &Survey) -> BTreeSet<(NodeRepair, NodeId)> {
    let index = SurveyIndex::new(topology, survey);
    let mut repairs: BTreeSet<_> =
        super::misaddressed(topology, survey).into_keys().map(|id| (NodeRepair::Meet, id.clone())).collect();
    for shard in &topology.shards {
        let detached = shard.replicas.iter().filter(|node| can_reattach(&index, shard, &node.id));
        repairs.extend(detached.map(|node| (NodeRepair::Reattach, node.id.clone())));
    }
    // Reattaching also clears the `MIGRATING` and `IMPORTING` flags that only a replica still has.
    let open = super::open::on_replicas(&index, &super::ExpectedChanges::default());
    repairs.extend(open.into_iter().filter_map(|drift| Some((NodeRepair::Reattach, drift.node?))));
    let entries = index.readings.iter().flat_map(|(_, reading)| reading.entries());
    let failed: BTreeSet<&NodeId> = entries.filter(|node| node.has_failed()).map(|node| &node.id).collect();
    repairs.extend(failed.into_iter().filter(|id| is_ghost(&index, id)).map(|id| (NodeRepair::Forget, id.clone())));
    repairs
}

/// Maps each running node to the peers that must meet it, because they have forgotten it or it has forgotten them.
#[must_use]
pub fn find_unmet<'a>(topology: &'a Topology, survey: &'a Survey) -> BTreeMap<&'a NodeId, Vec<&'a NodeId>> {
    let index = SurveyIndex::new(topology, survey);
    let mut members = super::members(topology, survey);
    members.retain(|(id, _)| !index.is_lost(id));
    let mut unmet = BTreeMap::<_, Vec<_>>::new();
    for (node, _) in &members {
        for (peer, _) in members.iter().filter(|(_, report)| !report.knows(node)) {
            unmet.entry(*node).or_default().push(*peer);
        }
    }
    // An isolated node has forgotten everyone, so all nodes of the cluster must meet it.
    unmet.extend(list_isolated(&index).map(|node| (node, members.iter().map(|(id, _)| *id).collect())));
    unmet
}

/// Returns the recorded nodes that no other node of the cluster lists, as after `redis-cli --cluster del-node`.
#[must_use]
pub fn find_forgotten(topology: &Topology, survey: &Survey) -> BTreeSet<NodeId> {
    let members = super::members(topology, survey);
    let mut forgotten = BTreeSet::new();
    for node in topology.nodes() {
        let mut peers = members.iter().filter(|(id, _)| **id != node.id).peekable();
        if peers.peek().is_some() && peers.all(|(_, view)| !view.knows(&node.id)) {
            forgotten.insert(node.id.clone());
        }
    }
    forgotten
}

/// Maps each node whose server now runs with another ID, as it does after losing its `nodes.conf`, to that ID.
#[must_use]
pub fn find_new_identities(topology: &Topology, survey: &Survey) -> BTreeMap<NodeId, NodeId> {
    let index = SurveyIndex::new(topology, survey);
    topology.nodes().filter_map(|node| Some((node.id.clone(), find_new_identity(&index, &node.id)?.clone()))).collect()
}

/// Returns the nodes that a peer flags as `noaddr`, because a server with another ID has replied at their address.
#[must_use]
pub fn find_replaced_nodes(survey: &Survey) -> BTreeSet<NodeId> {
    let entries = survey.reports().flat_map(|(_, report)| report.entries());
    entries.filter(|node| node.health == FlagHealth::Addressless).map(|node| node.id.clone()).collect()
}

/// Whether the nodes can forget a node once the other repairs have run: it is not in the topology, is down, owns no
/// slots, and has no replica that must stay with it.
pub(super) fn is_ghost(index: &SurveyIndex<'_>, node: &NodeId) -> bool {
    let entries = || index.readings.iter().filter_map(|(_, reading)| reading.entry(node));
    // A replica of the node that no repair can reattach may have the last copy of its keys.
    let must_stay = |id: &NodeId| {
        matches!(index.role(id), Some(LineRole::ReplicaOf(primary)) if primary == node)
            && !index.topology.shards.iter().any(|shard| can_reattach(index, shard, id))
    };
    !index.is_recorded(node)
        && entries().any(NodeEntry::has_failed)
        && entries().all(|entry| !entry.is_healthy() && !entry.has_slots())
        && !index.readings.iter().any(|(id, _)| must_stay(id))
}

/// Whether `node` runs as a replica, while its primary still lists it as a primary without slots and with a higher
/// config epoch than its own.
///
/// A replica announces the config epoch of its primary. To that primary, the messages of `node` then look older than
/// its entry for `node`, so Valkey drops them and never learns the new role. See "Ignore stale message" in
/// `clusterProcessPacket` of Valkey 8.
pub(crate) fn is_taken_for_primary(survey: &Survey, node: &NodeId) -> bool {
    let Some(primary) = survey.report(node).and_then(|report| report.followed_primary()) else { return false };
    let entries = survey.report(primary).and_then(|report| report.entry(node).zip(report.own_entry()));
    entries.is_some_and(|(seen, own)| seen.is_primary() && !seen.has_slots() && seen.config_epoch > own.config_epoch)
}

/// Whether the replica `node` has learned a new address of its primary, and still tries to replicate from the old one.
/// Redis does so if the address arrives in the gossip of a third node. See `clusterProcessGossipSection` in Redis 8.
fn dials_old_address(survey: &Survey, node: &NodeId, primary: &NodeId) -> bool {
    let (Some(report), Some(upstream)) = (survey.report(node), survey.report(primary)) else { return false };
    // `dialed` is `master_host` and `master_port` from the replica's `INFO`. `entry` is the primary's line in the
    // replica's `CLUSTER NODES`. The primary can also be known under the other hosts that it reports itself.
    let dialed = report.facts.replica().and_then(|replica| replica.upstream.as_ref());
    let (Some(dialed), Some(entry)) = (dialed, report.entry(primary)) else { return false };
    let mut hosts = entry.host.iter().chain(upstream.facts.endpoints.iter().flat_map(|endpoints| &endpoints.hosts));
    let is_current = dialed.port == entry.port && hosts.any(|host| *host == dialed.host);
    // The cluster bus reaches the primary, but the replication link is down and points elsewhere.
    report.facts.is_unlinked_replica() && entry.connected && !is_current
}

/// Whether a repair can safely make `node` a replica of `shard` again. The topology must list `node` as a replica of
/// `shard`, while it does not actually replicate that shard's primary.
pub(super) fn can_reattach(index: &SurveyIndex<'_>, shard: &TopologyShard, node: &NodeId) -> bool {
    let Some(replica) = shard.replicas.iter().find(|replica| replica.id == *node) else { return false };
    let must_return = match replica.state {
        NodeState::Active => true,
        // A draining replica may stay as it is, unless it runs as a primary and is needed or has open slots. The repair
        // of a slot visits only the primary of each shard, so nothing else would close them.
        NodeState::Draining => index.survey.report(node).is_some_and(|reading| {
            reading.has_primary_role() && (reading.open_slots().next().is_some() || is_needed(index, node))
        }),
        NodeState::Lost => false,
    };
    if !must_return || !is_detached_and_free(index, shard, node) {
        return false;
    }
    // The recorded primary must still be the shard's primary, as far as the nodes tell.
    index.role(&shard.primary.id).is_none_or(|role| *role == LineRole::Master) && find_failover(index, shard).is_none()
}

/// Whether `node` is *detached*, which means that it does not replicate the recorded primary of `shard`, and also
/// *free*: nothing is lost if it starts to.
///
/// `CLUSTER REPLICATE` replaces all keys of the node with those of the primary. The node is therefore not free if it
/// may have the only copy of some keys, or if another primary needs it as a replica.
fn is_detached_and_free(index: &SurveyIndex<'_>, shard: &TopologyShard, node: &NodeId) -> bool {
    let primary = &shard.primary.id;
    let followed = match index.role(node) {
        Some(LineRole::ReplicaOf(followed)) => followed,
        // The node runs as a primary. It is free unless it owns slots, whose keys a reattachment would erase.
        Some(_) => return !index.claims.has(node),
        // The node has not replied as part of the cluster. A repair can take it back only after a soft reset.
        None => return list_isolated(index).any(|id| id == node),
    };
    // The node follows the right primary, but two faults of the servers can still break the replication.
    if followed == primary {
        return is_taken_for_primary(index.survey, node) || dials_old_address(index.survey, node, primary);
    }
    let follows_owner = index.claims.has(followed);
    // The node follows another recorded replica of its shard. If that one owns slots, it has been promoted, and the
    // node is right to follow it.
    if index.shard_of(followed) == Some(&shard.id) {
        return !follows_owner;
    }
    if !index.is_member(followed) {
        // The node follows a server that is down, and may have the last copy of that server's keys. It is free only if
        // it has no keys, and that server has no slots which it might have to take over.
        return !follows_owner && index.survey.report(node).is_some_and(|report| report.facts.is_empty());
    }
    if !index.is_member(primary) {
        // The recorded primary is down, so there is nothing to replicate. The node has the data of another shard, so it
        // cannot take over from that primary either.
        return false;
    }
    // Both primaries run. If `followed` owns slots and `node` is its only replica, take it away only for a shard that
    // has no replica at all. Otherwise this shard would have two and `followed` none, and Redis would move one back
    // (`cluster-allow-replica-migration`).
    !follows_owner || count_replicas(index, primary) == 0 || count_replicas(index, followed) > 1
}

/// Returns how many nodes say that they replicate `primary`.
fn count_replicas(index: &SurveyIndex<'_>, primary: &NodeId) -> usize {
    index
        .readings
        .iter()
        .filter(|(id, _)| matches!(index.role(id), Some(LineRole::ReplicaOf(id)) if id == primary))
        .count()
}
