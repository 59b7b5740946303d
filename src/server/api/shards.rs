//! Shard handlers.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use slotkeeper_core::domain::{ClusterName, Rejection, ShardId};
use slotkeeper_core::wire::{ElectionReport, Page, ShardDrainRequest, ShardPatch, ShardResponse, ShardView};

use super::nodes::{ReasonQuery, default_proposal};
use super::plans::ProposeQuery;
use super::{
    ClusterPath, ConditionalHeaders, ListQuery, ReadQuery, ShardPath, missing_resource, node_id, shard_id, with_etag,
};
use crate::controller::{Caller, Change, Failover, Op, Propose, Request, Resource};
use crate::server::error::ApiError;
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::write::{ConditionalWrite, Json as Body, MaybeJson, NoBody};
use crate::server::{App, Shared, views};

impl App {
    async fn change_shard(
        &self,
        caller: &Caller,
        name: &ClusterName,
        id: &ShardId,
        request: &Request,
    ) -> Result<ShardResponse, ApiError> {
        let (changed, found) = self.request(caller, name, request).await?;
        let cluster = &changed.cluster;
        let version = changed.version;
        let shard = views::shard(cluster, id).or_else(|| views::departed_shard(cluster, id));
        let shard = shard.ok_or_else(|| missing_resource(changed.receipt.as_ref(), "shard", id))?;
        Ok(ShardResponse {
            generation: version.generation.0,
            epoch: version.epoch.0,
            shard,
            plan: changed.plan.as_ref().map(|record| views::plan_summary(&self.config, cluster, record)),
            no_plan_reason: changed.no_plan_reason,
            shortfalls: found.shortfalls.iter().map(Into::into).collect(),
            notes: found.notes,
        })
    }
}

/// List shards.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/shards", tag = "shards", params(ClusterPath, ListQuery),
    responses((status = 200, description = "Shards, sorted by ID.", body = Page<ShardView>)))]
pub async fn list_shards(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(query): Read<ListQuery>,
) -> Result<Json<Page<ShardView>>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let status = app.controller.observer().cluster_status(&path.cluster).await;
    let to_view = |id: &ShardId| {
        views::shard_with_status(&cluster, id, status.as_ref()).expect("the shard exists: its ID is from this cluster")
    };
    page(&query, cluster.shards.keys(), |id| id.as_str(), to_view).map(Json)
}

/// Show a shard.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/shards/{shard}", tag = "shards", params(ShardPath, ReadQuery),
    responses((status = 200, description = "The shard.", body = ShardView, headers(("ETag" = String)))))]
pub async fn show_shard(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    _: Read,
) -> Result<Response, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let status = app.controller.observer().cluster_status(&path.cluster).await;
    let shard = views::shard_with_status(&cluster, &shard_id(&cluster, &path.shard)?, status.as_ref());
    let shard = shard.ok_or_else(|| Rejection::not_found("shard", &path.shard))?;
    Ok(with_etag(StatusCode::OK, shard.revision.0, shard))
}

/// Change a shard's weight, slot count limits or pinned slots.
///
/// Proposes a plan if slots must move. Otherwise, the change applies at once.
#[utoipa::path(patch, path = "/v1/clusters/{cluster}/shards/{shard}", tag = "shards",
    params(ShardPath, ProposeQuery, ConditionalHeaders), request_body = ShardPatch,
    responses(
        (status = 200, description = "The plan, or why none is needed.", body = ShardResponse,
            headers(("ETag" = String))),
    ))]
pub async fn change_shard(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    input: ConditionalWrite<Body<ShardPatch>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let Body(update) = &input.body;
    update.validate()?;
    let shard = app.edit(&path.cluster).await?.resolve_shard(&input.caller(None), &path.shard).await?;
    let change = Change::SetShard {
        shard: shard.clone(),
        if_match: None,
        weight: update.weight,
        min_slots: update.min_slots,
        max_slots: update.max_slots,
        pinned: update.pinned.clone(),
    };
    let propose = default_proposal(update.reason.as_ref());
    let request = Request { start: update.start, dry_run: input.query.dry_run, ..Request::new(vec![change], propose) };
    let caller = input.caller_for(Resource::Shard(shard.clone()), update.reason.as_ref());
    let response = app.change_shard(&caller, &path.cluster, &shard, &request).await?;
    Ok(with_etag(StatusCode::OK, response.shard.revision.0, response))
}

/// Report an elected primary.
///
/// For a service with the `manual` driver that elects its own primaries. The report needs no review, and also applies
/// during a rollout. The former primary becomes a replica.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/shards/{shard}/primary", tag = "shards",
    params(ShardPath, ConditionalHeaders), request_body = ElectionReport,
    responses((status = 200, description = "The shard.", body = ShardView)))]
pub async fn report_primary(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    input: ConditionalWrite<Body<ElectionReport>>,
) -> Result<Json<ShardView>, ApiError> {
    let Body(report) = &input.body;
    app.controller.linearize().await?;
    let cluster = app.controller.cluster(&path.cluster)?;
    let shard = shard_id(&cluster, &path.shard)?;
    let (from, to) = (node_id(&cluster, &report.from)?, node_id(&cluster, &report.to)?);
    let op =
        Op::ReportElection { cluster: path.cluster.clone(), failover: Failover { shard: shard.clone(), from, to } };
    let receipt = app.controller.submit(&input.caller_for(Resource::Shard(shard.clone()), None), op).await?;
    let view = views::shard_with_status(&*app.controller.cluster(&path.cluster)?, &shard, None);
    view.map(Json).ok_or_else(|| missing_resource(Some(&receipt), "shard", &shard))
}

/// Drain a shard.
///
/// Proposes a plan that moves all of the shard's slots and then removes its nodes. If a plan has already
/// removed them, the response describes the former shard.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/shards/{shard}/drain", tag = "shards",
    params(ShardPath, ProposeQuery, ConditionalHeaders), request_body = Option<ShardDrainRequest>,
    responses((status = 200, description = "The plan, or why none is needed.", body = ShardResponse)))]
pub async fn drain_shard(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    input: ConditionalWrite<MaybeJson<ShardDrainRequest>, ProposeQuery>,
) -> Result<Json<ShardResponse>, ApiError> {
    let MaybeJson(drain) = &input.body;
    let mut edits = app.edit(&path.cluster).await?;
    let shard = edits.drain_shard(&input.caller(drain.reason.as_ref()), &path.shard).await?;
    let propose = Propose { shutdown: drain.shutdown, ..default_proposal(drain.reason.as_ref()) };
    let request =
        Request { keep: drain.keep, start: drain.start, dry_run: input.query.dry_run, ..edits.to_request(propose) };
    let caller = input.caller_for(Resource::Shard(shard.clone()), drain.reason.as_ref());
    app.change_shard(&caller, &path.cluster, &shard, &request).await.map(Json)
}

/// Cancel a shard's drain.
///
/// Proposes a plan if slots have already moved. To cancel a drain that has not started, withdraw its plan.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}/shards/{shard}/drain", tag = "shards",
    params(ShardPath, ReasonQuery, ConditionalHeaders),
    responses((status = 200, description = "The plan, or why none is needed.", body = ShardResponse)))]
pub async fn undrain_shard(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    input: ConditionalWrite<NoBody, ReasonQuery>,
) -> Result<Json<ShardResponse>, ApiError> {
    let query = &input.query;
    let shard = app.edit(&path.cluster).await?.resolve_shard(&input.caller(None), &path.shard).await?;
    let change = Change::UndrainShard { shard: shard.clone() };
    let propose = default_proposal(query.reason.as_ref());
    let caller = input.caller_for(Resource::Shard(shard.clone()), query.reason.as_ref());
    let request = Request { dry_run: query.dry_run, ..Request::new(vec![change], propose) };
    app.change_shard(&caller, &path.cluster, &shard, &request).await.map(Json)
}
