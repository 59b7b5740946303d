//! The Raft state machine's part of *healing*, in which the leader fixes a cluster without being asked.
//!
//! For example, a replica restarts empty, under a new node ID:
//!
//! 1. The leader sees the fault (a *finding*) for 30 s, and [`report_problems`] records it as a *problem*.
//! 2. The leader proposes a plan that replaces the old node with the new one. The handler of that proposal calls
//!    [`schedule_leader_plan`], so that the plan starts as soon as it is approved.
//! 3. The handler also calls [`approve_if_harmless`], which approves the plan if the cluster's policy allows that and
//!    the plan does only things that are known to be harmless. Any other plan waits for a person.
//! 4. If a person rejects or stops the plan, [`note_refusal`] marks the problem as *declined*, and the leader does not
//!    propose the plan again.
//!
//! *Drift* is any difference between the servers and the recorded topology, and a *repair* is a plan that ends all of
//! it at once. A *rollout* is the execution of a plan. A principal for which `is_system` is true is the leader itself.

use slotkeeper_core::domain::{
    ActionKind, Actor, Address, Check, FindingCode, HealingMode, HealthStatus, Instant, NodeId, NodeRepair, NodeState,
    PlanId, PlanState, Principal, Slot,
};

use super::{Context, Outcome};
use crate::state::{Approval, AuditEvent, Cluster, Edit, LastingProblem, PROBLEMS_MAX, PlanRecord, ProblemSubject};

/// Adds or updates the problems in `found`, and removes those in `ended`. A repeated report changes nothing. A subject
/// identifies a problem across reports, even if its finding changes.
pub(super) fn report_problems(
    cluster: &mut Cluster,
    context: &Context<'_>,
    found: &[(ProblemSubject, Check)],
    ended: &[ProblemSubject],
) -> Outcome {
    let mut audit = Vec::new();
    for problem in cluster.problems.extract_if(.., |problem| ended.contains(&problem.subject)) {
        audit.push(AuditEvent::ProblemEnded { finding: problem.first_text });
    }
    for (subject, finding) in found {
        let has_room = cluster.problems.len() < PROBLEMS_MAX;
        match cluster.problems.iter_mut().find(|problem| problem.subject == *subject) {
            Some(known) if known.finding != *finding => {
                // Another kind of finding leads to another plan, which no operator has declined yet.
                known.is_declined &= known.finding.name == finding.name;
                known.finding = finding.clone();
                audit.push(AuditEvent::ProblemChanged);
            }
            None if has_room => {
                audit.push(AuditEvent::ProblemBegan { finding: finding.text.clone() });
                cluster.problems.push(LastingProblem {
                    subject: subject.clone(),
                    finding: finding.clone(),
                    first_text: finding.text.clone(),
                    since: context.now,
                    is_declined: false,
                });
            }
            // The problem is unchanged, or the list is full.
            _ => {}
        }
    }
    Outcome { audit, ..Outcome::default() }
}

/// Called when `context.by` rejects or stops plan `id`. If a person does that to a plan of the leader, this marks the
/// problems as declined, so that the leader does not propose the same plan again.
pub(super) fn note_refusal(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) {
    let record = &cluster.plans[id];
    if context.by.principal.is_system() || !record.plan.author.is_system() {
        return;
    }
    // One repair fixes all problems that call for a repair, so refusing it declines them all. Refusing any other plan,
    // such as a removal or a rebalance, declines all problems that do not call for a repair.
    let is_repair = record.request.is_repair();
    for problem in cluster.problems.iter_mut().filter(|problem| problem.calls_for_repair() == is_repair) {
        problem.is_declined = true;
    }
    // The leader can propose to declare a dead cache or worker node lost before 30 s have passed. There is no problem
    // to mark yet, so the node's health record keeps the refusal. `edits` are the changes to node and shard records
    // that the start of the plan would make.
    for edit in record.edits.iter() {
        if let Edit::SetState { node, to: NodeState::Lost, .. } = edit
            && let Some(health) = cluster.health.get_mut(node)
            && health.status != HealthStatus::Healthy
        {
            health.is_declined = true;
        }
    }
}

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
    // Only Redis Cluster has `observes_nodes`. The module `failover` approves the leader's plans for the other drivers.
    if record.state != PlanState::Proposed || !cluster.driver.capabilities().observes_nodes {
        return None;
    }
    let is_automatic = cluster.policy.healing == HealingMode::Automatic;
    let is_permitted = if record.derivation.is_follow_up_repair {
        // The leader has found drift right after an approved rollout, and this plan repairs it. If it edits no node or
        // shard record, it only restores what the reviewers have approved, and needs no second review under any policy.
        is_automatic || record.edits.is_empty()
    } else {
        is_automatic && record.plan.author.is_system()
    };
    if !is_permitted || needs_person(cluster, record) {
        return None;
    }
    let leader = Actor::system("healing");
    record.approvals.push(Approval { by: leader.principal.clone(), at: now, digest: record.digest });
    record.state = PlanState::Approved;
    record.start_by = Some(leader);
    Some(AuditEvent::LeaderApproved)
}

/// Returns whether the plan takes a risk, or decides something that the leader cannot know.
fn needs_person(cluster: &Cluster, record: &PlanRecord) -> bool {
    let plan = &record.plan;
    // One of the plan's checks has named a risk that must be acknowledged, or has failed.
    if plan.required_acks().next().is_some() || !plan.list_failures().is_empty() {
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
        // A node is reserved while an operator has requested or been granted its maintenance.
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
    // One of our own rollouts has set the slot to `MIGRATING` or `IMPORTING`.
    if cluster.moving.iter().any(|moving| moving.range.contains(slot)) {
        return false;
    }
    // A follow-up repair does not record the drift that it has found, so its cause is unknown.
    if record.derivation.is_follow_up_repair {
        return true;
    }
    // `expectation` is what the leader verifies after the rollout, and includes the earlier drift. Without it, the
    // cause is unknown too.
    let Some(expectation) = &record.derivation.expectation else { return true };
    // `known_drift` is what the servers showed when the plan was made. A slot that is open or has the wrong owner may
    // be one that another tool is moving.
    expectation.known_drift.iter().any(|(code, _)| FindingCode::affects_ownership(*code))
}
