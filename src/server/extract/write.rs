//! The extractor for write requests. It reads the body and the query, and collects what a commit needs to know:
//!
//! - Who the caller is, for the audit log.
//! - The `Idempotency-Key`. The state machine applies a request with the same key only once, so clients can retry.
//! - `If-Match`, which makes the write depend on the *revision* of a resource. The revision is the resource's `ETag`.
//!
//! A handler passes all of these to the controller as a `Caller`.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{FromRequest, Request};
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE, IF_MATCH};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::Actor;
use slotkeeper_core::wire::{Revision, Text};

use crate::controller::{Caller, Idempotency, Precondition, Resource};
use crate::server::Shared;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::json;
use crate::server::extract::query::{self, NoQuery};

/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep reading a rejected body; see [`discard`].
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum length of an idempotency key.
const KEY_MAX_BYTES: usize = 128;

/// A request body type.
pub trait WriteBody: Sized {
    /// Parses the body. `media` is the lowercase content type without parameters.
    fn read(media: Option<&str>, bytes: &[u8]) -> Result<Self, ApiError>;
}

/// A JSON object.
#[derive(Debug)]
pub struct Json<T>(pub T);

/// A JSON object, or `T::default()` if the body is empty or `null`.
#[derive(Debug)]
pub struct MaybeJson<T>(pub T);

/// An empty body.
#[derive(Debug)]
pub struct NoBody;

/// A parsed write request with body `P` and query `Q`. `CONDITIONAL` says whether the endpoint supports `If-Match`. If
/// it does not, a request with an `ETag` in that header fails with 400, so the condition is never silently ignored.
#[derive(Debug)]
pub struct WriteRequest<P, Q = NoQuery, const CONDITIONAL: bool = false> {
    pub body: P,
    pub query: Q,
    actor: Actor,
    idempotency: Option<Idempotency>,
    /// The revision that `If-Match` requires.
    pub if_match: Option<u64>,
}

/// A write request that supports `If-Match`.
pub type ConditionalWrite<P, Q = NoQuery> = WriteRequest<P, Q, true>;

impl<P, Q, const CONDITIONAL: bool> WriteRequest<P, Q, CONDITIONAL> {
    /// Returns the caller's identity and idempotency key, with `reason` for the audit log.
    pub fn caller(&self, reason: Option<&Text>) -> Caller {
        Caller {
            actor: self.actor.clone(),
            reason: reason.map(|text| text.as_str().to_owned()),
            idempotency: self.idempotency.clone(),
            precondition: None,
        }
    }
}

impl<P, Q> ConditionalWrite<P, Q> {
    /// Like [`Self::caller`], but if the request has `If-Match`, the write succeeds only if `resource` has that
    /// revision.
    pub fn caller_for(&self, resource: Resource, reason: Option<&Text>) -> Caller {
        let precondition = self.if_match.map(|revision| Precondition { resource, revision });
        Caller { precondition, ..self.caller(reason) }
    }
}

/// Returns the revision that `If-Match` requires, or `None` if the header is absent or `*`.
fn parse_if_match(headers: &HeaderMap) -> Result<Option<u64>, ApiError> {
    let value = match headers.get_all(IF_MATCH).iter().collect::<Vec<_>>()[..] {
        [] => return Ok(None),
        [value] if value == "*" => return Ok(None),
        [value] => value,
        _ => return Err(ApiError::malformed("duplicate If-Match header").field("If-Match")),
    };
    let revision = value.to_str().ok().filter(|text| text.starts_with('"')).and_then(|text| text.parse().ok());
    let Revision(revision) = revision.ok_or_else(|| {
        ApiError::malformed("invalid If-Match: expected * or one ETag such as \"r3\"").field("If-Match")
    })?;
    Ok(Some(revision))
}

impl<P: WriteBody, Q: DeserializeOwned + Send, const CONDITIONAL: bool> FromRequest<Shared>
    for WriteRequest<P, Q, CONDITIONAL>
{
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &Shared) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        let query = query::parse(parts.uri.query())?;
        let context = parts.extensions.get::<Context>();
        let actor = context.and_then(|context| context.actor.clone());
        let actor = actor.ok_or_else(|| ApiError::internal("write request has no principal"))?;
        let key = idempotency_key(&parts.headers)?;
        let (body, bytes) = read_payload(&parts, body).await?;
        let idempotency = key.map(|key| Idempotency { key, request: hash_request(&parts, &bytes) });
        let if_match = parse_if_match(&parts.headers)?;
        if !CONDITIONAL && if_match.is_some() {
            let detail = "this resource has no ETag; remove the If-Match header";
            return Err(ApiError::malformed(detail).field("If-Match"));
        }
        Ok(Self { body, query, actor, idempotency, if_match })
    }
}

/// Hashes the method, the URL and the body, so that the state machine can refuse a key that is reused for another
/// request.
fn hash_request(parts: &Parts, body: &[u8]) -> String {
    let mut hash = Sha256::new();
    let target = parts.uri.path_and_query().map_or("/", |part| part.as_str());
    for part in [parts.method.as_str().as_bytes(), target.as_bytes(), body] {
        // The length keeps the boundaries between the parts unambiguous.
        hash.update((part.len() as u64).to_be_bytes());
        hash.update(part);
    }
    slotkeeper_core::domain::hex(&hash.finalize())
}

/// The body of a write request that needs no token.
pub struct OpenWrite<P>(pub P);

impl<P: WriteBody> FromRequest<Shared> for OpenWrite<P> {
    type Rejection = ApiError;

    async fn from_request(request: Request, _: &Shared) -> Result<Self, ApiError> {
        let (parts, body) = request.into_parts();
        query::parse::<NoQuery>(parts.uri.query())?;
        Ok(Self(read_payload(&parts, body).await?.0))
    }
}

/// Returns the parsed body and its bytes.
async fn read_payload<P: WriteBody>(parts: &Parts, body: Body) -> Result<(P, Bytes), ApiError> {
    if let Some(coding) = parts.headers.get(CONTENT_ENCODING).filter(|coding| *coding != "identity") {
        discard(body);
        let detail = format!("unsupported content encoding {coding:?}; send an uncompressed body");
        return Err(ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported-media-type", detail)
            .field("Content-Encoding"));
    }
    let route = parts.extensions.get::<Context>().and_then(|context| context.route);
    let bytes = read(body, route.map_or(0, |route| route.body_max_bytes)).await?;
    let media = media_type(&parts.headers)?;
    Ok((P::read(media.as_deref(), &bytes)?, bytes))
}

/// Reads a body within the size and time limits.
pub async fn read(body: Body, max_bytes: usize) -> Result<Bytes, ApiError> {
    let too_large = || {
        let detail = format!("request body too large (limit {max_bytes} bytes)");
        ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", detail)
    };
    if body.size_hint().lower() > max_bytes as u64 {
        discard(body);
        return Err(too_large());
    }
    let collected = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, max_bytes).collect()).await;
    match collected {
        Err(_) => {
            let detail = format!("request body was not received within {} s", BODY_TIMEOUT.as_secs());
            Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "request-timeout", detail).close())
        }
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => Err(too_large().close()),
        Ok(Err(_)) => Err(ApiError::malformed("request body is truncated or incorrectly framed").close()),
    }
}

/// Reads and discards the body of a rejected request in the background. Closing the socket while the client is still
/// sending would cause a TCP reset, and the client could miss the error response.
fn discard(body: Body) {
    tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, async move {
        let mut body = body;
        while let Some(Ok(_)) = body.frame().await {}
    }));
}

/// Returns the lowercase content type without parameters. Rejects charsets other than UTF-8.
fn media_type(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let Some(value) = headers.get(CONTENT_TYPE) else { return Ok(None) };
    let text = value.to_str().map_err(|_| unsupported("(not ASCII)"))?;
    let mut parts = text.split(';').map(str::trim);
    let media = parts.next().unwrap_or_default().to_ascii_lowercase();
    let charset = parts.find_map(|part| {
        let (name, value) = part.split_once('=')?;
        name.eq_ignore_ascii_case("charset").then(|| value.trim_matches('"').to_ascii_lowercase())
    });
    match charset.as_deref() {
        None | Some("utf-8" | "utf8" | "us-ascii") => Ok(Some(media)),
        Some(_) => Err(unsupported(text)),
    }
}

/// Returns a 415 error for `media`.
pub fn unsupported(media: &str) -> ApiError {
    let detail = format!("unsupported content type {media:?}; send application/json");
    ApiError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, "unsupported-media-type", detail).field("Content-Type")
}

fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let mut values = headers.get_all("idempotency-key").iter();
    let (Some(value), another) = (values.next(), values.next()) else { return Ok(None) };
    let key = value.as_bytes();
    let is_valid = (1..=KEY_MAX_BYTES).contains(&key.len()) && key.iter().all(|b| (b' '..=b'~').contains(b));
    match value.to_str() {
        Ok(text) if is_valid && another.is_none() => Ok(Some(text.to_owned())),
        _ => Err(ApiError::malformed("expected one idempotency key of 1 to 128 printable ASCII characters")
            .field("Idempotency-Key")),
    }
}

impl<T: DeserializeOwned> WriteBody for Json<T> {
    fn read(media: Option<&str>, bytes: &[u8]) -> Result<Self, ApiError> {
        match media {
            Some("application/json") => json::read(bytes).map(Json),
            other => Err(unsupported(other.unwrap_or("(none)"))),
        }
    }
}

impl<T: DeserializeOwned + Default> WriteBody for MaybeJson<T> {
    fn read(media: Option<&str>, bytes: &[u8]) -> Result<Self, ApiError> {
        // Generated Go and Java clients send `null` for an omitted body.
        let is_omitted = bytes.is_empty() || bytes.trim_ascii() == b"null";
        if is_omitted { Ok(Self(T::default())) } else { Json::read(media, bytes).map(|Json(body)| Self(body)) }
    }
}

impl WriteBody for NoBody {
    fn read(_: Option<&str>, bytes: &[u8]) -> Result<Self, ApiError> {
        if bytes.is_empty() {
            Ok(Self)
        } else {
            Err(ApiError::malformed("this operation does not accept a request body"))
        }
    }
}
