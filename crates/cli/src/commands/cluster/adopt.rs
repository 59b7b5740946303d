//! `slotkeeper cluster adopt`: makes a controller group manage a cluster that already exists.
//!
//! The controller reads the topology from a running server (the *seed*), or from a file. It changes no server.

use std::path::PathBuf;

use clap::Args;
use slotkeeper_core::domain::{ClusterName, DriverKind, Host, NodeId};
use slotkeeper_core::wire::{AdoptRequest, AdoptResponse, ClusterCreate, ClusterView, DesiredState, NodeView};

use super::adoption_report::{ImportSource, add_withdrawal_hint, report};
use super::placement::ZonesAndWeights;
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::local::{LocalRecord, ReadLocal};
use crate::settings::Settings;
use crate::shared::args::ReasonArgs;
use crate::shared::cluster_toml;
use crate::shared::prompt::confirm;
use crate::shared::seed::SeedArg;
use crate::shared::session::find_state_root;
use crate::shared::zones::ZoneArgs;
use crate::term::input;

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
        nodes_text: args.nodes.as_deref().map(input::read_utf8).transpose()?,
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
    response.map_err(|error| add_withdrawal_hint(error, api, settings))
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
