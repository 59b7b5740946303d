//! The controller's connections to the Redis servers. Only the Raft leader changes servers, so the pool is emptied when
//! this member's term as leader ends.
//!
//! A *shared* connection serves many callers at once, and there is one per server and cluster. An *exclusive*
//! connection serves one caller, so that a slow command such as `MIGRATE` does not queue the replies of others behind
//! it.
//!
//! Before a leader changes a cluster, it calls `fence`. From then on, each new connection for that cluster passes two
//! checks before it is used:
//!
//! - The fence stops former leaders of this controller group. The leader of term 8 names its connection
//!   `slotkeeper:CLUSTER_ID:8`, reads `CLIENT LIST`, and kills the connections of earlier terms. A delayed command from
//!   the leader of term 7 thus cannot run afterwards.
//! - The hold stops other controller groups and CLI commands. A new connection is refused if another slotkeeper has
//!   taken the hold over.
//!
//! Connections without a cluster name skip both checks, and are meant for queries.
//!
//! A controller group gives each cluster a pool of its own, which has only the credentials of that cluster.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use arc_swap::ArcSwap;
use futures::future::join_all;
use parking_lot::Mutex;
use slotkeeper_core::domain::{Address, ClusterName, Host, Node, NodeId, Topology};
use tokio::sync::watch;
use tracing::warn;

use super::connection::Connection;
use super::error::ConnectionError;
use super::fence::Fence;
use super::hold::Holds;
use super::last_keys::LastKeys;
use super::outages::Outages;
use super::tcp::format_address;
use crate::Lease;
use crate::hold::{Hold, HoldRequest};
use crate::redis::capabilities::CapabilityCache;
use crate::redis::config::RedisSettings;

/// What a pooled connection can be reused for.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// `None` for an unfenced connection.
    cluster: Option<ClusterName>,
    /// The server's `host:port`.
    address: String,
}

/// Connections, by cluster and address.
#[derive(Debug)]
pub struct ConnectionPool {
    /// Credentials, TLS and timeouts. They can be replaced while the pool is in use.
    settings: Arc<ArcSwap<RedisSettings>>,
    /// The pools from [`Self::for_cluster`], whose settings follow those of this one.
    clusters: Mutex<BTreeMap<ClusterName, Arc<Self>>>,
    term: Mutex<Term>,
    /// What each server supports, by run ID. The pool only stores this for other modules, as it does `outages` and
    /// `last_keys`.
    pub(crate) capabilities: CapabilityCache,
    /// Since when each unreachable server has been so.
    pub(crate) outages: Outages,
    /// The holds that this process has or has requested.
    pub(crate) holds: Holds,
    /// The keys that were last migrated to each target. They show whether a target has kept its data over a restart.
    pub(crate) last_keys: LastKeys,
}

/// The connections of the current Raft leader term. They are dropped when the leader steps down.
#[derive(Debug)]
struct Term {
    /// Becomes true when the term ends, which fails every call on its connections.
    ended: watch::Sender<bool>,
    shared: BTreeMap<Key, Arc<Connection>>,
    /// Exclusive connections that no task is using.
    idle: BTreeMap<Key, Vec<Connection>>,
    /// The current node addresses of each cluster on which a plan has run in this term.
    addresses: BTreeMap<ClusterName, BTreeMap<NodeId, Address>>,
    /// The fence that applies to each new connection of a cluster.
    fences: BTreeMap<ClusterName, Fence>,
}

impl Term {
    fn new() -> Self {
        Self {
            ended: watch::Sender::new(false),
            shared: BTreeMap::new(),
            idle: BTreeMap::new(),
            addresses: BTreeMap::new(),
            fences: BTreeMap::new(),
        }
    }
}

/// The maximum number of idle connections per server.
const IDLE_MAX: usize = 8;

impl ConnectionPool {
    /// Creates an empty pool.
    #[must_use]
    pub fn new(settings: RedisSettings) -> Self {
        Self {
            settings: Arc::new(ArcSwap::from_pointee(settings)),
            clusters: Mutex::default(),
            term: Mutex::new(Term::new()),
            capabilities: CapabilityCache::default(),
            outages: Outages::default(),
            holds: Holds::default(),
            last_keys: LastKeys::default(),
        }
    }

    /// Creates the pool of a CLI command such as `apply`, which keeps each hold until it exits. Other slotkeepers see
    /// `description` as the holder.
    #[must_use]
    pub fn for_command(settings: RedisSettings, description: &str) -> Self {
        Self { holds: Holds::for_command(description), ..Self::new(settings) }
    }

    /// Returns the pool that connects with the settings for `cluster`. It shares no connection with another pool.
    #[must_use]
    pub fn for_cluster(&self, cluster: &ClusterName) -> Arc<Self> {
        let create = || Arc::new(Self::new(self.settings().for_cluster(cluster)));
        Arc::clone(self.clusters.lock().entry(cluster.clone()).or_insert_with(create))
    }

    /// Requests the hold of `cluster`. The request lasts until the returned value is dropped, so keep that while the
    /// cluster is being changed. Meanwhile, fenced connections open only if this process has the hold.
    pub(crate) fn hold(&self, cluster: &ClusterName, request: HoldRequest) -> Hold {
        self.holds.request(&self.settings, cluster, request)
    }

    /// Returns the driver settings.
    #[must_use]
    pub fn settings(&self) -> Arc<RedisSettings> {
        self.settings.load_full()
    }

    /// Replaces the settings, for example after a password has changed. A pooled connection that they would not open
    /// in the same way is not handed out again. Calls in progress, fences and holds are not affected.
    pub fn set_settings(&self, settings: RedisSettings) {
        let new = Arc::new(settings);
        let old = self.settings.swap(Arc::clone(&new));
        for (cluster, pool) in &*self.clusters.lock() {
            pool.set_settings(new.for_cluster(cluster));
        }
        // A connection stays if its credentials and TLS settings are unchanged, and its address is still allowed.
        let is_current = |conn: &Connection| {
            conn.address().parse().is_ok_and(|Address { host, port }| {
                old.access(&host, port) == new.access(&host, port)
                    && new.networks.check((conn.ip(), port).into()).is_ok()
            })
        };
        self.with_term(|term| {
            term.shared.retain(|_, conn| is_current(conn));
            for idle in term.idle.values_mut() {
                idle.retain(is_current);
            }
        });
    }

    /// Sets the addresses at which the nodes of `cluster` are dialed. From then on, [`Self::shared`] and
    /// [`Self::exclusive`] check the node ID, so that no command reaches a server that took over a node's address.
    pub(crate) fn set_addresses(&self, cluster: &ClusterName, topology: &Topology) {
        let addresses = topology.nodes().map(|node| (node.id.clone(), node.into())).collect();
        self.with_term(|term| term.addresses.insert(cluster.clone(), addresses));
    }

    /// Returns `node` with the address from [`Self::set_addresses`], if there is one. A long action keeps the `Node`
    /// with which it began, and the server may have got another address since.
    pub(crate) fn locate(&self, cluster: &ClusterName, node: &Node) -> Node {
        let address = self.with_term(|term| term.addresses.get(cluster)?.get(&node.id).cloned());
        let Address { host, port } = address.unwrap_or_else(|| node.into());
        Node { host, port, ..node.clone() }
    }

    /// Fails if `conn` leads to another server than `node`. Checks nothing before [`Self::set_addresses`].
    async fn check_node_id(
        &self,
        cluster: &ClusterName,
        node: &Node,
        conn: &Connection,
    ) -> Result<(), ConnectionError> {
        if self.with_term(|term| term.addresses.contains_key(cluster)) {
            conn.check_node_id(&node.id).await
        } else {
            Ok(())
        }
    }

    /// Returns a shared connection, for commands that do not block.
    ///
    /// # Errors
    /// Fails if a new connection is needed and cannot be established.
    pub async fn shared(&self, cluster: &ClusterName, node: &Node) -> Result<Arc<Connection>, ConnectionError> {
        let node = &self.locate(cluster, node);
        let conn = self.shared_at(Some(cluster), &node.host, node.port).await?;
        self.check_node_id(cluster, node, &conn).await?;
        Ok(conn)
    }

    /// Like [`Self::shared`], for a server that need not belong to a cluster.
    ///
    /// # Errors
    /// Fails if a new connection is needed and cannot be established.
    pub async fn shared_at(
        &self,
        cluster: Option<&ClusterName>,
        host: &Host,
        port: u16,
    ) -> Result<Arc<Connection>, ConnectionError> {
        let key = Key { cluster: cluster.cloned(), address: format_address(host, port) };
        if let Some(conn) = self.with_term(|term| term.shared.get(&key).filter(|conn| conn.is_reusable()).cloned()) {
            return Ok(conn);
        }
        let settings = self.settings();
        let conn = Arc::new(self.dial(cluster, host, port).await?);
        self.with_term(|term| {
            // Do not pool the connection if this member lost Raft leadership or got new settings while connecting.
            if !conn.is_broken() && Arc::ptr_eq(&settings, &self.settings()) {
                term.shared.insert(key, Arc::clone(&conn));
            }
        });
        Ok(conn)
    }

    /// Returns a connection for exclusive use, for blocking commands such as `MIGRATE`.
    ///
    /// # Errors
    /// Fails if a new connection is needed and cannot be established.
    pub async fn exclusive(
        self: &Arc<Self>,
        cluster: &ClusterName,
        node: &Node,
    ) -> Result<PooledConnection, ConnectionError> {
        let node = &self.locate(cluster, node);
        let key = Key { cluster: Some(cluster.clone()), address: format_address(&node.host, node.port) };
        let reused = self.with_term(|term| {
            let idle = term.idle.get_mut(&key)?;
            while let Some(conn) = idle.pop() {
                if conn.is_reusable() {
                    return Some(conn);
                }
            }
            None
        });
        let conn = match reused {
            Some(conn) => conn,
            None => self.dial(Some(cluster), &node.host, node.port).await?,
        };
        self.check_node_id(cluster, node, &conn).await?;
        Ok(PooledConnection { conn: Some(conn), key, pool: Arc::clone(self) })
    }

    /// Opens a new, fenced connection outside the pool.
    pub(crate) async fn connect(&self, cluster: &ClusterName, node: &Node) -> Result<Connection, ConnectionError> {
        let node = self.locate(cluster, node);
        self.dial(Some(cluster), &node.host, node.port).await
    }

    /// Fences former leaders on all nodes that are reachable now. Any other node is fenced before it is used.
    ///
    /// `lease` tells the leader's term, and whether it can still be sure that no other leader has been elected.
    ///
    /// # Errors
    /// Fails if the lease has expired or a later leader is connected to a node.
    pub(crate) async fn fence(
        &self,
        cluster: &ClusterName,
        topology: &Topology,
        lease: &Lease,
    ) -> Result<(), ConnectionError> {
        let fence = Fence::new(&topology.cluster_id, lease);
        self.with_term(|term| {
            let name = fence.name();
            let previous = term.fences.insert(cluster.clone(), fence);
            let is_new = previous.is_none_or(|previous| previous.name() != name);
            // The pooled connections have not passed this fence, so they must be opened again.
            if is_new {
                term.shared.retain(|key, _| key.cluster.as_ref() != Some(cluster));
                term.idle.retain(|key, _| key.cluster.as_ref() != Some(cluster));
            }
        });
        // Opening a connection applies the fence. A placeholder stands for an unknown address, and cannot be dialed.
        let mut connections = Vec::new();
        for node in topology.nodes().filter(|node| !Address::from(*node).is_placeholder()) {
            connections.push(self.shared_at(Some(cluster), &node.host, node.port));
        }
        for error in join_all(connections).await.into_iter().filter_map(Result::err) {
            if matches!(error, ConnectionError::SteppedDown | ConnectionError::LaterTerm { .. }) {
                return Err(error);
            }
            warn!(%cluster, term = lease.term(), %error, "could not fence node; deferring until it is used");
        }
        Ok(())
    }

    /// Opens a connection outside the pool for queries. It is not fenced.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub async fn dial_unfenced(&self, host: &Host, port: u16) -> Result<Connection, ConnectionError> {
        let ended = self.with_term(|term| term.ended.subscribe());
        let settings = self.settings();
        Connection::dial(&settings, settings.access(host, port).0, (host, port), ended).await
    }

    /// Drops every connection. Pending calls fail with [`ConnectionError::SteppedDown`].
    pub fn step_down(&self) {
        let previous = self.with_term(|term| std::mem::replace(term, Term::new()));
        previous.ended.send_replace(true);
        self.outages.clear();
        // Another leader may move keys before this member leads again.
        self.last_keys.forget(None);
    }

    /// Opens a connection. If `cluster` has a fence, applies it and then checks the hold.
    async fn dial(&self, cluster: Option<&ClusterName>, host: &Host, port: u16) -> Result<Connection, ConnectionError> {
        let fence = cluster.and_then(|cluster| self.with_term(|term| term.fences.get(cluster).cloned()));
        let conn = self.dial_unfenced(host, port).await?;
        if let Some((cluster, fence)) = cluster.zip(fence) {
            let clients = fence.apply(&conn, self.settings().connect_timeout).await?;
            self.holds.admit(cluster, &conn, &clients).await?;
        }
        Ok(conn)
    }

    fn with_term<T>(&self, f: impl FnOnce(&mut Term) -> T) -> T {
        f(&mut self.term.lock())
    }
}

/// An exclusive connection. On drop, it returns to the pool unless it is broken or a reply is outstanding.
#[derive(Debug)]
pub struct PooledConnection {
    /// `None` only during `drop`.
    conn: Option<Connection>,
    key: Key,
    pool: Arc<ConnectionPool>,
}

impl Deref for PooledConnection {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        self.conn.as_ref().expect("the connection is present until drop")
    }
}

impl Drop for PooledConnection {
    fn drop(&mut self) {
        let Some(conn) = self.conn.take() else { return };
        if conn.is_broken() || conn.is_waiting() {
            return;
        }
        let key = std::mem::take(&mut self.key);
        self.pool.with_term(|term| {
            let idle = term.idle.entry(key).or_default();
            if idle.len() < IDLE_MAX {
                idle.push(conn);
            }
        });
    }
}
