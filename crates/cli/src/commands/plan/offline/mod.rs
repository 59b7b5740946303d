//! `slotkeeper plan create --offline`: shows what a change would do to a cluster, without a controller or any server.
//!
//! It reads the cluster from a file, applies the flags to that copy (`changes`), and computes a plan (`planning`).
//! Nothing stores or runs that plan.

mod changes;
mod planning;

use slotkeeper_core::domain::{DriverKind, Goal, Limits, Plan, SlotMove, SlotTable, Tolerance};

use self::changes::DesiredCluster;
use super::args::PlanCreateArgs;
use super::cluster_file::ClusterFile;
use super::statistics;
use crate::error::CliError;
use crate::shared::rebalance::Measure;
use crate::term::input;
use crate::term::output::Output;

/// A driver says who moves the data. A file does not say what kind of servers it describes, and the `manual` driver
/// assumes nothing about them.
const DRIVER: DriverKind = DriverKind::Manual;

/// A plan that exists only to be printed.
pub struct OfflinePlan {
    pub plan: Plan,
    /// The slot table before the plan.
    pub table: SlotTable,
}

/// Reads the cluster in `file`, applies the shard additions, drains and weight changes in `args`, and computes a plan
/// for the changed cluster.
pub fn create(file: &str, args: &PlanCreateArgs, output: Output) -> Result<OfflinePlan, CliError> {
    let changes = [&args.add, &args.drain, &args.drain_shard, &args.weight];
    let requested_move = args.moves.request()?;
    let has_changes = requested_move.is_some() || changes.iter().any(|values| !values.is_empty());
    let mut goal = goal(args)?;
    // As for a controller, a request without a change can only mean a rebalance.
    if goal.is_none() && !has_changes {
        goal = Some(Goal::EXACT_BALANCE);
    }
    let limits = limits(args)?;
    let files = [args.offline.as_ref(), args.stats.as_ref(), args.zones.zones.as_ref()];
    input::ensure_single_stdin("--offline, --stats and --zones", files)?;
    let source = ClusterFile::read(file, &args.zones)?;
    let statistics = args.stats.as_deref().map(statistics::read).transpose()?;
    let mut desired = DesiredCluster::new(source);
    // The shards are added first, because the other flags may name them.
    desired.add(&args.add)?;
    desired.drain(args)?;
    desired.reweight(&args.weight)?;
    // A plan without actions uses its reason as its title. Removing replicas needs no action here, so name them.
    let reason = args
        .reason
        .clone()
        .or_else(|| desired.describe_drained_replicas().map(|description| format!("drain {description}")))
        .unwrap_or_default();
    let table = desired.source.table.clone();
    let mut move_slots = None;
    if let Some(named) = requested_move {
        let to = desired.source.shard(&named.to.to_string()).map_err(|error| error.context("--to"))?;
        move_slots = Some(SlotMove { ranges: named.ranges, to });
    }
    let plan =
        output.while_waiting("planning", || desired.plan(goal, move_slots, statistics.as_ref(), &limits, reason))?;
    Ok(OfflinePlan { plan, table })
}

/// Returns the goal of the rebalance that the flags ask for, if any. `--tolerance` is how far a shard may stay from its
/// share, and `--max-moves` asks for the best balance that so many slot moves can reach.
pub fn goal(args: &PlanCreateArgs) -> Result<Option<Goal>, CliError> {
    let tolerance = args.tolerance.as_deref().map(Tolerance::from_percent).transpose()?;
    match (args.max_moves, args.rebalance) {
        (None, None) => Ok(tolerance.map(|tolerance| Goal::Balance { tolerance })),
        (None, Some(measure)) => Ok(Some(measure.goal(tolerance))),
        (Some(max_moves), None | Some(Measure::Slots)) => Ok(Some(Goal::Budget { max_moves })),
        (Some(_), Some(_)) => Err(CliError::invalid("--max-moves can only rebalance by slots")),
    }
}

/// Returns the limits on the speed of the moves, from which the planner estimates the duration.
fn limits(args: &PlanCreateArgs) -> Result<Limits, CliError> {
    let mut limits = DRIVER.default_limits();
    args.limits.apply(&mut limits);
    limits.validate()?;
    Ok(limits)
}
