//! Discovers a running cluster from a seed node.

use futures::StreamExt as _;
use futures::stream;

use super::{CONCURRENCY, Servers, agreement};
use crate::cluster_nodes::{self, Health, ParseError, Role, View};
use crate::domain::{Address, NodeId, ServerVersion};
use crate::driver::nodes::{Discovery, Durability, Facts, NodesError};

struct PrimaryStatus {
    at: Address,
    text: Vec<u8>,
    view: View,
    facts: Facts,
}

/// Queries the seed and every primary that it knows. Fails unless they agree on the topology.
pub(super) async fn discover(servers: &Servers, seed: &Address) -> Result<Discovery, NodesError> {
    let server = servers.client(seed);
    let (text, facts) = server.status().await?;
    if !facts.cluster {
        return Err(NodesError::Refused(format!("{seed} is not in cluster mode (cluster-enabled no)")));
    }
    let view = server.parse_view(&text)?;
    let primaries = primaries(&view, seed)?;
    let queries = primaries.into_iter().map(|(id, at)| async move {
        let status = query_primary(servers, &id, &at).await;
        status.map_err(|error| NodesError::Unavailable(format!("cannot query primary {id}, listed by {seed}: {error}")))
    });
    let statuses: Vec<Result<PrimaryStatus, NodesError>> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
    let statuses: Vec<PrimaryStatus> = statuses.into_iter().collect::<Result<_, _>>()?;
    let mut views = vec![(seed.to_string(), view)];
    views.extend(statuses.iter().map(|node| (node.at.to_string(), node.view.clone())));
    let conflicts = agreement::conflicts(&views);
    if !conflicts.is_empty() {
        return Err(NodesError::Refused(format!("the nodes do not agree: {}", conflicts.join("; "))));
    }
    // A seed that joined recently may not know the primaries of failed replicas.
    let knows_all_roles = |view: &View| view.nodes.iter().all(|node| node.role != Role::Unknown);
    let (at, text) = match statuses.iter().find(|node| knows_all_roles(&node.view)) {
        Some(node) if !knows_all_roles(&views[0].1) => (&node.at, &node.text),
        _ => (seed, &text),
    };
    let others: Vec<&View> = views.iter().map(|(_, view)| view).collect();
    let mut imported = cluster_nodes::adopt_running(text, Some(&at.host), &others).map_err(|error| match error {
        ParseError::Malformed { .. } | ParseError::OpenSlot { .. } => {
            NodesError::Refused(format!("invalid CLUSTER NODES reply from {at}: {error}"))
        }
    })?;
    imported.notes.extend(operator_notes(&statuses));
    let keys = statuses.iter().map(|node| node.facts.keys).sum();
    Ok(Discovery { imported, keys })
}

/// Returns the primaries in the seed's view, except failing ones without slots, which are not imported.
fn primaries(view: &View, seed: &Address) -> Result<Vec<(NodeId, Address)>, NodesError> {
    let primaries = view.nodes.iter().filter(|node| node.role == Role::Master);
    let relevant = primaries.filter(|node| node.health == Health::Good || !node.ranges.is_empty());
    relevant
        .map(|node| match &node.host {
            _ if node.myself => Ok((node.id.clone(), seed.clone())),
            Some(host) if node.port > 0 => Ok((node.id.clone(), Address { host: host.clone(), port: node.port })),
            _ => Err(NodesError::Refused(format!("{seed} has no address for primary {}", node.id))),
        })
        .collect()
}

async fn query_primary(servers: &Servers, id: &NodeId, at: &Address) -> Result<PrimaryStatus, NodesError> {
    let server = servers.client(at);
    let (text, facts) = server.status().await?;
    let view = server.parse_view(&text)?;
    match view.myself() {
        Some(me) if me.id == *id => Ok(PrimaryStatus { at: at.clone(), text, view, facts }),
        Some(me) => Err(NodesError::Refused(format!("{at} reports node ID {}", me.id))),
        None => Err(NodesError::Refused(format!("{at} does not report its node ID"))),
    }
}

/// The maximum number of servers named in one note.
const NAMES_MAX: usize = 5;

/// Returns notes for the operator about the servers' configuration and versions.
fn operator_notes(statuses: &[PrimaryStatus]) -> Vec<String> {
    let mut notes = Vec::new();
    let names = |predicate: &dyn Fn(&PrimaryStatus) -> bool| {
        let names: Vec<String> =
            statuses.iter().filter(|node| predicate(node)).map(|node| node.at.to_string()).collect();
        match names.len() {
            count if count > NAMES_MAX && count == statuses.len() => format!("all {count} primaries"),
            count if count > NAMES_MAX => format!("{} and {} more", names[..NAMES_MAX].join(", "), count - NAMES_MAX),
            _ => names.join(", "),
        }
    };
    let lossy = names(&|node| node.facts.durability != Durability::Always);
    if !lossy.is_empty() {
        notes.push(format!("a crash can lose writes without appendfsync always: {lossy}"));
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
    notes.push(format!("{} primaries run {}", statuses.len(), versions.join(", ")));
    notes
}
