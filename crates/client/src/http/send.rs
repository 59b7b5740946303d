//! Sends a request to a group of controllers, with retries and failover.
//!
//! A *round* tries each controller's endpoint once, beginning with the one that last succeeded. A transient failure,
//! such as a connection error or a 503, leads to the next endpoint. A permanent one, such as a 404, ends the request.
//! Retrying a write is safe, because all attempts carry the same idempotency key.

use std::iter::Chain;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use reqwest::Method;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use super::failures::Failures;
use super::{ApiRequest, Client, Failure, RawResponse, TIMEOUT};
use crate::ClientError;
use crate::backoff::Backoff;

/// Maximum number of rounds for one request. A round tries each endpoint once.
const ROUNDS_MAX: u32 = 4;
/// Minimum timeout for one attempt on one endpoint. An attempt gets less only if the request's deadline comes first.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_millis(250);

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
