//! Protects the console's forms against cross-site request forgery. The session cookie's `SameSite` attribute is not
//! enough, because it allows requests from other ports and subdomains.

use axum::http::{HeaderMap, StatusCode};

use super::{Result, header};
use crate::server::ServerConfig;
use crate::server::error::ApiError;

/// Fails unless the browser says that the form comes from the console itself.
pub fn check_origin(headers: &HeaderMap, config: &ServerConfig) -> Result<()> {
    let origin = header(headers, "origin");
    let is_own_origin =
        matches_host(origin, header(headers, "host"), config) || Some(origin) == config.public_url.as_deref();
    // Browsers send `same-origin` for the console's own forms. `same-site` includes other ports and subdomains.
    let is_foreign = matches!(header(headers, "sec-fetch-site"), "cross-site" | "same-site");
    if is_own_origin && !is_foreign {
        return Ok(());
    }
    let detail = format!("the form came from origin {origin:?}, not from the console; behind a proxy, set public_url");
    Err(ApiError::new(StatusCode::FORBIDDEN, "forbidden", detail).into())
}

/// Whether `origin` is the site that the `Host` header names.
///
/// `Host` has no scheme, so comparing only the hosts would accept a form sent from `http://` to `https://`. Behind a
/// proxy that is not in the configuration, only `Sec-Fetch-Site` detects that case.
fn matches_host(origin: &str, host: &str, config: &ServerConfig) -> bool {
    let Some((origin_scheme, origin_host)) = origin.split_once("://") else { return false };
    let public_https_host = config.public_url.as_deref().and_then(|url| url.strip_prefix("https://"));
    let requires_https = config.api_tls.is_some() || public_https_host == Some(host);
    origin_host == host && (origin_scheme == "https" || !requires_https)
}
