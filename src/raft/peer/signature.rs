//! Signs the messages between the members of a Raft group with HMAC-SHA256 (RFC 2104). The key is the secret from
//! `--peer-secret-file`. `peer::client` signs requests and `rpc` signs responses, and each verifies what the other has
//! signed.
//!
//! A signature covers a [`Scope`] and all `x-slotkeeper-*` headers. One header holds the digest of the body, so a
//! recipient can verify the signature before reading the body. An attacker can replay a captured request, but cannot
//! modify it or send it to a different member.

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use ring::{digest, hmac};
use slotkeeper_core::domain::hex;
use subtle::ConstantTimeEq as _;

use crate::raft::runtime::random_id;

const SIGNED_PREFIX: &str = "x-slotkeeper-";
const SIGNATURE_HEADER: &str = "x-slotkeeper-signature";
/// SHA-256 of the body.
const DIGEST_HEADER: &str = "x-slotkeeper-digest";
/// A random value that makes each request's signature unique, so that a signed response cannot be replayed for another
/// request.
const NONCE_HEADER: &str = "x-slotkeeper-nonce";

/// The context that is signed along with a message, so that the signature cannot be reused for another route or
/// request.
#[derive(Clone, Copy)]
pub(crate) enum Scope<'a> {
    /// A request. The path names the recipient and the route.
    Request { path: &'a str },
    /// A response to the request that has the signature `request`.
    Response { request: &'a [u8], status: StatusCode },
}

/// Signs and verifies messages. Without a secret it signs nothing and accepts only unsigned messages.
pub(crate) struct Signer(Option<hmac::Key>);

impl Signer {
    pub(crate) fn new(secret: Option<&str>) -> Self {
        Self(secret.map(|secret| hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes())))
    }

    /// Signs a message and adds the signature to `headers`. Set all other `x-slotkeeper-*` headers first, because the
    /// signature covers them.
    pub(crate) fn sign(&self, scope: Scope<'_>, headers: &mut HeaderMap, body: &[u8]) {
        let Some(key) = &self.0 else { return };
        let value = |text: String| HeaderValue::try_from(text).expect("hex digits are a valid header value");
        if matches!(scope, Scope::Request { .. }) {
            headers.insert(NONCE_HEADER, value(random_id()));
        }
        headers.insert(DIGEST_HEADER, value(hash_body(body)));
        let signature = compute_signature(key, scope, headers);
        headers.insert(SIGNATURE_HEADER, value(signature));
    }

    /// Whether `headers` were signed for `scope`. The caller must also call [`Self::verify_body`].
    pub(super) fn verify_headers(&self, scope: Scope<'_>, headers: &HeaderMap) -> bool {
        let expected = self.0.as_ref().map(|key| compute_signature(key, scope, headers)).unwrap_or_default();
        expected.as_bytes().ct_eq(signature_of(headers)).into()
    }

    /// Whether `body` matches the digest in the verified `headers`.
    pub(crate) fn verify_body(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        self.0.is_none() || headers.get(DIGEST_HEADER).is_some_and(|digest| *digest == hash_body(body))
    }
}

/// Returns the signature of a message, which is empty if the message is unsigned.
pub(crate) fn signature_of(headers: &HeaderMap) -> &[u8] {
    headers.get(SIGNATURE_HEADER).map(HeaderValue::as_bytes).unwrap_or_default()
}

fn hash_body(body: &[u8]) -> String {
    hex(digest::digest(&digest::SHA256, body).as_ref())
}

fn compute_signature(key: &hmac::Key, scope: Scope<'_>, headers: &HeaderMap) -> String {
    let mut context = hmac::Context::with_key(key);
    // Paths and headers cannot contain a newline, so the encoding is unambiguous.
    let mut append = |fields: &[&[u8]]| {
        for field in fields {
            context.update(field);
            context.update(b"\n");
        }
    };
    match scope {
        Scope::Request { path } => append(&[b"request", path.as_bytes()]),
        Scope::Response { request, status } => append(&[b"response", request, status.as_str().as_bytes()]),
    }
    let mut signed: Vec<_> = headers.iter().map(|(name, value)| (name.as_str(), value)).collect();
    signed.retain(|&(name, _)| name.starts_with(SIGNED_PREFIX) && name != SIGNATURE_HEADER);
    signed.sort_by_key(|&(name, _)| name);
    for (name, value) in signed {
        append(&[name.as_bytes(), value.as_bytes()]);
    }
    hex(context.sign().as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: Scope<'static> = Scope::Request { path: "/raft/v1/2/append" };

    fn sign(signer: &Signer, scope: Scope<'_>) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert("x-slotkeeper-member", HeaderValue::from_static("1"));
        signer.sign(scope, &mut headers, b"body");
        headers
    }

    #[test]
    fn request_signature_covers_secret_path_headers_and_body() {
        let signer = Signer::new(Some("secret"));
        let headers = sign(&signer, REQUEST);
        assert!(signer.verify_headers(REQUEST, &headers) && signer.verify_body(&headers, b"body"));
        assert!(!signer.verify_body(&headers, b"forged"));
        for secret in [None, Some("other")] {
            assert!(!Signer::new(secret).verify_headers(REQUEST, &headers), "{secret:?}");
        }
        for path in ["/raft/v1/3/append", "/raft/v1/2/submit"] {
            assert!(!signer.verify_headers(Scope::Request { path }, &headers), "{path}");
        }
        for name in headers.keys() {
            let mut forged = headers.clone();
            forged.insert(name, HeaderValue::from_static("9"));
            assert!(!signer.verify_headers(REQUEST, &forged), "{name}");
        }
    }

    #[test]
    fn response_signature_is_valid_for_one_request_and_status() {
        let signer = Signer::new(Some("secret"));
        let (first, second) = (sign(&signer, REQUEST), sign(&signer, REQUEST));
        let scope = |request, status| Scope::Response { request: signature_of(request), status };
        let response = sign(&signer, scope(&first, StatusCode::OK));
        assert!(signer.verify_headers(scope(&first, StatusCode::OK), &response));
        assert!(!signer.verify_headers(scope(&first, StatusCode::GONE), &response));
        assert!(!signer.verify_headers(scope(&second, StatusCode::OK), &response));
        assert!(!signer.verify_headers(scope(&first, StatusCode::OK), &first), "reflected request");
    }
}
