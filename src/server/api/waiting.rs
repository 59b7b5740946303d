//! Limits the number of long polls and event streams, and ends them at shutdown, on token revocation or when this
//! member's state becomes stale.
//!
//! The handlers for topologies, rollouts and events use these helpers. The staleness of a member's state is the time
//! since it was last known to be up to date with the Raft leader. A member that is cut off would never see a change, so
//! it must end such requests and let their clients move to another member.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures::future::OptionFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;

use crate::server::App;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::query::Consistency;
use crate::server::middleware::auth;

/// Maximum duration of a long poll. Many proxies close a connection after 60 s without data.
pub const WAIT_MAX: Duration = Duration::from_secs(55);
/// A member that has not been up to date with the leader for this long stops serving rollout long polls and, by
/// default, `/v1/events`.
pub const STALE_MAX: Duration = Duration::from_secs(10);
/// Minimum interval between staleness checks.
const STALENESS_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Limits the number of concurrent long polls and event streams.
pub struct WaiterLimit {
    permits: Arc<Semaphore>,
    max: usize,
}

impl WaiterLimit {
    pub fn new(max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(max)), max }
    }

    /// Reserves capacity for one long poll or event stream, or fails with 429 at the limit. The caller must keep the
    /// permit until the request ends.
    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, ApiError> {
        Arc::clone(&self.permits).try_acquire_owned().map_err(|_| {
            let detail = format!("too many long polls and event streams (limit {}); try another member", self.max);
            // Closing frees a file descriptor, and lets a load balancer pick another member.
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too-many-waiters", detail).close()
        })
    }
}

impl App {
    /// Waits for `event` for at most `wait`. A member that is cut off from the leader would wrongly report that nothing
    /// has changed, so the wait fails once its state is stale.
    ///
    /// `Ok` does not mean that the event has happened. It is also returned when the time is up, at shutdown, and at
    /// once if `wait` is `None`.
    pub(super) async fn long_poll(
        &self,
        context: &Context,
        wait: Option<Duration>,
        consistency: Consistency,
        event: impl Future<Output = Result<(), ApiError>>,
    ) -> Result<(), ApiError> {
        let Some(wait) = wait else { return Ok(()) };
        let _permit = self.watchers.admit()?;
        // A client that asks for a local read accepts stale state.
        let max_stale = (consistency != Consistency::Local).then_some(STALE_MAX);
        tokio::select! {
            result = event => result,
            interrupt = self.wait_for_interrupt(context, max_stale) => interrupt,
            () = sleep(wait.min(WAIT_MAX)) => Ok(()),
        }
    }

    /// Resolves when a waiting request must end: with `Ok` at shutdown, and with an error when its token becomes
    /// invalid or this member's staleness exceeds `max_stale`.
    pub(super) async fn wait_for_interrupt(
        &self,
        context: &Context,
        max_stale: Option<Duration>,
    ) -> Result<(), ApiError> {
        let token = context.actor.as_ref().and_then(|actor| actor.token.as_ref());
        let stopped = OptionFuture::from(context.connection.as_ref().map(|connection| connection.stopped()));
        let revoked = OptionFuture::from(token.map(|token| self.controller.tokens().wait_until_invalid(token)));
        let stale = OptionFuture::from(max_stale.map(|max_stale| self.wait_until_stale(max_stale)));
        tokio::select! {
            Some(()) = stopped => Ok(()),
            Some(()) = revoked => Err(auth::revoked_error()),
            Some(error) = stale => Err(error),
            else => std::future::pending().await,
        }
    }

    /// Returns the time left until this member's state is older than `max_stale`, assuming no further contact with a
    /// leader. Fails with 503 if the state is already that old.
    pub(super) fn time_until_stale(&self, max_stale: Duration) -> Result<Duration, ApiError> {
        let stale_ms = self.controller.standing().stale_ms;
        stale_ms.and_then(|ms| max_stale.checked_sub(Duration::from_millis(ms))).ok_or_else(|| {
            let detail = stale_ms.map_or_else(
                || "this member has not caught up with its group yet".to_owned(),
                |stale_ms| format!("this member's state is {stale_ms} ms old (max_stale is {max_stale:?})"),
            );
            // Close the connection so that a load balancer can pick another member.
            ApiError::new(StatusCode::SERVICE_UNAVAILABLE, "stale-member", detail).close()
        })
    }

    async fn wait_until_stale(&self, max_stale: Duration) -> ApiError {
        loop {
            // Randomize the check time, so that waiting clients do not all get the error and reconnect to another
            // member at once.
            let jitter = 1.0 + self.controller.random().fraction() / 8.0;
            match self.time_until_stale(max_stale) {
                Ok(left) => sleep(left.max(STALENESS_CHECK_INTERVAL).mul_f64(jitter)).await,
                Err(error) => return error,
            }
        }
    }
}
