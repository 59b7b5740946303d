//! `slotkeeper apply`: plans a change, shows it, asks for confirmation and runs it.
//!
//! The command is a client of the controller's HTTP API. That controller is either a *group* of long-running processes
//! or, with `--seed`, a *local* controller that runs in this process and keeps its state in a directory.
//!
//! One run has these steps:
//!
//! 1. If an earlier *rollout*, the execution of a plan, is unfinished, end it or plan beside it (`unfinished`).
//! 2. With a local controller, wait for what a killed run has left going on, such as an atomic slot migration
//!    (`leftovers`). Then read the topology from the servers.
//! 3. Send the request, show its plan and get it approved (`review`).
//! 4. Start the plan and follow its rollout (`execution`).
//! 5. Wait for the controller's *verdict* on whether the cluster is now as requested. If the controller proposes a
//!    further plan to get there, run that too (`verification`).
//! 6. Print a summary with the problems that remain, and choose the exit code.
//!
//! The *seed* is the Redis server that the user has named. A request is *urgent* if it restores service or redundancy,
//! such as the replacement of a dead node. Its plan then goes before an unfinished rollout. A *shortfall* is the
//! controller's reason why the request is not fulfilled. The modules above add their methods to `Apply`.

mod args;
mod execution;
mod interrupts;
mod leftovers;
mod review;
mod unfinished;
mod verification;

use std::cell::RefCell;

use secrecy::ExposeSecret as _;
use serde::Serialize;
use slotkeeper_core::domain::{Address, FindingCode, PlanId};
use slotkeeper_core::wire::{
    ClusterPatch, DataLossView, DesiredState, LimitsPatch, PlanRequest, PlanView, PolicyPatch, RolloutView,
    ShortfallView,
};

pub use self::args::ApplyArgs;
use self::interrupts::Interrupts;
use super::check::HealthSummary;
use super::rollout::{describe_running_servers, describe_shortfalls};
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
    outcome: RefCell<ApplyReport>,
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
    shortfalls: Vec<ShortfallView>,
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
    let apply = Apply { args, session, api, settings, interrupts, outcome: RefCell::default() };
    let result = apply.run(&request).map_err(|error| session.name_log(error));

    let outcome = apply.outcome.into_inner();
    let has_report = result.is_ok() || outcome.plan.is_some() || outcome.rollout.is_some();
    if is_json && has_report {
        settings.output.json(&outcome)?;
    }
    match result {
        // `NotEmpty` is the exit code 10. It reports a change, not a failure, so it has no message.
        Ok(()) if args.detailed_exitcode && outcome.changed => Err(CliError::Exit(Exit::NotEmpty, String::new())),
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
        session.lost.clone_from(&args.drain);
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
        // If a killed run has reset a server in order to remove it, its peers must notice that before the removal is
        // planned again.
        self.wait_for_reset_servers(request)?;
        // If the cluster has health checks, the controller can give no verdict until each node has had its first.
        self.wait_for_probes()?;

        // `no_plan_reason` is `Some` if the request has needed no plan, so that there is no verdict to wait for. If
        // planning fails and slots are left `MIGRATING` or `IMPORTING`, `show_open_slots` tells the user how to repair
        // them.
        let no_plan_reason = self.plan_and_run(request).inspect_err(|_| self.show_open_slots())?;
        if !args.dry_run && no_plan_reason.is_none() {
            self.finish_request()?;
        }
        self.summarize(no_plan_reason.as_deref())?;
        if let Some(plan) = interrupted_plan {
            self.offer_to_continue(&plan)?;
        }
        Ok(())
    }

    /// Brings the controller into a state in which it can plan `request`. Returns the plan of a local rollout that is
    /// paused because the request is urgent and goes first.
    fn prepare_cluster(&self, active_plan: Option<PlanId>, request: &PlanRequest) -> Result<Option<PlanId>, CliError> {
        match active_plan {
            // A group queues the new plan behind the unfinished rollout, and a local controller lets an urgent plan go
            // first. In all other cases, that rollout must end before the request is planned.
            Some(plan) if self.can_plan_beside(&plan, request)? => return self.pause_local_rollout(plan),
            Some(plan) => self.finish_unfinished(&plan, request)?,
            None => {
                self.wait_for_atomic_migrations();
                // The controller could otherwise propose a further plan for the previous request during the read.
                self.wait_for_earlier_verdict()?;
                self.read_cluster(request)?;
            }
        }
        Ok(None)
    }

    /// Copies the speed settings of this run into the policy of a local controller, because a plan cannot exceed the
    /// policy's limits. The *pace* is a preset of such limits. The policy of a group is left alone.
    fn set_local_policy(&self) -> Result<(), CliError> {
        let Self { api, args, session, .. } = *self;
        if session.local.is_none() {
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

    /// Prints what has changed and the problems that remain. Fails if the result is not what the user has asked for.
    fn summarize(&self, no_plan_reason: Option<&str>) -> Result<(), CliError> {
        let changed = self.outcome.borrow().changed;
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
        let settings = &health.name_servers(self.settings);
        let shortfall = describe_shortfalls(&self.outcome.borrow().shortfalls, settings);
        if !matches!(settings.output.format, OutputFormat::Json | OutputFormat::Jsonl) {
            let outcome = self.outcome.borrow();
            let headline = match no_plan_reason {
                Some(reason) if !changed => format!("No changes: {}.", settings.describe(reason)),
                _ if shortfall.is_some() || !outcome.earlier_data_loss.is_empty() => "The plan has run.".to_owned(),
                _ => "Done.".to_owned(),
            };
            let problems = health.problems(settings);
            settings.output.text(&format!("{headline} The cluster has {}.\n{problems}", health.size()))?;
            if let Some(rollout) = &outcome.rollout {
                settings.output.text(&describe_running_servers(rollout, settings))?;
            }
        }
        self.require_fulfilled(&health, shortfall)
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

    /// Fails unless the cluster is as the user has asked. `shortfall` is the controller's reason why it is not.
    fn require_fulfilled(&self, health: &HealthSummary, shortfall: Option<String>) -> Result<(), CliError> {
        let outcome = self.outcome.borrow();
        if self.args.repair && !health.is_ok() {
            return Err(CliError::conflict("problems remain that a repair cannot fix"));
        }
        // `--prune --lost` asks to remove every node that the file does not list, even a dead one. A dead primary that
        // has failed over belongs to no shard, so the plan has not removed it.
        let has_unknown_node = health.items().iter().any(|item| item.code == FindingCode::UnknownNode);
        if self.args.prune && self.args.lost && has_unknown_node {
            return Err(CliError::conflict(
                "the cluster still knows a node that the file does not list, as shown above",
            ));
        }
        if !outcome.earlier_data_loss.is_empty() {
            let message = "the cluster is repaired, but the aborted rollout may have lost keys, as reported above";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        match shortfall {
            None => Ok(()),
            Some(reason) if outcome.changed => Err(CliError::Exit(Exit::RolloutStopped, reason)),
            Some(reason) => Err(CliError::Exit(Exit::Conflict, reason)),
        }
    }
}
