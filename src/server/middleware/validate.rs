//! Validation that runs before authentication: `Transfer-Encoding`, size limits, `Host`, `Origin` and `Accept`.
//!
//! `ApiError::close` also closes the connection. That is done if the request is so malformed that a proxy could have
//! read its boundaries or its target differently.

use axum::extract::{MatchedPath, Request};
use axum::http::header::{HOST, ORIGIN, TRANSFER_ENCODING};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Version};

use crate::server::App;
use crate::server::error::ApiError;
use crate::server::extract::accept::{JSON, negotiate};
use crate::server::routes::other_media_types;

const URI_MAX_BYTES: usize = 8 * 1024;
/// Limit on the total size of all header names and values.
const HEADERS_MAX_BYTES: usize = 16 * 1024;

/// Rejects requests that violate HTTP rules or the server's limits.
pub fn check_request(app: &App, request: &Request) -> Result<(), ApiError> {
    if !has_supported_transfer_encoding(request.headers()) {
        return Err(ApiError::malformed("unsupported Transfer-Encoding: expected chunked").close());
    }
    check_sizes(request)?;
    check_host(request, app.config.insecure_dev)?;
    check_accept(request)
}

fn check_sizes(request: &Request) -> Result<(), ApiError> {
    let uri = request.uri();
    let uri_bytes = uri.path_and_query().map_or(0, |part| part.as_str().len());
    if uri_bytes > URI_MAX_BYTES {
        let detail = format!("URI too long: {uri_bytes} bytes (limit {URI_MAX_BYTES})");
        return Err(ApiError::new(StatusCode::URI_TOO_LONG, "uri-too-long", detail));
    }
    let headers = request.headers();
    // Each header line has four more bytes: the colon, a space and CRLF.
    let header_bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len() + 4).sum();
    if header_bytes > HEADERS_MAX_BYTES {
        let detail = format!("headers too large: {header_bytes} bytes (limit {HEADERS_MAX_BYTES})");
        return Err(ApiError::new(StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE, "headers-too-large", detail));
    }
    Ok(())
}

fn check_accept(request: &Request) -> Result<(), ApiError> {
    let headers = request.headers();
    // A few routes offer other formats besides JSON, such as Markdown or an event stream.
    if request.uri().path().starts_with("/v1/") && !accepts_json(headers) {
        let others = other_media_types(request.extensions().get().map_or("", MatchedPath::as_str));
        if negotiate(headers, others).is_none() {
            let detail = format!("the Accept header must allow {}", [others, &[JSON]].concat().join(" or "));
            return Err(ApiError::new(StatusCode::NOT_ACCEPTABLE, "not-acceptable", detail).field("Accept"));
        }
    }
    Ok(())
}

/// Returns whether `Transfer-Encoding` is absent or exactly `chunked`.
fn has_supported_transfer_encoding(headers: &HeaderMap) -> bool {
    let mut values = headers.get_all(TRANSFER_ENCODING).iter();
    let is_chunked = |value: &HeaderValue| value.as_bytes().trim_ascii().eq_ignore_ascii_case(b"chunked");
    let Some(first) = values.next() else { return true };
    is_chunked(first) && values.next().is_none()
}

/// Validates the `Host` header. With `loopback_only`, also rejects a `Host` or `Origin` that is not a loopback address.
/// This protects a development server, which requires no token, from DNS rebinding and cross-site requests.
fn check_host(request: &Request, loopback_only: bool) -> Result<(), ApiError> {
    let mut hosts = request.headers().get_all(HOST).iter();
    let host = hosts.next();
    let another = hosts.next();
    if another.is_some() {
        return Err(ApiError::malformed("duplicate Host header").close());
    }
    // This is only a shortcut for the common case. The checks below would accept such a host too.
    if !loopback_only && host.is_some_and(is_plain_host) {
        return Ok(());
    }
    let authority = match host {
        Some(host) => {
            let parsed = host.to_str().ok().and_then(|text| text.parse::<Authority>().ok());
            Some(parsed.ok_or_else(|| ApiError::malformed("invalid Host header").close())?)
        }
        None => request.uri().authority().cloned(),
    };
    // HTTP/1.0 does not require the header.
    if authority.is_none() && request.version() >= Version::HTTP_11 {
        return Err(ApiError::malformed("missing Host header").close());
    }
    if loopback_only {
        let is_foreign_host = authority.is_some_and(|authority| !is_loopback(authority.host()));
        let is_foreign_origin = request.headers().get(ORIGIN).is_some_and(|origin| !is_loopback_origin(origin));
        if is_foreign_host || is_foreign_origin {
            let detail = "development mode accepts only loopback hosts and origins";
            return Err(ApiError::new(StatusCode::FORBIDDEN, "host-refused", detail));
        }
    }
    Ok(())
}

/// Returns whether `host` is a host name or IPv4 address with an optional port. These common forms need no full
/// parsing.
fn is_plain_host(host: &HeaderValue) -> bool {
    let mut parts = host.as_bytes().splitn(2, |&b| b == b':');
    let is_name = parts.next().is_some_and(|name| {
        !name.is_empty() && name.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'))
    });
    is_name && parts.next().is_none_or(|port| (1..=5).contains(&port.len()) && port.iter().all(u8::is_ascii_digit))
}

fn is_loopback_origin(origin: &HeaderValue) -> bool {
    let Some((_, authority)) = origin.to_str().unwrap_or_default().split_once("://") else { return false };
    authority.parse::<Authority>().is_ok_and(|authority| is_loopback(authority.host()))
}

fn is_loopback(host: &str) -> bool {
    let bare = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(host);
    bare.eq_ignore_ascii_case("localhost") || bare.parse::<std::net::IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether `Accept` allows JSON with a quality above 0.
fn accepts_json(headers: &HeaderMap) -> bool {
    negotiate(headers, &[JSON, "application/problem+json"]).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_header_must_allow_json() {
        let accepts = |accept: &str| {
            let mut headers = HeaderMap::new();
            headers.insert("accept", accept.parse().unwrap());
            accepts_json(&headers)
        };
        for yes in ["*/*", "application/json", "text/html, application/*;q=0.5", "Application/JSON;q=0.1"] {
            assert!(accepts(yes), "{yes}");
        }
        for no in ["text/html", "application/json;q=0", "application/xml, text/*"] {
            assert!(!accepts(no), "{no}");
        }
        assert!(accepts_json(&HeaderMap::new()));
    }

    #[test]
    fn loopback_names_and_addresses_are_recognized() {
        for yes in ["localhost", "LOCALHOST", "127.0.0.1", "127.9.9.9", "[::1]"] {
            assert!(is_loopback(yes), "{yes}");
        }
        for no in ["example.org", "localhost.example.org", "10.0.0.1", "[::2]", ""] {
            assert!(!is_loopback(no), "{no}");
        }
    }
}
