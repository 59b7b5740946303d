//! Handlers that list, create, show, configure and delete clusters.
//!
//! These handlers change only the controller's records, and never contact a data node.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use slotkeeper_core::domain::{MaintenanceState, Policy, Rejection};
use slotkeeper_core::wire::{ClusterCreate, ClusterPatch, ClusterView, Page, Receipt, Text};
use utoipa::IntoParams;

use super::{
    ClusterPath, ConditionalHeaders, ListQuery, ReadQuery, WriteHeaders, missing_resource, respond_to_write, with_etag,
};
use crate::controller::{Cluster, CommandReceipt, ControlError, Op};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, NoBody};
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::scope::CallerScope;
use crate::server::extract::write::{ConditionalWrite, WriteRequest};
use crate::server::{App, Shared, views};

/// Query parameters of a deletion.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemovalQuery {
    /// Reason to record in the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

/// Returns whether the view of `cluster` depends on the status of its nodes, which costs a call to the leader.
fn has_grant(cluster: &Cluster) -> bool {
    cluster.maintenance.iter().any(|maintenance| maintenance.state == MaintenanceState::Granted)
}

impl App {
    pub(super) async fn view_cluster(&self, cluster: &Cluster) -> ClusterView {
        let status =
            if has_grant(cluster) { self.controller.observer().cluster_status(&cluster.name).await } else { None };
        views::cluster(cluster, status.as_ref())
    }
}

/// List clusters.
#[utoipa::path(get, path = "/v1/clusters", tag = "clusters", params(ListQuery),
    responses((status = 200, description = "Clusters, sorted by name.", body = Page<ClusterView>)))]
pub async fn list_clusters(
    State(app): State<Shared>,
    CallerScope(scope): CallerScope,
    Read(query): Read<ListQuery>,
) -> Result<Json<Page<ClusterView>>, ApiError> {
    let clusters = app.controller.clusters_in(&scope);
    let granted = clusters.iter().filter(|cluster| has_grant(cluster));
    let names: Vec<_> = granted.map(|cluster| cluster.name.clone()).collect();
    let statuses = app.controller.observer().statuses(&names).await;
    let to_view = |cluster: &Arc<Cluster>| views::cluster(cluster, statuses.get(&cluster.name));
    page(&query, &clusters, |cluster| cluster.name.as_str(), to_view).map(Json)
}

/// Create a cluster.
#[utoipa::path(post, path = "/v1/clusters", tag = "clusters", params(WriteHeaders), request_body = ClusterCreate,
    responses((status = 201, description = "Created, without shards.", body = ClusterView,
        headers(("ETag" = String), ("Slotkeeper-Epoch" = u64)))))]
pub async fn create_cluster(
    State(app): State<Shared>,
    input: WriteRequest<Body<ClusterCreate>>,
) -> Result<Response, ApiError> {
    let Body(create) = &input.body;
    // In development mode all callers share one principal, so a plan's author must be allowed to approve it.
    let mut policy = Policy { author_may_approve: app.config.insecure_dev, ..Policy::default_for(create.driver) };
    if let Some(patch) = &create.policy {
        policy = patch.apply("policy", create.driver, &policy)?;
    }
    let name = create.name.clone();
    let driver = create.driver;
    let op = Op::CreateCluster { name: name.clone(), id: app.controller.random().cluster_id(), driver, policy };
    let caller = input.caller(create.reason.as_ref());
    let receipt = app.controller.submit(&caller, op).await.map_err(|error| app.cluster_error(&name, error))?;
    let cluster = app.controller.cluster(&name).map_err(|_| missing_resource(Some(&receipt), "cluster", &name))?;
    Ok(respond_after_write(&app, StatusCode::CREATED, &cluster, &receipt).await)
}

/// Show a cluster.
#[utoipa::path(get, path = "/v1/clusters/{cluster}", tag = "clusters", params(ClusterPath, ReadQuery),
    responses((status = 200, description = "The cluster.", body = ClusterView, headers(("ETag" = String)))))]
pub async fn show_cluster(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    _: Read,
) -> Result<Response, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    Ok(with_etag(StatusCode::OK, cluster.revision, app.view_cluster(&cluster).await))
}

/// Change a cluster's driver or policy.
#[utoipa::path(patch, path = "/v1/clusters/{cluster}", tag = "clusters", params(ClusterPath, ConditionalHeaders),
    request_body = ClusterPatch,
    responses(
        (status = 200, description = "Changed.", body = ClusterView,
            headers(("ETag" = String), ("Slotkeeper-Epoch" = u64))),
    ))]
pub async fn configure_cluster(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<ClusterPatch>>,
) -> Result<Response, ApiError> {
    let Body(patch) = &input.body;
    let required_revision = input.if_match;
    let may_retry = required_revision.is_none();
    let caller = input.caller(patch.reason.as_ref());
    // The patch is applied to the policy as read here, so the command must fail if the cluster changes before it
    // commits. On such a conflict, read the policy again and retry, unless the client required a revision with
    // `If-Match`.
    let receipt = loop {
        app.controller.linearize().await?;
        let current = app.controller.cluster(&name)?;
        let driver = patch.driver.unwrap_or(current.driver);
        // Each driver has its own default policy. Settings that still have the old driver's defaults get those of the
        // new one, and the patch applies on top of that.
        let base = current.policy.clone().with_driver(current.driver, driver);
        let policy = match &patch.policy {
            Some(policy) => Some(policy.apply("policy", driver, &base)?),
            // Include the adapted policy even if it equals the current one. If a client repeats a request that has
            // succeeded, the driver has changed already, and the request must still build the same command.
            None => patch.driver.map(|_| base),
        };
        let if_match = required_revision.or(Some(current.revision));
        let op = Op::ConfigureCluster { name: name.clone(), if_match, driver: patch.driver, policy };
        match app.controller.submit(&caller, op).await {
            Err(ControlError::Rejected(Rejection::RevisionMismatch { .. })) if may_retry => {}
            result => break result.map_err(|error| app.cluster_error(&name, error))?,
        }
    };
    let cluster = app.controller.cluster(&name)?;
    Ok(respond_after_write(&app, StatusCode::OK, &cluster, &receipt).await)
}

/// Shows `cluster` with the version that the write has produced, even if the cluster has changed again since.
async fn respond_after_write(app: &App, status: StatusCode, cluster: &Cluster, receipt: &CommandReceipt) -> Response {
    let version = views::version_after(Some(receipt), cluster);
    let body =
        ClusterView { generation: version.generation.0, epoch: version.epoch.0, ..app.view_cluster(cluster).await };
    respond_to_write(status, cluster.revision, version, body)
}

/// Delete a cluster and its nodes, shards and plans from the controller.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}", tag = "clusters",
    params(ClusterPath, RemovalQuery, ConditionalHeaders),
    responses(
        (status = 200, description = "The last version of the deleted cluster.", body = Receipt),
    ))]
pub async fn delete_cluster(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<NoBody, RemovalQuery>,
) -> Result<Json<Receipt>, ApiError> {
    let if_match = input.if_match;
    let before = app.controller.cluster(&name).ok();
    let caller = input.caller(input.query.reason.as_ref());
    let op = Op::DeleteCluster { name: name.clone(), if_match };
    let receipt = app.controller.submit(&caller, op).await.map_err(|error| app.cluster_error(&name, error))?;
    let version = receipt.version.or(before.map(|cluster| cluster.version())).unwrap_or_default();
    Ok(Json(Receipt { generation: version.generation.0, epoch: version.epoch.0 }))
}
