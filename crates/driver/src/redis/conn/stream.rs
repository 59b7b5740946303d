//! A TCP or TLS stream that limits reply sizes, so that a faulty server cannot exhaust the controller's memory.
//!
//! The `redis` crate parses a reply of any size, so the limit is enforced below it: [`Stream`] charges each read to a
//! [`Budget`], which the connection renews after each complete reply.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;

use super::tls::{config, explain};
use crate::redis::config::{Origin, RedisTls};

/// The bytes that each RESP line counts against the reply size limit, in addition to its length. They account for the
/// parser's memory: even `*1\r\n` allocates space for four values.
const LINE_BYTES: u64 = 80;

/// Counts the bytes of a server's reply and enforces the reply size limit.
#[derive(Debug)]
pub(crate) struct Budget {
    limit: AtomicU64,
    consumed: AtomicU64,
    /// Whether the last read may have ended in the middle of a CRLF.
    ends_with_cr: AtomicBool,
    exceeded: AtomicBool,
}

impl Budget {
    pub fn new(limit: u64) -> Arc<Self> {
        Arc::new(Self {
            limit: AtomicU64::new(limit),
            consumed: AtomicU64::new(0),
            ends_with_cr: AtomicBool::new(false),
            exceeded: AtomicBool::new(false),
        })
    }

    /// Raises the limit. Never lowers it.
    pub fn raise(&self, limit: u64) {
        self.limit.fetch_max(limit, Ordering::Relaxed);
    }

    /// Resets the count of received bytes after a complete reply.
    pub fn renew(&self) {
        self.consumed.store(0, Ordering::Relaxed);
    }

    /// Returns an error message if the limit was exceeded.
    pub fn error(&self) -> Option<String> {
        let limit = self.limit.load(Ordering::Relaxed);
        let text = || format!("reply too large: more than {limit} bytes");
        self.exceeded.load(Ordering::Acquire).then(text)
    }

    /// Charges received bytes, plus `LINE_BYTES` for each CRLF. Fails if that exceeds the limit.
    fn consume(&self, bytes: &[u8]) -> io::Result<()> {
        let follows_cr = self.ends_with_cr.swap(bytes.ends_with(b"\r"), Ordering::Relaxed);
        let split_line = u64::from(follows_cr && bytes.starts_with(b"\n"));
        let lines = split_line + memchr::memmem::find_iter(bytes, b"\r\n").count() as u64;
        let bytes = bytes.len() as u64 + lines * LINE_BYTES;
        if self.consumed.fetch_add(bytes, Ordering::Relaxed) + bytes <= self.limit.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.exceeded.store(true, Ordering::Release);
        Err(io::Error::other("reply too large"))
    }
}

/// A connection to a server.
pub(crate) struct Stream {
    transport: Transport,
    budget: Arc<Budget>,
    /// Whether the settings come from a file or from flags. TLS errors name the setting in that place.
    origin: Origin,
}

enum Transport {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    /// Wraps `tcp`, performing a TLS handshake if `tls` is set. The server's certificate must match `name`.
    pub async fn new(
        tcp: TcpStream,
        tls: Option<&RedisTls>,
        origin: Origin,
        name: &str,
        budget: Arc<Budget>,
    ) -> Result<Self, String> {
        let Some(tls) = tls else { return Ok(Self { transport: Transport::Plain(tcp), budget, origin }) };
        let name = ServerName::try_from(name.to_owned()).map_err(|error| format!("TLS: {name:?}: {error}"))?;
        let config = config(tls, origin).map_err(|error| format!("TLS: {error}"))?;
        let connected =
            TlsConnector::from(Arc::new(config)).connect(name, tcp).await.map_err(|error| explain(error, origin));
        let transport = Transport::Tls(Box::new(connected.map_err(|error| format!("TLS: {error}"))?));
        Ok(Self { transport, budget, origin })
    }
}

impl AsyncRead for Stream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let origin = self.origin;
        let before = buf.filled().len();
        ready!(match &mut self.transport {
            Transport::Plain(tcp) => Pin::new(tcp).poll_read(cx, buf),
            Transport::Tls(tls) => Pin::new(tls).poll_read(cx, buf).map_err(|error| explain(error, origin)),
        })?;
        Poll::Ready(self.budget.consume(&buf.filled()[before..]))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        match &mut self.transport {
            Transport::Plain(tcp) => Pin::new(tcp).poll_write(cx, bytes),
            Transport::Tls(tls) => Pin::new(tls).poll_write(cx, bytes),
        }
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Plain(tcp) => Pin::new(tcp).poll_flush(cx),
            Transport::Tls(tls) => Pin::new(tls).poll_flush(cx),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match &mut self.transport {
            Transport::Plain(tcp) => Pin::new(tcp).poll_shutdown(cx),
            Transport::Tls(tls) => Pin::new(tls).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: u64 = 1 << 20;

    /// Returns how many copies of `chunk` fit in the budget.
    fn consumed(chunk: &[u8]) -> usize {
        let budget = Budget::new(LIMIT);
        (0..LIMIT).take_while(|_| budget.consume(chunk).is_ok()).count()
    }

    #[test]
    fn budget_bounds_memory_of_many_small_values() {
        assert_eq!(consumed(&[b'x'; 1024]), 1024);
        // Each `*1` line makes the parser allocate a `Vec`, which has room for at least four values.
        let lists = consumed(b"*1\r\n");
        let memory = lists * 4 * size_of::<redis::Value>();
        assert!(memory as u64 <= 3 * LIMIT, "{memory} bytes");
        let budget = Budget::new(LIMIT);
        let bytewise = (0..LIMIT).take_while(|_| b"*1\r\n".chunks(1).all(|byte| budget.consume(byte).is_ok())).count();
        assert_eq!(bytewise, lists, "the cost must not depend on read boundaries");
    }

    #[test]
    fn largest_key_listing_fits_default_budget() {
        // Simulate the key names of the largest action: 1024 slots, each with ten names of 100 bytes.
        let name = format!("$100\r\n{}\r\n", "k".repeat(100));
        let budget = Budget::new(crate::redis::RedisSettings::default().reply_bytes);
        budget.consume(name.repeat(1024 * 10).as_bytes()).unwrap();
    }
}
