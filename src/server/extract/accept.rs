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
    let mut best: Option<(&str, Rank)> = None;
    for offer in offers {
        let Some(rank) = rank(headers, offer) else { continue };
        let is_acceptable = rank.quality > 0.0;
        if is_acceptable && best.is_none_or(|(_, best_rank)| rank > best_rank) {
            best = Some((offer, rank));
        }
    }
    best.map(|(offer, _)| offer)
}

/// How much the client wants a media type. The fields are compared in this order.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Rank {
    /// The `q` value. With 0, the client refuses the type.
    quality: f32,
    specificity: Specificity,
}

/// How an entry of `Accept` names a media type, from the vaguest to the most specific.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Specificity {
    AnyType,
    AnySubtype,
    Exact,
}

/// Returns the rank from the most specific `Accept` entry that matches the media type `offer`.
fn rank(headers: &HeaderMap, offer: &str) -> Option<Rank> {
    let (offered_type, _) = offer.split_once('/')?;
    let values = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let matches = values.flat_map(|value| value.split(',')).filter_map(|range| {
        let mut parts = range.split(';').map(str::trim);
        let media = parts.next()?;
        let specificity = match media.strip_suffix("/*") {
            Some("*") => Specificity::AnyType,
            Some(media_type) if media_type.eq_ignore_ascii_case(offered_type) => Specificity::AnySubtype,
            None if media.eq_ignore_ascii_case(offer) => Specificity::Exact,
            _ => return None,
        };
        let quality = parts.find_map(|part| part.strip_prefix("q=")?.parse().ok());
        Some(Rank { quality: quality.unwrap_or(1.0), specificity })
    });
    matches.max_by_key(|rank| rank.specificity)
}
