//! `slotkeeper maintenance roll`: restarts every node of a cluster with the user's shell command, without an outage.
//!
//! A *step* restarts one node, or one host if the command cannot tell the nodes of a host apart. Each step has its own
//! maintenance.
//!
//! The progress is written to a journal file, so that the same command continues an interrupted roll.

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
use super::requests::SwitchoverSession;
use super::{AckArgs, WaitArgs};
use crate::api::Api;
use crate::commands::maintenance::format_command;
use crate::commands::maintenance::requests::WaitPolicy;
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

/// Chooses the steps and their order. `self.progress` has the nodes that are `done`, and the `current` step if one has
/// begun.
impl Roll<'_> {
    /// Returns the remaining steps: first one that has begun, and then those with the fewest primaries.
    ///
    /// # Errors
    /// Fails if a step has every node of a shard, or a node that is in another maintenance, so that the roll does not
    /// stop halfway for those reasons.
    fn list_remaining_steps(&self) -> Result<Vec<RollStep>, CliError> {
        let Session { api, settings, .. } = self.session;
        let mut nodes = api.call(api.cluster.nodes())?;
        let begun = api.call(api.cluster.show())?.maintenance;
        let own_maintenance = self.find_own_maintenance(&begun);
        nodes.retain(|node| takes_part(node, own_maintenance));
        nodes.sort_by(|one, other| one.address.cmp(&other.address));

        let mut steps = self.group_into_steps(&nodes, own_maintenance);
        steps.retain(|step| !step.ids().is_subset(&self.progress.done));

        let shards = api.call(api.cluster.shards())?;
        let owners: BTreeSet<&ShardId> = shards.iter().filter(|shard| shard.slots > 0).map(|shard| &shard.id).collect();
        for step in &steps {
            require_copy_outside_step(step, &nodes, &owners)?;
        }
        // `ordered` starts with the step that has begun, if there is one. Its maintenance belongs to this roll.
        let (mut ordered, mut new_steps): (Vec<_>, Vec<_>) =
            steps.into_iter().partition(|step| self.find_current(step).is_some());
        for step in &new_steps {
            require_no_other_maintenance(step, &begun, settings)?;
        }
        new_steps.sort_by_cached_key(|step| (step.count_primaries(), step.nodes[0].address.clone()));
        ordered.append(&mut new_steps);
        Ok(ordered)
    }

    /// Returns the maintenance of the step that this roll has begun but not finished.
    fn find_own_maintenance<'m>(&self, begun: &'m [MaintenanceView]) -> Option<&'m MaintenanceView> {
        let current = self.progress.current.as_ref()?;
        begun.iter().find(|maintenance| maintenance.target == current.target)
    }

    fn group_into_steps(&self, nodes: &[NodeView], own_maintenance: Option<&MaintenanceView>) -> Vec<RollStep> {
        let mut groups: BTreeMap<MaintenanceTarget, Vec<NodeView>> = BTreeMap::new();
        for node in nodes {
            groups.entry(self.choose_target(node, own_maintenance)).or_default().push(node.clone());
        }
        groups.into_iter().map(|(target, nodes)| RollStep { target, nodes }).collect()
    }

    /// Returns the target of the maintenance in which `node` restarts: the node itself, or its host.
    fn choose_target(&self, node: &NodeView, own_maintenance: Option<&MaintenanceView>) -> MaintenanceTarget {
        let target = if self.args.is_per_node() {
            MaintenanceTarget::Node(node.id.clone())
        } else {
            MaintenanceTarget::Host(node.address.host.clone())
        };
        match own_maintenance {
            // A server can lose its ID in the restart, but its maintenance still goes by the old ID.
            Some(own) if own.addresses.contains(&node.address) && own.target.kind() == target.kind() => {
                own.target.clone()
            }
            _ => target,
        }
    }
}

/// Returns whether the roll restarts `node`. It skips the nodes that an operator has declared lost, and those that wait
/// for a plan to join them to the cluster (`unjoined`).
fn takes_part(node: &NodeView, own_maintenance: Option<&MaintenanceView>) -> bool {
    if node.state == NodeState::Lost {
        return false;
    }
    // A server that has lost its ID in this roll's restart appears as a node that has yet to join.
    !node.unjoined || own_maintenance.is_some_and(|own| own.addresses.contains(&node.address))
}

/// Fails if `step` would stop all nodes of a shard in `owners`, the shards that own slots.
fn require_copy_outside_step(step: &RollStep, nodes: &[NodeView], owners: &BTreeSet<&ShardId>) -> Result<(), CliError> {
    let ids = step.ids();
    let has_copy = |shard: &ShardId| nodes.iter().any(|node| node.shard == *shard && !ids.contains(&node.id));
    let mut primaries = step.nodes.iter().filter(|node| node.role == NodeRole::Primary && owners.contains(&node.shard));
    let Some(primary) = primaries.find(|node| !has_copy(&node.shard)) else { return Ok(()) };
    let has_replica = step.nodes.iter().any(|node| node.shard == primary.shard && node.id != primary.id);
    let reason = if has_replica {
        "all of its nodes are on one host; with {port}, the command runs once per node"
    } else {
        "it has no replica"
    };
    Err(CliError::conflict(format!("the shard of {} cannot restart without an outage: {reason}", primary.address)))
}

/// Fails if a node of `step` is in one of the maintenances in `begun`, whose owner may be working on it.
fn require_no_other_maintenance(
    step: &RollStep,
    begun: &[MaintenanceView],
    settings: &Settings,
) -> Result<(), CliError> {
    for address in step.nodes.iter().map(|node| node.address.clone()) {
        if let Some(maintenance) = begun.iter().find(|maintenance| maintenance.addresses.contains(&address)) {
            let end = format_command("end", maintenance, settings);
            let owner = &maintenance.by;
            return Err(CliError::conflict(format!("{address} is in a maintenance of {owner}\n  to end that: {end}")));
        }
    }
    Ok(())
}

/// The nodes that one run of the shell command restarts: one node, or all nodes of one host.
struct RollStep {
    /// What the step reserves at the controller while the nodes restart.
    pub target: MaintenanceTarget,
    /// Not empty.
    pub nodes: Vec<NodeView>,
}

impl RollStep {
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

/// Runs one step:
///
/// 1. Begin a maintenance.
/// 2. Record each server's `run_id`, which changes in a restart, and run the user's shell command.
/// 3. End the maintenance. The controller waits until the servers have new run IDs and are synchronized, and makes the
///    former primaries primaries again.
impl Roll<'_> {
    /// Begins the maintenance of `step`, restarts its servers, and ends the maintenance.
    fn run_step(&mut self, requests: &SwitchoverSession<'_>, step: &RollStep, label: &str) -> Result<(), CliError> {
        let output = self.session.settings.output;
        let report = |activity: &str| output.note(&format!("{label}: {activity}"));
        let timeout = self.args.wait.wait;
        let reason = self.args.reason.text()?;
        if step.count_primaries() > 0 {
            report("switching over");
        }
        // Each switchover is a plan, which needs an approval. In a group, one approval covers all plans with the same
        // roll ID. A local controller needs no ID, because the command approves each plan itself.
        let roll = if self.session.is_local() { None } else { Some(Text::new(&self.progress.id)?) };
        let begin =
            MaintenanceBegin { target: step.target.clone().into(), duration_ms: None, roll, reason: reason.clone() };
        let recorded_run_ids = self.find_current(step).and_then(|current| current.run_ids.clone());
        // Record the step before its maintenance exists. After an interruption, the next run could otherwise take that
        // maintenance for another user's, and refuse to continue.
        if recorded_run_ids.is_none() {
            self.record_current(step, None)?;
        }
        // Hide the warning `DataFormat`. It says that the former primary could not load a full copy from a newer
        // server. The roll upgrades that node next, so the warning does not apply.
        let omitted = Some(FindingCode::DataFormat);
        // Wait until the nodes may be stopped. `AnyObstacle` also waits for approvals and for other work on the
        // cluster, instead of failing. `grant` has the servers' present run IDs.
        let grant = requests.begin(&begin, WaitPolicy::AnyObstacle, timeout, omitted)?;

        let run_ids = if let Some(recorded) = recorded_run_ids {
            // An interrupted run has already started the shell command, and that restart can still come. Suppose that
            // the command ran again. The first restart would end this step, and make the node a primary again. The
            // second restart would then stop a primary that serves clients.
            report("the command is not run twice; restart the server yourself if it has not done that");
            recorded
        } else {
            report("restarting");
            self.restart(step, &grant.run_ids)?;
            grant.run_ids
        };

        // `end` waits until the servers have other run IDs than these. With `restore`, it then switches back to the
        // former primaries.
        report("synchronizing");
        let end =
            MaintenanceEnd { target: begin.target, restore: true, force: false, run_ids, roll: begin.roll, reason };
        requests.end(&end, timeout).map_err(|error| explain_absence(error, step, self.session))?;
        self.record_done(step)
    }

    /// Runs the shell command. The journal has the `run_ids` before it starts, so that it is not run twice after an
    /// interruption. If the command fails, they are removed again, so that the next run retries it.
    fn restart(&mut self, step: &RollStep, run_ids: &[String]) -> Result<(), CliError> {
        self.record_current(step, Some(run_ids.to_vec()))?;
        if let Err(error) = self.execute(&step.expand(&self.args.exec)) {
            self.record_current(step, None)?;
            return Err(error);
        }
        Ok(())
    }

    fn execute(&self, command: &str) -> Result<(), CliError> {
        // Keep the command's output out of a JSON document.
        let is_text = self.session.settings.output.is_human_readable();
        let stdout = if is_text { Stdio::inherit() } else { std::io::stderr().into() };
        let status = Command::new("sh").args(["-c", command]).stdout(stdout).status();
        let status = status.map_err(|error| CliError::error(format!("cannot run sh: {error}")))?;
        if status.success() { Ok(()) } else { Err(CliError::error(format!("the command failed ({status})"))) }
    }

    /// Writes to the journal that `step` has begun. `run_ids` is `Some` if its shell command counts as started.
    fn record_current(&mut self, step: &RollStep, run_ids: Option<Vec<String>>) -> Result<(), CliError> {
        self.progress.current = Some(CurrentStep { target: step.target.clone(), run_ids, is_abandoned: false });
        self.journal.write(&self.progress)
    }

    /// Records the end of `step`. Its nodes count as restarted, unless that was done by an earlier `--exec` command.
    fn record_done(&mut self, step: &RollStep) -> Result<(), CliError> {
        let finished = self.progress.current.take();
        if finished.is_some_and(|current| !current.is_abandoned) {
            let api = &self.session.api;
            let nodes = api.call(api.cluster.nodes())?;
            for old in &step.nodes {
                // The restart can have changed the server's address or its ID.
                let same_id = nodes.iter().find(|node| node.id == old.id);
                if let Some(node) = same_id.or_else(|| nodes.iter().find(|node| node.address == old.address)) {
                    self.progress.done.insert(node.id.clone());
                }
            }
        }
        self.journal.write(&self.progress)
    }
}

/// Adds where the roll has stopped, and how to go on.
///
/// The step's nodes may still be reserved.
fn explain_stop(error: CliError, step: &RollStep, api: &Api, settings: &Settings) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let begun = api.call(api.cluster.show()).map(|cluster| cluster.maintenance).unwrap_or_default();
    let held = match begun.iter().find(|maintenance| maintenance.target == step.target) {
        Some(maintenance) => {
            format!("\n  it stays in maintenance; to end that: {}", format_command("end", maintenance, settings))
        }
        None => String::new(),
    };
    CliError::Exit(exit, format!("stopped at {}: {message}\n  run the same command to continue{held}", step.title()))
}

/// Adds advice to `error` for each server of `step` that has not returned at its address. Nothing identifies a server
/// that has lost both its ID and its address, so repeating the roll would not find it.
fn explain_absence(error: CliError, step: &RollStep, session: &Session) -> CliError {
    let CliError::Exit(exit, message) = error else { return error };
    let Session { api, settings, .. } = session;
    let nodes = api.call(api.cluster.nodes()).unwrap_or_default();
    // The advice repeats the flags with which this run has reached the cluster.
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
