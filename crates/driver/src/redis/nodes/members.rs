//! Checks that are shared by the modules that add a server to a Redis cluster (`join`), remove one (`leave`) or take
//! one back (`rejoin`).
//!
//! They compare the topology with a survey. `Survey::report` returns a node's reading, or `None` if the node did not
//! reply.

use slotkeeper_core::domain::{Address, NodeId, ReplicationRole, Topology, plural};

pub(super) use crate::drift::{has_expected_id, live_shards, members};
use crate::nodes::{NodesError, Survey};
use crate::reading::Reading;

/// Whether a node of the topology still belongs to the cluster: it replies with its recorded ID, and its
/// `CLUSTER NODES` output lists most of the shards, or a node that does. The ID alone is not enough, because a server
/// keeps it when it joins another cluster.
pub(super) fn is_member(topology: &Topology, survey: &Survey, id: &NodeId) -> bool {
    members(topology, survey).iter().any(|(member, _)| *member == id)
}

/// Fails if erasing the node at `address` could destroy the last copy of a shard's data: it is a replica, and its
/// primary owns slots but is unreachable. `reading` is the node's own reply. An empty replica whose first sync has not
/// finished is no copy.
pub(super) fn check_last_copy(survey: &Survey, address: &Address, reading: &Reading) -> Result<(), NodesError> {
    let Some(primary) = reading.followed_primary() else { return Ok(()) };
    // `entry` is the primary's line in the replica's `CLUSTER NODES` output. Without it, no slots are known to be at
    // risk.
    let Some(entry) = reading.entry(primary) else { return Ok(()) };
    let slots = entry.slot_count();
    let is_primary_running = if survey.nodes.contains_key(primary) {
        // A reply with another ID comes from a new or reset server at the primary's address.
        survey.report(primary).is_some_and(|report| has_expected_id(primary, report))
    } else {
        // The controller did not query the primary, so use the health that the replica reports for it in
        // `CLUSTER NODES`.
        entry.is_reachable()
    };
    if slots == 0 || is_primary_running || is_empty_and_never_synced(reading) {
        return Ok(());
    }
    Err(NodesError::Refused(format!(
        "{address} may have the last copy of {} because its primary {primary} is unreachable; start the \
         primary, or follow the advice of the check command",
        plural(slots, "slot")
    )))
}

fn is_empty_and_never_synced(reading: &Reading) -> bool {
    // `link_lost_ms` is the time at which the replication link went down. It is 0 if the link was never up, but also if
    // the server does not report its clock, so the key count must confirm it.
    matches!(&reading.facts.role, ReplicationRole::Replica(replica) if replica.link_lost_ms == Some(0))
        && reading.facts.keys == Some(0)
}

/// Returns the address of a node of the topology.
pub(super) fn address_of(topology: &Topology, id: &NodeId) -> Result<Address, NodesError> {
    let node = topology.nodes().find(|node| node.id == *id);
    node.map(Address::from).ok_or_else(|| NodesError::Refused(format!("node {id} is not in the topology")))
}
