//! Carries HTTP requests to the other members of the Raft group. `peer::client` sends every request through a
//! [`PeerTransport`]. Production uses [`Http`], over TCP or TLS, and the simulation tests provide their own network.

use std::sync::Arc;
use std::time::Duration;

use axum::http::{Request, Response};
use futures::future::BoxFuture;
use hyper_util::client::legacy::Client;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use reqwest::Body;

use super::connector::Connector;
use crate::tls::ReloadableTls;

/// How long an idle connection to a peer is kept. This is shorter than the peer's 10 s idle timeout, because a command
/// sent just as the peer closes the connection would have an unknown outcome.
pub const PEER_IDLE_MAX: Duration = Duration::from_secs(5);

/// A traffic class. Each has its own connections to avoid head-of-line blocking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Heartbeats.
    Heartbeats,
    /// Log entries and votes.
    Entries,
    /// Snapshots.
    Snapshots,
    /// Requests forwarded to the leader, and handshakes.
    Forwards,
}

/// Why a request to a peer got no response.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The connection could not be opened, so the request was not sent.
    #[error("cannot connect: {0}")]
    Connect(String),
    /// The connection failed after it was opened, so the peer may have received the request.
    #[error("{0}")]
    Broken(String),
}

/// Sends requests to absolute URIs. The caller applies timeouts; dropping the future cancels the request.
pub trait PeerTransport: Send + Sync {
    /// Sends `request` on a connection of the traffic class `lane`. Returns once the response headers have arrived.
    fn send(&self, lane: Lane, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, TransportError>>;
}

/// The HTTP transport, with one connection pool per `Lane`. Uses hyper directly to avoid reqwest's per-request
/// overhead.
pub(crate) struct Http {
    heartbeats: Client<Connector, Body>,
    entries: Client<Connector, Body>,
    snapshots: Client<Connector, Body>,
    forwards: Client<Connector, Body>,
}

impl Http {
    pub(crate) fn new(tls: Option<&Arc<ReloadableTls>>) -> Self {
        let client = |idle: usize| {
            Client::builder(TokioExecutor::new())
                // Keep the pool small, because a peer restart leaves dead connections in it.
                .pool_max_idle_per_host(idle)
                .pool_idle_timeout(PEER_IDLE_MAX)
                .pool_timer(TokioTimer::new())
                .build(Connector::new(tls.cloned()))
        };
        // Raft has one request in flight per peer and lane, but many client requests can be forwarded at once.
        Self { heartbeats: client(1), entries: client(1), snapshots: client(1), forwards: client(64) }
    }
}

impl PeerTransport for Http {
    fn send(&self, lane: Lane, request: Request<Body>) -> BoxFuture<'_, Result<Response<Body>, TransportError>> {
        let client = match lane {
            Lane::Heartbeats => &self.heartbeats,
            Lane::Entries => &self.entries,
            Lane::Snapshots => &self.snapshots,
            Lane::Forwards => &self.forwards,
        };
        Box::pin(async move {
            let response = client.request(request).await.map_err(|error| {
                let text = chain(&error);
                if error.is_connect() { TransportError::Connect(text) } else { TransportError::Broken(text) }
            })?;
            Ok(response.map(Body::wrap))
        })
    }
}

/// Formats an error with its sources.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
