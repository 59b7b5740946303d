//! Grants approvals, and checks plans against their cluster's policy. [`grant`] is the only function that makes a plan
//! approved, and it decides from the plan's [`Effects`]. A plan is approved on one of these grounds:
//!
//! | Ground | Covers |
//! |---|---|
//! | Review | The plan that enough people have approved, and each refresh whose effects lie within it |
//! | Roll | The later switchovers of a rolling restart whose first plan was reviewed |
//! | Policy | A user's plan without risks, if the policy requires no review for its size |
//! | Range | A plain list of as many workers as the policy has approved in advance |
//! | Healing | The leader's harmless repairs, failovers and returns, as the setting `healing` allows |
//! | Stop | The leader's plans that take a stopping worker out of service, and return it |

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionKind, Actor, Address, Check, Closure, FindingCode, HealingMode, HealthStatus, Instant, Limits, NodeId,
    NodeRepair, NodeState, Plan, PlanId, PlanState, PlanVerb, Rejection, ShardId, Slot, Window, are_within,
};

use super::Context;
use super::review::applies_to;
use crate::state::effects::is_exposure_within;
use crate::state::{
    Approval, ApprovedRoll, AuditEvent, Cluster, Edit, Effects, Excess, PlanRecord, Request, VERSION_18,
};

/// The most approvals that a plan can require.
const APPROVALS_MAX: u8 = 2;

/// A roll moves each primary role away and back.
const SWITCHOVERS_PER_SHARD: u8 = 2;

/// Approves the proposed plan of `record` if it has a ground. `cluster` is the present state, without the changes of
/// the plan. Returns the event for the audit log if the ground is a roll or healing.
pub(super) fn grant(cluster: &Cluster, record: &mut PlanRecord, context: &Context<'_>) -> Option<AuditEvent> {
    let now = context.now;
    if record.state() != PlanState::Proposed || !record.plan.list_failures().is_empty() {
        return None;
    }
    let effects = record.effects();
    // A plan that requires no approval can still have a risk to acknowledge. It then takes one.
    let is_reviewed = record.approvals.len() >= usize::from(record.plan.approvals_required.max(1));

    let mut event = None;
    if is_reviewed || cluster.is_exempt(&record.plan, &effects) {
        // The plan needs no further approval.
    } else if let Some(roll) = find_covering_roll(cluster, &record.plan, &effects, now) {
        record.approvals = select_approvals(&record.plan, &roll.approvals);
        event = Some(AuditEvent::RollContinued { reviewed: roll.reviewed.id.clone() });
    } else if is_covered(cluster, record, &effects, context.version) {
        let leader = if record.plan.author.is_system() { record.starter().cloned() } else { None };
        let leader = leader.unwrap_or_else(|| Actor::system("healing"));
        record.approvals.push(Approval { by: leader.principal.clone(), at: now, digest: record.digest });
        // No operator is waiting to start a plan that no person has seen.
        record.set_starter(Some(leader));
        event = Some(AuditEvent::LeaderApproved);
    } else {
        return None;
    }
    record.change_state(PlanVerb::Approve, "approve").expect("the plan is proposed");
    event
}

/// Gives the refresh `new` the approvals that people have given to `old`, if they cover it, and otherwise notes why
/// they do not. Returns the event for the audit log if there were any to give.
pub(super) fn carry_over(new: &mut PlanRecord, old: &PlanRecord) -> Option<AuditEvent> {
    let approvals = select_approvals(&new.plan, &old.approvals);
    if approvals.is_empty() {
        // The plan that was approved may be an earlier one.
        new.excess.clone_from(&old.excess);
        return None;
    }
    let mut exposures = new.exposures.iter();
    let is_more_exposed = exposures.any(|(shard, exposure)| !is_exposure_within(&old.exposures, shard, *exposure));
    // Both plans have the same request, so their windows can differ only by the policy's.
    let excess =
        new.effects().find_excess(&old.effects(), !new.follows_policy).or(is_more_exposed.then_some(Excess::Risk));
    if let Some(excess) = excess {
        new.excess = Some((old.plan.id.clone(), excess));
        return None;
    }
    new.approvals = approvals;
    new.acks = old.acks.iter().filter(|ack| applies_to(ack, &new.plan)).cloned().collect::<BTreeSet<_>>();
    Some(AuditEvent::ApprovalsCarriedOver { reviewed: old.plan.id.clone() })
}

/// Returns those of `approvals`, which were given for an earlier plan, that count for `plan`. The leader judges each
/// plan again, so its own never do.
fn select_approvals(plan: &Plan, approvals: &[Approval]) -> Vec<Approval> {
    let counts =
        |approval: &&Approval| !approval.by.is_system() && plan.approval_rules().check(&approval.by, []).is_ok();
    approvals.iter().filter(counts).cloned().collect()
}

impl Cluster {
    /// Returns the number of approvals that the policy requires for `plan`, which has `effects`.
    #[must_use]
    pub fn count_required_approvals(&self, plan: &Plan, effects: &Effects<'_>) -> u8 {
        if plan.author.is_system() {
            // Otherwise the leader would change the cluster unattended. Only the setting `healing` may allow that.
            self.policy.approvals.max(1)
        } else if self.is_small(effects) {
            0
        } else {
            self.policy.approvals
        }
    }

    /// Returns the warnings because of which the leader leaves a plan to a person, although the policy lets it approve
    /// plans of that kind.
    #[must_use]
    pub fn list_warnings_for_person<'a>(&self, record: &'a PlanRecord) -> Vec<&'a Check> {
        if !may_leader_approve(self, record) || record.is_approved_by_leader() {
            return Vec::new();
        }
        record.plan.list_warnings().filter(|check| check.needs_ack || check.is_harmful_warning()).collect()
    }

    /// Returns whether `request` only lists all workers, and has as many as the policy's `auto_approve_workers` allows.
    #[must_use]
    pub fn is_within_worker_range(&self, request: &Request) -> bool {
        let Some(range) = self.policy.auto_approve_workers else { return false };
        let range = usize::from(range.min)..=usize::from(range.max);
        request.count_plainly_listed().is_some_and(|count| range.contains(&count))
    }

    /// Returns whether the policy lets a user's plan run without any approval.
    fn is_exempt(&self, plan: &Plan, effects: &Effects<'_>) -> bool {
        let needs_none = plan.approvals_required == 0 || self.is_small(effects);
        needs_none && effects.risks.is_empty() && !plan.author.is_system()
    }

    /// Returns whether a plan takes no risk, and is within the policy's `auto_approve_max_slots`.
    fn is_small(&self, effects: &Effects<'_>) -> bool {
        // A new address could redirect clients to any host.
        if effects.edits.iter().any(|edit| matches!(edit, Edit::SetAddress { .. })) {
            return false;
        }
        if effects.is_trivial() {
            return true;
        }
        // Unless the driver can query the nodes to verify a replica, a promotion could redirect a shard to any host.
        let promotes_unverified = !effects.promotions.is_empty() && !self.driver.capabilities().observes_nodes;
        let is_within_limit =
            self.policy.auto_approve_max_slots.is_some_and(|limit| effects.count_slots() <= limit as usize);
        is_within_limit && !promotes_unverified && effects.risks.is_empty()
    }
}

impl PlanRecord {
    /// Returns whether the leader has given an approval in place of a person.
    #[must_use]
    pub fn is_approved_by_leader(&self) -> bool {
        self.approvals.iter().any(|approval| approval.by.is_system())
    }
}

/// Checks that the plan of `record` is at least as strict as the cluster's policy.
///
/// A plan carries its own review rules and limits, which may be stricter than the policy but never looser. The check
/// runs when the plan is proposed, approved and started, because the policy can change in between.
pub(super) fn check_policy(cluster: &Cluster, record: &PlanRecord) -> Result<(), Rejection> {
    let plan = &record.plan;
    let policy = &cluster.policy;
    check_limits(&plan.limits, &policy.limits)?;
    if !record.follows_policy {
        check_windows(cluster, record.copied_windows())?;
    }

    let effects = record.effects();
    let may_skip_review = cluster.is_small(&effects) || cluster.is_within_worker_range(&record.request);
    let requires_too_few = plan.approvals_required < policy.approvals && !may_skip_review;
    if plan.approvals_required > APPROVALS_MAX || requires_too_few {
        let reason = format!("is {}, but the policy requires {}", plan.approvals_required, policy.approvals);
        return Err(Rejection::invalid("approvals_required", &reason));
    }
    if plan.author_may_approve && !policy.author_may_approve {
        return Err(Rejection::invalid("author_may_approve", &"the policy does not allow it"));
    }
    if plan.tokens_may_approve && !policy.tokens_may_approve {
        return Err(Rejection::invalid("tokens_may_approve", &"the policy does not allow it"));
    }

    if record.state() == PlanState::Approved && record.approvals.is_empty() && !cluster.is_exempt(plan, &effects) {
        return Err(Rejection::conflict("it was approved automatically, but now requires an approval"));
    }
    Ok(())
}

/// Checks that no limit of a plan is looser than that of the policy.
fn check_limits(limits: &Limits, policy: &Limits) -> Result<(), Rejection> {
    let field = |name: &str| format!("limits.{name}");
    limits.validate().map_err(|invalid| Rejection::invalid(&field(invalid.what), &invalid.reason))?;
    let bounds = [
        ("moves_per_source", Some(limits.moves_per_source.into()), Some(policy.moves_per_source.into())),
        ("moves_per_target", Some(limits.moves_per_target.into()), Some(policy.moves_per_target.into())),
        ("slots_per_move", Some(limits.slots_per_move.into()), Some(policy.slots_per_move.into())),
        ("slots_per_second", limits.slots_per_second.map(u64::from), policy.slots_per_second.map(u64::from)),
        ("bytes_per_second", limits.bytes_per_second, policy.bytes_per_second),
    ];
    for (name, requested, limit) in bounds {
        // `None` means that there is no limit.
        if let Some(limit) = limit
            && requested.is_none_or(|requested| requested > limit)
        {
            return Err(Rejection::invalid(&field(name), &format!("exceeds the policy limit of {limit}")));
        }
    }
    // The pace sets the size of `MIGRATE` batches: `Gentle` < `Normal` < `Fast`.
    if limits.pace > policy.pace {
        let reason = format!("exceeds the policy limit of {}; raise the cluster's pace first", policy.pace.as_str());
        return Err(Rejection::invalid(&field("pace"), &reason));
    }
    Ok(())
}

/// Checks that `windows` allow no time that the policy forbids.
pub(super) fn check_windows(cluster: &Cluster, windows: &[Window]) -> Result<(), Rejection> {
    if are_within(windows, &cluster.policy.limits.windows) {
        Ok(())
    } else {
        let allowed: Vec<String> = cluster.policy.limits.windows.iter().map(ToString::to_string).collect();
        let reason = format!("must lie within the policy's windows, which are {}", allowed.join(", "));
        Err(Rejection::invalid("limits.windows", &reason))
    }
}

/// Returns whether the leader may approve the plan of `record`, which has `effects`. `cluster` is the present state,
/// without the changes of the plan.
///
/// A plan that is not known to be harmless waits for a person. For example, a replica restarts empty under a new node
/// ID, and the leader proposes to replace the old node with the new one. That erases nothing, and admits no address
/// that a person has not admitted before.
fn is_covered(cluster: &Cluster, record: &PlanRecord, effects: &Effects<'_>, version: u16) -> bool {
    let means_harm = version >= VERSION_18 && record.plan.list_harmful_warnings().next().is_some();
    if means_harm || !effects.risks.is_empty() || !may_leader_approve(cluster, record) {
        return false;
    }
    if cluster.driver.capabilities().observes_nodes {
        is_harmless_repair(cluster, record, effects)
    } else {
        is_failover(cluster, effects) || is_harmless_return(cluster, record, effects)
    }
}

/// Returns whether the policy lets the leader approve this kind of plan.
fn may_leader_approve(cluster: &Cluster, record: &PlanRecord) -> bool {
    let heals_automatically = cluster.policy.healing == HealingMode::Automatic;
    if !record.derivation.is_follow_up_repair {
        return (heals_automatically || only_follows_stops(cluster, &record.edits)) && record.plan.author.is_system();
    }
    // This plan repairs drift that the leader has found right after an approved rollout. If it edits no node or shard
    // record, it needs no second review under any policy.
    let only_restores_approved_state = record.edits.is_empty();
    heals_automatically || only_restores_approved_state
}

/// Returns whether `edits` only change the states of workers that have said that they are stopping.
fn only_follows_stops(cluster: &Cluster, edits: &[Edit]) -> bool {
    !edits.is_empty()
        && edits.iter().all(|edit| matches!(edit, Edit::SetState { node, .. } if cluster.has_stopped(node)))
}

/// Returns whether the plan does nothing but take failed nodes out of service, and have others serve their slots.
fn is_failover(cluster: &Cluster, effects: &Effects<'_>) -> bool {
    let ejects_failed_node = |edit: &Edit| match edit {
        Edit::SetState { node, to: NodeState::Lost, .. } => cluster.health_status(node) != HealthStatus::Healthy,
        _ => false,
    };
    let only_restores_service = effects.moved.is_empty() && effects.admitted.is_empty() && effects.erased.is_empty();
    let may_be_cut_off = cluster.is_failover_suspended() && !only_follows_stops(cluster, effects.edits);
    only_restores_service && effects.edits.iter().all(ejects_failed_node) && !may_be_cut_off
}

/// Returns whether the plan does nothing but give recovered nodes their work back.
fn is_harmless_return(cluster: &Cluster, record: &PlanRecord, effects: &Effects<'_>) -> bool {
    // Cache clients normally prefix keys with a number that changes with the slot's owner, so they never find the
    // values from before the outage.
    if cluster.can_revive_values() && !record.derivation.has_flushed_nodes {
        return false;
    }
    let mut returning = Vec::new();
    for edit in effects.edits {
        let Edit::SetState { node, from: NodeState::Lost, to: NodeState::Active } = edit else { return false };
        let Some(health) = cluster.health.get(node) else { return false };
        if health.status != HealthStatus::Healthy || (health.has_unreviewed_share && cluster.policy.approvals > 0) {
            return false;
        }
        returning.push(node);
    }
    let mut receivers = effects.moved.keys().map(|(_, to)| to).chain(&effects.heirs);
    receivers.all(|shard| returning.contains(&&cluster.shards[*shard].value.primary))
        && effects.admitted.keys().all(|node| returning.contains(node))
        && effects.promotions.is_empty()
        && effects.erased.is_empty()
}

/// Returns whether a plan for Redis Cluster can neither erase keys nor change which node is a primary, and decides
/// nothing that the leader cannot know.
fn is_harmless_repair(cluster: &Cluster, record: &PlanRecord, effects: &Effects<'_>) -> bool {
    // A repair ends all drift, so it would also do what a person has declined.
    let is_repair = record.request.is_repair() || record.derivation.is_follow_up_repair;
    if is_repair && cluster.problems.iter().any(|problem| problem.is_declined && problem.calls_for_repair()) {
        return false;
    }
    if !effects.given_up.is_empty() || !effects.promotions.is_empty() {
        return false;
    }
    // Only a person knows whether a server that all peers have forgotten was removed on purpose.
    if record.plan.checks.iter().any(|check| check.name == FindingCode::MissingNode) {
        return false;
    }
    for (node, new_shard) in &effects.erased {
        let is_gone = is_replaced(effects, node) || was_replaced_earlier(cluster, node);
        if !is_gone || new_shard.is_some() || cluster.is_reserved(node) {
            return false;
        }
    }
    for (node, repair) in &effects.repaired_nodes {
        if !matches!(repair, NodeRepair::Meet | NodeRepair::Reattach) || cluster.is_reserved(node) {
            return false;
        }
    }
    effects.admitted.keys().all(|node| !cluster.is_reserved(node))
        && effects.edits.iter().all(|edit| is_harmless_edit(cluster, effects, edit))
        && effects.repaired_slots.keys().all(|slot| !may_undo_other_tool(cluster, record, *slot))
}

/// Returns whether `edit`, a change that the plan's start makes to a node or shard record, only replaces a dead node
/// with the server that now runs at its address.
fn is_harmless_edit(cluster: &Cluster, effects: &Effects<'_>, edit: &Edit) -> bool {
    match edit {
        // The new node takes the address of a member, and someone has approved that address earlier.
        Edit::AddNode { address, .. } => cluster.find_at(address).is_some(),
        // Giving up the primary of a shard with slots could lose data.
        Edit::SetState { node, to: NodeState::Lost, .. } => is_replaced(effects, node) && !cluster.serves_slots(node),
        Edit::SetState { .. }
        | Edit::SetShard { .. }
        | Edit::SetZone { .. }
        | Edit::SetAddress { .. }
        | Edit::RemoveNode { .. } => false,
    }
}

/// Returns whether the plan has found another server at the address of `node`. That shows that the node is gone, which
/// its silence alone never does.
fn is_replaced(effects: &Effects<'_>, node: &NodeId) -> bool {
    // Two nodes cannot share an address, so the plan lists the old node under the made-up host `former.HOST.invalid`,
    // for which `is_former` is true.
    effects.find_address(node).is_some_and(Address::is_former)
}

/// Returns whether an earlier plan has given the address of `node` to another server, and left it a placeholder.
fn was_replaced_earlier(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.nodes.get(node).is_some_and(|node| Address::from(&node.value).is_former())
}

/// Returns whether repairing `slot` could undo the work of another tool, such as a migration with `redis-cli`.
fn may_undo_other_tool(cluster: &Cluster, record: &PlanRecord, slot: Slot) -> bool {
    let is_opened_by_own_rollout = cluster.moving.iter().any(|moving| moving.range.contains(slot));
    if is_opened_by_own_rollout {
        return false;
    }
    // The drift that the servers showed when the plan was made tells the cause. A follow-up repair does not record it.
    let known_drift = match &record.derivation.expectation {
        Some(expectation) if !record.derivation.is_follow_up_repair => &expectation.known_drift,
        _ => return true,
    };
    // A slot that is open or has the wrong owner may be one that another tool is moving.
    known_drift.iter().any(|(code, _)| FindingCode::affects_ownership(*code))
}

/// Returns the approved roll that covers the new `plan` of a maintenance, which has `effects`.
///
/// Before a roll may stop a primary, a switchover plan promotes its replica, and another one restores it afterwards.
/// All these plans have the same author, and the same roll name in `intent.roll`. No operator wants to review each of
/// them, so:
///
/// 1. When the first reviewed plan of a roll starts, [`record_start`] stores that plan (`reviewed`) and its approvals
///    in `Cluster::rolls`, which has one entry per author.
/// 2. A later plan of the roll gets these approvals if it stays within what the reviewers agreed to: the same servers,
///    two switchovers per shard, and no new risk.
fn find_covering_roll<'c>(
    cluster: &'c Cluster,
    plan: &Plan,
    effects: &Effects<'_>,
    now: Instant,
) -> Option<&'c ApprovedRoll> {
    let roll = cluster.rolls.get(&plan.author.id())?;
    let has_enough_approvals = select_approvals(plan, &roll.approvals).len() >= usize::from(plan.approvals_required);
    let is_covered = cluster.is_for_maintenance(&plan.id)
        && has_enough_approvals
        && roll.is_continued_by(cluster, plan, now)
        && roll.covers(plan, effects);
    is_covered.then_some(roll)
}

impl ApprovedRoll {
    /// Whether `plan` is the next step of this roll. `self.latest`, the roll's last plan that has started, must have
    /// succeeded, and no later one may have been rejected. A reviewer or an operator who stops one switchover thus ends
    /// the approval.
    fn is_continued_by(&self, cluster: &Cluster, plan: &Plan, now: Instant) -> bool {
        let Some(latest) = cluster.plans.get(&self.latest) else { return false };
        let is_same_roll = plan.intent.roll == self.reviewed.intent.roll;
        // The approval expires with the reviewed plan. It also ends if the controller is restored from a backup, which
        // raises `generation` and may have lost the count of the switchovers.
        let is_approval_valid =
            now < self.reviewed.expires_at && cluster.generation == self.reviewed.base.version.generation;
        if !is_same_roll || !is_approval_valid || !latest.state().has_succeeded() {
            return false;
        }
        let mut later = cluster.plans.values().filter(|record| record.sequence > latest.sequence);
        !later.any(|record| {
            record.state() == PlanState::Closed(Closure::Rejected) && record.plan.intent.roll == plan.intent.roll
        })
    }

    /// Whether the approval covers the `effects` of `plan`. A promotion must be between servers that the reviewers saw
    /// in its shard, and the shard must have a switchover left.
    ///
    /// A server can also come back from its restart with a new node ID. The plan then admits the new ID and removes the
    /// old one, and both are covered.
    fn covers(&self, plan: &Plan, effects: &Effects<'_>) -> bool {
        if !effects.risks.is_empty() || effects.touches_data() {
            return false;
        }
        for (shard, (from, to)) in &effects.promotions {
            let has_switchover_left = self.switchovers.get(*shard).is_none_or(|count| *count < SWITCHOVERS_PER_SHARD);
            if !has_switchover_left || !self.has_reviewed(plan, shard, from) || !self.has_reviewed(plan, shard, to) {
                return false;
            }
        }
        let was_shown = |node: &NodeId| self.reviewed.nodes.values().flatten().any(|seen| seen.id == *node);
        effects.admitted.iter().all(|(node, shard)| self.has_reviewed(plan, shard, node))
            && effects.erased.iter().all(|(node, new_shard)| new_shard.is_none() && was_shown(node))
    }

    /// Whether the reviewers saw node `id` of `plan` in `shard`. A server can get a new ID when it restarts, so the
    /// same address counts too.
    fn has_reviewed(&self, plan: &Plan, shard: &ShardId, id: &NodeId) -> bool {
        let present = plan.nodes.get(shard).into_iter().flatten().find(|node| node.id == *id);
        let mut reviewed = self.reviewed.nodes.get(shard).into_iter().flatten();
        reviewed.any(|seen| seen.id == *id || present.is_some_and(|node| node.address == seen.address))
    }
}

/// Counts the switchovers of a roll's plan that has just started. A plan with its own review begins a new count.
pub(super) fn record_start(cluster: &mut Cluster, id: &PlanId, now: Instant) {
    let record = Arc::clone(&cluster.plans[id]);
    let plan = &record.plan;
    if plan.intent.roll.is_none() || record.approvals.is_empty() {
        return;
    }
    let (reviewed, mut switchovers) = match cluster.rolls.remove(&plan.author.id()) {
        // An approval includes the hash of the plan that was reviewed. If the stored roll has the same approvals, they
        // were therefore copied from it, and its count continues.
        Some(roll) if record.approvals.iter().all(|approval| roll.approvals.contains(approval)) => {
            (roll.reviewed, roll.switchovers)
        }
        _ => (Arc::clone(plan), BTreeMap::new()),
    };
    for action in &plan.body.actions {
        if let ActionKind::Promote { shard, .. } = &action.kind {
            *switchovers.entry(shard.clone()).or_default() += 1;
        }
    }
    // No command ends a roll, so the expired ones are dropped here.
    for (author, roll) in &cluster.rolls.clone() {
        if roll.reviewed.expires_at <= now {
            cluster.rolls.remove(author);
        }
    }
    let roll = ApprovedRoll { reviewed, approvals: record.approvals.clone(), latest: id.clone(), switchovers };
    cluster.rolls.insert(plan.author.id(), roll);
}
