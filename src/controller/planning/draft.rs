//! Builds the complete plan for a task, with the results of its checks and what an approval covers, or explains why the
//! task needs no plan. [`draft`] performs no I/O and commits nothing.
//!
//! If the cluster that it gets has an unfinished rollout, the plan is urgent and interrupts that rollout. A plan that
//! waits is drafted for the cluster as the rollout will leave it.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Base, Check, Exposure, Finding, FindingCode, Goal, Instant, Intent, Invalid, Limits, NodeId, NodeState,
    Plan, PlanBody, PlanId, Preparation, Rejection, Shard, ShardBounds, ShardChange, ShardId, ShardState, Statistics,
    Weight,
};
use slotkeeper_planner as planner;
use slotkeeper_planner::{Facts, Input, ReviewInput, Roles};

use super::actions::plan_actions;
use super::estimates::add_estimates;
use super::inputs::{Observations, lost_shards};
use super::intent::describe_intent;
use super::roles::{order_removals, will_join};
use super::scope::find_scope;
use super::task::{Strategy, Task};
use crate::controller::planning::scope::MoveScope;
use crate::controller::redis::repair_actions;
use crate::controller::{Caller, Cluster, ControlError, ids};
use crate::state::Effects;

/// A plan's JSON may take this many bytes, plus [`PLAN_BYTES_PER_NODE`] for each node. This bounds the state's size.
const PLAN_BASE_BYTES: usize = 512 * 1024;

/// Extra plan size allowed per node. It fits the address, one shard's slot counts and several actions, with ids of
/// maximum length.
const PLAN_BYTES_PER_NODE: usize = 1536;

/// Extra plan size allowed per repaired slot, which needs an action of its own.
const PLAN_BYTES_PER_REPAIR: usize = 160;

const HOUR_MS: u64 = 3_600_000;

/// A plan, or the reason why none is needed.
#[derive(Default)]
pub struct Draft {
    pub plan: Option<Plan>,
    pub no_plan_reason: Option<String>,
    /// The plan of a task that needs no action, if its effects call for a review. For example, a new server gets no
    /// slot today, but a failover can give it some.
    pub plan_for_review: Option<Plan>,
}

/// Computes the plan for `task`, whose changes must already be applied to `cluster`. `observations` is `None` if the
/// servers were not queried.
pub fn draft(
    cluster: &Cluster,
    task: &Task,
    caller: &Caller,
    now: Instant,
    random: &dyn Fn() -> ids::Bits,
    observations: Option<&Observations>,
) -> Result<Draft, ControlError> {
    let limits = task.limits.clone().unwrap_or_else(|| cluster.policy.limits.clone());
    limits.validate().map_err(|invalid| Rejection::invalid("limits", &invalid))?;
    let support = limits.check_support(cluster.driver);
    support.map_err(|invalid| Rejection::invalid(&format!("limits.{}", invalid.what), &invalid.reason))?;
    let statistics = task.statistics.as_deref();
    check_statistics_age(statistics, now)?;
    let lost = lost_shards(cluster);
    let mut shards = list_shards(cluster, &task.strategy, &lost);
    cap_failing_shards(cluster, &mut shards, &task.difference.failing);
    let assigns_at_once = !cluster.driver.capabilities().external_movers;
    let input = Input { table: &cluster.table, shards: &shards, lost: &lost, statistics, assigns_at_once };
    let facts = observations.map(|observations| &observations.facts);
    let scope = find_scope(cluster, &input, task)?;

    let mut body = plan_actions(cluster, input, task, &scope, &limits, observations)?;
    let remove = list_removals_without_action(cluster, task, &body)?;
    // A server is stopped by the action that removes it, so without such an action the option has no effect.
    let shutdown = task.difference.node_actions.shutdown && body.removed_nodes().next().is_some();
    let mut no_plan_reason = None;
    if body.actions.is_empty() && !task.needs_plan {
        no_plan_reason = Some(describe_no_plan(cluster, &task.strategy, &body, &scope, facts));
        let changes_nothing = task.difference.changes.is_empty() && remove.is_empty();
        if changes_nothing || cluster.policy.approvals == 0 {
            return Ok(Draft { no_plan_reason, ..Draft::default() });
        }
    }
    if let Some(conflict) = cluster.find_maintenance_conflict(&body) {
        return Err(Rejection::conflict_until(
            format!("{conflict}: end the maintenance first"),
            Preparation::EndMaintenance,
        )
        .into());
    }

    add_estimates(&mut body, cluster, &shards, &limits, facts);
    let checks = run_checks(cluster, input, task, &scope, &body, &limits, facts);
    check_named_rates(cluster, task, &body, &checks)?;
    restore_bounds(cluster, &mut body);

    // A plan that continues a request keeps the author of that request, whoever has asked for the new plan.
    let author = match cluster.find_predecessor(task.previous.as_ref()) {
        Some(predecessor) => predecessor.plan.author.clone(),
        None => caller.actor.principal.clone(),
    };
    let mut plan = Plan {
        id: new_plan_id(cluster, random),
        supersedes: task.superseded().cloned(),
        reverts: task.strategy.reverted_plan().cloned(),
        intent: Intent { remove, shutdown, ..describe_intent(cluster, task, scope, &body) },
        base: describe_base(cluster, &body),
        driver: cluster.driver,
        nodes: cluster.plan_nodes(),
        body,
        checks,
        limits,
        approvals_required: 0,
        author_may_approve: cluster.policy.author_may_approve,
        tokens_may_approve: cluster.policy.tokens_may_approve,
        author,
        created_at: now,
        expires_at: now.plus_ms(cluster.policy.ttl_ms),
    };
    let edits = cluster.list_edits();
    let abandoned = cluster.list_abandoned_replicas(&plan);
    warn_of_last_replicas(cluster, &abandoned, &mut plan.checks);
    let effects = Effects::new(&plan, &edits, &abandoned);
    if no_plan_reason.is_some() && effects.is_trivial() {
        return Ok(Draft { no_plan_reason, ..Draft::default() });
    }
    if !task.difference.is_approved_in_advance || !effects.risks.is_empty() {
        plan.approvals_required = cluster.count_required_approvals(&plan, &effects);
    }
    if let Some(roll) = &task.roll {
        add_to_roll(&mut plan, roll);
    }
    check_size(&plan, cluster.nodes.len())?;
    Ok(match no_plan_reason {
        None => Draft { plan: Some(plan), ..Draft::default() },
        Some(_) => Draft { plan: None, no_plan_reason, plan_for_review: Some(plan) },
    })
}

/// Rejects statistics that are too old or dated in the future. Outdated numbers make the planner move the wrong slots.
fn check_statistics_age(statistics: Option<&Statistics>, now: Instant) -> Result<(), Rejection> {
    let Some(taken_at) = statistics.and_then(Statistics::taken_at) else { return Ok(()) };
    let hours = now.since_ms(taken_at) / HOUR_MS;
    let reason = if now.since_ms(taken_at) > Statistics::AGE_MAX_MS {
        format!("collected {hours} hours ago, but the maximum age is 24 hours: collect them again")
    } else if taken_at.since_ms(now) > Statistics::AHEAD_MAX_MS {
        "the timestamp is in the future: check the clocks".to_owned()
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("statistics.taken_at", &Invalid::new("statistics", reason)))
}

/// Returns the shards as the planner should see them. Those that must not get slots have the weight zero.
fn list_shards(cluster: &Cluster, strategy: &Strategy, lost: &BTreeSet<ShardId>) -> Vec<Shard> {
    let reassigns_during_rollout = cluster.has_rollout() && !lost.is_empty();
    let mut shards: Vec<Shard> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
    for shard in &mut shards {
        if reassigns_during_rollout && is_joining_or_leaving(cluster, shard) {
            shard.weight = Weight::ZERO;
        }
        // A dead primary stays in service if a person has rejected its failover, but it must not get more slots.
        if strategy.is_failover() && cluster.is_ejection_declined(&shard.primary) {
            shard.weight = Weight::ZERO;
        }
    }
    shards
}

/// Limits each shard whose primary is `failing` to the slots that it has. One failed probe is no reason to take slots
/// away, but new ones might not be served. Does nothing if no other shard could take them.
fn cap_failing_shards(cluster: &Cluster, shards: &mut [Shard], failing: &BTreeSet<NodeId>) {
    let mut receivers = shards.iter().filter(|shard| shard.state == ShardState::Active && shard.weight.get() > 0);
    let has_unlimited_receiver = receivers.any(|shard| !failing.contains(&shard.primary) && shard.max_slots.is_none());
    if !has_unlimited_receiver {
        return;
    }
    for shard in shards {
        // If the primary is leaving, the plan promotes a replica or empties the shard.
        if failing.contains(&shard.primary) && !cluster.is_drained(&shard.primary) {
            let slots = u16::try_from(cluster.table.count_of(&shard.id)).expect("a shard has at most 16,384 slots");
            shard.max_slots = Some(shard.max_slots.map_or(slots, |max| max.min(slots)));
            shard.min_slots = shard.min_slots.min(shard.max_slots);
        }
    }
}

/// Replaces the limits of `cap_failing_shards` with the shards' own, from which the plan must not differ at its start.
fn restore_bounds(cluster: &Cluster, body: &mut PlanBody) {
    for change in &mut body.shards {
        change.bounds = ShardBounds::from(&cluster.shards[&change.id].value);
    }
}

/// Returns whether the interrupted rollout has yet to add `shard` to the cluster, or its rollback is about to remove
/// it.
fn is_joining_or_leaving(cluster: &Cluster, shard: &Shard) -> bool {
    let is_joining = !cluster.has_joined(&shard.primary) && !will_join(cluster, &shard.primary);
    let is_leaving = cluster.is_rolled_back(&shard.primary) && cluster.table.count_of(&shard.id) == 0;
    is_joining || is_leaving
}

/// Returns the nodes that simply leave the topology when the plan succeeds, such as cache servers. A Redis Cluster node
/// leaves through an action instead, because its peers must forget it.
fn list_removals_without_action(cluster: &Cluster, task: &Task, body: &PlanBody) -> Result<Vec<NodeId>, ControlError> {
    let mut nodes = order_removals(cluster, body, &task.difference.node_actions.removals, &task.strategy)?;
    nodes.retain(|node| !cluster.needs_plan_to_remove(node));
    Ok(nodes)
}

/// Records the state for which the plan is made. The start compares it with the cluster, and refuses a plan that a
/// change in between has made stale.
fn describe_base(cluster: &Cluster, body: &PlanBody) -> Base {
    let fingerprint = cluster.fingerprint(&body.moved_slots());
    Base { cluster_id: cluster.id.clone(), version: cluster.version(), fingerprint }
}

fn new_plan_id(cluster: &Cluster, random: &dyn Fn() -> ids::Bits) -> PlanId {
    let mut candidates = std::iter::repeat_with(|| ids::plan_id(&random()));
    candidates.find(|id| !cluster.plans.contains_key(id)).expect("an endless sequence of plan ids has an unused one")
}

/// Rejects a plan that is too large for the replicated state.
fn check_size(plan: &Plan, nodes: usize) -> Result<(), Rejection> {
    let bytes = serde_json::to_vec(plan).expect("a plan serializes to JSON: all map keys are strings").len();
    let limit =
        PLAN_BASE_BYTES + nodes * PLAN_BYTES_PER_NODE + plan.body.repaired_slots().len() * PLAN_BYTES_PER_REPAIR;
    if bytes <= limit {
        return Ok(());
    }
    let what = format!("bytes in one plan (this plan has {bytes}; raise slots_per_move or set a move budget)");
    Err(Rejection::LimitExceeded { what, limit: limit as u64 })
}

/// Refuses a rate that the request names, and that the plan would not keep to.
fn check_named_rates(cluster: &Cluster, task: &Task, body: &PlanBody, checks: &[Check]) -> Result<(), Rejection> {
    let refuse = |field, why: &str| Err(Rejection::invalid(field, &format!("cannot be kept, because {why}; omit it")));
    let is_unenforced = body.touched() > 0 && checks.iter().any(|check| check.name == FindingCode::UnenforcedLimit);
    if task.named_limits.slots_per_second.flatten().is_some() {
        if is_unenforced && cluster.driver.capabilities().external_movers {
            return refuse("limits.slots_per_second", "the movers decide how fast slots move");
        }
        if body.actions.iter().any(|action| matches!(action.kind, ActionKind::AssignSlots { from: Some(_), .. })) {
            return refuse("limits.slots_per_second", "the slots of a lost shard get their new owners at once");
        }
    }
    if is_unenforced && task.named_limits.bytes_per_second.flatten().is_some() {
        return refuse("limits.bytes_per_second", "the controller does not move the data of this cluster");
    }
    Ok(())
}

/// Runs the review checks on `body`, and leaves out the results that do not concern this plan.
fn run_checks(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &MoveScope,
    body: &PlanBody,
    limits: &Limits,
    facts: Option<&Facts>,
) -> Vec<Check> {
    if body.actions.is_empty() {
        return Vec::new();
    }
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let mut checks = planner::checks(&ReviewInput {
        input,
        nodes: &nodes,
        // The number of slot ranges that an earlier rollout is still migrating.
        moving: cluster.moving.len(),
        notes: scope.note.as_slice(),
        driver: cluster.driver,
        body,
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        limits,
        reverts: task.strategy.reverted_plan().is_some(),
        plain_keys: cluster.policy.plain_keys,
        probe: cluster.policy.health.probe,
        returning: &cluster.returning_nodes(),
        facts,
    });
    checks.retain(|check| is_relevant(&task.strategy, check.name));
    let interrupts_rollout = cluster.has_rollout();
    if interrupts_rollout || task.strategy.is_failover() {
        // Uneven and half-drained shards are the work that other rollouts have left to do.
        checks.retain(|check| !matches!(check.name, FindingCode::OffBalance | FindingCode::NotEmptied));
    }
    let has_later_moves = body.has_moves() && !cluster.driver.capabilities().runs_at_once;
    let names_windows = task.named_limits.windows.as_ref().is_some_and(|windows| !windows.is_empty());
    let ignores_time_windows = !task.follows_rollout && !names_windows && cluster.is_urgent(body) && !has_later_moves;
    if ignores_time_windows {
        checks.retain(|check| check.name != FindingCode::TimeWindows);
    }
    if let Some(facts) = facts
        && task.strategy.repairs()
    {
        checks.extend(repair_actions::describe_faults(cluster, facts));
    }
    checks
}

/// Names the shards that have no replica left without the `abandoned` ones. The planner's checks judge only actions.
fn warn_of_last_replicas(cluster: &Cluster, abandoned: &[NodeId], checks: &mut Vec<Check>) {
    let stays = |node: &NodeId| cluster.has_joined(node) && cluster.nodes[node].value.state == NodeState::Active;
    let mut shards = BTreeSet::new();
    for shard in abandoned.iter().filter_map(|node| cluster.shard_of(node)) {
        let has_new_replica =
            shard.value.replicas.iter().any(|node| !cluster.has_joined(node) && will_join(cluster, node));
        if !has_new_replica && !shard.value.replicas.iter().any(stays) {
            shards.insert(shard.value.id.to_string());
        }
    }
    if !shards.is_empty() && checks.iter().all(|check| check.name != FindingCode::SingleNodeShard) {
        let shards = Vec::from_iter(shards);
        checks.push(Finding::Exposed { exposure: Exposure::NoReplica, shards, needs_ack: false }.into());
        checks.sort_by_key(|check| std::cmp::Reverse(check.level));
    }
}

/// Returns whether a check is about something that a plan with this strategy can change. For example, a repair cannot
/// give a shard a second node.
const fn is_relevant(strategy: &Strategy, check: FindingCode) -> bool {
    match check {
        FindingCode::NotEmptied | FindingCode::SingleNodeShard | FindingCode::ZoneSingle | FindingCode::HostSingle => {
            !matches!(strategy, Strategy::Repair { .. } | Strategy::CleanUp { .. } | Strategy::Switchover(_))
        }
        FindingCode::OffBalance => !matches!(strategy, Strategy::Recovery { .. } | Strategy::MoveSlots(_)),
        _ => true,
    }
}

/// Adapts `plan` to a roll, which restarts every node under one approval.
fn add_to_roll(plan: &mut Plan, roll: &str) {
    // This check warns that the former primary runs an older version, and could not load a full copy from the promoted
    // replica. A roll upgrades the former primary next, so the warning does not apply.
    plan.checks.retain(|check| check.name != FindingCode::DataFormat);
    // The approval of this plan also covers the later switchovers of the roll, and the reviewers must see that.
    if plan.approvals_required > 0 {
        plan.intent.roll = Some(roll.to_owned());
        let nodes = plan.nodes.values().flatten().count() - plan.body.removed_nodes().count();
        let finding = Finding::CoversRoll { author: Box::new(plan.author.clone()), nodes };
        plan.checks.push(finding.into());
    }
}

/// Tells the user why `body` has no actions. Adds a warning if one zone or host has too many of the primaries.
fn describe_no_plan(
    cluster: &Cluster,
    strategy: &Strategy,
    body: &PlanBody,
    scope: &MoveScope,
    facts: Option<&Facts>,
) -> String {
    // The planner's reason is about shares. It explains nothing if the user has not asked for a balance, and all shards
    // have their shares anyway.
    let is_only_about_servers = *strategy == Strategy::Resize && body.shards.iter().all(has_its_share);
    let reason = if scope.forbids_moves || is_only_about_servers {
        "no slot has to move, and no server needs an action".to_owned()
    } else {
        body.no_plan_reason.clone().unwrap_or_else(|| "every shard has its share".to_owned())
    };
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    match roles.check_concentration() {
        Some(risk) => format!("{reason}; but {risk}"),
        None => reason,
    }
}

/// Returns whether a shard ends with the slots that it should have: none if it is draining, and otherwise its share.
fn has_its_share(shard: &ShardChange) -> bool {
    if shard.state == ShardState::Draining {
        return shard.after == 0;
    }
    (shard.quota.floor()..=shard.quota.ceil()).contains(&shard.after.into())
}
