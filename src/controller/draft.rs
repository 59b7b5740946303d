//! From a cluster as it is desired to a complete plan: which shards are lost, which replicas take over, the planner, its
//! independent checker, the checks a reviewer reads.

use std::collections::{BTreeMap, BTreeSet};

use sha2::{Digest as _, Sha256};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::block_in_place;

use super::seen::Seen;
use super::{Caller, Change, Cluster, ControlError, PlanRecord, Propose, fresh, memory};
use crate::domain::{
    Action, ActionKind, ActionState, Base, Instant, Intent, Invalid, Limits, NodeId, NodeState, Plan, PlanBody, PlanId,
    PlanState, Rejection, Shard, ShardId, ShardState, Slot, Statistics, Weight,
};
use crate::plan::{self, Facts, Input, Looked, PlacementInput, PlanError};

/// Most bytes of a plan as JSON: what fits into one entry of the log.
const PLAN_BYTES_MAX: usize = 512 * 1024;

/// A plan, or why there is none.
#[derive(Default)]
pub struct Draft {
    pub plan: Option<Plan>,
    pub empty_because: Option<String>,
}

/// Computes the plan that takes a cluster (with the changes made already) to what is desired.
pub fn draft(
    cluster: &Cluster,
    changes: &[Change],
    propose: &Propose,
    caller: &Caller,
    now: Instant,
    random: &dyn Fn() -> fresh::Bits,
    seen: Option<&Seen>,
) -> Result<Draft, ControlError> {
    let limits = propose.limits.clone().unwrap_or_else(|| cluster.policy.limits.clone());
    limits.validate().map_err(|invalid| Rejection::invalid("limits", &invalid))?;
    let shards: Vec<Shard> = cluster.shards.values().map(|shard| shard.value.clone()).collect();
    let lost = lost_shards(cluster);
    let statistics = propose.choice.statistics.as_deref();
    timely(statistics, now)?;
    let input = Input { table: &cluster.table, shards: &shards, lost: &lost, statistics };
    let facts = seen.map(|seen| &seen.facts);
    let mut body = match &propose.reverts {
        None if propose.repair => repair(cluster, &input, &limits, seen)?,
        Some(reverted) => reverse(cluster, &input, &limits, finished(cluster, reverted)?)?,
        None => aside(|| forward(cluster, &input, propose, &limits, facts))?,
    };
    if body.actions.is_empty() {
        let mut because = body.empty_because.unwrap_or_else(|| "every shard has its share".to_owned());
        if body.placement.is_some() {
            because += ", and every copy is where it is asked for";
        }
        return Ok(Draft { plan: None, empty_because: Some(because) });
    }
    estimate(&mut body, seen);
    body.summary.eta_seconds = plan::eta_seconds(&body, &limits, cluster.driver);
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let checks = plan::checks(&Looked {
        input,
        nodes: &nodes,
        moving: cluster.moving.len(),
        notes: &[],
        driver: cluster.driver,
        body: &body,
        goal: propose.goal,
        limits: &limits,
        reverts: propose.reverts.is_some(),
        facts,
    });
    let free = cluster.policy.is_small(&body) && !checks.iter().any(|check| check.needs_ack);
    let plan = Plan {
        id: fresh_id(cluster, changes, random),
        supersedes: propose.supersedes.clone(),
        reverts: propose.reverts.clone(),
        intent: intent(cluster, changes, propose),
        base: Base {
            cluster_id: cluster.id.clone(),
            version: cluster.version(),
            fingerprint: cluster.fingerprint(&body.moved_slots()),
        },
        body,
        checks,
        limits,
        approvals_required: if free { 0 } else { cluster.policy.approvals },
        author_may_approve: cluster.policy.author_may_approve,
        author: caller.principal.clone(),
        created_at: now,
        expires_at: now.plus_ms(cluster.policy.ttl_ms),
    };
    bounded(&plan)?;
    Ok(Draft { plan: Some(plan), empty_because: None })
}

/// Statistics must be of today: a plan on old ones would move the wrong slots.
fn timely(statistics: Option<&Statistics>, now: Instant) -> Result<(), Rejection> {
    let Some(taken_at) = statistics.and_then(Statistics::taken_at) else { return Ok(()) };
    let hours = now.since_ms(taken_at) / 3_600_000;
    let fault = if now.since_ms(taken_at) > Statistics::AGE_MAX_MS {
        format!("they were taken {hours} hours ago, and older than 24 is too old to plan by: measure again")
    } else if taken_at.since_ms(now) > Statistics::AHEAD_MAX_MS {
        "they were taken in the future: compare the clocks".to_owned()
    } else {
        return Ok(());
    };
    Err(Rejection::invalid("statistics.taken_at", &Invalid::new("statistics", fault)))
}

/// Balancing load takes up to a second now and then: what else this thread has to do goes on elsewhere meanwhile.
fn aside<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => block_in_place(work),
        _ => work(),
    }
}

/// The planner's body for the goal, with the actions about roles before it, checked by the independent checker.
fn forward(
    cluster: &Cluster,
    input: &Input<'_>,
    propose: &Propose,
    limits: &Limits,
    facts: Option<&Facts>,
) -> Result<PlanBody, ControlError> {
    let memory = memory::remembered(cluster, None);
    let objective = propose.choice.objective.unwrap_or_default();
    let body = plan::plan_remembering(input, propose.goal, objective, limits, &memory)?;
    let Some(goal) = propose.placement else {
        let body = plan::with_leading_actions(body, promotions(cluster, facts, |_| true));
        plan::check(input, propose.goal, limits, &body).map_err(ControlError::PlanDefect)?;
        return Ok(body);
    };
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let members = PlacementInput { shards: input.shards, nodes: &nodes };
    let placed = plan::place(&members, goal)?;
    // Shards that are to be emptied are not placed, but a dead primary of one is replaced all the same.
    let mut waves = vec![promotions(cluster, facts, |shard| shard.state == ShardState::Draining)];
    waves.extend(placed.waves);
    let mut body = plan::with_leading_waves(body, waves);
    body.placement = Some(placed.placement);
    plan::check(input, propose.goal, limits, &body).map_err(ControlError::PlanDefect)?;
    plan::check_placement(&members, goal, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// Most slots that one plan repairs, an action each: what fits into a command.
const REPAIRED_MAX: usize = 4_096;

/// The slots that the nodes have otherwise than the table, brought back to it; those that it gives to nobody, taken into it.
fn repair(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    seen: Option<&Seen>,
) -> Result<PlanBody, ControlError> {
    let Some(seen) = seen else {
        let (name, driver) = (&cluster.name, cluster.driver.as_str());
        let why = format!("cluster {name} has driver {driver}, which does not ask its nodes: nothing can be repaired");
        return Err(Rejection::conflict(why).into());
    };
    if seen.repairs.len() > REPAIRED_MAX {
        let count = seen.repairs.len();
        let why = format!(
            "{count} slots are not where the table has them, and one plan repairs {REPAIRED_MAX}: move them back with redis-cli --cluster \
             reshard, or take the table from the nodes (cluster import --replace --seed HOST:PORT)"
        );
        return Err(Rejection::conflict(why).into());
    }
    // The table may have gone on since the nodes were asked.
    let stands = |(slot, owner): &(&Slot, &ShardId)| {
        cluster.shards.contains_key(*owner) && cluster.table.owner(**slot).is_none_or(|now| now == *owner)
    };
    let slots = seen.repairs.iter().filter(stands).map(|(slot, owner)| (*slot, owner.clone())).collect();
    let mut body = plan::repair(input, &slots, limits)?;
    let astray = seen.facts.drift.iter().find(|drift| !drift.slots.is_empty());
    if let Some(drift) = astray.filter(|_| body.actions.is_empty()) {
        body.empty_because = Some(format!("no repair helps here, see cluster check: {}", drift.what));
    }
    plan::check_repair(input, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// What moves, as far as a sample of the nodes tells it and no statistics do.
fn estimate(body: &mut PlanBody, seen: Option<&Seen>) {
    let Some(sample) = seen.map(|seen| &seen.facts.sample).filter(|_| body.summary.keys_est.is_none()) else { return };
    let moves = |action: &&Action| matches!(action.kind, ActionKind::MoveSlots { .. });
    let ranges = body.actions.iter().filter(moves).flat_map(|action| action.kind.ranges());
    let keys = sample.keys_in(ranges.flat_map(|range| range.slots()));
    body.summary.keys_est = keys.filter(|_| body.summary.slots > 0);
    body.summary.bytes_est = body.summary.keys_est.and_then(|keys| sample.bytes_of(keys));
}

fn reverse(
    cluster: &Cluster,
    input: &Input<'_>,
    limits: &Limits,
    record: &PlanRecord,
) -> Result<PlanBody, ControlError> {
    // What it did not come to, another plan may have done since.
    let mut original = record.plan.body.clone();
    let done = |id| record.rollout.as_ref().and_then(|rollout| rollout.state_of(id)) == Some(ActionState::Done);
    original.actions.retain(|action| done(action.id));
    let impossible = |why: String| Rejection::conflict(format!("plan {} cannot be undone: {why}", record.plan.id));
    let body = plan::revert(input, &original, limits).map_err(|error| match error {
        PlanError::NoWayBack { .. } => ControlError::from(impossible(error.to_string())),
        other => other.into(),
    })?;
    let draining = |id: &ShardId| input.shards.iter().any(|s| s.id == *id && s.state == ShardState::Draining);
    if let Some(home) = body.actions.iter().filter_map(|action| action.kind.target()).find(|id| draining(id)) {
        return Err(
            impossible(format!("slots would go back to shard {home}, which is draining: undrain it first")).into()
        );
    }
    let roles = roles_back(cluster, record);
    if let Some(why) = cluster.unmet_roles(roles.iter().flatten()) {
        return Err(impossible(format!("{why}: undrain another of its nodes first")).into());
    }
    let body = plan::with_leading_waves(body, roles);
    if let Some(why) = primary_away(cluster, record).filter(|_| body.actions.is_empty()) {
        return Err(impossible(why).into());
    }
    plan::check_revert(input, &original, limits, &body).map_err(ControlError::PlanDefect)?;
    Ok(body)
}

/// The promotions and the changes of shard that were carried out, the other way round, as far as they still stand and the
/// nodes are active. Primaries hand over before they leave.
fn roles_back(cluster: &Cluster, record: &PlanRecord) -> Vec<Vec<ActionKind>> {
    let Some(rollout) = &record.rollout else { return Vec::new() };
    let done = |action: &&Action| rollout.state_of(action.id) == Some(ActionState::Done);
    let is_active = |node: &NodeId| rank(cluster, node) == 2;
    let back = |(shard, from, to): (&ShardId, &NodeId, &NodeId)| {
        is_active(from).then(|| ActionKind::Promote { shard: shard.clone(), from: to.clone(), to: from.clone() })
    };
    let handed_over: Vec<ActionKind> = promoted(cluster, record).filter_map(back).collect();
    let mut moved = Vec::new();
    for action in record.plan.body.actions.iter().filter(done) {
        let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
        let Some(home) = rollout.actions.get(&action.id).and_then(|progress| progress.came_from.as_ref()) else {
            continue;
        };
        let now = cluster.shard_of(node).map(|shard| &shard.value);
        let hands_over = |kind: &ActionKind| matches!(kind, ActionKind::Promote { from, .. } if from == node);
        let still_there =
            now.is_some_and(|now| now.id == *shard && (now.primary != *node || handed_over.iter().any(hands_over)));
        let can_return = cluster.shards.get(home).is_some_and(|home| home.value.state == ShardState::Active);
        if still_there && can_return && is_active(node) {
            moved.push((node.clone(), home.clone()));
        }
    }
    let shards: Vec<&Shard> = cluster.shards.values().map(|shard| &shard.value).collect();
    let is_led = |shard: &Shard| {
        let takes_over = |kind: &ActionKind| matches!(kind, ActionKind::Promote { shard: of, .. } if *of == shard.id);
        is_active(&shard.primary) || handed_over.iter().any(takes_over)
    };
    let returns = plan::staggered(&shards, is_active, is_led, moved);
    std::iter::once(handed_over).chain(returns).collect()
}

/// The promotions that a plan carried out and that still stand: the shard, its primary before, and the one since.
fn promoted<'a>(
    cluster: &'a Cluster,
    record: &'a PlanRecord,
) -> impl Iterator<Item = (&'a ShardId, &'a NodeId, &'a NodeId)> {
    let rollout = record.rollout.iter();
    let done = rollout.flat_map(|rollout| rollout.in_state(&[ActionState::Done]));
    done.filter_map(move |id| record.plan.body.action(id)).filter_map(move |action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        let now = &cluster.shards.get(shard)?.value;
        (now.primary == *to && now.replicas.contains(from)).then_some((shard, from, to))
    })
}

/// Why a shard cannot be handed back to the primary that a plan replaced.
fn primary_away(cluster: &Cluster, record: &PlanRecord) -> Option<String> {
    let rollout = record.rollout.as_ref()?;
    let mut done = rollout.in_state(&[ActionState::Done]).filter_map(|id| record.plan.body.action(id));
    done.find_map(|action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        cluster.shards.get(shard).filter(|now| now.value.primary == *to)?;
        let why = match cluster.nodes.get(from).map(|node| node.value.state) {
            None => "was removed",
            Some(NodeState::Lost) => "is lost: undrain it when it is back",
            Some(NodeState::Active | NodeState::Draining) => return None,
        };
        Some(format!("node {from}, which was the primary of shard {shard}, {why}"))
    })
}

/// What brings back the shards and the primaries that a plan drained and that are draining still. A shard whose nodes are all lost
/// stays as it is: nothing can go back to it.
pub fn undrains(cluster: &Cluster, reverted: &PlanId) -> Result<Vec<Change>, Rejection> {
    let record = finished(cluster, reverted)?;
    let drained = &record.plan.intent.drain;
    let shards = drained.iter().filter_map(|id| cluster.shards.get(id)).map(|shard| &shard.value);
    let can_return =
        |shard: &&Shard| shard.state == ShardState::Draining && shard.nodes().any(|node| rank(cluster, node) > 0);
    let shards = shards.filter(can_return).map(|shard| Change::UndrainShard { shard: shard.id.clone() });
    // Where a replica took over, the shard stayed. A placement promotes for other reasons too: its primaries may be drained since.
    let was_drained =
        |node: &NodeId| record.plan.intent.placement.is_none() || record.brought.states.contains_key(node);
    let primaries = promoted(cluster, record).map(|(_, from, _)| from);
    let primaries = primaries.filter(|&node| rank(cluster, node) == 1 && was_drained(node));
    Ok(shards.chain(primaries.map(|node| Change::UndrainNode { node: node.clone() })).collect())
}

/// The record of a plan that was carried out, in whole or in part.
fn finished<'a>(cluster: &'a Cluster, id: &PlanId) -> Result<&'a PlanRecord, Rejection> {
    let record = cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?;
    if matches!(record.state, PlanState::Succeeded | PlanState::CompletedWithDataLoss | PlanState::Aborted) {
        Ok(record)
    } else {
        let (plan, state) = (id.to_string(), record.state.as_str().to_owned());
        let verb = match record.state {
            PlanState::RolledBack => {
                "revert it: its slots are where they were, and what it asked for goes with plan withdraw PLAN --revert-intent, until another plan is started"
            }
            _ => "revert",
        };
        Err(Rejection::PlanState { plan, state, verb: verb.to_owned() })
    }
}

/// Draining shards without a node that could still be read.
fn lost_shards(cluster: &Cluster) -> BTreeSet<ShardId> {
    let is_lost = |node: &NodeId| rank(cluster, node) == 0;
    let shards = cluster.shards.values().map(|shard| &shard.value);
    let lost = shards.filter(|shard| shard.state == ShardState::Draining && shard.nodes().all(is_lost));
    lost.map(|shard| shard.id.clone()).collect()
}

/// Shards whose primary is to go while a node in better standing copies it: that one takes over, and no slot moves. Of several
/// the one that is most in sync, where that was seen.
fn promotions(cluster: &Cluster, facts: Option<&Facts>, of: impl Fn(&Shard) -> bool) -> Vec<ActionKind> {
    let shards = cluster.shards.values().map(|shard| &shard.value).filter(|shard| of(shard));
    shards
        .filter_map(|shard| {
            let fitness = |node: &&NodeId| (rank(cluster, node), in_sync(facts, node));
            let best = shard.replicas.iter().rev().max_by_key(fitness)?;
            (rank(cluster, best) > rank(cluster, &shard.primary)).then(|| ActionKind::Promote {
                shard: shard.id.clone(),
                from: shard.primary.clone(),
                to: best.clone(),
            })
        })
        .collect()
}

/// How fit a node is to serve its shard: 2 stays, 1 is to go, 0 is dead.
fn rank(cluster: &Cluster, node: &NodeId) -> u8 {
    match cluster.nodes.get(node).map(|node| node.value.state) {
        Some(NodeState::Active) => 2,
        Some(NodeState::Draining) => 1,
        Some(NodeState::Lost) | None => 0,
    }
}

/// Whether a replica answers and has a link to its primary, and how far it has come.
fn in_sync(facts: Option<&Facts>, node: &NodeId) -> (bool, u64) {
    let seen = facts.and_then(|facts| facts.nodes.get(node)).filter(|seen| seen.silent.is_none());
    seen.map_or((false, 0), |seen| (seen.link_up == Some(true), seen.offset))
}

/// The difference between what is desired and what is.
fn intent(cluster: &Cluster, changes: &[Change], propose: &Propose) -> Intent {
    if propose.repair {
        // What else is wanted waits for a plan of its own.
        let (goal, reason) = (propose.goal, propose.reason.clone());
        return Intent { goal, add: vec![], drain: vec![], reweight: vec![], reason, placement: propose.placement };
    }
    let counts: BTreeMap<&ShardId, u32> = cluster.table.shards().iter().zip(cluster.table.counts()).collect();
    let slots = |shard: &Shard| counts.get(&shard.id).copied().unwrap_or(0);
    let shards = || cluster.shards.values().map(|shard| &shard.value);
    let empty = |shard: &&Shard| shard.state == ShardState::Active && shard.weight.get() > 0 && slots(shard) == 0;
    let was_there = |shard: &Shard| {
        changes.iter().any(|change| match change {
            Change::UndrainShard { shard: id } | Change::SetShard { shard: id, weight: Some(_), .. } => *id == shard.id,
            Change::UndrainNode { node } => shard.nodes().any(|member| member == node),
            _ => false,
        })
    };
    let leaving = |shard: &&Shard| shard.state == ShardState::Draining && slots(shard) > 0;
    // A successor stands for all that its predecessor was made for, as far as it is still wanted.
    let inherited = propose.supersedes.as_ref().and_then(|id| cluster.plans.get(id));
    let inherited = inherited.into_iter().flat_map(|record| record.plan.intent.reweight.iter().cloned());
    let still = |(id, weight): &(ShardId, Weight)| cluster.shards.get(id).is_some_and(|s| s.value.weight == *weight);
    let asked = changes.iter().filter_map(|change| match change {
        Change::SetShard { shard, weight: Some(weight), .. } => Some((shard.clone(), *weight)),
        _ => None,
    });
    let reweight: BTreeMap<ShardId, Weight> = inherited.filter(still).chain(asked).collect();
    Intent {
        goal: propose.goal,
        // Undoing fills shards that were there before, and so does whoever takes a drain back: they must not go when that is withdrawn.
        add: shards()
            .filter(|shard| propose.reverts.is_none() && empty(shard) && !was_there(shard))
            .map(|shard| (shard.id.clone(), shard.weight))
            .collect(),
        drain: shards().filter(leaving).map(|shard| shard.id.clone()).collect(),
        reweight: reweight.into_iter().collect(),
        reason: propose.reason.clone(),
        placement: propose.placement,
    }
}

/// Whether there are changes, and all mark something to be emptied or take that back: done twice they are as done once.
pub fn only_drains(changes: &[Change]) -> bool {
    use Change as C;
    let is_drain = |change: &Change| {
        matches!(change, C::DrainNode { .. } | C::DrainShard { .. } | C::UndrainNode { .. } | C::UndrainShard { .. })
    };
    !changes.is_empty() && changes.iter().all(is_drain)
}

/// An id that no plan of the cluster has. The same drain gets the same one wherever it is asked for at one instant, so that
/// only the first becomes a plan.
fn fresh_id(cluster: &Cluster, changes: &[Change], random: &dyn Fn() -> fresh::Bits) -> PlanId {
    let bits = |number: u64| {
        if !only_drains(changes) {
            return random();
        }
        let named = serde_json::to_vec(&(&cluster.id, cluster.version(), changes, number));
        Sha256::digest(named.expect("changes have string keys only")).into()
    };
    let mut ids = (0..).map(|number| fresh::plan_id(&bits(number)));
    ids.find(|id| !cluster.plans.contains_key(id)).expect("ids do not run out")
}

fn bounded(plan: &Plan) -> Result<(), Rejection> {
    let bytes = serde_json::to_vec(plan).expect("a plan has string keys only").len();
    if bytes <= PLAN_BYTES_MAX {
        return Ok(());
    }
    let what = format!(
        "bytes in one plan: this one has {bytes}; raise slots_per_move, or take several steps with a budget of moves"
    );
    Err(Rejection::LimitExceeded { what, most: PLAN_BYTES_MAX as u64 })
}
