//! Replaces the addresses of existing nodes and shards in a request with their IDs.
//!
//! A user can write `--drain-shard 10.0.0.5:6379` for the shard of that server. The controller calls [`resolve`] once,
//! when the request arrives, so that the address cannot come to mean another shard while the plan waits for its review.
//!
//! The servers that a request adds or takes from a cluster file are its *listed* servers. They keep their addresses,
//! because a `CLUSTER RESET` before they join changes their IDs.
//!
//! The controller recognizes a repeated request by comparing the resolved values. A request must therefore resolve to
//! the same value before, during and after its execution, and the resolved lists are sorted.
//!
//! That includes a finished drain: `--drain-shard 10.0.0.5:6379` must still find its shard once that server has been
//! removed. The cluster remembers its departed nodes for this purpose.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Address, NodeId, NodeRef, Rejection, ShardId, ShardRef, ShardState};

use crate::controller::ids::name_shard;
use crate::controller::redis::interrupted_apply;
use crate::controller::{
    Caller, Cluster, ControlError, NodeQueries, Patch, Repair, Request, RequestKind, Switchover, UnresolvedRequest,
};

type UnresolvedPatch = Patch<NodeRef, ShardRef>;

/// Returns the resolved request, and notes for the user.
pub(super) async fn resolve(
    nodes: NodeQueries<'_>,
    caller: &Caller,
    cluster: &Cluster,
    request: UnresolvedRequest,
) -> Result<(Request, Vec<String>), ControlError> {
    let mut resolver = Resolver { nodes, caller, cluster, notes: Vec::new() };
    let kind = match request.kind {
        RequestKind::Change(patch) => RequestKind::Change(resolver.resolve_patch(patch).await?),
        RequestKind::Rebalance { patch, goal, statistics_sha256 } => {
            RequestKind::Rebalance { patch: resolver.resolve_patch(patch).await?, goal, statistics_sha256 }
        }
        RequestKind::MoveSlots { patch, ranges, to } => {
            let to = resolver.resolve_unless_listed(&to, &patch.list_servers()).await?;
            RequestKind::MoveSlots { patch: resolver.resolve_patch(patch).await?, ranges, to }
        }
        RequestKind::Repair(repair) => RequestKind::Repair(resolver.resolve_repair(repair).await?),
        RequestKind::Switchover(switchover) => RequestKind::Switchover(resolver.resolve_switchover(switchover).await?),
        RequestKind::Revert(id) => RequestKind::Revert(id),
    };
    Ok((Request { kind, limits: request.limits }, resolver.notes))
}

struct Resolver<'a> {
    nodes: NodeQueries<'a>,
    caller: &'a Caller,
    cluster: &'a Cluster,
    notes: Vec<String>,
}

impl Resolver<'_> {
    async fn resolve_patch(&mut self, patch: UnresolvedPatch) -> Result<Patch, ControlError> {
        let listed = patch.list_servers();
        let mut add = patch.add.clone();
        for addition in &mut add {
            let Some(named) = &addition.replica_of else { continue };
            addition.replica_of = Some(self.resolve_replica_of(&addition.address, named, &patch, &listed).await?);
        }
        let mut undrain = BTreeSet::new();
        for named in &patch.undrain {
            undrain.insert(self.resolve_node(named).await?);
        }
        let drain = self.resolve_drained_nodes(&patch.drain).await?;
        let drain_shards = Box::pin(self.resolve_drained_shards(&patch, &drain)).await?;
        Ok(Patch {
            layout: patch.layout,
            add,
            undrain: undrain.into_iter().collect(),
            drain,
            drain_shards,
            lost: patch.lost,
            departure: patch.departure,
            weights: self.resolve_settings("reweight", patch.weights).await?,
            bounds: self.resolve_settings("bounds", patch.bounds).await?,
        })
    }

    async fn resolve_repair(&mut self, repair: Repair<NodeRef, ShardRef>) -> Result<Repair, ControlError> {
        let mut servers = Vec::new();
        for (address, named) in repair.servers {
            let shard = match named {
                Some(named) => Some(self.resolve_shard(&named).await?),
                None => None,
            };
            servers.push((address, shard));
        }
        let lost = self.resolve_drained_nodes(&repair.lost).await?;
        Ok(Repair { servers, lost, departure: repair.departure, discards_stray_keys: repair.discards_stray_keys })
    }

    async fn resolve_switchover(&self, switchover: Switchover<NodeRef, ShardRef>) -> Result<Switchover, Rejection> {
        let Switchover::Shards(named) = switchover else { return Ok(Switchover::Balance) };
        let mut shards = Vec::new();
        for (shard, primary) in named {
            let shard = self.resolve_shard(&shard).await?;
            let primary = match primary {
                Some(primary) => Some(self.resolve_node(&primary).await?),
                None => None,
            };
            shards.push((shard, primary));
        }
        Ok(Switchover::Shards(shards))
    }

    async fn resolve_node(&self, named: &NodeRef) -> Result<NodeId, Rejection> {
        match named {
            NodeRef::Id(id) if self.cluster.nodes.contains_key(id) => Ok(id.clone()),
            NodeRef::Id(id) => Err(Rejection::not_found("node", id)),
            NodeRef::Address(address) => {
                self.find_node(address).await.ok_or_else(|| Rejection::not_found("node", address))
            }
        }
    }

    async fn find_node(&self, address: &Address) -> Option<NodeId> {
        self.nodes.find_node(self.caller, self.cluster, address).await
    }

    async fn resolve_shard(&self, named: &ShardRef) -> Result<ShardId, Rejection> {
        self.nodes.find_shard(self.caller, self.cluster, named).await
    }

    /// Resolves the address of a shard to its ID, unless it is that of a `listed` server, whose shard may not exist
    /// yet. An ID is passed on unchecked for the same reason.
    async fn resolve_unless_listed(&self, named: &ShardRef, listed: &[Address]) -> Result<ShardRef, Rejection> {
        match named {
            ShardRef::Address(address) if !listed.contains(address) => Ok(self.resolve_shard(named).await?.into()),
            _ => Ok(named.clone()),
        }
    }

    /// Resolves the shard that `server` is to join as a replica.
    async fn resolve_replica_of(
        &self,
        server: &Address,
        replica_of: &ShardRef,
        patch: &UnresolvedPatch,
        listed: &[Address],
    ) -> Result<ShardRef, Rejection> {
        if *replica_of == ShardRef::Address(server.clone()) {
            return Err(Rejection::conflict(format!("{server} cannot be its own replica")));
        }
        match self.resolve_unless_listed(replica_of, listed).await {
            Ok(shard) => Ok(shard),
            Err(error) => Ok(self.find_shard_of_replacement(server, replica_of, patch).await.ok_or(error)?.into()),
        }
    }

    /// Finds the shard for a repeated request such as "add B as a replica of A, and drain A". After the first run, the
    /// address of A (`replica_of`) names no node, but B (`server`) is in the shard that was meant. Returns `None`
    /// unless the request drains A, or A is known to have left that shard.
    async fn find_shard_of_replacement(
        &self,
        server: &Address,
        replica_of: &ShardRef,
        patch: &UnresolvedPatch,
    ) -> Option<ShardId> {
        let ShardRef::Address(former) = replica_of else { return None };
        let shard = self.cluster.shards.containing(&self.find_node(server).await?)?.clone();
        if patch.drain.contains(&NodeRef::Address(former.clone())) {
            return Some(shard);
        }
        let (former_shard, _) = self.nodes.find_departed(self.caller, self.cluster, former).await?;
        (former_shard == shard).then_some(shard)
    }

    /// Resolves the shards of a list of settings. An ID may be that of a shard which the request adds.
    async fn resolve_settings<T>(
        &self,
        field: &str,
        settings: Vec<(ShardRef, T)>,
    ) -> Result<Vec<(ShardId, T)>, Rejection> {
        let mut resolved = BTreeMap::new();
        for (named, value) in settings {
            let shard = match named {
                ShardRef::Id(id) => id,
                ShardRef::Address(_) => self.resolve_shard(&named).await?,
            };
            if resolved.insert(shard.clone(), value).is_some() {
                return Err(Rejection::invalid(field, &format!("shard {shard} is listed twice")));
            }
        }
        Ok(resolved.into_iter().collect())
    }
}

impl Resolver<'_> {
    /// Resolves the nodes to drain, which may have left the cluster already. A server that is not a member resolves to
    /// an ID that no node has, so its drain changes nothing.
    async fn resolve_drained_nodes(&mut self, named: &[NodeRef]) -> Result<Vec<NodeId>, ControlError> {
        if named.is_empty() {
            return Ok(Vec::new());
        }
        let departed: BTreeSet<&NodeId> = self.cluster.list_departed().map(|(_, node)| &node.id).collect();
        let mut ids = BTreeSet::new();
        let mut addresses = Vec::new();
        for node in named {
            match node {
                NodeRef::Address(address) => addresses.push(address),
                NodeRef::Id(id) if departed.contains(id) => _ = ids.insert(id.clone()),
                NodeRef::Id(_) => _ = ids.insert(self.resolve_node(node).await?),
            }
        }
        ids.extend(self.identify_drained(&addresses).await?);
        Ok(ids.into_iter().collect())
    }

    /// Resolves shards that may have left. `drained` has the single nodes that the patch drains.
    async fn resolve_drained_shards(
        &mut self,
        patch: &UnresolvedPatch,
        drained: &[NodeId],
    ) -> Result<Vec<ShardId>, ControlError> {
        let cluster = self.cluster;
        let mut shards = BTreeSet::new();
        let mut servers = Vec::new();
        for named in &patch.drain_shards {
            shards.insert(match named {
                ShardRef::Address(address) => {
                    let node = self.identify_drained(&[address]).await?.remove(0);
                    servers.push((address.clone(), node.clone()));
                    self.find_drained_shard(&node).ok_or_else(|| Rejection::not_found("shard", address))?
                }
                ShardRef::Id(id) if cluster.list_departed().any(|(shard, _)| shard == id) => id.clone(),
                ShardRef::Id(_) => self.resolve_shard(named).await?,
            });
        }
        // The controller inside `apply --seed` may have no record of an interrupted earlier run. That run may have
        // emptied the shard, whose servers Redis then made replicas of another shard. The same address would now drain
        // that other shard.
        if self.nodes.is_local() && !servers.is_empty() {
            let mentioned = self.list_mentioned_nodes(patch, drained, &shards).await;
            interrupted_apply::check_drained_shards(cluster, &servers, &mentioned)?;
        }
        Ok(shards.into_iter().collect())
    }

    /// Returns the node ID for each address to drain, even if no node of the cluster has that address. The user then
    /// gets a note instead of an error, so that a finished drain can be repeated.
    async fn identify_drained(&mut self, addresses: &[&Address]) -> Result<Vec<NodeId>, ControlError> {
        let ids = Box::pin(self.nodes.identify_drained(self.caller, self.cluster, addresses)).await?;
        for (address, id) in addresses.iter().zip(&ids) {
            if !self.cluster.nodes.contains_key(id) {
                self.notes.push(format!("{address} is not in the cluster"));
            }
        }
        Ok(ids)
    }

    /// Returns the shard that a departed node was in, or `None` if `id` is not remembered as departed.
    fn find_former_shard(&self, id: &NodeId) -> Option<ShardId> {
        let (shard, _) = self.cluster.list_departed().find(|(_, node)| node.id == *id)?;
        Some(shard.clone())
    }

    /// Returns all nodes that `patch` mentions: the `drained` ones, those of the drained `shards`, and listed servers.
    async fn list_mentioned_nodes(
        &self,
        patch: &UnresolvedPatch,
        drained: &[NodeId],
        shards: &BTreeSet<ShardId>,
    ) -> BTreeSet<NodeId> {
        let mut mentioned: BTreeSet<NodeId> = drained.iter().cloned().collect();
        for shard in shards.iter().filter_map(|id| self.cluster.shards.get(id)) {
            mentioned.extend(shard.value.nodes().cloned());
        }
        for address in patch.list_servers() {
            mentioned.extend(self.find_node(&address).await);
        }
        mentioned
    }

    /// Returns the shard that a request means if it names `node` to drain a whole shard. Returns `None` if the node has
    /// left a shard that is still in service.
    fn find_drained_shard(&self, node: &NodeId) -> Option<ShardId> {
        let cluster = self.cluster;
        if let Some(shard) = cluster.shards.containing(node) {
            return Some(shard.clone());
        }
        // A server that was never on record resolves to a shard that does not exist, so its drain changes nothing.
        let Some(former) = self.find_former_shard(node) else { return Some(name_shard(node)) };
        // A departed node names its former shard only if that is draining or gone. A shard in service must not be
        // drained through a node that has left it.
        let stays = cluster.shards.get(&former).is_some_and(|shard| shard.value.state == ShardState::Active);
        if stays { None } else { Some(former) }
    }
}
