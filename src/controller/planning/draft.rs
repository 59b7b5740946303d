//! Builds the complete plan for a task: the list of actions that people review and a rollout then executes.
//!
//! A *task* says what remains to be done for a user's request, and its *strategy* says which kind of plan does that.
//! The controller calls [`draft`] for each request, maintenance and automatic failover. It passes a copy of the cluster
//! that already has the task's changes, such as new or draining nodes. Nothing here performs I/O or commits anything.
//!
//! 1. Find the *scope*: the shards that may gain or lose slots.
//! 2. List the actions. If there are none, return the reason instead of a plan.
//! 3. Estimate the keys, the memory and the time.
//! 4. Run the review *checks*, each of which passes, warns or fails.
//! 5. Add what the review needs: the author, the number of approvals and the expiry time.
//!
//! A plan can be drafted while a rollout is unfinished (`cluster.has_rollout()`). Such a plan interrupts that rollout
//! for urgent work, such as replacing a dead node, and must leave the rollout's own work alone. Other requests wait:
//! their task has `follows_rollout`, and is drafted for the cluster as the rollout will leave it.
//!
//! Terms:
//!
//! - A *draining* node or shard is to be emptied and removed. A *lost* node has been given up as dead.
//! - A shard's *share* is the number of slots that its weight entitles it to.
//! - A *move* takes slots from a live owner. An *assignment* gives an owner to slots that nobody serves.
//! - In a *cache*, whose driver lacks the capability `moves_data`, a slot changes its owner without a migration of
//!   keys.
//! - A plan is *urgent* if it restores service or redundancy, or changes a primary.
//! - The plan's `body` has the actions, and its `intent` says what they are meant to achieve.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Base, Check, FindingCode, Goal, Instant, Intent, Invalid, Limits, Plan, PlanBody, PlanId, Principal, Rejection,
    Shard, ShardChange, ShardId, ShardState, Statistics, Weight,
};
use slotkeeper_planner::{self as planner, Facts, Input, ReviewInput, Roles};

use super::actions::plan_actions;
use super::estimates::add_estimates;
use super::inputs::{Observations, lost_shards};
use super::intent::describe_intent;
use super::recovery;
use super::roles::{order_removals, will_join};
use super::scope::{MoveScope, find_scope};
use super::task::{Strategy, Task};
use crate::controller::{Caller, Cluster, ControlError, ids};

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
    let mut limits = task.limits.clone().unwrap_or_else(|| cluster.policy.limits.clone());
    limits.validate().map_err(|invalid| Rejection::invalid("limits", &invalid))?;
    let statistics = task.statistics.as_deref();
    check_statistics_age(statistics, now)?;
    let lost = lost_shards(cluster);
    let shards = list_shards(cluster, &task.strategy, &lost);
    let input = Input { table: &cluster.table, shards: &shards, lost: &lost, statistics };
    let facts = observations.map(|observations| &observations.facts);
    let scope = find_scope(cluster, &input, task)?;

    // `slots_per_move` keeps an action small, so that a rollout can be slowed down or paused between actions. Two kinds
    // of plan gain nothing from that: one that only assigns the unserved slots of a cache, and the first assignment of
    // all slots of a Redis cluster. They get the largest actions, unless the user has set limits. Only the planned
    // actions show whether this is such a plan, but the planner needs the size first. So begin with a guess, and check
    // it below.
    let has_default_limits = task.limits.is_none();
    let uses_large_actions = has_default_limits && may_be_unpaced(cluster, &task.strategy, &lost);
    if uses_large_actions {
        limits.slots_per_move = Limits::SLOTS_PER_MOVE_MAX;
    }
    let mut body = plan_actions(cluster, input, task, &scope, &limits, observations)?;

    // A Redis Cluster node leaves through an action, because the other nodes must forget it. For a cache server, no
    // server has to be told. `remove` keeps only such nodes, which leave the topology when the plan succeeds.
    let node_actions = &task.difference.node_actions;
    let mut remove = order_removals(cluster, &body, &node_actions.removals, &task.strategy)?;
    remove.retain(|node| !cluster.needs_plan_to_remove(node));
    // A server is stopped by the action that removes it, so without such an action the option has no effect.
    let shutdown = node_actions.shutdown && body.removed_nodes().next().is_some();
    if body.actions.is_empty() {
        let reason = describe_no_plan(cluster, &task.strategy, body, scope.keeps_slots, facts);
        return Ok(Draft { plan: None, no_plan_reason: Some(reason) });
    }

    // If the guess about the size of the actions was wrong, plan again with the other size.
    if has_default_limits && body.allows_large_actions(cluster.driver) != uses_large_actions {
        limits.slots_per_move =
            if uses_large_actions { cluster.policy.limits.slots_per_move } else { Limits::SLOTS_PER_MOVE_MAX };
        body = plan_actions(cluster, input, task, &scope, &limits, observations)?;
    }
    if let Some(conflict) = cluster.find_maintenance_conflict(&body) {
        return Err(Rejection::conflict(format!("{conflict}: end the maintenance first")).into());
    }

    add_estimates(&mut body, cluster, &shards, &limits, facts);
    let checks = run_checks(cluster, input, task, &scope, &body, &limits, facts);

    // A plan that continues a request keeps the author of that request, whoever has asked for the new plan.
    let author = match cluster.find_predecessor(task.previous.as_ref()) {
        Some(predecessor) => predecessor.plan.author.clone(),
        None => caller.actor.principal.clone(),
    };
    let approvals_required = count_required_approvals(cluster, &author, &body, &checks);
    let plan = Plan {
        id: new_plan_id(cluster, random),
        supersedes: task.superseded().cloned(),
        reverts: task.strategy.reverted_plan().cloned(),
        intent: Intent { remove, shutdown, ..describe_intent(cluster, task, scope) },
        base: describe_base(cluster, &body),
        driver: cluster.driver,
        nodes: cluster.plan_nodes(),
        body,
        checks,
        limits,
        approvals_required,
        author_may_approve: cluster.policy.author_may_approve,
        tokens_may_approve: cluster.policy.tokens_may_approve,
        author,
        created_at: now,
        expires_at: now.plus_ms(cluster.policy.ttl_ms),
    };
    check_size(&plan, cluster.nodes.len())?;
    Ok(Draft { plan: Some(plan), no_plan_reason: None })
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
    if cluster.has_rollout() {
        // Uneven and half-drained shards are the work that the interrupted rollout has left to do.
        checks.retain(|check| !matches!(check.name, FindingCode::OffBalance | FindingCode::NotEmptied));
    }
    if !task.follows_rollout && cluster.is_urgent(body) && !body.has_moves() {
        // The policy can confine rollouts to certain hours. An urgent plan that neither moves slots nor waits for a
        // rollout ignores those hours, so the note about them would mislead.
        checks.retain(|check| check.name != FindingCode::TimeWindows);
    }
    if let Some(facts) = facts
        && task.strategy.repairs()
    {
        checks.extend(recovery::describe_faults(cluster, facts));
    }
    checks
}

/// Returns how many approvals the plan needs. A small plan of a user needs none, unless it has a risk to acknowledge.
fn count_required_approvals(cluster: &Cluster, author: &Principal, body: &PlanBody, checks: &[Check]) -> u8 {
    if author.is_system() {
        // The leader has proposed this plan itself, so it needs an approval even if users' plans need none. The
        // policy's `healing` setting decides whether the leader may go ahead without a person.
        cluster.policy.approvals.max(1)
    } else if cluster.is_small_plan(body) && !checks.iter().any(|check| check.needs_ack) {
        0
    } else {
        cluster.policy.approvals
    }
}

/// Returns the shards as the planner should see them.
///
/// A plan that interrupts a rollout hands out the slots of the `lost` shards. Two kinds of shard must not get any of
/// them, so their weight counts as zero: a new shard whose primary the interrupted rollout has yet to add to the
/// cluster, and an empty one that its rollback is about to remove.
fn list_shards(cluster: &Cluster, strategy: &Strategy, lost: &BTreeSet<ShardId>) -> Vec<Shard> {
    let mut shards: Vec<Shard> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
    if cluster.has_rollout() && !lost.is_empty() {
        for shard in &mut shards {
            let is_unjoined = !cluster.has_joined(&shard.primary) && !will_join(cluster, &shard.primary);
            let is_leaving = cluster.is_rolled_back(&shard.primary) && cluster.table.count_of(&shard.id) == 0;
            if is_unjoined || is_leaving {
                shard.weight = Weight::ZERO;
            }
        }
    }
    // Only the automatic failover of a cache has this goal. If a person has rejected the failover of a dead primary
    // (its *ejection*), that primary stays in service. The failover of another one must not give it more slots.
    if *strategy == Strategy::Rebalance(Goal::DrainOnly) {
        for shard in &mut shards {
            if cluster.is_ejection_declined(&shard.primary) {
                shard.weight = Weight::ZERO;
            }
        }
    }
    shards
}

/// Records the state for which the plan is made. The start compares it with the cluster, and refuses a plan that a
/// change in between has made *stale*.
fn describe_base(cluster: &Cluster, body: &PlanBody) -> Base {
    let fingerprint = cluster.fingerprint(&body.moved_slots());
    Base { cluster_id: cluster.id.clone(), version: cluster.version(), fingerprint }
}

/// Returns whether a check is about something that a plan with this strategy can change. For example, a repair cannot
/// give a shard a second node.
const fn is_relevant(strategy: &Strategy, check: FindingCode) -> bool {
    match check {
        FindingCode::NotEmptied | FindingCode::SingleNodeShard | FindingCode::ZoneSingle | FindingCode::HostSingle => {
            !matches!(strategy, Strategy::Repair { .. } | Strategy::CleanUp | Strategy::Switchover(_))
        }
        FindingCode::OffBalance => !matches!(strategy, Strategy::Recovery { .. } | Strategy::MoveSlots(_)),
        _ => true,
    }
}

/// Returns whether a shard ends with the slots that it should have: none if it is draining, and otherwise its share.
fn has_its_share(shard: &ShardChange) -> bool {
    if shard.state == ShardState::Draining {
        return shard.after == 0;
    }
    (shard.quota.floor()..=shard.quota.ceil()).contains(&shard.after.into())
}

/// Tells the user why `body` has no actions. Adds a warning if one zone or host has too many of the primaries.
/// `keeps_slots` means that no slot may move, because the shards that need moves are not part of this request.
fn describe_no_plan(
    cluster: &Cluster,
    strategy: &Strategy,
    body: PlanBody,
    keeps_slots: bool,
    facts: Option<&Facts>,
) -> String {
    // The planner's reason is about shares. It explains nothing if the user has not asked for a balance, and all shards
    // have their shares anyway.
    let is_only_about_servers = *strategy == Strategy::Resize && body.shards.iter().all(has_its_share);
    let reason = if keeps_slots || is_only_about_servers {
        "no slot has to move, and no server needs an action".to_owned()
    } else {
        body.no_plan_reason.unwrap_or_else(|| "every shard has its share".to_owned())
    };
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    match roles.check_concentration() {
        Some(risk) => format!("{reason}; but {risk}"),
        None => reason,
    }
}

/// Guesses whether the plan will only assign the unserved slots of a cache. Such slots have no cached values to
/// protect, so the plan runs without the rollout's speed limits. [`PlanBody::is_unpaced`] gives the real answer later.
fn may_be_unpaced(cluster: &Cluster, strategy: &Strategy, lost: &BTreeSet<ShardId>) -> bool {
    let changes_owners = matches!(strategy, Strategy::Resize | Strategy::Rebalance(_) | Strategy::MoveSlots(_));
    if cluster.driver.capabilities().moves_data || !changes_owners {
        return false;
    }
    cluster.table.unassigned_count() > 0 || lost.iter().any(|shard| cluster.table.count_of(shard) > 0)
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
