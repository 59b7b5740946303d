//! `slotkeeper node`: lists and changes the nodes of a cluster.
//!
//! Three columns describe a node. Its state is what the controller intends, such as active or draining. Its condition
//! is what the controller observes on a Redis server. Its health is the result of the health checks, if the cluster has
//! any. Adding and draining nodes needs a plan, so `plan create` and `apply` do that.

use std::num::NonZeroU16;

use clap::{Args, Subcommand};
use slotkeeper_core::domain::{FillState, Host, NodeState, is_generated_id};
use slotkeeper_core::wire::{
    DrainRequest, NodeHealthView, NodePatch, NodeRole, NodeStatusView, NodeView, PlanRequest, ServerView,
};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::format::{duration, iec};

use crate::api::{Api, PLANNING, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::shared::args::ReasonArgs;
use crate::shared::node_spec::parse_optional;
use crate::shared::prompt::{confirm, require_interactive};
use crate::shared::{hints, load, proposal};
use crate::term::output::{OutputFormat, escape};
use crate::term::table::{left, render};

#[derive(Subcommand, Clone, Debug)]
pub enum NodeCommand {
    /// Mark a draining node as active again
    Undrain(NodeArgs),
    /// List nodes with their condition and load
    List,
    /// Show a node
    Show(NodeArgs),
    /// Change a node's address or zone
    Set(NodeSetArgs),
    /// Remove a node that owns no slots; with the redis driver, propose a plan to do so
    Remove(NodeRemoveArgs),
}

#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    /// Node id, unique id prefix or HOST:PORT
    #[arg(value_name = "NODE")]
    pub node: String,
}

#[derive(Args, Clone, Debug)]
pub struct NodeRemoveArgs {
    /// Node id, unique id prefix or HOST:PORT
    #[arg(value_name = "NODE")]
    pub node: String,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct NodeSetArgs {
    /// Node id, unique id prefix or HOST:PORT
    #[arg(value_name = "NODE")]
    pub node: String,
    /// New host
    #[arg(long, value_name = "HOST")]
    pub host: Option<String>,
    /// New port
    #[arg(long, value_name = "PORT")]
    pub port: Option<NonZeroU16>,
    /// New zone; none clears it
    #[arg(long, value_name = "ZONE|none")]
    pub zone: Option<String>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

pub fn run(command: NodeCommand, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    let cluster = &api.cluster;
    match command {
        NodeCommand::Undrain(args) => {
            let node = api.call(cluster.node(&api.node(&args.node)?))?;
            let request = PlanRequest { undrain: vec![node.id.clone().into()], ..PlanRequest::default() };
            let response = api.call_while(PLANNING, cluster.propose(&request, false))?;
            let settings = &api.add_node_addresses(settings);
            proposal::print(&response, &format!("{} is active again", describe_node(&node, settings)), settings)
        }
        NodeCommand::List => list(&api.call(cluster.nodes())?, settings),
        NodeCommand::Show(args) => {
            let node = api.node(&args.node)?;
            let node = api.call(cluster.node(&node))?;
            if settings.output.is_human_readable() {
                show(&node, &api.add_node_addresses(settings))
            } else {
                settings.output.json(&node)
            }
        }
        NodeCommand::Set(args) => set(&args, &api, settings),
        NodeCommand::Remove(args) => remove(&args, &api, settings),
    }
}

/// Removes a node without slots. If the controller replies with a plan, the node is removed only when that has run.
fn remove(args: &NodeRemoveArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    require_interactive(settings)?;
    let node = api.call(api.cluster.node(&api.node(&args.node)?))?;
    // The controller removes a node by draining it, but a user who asks for a removal does not expect slots to move.
    if node.role == NodeRole::Primary && api.call(api.cluster.shard(&node.shard))?.slots > 0 {
        return Err(CliError::conflict(format!(
            "node \"{0}\" is in use: it serves slots; drain it instead\n  next: slotkeeper{1} plan create --drain {0}",
            node.address,
            settings.global_flags()
        )));
    }
    confirm(settings, &format!("Remove node {} from cluster {}?", prompt_label(&node), settings.cluster))?;
    let settings = &api.add_node_addresses(settings);
    let request = DrainRequest { reason: args.reason.text()?, ..DrainRequest::default() };
    let response = api.call_while(PLANNING, api.cluster.drain_node(&node.id, &request))?;
    let effect = match response.plan {
        Some(_) => format!("Node {} is removed", prompt_label(&node)),
        None => format!("Node {} removed", prompt_label(&node)),
    };
    proposal::print(&response, &effect, settings)
}

fn set(args: &NodeSetArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    // In the patch, `None` keeps the zone and `Some(None)` clears it.
    let zone = match args.zone.as_deref() {
        Some(zone) if zone.eq_ignore_ascii_case("none") => Some(None),
        other => parse_optional(other)?.map(Some),
    };
    let host = args.host.as_deref().map(Host::new).transpose()?;
    let body = NodePatch { address: None, host, port: args.port, zone, reason: args.reason.text()? };
    if body.host.is_none() && body.port.is_none() && body.zone.is_none() {
        return Err(CliError::invalid("nothing to change: pass --host, --port or --zone"));
    }
    let node = api.call(api.cluster.node(&api.node(&args.node)?))?;
    let node = api.call(api.cluster.set_node(&node.id, node.revision, &body))?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&node);
    }
    let settings = &api.add_node_addresses(settings);
    settings.prose(&format!("{} updated.\n", describe_node(&node, settings)))
}

/// Names a node in a message. Omits the shard if it goes by the same name as the node.
fn describe_node(node: &NodeView, settings: &Settings) -> String {
    let name = settings.addresses.name_node(node.id.as_str());
    let shard = settings.addresses.name_shard(node.shard.as_str());
    if shard == name { format!("Node {name}") } else { format!("Node {name} of shard {shard}") }
}

/// Formats a node for a prompt. Includes the address, and the id if it is a name.
fn prompt_label(node: &NodeView) -> String {
    if is_generated_id(node.id.as_str()) { node.address.to_string() } else { format!("{} ({})", node.id, node.address) }
}

/// Returns the `STATE` column. A node that is shown as `unjoined` is on record, but waits for a plan to join it to the
/// cluster.
const fn state_name(node: &NodeView) -> &'static str {
    match node.state {
        _ if node.unjoined => "unjoined",
        NodeState::Active if node.maintenance => "maintenance",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Lost => "lost",
    }
}

fn zone_name(node: &NodeView) -> String {
    node.zone.as_ref().map_or_else(|| "-".to_owned(), ToString::to_string)
}

/// Returns whether the node's shard has a name that a person has chosen, and that is not the node's own.
fn has_named_shard(node: &NodeView) -> bool {
    !is_generated_id(node.shard.as_str()) && node.shard.as_str() != node.id.as_str()
}

fn list(nodes: &[NodeView], settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json_list(nodes);
    }
    let is_wide = settings.output.format == OutputFormat::Wide;
    let addresses = if is_wide { Addresses::default() } else { Addresses::of_nodes(nodes) };
    // A column is left out if it would only repeat the address.
    let has_ids = is_wide || nodes.iter().any(|node| !is_generated_id(node.id.as_str()));
    let has_shards = is_wide || nodes.iter().any(|node| node.role != NodeRole::Primary || has_named_shard(node));
    let has_health = nodes.iter().any(|node| node.health.is_some());
    let has_status = nodes.iter().any(|node| node.status.is_some());
    let row = |node: &NodeView| {
        let mut cells = Vec::new();
        if has_ids {
            let is_shown = is_wide || !is_generated_id(node.id.as_str());
            cells.push(if is_shown { node.id.as_str() } else { "-" }.to_owned());
        }
        cells.push(node.address.to_string());
        if has_shards {
            cells.extend([addresses.name_shard(node.shard.as_str()), node.role.as_str()].map(str::to_owned));
        }
        cells.extend([state_name(node).to_owned(), zone_name(node)]);
        if has_health {
            cells.push(node.health.as_ref().map_or_else(|| "-".to_owned(), describe_health));
        }
        if has_status {
            let status = node.status.as_ref();
            cells.push(status.map_or("-", |status| status.condition.as_str()).to_owned());
            cells.extend(load::cells(status.and_then(NodeStatusView::current_load)));
            if is_wide {
                let server = status.and_then(|status| status.server.as_ref());
                cells.push(server.map_or_else(|| "-".to_owned(), describe_server));
            }
        }
        cells
    };
    let mut columns = if has_ids { vec![left("NODE"), left("ADDRESS")] } else { vec![left("ADDRESS")] };
    if has_shards {
        columns.extend([left("SHARD"), left("ROLE")]);
    }
    columns.extend([left("STATE"), left("ZONE")]);
    if has_health {
        columns.push(left("HEALTH"));
    }
    if has_status {
        columns.push(left("CONDITION"));
        columns.extend(load::COLUMNS);
        if is_wide {
            columns.push(left("SERVER"));
        }
    }
    settings.output.text(&render(&columns, &nodes.iter().map(row).collect::<Vec<_>>()))
}

fn describe_server(server: &ServerView) -> String {
    let ServerView { product, version, role, age_ms, .. } = server;
    format!("{product} {version} as {}, read {} ago", role.as_str(), duration(age_ms / 1000))
}

fn show(node: &NodeView, settings: &Settings) -> Result<(), CliError> {
    let mut rows = vec![("address", node.address.to_string()), ("id", node.id.to_string())];
    if node.role != NodeRole::Primary || has_named_shard(node) || settings.output.format == OutputFormat::Wide {
        rows.push(("shard", settings.addresses.name_shard(node.shard.as_str()).to_owned()));
    }
    rows.push(("role", node.role.as_str().to_owned()));
    rows.extend([("state", state_name(node).to_owned()), ("zone", zone_name(node))]);
    let explain =
        |name: &str, detail: Option<&String>| detail.map_or_else(|| name.to_owned(), |why| format!("{name}: {why}"));
    if let Some(health) = &node.health {
        rows.push(("health", explain(&describe_health(health), health.error.as_ref())));
    }
    if let Some(status) = &node.status {
        if let Some(server) = &status.server {
            rows.push(("server", describe_server(server)));
            let [mut memory, keys, ops, lag] = load::cells(Some(server.load));
            memory.extend(server.load.max_bytes.map(|limit| format!(" of {}", iec(limit))));
            rows.extend([("memory", memory), ("keys", keys), ("ops/s", ops), ("lag", lag)]);
        }
        rows.push(("condition", explain(status.condition.as_str(), status.detail.as_ref())));
    }
    let lines: Vec<String> = rows.iter().map(|(name, value)| format!("{name:<11}{}\n", escape(value))).collect();
    let hint = hints::line(node.status.as_ref().and_then(|status| status.condition.remedy()), settings);
    settings.output.text(&(lines.concat() + &hint))
}

/// Returns the status of the probes, and says if a memcached replica lacks values.
fn describe_health(health: &NodeHealthView) -> String {
    match health.values {
        None | Some(FillState::Complete) => health.status.as_str().to_owned(),
        Some(state) => format!("{}, {}", health.status.as_str(), state.as_str()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prompt_label_includes_id_and_address() {
        let node = |address: &str| {
            let node = serde_json::json!({"id": "n-1", "address": address, "zone": null, "state": "active",
                                          "shard": "s-1", "role": "primary", "revision": "r1"});
            serde_json::from_value::<NodeView>(node).unwrap()
        };
        assert_eq!(prompt_label(&node("127.0.0.1:21102")), "n-1 (127.0.0.1:21102)");
        assert_eq!(prompt_label(&node("[::1]:21102")), "n-1 ([::1]:21102)");
    }
}
