//! Requests for one cluster: configuration, nodes, shards, maintenance, plans and slots. Each method sends one request
//! of the controllers' HTTP API.

use slotkeeper_core::domain::{Address, ClusterName, NodeId, ShardId, Slot};
use slotkeeper_core::wire::{
    AdoptRequest, AdoptResponse, ClusterPatch, ClusterView, DrainRequest, DriftView, ExplainView, KeySlotView,
    LiveStatisticsView, MaintenanceBegin, MaintenanceEnd, MaintenanceEnded, MaintenanceGrant, NodeAdd, NodePatch,
    NodeView, PlanItem, PlanRequest, PlanResponse, Receipt, Revision, ShardView, SlotView, Text,
};

use super::{ApiRequest, Client};
use crate::ClientError;

/// A handle for requests to one cluster.
#[derive(Clone, Debug)]
pub struct ClusterClient {
    pub(super) client: Client,
    name: ClusterName,
    reason: Option<Text>,
}

impl ClusterClient {
    pub(super) const fn new(client: Client, name: ClusterName) -> Self {
        Self { client, name, reason: None }
    }

    /// Returns a handle that records `reason` in the audit log when it deletes the cluster. Other methods take
    /// the reason in their request body.
    #[must_use]
    pub fn with_reason(&self, reason: Text) -> Self {
        Self { reason: Some(reason), ..self.clone() }
    }

    /// Returns the cluster name.
    #[must_use]
    pub const fn name(&self) -> &ClusterName {
        &self.name
    }

    /// Returns the API path of this cluster, followed by `rest`.
    pub(super) fn path(&self, rest: &str) -> String {
        format!("/v1/clusters/{}{rest}", self.name)
    }

    fn delete_request(&self, rest: &str) -> ApiRequest {
        let request = ApiRequest::delete(self.path(rest));
        match &self.reason {
            Some(reason) => request.query("reason", reason.as_str()),
            None => request,
        }
    }

    /// Fetches the cluster's configuration and status.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn show(&self) -> Result<ClusterView, ClientError> {
        self.client.call(ApiRequest::get(self.path(""))).await
    }

    pub(crate) async fn probe_worker(&self, worker: &Address) -> Result<(), ClientError> {
        // A path cannot have the brackets of an IPv6 address.
        let worker = worker.to_string().replace('[', "%5B").replace(']', "%5D");
        self.client.send(ApiRequest::post_empty(self.path(&format!("/nodes/{worker}/probe")))).await.map(drop)
    }

    /// Changes the cluster's driver or policy.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn configure(&self, revision: Revision, body: &ClusterPatch) -> Result<ClusterView, ClientError> {
        self.client.call(ApiRequest::patch(self.path(""), revision, body)).await
    }

    /// Deletes the cluster.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn delete(&self, revision: Revision) -> Result<Receipt, ClientError> {
        self.client.call(self.delete_request("").if_match(revision)).await
    }

    /// Adopts a running cluster from `CLUSTER NODES` output or a seed node.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn adopt(&self, body: &AdoptRequest) -> Result<AdoptResponse, ClientError> {
        self.client.call(ApiRequest::post(self.path("/adopt"), body).with_nodes_timeout()).await
    }

    /// Queries the nodes and compares them with the slot table.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn drift(&self) -> Result<DriftView, ClientError> {
        self.client.call(ApiRequest::get(self.path("/drift")).with_nodes_timeout()).await
    }

    /// Collects per-slot statistics from the primaries.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn statistics(&self) -> Result<LiveStatisticsView, ClientError> {
        self.client.call(ApiRequest::get(self.path("/statistics")).with_nodes_timeout()).await
    }

    /// Lists all nodes, sorted by ID.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn nodes(&self) -> Result<Vec<NodeView>, ClientError> {
        self.client.list(ApiRequest::get(self.path("/nodes"))).await
    }

    /// Fetches a node.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn node(&self, id: &NodeId) -> Result<NodeView, ClientError> {
        self.client.call(ApiRequest::get(self.path(&format!("/nodes/{id}")))).await
    }

    /// Proposes a plan that adds a node.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn add_node(&self, body: &NodeAdd) -> Result<PlanResponse, ClientError> {
        self.client.call(ApiRequest::post(self.path("/nodes"), body).with_nodes_timeout()).await
    }

    /// Changes a node's address or zone.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn set_node(&self, id: &NodeId, revision: Revision, body: &NodePatch) -> Result<NodeView, ClientError> {
        self.client.call(ApiRequest::patch(self.path(&format!("/nodes/{id}")), revision, body)).await
    }

    /// Proposes a plan that drains and removes a node.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn drain_node(&self, id: &NodeId, body: &DrainRequest) -> Result<PlanResponse, ClientError> {
        self.client.call(ApiRequest::post(self.path(&format!("/nodes/{id}/drain")), body).with_nodes_timeout()).await
    }

    /// Lists all shards, sorted by ID.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn shards(&self) -> Result<Vec<ShardView>, ClientError> {
        self.client.list(ApiRequest::get(self.path("/shards"))).await
    }

    /// Fetches a shard.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn shard(&self, id: &ShardId) -> Result<ShardView, ClientError> {
        self.client.call(ApiRequest::get(self.path(&format!("/shards/{id}")))).await
    }

    /// Moves the primaries away from some nodes, and returns the permission to stop them. Safe to repeat.
    ///
    /// # Errors
    /// Returns the problem `maintenance-pending` until the switchovers are done, `maintenance-refused` if stopping the
    /// nodes is not safe, and any other [`ClientError`] if the request fails.
    pub async fn begin_maintenance(&self, body: &MaintenanceBegin) -> Result<MaintenanceGrant, ClientError> {
        self.client.call(ApiRequest::post(self.path("/maintenance/begin"), body).with_nodes_timeout()).await
    }

    /// Returns the nodes of a maintenance to service. Safe to repeat.
    ///
    /// # Errors
    /// Returns the problem `maintenance-pending` until the nodes are synchronized, and any other [`ClientError`] if the
    /// request fails.
    pub async fn end_maintenance(&self, body: &MaintenanceEnd) -> Result<MaintenanceEnded, ClientError> {
        self.client.call(ApiRequest::post(self.path("/maintenance/end"), body).with_nodes_timeout()).await
    }

    /// Lists all retained plans, newest first.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn plans(&self) -> Result<Vec<PlanItem>, ClientError> {
        self.client.list(ApiRequest::get(self.path("/plans"))).await
    }

    /// Proposes a plan for the changes in `body`, such as adding or draining nodes. The controller stores the changes
    /// and the plan together. With `dry_run`, it computes the plan but stores nothing.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn propose(&self, body: &PlanRequest, dry_run: bool) -> Result<PlanResponse, ClientError> {
        let request = ApiRequest::post(self.path("/plans"), body).with_nodes_timeout();
        self.client.call(if dry_run { request.query("dry_run", "true") } else { request }).await
    }

    /// Fetches the shard that owns `slot` and the address of that shard's primary.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn slot(&self, slot: Slot) -> Result<SlotView, ClientError> {
        self.client.call(ApiRequest::get(self.path(&format!("/slots/{slot}")))).await
    }

    /// Explains a slot's owner and how the open plan affects the slot.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn explain(&self, slot: Slot) -> Result<ExplainView, ClientError> {
        self.client.call(ApiRequest::get(self.path("/explain")).query("slot", slot.to_string())).await
    }

    /// Asks the controller for the hash slot of `key`, which may contain any bytes.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn key_slot(&self, key: &[u8]) -> Result<KeySlotView, ClientError> {
        self.client.call(ApiRequest::get(self.path("/keyslot")).query("key", key)).await
    }
}
