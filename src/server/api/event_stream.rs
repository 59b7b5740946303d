//! Sends a stream of server-sent events, with what all such streams have in common: the limit on open streams, the
//! heartbeats, and the conditions that end a stream. An encoded event is called a *frame*.
//!
//! An event is computed only when the connection can accept it, so nothing queues up for a slow reader. The listener's
//! TCP user timeout disconnects a client that stops reading.

use std::convert::Infallible;
use std::future::ready;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::waiting::{Waiter, Wakeup};
use super::waiting_room::{TICK, WaitingRoom};
use crate::server::Shared;
use crate::server::conn::context::Context;
use crate::server::conn::deferred;
use crate::server::error::ApiError;
use crate::server::extract::accept::EVENT_STREAM;

const HEARTBEAT: Bytes = Bytes::from_static(b": heartbeat\n\n");

/// When a stream sends heartbeats, and when it ends.
#[derive(Clone, Copy)]
pub(super) struct Timing {
    pub(super) heartbeat: Duration,
    pub(super) max_stale: Option<Duration>,
    pub(super) timeout: Option<Duration>,
}

/// Builds a response that streams `frames` and heartbeats. The stream ends at the first error, after its timeout, at
/// shutdown, when the caller's token becomes invalid, or when this member's state is older than `max_stale`.
pub(super) fn respond(
    app: &Shared,
    room: &WaitingRoom,
    context: &Context,
    timing: Timing,
    frames: impl Stream<Item = Result<Bytes, ApiError>> + Send + 'static,
) -> Result<Response, ApiError> {
    let (max_stale, can_defer) = (timing.max_stale, context.outlet.is_some());
    if let Some(max_stale) = max_stale {
        app.time_until_stale(max_stale)?;
    }
    // A stream can be woken a tick late, and its heartbeat must not be.
    let heartbeat = timing.heartbeat.saturating_sub(TICK);
    let open = Box::new(OpenStream {
        waiter: Waiter::enter(room, context, max_stale)?,
        app: Arc::clone(app),
        frames: frames.boxed(),
        deadline: timing.timeout.map(|timeout| Instant::now() + timeout),
        heartbeat,
        heartbeat_at: Instant::now() + heartbeat,
    });
    // An error is sent as a last event. The state of the stream then becomes `None`, which ends it.
    let body = stream::unfold(Some(open), |open| async move {
        let mut open = open?;
        Some(match open.next().await? {
            Ok(frame) => (frame, Some(open)),
            Err(error) => {
                let problem = error.into_pending().0;
                (frame("problem", &json!({"code": problem.code, "detail": problem.detail})), None)
            }
        })
    });
    // Start with a heartbeat, because some proxies and clients hold back the response headers until the body starts.
    let body = stream::iter([HEARTBEAT]).chain(body);
    let headers = [("content-type", EVENT_STREAM), ("cache-control", "no-store"), ("x-accel-buffering", "no")];
    let response = (headers, Body::from_stream(body.map(Ok::<_, Infallible>))).into_response();
    Ok(if can_defer { deferred::defer(Box::pin(ready(Some(response)))) } else { response })
}

pub(super) fn frame(name: &str, data: &Value) -> Bytes {
    format!("event: {name}\ndata: {data}\n\n").into()
}

/// The state of a stream while its response is being sent.
struct OpenStream {
    waiter: Waiter,
    app: Shared,
    frames: BoxStream<'static, Result<Bytes, ApiError>>,
    deadline: Option<Instant>,
    heartbeat: Duration,
    /// When the next heartbeat is due.
    heartbeat_at: Instant,
}

impl OpenStream {
    /// Returns the next event or heartbeat, or `None` if the stream ends without an error.
    async fn next(&mut self) -> Option<Result<Bytes, ApiError>> {
        let due = self.deadline.map_or(self.heartbeat_at, |deadline| deadline.min(self.heartbeat_at));
        let wakeup = self.waiter.wait(&self.app, due, pin!(self.frames.next())).await;
        let now = Instant::now();
        match wakeup {
            Ok(Wakeup::Event(frame)) => frame,
            Ok(Wakeup::Deadline) if self.deadline.is_none_or(|deadline| now < deadline) => {
                self.heartbeat_at = now + self.heartbeat;
                Some(Ok(HEARTBEAT))
            }
            Ok(Wakeup::Deadline | Wakeup::Shutdown) => None,
            Err(error) => Some(Err(error)),
        }
    }
}
