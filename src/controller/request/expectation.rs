//! Builds the [`Expectation`] of a plan: what the leader checks on the servers after its rollout.
//!
//! All actions can succeed and still leave the request unfulfilled, for example because a new replica has followed
//! another primary. The expectation therefore lists the nodes that must be running in their shards.

use slotkeeper_core::domain::Drift;

use crate::controller::planning::task::Difference;
use crate::controller::{Cluster, Expectation};

/// Returns what the leader verifies after the rollout, or `None` if it has nothing to do then.
pub(super) fn derive_expectation(cluster: &Cluster, difference: &Difference) -> Option<Expectation> {
    if let Some(expectation) = &difference.unmet_expectation {
        // This is a repair after a rollout, so the original expectation applies. But a server that has restarted under
        // a new node ID is removed and added again, so expect the new IDs instead of the removed ones.
        let mut expectation = expectation.clone();
        expectation.nodes.retain(|node| !difference.node_actions.removals.contains(node));
        expectation.nodes.extend(difference.listed.iter().cloned());
        return Some(expectation);
    }
    // The expectation is also where a follow-up is recorded, so a plan with one needs it even if nothing can be
    // checked.
    let can_check_servers = cluster.driver.capabilities().observes_nodes || cluster.policy.health.is_enabled();
    if !can_check_servers && difference.follow_up.is_none() {
        return None;
    }
    Some(Expectation {
        nodes: difference.listed.clone(),
        needs_health: difference.lists_cluster,
        follow_up: difference.follow_up,
        removes_nodes: !difference.node_actions.removals.is_empty(),
        ..Expectation::default()
    })
}

/// Notes the `drift` that predates the plan, so that it does not count against the rollout. The exception is drift that
/// the plan is meant to repair.
pub(super) fn tolerate_drift(expectation: &mut Expectation, difference: &Difference, drift: &[Drift]) {
    for item in drift {
        let is_to_be_repaired = difference.is_follow_up_repair() && item.remedy.is_repair();
        if !is_to_be_repaired {
            expectation.known_drift.insert((item.code(), item.node.clone()));
        }
    }
}
