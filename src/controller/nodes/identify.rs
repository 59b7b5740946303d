//! Finds out which servers the addresses in a request refer to.
//!
//! Users name servers by address, but the topology knows them by node ID. One server can have several addresses: a host
//! name, an IP address, or a port that a container publishes. An address is therefore looked up in this order:
//!
//! 1. among the recorded addresses of the cluster's nodes,
//! 2. by its IP addresses from DNS, among the same recorded addresses,
//! 3. by asking the server for its node ID.
//!
//! Only Redis Cluster nodes can be asked, through an *inspector*. For other kinds of cluster, `inspector` returns
//! `None`. Only the first step then applies, and new nodes get generated IDs.
//!
//! A `Patch` is the content of a request: the servers that the cluster should have, and those that it should lose.
//!
//! A *departed* node is one that a plan has removed. It is still recognized, so that a repeated request to *drain*
//! (empty and remove) it succeeds.

use std::collections::BTreeMap;

use futures::future::join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use slotkeeper_core::domain::{Address, NodeId, Rejection, ShardId, ShardRef};
use slotkeeper_driver::NodeAdmin;

use super::address::authorize_connection;
use crate::controller::planning::desired;
use crate::controller::planning::task::Difference;
use crate::controller::{Caller, Cluster, ControlError, Controller, NodeQueries, Patch, ids};

const CONCURRENT_QUERIES: usize = 32;
/// One lookup asks at most this many removed servers for their ID.
const FORMER_ADDRESSES_MAX: usize = 8;
/// Enough attempts to outlast a removal, which pauses its server for 6 s. An attempt to connect times out after 2 s.
const PAUSED_SERVER_RETRIES: usize = 3;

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
        let Some(inspector) = self.inspector(cluster.driver) else {
            return Ok(desired::compare(cluster, patch, &identify_by_address(cluster, patch)?)?);
        };
        let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
        let listed = patch.list_servers();
        let queries: Vec<_> = listed.iter().map(|address| identifier.identify(address)).collect();
        let found: Vec<NodeId> = stream::iter(queries).buffered(CONCURRENT_QUERIES).try_collect().await?;
        let ids: BTreeMap<Address, NodeId> = listed.iter().cloned().zip(found).collect();
        // The lookup above does not ask a server whose address is on record. A node that is in maintenance (*reserved*)
        // or is to be drained may have been replaced, so make sure that its address does not lead to another server by
        // now.
        for (address, id) in &ids {
            if cluster.is_reserved(id) || patch.drain.contains(id) {
                Box::pin(identifier.check_announced(address, id)).await?;
            }
        }
        check_requested_names(patch, &ids)?;
        let mut difference = desired::compare(cluster, patch, &ids)?;

        // Check that the new servers can join, and collect the warnings about them.
        let new: Vec<Address> = listed.into_iter().filter(|at| !cluster.nodes.contains_key(&ids[at])).collect();
        // Unlike `topology`, this includes the nodes that are on record but have not joined yet.
        let topology = cluster.planned_topology();
        let inspections: Vec<_> = new.iter().map(|at| inspector.nodes().inspect(&topology, at, &new)).collect();
        let candidates: Vec<_> = stream::iter(inspections).buffered(CONCURRENT_QUERIES).try_collect().await?;
        difference.notes.extend(candidates.into_iter().flat_map(|candidate| candidate.notes));
        // The rest is only for the temporary controller that the `apply` command runs in its own process.
        if !self.is_local() {
            return Ok(difference);
        }

        // If an earlier `apply` was killed while it filled a new shard, this process has no record of that, and the
        // shard looks small on purpose. The earlier run has therefore left marks on the servers, which say what shards
        // were growing or shrinking. Read those of the shards that this request may concern, so that the plan finishes
        // the work.
        match inspector.nodes().read_resizes(&cluster.topology(), &difference.resumable).await {
            Ok(resumed) => difference.resumed = resumed,
            // If the shards are even, there is no resize left to finish.
            Err(_) if has_equal_shards(cluster) => {}
            Err(error) => difference.notes.push(format!(
                "cannot tell whether an interrupted run has left the shards uneven, which a rebalance would correct: \
                 {error}"
            )),
        }
        Ok(difference)
    }

    /// Returns the node that `address` leads to, also through a host name or a published port.
    pub async fn find_node(self, caller: &Caller, cluster: &Cluster, address: &Address) -> Option<NodeId> {
        let Some(inspector) = self.inspector(cluster.driver) else { return cluster.find_at(address).cloned() };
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
            && let Some(inspector) = self.inspector(cluster.driver)
        {
            let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
            let former = identifier.find_former_address(address).await?;
            found = cluster.list_departed().find(|(_, node)| node.address == former);
        }
        found.map(|(shard, node)| (shard.clone(), node.id.clone()))
    }

    /// Returns the ID of a server to drain. The ID need not be that of a node of `cluster`: the server may be unused,
    /// or have been removed already. The caller then has nothing to drain.
    ///
    /// # Errors
    /// Fails if the server is unknown, or is in use outside the cluster.
    pub async fn identify_drained(
        self,
        caller: &Caller,
        cluster: &Cluster,
        address: &Address,
    ) -> Result<NodeId, ControlError> {
        let Some(inspector) = self.inspector(cluster.driver) else { return find_recorded(cluster, address) };
        let identifier = Identifier { controller: self.controller, caller, cluster, nodes: inspector.nodes() };
        identifier.identify_drained(address).await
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

/// Identifies Redis servers on behalf of one caller, who must be allowed to connect to each server that is asked.
struct Identifier<'a> {
    controller: &'a Controller,
    caller: &'a Caller,
    cluster: &'a Cluster,
    nodes: &'a dyn NodeAdmin,
}

impl Identifier<'_> {
    /// Fails if node `id` announces `address` to clients, and that address now leads to another server.
    ///
    /// A node can announce a host name besides its recorded IP address. If its pod is replaced, that name leads to the
    /// new server, while the lookup still finds the old node. A server that does not reply passes this check.
    async fn check_announced(&self, address: &Address, id: &NodeId) -> Result<(), ControlError> {
        let node = self.cluster.nodes.get(id).map(|node| &node.value);
        let Some(node) = node.filter(|node| node.announced.as_ref() == Some(address)) else { return Ok(()) };
        authorize_connection(self.controller, self.caller, self.nodes, &self.cluster.name, address).await?;
        if self.nodes.read_view(address).await.is_ok_and(|reading| reading.own_id().is_some_and(|own| own != id)) {
            let reason =
                format!("{address} is the name of {node}, but leads to another server: remove that node first");
            return Err(Rejection::conflict(reason).into());
        }
        Ok(())
    }

    /// Returns the node that has `address` or one of its IP addresses.
    async fn resolve(&self, address: &Address) -> Result<Option<NodeId>, ControlError> {
        let resolved = self.nodes.resolve(address).await?;
        Ok(std::iter::once(address).chain(&resolved).find_map(|at| self.cluster.find_at(at).cloned()))
    }

    /// Returns the ID of the server at `address`. Asks it only if no node has that address, so a node may be down.
    async fn identify(&self, address: &Address) -> Result<NodeId, ControlError> {
        if let Some(id) = self.resolve(address).await? {
            return Ok(id);
        }
        authorize_connection(self.controller, self.caller, self.nodes, &self.cluster.name, address).await?;
        Ok(self.nodes.identify(&self.cluster.planned_topology(), address).await?)
    }

    /// Returns the address under which the server at `address` was a node before its removal.
    ///
    /// The recorded node ID does not help, because a removal resets the server, which gives it a new ID. The candidates
    /// are the removed nodes with the same port. If DNS links none of them to `address`, each is asked for its present
    /// ID, which is compared with that of the server at `address`.
    async fn find_former_address(&self, address: &Address) -> Option<Address> {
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

    /// Like [`Self::identify`], but the name of a node need not resolve any more. An unknown server that does not reply
    /// is an error, because it may be a node under another address.
    async fn identify_drained(&self, address: &Address) -> Result<NodeId, ControlError> {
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
}

/// Returns the node that has this address, or that had it when a plan removed it.
fn find_recorded(cluster: &Cluster, address: &Address) -> Result<NodeId, ControlError> {
    if let Some(id) = cluster.find_at(address) {
        return Ok(id.clone());
    }
    match cluster.list_departed().find(|(_, node)| node.address == *address) {
        Some((_, node)) => Ok(node.id.clone()),
        None => Err(Rejection::not_found("node", address).into()),
    }
}

/// Returns whether the slot counts of all shards with slots differ by at most one.
fn has_equal_shards(cluster: &Cluster) -> bool {
    let counts = cluster.table.counts();
    let largest = counts.iter().copied().max().unwrap_or_default();
    counts.iter().all(|&count| count == 0 || count + 1 >= largest)
}
