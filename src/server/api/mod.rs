//! The handlers of the REST API, with one file per resource. A handler converts between HTTP and controller calls.
//!
//! Requests arrive here after the middleware has checked the caller's permission. The doc comments and the `utoipa`
//! attributes of handlers and parameters become the `OpenAPI` document. This file lists the routes, and has the path
//! parameters and the helpers that several handlers share.
//!
//! The types of a handler's arguments say how it reads or writes:
//!
//! - `Read` waits until this member's state is as recent as the request's `consistency` asks for.
//! - `WriteRequest` has the parsed body and the caller. `ConditionalWrite` also supports `If-Match`.

mod actions;
mod audit;
mod clusters;
mod drift;
mod event_stream;
mod events;
mod explain;
mod health;
mod adopt;
mod maintenance;
mod members;
mod nodes;
mod outcome;
mod plans;
mod review;
mod rollouts;
mod sessions;
mod shards;
mod slots;
mod statistics;
mod snapshots;
mod tokens;
mod topology;
mod topology_response;
mod fan_out;
mod waiting;
mod waiting_room;
mod whoami;

use std::fmt::Display;
use std::sync::Arc;

use axum::Json;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::ETAG;
use axum::response::{IntoResponse, Response};
use axum::routing::options;
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{ClusterName, NodeId, PlanId, Rejection, ShardId, Version};
use slotkeeper_core::wire::{NodeRef, Revision, ShardRef, schema};
use utoipa::IntoParams;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(super) use self::fan_out::Subscribers;
pub(super) use self::waiting_room::WaitingRoom;
use super::error::ApiError;
use super::extract::query::{ListQuery, ReadQuery};
use super::routes::ApiRoute;
use super::{App, Shared};
use crate::controller::{Cluster, CommandReceipt, ControlError, PlanRecord};

/// Returns all routes. Both the router and the `OpenAPI` document are built from them.
pub fn routes() -> OpenApiRouter<Shared> {
    OpenApiRouter::new()
        .routes(routes!(health::index))
        .routes(routes!(health::livez))
        .routes(routes!(health::readyz))
        .routes(routes!(health::readyz_read))
        // HAProxy's check sends `OPTIONS` unless it is told otherwise. Like `HEAD`, that is not in the document.
        .route("/livez", options(health::livez))
        .route("/readyz", options(health::readyz))
        .route("/readyz/read", options(health::readyz_read))
        .routes(routes!(health::metrics))
        .routes(routes!(health::openapi_json))
        .routes(routes!(whoami::whoami))
        .routes(routes!(sessions::begin_sign_in))
        .routes(routes!(sessions::finish_sign_in))
        .routes(routes!(sessions::create_session))
        .routes(routes!(sessions::end_session))
        .routes(routes!(members::status))
        .routes(routes!(members::list_members, members::add_member))
        .routes(routes!(members::change_member, members::remove_member))
        .routes(routes!(members::promote_member))
        .routes(routes!(members::transfer_leadership))
        .routes(routes!(members::join))
        .routes(routes!(audit::list_audit))
        .routes(routes!(events::stream_events))
        .routes(routes!(tokens::list_tokens, tokens::create_token))
        .routes(routes!(tokens::revoke_token))
        .routes(routes!(snapshots::take_snapshot))
        .routes(routes!(snapshots::download_snapshot))
        .routes(routes!(clusters::list_clusters, clusters::create_cluster))
        .routes(routes!(clusters::show_cluster, clusters::configure_cluster, clusters::delete_cluster))
        .routes(routes!(adopt::adopt_cluster))
        .routes(routes!(drift::show_drift))
        .routes(routes!(statistics::show_statistics))
        .routes(routes!(statistics::show_cluster_load))
        .routes(routes!(statistics::show_node_load))
        .routes(routes!(nodes::list_nodes, nodes::add_node))
        .routes(routes!(nodes::show_node, nodes::change_node))
        .routes(routes!(nodes::drain_node))
        .routes(routes!(nodes::probe_node))
        .routes(routes!(shards::list_shards))
        .routes(routes!(shards::show_shard))
        .routes(routes!(shards::report_primary))
        .routes(routes!(maintenance::begin_maintenance))
        .routes(routes!(maintenance::end_maintenance))
        .routes(routes!(plans::list_plans, plans::propose_plan))
        .routes(routes!(plans::show_plan))
        .routes(routes!(outcome::show_outcome))
        .routes(routes!(plans::compare_plans))
        .routes(routes!(review::approve_plan))
        .routes(routes!(review::reject_plan))
        .routes(routes!(review::withdraw_plan))
        .routes(routes!(review::refresh_plan))
        .routes(routes!(rollouts::show_rollout, rollouts::start_rollout))
        .routes(routes!(rollouts::pause_rollout))
        .routes(routes!(rollouts::resume_rollout))
        .routes(routes!(rollouts::abort_rollout))
        .routes(routes!(rollouts::roll_back_rollout))
        .routes(routes!(rollouts::throttle_rollout))
        .routes(routes!(actions::list_actions))
        .routes(routes!(actions::begin_action))
        .routes(routes!(actions::renew_action))
        .routes(routes!(actions::finish_action))
        .routes(routes!(actions::fail_action))
        .routes(routes!(topology::topology))
        .routes(routes!(events::stream_topology))
        .routes(routes!(slots::show_slot))
        .routes(routes!(explain::explain))
        .routes(routes!(slots::key_slot))
}

/// Serves the most common request, a topology `GET` without a query, without calling its handler. The request must
/// already be authorized. Returns `None` if the handler is needed.
pub fn fast_path(app: &Shared, route: &ApiRoute, request: &Request) -> Option<Response> {
    if route.path == topology::PATH { topology::fast_path(app, request) } else { None }
}

/// Path parameters of a cluster.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct ClusterPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
}

/// Path parameters of a node.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct NodePath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// Node ID, or the node's `HOST:PORT`.
    #[param(value_type = String, min_length = 1, example = "10.0.4.12:6379")]
    pub node: NodeRef,
}

/// Path parameters of a shard.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct ShardPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// Shard ID, or the `HOST:PORT` of one of the shard's nodes.
    #[param(value_type = String, min_length = 1, example = "10.0.4.12:6379")]
    pub shard: ShardRef,
}

/// Path parameters of a plan.
#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Path)]
pub struct PlanPath {
    /// Cluster name.
    #[param(value_type = schema::NameSchema, inline)]
    pub cluster: ClusterName,
    /// Plan ID.
    #[param(value_type = schema::NameSchema, inline)]
    pub plan: PlanId,
}

/// The headers of a write.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only used for OpenAPI; the extractor parses the headers")]
pub struct WriteHeaders {
    /// Makes retries safe. A repeated request with the same key returns the result without being applied again.
    #[param(rename = "Idempotency-Key", min_length = 1, max_length = 128, pattern = "^[ -~]+$")]
    idempotency_key: Option<String>,
}

/// The headers of a conditional write.
#[derive(Debug, IntoParams)]
#[into_params(parameter_in = Header)]
#[expect(dead_code, reason = "only used for OpenAPI; the extractor parses the headers")]
pub struct ConditionalHeaders {
    /// Applies the request only if the target resource has this `ETag`. The target is the last cluster, node, shard or
    /// plan in the URL path. `*` matches any `ETag`.
    #[param(rename = "If-Match", pattern = "^([*]|\"r(0|[1-9][0-9]{0,18})\")$", example = "\"r1\"")]
    if_match: Option<String>,
    /// Makes retries safe. A repeated request with the same key returns the result without being applied again.
    #[param(rename = "Idempotency-Key", min_length = 1, max_length = 128, pattern = "^[ -~]+$")]
    idempotency_key: Option<String>,
}

/// Builds a JSON response with `revision` as its `ETag`.
fn with_etag<T: Serialize>(status: StatusCode, revision: u64, body: T) -> Response {
    (status, [(ETAG, Revision(revision).etag())], Json(body)).into_response()
}

/// Builds the response to a write: the resource as a `GET` shows it, its `revision` as the `ETag`, and the epoch that
/// the write has produced.
fn respond_to_write<T: Serialize>(status: StatusCode, revision: u64, version: Version, resource: T) -> Response {
    let epoch = [("slotkeeper-epoch", version.epoch.0.to_string())];
    (epoch, with_etag(status, revision, resource)).into_response()
}

/// Returns the error for a resource that does not exist, normally 404. If `receipt` shows that the request repeats an
/// earlier one with the same `Idempotency-Key`, the resource was deleted since, and the error is 409.
fn missing_resource(receipt: Option<&CommandReceipt>, resource: &str, id: &dyn Display) -> ApiError {
    if receipt.is_some_and(|receipt| receipt.repeated) {
        let detail = format!(
            "this request was already applied, but {resource} {id} was deleted since; use a new idempotency key"
        );
        return ApiError::new(StatusCode::CONFLICT, "conflict", detail).field("Idempotency-Key");
    }
    Rejection::not_found(resource, id).into()
}

impl App {
    /// Resolves a node ID or address to an ID. It does not check that an ID exists.
    async fn node_id(&self, cluster: &Cluster, node: &NodeRef) -> Result<NodeId, Rejection> {
        match node {
            NodeRef::Id(id) => Ok(id.clone()),
            NodeRef::Address(address) => {
                let node = Box::pin(self.controller.nodes().find_by_any_spelling(cluster, address)).await;
                node.ok_or_else(|| Rejection::not_found("node", address))
            }
        }
    }

    /// Like [`Self::node_id`], for a shard. The address of any of its nodes names it.
    async fn shard_id(&self, cluster: &Cluster, shard: &ShardRef) -> Result<ShardId, Rejection> {
        match shard {
            ShardRef::Id(id) => Ok(id.clone()),
            ShardRef::Address(address) => {
                let node = Box::pin(self.controller.nodes().find_by_any_spelling(cluster, address)).await;
                let shard = node.and_then(|node| cluster.shards.containing(&node));
                shard.cloned().ok_or_else(|| Rejection::not_found("shard", address))
            }
        }
    }

    /// Looks up a plan and its cluster.
    fn plan(&self, path: &PlanPath) -> Result<(Arc<Cluster>, Arc<PlanRecord>), ApiError> {
        let cluster = self.controller.cluster(&path.cluster)?;
        let record = cluster.plans.get(&path.plan).cloned();
        let record = record.ok_or_else(|| Rejection::not_found("plan", &path.plan))?;
        Ok((cluster, record))
    }

    /// Runs a read-only query of the cluster's nodes, or fails with 503 if too many are running. The query runs in its
    /// own task, so it counts toward the limit until it finishes, even if the HTTP client disconnects.
    async fn query_nodes<T: Send + 'static>(
        &self,
        cluster: &ClusterName,
        query: impl Future<Output = Result<T, ControlError>> + Send + 'static,
    ) -> Result<T, ApiError> {
        let permit = Arc::clone(&self.node_queries).try_acquire_owned();
        let permit = permit.map_err(|_| ApiError::unavailable("too many concurrent node queries; retry later"))?;
        let task = tokio::spawn(async move {
            let _permit = permit;
            query.await
        });
        let result = task.await.map_err(|_| ApiError::internal("the node query task failed"))?;
        result.map_err(|error| self.cluster_error(cluster, error))
    }

    /// Converts `error` to an API error. A conflict response also reports the cluster's current topology version.
    fn cluster_error(&self, cluster: &ClusterName, error: ControlError) -> ApiError {
        ApiError::from(error).with_cluster_version(self.controller.cluster(cluster).ok().as_deref())
    }
}
