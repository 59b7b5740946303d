//! Finds the cause when a connection has failed without a clear error. Each test opens a plain TCP connection of its
//! own.

use std::net::SocketAddr;
use std::time::Duration;

use slotkeeper_core::domain::Condition;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};

use super::error::ErrorReply;
use crate::redis::config::Origin;

/// The timeout of the extra connection that a diagnosis opens.
const PROBE_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a server may take to refuse a connection, in addition to the round trip.
const REFUSAL_WAIT: Duration = Duration::from_millis(100);
/// How much of a refusal is read. Its beginning is enough to recognize it.
const REFUSAL_MAX_BYTES: usize = 200;

/// Returns the error with which the server closes new connections, such as `ERR max number of clients reached`. A
/// client that has already sent a command sees only a closed connection, or takes the error for a rejected password.
pub(super) async fn read_refusal(address: SocketAddr) -> Option<ErrorReply> {
    let started = Instant::now();
    let mut tcp = timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await.ok()?.ok()?;
    let mut bytes = [0; REFUSAL_MAX_BYTES];
    // A server that accepts the connection sends nothing, so the timeout means that there is no refusal. The time that
    // connecting took serves as the round trip.
    let length = timeout(started.elapsed() + REFUSAL_WAIT, tcp.read(&mut bytes)).await.ok()?.ok()?;
    let reply = ErrorReply::parse(String::from_utf8_lossy(&bytes[..length]).lines().next()?)?;
    (reply.condition() == Condition::RefusingConnections).then_some(reply)
}

/// Returns a message if the server's use of TLS differs from `tls`. `table` names the configuration table to change.
pub(super) async fn detect_tls_mismatch(address: SocketAddr, tls: bool, origin: Origin, table: &str) -> Option<String> {
    // Test for the protocol that is not configured. A server without TLS replies to a plaintext `PING`, and a TLS
    // server replies to a malformed handshake with an alert. The bytes are a TLS record with an empty `ClientHello`.
    let request: &[u8] = if tls { b"PING\r\n" } else { &[0x16, 3, 1, 0, 4, 1, 0, 0, 0] };
    let first = async {
        let mut tcp = TcpStream::connect(address).await.ok()?;
        tcp.write_all(request).await.ok()?;
        let mut byte = [0];
        tcp.read_exact(&mut byte).await.ok()?;
        Some(byte[0])
    };
    match (tls, timeout(PROBE_TIMEOUT, first).await.ok()??) {
        (true, b'+' | b'-') => {
            let fix = origin.select(format!("remove tls from {table}"), "omit --tls".to_owned());
            Some(format!("the server does not use TLS: {fix}, or enable TLS on the server"))
        }
        // These are the types of the TLS records for an alert and a handshake.
        (false, 0x15 | 0x16) => {
            let fix = origin.select(format!("set tls in {table}"), "pass --tls".to_owned());
            Some(format!("the server requires TLS: {fix}"))
        }
        _ => None,
    }
}
