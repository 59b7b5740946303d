//! Decides which plans of the leader may run on a Redis Cluster without a person. This is a part of *healing*, in which
//! the leader fixes a cluster without being asked.
//!
//! For example, a replica restarts empty under a new node ID, and the leader proposes to replace the old node with the
//! new one. The handler of that proposal calls [`schedule_leader_plan`], so that the plan starts once it is approved,
//! and then [`approve_if_harmless`]. A plan that is not known to be harmless waits for a person.

use slotkeeper_core::domain::{
    ActionKind, Actor, Address, FindingCode, HealingMode, Instant, NodeId, NodeRepair, NodeState, PlanState, Principal,
    Slot,
};

use crate::state::{Approval, AuditEvent, Cluster, Edit, PlanRecord};

/// Makes a new plan of the leader start on approval, because no operator is waiting to start it.
pub(super) fn schedule_leader_plan(record: &mut PlanRecord) {
    if let Principal::System { name } = &record.plan.author
        && record.plan.list_failures().is_empty()
    {
        // The leader starts a plan in the name of `start_by`. A plan with a failed check could never start.
        record.start_by = Some(Actor::system(name.as_str()));
    }
}

/// Approves a new plan for Redis Cluster if no person has to see it. Returns the audit event of the approval, or `None`
/// if it leaves the plan as it is. `cluster` is the present state, without the changes of the plan.
pub(super) fn approve_if_harmless(cluster: &Cluster, record: &mut PlanRecord, now: Instant) -> Option<AuditEvent> {
    // The module `failover` approves the leader's plans for the other drivers.
    let is_redis_cluster = cluster.driver.capabilities().observes_nodes;
    if record.state != PlanState::Proposed || !is_redis_cluster {
        return None;
    }
    if !may_leader_approve(cluster, record) || needs_person(cluster, record) {
        return None;
    }
    let leader = Actor::system("healing");
    record.approvals.push(Approval { by: leader.principal.clone(), at: now, digest: record.digest });
    record.state = PlanState::Approved;
    record.start_by = Some(leader);
    Some(AuditEvent::LeaderApproved)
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

/// Returns whether the plan takes a risk, or decides something that the leader cannot know.
fn needs_person(cluster: &Cluster, record: &PlanRecord) -> bool {
    let plan = &record.plan;
    let has_risk_to_acknowledge = plan.required_acks().next().is_some();
    if has_risk_to_acknowledge || !plan.list_failures().is_empty() {
        return true;
    }
    // A repair ends all drift, so it would also do what a person has declined.
    let is_repair = record.request.is_repair() || record.derivation.is_follow_up_repair;
    if is_repair && cluster.problems.iter().any(|problem| problem.is_declined && problem.calls_for_repair()) {
        return true;
    }
    if !record.edits.iter().all(|edit| is_harmless_edit(cluster, record, edit)) {
        return true;
    }
    for action in &plan.body.actions {
        let acts_in_maintenance = action.kind.nodes().into_iter().any(|node| cluster.is_reserved(node));
        if acts_in_maintenance || !is_harmless_action(cluster, record, &action.kind) {
            return true;
        }
    }
    false
}

/// Returns whether `edit`, a change that the plan's start makes to a node or shard record, only replaces a dead node
/// with the server that now runs at its address.
fn is_harmless_edit(cluster: &Cluster, record: &PlanRecord, edit: &Edit) -> bool {
    match edit {
        // The new node takes the address of a member, and someone has approved that address earlier.
        Edit::AddNode { address, .. } => cluster.find_at(address).is_some(),
        // Giving up the primary of a shard with slots could lose data.
        Edit::SetState { node, to: NodeState::Lost, .. } => is_replaced(record, node) && !cluster.serves_slots(node),
        Edit::SetState { .. }
        | Edit::SetShard { .. }
        | Edit::SetZone { .. }
        | Edit::SetAddress { .. }
        | Edit::RemoveNode { .. } => false,
    }
}

/// Returns whether `action` can neither erase keys nor change which node is a primary.
fn is_harmless_action(cluster: &Cluster, record: &PlanRecord, action: &ActionKind) -> bool {
    match action {
        ActionKind::Join { .. } | ActionKind::MoveSlots { .. } => true,
        // The removal of any other node erases its keys.
        ActionKind::Remove { node } => is_replaced(record, node) || was_replaced_earlier(cluster, node),
        ActionKind::RepairNode { repair, .. } => matches!(repair, NodeRepair::Meet | NodeRepair::Reattach),
        ActionKind::RepairSlot { slot, .. } => !may_undo_other_tool(cluster, record, *slot),
        ActionKind::AssignSlots { .. } | ActionKind::Promote { .. } | ActionKind::SetReplicaOf { .. } => false,
    }
}

/// Returns whether the plan has found another server at the address of `node`. That shows that the node is gone, which
/// its silence alone never does.
fn is_replaced(record: &PlanRecord, node: &NodeId) -> bool {
    // Two nodes cannot share an address, so the plan lists the old node under the made-up host `former.HOST.invalid`,
    // for which `is_former` is true.
    let mut members = record.plan.nodes.values().flatten();
    members.any(|member| member.id == *node && member.address.is_former())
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
