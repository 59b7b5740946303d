//! Decides which plans the setting `healing` approves without a person. A plan that is not known to be harmless waits
//! for one.
//!
//! For example, a replica restarts empty under a new node ID, and the leader proposes to replace the old node with the
//! new one. That erases nothing, and admits no address that a person has not admitted before.

use slotkeeper_core::domain::{Address, FindingCode, HealingMode, HealthStatus, NodeId, NodeRepair, NodeState, Slot};

use crate::state::{Cluster, Edit, Effects, PlanRecord};

/// Returns whether the leader may approve the plan of `record`, which has `effects`. `cluster` is the present state,
/// without the changes of the plan.
pub(super) fn is_covered(cluster: &Cluster, record: &PlanRecord, effects: &Effects<'_>) -> bool {
    if !effects.risks.is_empty() || !may_leader_approve(cluster, record) {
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
        return heals_automatically && record.plan.author.is_system();
    }
    // This plan repairs drift that the leader has found right after an approved rollout. If it edits no node or shard
    // record, it needs no second review under any policy.
    let only_restores_approved_state = record.edits.is_empty();
    heals_automatically || only_restores_approved_state
}

/// Returns whether the plan does nothing but take failed nodes out of service, and have others serve their slots.
fn is_failover(cluster: &Cluster, effects: &Effects<'_>) -> bool {
    let ejects_failed_node = |edit: &Edit| match edit {
        Edit::SetState { node, to: NodeState::Lost, .. } => cluster.health_status(node) != HealthStatus::Healthy,
        _ => false,
    };
    let only_restores_service = effects.moved.is_empty() && effects.admitted.is_empty() && effects.erased.is_empty();
    only_restores_service && effects.edits.iter().all(ejects_failed_node) && !cluster.is_failover_suspended()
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
