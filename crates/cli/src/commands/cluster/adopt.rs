//! `slotkeeper cluster adopt`: makes a controller group manage a cluster that already exists.
//!
//! The controller reads the topology from a seed or from a file. It changes no server. The command then says what was
//! imported and what to do next. After an import from a seed, it also lists the drift.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::ToSocketAddrs as _;
use std::path::PathBuf;

use clap::Args;
use slotkeeper_client::ClusterClient;
use slotkeeper_core::domain::{Address, ClusterName, DriverKind, Host, NodeId, Weight, Zone};
use slotkeeper_core::wire::{
    AdoptRequest, AdoptResponse, ClusterCreate, ClusterView, DesiredState, NodeRole, NodeView,
};

use crate::api::Api;
use crate::commands::check::format_drift;
use crate::error::{CliError, Exit};
use crate::local::{LocalRecord, ReadLocal};
use crate::settings::Settings;
use crate::shared::args::ReasonArgs;
use crate::shared::prompt::confirm;
use crate::shared::seed::SeedArg;
use crate::shared::session::find_state_root;
use crate::shared::zones::ZoneArgs;
use crate::shared::{cluster_toml, hints};
use crate::term::output::plural;
use crate::term::{input, table};

const ADOPTING: &str = "adopting the cluster";

#[derive(Args, Clone, Debug)]
pub struct AdoptArgs {
    /// Cluster name; --seed creates the cluster if it is missing [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
    /// Any node, as HOST[:PORT] or a Redis URL; its cluster may be degraded or empty
    #[arg(long, value_name = "ADDRESS", required_unless_present = "nodes")]
    seed: Option<SeedArg>,
    /// Output of CLUSTER NODES or of topology show -o json (- for stdin)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seed", "file"])]
    nodes: Option<String>,
    /// Host to use for nodes that --nodes lists without one
    #[arg(long, value_name = "HOST", conflicts_with = "seed")]
    default_host: Option<String>,
    /// Replace the existing topology; clients switch to the adopted one
    #[arg(long)]
    replace: bool,
    /// Cluster file of apply -f; its weights and zones take precedence over the state
    #[arg(short, long, value_name = "FILE", conflicts_with = "replace")]
    file: Option<String>,
    /// State of apply, whose weights and zones are kept [default: ~/.local/state/slotkeeper]
    #[arg(long, value_name = "DIR", env = "SLOTKEEPER_STATE_DIR", hide_env_values = true)]
    #[arg(value_parser = crate::paths::directory_parser())]
    state_dir: Option<PathBuf>,
    #[command(flatten)]
    zones: ZoneArgs,
    #[command(flatten)]
    reason: ReasonArgs,
}

/// Adopts the cluster that `api` has selected, or leaves the group as it was. `read_local` reads the state directory of
/// `apply`.
pub fn adopt(args: &AdoptArgs, api: &Api, settings: &Settings, read_local: ReadLocal) -> Result<(), CliError> {
    let inputs = [args.nodes.as_ref(), args.file.as_ref(), args.zones.zones.as_ref()];
    input::ensure_single_stdin("--nodes, --file and --zones", inputs)?;
    let file = args.file.as_deref().map(cluster_toml::read).transpose()?.unwrap_or_default();
    let request = build_request(args, settings)?;
    let source = identify_source(&request);
    let response = if args.replace {
        replace_topology(&request, api, settings)?
    } else if source == ImportSource::Seed {
        adopt_from_seed(args, &file, request, api, read_local)?
    } else {
        api.call_while(ADOPTING, api.cluster.adopt(&request))?
    };
    report(&response, source, api, settings)
}

fn build_request(args: &AdoptArgs, settings: &Settings) -> Result<AdoptRequest, CliError> {
    let zones = args.zones.read()?;
    Ok(AdoptRequest {
        seed: args.seed.as_ref().map(|seed| seed.address_for_group(settings.output)),
        nodes_text: args.nodes.as_deref().map(input::read).transpose()?,
        default_host: args.default_host.as_deref().map(Host::new).transpose()?,
        zones: zones.named,
        zone_pattern: zones.pattern,
        replace: args.replace,
        reason: args.reason.text()?,
        ..AdoptRequest::default()
    })
}

fn identify_source(request: &AdoptRequest) -> ImportSource {
    match &request.nodes_text {
        None => ImportSource::Seed,
        Some(text) if AdoptRequest::find_topology(text.as_bytes()).is_some() => ImportSource::Topology,
        Some(_) => ImportSource::ClusterNodes,
    }
}

/// Runs `--replace`. It does not read the weights and zones of `apply`, because the group's own are newer.
fn replace_topology(request: &AdoptRequest, api: &Api, settings: &Settings) -> Result<AdoptResponse, CliError> {
    let name = api.cluster.name();
    confirm(settings, &format!("Replace the topology of cluster {name} with the adopted one?"))?;
    let response = api.call_while(ADOPTING, api.cluster.adopt(request));
    response.map_err(|error| add_withdrawal_hint(error, api, &api.cluster, settings))
}

/// Creates the cluster if it is missing, and adopts the servers into it. A failure undoes the creation.
fn adopt_from_seed(
    args: &AdoptArgs,
    file: &DesiredState,
    request: AdoptRequest,
    api: &Api,
    read_local: ReadLocal,
) -> Result<AdoptResponse, CliError> {
    let created = create_if_missing(args, api)?;
    let response = adopt_with_placement(args, file, request, api, read_local);
    if response.is_err()
        && let Some(created) = created
    {
        // The revision makes the deletion fail if another run has imported into the cluster meanwhile. If an empty
        // cluster stays behind, the next run uses it.
        drop(api.call(api.cluster.delete(created.revision)));
    }
    response
}

/// Creates the selected cluster with the redis driver and returns it, unless it exists.
fn create_if_missing(args: &AdoptArgs, api: &Api) -> Result<Option<ClusterView>, CliError> {
    match api.call(api.cluster.show()) {
        Ok(_) => return Ok(None),
        Err(CliError::Exit(Exit::NotFound, _)) => {}
        Err(error) => return Err(error),
    }
    let name = api.cluster.name().clone();
    let create = ClusterCreate { name, driver: DriverKind::Redis, policy: None, reason: args.reason.text()? };
    Ok(Some(api.call(api.client.create_cluster(&create))?))
}

/// Adopts the cluster together with its weights and zones, in one request, so that an interruption cannot lose them.
/// The state of `apply` is found by node IDs, so a dry run first reads the nodes.
fn adopt_with_placement(
    args: &AdoptArgs,
    file: &DesiredState,
    request: AdoptRequest,
    api: &Api,
    read_local: ReadLocal,
) -> Result<AdoptResponse, CliError> {
    let preview = AdoptRequest { dry_run: true, ..request.clone() };
    let nodes = api.call_while(ADOPTING, api.cluster.adopt(&preview))?.nodes;
    let mut placement = ZonesAndWeights::default();
    // The order sets the precedence: each source only fills in what is still missing. The nodes of the dry run already
    // have the zones from `--zones` and `--zone-pattern`.
    placement.add_file(file, &nodes);
    if let Some(record) = read_apply_state(args, &nodes, read_local)? {
        placement.add_record(&record, &nodes);
    }
    let ZonesAndWeights { zones, weights, notes } = placement;
    let zones = request.zones.clone().into_iter().chain(zones).collect();
    let request = AdoptRequest { zones, weights, ..request };
    let mut response = api.call_while(ADOPTING, api.cluster.adopt(&request))?;
    response.notes.extend(notes);
    Ok(response)
}

/// Returns what the state directory of `apply` has recorded about the cluster with these nodes, if anything.
fn read_apply_state(
    args: &AdoptArgs,
    nodes: &[NodeView],
    read_local: ReadLocal,
) -> Result<Option<LocalRecord>, CliError> {
    let Some(root) = find_state_root(args.state_dir.as_deref()) else { return Ok(None) };
    let ids: Vec<NodeId> = nodes.iter().map(|node| node.id.clone()).collect();
    match read_local(&root, &ids)? {
        Some(record) if record.has_unfinished_rollout => Err(CliError::conflict(format!(
            "the state of `apply` in {} has an unfinished rollout; repeat that command to continue or abort it",
            record.dir.display()
        ))),
        // A missing default directory is normal, but one that the user has named is probably a typing error.
        None if args.state_dir.is_some() && !root.is_dir() => {
            Err(CliError::invalid(format!("--state-dir {}: no such directory", root.display())))
        }
        record => Ok(record),
    }
}

/// The zones and weights that an adoption takes over.
///
/// Redis stores neither. A user who has worked without a group, with `apply --seed`, has them in a cluster file or in
/// the state directory of that command.
#[derive(Default)]
pub struct ZonesAndWeights {
    /// By node ID.
    pub zones: BTreeMap<String, Zone>,
    /// By the ID of any node of the shard.
    pub weights: BTreeMap<String, Weight>,
    /// Tells the user what was taken over, and what was not.
    pub notes: Vec<String>,
}

impl ZonesAndWeights {
    /// Adds the weights of a cluster file, and its zones for the nodes that have none yet.
    pub fn add_file(&mut self, file: &DesiredState, nodes: &[NodeView]) {
        let mut ids_without_zone = BTreeMap::new();
        for (address, weight) in list_servers(file) {
            let Some(node) = find_node(nodes, address) else {
                self.notes.push(format!("{address} is in the file but is no node; its weight and zone are not kept"));
                continue;
            };
            if let Some(weight) = weight {
                self.weights.insert(node.id.to_string(), weight);
            }
            if node.zone.is_none() {
                ids_without_zone.insert(address, node.id.to_string());
            }
        }
        for (zone, addresses) in &file.zones {
            for id in addresses.iter().filter_map(|address| ids_without_zone.get(address)) {
                self.zones.entry(id.clone()).or_insert_with(|| zone.clone());
            }
        }
    }

    /// Adds what the state of `apply` knows about the nodes and shards that have no zone or weight yet.
    pub fn add_record(&mut self, record: &LocalRecord, nodes: &[NodeView]) {
        let has_weight = |node: &&NodeView| self.weights.contains_key(node.id.as_str());
        let weighted_shards: Vec<_> = nodes.iter().filter(has_weight).map(|node| &node.shard).collect();
        let (mut zones_kept, mut weights_kept) = (0_usize, 0_usize);
        for node in nodes {
            let id = node.id.to_string();
            let lacks_zone = node.zone.is_none() && !self.zones.contains_key(&id);
            if lacks_zone && let Some(zone) = record.zones.get(&node.id) {
                self.zones.insert(id.clone(), zone.clone());
                zones_kept += 1;
            }
            // A weight belongs to the shard, so it is given only for the primary.
            let lacks_weight = node.role == NodeRole::Primary && !weighted_shards.contains(&&node.shard);
            if lacks_weight && let Some(weight) = record.weights.get(&node.id) {
                self.weights.insert(id, *weight);
                weights_kept += 1;
            }
        }
        self.notes.push(format!(
            "kept the weights of {} and the zones of {} from {}",
            plural(weights_kept, "shard"),
            plural(zones_kept, "node"),
            record.dir.display()
        ));
    }
}

/// Returns the address of each server in `file`, with the weight of its shard. A file lists its servers either by
/// shard, or in one list without weights.
fn list_servers(file: &DesiredState) -> impl Iterator<Item = (&Address, Option<Weight>)> {
    let by_shard = file.shards.iter().flat_map(|shard| shard.nodes.iter().map(|address| (address, shard.weight)));
    let without_weight = file.nodes.iter().map(|address| (address, None));
    by_shard.chain(without_weight)
}

/// Returns the node that has or announces `address`, or that has an IP address to which this machine resolves it.
fn find_node<'a>(nodes: &'a [NodeView], address: &Address) -> Option<&'a NodeView> {
    let find = |address: &Address| {
        nodes.iter().find(|node| node.address == *address || node.announced.as_ref() == Some(address))
    };
    if let Some(node) = find(address) {
        return Some(node);
    }
    let mut resolved = (address.host.as_str(), address.port).to_socket_addrs().ok()?;
    resolved.find_map(|resolved| find(&resolved.to_string().parse().ok()?))
}

/// What an import has read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ImportSource {
    /// A running server, from which the controller has found the others.
    Seed,
    /// A file with the output of `CLUSTER NODES`.
    ClusterNodes,
    /// A file with the JSON topology of a cluster in another controller group.
    Topology,
}

/// Prints the result of an import, and after one from a seed also the problems of the cluster.
pub fn report(response: &AdoptResponse, source: ImportSource, api: &Api, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    // With these settings, messages show nodes by address instead of by ID.
    let settings = &api.add_node_addresses(settings);
    let cluster = &response.cluster;
    let mut text = format!(
        "Cluster {} adopted: {} in {}, {} unassigned; epoch {}.\n",
        cluster.name,
        plural(cluster.nodes, "node"),
        plural(cluster.shards, "shard"),
        plural(cluster.unassigned, "slot"),
        response.epoch
    );
    // The input describes a Redis cluster, but the cluster's driver, which executes its plans, would not migrate any
    // key. The user has probably created the cluster with the wrong driver.
    if !cluster.driver.capabilities().moves_data && source == ImportSource::ClusterNodes {
        let _ = writeln!(
            text,
            "The cache driver only updates the slot table and sends nothing to the servers. To migrate their \
             slots, run:\n  slotkeeper{} cluster set {} --driver redis",
            settings.global_flags(),
            cluster.name
        );
    }
    text += &table::notes(&response.notes);
    text += &hints::lines(&response.remedies, settings);
    settings.prose(&text)?;
    if source != ImportSource::Seed {
        return Ok(());
    }
    show_problems(api, settings).map_err(|error| error.context("the cluster was adopted, but it could not be checked"))
}

/// Adds a hint to the conflict error of `cluster adopt --replace` or `cluster set`. The controller refuses some of
/// their changes while a plan waits for approval or for its start, so the hint shows how to withdraw that plan. Returns
/// any other error unchanged.
pub fn add_withdrawal_hint(error: CliError, api: &Api, cluster: &ClusterClient, settings: &Settings) -> CliError {
    let CliError::Exit(Exit::Conflict, message) = &error else { return error };
    let plans = api.call(cluster.plans()).unwrap_or_default();
    let mut waiting = plans.iter().filter(|plan| plan.state.is_open());
    let Some(plan) = waiting.next() else { return error };
    let command = format!("slotkeeper{} plan withdraw {}", settings.global_flags(), plan.id);
    CliError::conflict(format!(
        "{message}\n  hint: if the waiting plan is not needed, run `{command}` and repeat this command"
    ))
}

/// Prints the drift of the imported cluster and the commands that fix it.
fn show_problems(api: &Api, settings: &Settings) -> Result<(), CliError> {
    let topology = api.call(api.cluster.topology_linearizable())?;
    let create = format!("Next: slotkeeper{} plan create", settings.global_flags());
    // No slot has an owner, so the servers are new. That is not a degraded cluster.
    if topology.table.range_count() == 0 {
        return settings.output.text(&format!(
            "No server owns a slot yet. To include more servers, append --add HOST:PORT[,replica-of=HOST:PORT].\n\
             {create}"
        ));
    }
    let drift = api.call_while("checking the nodes", api.cluster.drift())?.drift;
    let unassigned = topology.table.unassigned_count();
    if drift.is_empty() && unassigned == 0 {
        return Ok(());
    }
    settings.output.text("The cluster is degraded. The adoption changed nothing on the servers.")?;
    // The only problem is unassigned slots, and a plan assigns them.
    if drift.is_empty() {
        return settings.output.text(&create);
    }
    settings.output.text(&format_drift(&topology, &drift, settings).render(settings))
}
