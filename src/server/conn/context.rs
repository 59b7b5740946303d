//! Per-request and per-connection state. All of it is stored in a single request extension, so that each request needs
//! only one insertion into the extension map.
//!
//! The listener attaches a `Context` with the connection to each request. The authorization middleware adds who the
//! caller is and what it may access, and the handlers read that.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderValue;
use parking_lot::Mutex;
use slotkeeper_core::domain::{Actor, ClusterScope};
use tokio::sync::watch;

use crate::controller::{AuthenticatedCaller, Bearer, SessionKind};
use crate::server::routes::ApiRoute;

/// State attached to a request.
#[derive(Clone, Default)]
pub struct Context {
    /// The connection that the request arrived on. `None` if a test calls the service directly.
    pub connection: Option<Arc<ConnectionContext>>,
    /// The kind of session that a sign-in creates. Only the console's own calls of the API change it.
    pub session_kind: SessionKind,
    /// What the browser's cookie stands for, if the console makes this call. No request from the network has it.
    pub cookie: Option<Bearer>,
    /// The caller's identity. `None` until the request is authenticated.
    pub identity: Option<AuthenticatedCaller>,
    /// The caller with the role that permits the request. `None` until the request is authorized.
    pub actor: Option<Actor>,
    /// The clusters on which the caller has the route's permission. Set with `actor`.
    pub scope: ClusterScope,
    /// The route that the request matched. `None` until the request is authorized.
    pub route: Option<&'static ApiRoute>,
}

/// State shared by all requests on a connection.
pub struct ConnectionContext {
    /// The client's address.
    pub remote: SocketAddr,
    /// Shared with the listener, which may close an unauthenticated connection when it is full.
    authenticated: Arc<AtomicBool>,
    /// Becomes true when the listener shuts down.
    stopping: watch::Receiver<bool>,
    /// Caches this connection's last `Authorization` header and the token parsed from it, because clients usually send
    /// the same header with every request.
    bearer: Mutex<Option<(Vec<u8>, Bearer)>>,
}

impl ConnectionContext {
    pub const fn new(remote: SocketAddr, stopping: watch::Receiver<bool>, authenticated: Arc<AtomicBool>) -> Self {
        Self { remote, authenticated, stopping, bearer: Mutex::new(None) }
    }

    /// Marks the connection as authenticated, so that the listener does not close it to make room for new connections.
    pub fn mark_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    /// Resolves when shutdown begins.
    pub async fn stopped(&self) {
        // The wait fails only if the listener was dropped. Treat that as a shutdown too.
        let _ = self.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Parses an `Authorization` header, or returns the cached result if the header is the same as last time. The
    /// caller must still check that the token is valid.
    pub fn bearer(&self, value: &HeaderValue, parse: impl FnOnce(&HeaderValue) -> Option<Bearer>) -> Option<Bearer> {
        let mut last = self.bearer.lock();
        match &*last {
            Some((bytes, bearer)) if bytes == value.as_bytes() => Some(bearer.clone()),
            _ => {
                let bearer = parse(value)?;
                *last = Some((value.as_bytes().to_vec(), bearer.clone()));
                Some(bearer)
            }
        }
    }
}
