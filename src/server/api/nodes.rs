//! Handlers for the data nodes of a cluster. A path names a node by its ID or by its address.
//!
//! Adding and draining a node need a reviewed plan. Those two handlers are therefore shortcuts: they build the same
//! request as `POST .../plans`, and propose it. A change of a node's address or zone needs no action on the servers,
//! and takes effect at once.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::Response;
use slotkeeper_core::domain::{ClusterName, NodeId, NodeRef, Rejection};
use slotkeeper_core::wire::{DrainRequest, NodeAdd, NodePatch, NodeSpec, NodeView, Page, PlanRequest, PlanResponse};

use super::plans::ProposeQuery;
use super::{
    ClusterPath, ConditionalHeaders, ListQuery, NodePath, ReadQuery, missing_resource, respond_to_write, with_etag,
};
use crate::controller::{Caller, Change, Resource};
use crate::server::error::ApiError;
use crate::server::extract::body::{Json as Body, MaybeJson, NoBody};
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::write::ConditionalWrite;
use crate::server::{App, Shared, views};

impl App {
    /// Like [`Self::node_id`], but also asks an unknown Redis server for its node ID.
    async fn find_node(&self, caller: &Caller, name: &ClusterName, node: &NodeRef) -> Result<NodeId, ApiError> {
        self.controller.linearize().await?;
        let cluster = self.controller.cluster(name)?;
        if let NodeRef::Address(address) = node
            && let Some(id) = self.controller.nodes().find_node(caller, &cluster, address).await
        {
            return Ok(id);
        }
        Ok(self.node_id(&cluster, node).await?)
    }
}

/// Makes an error name a field that the client has sent, instead of a field of the `PlanRequest` built from it. For
/// example, `add[0].zone` becomes `zone`, and `drain[0]` becomes `node`.
fn rename_field(error: ApiError) -> ApiError {
    let Some(field) = error.problem().field.clone() else { return error };
    match field.as_str() {
        "add" => error.field("weight"),
        "drain" | "drain[0]" => error.field("node"),
        field => error.field(field.trim_start_matches("add[0].")),
    }
}

/// List nodes.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/nodes", tag = "nodes", params(ClusterPath, ListQuery),
    responses((status = 200, description = "Nodes, sorted by ID.", body = Page<NodeView>)))]
pub async fn list_nodes(
    State(app): State<Shared>,
    PathParams(path): PathParams<ClusterPath>,
    Read(query): Read<ListQuery>,
) -> Result<Json<Page<NodeView>>, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let status = app.controller.observer().cluster_status(&path.cluster).await;
    let to_view = |id: &NodeId| {
        views::node_with_status(&cluster, id, status.as_ref()).expect("the node exists: its ID is from this cluster")
    };
    page(&query, cluster.nodes.keys(), |id| id.as_str(), to_view).map(Json)
}

/// Add a node.
///
/// Proposes a plan that makes the node the primary of a new shard or a replica of an existing one. The cluster has the
/// node once that plan starts. This is short for proposing a plan with `add`.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes", tag = "nodes",
    params(ClusterPath, ProposeQuery, ConditionalHeaders),
    request_body = NodeAdd,
    responses(
        (status = 201, description = "The plan was created.", body = PlanResponse,
            headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "Dry run, no action needed, or a plan for the request is already open or running.",
            body = PlanResponse),
    ))]
pub async fn add_node(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<NodeAdd>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let Body(add) = &input.body;
    let spec = NodeSpec::from(add.clone());
    // Check the fields here, so that errors name them without the prefix `add[0].`.
    // The argument is the prefix to use. `address` is called only for its errors.
    spec.validate("")?;
    spec.address("")?;
    let body = PlanRequest { add: vec![spec], start: add.start, reason: add.reason.clone(), ..PlanRequest::default() };
    let caller = input.caller_for(Resource::Cluster, body.reason.as_ref());
    app.propose(&caller, &name, &body, &input.query).await.map_err(rename_field)
}

/// Show a node.
#[utoipa::path(get, path = "/v1/clusters/{cluster}/nodes/{node}", tag = "nodes", params(NodePath, ReadQuery),
    responses((status = 200, description = "The node.", body = NodeView, headers(("ETag" = String)))))]
pub async fn show_node(
    State(app): State<Shared>,
    PathParams(path): PathParams<NodePath>,
    _: Read,
) -> Result<Response, ApiError> {
    let cluster = app.controller.cluster(&path.cluster)?;
    let id = app.node_id(&cluster, &path.node).await?;
    let status = app.controller.observer().cluster_status(&path.cluster).await;
    let node =
        views::node_with_status(&cluster, &id, status.as_ref()).ok_or_else(|| Rejection::not_found("node", &id))?;
    Ok(with_etag(StatusCode::OK, node.revision.0, node))
}

/// Change a node's address or zone.
///
/// Changing the address of a node whose shard serves slots requires the admin role, unless the driver can verify that
/// the new address leads to the same server.
#[utoipa::path(patch, path = "/v1/clusters/{cluster}/nodes/{node}", tag = "nodes",
    params(NodePath, ConditionalHeaders), request_body = NodePatch,
    responses(
        (status = 200, description = "Changed.", body = NodeView, headers(("ETag" = String), ("Slotkeeper-Epoch" = u64))),
    ))]
pub async fn change_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<Body<NodePatch>>,
) -> Result<Response, ApiError> {
    let node = app.find_node(&input.caller(None), &cluster, &node).await?;
    let Body(patch) = &input.body;
    let (host, port) = match (patch.address.clone(), patch.host.clone(), patch.port) {
        (None, host, port) => (host, port.map(std::num::NonZeroU16::get)),
        (Some(address), None, None) => (Some(address.host), Some(address.port)),
        _ => return Err(ApiError::invalid("address", "cannot be combined with host or port")),
    };
    let change = Change::SetNode {
        node: node.clone(),
        if_match: input.if_match,
        host,
        port,
        zone: patch.zone.clone(),
        // The controller sets this if it finds the same server at the new address.
        verified: false,
    };
    let caller = input.caller(patch.reason.as_ref());
    let dry_run = false;
    let changed = app.controller.requests().change(&caller, &cluster, vec![change], dry_run).await;
    let changed = changed.map_err(|error| app.cluster_error(&cluster, error))?;
    // The node can be missing if this request repeats an earlier one, and the node was removed in between.
    let view = views::node(&changed.cluster, &node)
        .ok_or_else(|| missing_resource(changed.receipt.as_ref(), "node", &node))?;
    Ok(respond_to_write(StatusCode::OK, view.revision.0, changed.version, view))
}

/// Drain and remove a node.
///
/// Proposes a plan that moves the node's slots or promotes a replica, and then removes the node. This is short for
/// proposing a plan with `drain`.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes/{node}/drain", tag = "nodes",
    params(NodePath, ProposeQuery, ConditionalHeaders), request_body = Option<DrainRequest>,
    responses(
        (status = 201, description = "The plan was created.", body = PlanResponse,
            headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "Dry run, no action needed, or a plan for the request is already open or running.",
            body = PlanResponse),
    ))]
pub async fn drain_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<MaybeJson<DrainRequest>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let MaybeJson(drain) = &input.body;
    let DrainRequest { lost, keep, shutdown, start, reason } = drain.clone();
    let mut caller = input.caller(reason.as_ref());
    // With `If-Match`, the request succeeds only if the node still has that revision. `caller_for` attaches this
    // condition, and needs the node's ID for it. Without the header, the controller looks the node up while planning.
    if input.if_match.is_some() {
        let id = app.find_node(&caller, &cluster, &node).await?;
        caller = input.caller_for(Resource::Node(id), reason.as_ref());
    }
    let body = PlanRequest { drain: vec![node], lost, keep, shutdown, start, reason, ..PlanRequest::default() };
    app.propose(&caller, &cluster, &body, &input.query).await.map_err(rename_field)
}

/// Probe a worker now.
///
/// A worker that is stopping asks for this, so that it loses its slots without waiting for the next probe. Nothing
/// changes unless the worker's reply says that it is stopping. Needs the driver `none` and an HTTP probe.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes/{node}/probe", tag = "nodes",
    params(NodePath, ConditionalHeaders), responses((status = 204, description = "The worker was probed.")))]
pub async fn probe_node(
    State(app): State<Shared>,
    PathParams(path): PathParams<NodePath>,
    input: ConditionalWrite<NoBody>,
) -> Result<StatusCode, ApiError> {
    app.controller.linearize().await?;
    let cluster = app.controller.cluster(&path.cluster)?;
    let id = app.node_id(&cluster, &path.node).await?;
    if let Some(precondition) = input.caller_for(Resource::Node(id.clone()), None).precondition {
        precondition.check(&cluster)?;
    }
    app.controller.nodes().probe_for_stop(&cluster, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}
