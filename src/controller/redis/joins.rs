//! Checks that the Redis servers that a request adds can join the cluster, before a plan is proposed for it.
//!
//! The driver makes the actual checks. Nothing here changes a server: only the actions of an approved plan do. This
//! file also converts the driver's errors to those of the controller.

use slotkeeper_core::domain::{ActionKind, Rejection};
use slotkeeper_driver::nodes::{Depth, NodesError};

use crate::controller::planning::task::Difference;
use crate::controller::{Change, Cluster, ControlError, Controller, Place};

/// Refuses a request that adds a server that cannot join, for example because it has keys or belongs to another
/// cluster. Reports only the first such server.
///
/// `before` is the cluster as it is recorded now, and `difference` lists the changes that the request would make to it.
pub(in crate::controller) async fn check_request(
    controller: &Controller,
    before: &Cluster,
    difference: &Difference,
) -> Result<(), ControlError> {
    let actions = list_joins(difference);
    if actions.is_empty() {
        return Ok(());
    }
    // Only Redis Cluster has an inspector. Other servers need not join anything.
    let Some(inspector) = controller.nodes().find_inspector(before) else { return Ok(()) };
    let after = before.with_changes(&difference.changes)?;
    let joined = after.topology();
    let survey = inspector.nodes().survey(&joined, Depth::Full).await;
    let with_new_nodes = after.planned_topology();
    let errors = inspector.nodes().check_membership(&joined, &with_new_nodes, &survey, &actions).await;
    match errors.into_iter().next() {
        Some(error) => Err(error.into()),
        None => Ok(()),
    }
}

/// Returns the `Join` actions that a plan for `difference` would have, because the driver checks actions.
fn list_joins(difference: &Difference) -> Vec<ActionKind> {
    let mut joins = Vec::new();
    for change in &difference.changes {
        let Change::AddNode { node, place } = change else { continue };
        // A returning server joins with its keys, which the check for a new server would refuse.
        if difference.node_actions.returning.contains(&node.id) {
            continue;
        }
        let replica_of = if let Place::ReplicaOf { shard } = place { Some(shard.clone()) } else { None };
        joins.push(ActionKind::Join { node: node.id.clone(), replica_of });
    }
    joins
}

impl From<NodesError> for ControlError {
    fn from(error: NodesError) -> Self {
        match error {
            NodesError::Refused(reason) | NodesError::Denied(reason) => Rejection::conflict(reason).into(),
            NodesError::Unavailable(reason)
            | NodesError::Unresponsive(reason)
            | NodesError::Closed(reason)
            | NodesError::Loading(reason) => Self::NodeUnreachable(reason),
        }
    }
}
