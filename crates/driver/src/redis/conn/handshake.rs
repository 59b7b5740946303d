//! The steps of opening a connection: TCP, the TLS handshake and `AUTH`, and finding the cause if the handshake fails.

use std::net::SocketAddr;
use std::sync::Arc;

use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, ErrorKind, RedisConnectionInfo, RedisError};
use slotkeeper_core::domain::Host;
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout_at};

use super::diagnosis::{detect_tls_mismatch, read_refusal};
use super::error::ConnectionError;
use super::stream::{Budget, Stream};
use super::tcp::{self, format_address};
use crate::redis::config::{Credentials, RedisSettings};

/// Connects to an allowed address of `host`. Returns the stream and that address.
pub(super) async fn open_tcp(
    settings: &RedisSettings,
    (host, port): (&Host, u16),
    deadline: Instant,
) -> Result<(TcpStream, SocketAddr), ConnectionError> {
    let unreachable = |reason: String| ConnectionError::Unreachable { address: format_address(host, port), reason };
    let Ok(connected) = timeout_at(deadline, tcp::connect(&settings.networks, host, port)).await else {
        return Err(unreachable(format!("no connection within {} ms", settings.connect_timeout.as_millis())));
    };
    let (tcp, socket_addr) = connected?;
    tcp.set_nodelay(true).map_err(|error| unreachable(error.to_string()))?;
    Ok((tcp, socket_addr))
}

/// Runs the TLS handshake and `AUTH`, each if it is configured. Returns the connection and the task that reads its
/// replies.
pub(super) async fn run_handshake(
    settings: &RedisSettings,
    credentials: Option<&Credentials>,
    (host, port): (&Host, u16),
    tcp: TcpStream,
    budget: &Arc<Budget>,
    deadline: Instant,
) -> Result<(MultiplexedConnection, AbortHandle), ConnectionError> {
    let unreachable = |reason: String| ConnectionError::Unreachable { address: format_address(host, port), reason };
    let (_, tls) = settings.access(host, port);
    let name = tls.and_then(|tls| tls.server_name.as_deref()).unwrap_or(host.as_str());
    let handshake = async {
        let stream = Stream::new(tcp, tls, settings.origin, name, Arc::clone(budget)).await.map_err(&unreachable)?;
        let session = session(credentials);
        // Disable the timeouts of the `redis` crate. Each call applies its own.
        let config = AsyncConnectionConfig::new().set_connection_timeout(None).set_response_timeout(None);
        match MultiplexedConnection::new_with_config(&session, stream, config).await {
            Ok((connection, reader)) => Ok((connection, tokio::spawn(reader).abort_handle())),
            Err(error) if error.kind() == ErrorKind::AuthenticationFailed => {
                let user = credentials.and_then(|credentials| credentials.username.as_deref()).unwrap_or("default");
                Err(ConnectionError::Denied {
                    address: format_address(host, port),
                    reason: format!("user {user:?}: {}", escape_error(&error)),
                    table: settings.table(host, port),
                })
            }
            Err(error) => Err(unreachable(escape_error(&error))),
        }
    };
    let result = timeout_at(deadline, handshake).await;
    result.unwrap_or_else(|_| Err(unreachable(describe_timeout(settings.connect_timeout.as_millis()))))
}

/// Replaces the `error` of a failed handshake with its most specific cause. Opens short extra connections to find it.
pub(super) async fn explain_failure(
    error: ConnectionError,
    settings: &RedisSettings,
    (host, port): (&Host, u16),
    socket_addr: SocketAddr,
    budget: &Budget,
    deadline: Instant,
) -> ConnectionError {
    let address = format_address(host, port);
    // A server that refuses all new clients, for example at `maxclients`, looks like a lost connection or a wrong
    // password.
    let has_time_left = Instant::now() < deadline;
    if has_time_left && let Some(reply) = read_refusal(socket_addr).await {
        return ConnectionError::Server { address, reply };
    }
    let ConnectionError::Unreachable { reason, .. } = error else { return error };
    let (_, tls) = settings.access(host, port);
    let table = settings.table(host, port);
    let tls_mismatch = detect_tls_mismatch(socket_addr, tls.is_some(), settings.origin, &table).await;
    let reason = match (budget.error(), tls_mismatch) {
        (Some(oversized_reply), _) => oversized_reply,
        (None, Some(mismatch)) => format!("{reason}; {mismatch}"),
        (None, None) => reason,
    };
    ConnectionError::Unreachable { address, reason }
}

/// Returns what the `redis` crate sends when it connects: only `AUTH`, if there are credentials.
fn session(credentials: Option<&Credentials>) -> RedisConnectionInfo {
    // Servers before 7.2 do not support `CLIENT SETINFO`.
    let mut session = RedisConnectionInfo::default().set_skip_set_lib_name();
    if let Some(credentials) = credentials {
        session = session.set_password(credentials.password.expose());
        if let Some(username) = &credentials.username {
            session = session.set_username(username);
        }
    }
    session
}

pub(super) fn describe_timeout(ms: u128) -> String {
    format!("the server did not reply within {ms} ms")
}

/// Escapes control characters, because the message can quote an untrusted server.
pub(super) fn escape_error(error: &RedisError) -> String {
    error.to_string().escape_debug().to_string()
}
