//! Finds out whether clients read from replicas that can answer nil for existing keys while slots move. A check of the
//! plan warns of that.

use std::collections::BTreeSet;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, NodeFacts, NodeId, PlanBody, ShardId};
use slotkeeper_driver::NodeAdmin;
use slotkeeper_planner::{Facts, ReplicaReads};

use super::migration::available_node;
use crate::controller::{Cluster, NodeQueries};

/// The most lists of clients that are read at a time. One can have several megabytes.
const CLIENT_LISTS_MAX: usize = 16;

/// Finds the servers that can answer nil for existing keys during a plan, and whether clients would read from them. The
/// result has two kinds:
///
/// - `sources`: replicas of a source shard, which lack a key as soon as it has moved.
/// - `emptied`: nodes of a shard that loses its last slot, which Redis may turn into replicas of another shard before
///   they have its data.
pub(super) async fn find_replica_reads(
    nodes: &dyn NodeAdmin,
    cluster: &Cluster,
    body: &PlanBody,
    facts: &Facts,
) -> ReplicaReads {
    let mut found = ReplicaReads { sources: find_source_replicas(cluster, body, facts), ..ReplicaReads::default() };

    // Redis does that unless `cluster-allow-replica-migration` is `no`. The driver turns the setting off during the
    // rollout if it has the permission. A node counts as `emptied` unless that is certain to work.
    let mut is_suspension_denied = false;
    for id in list_emptied_nodes(cluster, body) {
        let may_migrate = available_node(facts, id).is_some_and(|node| node.replica_migration != Some(false));
        if !may_migrate {
            continue;
        }
        let can_suspend = nodes.can_suspend_replica_migration(&Address::from(&cluster.nodes[id].value)).await;
        if can_suspend != Some(true) {
            found.emptied.insert(id.clone());
        }
        if can_suspend == Some(false) {
            is_suspension_denied = true;
        }
    }
    if found.sources.is_empty() && found.emptied.is_empty() {
        return found;
    }

    // A client that reads from one replica reads from the others as soon as it has found them, so ask some of those
    // too.
    let replicas = cluster.shards.values().flat_map(|shard| &shard.value.replicas);
    let replicas: Vec<&NodeId> =
        replicas.filter(|id| available_node(facts, id).is_some()).take(CLIENT_LISTS_MAX).collect();
    // A reader shows as a `READONLY` connection in the `CLIENT LIST` of a replica. In a cluster without replicas, a
    // client that would read from one looks like any other. That matters if the driver may not turn the setting off,
    // because the emptied primaries then become the first replicas.
    let may_miss_readers = replicas.is_empty() && is_suspension_denied;
    let asked: BTreeSet<&NodeId> = found.sources.iter().chain(&found.emptied).chain(replicas).collect();
    let mut queries = Vec::new();
    for id in asked {
        let address = Address::from(&cluster.nodes[id].value);
        queries.push(async move { nodes.has_readers(&address).await });
    }
    let answers: Vec<Option<bool>> = stream::iter(queries).buffer_unordered(CLIENT_LISTS_MAX).collect().await;
    // `None` means unknown: a server could not be asked, or its readers could not be recognized.
    found.has_readers = if answers.contains(&Some(true)) {
        Some(true)
    } else if may_miss_readers || answers.contains(&None) {
        None
    } else {
        Some(false)
    };
    found
}

/// Returns the replicas of the plan's sources that answer nil for a key that has moved, instead of redirecting.
fn find_source_replicas(cluster: &Cluster, body: &PlanBody, facts: &Facts) -> BTreeSet<NodeId> {
    let mut replicas = BTreeSet::new();
    for route in &body.routes() {
        let (source, _) = route;
        let shard = &cluster.shards[source].value;
        for id in shard.replicas.iter().filter(|id| available_node(facts, id).is_some()) {
            // A replica redirects only if it knows that the slot is open. After an atomic migration, even a replica of
            // Valkey can delete the keys before it hears of the new owner.
            let redirects = facts.is_classic(route)
                && replicates_open_slots(facts, &shard.primary)
                && replicates_open_slots(facts, id);
            if !redirects {
                replicas.insert(id.clone());
            }
        }
    }
    replicas
}

/// Returns whether the server shares open slots between a primary and its replicas, as Valkey does since version 8.
fn replicates_open_slots(facts: &Facts, id: &NodeId) -> bool {
    let version = available_node(facts, id).and_then(NodeFacts::release);
    version.is_some_and(|version| version.is_valkey && version.number.0 >= 8)
}

/// Returns the nodes of the shards from which the plan takes all slots.
fn list_emptied_nodes<'a>(cluster: &'a Cluster, body: &PlanBody) -> Vec<&'a NodeId> {
    let emptied = body.shards.iter().filter(|change| change.before > 0 && change.after == 0);
    emptied.filter_map(|change| cluster.shards.get(&change.id)).flat_map(|shard| shard.value.nodes()).collect()
}

impl NodeQueries<'_> {
    /// Looks for a client that reads keys from a replica of a source shard of `body`, and returns that replica. Only
    /// the first `CLIENT_LISTS_MAX` replicas are asked, so `None` proves nothing. The executor calls this during a
    /// rollout.
    pub async fn find_read_replica(self, cluster: &Cluster, body: &PlanBody) -> Option<Address> {
        let inspector = &self.inspector(cluster.driver)?;
        let sources: BTreeSet<ShardId> = body.routes().into_iter().map(|(from, _)| from).collect();
        let mut queries = stream::FuturesUnordered::new();
        let source_shards = sources.iter().filter_map(|id| cluster.shards.get(id));
        for id in source_shards.flat_map(|shard| &shard.value.replicas).take(CLIENT_LISTS_MAX) {
            let address = Address::from(&cluster.nodes[id].value);
            queries.push(async move { inspector.nodes().has_readers(&address).await?.then_some(address) });
        }
        while let Some(found) = queries.next().await {
            if found.is_some() {
                return found;
            }
        }
        None
    }
}
