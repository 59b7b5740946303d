//! `slotkeeper apply`: plans a change, shows it, asks for confirmation and runs it.
//!
//! The command is a client of the controller's HTTP API. That controller is either a *group* of long-running processes
//! or, with `--seed`, a *local* controller that runs in this process and keeps its state in a directory.
//!
//! `Apply::run` lists the steps, and the submodules add them to `Apply` as methods:
//!
//! 1. If an earlier *rollout*, the execution of a plan, is unfinished, decide what goes first (`precedence`): that
//!    rollout (`unfinished`) or the new request (`urgent`).
//! 2. With a local controller, wait for what a killed run has left going on (`leftovers`), and read the topology from
//!    the servers (`import`).
//! 3. Send the request (`proposal`), show its plan (`review`) and get it approved (`approval`).
//! 4. Start the plan and follow its rollout (`execution`).
//! 5. Run further plans until the controller confirms that the cluster is as requested (`verification`).
//! 6. Print the problems that remain, and choose the exit code (`summary`).

mod approval;
mod args;
mod conflicting_drift;
mod execution;
mod import;
mod interrupts;
mod leftovers;
mod local_rollout;
mod obstacles;
mod precedence;
mod proposal;
mod review;
mod steering;
mod summary;
mod unfinished;
mod urgent;
mod verification;

use std::cell::RefCell;

use secrecy::ExposeSecret as _;
use serde::Serialize;
use slotkeeper_core::domain::{Address, PlanId};
use slotkeeper_core::wire::{
    ClusterPatch, DataLossView, DesiredState, FailureView, LimitsPatch, PlanRequest, PlanView, PolicyPatch, RolloutView,
};

pub use self::args::ApplyArgs;
use self::interrupts::Interrupts;
use self::precedence::FirstStep;
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::local::StartLocal;
use crate::settings::{EndpointSource, Settings};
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
        // Other commands exit with 0 when their output is closed. Here, that would claim that the change was made.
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
            return Err(CliError::invalid("--console needs --seed and no --endpoint: a controller group has its own"));
        };
        let (address, token) = local.open_console(port)?;
        let token = token.expose_secret();
        crate::term::output::warn_line(&format!("Console: http://{address}/ui\nToken for this run: {token}\n"));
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
    /// policy's limits. The *pace* is a preset of such limits. The policy of a group is left alone.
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
