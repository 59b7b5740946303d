//! `slotkeeper cluster import`: imports the topology of a running cluster.

use std::fmt::Write as _;

use clap::Args;
use slotkeeper_core::domain::Host;
use slotkeeper_core::wire::{ImportRequest, ImportResponse};

use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::args::ReasonArgs;
use crate::shared::prompt::confirm;
use crate::shared::seed::SeedArg;
use crate::shared::session::is_open;
use crate::shared::zones::ZoneArgs;
use crate::term::output::plural;
use crate::term::{input, table};

pub const IMPORTING: &str = "importing the cluster";

#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// Output of CLUSTER NODES or of topology show -o json (- for stdin)
    #[arg(value_name = "FILE", required_unless_present = "seed", conflicts_with = "seed")]
    pub file: Option<String>,
    /// Any node, as HOST[:PORT] or a Redis URL; its cluster may be degraded or empty
    #[arg(long, value_name = "ADDRESS", conflicts_with = "default_host")]
    pub seed: Option<SeedArg>,
    /// Host to use for nodes that FILE lists without one
    #[arg(long, value_name = "HOST")]
    pub default_host: Option<String>,
    /// Replace the existing topology; clients switch to the imported one
    #[arg(long)]
    pub replace: bool,
    #[command(flatten)]
    pub zones: ZoneArgs,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

pub fn import(args: &ImportArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    input::ensure_single_stdin("FILE and --zones", [args.file.as_ref(), args.zones.zones.as_ref()])?;
    let zones = args.zones.read()?;
    let body = ImportRequest {
        nodes_text: args.file.as_deref().map(input::read_utf8).transpose()?,
        default_host: args.default_host.as_deref().map(Host::new).transpose()?,
        seed: args.seed.as_ref().map(|seed| seed.address_for_group(settings.output)),
        zones: zones.named,
        zone_pattern: zones.pattern,
        replace: args.replace,
        reason: args.reason.text()?,
        ..ImportRequest::default()
    };
    if args.replace {
        let name = api.cluster.name();
        confirm(settings, &format!("Replace the topology of cluster {name} with the imported one?"))?;
    }
    let response = api.call_while(IMPORTING, api.cluster.import(&body));
    let response =
        response.map_err(|error| if args.replace { add_withdrawal_hint(error, api, settings) } else { error })?;
    let source = match &body.nodes_text {
        None => Source::Seed,
        Some(text) if ImportRequest::find_topology(text.as_bytes()).is_some() => Source::Topology,
        Some(_) => Source::ClusterNodes,
    };
    report(&response, source, api, settings)
}

/// What an import has read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Seed,
    ClusterNodes,
    Topology,
}

/// Prints the result of an import, and after one from a seed also the problems of the cluster.
pub fn report(response: &ImportResponse, source: Source, api: &Api, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(response);
    }
    let settings = &api.name_servers(settings);
    let cluster = &response.cluster;
    let mut text = format!(
        "Cluster {} imported: {} in {}, {} unassigned; epoch {}.\n",
        cluster.name,
        plural(cluster.nodes, "node"),
        plural(cluster.shards, "shard"),
        plural(cluster.unassigned, "slot"),
        response.epoch
    );
    if !cluster.driver.capabilities().moves_data && source == Source::ClusterNodes {
        let _ = writeln!(
            text,
            "The cache driver only updates the slot table and sends nothing to the servers. To migrate their \
             slots, run:\n  slotkeeper{} cluster set {} --driver redis",
            settings.global_flags(),
            cluster.name
        );
    }
    text += &table::notes(&response.notes);
    settings.prose(&text)?;
    if source != Source::Seed {
        return Ok(());
    }
    show_problems(api, settings).map_err(|error| error.context("the cluster was imported, but it could not be checked"))
}

/// Adds the command that withdraws a waiting plan to a conflict, because no topology is replaced while there is one.
fn add_withdrawal_hint(error: CliError, api: &Api, settings: &Settings) -> CliError {
    let CliError::Exit(Exit::Conflict, message) = &error else { return error };
    let plans = api.call(api.cluster.plans()).unwrap_or_default();
    let mut waiting = plans.iter().filter(|plan| is_open(plan.state));
    let Some(plan) = waiting.next() else { return error };
    let command = format!("slotkeeper{} plan withdraw {}", settings.global_flags(), plan.id);
    CliError::conflict(format!(
        "{message}\n  hint: if the waiting plan is not needed, run `{command}` and import again"
    ))
}

/// Prints the drift of the imported cluster and the commands that fix it.
fn show_problems(api: &Api, settings: &Settings) -> Result<(), CliError> {
    let topology = api.call(api.cluster.topology_linearizable())?;
    let create = format!("Next: slotkeeper{} plan create", settings.global_flags());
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
    settings.output.text("The cluster is degraded. The import changed nothing on the servers.")?;
    if drift.is_empty() {
        return settings.output.text(&create);
    }
    settings.output.text(&crate::commands::check::format_drift(&topology, &drift, settings).render(settings))
}
