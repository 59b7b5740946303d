//! Finds out which nodes the addresses in a request refer to. Users name servers by address, but the topology knows
//! them by node ID.
//!
//! Redis Cluster nodes can be asked for their IDs (see `redis::node_ids`). For other kinds of cluster there is no
//! `inspector`, so only the recorded addresses count (see `request::respell`), and new nodes get generated IDs.
//!
//! A node that a plan has removed is still recognized, so that a repeated drain succeeds.

use std::cell::LazyCell;
use std::collections::BTreeMap;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use slotkeeper_core::domain::{Address, NodeId, Rejection, Remedy, ShardId, ShardRef};
use slotkeeper_driver::NodeAdmin;

use crate::controller::planning::desired;
use crate::controller::planning::task::Difference;
use crate::controller::redis::node_ids::Identifier;
use crate::controller::{Caller, Cluster, ControlError, NodeQueries, Patch, ids};

const CONCURRENT_QUERIES: usize = 32;

impl NodeQueries<'_> {
    /// Identifies the servers that `patch` lists, and returns how `cluster` differs from what the patch asks for. This
    /// is the first step from a request to its plan, and changes nothing.
    ///
    /// # Errors
    /// Fails if a name does not resolve, an address that no node has is unreachable, a new server cannot join, or no
    /// plan can form the shards.
    pub(in crate::controller) async fn compare(
        self,
        caller: &Caller,
        cluster: &Cluster,
        patch: &Patch,
    ) -> Result<Difference, ControlError> {
        let Some(inspector) = self.find_inspector(cluster) else {
            return Ok(desired::compare(cluster, patch, &identify_by_address(cluster, patch)?)?);
        };
        let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
        let listed = patch.list_servers();
        let queries: Vec<_> = listed.iter().map(|address| identifier.identify(address)).collect();
        let found: Vec<NodeId> = stream::iter(queries).buffered(CONCURRENT_QUERIES).try_collect().await?;
        let ids: BTreeMap<Address, NodeId> = listed.iter().cloned().zip(found).collect();
        // The lookup above does not ask a server whose address is on record. A node that is reserved or is to be
        // drained may have been replaced, so make sure that its address does not lead to another server by now.
        for (address, id) in &ids {
            if cluster.is_reserved(id) || patch.drain.contains(id) {
                Box::pin(identifier.check_announced(address, id)).await?;
            }
        }
        check_requested_names(patch, &ids)?;
        let mut difference = desired::compare(cluster, patch, &ids)?;
        let queries: Vec<_> = ids.iter().map(|(address, id)| identifier.has_moved_to(address, id)).collect();
        let answers: Vec<bool> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
        for (address, has_moved) in ids.keys().zip(answers) {
            if has_moved {
                difference.moved.push(address.clone());
            }
        }

        // Check that the new servers can join, and collect the warnings about them.
        let new: Vec<Address> = listed.into_iter().filter(|at| !cluster.nodes.contains_key(&ids[at])).collect();
        // Unlike `topology`, this includes the nodes that are on record but have not joined yet.
        let topology = cluster.planned_topology();
        let inspections: Vec<_> = new.iter().map(|at| inspector.nodes().inspect(&topology, at, &new)).collect();
        let candidates: Vec<_> = stream::iter(inspections).buffered(CONCURRENT_QUERIES).try_collect().await?;
        difference.notes.extend(candidates.into_iter().flat_map(|candidate| candidate.notes));
        if self.is_local() {
            read_marks_of_killed_apply(inspector.nodes(), cluster, &mut difference).await;
        }
        Ok(difference)
    }

    /// Returns the node that `address` leads to, also through a host name or a published port.
    pub async fn find_node(self, caller: &Caller, cluster: &Cluster, address: &Address) -> Option<NodeId> {
        let Some(inspector) = self.find_inspector(cluster) else { return cluster.find_at(address).cloned() };
        let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
        if let Some(id) = cluster.find_at(address) {
            return Some(id.clone());
        }
        identifier.identify(address).await.ok().filter(|id| cluster.nodes.contains_key(id))
    }

    /// Returns the existing shard that `named` names, with the same addresses as [`Self::find_node`].
    pub(in crate::controller) async fn find_shard(
        self,
        caller: &Caller,
        cluster: &Cluster,
        named: &ShardRef,
    ) -> Result<ShardId, Rejection> {
        let shard = match named {
            ShardRef::Id(id) => cluster.shards.get(id).map(|shard| &shard.value.id),
            ShardRef::Address(address) => {
                let node = self.find_node(caller, cluster, address).await;
                node.and_then(|node| cluster.shards.containing(&node))
            }
        };
        shard.cloned().ok_or_else(|| Rejection::not_found("shard", named))
    }

    /// Returns the former shard and ID of the removed node that `address` leads to.
    pub async fn find_departed(
        self,
        caller: &Caller,
        cluster: &Cluster,
        address: &Address,
    ) -> Option<(ShardId, NodeId)> {
        let mut found = cluster.list_departed().find(|(_, node)| node.address == *address);
        if found.is_none()
            && let Some(inspector) = self.find_inspector(cluster)
        {
            let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
            let former = identifier.find_former_address(address).await?;
            found = cluster.list_departed().find(|(_, node)| node.address == former);
        }
        found.map(|(shard, node)| (shard.clone(), node.id.clone()))
    }

    /// Returns the ID of each server to drain. An ID need not be that of a node of `cluster`: the server may be unused,
    /// or have been removed already. The caller then has nothing to drain.
    ///
    /// # Errors
    /// Fails if a server is unknown, or is in use outside the cluster.
    pub async fn identify_drained(
        self,
        caller: &Caller,
        cluster: &Cluster,
        addresses: &[&Address],
    ) -> Result<Vec<NodeId>, ControlError> {
        let Some(inspector) = self.find_inspector(cluster) else { return find_recorded(cluster, addresses) };
        let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
        let mut ids = Vec::new();
        for address in addresses {
            ids.push(identifier.identify_drained(address).await?);
        }
        Ok(ids)
    }
}

/// Fails if `patch` gives a new server a name other than the node ID that the server reports.
fn check_requested_names(patch: &Patch, ids: &BTreeMap<Address, NodeId>) -> Result<(), ControlError> {
    for (index, addition) in patch.add.iter().enumerate() {
        let id = &ids[&addition.address];
        if let Some(name) = &addition.name
            && name != id
        {
            let reason = format!("the server reports ID {id}, not {name}; omit the name");
            return Err(Rejection::invalid(&format!("add[{index}].name"), &reason).into());
        }
    }
    Ok(())
}

/// Adds the resizes that a killed `apply --seed` has left unfinished, so that the plan finishes them.
///
/// This run may have no record of that one, and a half-filled shard looks small on purpose. The command therefore
/// leaves marks on the servers, which say what shards are growing or shrinking.
async fn read_marks_of_killed_apply(nodes: &dyn NodeAdmin, cluster: &Cluster, difference: &mut Difference) {
    match nodes.read_resizes(&cluster.topology(), &difference.resumable).await {
        Ok(resumed) => difference.resumed = resumed,
        // If the shards are even, there is no resize left to finish.
        Err(_) if has_equal_shards(cluster) => {}
        Err(error) => {
            difference.notes.push(format!(
                "cannot tell whether an interrupted run has left the shards uneven, which a rebalance would correct: \
                 {error}"
            ));
            difference.remedies.push(Remedy::Rebalance);
        }
    }
}

/// Identifies the listed servers if they cannot be asked, and generates IDs for the new ones that have no name.
fn identify_by_address(cluster: &Cluster, patch: &Patch) -> Result<BTreeMap<Address, NodeId>, Rejection> {
    let mut ids = BTreeMap::new();
    // The names that the request uses, and that a generated ID must therefore avoid.
    let mut taken = Vec::new();
    for addition in &patch.add {
        taken.extend(addition.shard.as_ref().map(ShardId::as_str));
        let Some(name) = &addition.name else { continue };
        // The address of a node cannot get another name, and a new server cannot get the name of a node.
        match cluster.find_at(&addition.address) {
            Some(id) if id != name => {
                return Err(Rejection::Exists { what: "address".to_owned(), id: addition.address.to_string() });
            }
            None if cluster.nodes.contains_key(name) => {
                return Err(Rejection::Exists { what: "node".to_owned(), id: name.to_string() });
            }
            _ => {}
        }
        taken.push(name.as_str());
        ids.insert(addition.address.clone(), name.clone());
    }
    let mut unnamed = Vec::new();
    for address in patch.list_servers() {
        if let Some(id) = cluster.find_at(&address) {
            ids.insert(address, id.clone());
        } else if !ids.contains_key(&address) {
            unnamed.push(address);
        }
    }
    let generated = ids::names(cluster, &unnamed, &taken);
    ids.extend(unnamed.into_iter().zip(generated));
    Ok(ids)
}

/// Returns the node that has each address, or that had it when it was last removed.
fn find_recorded(cluster: &Cluster, addresses: &[&Address]) -> Result<Vec<NodeId>, ControlError> {
    let departed = LazyCell::new(|| {
        let mut departed = BTreeMap::new();
        for (_, node) in cluster.list_departed() {
            departed.entry(&node.address).or_insert(&node.id);
        }
        departed
    });
    let mut ids = Vec::new();
    for address in addresses {
        let id = cluster.find_at(address).or_else(|| departed.get(address).copied());
        ids.push(id.ok_or_else(|| Rejection::not_found("node", address))?.clone());
    }
    Ok(ids)
}

/// Returns whether the slot counts of all shards with slots differ by at most one.
fn has_equal_shards(cluster: &Cluster) -> bool {
    let counts = cluster.table.counts();
    let largest = counts.iter().copied().max().unwrap_or_default();
    counts.iter().all(|&count| count == 0 || count + 1 >= largest)
}
