//! Limits the number of a cluster's shards and nodes.
//!
//! The limits count what stays. A request that replaces nodes records the new ones before the old ones have left, so it
//! would otherwise be refused although its result fits.

use slotkeeper_core::domain::{NODES_MAX, NodeState, Rejection, SHARDS_MAX, ShardState};

use crate::state::Cluster;

/// A cluster can have this many times its limits, with the shards and nodes that are leaving. That allows for one
/// request that replaces them all.
pub(in crate::state) const REPLACEMENT_FACTOR: usize = 2;

/// The number of shards or of nodes before and after a list of changes.
struct Growth {
    before: usize,
    after: usize,
}

/// Checks the result of changes that have turned `before` into `after`. Without the rules of version 18, what is
/// leaving counts too.
pub(super) fn check(before: &Cluster, after: &Cluster, has_rules_of_18: bool) -> Result<(), Rejection> {
    let count_nodes = |cluster: &Cluster| {
        cluster.nodes.values().filter(|node| !has_rules_of_18 || node.value.state == NodeState::Active).count()
    };
    let count_shards = |cluster: &Cluster| {
        cluster.shards.values().filter(|shard| !has_rules_of_18 || shard.value.state == ShardState::Active).count()
    };
    check_limit("nodes", NODES_MAX, after.nodes.len(), || Growth {
        before: count_nodes(before),
        after: count_nodes(after),
    })?;
    check_limit("shards", SHARDS_MAX, after.shards.len(), || Growth {
        before: count_shards(before),
        after: count_shards(after),
    })
}

/// `total` includes what is leaving. `count` visits the whole cluster, so it is called only if that is near the limit.
fn check_limit(what: &str, limit: usize, total: usize, count: impl FnOnce() -> Growth) -> Result<(), Rejection> {
    if total <= limit {
        return Ok(());
    }
    // An aborted replacement can leave a cluster above its limit, and that must not prevent the changes that shrink it.
    let Growth { before, after } = count();
    if after > limit.max(before) {
        return Err(Rejection::LimitExceeded { what: format!("{what} in the cluster"), limit: limit as u64 });
    }
    if total > REPLACEMENT_FACTOR * limit {
        let what = format!("{what} in the cluster, including the drained ones (remove those first)");
        return Err(Rejection::LimitExceeded { what, limit: (REPLACEMENT_FACTOR * limit) as u64 });
    }
    Ok(())
}
