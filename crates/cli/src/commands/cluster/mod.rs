//! `slotkeeper cluster`: creates, inspects and configures the clusters that a controller group manages.

mod adopt;
mod adoption_report;
mod export;
mod list;
mod placement;
mod set;
mod show;
mod stats;

use clap::{Args, Subcommand};
use slotkeeper_core::domain::ClusterName;
use slotkeeper_core::wire::ClusterCreate;

use self::adopt::AdoptArgs;
pub use self::list::{add_node_addresses, list};
use self::show::show;
use self::stats::StatsArgs;
use crate::api::{Api, select_cluster};
use crate::error::CliError;
use crate::local::LocalHooks;
use crate::settings::Settings;
use crate::shared::args::{DriverArg, PolicyArgs, ReasonArgs};
use crate::shared::prompt::{confirm, require_interactive};
use crate::shared::session::ServerArgs;

#[derive(Subcommand, Clone, Debug)]
pub enum ClusterCommand {
    /// Take over a running cluster from one of its servers, or from a file
    Adopt(AdoptArgs),
    /// Create an empty cluster
    Create(ClusterCreateArgs),
    /// List clusters
    List,
    /// Show a cluster
    Show(NameArgs),
    /// Change a cluster's driver, review policy, rollout limits or health checks
    Set(ClusterSetArgs),
    /// Print per-slot statistics as CSV for plan create --stats
    Stats(StatsArgs),
    /// Print the cluster file for apply -f
    Export(ExportArgs),
    /// Delete a cluster and its history
    Delete(DeleteArgs),
}

#[derive(Args, Clone, Debug)]
pub struct NameArgs {
    /// Cluster name [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
}

#[derive(Args, Clone, Debug)]
pub struct ClusterCreateArgs {
    /// Cluster name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
    /// Who moves the data: the Redis servers, the clients of a cache, your own mover, or nobody
    #[arg(long, value_enum, value_name = "cache|manual|redis|none")]
    pub driver: DriverArg,
    #[command(flatten)]
    pub reason: ReasonArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Args, Clone, Debug)]
pub struct ClusterSetArgs {
    /// Cluster name [default: the value of --cluster]
    #[arg(value_name = "NAME")]
    pub name: Option<ClusterName>,
    /// Who moves the data: the Redis servers, the clients of a cache, your own mover, or nobody
    #[arg(long, value_enum)]
    pub driver: Option<DriverArg>,
    #[command(flatten)]
    pub reason: ReasonArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Args, Clone, Debug)]
pub struct DeleteArgs {
    /// Cluster name
    #[arg(value_name = "NAME")]
    pub name: ClusterName,
}

#[derive(Args, Clone, Debug)]
pub struct ExportArgs {
    #[command(flatten)]
    cluster: NameArgs,
    /// Print the CLUSTER NODES format instead, for plan create --offline
    #[arg(long)]
    cluster_nodes: bool,
    #[command(flatten)]
    servers: ServerArgs,
}

/// Runs a subcommand. `local` lets `export` start a controller inside this process, and lets `adopt` read what such
/// controllers have recorded.
pub fn run(command: ClusterCommand, settings: &Settings, local: LocalHooks) -> Result<(), CliError> {
    // Only the commands that need a cluster and name none look for the default one, which can fail.
    let settings = &match &command {
        ClusterCommand::Adopt(AdoptArgs { name: Some(name), .. }) => settings.for_cluster(name),
        ClusterCommand::Show(NameArgs { name: None })
        | ClusterCommand::Set(ClusterSetArgs { name: None, .. })
        | ClusterCommand::Stats(StatsArgs { name: None, .. })
        | ClusterCommand::Adopt(_) => select_cluster(settings)?,
        _ => settings.clone(),
    };
    let api = Api::open(settings)?;
    let select = |name: Option<ClusterName>| name.map_or_else(|| api.cluster.clone(), |name| api.client.cluster(&name));
    match command {
        ClusterCommand::Adopt(args) => adopt::adopt(&args, &api, settings, local.read),
        ClusterCommand::Create(args) => create(&args, &api, settings),
        ClusterCommand::List => {
            let clusters = api.call(api.client.clusters())?;
            if settings.output.is_human_readable() {
                let status = api.call(api.client.status())?;
                settings.output.text(&list(&clusters, &status, &add_node_addresses(&api, &clusters, settings)))
            } else {
                settings.output.json_list(&clusters)
            }
        }
        ClusterCommand::Show(args) => {
            let cluster = api.call(select(args.name).show())?;
            show(&cluster, &add_node_addresses(&api, std::slice::from_ref(&cluster), settings))
        }
        ClusterCommand::Set(args) => set::set(&args, &select(args.name.clone()), &api, settings),
        ClusterCommand::Stats(args) => stats::stats(&args, &select(args.name.clone()), &api, settings),
        ClusterCommand::Export(args) => export::export(&args, settings, local.start),
        ClusterCommand::Delete(args) => delete(&args, &api, settings),
    }
}

fn create(args: &ClusterCreateArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    let name = args.name.clone();
    let driver = args.driver.kind();
    let body = ClusterCreate { name, driver, policy: args.policy.patch(), reason: args.reason.text()? };
    show(&api.call(api.client.create_cluster(&body))?, settings)
}

fn delete(args: &DeleteArgs, api: &Api, settings: &Settings) -> Result<(), CliError> {
    require_interactive(settings)?;
    let cluster = api.client.cluster(&args.name);
    let revision = api.call(cluster.show())?.revision;
    confirm(settings, &format!("Delete cluster {} and its plans?", args.name))?;
    let response = api.call(cluster.delete(revision))?;
    if !settings.output.is_human_readable() {
        return settings.output.json(&response);
    }
    settings.output.text(&format!(
        "Cluster {} deleted. Clients keep their cached topology; restart them if you recreate the cluster.",
        args.name
    ))
}
