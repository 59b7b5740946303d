//! Converts the controller's records to the JSON types of the API, which are called *views*.
//!
//! The handlers in `api` call these functions to build their responses. Each function is named after what it shows: a
//! cluster, a node, a plan (a list of actions that awaits review or execution), a rollout (the execution of a plan),
//! and so on. None of them performs I/O.
//!
//! Most data comes from `Cluster`, which is the replicated state. Two kinds of health appear:
//!
//! - The *health* of the nodes of a cache or a similar cluster comes from probes, and is part of the replicated state.
//! - The *status* of Redis nodes comes from the leader's polls and is not replicated, so the caller passes it in as a
//!   `ClusterStatus`. It includes *drift*, which is a difference between the servers and the recorded topology.
//!
//! A cluster's *driver* says who moves its data. `capabilities()` describes it with flags. With `moves_data`, a move
//! takes the keys along, unlike in a cache. With `external_movers`, the user's own programs perform the moves.
//!
//! A node is *lost* if it has been declared dead. It is *unjoined* if it is recorded, but still waits for a plan to add
//! it to the servers' cluster. `generation` and `epoch` together are the version of a cluster's topology.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, ClusterName, Condition, Exposure, FillState, FindingCode, HealthStatus, Instant, Maintenance,
    MaintenanceKey, MaintenanceState, Moving, Node, NodeId, NodeState, NodeStatus, Plan, PlanId, Remedy, Rollout,
    RolloutState, Shard, ShardId, Slot, SlotRange, Version, is_redis_id, opens_at,
};
use slotkeeper_core::wire::plan::{ApprovalView, EndedView, FreshnessView, PlanStatus};
use slotkeeper_core::wire::{
    AuditView, CauseView, ClusterHealthView, ClusterView, DataLossView, DriftSummary, MaintenanceView, MemberRole,
    MemberView, MovingBody, NodeAddress, NodeHealthView, NodeRole, NodeView, PlanItem, PlanView, ProgressBody,
    Revision, RolloutAction, RolloutBrief, RolloutView, ShardStatusView, ShardView, ShortfallView, SlotView, TokenView,
    UnhealthyNode, WaitView,
};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::html::{review_path, stored_plan_title};

use crate::controller::{
    AuditRecord, Cluster, ClusterStatus, CommandReceipt, Edit, Member, Membership, PlanRecord, Status, Token, Verdict,
    Versioned,
};
use crate::server::findings::Findings;
use crate::server::{ServerConfig, requests};

/// The most nodes that a cluster's health lists for one kind of problem.
const NODES_SHOWN: usize = 10;

pub fn cluster(cluster: &Cluster) -> ClusterView {
    // An urgent plan can interrupt a rollout, so there can be several. The first is the one that acts now or next.
    let rollout = cluster.first_rollout().and_then(|record| record.rollout.as_ref());
    let unfinished = cluster.list_rollouts().chain(cluster.list_waiting_plans());
    ClusterView {
        name: cluster.name.clone(),
        id: cluster.id.clone(),
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        revision: Revision(cluster.revision),
        created_at: cluster.created_at.into(),
        driver: cluster.driver,
        policy: (&cluster.policy).into(),
        nodes: count(cluster.nodes.len()),
        shards: count(cluster.shards.len()),
        unassigned: count(cluster.table.unassigned_count()),
        active_plan: rollout.map(|rollout| rollout.plan.clone()),
        queue: unfinished.map(|record| record.plan.id.clone()).collect(),
        health: cluster.policy.health.is_enabled().then(|| cluster_health(cluster)),
        rollout: rollout.map(|rollout| RolloutBrief {
            state: rollout.state,
            cause: CauseView::of_rollout(rollout),
            reason: rollout.reason.clone(),
        }),
        problems: list_problems(cluster),
        maintenance: cluster.maintenance.iter().map(|record| maintenance(cluster, record)).collect(),
    }
}

/// Returns the faults that have lasted long enough for the leader to announce them.
fn list_problems(cluster: &Cluster) -> Vec<slotkeeper_core::wire::FindingView> {
    if cluster.problems.is_empty() {
        return Vec::new();
    }
    let findings = Findings::new(cluster);
    cluster.problems.iter().map(|problem| findings.view_check(&problem.finding)).collect()
}

/// Builds the view of a maintenance, which reserves nodes so that an operator may stop them once it is granted.
pub fn maintenance(cluster: &Cluster, maintenance: &Maintenance) -> MaintenanceView {
    let Maintenance { key: MaintenanceKey { target, .. }, by, nodes, state, plan, reason, began_at, due_at, .. } =
        maintenance.clone();
    // A failover since the grant can have made one of the nodes a primary with slots. It must then not be stopped, so
    // the maintenance is shown as not granted.
    let is_void = state == MaintenanceState::Granted && nodes.iter().any(|node| cluster.serves_slots(node));
    let mut addresses: Vec<Address> = nodes.iter().map(|node| (&cluster.nodes[node].value).into()).collect();
    addresses.sort();
    let state = if is_void { MaintenanceState::Requested } else { state };
    MaintenanceView { target, addresses, state, plan, by, reason, began_at: began_at.into(), due_at: due_at.into() }
}

/// Summarizes the results of the health probes, with one sentence for each problem.
fn cluster_health(cluster: &Cluster) -> ClusterHealthView {
    // A node in maintenance may be down, and does not count. Unhealthy nodes come before those of unknown health.
    let mut failing: Vec<_> = cluster.nodes.keys().map(|id| (id, cluster.health_status(id))).collect();
    failing.retain(|(id, status)| *status != HealthStatus::Healthy && !cluster.may_be_down(id));
    failing.sort_by_key(|(_, status)| *status != HealthStatus::Unhealthy);
    let worst_status = failing.first().map_or(HealthStatus::Healthy, |(_, status)| *status);

    let mut problems = Vec::new();
    let failover_suspended = cluster.is_failover_suspended();
    if failover_suspended {
        problems.push(format!(
            "failover is suspended: more than {}% of the nodes are down at once; check the leader's network, and \
             restart the nodes or drain them as lost",
            cluster.policy.health.max_ejected_percent
        ));
    }
    for (id, status) in failing.iter().take(NODES_SHOWN) {
        let error = cluster.health.get(*id).and_then(|health| health.error.as_deref()).unwrap_or("no result yet");
        let state = if *status == HealthStatus::Unhealthy { "is unhealthy" } else { "has unknown health" };
        problems.push(format!("node {} {state}: {error}", cluster.nodes[*id].value));
    }
    problems.extend(describe_recovered_nodes(cluster).take(NODES_SHOWN.saturating_sub(failing.len())));
    problems.extend(describe_incomplete_replicas(cluster));
    ClusterHealthView { status: worst_status, failover_suspended, problems }
}

/// Describes the nodes that were declared lost, but pass their probes again.
fn describe_recovered_nodes(cluster: &Cluster) -> impl Iterator<Item = String> {
    let lost = cluster.nodes.values().map(|node| &node.value).filter(|node| node.state == NodeState::Lost);
    let recovered = lost.filter(|node| cluster.health_status(&node.id) == HealthStatus::Healthy);
    recovered.map(|node| {
        if cluster.driver.capabilities().external_movers {
            return format!("node {node} is healthy but still lost; it has its data from before the outage");
        }
        // Cache clients normally put a number into each key that changes with the slot's owner, which hides old values.
        // `can_revive_values` is true if they do not, and would read the values from before the outage again.
        let flush = if cluster.can_revive_values() { "flush it and " } else { "" };
        format!("node {node} is healthy but still lost; remove it, or {flush}return it to service")
    })
}

/// Describes the replicas that lack some or all of their primary's data.
fn describe_incomplete_replicas(cluster: &Cluster) -> Vec<String> {
    let mut problems = Vec::new();
    // The leader fills a cache replica by copying its primary's values. A partial fill has not copied all of them.
    let partial = cluster.nodes.values().filter(|node| cluster.fill_state(&node.value.id) == Some(FillState::Partial));
    for node in partial.take(NODES_SHOWN) {
        problems.push(format!(
            "replica {} lacks values, for a reason in the leader's log; restart it to fill it again",
            node.value
        ));
    }
    // During a rollout, a replica that has not joined may just be waiting for its action.
    if cluster.driver.capabilities().external_movers && !cluster.has_rollout() {
        for id in cluster.unjoined.keys().filter(|id| !cluster.is_drained(id)).take(NODES_SHOWN) {
            problems.push(format!("replica {} has no copy until a plan joins it", cluster.nodes[id].value));
        }
    }
    problems
}

/// Returns the version that a write produced, or the current version if nothing was committed.
pub fn version_after(receipt: Option<&CommandReceipt>, cluster: &Cluster) -> Version {
    receipt.and_then(|receipt| receipt.version).unwrap_or_else(|| cluster.version())
}

/// Builds the API view of a node. Returns `None` if the node does not exist.
pub fn node(cluster: &Cluster, id: &NodeId) -> Option<NodeView> {
    let Versioned { revision, value } = &**cluster.nodes.get(id)?;
    let Node { id, host, port, zone, state, announced } = value.clone();
    let shard = &cluster.shard_of(&id).expect("every node belongs to a shard").value;
    let role = if shard.primary == id { NodeRole::Primary } else { NodeRole::Replica };
    let recorded = cluster.health.get(&id);
    let health = cluster.policy.health.is_enabled().then(|| NodeHealthView {
        status: cluster.health_status(&id),
        since: recorded.map(|health| health.since.into()),
        error: recorded.and_then(|health| health.error.clone()),
        outages: recorded.map_or(0, |health| health.outages),
        values: if role == NodeRole::Replica { cluster.fill_state(&id) } else { None },
    });
    Some(NodeView {
        unjoined: !cluster.has_joined(&id),
        maintenance: cluster.is_reserved(&id),
        id,
        address: Address { host, port },
        announced,
        zone,
        state,
        shard: shard.id.clone(),
        role,
        revision: Revision(*revision),
        health,
        status: None,
    })
}

/// Like [`node`], with what the leader's polls have found.
pub fn node_with_status(cluster: &Cluster, id: &NodeId, status: Option<&ClusterStatus>) -> Option<NodeView> {
    let mut view = node(cluster, id)?;
    if let Some(status) = status
        && cluster.has_joined(id)
    {
        view.status = Some(status.node(id).into());
    }
    Some(view)
}

/// Like [`shard`], with what the leader's polls have found. It adds the shard's *exposure*, which says whether the
/// failure of one node or one zone would take down all copies of its keys.
pub fn shard_with_status(cluster: &Cluster, id: &ShardId, status: Option<&ClusterStatus>) -> Option<ShardView> {
    let view = shard(cluster, id)?;
    let nodes = cluster.shards.get(id)?.value.nodes().filter_map(|id| Some(&cluster.nodes.get(id)?.value));
    let nodes: Vec<&Node> = nodes.filter(|node| cluster.may_hold_data(&node.id)).collect();
    let holds_data = view.slots > 0 && cluster.driver.capabilities().moves_data;
    let exposure = if holds_data { Exposure::of(nodes.iter().map(|node| node.zone.as_ref())) } else { None };
    let status = match status {
        Some(status) if cluster.has_joined(&view.primary) => {
            let replicas = nodes.iter().filter(|node| node.id != view.primary);
            let replicas: Vec<NodeStatus> = replicas.map(|node| status.node(&node.id)).collect();
            Some(ShardStatusView::new(&status.node(&view.primary), &replicas))
        }
        _ => None,
    };
    Some(ShardView { exposure, status, ..view })
}

/// Lists the nodes that are not healthy, most urgent first. Omits those that are marked as lost or in maintenance.
pub fn unhealthy_nodes(cluster: &Cluster, status: &ClusterStatus) -> Vec<UnhealthyNode> {
    let mut nodes = Vec::new();
    for (id, status) in &status.nodes {
        // A node without a diagnosis is healthy.
        if status.diagnosis.is_none() || cluster.may_be_down(id) {
            continue;
        }
        if let Some(node) = cluster.nodes.get(id)
            && node.value.state != NodeState::Lost
        {
            nodes.push(UnhealthyNode { address: (&node.value).into(), status: status.clone().into() });
        }
    }
    nodes.sort_by_key(|node| node.status.condition);
    nodes
}

/// Builds the API view of a shard. Returns `None` if the shard does not exist.
pub fn shard(cluster: &Cluster, id: &ShardId) -> Option<ShardView> {
    let Versioned { revision, value } = &**cluster.shards.get(id)?;
    Some(ShardView::new(value, *revision, &cluster.table))
}

fn approval(approval: &crate::controller::Approval) -> ApprovalView {
    ApprovalView { by: approval.by.clone(), at: approval.at.into(), digest: approval.digest }
}

fn ended(record: &PlanRecord) -> Option<EndedView> {
    record.ended.as_ref().map(|ended| EndedView {
        by: ended.by.clone(),
        at: ended.at.into(),
        reason: ended.reason.clone(),
    })
}

/// Returns the *shortfalls*: the parts of the user's request that the plan has left undone, with the reasons. The
/// leader records them in the plan's `verdict` after the rollout has ended.
fn shortfalls(record: &PlanRecord) -> Vec<ShortfallView> {
    let Some(Verdict::Ended(shortfalls)) = &record.verdict else { return Vec::new() };
    shortfalls.iter().map(Into::into).collect()
}

/// Builds the plan document with its current review status.
pub fn plan(config: &ServerConfig, cluster: &Cluster, record: &PlanRecord, now: Instant) -> PlanView {
    // A plan is stale if the cluster has changed since planning. That matters only while the plan is open, which means
    // that it has neither started nor been closed.
    let changes = if record.is_open() { cluster.stale_reasons(record) } else { Vec::new() };
    let status = PlanStatus {
        state: record.state,
        digest: record.digest,
        freshness: FreshnessView { fresh: changes.is_empty(), epoch: cluster.epoch.0, changes },
        approvals: record.approvals.iter().map(approval).collect(),
        acks: record.acks.iter().cloned().collect(),
        ended: ended(record),
        // `edits` are the plan's changes to nodes and shards, such as adding a node. `discarded` has those that were
        // undone when the plan ended.
        changes: describe_changes(&record.plan, &record.edits),
        discarded: describe_changes(&record.plan, &record.discarded),
        superseded_by: record.superseded_by.clone(),
        rollout_state: record.rollout.as_ref().map(|rollout| rollout.state),
        revision: Some(record.revision),
    };
    // After the rollout, the leader checks whether the user's request is fulfilled. If work remains, it can make a
    // follow-up plan, which `Verdict::Continued` names.
    let continued_by = if let Some(Verdict::Continued(next)) = &record.verdict { Some(next.clone()) } else { None };
    let PlanItem { href, review_url, title, urgent, waiting_for, .. } = plan_item(config, cluster, record, now);
    PlanView {
        href,
        review_url,
        title,
        urgent,
        waiting_for,
        request: requests::show(&record.request).map(Box::new),
        starts_on_approval: record.starts_on_approval(),
        start_failure: if record.is_open() { record.start_failure.clone() } else { None },
        continued_by,
        shortfalls: shortfalls(record),
        checks: Findings::new(cluster).view_plan(&record.plan),
        ..PlanView::new(&record.plan, status)
    }
}

/// Describes changes. Names Redis servers and their shards by the addresses that they had at planning time.
fn describe_changes(plan: &Plan, changes: &[Edit]) -> Vec<String> {
    let name = |id: &str, address: Option<&Address>| match address {
        Some(address) if is_redis_id(id) => address.to_string(),
        _ => id.to_owned(),
    };
    let addresses: BTreeMap<_, _> = plan.nodes.values().flatten().map(|node| (&node.id, &node.address)).collect();
    let name_node = |id: &NodeId| name(id.as_str(), addresses.get(id).copied());
    let name_shard =
        |id: &ShardId| name(id.as_str(), plan.nodes.get(id).and_then(|nodes| Some(&nodes.first()?.address)));
    changes.iter().map(|change| change.describe(name_node, name_shard)).collect()
}

/// Describes the edits of a request without a plan. Names nodes and shards by their addresses in `cluster`.
pub fn describe_edits(cluster: &Cluster, edits: &[Edit]) -> Vec<String> {
    let name_node = |id: &NodeId| cluster.nodes.get(id).map_or_else(|| id.to_string(), |node| node.value.to_string());
    let name_shard =
        |id: &ShardId| cluster.shards.get(id).map_or_else(|| id.to_string(), |shard| name_node(&shard.value.primary));
    edits.iter().map(|edit| edit.describe(name_node, name_shard)).collect()
}

pub fn plan_path(cluster: &ClusterName, plan: &PlanId) -> String {
    format!("/v1/clusters/{cluster}/plans/{plan}")
}

/// Builds a plan's list entry.
pub fn plan_item(config: &ServerConfig, cluster: &Cluster, record: &PlanRecord, now: Instant) -> PlanItem {
    let plan = &record.plan;
    PlanItem {
        href: plan_path(&cluster.name, &plan.id),
        review_url: config.public_url.clone().unwrap_or_default() + &review_path(&cluster.name, &plan.id),
        summary: (&plan.body).into(),
        required_acks: plan.required_acks().collect(),
        starts_on_approval: record.starts_on_approval(),
        urgent: record.is_urgent,
        waiting_for: wait(cluster, record, now),
        shortfalls: shortfalls(record),
        title: stored_plan_title(plan),
        id: plan.id.clone(),
        state: record.state,
        digest: record.digest,
        reason: plan.intent.reason.clone(),
        slots: plan.body.summary.slots,
        approvals: record.approvals.iter().map(approval).collect(),
        approvals_required: plan.approvals_required,
        author: plan.author.clone(),
        created_at: plan.created_at.into(),
        expires_at: plan.expires_at.into(),
        rollout_state: record.rollout.as_ref().map(|rollout| rollout.state),
        revision: Revision(record.revision),
    }
}

/// Describes what a plan waits for. Names nodes by their addresses.
fn wait(cluster: &Cluster, record: &PlanRecord, now: Instant) -> Option<WaitView> {
    let mut wait = cluster.find_wait(record, now)?;
    // Only the reason for a delayed start and the cause of a stalled rollout can mention node IDs. The planned topology
    // also has the nodes that have not joined yet.
    if record.start_delay.is_some() || record.rollout.as_ref().is_some_and(|rollout| rollout.cause.is_some()) {
        wait.message = Addresses::of_topology(&cluster.planned_topology()).replace_ids(&wait.message);
    }
    Some(wait.into())
}

/// Builds the rollout view with the actions that match `filter`. `eta_seconds` is the minimum and the maximum remaining
/// time, or `None` if there is no estimate.
pub fn rollout(
    cluster: &Cluster,
    record: &PlanRecord,
    rollout: &Rollout,
    now: Instant,
    eta_seconds: Option<(u64, u64)>,
    filter: impl Fn(&RolloutAction) -> bool,
) -> RolloutView {
    let plan = &record.plan;
    let progress = ProgressBody::new(&plan.body, rollout);
    // A plan can restrict the start of actions to time windows. The next one matters only while actions remain to
    // start.
    let begun = progress.actions_done + progress.actions_in_flight + progress.actions_failed;
    let is_pending = rollout.state == RolloutState::Running && progress.actions_total > begun;
    let next_window_at = if is_pending { opens_at(record.windows(), now).map(Into::into) } else { None };
    let actions = plan.body.actions.iter().map(|action| RolloutAction::new(action, rollout)).filter(filter).collect();
    let waiting_for = wait(cluster, record, now);
    // A rollout that waits for another plan has no estimate, because the duration of that plan is unknown.
    let waits_for_turn = waiting_for.as_ref().is_some_and(WaitView::is_for_turn);
    let eta_seconds = if waits_for_turn { None } else { eta_seconds };
    RolloutView {
        plan: plan.id.clone(),
        waiting_for,
        state: rollout.state,
        cause: CauseView::of_rollout(rollout),
        // The handler fills this in, because it needs the leader's polls.
        unhealthy_nodes: Vec::new(),
        reason: rollout.reason.clone(),
        data_loss: DataLossView::list(&rollout.data_loss),
        required_ack: if rollout.state.is_final() { None } else { rollout.data_loss.required_ack() },
        warnings: rollout.warnings.iter().map(Into::into).collect(),
        started_by: rollout.started_by.clone(),
        started_at: rollout.started_at.into(),
        ended_at: rollout.ended_at.map(Into::into),
        slots_per_second: rollout.slots_per_second,
        slots_per_second_max: plan.limits.slots_per_second,
        eta_seconds,
        next_window_at,
        // The overlap is the time after a cache move in which clients can still read from the previous owner.
        overlap_ends_at: record.find_known_overlap_end().map(Into::into),
        progress,
        actions,
    }
}

/// Builds the view of a slot: its shard, that shard's primary, and its move if clients have been notified of one.
pub fn slot(cluster: &Cluster, slot: Slot) -> SlotView {
    let shard = cluster.table.owner(slot).cloned();
    let primary = shard.as_ref().and_then(|id| cluster.shards.get(id)).map(|shard: &Arc<Versioned<Shard>>| {
        let node = cluster.nodes.get(&shard.value.primary).expect("a primary is a node of its cluster");
        NodeAddress::from(&node.value)
    });
    let covers = |moving: &&Moving| SlotRange::contains(moving.range, slot);
    SlotView {
        generation: cluster.generation.0,
        epoch: cluster.epoch.0,
        slot,
        shard,
        primary,
        moving: cluster.published_moves().iter().find(covers).map(MovingBody::from),
    }
}

pub fn token(token: &Token) -> TokenView {
    TokenView {
        id: token.id.clone(),
        principal: token.principal.clone(),
        grants: token.grants.clone(),
        created_at: token.created_at.into(),
        expires_at: token.expires_at.map(Into::into),
        is_session: token.session_of.is_some(),
    }
}

pub fn audit(record: AuditRecord) -> AuditView {
    AuditView {
        seq: record.seq,
        summary: record.summary(),
        events: record.events_json(),
        at: record.at.into(),
        by: record.by.principal,
        role: record.by.role,
        token: record.by.token,
        action: record.action,
        cluster: record.cluster,
        subject: record.subject,
        reason: record.reason,
        generation: record.version.map(|version| version.generation.0),
        epoch: record.version.map(|version| version.epoch.0),
        previous: record.previous,
        hash: record.hash,
    }
}

/// Lists the members of the controller's Raft group from local state, without replication progress.
pub fn known_members(status: &Status) -> Vec<MemberView> {
    let member = |(id, address): &(u64, String)| MemberView {
        id: *id,
        peer_address: address.clone(),
        leader: status.leader == Some(*id),
        role: if status.voters.contains(id) { MemberRole::Voter } else { MemberRole::Learner },
        matched: None,
        lag: None,
        last_contact_ms: None,
    };
    status.members.iter().map(member).collect()
}

pub fn member(member: Member) -> MemberView {
    MemberView {
        id: member.id,
        peer_address: member.address,
        leader: member.leader,
        role: match member.standing {
            Membership::Voter => MemberRole::Voter,
            Membership::Learner => MemberRole::Learner,
            Membership::Invited => MemberRole::Invited,
        },
        matched: member.matched,
        lag: member.lag,
        last_contact_ms: member.last_contact_ms,
    }
}

/// Summarizes a cluster's unhealthy nodes and drift. Returns `None` if there are none.
pub fn drift_summary(cluster: &Cluster, status: &ClusterStatus) -> Option<DriftSummary> {
    let conditions: Vec<Condition> =
        unhealthy_nodes(cluster, status).iter().map(|node| node.status.condition).collect();
    let message = summarize_problems(&conditions, cluster.nodes.len(), status.drift.keys().copied())?;
    Some(DriftSummary { cluster: cluster.name.clone(), message, hint: Remedy::CheckForDetails.to_string() })
}

/// Returns one sentence about the unhealthy nodes and the drift. `conditions` has one entry per unhealthy node, and
/// must be sorted.
fn summarize_problems(
    conditions: &[Condition],
    nodes: usize,
    drift: impl Iterator<Item = FindingCode>,
) -> Option<String> {
    let mut clauses = Vec::new();
    if !conditions.is_empty() {
        let counts = conditions.chunk_by(PartialEq::eq).map(|run| format!("{} {}", run.len(), run[0].as_str()));
        let counts = counts.collect::<Vec<_>>().join(", ");
        clauses.push(format!("{} of {nodes} nodes are not healthy: {counts}", conditions.len()));
    }
    // The first clause already counts the unreachable nodes.
    let mut codes: Vec<FindingCode> = drift.filter(|code| *code != FindingCode::Unreachable).collect();
    codes.sort_by_key(|code| code.rank());
    if !codes.is_empty() {
        let kinds: Vec<&str> = codes.iter().map(FindingCode::as_str).collect();
        clauses.push(format!("topology drift detected: {}", kinds.join(", ")));
    }
    if clauses.is_empty() { None } else { Some(clauses.join("; ")) }
}

/// Converts a collection size to `u32`. The state machine limits its collections to far fewer than 2^32 entries.
pub fn count(number: usize) -> u32 {
    u32::try_from(number).expect("the count fits in u32: the state machine limits collection sizes")
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Condition, FindingCode};

    use super::summarize_problems;

    #[test]
    fn drift_summary_counts_nodes_by_condition() {
        let summary =
            |conditions: &[Condition], drift: &[FindingCode]| summarize_problems(conditions, 4, drift.iter().copied());
        assert_eq!(summary(&[], &[]), None);
        assert_eq!(summary(&[], &[FindingCode::OpenSlot]).unwrap(), "topology drift detected: open-slot");
        let conditions = [Condition::Unreachable, Condition::Unreachable, Condition::OutOfMemory];
        assert_eq!(
            summary(&conditions, &[FindingCode::ClusterDown, FindingCode::Unreachable, FindingCode::UnknownNode])
                .unwrap(),
            "3 of 4 nodes are not healthy: 2 unreachable, 1 out-of-memory; topology drift detected: cluster-down, \
             unknown-node"
        );
    }
}
