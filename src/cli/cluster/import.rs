//! `slotkeeper cluster import`: adopting a running cluster.

use std::fmt::Write as _;

use clap::Args;

use crate::cli::api::Api;
use crate::cli::fault::Fault;
use crate::cli::output::counted;
use crate::cli::prompt::confirm;
use crate::cli::reason::ReasonArgs;
use crate::cli::settings::Settings;
use crate::cli::zones::ZoneArgs;
use crate::cli::{input, table};
use crate::domain::{Address, DriverKind, Host};
use crate::wire::ImportRequest;

/// What to adopt.
#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// The text of CLUSTER NODES (- for stdin)
    #[arg(value_name = "FILE", required_unless_present = "seed", conflicts_with = "seed")]
    pub file: Option<String>,
    /// Any node of the running cluster: the controller asks it and all masters it knows, which must agree
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "dialled")]
    pub seed: Option<Address>,
    /// The host that was asked: for nodes printed without one
    #[arg(long, value_name = "HOST")]
    pub dialled: Option<String>,
    /// Take the place of the table that there is: clients go on with the new one
    #[arg(long)]
    pub replace: bool,
    /// Where the nodes stand.
    #[command(flatten)]
    pub zones: ZoneArgs,
    /// Why, for the audit.
    #[command(flatten)]
    pub reason: ReasonArgs,
}

/// Adopts a cluster and tells what it is.
pub fn import(args: &ImportArgs, api: &Api, settings: &Settings) -> Result<(), Fault> {
    input::refuse_two_of_stdin("FILE and --zones", [args.file.as_ref(), args.zones.zones.as_ref()])?;
    let zones = args.zones.read()?;
    let body = ImportRequest {
        nodes_text: args.file.as_deref().map(input::read_utf8).transpose()?,
        default_host: args.dialled.as_deref().map(Host::new).transpose()?,
        seed: args.seed.clone(),
        zones: zones.named,
        zone_pattern: zones.pattern,
        replace: args.replace,
        reason: args.reason.text()?,
    };
    if args.replace {
        let name = api.cluster.name();
        confirm(settings, &format!("Replace the table of cluster {name} by what the nodes say?"))?;
    }
    let answer = api.call(api.cluster.import(&body))?;
    if !settings.output.is_for_people() {
        return settings.output.json(&answer);
    }
    let cluster = &answer.cluster;
    let mut text = format!(
        "Cluster {} is adopted: {} in {}, {} without an owner; epoch {}.\n",
        cluster.name,
        counted(cluster.nodes, "node"),
        counted(cluster.shards, "shard"),
        counted(cluster.unassigned, "slot"),
        answer.epoch
    );
    if cluster.driver == DriverKind::Flip && args.file.is_some() {
        let _ = writeln!(
            text,
            "Its driver is flip: rollouts change owners in this table, and the servers are told nothing. To have their slots moved:\n  \
             slotkeeper{} cluster configure {} --driver redis",
            settings.globals(),
            cluster.name
        );
    }
    text += &table::notes(&answer.notes);
    settings.output.sentences(&text)
}
