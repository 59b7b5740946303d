//! Turns an endpoint, as a user writes it, into the URL of a controller.

use std::error::Error;
use std::io;
use std::net::IpAddr;

use reqwest::Url;

use super::config_error;
use crate::ClientError;

/// Returns an endpoint as a URL with a scheme and without a trailing slash.
///
/// An endpoint without a scheme uses HTTPS, because each request carries the token. Only a loopback host uses HTTP, and
/// only unless `has_tls_options` says that the client has CA certificates or a certificate of its own.
///
/// # Errors
/// Returns [`ClientError::Config`] if the endpoint is invalid.
pub fn endpoint_url(text: &str, has_tls_options: bool) -> Result<String, ClientError> {
    let parse = |url: &str| Url::parse(url).map_err(|error| config_error("endpoint", format!("{text:?}: {error}")));
    let url = if text.contains("://") {
        parse(text)?
    } else {
        let plaintext = parse(&format!("http://{text}"))?;
        if is_loopback(&plaintext) && !has_tls_options { plaintext } else { parse(&format!("https://{text}"))? }
    };
    if !matches!(url.scheme(), "http" | "https") {
        return Err(config_error("endpoint", format!("{text:?} must use http or https")));
    }
    if !url.username().is_empty() || url.password().is_some() {
        return Err(config_error("endpoint", "credentials in the URL are not supported; use a token"));
    }
    if url.query().is_some() || url.fragment().is_some() {
        return Err(config_error("endpoint", format!("{text:?} has a query or fragment")));
    }
    Ok(url.as_str().trim_end_matches('/').to_owned())
}

/// Does not resolve a name, because the answer could be another one at the time of the connection.
fn is_loopback(url: &Url) -> bool {
    let host = url.host_str().unwrap_or_default();
    host == "localhost" || host.trim_matches(['[', ']']).parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// Returns what to do if `error` shows that the server at the HTTPS URL `endpoint` does not use TLS.
pub(super) fn explain_plaintext_server(endpoint: &str, error: &reqwest::Error) -> Option<String> {
    let rest = endpoint.strip_prefix("https://")?;
    (error.is_connect() && is_plaintext_reply(error))
        .then(|| format!("the server does not use TLS; to send the token unencrypted, write http://{rest}"))
}

/// An HTTP server answers a TLS handshake with `HTTP/1.1 400`, and `H` begins no TLS record.
fn is_plaintext_reply(error: &(dyn Error + 'static)) -> bool {
    if let Some(error) = error.downcast_ref::<rustls::Error>() {
        return matches!(error, rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType));
    }
    // The `source` of an `io::Error` skips the error that it wraps.
    match error.downcast_ref::<io::Error>().and_then(io::Error::get_ref) {
        Some(wrapped) => is_plaintext_reply(wrapped),
        None => error.source().is_some_and(is_plaintext_reply),
    }
}
