//! Builds a complete plan for the desired state: runs the planner, the independent verifier and the review checks.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Action, ActionKind, Base, Check, FindingCode, Goal, Instant, Intent, Invalid, Limits, Node, NodeId, Plan, PlanBody,
    PlanId, Principal, Rejection, SLOT_COUNT, Shard, ShardChange, ShardId, ShardMemory, ShardState, Slot, Statistics,
    Weight,
};
use slotkeeper_driver::drift::COVERED_MAX;
use slotkeeper_planner::{self as planner, AssemblyInput, EtaInput, Facts, Input, ReviewInput, Roles};

use super::revert::plan_revert;
use super::roles::{has_disk_error, joins, order_removals, order_replica_moves, promote_placed, promotions, will_join};
use super::scope::{Scope, find_scope};
use super::task::{NodeActions, Strategy, Task};
use super::{history, recovery};
use crate::controller::{Caller, Change, Cluster, ControlError, Switchover, ids};
use crate::raft::run_blocking;
use crate::state::Edit;

/// A plan's JSON may take this many bytes, plus [`PLAN_BYTES_PER_NODE`] for each node. This bounds the state's size.
const PLAN_BASE_BYTES: usize = 512 * 1024;
/// Extra plan size allowed per node. It fits the address, one shard's slot counts and several actions, with ids of
/// maximum length.
const PLAN_BYTES_PER_NODE: usize = 1536;
/// Extra plan size allowed per repaired slot, which needs an action of its own.
const PLAN_BYTES_PER_REPAIR: usize = 160;

/// Live node data collected for a plan.
#[derive(Debug, Default)]
pub struct Observations {
    pub facts: Facts,
    /// The slots that need repair, with the shard that should own each.
    pub repairs: BTreeMap<Slot, ShardId>,
    pub nodes: recovery::NodeFindings,
}

/// A plan, or the reason why none is needed.
#[derive(Default)]
pub struct Draft {
    pub plan: Option<Plan>,
    pub no_plan_reason: Option<String>,
}

/// Computes the plan for `task`, whose changes must already be applied to `cluster`.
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
    let lost = lost_shards(cluster);
    let shards = list_shards(cluster, &lost);
    // A cache plan that only assigns slots without a live owner needs no throttling, so it uses the maximum
    // `slots_per_move`. Predict whether this is such a plan. If the prediction is wrong, the planner runs again below.
    let large_actions = task.limits.is_none() && may_be_unpaced(cluster, &task.strategy, &lost);
    if large_actions {
        limits.slots_per_move = Limits::SLOTS_PER_MOVE_MAX;
    }
    let statistics = task.statistics.as_deref();
    check_statistics_age(statistics, now)?;
    let input = Input { table: &cluster.table, shards: &shards, lost: &lost, statistics };
    let facts = observations.map(|observations| &observations.facts);
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let scope = find_scope(cluster, &input, task)?;
    let mut body = plan_actions(cluster, input, task, &scope, &limits, observations)?;
    // The removal of a node that is only a record changes no server, and therefore needs no action.
    let mut remove = order_removals(cluster, &body, &task.difference.node_actions.removals, &task.strategy)?;
    remove.retain(|node| !cluster.needs_plan_to_remove(node));
    let shutdown = task.difference.node_actions.shutdown && body.removed_nodes().next().is_some();
    if body.actions.is_empty() {
        let reason = describe_no_plan(cluster, &task.strategy, body, scope.keeps_slots, facts);
        return Ok(Draft { plan: None, no_plan_reason: Some(reason) });
    }
    if task.limits.is_none() && body.allows_large_actions(cluster.driver) != large_actions {
        limits.slots_per_move =
            if large_actions { cluster.policy.limits.slots_per_move } else { Limits::SLOTS_PER_MOVE_MAX };
        body = plan_actions(cluster, input, task, &scope, &limits, observations)?;
    }
    if let Some(conflict) = cluster.find_maintenance_conflict(&body) {
        return Err(Rejection::conflict(format!("{conflict}: end the maintenance first")).into());
    }
    add_estimates(&mut body, cluster, &shards, &limits, observations);
    let mut checks = planner::checks(&ReviewInput {
        input,
        nodes: &nodes,
        moving: cluster.moving.len(),
        notes: scope.note.as_slice(),
        driver: cluster.driver,
        body: &body,
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        limits: &limits,
        reverts: task.strategy.reverted_plan().is_some(),
        plain_keys: cluster.policy.plain_keys,
        probe: cluster.policy.health.probe,
        returning: &cluster.returning_nodes(),
        facts,
    });
    checks.retain(|check| is_relevant(&task.strategy, check.name));
    if cluster.has_rollout() {
        // These describe the work that the interrupted rollout has left to do.
        checks.retain(|check| !matches!(check.name, FindingCode::OffBalance | FindingCode::NotEmptied));
    }
    if !task.follows_rollout && cluster.is_urgent(&body) && !body.has_moves() {
        checks.retain(|check| check.name != FindingCode::TimeWindows);
    }
    if let Some(facts) = facts.filter(|_| task.strategy.repairs()) {
        checks.extend(recovery::describe_faults(cluster, facts));
    }
    let predecessor = cluster.find_predecessor(task.previous.as_ref());
    let author = predecessor.map_or(&caller.actor.principal, |old| &old.plan.author).clone();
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

fn count_required_approvals(cluster: &Cluster, author: &Principal, body: &PlanBody, checks: &[Check]) -> u8 {
    if author.is_system() {
        // No person has asked for this plan, so one must approve it unless the setting `healing` lets the leader.
        cluster.policy.approvals.max(1)
    } else if cluster.is_small_plan(body) && !checks.iter().any(|check| check.needs_ack) {
        0
    } else {
        cluster.policy.approvals
    }
}

/// Returns the shards as the planner sees them. One that an interrupted rollout has yet to join, or is about to remove
/// again, can inherit no slots.
fn list_shards(cluster: &Cluster, lost: &BTreeSet<ShardId>) -> Vec<Shard> {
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
    shards
}

/// Runs the planner and the verifier that the strategy needs.
fn plan_actions(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &Scope,
    limits: &Limits,
    observations: Option<&Observations>,
) -> Result<PlanBody, ControlError> {
    match &task.strategy {
        Strategy::Resize | Strategy::Rebalance(_) | Strategy::MoveSlots(_) | Strategy::Recovery { .. } => {
            run_blocking(|| plan_goal(cluster, input, task, scope, limits, observations))
        }
        Strategy::Repair { .. } | Strategy::CleanUp => {
            plan_repair(cluster, &input, limits, observations, &task.strategy)
        }
        Strategy::Switchover(switchover) => {
            let facts = observations.map(|observations| &observations.facts);
            plan_switchover(cluster, &input, limits, switchover, facts)
        }
        Strategy::ReplaceReplicas => plan_replacement(cluster, &input, limits, task),
        Strategy::Revert(id) => plan_revert(cluster, &input, limits, id),
    }
}

fn describe_base(cluster: &Cluster, body: &PlanBody) -> Base {
    let fingerprint = cluster.fingerprint(&body.moved_slots());
    Base { cluster_id: cluster.id.clone(), version: cluster.version(), fingerprint }
}

/// Returns whether a check is about something that the request can change.
const fn is_relevant(strategy: &Strategy, check: FindingCode) -> bool {
    match check {
        FindingCode::NotEmptied | FindingCode::SingleNodeShard | FindingCode::ZoneSingle | FindingCode::HostSingle => {
            !matches!(strategy, Strategy::Repair { .. } | Strategy::CleanUp | Strategy::Switchover(_))
        }
        FindingCode::OffBalance => !matches!(strategy, Strategy::Recovery { .. } | Strategy::MoveSlots(_)),
        _ => true,
    }
}

/// Returns whether the request asks for no balance, and the shards have their shares anyway. The planner's reason, which
/// is about shares, then explains nothing.
fn is_about_servers(strategy: &Strategy, body: &PlanBody) -> bool {
    let has_share = |shard: &ShardChange| (shard.quota.floor()..=shard.quota.ceil()).contains(&shard.after.into());
    let is_settled =
        |shard: &ShardChange| if shard.state == ShardState::Draining { shard.after == 0 } else { has_share(shard) };
    *strategy == Strategy::Resize && body.shards.iter().all(is_settled)
}

fn describe_no_plan(
    cluster: &Cluster,
    strategy: &Strategy,
    body: PlanBody,
    keeps_slots: bool,
    facts: Option<&Facts>,
) -> String {
    let keeps_slots = keeps_slots || is_about_servers(strategy, &body);
    let reason = keeps_slots.then(|| "no slot has to move, and no server needs an action".to_owned());
    let reason = reason.or(body.no_plan_reason).unwrap_or_else(|| "every shard has its share".to_owned());
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    let risk = roles.check_concentration().map(|risk| format!("; but {risk}"));
    reason + &risk.unwrap_or_default()
}

fn add_estimates(
    body: &mut PlanBody,
    cluster: &Cluster,
    shards: &[Shard],
    limits: &Limits,
    observations: Option<&Observations>,
) {
    estimate(body, observations);
    if let Some(observations) = observations {
        estimate_memory(body, cluster, &observations.facts);
    }
    let facts = observations.map(|observations| &observations.facts);
    body.summary.eta_seconds = planner::eta_seconds(&EtaInput { body, limits, driver: cluster.driver, shards, facts });
}

/// Predicts whether the plan will run without throttling: the cluster is a cache, and some slots have no live owner.
/// See [`PlanBody::is_unpaced`].
fn may_be_unpaced(cluster: &Cluster, strategy: &Strategy, lost: &BTreeSet<ShardId>) -> bool {
    !cluster.driver.capabilities().moves_data
        && matches!(strategy, Strategy::Resize | Strategy::Rebalance(_) | Strategy::MoveSlots(_))
        && (cluster.table.unassigned_count() > 0 || lost.iter().any(|shard| cluster.table.count_of(shard) > 0))
}

/// Rejects statistics that are too old or dated in the future. Outdated numbers make the planner move the wrong slots.
fn check_statistics_age(statistics: Option<&Statistics>, now: Instant) -> Result<(), Rejection> {
    let Some(taken_at) = statistics.and_then(Statistics::taken_at) else { return Ok(()) };
    let hours = now.since_ms(taken_at) / 3_600_000;
    let reason = if now.since_ms(taken_at) > Statistics::AGE_MAX_MS {
        format!("collected {hours} hours ago, but the maximum age is 24 hours: collect them again")
    } else if taken_at.since_ms(now) > Statistics::AHEAD_MAX_MS {
        "the timestamp is in the future: check the clocks".to_owned()
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("statistics.taken_at", &Invalid::new("statistics", reason)))
}

/// Plans the role changes and slot moves for a goal, and verifies the result.
fn plan_goal(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &Scope,
    limits: &Limits,
    observations: Option<&Observations>,
) -> Result<PlanBody, ControlError> {
    let facts = observations.map(|observations| &observations.facts);
    let NodeActions { replica_moves, primaries, removals, .. } = task.difference.node_actions.clone();
    let mut promotions = promotions(cluster, facts, &replica_moves);
    promote_placed(&mut promotions, cluster, facts, &primaries);
    // A switchover would lose the primary's open slots, and needs a cluster that can vote.
    if let Some(facts) = facts
        && task.strategy.repairs()
        && promotions.is_empty()
        && facts.drift.iter().all(|drift| drift.slots.is_empty())
    {
        recovery::add_key_promotions(&mut promotions, cluster, facts);
    }
    // Servers join first, so that a failed join costs no failover. But a primary with a disk error cannot be copied.
    let (urgent, promotions): (Vec<_>, Vec<_>) = promotions.into_iter().partition(|kind| {
        matches!(kind, ActionKind::Promote { from, to, .. }
                if has_disk_error(facts, from) && cluster.has_joined(to))
    });
    let body = planner::assemble(&AssemblyInput {
        input,
        goal: scope.goal,
        scope: &scope.shards.clone().unwrap_or_default(),
        move_slots: task.strategy.named_move(),
        limits,
        history: &history::owner_history(cluster, None),
        promotions: &promotions,
    })?;
    let body = planner::with_leading_waves(body, order_replica_moves(cluster, replica_moves));
    let body = planner::with_leading_waves(body, joins(cluster));
    let mut body = planner::with_leading_waves(body, vec![urgent]);
    let repairs = task.strategy.repairs() || recovery::has_lost_primary(cluster);
    if let Some(observations) = observations.filter(|_| repairs) {
        body = recovery::add_slot_repairs(body, cluster, &observations.repairs, &observations.facts);
        body = recovery::add_node_repairs(body, cluster, &task.strategy, &observations.nodes, &observations.facts);
    }
    let mut removals = order_removals(cluster, &body, &removals, &task.strategy)?;
    removals.retain(|node| cluster.needs_plan_to_remove(node));
    Ok(planner::with_removals(body, removals))
}

/// Plans the removal of nodes, one at a time, after the join of the replicas that take their places.
fn plan_replacement(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    task: &Task,
) -> Result<PlanBody, ControlError> {
    let changes = &task.difference.changes;
    let mut leaving = task.difference.node_actions.removals.clone();
    leaving.retain(|node| cluster.has_joined(node));
    leaving.sort_by_key(|node| cluster.is_primary(node));
    cluster.check_removals(&leaving)?;
    let waves = leaving.into_iter().map(|node| vec![ActionKind::Remove { node }]).collect();
    let mut body = planner::repair(input, &BTreeMap::new(), limits)?;
    body.no_plan_reason = Some("the nodes were already removed".to_owned());
    let body = planner::with_leading_waves(body, waves);
    planner::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    let join = |node: &Node| ActionKind::Join {
        node: node.id.clone(),
        replica_of: cluster.shards.containing(&node.id).cloned(),
    };
    Ok(planner::with_leading_waves(body, vec![changes.iter().flat_map(Change::new_nodes).map(join).collect()]))
}

/// Plans promotions and nothing else.
fn plan_switchover(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    switchover: &Switchover,
    facts: Option<&Facts>,
) -> Result<PlanBody, ControlError> {
    let roles = Roles { topology: &cluster.topology(), facts, reserved: &cluster.reserved_nodes() };
    let (promotions, no_plan_reason) = match switchover {
        Switchover::Balance => (run_blocking(|| roles.balance()), "no switchover spreads the primaries more evenly"),
        Switchover::Shards(shards) => {
            let promotions = roles.switch(shards).map_err(|refusal| Rejection::conflict(refusal.reason))?;
            (promotions, "the node is already the primary")
        }
    };
    let mut body = planner::repair(input, &BTreeMap::new(), limits)?;
    body.no_plan_reason = Some(no_plan_reason.to_owned());
    let body = planner::with_leading_waves(body, vec![promotions]);
    planner::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Chooses a shard for each slot that neither the table nor a node assigns: that of the nearest assigned slot, which
/// most likely has its keys. While such a slot exists, the cluster is down, and no other repair can migrate keys.
fn cover_unclaimed_slots(cluster: &Cluster, facts: &Facts) -> BTreeMap<Slot, ShardId> {
    let unassigned = cluster.table.unassigned();
    if unassigned.len() > COVERED_MAX {
        return BTreeMap::new();
    }
    let has_drift = |slot: &Slot| {
        facts.drift.iter().any(|drift| drift.code() != FindingCode::ClusterDown && drift.slots.contains(*slot))
    };
    // A draining shard still has its keys.
    let has_data = |shard: &&ShardId| cluster.may_hold_data(&cluster.shards[*shard].value.primary);
    let owner_at = |index: Option<usize>| {
        cluster.table.owner(Slot::at(index.filter(|index| *index < SLOT_COUNT)?)).filter(has_data)
    };
    let nearest = |slot: Slot| {
        let index = slot.index();
        (1..SLOT_COUNT).find_map(|gap| owner_at(index.checked_sub(gap)).or_else(|| owner_at(Some(index + gap))))
    };
    unassigned.iter().filter(|slot| !has_drift(slot)).filter_map(|slot| Some((slot, nearest(slot)?.clone()))).collect()
}

/// Plans the repair of nodes and slots that differ from the topology, including slots unassigned in the table.
fn plan_repair(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    observations: Option<&Observations>,
    strategy: &Strategy,
) -> Result<PlanBody, ControlError> {
    let Some(observations) = observations else {
        let name = &cluster.name;
        let driver = cluster.driver.as_str();
        let reason = format!("cannot repair cluster {name}: the {driver} driver does not query nodes");
        return Err(Rejection::conflict(reason).into());
    };
    // The slot table may have changed since the nodes were queried. Drop the repairs that no longer match it.
    let is_current = |(slot, owner): &(&Slot, &ShardId)| {
        cluster.shards.contains_key(*owner) && cluster.table.owner(**slot).is_none_or(|current| current == *owner)
    };
    let mut slots = if *strategy == Strategy::CleanUp {
        BTreeMap::new()
    } else {
        cover_unclaimed_slots(cluster, &observations.facts)
    };
    slots.extend(observations.repairs.iter().filter(is_current).map(|(slot, owner)| (*slot, owner.clone())));
    let body = planner::repair(input, &slots, limits)?;
    let mut body = recovery::add_node_repairs(body, cluster, strategy, &observations.nodes, &observations.facts);
    let slot_drift = observations.facts.drift.iter().find(|drift| !drift.slots.is_empty());
    if let Some(drift) = slot_drift.filter(|_| body.actions.is_empty()) {
        body.no_plan_reason =
            Some(format!("a repair cannot fix this drift: {drift}; a check of the cluster shows what to do"));
    }
    planner::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Fills in the plan's estimates of keys and bytes to move, using the keys sampled from the nodes. Does nothing if the
/// planner already computed the estimates from per-slot statistics.
fn estimate(body: &mut PlanBody, observations: Option<&Observations>) {
    let Some(sample) =
        observations.map(|observations| &observations.facts.sample).filter(|_| body.summary.keys_est.is_none())
    else {
        return;
    };
    let moves = |action: &&Action| matches!(action.kind, ActionKind::MoveSlots { .. });
    let ranges = body.actions.iter().filter(moves).flat_map(|action| action.kind.ranges());
    let slots: Vec<_> = ranges.flat_map(|range| range.slots()).collect();
    body.summary.keys_est = sample.keys_in(slots.iter().copied()).filter(|_| body.summary.slots > 0);
    body.summary.bytes_est = body.summary.keys_est.and_then(|_| sample.bytes_in(slots));
}

/// Fills in the memory of each shard's primary, unless that or the size of one of its moves is unknown.
fn estimate_memory(body: &mut PlanBody, cluster: &Cluster, facts: &Facts) {
    // The bytes that each shard sends and receives.
    let mut traffic: BTreeMap<&ShardId, [Option<u64>; 2]> = BTreeMap::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let bytes = facts.sample.bytes_in(ranges.iter().flat_map(|range| range.slots()));
        for (direction, shard) in [from, to].into_iter().enumerate() {
            let sum = &mut traffic.entry(shard).or_insert([Some(0); 2])[direction];
            *sum = sum.zip(bytes).map(|(sum, bytes)| sum.saturating_add(bytes));
        }
    }
    let memory = |id: &ShardId| {
        let node = facts.nodes.get(&cluster.shards.get(id)?.value.primary)?.memory.as_ref()?;
        let before_bytes = Some(node.used_bytes).filter(|bytes| *bytes > 0)?;
        let [sent, received] = traffic.get(id).copied().unwrap_or([Some(0); 2]);
        let after_bytes = before_bytes.saturating_sub(sent?).saturating_add(received?);
        Some(ShardMemory { before_bytes, after_bytes, max_bytes: Some(node.max_bytes).filter(|bytes| *bytes > 0) })
    };
    for shard in &mut body.shards {
        shard.memory = memory(&shard.id);
    }
}

/// Returns the draining shards of which no node has the data.
pub fn lost_shards(cluster: &Cluster) -> BTreeSet<ShardId> {
    let is_lost = |node: &NodeId| !cluster.may_hold_data(node);
    let shards = cluster.shards.values().map(|shard| &shard.value);
    let lost = shards.filter(|shard| shard.state == ShardState::Draining && shard.nodes().all(is_lost));
    lost.map(|shard| shard.id.clone()).collect()
}

/// Summarizes the plan for its reviewers: its goal, and the shards that it adds, drains or reweights.
fn describe_intent(cluster: &Cluster, task: &Task, scope: Scope) -> Intent {
    let changes = &task.difference.changes;
    let (mut add, mut drain) = match task.strategy {
        Strategy::Resize | Strategy::Rebalance(_) => (list_added_shards(cluster, task), list_draining_shards(cluster)),
        Strategy::MoveSlots(_) => (list_added_shards(cluster, task), Vec::new()),
        Strategy::Recovery { .. } => {
            let lost = lost_shards(cluster);
            (Vec::new(), list_draining_shards(cluster).into_iter().filter(|id| lost.contains(id)).collect())
        }
        Strategy::Revert(_) => (Vec::new(), list_draining_shards(cluster)),
        Strategy::Repair { .. } | Strategy::CleanUp | Strategy::Switchover(_) | Strategy::ReplaceReplicas => {
            (Vec::new(), Vec::new())
        }
    };
    if cluster.has_rollout() {
        let is_own = |id: &ShardId| cluster.changes_nodes_of(&cluster.shards[id].value);
        add.retain(|(id, _)| is_own(id));
        drain.retain(|id| is_own(id) && cluster.is_lost(&cluster.shards[id].value.primary));
    }
    let mut weights = BTreeMap::new();
    for change in changes {
        if let Change::SetShard { shard, weight: Some(weight), .. } = change {
            weights.insert(shard.clone(), *weight);
        }
    }
    Intent {
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        scope: scope.shards,
        move_slots: task.strategy.named_move().cloned(),
        add,
        drain,
        remove: Vec::new(),
        reweight: weights.into_iter().collect(),
        reason: task.reason.clone(),
        switchover: matches!(task.strategy, Strategy::Switchover(_)),
        roll: None,
        shutdown: false,
    }
}

/// Returns the empty shards that get slots, except those that an undrain or a new weight only fills again.
fn list_added_shards(cluster: &Cluster, task: &Task) -> Vec<(ShardId, Weight)> {
    let mut new_nodes: BTreeSet<NodeId> = cluster.unjoined.keys().cloned().collect();
    for edit in cluster.list_edits() {
        if let Edit::AddNode { node, .. } = edit {
            new_nodes.insert(node);
        }
    }
    let mut refilled = BTreeSet::new();
    for change in &task.difference.changes {
        match change {
            Change::SetShard { shard, weight: Some(_), .. } => _ = refilled.insert(shard),
            Change::UndrainNode { node } => refilled.extend(cluster.shards.containing(node)),
            _ => {}
        }
    }
    let mut added = Vec::new();
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        let shard = &shard.value;
        if slots > 0 || shard.state != ShardState::Active || shard.weight.get() == 0 {
            continue;
        }
        let gets_first_share = task.strategy.named_move().is_none() && !refilled.contains(&shard.id);
        if new_nodes.contains(&shard.primary) || gets_first_share {
            added.push((shard.id.clone(), shard.weight));
        }
    }
    added
}

/// Returns the draining shards that still own slots.
fn list_draining_shards(cluster: &Cluster) -> Vec<ShardId> {
    let mut draining = Vec::new();
    for (shard, slots) in cluster.shards.values().zip(cluster.table.counts()) {
        if shard.value.state == ShardState::Draining && slots > 0 {
            draining.push(shard.value.id.clone());
        }
    }
    draining
}

fn new_plan_id(cluster: &Cluster, random: &dyn Fn() -> ids::Bits) -> PlanId {
    let mut candidates = std::iter::repeat_with(|| ids::plan_id(&random()));
    candidates.find(|id| !cluster.plans.contains_key(id)).expect("an endless sequence of plan ids has an unused one")
}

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
