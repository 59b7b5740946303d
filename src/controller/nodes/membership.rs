//! Checks that servers can join or leave a cluster. Nothing here changes a server: only the actions of a plan do.

use slotkeeper_core::domain::{ActionKind, Address, ClusterName, Rejection};
use slotkeeper_driver::nodes::{Candidate, Depth, NodesError};

use super::address::authorize_connection;
use crate::controller::planning::draft;
use crate::controller::{Caller, Change, Cluster, ControlError, Controller, Nodes, Place, Propose};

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

impl Nodes<'_> {
    /// Checks that the server at `address` is unused. `together` lists the servers that the same request adds. Returns
    /// `None` if the driver does not query nodes or the request is a retry of a completed one.
    ///
    /// # Errors
    /// Fails if the address is in use, or if the server is unreachable or cannot join.
    pub async fn candidate(
        self,
        caller: &Caller,
        cluster: &ClusterName,
        address: &Address,
        together: &[Address],
    ) -> Result<Option<Candidate>, ControlError> {
        let current = self.controller.cluster(cluster)?;
        let Some(inspector) = self.inspector(current.driver) else { return Ok(None) };
        if self.controller.previous_receipt(caller, cluster)?.is_some() {
            return Ok(None);
        }
        if let Some(other) = current.nodes.at(&address.host, address.port) {
            return Err(Rejection::Exists { what: "address".to_owned(), id: format!("{address} ({other})") }.into());
        }
        authorize_connection(self.controller, caller, inspector.nodes(), cluster, address).await?;
        Ok(Some(inspector.nodes().inspect(&current.planned_topology(), address, together).await?))
    }
}

/// Refuses a request that adds a server that cannot join, or removes one that cannot leave.
pub(in crate::controller) async fn check_request(
    controller: &Controller,
    before: &Cluster,
    changes: &[Change],
    propose: &Propose,
) -> Result<(), ControlError> {
    let joins = changes.iter().filter_map(|change| {
        let Change::AddNode { node, place } = change else { return None };
        let replica_of = if let Place::ReplicaOf { shard } = place { Some(shard.clone()) } else { None };
        let returns = propose.repair_options.returning.contains(&node.id);
        (!returns).then(|| ActionKind::Join { node: node.id.clone(), replica_of })
    });
    let mut actions: Vec<ActionKind> = joins.collect();
    actions.extend(draft::removals(before, propose)?);
    let Some(inspector) = controller.nodes().inspector(before.driver).filter(|_| !actions.is_empty()) else {
        return Ok(());
    };
    let after = before.with_changes(changes)?;
    let topology = after.topology();
    let survey = inspector.nodes().survey(&topology, Depth::Full).await;
    let errors = inspector.nodes().check_membership(&topology, &after.planned_topology(), &survey, &actions).await;
    errors.into_iter().next().map_or(Ok(()), |error| Err(error.into()))
}
