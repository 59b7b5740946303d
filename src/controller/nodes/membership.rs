//! Checks that servers can join a cluster. Nothing here changes a server: only the actions of a plan do.

use slotkeeper_core::domain::{ActionKind, Rejection};
use slotkeeper_driver::nodes::{Depth, NodesError};

use crate::controller::planning::task::Difference;
use crate::controller::{Change, Cluster, ControlError, Controller, Place};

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

/// Refuses a request that adds a server that cannot join.
pub(in crate::controller) async fn check_request(
    controller: &Controller,
    before: &Cluster,
    difference: &Difference,
) -> Result<(), ControlError> {
    let changes = &difference.changes;
    let joins = changes.iter().filter_map(|change| {
        let Change::AddNode { node, place } = change else { return None };
        let replica_of = if let Place::ReplicaOf { shard } = place { Some(shard.clone()) } else { None };
        let returns = difference.node_actions.returning.contains(&node.id);
        (!returns).then(|| ActionKind::Join { node: node.id.clone(), replica_of })
    });
    let actions: Vec<ActionKind> = joins.collect();
    let Some(inspector) = controller.nodes().inspector(before.driver).filter(|_| !actions.is_empty()) else {
        return Ok(());
    };
    let after = before.with_changes(changes)?;
    let topology = after.topology();
    let survey = inspector.nodes().survey(&topology, Depth::Full).await;
    let errors = inspector.nodes().check_membership(&topology, &after.planned_topology(), &survey, &actions).await;
    errors.into_iter().next().map_or(Ok(()), |error| Err(error.into()))
}
