//! Finds the replicas that the servers have moved to other shards for good. The leader records these moves in the
//! topology after each survey.
//!
//! With `cluster-allow-replica-migration yes`, which is the default, a replica leaves its primary for one that has no
//! replica. A repair normally moves it back with `CLUSTER REPLICATE`. In three cases it cannot, so the topology must
//! follow the servers:
//!
//! - The replica has become the primary of the other shard.
//! - Replicas have swapped shards. Each is then the only replica of its new primary, and a repair would leave those
//!   primaries without a copy while their replicas synchronize.
//! - A spare replica has gone to a shard that has none on record, and would be that shard's only copy for good.

use slotkeeper_cluster_nodes::LineRole;
use slotkeeper_core::domain::{Node, NodeId, NodeState, ShardId, Topology, TopologyShard};

use super::ExpectedChanges;
use super::failover::has_taken_over;
use super::index::SurveyIndex;
use super::node_repairs::can_reattach;
use crate::nodes::Survey;

/// A replica that the servers have moved to another shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ObservedMigration {
    /// The replica.
    pub node: NodeId,
    /// Its recorded shard.
    pub from: ShardId,
    /// The shard whose data it has now.
    pub to: ShardId,
}

/// Returns migrations that no repair can undo, and that must be recorded together. Of several swaps, one call returns
/// only the first.
///
/// A promoted replica is recorded in two steps. This makes it a replica of its new shard, and a later survey then finds
/// an ordinary failover in that shard.
///
/// A spare replica is recorded only if the cluster `is_at_rest`. Unfinished work may still give the shard a replica of
/// its own, or take the spare's sibling away.
#[must_use]
pub fn replica_migrations(
    topology: &Topology,
    survey: &Survey,
    expected_changes: &ExpectedChanges,
    is_at_rest: bool,
) -> Vec<ObservedMigration> {
    let index = SurveyIndex::new(topology, survey);
    let mut migrations = Vec::new();
    // A node is active unless it is being taken out of service or was declared dead. The nodes of such a shard must
    // stay together, because its plan removes them.
    for home in topology.shards.iter().filter(|shard| is_active(&shard.primary)) {
        for replica in home.replicas.iter().filter(|replica| is_active(replica)) {
            // Skip a replica whose role a running plan is changing on purpose, or that a repair can safely move back.
            if expected_changes.roles.contains(&replica.id) || can_reattach(&index, home, &replica.id) {
                continue;
            }
            let Some(actual) = find_actual_shard(&index, home, &replica.id) else { continue };
            if is_active(&actual.primary) {
                let (from, to) = (home.id.clone(), actual.id.clone());
                migrations.push(ObservedMigration { node: replica.id.clone(), from, to });
            }
        }
    }
    if let Some(swap) = find_swap(&migrations) {
        return swap;
    }
    // Any other replica has gone to a primary whose own replica is down. It should stay there for now, and a repair
    // moves it back when that replica has returned.
    migrations.retain(|migration| {
        let is_promoted = index.role(&migration.node) == Some(&LineRole::Master);
        is_promoted || (is_at_rest && is_spare_at_bare_shard(&index, migration))
    });
    migrations
}

/// Whether the new shard has no replica on record, and the former one keeps a replica of its running primary.
fn is_spare_at_bare_shard(index: &SurveyIndex<'_>, migration: &ObservedMigration) -> bool {
    let find = |id: &ShardId| index.topology.shards.iter().find(|shard| shard.id == *id);
    let (Some(home), Some(actual)) = (find(&migration.from), find(&migration.to)) else { return false };
    let at_home = LineRole::ReplicaOf(home.primary.id.clone());
    let has_sibling = home.replicas.iter().any(|node| is_active(node) && index.role(&node.id) == Some(&at_home));
    actual.replicas.is_empty() && has_sibling && index.is_member(&home.primary.id)
}

fn is_active(node: &Node) -> bool {
    node.state == NodeState::Active
}

/// Returns the shard other than `home` whose primary `node` follows or has replaced.
fn find_actual_shard<'a>(index: &SurveyIndex<'a>, home: &TopologyShard, node: &NodeId) -> Option<&'a TopologyShard> {
    let mut others = index.topology.shards.iter().filter(|shard| shard.id != home.id);
    match index.role(node)? {
        LineRole::ReplicaOf(primary) => others.find(|shard| shard.primary.id == *primary && index.claims.has(primary)),
        LineRole::Master => others.find(|shard| has_taken_over(index, node, shard)),
        _ => None,
    }
}

/// Returns migrations that form a cycle of shards, such as A to B and B to A, and therefore leave each shard with as
/// many replicas as it had.
fn find_swap(migrations: &[ObservedMigration]) -> Option<Vec<ObservedMigration>> {
    for first in migrations {
        let mut cycle = vec![first.clone()];
        let mut shard = &first.to;
        while let Some(next) = migrations.iter().find(|next| next.from == *shard && !cycle.contains(next)) {
            cycle.push(next.clone());
            shard = &next.to;
            if *shard == first.from {
                return Some(cycle);
            }
        }
    }
    None
}
