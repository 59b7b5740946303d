//! A connection to one server.
//!
//! This wraps the `redis` crate. It checks the resolved address against the allowlist, limits reply sizes, and returns
//! a separate result for each pipelined command. It never retries. A timeout closes the connection, because the server
//! may still execute the command.
//!
//! A connection belongs to the Raft leader term in which it was opened, and all calls fail when that term ends. Any
//! failure except an error reply *breaks* the connection for good, and the pool then opens a new one.
//!
//! A server that is full, or that differs in its use of TLS, just closes the connection. After such a failure, this
//! file opens a short extra connection to find the cause for the error message.

use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::{Cmd, Pipeline, RedisError, Value};
use slotkeeper_core::domain::{Host, NodeId};
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{Instant, timeout};

use super::diagnosis::{detect_tls_mismatch, read_refusal};
use super::error::{ConnectionError, ErrorReply, Reply};
use super::handshake::{describe_timeout, escape_error, explain_failure, open_tcp, run_handshake};
use super::log::Changes;
use super::reply::{command, text};
use super::stream::Budget;
use super::tcp::{self, format_address};
use crate::nodes::NodesError;
use crate::redis::config::{Credentials, Origin, RedisSettings};

/// The timeout for checking whether a server accepts TCP connections.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(300);

/// A multiplexed connection to one server. Concurrent calls are executed in order.
pub struct Connection {
    address: String,
    /// The TOML table that configures access to this server, such as `[redis]`. Error messages name it.
    table: String,
    /// Whether the settings come from a file or from flags. Error messages name the setting in that place.
    origin: Origin,
    inner: MultiplexedConnection,
    /// The task that reads replies. It is aborted on drop.
    reader: AbortHandle,
    /// Counts the bytes received since the last complete reply. The stream fails if they exceed the reply size limit,
    /// so that a faulty server cannot exhaust this process's memory.
    budget: Arc<Budget>,
    socket_addr: SocketAddr,
    tls: bool,
    timeout: Duration,
    /// The shortest observed round trip, or `u64::MAX` before the first reply.
    min_rtt_ns: AtomicU64,
    term_ended: watch::Receiver<bool>,
    broken: AtomicBool,
    /// Whether the server has replied, to `AUTH` or to a call. If so, it speaks the protocol and has admitted us.
    has_replied: AtomicBool,
    /// If a timeout closed the connection, the length of that timeout in milliseconds.
    timed_out_ms: OnceLock<u128>,
    /// The number of calls that have not received their reply. A call that is cancelled or fails stays counted.
    waiting: AtomicUsize,
    /// The node ID that the server has confirmed on this connection.
    node_id: OnceLock<NodeId>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Connection {
    /// Connects to an allowed address of `host` and authenticates. All calls fail once `term_ended` is true.
    ///
    /// # Errors
    /// Fails if the address is not allowed, the server is unreachable or rejects the credentials, or the term ends.
    pub async fn dial(
        settings: &RedisSettings,
        credentials: Option<&Credentials>,
        (host, port): (&Host, u16),
        term_ended: watch::Receiver<bool>,
    ) -> Result<Self, ConnectionError> {
        let mut receiver = term_ended.clone();
        tokio::select! {
            _ = receiver.wait_for(|term_ended| *term_ended) => Err(ConnectionError::SteppedDown),
            result = Self::connect(settings, credentials, (host, port), term_ended) => result,
        }
    }

    /// Opens the TCP connection and runs the TLS handshake and `AUTH`, all within `connect_timeout`.
    async fn connect(
        settings: &RedisSettings,
        credentials: Option<&Credentials>,
        (host, port): (&Host, u16),
        term_ended: watch::Receiver<bool>,
    ) -> Result<Self, ConnectionError> {
        let deadline = Instant::now() + settings.connect_timeout;
        let (tcp, socket_addr) = open_tcp(settings, (host, port), deadline).await?;
        let budget = Budget::new(settings.reply_bytes);
        let handshake = run_handshake(settings, credentials, (host, port), tcp, &budget, deadline).await;
        let (connection, reader) = match handshake {
            Ok(handshake) => handshake,
            Err(error) => {
                return Err(explain_failure(error, settings, (host, port), socket_addr, &budget, deadline).await);
            }
        };
        let (_, tls) = settings.access(host, port);
        Ok(Self {
            inner: connection,
            reader,
            budget,
            socket_addr,
            tls: tls.is_some(),
            timeout: settings.call_timeout,
            min_rtt_ns: AtomicU64::new(u64::MAX),
            term_ended,
            broken: AtomicBool::new(false),
            has_replied: AtomicBool::new(credentials.is_some()),
            timed_out_ms: OnceLock::new(),
            waiting: AtomicUsize::new(0),
            node_id: OnceLock::new(),
            address: format_address(host, port),
            table: settings.table(host, port),
            origin: settings.origin,
        })
    }

    /// Fails unless the server has the node ID `expected`. Only the first successful check sends a command.
    pub(super) async fn check_node_id(&self, expected: &NodeId) -> Result<(), ConnectionError> {
        if self.node_id.get() == Some(expected) {
            return Ok(());
        }
        let reply = self.call(&command(&["CLUSTER", "MYID"])).await?;
        let found = text(&reply).and_then(|id| NodeId::new(id).ok()).ok_or_else(|| self.unexpected("a node ID"))?;
        if found != *expected {
            return Err(ConnectionError::OtherNode {
                address: self.address.clone(),
                expected: expected.clone(),
                found,
            });
        }
        self.node_id.get_or_init(|| found);
        Ok(())
    }

    /// Returns the IP address to which the host name was resolved.
    pub(crate) const fn ip(&self) -> std::net::IpAddr {
        self.socket_addr.ip()
    }

    /// Returns the server's `host:port`.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns whether the connection has failed or the Raft leader term that opened it has ended. If so, all further
    /// calls fail.
    #[must_use]
    pub fn is_broken(&self) -> bool {
        self.broken.load(Ordering::Acquire) || *self.term_ended.borrow()
    }

    /// Returns whether the connection is neither broken nor known to have been closed by the server.
    pub(in crate::redis) fn is_reusable(&self) -> bool {
        !self.is_broken() && !self.reader.is_finished()
    }

    /// Returns whether the server has ever replied on this connection.
    pub(crate) fn has_replied(&self) -> bool {
        self.has_replied.load(Ordering::Relaxed)
    }

    /// Returns whether a reply is outstanding, including for a cancelled call.
    #[must_use]
    pub fn is_waiting(&self) -> bool {
        self.waiting.load(Ordering::Acquire) > 0
    }

    /// Sends one command with the default timeout.
    ///
    /// # Errors
    /// Fails if the connection fails or the server returns an error reply.
    pub async fn call(&self, command: &Cmd) -> Result<Value, ConnectionError> {
        self.request(command, self.timeout).await?.map_err(|reply| self.reply_error(reply))
    }

    /// Sends one command and returns its reply, which may be an error reply.
    ///
    /// # Errors
    /// Fails if no reply arrives. The server may still have executed the command.
    pub async fn request(&self, command: &Cmd, time_limit: Duration) -> Result<Reply, ConnectionError> {
        let mut connection = self.inner.clone();
        // Log the command if it changes the server. `changes` also logs when such a command fails or gets no reply.
        let changes = Changes::log(&self.address, std::slice::from_ref(command));
        let result = self.await_reply(time_limit, connection.send_packed_command(command)).await;
        let value = result.inspect_err(|_| changes.log_no_reply(&self.address))?;
        Ok(reply(value).inspect_err(|error| changes.log_error_reply(&self.address, error)))
    }

    /// Sends a pipeline and returns one reply per command. An error reply does not stop later commands.
    ///
    /// # Errors
    /// Fails if a reply is missing. The server may have executed any number of the commands.
    pub async fn pipeline(&self, commands: Vec<Cmd>, time_limit: Duration) -> Result<Vec<Reply>, ConnectionError> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        let changes = Changes::log(&self.address, &commands);
        let count = commands.len();
        let mut pipeline = Pipeline::with_capacity(count);
        for command in commands {
            pipeline.add_command(command);
        }
        let mut connection = self.inner.clone();
        let result = self.await_reply(time_limit, connection.send_packed_commands(&pipeline, 0, count)).await;
        let values = result.inspect_err(|_| changes.log_no_reply(&self.address))?;
        if values.len() != count {
            self.broken.store(true, Ordering::Release);
            let reason = format!("expected {count} replies to a pipeline, but received {}", values.len());
            return Err(ConnectionError::Lost { address: self.address.clone(), reason });
        }
        let replies: Vec<Reply> = values.into_iter().map(reply).collect();
        if let Some(error) = replies.iter().find_map(|reply| reply.as_ref().err()) {
            changes.log_error_reply(&self.address, error);
        }
        Ok(replies)
    }

    /// Returns the default reply timeout.
    #[must_use]
    pub const fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Returns the shortest observed round-trip time, or zero before the first reply.
    pub(crate) fn rtt(&self) -> Duration {
        match self.min_rtt_ns.load(Ordering::Relaxed) {
            u64::MAX => Duration::ZERO,
            rtt => Duration::from_nanos(rtt),
        }
    }

    /// Converts an error reply to an error that names this server.
    #[must_use]
    pub fn reply_error(&self, reply: ErrorReply) -> ConnectionError {
        if reply.is_denied() {
            return ConnectionError::Denied {
                address: self.address.clone(),
                reason: reply.to_string(),
                table: self.table.clone(),
            };
        }
        ConnectionError::Server { address: self.address.clone(), reply }
    }

    /// Returns the error for a malformed reply.
    #[must_use]
    pub fn unexpected(&self, expected: &str) -> ConnectionError {
        ConnectionError::Lost { address: self.address.clone(), reason: format!("malformed reply: expected {expected}") }
    }

    /// Runs `call` until it ends, `time_limit` passes or the term ends. Any failure breaks the connection, also for
    /// concurrent calls. An error reply counts as a success here.
    async fn await_reply<T>(
        &self,
        time_limit: Duration,
        call: impl Future<Output = Result<T, RedisError>>,
    ) -> Result<T, ConnectionError> {
        let mut term_ended = self.term_ended.clone();
        if *term_ended.borrow() {
            return Err(ConnectionError::SteppedDown);
        }
        if self.is_broken() {
            let reason = self
                .timed_out_ms
                .get()
                .map_or_else(|| "an earlier command on this connection failed".to_owned(), |ms| describe_timeout(*ms));
            return Err(ConnectionError::Lost { address: self.address.clone(), reason });
        }
        self.waiting.fetch_add(1, Ordering::AcqRel);
        let started = Instant::now();
        let result = tokio::select! {
            biased;
            _ = term_ended.wait_for(|term_ended| *term_ended) => None,
            result = timeout(time_limit, call) => Some(result),
        };
        let error = match result {
            None => ConnectionError::SteppedDown,
            Some(Ok(Ok(value))) => {
                self.record_reply(started);
                return Ok(value);
            }
            Some(Ok(Err(error))) => self.explain_disconnect(&error).await,
            Some(Err(_elapsed)) => {
                let timeout_ms = *self.timed_out_ms.get_or_init(|| time_limit.as_millis());
                ConnectionError::Timeout { address: self.address.clone(), timeout_ms }
            }
        };
        self.broken.store(true, Ordering::Release);
        // Stop the reader task, so that a late reply to the failed call is never read.
        self.reader.abort();
        Err(error)
    }

    fn record_reply(&self, sent_at: Instant) {
        self.waiting.fetch_sub(1, Ordering::AcqRel);
        self.has_replied.store(true, Ordering::Relaxed);
        self.budget.renew();
        self.min_rtt_ns.fetch_min(nanoseconds(sent_at.elapsed()), Ordering::Relaxed);
    }

    /// Returns the error for a connection that ended during a call. Without credentials, the handshake sends nothing,
    /// so a server that refuses new clients is noticed only here, at the first call.
    async fn explain_disconnect(&self, error: &RedisError) -> ConnectionError {
        let address = self.address.clone();
        if !self.has_replied.load(Ordering::Relaxed)
            && !self.has_timed_out()
            && let Some(reply) = read_refusal(self.socket_addr).await
        {
            return ConnectionError::Server { address, reply };
        }
        ConnectionError::Lost { address, reason: self.describe_disconnect(error).await }
    }

    /// Returns the most specific known cause of a lost connection.
    async fn describe_disconnect(&self, error: &RedisError) -> String {
        if let Some(error) = self.budget.error() {
            return error;
        }
        // A concurrent call timed out and closed the connection.
        if let Some(ms) = self.timed_out_ms.get() {
            return describe_timeout(*ms);
        }
        let reason = escape_error(error);
        if self.has_replied.load(Ordering::Relaxed) {
            return reason;
        }
        let mismatch = detect_tls_mismatch(self.socket_addr, self.tls, self.origin, &self.table).await;
        let detail = mismatch.as_deref().unwrap_or("check that it is a Redis server and that the TLS settings match");
        format!("{reason}; {detail}")
    }

    /// Allows replies of up to `bytes` from now on.
    pub(crate) fn raise_reply_limit(&self, bytes: u64) {
        self.budget.raise(bytes);
    }

    /// Whether a timeout closed this connection.
    pub(in crate::redis) fn has_timed_out(&self) -> bool {
        self.timed_out_ms.get().is_some()
    }
}

/// Explains why a server did not reply within `time_limit`. Returns `None` if it does not accept connections either.
pub(crate) async fn diagnose_timeout(
    settings: &RedisSettings,
    (host, port): (&Host, u16),
    time_limit: Duration,
) -> Option<NodesError> {
    let (_, socket_addr) = timeout(ACCEPT_TIMEOUT, tcp::connect(&settings.networks, host, port)).await.ok()?.ok()?;
    // A server without TLS treats a TLS handshake as an incomplete command and waits for more input.
    let is_encrypted = settings.access(host, port).1.is_some();
    let mismatch = if is_encrypted {
        detect_tls_mismatch(socket_addr, true, settings.origin, &settings.table(host, port)).await
    } else {
        None
    };
    let unresponsive = || NodesError::Unresponsive(describe_timeout(time_limit.as_millis()));
    Some(mismatch.map_or_else(unresponsive, NodesError::Unavailable))
}

fn nanoseconds(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// Separates an error reply from a value.
pub(crate) fn reply(value: Value) -> Reply {
    match value {
        Value::ServerError(error) => Err(ErrorReply::from(&error)),
        value => Ok(value),
    }
}
