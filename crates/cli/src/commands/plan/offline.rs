//! `slotkeeper plan create --offline`: shows what a change would do to a cluster, without a controller or any server.
//!
//! It reads the cluster from a file, applies the flags to that copy, and computes a plan. Nothing stores or runs that
//! plan.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, Base, Check, DriverKind, FindingCode, Fingerprint, Goal, Intent, Limits, NodeId, NodeState,
    Plan, PlanBody, PlanId, PlanNode, Principal, ProbeKind, SLOT_COUNT, Shard, ShardId, ShardState, SlotMove,
    SlotTable, Statistics, Tolerance, Weight,
};
use slotkeeper_planner as planner;
use slotkeeper_planner::{AssemblyError, AssemblyInput, Input, OwnerHistory, ReviewInput};

use super::args::PlanCreateArgs;
use super::cluster_file::ClusterFile;
use super::statistics;
use crate::commands::plan::now;
use crate::error::CliError;
use crate::shared::rebalance::Measure;
use crate::term::input;
use crate::term::output::Output;

/// A driver says who moves the data. A file does not say what kind of servers it describes, and the `manual` driver
/// assumes nothing about them.
const DRIVER: DriverKind = DriverKind::Manual;

/// Maximum shard count for one `--add`.
const ADD_MAX: u32 = 4096;

/// The length of a Redis node ID, and of its abbreviation in the output.
const REDIS_ID_LEN: usize = 40;

const SHORT_ID_LEN: usize = 8;

const TTL_MS: u64 = 24 * 3600 * 1000;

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

/// The cluster with the requested changes applied, and a record of those changes.
///
/// The flags add shards, mark nodes and shards as draining, and change weights. Draining a shard moves its slots away.
/// Draining only its primary promotes a replica instead, and moves no slot.
struct DesiredCluster {
    /// The cluster from the file, which the methods below change in place. The owners of the slots stay as they are.
    pub source: ClusterFile,
    /// The new shards.
    pub add: Vec<(ShardId, Weight)>,
    /// The existing shards whose weight has changed, with the new weight.
    pub reweight: Vec<(ShardId, Weight)>,
    /// The shards before the changes.
    pub former: Vec<Shard>,
    /// One promotion for each drained primary whose shard keeps its slots.
    pub promotions: Vec<ActionKind>,
    /// Drained replicas, which require no slot moves.
    pub replicas: Vec<NodeId>,
}

impl DesiredCluster {
    fn new(source: ClusterFile) -> Self {
        Self {
            former: source.shards.clone(),
            source,
            add: Vec::new(),
            reweight: Vec::new(),
            promotions: Vec::new(),
            replicas: Vec::new(),
        }
    }

    /// Applies the `--add` values. A number `N` adds `N` shards of weight 1, and `NAME=WEIGHT` adds one named shard.
    fn add(&mut self, values: &[String]) -> Result<(), CliError> {
        for value in values {
            if let Some((name, weight)) = value.split_once('=') {
                let name = ShardId::new(name).map_err(|error| CliError::invalid(format!("--add {value}: {error}")))?;
                self.add_shard(name, parse_weight("--add", value, weight)?)?;
                continue;
            }
            let count = value.parse::<u32>().ok().filter(|count| (1..=ADD_MAX).contains(count)).ok_or_else(|| {
                CliError::invalid(format!("--add {value:?}: expected a count in 1..={ADD_MAX} or NAME=WEIGHT"))
            })?;
            self.add_numbered_shards(count)?;
        }
        Ok(())
    }

    /// Adds `count` shards named `new-1`, `new-2` and so on, skipping the names that are taken.
    fn add_numbered_shards(&mut self, count: u32) -> Result<(), CliError> {
        let mut number = 0;
        for _ in 0..count {
            let free = loop {
                number += 1;
                let name = ShardId::new(&format!("new-{number}"))?;
                if self.source.shards.iter().all(|shard| shard.id != name) {
                    break name;
                }
            };
            self.add_shard(free, Weight::ONE)?;
        }
        Ok(())
    }

    /// Adds an empty shard, and keeps the shards sorted by ID.
    fn add_shard(&mut self, id: ShardId, weight: Weight) -> Result<(), CliError> {
        let shards = &mut self.source.shards;
        let Err(position) = shards.binary_search_by(|shard| shard.id.cmp(&id)) else {
            return Err(CliError::invalid(format!("--add: shard {id} already exists")));
        };
        // Redis ids are displayed as 8-character prefixes. Reject a name that equals such a prefix, because the two
        // shards would look the same in the output.
        let is_short_for = |shard: &&Shard| {
            id.as_str().len() == SHORT_ID_LEN
                && shard.id.as_str().len() == REDIS_ID_LEN
                && shard.id.as_str().starts_with(id.as_str())
        };
        if let Some(existing) = shards.iter().find(is_short_for) {
            return Err(CliError::invalid(format!(
                "--add: {id} is the abbreviated id of existing shard {}",
                existing.id
            )));
        }
        if shards.len() == SLOT_COUNT {
            return Err(CliError::invalid(format!("--add {id}: too many shards (limit {SLOT_COUNT})")));
        }
        shards.insert(position, new_shard(&id, weight));
        self.source.table.insert_shard(id.clone());
        self.add.push((id, weight));
        Ok(())
    }

    /// Applies `--drain` and `--drain-shard`. Draining all active nodes of a shard drains the shard. If the primary is
    /// drained but an active replica remains, the shard keeps its slots and that replica is promoted.
    fn drain(&mut self, args: &PlanCreateArgs) -> Result<(), CliError> {
        let mut nodes: BTreeSet<NodeId> = BTreeSet::new();
        for text in &args.drain {
            nodes.insert(self.source.node(text).map_err(|error| error.context("--drain"))?);
        }
        let mut shards: BTreeSet<ShardId> = BTreeSet::new();
        for text in &args.drain_shard {
            shards.insert(self.source.shard(text).map_err(|error| error.context("--drain-shard"))?);
        }
        for i in 0..self.source.shards.len() {
            let shard = &self.source.shards[i];
            // The first node that stays and is active (`serves`). If the primary is drained, this is a replica.
            let successor = shard.nodes().find(|node| !nodes.contains(*node) && self.source.serves(node));
            let loses_nodes = shard.nodes().any(|node| nodes.contains(node));
            if shards.contains(&shard.id) || (loses_nodes && successor.is_none()) {
                self.source.shards[i].state = ShardState::Draining;
                continue;
            }
            self.replicas.extend(shard.replicas.iter().filter(|node| nodes.contains(*node)).cloned());
            if nodes.contains(&shard.primary)
                && let Some(successor) = successor
            {
                let from = shard.primary.clone();
                let to = successor.clone();
                self.promotions.push(ActionKind::Promote { shard: shard.id.clone(), from, to });
            }
        }
        for node in self.source.nodes.iter_mut().filter(|node| nodes.contains(&node.id)) {
            node.state = NodeState::Draining;
        }
        Ok(())
    }

    /// Describes the drained replicas: `replica r-1` or `3 replicas`.
    fn describe_drained_replicas(&self) -> Option<String> {
        match self.replicas.as_slice() {
            [] => None,
            [one] => Some(format!("replica {one}")),
            several => Some(format!("{} replicas", several.len())),
        }
    }

    /// Applies the `--weight SHARD=W` values. If a shard is named twice, the last value counts.
    fn reweight(&mut self, values: &[String]) -> Result<(), CliError> {
        for value in values {
            let (index, weight) = self.shard_and_value("--weight", value)?;
            let weight = parse_weight("--weight", value, weight)?;
            let shard = &mut self.source.shards[index];
            // A new shard is simply added with this weight. Only an existing shard counts as reweighted.
            if let Some((_, added_weight)) = self.add.iter_mut().find(|(id, _)| *id == shard.id) {
                *added_weight = weight;
            } else if shard.weight != weight {
                self.reweight.retain(|(id, _)| *id != shard.id);
                self.reweight.push((shard.id.clone(), weight));
            }
            shard.weight = weight;
        }
        Ok(())
    }

    /// Parses `SHARD=VALUE` into the shard's index and the value.
    fn shard_and_value<'a>(&self, flag: &str, text: &'a str) -> Result<(usize, &'a str), CliError> {
        let (shard, value) = text
            .rsplit_once('=')
            .ok_or_else(|| CliError::invalid(format!("{flag} {text:?}: expected SHARD=NUMBER")))?;
        let id = self.source.shard(shard).map_err(|error| error.context(flag))?;
        let index = self.source.shards.iter().position(|shard| shard.id == id).expect("the resolved shard exists");
        Ok((index, value))
    }
}

/// Creates a shard for offline planning, with a placeholder primary named after it.
fn new_shard(id: &ShardId, weight: Weight) -> Shard {
    let node = NodeId::new(id.as_str()).expect("shard ids and node ids have the same syntax");
    Shard::new(id.clone(), node, weight)
}

/// Parses `weight`, which is a part of the `value` of `flag`. The other two arguments are for the error message.
fn parse_weight(flag: &str, value: &str, weight: &str) -> Result<Weight, CliError> {
    // `parse` alone would also accept a leading `+`.
    let number = weight.bytes().all(|b| b.is_ascii_digit()).then(|| weight.parse().ok()).flatten();
    number
        .and_then(|number| Weight::new(number).ok())
        .ok_or_else(|| CliError::invalid(format!("{flag} {value}: weight must be an integer in 0..=10000")))
}

/// Runs the same planner and review checks as a controller. The result is wrapped in a [`Plan`], so that it can be
/// printed like any other.
impl DesiredCluster {
    /// Plans the changes. The plan moves the slots in `move_slots` if there are any, or else rebalances all shards to
    /// reach `goal`. With neither, it moves only the slots that the changes need.
    fn plan(
        mut self,
        goal: Option<Goal>,
        move_slots: Option<SlotMove>,
        statistics: Option<&Statistics>,
        limits: &Limits,
        reason: String,
    ) -> Result<Plan, CliError> {
        self.add.sort();
        self.reweight.sort();
        let ClusterFile { shards, table, .. } = &self.source;
        // Offline, no shard is declared lost, and nothing is known about the earlier owners of the slots.
        let lost = BTreeSet::new();
        let history = OwnerHistory::default();
        let input =
            Input { table, shards, lost: &lost, statistics, assigns_at_once: !DRIVER.capabilities().external_movers };
        let resized_shards =
            if move_slots.is_some() { BTreeMap::new() } else { planner::find_resizes(&input, &self.former) };
        let request = AssemblyInput {
            input,
            goal,
            scope: &resized_shards,
            move_slots: move_slots.as_ref(),
            limits,
            history: &history,
            promotions: &self.promotions,
        };

        let body = self.plan_actions(&request)?;
        let checks = self.run_checks(&request, &body);
        let intent = Intent {
            goal: recorded_goal(&request),
            // A recorded scope says that the planner has followed it instead of the goal.
            scope: goal.is_none().then_some(resized_shards),
            move_slots,
            add: self.add.clone(),
            drain: list_draining_shards(&self.source),
            remove: Vec::new(),
            reweight: self.reweight.clone(),
            reason,
            switchover: false,
            shutdown: false,
            roll: None,
        };
        self.wrap_for_printing(intent, body, checks, limits)
    }

    /// Computes the actions, and estimates their duration.
    fn plan_actions(&self, request: &AssemblyInput<'_>) -> Result<PlanBody, CliError> {
        let mut body = planner::assemble(request).map_err(|error| assembly_error(&error))?;
        if let (Some(replicas), Some(reason)) = (self.describe_drained_replicas(), &mut body.no_plan_reason) {
            *reason = format!("{replicas} can be removed without moving slots; {reason}");
        }
        let shards = request.input.shards;
        let eta = planner::EtaInput { body: &body, limits: request.limits, driver: DRIVER, shards, facts: None };
        body.summary.eta_seconds = planner::eta_seconds(&eta);
        Ok(body)
    }

    /// Runs the review checks, except those that need facts from live servers.
    fn run_checks(&self, request: &AssemblyInput<'_>, body: &PlanBody) -> Vec<Check> {
        let nodes: BTreeMap<_, _> = self.source.nodes.iter().map(|node| (&node.id, node)).collect();
        let mut checks = planner::checks(&ReviewInput {
            input: request.input,
            goal: recorded_goal(request),
            limits: request.limits,
            body,
            nodes: &nodes,
            notes: &self.source.notes,
            driver: DRIVER,
            facts: None,
            // `ClusterFile::read` rejects files with migrating or importing slots.
            moving: 0,
            // The rest describes reverts and cache clusters, which do not occur offline.
            reverts: false,
            plain_keys: false,
            probe: ProbeKind::Off,
            returning: &[],
        });
        // A user who names the slots to move has not asked for balance.
        if request.move_slots.is_some() {
            checks.retain(|check| check.name != FindingCode::OffBalance);
        }
        checks
    }

    /// Builds the `Plan`. Nobody stores or approves it, so its ID, review rules and expiry time are placeholders.
    fn wrap_for_printing(
        &self,
        intent: Intent,
        body: PlanBody,
        checks: Vec<Check>,
        limits: &Limits,
    ) -> Result<Plan, CliError> {
        let fingerprint = Fingerprint::of(&self.source.table, &self.source.shards, &body.moved_slots());
        let now = now();
        Ok(Plan {
            id: PlanId::new("p-offline")?,
            supersedes: None,
            reverts: None,
            intent,
            base: Base { cluster_id: self.source.cluster_id.clone(), version: self.source.version, fingerprint },
            driver: DRIVER,
            nodes: list_plan_nodes(&self.source),
            body,
            checks,
            limits: limits.clone(),
            approvals_required: 1,
            author_may_approve: false,
            tokens_may_approve: true,
            // The renderer recognizes an offline plan by this author, and then suggests no next command.
            author: Principal::system("offline"),
            created_at: now,
            expires_at: now.plus_ms(TTL_MS),
        })
    }
}

/// A plan always records a goal, even if the user has given none.
fn recorded_goal(request: &AssemblyInput<'_>) -> Goal {
    request.goal.unwrap_or(Goal::EXACT_BALANCE)
}

fn list_draining_shards(source: &ClusterFile) -> Vec<ShardId> {
    let draining = source.shards.iter().filter(|shard| shard.state == ShardState::Draining);
    draining.map(|shard| shard.id.clone()).collect()
}

/// Returns the nodes of each shard with their addresses, for display.
fn list_plan_nodes(source: &ClusterFile) -> BTreeMap<ShardId, Vec<PlanNode>> {
    let addresses: BTreeMap<_, _> = source.nodes.iter().map(|node| (&node.id, Address::from(node))).collect();
    let node = |id: &NodeId| Some(PlanNode { id: id.clone(), address: addresses.get(id)?.clone() });
    // A new shard is left out, because its primary is only a placeholder without an address.
    let members = |shard: &Shard| Some((shard.id.clone(), shard.nodes().map(node).collect::<Option<_>>()?));
    source.shards.iter().filter_map(members).collect()
}

/// Chooses the exit code: a request that cannot be met is invalid input, and a defective plan is a bug in the planner.
fn assembly_error(error: &AssemblyError) -> CliError {
    match error {
        AssemblyError::Planning(_) => CliError::invalid(error.to_string()),
        AssemblyError::Defect(_) => CliError::error(error.to_string()),
    }
}
