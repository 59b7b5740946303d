//! Handlers that propose, list, explain and compare plans.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, LOCATION, VARY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, Goal, Invalid, PlanId, PlanState, Rejection, Slot, SlotMove, Statistics};
use slotkeeper_core::wire::{
    DesiredState, FieldError, NodeRef, Page, PlanDiff, PlanExplainView, PlanItem, PlanRequest, PlanResponse, PlanView,
    ShardRef, SlotMoveRequest, SwitchoverRequest, schema,
};
use slotkeeper_render::screen::Screen;
use utoipa::IntoParams;

use super::edits::Edits;
use super::{ClusterPath, ConditionalHeaders, ListQuery, PlanPath, ReadQuery, node_id, shard_id, with_etag};
use crate::controller::{
    self, Caller, Change, ChangeResult, Choice, Cluster, ControlError, Desired, DesiredNodes, DesiredShard, FollowUp,
    PlanRecord, Previous, Propose, Reconciliation, Request, RequestedMove, Resource, Subject, Switchover, Target,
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
    /// Shard to explain, by ID or by the `HOST:PORT` of one of its nodes.
    #[param(value_type = Option<String>)]
    pub shard: Option<ShardRef>,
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

/// Collects the request's additions, then its drains, then its new weights.
async fn collect_edits(edits: &mut Edits<'_>, caller: &Caller, request: &PlanRequest) -> Result<(), ApiError> {
    let requested = request.add.iter().enumerate().map(|(index, spec)| (spec, format!("add[{index}]."))).collect();
    if !request.repair {
        edits.add(caller, requested).await?;
    }
    for (index, node) in request.drain.iter().enumerate() {
        edits.drain(caller, node, request.lost).await.map_err(|error| error.field(format!("drain[{index}]")))?;
    }
    for (index, shard) in request.drain_shards.iter().enumerate() {
        edits.drain_shard(caller, shard).await.map_err(|error| error.field(format!("drain_shards[{index}]")))?;
    }
    for (named, weight) in &request.reweight {
        let shard = edits.resolve_shard(caller, named).await;
        edits.changes.push(Change::SetShard {
            shard: shard.map_err(|error| ApiError::from(error).field(format!("reweight.{named}")))?,
            if_match: None,
            weight: Some(*weight),
            min_slots: None,
            max_slots: None,
            pinned: None,
        });
    }
    Ok(())
}

async fn convert_move(edits: &Edits<'_>, caller: &Caller, named: &SlotMoveRequest) -> Result<RequestedMove, ApiError> {
    let ranges = named.slots()?.ranges();
    match (edits.resolve_shard(caller, &named.to).await, named.to.clone()) {
        (Ok(to), _) | (Err(_), ShardRef::Id(to)) => Ok(RequestedMove::ToShard(SlotMove { ranges, to })),
        (Err(_), ShardRef::Address(address)) => Ok(RequestedMove::ToNewServer(ranges, address)),
    }
}

fn convert_desired(desired: &DesiredState, has_history: bool) -> Desired {
    let members = if desired.nodes.is_empty() {
        let shards =
            desired.shards.iter().map(|shard| DesiredShard { nodes: shard.nodes.clone(), weight: shard.weight });
        DesiredNodes::Shards(shards.collect())
    } else {
        DesiredNodes::Pool { nodes: desired.nodes.clone(), replicas: desired.replicas.unwrap_or(0) }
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
        // With nothing else to plan, the request can only mean a rebalance.
        // A script with empty lists must not start one.
        None => (request.has_only_options() && !request.start).then_some(Goal::EXACT_BALANCE),
        Some(goal) => Goal::try_from(goal)
            .map(Some)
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
    let reverts = request.revert.clone();
    let clean_up = request.clean_up;
    let repair = request.repair || clean_up;
    let switchover = match &request.switchover {
        Some(requested) => Some(convert_switchover(requested, cluster)?),
        None => request.balance_primaries.then_some(Switchover::Balance),
    };
    let previous = request.replaces.clone().map(Previous::Amended);
    Ok(Propose { goal, reason, limits, choice, previous, reverts, repair, clean_up, switchover, ..Propose::default() })
}

fn convert_switchover(request: &SwitchoverRequest, cluster: &Cluster) -> Result<Switchover, ApiError> {
    let shard = shard_id(cluster, &request.shard).ok().filter(|id| cluster.shards.contains_key(id));
    let unknown = || ApiError::from(Rejection::not_found("shard", &request.shard));
    let shard = shard.ok_or_else(|| unknown().field("switchover.shard"))?;
    let to = request.to.as_ref().map(|node| node_id(cluster, node)).transpose();
    let to = to.map_err(|error| ApiError::from(error).field("switchover.to"))?;
    Ok(Switchover::Shards(vec![(shard, to)]))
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
        "shard" if request.move_slots.as_ref().is_some_and(|named| named.to.to_string() == *id) => {
            Some("move_slots.to".to_owned())
        }
        "shard" => match request.drain_shards.iter().position(|shard| shard.to_string() == *id) {
            Some(index) => Some(format!("drain_shards[{index}]")),
            None => request.reweight.keys().any(|shard| shard.to_string() == *id).then(|| format!("reweight.{id}")),
        },
        _ => None,
    }
}

/// Builds the response body for a proposal.
fn plan_response(app: &App, changed: &ChangeResult, dry_run: bool) -> PlanResponse {
    let cluster = &changed.cluster;
    let version = changed.version;
    let document = changed.plan.as_ref().filter(|_| dry_run).map(|record| views::plan(cluster, record));
    PlanResponse {
        generation: version.generation.0,
        epoch: version.epoch.0,
        plan: changed.plan.as_ref().map(|record| views::plan_summary(&app.config, cluster, record)),
        document,
        no_plan_reason: changed.no_plan_reason.clone(),
        acts_at_once: false,
        shortfalls: Vec::new(),
        notes: Vec::new(),
        unlisted: Vec::new(),
        rejoining: Vec::new(),
    }
}

/// Responds with 201 if a new plan was stored, and with 200 otherwise.
pub fn respond(app: &App, changed: &ChangeResult, dry_run: bool, reconciled: Reconciliation) -> Response {
    let shortfalls = reconciled.shortfalls.iter().map(Into::into).collect();
    let Reconciliation { acts_at_once, notes, unlisted, rejoining, .. } = reconciled;
    let body =
        PlanResponse { acts_at_once, shortfalls, notes, unlisted, rejoining, ..plan_response(app, changed, dry_run) };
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
/// Neither the topology nor a server changes until the plan is approved and started. Each request gets a plan of its
/// own, and a repeated request gets the same plan. Wait for the result at the plan's `outcome`.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/plans", tag = "plans",
    params(ClusterPath, ProposeQuery, ConditionalHeaders), request_body = PlanRequest,
    responses(
        (status = 201, description = "The plan was created.", body = PlanResponse,
            headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "Dry run, no action needed, or a plan for the request is already open or running.",
            body = PlanResponse),
    ))]
pub async fn propose_plan(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<PlanRequest>, ProposeQuery>,
) -> Result<Response, ApiError> {
    app.retry_if_overtaken(&name, || Box::pin(try_proposal(&app, &name, &input))).await
}

async fn try_proposal(
    app: &App,
    name: &ClusterName,
    input: &ConditionalWrite<Body<PlanRequest>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let Body(request) = &input.body;
    request.validate()?;
    let mut edits = app.edit(name).await?;
    let mut propose = build_proposal(request, &edits.cluster)?;
    let caller = input.caller_for(Resource::Cluster, request.reason.as_ref());
    collect_edits(&mut edits, &caller, request).await?;
    if let Some(named) = &request.move_slots {
        propose.move_slots = Some(convert_move(&edits, &caller, named).await?);
    }
    propose.shutdown = request.shutdown;
    propose.repair_options.discards_stray_keys = request.discard_stray_keys;
    for (index, spec) in request.add.iter().enumerate().filter(|_| request.repair) {
        let shard = match &spec.replica_of {
            Some(named) => Some(edits.resolve_shard(&caller, named).await?),
            None => None,
        };
        propose.repair_options.servers.push((spec.address(&format!("add[{index}]."))?, shard));
    }
    let PlanRequest { keep, start, .. } = *request;
    let mut typed = Request { keep, start, dry_run: input.query.dry_run, ..edits.to_request(propose) };
    // The topology of a local controller is only a reading of the servers, which `apply` repeats between repairs.
    typed.follow_up = (request.repair && !app.config.is_local).then_some(FollowUp::Repair);
    if let Some(desired) = &request.desired {
        typed.target = Target::Desired(convert_desired(desired, !app.config.is_local));
    }
    let result = app.controller.requests().plan(&caller, name, &typed).await;
    let (changed, mut reconciled) = result.map_err(|error| match find_missing_reference(&error, request) {
        Some(field) => ApiError::from(error).field(field),
        None => app.cluster_error(name, map_field_name(error, request)),
    })?;
    reconciled.notes.extend(edits.notes);
    Ok(respond(app, &changed, input.query.dry_run, reconciled))
}

/// Query parameters for listing plans.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PlansQuery {
    /// List only the plans in this state.
    #[param(value_type = Option<String>, example = "proposed")]
    state: Option<PlanState>,
    /// Maximum entries per page. Defaults to 100.
    #[serde(default, deserialize_with = "number")]
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u16>,
    /// The `next` value of the previous page.
    cursor: Option<String>,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    consistency: Consistency,
}

impl HasConsistency for PlansQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// List plans.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/plans", tag = "plans", params(ClusterPath, PlansQuery),
    responses((status = 200, description = "Plans, newest first.", body = Page<PlanItem>)))]
pub async fn list_plans(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(PlansQuery { state, limit, cursor, consistency }): Read<PlansQuery>,
) -> Result<Json<Page<PlanItem>>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    // Pagination sorts by ascending string keys. Subtract the sequence number from `u64::MAX` to list the newest plan
    // first.
    let mut records: Vec<(String, &PlanRecord)> =
        cluster.plans.values().map(|record| (format!("{:020}", u64::MAX - record.sequence), &**record)).collect();
    records.retain(|(_, record)| state.is_none_or(|state| record.state == state));
    records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let query = ListQuery { limit, cursor, consistency };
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
    let cluster = app.controller.cluster(&path.cluster)?;
    let shard = query.shard.as_ref().map(|shard| shard_id(&cluster, shard)).transpose()?;
    let subject = match (query.slot, &shard) {
        (Some(number), None) => {
            Subject::Slot(Slot::new(number).map_err(|invalid| ApiError::invalid("slot", &invalid.to_string()))?)
        }
        (None, Some(shard)) => Subject::Shard(shard.clone()),
        _ => return Err(ApiError::malformed("exactly one of slot and shard is required").field("slot")),
    };
    let explanation = controller::explain_plan(&*app.controller.cluster(&path.cluster)?, &path.plan, &subject)?;
    let slot = query.slot.and_then(|number| Slot::new(number).ok());
    Ok(Json(PlanExplainView { plan: path.plan, slot, shard, explanation }))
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
