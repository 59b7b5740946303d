//! Resolves the nodes and shards that a request drains, even if they have left the cluster.
//!
//! A finished drain can be repeated: `--drain-shard 10.0.0.5:6379` must still find its shard once that server has been
//! removed. The cluster remembers such *departed* nodes for this purpose.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Address, NodeId, NodeRef, Rejection, ShardId, ShardRef, ShardState};

use super::{Resolver, UnresolvedPatch};
use crate::controller::ControlError;
use crate::controller::ids::name_shard;
use crate::controller::request::local;

impl Resolver<'_> {
    /// Resolves the nodes to drain, which may have left the cluster already. A server that is not a member resolves to
    /// an ID that no node has, so its drain changes nothing.
    pub(super) async fn resolve_drained_nodes(&mut self, named: &[NodeRef]) -> Result<Vec<NodeId>, ControlError> {
        let mut ids = BTreeSet::new();
        for node in named {
            ids.insert(match node {
                NodeRef::Address(address) => self.identify_drained(address).await?,
                NodeRef::Id(id) if self.find_former_shard(id).is_some() => id.clone(),
                NodeRef::Id(_) => self.resolve_node(node).await?,
            });
        }
        Ok(ids.into_iter().collect())
    }

    /// Resolves shards that may have left. `drained` has the single nodes that the patch drains.
    pub(super) async fn resolve_drained_shards(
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
                    let node = self.identify_drained(address).await?;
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
            local::check_drained_shards(cluster, &servers, &mentioned)?;
        }
        Ok(shards.into_iter().collect())
    }

    /// Returns the node ID for an address to drain, even if no node of the cluster has that address. The user then gets
    /// a note instead of an error, so that a finished drain can be repeated.
    async fn identify_drained(&mut self, address: &Address) -> Result<NodeId, ControlError> {
        let id = Box::pin(self.nodes.identify_drained(self.caller, self.cluster, address)).await?;
        if !self.cluster.nodes.contains_key(&id) {
            self.notes.push(format!("{address} is not in the cluster"));
        }
        Ok(id)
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
