//! The TLS handshake of an accepted connection.
//!
//! The listener calls `Handshaker::accept` for each connection on a port with TLS. A client that sends plain HTTP
//! instead gets an error response that tells it to use HTTPS.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use crate::server::error::ApiError;
use crate::tls::ReloadableTls;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between warnings about failed handshakes. Without it, any client could flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The first byte of a TLS connection (RFC 8446, section 5.1).
const HANDSHAKE_RECORD: u8 = 22;

/// Performs the handshakes of one listener and logs their failures.
pub struct Handshaker {
    pub tls: Arc<ReloadableTls>,
    last_warning: Mutex<Option<Instant>>,
}

impl Handshaker {
    pub const fn new(tls: Arc<ReloadableTls>) -> Self {
        Self { tls, last_warning: Mutex::new(None) }
    }

    /// Returns `None` if the handshake fails or times out.
    pub async fn accept(&self, stream: TcpStream, remote: SocketAddr) -> Option<TlsStream<TcpStream>> {
        let error = match tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(stream)).await {
            Ok(Ok(stream)) => return stream,
            Ok(Err(error)) => error,
            Err(elapsed) => elapsed.into(),
        };
        // Only the port for the other Raft members uses mutual TLS.
        let listener = if self.tls.is_mutual() { "peer" } else { "api" };
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(listener, %remote, %error, "TLS handshake failed");
        } else {
            tracing::debug!(listener, %remote, %error, "TLS handshake failed");
        }
        None
    }

    /// Returns `Ok(None)` if the client has disconnected without sending anything.
    async fn handshake(&self, mut stream: TcpStream) -> io::Result<Option<TlsStream<TcpStream>>> {
        let mut first = [0];
        if stream.peek(&mut first).await.unwrap_or(0) == 0 {
            // This is not a failed handshake: TCP health checks disconnect without sending data.
            return Ok(None);
        }
        if first[0] == HANDSHAKE_RECORD {
            return self.tls.accept(stream).await.map(Some);
        }
        // Read the plaintext request first. Closing a socket with unread data resets the connection, and the client
        // could then miss the error response.
        let _length = stream.read(&mut vec![0; 16 << 10]).await?;
        let error = ApiError::malformed("this port requires TLS; use an https:// URL");
        stream.write_all(&error.into_closing_response()).await?;
        Err(io::Error::other("the client sent plaintext"))
    }
}
