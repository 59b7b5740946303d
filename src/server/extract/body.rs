//! Reads the body of a request within its size and time limits, and parses it as the type that the handler asks for.

use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, Limited};
use serde::de::DeserializeOwned;
use slotkeeper_cli::text_file;

use crate::server::conn::context::Context;
use crate::server::error::ApiError;
use crate::server::extract::json;

/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to keep reading a rejected body; see [`discard`].
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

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

/// Returns the parsed body and its bytes.
pub(super) async fn read_payload<P: WriteBody>(parts: &Parts, body: Body) -> Result<(P, Bytes), ApiError> {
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
    let too_long = || too_large(&format!("{max_bytes} bytes"));
    if body.size_hint().lower() > max_bytes as u64 {
        discard(body);
        return Err(too_long());
    }
    let collected = tokio::time::timeout(BODY_TIMEOUT, Limited::new(body, max_bytes).collect()).await;
    match collected {
        Err(_) => {
            let detail = format!("request body was not received within {} s", BODY_TIMEOUT.as_secs());
            Err(ApiError::new(StatusCode::REQUEST_TIMEOUT, "request-timeout", detail).close())
        }
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<http_body_util::LengthLimitError>() => Err(too_long().close()),
        Ok(Err(_)) => Err(ApiError::malformed("request body is truncated or incorrectly framed").close()),
    }
}

/// Returns a 413 error that names the `limit`.
pub(super) fn too_large(limit: &str) -> ApiError {
    ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "too-large", format!("request body too large (limit {limit})"))
}

/// Returns the text of a body, which is often a file that a user has saved.
pub fn decode(bytes: &[u8]) -> Result<String, ApiError> {
    text_file::decode(bytes).map_err(|error| ApiError::malformed(format!("invalid body: {error}")))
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
