//! `slotkeeper topology`: shows the topology that clients fetch.
//!
//! `topology watch` prints each new version. It can also keep a file up to date and run a command after each write, for
//! programs that cannot use the SDK, and keep the file of a proxy up to date.

mod names;
mod proxy_file;

use std::collections::HashSet;
use std::fmt::Write as _;
use std::mem::{Discriminant, discriminant};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

use clap::{Args, Subcommand};
use slotkeeper_client::{
    CacheError, CacheOptions, ClientError, TopologyCache, read_topology_file, write_topology_file,
};
use slotkeeper_core::domain::{ShardState, Topology, is_generated_id};
use slotkeeper_core::wire::TopologyBody;
use slotkeeper_render::addresses::Addresses;

use crate::api::{Api, select_cluster};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::{OutputFormat, warn_line};
use crate::term::table::{format_ranges, left, render, right};

/// How often `topology watch` looks for errors of the cache, and retries a failed `--exec` command.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Subcommand, Clone, Debug)]
pub enum TopologyCommand {
    /// Print the topology
    Show,
    /// Print each new epoch until Ctrl-C
    Watch(WatchArgs),
}

#[derive(Args, Clone, Debug)]
pub struct WatchArgs {
    /// Replace this file atomically with each version, as JSON
    #[arg(long, value_name = "FILE")]
    output_file: Option<PathBuf>,
    #[arg(
        long,
        value_name = "COMMAND",
        requires = "output_file",
        help = "Run this shell command after each write, and retry it if it fails. It receives \
                SLOTKEEPER_TOPOLOGY_FILE and SLOTKEEPER_TOPOLOGY_VERSION"
    )]
    exec: Option<String>,
    #[arg(long, value_name = "FILE", help = "Keep this file up to date with the routes for HAProxy or nginx")]
    proxy_file: Option<PathBuf>,
}

pub fn run(command: &TopologyCommand, settings: &Settings) -> Result<(), CliError> {
    let settings = &select_cluster(settings)?;
    let api = Api::open(settings)?;
    match command {
        TopologyCommand::Show => {
            if settings.output.is_human_readable() {
                let topology = api.call(api.cluster.topology())?;
                settings.output.text(&format_table(&topology, settings.output.format == OutputFormat::Wide))
            } else {
                settings.output.json(&api.call(api.cluster.topology_body())?)
            }
        }
        TopologyCommand::Watch(args) => watch(&api, args, settings),
    }
}

/// Runs `topology watch`. Reads through the SDK's `TopologyCache`, which never returns an older version after a newer
/// one, even if the leader changes or a controller restarts.
fn watch(api: &Api, args: &WatchArgs, settings: &Settings) -> Result<(), CliError> {
    if args.proxy_file.is_some() && args.proxy_file == args.output_file {
        return Err(CliError::invalid(
            "--proxy-file and --output-file need different files, because their formats differ",
        ));
    }
    api.wait(async {
        let cache = TopologyCache::start(&api.client, api.cluster.name(), CacheOptions::default());
        cache.ready(settings.timeout).await.map_err(cache_error)?;
        let Some(path) = &args.proxy_file else { return follow(&cache, args, settings).await };
        // A slow `--exec` command must not delay the proxy.
        tokio::select! {
            biased;
            result = proxy_file::maintain(path, &cache) => result,
            result = follow(&cache, args, settings) => result,
        }
    })
}

/// Prints each version, writes it to the output file and runs the command. Returns only if that fails.
async fn follow(cache: &TopologyCache, args: &WatchArgs, settings: &Settings) -> Result<(), CliError> {
    let mut versions = cache.watch();
    let mut reported = HashSet::new();
    loop {
        // Mark the current version as seen before reading the routes, so that a version that arrives in between
        // still wakes the loop below.
        versions.mark_unchanged();
        let routes = cache.routes().ok_or_else(|| CliError::error("the topology cache is empty"))?;
        let topology = routes.topology();
        let mut has_command_failed = false;
        if args.has_newer_file(topology) {
            settings.output.note(&format!("skipping version {}: the output file is newer", topology.version));
        } else {
            args.write_file(topology)?;
            print(topology, settings)?;
            has_command_failed = !args.run_command(topology).await;
        }
        // Wait for the next version. Meanwhile, report errors of the cache, and retry a command that has failed.
        loop {
            tokio::select! {
                changed = versions.changed() => {
                    changed.map_err(|_| CliError::error("the topology cache stopped"))?;
                    break;
                }
                () = tokio::time::sleep(RETRY_INTERVAL) => {
                    report_new_error(cache.status().error, &mut reported, settings);
                    if has_command_failed {
                        has_command_failed = !args.run_command(topology).await;
                    }
                }
            }
        }
    }
}

impl WatchArgs {
    /// Returns whether the output file already holds a newer version than `topology`. This can happen if the command is
    /// restarted and connects to a lagging member.
    fn has_newer_file(&self, topology: &Topology) -> bool {
        let saved = self.output_file.as_deref().and_then(|path| read_topology_file(path).ok());
        saved.is_some_and(|saved| saved.cluster_id == topology.cluster_id && saved.version > topology.version)
    }

    fn write_file(&self, topology: &Topology) -> Result<(), CliError> {
        let Some(path) = &self.output_file else { return Ok(()) };
        write_topology_file(path, topology)
            .map_err(|error| CliError::error(format!("cannot write {}: {error}", path.display())))
    }

    /// Runs the `--exec` command, if any, to completion. Returns `false` if it failed.
    async fn run_command(&self, topology: &Topology) -> bool {
        let (Some(command), Some(path)) = (&self.exec, &self.output_file) else { return true };
        let status = tokio::process::Command::new("sh")
            .arg("-c")
            .arg(command)
            .env("SLOTKEEPER_TOPOLOGY_FILE", path)
            .env("SLOTKEEPER_TOPOLOGY_VERSION", topology.version.to_string())
            .stdin(Stdio::null())
            // Send the command's output to stderr, so that it cannot corrupt the JSON on this process's stdout.
            .stdout(std::io::stderr())
            .status()
            .await;
        let reason = match status {
            Ok(status) if status.success() => return true,
            Ok(status) => status.to_string(),
            Err(error) => error.to_string(),
        };
        warn_line(&format!("warning: the --exec command failed for version {} ({reason}); retrying", topology.version));
        false
    }
}

/// The variant of a [`CacheError`], and the status of the response that caused it.
type ErrorKind = (Discriminant<CacheError>, Option<u16>);

/// Prints each kind of error once until the cache recovers.
fn report_new_error(error: Option<CacheError>, reported: &mut HashSet<ErrorKind>, settings: &Settings) {
    let Some(error) = error else { return reported.clear() };
    let status = match &error {
        CacheError::Client(ClientError::Problem(problem)) => Some(problem.status),
        _ => None,
    };
    if reported.insert((discriminant(&error), status)) {
        settings.output.note(&format!("topology refresh failed, retrying: {error}"));
    }
}

fn cache_error(error: CacheError) -> CliError {
    match error {
        CacheError::Client(error) => error.into(),
        CacheError::OtherCluster { .. } => CliError::conflict(error.to_string()),
        CacheError::NotNewer { .. } | CacheError::NotSwitched { .. } => CliError::error(error.to_string()),
    }
}

fn print(topology: &Topology, settings: &Settings) -> Result<(), CliError> {
    if settings.output.is_human_readable() {
        settings.output.text(&format_summary(topology))
    } else {
        settings.output.json(&TopologyBody::from(topology))
    }
}

fn format_summary(topology: &Topology) -> String {
    let slots_moving: usize = topology.moving.iter().map(|moving| moving.range.count()).sum();
    let addresses = Addresses::of_topology(topology);
    let counts = topology.table.shards().iter().zip(topology.table.counts());
    let shards: Vec<String> =
        counts.map(|(shard, count)| format!("{}={count}", addresses.name_shard(shard.as_str()))).collect();
    format!(
        "epoch {} generation {}  {} ranges  {slots_moving} slots moving  {}",
        topology.version.epoch,
        topology.version.generation,
        topology.table.range_count(),
        shards.join(" ")
    )
}

fn format_table(topology: &Topology, wide: bool) -> String {
    // Without a name of its own, a shard goes by the address of its primary.
    let has_names = wide || topology.shards.iter().any(|shard| !is_generated_id(shard.id.as_str()));
    let has_replicas = topology.shards.iter().any(|shard| !shard.replicas.is_empty());
    let addresses = if wide { Addresses::default() } else { Addresses::of_topology(topology) };
    let mut rows = Vec::new();
    for (shard, count) in topology.shards.iter().zip(topology.table.counts()) {
        let state = if shard.state == ShardState::Draining { "draining" } else { "active" };
        let mut cells = vec![addresses.name_shard(shard.id.as_str()).to_owned(), state.to_owned()];
        cells.extend(has_names.then(|| shard.primary.to_string()));
        cells.extend(has_replicas.then(|| shard.replicas.len().to_string()));
        cells.extend([count.to_string(), format_ranges(&topology.table.ranges_of(&shard.id), wide)]);
        rows.push(cells);
    }
    let mut columns = vec![left(if has_names || has_replicas { "SHARD" } else { "NODE" }), left("STATE")];
    columns.extend(has_names.then(|| left("PRIMARY")));
    columns.extend(has_replicas.then(|| right("REPLICAS")));
    columns.extend([right("SLOTS"), left("RANGES")]);
    let mut text = format!(
        "cluster {} generation {} epoch {}\n",
        topology.cluster_id, topology.version.generation, topology.version.epoch
    );
    text += &render(&columns, &rows);
    let unassigned = topology.table.unassigned();
    if !unassigned.is_empty() {
        let _ = writeln!(text, "{} slots unassigned", unassigned.len());
    }
    for moving in &topology.moving {
        let from = addresses.name_shard(moving.from.as_str());
        let to = addresses.name_shard(moving.to.as_str());
        let _ = writeln!(text, "moving {} {from} -> {to}", moving.range);
    }
    for releasing in &topology.releasing {
        let _ = writeln!(text, "{} is releasing {}", releasing.worker, releasing.slots);
    }
    text
}
