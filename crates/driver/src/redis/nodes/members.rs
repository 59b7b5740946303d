//! Membership and data safety checks that `join`, `leave` and `rejoin` share.
//!
//! They compare the *topology*, which has the recorded nodes, with a *survey*, which has the reply of each node. A
//! *reading* is one such reply: the node's `CLUSTER NODES` output, with facts from `INFO`.

use slotkeeper_core::domain::{Address, NodeId, ReplicationRole, Topology, plural};

pub(super) use crate::drift::{has_expected_id, live_shards, members};
use crate::nodes::{NodesError, Survey};
use crate::reading::Reading;

/// Whether a node of the topology still belongs to the cluster.
pub(super) fn is_member(topology: &Topology, survey: &Survey, id: &NodeId) -> bool {
    members(topology, survey).iter().any(|(member, _)| *member == id)
}

/// Fails if the node at `address` may hold the last copy of a shard's data: it is a replica, and its primary owns slots
/// but is unreachable. An empty replica whose first sync has not finished is no copy.
pub(super) fn check_last_copy(survey: &Survey, address: &Address, reading: &Reading) -> Result<(), NodesError> {
    let Some(primary) = reading.followed_primary() else { return Ok(()) };
    let Some(entry) = reading.entry(primary) else { return Ok(()) };
    let slots = entry.slot_count();
    let is_running = if survey.nodes.contains_key(primary) {
        survey.report(primary).is_some_and(|report| has_expected_id(primary, report))
    } else {
        // The controller did not query the primary, so use the health that the replica reports for it in
        // `CLUSTER NODES`.
        entry.is_reachable()
    };
    let has_never_synced =
        matches!(&reading.facts.role, ReplicationRole::Replica(replica) if replica.link_lost_ms == Some(0));
    if slots == 0 || is_running || has_never_synced && reading.facts.keys == Some(0) {
        return Ok(());
    }
    Err(NodesError::Refused(format!(
        "{address} may have the last copy of {} because its primary {primary} is unreachable; start the \
         primary, or follow the advice of the check command",
        plural(slots, "slot")
    )))
}

/// Returns the address of a node of the topology.
pub(super) fn address_of(topology: &Topology, id: &NodeId) -> Result<Address, NodesError> {
    let node = topology.nodes().find(|node| node.id == *id);
    node.map(Address::from).ok_or_else(|| NodesError::Refused(format!("node {id} is not in the topology")))
}
