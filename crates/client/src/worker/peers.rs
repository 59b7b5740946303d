//! Sends a request to another worker as it is, and returns the response as it is.
//!
//! This uses the layer below reqwest, because reqwest rewrites a target as a browser would, and adds `Accept`. That
//! layer knows no proxy variables, redirects or compression.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_rustls::HttpsConnector;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::{Builder, Client};
use hyper_util::rt::{TokioExecutor, TokioTimer};
use slotkeeper_core::domain::{Address, Version};

use crate::ClientError;
use crate::http::{DEAD_PEER_TIMEOUT, root_cause, tls};

pub(super) const FORWARDED_HEADER: &str = "slotkeeper-forwarded";
/// The headers that apply to one connection, besides those that `Connection` names.
const CONNECTION_HEADERS: [&str; 7] =
    ["connection", "keep-alive", "proxy-connection", "te", "trailer", "transfer-encoding", "upgrade"];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Shorter than the limits of common servers. A `POST` fails if the owner closes its connection just as it is sent.
const IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// How a worker connects to the others over HTTPS. See [`crate::Worker::forward_with_tls`].
#[derive(Clone, Copy, Default)]
pub struct ForwardTls<'a> {
    /// The PEM certificates to trust instead of the system roots.
    pub authorities: Option<&'a [u8]>,
    /// A client certificate and its private key, concatenated in PEM format.
    pub identity: Option<&'a [u8]>,
}

/// The connections to the other workers. Clones share them.
#[derive(Clone, Debug)]
pub(super) enum Peers {
    Http(Client<HttpConnector, Full<Bytes>>),
    Https(Client<HttpsConnector<HttpConnector>, Full<Bytes>>),
}

/// Why a forwarded request has no response. Each variant has the cause.
pub(super) enum SendError {
    Invalid(String),
    NotConnected(String),
    /// The request may have run.
    NoResponse(String),
}

impl Peers {
    pub fn http() -> Self {
        Self::Http(configure_pool().build(configure_tcp()))
    }

    pub fn https(settings: ForwardTls<'_>) -> Result<Self, ClientError> {
        let authorities = settings.authorities.map(<[u8]>::to_vec);
        let config = tls::build_config(authorities.as_slice(), settings.identity, true)?;
        Ok(Self::Https(configure_pool().build((configure_tcp(), config).into())))
    }

    /// Sends a request to `owner`, which the topology with `version` has named.
    pub async fn send(
        &self,
        owner: &Address,
        version: Version,
        head: &Parts,
        body: Bytes,
    ) -> Result<Response<Incoming>, SendError> {
        let build = |scheme| {
            build_request(scheme, owner, version, head, body).map_err(|error| SendError::Invalid(error.to_string()))
        };
        let response = match self {
            Self::Http(client) => client.request(build("http")?),
            Self::Https(client) => client.request(build("https")?),
        };
        match response.await {
            Ok(response) => {
                let (mut head, body) = response.into_parts();
                remove_connection_headers(&mut head.headers);
                // The version belongs to the connection too. An HTTP/1.0 owner must not downgrade the client's.
                head.version = http::Version::default();
                Ok(Response::from_parts(head, body))
            }
            Err(error) if error.is_connect() => Err(SendError::NotConnected(root_cause(&error))),
            Err(error) => Err(SendError::NoResponse(root_cause(&error))),
        }
    }
}

fn configure_pool() -> Builder {
    let mut builder = Client::builder(TokioExecutor::new());
    builder.pool_timer(TokioTimer::new()).pool_idle_timeout(IDLE_TIMEOUT);
    builder
}

fn configure_tcp() -> HttpConnector {
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    // The owner's work has no time limit, so only this ends the wait for a machine that has gone.
    tcp.set_keepalive(Some(DEAD_PEER_TIMEOUT / 2));
    tcp.set_keepalive_interval(Some(DEAD_PEER_TIMEOUT / 4));
    tcp.set_keepalive_retries(Some(2));
    tcp
}

fn build_request(
    scheme: &str,
    owner: &Address,
    version: Version,
    head: &Parts,
    body: Bytes,
) -> http::Result<Request<Full<Bytes>>> {
    let mut headers = head.headers.clone();
    remove_connection_headers(&mut headers);
    if head.headers.contains_key(TRANSFER_ENCODING) {
        headers.insert(CONTENT_LENGTH, body.len().into());
    }
    // HTTP/2 has the host in the URI.
    if let Some(authority) = head.uri.authority() {
        headers.entry(HOST).or_insert(authority.as_str().try_into()?);
    }
    headers.insert(FORWARDED_HEADER, version.to_string().try_into()?);
    let target = head.uri.path_and_query().cloned().unwrap_or_else(|| PathAndQuery::from_static("/"));
    let uri = http::Uri::builder().scheme(scheme).authority(owner.to_string()).path_and_query(target).build()?;
    let mut request = Request::builder().method(&head.method).uri(uri).body(Full::new(body))?;
    *request.headers_mut() = headers;
    Ok(request)
}

fn remove_connection_headers(headers: &mut HeaderMap) {
    let lists = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let listed = lists.flat_map(|list| list.split(',')).chain(CONNECTION_HEADERS);
    let names: Vec<HeaderName> = listed.filter_map(|name| name.trim().parse().ok()).collect();
    // A transfer encoding overrides the length.
    if headers.contains_key(TRANSFER_ENCODING) {
        headers.remove(CONTENT_LENGTH);
    }
    for name in names {
        headers.remove(name);
    }
}
