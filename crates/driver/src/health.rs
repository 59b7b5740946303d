//! Probes, flushes and promotes cache servers. Every call opens a new connection, as a new client would.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use redis::Value;
use slotkeeper_core::domain::{HealthPolicy, Node, ProbeKind};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

use super::redis::{Connection, ConnectionError, Settings, tcp};

const LINE_BYTES_MAX: u64 = 1024;
const ERROR_CHARS_MAX: usize = 200;

/// An unsuccessful request to a cache server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The node is unreachable or did not send the expected reply.
    #[error("{0}")]
    Failed(String),
    /// The controller may not connect to the node or cannot authenticate. The node may be healthy.
    #[error("{0}")]
    Inconclusive(String),
}

impl From<ConnectionError> for ProbeError {
    fn from(error: ConnectionError) -> Self {
        let message = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
        match error {
            ConnectionError::Address { .. } | ConnectionError::Denied { .. } => Self::Inconclusive(message),
            _ => Self::Failed(message),
        }
    }
}

impl From<std::io::Error> for ProbeError {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// The server that a Redis replica replicates from, as `ROLE` reports it.
struct ReplicationSource {
    host: String,
    port: u16,
    is_connected: bool,
}

/// Sends health probes and failover commands to cache servers. Connects only to addresses that the Redis driver's
/// settings allow.
#[derive(Debug)]
pub struct Prober(ArcSwap<Settings>);

impl Prober {
    /// Creates a prober. The credentials and TLS settings apply only to Redis servers.
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self(ArcSwap::from_pointee(adapt_to_probes(settings)))
    }

    /// Replaces the settings, for example after a password has changed.
    pub fn set_settings(&self, settings: Settings) {
        self.0.store(Arc::new(adapt_to_probes(settings)));
    }

    /// Probes a node once.
    ///
    /// # Errors
    /// Fails unless the node sends the expected reply within the policy's timeout.
    pub async fn probe(&self, policy: &HealthPolicy, node: &Node) -> Result<(), ProbeError> {
        let probe = async {
            match policy.probe {
                ProbeKind::Off => Err(ProbeError::Inconclusive("health checks are off".to_owned())),
                ProbeKind::Tcp => self.connect(node).await.map(drop),
                ProbeKind::Redis => self.call_redis(node, &redis::cmd("PING")).await.map(drop),
                ProbeKind::Memcached => self.exchange(node, "version\r\n", &["VERSION "], "a memcached version").await,
                ProbeKind::Http => {
                    let request =
                        format!("GET {} HTTP/1.1\r\nHost: {node}\r\nConnection: close\r\n\r\n", policy.http_path);
                    self.exchange(node, &request, &["HTTP/1.1 2", "HTTP/1.0 2"], "an HTTP 2xx status").await
                }
            }
        };
        with_timeout(policy, probe).await
    }

    /// Deletes all values on a node.
    ///
    /// # Errors
    /// Fails unless the node confirms the flush within the policy's timeout.
    pub async fn flush(&self, policy: &HealthPolicy, node: &Node) -> Result<(), ProbeError> {
        match policy.probe {
            ProbeKind::Redis => {
                with_timeout(policy, self.call_redis(node, redis::cmd("FLUSHALL").arg("ASYNC"))).await.map(drop)
            }
            ProbeKind::Memcached => with_timeout(policy, self.exchange(node, "flush_all\r\n", &["OK\r\n"], "OK")).await,
            other => Err(ProbeError::Inconclusive(format!("the {} probe cannot flush a node", other.as_str()))),
        }
    }

    /// Checks that the Redis server `node` receives its primary's writes.
    ///
    /// # Errors
    /// Fails if `ROLE` fails, if the server does not replicate, or if its link is down or still synchronizing.
    pub async fn check_replication(&self, policy: &HealthPolicy, node: &Node) -> Result<(), ProbeError> {
        match self.replication_source(policy, node).await? {
            Some(source) if !source.is_connected => Err(ProbeError::Failed("the replication link is down".to_owned())),
            Some(_) => Ok(()),
            None => Err(ProbeError::Failed("the server does not replicate".to_owned())),
        }
    }

    /// Reconfigures the Redis server `node` if it replicates from one of the `leaving` nodes. If `node` is the new
    /// `primary`, it stops replicating. Otherwise it starts replicating from `primary`. Returns whether `node` was
    /// reconfigured.
    ///
    /// # Errors
    /// Fails if a command fails, or if `node` is `primary` and replicates from another server.
    pub async fn redirect_replica(
        &self,
        policy: &HealthPolicy,
        node: &Node,
        primary: &Node,
        leaving: &[&Node],
    ) -> Result<bool, ProbeError> {
        let Some(source) = self.replication_source(policy, node).await? else { return Ok(false) };
        let mut command = redis::cmd("REPLICAOF");
        match (contains_server(policy, leaving, &source.host, source.port).await?, node.id == primary.id) {
            (true, true) => command.arg("NO").arg("ONE"),
            (true, false) => command.arg(primary.host.as_str()).arg(primary.port),
            (false, true) => {
                return Err(ProbeError::Failed("the new primary replicates from an unexpected server".to_owned()));
            }
            (false, false) => return Ok(false),
        };
        with_timeout(policy, self.call_redis(node, &command)).await.map(|_| true)
    }

    /// Returns the server that `node` replicates from, or `None` if `node` is not a replica.
    async fn replication_source(
        &self,
        policy: &HealthPolicy,
        node: &Node,
    ) -> Result<Option<ReplicationSource>, ProbeError> {
        let role = with_timeout(policy, self.call_redis(node, &redis::cmd("ROLE"))).await?;
        // Only a replica's reply has this shape: role, host, port, link state, offset.
        let Value::Array(fields) = role else { return Ok(None) };
        let [_, Value::BulkString(host), Value::Int(port), state, ..] = fields.as_slice() else { return Ok(None) };
        Ok(Some(ReplicationSource {
            host: String::from_utf8_lossy(host).into_owned(),
            port: u16::try_from(*port).unwrap_or_default(),
            is_connected: matches!(state, Value::BulkString(state) if state == b"connected"),
        }))
    }

    async fn connect(&self, node: &Node) -> Result<TcpStream, ProbeError> {
        let (stream, _) = tcp::connect(&self.0.load_full().networks, &node.host, node.port).await?;
        Ok(stream)
    }

    /// Sends `request` and checks that the reply starts with one of `prefixes`. Errors do not quote the reply.
    /// Otherwise, an API user could register any internal service as a node and read its responses.
    async fn exchange(&self, node: &Node, request: &str, prefixes: &[&str], expected: &str) -> Result<(), ProbeError> {
        let mut stream = self.connect(node).await?;
        stream.write_all(request.as_bytes()).await?;
        let mut line = Vec::new();
        BufReader::new(stream.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
        if prefixes.iter().any(|prefix| line.starts_with(prefix.as_bytes())) {
            Ok(())
        } else {
            Err(ProbeError::Failed(format!("invalid reply: expected {expected}")))
        }
    }

    async fn call_redis(&self, node: &Node, command: &redis::Cmd) -> Result<Value, ProbeError> {
        let (_term, term_ended) = watch::channel(false);
        let settings = self.0.load_full();
        let (credentials, _) = settings.access(&node.host, node.port);
        let connection =
            Box::pin(Connection::dial(&settings, credentials, (&node.host, node.port), term_ended)).await?;
        Ok(connection.call(command).await?)
    }
}

const fn adapt_to_probes(mut settings: Settings) -> Settings {
    // Effectively disable the connection's own timeouts. Each call uses the timeout of the health policy instead.
    settings.connect_timeout = Duration::from_secs(3600);
    settings.call_timeout = settings.connect_timeout;
    settings.reply_bytes = 4 * LINE_BYTES_MAX;
    settings
}

/// Whether one of `nodes` is the server at `host` and `port`, comparing resolved IP addresses. Host names that do not
/// resolve match only if they are identical.
///
/// # Errors
/// Fails if a name lookup exceeds the policy's timeout.
pub async fn contains_server(
    policy: &HealthPolicy,
    nodes: &[&Node],
    host: &str,
    port: u16,
) -> Result<bool, ProbeError> {
    let hosts: Vec<_> = nodes.iter().filter(|node| node.port == port).map(|node| node.host.as_str()).collect();
    if hosts.contains(&host) {
        return Ok(true);
    }
    let ips = lookup_ips(policy, host).await?;
    for other in hosts {
        if lookup_ips(policy, other).await?.iter().any(|ip| ips.contains(ip)) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the IP addresses of `host`, or none if the name does not resolve.
///
/// # Errors
/// Fails if the lookup exceeds the policy's timeout.
pub async fn lookup_ips(policy: &HealthPolicy, host: &str) -> Result<Vec<IpAddr>, ProbeError> {
    let result = timeout(Duration::from_millis(policy.timeout_ms), lookup_host((host, 0_u16))).await;
    let addresses = result.map_err(|_| ProbeError::Failed(format!("the lookup of {host} timed out")))?;
    Ok(addresses.into_iter().flatten().map(|address| address.ip().to_canonical()).collect())
}

async fn with_timeout<T>(
    policy: &HealthPolicy,
    call: impl Future<Output = Result<T, ProbeError>>,
) -> Result<T, ProbeError> {
    let result = timeout(Duration::from_millis(policy.timeout_ms), call).await;
    result.unwrap_or_else(|_| Err(ProbeError::Failed(format!("no reply within {} ms", policy.timeout_ms))))
}
