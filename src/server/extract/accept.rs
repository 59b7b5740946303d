//! Content negotiation with the `Accept` header (RFC 9110, section 12.5.1).

use axum::http::HeaderMap;
use axum::http::header::ACCEPT;

pub const JSON: &str = "application/json";
pub const TEXT: &str = "text/plain";
pub const MARKDOWN: &str = "text/markdown";
pub const EVENT_STREAM: &str = "text/event-stream";

/// Returns the entry of `offers` with the highest quality (`q` value) in `Accept`. On a tie, a type that the client
/// names explicitly is preferred to a wildcard match, and then the earlier entry is preferred.
///
/// Returns the first offer if the header is missing or empty, and `None` if the client accepts none of the offers.
pub fn negotiate(headers: &HeaderMap, offers: &[&'static str]) -> Option<&'static str> {
    if headers.get_all(ACCEPT).iter().all(|value| value.as_bytes().trim_ascii().is_empty()) {
        return offers.first().copied();
    }
    let mut best: Option<(&str, (f32, u8))> = None;
    for offer in offers {
        let Some(rank @ (quality, _)) = rank(headers, offer) else { continue };
        // A quality of 0 means that the client refuses this type.
        if quality > 0.0 && best.is_none_or(|(_, best_rank)| rank > best_rank) {
            best = Some((offer, rank));
        }
    }
    best.map(|(offer, _)| offer)
}

/// Finds the most specific `Accept` entry that matches the media type `offer`. Returns its `q` value and its
/// specificity: 0 for `*/*`, 1 for `type/*` and 2 for an exact match.
fn rank(headers: &HeaderMap, offer: &str) -> Option<(f32, u8)> {
    let (offered_type, _) = offer.split_once('/')?;
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let matches = values.flat_map(|value| value.split(',')).filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media = parts.next()?;
        let specificity = match media.strip_suffix("/*") {
            Some("*") => 0,
            Some(media_type) if media_type.eq_ignore_ascii_case(offered_type) => 1,
            None if media.eq_ignore_ascii_case(offer) => 2,
            _ => return None,
        };
        let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok());
        Some((quality.unwrap_or(1.0), specificity))
    });
    matches.max_by_key(|(_, specificity)| *specificity)
}
