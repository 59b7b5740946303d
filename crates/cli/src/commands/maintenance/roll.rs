//! `slotkeeper maintenance roll`: runs the user's command for one node or host at a time, each in its own maintenance.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Command, Stdio};
use std::time::Instant;

use clap::Args;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Condition, FindingCode, MaintenanceTarget, NodeId, NodeState, ShardId, hex, plural};
use slotkeeper_core::wire::{MaintenanceBegin, MaintenanceEnd, MaintenanceView, NodeRole, NodeView, Text};
use slotkeeper_render::format::duration;

use super::journal::{CurrentStep, Journal, Progress};
use super::requests::{Requests, WaitPolicy};
use super::{AckArgs, WaitArgs};
use crate::api::Api;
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
    /// Shell command that restarts a node, with {host}, {port}, {address} or {id}; with only {host}, it runs once per host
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

/// The nodes that one run of the command restarts.
struct Step {
    target: MaintenanceTarget,
    /// Not empty.
    nodes: Vec<NodeView>,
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
    let state = if args.dry_run { StateUse::Preview } else { StateUse::Write };
    let session = &Session::open(&args.servers, Vec::new(), state, settings, start)?;
    let Session { api, local, .. } = session;
    let journal = match local {
        Some(local) => Journal::open(local.state_dir(), "roll")?,
        None => Journal::open(&args.servers.state_root()?.join("rolls"), api.call(api.cluster.show())?.id.as_str())?,
    };
    let unfinished = if args.start_over { None } else { journal.read()? };
    let progress = select_progress(&args.exec, unfinished, session)?;
    Roll { args, session, journal, progress }.run().map_err(|error| session.name_log(error))
}

/// Continues the `unfinished` roll if it has the same command. Otherwise, returns a new roll that takes over only the
/// maintenance that is left.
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
            let left = current.filter(|step| begun.iter().any(|maintenance| maintenance.target == step.target));
            left.map(|step| CurrentStep { is_abandoned: step.run_ids.is_some(), ..step })
        }
        None => None,
    };
    let started_at = now();
    let id = format!("r-{}", started_at.0);
    Ok(Progress { started_at: started_at.into(), id, command_sha256, done: BTreeSet::new(), current })
}

impl RollArgs {
    /// Whether the command can tell the nodes of one host apart. Otherwise it may stop all of them.
    fn is_per_node(&self) -> bool {
        NODE_PLACEHOLDERS.iter().any(|placeholder| self.exec.contains(placeholder))
    }
}

impl Step {
    fn ids(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().map(|node| node.id.clone()).collect()
    }

    fn count_primaries(&self) -> usize {
        self.nodes.iter().filter(|node| node.role == NodeRole::Primary).count()
    }

    /// Returns a phrase such as `replica 10.0.0.1:6379` or `host 10.0.0.1`.
    fn title(&self) -> String {
        match &self.target {
            MaintenanceTarget::Node(_) => format!("{} {}", self.nodes[0].role.as_str(), self.nodes[0].address),
            target => target.to_string(),
        }
    }

    /// Fills in the placeholders. Their values have been validated, and contain no character that a shell interprets
    /// other than the brackets of an IPv6 address.
    fn expand(&self, command: &str) -> String {
        let node = &self.nodes[0];
        command
            .replace("{host}", node.address.host.as_str())
            .replace("{port}", &node.address.port.to_string())
            .replace("{address}", &node.address.to_string())
            .replace("{id}", node.id.as_str())
    }
}

impl Roll<'_> {
    fn run(mut self) -> Result<(), CliError> {
        let Session { api, settings, .. } = self.session;
        if self.args.dry_run {
            self.session.read_cluster()?;
            return self.show(&self.plan_steps()?);
        }
        self.session.require_no_holder()?;
        let requests = Requests::prepare(self.session, &self.args.acks.ack)?;
        let steps = self.plan_steps()?;
        if api.call(api.cluster.show())?.driver.capabilities().observes_nodes {
            // The first switchover would find the same, but only after the replicas have restarted.
            let warnings = api.call_while("checking the nodes", api.cluster.drift())?.warnings;
            requests.require_acks(warnings.iter().filter(|warning| warning.code == FindingCode::Lockout))?;
        }
        if settings.output.is_human_readable() {
            self.show(&steps)?;
        }
        confirm(settings, "Run these commands?")?;
        self.journal.write(&self.progress)?;
        let started = Instant::now();
        let mut finished = 0;
        // Roles, addresses and members can change during the roll, so each step is chosen when it is due.
        while let steps @ [step, ..] = self.plan_steps()?.as_slice() {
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

    /// Returns the remaining steps: first one that has begun, and then those with the fewest primaries.
    ///
    /// # Errors
    /// Fails if a step has every node of a shard, or a node that is in another maintenance, so that the roll does not
    /// stop halfway for those reasons.
    fn plan_steps(&self) -> Result<Vec<Step>, CliError> {
        let Session { api, settings, .. } = self.session;
        let mut nodes = api.call(api.cluster.nodes())?;
        let begun = api.call(api.cluster.show())?.maintenance;
        let current = self.progress.current.as_ref();
        let own = begun.iter().find(|maintenance| current.is_some_and(|step| step.target == maintenance.target));
        // A server that has lost its ID in the restart is a new node in the same maintenance.
        let find_own = |node: &NodeView| own.filter(|own| own.addresses.contains(&node.address));
        nodes.retain(|node| node.state != NodeState::Lost && (!node.unjoined || find_own(node).is_some()));
        nodes.sort_by(|one, other| one.address.cmp(&other.address));
        let mut groups: BTreeMap<MaintenanceTarget, Vec<NodeView>> = BTreeMap::new();
        for node in &nodes {
            let host = || MaintenanceTarget::Host(node.address.host.clone());
            let target = if self.args.is_per_node() { MaintenanceTarget::Node(node.id.clone()) } else { host() };
            let own = find_own(node).filter(|own| own.target.kind() == target.kind());
            groups.entry(own.map_or(target, |own| own.target.clone())).or_default().push(node.clone());
        }
        let mut steps: Vec<Step> = groups.into_iter().map(|(target, nodes)| Step { target, nodes }).collect();
        steps.retain(|step| !step.ids().is_subset(&self.progress.done));
        let shards = api.call(api.cluster.shards())?;
        let owners: BTreeSet<&ShardId> = shards.iter().filter(|shard| shard.slots > 0).map(|shard| &shard.id).collect();
        steps.iter().try_for_each(|step| check_copies(step, &nodes, &owners))?;
        let is_new = |step: &&Step| self.find_current(step).is_none();
        steps.iter().filter(is_new).try_for_each(|step| check_unreserved(step, &begun, settings))?;
        steps.sort_by_cached_key(|step| (is_new(&step), step.count_primaries(), step.nodes[0].address.clone()));
        Ok(steps)
    }

    fn find_current(&self, step: &Step) -> Option<&CurrentStep> {
        self.progress.current.as_ref().filter(|current| current.target == step.target)
    }

    fn record_current(&mut self, step: &Step, run_ids: Option<Vec<String>>) -> Result<(), CliError> {
        self.progress.current = Some(CurrentStep { target: step.target.clone(), run_ids, is_abandoned: false });
        self.journal.write(&self.progress)
    }

    fn show(&self, steps: &[Step]) -> Result<(), CliError> {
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
        let lost = api
            .call(api.cluster.nodes())?
            .into_iter()
            .filter(|node| node.state == NodeState::Lost && !node.address.is_placeholder());
        lines.extend(lost.map(|node| format!("{} is skipped, because it is marked as lost.", node.address)));
        let width = steps.iter().map(|step| step.title().len()).max().unwrap_or(0);
        let numbered = (1..).zip(commands);
        lines.extend(
            numbered.map(|(number, (step, command))| format!("{number:>3}. {:width$}  {command}", step.title())),
        );
        settings.output.text(&lines.join("\n"))
    }

    fn run_step(&mut self, requests: &Requests<'_>, step: &Step, label: &str) -> Result<(), CliError> {
        let output = self.session.settings.output;
        let report = |activity: &str| output.note(&format!("{label}: {activity}"));
        let (timeout, reason) = (self.args.wait.wait, self.args.reason.text()?);
        if step.count_primaries() > 0 {
            report("switching over");
        }
        // The command approves the plans of a local controller itself.
        let roll = self.session.local.is_none().then(|| Text::new(&self.progress.id)).transpose()?;
        let begin =
            MaintenanceBegin { target: step.target.clone().into(), duration_ms: None, roll, reason: reason.clone() };
        let earlier = self.find_current(step).and_then(|current| current.run_ids.clone());
        if earlier.is_none() {
            self.record_current(step, None)?;
        }
        // The roll upgrades the former primary next, so that node will not need a full copy in the newer format.
        let omitted = Some(FindingCode::DataFormat);
        let running = requests.begin(&begin, WaitPolicy::AnyObstacle, timeout, omitted)?.run_ids;
        // The restart of an earlier command can still come. A second command would let it hit a restored primary.
        let run_ids = if let Some(earlier) = earlier {
            report("the command is not run twice; restart the server yourself if it has not done that");
            earlier
        } else {
            report("restarting");
            self.record_current(step, Some(running.clone()))?;
            if let Err(error) = self.execute(&step.expand(&self.args.exec)) {
                self.record_current(step, None)?;
                return Err(error);
            }
            running
        };
        report("synchronizing");
        requests
            .end(
                &MaintenanceEnd {
                    target: begin.target,
                    restore: true,
                    force: false,
                    run_ids,
                    roll: begin.roll,
                    reason,
                },
                timeout,
            )
            .map_err(|error| explain_absence(error, step, self.session))?;
        if self.progress.current.take().is_some_and(|current| !current.is_abandoned) {
            let api = &self.session.api;
            let nodes = api.call(api.cluster.nodes())?;
            for old in &step.nodes {
                let same = nodes.iter().find(|node| node.id == old.id);
                let node = same.or_else(|| nodes.iter().find(|node| node.address == old.address));
                self.progress.done.extend(node.map(|node| node.id.clone()));
            }
        }
        self.journal.write(&self.progress)
    }

    fn execute(&self, command: &str) -> Result<(), CliError> {
        // Keep the command's output out of a JSON document.
        let is_text = self.session.settings.output.is_human_readable();
        let stdout = if is_text { Stdio::inherit() } else { std::io::stderr().into() };
        let status = Command::new("sh").args(["-c", command]).stdout(stdout).status();
        let status = status.map_err(|error| CliError::error(format!("cannot run sh: {error}")))?;
        if status.success() { Ok(()) } else { Err(CliError::error(format!("the command failed ({status})"))) }
    }
}

/// Fails if `step` has every one of `nodes` that is in one of the shards in `owners`.
fn check_copies(step: &Step, nodes: &[NodeView], owners: &BTreeSet<&ShardId>) -> Result<(), CliError> {
    let ids = step.ids();
    let has_copy = |shard: &ShardId| nodes.iter().any(|node| node.shard == *shard && !ids.contains(&node.id));
    let primaries = step.nodes.iter().filter(|node| node.role == NodeRole::Primary && owners.contains(&node.shard));
    let Some(primary) = primaries.into_iter().find(|node| !has_copy(&node.shard)) else { return Ok(()) };
    let has_replica = step.nodes.iter().any(|node| node.shard == primary.shard && node.id != primary.id);
    let reason = if has_replica {
        "all of its nodes are on one host; with {port}, the command runs once per node"
    } else {
        "it has no replica"
    };
    Err(CliError::conflict(format!("the shard of {} cannot restart without an outage: {reason}", primary.address)))
}

/// Fails if a node of `step` is in one of the maintenances in `begun`, whose owner may be working on it.
fn check_unreserved(step: &Step, begun: &[MaintenanceView], settings: &Settings) -> Result<(), CliError> {
    for address in step.nodes.iter().map(|node| node.address.clone()) {
        if let Some(maintenance) = begun.iter().find(|maintenance| maintenance.addresses.contains(&address)) {
            let end = super::format_command("end", maintenance, settings);
            let owner = &maintenance.by;
            return Err(CliError::conflict(format!("{address} is in a maintenance of {owner}\n  to end that: {end}")));
        }
    }
    Ok(())
}

/// Adds the way on for each server of `step` that has not returned at its address. Nothing identifies a server that has
/// lost both its ID and its address, so repeating the roll would not find it.
fn explain_absence(error: CliError, step: &Step, session: &Session) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let Session { api, settings, .. } = session;
    let nodes = api.call(api.cluster.nodes()).unwrap_or_default();
    let apply = match &settings.seed_flags {
        Some(flags) => format!("slotkeeper apply{flags}"),
        None => format!("slotkeeper{} apply", settings.global_flags()),
    };
    let may_be_gone = |node: &&NodeView| {
        let condition = node.status.as_ref().map_or(Condition::Unknown, |status| status.condition);
        step.ids().contains(&node.id) && matches!(condition, Condition::Unreachable | Condition::Unknown)
    };
    let advice = nodes.iter().filter(may_be_gone).filter_map(|node| {
        let primary = nodes.iter().find(|other| other.shard == node.shard && other.role == NodeRole::Primary)?;
        let (old, primary) = (node.address.clone(), primary.address.clone());
        Some(format!(
            "\n  if {old} has restarted empty at a NEW address, a roll cannot find it; replace the node instead:\
             \n    {apply} --drain {old} --lost\n    {apply} --add NEW,replica-of={primary}"
        ))
    });
    CliError::Exit(exit, message + &advice.collect::<String>())
}

/// Adds where the roll has stopped, and how to go on.
fn explain_stop(error: CliError, step: &Step, api: &Api, settings: &Settings) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let begun = api.call(api.cluster.show()).map(|cluster| cluster.maintenance).unwrap_or_default();
    let is_own = |maintenance: &&MaintenanceView| maintenance.target == step.target;
    let held = begun.iter().find(is_own).map(|maintenance| {
        format!("\n  it stays in maintenance; to end that: {}", super::format_command("end", maintenance, settings))
    });
    let held = held.unwrap_or_default();
    CliError::Exit(exit, format!("stopped at {}: {message}\n  run the same command to continue{held}", step.title()))
}
