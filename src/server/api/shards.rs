//! Handlers that list and show shards.
//!
//! Shards are added and removed through plans. The only write here is for a service that elects its own primaries, and
//! tells the controller of the result.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use slotkeeper_core::domain::{Rejection, ShardId};
use slotkeeper_core::wire::{ElectionReport, Page, ShardView};

use super::{
    ClusterPath, ConditionalHeaders, ListQuery, ReadQuery, ShardPath, missing_resource, respond_to_write, with_etag,
};
use crate::controller::{Failover, Op, Resource};
use crate::server::error::ApiError;
use crate::server::extract::body::Json as Body;
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::write::ConditionalWrite;
use crate::server::{Shared, views};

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
    let shard = views::shard_with_status(&cluster, &app.shard_id(&cluster, &path.shard).await?, status.as_ref());
    let shard = shard.ok_or_else(|| Rejection::not_found("shard", &path.shard))?;
    Ok(with_etag(StatusCode::OK, shard.revision.0, shard))
}

/// Report an elected primary.
///
/// For a service with the `manual` driver that elects its own primaries. The report needs no review, and also applies
/// during a rollout. The former primary becomes a replica.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/shards/{shard}/primary", tag = "shards",
    params(ShardPath, ConditionalHeaders), request_body = ElectionReport,
    responses((status = 200, description = "The shard.", body = ShardView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn report_primary(
    State(app): State<Shared>,
    PathParams(path): PathParams<ShardPath>,
    input: ConditionalWrite<Body<ElectionReport>>,
) -> Result<Response, ApiError> {
    let Body(report) = &input.body;
    app.controller.linearize().await?;
    let cluster = app.controller.cluster(&path.cluster)?;
    let shard = app.shard_id(&cluster, &path.shard).await?;
    let (from, to) = (app.node_id(&cluster, &report.from).await?, app.node_id(&cluster, &report.to).await?);
    let op =
        Op::ReportElection { cluster: path.cluster.clone(), failover: Failover { shard: shard.clone(), from, to } };
    let receipt = app.controller.submit(&input.caller_for(Resource::Shard(shard.clone()), None), op).await?;
    let cluster = app.controller.cluster(&path.cluster)?;
    let view = views::shard_with_status(&cluster, &shard, None);
    let view = view.ok_or_else(|| missing_resource(Some(&receipt), "shard", &shard))?;
    Ok(respond_to_write(StatusCode::OK, view.revision.0, views::version_after(Some(&receipt), &cluster), view))
}
