//! `slotkeeper apply`: plans a change, shows it, asks for confirmation and runs it.
//!
//! It uses only the HTTP API, whether the controller is a group or runs in this process.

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
use slotkeeper_core::domain::{Address, FindingCode};
use slotkeeper_core::wire::{
    ClusterPatch, DataLossView, DesiredState, LimitsPatch, PlanRequest, PlanView, PolicyPatch, RolloutView,
    ShortfallView,
};

pub use self::args::ApplyArgs;
use self::interrupts::Interrupts;
use super::check::Health;
use super::rollout::{describe_running_servers, describe_shortfalls};
use crate::api::Api;
use crate::error::{CliError, Exit};
use crate::local::StartLocal;
use crate::settings::{EndpointSource, Settings};
use crate::shared::session::{Session, StateUse};
use crate::term::output::Format;

/// One run of the command.
struct Apply<'a> {
    args: &'a ApplyArgs,
    session: &'a Session,
    api: &'a Api,
    settings: &'a Settings,
    interrupts: Interrupts,
    outcome: RefCell<Outcome>,
}

/// What the command has done. This is its JSON output.
#[derive(Default, Serialize)]
struct Outcome {
    /// Whether the cluster has changed, or would without `--dry-run`.
    changed: bool,
    /// The last plan.
    plan: Option<PlanView>,
    /// The last rollout.
    rollout: Option<RolloutView>,
    /// The data loss reports of the rollout that a repair has aborted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    earlier_data_loss: Vec<DataLossView>,
    /// What a request without a plan has changed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    changes: Vec<String>,
    notes: Vec<String>,
    /// Why the request is not fulfilled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shortfalls: Vec<ShortfallView>,
    /// The servers that the last plan removes, so that the next one can add them in another place.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    rejoining: Vec<Address>,
    /// Whether the command has found servers that do not know each other, and introduces them.
    #[serde(skip)]
    has_connected_nodes: bool,
}

pub fn run(args: &ApplyArgs, settings: &Settings, start: StartLocal) -> Result<(), CliError> {
    let request = args.request()?;
    let is_json = matches!(settings.output.format, Format::Json | Format::Jsonl);
    if is_json && !args.dry_run && !settings.yes {
        return Err(CliError::invalid("JSON output needs --dry-run or --yes, because it shows no plan to confirm"));
    }
    let desired = request.desired.iter();
    let listed = desired.flat_map(DesiredState::listed).cloned().collect();
    let state = if args.dry_run { StateUse::Preview } else { StateUse::Write };
    let mut session = Session::open_with_pace(&args.servers, listed, state, args.pace(), settings, start)?;
    // Without a controller at the default endpoint, the user has most likely forgotten to name the cluster.
    if session.settings.connection_error.is_some() && settings.endpoint_source == EndpointSource::Default {
        return Err(CliError::invalid("name a node of the cluster with --seed, or a controller with --endpoint"));
    }
    session.lost = args.drain.iter().filter(|_| args.lost).cloned().collect();
    if args.repair {
        session.named.extend(request.add.iter().filter_map(|spec| spec.address.clone()));
    }
    session.infers_replicas = args.repair;
    let session = &session;
    session.require_no_holder()?;
    let interrupts = Interrupts::listen()?;
    let Session { api, settings, .. } = session;
    let apply = Apply { args, session, api, settings, interrupts, outcome: RefCell::default() };
    let result = apply.run(&request).map_err(|error| session.name_log(error));
    let outcome = apply.outcome.into_inner();
    if is_json && (result.is_ok() || outcome.plan.is_some() || outcome.rollout.is_some()) {
        settings.output.json(&outcome)?;
    }
    match result {
        Ok(()) if args.detailed_exitcode && outcome.changed => Err(CliError::Exit(Exit::NotEmpty, String::new())),
        // Exit code 0 would claim that the change was made.
        Err(CliError::ClosedPipe) if !args.dry_run => Err(CliError::Exit(Exit::Interrupted, String::new())),
        result => result,
    }
}

impl Apply<'_> {
    fn run(&self, request: &PlanRequest) -> Result<(), CliError> {
        let Self { api, args, .. } = *self;
        self.open_console()?;
        let cluster = api.call(api.cluster.show())?;
        let mut interrupted = None;
        match cluster.active_plan {
            Some(plan) if args.abort || args.rollback => return self.end_unfinished(&plan),
            Some(plan) if self.can_plan_beside(&plan, request)? => interrupted = self.hold_local_rollout(plan)?,
            Some(plan) => self.finish_unfinished(&plan, request)?,
            None if args.abort || args.rollback => {
                let message = format!("cluster {} has no unfinished rollout", self.settings.cluster);
                return Err(CliError::Exit(Exit::NotFound, message));
            }
            None => {
                self.wait_for_atomic_migrations();
                self.wait_for_earlier_verdict()?;
                self.read_cluster(request)?;
            }
        }
        self.set_local_policy()?;
        self.wait_for_reset_servers(request)?;
        self.wait_for_probes()?;
        let no_plan_reason = self.apply(request).inspect_err(|_| self.show_open_slots())?;
        if !args.dry_run && no_plan_reason.is_none() {
            self.finish_request()?;
        }
        self.summarize(no_plan_reason.as_deref())?;
        interrupted.map_or(Ok(()), |plan| self.offer_to_continue(&plan))
    }

    /// Gives a local controller the speed of this run, because a plan cannot exceed the cluster's policy.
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
        let has_own = || CliError::invalid("--console needs --seed and no --endpoint: a controller group has its own");
        let (address, token) = self.session.local.as_ref().ok_or_else(has_own)?.open_console(port)?;
        let token = token.expose_secret();
        crate::term::output::warn_line(&format!("Console: http://{address}/ui\nToken for this run: {token}\n"));
        Ok(())
    }

    fn read_cluster(&self, request: &PlanRequest) -> Result<(), CliError> {
        let Some(seed) = self.session.local.as_ref().map(|local| local.seed()).filter(|seed| !seed.has_slots) else {
            return self.session.read_cluster();
        };
        let listed: Vec<&Address> = request.desired.iter().flat_map(DesiredState::listed).collect();
        if self.args.file.is_some() && listed.contains(&&seed.address) {
            // The servers of a new cluster take their roles from the file.
            return self.session.forget_cluster();
        }
        if request.drains() {
            return Err(CliError::conflict(format!(
                "{} belongs to no cluster that has slots. If an earlier run has removed it, run the same command with \
                 a remaining node as --seed",
                seed.address
            )));
        }
        // A name that covers all servers can lead to a new one, so `--add` never creates a cluster.
        Err(CliError::conflict(format!(
            "{} belongs to no cluster that has slots: use a node of the cluster as the seed, or create a cluster with \
             -f and a file that lists this server",
            seed.address
        )))
    }

    /// Prints what has changed, and the problems that remain.
    fn summarize(&self, no_plan_reason: Option<&str>) -> Result<(), CliError> {
        let changed = self.outcome.borrow().changed;
        let output = self.settings.output;
        if changed && self.args.dry_run {
            return Ok(());
        }
        // A rollout would have done this.
        if let Some(local) = self.session.local.as_ref().filter(|_| !changed && !self.args.dry_run) {
            local.restore_settings();
        }
        let mut health = Health::read(self.api)?;
        // The hints must suit the next run, which reads the servers again.
        if let Some(local) = self.session.local.as_ref().filter(|_| changed && !health.is_ok())
            && self.read_cluster_again(&local.seed().address).is_ok()
        {
            health = Health::read(self.api)?;
        }
        let settings = &health.name_servers(self.settings);
        let has_earlier_loss = !self.outcome.borrow().earlier_data_loss.is_empty();
        let shortfall = describe_shortfalls(&self.outcome.borrow().shortfalls, settings);
        if !matches!(output.format, Format::Json | Format::Jsonl) {
            let verdict = match no_plan_reason.filter(|_| !changed) {
                Some(reason) => format!("No changes: {}.", settings.describe(reason)),
                None if shortfall.is_some() || has_earlier_loss => "The plan has run.".to_owned(),
                None => "Done.".to_owned(),
            };
            output.text(&format!("{verdict} The cluster has {}.\n{}", health.size(), health.problems(settings)))?;
            if let Some(rollout) = &self.outcome.borrow().rollout {
                output.text(&describe_running_servers(rollout, settings))?;
            }
        }
        if self.args.repair && !health.is_ok() {
            return Err(CliError::conflict("problems remain that a repair cannot fix"));
        }
        // A dead primary that has failed over belongs to no shard, so the plan has not removed it.
        let has_unknown_node = health.items().iter().any(|item| item.code == FindingCode::UnknownNode);
        if self.args.prune && self.args.lost && has_unknown_node {
            return Err(CliError::conflict(
                "the cluster still knows a node that the file does not list, as shown above",
            ));
        }
        if has_earlier_loss {
            let message = "the cluster is repaired, but the aborted rollout may have lost keys, as reported above";
            return Err(CliError::Exit(Exit::RolloutStopped, message.to_owned()));
        }
        let exit = if changed { Exit::RolloutStopped } else { Exit::Conflict };
        shortfall.map_or(Ok(()), |reason| Err(CliError::Exit(exit, reason)))
    }
}
