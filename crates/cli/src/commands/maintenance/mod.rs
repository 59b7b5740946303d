//! `slotkeeper maintenance`: asks whether servers may be stopped, and restarts them in a safe order.
//!
//! - `begin` asks the controller for a maintenance of a node, a host or a zone. The controller first switches the
//!   primaries there over to replicas elsewhere, and grants the maintenance only if stopping the nodes is safe.
//! - `end` waits until the nodes are synchronized again, and releases them.
//! - `roll` does both around a shell command, for every node, one after another.
//!
//! This file has the arguments and the output. `requests` repeats a request until the controller is ready for it.

mod journal;
mod requests;
mod roll;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use slotkeeper_core::domain::{Ack, Host, MaintenanceState, MaintenanceTarget, Zone};
use slotkeeper_core::wire::{MaintenanceBegin, MaintenanceEnd, MaintenanceView};

use self::requests::{SwitchoverSession, WaitPolicy};
use super::plan::now;
use crate::api::Api;
use crate::error::CliError;
use crate::local::StartLocal;
use crate::settings::{Settings, duration};
use crate::shared::args::ReasonArgs;
use crate::shared::session::{ServerArgs, Session, StateUse};
use crate::term::output::escape;
use crate::term::table::{left, render};

/// How long a command waits for one step by default, as an argument and as a value.
const DEFAULT_WAIT_TEXT: &str = "10m";

const DEFAULT_WAIT: Duration = Duration::from_secs(600);

/// A wait is first reported after this time, and again at most once per `REPORT_INTERVAL` if its reason changes.
const SILENT_PERIOD: Duration = Duration::from_secs(2);

const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// A wait is reported as stalled, at this interval, while it has only reasons that it has had before.
const STALL_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Subcommand, Clone, Debug)]
pub enum MaintenanceCommand {
    /// Restart or upgrade every node with a command, replicas first
    Roll(roll::RollArgs),
    /// Move the primaries away; succeeds only if the nodes may be stopped
    Begin(BeginArgs),
    /// Wait until the nodes are synchronized again, and return them to service
    End(MaintenanceEndArgs),
    /// List the nodes that are in maintenance
    List(MaintenanceListArgs),
}

#[derive(Args, Clone, Debug)]
#[group(required = true, multiple = false)]
struct TargetArgs {
    /// One node: its HOST:PORT, id or unique id prefix
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// All nodes on a host
    #[arg(long, value_name = "HOST", value_parser = Host::new)]
    host: Option<Host>,
    /// All nodes in a zone
    #[arg(long, value_name = "ZONE")]
    zone: Option<Zone>,
}

#[derive(Args, Clone, Debug)]
pub struct BeginArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Wait instead of failing while it is unsafe or unapproved [default: 10m]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = DEFAULT_WAIT_TEXT, value_parser = duration)]
    wait: Option<Duration>,
    /// Time after which the maintenance is overdue and raises an alert [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Duration>,
    #[command(flatten)]
    acks: AckArgs,
    #[command(flatten)]
    reason: ReasonArgs,
    #[command(flatten)]
    servers: ServerArgs,
}

#[derive(Args, Clone, Debug)]
pub struct MaintenanceEndArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Make the former primaries primaries again
    #[arg(long)]
    restore: bool,
    /// End it without waiting for the nodes
    #[arg(long, conflicts_with = "restore")]
    force: bool,
    #[command(flatten)]
    wait: WaitArgs,
    #[command(flatten)]
    acks: AckArgs,
    #[command(flatten)]
    reason: ReasonArgs,
    #[command(flatten)]
    servers: ServerArgs,
}

#[derive(Args, Clone, Debug)]
struct AckArgs {
    /// Acknowledge a warning by its name
    #[arg(long, value_name = "NAME")]
    ack: Vec<Ack>,
}

#[derive(Args, Clone, Debug)]
struct WaitArgs {
    /// How long to wait for a node or a switchover
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_value = DEFAULT_WAIT_TEXT,
        default_missing_value = DEFAULT_WAIT_TEXT, value_parser = duration)]
    wait: Duration,
}

#[derive(Args, Clone, Debug)]
pub struct MaintenanceListArgs {
    #[command(flatten)]
    servers: ServerArgs,
}

pub fn run(command: &MaintenanceCommand, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let open = |servers, state| Session::open(servers, Vec::new(), state, settings, start);
    match command {
        MaintenanceCommand::Roll(args) => roll::run(args, settings, start),
        MaintenanceCommand::Begin(args) => begin(args, &open(&args.servers, StateUse::Write)?),
        MaintenanceCommand::End(args) => end(args, &open(&args.servers, StateUse::Write)?),
        MaintenanceCommand::List(args) => list(&open(&args.servers, StateUse::Preview)?),
    }
}

impl TargetArgs {
    /// Returns the target. clap guarantees that exactly one of the three flags is set.
    fn resolve(&self, api: &Api) -> Result<MaintenanceTarget, CliError> {
        match (&self.host, &self.zone) {
            (Some(host), _) => Ok(MaintenanceTarget::Host(host.clone())),
            (_, Some(zone)) => Ok(MaintenanceTarget::Zone(zone.clone())),
            (None, None) => api.node(self.node.as_deref().unwrap_or_default()).map(MaintenanceTarget::Node),
        }
    }
}

fn begin(args: &BeginArgs, session: &Session) -> Result<(), CliError> {
    let requests = SwitchoverSession::prepare(session, &args.acks.ack)?;
    let request = MaintenanceBegin {
        target: args.target.resolve(&session.api)?.into(),
        duration_ms: args.duration.map(|duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)),
        roll: None,
        reason: args.reason.text()?,
    };
    // Without `--wait`, the command waits only for its own switchovers, and fails on any other obstacle.
    let policy = if args.wait.is_some() { WaitPolicy::AnyObstacle } else { WaitPolicy::Switchovers };
    let grant = requests
        .begin(&request, policy, args.wait.unwrap_or(DEFAULT_WAIT), None)
        .map_err(|error| session.name_log(error))?;
    let output = session.settings.output;
    if !output.is_human_readable() {
        return output.json(&grant);
    }
    let maintenance = &grant.maintenance;
    let next = format_command("end", maintenance, &session.settings);
    output.text(&format!("Granted. You may stop {}.\nAfterwards: {next}", list_addresses(maintenance)))
}

fn end(args: &MaintenanceEndArgs, session: &Session) -> Result<(), CliError> {
    let requests = SwitchoverSession::prepare(session, &args.acks.ack)?;
    let target = args.target.resolve(&session.api)?;
    let title = session.api.add_node_addresses(&session.settings).describe(&target.to_string());
    let request = MaintenanceEnd {
        target: find_begun_target(&session.api, target)?.into(),
        restore: args.restore,
        force: args.force,
        // Only a roll passes run IDs, with which the controller verifies that the servers have restarted.
        run_ids: Vec::new(),
        roll: None,
        reason: args.reason.text()?,
    };
    let ended = requests.end(&request, args.wait.wait).map_err(|error| session.name_log(error))?;
    let output = session.settings.output;
    match (output.is_human_readable(), ended.existed) {
        (false, _) => output.json(&ended),
        (true, true) => output.text(&format!("The maintenance of {title} has ended.")),
        (true, false) => output.text(&format!("You have no maintenance of {title}.")),
    }
}

/// Returns the target under which the controller has recorded the maintenance of `target`.
///
/// Suppose that a server loses its data during its maintenance, and rejoins with a new node ID. The user's `--node`
/// then resolves to the new ID, but the maintenance is recorded under the old one. The new ID can even disappear while
/// the command waits. The server's address has not changed, so this function finds the maintenance by that.
fn find_begun_target(api: &Api, target: MaintenanceTarget) -> Result<MaintenanceTarget, CliError> {
    let MaintenanceTarget::Node(id) = &target else { return Ok(target) };
    let nodes = api.call(api.cluster.nodes())?;
    let Some(node) = nodes.iter().find(|node| node.id == *id) else { return Ok(target) };
    for maintenance in api.call(api.cluster.show())?.maintenance {
        if maintenance.target.kind() == target.kind() && maintenance.addresses.contains(&node.address) {
            return Ok(maintenance.target);
        }
    }
    Ok(target)
}

fn list(session: &Session) -> Result<(), CliError> {
    let Session { api, settings, .. } = session;
    let mut all = api.call(api.cluster.show())?.maintenance;
    // A grant holds only while the other copies are up, and a local controller has not looked at them yet.
    if let Some(local) = &session.local
        && all.iter().any(|maintenance| maintenance.state == MaintenanceState::Granted)
    {
        local.start_monitor();
        super::check::read_nodes(api)?;
        all = api.call(api.cluster.show())?.maintenance;
    }
    if !settings.output.is_human_readable() {
        return settings.output.json_list(&all);
    }
    if all.is_empty() {
        return settings.output.text("No node is in maintenance.");
    }
    let row = |maintenance: &MaintenanceView| {
        let overdue = if maintenance.due_at.0 <= now() { ", overdue" } else { "" };
        vec![
            maintenance.title(),
            format!("{}{overdue}", maintenance.state.as_str()),
            maintenance.addresses.len().to_string(),
            maintenance.by.to_string(),
            maintenance.due_at.to_string(),
            escape(maintenance.reason.as_deref().unwrap_or_default()),
        ]
    };
    let columns = ["TARGET", "STATE", "NODES", "BY", "DUE", "REASON"].map(left);
    settings.output.text(&render(&columns, &all.iter().map(row).collect::<Vec<_>>()))
}

fn list_addresses(maintenance: &MaintenanceView) -> String {
    maintenance.addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Returns the command line that applies `verb` to the maintenance.
fn format_command(verb: &str, maintenance: &MaintenanceView, settings: &Settings) -> String {
    // The title is the kind and the name of the target, such as `host 10.0.0.1`, so `--{title}` is the flag for it.
    let title = maintenance.title();
    match &settings.seed_flags {
        Some(flags) => format!("slotkeeper maintenance {verb}{flags} --{title}"),
        None => format!("slotkeeper{} maintenance {verb} --{title}", settings.global_flags()),
    }
}

/// Limits how often the reason for a wait is printed.
///
/// Nothing is printed for a short wait. After that, the reason is printed only if it has changed or the wait makes no
/// progress.
struct WaitReporter {
    /// Nothing is printed before this time.
    due_at: Instant,
    /// The reason that was printed last.
    last: String,
    /// All reasons so far. The controller puts its measure of progress into the text of a reason, so a new text means
    /// progress. If a replica's synchronization fails and starts over, the same texts recur, and the wait is stalled.
    seen: BTreeSet<String>,
    /// When a new reason last appeared.
    progressed_at: Instant,
}

impl WaitReporter {
    fn start(now: Instant) -> Self {
        Self { due_at: now + SILENT_PERIOD, last: String::new(), seen: BTreeSet::new(), progressed_at: now }
    }

    /// Returns the heading with which to print `reason`, if that is due.
    fn update(&mut self, reason: &str, now: Instant) -> Option<String> {
        if self.seen.insert(reason.to_owned()) {
            self.progressed_at = now;
        }
        let idle = now - self.progressed_at;
        let is_stalled = idle >= STALL_INTERVAL;
        let has_news = self.last != reason || is_stalled;
        if now < self.due_at || !has_news {
            return None;
        }
        reason.clone_into(&mut self.last);
        self.due_at = now + if is_stalled { STALL_INTERVAL } else { REPORT_INTERVAL };
        Some(if is_stalled { format!("no visible progress for {} s", idle.as_secs()) } else { "waiting".to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_stalls_when_its_reasons_recur() {
        for (period_s, expected_stalls) in [(1, 2), (7, 2), (100, 0)] {
            let start = Instant::now();
            let mut report = WaitReporter::start(start);
            let update = |s: u64| report.update(&(s % period_s).to_string(), start + Duration::from_secs(s));
            assert_eq!((0..80).filter_map(update).filter(|heading| heading != "waiting").count(), expected_stalls);
        }
    }
}
