//! The accept loop, with connection limits, timeouts and graceful shutdown.
//!
//! The application runs it once for the API port, and once for the port on which the Raft members talk to each other.
//! Each accepted connection needs a permit from the connection limiter. It then gets its own task, which performs the
//! TLS handshake and serves HTTP/1 requests with the given router.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::http::Extensions;
use futures::FutureExt as _;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::server::conn::context::{ConnectionContext, Context};
use crate::server::conn::handshake::Handshaker;
use crate::server::conn::http::HttpServer;
use crate::server::conn::limiter::ConnectionLimiter;
use crate::server::conn::link::Link;
use crate::server::error::ApiError;
use crate::tls::ReloadableTls;

/// Limits and timeouts of a listener.
#[derive(Clone, Copy, Debug)]
pub struct ListenerLimits {
    /// Maximum concurrent connections. At the limit, a new connection replaces the oldest unauthenticated one. If all
    /// are authenticated, the listener closes the new connection, after sending a 503 response if TLS is off.
    pub connections_max: usize,
    /// An unauthenticated connection is closed once this many newer connections have arrived. The port for Raft
    /// members has its own value, and the API port uses the default.
    pub unauthenticated_max: usize,
    /// Timeout for reading request headers. Also limits how long a connection may be idle.
    pub head_timeout: Duration,
    /// Grace period for in-flight requests during shutdown.
    pub drain: Duration,
}

impl Default for ListenerLimits {
    fn default() -> Self {
        Self {
            connections_max: 12_000,
            unauthenticated_max: 12_000,
            head_timeout: Duration::from_secs(10),
            drain: Duration::from_secs(2),
        }
    }
}

const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// How long sent data may remain unacknowledged before the connection is dropped.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT_MS: u32 = 30_000;

/// Serves `router` until `shutdown` resolves, then ends long polls and waits up to `limits.drain` for in-flight
/// requests.
pub async fn serve(listener: TcpListener, router: Router, limits: ListenerLimits, shutdown: impl Future<Output = ()>) {
    serve_with_tls(listener, None, router, limits, shutdown).await;
}

/// Like [`serve`], over TLS if `tls` is set.
pub async fn serve_with_tls(
    listener: TcpListener,
    tls: Option<Arc<ReloadableTls>>,
    router: Router,
    limits: ListenerLimits,
    shutdown: impl Future<Output = ()>,
) {
    // Each connection has a receiver, which wakes it at shutdown and is dropped at its end.
    let wake_all = watch::Sender::new(());
    let stopping = Arc::new(AtomicBool::new(false));
    let uses_tls = tls.is_some();
    let handshaker = tls.map(|tls| Arc::new(Handshaker::new(tls)));
    let mut limiter = ConnectionLimiter::new(limits.connections_max, limits.unauthenticated_max);
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut shutdown => break,
        };
        let (stream, remote) = match accepted {
            Ok(connection) => connection,
            Err(error) => {
                // The usual cause is file descriptor exhaustion, so wait for connections to close.
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        set_socket_options(&stream);
        let Some(permit) = limiter.reserve().await else {
            if uses_tls {
                // Close without a 503. Sending one needs a TLS handshake, which would keep the excess connection open.
                tracing::debug!(%remote, "connection limit reached; closed a new TLS connection");
            } else {
                tokio::spawn(reject_connection(stream));
            }
            continue;
        };
        let authenticated = Arc::new(AtomicBool::new(false));
        let task = ConnectionTask {
            router: router.clone(),
            connection: Arc::new(ConnectionContext::new(remote, Arc::clone(&stopping), Arc::clone(&authenticated))),
            head_timeout: limits.head_timeout,
            wakeup: wake_all.subscribe(),
        };
        let serving = match &handshaker {
            Some(handshaker) => task.run_with_tls(stream, Arc::clone(handshaker)).boxed(),
            None => task.serve_http(Link::new(stream), Box::new(|| false)).boxed(),
        };
        limiter.spawn(permit, authenticated, serving);
    }
    drop(listener);
    stopping.store(true, Ordering::Release);
    wake_all.send_replace(());
    if tokio::time::timeout(limits.drain, wake_all.closed()).await.is_err() {
        tracing::warn!("shutdown grace period expired with connections still open");
    }
}

/// Marks a request's connection as authenticated, so that the listener does not close it to make room for new
/// connections. `extensions` are the request's extensions.
pub fn mark_authenticated(extensions: &Extensions) {
    if let Some(connection) = extensions.get::<Context>().and_then(|context| context.connection.as_ref()) {
        connection.mark_authenticated();
    }
}

/// Serves one accepted connection.
struct ConnectionTask {
    router: Router,
    connection: Arc<ConnectionContext>,
    head_timeout: Duration,
    /// Changes at shutdown.
    wakeup: watch::Receiver<()>,
}

impl ConnectionTask {
    async fn run_with_tls(self, stream: TcpStream, handshaker: Arc<Handshaker>) {
        let tls = Arc::clone(&handshaker.tls);
        // This counts the reloads of the certificates. It is read before the handshake, so that none is missed.
        let reloads = tls.reloads();
        // Boxed, so that the connection does not keep the memory of its handshake.
        let handshake = Box::pin(handshaker.accept(stream, self.connection.remote));
        let Some(link) = handshake.await.map(Link::new) else { return };
        // With mutual TLS, the handshake has already authenticated the client.
        if tls.is_mutual() {
            self.connection.mark_authenticated();
        }
        // After the TLS certificates are reloaded, close connections from other members so that they must pass a new
        // handshake. These connections are never idle, so a member whose CA was removed would otherwise stay connected.
        let needs_new_handshake = move || tls.is_mutual() && tls.reloads() != reloads;
        self.serve_http(link, Box::new(needs_new_handshake)).await;
    }

    /// Serves requests until the client disconnects, or until after a request for which `should_close` returns true.
    async fn serve_http(self, link: Link, should_close: Box<dyn Fn() -> bool + Send + Sync>) {
        let Self { router, connection, head_timeout, mut wakeup } = self;
        let server = HttpServer { router, connection, head_timeout, should_close };
        let mut serving = pin!(server.run(link));
        tokio::select! {
            biased;
            () = &mut serving => return,
            _ = wakeup.changed() => {}
        }
        serving.await;
    }
}

fn set_socket_options(stream: &TcpStream) {
    // Nagle's algorithm would delay small responses.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY");
    }
    // Disconnect a client that stops reading responses. It would otherwise count toward the connection limit forever.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(stream, TCP_USER_TIMEOUT_MS) {
        tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT");
    }
}

/// Responds with 503 without reading the request.
async fn reject_connection(mut stream: TcpStream) {
    let response = ApiError::unavailable("too many connections").into_closing_response();
    let written: io::Result<()> = async {
        stream.write_all(&response).await?;
        stream.shutdown().await
    }
    .await;
    if let Err(error) = written {
        tracing::debug!(%error, "failed to send 503 to a connection over the limit");
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn idle_connection_is_closed_after_the_head_timeout() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(socket.local_addr().unwrap()).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n").await.unwrap();
        let limits = ListenerLimits { head_timeout: Duration::from_millis(300), ..ListenerLimits::default() };
        let router = Router::new().fallback(move || tokio::time::sleep(limits.head_timeout));
        let started = std::time::Instant::now();
        let server = tokio::spawn(serve(socket, router, limits, std::future::pending()));
        let mut response = String::new();
        let read = tokio::time::timeout(Duration::from_secs(20), client.read_to_string(&mut response)).await;
        read.expect("the server should close the connection").unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(started.elapsed() >= 2 * limits.head_timeout, "the timeout restarts after each response");
        server.abort();
    }
}
