//! The live slot statistics handler.

use axum::Json;
use axum::extract::State;
use slotkeeper_core::wire::{LiveSlotView, LiveStatisticsView, Problem, Timestamp};

use super::{ClusterPath, ReadQuery};
use crate::server::Shared;
use crate::server::error::ApiError;
use crate::server::extract::query::{PathParams, Read};

/// Collect per-slot statistics.
///
/// Queries the primaries for key counts, memory usage and, if available, CPU time. Makes no changes.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/statistics", tag = "clusters", params(ClusterPath, ReadQuery),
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
    _: Read,
) -> Result<Json<LiveStatisticsView>, ApiError> {
    let controller = app.controller.clone();
    let name = cluster.clone();
    let statistics = app.query_nodes(&cluster, async move { controller.measure(&name).await }).await?;
    let slots = statistics.slots.into_iter().map(|stats| LiveSlotView {
        slot: stats.slot,
        keys: stats.keys,
        bytes: stats.bytes,
        busy_us: stats.busy_us,
    });
    Ok(Json(LiveStatisticsView { taken_at: Timestamp(statistics.taken_at), slots: slots.collect() }))
}
