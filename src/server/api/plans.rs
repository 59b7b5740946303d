//! Handlers that propose, list, show and compare plans.
//!
//! Proposing a plan changes nothing in the cluster. The handlers that approve a plan are in `review`, and those that
//! start it are in `rollouts`.

use axum::Json;
use axum::extract::State;
use axum::http::header::{CONTENT_TYPE, LOCATION, VARY, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, PlanId, Rejection};
use slotkeeper_core::wire::{
    Page, PlanDiff, PlanItem, PlanRequest, PlanResponse, PlanView, RemedyView, StateName, schema,
};
use slotkeeper_render::screen::Screen;
use utoipa::IntoParams;

use super::{ClusterPath, ConditionalHeaders, ListQuery, PlanPath, ReadQuery, with_etag};
use crate::controller::{Caller, ChangeResult, ControlError, PlanRecord, Resource};
use crate::server::error::ApiError;
use crate::server::extract::accept::{JSON, MARKDOWN, TEXT, negotiate};
use crate::server::extract::body::Json as Body;
use crate::server::extract::pagination::page;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, flag, number};
use crate::server::extract::write::ConditionalWrite;
use crate::server::findings::Findings;
use crate::server::views::Extent;
use crate::server::{App, Shared, requests, views};

/// Query parameters for proposing a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ProposeQuery {
    /// Compute the plan without storing it or changing the cluster.
    #[serde(default)]
    #[param(required = false)]
    pub dry_run: bool,
    /// Leave out of the response's plan its `request`, and the shards that neither gain nor lose slots.
    #[serde(default, deserialize_with = "flag")]
    #[param(required = false)]
    short: bool,
}

/// Path parameters of a plan comparison.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct PairPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// The first plan's id.
    #[param(value_type = schema::NameSchema, inline)]
    pub plan: PlanId,
    /// The second plan's id.
    #[param(value_type = schema::NameSchema, inline)]
    pub other: PlanId,
}

/// The controller reports the field `weight` if all shards would end up with the weight 0, but a request has no such
/// field. This names instead the first field of `request` that is set and can change the weights or the shards.
fn rename_weight_field(error: ControlError, request: &PlanRequest) -> ControlError {
    match error {
        ControlError::Rejected(Rejection::Invalid { field, reason }) if field == "weight" => {
            let field = if request.desired.is_some() {
                "desired"
            } else if !request.reweight.is_empty() {
                "reweight"
            } else if !request.drain.is_empty() {
                "drain"
            } else if !request.drain_shards.is_empty() {
                "drain_shards"
            } else {
                "add"
            };
            Rejection::invalid(field, &reason).into()
        }
        other => other,
    }
}

impl App {
    /// Submits a request. Every route that proposes a plan calls this.
    pub(super) async fn propose(
        &self,
        caller: &Caller,
        name: &ClusterName,
        body: &PlanRequest,
        query: &ProposeQuery,
    ) -> Result<Response, ApiError> {
        // The request's rate and concurrency limits default to those in the cluster's policy. Catch up with the leader
        // first, so that this member does not read an outdated policy.
        self.controller.linearize().await?;
        let submission = requests::read(body, &self.controller.cluster(name)?.policy.limits)?;
        match Box::pin(self.controller.requests().submit(caller, name, submission, query.dry_run)).await {
            Ok(result) => {
                if let Some(record) = &result.plan {
                    self.await_topology_of(name, record).await;
                } else if result.receipt.is_some() {
                    _ = self.wait_for_version(name, result.version).await;
                }
                Ok(self.respond_with_proposal(result, query))
            }
            Err(error) => {
                let remedy = Box::pin(self.find_remedy(name, &error)).await;
                Err(self.locate_request_error(name, body, error).remedy(remedy))
            }
        }
    }

    /// Returns what `check` would advise first, if the state of the servers can have caused `error`.
    async fn find_remedy(&self, name: &ClusterName, error: &ControlError) -> Option<RemedyView> {
        let cluster = self.controller.cluster(name).ok()?;
        let concerns_node = |text: &str| cluster.nodes.values().any(|node| text.contains(&node.value.to_string()));
        let is_about_servers = match error {
            // A new server that does not reply has nothing to do with the faults of the cluster.
            ControlError::NodeUnreachable(reason) => concerns_node(reason),
            ControlError::Rejected(Rejection::ChecksFailed { .. }) => true,
            _ => false,
        };
        if !is_about_servers {
            return None;
        }
        let report = self.controller.nodes().drift(name).await.ok()?;
        Findings::new(&cluster).view_drift(report.drift.first()?).remedy
    }

    /// Waits until this member serves the result of a plan that has just run at once, so that the caller reads no older
    /// topology afterwards. The plan has run even if the wait fails, so that is no error.
    pub(super) async fn await_topology_of(&self, name: &ClusterName, record: &PlanRecord) {
        if record.state().is_complete()
            && let Ok(cluster) = self.controller.cluster(name)
        {
            _ = self.wait_for_version(name, cluster.version()).await;
        }
    }

    /// Converts `error`, and names the field of `body` that has caused it. The controller does not know those fields.
    fn locate_request_error(&self, name: &ClusterName, body: &PlanRequest, error: ControlError) -> ApiError {
        if let ControlError::Rejected(Rejection::NotFound { id, .. }) = &error
            && let Some(field) = requests::find_field(body, id)
        {
            let mut detail = error.to_string();
            if field.ends_with(".replica_of") {
                detail += ": expected a shard ID, or the HOST:PORT of a node that exists or is added with it";
            }
            return ApiError::new(StatusCode::NOT_FOUND, "not-found", detail).field(field);
        }
        self.cluster_error(name, rename_weight_field(error, body))
    }

    /// Responds with 201 if a new plan was stored, and with 200 otherwise.
    pub(super) fn respond_with_proposal(&self, result: ChangeResult, query: &ProposeQuery) -> Response {
        let extent = if query.short { Extent::Short } else { Extent::Full };
        let mut changes = views::describe_edits(&result.cluster, &result.edits);
        changes.extend(result.withdrawn.map(|id| format!("end plan {id}, which is no longer needed")));
        let body = PlanResponse {
            generation: result.version.generation.0,
            epoch: result.version.epoch.0,
            plan: result
                .plan
                .as_ref()
                .map(|record| views::plan(&self.config, &result.cluster, record, self.controller.now(), extent)),
            no_plan_reason: result.no_plan_reason,
            changes,
            failures: views::failures(&result.cluster, &result.shortfalls),
            notes: result.notes,
            remedies: result.remedies.iter().map(RemedyView::without_choices).collect(),
            unlisted: result.unlisted,
            rejoining: result.rejoining,
        };
        // There is a receipt only if something was committed, unlike in a dry run or for a plan that already exists.
        let is_committed = result.receipt.is_some();
        match result.plan {
            Some(record) if is_committed => {
                let location = views::plan_path(&result.cluster.name, &record.plan.id);
                ([(LOCATION, location)], with_etag(StatusCode::CREATED, record.revision, body)).into_response()
            }
            _ => (StatusCode::OK, Json(body)).into_response(),
        }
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
    let Body(body) = &input.body;
    let caller = input.caller_for(Resource::Cluster, body.reason.as_ref());
    app.propose(&caller, &name, body, &input.query).await
}

/// Query parameters for listing plans.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PlansQuery {
    /// List only the plans with this `state` or `state_reason`.
    #[param(value_type = Option<String>, example = "proposed")]
    state: Option<StateName>,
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
    records.retain(|(_, record)| state.as_ref().is_none_or(|state| state.matches(record.state())));
    records.sort_unstable_by(|a, b| a.0.cmp(&b.0));
    let query = ListQuery { limit, cursor, consistency };
    page(
        &query,
        records,
        |(key, _)| key,
        |(_, record)| views::plan_item(&app.config, &cluster, record, app.controller.now()),
    )
    .map(Json)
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
/// `Accept` selects the format: JSON by default, `text/plain` for a terminal, or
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
    let plan = views::plan(&app.config, &cluster, &record, app.controller.now(), Extent::Full);
    let name = cluster.name.as_str();
    let screen = Screen {
        plan: &plan,
        cluster: name,
        global_flags: None,
        now: app.controller.now(),
        full: query.full,
        wide: false,
        stored: true,
        color: false,
    };
    let response = match negotiate(&headers, &[JSON, TEXT, MARKDOWN]) {
        Some(TEXT) => screen.render().into_response(),
        Some(MARKDOWN) => ([(CONTENT_TYPE, "text/markdown; charset=utf-8")], screen.markdown()).into_response(),
        _ => with_etag(StatusCode::OK, record.revision, &plan),
    };
    Ok(([(VARY, "accept"), (X_CONTENT_TYPE_OPTIONS, "nosniff")], response).into_response())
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
