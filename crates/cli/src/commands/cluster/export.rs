//! `slotkeeper cluster export`: prints a cluster's nodes and shards in a form that other commands can read.

use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_core::domain::{NodeState, Topology};
use slotkeeper_core::wire::{NodeRole, NodeView, TopologyBody};

use super::ExportArgs;
use crate::api::Api;
use crate::error::CliError;
use crate::local::StartLocal;
use crate::settings::Settings;
use crate::shared::cluster_toml;
use crate::shared::session::{Session, StateUse};

/// Prints the topology as a file for `apply -f`, as `CLUSTER NODES` output, or as JSON.
pub(super) fn export(args: &ExportArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let settings = &match &args.cluster.name {
        Some(name) => settings.for_cluster(name),
        None => settings.clone(),
    };
    let session = Session::open(&args.servers, Vec::new(), StateUse::Preview, settings, start)?;
    // With `--seed`, the session runs a temporary controller, which must first read the topology from the servers.
    session.read_cluster()?;
    let topology = session.api.call(session.api.cluster.topology_linearizable())?;
    // `apply -f` would make a drained node active again if the file listed it.
    let is_cluster_file = settings.output.is_human_readable() && !args.cluster_nodes;
    let drained = if is_cluster_file { list_drained_nodes(&session.api, &topology)? } else { Vec::new() };
    drop(session);

    if !settings.output.is_human_readable() {
        return settings.output.json(&TopologyBody::from(&topology));
    }
    let topology = topology.without(|id| drained.iter().any(|node| node.id == *id));
    let mut text = if args.cluster_nodes { cluster_nodes::print(&topology) } else { cluster_toml::write(&topology) };
    if !drained.is_empty() {
        let addresses: Vec<String> = drained.iter().map(|node| node.address.to_string()).collect();
        text += "\n# These nodes are drained and therefore not listed. `apply --prune` removes them: ";
        text += &addresses.join(", ");
    }
    settings.output.text(&text)
}

/// Returns the nodes that are still in the cluster, but are no longer active and serve no slots.
fn list_drained_nodes(api: &Api, topology: &Topology) -> Result<Vec<NodeView>, CliError> {
    // The topology has no node states. They need another request, unless every node is a primary with slots.
    let has_replicas = topology.shards.iter().any(|shard| !shard.replicas.is_empty());
    let has_empty_shard = topology.table.counts().contains(&0);
    if !has_replicas && !has_empty_shard {
        return Ok(Vec::new());
    }
    let mut nodes = api.call(api.cluster.nodes())?;
    nodes.retain(|node| {
        let is_serving = node.role == NodeRole::Primary && topology.table.count_of(&node.shard) > 0;
        node.state != NodeState::Active && !is_serving
    });
    Ok(nodes)
}
