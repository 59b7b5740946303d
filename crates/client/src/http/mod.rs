//! [`Client`], which calls the HTTP API of a group of slotkeeper controllers, and its configuration.
//!
//! An *endpoint* is the URL of one controller. Any of them can answer a request, so `request` retries on the others.
//! The typed requests are in `controller`, `cluster`, `topology`, `plans` and `snapshot`.

mod cluster;
mod controller;
mod endpoint;
mod plans;
mod request;
mod snapshot;
mod stream;
pub(crate) mod tls;
mod topology;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_core::domain::ClusterName;

use super::ClientError;
pub use cluster::ClusterClient;
pub use endpoint::endpoint_url;
pub use plans::{PlanHandle, Steer};
pub(crate) use request::Failure;
pub use request::{ApiRequest, RawResponse};
pub use snapshot::Download;
pub(crate) use stream::StreamEnd;
pub(crate) use topology::LongPoll;
pub use topology::PollResponse;

/// Default request timeout, including retries.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Default timeout for requests that make the controller query the cluster's nodes, such as Redis servers.
const NODES_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the client drops a connection to a peer that no longer acknowledges TCP packets.
pub(crate) const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Answers requests in place of a network connection.
#[doc(hidden)]
pub type Transport = Arc<dyn Fn(reqwest::Request) -> BoxFuture<'static, reqwest::Response> + Send + Sync>;

/// A client of one group of controllers. Cheap to clone; clones share connections.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

/// Configures a [`Client`].
#[derive(Clone)]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    token: Option<String>,
    timeout: Option<Duration>,
    authorities: Vec<Vec<u8>>,
    identity: Option<Vec<u8>>,
    transport: Option<Transport>,
}

/// The settings and the connection pool that the clones of a [`Client`] share.
pub(super) struct Inner {
    pub(super) http: reqwest::Client,
    /// If set, it answers all requests in place of `http`.
    transport: Option<Transport>,
    /// Base URLs without a trailing slash. Never empty.
    pub(super) endpoints: Vec<String>,
    /// Index of the last successful endpoint, which is tried first.
    preferred: AtomicUsize,
    authorization: Option<reqwest::header::HeaderValue>,
    timeout: Duration,
    /// Timeout for requests that make the controller contact data nodes.
    nodes_timeout: Duration,
}

impl Client {
    /// Creates a client with default settings and no token. Each endpoint is `http://host:port`, `https://host:port` or
    /// `host:port`, and all must belong to one group. [`endpoint_url`] says which scheme `host:port` gets. One string
    /// can have several endpoints, separated by commas.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if the endpoints are missing or invalid.
    pub fn new<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> Result<Self, ClientError> {
        Self::builder(endpoints).build()
    }

    /// Returns a builder for a client of these endpoints.
    #[must_use]
    pub fn builder<S: Into<String>>(endpoints: impl IntoIterator<Item = S>) -> ClientBuilder {
        ClientBuilder {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            token: None,
            timeout: None,
            authorities: Vec::new(),
            identity: None,
            transport: None,
        }
    }

    /// Returns a handle for a cluster.
    #[must_use]
    pub fn cluster(&self, name: &ClusterName) -> ClusterClient {
        ClusterClient::new(self.clone(), name.clone())
    }

    /// The endpoints, in the order given.
    #[must_use]
    pub fn endpoints(&self) -> &[String] {
        &self.inner.endpoints
    }
}

impl ClientBuilder {
    /// Sets the bearer token, `sk_<id>_<secret>`. An empty one means no token.
    #[must_use]
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Sets the total request timeout, including retries but excluding the wait of a long poll. Defaults to 10 s.
    /// Requests that make the controller query the cluster's nodes default to 60 s.
    #[must_use]
    pub const fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = Some(timeout);
        self
    }

    /// Trusts these PEM certificates instead of the system roots.
    #[must_use]
    pub fn authorities(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.authorities.push(pem.into());
        self
    }

    /// Sets the client certificate and private key, concatenated in PEM format.
    #[must_use]
    pub fn identity(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.identity = Some(pem.into());
        self
    }

    /// Passes the requests to `transport`. The `slotkeeper` binary uses this for a controller in its own process.
    #[doc(hidden)]
    #[must_use]
    pub fn transport(mut self, transport: Transport) -> Self {
        self.transport = Some(transport);
        self
    }

    /// Builds the client. It ignores proxy variables and redirects, so the token is sent only to the configured
    /// endpoints.
    ///
    /// # Errors
    /// Returns [`ClientError::Config`] if a setting is invalid.
    pub fn build(self) -> Result<Client, ClientError> {
        let has_tls_options = !self.authorities.is_empty() || self.identity.is_some();
        let listed = self.endpoints.iter().flat_map(|list| list.trim_end_matches([',', ' ']).split(',')).map(str::trim);
        let endpoints: Vec<String> = listed.map(|url| endpoint_url(url, has_tls_options)).collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err(config_error("endpoint", "at least one is required"));
        }
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let uses_https = endpoints.iter().any(|endpoint| !endpoint.starts_with("http:"));
        let tls = tls::build_config(&self.authorities, self.identity.as_deref(), uses_https)?;
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(Duration::from_secs(2).min(timeout))
            .tcp_keepalive(DEAD_PEER_TIMEOUT / 2)
            .tcp_keepalive_interval(DEAD_PEER_TIMEOUT / 4)
            .tcp_keepalive_retries(2)
            .user_agent(concat!("slotkeeper/", env!("CARGO_PKG_VERSION")));
        // On Linux, `TCP_USER_TIMEOUT` overrides the keepalive retry count, so set it to the same total time as the
        // keepalive settings above.
        #[cfg(any(target_os = "android", target_os = "linux"))]
        let http = http.tcp_user_timeout(DEAD_PEER_TIMEOUT);
        let authorization =
            self.token.as_deref().filter(|token| !token.trim().is_empty()).map(authorization).transpose()?;
        // A timeout that the application has set replaces both defaults.
        let inner = Inner {
            http: http.build().map_err(|error| config_error("TLS", root_cause(&error)))?,
            transport: self.transport,
            endpoints,
            preferred: AtomicUsize::new(0),
            authorization,
            timeout,
            nodes_timeout: self.timeout.unwrap_or(NODES_TIMEOUT),
        };
        Ok(Client { inner: Arc::new(inner) })
    }
}

fn config_error(setting: &'static str, reason: impl fmt::Display) -> ClientError {
    ClientError::Config { setting, reason: reason.to_string() }
}

/// Returns the message of the innermost source. The outer errors of reqwest and hyper are generic.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}

/// Returns the `Authorization` header for `token`, marked so that debug output hides it.
fn authorization(token: &str) -> Result<reqwest::header::HeaderValue, ClientError> {
    let mut value = reqwest::header::HeaderValue::from_str(&format!("Bearer {}", token.trim()))
        .map_err(|_| config_error("token", "contains an invalid character"))?;
    value.set_sensitive(true);
    Ok(value)
}

/// Omits the token.
impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("endpoints", &self.inner.endpoints).finish_non_exhaustive()
    }
}

/// Omits the token.
impl fmt::Debug for ClientBuilder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientBuilder").field("endpoints", &self.endpoints).finish_non_exhaustive()
    }
}
