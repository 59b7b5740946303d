//! Handlers that propose, list, explain and compare plans.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, LOCATION, VARY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, Goal, Invalid, PlanId, Rejection, ShardId, Slot, Statistics, Tolerance};
use slotkeeper_core::wire::{
    DesiredState, FieldError, NodeRef, Page, PlanDiff, PlanExplainView, PlanItem, PlanRequest, PlanResponse, PlanView,
    ShardRef, SwitchoverRequest, schema,
};
use slotkeeper_render::screen::Screen;
use utoipa::IntoParams;

use super::node_spec::InspectedNodes;
use super::{ClusterPath, ConditionalHeaders, ListQuery, PlanPath, ReadQuery, node_id, with_etag};
use crate::controller::{
    Caller, Change, ChangeResult, Choice, Cluster, ControlError, Desired, DesiredShard, Members, PlanRecord, Propose,
    Reconciliation, Resource, Subject, Switchover,
};
use crate::server::error::ApiError;
use crate::server::extract::accept::{JSON, MARKDOWN, TEXT, negotiate};
use crate::server::extract::pagination::page;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, flag, number};
use crate::server::extract::write::{ConditionalWrite, Json as Body};
use crate::server::{App, Shared, views};

/// Query parameters for proposing a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ProposeQuery {
    /// Compute the plan without storing it or changing the cluster.
    #[serde(default)]
    #[param(required = false)]
    pub dry_run: bool,
}

/// Path parameters of a plan comparison.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct PairPath {
    /// Cluster name.
    #[param(value_type = schema::Name, inline)]
    pub cluster: ClusterName,
    /// The first plan's id.
    #[param(value_type = schema::Name, inline)]
    pub plan: PlanId,
    /// The second plan's id.
    #[param(value_type = schema::Name, inline)]
    pub other: PlanId,
}

/// Query parameters that select the slot or shard to explain. Exactly one of `slot` and `shard` is required.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ExplainQuery {
    /// Slot to explain. Exactly one of `slot` and `shard` is required.
    #[serde(default, deserialize_with = "number")]
    #[param(maximum = 16383)]
    pub slot: Option<u16>,
    /// Shard to explain.
    #[param(value_type = Option<schema::Name>)]
    pub shard: Option<ShardId>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

impl HasConsistency for ExplainQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// Converts the request to a list of changes: node additions, then drains, then new weights. Queries the servers of
/// the new nodes for their IDs.
async fn requested_changes(
    app: &App,
    caller: &Caller,
    cluster: &ClusterName,
    request: &PlanRequest,
) -> Result<Vec<Change>, ApiError> {
    let path = |index: usize| format!("add[{index}].");
    let requested = request.add.iter().enumerate().map(|(index, spec)| (spec, path(index))).collect();
    let InspectedNodes { specs, .. } = app.inspect(caller, cluster, requested).await?;
    let requested: Vec<_> = specs.iter().enumerate().map(|(index, spec)| (spec, path(index))).collect();
    let mut changes = app.add_node_changes(cluster, &requested)?;
    let current = app.controller.cluster(cluster)?;
    for (index, node) in request.drain.iter().enumerate() {
        let node = node_id(&current, node).map_err(|error| ApiError::from(error).field(format!("drain[{index}]")))?;
        changes.push(Change::DrainNode { node, lost: request.lost });
    }
    changes.extend(request.drain_shards.iter().map(|shard| Change::DrainShard { shard: shard.clone() }));
    changes.extend(request.reweight.iter().map(|(shard, weight)| Change::SetShard {
        shard: shard.clone(),
        if_match: None,
        weight: Some(*weight),
        min_slots: None,
        max_slots: None,
        pinned: None,
    }));
    Ok(changes)
}

fn convert_desired(desired: &DesiredState, has_history: bool) -> Desired {
    let members = if desired.nodes.is_empty() {
        let shards =
            desired.shards.iter().map(|shard| DesiredShard { nodes: shard.nodes.clone(), weight: shard.weight });
        Members::Shards(shards.collect())
    } else {
        Members::Pool { nodes: desired.nodes.clone(), replicas: desired.replicas.unwrap_or(0) }
    };
    let zones = desired.zones.iter().flat_map(|(zone, nodes)| nodes.iter().map(|node| (node.clone(), zone.clone())));
    Desired {
        members,
        zones: zones.collect(),
        prune: desired.prune,
        drain: desired.drain.clone(),
        drain_shards: desired.drain_shards.clone(),
        lost: desired.lost,
        has_history,
    }
}

/// Validates the request's planning options, such as its goal and limits, and converts them to a `Propose`.
fn build_proposal(request: &PlanRequest, cluster: &Cluster) -> Result<Propose, ApiError> {
    let goal = match request.goal {
        None => Goal::Balance { tolerance: Tolerance(0) },
        Some(goal) => Goal::try_from(goal)
            .map_err(|invalid: Invalid| FieldError::in_field(format!("goal.{}", invalid.what), &invalid))?,
    };
    let limits = match &request.limits {
        None => None,
        Some(patch) => Some(patch.apply("limits", &cluster.policy.limits)?),
    };
    let reason = request.reason.as_ref().map_or_else(String::new, |text| text.as_str().to_owned());
    let statistics = request.statistics.as_ref().map(|view| {
        Statistics::try_from(view)
            .map_err(|invalid| FieldError::in_field(format!("statistics.{}", invalid.what), &invalid))
    });
    let statistics = statistics.transpose()?.map(Arc::new);
    let choice = Choice { objective: request.objective, statistics };
    let placement = request.placement.map(TryInto::try_into).transpose();
    let placement =
        placement.map_err(|invalid: Invalid| FieldError::in_field(format!("placement.{}", invalid.what), &invalid))?;
    let reverts = request.revert.clone();
    let repair = request.repair;
    let switchover = match &request.switchover {
        Some(requested) => Some(convert_switchover(requested, cluster)?),
        None => request.balance_primaries.then_some(Switchover::Balance),
    };
    Ok(Propose { goal, reason, limits, choice, reverts, placement, repair, switchover, ..Propose::default() })
}

fn convert_switchover(request: &SwitchoverRequest, cluster: &Cluster) -> Result<Switchover, ApiError> {
    let shard = match &request.shard {
        ShardRef::Id(id) => cluster.shards.contains_key(id).then_some(id),
        ShardRef::Address(at) => cluster.nodes.at(&at.host, at.port).and_then(|node| cluster.shards.containing(node)),
    };
    let unknown = || ApiError::from(Rejection::not_found("shard", &String::from(request.shard.clone())));
    let shard = shard.ok_or_else(|| unknown().field("switchover.shard"))?;
    let to = request.to.as_ref().map(|node| node_id(cluster, node)).transpose();
    let to = to.map_err(|error| ApiError::from(error).field("switchover.to"))?;
    Ok(Switchover::Shards(vec![(shard.clone(), to)]))
}

/// Attributes an error about the resulting weights to the field of `request` that caused it.
fn map_field_name(error: ControlError, request: &PlanRequest) -> ControlError {
    match error {
        ControlError::Rejected(Rejection::Invalid { field, reason }) if field == "weight" => {
            let fields = [
                ("desired", usize::from(request.desired.is_some())),
                ("reweight", request.reweight.len()),
                ("drain", request.drain.len()),
                ("drain_shards", request.drain_shards.len()),
            ];
            let field = fields.into_iter().find(|(_, entries)| *entries > 0).map_or("add", |(field, _)| field);
            Rejection::invalid(field, &reason).into()
        }
        other => other,
    }
}

/// Returns the field of `request` that names the missing node or shard, if `error` reports one.
fn find_missing_reference(error: &ControlError, request: &PlanRequest) -> Option<String> {
    let ControlError::Rejected(Rejection::NotFound { what, id }) = error else { return None };
    match what.as_str() {
        "node" => request
            .drain
            .iter()
            .position(|node| matches!(node, NodeRef::Id(node) if node.as_str() == id))
            .map(|index| format!("drain[{index}]")),
        "shard" => match request.drain_shards.iter().position(|shard| shard.as_str() == id) {
            Some(index) => Some(format!("drain_shards[{index}]")),
            None => request.reweight.keys().any(|shard| shard.as_str() == id).then(|| format!("reweight.{id}")),
        },
        _ => None,
    }
}

/// Builds the response body for a proposal.
fn plan_response(app: &App, changed: &ChangeResult, dry_run: bool) -> PlanResponse {
    let cluster = &changed.cluster;
    let version = changed.version;
    let mut document = changed.plan.as_ref().filter(|_| dry_run).map(|record| views::plan(cluster, record));
    if let Some(plan) = &mut document {
        // Report the cluster's committed epoch. A dry run plans on a modified copy of the cluster, whose epoch may be
        // higher.
        plan.freshness.epoch = version.epoch.0;
    }
    PlanResponse {
        generation: version.generation.0,
        epoch: version.epoch.0,
        plan: changed.plan.as_ref().map(|record| views::plan_summary(&app.config, cluster, record)),
        document,
        no_plan_reason: changed.no_plan_reason.clone(),
        notes: Vec::new(),
        unlisted: Vec::new(),
        rejoining: Vec::new(),
    }
}

/// Responds with 201 if a new plan was stored, and with 200 otherwise.
pub fn respond(app: &App, changed: &ChangeResult, dry_run: bool, reconciled: Reconciliation) -> Response {
    let Reconciliation { notes, unlisted, rejoining, .. } = reconciled;
    let body = PlanResponse { notes, unlisted, rejoining, ..plan_response(app, changed, dry_run) };
    match changed.plan.as_deref() {
        Some(record) if changed.receipt.is_some() => {
            let location = format!("/v1/clusters/{}/plans/{}", changed.cluster.name, record.plan.id);
            ([(LOCATION, location)], with_etag(StatusCode::CREATED, record.revision, body)).into_response()
        }
        _ => (StatusCode::OK, Json(body)).into_response(),
    }
}

/// Propose a plan.
///
/// The new plan supersedes the open plan and includes all pending changes, such as node additions and drains that are
/// not yet rolled out. These changes are discarded if the plan expires or is rejected, withdrawn or rolled back. No
/// server changes until the plan is approved and started.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans", tag = "plans",
    params(ClusterPath, ProposeQuery, ConditionalHeaders), request_body = PlanRequest,
    responses(
        (status = 201, description = "The plan was created.", body = PlanResponse,
            headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "Dry run, no action needed, or a plan for the same changes is already open.",
            body = PlanResponse),
    ))]
pub async fn propose_plan(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<PlanRequest>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let Body(request) = &input.body;
    request.validate()?;
    app.controller.linearize().await?;
    let cluster = app.controller.cluster(&name)?;
    let mut propose = build_proposal(request, &cluster)?;
    let caller = input.caller_for(Resource::Cluster, request.reason.as_ref());
    let mut reconciled = Reconciliation::default();
    let requested = if let Some(desired) = &request.desired {
        let desired = convert_desired(desired, !app.config.is_local);
        let result = app.controller.reconcile(&caller, &name, &desired).await;
        reconciled = result.map_err(|error| app.cluster_error(&name, error))?;
        propose.node_actions = Some(reconciled.node_actions.clone());
        reconciled.changes.clone()
    } else {
        requested_changes(&app, &caller, &name, request).await?
    };
    let changed = app.controller.change(&caller, &name, requested, Some(propose), input.query.dry_run).await;
    let changed = changed.map_err(|error| match find_missing_reference(&error, request) {
        Some(field) => ApiError::from(error).field(field),
        None => app.cluster_error(&name, map_field_name(error, request)),
    })?;
    Ok(respond(&app, &changed, input.query.dry_run, reconciled))
}

/// List plans.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans", tag = "plans", params(ClusterPath, ListQuery),
    responses((status = 200, description = "Plans, newest first.", body = Page<PlanItem>)))]
pub async fn list_plans(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(query): Read<ListQuery>,
) -> Result<Json<Page<PlanItem>>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    // Pagination sorts by ascending string keys. Subtract the sequence number from `u64::MAX` to list the newest plan
    // first.
    let mut records: Vec<(String, &PlanRecord)> =
        cluster.plans.values().map(|record| (format!("{:020}", u64::MAX - record.sequence), &**record)).collect();
    records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    page(&query, records, |(key, _)| key, |(_, record)| views::plan_item(record)).map(Json)
}

/// Query parameters for reading a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ShowQuery {
    /// List every shard, range and check in the text and Markdown formats. JSON is always complete.
    #[serde(default, deserialize_with = "flag")]
    full: bool,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
}

impl HasConsistency for ShowQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// Show a plan.
///
/// `Accept` selects the format: JSON by default, `text/plain` for the output of `slotkeeper plan show`, or
/// `text/markdown` for a ticket or pull request.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}", tag = "plans", params(PlanPath, ShowQuery),
    responses((status = 200, description = "The plan.", headers(("ETag" = String)),
        content((PlanView = "application/json"), (String = "text/plain"), (String = "text/markdown")))))]
pub async fn show_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    Read(query): Read<ShowQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let (cluster, record) = app.plan(&path)?;
    let plan = views::plan(&cluster, &record);
    let name = cluster.name.as_str();
    let global_flags = if name == "default" { String::new() } else { format!(" --cluster {name}") };
    let screen = Screen {
        plan: &plan,
        cluster: name,
        global_flags: &global_flags,
        now: app.controller.now(),
        full: query.full,
        wide: false,
        stored: true,
        file: None,
        color: false,
    };
    let response = match negotiate(&headers, &[JSON, TEXT, MARKDOWN]) {
        Some(TEXT) => screen.render().into_response(),
        Some(MARKDOWN) => ([(CONTENT_TYPE, "text/markdown; charset=utf-8")], screen.markdown()).into_response(),
        _ => with_etag(StatusCode::OK, record.revision, &plan),
    };
    Ok(([(VARY, "accept"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], response).into_response())
}

/// Explain a plan's decision for a slot or shard.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}/explain", tag = "plans",
    params(PlanPath, ExplainQuery),
    responses((status = 200, description = "The explanation.", body = PlanExplainView)))]
pub async fn explain_plan(
    State(app): State<Shared>,
    PathParams(path): PathParams<PlanPath>,
    Read(query): Read<ExplainQuery>,
) -> Result<Json<PlanExplainView>, ApiError> {
    let subject = match (query.slot, &query.shard) {
        (Some(number), None) => {
            Subject::Slot(Slot::new(number).map_err(|invalid| ApiError::invalid("slot", &invalid.to_string()))?)
        }
        (None, Some(shard)) => Subject::Shard(shard.clone()),
        _ => return Err(ApiError::malformed("exactly one of slot and shard is required").field("slot")),
    };
    let explanation = app.controller.explain_plan(&path.cluster, &path.plan, &subject)?;
    let slot = query.slot.and_then(|number| Slot::new(number).ok());
    Ok(Json(PlanExplainView { plan: path.plan, slot, shard: query.shard, explanation }))
}

/// Compare two plans.
///
/// The result includes every difference that changes the digest.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans/{plan}/diff/{other}", tag = "plans",
    params(PairPath, ReadQuery),
    responses((status = 200, description = "The differences between the plans.", body = PlanDiff)))]
pub async fn compare_plans(
    State(app): State<Shared>,
    PathParams(path): PathParams<PairPath>,
    _: Read,
) -> Result<Json<PlanDiff>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let find = |id: &PlanId| cluster.plans.get(id).ok_or_else(|| ApiError::from(Rejection::not_found("plan", id)));
    Ok(Json(PlanDiff::between(&find(&path.plan)?.plan, &find(&path.other)?.plan)))
}
