//! `slotkeeper apply`: plans a change, shows it, asks for confirmation and runs it.
//!
//! The command is a client of the HTTP API, either of a group or, with `--seed`, of a local controller.
//!
//! `Apply::run` lists the steps, which are methods of `Apply` in this file and its submodules:
//!
//! 1. If an earlier rollout is unfinished, decide whether it or the new request goes first (`unfinished`).
//! 2. With a local controller, wait for what a killed run has left going on (`unfinished`), and read the topology from
//!    the servers.
//! 3. Send the request, show its plan and get it approved (`review`).
//! 4. Start the plan and follow its rollout (`rollout`).
//! 5. Run further plans until the controller confirms that the cluster is as requested (`rollout`).
//! 6. Print the problems that remain, and choose the exit code.

mod args;
mod review;
mod rollout;
mod unfinished;

use std::cell::RefCell;

use serde::Serialize;
use slotkeeper_core::domain::{Address, PlanId, Remedy};
use slotkeeper_core::wire::{
    ClusterPatch, DataLossView, DesiredState, FailureView, FindingView, LimitsPatch, PlanRequest, PlanView,
    PolicyPatch, RolloutView,
};

pub use self::args::ApplyArgs;
use self::rollout::Interrupts;
use self::unfinished::FirstStep;
use crate::api::Api;
use crate::commands::check::HealthSummary;
use crate::commands::rollout::{describe_failures, describe_running_servers};
use crate::error::{CliError, Exit};
use crate::local::StartLocal;
use crate::settings::{EndpointSource, Settings};
use crate::shared::node_spec::check_additions;
use crate::shared::session::{Session, StateUse};
use crate::term::output::OutputFormat;

/// One run of the command.
struct Apply<'a> {
    args: &'a ApplyArgs,
    session: &'a Session,
    /// The client and the settings of `session`.
    api: &'a Api,
    settings: &'a Settings,
    interrupts: Interrupts,
    /// Filled in by the steps. It is kept after an error too, because the JSON output must show what has run.
    report: RefCell<ApplyReport>,
}

/// What the command has done. This is its JSON output.
#[derive(Default, Serialize)]
struct ApplyReport {
    /// Whether the cluster has changed, or would without `--dry-run`.
    changed: bool,
    /// The last plan.
    plan: Option<PlanView>,
    /// The last rollout.
    rollout: Option<RolloutView>,
    /// The keys that an earlier, unfinished rollout may have lost, if `--repair` has aborted that rollout.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier_data_loss: Vec<DataLossView>,
    /// The edits that the controller has applied at once, because they needed no plan.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<String>,
    notes: Vec<String>,
    /// Why the request is not fulfilled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    failures: Vec<FailureView>,
    /// The servers that the last plan removes, so that the next one can add them in another place.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rejoining: Vec<Address>,
    /// Whether the command has found servers of the cluster that do not know each other, and makes them meet.
    #[serde(skip)]
    has_connected_nodes: bool,
}

pub fn run(args: &ApplyArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let request = args.request()?;
    let is_json = matches!(settings.output.format, OutputFormat::Json | OutputFormat::Jsonl);
    if is_json && !args.dry_run && !settings.yes {
        return Err(CliError::invalid("JSON output needs --dry-run or --yes, because it shows no plan to confirm"));
    }
    let session = &open_session(args, &request, settings, start)?;
    check_additions(&args.additions()?, &session.api, settings.output)?;
    // Fail early if another slotkeeper is changing the cluster.
    session.require_no_holder()?;
    let interrupts = Interrupts::listen()?;
    let Session { api, settings, .. } = session;
    let apply = Apply { args, session, api, settings, interrupts, report: RefCell::default() };
    let result = apply.run(&request).map_err(|error| session.name_log(error));

    let report = apply.report.into_inner();
    let has_report = result.is_ok() || report.plan.is_some() || report.rollout.is_some();
    if is_json && has_report {
        settings.output.json(&report)?;
    }
    match result {
        // `NotEmpty` is the exit code 10. It reports a change, not a failure, so it has no message.
        Ok(()) if args.detailed_exitcode && report.changed => Err(CliError::Exit(Exit::NotEmpty, String::new())),
        // Other commands exit with 0 when their output is closed. Here, that would report that the change was made.
        Err(CliError::ClosedPipe) if !args.dry_run => Err(CliError::Exit(Exit::Interrupted, String::new())),
        result => result,
    }
}

/// Connects to the controller group, or starts a local controller.
fn open_session(
    args: &ApplyArgs,
    request: &PlanRequest,
    settings: &Settings,
    start: StartLocal,
) -> Result<Session, CliError> {
    // `desired` is the file of `-f`, which describes the whole cluster. `listed` has the addresses in it.
    let listed = request.desired.iter().flat_map(DesiredState::listed).cloned().collect();
    let state = if args.dry_run { StateUse::Preview } else { StateUse::Write };
    let mut session = Session::open_with_pace(&args.servers, listed, state, args.pace(), settings, start)?;
    // Without a controller at the default endpoint, the user has most likely forgotten to name the cluster.
    if session.settings.connection_error.is_some() && settings.endpoint_source == EndpointSource::Default {
        return Err(CliError::invalid("name a node of the cluster with --seed, or a controller with --endpoint"));
    }
    // These fields guide a local controller when it reads the topology. It must keep the dead nodes that the plan is to
    // remove. For a repair, it also asks the servers of `--add`, to which the seed may not lead.
    if args.lost {
        session.lost = args.list_drained_addresses();
    }
    if args.repair {
        session.named.extend(request.add.iter().filter_map(|spec| spec.address.clone()));
    }
    // A repair also takes a primary without slots for the missing replica of a shard.
    session.infers_replicas = args.repair;
    Ok(session)
}

impl Apply<'_> {
    fn run(&self, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        self.open_console()?;
        let active_plan = api.call(api.cluster.show())?.active_plan;
        if args.abort || args.rollback {
            let Some(plan) = active_plan else {
                let message = format!("cluster {} has no unfinished rollout", self.settings.cluster);
                return Err(CliError::Exit(Exit::NotFound, message));
            };
            return self.end_unfinished(&plan);
        }

        let interrupted_plan = self.prepare_cluster(active_plan, request)?;
        self.set_local_policy()?;
        self.wait_for_reset_servers(request)?;
        self.wait_for_probes()?;

        let no_plan_reason = self.plan_and_run(request).inspect_err(|_| self.show_open_slots())?;
        let has_run_plan = !args.dry_run && no_plan_reason.is_none();
        if has_run_plan {
            self.finish_request()?;
        }
        self.summarize(no_plan_reason.as_deref())?;
        if let Some(plan) = interrupted_plan {
            self.offer_to_continue(&plan)?;
        }
        Ok(())
    }

    fn open_console(&self) -> Result<(), CliError> {
        let Some(port) = self.args.console else { return Ok(()) };
        let Some(local) = &self.session.local else {
            return Err(CliError::invalid(
                "--console needs --seed and no --endpoint or --cluster: a controller group has its own",
            ));
        };
        let (address, token_file) = local.open_console(port)?;
        let token_file = token_file.display();
        crate::term::output::warn_line(&format!(
            "Console: http://{address}/ui\nSign in with the token in {token_file}\n"
        ));
        Ok(())
    }

    /// Brings the controller into a state in which it can plan `request`. Returns the plan of a local rollout that is
    /// paused because the request is urgent and goes first.
    fn prepare_cluster(&self, active_plan: Option<PlanId>, request: &PlanRequest) -> Result<Option<PlanId>, CliError> {
        let Some(plan) = active_plan else {
            self.wait_for_atomic_migrations();
            self.wait_for_earlier_verdict()?;
            self.read_cluster(request)?;
            return Ok(None);
        };
        match self.choose_first_step(&plan, request)? {
            FirstStep::SendRequest => self.pause_local_rollout(plan),
            FirstStep::FinishRollout => self.finish_unfinished(&plan, request).map(|()| None),
        }
    }

    /// Copies the speed settings of this run into the policy of a local controller, because a plan cannot exceed the
    /// policy's limits. The policy of a group is left alone.
    fn set_local_policy(&self) -> Result<(), CliError> {
        let Self { api, args, session, .. } = *self;
        if !session.is_local() {
            return Ok(());
        }
        let cluster = api.call(api.cluster.show())?;
        if cluster.policy.limits.moves_per_target == args.moves_per_target()
            && cluster.policy.limits.pace == args.pace()
        {
            return Ok(());
        }
        let limits = Some(LimitsPatch {
            moves_per_target: Some(args.moves_per_target()),
            pace: Some(args.pace()),
            ..LimitsPatch::default()
        });
        let policy = Some(PolicyPatch { limits, ..PolicyPatch::default() });
        api.call(api.cluster.configure(cluster.revision, &ClusterPatch { policy, ..ClusterPatch::default() })).map(drop)
    }
}

/// The end of the command: the result, the problems that remain, and the exit code.
impl Apply<'_> {
    /// Prints what has changed and the problems that remain. Fails if the result is not what the user has asked for.
    fn summarize(&self, no_plan_reason: Option<&str>) -> Result<(), CliError> {
        let changed = self.report.borrow().changed;
        // The preview has printed the plan, and there is no result to describe.
        if changed && self.args.dry_run {
            return Ok(());
        }
        // A killed run can have left Redis settings changed that it had adjusted for its moves. The end of a rollout
        // restores them, but this run has had no rollout.
        if !changed
            && !self.args.dry_run
            && let Some(local) = &self.session.local
        {
            local.restore_settings();
        }
        let health = self.read_final_health(changed)?;
        // With these settings, messages show addresses instead of node IDs.
        let settings = &health.add_node_addresses(self.settings);
        let failure = describe_failures(&self.report.borrow().failures, settings);
        if !matches!(settings.output.format, OutputFormat::Json | OutputFormat::Jsonl) {
            let headline = self.choose_headline(no_plan_reason, failure.as_deref(), settings);
            let problems = health.format_problems(settings);
            settings.output.text(&format!("{headline} The cluster has {}.\n{problems}", health.size()))?;
            if let Some(rollout) = &self.report.borrow().rollout {
                settings.output.text(&describe_running_servers(rollout, settings))?;
            }
        }
        self.require_fulfilled(&health, failure)
    }

    /// Reads the problems that the cluster has at the end of the command.
    fn read_final_health(&self, changed: bool) -> Result<HealthSummary, CliError> {
        let health = HealthSummary::read(self.api)?;
        let Some(local) = &self.session.local else { return Ok(health) };
        // The next run begins by reading the topology from the servers, and may then see the problems differently. Do
        // the same now, so that the printed hints work in that run.
        if changed && !health.is_ok() && self.read_cluster_again(&local.seed().address).is_ok() {
            return HealthSummary::read(self.api);
        }
        Ok(health)
    }

    fn choose_headline(&self, no_plan_reason: Option<&str>, failure: Option<&str>, settings: &Settings) -> String {
        let report = self.report.borrow();
        let is_full_success = failure.is_none() && report.earlier_data_loss.is_empty();
        match no_plan_reason {
            Some(reason) if !report.changed => format!("No changes: {}.", settings.describe(reason)),
            _ if is_full_success => "Done.".to_owned(),
            _ => "The plan has run.".to_owned(),
        }
    }

    /// Fails unless the cluster is as the user has asked. `failure` is the controller's reason why it is not.
    fn require_fulfilled(&self, health: &HealthSummary, failure: Option<String>) -> Result<(), CliError> {
        let report = self.report.borrow();
        if self.args.repair && !health.is_ok() {
            return Err(CliError::conflict("problems remain that a repair cannot fix"));
        }
        if !report.earlier_data_loss.is_empty() {
            let message = "the cluster is repaired, but the aborted rollout may have lost keys, as reported above";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        // A file describes the whole cluster, so any fault counts, unless it passes by itself.
        let is_lasting = |item: &FindingView| {
            item.remedy.as_ref().is_none_or(|remedy| !matches!(remedy.data, Some(Remedy::Wait(_))))
        };
        let has_fault = health.drift_items().iter().any(is_lasting) || health.has_forgotten_replica;
        let failure = failure.or_else(|| {
            let is_unhealthy = self.args.file.is_some() && has_fault;
            is_unhealthy.then(|| "the cluster has the problems that are shown above".to_owned())
        });
        match failure {
            None => Ok(()),
            Some(reason) if report.changed => Err(CliError::Exit(Exit::RolloutStopped, reason)),
            Some(reason) => Err(CliError::Exit(Exit::Conflict, reason)),
        }
    }
}

/// The import of the topology into a local controller.
impl Apply<'_> {
    /// Makes a local controller read the topology from the servers. Does nothing for a group.
    ///
    /// If the seed knows no node with slots, there is no cluster to read. That is an error, unless the file of `-f`
    /// lists the seed. The command then creates a new cluster from that file.
    fn read_cluster(&self, request: &PlanRequest) -> Result<(), CliError> {
        let seed = match &self.session.local {
            Some(local) if !local.seed().has_slots => local.seed(),
            _ => return self.session.read_cluster(),
        };
        let listed: Vec<&Address> = request.desired.iter().flat_map(DesiredState::listed).collect();
        if self.args.file.is_some() && listed.contains(&&seed.address) {
            // Clear the controller's records, so that the servers take their roles from the file alone.
            return self.session.forget_cluster();
        }
        if request.drains() {
            return Err(CliError::conflict(format!(
                "{} belongs to no cluster that has slots. If an earlier run has removed it, run the same command with \
                 a remaining node as --seed",
                seed.address
            )));
        }
        // `--add` never creates a cluster: a seed name that resolves to all servers can lead to the new, empty one.
        Err(CliError::conflict(format!(
            "{} belongs to no cluster that has slots: use a node of the cluster as the seed, or create a cluster with \
             -f and a file that lists this server",
            seed.address
        )))
    }

    /// Replaces a local controller's topology with that of the servers, after a rollout that may have removed `seed`.
    fn read_cluster_again(&self, seed: &Address) -> Result<(), CliError> {
        self.session.import(&self.choose_seed(seed)?)
    }

    /// Returns `seed` if it is still a node, and otherwise a primary.
    fn choose_seed(&self, seed: &Address) -> Result<Address, CliError> {
        let nodes = self.api.call(self.api.cluster.nodes())?;
        let topology = self.api.call(self.api.cluster.topology_linearizable())?;
        if nodes.iter().any(|node| node.address == *seed) {
            return Ok(seed.clone());
        }
        let owner = topology.shards.iter().find(|shard| topology.table.count_of(&shard.id) > 0);
        Ok(owner.map_or_else(|| seed.clone(), |shard| Address::from(&shard.primary)))
    }
}
