//! Keeps a follow-up plan from undoing a decision that was made during the rollout of its request. Performs no I/O.

use slotkeeper_core::domain::{Address, PlanId, Rejection};

use crate::controller::{Change, Cluster};

/// Refuses a follow-up of plan `finished` whose `changes` bring back a node that was given up during its rollout.
///
/// For example, a request lists server A, and A dies during the rollout. An *urgent* plan, which may interrupt a
/// rollout, declares A dead and removes it. The follow-up would find A missing and add it again. But the removal is
/// newer than the request, so it stands.
pub(super) fn check_nothing_returns(cluster: &Cluster, finished: &PlanId, changes: &[Change]) -> Result<(), Rejection> {
    let Some(record) = cluster.plans.get(finished) else { return Ok(()) };
    // An urgent plan that gives up a node marks the rollout's actions on that node as obsolete. Without such a mark,
    // there is nothing to check.
    let has_obsolete_actions = record.rollout.as_ref().is_some_and(|rollout| !rollout.obsolete.is_empty());
    if !has_obsolete_actions {
        return Ok(());
    }
    for known in record.plan.nodes.values().flatten() {
        let returns = changes.iter().any(|change| match change {
            Change::AddNode { node, .. } => Address::from(node) == known.address,
            Change::UndrainNode { node } => *node == known.id && cluster.is_lost(node),
            _ => false,
        });
        // If the plan has removed the server itself, it did so to let the follow-up add it in another place.
        if returns && !record.plan.list_removals().any(|removed| *removed == known.id) {
            let reason = format!("the request needs {}, which was given up during its rollout", known.address);
            return Err(Rejection::conflict(reason));
        }
    }
    Ok(())
}
