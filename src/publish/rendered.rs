//! Builds the HTTP body and headers of a topology or a delta once, so that every client gets the same bytes.

use std::io::Write as _;
use std::sync::OnceLock;

use axum::http::header::{CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE, ETAG, VARY};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use bytes::Bytes;
use sha2::{Digest as _, Sha256};
use slotkeeper_core::domain::{Topology, Version};

/// Headers whose values the server sets for each response. The pre-rendered header map includes them with empty values,
/// so that each response's copy of the map does not have to grow.
pub const PLACEHOLDER_HEADERS: [HeaderName; 4] = [ROLE, LEADER, STALE_MS, HeaderName::from_static("x-request-id")];

/// The responding member's Raft role.
pub const ROLE: HeaderName = HeaderName::from_static("slotkeeper-role");
/// The leader's member ID.
pub const LEADER: HeaderName = HeaderName::from_static("slotkeeper-leader");
/// The staleness of the responding member's state, in milliseconds.
pub const STALE_MS: HeaderName = HeaderName::from_static("slotkeeper-stale-ms");
const CLUSTER: HeaderName = HeaderName::from_static("slotkeeper-cluster");
const GENERATION: HeaderName = HeaderName::from_static("slotkeeper-generation");
const EPOCH: HeaderName = HeaderName::from_static("slotkeeper-epoch");

/// A response body and its headers, uncompressed and gzip-encoded.
#[derive(Debug)]
pub struct Rendered {
    /// Uncompressed JSON.
    pub json: Bytes,
    /// Gzip-encoded JSON.
    pub json_gzip: Bytes,
    /// Strong entity tag of `json`, with its quotes.
    pub etag: String,
    /// Strong entity tag of `json_gzip`, with its quotes.
    pub etag_gzip: String,
    /// Response headers for `json`, including [`PLACEHOLDER_HEADERS`].
    pub headers: HeaderMap,
    /// Response headers for `json_gzip`.
    pub headers_gzip: HeaderMap,
    version: Version,
    /// The result of [`Self::event`], built on first use.
    event: OnceLock<Bytes>,
}

impl Rendered {
    pub(super) fn new(topology: &Topology, json: Vec<u8>) -> Self {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
        let json_gzip = encoder.write_all(&json).and_then(|()| encoder.finish()).expect("writing to a Vec cannot fail");
        let etag = entity_tag(&json);
        let etag_gzip = entity_tag(&json_gzip);
        let headers = headers(topology, &etag, &json);
        let mut headers_gzip = self::headers(topology, &etag_gzip, &json_gzip);
        headers_gzip.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        let (json, json_gzip) = (json.into(), json_gzip.into());
        Self {
            json,
            json_gzip,
            etag,
            etag_gzip,
            headers,
            headers_gzip,
            version: topology.version,
            event: OnceLock::new(),
        }
    }

    /// Returns the body, with or without compression.
    #[must_use]
    pub const fn encoded(&self, gzip: bool) -> &Bytes {
        if gzip { &self.json_gzip } else { &self.json }
    }

    /// Returns the body as a server-sent event, which all streams share.
    #[must_use]
    pub fn event(&self) -> Bytes {
        let encode = || {
            let head = format!("event: topology\nid: {}\ndata: ", self.version);
            [head.as_bytes(), &self.json, b"\n\n"].concat().into()
        };
        self.event.get_or_init(encode).clone()
    }
}

fn headers(topology: &Topology, etag: &str, body: &[u8]) -> HeaderMap {
    let mut headers = HeaderMap::with_capacity(16);
    let text = |value: &str| HeaderValue::from_str(value).expect("cluster IDs and entity tags are ASCII");
    headers.insert(CONTENT_LENGTH, body.len().into());
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(ETAG, text(etag));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(VARY, HeaderValue::from_static("accept, accept-encoding"));
    headers.insert(CLUSTER, text(topology.cluster_id.as_str()));
    headers.insert(GENERATION, topology.version.generation.0.into());
    headers.insert(EPOCH, topology.version.epoch.0.into());
    headers.extend(PLACEHOLDER_HEADERS.map(|name| (name, HeaderValue::from_static(""))));
    headers
}

/// Derives a strong entity tag from the content, so that it is stable across members and restarts.
fn entity_tag(bytes: &[u8]) -> String {
    let hash = Sha256::digest(bytes);
    let prefix = u128::from_be_bytes(*hash.first_chunk().expect("a SHA-256 hash is longer than 16 bytes"));
    format!("\"{prefix:032x}\"")
}
