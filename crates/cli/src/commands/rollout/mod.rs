//! `slotkeeper rollout`: shows rollouts, and steers them with a pause, a resumption, an abort or a rollback.

mod display;
mod releases;
mod show;
mod steer;
pub(super) mod watch;

use clap::{Args, Subcommand};
use slotkeeper_client::{PlanHandle, Steer};
use slotkeeper_core::domain::{Ack, PlanId, PlanState};
use slotkeeper_core::wire::{SteerRequest, ThrottleRequest};
use slotkeeper_render::addresses::Addresses;

pub use self::releases::wait_for_releases;
use self::show::{Detail, print_response, print_rollout};
pub use self::show::{describe_running_servers, render_status, status_line};
pub use self::watch::{
    RETRY_TIMEOUT, describe_failures, describe_obstacle, follow, is_transient, stopped_watching, wait_for_start,
    wait_for_verdict, wait_in_queue, watch,
};
use crate::api::{Api, select_cluster};
use crate::error::{CliError, Exit};
use crate::settings::Settings;
use crate::shared::args::{Bound, ReasonArgs, number_or_none};
use crate::shared::prompt::require_interactive;

#[derive(Subcommand, Clone, Debug)]
pub enum RolloutCommand {
    /// Show a rollout's progress and failed actions
    Show(RolloutShowArgs),
    /// Watch a rollout until it ends or is blocked
    Watch(RolloutArgs),
    /// Pause a rollout; only the open slots still move
    Pause(PauseArgs),
    /// Resume a rollout and retry failed actions
    Resume(SteerArgs),
    /// Stop a rollout after its open slots; moved slots are not returned
    Abort(SteerArgs),
    /// Stop a rollout and return moved slots to their sources
    Rollback(SteerArgs),
    /// Lower the rate limit, or restore the approved one
    Throttle(ThrottleArgs),
}

#[derive(Args, Clone, Debug)]
pub struct RolloutArgs {
    /// Plan id [default: the active or else the last rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
}

#[derive(Args, Clone, Debug)]
pub struct RolloutShowArgs {
    /// Plan id [default: the active or else the last rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// List every action
    #[arg(long)]
    pub full: bool,
}

#[derive(Args, Clone, Debug)]
pub struct SteerArgs {
    /// Plan id [default: the active rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// Acknowledge a risk by its name, such as stale-cache or lost-node:ID
    #[arg(long, value_name = "NAME")]
    pub ack: Vec<Ack>,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

#[derive(Args, Clone, Debug)]
pub struct PauseArgs {
    #[command(flatten)]
    pub one: SteerArgs,
    /// Pause the rollouts of all clusters
    #[arg(long, conflicts_with = "plan")]
    pub all: bool,
}

#[derive(Args, Clone, Debug)]
pub struct ThrottleArgs {
    /// Plan id [default: the active rollout]
    #[arg(value_name = "PLAN")]
    pub plan: Option<PlanId>,
    /// New rate limit, at most the approved one; none restores the approved limit
    #[arg(long, value_name = "N|none", value_parser = number_or_none)]
    pub slots_per_second: Bound,
    #[command(flatten)]
    pub reason: ReasonArgs,
}

impl SteerArgs {
    fn body(&self) -> Result<SteerRequest, CliError> {
        Ok(SteerRequest { acks: self.ack.clone(), reason: self.reason.text()? })
    }
}

pub fn run(command: RolloutCommand, settings: &Settings) -> Result<(), CliError> {
    // `pause --all` needs no cluster, and selecting one would fail if the group has several.
    let is_for_all = matches!(&command, RolloutCommand::Pause(args) if args.all);
    let settings = &if is_for_all { settings.clone() } else { select_cluster(settings)? };
    let api = Api::open(settings)?;
    match command {
        RolloutCommand::Show(args) => run_show(&api, args, settings),
        RolloutCommand::Watch(args) => run_watch(&api, args, settings),
        RolloutCommand::Pause(args) if args.all => steer::all(&api, &args.one.body()?, settings),
        RolloutCommand::Pause(args) => run_steer(&api, args.one, Steer::Pause, settings),
        RolloutCommand::Resume(args) => run_steer(&api, args, Steer::Resume, settings),
        RolloutCommand::Abort(args) => run_steer(&api, args, Steer::Abort, settings),
        RolloutCommand::Rollback(args) => run_steer(&api, args, Steer::RollBack, settings),
        RolloutCommand::Throttle(args) => run_throttle(&api, args, settings),
    }
}

fn run_show(api: &Api, args: RolloutShowArgs, settings: &Settings) -> Result<(), CliError> {
    let handle = find_latest_plan(api, args.plan)?;
    let detail = if args.full { Detail::Full } else { Detail::Brief };
    let rollout = if args.full { api.call(handle.rollout_in_full())? } else { api.call(handle.rollout())? };
    // Only the plan has the addresses of the nodes that the rollout has removed.
    let needs_plan = args.full && settings.output.is_human_readable();
    let planned = if needs_plan { Addresses::of_plan(&api.call(handle.show())?) } else { Addresses::default() };
    print_rollout(&rollout, detail, &api.add_node_addresses(&settings.with_addresses(planned)))
}

fn run_watch(api: &Api, args: RolloutArgs, settings: &Settings) -> Result<(), CliError> {
    let mut handle = find_latest_plan(api, args.plan)?;
    let plan = api.call(handle.show())?;
    // The plan is approved and will start by itself, but other work goes first, so it has no rollout yet. The
    // controller can plan it again while it waits, so the plan that starts may have another ID.
    if plan.state == PlanState::Approved && plan.starts_on_approval {
        handle = wait_for_start(api, &handle, settings)?;
    }
    watch(api, &handle, settings)
}

fn run_steer(api: &Api, args: SteerArgs, verb: Steer, settings: &Settings) -> Result<(), CliError> {
    // Fail before any request if there is neither a terminal for the question nor `--yes`.
    if matches!(verb, Steer::Abort | Steer::RollBack) {
        require_interactive(settings)?;
    }
    let body = args.body()?;
    let handle = find_active_plan(api, args.plan)?;
    steer::confirm_and_send(api, &handle, verb, &body, settings)
}

fn run_throttle(api: &Api, args: ThrottleArgs, settings: &Settings) -> Result<(), CliError> {
    let reason = args.reason.text()?;
    let body = ThrottleRequest { slots_per_second: args.slots_per_second.0, reason };
    body.validate().map_err(|error| CliError::invalid(error.to_string()))?;
    let response = api.call(find_active_plan(api, args.plan)?.throttle(&body))?;
    print_response(&response, &api.add_node_addresses(settings))
}

/// Returns a handle to `plan`, or to the cluster's active plan.
fn find_active_plan(api: &Api, plan: Option<PlanId>) -> Result<PlanHandle, CliError> {
    if let Some(plan) = plan {
        return Ok(api.cluster.plan(&plan));
    }
    let cluster = api.call(api.cluster.show())?;
    cluster
        .active_plan
        .map(|plan| api.cluster.plan(&plan))
        .ok_or_else(|| CliError::Exit(Exit::NotFound, format!("no active rollout in cluster {}", cluster.name)))
}

/// Returns a handle to `plan`, or to the active plan, or else to the newest plan that has run. The
/// leader runs plans of its own at any time, so those of users come first.
fn find_latest_plan(api: &Api, plan: Option<PlanId>) -> Result<PlanHandle, CliError> {
    if let Some(plan) = plan {
        return Ok(api.cluster.plan(&plan));
    }
    if let Some(active) = api.call(api.cluster.show())?.active_plan {
        return Ok(api.cluster.plan(&active));
    }
    // The list has the newest plan first.
    let plans = api.call(api.cluster.plans())?;
    let started = plans.iter().filter(|plan| plan.started_at.is_some()).min_by_key(|plan| plan.author.is_system());
    let missing = || CliError::Exit(Exit::NotFound, format!("no rollout in cluster {}", api.cluster.name()));
    started.map(|plan| api.cluster.plan(&plan.id)).ok_or_else(missing)
}
