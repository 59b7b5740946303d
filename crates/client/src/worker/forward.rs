//! Runs a request under the guard of its slot, or forwards it to the worker that owns that slot. See "Forward a
//! request" in `docs/reference/worker-protocol.md`.

use std::error::Error;
use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt as _, Either, Full, LengthLimitError, Limited};
use hyper::body::{Body, Incoming};
use slotkeeper_core::domain::Version;
use slotkeeper_core::wire::VERSION_HEADER;
use tokio::time::{Instant, sleep, timeout_at};

use super::peers::{FORWARDED_HEADER, SendError};
use super::{NotOwner, SlotGuard, Worker};

/// This outlasts the default release timeout of a cluster, and leaves time for the acquisition.
const HOLD_MAX: Duration = Duration::from_secs(40);
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// A body stays in memory, because its request may be sent again.
const BODY_MAX_BYTES: usize = 16 << 20;
const DIFFERENT_KEYS: &str = "; the workers may derive different keys from the request";

/// A body of the type `B`, or one that the worker has in memory. It implements `http_body::Body`.
pub type RoutedBody<B> = Either<B, Full<Bytes>>;
type Reply = Response<RoutedBody<Incoming>>;

/// The result of [`Worker::guard_or_forward`].
#[derive(Debug)]
#[must_use = "the request has not been answered"]
pub enum Routed<B> {
    /// This worker serves the slot. Handle the request, and drop the guard afterwards.
    Local(SlotGuard, Request<RoutedBody<B>>),
    /// Send this response, which is the owner's or a refusal.
    Reply(Response<RoutedBody<Incoming>>),
}

impl<B> Routed<B> {
    /// Returns the guard and the request, for a handler that can return a response with `?`.
    ///
    /// # Errors
    /// Returns the response to send if the request does not run on this worker.
    #[allow(clippy::result_large_err, reason = "the request in `Ok` is larger")]
    pub fn into_result(self) -> Result<(SlotGuard, Request<RoutedBody<B>>), Reply> {
        match self {
            Self::Local(guard, request) => Ok((guard, request)),
            Self::Reply(response) => Err(response),
        }
    }
}

impl Worker {
    /// Returns the guard for a request whose key is `key`, or the response of the worker that owns its slot.
    ///
    /// It holds and repeats the request for up to 40 s, and then replies with 503. A request that may have run is only
    /// repeated if its method is idempotent, and otherwise gets 502. A body to forward gets 413 above 16 MiB.
    ///
    /// `request` must have the target that the client has sent, so call this before a router removes a prefix.
    /// Forwarding uses plain HTTP, unless you call [`Self::forward_with_tls`].
    ///
    /// # Panics
    /// Panics if called outside a tokio runtime.
    pub async fn guard_or_forward<B>(&self, key: &[u8], request: Request<B>) -> Routed<B>
    where
        B: Body<Data = Bytes>,
        B::Error: Into<Box<dyn Error + Send + Sync>>,
    {
        let deadline = Instant::now() + HOLD_MAX;
        let header = request.headers().get(FORWARDED_HEADER);
        let forwarded_at = header.and_then(parse_version);
        if header.is_some() && forwarded_at.is_none() {
            return refuse(StatusCode::BAD_REQUEST, "invalid header Slotkeeper-Forwarded: expected GENERATION.EPOCH");
        }
        let mut refusal = match self.guard_at(key, forwarded_at, deadline).await {
            Ok(guard) => return Routed::Local(guard, request.map(Either::Left)),
            Err(refusal) => refusal,
        };

        // A refusal reads the body too. Otherwise the connection could be reset before its sender has the response.
        let (head, body) = request.into_parts();
        let body = read_body(body).await;
        loop {
            let (owner, version) = match refusal {
                Refusal::Late(reason) => return give_up(reason),
                Refusal::NotOwner(error) if forwarded_at.is_some() => return send_back(&error),
                Refusal::NotOwner(NotOwner { owner: Some(owner), version, .. }) => (owner, version),
                Refusal::NotOwner(NotOwner { slot, version, .. }) => {
                    let reason = format!("slot {slot} belongs to no running worker in version {version}");
                    return refuse(StatusCode::SERVICE_UNAVAILABLE, reason);
                }
            };
            let body = match &body {
                Ok(body) => body,
                Err((status, reason)) => return refuse(*status, reason),
            };
            let (needed, reason) = match self.peers.send(&owner, version, &head, body.clone()).await {
                Ok(response) => match find_refusing_version(&response) {
                    Some(theirs) => {
                        // With one topology, two workers can only disagree about the key.
                        let hint = if theirs == version { DIFFERENT_KEYS } else { "" };
                        (theirs, format!("{owner} does not own the slot in version {theirs}{hint}"))
                    }
                    None => return Routed::Reply(response.map(Either::Left)),
                },
                Err(SendError::Invalid(cause)) => {
                    return refuse(StatusCode::BAD_REQUEST, format!("cannot forward the request to {owner}: {cause}"));
                }
                Err(SendError::NotConnected(cause)) => (version, format!("cannot connect to {owner}: {cause}")),
                Err(SendError::NoResponse(cause)) => {
                    let reason = format!("{owner} has not responded: {cause}");
                    if !is_repeatable(&head.method) {
                        return refuse(StatusCode::BAD_GATEWAY, format!("the request may have run, but {reason}"));
                    }
                    (version, reason)
                }
            };
            if Instant::now() >= deadline {
                return give_up(reason);
            }
            if needed <= version {
                sleep(RETRY_DELAY).await;
            }
            refusal = match self.guard_at(key, Some(needed), deadline).await {
                Ok(guard) => {
                    return Routed::Local(guard, Request::from_parts(head, Either::Right(body.clone().into())));
                }
                Err(refusal) => refusal,
            };
        }
    }

    /// Takes the guard once the worker has `version`.
    async fn guard_at(&self, key: &[u8], version: Option<Version>, deadline: Instant) -> Result<SlotGuard, Refusal> {
        if let Some(version) = version
            && timeout_at(deadline, self.wait_for_version(version)).await.is_err()
        {
            return Err(Refusal::Late(format!("this worker does not have version {version}")));
        }
        match timeout_at(deadline, self.guard(key)).await {
            Ok(result) => result.map_err(Refusal::NotOwner),
            Err(_) if self.view.cache.version().is_none() => Err(Refusal::Late("this worker has no topology".into())),
            Err(_) => Err(Refusal::Late("its slot is still being released or acquired".into())),
        }
    }
}

/// Why a request has no guard.
enum Refusal {
    NotOwner(NotOwner),
    /// The deadline has passed, for this reason.
    Late(String),
}

async fn read_body<B>(body: B) -> Result<Bytes, (StatusCode, String)>
where
    B: Body<Data = Bytes>,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    let too_large = || (StatusCode::PAYLOAD_TOO_LARGE, "cannot forward the request: its body exceeds 16 MiB".into());
    if body.size_hint().lower() > BODY_MAX_BYTES as u64 {
        return Err(too_large());
    }
    match Limited::new(body, BODY_MAX_BYTES).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if error.is::<LengthLimitError>() => Err(too_large()),
        Err(error) => Err((StatusCode::BAD_REQUEST, format!("cannot read the body of the request: {error}"))),
    }
}

fn parse_version(value: &HeaderValue) -> Option<Version> {
    value.to_str().ok()?.parse().ok()
}

/// Returns the version by which the receiver has not run the request. A 421 without one comes from the application.
fn find_refusing_version(response: &Response<Incoming>) -> Option<Version> {
    if response.status() != StatusCode::MISDIRECTED_REQUEST {
        return None;
    }
    parse_version(response.headers().get(VERSION_HEADER)?)
}

fn is_repeatable(method: &Method) -> bool {
    [Method::GET, Method::HEAD, Method::OPTIONS, Method::PUT, Method::DELETE].contains(method)
}

fn give_up<B>(reason: impl Display) -> Routed<B> {
    refuse(StatusCode::SERVICE_UNAVAILABLE, format!("the request was not served within {HOLD_MAX:?}: {reason}"))
}

fn send_back<B>(error: &NotOwner) -> Routed<B> {
    let mut reply = build_reply(StatusCode::MISDIRECTED_REQUEST, error);
    let version = HeaderValue::try_from(error.version.to_string()).expect("a version has only digits and a dot");
    reply.headers_mut().insert(VERSION_HEADER, version);
    Routed::Reply(reply)
}

fn refuse<B>(status: StatusCode, reason: impl Display) -> Routed<B> {
    Routed::Reply(build_reply(status, reason))
}

fn build_reply(status: StatusCode, reason: impl Display) -> Reply {
    let mut reply = Response::new(Either::Right(format!("{reason}\n").into()));
    *reply.status_mut() = status;
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    reply
}
