//! Builds a complete plan for the desired state: runs the planner, the independent verifier and the review checks.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Action, ActionKind, ActionState, Base, FindingCode, Goal, HealthStatus, Instant, Intent, Invalid, Limits, Node,
    NodeId, NodeState, Plan, PlanBody, PlanId, PlanState, Rejection, Resizes, SLOT_COUNT, Shard, ShardChange, ShardId,
    ShardMemory, ShardState, Slot, SlotMove, Statistics, Weight, plural,
};
use slotkeeper_driver::drift::COVERED_MAX;
use slotkeeper_planner::{self as planner, AssemblyInput, EtaInput, Facts, Input, PlanError, ReviewInput, Roles};

use super::scope::find_scope;
use super::{history, recovery};
use crate::controller::{Caller, Change, Cluster, ControlError, NodeActions, PlanRecord, Propose, Switchover, ids};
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

/// Computes the plan that brings `cluster` to its desired state. `changes` must already be applied to `cluster`.
pub fn draft(
    cluster: &Cluster,
    changes: &[Change],
    propose: &Propose,
    caller: &Caller,
    now: Instant,
    random: &dyn Fn() -> ids::Bits,
    observations: Option<&Observations>,
) -> Result<Draft, ControlError> {
    let mut limits = propose.limits.clone().unwrap_or_else(|| cluster.policy.limits.clone());
    limits.validate().map_err(|invalid| Rejection::invalid("limits", &invalid))?;
    let shards: Vec<Shard> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
    let lost = lost_shards(cluster);
    // A cache plan that only assigns slots without a live owner needs no throttling, so it uses the maximum
    // `slots_per_move`. Predict whether this is such a plan. If the prediction is wrong, the planner runs again below.
    let large_actions = propose.limits.is_none() && may_be_unpaced(cluster, propose, &lost);
    if large_actions {
        limits.slots_per_move = Limits::SLOTS_PER_MOVE_MAX;
    }
    let statistics = propose.choice.statistics.as_deref();
    check_statistics_age(statistics, now)?;
    let input = Input { table: &cluster.table, shards: &shards, lost: &lost, statistics };
    let facts = observations.map(|observations| &observations.facts);
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let propose = &recovery::limit_moves(cluster, propose, &lost);
    let scope = find_scope(cluster, &input, changes, propose)?;
    let goal = propose.goal.or_else(|| scope.keeps_slots.then_some(Goal::Budget { max_moves: 0 }));
    let propose = &Propose { goal, ..propose.clone() };
    let in_scope = &scope.shards.clone().unwrap_or_default();
    let mut body = match (&propose.reverts, &propose.switchover) {
        (Some(reverted), _) => plan_revert(cluster, &input, &limits, revertible_record(cluster, reverted)?)?,
        (None, Some(switchover)) => plan_switchover(cluster, &input, &limits, switchover, facts)?,
        _ if !propose.remove.is_empty() => plan_removal(cluster, &input, &limits, changes, propose)?,
        _ if propose.repair => repair(cluster, &input, &limits, observations, propose)?,
        _ => run_blocking(|| plan_goal(cluster, input, propose, in_scope, &limits, observations))?,
    };
    let move_slots = resolve_move(cluster, propose)?;
    let remove = list_record_removals(cluster, &body, propose)?;
    let shutdown = propose.shutdown && body.removed_nodes().next().is_some();
    if body.actions.is_empty() {
        let reason = describe_no_plan(cluster, propose, body, scope.keeps_slots, facts);
        return Ok(Draft { plan: None, no_plan_reason: Some(reason) });
    }
    if propose.limits.is_none() && body.allows_large_actions(cluster.driver) != large_actions {
        limits.slots_per_move =
            if large_actions { cluster.policy.limits.slots_per_move } else { Limits::SLOTS_PER_MOVE_MAX };
        body = run_blocking(|| plan_goal(cluster, input, propose, in_scope, &limits, observations))?;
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
        goal: propose.goal.unwrap_or(Goal::EXACT_BALANCE),
        limits: &limits,
        reverts: propose.reverts.is_some(),
        plain_keys: cluster.policy.plain_keys,
        returning: &cluster.returning_nodes(),
        facts,
    });
    checks.retain(|check| is_relevant(propose, check.name));
    let auto_approved = cluster.is_small_plan(&body) && !checks.iter().any(|check| check.needs_ack);
    let plan = Plan {
        id: new_plan_id(cluster, random),
        supersedes: propose.superseded().cloned(),
        reverts: propose.reverts.clone(),
        intent: Intent { remove, shutdown, move_slots, ..intent(cluster, changes, propose, scope.shards) },
        base: describe_base(cluster, &body),
        driver: cluster.driver,
        nodes: cluster.plan_nodes(),
        body,
        checks,
        limits,
        approvals_required: if auto_approved { 0 } else { cluster.policy.approvals },
        author_may_approve: cluster.policy.author_may_approve,
        tokens_may_approve: cluster.policy.tokens_may_approve,
        author: cluster.find_predecessor(propose).map_or(&caller.actor.principal, |old| &old.plan.author).clone(),
        created_at: now,
        expires_at: now.plus_ms(cluster.policy.ttl_ms),
    };
    check_size(&plan, cluster.nodes.len())?;
    Ok(Draft { plan: Some(plan), no_plan_reason: None })
}

fn describe_base(cluster: &Cluster, body: &PlanBody) -> Base {
    let fingerprint = cluster.fingerprint(&body.moved_slots());
    Base { cluster_id: cluster.id.clone(), version: cluster.version(), fingerprint }
}

fn resolve_move(cluster: &Cluster, propose: &Propose) -> Result<Option<SlotMove>, Rejection> {
    propose.move_slots.as_ref().map(|requested| requested.resolve(cluster)).transpose()
}

/// Returns whether a check is about something that the request can change.
const fn is_relevant(propose: &Propose, check: FindingCode) -> bool {
    match check {
        FindingCode::NotEmptied | FindingCode::SingleNodeShard | FindingCode::ZoneSingle | FindingCode::HostSingle => {
            !propose.repair && propose.switchover.is_none()
        }
        FindingCode::OffBalance => !propose.repair_options.changes_topology && propose.move_slots.is_none(),
        _ => true,
    }
}

/// Returns whether the request asks for no balance, and the shards have their shares anyway. The planner's reason, which
/// is about shares, then explains nothing.
fn is_about_servers(propose: &Propose, body: &PlanBody) -> bool {
    let has_other_goal = propose.goal.is_some()
        || propose.move_slots.is_some()
        || propose.reverts.is_some()
        || propose.switchover.is_some()
        || propose.repair
        || !propose.remove.is_empty();
    let has_share = |shard: &ShardChange| (shard.quota.floor()..=shard.quota.ceil()).contains(&shard.after.into());
    let is_settled =
        |shard: &ShardChange| if shard.state == ShardState::Draining { shard.after == 0 } else { has_share(shard) };
    !has_other_goal && body.shards.iter().all(is_settled)
}

fn describe_no_plan(
    cluster: &Cluster,
    propose: &Propose,
    body: PlanBody,
    keeps_slots: bool,
    facts: Option<&Facts>,
) -> String {
    let keeps_slots = keeps_slots || is_about_servers(propose, &body);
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
fn may_be_unpaced(cluster: &Cluster, propose: &Propose, lost: &BTreeSet<ShardId>) -> bool {
    !cluster.driver.capabilities().moves_data
        && propose.reverts.is_none()
        && !propose.repair
        && propose.switchover.is_none()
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
    propose: &Propose,
    scope: &Resizes,
    limits: &Limits,
    observations: Option<&Observations>,
) -> Result<PlanBody, ControlError> {
    let facts = observations.map(|observations| &observations.facts);
    let NodeActions { replica_moves, primaries, removals, .. } = propose.node_actions.clone().unwrap_or_default();
    let mut promotions = promotions(cluster, facts, &replica_moves);
    promote_placed(&mut promotions, cluster, facts, &primaries);
    // A switchover would lose the primary's open slots, and needs a cluster that can vote.
    let is_settled = |facts: &&Facts| promotions.is_empty() && facts.drift.iter().all(|drift| drift.slots.is_empty());
    if let Some(facts) = facts.filter(|_| propose.repair_options.changes_topology).filter(is_settled) {
        recovery::add_key_promotions(&mut promotions, cluster, facts);
    }
    // Servers join first, so that a failed join costs no failover. But a primary with a disk error cannot be copied.
    let (urgent, promotions): (Vec<_>, Vec<_>) = promotions.into_iter().partition(|kind| {
        matches!(kind, ActionKind::Promote { from, to, .. }
                if has_disk_error(facts, from) && cluster.has_joined(to))
    });
    let body = planner::assemble(&AssemblyInput {
        input,
        goal: propose.goal,
        scope,
        move_slots: resolve_move(cluster, propose)?.as_ref(),
        objective: propose.choice.objective.unwrap_or_default(),
        limits,
        history: &history::owner_history(cluster, None),
        promotions: &promotions,
    })?;
    let body = planner::with_leading_waves(body, order_replica_moves(cluster, replica_moves));
    let body = planner::with_leading_waves(body, joins(cluster));
    let mut body = planner::with_leading_waves(body, vec![urgent]);
    let repairs = propose.repair_options.changes_topology || recovery::has_lost_primary(cluster);
    if let Some(observations) = observations.filter(|_| repairs) {
        body = recovery::add_slot_repairs(body, cluster, &observations.repairs, &observations.facts);
        body = recovery::add_node_repairs(body, cluster, propose, &observations.nodes, &observations.facts);
    }
    let mut removals = order_removals(cluster, &body, &removals, propose.goal)?;
    removals.retain(|node| cluster.needs_plan_to_remove(node));
    Ok(planner::with_removals(body, removals))
}

/// Returns the drained nodes whose removal changes no server, and therefore needs no action.
fn list_record_removals(cluster: &Cluster, body: &PlanBody, propose: &Propose) -> Result<Vec<NodeId>, Rejection> {
    let Some(actions) = &propose.node_actions else {
        return Ok(Vec::new());
    };
    let mut removals = order_removals(cluster, body, &actions.removals, propose.goal)?;
    removals.retain(|node| !cluster.needs_plan_to_remove(node));
    Ok(removals)
}

/// Groups the moves into waves. Skips those that are done or have become impossible since an earlier plan had them.
fn order_replica_moves(cluster: &Cluster, mut moves: Vec<(NodeId, ShardId)>) -> Vec<Vec<ActionKind>> {
    moves.retain(|(node, to)| {
        let is_elsewhere = |shard: &Shard| shard.id != *to && shard.primary != *node;
        cluster.shards.contains_key(to) && cluster.shard_of(node).is_some_and(|shard| is_elsewhere(&shard.value))
    });
    if moves.is_empty() {
        return Vec::new();
    }
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let is_active = |node: &NodeId| rank(cluster, node) == 2;
    planner::order_replica_moves(&shards, is_active, |shard| is_active(&shard.primary), moves)
}

/// Returns those of `nodes` that are drained, in the order in which they can leave after the actions of `body`:
/// replicas first. The replicas of a primary leave with it.
///
/// # Errors
/// Fails if one of them still serves slots after `body`.
fn order_removals(
    cluster: &Cluster,
    body: &PlanBody,
    nodes: &[NodeId],
    goal: Option<Goal>,
) -> Result<Vec<NodeId>, Rejection> {
    let is_drained = |node: &&NodeId| cluster.is_drained(node);
    let promoted = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { shard, to, .. } => Some((shard, to)),
        _ => None,
    });
    let promoted: BTreeMap<&ShardId, &NodeId> = promoted.collect();
    let mut ordered = BTreeSet::new();
    for node in nodes.iter().filter(is_drained) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        let primary = promoted.get(&shard.id).copied().unwrap_or(&shard.primary);
        let slots = body.shards.iter().find(|change| change.id == shard.id).map_or(0, |change| change.after);
        // A move budget asks for a drain in steps.
        if slots > 0 && shard.state == ShardState::Draining && matches!(goal, Some(Goal::Budget { .. })) {
            continue;
        }
        if primary != node {
            ordered.insert((false, node));
            continue;
        }
        if slots > 0 {
            return Err(Rejection::conflict(format!(
                "cannot remove {}: it would keep {}, because they are pinned or the goal limits the moves; to drain it \
                 in part, set the option `keep`",
                cluster.nodes[node].value,
                plural(slots as usize, "slot")
            )));
        }
        ordered.extend(shard.nodes().filter(is_drained).map(|member| (member == primary, member)));
    }
    Ok(ordered.into_iter().map(|(_, node)| node.clone()).collect())
}

/// Returns the waves of actions that join the new nodes: the primaries, then the replicas. The first node of a cluster
/// joins alone, so that the others have a peer to meet.
fn joins(cluster: &Cluster) -> Vec<Vec<ActionKind>> {
    let mut waves = vec![Vec::new(); 3];
    let mut has_members = cluster.unjoined.len() < cluster.nodes.len();
    for node in cluster.unjoined.keys().filter(|node| will_join(cluster, node)) {
        let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
        let replica_of = (shard.primary != *node).then(|| shard.id.clone());
        let wave = if replica_of.is_some() { 2 } else { usize::from(std::mem::replace(&mut has_members, true)) };
        waves[wave].push(ActionKind::Join { node: node.clone(), replica_of });
    }
    waves
}

/// Returns whether the next plan joins this unjoined node: it is active, or an active replica needs it as its primary.
pub fn will_join(cluster: &Cluster, node: &NodeId) -> bool {
    let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
    rank(cluster, node) == 2 || shard.primary == *node && shard.state == ShardState::Active
}

/// Returns the actions that remove the nodes of `propose`, replicas first. Skips the nodes that
/// are already gone.
///
/// # Errors
/// Fails if slots or replicas depend on one of the nodes.
pub fn removals(cluster: &Cluster, propose: &Propose) -> Result<Vec<ActionKind>, Rejection> {
    let is_primary = |node: &NodeId| cluster.shard_of(node).is_some_and(|shard| shard.value.primary == *node);
    let nodes = propose.remove.iter().filter(|node| cluster.has_joined(node));
    let nodes: BTreeSet<(bool, &NodeId)> = nodes.map(|node| (is_primary(node), node)).collect();
    cluster.check_removals(nodes.iter().map(|(_, node)| *node))?;
    Ok(nodes.into_iter().map(|(_, node)| ActionKind::Remove { node: node.clone() }).collect())
}

/// Plans the removal of nodes, one at a time, after the join of the replicas that `changes` add in their places.
fn plan_removal(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    changes: &[Change],
    propose: &Propose,
) -> Result<PlanBody, ControlError> {
    let waves = removals(cluster, propose)?.into_iter().map(|action| vec![action]).collect();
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
fn repair(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    observations: Option<&Observations>,
    propose: &Propose,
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
    let mut slots =
        if propose.clean_up { BTreeMap::new() } else { cover_unclaimed_slots(cluster, &observations.facts) };
    slots.extend(observations.repairs.iter().filter(is_current).map(|(slot, owner)| (*slot, owner.clone())));
    let body = planner::repair(input, &slots, limits)?;
    let mut body = recovery::add_node_repairs(body, cluster, propose, &observations.nodes, &observations.facts);
    let slot_drift = observations.facts.drift.iter().find(|drift| !drift.slots.is_empty());
    if let Some(drift) = slot_drift.filter(|_| body.actions.is_empty()) {
        body.no_plan_reason =
            Some(format!("a repair cannot fix this drift: {drift}; the check command shows what to do"));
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

fn plan_revert(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    record: &PlanRecord,
) -> Result<PlanBody, ControlError> {
    // Revert only what was completed. Another plan may have moved the remaining slots.
    let mut original = record.plan.body.clone();
    original.actions.clear();
    if let Some(rollout) = &record.rollout {
        for part in record.plan.body.actions.iter().filter_map(|action| rollout.completed_part(action)) {
            original.actions.push(part.into_owned());
        }
    }
    let impossible =
        |reason: String| Rejection::conflict(format!("plan {} cannot be reverted: {reason}", record.plan.id));
    let body = planner::revert(input, &original, limits).map_err(|error| match error {
        PlanError::CannotRevert { .. } => ControlError::from(impossible(error.to_string())),
        other => other.into(),
    })?;
    let draining = |id: &ShardId| input.shards.iter().any(|s| s.id == *id && s.state == ShardState::Draining);
    if let Some(origin) = body.actions.iter().filter_map(|action| action.kind.target()).find(|id| draining(id)) {
        return Err(
            impossible(format!("slots would return to shard {origin}, which is draining: undrain it first")).into()
        );
    }
    if let Some(reason) = describe_unreturned_slot(cluster, &original, &body) {
        return Err(impossible(format!("{reason}, or request a move of the slots that should return")).into());
    }
    let roles = revert_roles(cluster, record);
    if let Some(reason) = cluster.role_conflict(roles.iter().flatten()) {
        return Err(impossible(format!("{reason}: undrain another of its nodes first")).into());
    }
    let body = planner::with_leading_waves(body, roles);
    if let Some(reason) = missing_primary_reason(cluster, record) {
        let advice = if body.actions.is_empty() { "" } else { "; request the other changes without a revert" };
        return Err(impossible(reason + advice).into());
    }
    planner::check_revert(input, &original, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Describes a slot that `original` has moved, and that is not back on its source after `revert`.
fn describe_unreturned_slot(cluster: &Cluster, original: &PlanBody, revert: &PlanBody) -> Option<String> {
    let returning = revert.moved_slots();
    original.actions.iter().find_map(|action| {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { return None };
        let mut slots = ranges.iter().flat_map(|range| range.slots());
        let slot = slots.find(|slot| !returning.contains(*slot) && cluster.table.owner(*slot) != Some(from))?;
        Some(match cluster.table.owner(slot) {
            Some(owner) if owner == to => format!("slot {slot} is pinned to shard {to}: remove the pin"),
            Some(owner) => format!("slot {slot} has since moved to shard {owner}: revert that move first"),
            None => format!("slot {slot} has no owner: assign it first"),
        })
    })
}

/// Returns the actions that undo a plan's promotions and replica moves, grouped into waves that run in order. Skips
/// changes that are no longer in effect and nodes that are not active. Promotions are undone first, because a node
/// cannot move to another shard while it is a primary.
fn revert_roles(cluster: &Cluster, record: &PlanRecord) -> Vec<Vec<ActionKind>> {
    let Some(rollout) = &record.rollout else { return Vec::new() };
    let done = |action: &&Action| rollout.state_of(action.id) == Some(ActionState::Done);
    let is_active = |node: &NodeId| rank(cluster, node) == 2;
    let invert = |(shard, from, to): (&ShardId, &NodeId, &NodeId)| {
        is_active(from).then(|| ActionKind::Promote { shard: shard.clone(), from: to.clone(), to: from.clone() })
    };
    let failbacks: Vec<ActionKind> = current_promotions(cluster, record).filter_map(invert).collect();
    let mut moved = Vec::new();
    for action in record.plan.body.actions.iter().filter(done) {
        let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
        let Some(origin) = rollout.actions.get(&action.id).and_then(|progress| progress.came_from.as_ref()) else {
            continue;
        };
        let current = cluster.shard_of(node).map(|shard| &shard.value);
        let is_demoted = |kind: &ActionKind| matches!(kind, ActionKind::Promote { from, .. } if from == node);
        let still_there = current.is_some_and(|current| {
            current.id == *shard && (current.primary != *node || failbacks.iter().any(is_demoted))
        });
        let can_return = cluster.shards.get(origin).is_some_and(|origin| origin.value.state == ShardState::Active);
        if still_there && can_return && is_active(node) {
            moved.push((node.clone(), origin.clone()));
        }
    }
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let has_active_primary = |shard: &Shard| {
        let promotes = |kind: &ActionKind| matches!(kind, ActionKind::Promote { shard: of, .. } if *of == shard.id);
        is_active(&shard.primary) || failbacks.iter().any(promotes)
    };
    let returns = planner::order_replica_moves(&shards, is_active, has_active_primary, moved);
    std::iter::once(failbacks).chain(returns).collect()
}

/// Returns a plan's completed promotions that are still in effect, as (shard, old primary, new primary).
fn current_promotions<'a>(
    cluster: &'a Cluster,
    record: &'a PlanRecord,
) -> impl Iterator<Item = (&'a ShardId, &'a NodeId, &'a NodeId)> {
    let rollout = record.rollout.iter();
    let done = rollout.flat_map(|rollout| rollout.in_state(&[ActionState::Done]));
    done.filter_map(move |id| record.plan.body.action(id)).filter_map(move |action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        let current = &cluster.shards.get(shard)?.value;
        (current.primary == *to && current.replicas.contains(from)).then_some((shard, from, to))
    })
}

/// If the plan demoted a primary that is now lost or removed, returns a message saying why a revert cannot restore it.
fn missing_primary_reason(cluster: &Cluster, record: &PlanRecord) -> Option<String> {
    let rollout = record.rollout.as_ref()?;
    let mut done = rollout.in_state(&[ActionState::Done]).filter_map(|id| record.plan.body.action(id));
    done.find_map(|action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        cluster.shards.get(shard).filter(|current| current.value.primary == *to)?;
        let reason = match cluster.nodes.get(from).map(|node| node.value.state) {
            None => "was removed",
            Some(NodeState::Lost) => "is lost: undrain it after it recovers",
            Some(NodeState::Active | NodeState::Draining) => return None,
        };
        Some(format!("node {from}, which was the primary of shard {shard}, {reason}"))
    })
}

/// Returns the changes that a revert needs: it undrains the shards and primaries that its plan drained. Shards whose
/// nodes are all lost are skipped.
pub fn undrains(cluster: &Cluster, reverted: &PlanId) -> Result<Vec<Change>, Rejection> {
    let record = revertible_record(cluster, reverted)?;
    let drained = &record.plan.intent.drain;
    let shards = drained.iter().filter_map(|id| cluster.shards.get(id)).map(|shard| &shard.value);
    let can_return =
        |shard: &&Shard| shard.state == ShardState::Draining && shard.nodes().any(|node| rank(cluster, node) > 0);
    let shards = shards.filter(can_return).map(|shard| Change::UndrainShard { shard: shard.id.clone() });
    // A list of servers or a switchover can replace a primary without draining it. If a later request drained that
    // node, the revert must not undrain it.
    let was_drained = |id: &NodeId| {
        let drains = |change: &Edit| matches!(change, Edit::SetState { node, .. } if node == id);
        let is_placed = record.request.options.node_actions.iter().any(|actions| !actions.primaries.is_empty());
        !is_placed && !record.plan.intent.switchover || record.edits.iter().any(drains)
    };
    let primaries = current_promotions(cluster, record).map(|(_, from, _)| from);
    let primaries = primaries.filter(|&node| rank(cluster, node) == 1 && was_drained(node));
    Ok(shards.chain(primaries.map(|node| Change::UndrainNode { node: node.clone() })).collect())
}

/// Returns the record of a plan that has ended after executing fully or partly.
fn revertible_record<'a>(cluster: &'a Cluster, id: &PlanId) -> Result<&'a PlanRecord, Rejection> {
    let record = cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?;
    if matches!(record.state, PlanState::Succeeded | PlanState::CompletedWithDataLoss | PlanState::Aborted) {
        Ok(record)
    } else {
        let plan = id.to_string();
        let state = record.state.as_str().to_owned();
        Err(Rejection::PlanState { plan, state, verb: "revert".to_owned() })
    }
}

/// Returns the draining shards of which no node has the data.
pub fn lost_shards(cluster: &Cluster) -> BTreeSet<ShardId> {
    let is_lost = |node: &NodeId| !cluster.may_hold_data(node);
    let shards = cluster.shards.values().map(|shard| &shard.value);
    let lost = shards.filter(|shard| shard.state == ShardState::Draining && shard.nodes().all(is_lost));
    lost.map(|shard| shard.id.clone()).collect()
}

/// Returns a promotion for each shard that has a replica in a better state than its primary (active is better than
/// draining, which is better than lost). Among replicas in the same state, one outside maintenance is preferred,
/// then a healthy one, and then the most up-to-date one. A replica that moves to another shard is no candidate.
fn promotions(cluster: &Cluster, facts: Option<&Facts>, replica_moves: &[(NodeId, ShardId)]) -> Vec<ActionKind> {
    let shards = cluster.shards.values().map(|shard| &shard.value);
    shards
        .filter_map(|shard| {
            let is_healthy = |node: &NodeId| cluster.health_status(node) == HealthStatus::Healthy;
            let fitness = |node: &&NodeId| {
                let (is_linked, offset) = sync_status(facts, node);
                // A link to a lost primary seems up only if the replica was cut off before the failure.
                let catches_up = is_linked && rank(cluster, &shard.primary) > 0;
                // The offset of a node that is no replica says nothing about the shard's data.
                let copy =
                    facts.and_then(|facts| facts.nodes.get(*node)).map(|node| (node.keys > Some(0), node.is_replica()));
                let is_ready = catches_up && !has_disk_error(facts, node);
                (rank(cluster, node), !cluster.is_reserved(node), is_healthy(node), is_ready, catches_up, copy, offset)
            };
            // A new replica gets its data from the primary when it joins. A cache needs no data.
            let can_sync = rank(cluster, &shard.primary) > 0 || !cluster.driver.capabilities().moves_data;
            let returns = |node: &NodeId| facts.is_some_and(|facts| facts.returning.contains(node));
            let will_have_data =
                |node: &&NodeId| cluster.has_joined(node) || returns(node) || can_sync && will_join(cluster, node);
            let stays = |node: &&NodeId| replica_moves.iter().all(|(moved, to)| moved != *node || *to == shard.id);
            let best = shard.replicas.iter().rev().filter(will_have_data).filter(stays).max_by_key(fitness)?;
            (rank(cluster, best) > rank(cluster, &shard.primary)).then(|| ActionKind::Promote {
                shard: shard.id.clone(),
                from: shard.primary.clone(),
                to: best.clone(),
            })
        })
        .collect()
}

/// Promotes the `primaries` that the placement of a list has chosen, in place of other replicas of their shards.
///
/// Does nothing if one of them cannot take over, because the others alone could crowd another host.
fn promote_placed(
    promotions: &mut Vec<ActionKind>,
    cluster: &Cluster,
    facts: Option<&Facts>,
    primaries: &[(NodeId, ShardId)],
) {
    let mut placed = BTreeMap::new();
    for (node, id) in primaries {
        let Some(shard) = cluster.shards.get(id).map(|shard| &shard.value) else { return };
        if shard.primary == *node {
            continue;
        }
        // A node that arrives with this plan is synchronized by its own action.
        let arrives = !cluster.has_joined(node) || !shard.replicas.contains(node);
        let (is_linked, _) = sync_status(facts, node);
        let has_source = cluster.may_hold_data(&shard.primary) && !has_disk_error(facts, &shard.primary);
        let is_active = cluster.nodes.get(node).is_some_and(|node| node.value.state == NodeState::Active);
        let is_fit = is_active && !cluster.is_reserved(node) && !has_disk_error(facts, node);
        if !(has_source && is_fit && (arrives || is_linked)) {
            return;
        }
        placed.insert(id, ActionKind::Promote { shard: id.clone(), from: shard.primary.clone(), to: node.clone() });
    }
    promotions.retain(|kind| !matches!(kind, ActionKind::Promote { shard, .. } if placed.contains_key(shard)));
    promotions.extend(placed.into_values());
}

/// Ranks a node as a candidate for primary: 2 if active, 1 if draining, 0 if lost.
fn rank(cluster: &Cluster, node: &NodeId) -> u8 {
    match cluster.nodes.get(node).map(|node| node.value.state) {
        Some(NodeState::Active) => 2,
        Some(NodeState::Draining) => 1,
        Some(NodeState::Lost) | None => 0,
    }
}

/// Returns whether a replica is reachable and connected to its primary, and its replication offset.
fn sync_status(facts: Option<&Facts>, node: &NodeId) -> (bool, u64) {
    let replica = facts.and_then(|facts| facts.nodes.get(node)).filter(|replica| replica.outage().is_none());
    replica.map_or((false, 0), |replica| (replica.is_linked_replica(), replica.offset.unwrap_or(0)))
}

fn has_disk_error(facts: Option<&Facts>, node: &NodeId) -> bool {
    facts.and_then(|facts| facts.nodes.get(node)).is_some_and(|node| node.has_disk_error)
}

/// Summarizes the plan's purpose: its goal, and the shards that it adds, drains or reweights.
fn intent(cluster: &Cluster, changes: &[Change], propose: &Propose, scope: Option<Resizes>) -> Intent {
    let goal = propose.goal.unwrap_or(Goal::EXACT_BALANCE);
    let reason = propose.reason.clone();
    let switchover = propose.switchover.is_some();
    if propose.repair || !propose.remove.is_empty() || switchover {
        // Such a plan adds, drains and reweights no shards, so leave those lists empty.
        return Intent {
            goal,
            scope,
            move_slots: None,
            add: vec![],
            drain: vec![],
            remove: vec![],
            reweight: vec![],
            reason,
            switchover,
            roll: None,
            shutdown: false,
        };
    }
    let counts: BTreeMap<&ShardId, u32> = cluster.table.shards().iter().zip(cluster.table.counts()).collect();
    let slots = |shard: &Shard| counts.get(&shard.id).copied().unwrap_or(0);
    let shards = || cluster.shards.values().map(|shard| &shard.value);
    let empty = |shard: &&Shard| shard.state == ShardState::Active && shard.weight.get() > 0 && slots(shard) == 0;
    let edits = cluster.list_edits();
    let added = edits.iter().filter_map(|change| match change {
        Edit::AddNode { node, .. } => Some(node),
        _ => None,
    });
    let added: BTreeSet<&NodeId> = added.chain(cluster.unjoined.keys()).collect();
    let existed = |shard: &Shard| {
        !added.contains(&shard.primary)
            && changes.iter().any(|change| match change {
                Change::UndrainShard { shard: id } | Change::SetShard { shard: id, weight: Some(_), .. } => {
                    *id == shard.id
                }
                Change::UndrainNode { node } => shard.nodes().any(|member| member == node),
                _ => false,
            })
    };
    let leaving = |shard: &&Shard| shard.state == ShardState::Draining && slots(shard) > 0;
    let requested = changes.iter().filter_map(|change| match change {
        Change::SetShard { shard, weight: Some(weight), .. } => Some((shard.clone(), *weight)),
        _ => None,
    });
    let reweight: BTreeMap<ShardId, Weight> = requested.collect();
    Intent {
        goal,
        scope,
        move_slots: None,
        // Do not list an empty shard as added if a revert or an undrain is only refilling it.
        add: shards()
            .filter(|shard| {
                propose.reverts.is_none() && !propose.repair_options.changes_topology && empty(shard) && !existed(shard)
            })
            .filter(|shard| propose.move_slots.is_none() || added.contains(&shard.primary))
            .map(|shard| (shard.id.clone(), shard.weight))
            .collect(),
        drain: shards()
            .filter(leaving)
            .filter(|_| propose.move_slots.is_none())
            .map(|shard| shard.id.clone())
            .collect(),
        remove: Vec::new(),
        reweight: reweight.into_iter().collect(),
        reason,
        switchover,
        roll: None,
        shutdown: false,
    }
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

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{ClusterName, DriverKind, NodeFacts, ReplicaFacts, ReplicationRole};

    use super::*;
    use crate::state::State;
    use crate::state::fixture::{command, create, id};

    #[test]
    fn lost_primary_is_replaced_by_the_replica_with_the_most_writes() {
        let [old, cut_off, current] = ["a", "b", "c"].map(|digit| id::<NodeId>(&digit.repeat(40)));
        let text = format!(
            "{old} h:1@2 master - 0 0 1 connected 0-16383\n{cut_off} h:3@4 slave {old} 0 0 1 connected\n\
             {current} h:5@6 slave {old} 0 0 1 connected\n"
        );
        let imported = slotkeeper_cluster_nodes::adopt(text.as_bytes(), None).unwrap();
        let import =
            Change::Import { nodes: imported.nodes, shards: imported.shards, table: imported.table, replaces: None };
        let mut state = State::default();
        state.apply(&command(0, create("main", DriverKind::Redis))).outcome.unwrap();
        let cluster = state.clusters[&id::<ClusterName>("main")].with_changes(&[import]).unwrap();
        let replica = |is_linked, offset| NodeFacts {
            role: ReplicationRole::Replica(ReplicaFacts { is_linked, ..ReplicaFacts::default() }),
            offset: Some(offset),
            ..NodeFacts::default()
        };
        let nodes = [(cut_off.clone(), replica(true, 100)), (current.clone(), replica(false, 400))].into();
        let facts = Facts { nodes, ..Facts::default() };
        for (lost, expected) in [(true, &current), (false, &cut_off)] {
            let drained = cluster.with_changes(&[Change::DrainNode { node: old.clone(), lost }]).unwrap();
            assert_eq!(promotions(&drained, Some(&facts), &[])[0].nodes(), [&old, expected]);
        }
    }
}
