//! `slotkeeper maintenance roll`: restarts every node of a cluster with the user's shell command, without an outage.
//!
//! A *step* restarts one node, or one host if the command cannot tell the nodes of a host apart. `order` chooses the
//! next step, and `restart` runs it. Meanwhile, the nodes are in *maintenance*: the controller has reserved them, and
//! has switched their primaries over to replicas.
//!
//! The progress is written to a journal file, so that the same command continues an interrupted roll.

mod errors;
mod order;
mod restart;
mod step;

use std::collections::BTreeSet;
use std::time::Instant;

use clap::Args;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{FindingCode, NodeState, hex, plural};
use slotkeeper_render::format::duration;

use self::errors::explain_stop;
use self::step::RollStep;
use super::journal::{CurrentStep, Journal, Progress};
use super::requests::SwitchoverSession;
use super::{AckArgs, WaitArgs};
use crate::commands::plan::now;
use crate::error::CliError;
use crate::local::StartLocal;
use crate::settings::Settings;
use crate::shared::args::ReasonArgs;
use crate::shared::prompt::confirm;
use crate::shared::session::{ServerArgs, Session, StateUse};

/// The placeholders that tell the nodes of one host apart.
const NODE_PLACEHOLDERS: [&str; 3] = ["{port}", "{address}", "{id}"];

#[derive(Args, Clone, Debug)]
pub struct RollArgs {
    /// Shell command that restarts a node, with {host}, {port}, {address} or {id}; with only {host}, it runs once per
    /// host
    #[arg(long, value_name = "COMMAND")]
    exec: String,
    #[command(flatten)]
    wait: WaitArgs,
    /// Show the commands in their order and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Forget an unfinished roll, and restart its finished nodes too
    #[arg(long)]
    start_over: bool,
    #[command(flatten)]
    acks: AckArgs,
    #[command(flatten)]
    reason: ReasonArgs,
    #[command(flatten)]
    servers: ServerArgs,
}

impl RollArgs {
    /// Whether the command can tell the nodes of one host apart. Otherwise it may stop all of them.
    fn is_per_node(&self) -> bool {
        NODE_PLACEHOLDERS.iter().any(|placeholder| self.exec.contains(placeholder))
    }
}

/// One run of `maintenance roll`.
struct Roll<'a> {
    args: &'a RollArgs,
    session: &'a Session,
    journal: Journal,
    progress: Progress,
}

pub fn run(args: &RollArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    if !args.is_per_node() && !args.exec.contains("{host}") {
        return Err(CliError::invalid("--exec names no node: use {host}, {port}, {address} or {id} in the command"));
    }
    // A dry run must not create the state directory of a local controller.
    let state = if args.dry_run { StateUse::Preview } else { StateUse::Write };
    let session = &Session::open(&args.servers, Vec::new(), state, settings, start)?;
    let Session { api, local, .. } = session;
    // A local controller has a state directory for this cluster. With a group, the cluster's ID names the journal.
    let journal = match local {
        Some(local) => Journal::open(local.state_dir(), "roll")?,
        None => Journal::open(&args.servers.state_root()?.join("rolls"), api.call(api.cluster.show())?.id.as_str())?,
    };
    let unfinished = if args.start_over { None } else { journal.read()? };
    let progress = select_progress(&args.exec, unfinished, session)?;
    Roll { args, session, journal, progress }.run().map_err(|error| session.name_log(error))
}

/// Continues the `unfinished` roll if it has the same shell command. Otherwise, returns a new roll. If the old one has
/// left nodes in maintenance, the new one takes over that step.
fn select_progress(command: &str, unfinished: Option<Progress>, session: &Session) -> Result<Progress, CliError> {
    let Session { api, settings, .. } = session;
    let command_sha256 = hex(&Sha256::digest(command));
    let current = match unfinished {
        Some(same) if same.command_sha256 == command_sha256 => return Ok(same),
        Some(Progress { started_at, current, .. }) => {
            settings.output.note(&format!(
                "The unfinished roll of {started_at} had another command, so this one restarts every node."
            ));
            let begun = api.call(api.cluster.show())?.maintenance;
            let still_reserved =
                current.filter(|step| begun.iter().any(|maintenance| maintenance.target == step.target));
            // If the old command has started, its restart may still come. The new roll waits for that restart, and then
            // repeats the step with its own command.
            still_reserved.map(|step| CurrentStep { is_abandoned: step.run_ids.is_some(), ..step })
        }
        None => None,
    };
    let started_at = now();
    let id = format!("r-{}", started_at.0);
    Ok(Progress { started_at: started_at.into(), id, command_sha256, done: BTreeSet::new(), current })
}

impl Roll<'_> {
    fn run(mut self) -> Result<(), CliError> {
        let Session { api, settings, .. } = self.session;
        if self.args.dry_run {
            self.session.read_cluster()?;
            return self.show(&self.list_remaining_steps()?);
        }
        // Fail early if another slotkeeper is changing the cluster.
        self.session.require_no_holder()?;
        // `requests` begins and ends the maintenances. It knows the risks that the user has accepted with `--ack`.
        let requests = SwitchoverSession::prepare(self.session, &self.args.acks.ack)?;
        let steps = self.list_remaining_steps()?;
        self.require_no_lockout(&requests)?;
        if settings.output.is_human_readable() {
            self.show(&steps)?;
        }
        confirm(settings, "Run these commands?")?;
        self.journal.write(&self.progress)?;
        let started = Instant::now();
        let mut finished = 0;
        // Roles, addresses and members can change during the roll, so each step is chosen when it is due.
        while let steps @ [step, ..] = self.list_remaining_steps()?.as_slice() {
            let label = format!("[{}/{}] {}", finished + 1, finished + steps.len(), step.title());
            self.run_step(&requests, step, &label).map_err(|error| explain_stop(error, step, api, settings))?;
            finished += 1;
        }
        self.journal.remove()?;
        if !settings.output.is_human_readable() {
            return settings.output.json(&json!({"restarted": self.progress.done}));
        }
        let nodes = plural(self.progress.done.len(), "node");
        settings.output.text(&format!("Done after {}. Restarted {nodes}.", duration(started.elapsed().as_secs())))
    }

    /// Fails if a replica would refuse logins after its promotion, unless the user has accepted that. The first
    /// switchover would find the same, but only after all replicas have restarted.
    fn require_no_lockout(&self, requests: &SwitchoverSession<'_>) -> Result<(), CliError> {
        let api = &self.session.api;
        let can_query_nodes = api.call(api.cluster.show())?.driver.capabilities().observes_nodes;
        if !can_query_nodes {
            return Ok(());
        }
        let warnings = api.call_while("checking the nodes", api.cluster.drift())?.warnings;
        requests.require_acks(warnings.iter().filter(|warning| warning.code == FindingCode::Lockout))
    }

    fn show(&self, steps: &[RollStep]) -> Result<(), CliError> {
        let Session { api, settings, .. } = self.session;
        let commands = steps.iter().map(|step| (step, step.expand(&self.args.exec)));
        if !settings.output.is_human_readable() {
            let steps: Vec<_> =
                commands.map(|(step, command)| json!({"nodes": step.ids(), "command": command})).collect();
            return settings.output.json_list(&steps);
        }
        let Progress { started_at, done, .. } = &self.progress;
        let mut lines = Vec::new();
        if !done.is_empty() {
            let done = plural(done.len(), "node");
            lines.push(format!("Continuing the roll of {started_at}, which has restarted {done}."));
        }
        for node in api.call(api.cluster.nodes())? {
            // A placeholder stands for an unknown address, and would mean nothing to the user.
            if node.state == NodeState::Lost && !node.address.is_placeholder() {
                lines.push(format!("{} is skipped, because it is marked as lost.", node.address));
            }
        }
        let width = steps.iter().map(|step| step.title().len()).max().unwrap_or(0);
        for (number, (step, command)) in (1..).zip(commands) {
            lines.push(format!("{number:>3}. {:width$}  {command}", step.title()));
        }
        settings.output.text(&lines.join("\n"))
    }

    /// Returns the journal's record of `step`, if the step has begun.
    fn find_current(&self, step: &RollStep) -> Option<&CurrentStep> {
        self.progress.current.as_ref().filter(|current| current.target == step.target)
    }
}
