//! Checks and reconfigures the replication of standalone Redis servers, for the failover of a cache.

use std::net::IpAddr;
use std::time::Duration;

use redis::Value;
use slotkeeper_core::domain::{HealthPolicy, Node};
use tokio::net::lookup_host;
use tokio::time::timeout;

use super::{ProbeError, Prober};

impl dyn Prober + '_ {
    /// Checks that the Redis server `node` receives the writes of `primary`.
    ///
    /// # Errors
    /// Fails if `ROLE` fails, if the server does not replicate from `primary`, or if its link is down or still
    /// synchronizing.
    pub async fn check_replication(
        &self,
        policy: &HealthPolicy,
        node: &Node,
        primary: &Node,
    ) -> Result<(), ProbeError> {
        match self.read_replication_source(policy, node).await? {
            Some(source) if !source.is_connected => {
                Err(ProbeError::Failed("the replication link is down or still synchronizing".to_owned()))
            }
            Some(source) => source.check_is(policy, primary).await,
            None => Err(ProbeError::Failed(format!("the server does not replicate from {primary}"))),
        }
    }

    /// Checks that `redirect_replica` can promote the Redis server `node` once `primary` leaves.
    ///
    /// # Errors
    /// Fails if `ROLE` fails, or if the server replicates from another server than `primary`.
    pub async fn check_promotion(&self, policy: &HealthPolicy, node: &Node, primary: &Node) -> Result<(), ProbeError> {
        let Some(source) = self.read_replication_source(policy, node).await? else { return Ok(()) };
        source.check_is(policy, primary).await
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
        let Some(source) = self.read_replication_source(policy, node).await? else { return Ok(false) };
        let follows_leaving_node = contains_server(policy, leaving, &source.host, source.port).await?;
        let is_new_primary = node.id == primary.id;
        let new_source = match (follows_leaving_node, is_new_primary) {
            (true, true) => None,
            (true, false) => Some(primary),
            (false, true) => {
                return Err(ProbeError::Failed("the new primary replicates from an unexpected server".to_owned()));
            }
            (false, false) => return Ok(false),
        };
        self.set_replication_source(policy, node, new_source).await?;
        Ok(true)
    }
}

/// The server that a Redis replica replicates from, as `ROLE` reports it.
#[derive(Debug)]
pub struct ReplicationSource {
    host: String,
    port: u16,
    is_connected: bool,
}

impl ReplicationSource {
    /// Parses the reply to `ROLE`. Returns `None` if the server is not a replica.
    pub(super) fn parse(role: &Value) -> Option<Self> {
        // Only a replica's reply has this shape: role, host, port, link state, offset.
        let Value::Array(fields) = role else { return None };
        let [_, Value::BulkString(host), Value::Int(port), state, ..] = fields.as_slice() else { return None };
        Some(Self {
            host: String::from_utf8_lossy(host).into_owned(),
            port: u16::try_from(*port).unwrap_or_default(),
            is_connected: matches!(state, Value::BulkString(state) if state == b"connected"),
        })
    }

    /// Fails unless this source is `primary`.
    async fn check_is(&self, policy: &HealthPolicy, primary: &Node) -> Result<(), ProbeError> {
        if contains_server(policy, &[primary], &self.host, self.port).await? {
            return Ok(());
        }
        Err(ProbeError::Inconclusive(format!("the server replicates from another address than {primary}")))
    }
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
