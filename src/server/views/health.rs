//! Describes the health of a cluster whose nodes are probed, such as a cache. The results of the probes are part of the
//! replicated state.

use slotkeeper_core::domain::{FillState, HealthStatus, NodeId, NodeState};
use slotkeeper_core::wire::ClusterHealthView;

use crate::controller::{Cluster, ProblemSubject};

/// The most nodes that a cluster's health lists for one kind of problem.
const NODES_SHOWN: usize = 10;

/// Summarizes the results of the health probes, with one sentence for each problem.
pub(super) fn cluster_health(cluster: &Cluster) -> ClusterHealthView {
    // A node in maintenance may be down, and does not count. The worst status comes first.
    let mut failing: Vec<_> = cluster.nodes.keys().map(|id| (id, cluster.health_status(id))).collect();
    failing.retain(|(id, status)| *status != HealthStatus::Healthy && !cluster.may_be_down(id));
    // Nor does a worker that has stopped, until its absence has become a problem.
    let has_problem =
        |id: &NodeId| cluster.problems.iter().any(|problem| problem.subject == ProblemSubject::Node(id.clone()));
    failing.retain(|(id, _)| !cluster.is_stopping(id) || cluster.has_failed(id) || has_problem(id));
    failing.sort_by_key(|(id, status)| {
        (*status != HealthStatus::Unhealthy, *status != HealthStatus::Recovering, cluster.is_lost(id))
    });
    let worst_status = failing.first().map_or(HealthStatus::Healthy, |(_, status)| *status);

    let mut problems = Vec::new();
    let failover_suspended = cluster.is_failover_suspended();
    // A waiting plan shows that other nodes reply, so the leader's network is not the cause.
    let is_explained = failing.iter().any(|(id, _)| cluster.describe_waiting_relief(id).is_some());
    if failover_suspended && !is_explained {
        problems.push(format!(
            "failover is suspended: more than {}% of the nodes are down at once; check the leader's network, and \
             restart the nodes or drain them as lost",
            cluster.policy.health.max_ejected_percent
        ));
    }
    for (id, status) in failing.iter().take(NODES_SHOWN) {
        if *status == HealthStatus::Recovering {
            problems.push(format!("node {} is recovering: it passes its probes again", cluster.nodes[*id].value));
            continue;
        }
        let error = cluster.health.get(*id).and_then(|health| health.error.as_deref()).unwrap_or("no result yet");
        let state = if *status == HealthStatus::Unhealthy { "is unhealthy" } else { "has unknown health" };
        let relief = cluster.describe_waiting_relief(id).map(|relief| format!("; {relief}")).unwrap_or_default();
        problems.push(format!("node {} {state}: {error}{relief}", cluster.nodes[*id].value));
    }
    problems.extend(describe_recovered_nodes(cluster).take(NODES_SHOWN.saturating_sub(failing.len())));
    problems.extend(describe_incomplete_replicas(cluster));
    ClusterHealthView { status: worst_status, failover_suspended, problems }
}

/// Describes the lost nodes that pass their probes again.
fn describe_recovered_nodes(cluster: &Cluster) -> impl Iterator<Item = String> {
    let lost = cluster.nodes.values().map(|node| &node.value).filter(|node| node.state == NodeState::Lost);
    let recovered = lost.filter(|node| cluster.health_status(&node.id) == HealthStatus::Healthy);
    recovered.map(|node| {
        if cluster.driver.capabilities().external_movers {
            return format!("node {node} is healthy but still lost; it has its data from before the outage");
        }
        let primary = cluster.shard_of(&node.id).map(|shard| &cluster.nodes[&shard.value.primary].value);
        if let Some(primary) = primary.filter(|primary| primary.id != node.id && cluster.manages_replication()) {
            return format!(
                "node {node} is healthy but still lost; remove it, or make it a replica of {primary} and return it to \
                 service"
            );
        }
        // Cache clients normally put a number into each key that changes with the slot's owner, which hides old values.
        // `can_revive_values` is true if they do not, and would read the values from before the outage again.
        let flush = if cluster.can_revive_values() { "flush it and " } else { "" };
        format!("node {node} is healthy but still lost; remove it, or {flush}return it to service")
    })
}

/// Describes the replicas that lack some or all of their primary's data.
fn describe_incomplete_replicas(cluster: &Cluster) -> Vec<String> {
    let mut problems = Vec::new();
    // The leader fills a cache replica by copying its primary's values. A partial fill has not copied all of them.
    let partial = cluster.nodes.values().filter(|node| cluster.fill_state(&node.value.id) == Some(FillState::Partial));
    for node in partial.take(NODES_SHOWN) {
        problems.push(format!(
            "replica {} lacks values, for a reason in the leader's log; restart it to fill it again",
            node.value
        ));
    }
    // A replica of the user's own service gets its copy from a mover, when a plan joins it. During a rollout, it may
    // just be waiting for that action.
    let has_movers = cluster.driver.capabilities().external_movers;
    if has_movers && !cluster.has_rollout() {
        for id in cluster.unjoined.keys().filter(|id| !cluster.is_drained(id)).take(NODES_SHOWN) {
            problems.push(format!("replica {} has no copy until a plan joins it", cluster.nodes[id].value));
        }
    }
    problems
}
