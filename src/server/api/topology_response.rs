//! Builds the response to a request for a topology. The `publish` module has already serialized and compressed each
//! version, so this only chooses a body and its headers.

use axum::body::Body;
use axum::http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, IF_NONE_MATCH};
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use slotkeeper_core::domain::Version;

use crate::publish::{LEADER, ROLE, Rendered, STALE_MS, Snapshot};
use crate::server::App;

/// The request headers that select a response.
pub(super) struct Conditions {
    pub(super) gzip: bool,
    /// The values of `If-None-Match`, separated by commas.
    cached_tags: String,
}

impl Conditions {
    pub(super) fn new(headers: &HeaderMap) -> Self {
        let values = headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok());
        Self { gzip: accepts_gzip(headers), cached_tags: values.flat_map(|value| [value, ","]).collect() }
    }

    /// Returns whether `If-None-Match` lists `etag`. That header compares weakly, so a `W/` prefix is ignored.
    fn has_cached(&self, etag: &str) -> bool {
        let mut tags = self.cached_tags.split(',').map(|tag| tag.trim().strip_prefix("W/").unwrap_or(tag.trim()));
        tags.any(|tag| tag == etag || tag == "*")
    }
}

impl App {
    /// Responds with the full topology, or with 304 if `If-None-Match` matches its `ETag`.
    pub(super) fn respond_full(&self, snapshot: &Snapshot, conditions: &Conditions) -> Response {
        let gzip = conditions.gzip;
        let etag = if gzip { &snapshot.full.etag_gzip } else { &snapshot.full.etag };
        if conditions.has_cached(etag) {
            return self.without_body(snapshot, gzip, StatusCode::NOT_MODIFIED);
        }
        self.respond_with(&snapshot.full, gzip)
    }

    /// Responds to a client that has the version `after`. A newer one is sent as a delta if the client accepts one and it
    /// is available.
    pub(super) fn respond_since(
        &self,
        snapshot: &Snapshot,
        after: Version,
        delta: bool,
        conditions: &Conditions,
    ) -> Response {
        if snapshot.topology.version <= after {
            return self.respond_unchanged(snapshot, conditions);
        }
        snapshot.with_body(delta.then_some(after), |body| self.respond_with(body, conditions.gzip))
    }

    /// Tells the client that there is no newer topology: with 304 if `If-None-Match` matches the current `ETag`,
    /// otherwise with 204.
    fn respond_unchanged(&self, snapshot: &Snapshot, conditions: &Conditions) -> Response {
        let etag_matches =
            [&snapshot.full.etag, &snapshot.full.etag_gzip].iter().any(|etag| conditions.has_cached(etag));
        let status = if etag_matches { StatusCode::NOT_MODIFIED } else { StatusCode::NO_CONTENT };
        self.without_body(snapshot, conditions.gzip, status)
    }

    pub(super) fn respond_with(&self, rendered: &Rendered, gzip: bool) -> Response {
        let mut response = Response::new(Body::from(rendered.encoded(gzip).clone()));
        *response.headers_mut() = self.headers(rendered, gzip);
        response
    }

    fn without_body(&self, snapshot: &Snapshot, gzip: bool, status: StatusCode) -> Response {
        let mut headers = self.headers(&snapshot.full, gzip);
        for name in [CONTENT_TYPE, CONTENT_ENCODING, CONTENT_LENGTH] {
            headers.remove(name);
        }
        let mut response = Response::new(Body::empty());
        *response.status_mut() = status;
        *response.headers_mut() = headers;
        response
    }

    /// Returns the pre-rendered headers with this member's Raft status filled in.
    fn headers(&self, rendered: &Rendered, gzip: bool) -> HeaderMap {
        // The pre-rendered map has empty placeholders for these headers, so one without a value must be removed.
        let member = self.controller.standing();
        let mut headers = if gzip { rendered.headers_gzip.clone() } else { rendered.headers.clone() };
        headers.insert(ROLE, HeaderValue::from_static(member.role));
        for (name, value) in [(LEADER, member.leader), (STALE_MS, member.stale_ms)] {
            match value {
                Some(value) => headers.insert(name, number_value(value)),
                None => headers.remove(name),
            };
        }
        headers
    }
}

/// Converts a number to a header value. Avoids allocating for 0 to 9, which covers typical member IDs and the leader's
/// staleness in milliseconds.
fn number_value(value: u64) -> HeaderValue {
    const SMALL: [&str; 10] = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let small = usize::try_from(value).ok().and_then(|value| SMALL.get(value));
    small.map_or_else(|| HeaderValue::from(value), |text| HeaderValue::from_static(text))
}

/// Returns whether `Accept-Encoding` allows gzip. An entry for gzip itself takes precedence over `*`.
fn accepts_gzip(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    let mut gzip = None;
    let mut any = None;
    for element in values.flat_map(|value| value.split(',')) {
        let mut parts = element.split(';').map(str::trim);
        let coding = parts.next().unwrap_or_default().to_ascii_lowercase();
        let excluded = parts.any(|p| p.strip_prefix("q=").is_some_and(|q| q.parse::<f32>().is_ok_and(|q| q <= 0.0)));
        match coding.as_str() {
            "gzip" | "x-gzip" => gzip = Some(!excluded),
            "*" => any = Some(!excluded),
            _ => {}
        }
    }
    gzip.or(any).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_valued_headers_are_parsed() {
        let with = |name: &'static str, value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, value.parse().unwrap());
            headers
        };
        for yes in ["gzip", "br, gzip;q=0.2", "*", "identity;q=0.5, *;q=0.1"] {
            assert!(accepts_gzip(&with("accept-encoding", yes)), "{yes}");
        }
        for no in ["", "identity", "gzip;q=0", "gzip;q=0, *", "br"] {
            assert!(!accepts_gzip(&with("accept-encoding", no)), "{no}");
        }
        assert!(Conditions::new(&with("if-none-match", "\"a\", W/\"b\"")).has_cached("\"b\""));
        assert!(!Conditions::new(&with("if-none-match", "\"a\"")).has_cached("\"b\""));
    }
}
