//! Handlers that begin and end a maintenance.
//!
//! A maintenance selects a node, a host or a zone. Before the controller grants it, any primary among those nodes hands
//! its role to a replica in a switchover. That takes time, so clients repeat both requests until they succeed.

use axum::Json;
use axum::extract::State;
use futures::future::OptionFuture;
use slotkeeper_core::domain::{ClusterName, MaintenanceTarget};
use slotkeeper_core::wire::{
    FieldError, MaintenanceBegin, MaintenanceEnd, MaintenanceEnded, MaintenanceGrant, MaintenanceSelector, Text,
};

use super::{ClusterPath, ConditionalHeaders};
use crate::controller::{self, EndOptions, Resource, StopPermit};
use crate::server::error::ApiError;
use crate::server::extract::body::Json as Body;
use crate::server::extract::query::PathParams;
use crate::server::extract::write::ConditionalWrite;
use crate::server::{App, Shared, views};

impl App {
    /// Converts the request's node, host or zone to the target under which its maintenance is stored. If a server has
    /// rejoined with a new node ID during its maintenance, that is still the old ID.
    async fn resolve_target(
        &self,
        cluster: &ClusterName,
        selector: &MaintenanceSelector,
    ) -> Result<MaintenanceTarget, ApiError> {
        self.controller.linearize().await?;
        let cluster = self.controller.cluster(cluster)?;
        let id = OptionFuture::from(selector.node.as_ref().map(|node| self.node_id(&cluster, node))).await;
        let target =
            selector.to_target(|_| id.expect("only a selector with a node asks for it").map_err(ApiError::from))?;
        Ok(cluster.resolve_maintenance_target(target))
    }
}

/// Begin a maintenance.
///
/// Moves the primaries away from the nodes, and succeeds only if they may be stopped now. The error
/// `maintenance-pending` means that the switchovers await approval or are running: repeat the request.
/// `maintenance-refused` gives the shard and the reason why stopping the nodes is not safe. A repeated request checks
/// the nodes again, with or without an `Idempotency-Key`. Needs the `redis` driver.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/maintenance/begin", tag = "maintenance",
    params(ClusterPath, ConditionalHeaders), request_body = MaintenanceBegin,
    responses((status = 200, description = "The nodes may be stopped.", body = MaintenanceGrant)))]
pub async fn begin_maintenance(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<MaintenanceBegin>>,
) -> Result<Json<MaintenanceGrant>, ApiError> {
    let Body(request) = &input.body;
    let target = app.resolve_target(&name, &request.target).await?;
    let caller = input.caller_for(Resource::Cluster, request.reason.as_ref());
    let roll = request.roll.as_ref().map(Text::as_str);
    let result =
        controller::begin_maintenance(&app.controller, &caller, &name, &target, request.duration_ms, roll).await;
    // The run IDs change when the servers restart. A client can pass them to `end`, which then verifies the restart.
    let StopPermit { cluster, maintenance, run_ids } = result.map_err(|error| app.cluster_error(&name, error))?;
    Ok(Json(MaintenanceGrant { maintenance: views::maintenance(&cluster, &maintenance, None), run_ids }))
}

/// End a maintenance.
///
/// Succeeds once the nodes are synchronized again and, with `restore`, the former primaries have taken over. Until
/// then, the error is `maintenance-pending`: repeat the request. It also cancels a maintenance that was not granted.
/// A server that has come back empty, with a new node ID, first rejoins its shard as a replica.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/maintenance/end", tag = "maintenance",
    params(ClusterPath, ConditionalHeaders), request_body = MaintenanceEnd,
    responses((status = 200, description = "The nodes are in service.", body = MaintenanceEnded)))]
pub async fn end_maintenance(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<MaintenanceEnd>>,
) -> Result<Json<MaintenanceEnded>, ApiError> {
    let Body(request) = &input.body;
    if request.force && request.restore {
        return Err(FieldError::new("force", "cannot be combined with restore").into());
    }
    let target = app.resolve_target(&name, &request.target).await?;
    let caller = input.caller_for(Resource::Cluster, request.reason.as_ref());
    let roll = request.roll.as_ref().map(|roll| roll.as_str().to_owned());
    let options = EndOptions { restore: request.restore, force: request.force, run_ids: request.run_ids.clone(), roll };
    let result = controller::end_maintenance(&app.controller, &caller, &name, &target, &options).await;
    Ok(Json(MaintenanceEnded { existed: result.map_err(|error| app.cluster_error(&name, error))? }))
}
