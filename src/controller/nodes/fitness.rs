//! Decides whether a cache server or a worker can serve the clients of its cluster.
//!
//! New plans, running rollouts and the leader's health checks all call [`check_servers`], so they apply one rule. Every
//! server must reply to a *probe*, which is one small request of the kind that the cluster's health policy names. A
//! cache server must also speak the same protocol (memcached or Redis) as the others, and must accept writes in its
//! [`ServerRole`], or be a Redis replica that the controller can promote.
//!
//! A server that does not reply gets `ProbeError::Failed`, which can lead to a failover. One that runs but is set up
//! wrongly gets `ProbeError::Inconclusive`, which cannot.

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Node, ProbeKind};
use slotkeeper_driver::health::{ProbeError, Prober, Protocol, WriteAccess};

use crate::controller::Cluster;

pub(super) const CONCURRENT_PROBES_MAX: usize = 256;

/// What a server is, or is about to become.
#[derive(Clone, Copy)]
pub enum ServerRole<'a> {
    Primary,
    Replica,
    /// A server that joins the shard of this primary.
    NewReplicaOf(&'a Node),
    /// A replica that takes over from this primary.
    SuccessorOf(&'a Node),
}

impl ServerRole<'_> {
    /// Returns the present role of `node`.
    pub fn of(cluster: &Cluster, node: &Node) -> Self {
        let is_primary = cluster.shard_of(&node.id).is_some_and(|shard| shard.value.primary == node.id);
        if is_primary { Self::Primary } else { Self::Replica }
    }
}

/// Probes `servers` concurrently, and returns their results in the same order. Cache servers must have the protocol of
/// `example`, or else that of the first server that passes.
pub async fn check_servers<'a>(
    prober: &dyn Prober,
    cluster: &Cluster,
    servers: Vec<(&'a Node, ServerRole<'a>)>,
    mut example: Option<(&'a Node, Protocol)>,
) -> Vec<(&'a Node, Result<(), ProbeError>)> {
    let mut checks = Vec::new();
    for (index, (node, role)) in servers.into_iter().enumerate() {
        checks.push(async move { (index, node, check_server(prober, cluster, node, role).await) });
    }
    // An ordered stream would let one hung server delay the probes behind it.
    let mut results: Vec<_> = stream::iter(checks).buffer_unordered(CONCURRENT_PROBES_MAX).collect().await;
    results.sort_by_key(|(index, ..)| *index);

    let mut checked = Vec::new();
    for (_, node, result) in results {
        let result = match result {
            Ok(Some(protocol)) => check_same_protocol(protocol, *example.get_or_insert((node, protocol))),
            Ok(None) => Ok(()),
            Err(error) => Err(error),
        };
        checked.push((node, result));
    }
    checked
}

fn check_same_protocol(protocol: Protocol, (example, expected): (&Node, Protocol)) -> Result<(), ProbeError> {
    if protocol == expected {
        return Ok(());
    }
    Err(ProbeError::Inconclusive(format!("the server is {protocol}, but {example} is {expected}")))
}

/// Probes `node`, and checks that a cache server accepts writes in `role`, or can be made to. Returns its protocol, if
/// the probe shows one.
async fn check_server(
    prober: &dyn Prober,
    cluster: &Cluster,
    node: &Node,
    role: ServerRole<'_>,
) -> Result<Option<Protocol>, ProbeError> {
    let policy = &cluster.policy.health;
    if !cluster.driver.capabilities().caches_values {
        return prober.probe(policy, node).await.map(|()| None);
    }
    let Some(server) = prober.probe_cache(policy, node).await? else { return Ok(None) };
    let is_writable = server.access == WriteAccess::Writable;
    // The controller may send `REPLICAOF` only to the servers of a Redis cache, and only if it may heal them.
    let may_send_replicaof = cluster.manages_replication();
    match role {
        ServerRole::Primary => {
            if server.access == WriteAccess::ReadOnly {
                let message =
                    "the server is a read-only replica; if it should be a primary, run `REPLICAOF NO ONE` on it";
                return Err(ProbeError::Inconclusive(message.to_owned()));
            }
        }
        // Redis copies the values to a replica itself, so a new one must already replicate from its primary.
        ServerRole::NewReplicaOf(primary) if may_send_replicaof => {
            prober.check_replication(policy, node, primary).await?;
        }
        ServerRole::Replica | ServerRole::NewReplicaOf(_) => {
            let allows_read_only_replicas = policy.probe == ProbeKind::Redis;
            if !is_writable && !allows_read_only_replicas {
                return Err(refuse_unpromotable_replica(cluster));
            }
        }
        // A successor must accept writes already, or the controller must be able to promote it.
        ServerRole::SuccessorOf(_) if is_writable => {}
        ServerRole::SuccessorOf(primary) => {
            if !may_send_replicaof {
                return Err(refuse_unpromotable_replica(cluster));
            }
            prober.check_promotion(policy, node, primary).await?;
        }
    }
    Ok(Some(server.protocol))
}

fn refuse_unpromotable_replica(cluster: &Cluster) -> ProbeError {
    ProbeError::Inconclusive(format!(
        "the controller may not promote this Redis replica; cluster {} needs the probe `redis` and the healing mode \
         `propose` or `automatic`",
        cluster.name
    ))
}
