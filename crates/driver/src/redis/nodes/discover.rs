//! Discovers a running cluster from a seed node.

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_cluster_nodes::{self as cluster_nodes, Role, View};
use slotkeeper_core::domain::{Address, Durability, NodeFacts, NodeId, ServerVersion, inflect};

use super::{CONCURRENCY, Servers};
use crate::nodes::{Discovery, NodesError};

struct NodeStatus {
    at: Address,
    view: View,
    facts: NodeFacts,
}

impl NodeStatus {
    fn owns_slots(&self) -> bool {
        self.view.myself().is_some_and(|me| !me.ranges.is_empty())
    }
}

/// Queries the seed and every node that it knows. Another node that does not reply is not an error here; drift
/// detection reports it later.
pub(super) async fn discover(servers: &Servers, seed: &Address) -> Result<Discovery, NodesError> {
    let server = servers.client(seed);
    let (text, facts) = server.status().await?;
    if !facts.cluster {
        return Err(NodesError::Refused(format!("{seed} is not in cluster mode (cluster-enabled no)")));
    }
    let view = server.parse_view(&text)?;
    let me = view.myself().ok_or_else(|| NodesError::Refused(format!("{seed} does not report its node ID")))?;
    let mut queries = Vec::new();
    for node in view.nodes.iter().filter(|node| !node.myself && node.role != Role::Handshake && node.port > 0) {
        queries.extend(node.host.clone().map(|host| query(servers, &node.id, Address { host, port: node.port })));
    }
    let replies: Vec<Option<NodeStatus>> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    // Use a node's `CLUSTER NODES` output only if it lists the seed. A matching node ID does not prove membership,
    // because a node keeps its ID when it joins another cluster.
    let (mut statuses, separated): (Vec<_>, Vec<_>) =
        replies.into_iter().flatten().partition(|node| node.view.node(&me.id).is_some());
    if let Some(NodeStatus { at, .. }) = separated.iter().find(|node| node.owns_slots()) {
        return Err(NodesError::Refused(format!(
            "slot ownership is ambiguous: {at} owns slots but does not know {seed}; if the seed is joining or was \
             removed, run `cluster import --seed {at}`; if {at} belongs to another cluster, run `CLUSTER FORGET` with \
             its ID on the nodes of this one"
        )));
    }
    let others: Vec<&View> = statuses.iter().map(|node| &node.view).collect();
    let mut imported = cluster_nodes::adopt_running(&text, Some(&seed.host), &others)
        .map_err(|error| NodesError::Refused(format!("cannot import from {seed}: {error}")))?;
    statuses.insert(0, NodeStatus { at: seed.clone(), view, facts });
    statuses.retain(|node| node.view.myself().is_some_and(|me| me.role == Role::Master));
    imported.notes.extend(operator_notes(&statuses));
    let keys = statuses.iter().map(|node| node.facts.keys).sum();
    Ok(Discovery { imported, keys })
}

/// Queries the status of node `id` at the address `at`. Returns `None` if the query fails or the server has another ID.
async fn query(servers: &Servers, id: &NodeId, at: Address) -> Option<NodeStatus> {
    let server = servers.client(&at);
    let (text, facts) = server.status().await.ok()?;
    let view = server.parse_view(&text).ok()?;
    (view.myself()?.id == *id).then_some(NodeStatus { at, view, facts })
}

/// The maximum number of servers named in one note.
const NAMES_MAX: usize = 5;

/// Returns notes for the operator about the servers' configuration and versions.
fn operator_notes(statuses: &[NodeStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    let names = |predicate: &dyn Fn(&NodeStatus) -> bool| {
        let names: Vec<String> =
            statuses.iter().filter(|node| predicate(node)).map(|node| node.at.to_string()).collect();
        match names.len() {
            count if count > NAMES_MAX && count == statuses.len() => format!("all {count} primaries"),
            count if count > NAMES_MAX => format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
            _ => names.join(", "),
        }
    };
    let empty = names(&|node| !node.owns_slots());
    if !empty.is_empty() && statuses.iter().any(NodeStatus::owns_slots) {
        notes.push(format!(
            "the next plan gives slots to these empty primaries: {empty}; to use one as a replica instead, run \
             `node remove ADDRESS`, then `node add ADDRESS --replica-of SHARD`"
        ));
    }
    let lossy = names(&|node| node.facts.durability != Durability::Always);
    if !lossy.is_empty() {
        notes.push(format!("a crash can lose writes on these nodes, which lack `appendfsync always`: {lossy}"));
    }
    let migrating = names(&|node| node.facts.replica_migration == Some(true));
    if !migrating.is_empty() {
        notes.push(format!(
            "cluster-allow-replica-migration is on, so a drained node becomes a replica of another shard: {migrating}"
        ));
    }
    let denied = names(&|node| !node.facts.denied.is_empty());
    if let Some(node) = statuses.iter().find(|node| !node.facts.denied.is_empty()) {
        let missing = node.facts.denied.join(", ");
        notes.push(format!("the controller's user may not run required commands ({missing}): {denied}"));
    }
    let affected = names(&|node| {
        ServerVersion::parse(&node.facts.server, &node.facts.version).is_some_and(ServerVersion::has_slot_loss_bug)
    });
    if !affected.is_empty() {
        notes.push(format!("{affected}: {}", ServerVersion::SLOT_LOSS_WARNING));
    }
    let mut versions: Vec<String> =
        statuses.iter().map(|t| format!("{} {}", t.facts.server, t.facts.version)).collect();
    versions.sort();
    versions.dedup();
    notes.push(format!("{} {}", inflect(statuses.len(), "primary runs", "primaries run"), versions.join(", ")));
    notes
}
