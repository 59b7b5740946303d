//! Removes servers from their Redis cluster after the plan that added them was discarded.
//!
//! The state machine removes such a node from the topology and lists it in [`Cluster::leaving`]. The leader works
//! through that list, so the removal survives node outages and leader changes.

use std::time::Duration;

use slotkeeper_core::domain::{
    ClusterName, Node, NodeState, Rejection, ShardId, ShardState, Topology, TopologyShard, Weight, plural,
};
use slotkeeper_driver::nodes::{Depth, LeaseGuard};
use tokio::time::sleep;
use tracing::{info, warn};

use crate::controller::{Caller, Cluster, ControlError, Controller, Op};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// While this member is the leader, removes the servers in each `Cluster::leaving` list from their Redis cluster.
pub(in crate::controller) async fn departure_loop(controller: &Controller) {
    let mut delay = POLL_INTERVAL;
    loop {
        sleep(delay).await;
        delay = POLL_INTERVAL;
        let Some(term) = *controller.leading().borrow() else { continue };
        for cluster in controller.clusters() {
            if !cluster.leaving.is_empty()
                && cluster.active.is_none()
                && let Err(error) = remove_leaving(controller, term, &cluster.name).await
            {
                warn!(cluster = %cluster.name, %error, "could not remove server added by discarded plan; retrying");
                delay = RETRY_DELAY;
            }
        }
    }
}

/// Tries to remove every server in `Cluster::leaving` from the Redis cluster. Returns the first error, if any.
pub(super) async fn remove_leaving(controller: &Controller, term: u64, name: &ClusterName) -> Result<(), ControlError> {
    // Without the lock, a second attempt could reset a server that has left and was added again.
    let _lock = controller.inner.departures.lock().await;
    controller.linearize().await?;
    let mut result = Ok(());
    for node in &controller.cluster(name)?.leaving {
        result = result.and(remove_server(controller, term, name, node).await);
    }
    result
}

async fn remove_server(
    controller: &Controller,
    term: u64,
    name: &ClusterName,
    node: &Node,
) -> Result<(), ControlError> {
    let cluster = controller.cluster(name)?;
    if cluster.active.is_some() || !cluster.leaving.contains(node) {
        return Ok(());
    }
    let inspector = controller.require_inspector(&cluster)?;
    let topology = with_leaving(&cluster, node);
    let guard = LeaseGuard { cluster: name.clone(), lease: controller.lease(term) };
    guard.confirm().await?;
    inspector.fence(&guard, &topology).await?;
    let survey = inspector.nodes().survey(&topology, Depth::Full).await;
    let report = survey.report(&node.id).filter(|report| report.view.myself().is_some_and(|me| me.id == node.id));
    // Refuse to remove a primary that holds keys. A replica may hold keys, because they are copies. The driver
    // checks that they are not the last copies.
    if let Some(report) = report.filter(|report| report.facts.link_up.is_none() && report.facts.keys > 0) {
        let keys = report.facts.keys;
        let reason = format!("{node} cannot leave the cluster: it holds {}; run `cluster check`", plural(keys, "key"));
        return Err(Rejection::conflict(reason).into());
    }
    let notes = inspector.nodes().forget(&guard, &topology, &node.id).await?.notes;
    let op = Op::NodeLeft { cluster: name.clone(), node: node.id.clone() };
    controller.submit_in(term, &Caller::system("cleanup"), op).await?;
    info!(cluster = %name, address = %node, ?notes, "removed a server that a discarded plan had added");
    Ok(())
}

/// Returns the topology with an empty shard for each leaving node. The leaving nodes other than `next` are marked as
/// lost, so that `next` can be removed even if they are down.
fn with_leaving(cluster: &Cluster, next: &Node) -> Topology {
    let mut topology = cluster.topology();
    topology.shards.extend(cluster.leaving.iter().map(|node| TopologyShard {
        id: ShardId::new(node.id.as_str()).expect("node and shard ids have the same form"),
        weight: Weight::ONE,
        state: ShardState::Draining,
        primary: Node { state: if node == next { NodeState::Draining } else { NodeState::Lost }, ..node.clone() },
        replicas: Vec::new(),
    }));
    topology
}
