//! Finds out which servers the addresses of a desired state name, and derives the changes.

use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use slotkeeper_core::domain::{Address, ClusterName, NodeId, Rejection};
use slotkeeper_driver::NodeAdmin;

use super::address::authorize_connection;
use crate::controller::planning::desired::{self, Desired, Reconciliation};
use crate::controller::{Caller, Cluster, ControlError, Controller};

const CONCURRENT_QUERIES: usize = 32;

impl Controller {
    /// Returns the changes that bring a cluster to the `desired` state. Changes nothing.
    ///
    /// # Errors
    /// Fails if a name does not resolve, an address that no node has is unreachable, a new server cannot join, or no
    /// plan can form the shards.
    pub async fn reconcile(
        &self,
        caller: &Caller,
        name: &ClusterName,
        desired: &Desired,
    ) -> Result<Reconciliation, ControlError> {
        if self.previous_receipt(caller, name)?.is_some() {
            return Ok(Reconciliation::default());
        }
        let cluster = self.cluster(name)?;
        cluster.ensure_no_rollout()?;
        let Some(inspector) = self.inspector(cluster.driver) else {
            return Ok(desired::reconcile(&cluster, desired, &self.identify_by_address(&cluster, desired)?)?);
        };
        let identifier = Identifier { controller: self, caller, cluster: &cluster, nodes: inspector.nodes() };
        let mut listed = desired.listed();
        listed.retain(|address| !desired.drain.contains(address));
        let queries: Vec<_> = listed.iter().map(|address| identifier.identify(address)).collect();
        let found: Vec<NodeId> = stream::iter(queries).buffered(CONCURRENT_QUERIES).try_collect().await?;
        let mut ids: BTreeMap<Address, NodeId> = listed.iter().cloned().zip(found).collect();
        for address in desired.drain.iter().chain(&desired.drain_shards) {
            ids.insert(address.clone(), identifier.identify_drained(address).await?);
        }
        let mut reconciled = desired::reconcile(&cluster, desired, &ids)?;
        let new: Vec<Address> = listed.into_iter().filter(|at| !cluster.nodes.contains_key(&ids[at])).collect();
        let topology = cluster.planned_topology();
        let inspections: Vec<_> = new.iter().map(|at| inspector.nodes().inspect(&topology, at, &new)).collect();
        let candidates: Vec<_> = stream::iter(inspections).buffered(CONCURRENT_QUERIES).try_collect().await?;
        reconciled.notes.extend(candidates.into_iter().flat_map(|candidate| candidate.notes));
        Ok(reconciled)
    }

    /// Identifies servers that cannot be asked, and generates IDs for the new ones.
    fn identify_by_address(
        &self,
        cluster: &Cluster,
        desired: &Desired,
    ) -> Result<BTreeMap<Address, NodeId>, ControlError> {
        let mut ids = BTreeMap::new();
        for address in desired.drain.iter().chain(&desired.drain_shards) {
            let id = find_at(cluster, address).ok_or_else(|| Rejection::not_found("node", address))?;
            ids.insert(address.clone(), id);
        }
        let listed = desired.listed();
        let mut generated = self.fresh_names_for(&cluster.name, listed.len(), &[])?.into_iter().map(|(id, _)| id);
        for address in listed {
            let id = find_at(cluster, &address).or_else(|| generated.next());
            ids.insert(address, id.expect("one ID was generated per address"));
        }
        Ok(ids)
    }
}

struct Identifier<'a> {
    controller: &'a Controller,
    caller: &'a Caller,
    cluster: &'a Cluster,
    nodes: &'a dyn NodeAdmin,
}

impl Identifier<'_> {
    /// Returns the ID of the server at `address`. Asks it only if no node has that address, so a node may be down.
    async fn identify(&self, address: &Address) -> Result<NodeId, ControlError> {
        let resolved = self.nodes.resolve(address).await?;
        if let Some(id) = std::iter::once(address).chain(&resolved).find_map(|at| find_at(self.cluster, at)) {
            return Ok(id);
        }
        authorize_connection(self.controller, self.caller, self.nodes, &self.cluster.name, address).await?;
        Ok(self.nodes.identify(&self.cluster.planned_topology(), address).await?)
    }

    /// Like [`Self::identify`], but the name of a node need not resolve any more. An unknown server that does not reply
    /// is an error, because it may be a node under another address.
    async fn identify_drained(&self, address: &Address) -> Result<NodeId, ControlError> {
        if let Some(id) = find_at(self.cluster, address) {
            return Ok(id);
        }
        self.identify(address).await.map_err(|error| match error {
            ControlError::NodeUnreachable(_) => Rejection::not_found("node", address).into(),
            error => error,
        })
    }
}

/// Returns the node that has this address or announces it.
fn find_at(cluster: &Cluster, address: &Address) -> Option<NodeId> {
    let announcing = || cluster.nodes.values().find(|node| node.value.announced.as_ref() == Some(address));
    cluster.nodes.at(&address.host, address.port).or_else(|| Some(&announcing()?.value.id)).cloned()
}
