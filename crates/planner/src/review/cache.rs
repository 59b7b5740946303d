//! Reviews what a plan does to the values of a cache cluster.
//!
//! A cache server keeps the values of a slot that it loses. If the slot returns, they are outdated. The ownership
//! number hides such a value, but a client with plain keys can find it.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, Finding, NodeState, ProbeKind, ShardId, ValueHandling};

use super::{ReviewInput, if_any};

/// Says whether the new replicas of a cache get the existing values. Redis replicas copy them by themselves.
pub(super) fn describe_new_replicas(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().caches_values || review.probe == ProbeKind::Redis {
        return None;
    }
    let mut replicas = Vec::new();
    for action in &review.body.actions {
        if let ActionKind::Join { node, replica_of: Some(_) } | ActionKind::SetReplicaOf { node, .. } = &action.kind {
            replicas.push(review.name_node(node));
        }
    }
    // The controller can fill a memcached replica if it can send commands to it and the keys are not plain.
    if ValueHandling::fills_replicas(review.plain_keys, review.probe) {
        if_any(replicas, Finding::FilledReplicas)
    } else {
        if_any(replicas, Finding::UnfilledReplicas)
    }
}

/// Reports the cache replicas that the plan promotes, unless the controller first copies their primary's values to
/// them.
pub(super) fn find_unfilled_promotions(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().caches_values {
        return None;
    }
    let fills_replicas = ValueHandling::fills_replicas(review.plain_keys, review.probe);
    let mut promoted = Vec::new();
    for action in &review.body.actions {
        let ActionKind::Promote { from, to, .. } = &action.kind else { continue };
        let is_lost = review.nodes.get(from).is_some_and(|node| node.state == NodeState::Lost);
        // Nothing can be copied from a lost primary.
        if is_lost || !fills_replicas {
            promoted.push(review.name_node(to));
        }
    }
    if_any(promoted, Finding::CachePromotion)
}

/// Warns that a cache with plain keys can serve outdated values from a server that gets slots.
pub(super) fn find_stale_values(review: &ReviewInput<'_>) -> Option<Finding> {
    if review.driver.capabilities().moves_data || !review.plain_keys {
        return None;
    }
    if review.reverts {
        return Some(Finding::StaleAfterRevert);
    }
    if !review.returning.is_empty() {
        return Some(Finding::StaleAfterOutage(review.returning.iter().map(|node| review.name_node(node)).collect()));
    }
    // Any server may have values from an earlier plan or cluster, and the controller cannot tell.
    let gaining = review.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { shard, .. } | ActionKind::SetReplicaOf { shard, .. } => Some(shard),
        kind => kind.target(),
    });
    let gaining: BTreeSet<&ShardId> = gaining.collect();
    Some(Finding::PlainKeys(gaining.into_iter().map(|shard| review.name_shard(shard)).collect()))
}
