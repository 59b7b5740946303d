//! Node handlers.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, NodeId, Rejection};
use slotkeeper_core::wire::{
    DrainRequest, NodeAdd, NodePatch, NodeRemoval, NodeResponse, NodeSpec, NodeView, Page, Text,
};
use utoipa::IntoParams;

use super::clusters::RemovalQuery;
use super::node_spec::InspectedNodes;
use super::review::refresh_proposal;
use super::{ClusterPath, ConditionalHeaders, ListQuery, NodePath, ReadQuery, missing_resource, node_id, with_etag};
use crate::controller::{Caller, Change, ChangeResult, Op, Propose, Resource};
use crate::server::error::ApiError;
use crate::server::extract::pagination::page;
use crate::server::extract::query::{PathParams, Read};
use crate::server::extract::write::{ConditionalWrite, Json as Body, MaybeJson, NoBody};
use crate::server::{App, Shared, views};

/// Query parameters for cancelling a drain.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct UndrainQuery {
    /// Whether to also propose a plan. Defaults to `true`.
    pub propose: Option<bool>,
    /// Reason to record in the plan and the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

/// Returns the options for proposing a rebalancing plan along with a change such as adding or draining a node. Returns
/// `None` if `propose` is `false`.
pub fn rebalance_proposal(propose: Option<bool>, reason: Option<&Text>) -> Option<Propose> {
    let reason = reason.map_or_else(String::new, |text| text.as_str().to_owned());
    propose.unwrap_or(true).then(|| Propose { reason, ..Propose::default() })
}

impl App {
    async fn change_node(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        node: &NodeId,
        change: Change,
        propose: Option<Propose>,
    ) -> Result<NodeResponse, ApiError> {
        let changed = self.controller.change(caller, cluster, vec![change], propose, false).await;
        let changed = changed.map_err(|error| self.cluster_error(cluster, error))?;
        node_response(self, &changed, node)
    }
}

fn node_response(app: &App, changed: &ChangeResult, node: &NodeId) -> Result<NodeResponse, ApiError> {
    // Prefer the node ID in the receipt. A request retried with the same `Idempotency-Key` must return the ID that the
    // first attempt generated.
    let node = changed.receipt.as_ref().and_then(|receipt| receipt.node.as_ref()).unwrap_or(node);
    let cluster = &changed.cluster;
    let node = views::node(cluster, node).ok_or_else(|| missing_resource(changed.receipt.as_ref(), "node", node))?;
    let version = changed.version;
    Ok(NodeResponse {
        generation: version.generation.0,
        epoch: version.epoch.0,
        shard: node.shard.clone(),
        node,
        plan: changed.plan.as_ref().map(|record| views::plan_summary(&app.config, cluster, record)),
        no_plan_reason: changed.no_plan_reason.clone(),
        notes: Vec::new(),
    })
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
    let status = app.controller.cluster_status(&path.cluster).await;
    let to_view = |id: &NodeId| {
        views::node_with_status(&cluster, id, status.as_ref()).expect("the node exists: its ID is from this cluster")
    };
    page(&query, cluster.nodes.keys(), |id| id.as_str(), to_view).map(Json)
}

/// Add a node.
///
/// The node becomes the primary of a new shard or a replica of an existing one. By default, a rebalancing plan is
/// proposed. It supersedes the open plan and includes that plan's changes. With the `redis` driver, the request only
/// reads from the servers, and the node joins when the plan runs.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes", tag = "nodes", params(ClusterPath, ConditionalHeaders),
    request_body = NodeAdd,
    responses((status = 201, description = "Recorded; no server has changed yet.", body = NodeResponse,
        headers(("ETag" = String), ("Location" = String)))))]
pub async fn add_node(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<NodeAdd>>,
) -> Result<Response, ApiError> {
    let Body(add) = &input.body;
    app.controller.linearize().await?;
    let caller = input.caller_for(Resource::Cluster, add.reason.as_ref());
    let spec = NodeSpec::from(add.clone());
    let InspectedNodes { specs, notes } = app.inspect(&caller, &name, vec![(&spec, String::new())]).await?;
    let change = app.add_node_changes(&name, &[(&specs[0], String::new())])?.remove(0);
    let Change::AddNode { node, .. } = &change else { unreachable!("add_node_changes returns only AddNode") };
    let id = node.id.clone();
    let propose = rebalance_proposal(add.propose, add.reason.as_ref());
    let changed = app.controller.change(&caller, &name, vec![change], propose, false).await;
    let mut response = node_response(&app, &changed.map_err(|error| app.cluster_error(&name, error))?, &id)?;
    response.notes = notes;
    let location = format!("/v1/clusters/{name}/nodes/{}", response.node.id);
    let revision = response.node.revision.0;
    Ok(([(LOCATION, location)], with_etag(StatusCode::CREATED, revision, response)).into_response())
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
    let id = node_id(&cluster, &path.node)?;
    let status = app.controller.cluster_status(&path.cluster).await;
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
        (status = 200, description = "Changed.", body = NodeResponse, headers(("ETag" = String))),
    ))]
pub async fn change_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<Body<NodePatch>>,
) -> Result<Response, ApiError> {
    let node = app.resolve_node(&cluster, node).await?;
    let Body(patch) = &input.body;
    let change = Change::SetNode {
        node: node.clone(),
        if_match: input.if_match,
        host: patch.host.clone(),
        port: patch.port.map(std::num::NonZeroU16::get),
        zone: patch.zone.clone(),
        verified: false,
    };
    let caller = input.caller(patch.reason.as_ref());
    let response = app.change_node(&caller, &cluster, &node, change, None).await?;
    Ok(with_etag(StatusCode::OK, response.node.revision.0, response))
}

/// Remove a node.
///
/// The node must not serve any slots. If it is the last node of its shard, the shard is removed too.
///
/// A member of a Redis cluster is removed by a plan, which this request proposes. The plan supersedes the open plan,
/// and includes that plan's removals. Any other node is removed at once. An open plan that adds or drains such a node
/// is refreshed, or withdrawn if it has no other changes.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}/nodes/{node}", tag = "nodes",
    params(NodePath, RemovalQuery, ConditionalHeaders),
    responses(
        (status = 200, description = "Removed.", body = NodeRemoval),
        (status = 202, description = "A plan that removes the node was proposed.", body = NodeRemoval),
    ))]
pub async fn remove_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<NoBody, RemovalQuery>,
) -> Result<(StatusCode, Json<NodeRemoval>), ApiError> {
    let node = app.resolve_node(&cluster, node).await?;
    let reason = input.query.reason.as_ref();
    app.controller.linearize().await?;
    let (caller, requested, propose) = if app.controller.cluster(&cluster)?.needs_plan_to_remove(&node) {
        let propose = rebalance_proposal(None, reason).map(|propose| Propose { remove: vec![node.clone()], ..propose });
        (input.caller_for(Resource::Node(node.clone()), reason), Vec::new(), propose)
    } else {
        (input.caller(reason), vec![Change::RemoveNode { node: node.clone(), if_match: input.if_match }], None)
    };
    let changed = app.controller.change(&caller, &cluster, requested, propose, false).await;
    let changed = changed.map_err(|error| app.cluster_error(&cluster, error))?;
    let mut notes = Vec::new();
    let after = &changed.cluster;
    if let Some(open) = after.open_plan().filter(|open| open.changes_node(&node) && !after.nodes.contains_key(&node)) {
        // Update the open plan in a separate commit. A planning error must not undo the removal.
        let old = &open.plan.id;
        let caller = Caller { idempotency: None, ..caller };
        let result = if after.undo.is_empty() {
            let op = Op::Withdraw { cluster: cluster.clone(), plan: old.clone() };
            app.controller.submit(&caller, op).await.map(|_| None)
        } else {
            let propose = Some(refresh_proposal(after, &open.plan));
            app.controller.change(&caller, &cluster, Vec::new(), propose, false).await.map(|new| new.plan)
        };
        notes.push(match result {
            Ok(Some(new)) => format!("plan {} supersedes {old} and includes its remaining changes", new.plan.id),
            Ok(None) => format!("plan {old} is no longer needed"),
            Err(error) => format!("could not update plan {old}: {error}; run `plan refresh` or `plan withdraw`"),
        });
    }
    let version = changed.version;
    let plan = changed.plan.as_ref().map(|record| views::plan_summary(&app.config, after, record));
    let status = if plan.is_some() { StatusCode::ACCEPTED } else { StatusCode::OK };
    Ok((status, Json(NodeRemoval { generation: version.generation.0, epoch: version.epoch.0, node, plan, notes })))
}

/// Drain a node.
///
/// By default, proposes a plan that moves the node's slots or promotes a replica.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes/{node}/drain", tag = "nodes",
    params(NodePath, ConditionalHeaders), request_body = Option<DrainRequest>,
    responses((status = 200, description = "Marked as draining; no slot has moved yet.", body = NodeResponse)))]
pub async fn drain_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<MaybeJson<DrainRequest>>,
) -> Result<Json<NodeResponse>, ApiError> {
    let node = app.resolve_node(&cluster, node).await?;
    let MaybeJson(drain) = &input.body;
    let change = Change::DrainNode { node: node.clone(), lost: drain.lost };
    let propose = rebalance_proposal(drain.propose, drain.reason.as_ref());
    let caller = input.caller_for(Resource::Node(node.clone()), drain.reason.as_ref());
    app.change_node(&caller, &cluster, &node, change, propose).await.map(Json)
}

/// Cancel a node's drain.
///
/// By default, proposes a rebalancing plan if slots have already moved.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}/nodes/{node}/drain", tag = "nodes",
    params(NodePath, UndrainQuery, ConditionalHeaders),
    responses((status = 200, description = "The drain was cancelled.", body = NodeResponse)))]
pub async fn undrain_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<NoBody, UndrainQuery>,
) -> Result<Json<NodeResponse>, ApiError> {
    let node = app.resolve_node(&cluster, node).await?;
    let query = &input.query;
    let change = Change::UndrainNode { node: node.clone() };
    let propose = rebalance_proposal(query.propose, query.reason.as_ref());
    let caller = input.caller_for(Resource::Node(node.clone()), query.reason.as_ref());
    app.change_node(&caller, &cluster, &node, change, propose).await.map(Json)
}
