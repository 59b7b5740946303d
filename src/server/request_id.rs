//! Request IDs, which correlate a response with the server log.

use axum::http::{HeaderMap, HeaderName, HeaderValue};

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");

/// Returns the client's request ID if it is short and safe to log, otherwise a random one.
pub fn from_headers(headers: &HeaderMap) -> HeaderValue {
    let supplied = headers.get(&REQUEST_ID).filter(|value| {
        let bytes = value.as_bytes();
        (1..=64).contains(&bytes.len()) && bytes.iter().all(|b| b.is_ascii_alphanumeric() || b"-_.:".contains(b))
    });
    supplied.cloned().unwrap_or_else(|| HeaderValue::try_from(generate()).expect("hex digits are valid in a header"))
}

/// Generates a random ID of 16 hex digits.
pub fn generate() -> String {
    slotkeeper_core::domain::hex(&rand::random::<[u8; 8]>())
}
