//! Finds the peers that still use the old address of a node, and therefore need a `CLUSTER MEET`. Also finds the case
//! in which reconnecting the nodes would delete data.

use std::collections::BTreeMap;

use slotkeeper_cluster_nodes::{FlagHealth, NodeEntry};
use slotkeeper_core::domain::{Drift, Finding, Node, NodeId, NodeState, Topology};

use super::{SurveyIndex, members, node_drift};
use crate::nodes::Survey;
use crate::reading::Reading;

/// Maps each running node to the peers that cannot reach it because they have a wrong address for it, or none.
#[must_use]
pub fn misaddressed<'a>(topology: &Topology, survey: &'a Survey) -> BTreeMap<&'a NodeId, Vec<&'a NodeId>> {
    let mut members: BTreeMap<_, _> = members(topology, survey).into_iter().collect();
    // Do not reconnect a node that has been declared dead (`Lost`): it would delete its keys on learning that its slots
    // were reassigned.
    for node in topology.nodes().filter(|node| node.state == NodeState::Lost) {
        members.remove(&node.id);
    }
    let mut found = BTreeMap::<_, Vec<_>>::new();
    for (&peer, &reading) in &members {
        // A working link with a different address may use another network interface of the node.
        let broken_links = reading.entries().filter(|entry| !entry.is_reachable() && !entry.myself);
        for entry in broken_links {
            if members.get(&entry.id).is_some_and(|own_reading| has_stale_address(entry, own_reading)) {
                found.entry(&entry.id).or_default().push(peer);
            }
        }
    }
    // A node that owns slots but knows no peer, such as one restored from a backup, must meet all the others.
    for (&node, reading) in &members {
        if members.len() > 1 && reading.owns_slots_alone() {
            found.insert(node, members.keys().copied().filter(|peer| *peer != node).collect());
        }
    }
    found
}

/// Whether a peer's `entry` for a node lacks the address that the node reports in its `own_reading`. Returns `false` if
/// the node reports no address, or an invalid one, which no `CLUSTER MEET` would correct.
fn has_stale_address(entry: &NodeEntry, own_reading: &Reading) -> bool {
    let Some(endpoints) = &own_reading.facts.endpoints else { return false };
    let Some(own_entry) = own_reading.own_entry().filter(|entry| entry.invalid_host.is_none()) else { return false };
    let has_current_host = entry.host.as_ref().is_some_and(|host| endpoints.hosts.contains(host));
    entry.health == FlagHealth::Addressless || entry.port != own_entry.port || !has_current_host
}

/// Says that the node of `entry` announces an invalid host, if it does and is not taken for dead.
pub(super) fn describe_invalid_host(entry: &NodeEntry) -> Option<String> {
    let text = entry.invalid_host.as_ref()?;
    entry.is_healthy().then(|| format!("it announces {text:?}, which is no address; see its cluster-announce-ip"))
}

/// Returns a disconnected replica that has keys, or cannot be asked, although its primary is empty and owns slots.
///
/// A primary that restarts without persistence is empty. If its replica then reconnects, the full sync deletes the
/// shard's last copy. The caller therefore refuses to help the nodes reconnect while there is such a replica.
#[must_use]
pub fn find_last_copy<'a>(topology: &'a Topology, survey: &Survey) -> Option<&'a Node> {
    let read_facts = |node: &Node| survey.report(&node.id).map(|report| &report.facts);
    for shard in topology.shards.iter().filter(|shard| topology.table.count_of(&shard.id) > 0) {
        let Some(empty_primary) = read_facts(&shard.primary).filter(|facts| facts.is_empty()) else { continue };
        for replica in shard.replicas.iter().filter(|node| node.state != NodeState::Lost) {
            // A replica that does not reply, or does not run commands, may have keys.
            let may_have_keys =
                read_facts(replica).is_none_or(|facts| facts.outage().is_some() || facts.is_ahead_of(empty_primary));
            if may_have_keys {
                return Some(replica);
            }
        }
    }
    None
}

/// Reports each result of [`misaddressed`] as drift.
pub(super) fn stale_addresses(index: &SurveyIndex<'_>) -> Vec<Drift> {
    let to_drift = |(node, peers): (&NodeId, Vec<&NodeId>)| {
        node_drift(index, node, Finding::StaleAddress { node: index.name(node), peers: index.names(&peers) })
    };
    misaddressed(index.topology, index.survey).into_iter().map(to_drift).collect()
}
