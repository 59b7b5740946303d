//! Requests for one cluster: configuration, nodes, shards, topology and slots.
//!
//! Most methods send one request of the controllers' HTTP API. The crate-private ones fetch the *topology* (the slot
//! table and the node addresses) for `TopologyCache`, and use these terms:
//!
//! - An `endpoint` is an index into the client's URLs, each of which leads to a *member* of the controllers' Raft
//!   group.
//! - A member is *stale* if it has been out of contact with its leader, so that it may lack changes.
//! - A *long poll* is answered as soon as there is a newer topology, or with "unchanged" after `wait`.
//! - A *delta* has only the changes since the version that the client has cached.

use std::time::Duration;

use slotkeeper_core::domain::{ClusterName, NodeId, ShardId, Slot, Topology, Version};
use slotkeeper_core::wire::{
    AdoptRequest, AdoptResponse, ClusterPatch, ClusterView, DrainRequest, DriftView, ExplainView, KeySlotView,
    LiveStatisticsView, MaintenanceBegin, MaintenanceEnd, MaintenanceEnded, MaintenanceGrant, NodeAdd, NodePatch,
    NodeView, PlanItem, PlanRequest, PlanResponse, Receipt, Revision, ShardView, SlotView, Text, TopologyBody,
};
use tokio::time::Instant;

use super::send::Failure;
use super::stream::{StreamEnd, TopologyStream};
use super::topology_response::{PollResponse, read_poll_response, read_topology, read_update};
use super::{ApiRequest, Client, RawResponse};
use crate::ClientError;

/// The `max_stale` value of topology requests: a controller rejects the request if its state may be older than this. A
/// leader election takes much less than 10 s, so it does not cause rejections.
const STALE_MAX: &str = "10s";

/// How long to wait for the response to a long poll after its `wait` duration has passed.
const POLL_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// Makes a partitioned member reject the request instead of returning stale state.
fn with_max_stale(request: ApiRequest) -> ApiRequest {
    request.query("max_stale", STALE_MAX)
}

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

    /// Fetches the topology from an up-to-date member, or from any member if all are stale.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology(&self) -> Result<Topology, ClientError> {
        read_topology(&self.send_prefer_fresh(&ApiRequest::get(self.path("/topology")), self.deadline()).await?)
    }

    /// Fetches the topology if it is newer than `cached`.
    pub(crate) async fn fetch_newer(&self, cached: Option<&Topology>) -> Result<Option<Topology>, ClientError> {
        let Some(cached) = cached else { return self.topology().await.map(Some) };
        let full = ApiRequest::get(self.path("/topology"));
        let deadline = self.deadline();
        let delta = since(full.clone(), cached.version).query("delta", "true");
        let received = self.send_prefer_fresh(&delta, deadline).await?;
        match read_update(&received, cached)? {
            Some(PollResponse::Newer(topology)) => Ok(Some(*topology)),
            Some(PollResponse::Unchanged(_)) => Ok(None),
            // The delta does not fit the cached topology, so fetch the whole one.
            None => read_topology(&self.client.send_with_deadline(&full, deadline).await?).map(Some),
        }
    }

    fn deadline(&self) -> Instant {
        Instant::now() + self.client.inner.timeout
    }

    /// Sends `request` to an up-to-date member, or to any member if all are stale.
    async fn send_prefer_fresh(&self, request: &ApiRequest, deadline: Instant) -> Result<RawResponse, ClientError> {
        match self.client.try_each_endpoint(&with_max_stale(request.clone()), deadline).await {
            Some(received) => received,
            // Every attempt has failed, and at least one member was stale or unreachable. Repeat without `max_stale`.
            None => self.client.send_with_deadline(request, deadline).await,
        }
    }

    /// Fetches a topology that includes all writes committed before the call. Requires a leader.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology_linearizable(&self) -> Result<Topology, ClientError> {
        let request = ApiRequest::get(self.path("/topology")).query("consistency", "linearizable");
        read_topology(&self.client.send(request).await?)
    }

    /// Like [`Self::topology`], but returns the response body without converting it.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology_body(&self) -> Result<TopologyBody, ClientError> {
        self.send_prefer_fresh(&ApiRequest::get(self.path("/topology")), self.deadline()).await?.read()
    }

    /// Waits up to `wait` (capped at 55 s) for a topology newer than `after`, without retrying. Use
    /// [`crate::TopologyCache`] for continuous updates.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn wait_topology(&self, after: Option<Version>, wait: Duration) -> Result<PollResponse, ClientError> {
        self.poll(self.client.preferred(), after, wait, false).await.map_err(Failure::into_error)
    }

    /// Long-polls one endpoint for the changes since `cached` (a delta). Fetches the full topology if nothing is cached
    /// or the delta cannot be applied. With `require_fresh`, a controller whose state is stale rejects the poll.
    pub(crate) async fn poll_delta(
        &self,
        endpoint: usize,
        cached: Option<&Topology>,
        wait: Duration,
        require_fresh: bool,
    ) -> Result<PollResponse, Failure> {
        if let Some(cached) = cached {
            let received = self.send_poll(endpoint, Some(cached.version), wait, true, require_fresh).await?;
            if let Some(response) = read_update(&received, cached).map_err(Failure::Permanent)? {
                return Ok(response);
            }
        }
        self.poll(endpoint, cached.map(|cached| cached.version), wait, require_fresh).await
    }

    /// Long-polls one endpoint for the full topology. Returns immediately if `after` is `None`.
    async fn poll(
        &self,
        endpoint: usize,
        after: Option<Version>,
        wait: Duration,
        require_fresh: bool,
    ) -> Result<PollResponse, Failure> {
        read_poll_response(&self.send_poll(endpoint, after, wait, false, require_fresh).await?)
            .map_err(Failure::Permanent)
    }

    /// Sends one long poll to one endpoint, without retrying. With `delta`, the member may reply with only the changes
    /// since `after`. It may still send the full topology.
    async fn send_poll(
        &self,
        endpoint: usize,
        after: Option<Version>,
        wait: Duration,
        delta: bool,
        require_fresh: bool,
    ) -> Result<RawResponse, Failure> {
        let mut request = ApiRequest::get(self.path("/topology"));
        if let Some(after) = after {
            request = since(request, after).query("wait", format!("{}ms", wait.as_millis()));
        }
        if delta {
            request = request.query("delta", "true");
        }
        if require_fresh {
            request = with_max_stale(request);
        }
        self.client.attempt(endpoint, &request, self.silence_limit(wait)).await
    }

    /// Opens one endpoint's stream of the versions after `after`, with a heartbeat every `heartbeat`.
    pub(crate) async fn open_stream(
        &self,
        endpoint: usize,
        after: Version,
        heartbeat: Duration,
    ) -> Result<TopologyStream, StreamEnd> {
        let request = with_max_stale(since(ApiRequest::get(self.path("/topology/events")), after));
        let request = request.query("heartbeat", format!("{}ms", heartbeat.as_millis()));
        TopologyStream::open(&self.client, endpoint, request, self.silence_limit(heartbeat)).await
    }

    /// Returns the time after which a member counts as hung if it should respond within `wait`.
    fn silence_limit(&self, wait: Duration) -> Duration {
        wait + self.client.inner.timeout.min(POLL_GRACE_PERIOD)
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

/// Asks only for a topology that is newer than `version`.
fn since(request: ApiRequest, version: Version) -> ApiRequest {
    request.query("after", version.to_string())
}
