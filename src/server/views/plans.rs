//! The views of plans and of their rollouts.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    Activity, Address, ClusterName, FindingCode, Instant, NodeId, Plan, PlanId, PlanState, Rollout, ShardId, Shortfall,
    WaitKind, is_generated_id,
};
use slotkeeper_core::wire::plan::{ApprovalView, EndedView, FreshnessView, PlanStatus};
use slotkeeper_core::wire::{
    CauseView, DataLossView, FailureView, PlanItem, PlanView, ProgressBody, Revision, RolloutAction, RolloutBrief,
    RolloutView, WaitView,
};
use slotkeeper_render::addresses::Addresses;
use slotkeeper_render::html::{review_path, stored_plan_title};

use crate::controller::{Cluster, Edit, PlanRecord};
use crate::server::findings::Findings;
use crate::server::{ServerConfig, requests};

/// How much of a plan a response has.
#[derive(Clone, Copy)]
pub enum Extent {
    Full,
    /// Without the request, and without the shards that neither gain nor lose slots.
    Short,
}

/// Builds the plan document with its current review status.
pub fn plan(config: &ServerConfig, cluster: &Cluster, record: &PlanRecord, now: Instant, extent: Extent) -> PlanView {
    // A plan is stale if the cluster has changed since planning. That matters only while the plan is open, which means
    // that it has neither started nor been closed.
    let changes = if record.is_open() { cluster.stale_reasons(record) } else { Vec::new() };
    let status = PlanStatus {
        state: record.state(),
        digest: record.digest,
        freshness: FreshnessView { fresh: changes.is_empty(), epoch: cluster.epoch.0, changes },
        approvals: record.approvals.iter().map(approval).collect(),
        acks: record.acks.iter().cloned().collect(),
        ended: ended(record),
        // `edits` are the plan's changes to nodes and shards, such as adding a node. `discarded` has those that were
        // undone when the plan ended.
        changes: describe_changes(&record.plan, &record.edits),
        discarded: describe_changes(&record.plan, &record.discarded),
        revision: Some(record.revision),
    };
    let PlanItem { href, review_url, title, urgent, waiting_for, needs_person, next, failures, started_at, .. } =
        plan_item(config, cluster, record, now);
    let (request, document) = match extent {
        Extent::Full => (requests::show(&record.request).map(Box::new), PlanView::new(&record.plan, status)),
        Extent::Short => (None, PlanView::short(&record.plan, status)),
    };
    let mut view = PlanView {
        href,
        review_url,
        title,
        urgent,
        waiting_for,
        request,
        starts_on_approval: record.starts_on_approval(),
        start_failure: if record.is_open() { record.refusal().map(str::to_owned) } else { None },
        needs_person,
        next,
        failures,
        started_at,
        checks: Findings::view_plan(cluster, &record.plan),
        ..document
    };
    let windows = cluster.find_ordinary_windows(record);
    if record.state().can_act() && windows.list() != record.plan.limits.windows {
        // The policy has changed since the plan was made.
        view.limits.windows = windows.list().to_vec();
        view.checks.retain(|check| check.code != FindingCode::TimeWindows);
    }
    view
}

/// Builds a plan's list entry.
pub fn plan_item(config: &ServerConfig, cluster: &Cluster, record: &PlanRecord, now: Instant) -> PlanItem {
    let plan = &record.plan;
    let (waiting_for, needs_person) = describe_wait(cluster, record, now);
    PlanItem {
        href: plan_path(&cluster.name, &plan.id),
        review_url: config.public_url.clone().unwrap_or_default() + &review_path(&cluster.name, &plan.id),
        summary: (&plan.body).into(),
        required_acks: plan.required_acks().collect(),
        starts_on_approval: record.starts_on_approval(),
        urgent: record.is_urgent,
        waiting_for,
        needs_person,
        next: record.next.clone(),
        failures: failures(cluster, &record.shortfalls),
        title: stored_plan_title(plan),
        id: plan.id.clone(),
        state: record.state(),
        digest: record.digest,
        reason: plan.intent.reason.clone(),
        slots: plan.body.summary.slots,
        approvals: record.approvals.iter().map(approval).collect(),
        approvals_required: plan.approvals_required,
        author: plan.author.clone(),
        created_at: plan.created_at.into(),
        expires_at: plan.expires_at.into(),
        ended: ended(record),
        started_at: record.rollout.as_ref().map(|rollout| rollout.started_at.into()),
        revision: Revision(record.revision),
    }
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
    let has_actions_to_start =
        record.state_without_interruption() == PlanState::Running(Activity::Moving) && progress.actions_total > begun;
    let windows = cluster.find_windows(record);
    let never_runs = windows.never_open(now);
    let next_window_at = if has_actions_to_start && !never_runs { windows.opens_at(now).map(Into::into) } else { None };
    let actions = plan.body.actions.iter().map(|action| RolloutAction::new(action, rollout)).filter(filter).collect();
    let (waiting_for, needs_person) = describe_wait(cluster, record, now);
    // A rollout that waits for another plan has no estimate, because the duration of that plan is unknown.
    let waits_in_queue = waiting_for.as_ref().is_some_and(WaitView::is_in_queue);
    let eta_seconds = if waits_in_queue || never_runs { None } else { eta_seconds };
    RolloutView {
        plan: plan.id.clone(),
        waiting_for,
        state: record.state(),
        needs_person,
        direction: rollout.direction,
        cause: CauseView::of_rollout(rollout, record.state()),
        // The handler fills this in, because it needs the leader's polls.
        unhealthy_nodes: Vec::new(),
        reason: rollout.reason.clone(),
        data_loss: DataLossView::list(&rollout.data_loss),
        required_ack: if rollout.has_ended() { None } else { rollout.data_loss.required_ack() },
        warnings: rollout.warnings.iter().map(Into::into).collect(),
        started_by: rollout.started_by.clone(),
        started_at: rollout.started_at.into(),
        ended_at: rollout.ended_at.map(Into::into),
        slots_per_second: rollout.slots_per_second,
        slots_per_second_max: plan.limits.slots_per_second,
        eta_seconds,
        next_window_at,
        overlap_ends_at: record.find_known_overlap_end().map(Into::into),
        progress,
        actions,
    }
}

pub(super) fn rollout_brief(record: &PlanRecord) -> Option<RolloutBrief> {
    let rollout = record.rollout.as_ref()?;
    let cause = CauseView::of_rollout(rollout, record.state());
    Some(RolloutBrief { state: record.state(), cause, reason: rollout.reason.clone() })
}

pub fn plan_path(cluster: &ClusterName, plan: &PlanId) -> String {
    format!("/v1/clusters/{cluster}/plans/{plan}")
}

/// Describes the edits of a request without a plan. Names nodes and shards by their addresses in `cluster`.
pub fn describe_edits(cluster: &Cluster, edits: &[Edit]) -> Vec<String> {
    let name_node = |id: &NodeId| cluster.nodes.get(id).map_or_else(|| id.to_string(), |node| node.value.to_string());
    let name_shard =
        |id: &ShardId| cluster.shards.get(id).map_or_else(|| id.to_string(), |shard| name_node(&shard.value.primary));
    edits.iter().map(|edit| edit.describe(name_node, name_shard)).collect()
}

/// Describes changes. Names nodes and shards with generated IDs by the addresses that they had at planning time.
fn describe_changes(plan: &Plan, changes: &[Edit]) -> Vec<String> {
    if changes.is_empty() {
        return Vec::new();
    }
    let name = |id: &str, address: Option<&Address>| match address {
        Some(address) if is_generated_id(id) => address.to_string(),
        _ => id.to_owned(),
    };
    let addresses: BTreeMap<_, _> = plan.nodes.values().flatten().map(|node| (&node.id, &node.address)).collect();
    let name_node = |id: &NodeId| name(id.as_str(), addresses.get(id).copied());
    let name_shard =
        |id: &ShardId| name(id.as_str(), plan.nodes.get(id).and_then(|nodes| Some(&nodes.first()?.address)));
    changes.iter().map(|change| change.describe(name_node, name_shard)).collect()
}

/// Describes what a plan waits for, and says whether that needs a person. Names nodes by their addresses.
fn describe_wait(cluster: &Cluster, record: &PlanRecord, now: Instant) -> (Option<WaitView>, bool) {
    let course = cluster.find_course(record, now);
    let Some(mut wait) = cluster.describe_wait(record, &course, now) else { return (None, false) };
    // Only these waits quote a check or a cause, which can mention node IDs. The planned topology also has the nodes
    // that have not joined yet.
    if matches!(wait.kind, WaitKind::Operator | WaitKind::Server | WaitKind::Mover) {
        wait.message = Addresses::of_topology(&cluster.planned_topology()).replace_ids(&wait.message);
    }
    (Some(wait.into()), course.needs_person())
}

/// Describes why a request is not fulfilled. Names nodes by their addresses.
pub fn failures(cluster: &Cluster, shortfalls: &[Shortfall]) -> Vec<FailureView> {
    if shortfalls.is_empty() {
        return Vec::new();
    }
    let addresses = Addresses::of_topology(&cluster.planned_topology());
    let findings = Findings::new(cluster);
    let mut failures = Vec::new();
    for shortfall in shortfalls {
        failures.push(FailureView {
            message: addresses.replace_ids(&shortfall.message),
            ..findings.view_failure(shortfall)
        });
    }
    failures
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
