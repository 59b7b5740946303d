//! The accept loop, with connection limits, timeouts and graceful shutdown.
//!
//! The application runs it once for the API port, and once for the port on which the Raft members talk to each other.
//! Each accepted connection needs a permit from the connection limiter. It then gets its own task, which performs the
//! TLS handshake and serves HTTP/1 requests with the given router.

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{Extensions, HeaderValue, Request};
use futures::TryFutureExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tower::ServiceExt;

use crate::server::conn::context::{ConnectionContext, Context};
use crate::server::conn::handshake::Handshaker;
use crate::server::conn::limiter::ConnectionLimiter;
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

/// Size of hyper's buffer for the request line and headers. It is larger than the validation middleware's limits, so
/// that most oversized requests reach the middleware and get a specific error. Requests that hyper rejects itself get a
/// status without a body. hyper's default limit of 100 headers is kept, because raising it costs
/// an allocation per request.
const HEAD_READ_MAX_BYTES: usize = 128 * 1024;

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
    let graceful = GracefulShutdown::new();
    let (stop, stopping) = watch::channel(false);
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
        let Some(permit) = limiter.reserve().await else {
            if uses_tls {
                // Close without a 503. Sending one needs a TLS handshake, which would keep the excess connection open.
                tracing::debug!(%remote, "connection limit reached; closed a new TLS connection");
            } else {
                tokio::spawn(reject_connection(stream));
            }
            continue;
        };
        let task = ConnectionTask {
            remote,
            router: router.clone(),
            limits,
            stopping: stopping.clone(),
            watcher: graceful.watcher(),
            authenticated: Arc::default(),
        };
        limiter.spawn(permit, Arc::clone(&task.authenticated), task.run(stream, handshaker.clone()));
    }
    drop(listener);
    stop.send_replace(true);
    if tokio::time::timeout(limits.drain, graceful.shutdown()).await.is_err() {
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
    remote: SocketAddr,
    router: Router,
    limits: ListenerLimits,
    /// Becomes true at shutdown, which ends long polls.
    stopping: watch::Receiver<bool>,
    /// Lets the graceful shutdown close this connection after its current request, and wait for that.
    watcher: Watcher,
    /// Shared with the limiter, which may evict the connection until this is set.
    authenticated: Arc<AtomicBool>,
}

impl ConnectionTask {
    async fn run(self, stream: TcpStream, handshaker: Option<Arc<Handshaker>>) {
        set_socket_options(&stream);
        let Some(handshaker) = handshaker else { return self.serve_http(stream, || false).await };
        let tls = Arc::clone(&handshaker.tls);
        // This counts the reloads of the certificates. It is read before the handshake, so that none is missed.
        let reloads = tls.reloads();
        // Box the large TLS state. Stored inline, it would increase the size of this future for plaintext connections
        // too.
        let Some(stream) = Box::pin(handshaker.accept(stream, self.remote)).await.map(Box::new) else { return };
        // With mutual TLS, the handshake has already authenticated the client.
        self.authenticated.store(tls.is_mutual(), Ordering::Relaxed);
        // After the TLS certificates are reloaded, close connections from other members so that they must pass a new
        // handshake. These connections are never idle, so a member whose CA was removed would otherwise stay connected.
        let needs_new_handshake = move || tls.is_mutual() && tls.reloads() != reloads;
        self.serve_http(stream, needs_new_handshake).await;
    }

    /// Serves requests until the client disconnects, or until after a request for which `should_close` returns true.
    async fn serve_http(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        should_close: impl Fn() -> bool + Send + 'static,
    ) {
        let Self { remote, router, limits, stopping, watcher, authenticated } = self;
        let shared = Arc::new(ConnectionContext::new(remote, stopping, authenticated));
        let service = service_fn(move |mut request: Request<Incoming>| {
            let context = Context { connection: Some(Arc::clone(&shared)), ..Context::default() };
            request.extensions_mut().insert(context);
            let close = should_close();
            router.clone().oneshot(request.map(Body::new)).map_ok(move |mut response| {
                if close {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            })
        });
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits.head_timeout)
            .max_buf_size(HEAD_READ_MAX_BYTES)
            .serve_connection(TokioIo::new(stream), service);
        if let Err(error) = watcher.watch(connection).await {
            tracing::debug!(%remote, %error, "connection closed with an error");
        }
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
