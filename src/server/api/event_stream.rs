//! Sends a stream of server-sent events, with what all such streams have in common: the limit on open streams, the
//! heartbeats, and the conditions that end a stream. An encoded event is called a *frame*.
//!
//! An event is computed only when the connection can accept it, so nothing queues up for a slow reader. The listener's
//! TCP user timeout disconnects a client that stops reading.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse, Response};
use futures::future::OptionFuture;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt as _, stream};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep_until};

use super::waiting::WaiterLimit;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::accept::EVENT_STREAM;
use crate::server::middleware::auth;
use crate::server::{App, Shared};

/// Heartbeats are due at multiples of this time, so that one wakeup of a thread serves many streams.
const HEARTBEAT_TICK: Duration = Duration::from_millis(50);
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
    limit: &WaiterLimit,
    context: Context,
    timing: Timing,
    frames: impl Stream<Item = Result<Bytes, ApiError>> + Send + 'static,
) -> Result<Response, ApiError> {
    let max_stale = timing.max_stale;
    if let Some(max_stale) = max_stale {
        app.time_until_stale(max_stale)?;
    }
    let open = Box::new(OpenStream {
        _permit: limit.admit()?,
        app: Arc::clone(app),
        context,
        frames: frames.boxed(),
        max_stale,
        deadline: timing.timeout.map(|timeout| Instant::now() + timeout),
        heartbeat: timing.heartbeat,
        heartbeat_at: round_down_to_tick(app, Instant::now() + timing.heartbeat),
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
    Ok((headers, Body::from_stream(body.map(Ok::<_, Infallible>))).into_response())
}

pub(super) fn frame(name: &str, data: &Value) -> Bytes {
    format!("event: {name}\ndata: {data}\n\n").into()
}

/// The state of a stream while its response is being sent.
struct OpenStream {
    /// Counts this stream toward the limit until it is dropped.
    _permit: OwnedSemaphorePermit,
    app: Shared,
    context: Context,
    frames: BoxStream<'static, Result<Bytes, ApiError>>,
    max_stale: Option<Duration>,
    deadline: Option<Instant>,
    heartbeat: Duration,
    /// When the next heartbeat is due.
    heartbeat_at: Instant,
}

impl OpenStream {
    /// Returns the next event or heartbeat, or `None` if the stream ends without an error.
    async fn next(&mut self) -> Option<Result<Bytes, ApiError>> {
        let (app, context) = (&self.app, &self.context);
        tokio::select! {
            biased;
            // A shutdown ends the stream silently. An invalid token or a stale member ends it with an error.
            interrupt = app.wait_for_interrupt(context, self.max_stale) => interrupt.err().map(Err),
            // Check the token before sending each event. Otherwise, an event that follows the token's revocation could
            // be sent before this task is notified of the revocation.
            frame = self.frames.next() => {
                // An event shows the client that the stream is alive, so it postpones the next heartbeat. All streams
                // send an event at the same moment. Without the random part, they would also send the next heartbeat
                // together.
                let delay = self.heartbeat.mul_f64(1.0 - app.controller.random().fraction() / 2.0);
                self.heartbeat_at = self.heartbeat_at.max(round_down_to_tick(app, Instant::now() + delay));
                Some(auth::recheck_token(app, Some(context)).and(frame?))
            }
            Some(()) = OptionFuture::from(self.deadline.map(sleep_until)) => None,
            () = sleep_until(self.heartbeat_at) => {
                self.heartbeat_at = round_down_to_tick(app, Instant::now() + self.heartbeat);
                Some(Ok(HEARTBEAT))
            }
        }
    }
}

/// Rounds `time` down to a multiple of [`HEARTBEAT_TICK`].
fn round_down_to_tick(app: &App, time: Instant) -> Instant {
    let since_tick_ns = (time - app.started).as_nanos() % HEARTBEAT_TICK.as_nanos();
    time - Duration::from_nanos(u64::try_from(since_tick_ns).expect("a tick is shorter than a second"))
}
