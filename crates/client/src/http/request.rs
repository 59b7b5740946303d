//! Builds a request of the HTTP API, and sends it to a group of controllers with retries and failover.
//!
//! A *round* tries each controller's endpoint once, beginning with the one that last succeeded. A transient failure,
//! such as a connection error or a 503, leads to the next endpoint. A permanent one, such as a 404, ends the request.
//! Retrying a write is safe: it gets a random idempotency key, by which the controllers apply it only once, however
//! often it is sent.

use std::fmt::Write as _;
use std::iter::Chain;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, IF_MATCH, RETRY_AFTER};
use reqwest::{Method, StatusCode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use slotkeeper_core::wire::{Problem, Revision};
use tokio::time::Instant;

use super::endpoint::explain_plaintext_server;
use super::{Client, TIMEOUT, root_cause};
use crate::ClientError;
use crate::backoff::Backoff;

/// Maximum number of rounds for one request. A round tries each endpoint once.
const ROUNDS_MAX: u32 = 4;

/// Minimum timeout for one attempt on one endpoint. An attempt gets less only if the request's deadline comes first.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(250);

/// Maximum response body size.
pub(super) const RESPONSE_MAX_BYTES: usize = 64 << 20;

/// The error code for a write that may have been applied.
const OUTCOME_UNKNOWN: &str = "outcome-unknown";

/// A request, independent of the endpoint.
#[derive(Clone, Debug)]
pub struct ApiRequest {
    method: Method,
    pub(super) path: String,
    /// The encoded query with its leading `?`, or an empty string.
    pub(super) query: String,
    pub(super) accept: &'static str,
    pub(super) body: Option<Vec<u8>>,
    /// The revision that the resource must still have, as an entity tag.
    pub(super) if_match: Option<String>,
    idempotency_key: Option<String>,
    /// See [`Self::with_nodes_timeout`].
    contacts_nodes: bool,
}

impl ApiRequest {
    /// Creates a `GET` request. `path` must start with a slash.
    #[must_use]
    pub fn get(path: impl Into<String>) -> Self {
        let method = Method::GET;
        let query = String::new();
        Self {
            method,
            path: path.into(),
            query,
            accept: "application/json",
            body: None,
            if_match: None,
            idempotency_key: None,
            contacts_nodes: false,
        }
    }

    /// Creates a `POST` request with a JSON body.
    #[must_use]
    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self { method: Method::POST, body: Some(json(body)), ..Self::get(path) }.with_idempotency_key()
    }

    /// Creates a `POST` request without a body.
    #[must_use]
    pub fn post_empty(path: impl Into<String>) -> Self {
        Self { method: Method::POST, ..Self::get(path) }.with_idempotency_key()
    }

    /// Creates a `PATCH` request that is conditional on `revision`.
    #[must_use]
    pub fn patch(path: impl Into<String>, revision: Revision, body: &impl Serialize) -> Self {
        Self::patch_unconditional(path, body).if_match(revision)
    }

    /// Creates a `PATCH` request for a resource without revisions.
    #[must_use]
    pub fn patch_unconditional(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self { method: Method::PATCH, ..Self::post(path, body) }
    }

    /// Creates a `DELETE` request.
    #[must_use]
    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }.with_idempotency_key()
    }

    /// Makes the request conditional on `revision`.
    #[must_use]
    pub fn if_match(mut self, revision: Revision) -> Self {
        self.if_match = Some(revision.etag());
        self
    }

    /// Marks the request as one that makes the controller query the cluster's nodes. Its default timeout is then 60 s
    /// instead of 10 s.
    #[must_use]
    pub const fn with_nodes_timeout(mut self) -> Self {
        self.contacts_nodes = true;
        self
    }

    /// Appends a query parameter and percent-encodes its value.
    #[must_use]
    pub fn query(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.query.push(if self.query.is_empty() { '?' } else { '&' });
        self.query.push_str(name);
        self.query.push('=');
        for &byte in value.as_ref() {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                self.query.push(char::from(byte));
            } else {
                write!(self.query, "%{byte:02X}").expect("writing to a String cannot fail");
            }
        }
        self
    }

    pub(super) const fn accept(mut self, media_type: &'static str) -> Self {
        self.accept = media_type;
        self
    }

    fn with_idempotency_key(mut self) -> Self {
        self.idempotency_key = Some(format!("{:032x}", rand::random::<u128>()));
        self
    }
}

fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("a request body serializes to JSON: all of its map keys are strings")
}

impl Client {
    /// Sends a request and parses the JSON response.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn call<T: DeserializeOwned>(&self, request: ApiRequest) -> Result<T, ClientError> {
        let received = self.send(request).await?;
        received.read()
    }

    /// Sends a request, starting with the last successful endpoint. Transient failures are retried on all endpoints
    /// with backoff, for up to four rounds or until the timeout.
    ///
    /// # Errors
    /// Returns [`ClientError`] if the request fails.
    pub async fn send(&self, request: ApiRequest) -> Result<RawResponse, ClientError> {
        let started = Instant::now();
        let inner = &self.inner;
        if !request.contacts_nodes {
            return self.send_with_deadline(&request, started + inner.timeout).await;
        }
        if inner.endpoints.len() > 1 {
            // A hung controller would use up much of this request's long timeout. Probe `/livez` first with a short
            // timeout. The result is not needed: a successful attempt makes its endpoint the preferred one.
            drop(self.try_each_endpoint(&ApiRequest::get("/livez"), started + inner.timeout.min(TIMEOUT)).await);
        }
        self.send_with_deadline(&request, started + inner.nodes_timeout).await
    }

    /// Runs rounds until an attempt succeeds or fails permanently, or until the rounds or the time are used up.
    pub(super) async fn send_with_deadline(
        &self,
        request: &ApiRequest,
        deadline: Instant,
    ) -> Result<RawResponse, ClientError> {
        let endpoints = self.list_preferred_first();
        let mut backoff = Backoff::new();
        let mut failures = Failures::default();
        for round in 1.. {
            let mut retry_after = Duration::ZERO;
            failures.begin_round();
            for index in endpoints.clone() {
                match self.attempt(index, request, self.attempt_timeout(deadline)).await {
                    Ok(received) => return Ok(received),
                    Err(Failure::Permanent(error)) => return Err(error),
                    Err(Failure::Transient(error, wait)) => {
                        retry_after = retry_after.max(wait);
                        failures.add(error);
                    }
                }
            }
            let delay = backoff.next().max(retry_after);
            if round == ROUNDS_MAX || Instant::now() + delay >= deadline {
                let is_read = request.method == Method::GET;
                return Err(if is_read { failures.into_read_error() } else { failures.into_write_error() });
            }
            tokio::time::sleep(delay).await;
        }
        unreachable!("the retry loop returns after at most `ROUNDS_MAX` rounds")
    }

    /// Tries each endpoint once and returns the first success. Returns an error if all failures are permanent, and
    /// `None` if a retry may succeed.
    ///
    /// Unlike `send_with_deadline`, this continues after a permanent failure. One attempt gets at most half of the
    /// timeout even with a single endpoint, which leaves the caller time for another request.
    pub(super) async fn try_each_endpoint(
        &self,
        request: &ApiRequest,
        deadline: Instant,
    ) -> Option<Result<RawResponse, ClientError>> {
        let mut permanent_error = None;
        let mut can_retry = false;
        for index in self.list_preferred_first() {
            match self.attempt(index, request, self.attempt_timeout(deadline).min(self.inner.timeout / 2)).await {
                Ok(received) => return Some(Ok(received)),
                Err(Failure::Permanent(error)) => permanent_error = Some(Err(error)),
                Err(Failure::Transient(..)) => can_retry = true,
            }
        }
        if can_retry { None } else { permanent_error }
    }

    /// Returns the indexes of all endpoints in the order of a round, such as 2, 3, 0, 1.
    fn list_preferred_first(&self) -> Chain<Range<usize>, Range<usize>> {
        let preferred = self.preferred();
        (preferred..self.inner.endpoints.len()).chain(0..preferred)
    }

    /// Returns the index of the last successful endpoint.
    pub(super) fn preferred(&self) -> usize {
        self.inner.preferred.load(Ordering::Relaxed)
    }

    /// With several endpoints, an attempt gets half of the remaining time so that a hung endpoint cannot use all of it.
    fn attempt_timeout(&self, deadline: Instant) -> Duration {
        let left = deadline.saturating_duration_since(Instant::now());
        if self.inner.endpoints.len() > 1 { (left / 2).max(ATTEMPT_TIMEOUT_MIN).min(left) } else { left }
    }
}

impl Client {
    /// Sends the request to the endpoint at `index`, without retrying. A success makes that endpoint the preferred one.
    pub(crate) async fn attempt(
        &self,
        index: usize,
        request: &ApiRequest,
        limit: Duration,
    ) -> Result<RawResponse, Failure> {
        let endpoint = &self.inner.endpoints[index];
        let timeout_error = || ClientError::Timeout { endpoint: endpoint.clone(), after: limit, last_problem: None };
        let outcome = tokio::time::timeout(limit, self.exchange(endpoint, request)).await;
        if let Ok(Ok(_)) = &outcome {
            self.inner.preferred.store(index, Ordering::Relaxed);
        }
        outcome.unwrap_or_else(|_| Err(Failure::Transient(timeout_error(), Duration::ZERO)))
    }

    /// Sends the request and reads the whole response. Status 304 is a success, because it ends an idle long poll.
    async fn exchange(&self, endpoint: &str, request: &ApiRequest) -> Result<RawResponse, Failure> {
        let unreachable = |error| connection_failure(endpoint, &error);
        let mut response = self.begin(endpoint, request).await?;
        let status = response.status();
        let headers = response.headers().clone();
        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await.map_err(unreachable)? {
            if body.len() + chunk.len() > RESPONSE_MAX_BYTES {
                let reason = format!("response too large (limit {RESPONSE_MAX_BYTES} bytes)");
                return Err(Failure::Permanent(ClientError::Protocol { endpoint: endpoint.to_owned(), reason }));
            }
            body.extend_from_slice(&chunk);
        }
        let received = RawResponse { status: status.as_u16(), headers, body, endpoint: endpoint.to_owned() };
        if status.is_success() || status == StatusCode::NOT_MODIFIED {
            Ok(received)
        } else {
            Err(classify_error_response(&received))
        }
    }

    /// Sends the request and waits for the response headers.
    pub(super) async fn begin(&self, endpoint: &str, request: &ApiRequest) -> Result<reqwest::Response, Failure> {
        let url = format!("{endpoint}{}{}", request.path, request.query);
        let mut outgoing = self.inner.http.request(request.method.clone(), url).header(ACCEPT, request.accept);
        if let Some(authorization) = &self.inner.authorization {
            outgoing = outgoing.header(AUTHORIZATION, authorization.clone());
        }
        if let Some(revision) = &request.if_match {
            outgoing = outgoing.header(IF_MATCH, revision);
        }
        if let Some(key) = &request.idempotency_key {
            outgoing = outgoing.header("idempotency-key", key);
        }
        if let Some(body) = &request.body {
            outgoing = outgoing.header(CONTENT_TYPE, "application/json").body(body.clone());
        }
        let outgoing = outgoing.build().map_err(|error| connection_failure(endpoint, &error))?;
        match &self.inner.transport {
            Some(transport) => Ok(transport(outgoing).await),
            None => self.inner.http.execute(outgoing).await.map_err(|error| connection_failure(endpoint, &error)),
        }
    }
}

/// A buffered HTTP response.
#[derive(Clone, Debug)]
pub struct RawResponse {
    /// The status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Vec<u8>,
    /// Endpoint that responded.
    pub endpoint: String,
}

impl RawResponse {
    /// Parses the body as JSON.
    ///
    /// # Errors
    /// Returns [`ClientError::Protocol`] if the body is not a valid `T`.
    pub fn read<T: DeserializeOwned>(&self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body).map_err(|error| ClientError::Protocol {
            endpoint: self.endpoint.clone(),
            reason: format!("status {} with an invalid body: {error}", self.status),
        })
    }
}

/// The failure of one attempt.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Another endpoint, or a retry after the given delay, may succeed.
    Transient(ClientError, Duration),
    /// Retrying will not help.
    Permanent(ClientError),
}

impl Failure {
    /// Returns the delay that the server has asked for, or zero.
    pub(crate) const fn retry_after(&self) -> Duration {
        match self {
            Self::Transient(_, delay) => *delay,
            Self::Permanent(_) => Duration::ZERO,
        }
    }

    pub(crate) fn into_error(self) -> ClientError {
        match self {
            Self::Transient(error, _) | Self::Permanent(error) => error,
        }
    }
}

/// Converts a connection error to a transient failure.
pub(super) fn connection_failure(endpoint: &str, error: &reqwest::Error) -> Failure {
    let reason = explain_plaintext_server(endpoint, error).unwrap_or_else(|| root_cause(error));
    let tried = vec![format!("{endpoint}: {reason}")];
    Failure::Transient(ClientError::Unreachable { tried }, Duration::ZERO)
}

/// Converts an HTTP error response to a `Failure`. Statuses 429, 502, 503 and 504 are transient; all others are
/// permanent.
pub(super) fn classify_error_response(received: &RawResponse) -> Failure {
    let endpoint = received.endpoint.clone();
    let is_transient = matches!(received.status, 429 | 502 | 503 | 504);
    let error = match serde_json::from_slice::<Problem>(&received.body) {
        Ok(problem) => ClientError::Problem(Box::new(problem)),
        // A controller sends a problem details body with its errors. A proxy in front of one that is down does not.
        Err(_) if is_transient => {
            ClientError::Unreachable { tried: vec![format!("{endpoint}: status {}", received.status)] }
        }
        Err(_) => {
            let reason = format!("status {} without a problem details body", received.status);
            return Failure::Permanent(ClientError::Protocol { endpoint, reason });
        }
    };
    if !is_transient {
        return Failure::Permanent(error);
    }
    let wait = received.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.parse().ok());
    Failure::Transient(error, wait.map_or(Duration::ZERO, Duration::from_secs))
}

/// The failures of one request, from which it selects the error to report.
///
/// Each attempt can fail in its own way, and a `Problem` says the most. For example, a "no leader" from one member is
/// more useful than a later connection error from another. But the caller of a write must above all learn that the
/// write may have been applied.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// The latest error response, in any round.
    problem: Option<Box<Problem>>,
    /// The latest `ClientError::Timeout`, in any round.
    timeout: Option<ClientError>,
    /// The connection errors of the current round, each prefixed with its endpoint. A round tries each endpoint once.
    tried: Vec<String>,
    /// Whether an attempt in this round ended in anything other than a connection error.
    reached_in_round: bool,
}

impl Failures {
    /// Starts another round over all endpoints.
    fn begin_round(&mut self) {
        self.tried.clear();
        self.reached_in_round = false;
    }

    /// Records a failed attempt. Only transient failures arrive here: connection errors, error responses and timeouts.
    pub(super) fn add(&mut self, error: ClientError) {
        match error {
            ClientError::Unreachable { tried } => {
                self.tried.extend(tried);
                return;
            }
            ClientError::Problem(problem) => {
                // Never replace an `outcome-unknown` error, because the caller must learn that the write may have been
                // applied.
                let may_be_applied = self.problem.as_ref().is_some_and(|before| before.code == OUTCOME_UNKNOWN);
                if !may_be_applied {
                    self.problem = Some(problem);
                }
            }
            timeout => self.timeout = Some(timeout),
        }
        self.reached_in_round = true;
    }

    /// Returns the error to report for a request that changes nothing.
    pub(super) fn into_read_error(self) -> ClientError {
        if let Some(problem) = self.problem {
            return ClientError::Problem(problem);
        }
        match self.timeout {
            Some(timeout) if self.reached_in_round => timeout,
            // An earlier timeout no longer matters if the last round had only connection errors.
            _ => ClientError::Unreachable { tried: self.tried },
        }
    }

    /// Returns the error to report for a write. If an attempt timed out, the write may have been applied, so the result
    /// is that timeout or an `outcome-unknown` response.
    fn into_write_error(self) -> ClientError {
        match (self.problem, self.timeout) {
            // The error response alone would suggest that the write has had no effect.
            (Some(problem), Some(ClientError::Timeout { endpoint, after, .. })) if problem.code != OUTCOME_UNKNOWN => {
                ClientError::Timeout { endpoint, after, last_problem: Some(problem) }
            }
            (Some(problem), _) => ClientError::Problem(problem),
            (None, Some(timeout)) => timeout,
            (None, None) => ClientError::Unreachable { tried: self.tried },
        }
    }
}
