//! Finds the node ID of the Redis server at an address.
//!
//! One server can have several addresses: a host name, an IP address, or a port that a container publishes. An address
//! is therefore looked up in this order:
//!
//! 1. among the recorded addresses of the cluster's nodes,
//! 2. by its IP addresses from DNS, among the same recorded addresses,
//! 3. by asking the server for its node ID.

use futures::future::join_all;
use slotkeeper_core::domain::{Address, NodeId, Preparation, Rejection};
use slotkeeper_driver::NodeAdmin;

use crate::controller::nodes::address::authorize_connection;
use crate::controller::{Caller, Cluster, ControlError, Controller};

/// One lookup asks at most this many removed servers for their ID.
const FORMER_ADDRESSES_MAX: usize = 8;
/// Enough attempts to outlast a removal, which pauses its server for 6 s. An attempt to connect times out after 2 s.
const PAUSED_SERVER_RETRIES: usize = 3;

/// Identifies Redis servers on behalf of one caller, who must be allowed to connect to each server that is asked.
pub(in crate::controller) struct Identifier<'a> {
    pub controller: &'a Controller,
    pub caller: &'a Caller,
    pub cluster: &'a Cluster,
    pub nodes: &'a dyn NodeAdmin,
}

impl Identifier<'_> {
    /// Returns the ID of the server at `address`. Asks it only if no node has that address, so a node may be down.
    pub(in crate::controller) async fn identify(&self, address: &Address) -> Result<NodeId, ControlError> {
        if let Some(id) = self.resolve(address).await? {
            return Ok(id);
        }
        authorize_connection(self.controller, self.caller, self.nodes, self.cluster, address).await?;
        Ok(self.nodes.identify(&self.cluster.planned_topology(), address).await?)
    }

    /// Returns the node that has `address` or one of its IP addresses.
    async fn resolve(&self, address: &Address) -> Result<Option<NodeId>, ControlError> {
        let resolved = self.nodes.resolve(address).await?;
        Ok(std::iter::once(address).chain(&resolved).find_map(|at| self.cluster.find_at(at).cloned()))
    }

    /// Returns whether node `id`, which has replied at `address`, is a member that no longer runs at its recorded one.
    pub(in crate::controller) async fn has_moved_to(&self, address: &Address, id: &NodeId) -> bool {
        let Some(node) = self.cluster.nodes.get(id).filter(|_| self.cluster.has_joined(id)) else { return false };
        // The lookup has not asked a server that it found by its address.
        if !matches!(self.resolve(address).await, Ok(None)) {
            return false;
        }
        let recorded = self.nodes.read_view(&Address::from(&node.value)).await;
        !recorded.is_ok_and(|reading| reading.own_id() == Some(id))
    }

    /// Fails if node `id` announces `address` to clients, and that address now leads to another server.
    ///
    /// A node can announce a host name besides its recorded IP address. If its pod is replaced, that name leads to the
    /// new server, while the lookup still finds the old node. A server that does not reply passes this check.
    pub(in crate::controller) async fn check_announced(
        &self,
        address: &Address,
        id: &NodeId,
    ) -> Result<(), ControlError> {
        let node = self.cluster.nodes.get(id).map(|node| &node.value);
        let Some(node) = node.filter(|node| node.announced.as_ref() == Some(address)) else { return Ok(()) };
        authorize_connection(self.controller, self.caller, self.nodes, self.cluster, address).await?;
        if self.nodes.read_view(address).await.is_ok_and(|reading| reading.own_id().is_some_and(|own| own != id)) {
            let reason =
                format!("{address} is the name of {node}, but leads to another server: remove that node first");
            return Err(Rejection::conflict_until(reason, Preparation::RemoveNode).into());
        }
        Ok(())
    }

    /// Like [`Self::identify`], but the name of a node need not resolve any more. An unknown server that does not reply
    /// is an error, because it may be a node under another address.
    pub(in crate::controller) async fn identify_drained(&self, address: &Address) -> Result<NodeId, ControlError> {
        if let Some(id) = self.cluster.find_at(address).cloned() {
            return Ok(id);
        }
        let id = match self.identify(address).await {
            // A server that was removed earlier may have been stopped since.
            Err(ControlError::NodeUnreachable(_)) => match Box::pin(self.find_departed_id(address)).await {
                Some(id) => return Ok(id),
                None => Box::pin(self.identify_after_pause(address)).await?,
            },
            result => result?,
        };
        if self.cluster.nodes.contains_key(&id) {
            return Ok(id);
        }
        // The server is no node, so its drain succeeds at once. A script would then stop the server, which is safe only
        // if nothing else uses it.
        self.nodes.check_unused(address).await?;
        Ok(Box::pin(self.find_departed_id(address)).await.unwrap_or(id))
    }

    async fn find_departed_id(&self, address: &Address) -> Option<NodeId> {
        let (_, id) = self.controller.nodes().find_departed(self.caller, self.cluster, address).await?;
        Some(id)
    }

    /// Asks a silent server again.
    ///
    /// The removal of a node pauses its server for a few seconds, so that its clients leave. An `apply` command may
    /// have been killed right after that, and be repeated at once. If the port is closed instead, each attempt fails
    /// without delay.
    async fn identify_after_pause(&self, address: &Address) -> Result<NodeId, ControlError> {
        for _ in 0..PAUSED_SERVER_RETRIES {
            match self.identify(address).await {
                Err(ControlError::NodeUnreachable(_)) => {}
                result => return result,
            }
        }
        Err(Rejection::not_found("node", address).into())
    }

    /// Returns the address under which the server at `address` was a node before its removal.
    ///
    /// The recorded node ID does not help, because a removal resets the server, which gives it a new ID. The candidates
    /// are the removed nodes with the same port. If DNS links none of them to `address`, each is asked for its present
    /// ID, which is compared with that of the server at `address`.
    pub(in crate::controller) async fn find_former_address(&self, address: &Address) -> Option<Address> {
        let departed = self.cluster.list_departed().map(|(_, node)| node.address.clone());
        let mut candidates: Vec<Address> = departed.filter(|former| former.port == address.port).collect();
        if candidates.is_empty() {
            return None;
        }
        let resolved = self.nodes.resolve(address).await.ok()?;
        if let Some(former) = candidates.iter().find(|former| resolved.contains(former)) {
            return Some(former.clone());
        }
        let id = self.identify(address).await.ok()?;
        candidates.truncate(FORMER_ADDRESSES_MAX);
        let ids = join_all(candidates.iter().map(|former| self.identify(former))).await;
        let index = ids.into_iter().position(|found| found.is_ok_and(|found| found == id))?;
        Some(candidates.swap_remove(index))
    }
}
