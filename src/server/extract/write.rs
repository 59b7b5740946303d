//! The extractor for write requests. It parses the body and the query, and collects what a commit needs to know:
//!
//! - Who the caller is, for the audit log.
//! - The `Idempotency-Key`. The state machine applies a request with the same key only once, so clients can retry.
//! - `If-Match`, which makes the write depend on the revision of a resource.
//!
//! A handler passes all of these to the controller as a `Caller`.

use axum::extract::{FromRequest, Request};
use axum::http::HeaderMap;
use axum::http::header::IF_MATCH;
use axum::http::request::Parts;
use serde::de::DeserializeOwned;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::Actor;
use slotkeeper_core::wire::{Revision, Text};

use crate::controller::{Caller, Idempotency, Precondition, Resource};
use crate::server::Shared;
use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::body::{WriteBody, read_payload};
use crate::server::extract::query::{self, NoQuery};

/// Maximum length of an idempotency key.
const KEY_MAX_BYTES: usize = 128;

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

fn idempotency_key(headers: &HeaderMap) -> Result<Option<String>, ApiError> {
    let mut values = headers.get_all("idempotency-key").iter();
    let Some(value) = values.next() else { return Ok(None) };
    let is_repeated = values.next().is_some();
    let key = value.as_bytes();
    let is_valid = (1..=KEY_MAX_BYTES).contains(&key.len()) && key.iter().all(|b| (b' '..=b'~').contains(b));
    match value.to_str() {
        Ok(text) if is_valid && !is_repeated => Ok(Some(text.to_owned())),
        _ => Err(ApiError::malformed("expected one idempotency key of 1 to 128 printable ASCII characters")
            .field("Idempotency-Key")),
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
