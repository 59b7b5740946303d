//! Builds a request of the HTTP API. Each write gets a random idempotency key, by which the controllers apply it only
//! once, however often it is sent.

use std::fmt::Write as _;

use reqwest::Method;
use serde::Serialize;
use slotkeeper_core::wire::Revision;

/// A request, independent of the endpoint.
#[derive(Clone, Debug)]
pub struct ApiRequest {
    pub(super) method: Method,
    pub(super) path: String,
    /// The encoded query with its leading `?`, or an empty string.
    pub(super) query: String,
    pub(super) accept: &'static str,
    pub(super) body: Option<Vec<u8>>,
    /// The revision that the resource must still have, as an entity tag.
    pub(super) if_match: Option<String>,
    pub(super) idempotency_key: Option<String>,
    /// See [`Self::with_nodes_timeout`].
    pub(super) contacts_nodes: bool,
}

impl ApiRequest {
    /// Creates a `GET` request. `path` must start with a slash.
    #[must_use]
    pub fn get(path: impl Into<String>) -> Self {
        let method = Method::GET;
        let query = String::new();
        Self {
            method,
            path: path.into(),
            query,
            accept: "application/json",
            body: None,
            if_match: None,
            idempotency_key: None,
            contacts_nodes: false,
        }
    }

    /// Creates a `POST` request with a JSON body.
    #[must_use]
    pub fn post(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self { method: Method::POST, body: Some(json(body)), ..Self::get(path) }.with_idempotency_key()
    }

    /// Creates a `POST` request without a body.
    #[must_use]
    pub fn post_empty(path: impl Into<String>) -> Self {
        Self { method: Method::POST, ..Self::get(path) }.with_idempotency_key()
    }

    /// Creates a `PATCH` request that is conditional on `revision`.
    #[must_use]
    pub fn patch(path: impl Into<String>, revision: Revision, body: &impl Serialize) -> Self {
        Self::patch_unconditional(path, body).if_match(revision)
    }

    /// Creates a `PATCH` request for a resource without revisions.
    #[must_use]
    pub fn patch_unconditional(path: impl Into<String>, body: &impl Serialize) -> Self {
        Self { method: Method::PATCH, ..Self::post(path, body) }
    }

    /// Creates a `DELETE` request.
    #[must_use]
    pub fn delete(path: impl Into<String>) -> Self {
        Self { method: Method::DELETE, ..Self::get(path) }.with_idempotency_key()
    }

    /// Makes the request conditional on `revision`.
    #[must_use]
    pub fn if_match(mut self, revision: Revision) -> Self {
        self.if_match = Some(revision.etag());
        self
    }

    /// Marks the request as one that makes the controller query the cluster's nodes. Its default timeout is then 60 s
    /// instead of 10 s.
    #[must_use]
    pub const fn with_nodes_timeout(mut self) -> Self {
        self.contacts_nodes = true;
        self
    }

    /// Appends a query parameter and percent-encodes its value.
    #[must_use]
    pub fn query(mut self, name: &str, value: impl AsRef<[u8]>) -> Self {
        self.query.push(if self.query.is_empty() { '?' } else { '&' });
        self.query.push_str(name);
        self.query.push('=');
        for &byte in value.as_ref() {
            if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
                self.query.push(char::from(byte));
            } else {
                write!(self.query, "%{byte:02X}").expect("writing to a String cannot fail");
            }
        }
        self
    }

    pub(super) const fn accept(mut self, media_type: &'static str) -> Self {
        self.accept = media_type;
        self
    }

    fn with_idempotency_key(mut self) -> Self {
        self.idempotency_key = Some(format!("{:032x}", rand::random::<u128>()));
        self
    }
}

fn json(body: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(body).expect("a request body serializes to JSON: all of its map keys are strings")
}
