//! Ends long polls and event streams at their deadline, at shutdown, on token revocation or when this member's state
//! becomes stale.
//!
//! The handlers for topologies, rollouts and events use these helpers. The staleness of a member's state is the time
//! since it was last known to be up to date with the Raft leader. A member that is cut off would never see a change, so
//! it must end such requests and let their clients move to another member.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use axum::http::StatusCode;
use slotkeeper_core::domain::TokenId;
use tokio::time::Instant;

use super::waiting_room::{Alarm, Seat, WaitingRoom};
use crate::server::App;
use crate::server::conn::context::{ConnectionContext, Context};
use crate::server::error::ApiError;
use crate::server::extract::query::Consistency;
use crate::server::middleware::auth;

/// Maximum duration of a long poll. Many proxies close a connection after 60 s without data.
pub const WAIT_MAX: Duration = Duration::from_secs(55);
/// A member that has not been up to date with the leader for this long stops serving rollout long polls and, by
/// default, `/v1/events`.
pub const STALE_MAX: Duration = Duration::from_secs(10);

/// A long poll or an event stream. It counts toward the limit of its room until it is dropped.
pub(super) struct Waiter {
    seat: Seat,
    connection: Option<Arc<ConnectionContext>>,
    token: Option<TokenId>,
    max_stale: Option<Duration>,
}

/// What has ended a wait.
pub(super) enum Wakeup<T> {
    Event(T),
    Deadline,
    Shutdown,
}

impl Waiter {
    /// Fails with 429 if `room` is full.
    pub(super) fn enter(room: &WaitingRoom, context: &Context, max_stale: Option<Duration>) -> Result<Self, ApiError> {
        let Some(seat) = room.take_seat() else {
            let limit = room.seats_max();
            let detail = format!("too many long polls and event streams (limit {limit}); try another member");
            // Closing frees a file descriptor, and lets a load balancer pick another member.
            return Err(ApiError::new(StatusCode::TOO_MANY_REQUESTS, "too-many-waiters", detail).close());
        };
        let token = context.actor.as_ref().and_then(|actor| actor.token.clone());
        Ok(Self { seat, connection: context.connection.clone(), token, max_stale })
    }

    /// Waits for `event`. Fails when the token becomes invalid, or this member's staleness exceeds `max_stale`.
    pub(super) fn wait<T>(
        &self,
        app: &App,
        deadline: Instant,
        mut event: Pin<&mut impl Future<Output = T>>,
    ) -> impl Future<Output = Result<Wakeup<T>, ApiError>> {
        poll_fn(move |task| match event.as_mut().poll(task) {
            // The event may follow a revocation for which this request has not been woken yet.
            Poll::Ready(value) => Poll::Ready(self.check_token(app).map(|_| Wakeup::Event(value))),
            Poll::Pending => self.poll_end(app, deadline, task.waker()),
        })
    }

    /// Returns why the wait must end without its event, or sets the alarm for the next check.
    fn poll_end<T>(&self, app: &App, deadline: Instant, waker: &Waker) -> Poll<Result<Wakeup<T>, ApiError>> {
        // This needs no alarm, because the listener wakes the task of every connection at shutdown.
        if self.connection.as_ref().is_some_and(|connection| connection.is_stopping()) {
            return Poll::Ready(Ok(Wakeup::Shutdown));
        }
        let revocations = app.controller.tokens().count_revocations();
        let mut left = self.check_token(app)?;
        if let Some(max_stale) = self.max_stale {
            // The random part keeps the clients from all getting the error and reconnecting to another member at once.
            let jitter = 1.0 + app.controller.random().fraction() / 8.0;
            left = left.min(app.time_until_stale(max_stale)?.min(WAIT_MAX).mul_f64(jitter));
        }
        let now = Instant::now();
        if deadline <= now {
            return Poll::Ready(Ok(Wakeup::Deadline));
        }
        self.seat.set(Alarm { due: now + left.min(deadline - now), revocations, waker: waker.clone() });
        Poll::Pending
    }

    /// Returns the time until the token expires.
    fn check_token(&self, app: &App) -> Result<Duration, ApiError> {
        let Some(token) = &self.token else { return Ok(Duration::MAX) };
        app.controller.tokens().time_until_expiry(token).ok_or_else(auth::revoked_error)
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
        // A client that asks for a local read accepts stale state.
        let max_stale = (consistency != Consistency::Local).then_some(STALE_MAX);
        let waiter = Waiter::enter(&self.watchers, context, max_stale)?;
        match waiter.wait(self, Instant::now() + wait.min(WAIT_MAX), pin!(event)).await? {
            Wakeup::Event(result) => result,
            Wakeup::Deadline | Wakeup::Shutdown => Ok(()),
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
}
