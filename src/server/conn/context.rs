//! Per-request and per-connection state. All of it is stored in a single request extension, so that each request needs
//! only one insertion into the extension map.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use axum::http::HeaderValue;
use tokio::sync::watch;

use crate::controller::Bearer;
use crate::domain::{ClusterScope, Principal};
use crate::server::conn::framing::FramingMonitor;
use crate::server::routes::Route;

/// State attached to a request.
#[derive(Clone, Default)]
pub struct Context {
    /// `None` if a test calls the service directly.
    pub connection: Option<Arc<Connection>>,
    /// Set after authentication.
    pub principal: Option<Principal>,
    /// The clusters that the principal may access. Set after authentication.
    pub scope: ClusterScope,
    /// Set after authorization.
    pub route: Option<&'static Route>,
}

/// State shared by all requests on a connection.
pub struct Connection {
    /// The client's address.
    pub remote: SocketAddr,
    framing: FramingMonitor,
    authenticated: Arc<AtomicBool>,
    stopping: watch::Receiver<bool>,
    /// The last `Authorization` header and its parsed token. Clients usually repeat the same header.
    bearer: Mutex<Option<(Vec<u8>, Bearer)>>,
}

impl Connection {
    pub const fn new(
        remote: SocketAddr,
        framing: FramingMonitor,
        stopping: watch::Receiver<bool>,
        authenticated: Arc<AtomicBool>,
    ) -> Self {
        Self { remote, framing, authenticated, stopping, bearer: Mutex::new(None) }
    }

    /// Protects the connection from eviction at the connection limit.
    pub fn mark_authenticated(&self) {
        self.authenticated.store(true, Ordering::Relaxed);
    }

    pub const fn framing(&self) -> &FramingMonitor {
        &self.framing
    }

    /// Resolves when shutdown begins.
    pub async fn stopped(&self) {
        // A dropped listener also counts as shutdown.
        let _ = self.stopping.clone().wait_for(|stopping| *stopping).await;
    }

    /// Parses an `Authorization` header, reusing the previous result if it is unchanged. The token's validity is not
    /// cached.
    pub fn bearer(&self, value: &HeaderValue, parse: impl FnOnce(&HeaderValue) -> Option<Bearer>) -> Option<Bearer> {
        let mut last = self.bearer.lock().unwrap_or_else(PoisonError::into_inner);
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
