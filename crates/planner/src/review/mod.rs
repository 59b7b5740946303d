//! The checks that are attached to a plan for the operator to review before approval.
//!
//! A separate verifier proves that a plan is correct. This module tells the reviewer what running it means: whether it
//! moves the fewest slots, which keys or cached values it gives up, what a rollback cannot undo, and so on. The
//! controller calls [`checks`] for each new plan, and so does the CLI for an offline plan. Each function here returns
//! the *findings* (facts, as data) about one topic. [`checks`] turns them into *checks*, which add a text and a level:
//! passed, warning or failure.
//!
//! The checks in this file mostly need only the plan. `preflight` adds those that need the live state of the nodes, and
//! `result` those that compare the cluster before and after the plan.
//!
//! A *lost* shard has been declared dead, and a *draining* one is being emptied. A *revert* is a plan that undoes
//! another. A *repair* closes slots that an interrupted migration has left `MIGRATING` or `IMPORTING`. A plan's actions
//! are grouped into *waves*, which are scheduled in order.
//!
//! A cache server keeps the values of a slot that it loses. If the slot returns, they are outdated. Cache clients
//! therefore put a number into each key that changes with the slot's owner. *Plain keys* lack that number, so a client
//! can find such an outdated value.
//!
//! A *driver* executes the plan on one kind of cluster, such as Redis Cluster or a fleet of caches. Many checks depend
//! on its *capabilities*:
//!
//! - `moves_data`: actions copy the keys of their slots (the `redis` and `manual` drivers).
//! - `caches_values`: the nodes are caches, which keep the values of the slots that they lose (`cache`).
//! - `observes_nodes`, `counts_bytes`: the controller queries the nodes, and measures what it migrates (`redis`).
//! - `external_movers`: other programs start and finish the actions (`manual`).
//!
//! *Drift* is a difference between what the nodes report and the recorded topology.

pub(super) mod facts;
pub(super) mod full_shards;
pub(super) mod preflight;
mod result;
mod shard_risks;
pub(super) mod standing;
mod statistics;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Address, Check, DriverKind, Finding, FindingCode, Goal, Limits, Name, Node, NodeFacts, NodeId,
    NodeState, Pace, PlanBody, ProbeKind, ShardId, ShardState, Slot, SlotSet, ValueHandling, is_redis_id,
};

use self::facts::Facts;
use super::Input;
use crate::schedule::crowded_slots::check_crowded_slots;
use crate::schedule::eta::{EtaInput, check_distance};

/// A plan and the context needed to review it.
#[derive(Clone, Copy, Debug)]
pub struct ReviewInput<'a> {
    /// The planner's input.
    pub input: Input<'a>,
    /// The nodes of the shards. A node that is missing here is treated as active.
    pub nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
    /// The number of slot ranges that an earlier rollout is still migrating.
    pub moving: usize,
    /// Warnings from parsing the cluster's topology. Each becomes a warning check.
    pub notes: &'a [String],
    /// The driver that will execute the plan.
    pub driver: DriverKind,
    /// The plan.
    pub body: &'a PlanBody,
    /// The plan's goal.
    pub goal: Goal,
    /// The rate and concurrency limits.
    pub limits: &'a Limits,
    /// Whether the plan reverts another plan.
    pub reverts: bool,
    /// Whether the clients of a cache cluster store keys without ownership numbers.
    pub plain_keys: bool,
    /// The kind of health check. For a cache, it also tells the controller which protocol the servers speak, and so
    /// whether it can copy their values.
    pub probe: ProbeKind,
    /// Cache nodes that were marked as lost and now return to service without being flushed, so they may hold stale
    /// values.
    pub returning: &'a [NodeId],
    /// The live state of the nodes, if they were queried.
    pub facts: Option<&'a Facts>,
}

impl ReviewInput<'_> {
    /// Returns what becomes of the values of the slots that move, or `None` if the cluster is no cache.
    fn value_handling(&self) -> Option<ValueHandling> {
        let is_cache = self.driver.capabilities().caches_values;
        is_cache.then(|| ValueHandling::of(self.plain_keys, self.probe, self.limits.overlap_ms))
    }

    /// Names a node by its address, unless people have chosen its ID.
    fn name_node(&self, id: &NodeId) -> Name {
        self.name(id.as_str(), Some(id))
    }

    /// Names a shard by the address of its primary, unless people have chosen its ID.
    fn name_shard(&self, id: &ShardId) -> Name {
        let shard = self.input.shards.iter().find(|shard| shard.id == *id);
        self.name(id.as_str(), shard.map(|shard| &shard.primary))
    }

    /// Returns the address of `node` if `id` is a random Redis node ID, and otherwise `id`.
    fn name(&self, id: &str, node: Option<&NodeId>) -> Name {
        match node.and_then(|node| self.nodes.get(node)) {
            Some(node) if is_redis_id(id) => Address::from(*node).to_string(),
            _ => id.to_owned(),
        }
    }
}

/// Runs all checks. Returns failures, then warnings, then passed checks.
#[must_use]
pub fn checks(review: &ReviewInput<'_>) -> Vec<Check> {
    let ReviewInput { body, limits, driver, input, facts, .. } = *review;
    let eta = EtaInput { body, limits, driver, shards: input.shards, facts };
    let mut findings = vec![minimal(review)];
    if body.has_moves() {
        findings.extend(review.value_handling().map(Finding::CacheValues));
    }
    findings.extend(new_cache_replicas(review));
    findings.extend(cache_promotion(review));
    findings.push(driver_support(review));
    findings.extend(abandoned_keys(review));
    findings.extend(moved_keys_lost(review));
    findings.extend(unknown_owner(review));
    findings.extend(emptied(review));
    findings.extend(not_emptied(review));
    findings.extend(statistics::missing_load(review));
    findings.extend(statistics::missing_slots(review));
    findings.extend(all_replicas_replaced(review));
    findings.extend(stale_cache(review));
    findings.extend(unenforced(review));
    findings.push(coverage(review));
    findings.extend(if_any(limits.windows.clone(), Finding::TimeWindows));
    findings.extend(off_balance(review));
    findings.extend(unreached(review));
    findings.extend(result::find_new_risks(review));
    findings.extend(open_slots(review));
    findings.extend(repairs(review));
    findings.extend(one_way(review));
    findings.extend(keys_at_risk(review));
    findings.extend(check_distance(&eta));
    findings.extend(check_crowded_slots(&eta));
    if let Some(facts) = facts {
        findings.extend(preflight::findings(body, input.shards, facts));
    }
    findings.extend(review.notes.iter().cloned().map(Finding::InputNote));
    let mut checks = Check::list(&findings);
    checks.sort_by_key(|check| std::cmp::Reverse(check.level));
    checks
}

/// Returns the finding about `subjects`, unless there are none.
fn if_any<T>(subjects: impl IntoIterator<Item = T>, finding: impl FnOnce(Vec<T>) -> Finding) -> Option<Finding> {
    let subjects = Vec::from_iter(subjects);
    (!subjects.is_empty()).then(|| finding(subjects))
}

/// Warns if the plan's pace (its speed setting) is above normal. The driver normally lets a target have 200 moved keys
/// that its replicas have not confirmed, and a faster pace allows more. A failover of the target can lose those keys.
fn keys_at_risk(review: &ReviewInput<'_>) -> Option<Finding> {
    let pace = review.limits.pace;
    if !review.driver.capabilities().counts_bytes || pace <= Pace::Normal {
        return None;
    }
    for action in &review.body.actions {
        let ActionKind::MoveSlots { from, to, .. } = &action.kind else { continue };
        let has_replicas = review.input.shards.iter().any(|shard| shard.id == *to && !shard.replicas.is_empty());
        // The limit on unconfirmed keys belongs to key-by-key migration. Without facts, assume that method.
        if has_replicas && review.facts.is_none_or(|facts| facts.is_classic(&(from.clone(), to.clone()))) {
            return Some(Finding::WideWindow(pace));
        }
    }
    None
}

/// Compares the number of slots that the plan moves with `bound`, below which no plan can reach the goal.
fn minimal(review: &ReviewInput<'_>) -> Finding {
    let slots = review.body.summary.slots;
    let bound = review.body.summary.lower_bound;
    if review.reverts {
        Finding::Revert { slots }
    } else if let Some(load) = review.body.figures.load.as_ref().filter(|load| load.unreached.is_some()) {
        // The plan balances load, but misses its tolerance. A hot slot has too much load for any shard. If there are
        // such slots, `bound` counts only the moves needed to balance the others.
        Finding::ToleranceBound { slots, bound, has_hot_slots: !load.hot.is_empty() }
    } else if matches!(review.goal, Goal::BalanceLoad { .. }) && slots != bound {
        Finding::LoadBound { slots, bound }
    } else if slots > bound {
        Finding::NotMinimal { slots, bound }
    } else {
        Finding::Minimal { bound }
    }
}

/// Says whether the new replicas of a cache get the existing values. Redis replicas copy them by themselves.
fn new_cache_replicas(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().caches_values || review.probe == ProbeKind::Redis {
        return None;
    }
    let mut replicas = Vec::new();
    for action in &review.body.actions {
        if let ActionKind::Join { node, replica_of: Some(_) } | ActionKind::SetReplicaOf { node, .. } = &action.kind {
            replicas.push(review.name_node(node));
        }
    }
    // The controller can fill a memcached replica if it can send commands to it and the keys are not plain.
    if ValueHandling::fills_replicas(review.plain_keys, review.probe) {
        if_any(replicas, Finding::FilledReplicas)
    } else {
        if_any(replicas, Finding::UnfilledReplicas)
    }
}

/// Reports the cache replicas that the plan promotes, unless the controller first copies their primary's values to
/// them.
fn cache_promotion(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().caches_values {
        return None;
    }
    let fills_replicas = ValueHandling::fills_replicas(review.plain_keys, review.probe);
    let mut promoted = Vec::new();
    for action in &review.body.actions {
        let ActionKind::Promote { from, to, .. } = &action.kind else { continue };
        let is_lost = review.nodes.get(from).is_some_and(|node| node.state == NodeState::Lost);
        // Nothing can be copied from a lost primary.
        if is_lost || !fills_replicas {
            promoted.push(review.name_node(to));
        }
    }
    if_any(promoted, Finding::CachePromotion)
}

fn driver_support(review: &ReviewInput<'_>) -> Finding {
    let driver = review.driver;
    match review.body.actions.iter().find(|action| !driver.can(&action.kind)) {
        None => Finding::DriverSupports(driver),
        Some(action) => Finding::UnsupportedAction { driver, action: action.id },
    }
}

/// Reports the slots of lost shards that get a new owner without their keys.
fn abandoned_keys(review: &ReviewInput<'_>) -> Option<Finding> {
    let mut lost = BTreeSet::new();
    let mut slots = 0;
    for action in &review.body.actions {
        if let ActionKind::AssignSlots { from: Some(from), .. } = &action.kind
            && review.input.lost.contains(from)
        {
            lost.insert(from);
            slots += action.kind.slots();
        }
    }
    let shards = lost.into_iter().map(|shard| review.name_shard(shard));
    if review.driver.capabilities().moves_data {
        if_any(shards, |shards| Finding::AbandonedKeys { slots, shards })
    } else if review.driver.capabilities().caches_values {
        if_any(shards, |shards| Finding::EmptyCache { slots, shards })
    } else {
        None
    }
}

/// Reports the slots whose migration to a shard was cut short by that shard's death. The repair returns them to their
/// owner, without the keys that had already moved.
fn moved_keys_lost(review: &ReviewInput<'_>) -> Option<Finding> {
    let repaired = review.body.repaired_slots();
    let returned: SlotSet = review.facts?.entering_lost_shards.iter().filter(|slot| repaired.contains(*slot)).collect();
    if_any(returned.ranges(), Finding::MovedKeysLost)
}

/// Reports the slots that the plan assigns although no known node has them, in a cluster that has keys. They may belong
/// to a running primary that the others have dropped with `CLUSTER FORGET`. That primary deletes its keys when it hears
/// of the new owner, so a reviewer must accept the risk.
fn unknown_owner(review: &ReviewInput<'_>) -> Option<Finding> {
    // A cluster without keys has nothing to lose.
    let facts = review.facts.filter(|facts| facts.nodes.values().any(NodeFacts::may_hold_keys))?;
    // The table has no owner for the slot, and no drift about its ownership explains why.
    let is_unknown = |slot: &Slot| {
        review.input.table.owner(*slot).is_none()
            && !facts.drift.iter().any(|drift| drift.code().affects_ownership() && drift.slots.contains(*slot))
    };
    let slots: SlotSet =
        review.body.moved_slots().iter().chain(review.body.repaired_slots().iter()).filter(is_unknown).collect();
    if_any(slots.ranges(), Finding::UnknownOwner)
}

/// Reports shards that a revert empties but does not remove.
fn emptied(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.reverts {
        return None;
    }
    let emptied = review.body.shards.iter().filter(|change| change.before > 0 && change.after == 0);
    if_any(emptied.map(|change| review.name_shard(&change.id)), Finding::Emptied)
}

/// Warns about draining shards that still own slots after the plan, because the slots are pinned or the number of moves
/// is limited.
fn not_emptied(review: &ReviewInput<'_>) -> Vec<Finding> {
    // A plan that only removes nodes does not try to empty any shard.
    if review.body.is_removal() {
        return Vec::new();
    }
    let mut with_only_pins = Vec::new();
    let mut with_movable_slots = Vec::new();
    let mut slots = 0;
    for change in &review.body.shards {
        if change.state != ShardState::Draining || change.after == 0 {
            continue;
        }
        let pins: usize = change.bounds.pinned.iter().map(|range| range.count()).sum();
        if change.after as usize == pins {
            with_only_pins.push(review.name_shard(&change.id));
        } else {
            with_movable_slots.push(review.name_shard(&change.id));
            slots += change.after;
        }
    }
    let mut findings = Vec::from_iter(if_any(with_only_pins, Finding::OnlyPinsRemain));
    findings.extend(if_any(with_movable_slots, |shards| Finding::SlotsRemain { shards, slots }));
    findings
}

/// Warns if a shard will temporarily have no in-sync replica: all of its replicas are replaced, and no new one joins
/// before the last old one leaves.
fn all_replicas_replaced(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().moves_data {
        return None;
    }
    // Replay the waves. `origins` has each node's present shard, and `replicas` counts each shard's in-sync replicas.
    let mut origins = BTreeMap::new();
    let mut replicas = BTreeMap::new();
    for shard in review.input.shards {
        origins.extend(shard.nodes().map(|node| (node, &shard.id)));
        replicas.insert(&shard.id, shard.replicas.len());
    }
    let mut unreplicated = BTreeSet::new();
    for wave in &review.body.waves {
        let mut targets = Vec::new();
        for action in wave.iter().filter_map(|id| review.body.action(*id)) {
            let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
            targets.push(shard);
            let Some(&origin) = origins.get(node) else { continue };
            let left = replicas.entry(origin).or_default();
            *left = left.saturating_sub(1);
            if *left == 0 {
                unreplicated.insert(origin);
            }
        }
        // A replica leaves at once, but counts in its new shard only after a full sync.
        for target in targets {
            *replicas.entry(target).or_default() += 1;
        }
    }
    // A shard that ends without any replica has a lasting risk, which `result` reports.
    let shards = unreplicated.into_iter().filter(|id| replicas[id] > 0).map(|id| review.name_shard(id));
    if_any(shards, Finding::AllReplicasReplaced)
}

/// Warns that a cache with plain keys can serve outdated values from a server that gets slots.
fn stale_cache(review: &ReviewInput<'_>) -> Option<Finding> {
    if review.driver.capabilities().moves_data || !review.plain_keys {
        return None;
    }
    if review.reverts {
        return Some(Finding::StaleAfterRevert);
    }
    if !review.returning.is_empty() {
        return Some(Finding::StaleAfterOutage(review.returning.iter().map(|node| review.name_node(node)).collect()));
    }
    // Any server may have values from an earlier plan or cluster, and the controller cannot tell.
    let gaining = review.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { shard, .. } | ActionKind::SetReplicaOf { shard, .. } => Some(shard),
        kind => kind.target(),
    });
    let gaining: BTreeSet<&ShardId> = gaining.collect();
    Some(Finding::PlainKeys(gaining.into_iter().map(|shard| review.name_shard(shard)).collect()))
}

/// Warns about limits that the driver does not enforce.
fn unenforced(review: &ReviewInput<'_>) -> Option<Finding> {
    let ReviewInput { driver, limits, .. } = *review;
    // The controller cannot limit the slot rate if external tools move the data, because they decide when to start.
    let slots_per_second = if driver.capabilities().external_movers { limits.slots_per_second } else { None };
    let counts_bytes = driver.capabilities().counts_bytes || review.value_handling() == Some(ValueHandling::Moved);
    let bytes_per_second = if counts_bytes { None } else { limits.bytes_per_second };
    let ignores_any = slots_per_second.is_some() || bytes_per_second.is_some();
    ignores_any.then_some(Finding::UnenforcedLimits { driver, slots_per_second, bytes_per_second })
}

/// Reports how many slots the plan repairs, and how many of those get their first owner.
fn repairs(review: &ReviewInput<'_>) -> Option<Finding> {
    let repaired = review.body.repaired_slots().len();
    (repaired > 0).then_some(Finding::SlotRepairs { repaired, assigned: review.body.summary.assigned })
}

/// Lists the actions that a rollback cannot undo. This is no warning, because the request has asked for them.
fn one_way(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().observes_nodes {
        return None;
    }
    let mut assigned_slots = 0;
    let mut repaired_slots = 0;
    let mut repaired_nodes = 0;
    for action in &review.body.actions {
        match &action.kind {
            ActionKind::AssignSlots { .. } => assigned_slots += action.kind.slots(),
            ActionKind::RepairSlot { .. } => repaired_slots += 1,
            ActionKind::RepairNode { .. } => repaired_nodes += 1,
            _ => {}
        }
    }
    let removed_nodes = if review.body.is_removal() { review.body.actions.len() } else { 0 };
    let has_any = assigned_slots + repaired_slots + repaired_nodes + removed_nodes > 0;
    has_any.then_some(Finding::Irreversible { assigned_slots, repaired_slots, repaired_nodes, removed_nodes })
}

/// Reports the slots that have no owner after the plan.
fn coverage(review: &ReviewInput<'_>) -> Finding {
    let mut remaining = review.input.table.unassigned();
    for slot in review.body.moved_slots().iter().chain(review.body.repaired_slots().iter()) {
        remaining.remove(slot);
    }
    if_any(remaining.ranges(), Finding::Unassigned).unwrap_or(Finding::AllSlotsOwned)
}

/// Reports whether an earlier rollout is still migrating slots.
fn open_slots(review: &ReviewInput<'_>) -> Option<Finding> {
    let mut drift = review.facts.iter().flat_map(|facts| &facts.drift);
    match review.moving {
        // The preflight checks report the slots that the nodes mark as migrating or importing.
        0 if drift.any(|drift| drift.code() == FindingCode::OpenSlot) => None,
        0 => Some(Finding::NoOpenSlots),
        ranges => Some(Finding::StillMigrating { ranges }),
    }
}

/// Finds the shard whose slot count after `body` is farthest from its *share*, the count that its weight entitles it
/// to. Ignores deviations of one slot, and of up to `ACCEPTED_PERCENT`.
pub(crate) fn find_imbalance(body: &PlanBody) -> Option<Finding> {
    /// `redis-cli --cluster rebalance` accepts this deviation by default.
    const ACCEPTED_PERCENT: u64 = 2;
    let deviations = body.shards.iter().filter_map(|shard| {
        let count = u64::from(shard.after);
        // `quota` is the shard's ideal fractional slot count. Measure from the nearer of the two integers around it.
        let share = count.clamp(shard.quota.floor(), shard.quota.ceil());
        let slots = count.abs_diff(share);
        (slots > 1 && slots * 100 > share * ACCEPTED_PERCENT).then_some((slots, count > share))
    });
    let (slots, is_above) = deviations.max()?;
    Some(Finding::ShareMissed { slots, is_above })
}

/// Warns if the slot counts stay uneven, unless the goal allows that, as a tolerance or a balance by load does.
fn off_balance(review: &ReviewInput<'_>) -> Option<Finding> {
    // A plan that moves no slot neither causes an imbalance nor claims to end one.
    if review.body.moved_slots().is_empty() {
        return None;
    }
    // A request without a goal is also recorded as `EXACT_BALANCE`. It moves only what it needs, so it can stay uneven.
    if review.goal == Goal::EXACT_BALANCE && !review.reverts {
        return find_imbalance(review.body);
    }
    // The largest distance of any shard from its share, which is negative if the shard has too few slots.
    let slots = review.body.summary.worst_after;
    let by_goal = matches!(review.goal, Goal::Balance { .. } | Goal::BalanceLoad { .. });
    let is_intended = by_goal && !review.reverts;
    (slots.abs() > 1 && !is_intended).then_some(Finding::Deviation { slots })
}

/// Warns if a plan that balances load misses its tolerance, with the planner's reason.
fn unreached(review: &ReviewInput<'_>) -> Option<Finding> {
    review.body.figures.load.as_ref()?.unreached.clone().map(Finding::ToleranceNotReached)
}
