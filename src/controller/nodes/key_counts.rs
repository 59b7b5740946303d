//! Decides which key counts of a poll the leader records. Performs no I/O.
//!
//! A primary without persistence can restart before a failover, and its replicas then copy its empty data set. The
//! cluster looks healthy afterwards, so only the earlier count shows the loss.

use slotkeeper_core::domain::{NodeFacts, ShardId, Topology, TopologyShard};
use slotkeeper_driver::nodes::Survey;

use crate::controller::Cluster;
use crate::state::KeyCount;

/// Returns the counts of `poll`, a poll of `topology`, that differ enough from those that `cluster` has.
pub(super) fn list_changes(cluster: &Cluster, topology: &Topology, poll: &Survey) -> Vec<(ShardId, KeyCount)> {
    let mut changes = Vec::new();
    for shard in &topology.shards {
        let Some(primary) = poll.report(&shard.primary.id).map(|report| &report.facts) else { continue };
        let (Some(run_id), Some(keys)) = (primary.run_id.clone(), primary.keys) else { continue };
        // A server that is loading has not counted all its keys, and another member can have taken the address.
        let is_other_node =
            primary.id.as_ref().is_some_and(|id| *id != shard.primary.id && cluster.nodes.contains_key(id));
        if primary.outage().is_some() || primary.is_replica() || is_other_node {
            continue;
        }
        let count = KeyCount { run_id, keys };
        let is_due = match cluster.key_counts.get(&shard.id) {
            None => keys > 0,
            Some(recorded) if recorded.is_lost_in(&count) => !may_be_rescued(shard, primary, poll, recorded),
            Some(recorded) => recorded.is_outdated_by(&count),
        };
        if is_due {
            changes.push((shard.id.clone(), count));
        }
    }
    changes
}

/// Returns whether a replica still has the keys that the server at the primary's address lacks, and can take over.
fn may_be_rescued(shard: &TopologyShard, primary: &NodeFacts, poll: &Survey, recorded: &KeyCount) -> bool {
    // A primary that has kept its ID also keeps its slots, unless a failover was first.
    let has_kept_id = primary.id.as_ref() == Some(&shard.primary.id);
    for replica in shard.replicas.iter().filter_map(|node| poll.report(&node.id)) {
        let has_keys = replica.facts.keys.is_some_and(|keys| !recorded.are_missing_among(keys));
        if has_keys && !(has_kept_id && replica.facts.is_replica()) {
            return true;
        }
    }
    false
}
