//! The accept loop, with connection limits, timeouts and graceful shutdown.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::graceful::{GracefulShutdown, Watcher};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tower::ServiceExt;

use crate::server::conn::context::{Connection, Context};
use crate::server::conn::framing::{self, MonitoredStream};
use crate::server::error::ApiError;

/// Limits and timeouts of a listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Maximum concurrent connections. Further connections receive a 503 and are closed.
    pub connections_max: usize,
    /// Timeout for reading request headers. Also limits how long a connection may be idle.
    pub head_timeout: Duration,
    /// Grace period for in-flight requests during shutdown.
    pub drain: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self { connections_max: 12_000, head_timeout: Duration::from_secs(10), drain: Duration::from_secs(2) }
    }
}

/// How long sent data may remain unacknowledged before the connection is dropped.
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT_MS: u32 = 30_000;

/// Size of hyper's header buffer. It exceeds the middleware's limits so that most oversized requests get a specific
/// error; [`MonitoredStream`] adds a generic one to hyper's own rejections. hyper's limit of 100 headers is left
/// unchanged because raising it costs an allocation per request.
const HEAD_READ_MAX_BYTES: usize = 128 * 1024;

/// Serves `router` until `shutdown` resolves, then ends long polls and waits up to `limits.drain` for in-flight
/// requests.
pub async fn serve(listener: TcpListener, router: Router, limits: Limits, shutdown: impl Future<Output = ()>) {
    let graceful = GracefulShutdown::new();
    let (stop, stopping) = watch::channel(false);
    let permits = Arc::new(Semaphore::new(limits.connections_max));
    let mut shutdown = pin!(shutdown);
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut shutdown => break,
        };
        match accepted {
            Ok((stream, _)) => match Arc::clone(&permits).try_acquire_owned() {
                Ok(permit) => {
                    let (stopping, watcher) = (stopping.clone(), graceful.watcher());
                    tokio::spawn(serve_connection(stream, router.clone(), limits, stopping, watcher, permit));
                }
                Err(_) => drop(tokio::spawn(reject_connection(stream))),
            },
            Err(error) => {
                // The usual cause is file descriptor exhaustion, so wait for connections to close.
                tracing::warn!(%error, "failed to accept connection");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    stop.send_replace(true);
    if tokio::time::timeout(limits.drain, graceful.shutdown()).await.is_err() {
        tracing::warn!("shutdown grace period expired with connections still open");
    }
}

async fn serve_connection(
    stream: TcpStream,
    router: Router,
    limits: Limits,
    stopping: watch::Receiver<bool>,
    watcher: Watcher,
    permit: OwnedSemaphorePermit,
) {
    // Nagle's algorithm would delay small responses.
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "failed to set TCP_NODELAY");
    }
    // A client that stops reading must not hold its connection permit forever.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::net::sockopt::set_tcp_user_timeout(&stream, TCP_USER_TIMEOUT_MS) {
        tracing::debug!(%error, "failed to set TCP_USER_TIMEOUT");
    }
    let stream = MonitoredStream::new(stream);
    let shared = Arc::new(Connection::new(stream.framing(), stopping));
    let service = service_fn(move |mut request: Request<Incoming>| {
        let context = Context { connection: Some(Arc::clone(&shared)), ..Context::default() };
        request.extensions_mut().insert(context);
        router.clone().oneshot(request.map(Body::new))
    });
    let connection = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout)
        .max_buf_size(HEAD_READ_MAX_BYTES)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = watcher.watch(connection).await {
        tracing::debug!(%error, "connection closed with an error");
    }
    drop(permit);
}

/// Responds with 503 without reading the request.
async fn reject_connection(mut stream: TcpStream) {
    const HEAD: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nconnection: close\r\n";
    let response = framing::with_problem(HEAD, ApiError::unavailable("too many connections"));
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
        let limits = Limits { head_timeout: Duration::from_millis(300), ..Limits::default() };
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
