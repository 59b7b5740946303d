//! Decides whether a cache server or a worker can serve the clients of its cluster, and probes all nodes for a round of
//! health checks.
//!
//! New plans, running rollouts and the leader's health checks all call [`check_servers`], so they apply one rule. Every
//! server must reply to a probe of the kind that the cluster's health policy names. A cache server must also speak the
//! same protocol (memcached or Redis) as the others, and must accept writes in its [`ServerRole`], or be a Redis
//! replica that the controller can promote.
//!
//! A server that does not reply gets `ProbeError::Failed`, which can lead to a failover. One that runs but is set up
//! wrongly gets `ProbeError::Inconclusive`, which cannot.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{HealthStatus, Node, NodeId, NodeState, ProbeKind};
use slotkeeper_driver::health::{ProbeError, Prober, Protocol, WriteAccess};

use super::{BATCH_SIZE, HealthChecker, ProbedNode, list_passed};
use crate::controller::Cluster;

pub(in crate::controller) const CONCURRENT_PROBES_MAX: usize = 256;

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
    if cluster.hands_slots_over() {
        return prober.probe_worker(policy, &node.into(), &cluster.id, cluster.version()).await.result.map(|()| None);
    }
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

impl HealthChecker {
    /// Probes every node once. `errors` has the nodes on which a promotion could not be completed.
    ///
    /// Such a node gets an inconclusive result even if it replies, and so does a Redis replica that may have missed
    /// writes. Its health then becomes unknown, so a failover does not promote it.
    pub(in crate::controller) async fn probe_nodes(
        &self,
        cluster: &Cluster,
        mut errors: BTreeMap<NodeId, ProbeError>,
    ) -> Vec<ProbedNode> {
        // Check the replication links first. A primary that replies afterwards was running while the link was down.
        let broken_links = self.find_broken_links(cluster).await;

        let mut servers: Vec<_> =
            cluster.nodes.values().map(|node| (&node.value, ServerRole::of(cluster, &node.value))).collect();
        // A cache must not mix Redis and memcached. `check_servers` takes the protocol of the first server that passes
        // as the right one. That should be a server that has been running all along, so healthy servers go first, and
        // then those with the fewest failed probes.
        servers.sort_by_key(|(node, _)| {
            let is_suspect = cluster.health_status(&node.id) != HealthStatus::Healthy;
            (is_suspect, self.tracker.failures(node))
        });
        let results = check_servers(self.prober.as_ref(), cluster, servers, None).await;
        let mut results: Vec<_> = results.into_iter().map(|(node, result)| (node.clone(), result)).collect();

        let passed: BTreeSet<&NodeId> = list_passed(&results).map(|node| &node.id).collect();
        for (replica, error) in broken_links {
            let is_primary_running = passed.contains(&primary_of(cluster, replica).id);
            let was_healthy = cluster.health_status(&replica.id) == HealthStatus::Healthy;
            // All links go down when the primary fails. A replica that was healthy until then has missed nothing.
            let is_up_to_date = !is_primary_running && was_healthy;
            if !is_up_to_date {
                let message = format!("the replica may have missed writes and cannot be promoted: {error}");
                errors.entry(replica.id.clone()).or_insert(ProbeError::Inconclusive(message));
            }
        }
        for (node, result) in &mut results {
            // Only a failed probe counts towards a failover, so an inconclusive error must not replace it.
            let has_failed = matches!(result, Err(ProbeError::Failed(_)));
            if !has_failed && let Some(error) = errors.remove(&node.id) {
                *result = Err(error);
            }
        }
        results
    }

    /// Returns the active Redis replicas that do not replicate from their primaries now, each with the reason. Skips
    /// the replicas that have failed their last probe.
    async fn find_broken_links<'c>(&self, cluster: &'c Cluster) -> Vec<(&'c Node, ProbeError)> {
        if !cluster.manages_replication() {
            return Vec::new();
        }
        let mut checks = Vec::new();
        for node in cluster.nodes.values().map(|node| &node.value) {
            let primary = primary_of(cluster, node);
            if node.state == NodeState::Active && primary.id != node.id && self.tracker.failures(node) == 0 {
                checks.push(async move {
                    let error = self.prober.check_replication(&cluster.policy.health, node, primary).await.err()?;
                    Some((node, error))
                });
            }
        }
        let results: Vec<_> = stream::iter(checks).buffer_unordered(BATCH_SIZE).collect().await;
        results.into_iter().flatten().collect()
    }
}

fn primary_of<'c>(cluster: &'c Cluster, node: &Node) -> &'c Node {
    let shard = &cluster.shard_of(&node.id).expect("every node is in a shard").value;
    &cluster.nodes[&shard.primary].value
}
