//! Health checks for clusters that cannot fail over automatically, such as caches and workers.
//!
//! The leader calls [`Prober`] periodically for each node. The kind and the timeout of a probe come from the cluster's
//! [`HealthPolicy`]. The controller decides from the results when to replace a node. For that, this module also flushes
//! cache servers, and reconfigures the replication of standalone Redis servers.
//!
//! Every call opens a new connection, as a new client would.

mod http;
mod replication;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use redis::Value;
use slotkeeper_core::domain::{
    Address, CacheProcess, ClusterId, ClusterName, Condition, HealthPolicy, Node, ProbeKind, Version,
};
use slotkeeper_core::wire::WorkerReport;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::timeout;

pub use self::replication::{ReplicationSource, contains_server, lookup_ips};
pub use super::cache::Protocol;
use super::cache::{CacheAccess, ValueMover};
use super::redis::{Connection, ConnectionError, ErrorReply, RedisSettings, tcp};

const LINE_BYTES_MAX: u64 = 1024;
const ERROR_CHARS_MAX: usize = 200;
/// Keys that nothing stores. They are in different slots, so every node of a Redis Cluster refuses to delete both.
const UNUSED_KEYS: [&str; 2] = ["slotkeeper:probe:1", "slotkeeper:probe:2"];
const OTHER_PROBES: &str = "a cache with a password or TLS needs the probe `redis`, or `tcp` for memcached";

/// Whether a cache server accepts writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteAccess {
    /// The server accepts writes.
    Writable,
    /// The server is a read-only Redis replica.
    ReadOnly,
    /// The controller's Redis user may not write. The users of applications probably may.
    Unknown,
}

/// What a probe has learned about a cache server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheServer {
    /// The protocol of the server's reply.
    pub protocol: Protocol,
    /// Whether the server accepts writes.
    pub access: WriteAccess,
}

impl CacheServer {
    const MEMCACHED: Self = Self { protocol: Protocol::Memcached, access: WriteAccess::Writable };

    const fn redis(access: WriteAccess) -> Self {
        Self { protocol: Protocol::Redis, access }
    }
}

/// An unsuccessful request to a cache server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProbeError {
    /// The node is unreachable or did not send the expected reply.
    #[error("{0}")]
    Failed(String),
    /// A setting of the controller or the node is wrong, such as a password. The node may be running, so this is no
    /// reason for a failover.
    #[error("{0}")]
    Inconclusive(String),
    /// The node is a worker that wants to exit.
    #[error("the worker is stopping")]
    Stopping,
}

/// What a worker has replied to a probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerReply {
    /// Whether it has passed.
    pub result: Result<(), ProbeError>,
    /// Its report, if it takes part in the hand-over. A worker that fails the probe can send one too.
    pub report: Option<WorkerReport>,
    /// Whether the probe has timed out.
    pub is_missing: bool,
}

impl From<Result<(), ProbeError>> for WorkerReply {
    fn from(result: Result<(), ProbeError>) -> Self {
        Self { result, report: None, is_missing: false }
    }
}

impl ProbeError {
    fn invalid_reply(expected: &str) -> Self {
        Self::Failed(format!("invalid reply: expected {expected}"))
    }
}

impl From<ConnectionError> for ProbeError {
    fn from(error: ConnectionError) -> Self {
        let message: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
        match error {
            ConnectionError::Address { .. } => Self::Inconclusive(message),
            ConnectionError::Denied { table, .. } => {
                Self::Inconclusive(format!("{message} (the controller takes its user and password from {table})"))
            }
            _ => Self::Failed(message),
        }
    }
}

impl From<std::io::Error> for ProbeError {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Sends health probes and failover commands to cache servers and workers.
pub trait Prober: Send + Sync {
    /// Returns a prober that has only the credentials of `cluster`, or `None` if this one has no credentials at all.
    fn narrow(&self, _cluster: &ClusterName) -> Option<Arc<dyn Prober>> {
        None
    }

    /// Probes a node once. Fails unless the node sends the expected reply within the policy's timeout.
    fn probe<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>>;

    /// Probes a worker once over HTTP, and tells it the ID and the topology version of its cluster.
    fn probe_worker<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        worker: &'a Address,
        cluster: &'a ClusterId,
        version: Version,
    ) -> BoxFuture<'a, WorkerReply>;

    /// Probes a cache server once, and describes it unless the probe is TCP or HTTP. Redis gets a write that changes
    /// nothing, because a replica, a Sentinel and a node of a Redis Cluster also reply to `PING`.
    ///
    /// Fails as [`Self::probe`] does, or if Redis refuses the write for a reason that [`WriteAccess`] does not list.
    fn probe_cache<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<CacheServer>, ProbeError>>;

    /// Identifies the process of a cache server. Returns `None` if the server does not reply in time, or if the probe
    /// sends no commands.
    fn read_process<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Option<CacheProcess>>;

    /// Returns whether the host of `node` replies that nothing listens on its port. A stalled server does not.
    fn refuses_connections<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, bool>;

    /// Returns whether a probe would send a password to `node`.
    fn sends_credentials_to(&self, policy: &HealthPolicy, node: &Node) -> bool;

    /// Returns the means to move the values of the cache that has `node`. Fails if the probe cannot tell the protocol
    /// of `node`.
    fn find_access<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Box<dyn ValueMover>, ProbeError>>;

    /// Deletes all values on a node. Fails unless the node confirms the flush within the policy's timeout.
    fn flush<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>>;

    /// Returns the server from which the Redis server `node` replicates, or `None` if `node` is not a replica.
    fn read_replication_source<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<ReplicationSource>, ProbeError>>;

    /// Makes the Redis server `node` a replica of `source`. With `None`, the server stops replicating.
    fn set_replication_source<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
        source: Option<&'a Node>,
    ) -> BoxFuture<'a, Result<(), ProbeError>>;
}

impl dyn Prober {
    /// Returns the prober for the nodes of `cluster`.
    #[must_use]
    pub fn for_cluster(self: &Arc<Self>, cluster: &ClusterName) -> Arc<Self> {
        self.narrow(cluster).unwrap_or_else(|| Arc::clone(self))
    }
}

/// The [`Prober`] for real servers. Connects only to addresses that the Redis driver's settings allow.
#[derive(Debug)]
pub struct NetworkProber {
    /// The settings of all clusters.
    settings: Arc<ArcSwap<RedisSettings>>,
    /// The cluster whose credentials this prober uses.
    cluster: Option<ClusterName>,
}

impl Prober for NetworkProber {
    fn narrow(&self, cluster: &ClusterName) -> Option<Arc<dyn Prober>> {
        Some(Arc::new(Self { settings: Arc::clone(&self.settings), cluster: Some(cluster.clone()) }))
    }

    fn probe<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>> {
        let probe = async {
            match policy.probe {
                ProbeKind::Off => Err(ProbeError::Inconclusive("health checks are off".to_owned())),
                // `Auto` accepts both memcached and Redis, and sends no credentials.
                ProbeKind::Auto => self.identify(node).await.map(drop),
                ProbeKind::Tcp => self.connect(node).await.map(drop),
                ProbeKind::Redis => self.call_redis(node, &redis::cmd("PING")).await.map(drop),
                ProbeKind::Memcached => self.exchange(node, "version\r\n", "VERSION ", "a memcached version").await,
                ProbeKind::Http | ProbeKind::Https => {
                    Box::pin(http::probe(&self.settings(), policy, &node.into())).await
                }
            }
        };
        Box::pin(with_timeout(policy, probe))
    }

    fn probe_worker<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        worker: &'a Address,
        cluster: &'a ClusterId,
        version: Version,
    ) -> BoxFuture<'a, WorkerReply> {
        Box::pin(async move {
            let settings = self.settings();
            let probe = Box::pin(http::probe_worker(&settings, policy, worker, cluster, version));
            match with_timeout(policy, async { Ok(probe.await) }).await {
                Ok(reply) => reply.unwrap_or_else(|error| Err(error).into()),
                Err(timeout) => WorkerReply { is_missing: true, ..Err(timeout).into() },
            }
        })
    }

    fn probe_cache<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<CacheServer>, ProbeError>> {
        Box::pin(async move {
            match policy.probe {
                ProbeKind::Auto => with_timeout(policy, self.identify(node)).await.map(Some),
                ProbeKind::Redis => with_timeout(policy, self.try_write(node)).await.map(CacheServer::redis).map(Some),
                ProbeKind::Memcached => self.probe(policy, node).await.map(|()| Some(CacheServer::MEMCACHED)),
                ProbeKind::Off | ProbeKind::Tcp | ProbeKind::Http | ProbeKind::Https => {
                    self.probe(policy, node).await.map(|()| None)
                }
            }
        })
    }

    fn read_process<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Option<CacheProcess>> {
        let read = async move {
            let protocol = match policy.probe {
                ProbeKind::Auto => self.identify(node).await.ok()?.protocol,
                ProbeKind::Memcached => Protocol::Memcached,
                ProbeKind::Redis => Protocol::Redis,
                ProbeKind::Off | ProbeKind::Tcp | ProbeKind::Http | ProbeKind::Https => return None,
            };
            self.access_cache(policy, protocol).read_process(&node.into()).await.ok()
        };
        Box::pin(async move { timeout(Duration::from_millis(policy.timeout_ms), read).await.ok().flatten() })
    }

    fn refuses_connections<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let settings = self.settings();
            let attempt = tcp::is_refused(&settings.networks, &node.host, node.port);
            timeout(Duration::from_millis(policy.timeout_ms), attempt).await.unwrap_or(false)
        })
    }

    fn sends_credentials_to(&self, policy: &HealthPolicy, node: &Node) -> bool {
        let settings = self.settings();
        let (credentials, _) = settings.access(&node.host, node.port);
        policy.probe == ProbeKind::Redis && credentials.is_some()
    }

    fn find_access<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Box<dyn ValueMover>, ProbeError>> {
        Box::pin(async move {
            let Some(server) = self.probe_cache(policy, node).await? else {
                return Err(ProbeError::Inconclusive(format!("the {} probe sends no commands", policy.probe.as_str())));
            };
            let access: Box<dyn ValueMover> = Box::new(self.access_cache(policy, server.protocol));
            Ok(access)
        })
    }

    fn flush<'a>(&'a self, policy: &'a HealthPolicy, node: &'a Node) -> BoxFuture<'a, Result<(), ProbeError>> {
        let flush = async {
            match policy.probe {
                ProbeKind::Redis => self.call_redis(node, redis::cmd("FLUSHALL").arg("ASYNC")).await.map(drop),
                ProbeKind::Memcached => self.exchange(node, "flush_all\r\n", "OK\r\n", "OK").await,
                other => Err(ProbeError::Inconclusive(format!("the {} probe cannot flush a node", other.as_str()))),
            }
        };
        Box::pin(with_timeout(policy, flush))
    }

    fn read_replication_source<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
    ) -> BoxFuture<'a, Result<Option<ReplicationSource>, ProbeError>> {
        Box::pin(async move {
            let role = with_timeout(policy, self.call_redis(node, &redis::cmd("ROLE"))).await?;
            Ok(ReplicationSource::parse(&role))
        })
    }

    fn set_replication_source<'a>(
        &'a self,
        policy: &'a HealthPolicy,
        node: &'a Node,
        source: Option<&'a Node>,
    ) -> BoxFuture<'a, Result<(), ProbeError>> {
        let mut command = redis::cmd("REPLICAOF");
        match source {
            Some(source) => command.arg(source.host.as_str()).arg(source.port),
            None => command.arg("NO").arg("ONE"),
        };
        Box::pin(async move { with_timeout(policy, self.call_redis(node, &command)).await.map(drop) })
    }
}

impl NetworkProber {
    /// Creates a prober. The credentials apply only to Redis servers, and the TLS settings also to HTTPS probes.
    #[must_use]
    pub fn new(settings: RedisSettings) -> Self {
        Self { settings: Arc::new(ArcSwap::from_pointee(adapt_to_probes(settings))), cluster: None }
    }

    /// Replaces the settings, for example after a password has changed.
    pub fn set_settings(&self, settings: RedisSettings) {
        self.settings.store(Arc::new(adapt_to_probes(settings)));
    }

    fn settings(&self) -> Arc<RedisSettings> {
        let all = self.settings.load_full();
        match &self.cluster {
            Some(cluster) => Arc::new(all.for_cluster(cluster)),
            None => all,
        }
    }

    fn access_cache(&self, policy: &HealthPolicy, protocol: Protocol) -> CacheAccess {
        let mut settings = Arc::unwrap_or_clone(self.settings());
        if policy.probe == ProbeKind::Auto {
            // Only the probe `redis` entrusts the servers with the controller's credentials.
            // Keep just the list of the networks to which the controller may connect.
            settings = RedisSettings { networks: settings.networks, ..RedisSettings::default() };
        }
        CacheAccess::new(protocol, settings)
    }

    async fn connect(&self, node: &Node) -> Result<TcpStream, ProbeError> {
        let (stream, _) = tcp::connect(&self.settings().networks, &node.host, node.port).await?;
        Ok(stream)
    }

    /// Tells memcached from Redis with one request and without credentials. The request is a Redis `DEL` of the unused
    /// keys. Memcached does not know that command and replies `ERROR`. A writable Redis replies that it has deleted 0
    /// keys.
    async fn identify(&self, node: &Node) -> Result<CacheServer, ProbeError> {
        let request = format!("DEL {}\r\n", UNUSED_KEYS.join(" "));
        // A server that expects TLS either closes the connection or resets it.
        let line = read_reply(self.connect(node).await?, &request).await.unwrap_or_default();
        let needs_password = || ProbeError::Inconclusive(format!("the server requires a password; {OTHER_PROBES}"));
        match (line.as_str(), ErrorReply::parse(&line)) {
            ("ERROR\r\n", _) => Ok(CacheServer::MEMCACHED),
            (":0\r\n", _) => Ok(CacheServer::redis(WriteAccess::Writable)),
            ("CLIENT_ERROR unauthenticated\r\n", _) => Err(needs_password()),
            (_, Some(reply)) if reply.is_denied() => Err(needs_password()),
            (_, Some(reply)) => interpret_refusal(&reply).map(CacheServer::redis),
            _ if line.ends_with("\r\n") => Err(ProbeError::invalid_reply("memcached or Redis")),
            _ => Err(ProbeError::Failed(format!("no reply in the protocol of memcached or Redis; {OTHER_PROBES}"))),
        }
    }

    /// Deletes the unused keys as the controller's Redis user.
    async fn try_write(&self, node: &Node) -> Result<WriteAccess, ProbeError> {
        let (_term, term_ended) = watch::channel(false);
        let connection = self.dial_redis(node, term_ended).await?;
        // A replica that is still loading its data would reply only `READONLY` to the write.
        connection.call(&redis::cmd("PING")).await?;
        match connection.call(redis::cmd("DEL").arg(UNUSED_KEYS.as_slice())).await {
            Ok(_) => Ok(WriteAccess::Writable),
            Err(ConnectionError::Denied { .. }) => Ok(WriteAccess::Unknown),
            Err(ConnectionError::Server { reply, .. }) => interpret_refusal(&reply),
            Err(error) => Err(error.into()),
        }
    }

    /// Sends `request` and checks that the reply starts with `prefix`.
    async fn exchange(&self, node: &Node, request: &str, prefix: &str, expected: &str) -> Result<(), ProbeError> {
        let line = read_reply(self.connect(node).await?, request).await?;
        if line.starts_with(prefix) { Ok(()) } else { Err(ProbeError::invalid_reply(expected)) }
    }

    async fn call_redis(&self, node: &Node, command: &redis::Cmd) -> Result<Value, ProbeError> {
        let (_term, term_ended) = watch::channel(false);
        let connection = self.dial_redis(node, term_ended).await?;
        Ok(connection.call(command).await?)
    }

    /// Connects with the controller's credentials. `term_ended` normally closes a connection when the leader's Raft
    /// term ends. Probes pass a channel of their own that never signals. The connection also closes when its sender is
    /// dropped, so the caller must keep that sender until the last reply.
    async fn dial_redis(&self, node: &Node, term_ended: watch::Receiver<bool>) -> Result<Connection, ConnectionError> {
        let settings = self.settings();
        let (credentials, _) = settings.access(&node.host, node.port);
        Box::pin(Connection::dial(&settings, credentials, (&node.host, node.port), term_ended)).await
    }
}

/// Sends `request` and returns the first line of the reply. Errors must not quote that line. Otherwise, an API user
/// could register any internal service as a node and read its responses.
async fn read_reply(mut stream: TcpStream, request: &str) -> std::io::Result<String> {
    stream.write_all(request.as_bytes()).await?;
    let mut line = Vec::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_until(b'\n', &mut line).await?;
    Ok(String::from_utf8_lossy(&line).into_owned())
}

/// Explains why Redis has refused a write. Does not quote the reply, for the reason that [`read_reply`] gives.
fn interpret_refusal(reply: &ErrorReply) -> Result<WriteAccess, ProbeError> {
    let reason = match (reply.code(), reply.condition()) {
        ("READONLY", _) => return Ok(WriteAccess::ReadOnly),
        ("CROSSSLOT" | "CLUSTERDOWN" | "MOVED", _) => "runs in cluster mode, but a cache needs standalone servers",
        ("DENIED", _) => "runs in protected mode",
        (_, Condition::RefusingConnections) => "has reached its limit of clients",
        (_, Condition::Loading) => "is loading its data",
        (_, Condition::Busy) => "is busy with a script",
        (_, Condition::RefusingWrites) => "refuses writes, because it cannot save or has too few replicas",
        _ => "replies to DEL with an error",
    };
    Err(ProbeError::Failed(format!("the server {reason}")))
}

const fn adapt_to_probes(mut settings: RedisSettings) -> RedisSettings {
    // Effectively disable the connection's own timeouts. Each call uses the timeout of the health policy instead.
    settings.connect_timeout = Duration::from_secs(3600);
    settings.call_timeout = settings.connect_timeout;
    settings.reply_bytes = 4 * LINE_BYTES_MAX;
    settings
}

async fn with_timeout<T>(
    policy: &HealthPolicy,
    call: impl Future<Output = Result<T, ProbeError>>,
) -> Result<T, ProbeError> {
    let result = timeout(Duration::from_millis(policy.timeout_ms), call).await;
    result.unwrap_or_else(|_| Err(ProbeError::Failed(format!("no reply within {} ms", policy.timeout_ms))))
}
