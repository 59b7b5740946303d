//! Checks the servers against the slot table before a rollout ends.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::Health;
use slotkeeper_core::domain::{
    NodeId, NodeState, SLOT_COUNT, Slot, SlotSet, Topology, TopologyShard, UNASSIGNED, differing_owners, ranges_of,
};

use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, field, text};
use super::probe::{NodeError, NodeProbe, find_address, members, probe_topology};
use crate::Reason;

/// The shard index for nodes that are not the recorded primary of a shard.
const UNKNOWN_SHARD: u16 = UNASSIGNED - 1;

/// Checks that every primary attributes each slot to the recorded primary of its shard, has no open slots and reports a
/// healthy cluster.
pub(crate) async fn verify<'a>(pool: &ConnectionPool, topology: &'a Topology) -> Result<(), NodeError> {
    let mut probes = Vec::new();
    let mut is_covered = topology.table.unassigned_count() == 0;
    for (shard, probe) in probe_topology(pool, topology.into(), None, &[]).await {
        match probe {
            Ok(probe) => probes.push(probe),
            // A shard without slots may have been removed or turned into replicas.
            Err(_) if topology.table.count_of(&shard.id) == 0 => {}
            // Tolerate an unreachable shard whose nodes are all marked as lost. Otherwise, a plan that repairs open
            // slots could not finish, and it must run before the plan that reassigns the lost shard's slots.
            Err(_) if members(shard).all(|node| node.state == NodeState::Lost) => is_covered = false,
            Err(error) => return Err(error),
        }
    }
    let primary_index = |shard: &'a TopologyShard| Some((&shard.primary.id, topology.table.index_of(&shard.id)?));
    let shard_indexes = topology.shards.iter().filter_map(primary_index).collect();
    for probe in &probes {
        if let Some(open) = probe.view.myself().and_then(|myself| myself.open.first()) {
            return Err(NodeError::Transient(
                format!("{} has slot {} open: {}", probe.node, open.slot, open.flag).into(),
            ));
        }
        if let Some(reason) = find_mismatch(probe, topology, &shard_indexes) {
            return Err(NodeError::Transient(reason.into()));
        }
        let failed =
            |other: &&NodeProbe| probe.view.node(&other.id).is_some_and(|entry| entry.health == Health::Failed);
        if let Some(other) = probes.iter().find(failed) {
            return Err(NodeError::Transient(
                format!("{} marks {} as failed although it is reachable", probe.node, other.node).into(),
            ));
        }
        // With `cluster-require-full-coverage`, unassigned or lost slots are expected to take the cluster down.
        if !is_covered {
            continue;
        }
        let conn = pool.shared_at(None, &probe.node.host, probe.node.port).await?;
        let info = conn.call(&command(&["CLUSTER", "INFO"])).await?;
        if text(&info).and_then(|info| field(info, "cluster_state")) == Some("fail") {
            let reason = format!("{} reports cluster_state:fail and rejects clients with CLUSTERDOWN", probe.node);
            return Err(NodeError::Transient(reason.into()));
        }
    }
    Ok(())
}

/// Finds a slot owner that is unreachable for both the controller and another primary, and is not marked as lost.
pub(crate) async fn find_outage(pool: &ConnectionPool, topology: &Topology) -> Option<Reason> {
    let results = probe_topology(pool, topology.into(), None, &[]).await;
    results.iter().find_map(|(shard, result)| {
        let error = result.as_ref().err().filter(|_| shard.primary.state != NodeState::Lost)?;
        let mut entries = results.iter().filter_map(|(_, peer)| peer.as_ref().ok()?.view.node(&shard.primary.id));
        let is_down = entries.any(|entry| entry.health != Health::Good && !entry.ranges.is_empty());
        is_down.then(|| error.reason().clone().followed_by(super::hints::CONTINUES))
    })
}

/// Checks that none of `slots` is open on a reachable primary. Drift detection covers unreachable ones when they
/// return.
pub(crate) async fn slots_closed(pool: &ConnectionPool, topology: &Topology, slots: &SlotSet) -> Result<(), NodeError> {
    for (_, result) in probe_topology(pool, topology.into(), None, &[]).await {
        let Ok(probe) = result else { continue };
        let flags = probe.view.myself().into_iter().flat_map(|myself| &myself.open);
        let open: Vec<_> = flags.filter(|open| slots.contains(open.slot)).collect();
        let Some(first) = open.first() else { continue };
        let numbers: Vec<Slot> = open.iter().map(|open| open.slot).collect();
        let ranges: Vec<String> = ranges_of(numbers).iter().take(4).map(ToString::to_string).collect();
        let reason = format!("{} has slots {} of the plan open ({})", probe.node, ranges.join(","), first.flag);
        // A repair cannot close the slots on a server with several databases.
        let conn = pool.shared_at(None, &probe.node.host, probe.node.port).await?;
        let hint = probe.check_single_database(&conn).await.err().map(|error| error.reason().hint.clone());
        return Err(NodeError::Transient(Reason::new(reason, hint.unwrap_or_default())));
    }
    Ok(())
}

/// Describes the first difference between a node's view and the slot table.
fn find_mismatch(probe: &NodeProbe, topology: &Topology, shard_indexes: &BTreeMap<&NodeId, u16>) -> Option<String> {
    let mut reported = vec![UNASSIGNED; SLOT_COUNT];
    for entry in probe.view.nodes.iter().filter(|entry| !entry.ranges.is_empty()) {
        let index = shard_indexes.get(&entry.id).copied().unwrap_or(UNKNOWN_SHARD);
        for range in &entry.ranges {
            reported[range.first().index()..=range.last().index()].fill(index);
        }
    }
    let first = differing_owners(topology.table.owners(), &reported).next().map(Slot::at)?;
    let owner = probe.view.owner(first).map(|entry| &entry.id);
    let wrong = differing_owners(topology.table.owners(), &reported).map(Slot::at);
    let same_owner = wrong.filter(|slot| probe.view.owner(*slot).map(|entry| &entry.id) == owner);
    let ranges: Vec<String> = ranges_of(same_owner).iter().take(4).map(ToString::to_string).collect();
    let recorded = topology.shards.iter().find(|shard| topology.table.owner(first) == Some(&shard.id));
    Some(format!(
        "{} reports that {} owns slot {}, but the topology assigns it to {}",
        probe.node,
        owner.map_or_else(|| "no node".to_owned(), |owner| find_address(topology, owner)),
        ranges.join(","),
        recorded.map_or_else(|| "no node".to_owned(), |shard| shard.primary.to_string()),
    ))
}
