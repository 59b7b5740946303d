//! Sends a request to one controller, once, and tells whether a failure is worth a retry.

use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::StatusCode;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderMap, IF_MATCH, RETRY_AFTER};
use serde::de::DeserializeOwned;
use slotkeeper_core::wire::Problem;

use super::{ApiRequest, Client, root_cause};
use crate::ClientError;

/// Maximum response body size.
pub(super) const RESPONSE_MAX_BYTES: usize = 64 << 20;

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
    let tried = vec![format!("{endpoint}: {}", root_cause(error))];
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
