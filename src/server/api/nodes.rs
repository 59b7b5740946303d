//! Node handlers.

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;
use slotkeeper_core::domain::{ClusterName, NodeId, Rejection, Role};
use slotkeeper_core::wire::{
    DrainRequest, NodeAdd, NodePatch, NodeRemoval, NodeResponse, NodeSpec, NodeView, Page, Text,
};
use utoipa::IntoParams;

use super::plans::ProposeQuery;
use super::review::refresh_proposal;
use super::{ClusterPath, ConditionalHeaders, ListQuery, NodePath, ReadQuery, missing_resource, node_id, with_etag};
use crate::controller::{Caller, Change, ChangeResult, ControlError, Op, Propose, Request, Resource};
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
    /// Compute the plan without storing it or changing the cluster.
    #[serde(default)]
    #[param(required = false)]
    pub dry_run: bool,
    /// Reason to record in the plan and the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

/// Query parameters for removing a node.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct RemovalQuery {
    /// Compute the plan without storing it or changing the cluster.
    #[serde(default)]
    #[param(required = false)]
    pub dry_run: bool,
    /// Reason to record in the plan and the audit log.
    #[param(value_type = Option<String>, max_length = 1024)]
    pub reason: Option<Text>,
}

/// Returns the default options of a plan, or `None` if `propose` is `false`.
pub fn default_proposal(propose: Option<bool>, reason: Option<&Text>) -> Option<Propose> {
    let reason = reason.map_or_else(String::new, |text| text.as_str().to_owned());
    propose.unwrap_or(true).then(|| Propose { reason, ..Propose::default() })
}

impl App {
    async fn change_node(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        node: &NodeId,
        request: &Request,
    ) -> Result<NodeResponse, ApiError> {
        let (changed, found) = self.request(caller, cluster, request).await?;
        Ok(NodeResponse { notes: found.notes, ..node_response(self, &changed, node)? })
    }
}

fn node_response(app: &App, changed: &ChangeResult, node: &NodeId) -> Result<NodeResponse, ApiError> {
    // Prefer the node ID in the receipt. A request retried with the same `Idempotency-Key` must return the ID that the
    // first attempt generated.
    let node = changed.receipt.as_ref().and_then(|receipt| receipt.node.as_ref()).unwrap_or(node);
    let cluster = &changed.cluster;
    let view = views::node(cluster, node).or_else(|| views::departed_node(cluster, node));
    let node = view.ok_or_else(|| missing_resource(changed.receipt.as_ref(), "node", node))?;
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
/// The node becomes the primary of a new shard or a replica of an existing one. By default, a plan is proposed, which
/// includes the caller's open plan. With the `redis` driver, the request only reads from the servers, and the node
/// joins when the plan runs.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes", tag = "nodes",
    params(ClusterPath, ProposeQuery, ConditionalHeaders),
    request_body = NodeAdd,
    responses((status = 201, description = "Recorded; no server has changed yet.", body = NodeResponse,
        headers(("ETag" = String), ("Location" = String))),
        (status = 200, description = "A dry run, or an earlier request has added the node.", body = NodeResponse,
        headers(("ETag" = String), ("Location" = String)))))]
pub async fn add_node(
    State(app): State<Shared>,
    PathParams(ClusterPath { cluster: name }): PathParams<ClusterPath>,
    input: ConditionalWrite<Body<NodeAdd>, ProposeQuery>,
) -> Result<Response, ApiError> {
    app.retry_if_overtaken(&name, || Box::pin(try_addition(&app, &name, &input))).await
}

async fn try_addition(
    app: &App,
    name: &ClusterName,
    input: &ConditionalWrite<Body<NodeAdd>, ProposeQuery>,
) -> Result<Response, ApiError> {
    let Body(add) = &input.body;
    let caller = input.caller_for(Resource::Cluster, add.reason.as_ref());
    let mut edits = app.edit(name).await?;
    edits.add(&caller, vec![(&NodeSpec::from(add.clone()), String::new())]).await?;
    let id = if let [Change::AddNode { node, .. }] = &edits.changes[..] { &node.id } else { &edits.done[0] };
    let request = Request {
        start: add.start,
        dry_run: input.query.dry_run,
        ..edits.to_request(default_proposal(add.propose, add.reason.as_ref()))
    };
    let (changed, found) = app.request(&caller, name, &request).await?;
    let response = NodeResponse { notes: [edits.notes, found.notes].concat(), ..node_response(app, &changed, id)? };
    let is_created = changed.receipt.is_some_and(|receipt| receipt.node.is_some());
    let status = if is_created { StatusCode::CREATED } else { StatusCode::OK };
    let location = format!("/v1/clusters/{name}/nodes/{}", response.node.id);
    let revision = response.node.revision.0;
    Ok(([(LOCATION, location)], with_etag(status, revision, response)).into_response())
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
    let node = app.edit(&cluster).await?.resolve_node(&input.caller(None), &node).await?;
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
    let before = app.controller.cluster(&cluster)?;
    let adding = before.open_plan().filter(|open| open.changes_node(&node) && !before.is_drained(&node));
    if let Some(open) =
        adding.filter(|open| open.plan.author.name != caller.principal.name && open.plan.author.role != Role::System)
    {
        return Err(app.cluster_error(&cluster, ControlError::plan_of_other(open)));
    }
    let changed = app.controller.change(&caller, &cluster, vec![change], None, false).await;
    let response = node_response(&app, &changed.map_err(|error| app.cluster_error(&cluster, error))?, &node)?;
    Ok(with_etag(StatusCode::OK, response.node.revision.0, response))
}

/// Remove a node.
///
/// The node must not serve any slots. If it is the last node of its shard, the shard is removed too.
///
/// A member of a Redis cluster is removed by a plan, which this request proposes or adds to the caller's open plan. Any
/// other node is removed at once. If the caller's open plan adds or drains such a node, it is refreshed, or withdrawn
/// if it has no other changes. The request also succeeds if a drain has removed the node.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}/nodes/{node}", tag = "nodes",
    params(NodePath, RemovalQuery, ConditionalHeaders),
    responses(
        (status = 200, description = "Removed, or a dry run.", body = NodeRemoval),
        (status = 202, description = "A plan that removes the node was proposed.", body = NodeRemoval),
    ))]
pub async fn remove_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<NoBody, RemovalQuery>,
) -> Result<(StatusCode, Json<NodeRemoval>), ApiError> {
    let node = app.edit(&cluster).await?.resolve_node(&input.caller(None), &node).await?;
    let reason = input.query.reason.as_ref();
    let dry_run = input.query.dry_run;
    let before = app.controller.cluster(&cluster)?;
    let caller = input.caller(reason);
    let changed = if before.list_departed().any(|(_, departed)| departed.id == node) {
        // A repeated request succeeds, also if a plan has removed the node since.
        let version = before.version();
        ChangeResult { receipt: None, cluster: before, version, plan: None, no_plan_reason: None }
    } else if before.needs_plan_to_remove(&node) {
        let propose = default_proposal(None, reason).map(|propose| Propose { remove: vec![node.clone()], ..propose });
        let caller = input.caller_for(Resource::Node(node.clone()), reason);
        app.request(&caller, &cluster, &Request { dry_run, ..Request::new(Vec::new(), propose) }).await?.0
    } else {
        let open = before.open_plan().filter(|open| open.changes_node(&node));
        if let Some(open) = open.filter(|open| open.plan.author.name != caller.principal.name) {
            return Err(app.cluster_error(&cluster, ControlError::plan_of_other(open)));
        }
        let change = Change::RemoveNode { node: node.clone(), if_match: input.if_match };
        let changed = app.controller.change(&caller, &cluster, vec![change], None, dry_run).await;
        changed.map_err(|error| app.cluster_error(&cluster, error))?
    };
    let mut notes = Vec::new();
    let after = &changed.cluster;
    let is_removed = !dry_run && !after.nodes.contains_key(&node);
    if let Some(open) = after.open_plan().filter(|open| is_removed && open.changes_node(&node)) {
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
    let status = if plan.is_some() && !dry_run { StatusCode::ACCEPTED } else { StatusCode::OK };
    Ok((status, Json(NodeRemoval { generation: version.generation.0, epoch: version.epoch.0, node, plan, notes })))
}

/// Drain a node.
///
/// By default, proposes a plan that moves the node's slots or promotes a replica, and then removes the node. If a plan
/// has already removed it, the response describes the former node.
#[utoipa::path(post, path = "/v1/clusters/{cluster}/nodes/{node}/drain", tag = "nodes",
    params(NodePath, ProposeQuery, ConditionalHeaders), request_body = Option<DrainRequest>,
    responses((status = 200, description = "Marked as draining; no slot has moved yet.", body = NodeResponse)))]
pub async fn drain_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<MaybeJson<DrainRequest>, ProposeQuery>,
) -> Result<Json<NodeResponse>, ApiError> {
    let MaybeJson(drain) = &input.body;
    let mut edits = app.edit(&cluster).await?;
    let node = edits.drain(&input.caller(drain.reason.as_ref()), &node, drain.lost).await?;
    let propose = default_proposal(drain.propose, drain.reason.as_ref());
    let request =
        Request { keep: drain.keep, start: drain.start, dry_run: input.query.dry_run, ..edits.to_request(propose) };
    let caller = input.caller_for(Resource::Node(node.clone()), drain.reason.as_ref());
    app.change_node(&caller, &cluster, &node, &request).await.map(Json)
}

/// Cancel a node's drain.
///
/// By default, proposes a plan if slots have already moved.
#[utoipa::path(delete, path = "/v1/clusters/{cluster}/nodes/{node}/drain", tag = "nodes",
    params(NodePath, UndrainQuery, ConditionalHeaders),
    responses((status = 200, description = "The drain was cancelled.", body = NodeResponse)))]
pub async fn undrain_node(
    State(app): State<Shared>,
    PathParams(NodePath { cluster, node }): PathParams<NodePath>,
    input: ConditionalWrite<NoBody, UndrainQuery>,
) -> Result<Json<NodeResponse>, ApiError> {
    let node = app.edit(&cluster).await?.resolve_node(&input.caller(None), &node).await?;
    let query = &input.query;
    let change = Change::UndrainNode { node: node.clone() };
    let propose = default_proposal(query.propose, query.reason.as_ref());
    let caller = input.caller_for(Resource::Node(node.clone()), query.reason.as_ref());
    let request = Request { dry_run: query.dry_run, ..Request::new(vec![change], propose) };
    app.change_node(&caller, &cluster, &node, &request).await.map(Json)
}
