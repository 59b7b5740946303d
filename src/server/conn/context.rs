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

use crate::controller::{AuthenticatedCaller, Bearer, SessionKind};
use crate::server::conn::link::Outlet;
use crate::server::routes::ApiRoute;

/// State attached to a request.
#[derive(Clone, Default)]
pub struct Context {
    /// The connection that the request arrived on. `None` if a test calls the service directly.
    pub connection: Option<Arc<ConnectionContext>>,
    /// Where a deferred response is written. `None` if the response cannot be deferred.
    pub outlet: Option<Outlet>,
    /// The value of the response's `X-Request-Id`. Set by the middleware.
    pub request_id: Option<HeaderValue>,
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
    stopping: Arc<AtomicBool>,
    /// Caches this connection's last `Authorization` header and the token parsed from it, because clients usually send
    /// the same header with every request.
    bearer: Mutex<Option<(Vec<u8>, Bearer)>>,
}

impl ConnectionContext {
    pub const fn new(remote: SocketAddr, stopping: Arc<AtomicBool>, authenticated: Arc<AtomicBool>) -> Self {
        Self { remote, authenticated, stopping, bearer: Mutex::new(None) }
    }

    /// Marks the connection as authenticated, so that the listener does not close it to make room for new connections.
    pub fn mark_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    /// Returns whether the listener has begun to shut down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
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
