//! Fetches a cluster's topology: at once, with a long poll, or as a stream. All three share the parsing of the answer,
//! which is the whole topology, a delta, or that nothing has changed.
//!
//! A *stale controller* has been out of contact with its leader, so that it may lack changes.

use std::time::Duration;

use serde::Deserialize;
use slotkeeper_core::domain::{Invalid, Topology, Version};
use slotkeeper_core::wire::{TopologyBody, TopologyDelta};
use tokio::time::Instant;

use super::stream::{StreamEnd, TopologyStream};
use super::{ApiRequest, ClusterClient, Failure, RawResponse};
use crate::ClientError;

/// The `max_stale` value of topology requests: a controller rejects the request if its state may be older than this. A
/// leader election takes much less than 10 s, so it does not cause rejections.
const STALE_MAX: &str = "10s";

/// How long to wait for the response to a long poll after its `wait` duration has passed.
const POLL_GRACE_PERIOD: Duration = Duration::from_millis(1500);

/// A request that one controller answers as soon as it has a newer topology. It is not retried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LongPoll {
    /// An index into `Client::endpoints`.
    pub(crate) endpoint: usize,
    /// The time after which the controller answers "unchanged".
    pub(crate) wait: Duration,
    /// Whether a stale controller must reject the poll.
    pub(crate) requires_fresh: bool,
}

impl ClusterClient {
    /// Fetches the topology from an up-to-date member, or from any member if all are stale.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology(&self) -> Result<Topology, ClientError> {
        read_topology(&self.send_prefer_fresh(&ApiRequest::get(self.path("/topology")), self.deadline()).await?)
    }

    /// Like [`Self::topology`], but returns the response body without converting it.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology_body(&self) -> Result<TopologyBody, ClientError> {
        self.send_prefer_fresh(&ApiRequest::get(self.path("/topology")), self.deadline()).await?.read()
    }

    /// Fetches a topology that includes all writes committed before the call. Requires a leader.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn topology_linearizable(&self) -> Result<Topology, ClientError> {
        Ok(self.fetch_linearizable().await?.1)
    }

    /// Like [`Self::topology_linearizable`], but also returns the endpoint that has responded.
    pub(crate) async fn fetch_linearizable(&self) -> Result<(String, Topology), ClientError> {
        let request = ApiRequest::get(self.path("/topology")).query("consistency", "linearizable");
        let received = self.client.send(request).await?;
        read_topology(&received).map(|topology| (received.endpoint, topology))
    }

    /// Fetches the topology if it is newer than `cached`. Also returns the endpoint that has responded.
    pub(crate) async fn fetch_newer(&self, cached: Option<&Topology>) -> Result<(String, PollResponse), ClientError> {
        let read_full = |received: RawResponse| {
            read_topology(&received).map(|topology| (received.endpoint, PollResponse::Newer(Box::new(topology))))
        };
        let full = ApiRequest::get(self.path("/topology"));
        let deadline = self.deadline();
        let Some(cached) = cached else { return read_full(self.send_prefer_fresh(&full, deadline).await?) };
        let delta = since(full.clone(), cached.version).query("delta", "true");
        let received = self.send_prefer_fresh(&delta, deadline).await?;
        match read_update(&received, cached)? {
            Some(response) => Ok((received.endpoint, response)),
            // The delta does not fit the cached topology, so fetch the whole one.
            None => read_full(self.client.send_with_deadline(&full, deadline).await?),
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

    /// Waits up to `wait` (capped at 55 s) for a topology newer than `after`, without retrying. Use
    /// [`crate::TopologyCache`] for continuous updates.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn wait_topology(&self, after: Option<Version>, wait: Duration) -> Result<PollResponse, ClientError> {
        let poll = LongPoll { endpoint: self.client.preferred(), wait, requires_fresh: false };
        self.poll_full(poll, after).await.map_err(Failure::into_error)
    }

    /// Long-polls for the changes since `cached`. Fetches the full topology if nothing is cached or the delta cannot be
    /// applied.
    pub(crate) async fn poll_delta(&self, poll: LongPoll, cached: Option<&Topology>) -> Result<PollResponse, Failure> {
        if let Some(cached) = cached {
            let request = self.poll_request(Some(cached.version), poll.wait).query("delta", "true");
            let received = self.send_poll(poll, request).await?;
            if let Some(response) = read_update(&received, cached).map_err(Failure::Permanent)? {
                return Ok(response);
            }
        }
        self.poll_full(poll, cached.map(|cached| cached.version)).await
    }

    /// Long-polls for the full topology. Returns immediately if `after` is `None`.
    pub(crate) async fn poll_full(&self, poll: LongPoll, after: Option<Version>) -> Result<PollResponse, Failure> {
        let received = self.send_poll(poll, self.poll_request(after, poll.wait)).await?;
        read_poll_response(&received).map_err(Failure::Permanent)
    }

    fn poll_request(&self, after: Option<Version>, wait: Duration) -> ApiRequest {
        let request = ApiRequest::get(self.path("/topology"));
        match after {
            Some(after) => since(request, after).query("wait", format!("{}ms", wait.as_millis())),
            None => request,
        }
    }

    async fn send_poll(&self, poll: LongPoll, request: ApiRequest) -> Result<RawResponse, Failure> {
        let request = if poll.requires_fresh { with_max_stale(request) } else { request };
        self.client.attempt(poll.endpoint, &request, self.silence_limit(poll.wait)).await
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
}

/// Asks only for a topology that is newer than `version`.
fn since(request: ApiRequest, version: Version) -> ApiRequest {
    request.query("after", version.to_string())
}

/// Makes a partitioned member reject the request instead of returning stale state.
fn with_max_stale(request: ApiRequest) -> ApiRequest {
    request.query("max_stale", STALE_MAX)
}

/// The result of a long poll.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PollResponse {
    /// A newer topology, or the current one if no version was given.
    Newer(Box<Topology>),
    /// The wait ended without a change. Contains the member's version, if reported.
    Unchanged(Option<Version>),
}

fn read_topology(received: &RawResponse) -> Result<Topology, ClientError> {
    let body: TopologyBody = received.read()?;
    Topology::try_from(body).map_err(|invalid| invalid_topology(received, &invalid))
}

fn invalid_topology(received: &RawResponse, invalid: &Invalid) -> ClientError {
    let reason = format!("invalid topology: {invalid}");
    ClientError::Protocol { endpoint: received.endpoint.clone(), reason }
}

/// Parses a topology response. If it holds only the changes since an earlier version (a delta), applies them to
/// `cached`. Returns `None` if that fails; the caller must then fetch the full topology.
pub(super) fn read_update(received: &RawResponse, cached: &Topology) -> Result<Option<PollResponse>, ClientError> {
    match read_delta(received)? {
        Some(delta) => Ok(delta.apply(cached).ok().map(|newer| PollResponse::Newer(Box::new(newer)))),
        None => read_poll_response(received).map(Some),
    }
}

/// Parses a response that either contains the full topology or reports that nothing changed.
fn read_poll_response(received: &RawResponse) -> Result<PollResponse, ClientError> {
    if received.status == 200 {
        return Ok(PollResponse::Newer(Box::new(read_topology(received)?)));
    }
    // The status is 304, so there is no body. Two headers have the parts of the version `GENERATION.EPOCH`.
    let header = |name: &str| received.headers.get(name)?.to_str().ok();
    let version = header("slotkeeper-generation").zip(header("slotkeeper-epoch"));
    Ok(PollResponse::Unchanged(version.and_then(|(generation, epoch)| format!("{generation}.{epoch}").parse().ok())))
}

/// Returns `None` if the response is not a delta.
fn read_delta(received: &RawResponse) -> Result<Option<TopologyDelta>, ClientError> {
    #[derive(Deserialize)]
    struct Kind {
        kind: String,
    }
    if received.status != 200 || received.read::<Kind>()?.kind != "delta" {
        return Ok(None);
    }
    received.read().map(Some)
}
