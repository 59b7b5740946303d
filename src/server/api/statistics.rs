//! Handlers that show the load of a Redis cluster.
//!
//! The load history comes from the samples that the leader takes as it polls the nodes. The statistics of single slots
//! are not kept anywhere, so their handler queries the primaries.

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use slotkeeper_core::domain::{Instant, LoadFigures, Rejection};
use slotkeeper_core::wire::{LiveSlotView, LiveStatisticsView, LoadHistoryView, LoadSample, Problem, Timestamp};
use utoipa::IntoParams;

use super::{ClusterPath, NodePath, ReadQuery};
use crate::server::Shared;
use crate::server::error::ApiError;
use crate::server::extract::query::{Consistency, HasConsistency, PathParams, Read, flag};

/// Query parameters for collecting statistics.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct StatisticsQuery {
    /// Measure the CPU time during two seconds, instead of reporting the total since each server started.
    #[serde(default, deserialize_with = "flag")]
    pub recent: bool,
    /// Read consistency. Defaults to `linearizable`.
    #[serde(default)]
    #[param(inline)]
    pub consistency: Consistency,
}

impl HasConsistency for StatisticsQuery {
    fn consistency(&self) -> Consistency {
        self.consistency
    }
}

/// Show a cluster's load during the last hour.
///
/// The leader keeps the samples in memory, so they begin at its election. Only the `redis` driver has samples.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/load", tag = "clusters", params(ClusterPath, ReadQuery),
    responses((status = 200, description = "One sample per ten seconds.", body = LoadHistoryView)))]
pub async fn show_cluster_load(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster }): PathParams<ClusterPath>,
    _: Read,
) -> Result<Json<LoadHistoryView>, ApiError> {
    app.controller.cluster(&cluster)?;
    Ok(Json(history(app.controller.observer().load_history(&cluster, None).await)))
}

/// Show a node's load during the last hour.
///
/// The leader keeps the samples in memory, so they begin at its election. Only the `redis` driver has samples.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/nodes/{node}/load", tag = "nodes", params(NodePath, ReadQuery),
    responses((status = 200, description = "One sample per ten seconds.", body = LoadHistoryView)))]
pub async fn show_node_load(
    State(app): State<Shared>,
    PathParams(path): PathParams<NodePath>,
    _: Read,
) -> Result<Json<LoadHistoryView>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let id = app.node_id(&cluster, &path.node).await?;
    if !cluster.nodes.contains_key(&id) {
        return Err(Rejection::not_found("node", &id).into());
    }
    Ok(Json(history(app.controller.observer().load_history(&path.cluster, Some(id)).await)))
}

fn history(samples: Vec<(Instant, LoadFigures)>) -> LoadHistoryView {
    LoadHistoryView { samples: samples.into_iter().map(|(at, load)| LoadSample { at: at.into(), load }).collect() }
}

/// Collect per-slot statistics.
///
/// Queries the primaries for key counts, memory usage and, if available, CPU time. Makes no changes.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/statistics", tag = "clusters",
    params(ClusterPath, StatisticsQuery),
    responses(
        (status = 200, description = "Statistics for every assigned slot.", body = LiveStatisticsView),
        (status = 409, description = "The cluster's driver cannot query nodes.", body = Problem,
            content_type = "application/problem+json"),
        (status = 503, description = "A primary is unreachable, or too many node queries are running. Retry later.",
            body = Problem, content_type = "application/problem+json"),
    ))]
pub async fn show_statistics(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster }): PathParams<ClusterPath>,
    Read(query): Read<StatisticsQuery>,
) -> Result<Json<LiveStatisticsView>, ApiError> {
    let controller = app.controller.clone();
    let name = cluster.clone();
    let statistics = app
        .query_nodes(&cluster, async move { controller.observer().view_statistics(&name, query.recent).await })
        .await?;
    let slots = statistics.slots.into_iter().map(|stats| LiveSlotView {
        slot: stats.slot,
        keys: stats.keys,
        bytes: stats.bytes,
        busy_us: stats.busy_us,
    });
    Ok(Json(LiveStatisticsView { taken_at: Timestamp(statistics.taken_at), slots: slots.collect() }))
}
