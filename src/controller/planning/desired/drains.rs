//! Lists the changes for the nodes that a request takes out of the cluster.
//!
//! A request drains a node by name, or by omitting it from a list with `prune`. With `patch.lost`, those nodes are
//! dead, and are marked as lost.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{
    Address, NodeId, NodeState, Preparation, Rejection, Shard, ShardId, ShardRef, ShardState,
};

use super::Comparison;
use super::changes::set_shard;
use crate::controller::planning::task::Difference;
use crate::controller::{BoundsChange, Change, Departure};

impl<'a> Comparison<'a> {
    /// Drains and removes the unwanted and the rejoining nodes. The `incomplete` shards get more nodes in the next
    /// plan.
    pub(super) fn drain_nodes(&self, incomplete: &[&Shard], result: &mut Difference) -> Result<(), Rejection> {
        let mut unwanted = self.list_drained();
        self.name_drained_nodes(&unwanted, result);
        self.check_none_is_wanted(&unwanted)?;
        let in_incomplete_shard: BTreeSet<&NodeId> = incomplete.iter().flat_map(|shard| shard.nodes()).collect();
        for id in self.list_unlisted(&unwanted) {
            // An incomplete shard would have too few copies until the next plan, so its unlisted nodes stay that long.
            // That helps only if the node has the data: it has joined, and the request does not declare it dead.
            let stays_for_now = in_incomplete_shard.contains(id) && self.cluster.has_joined(id) && !self.patch.lost;
            if !self.patch.prunes() {
                result.unlisted.push(Address::from(&self.cluster.nodes[id].value));
            } else if !stays_for_now {
                unwanted.insert(id);
            }
        }
        result.unlisted.sort();
        unwanted.extend(result.rejoining.iter().map(|address| &self.ids[address]));
        unwanted.extend(self.list_orphans(&unwanted));
        self.check_replica_moves(&result.node_actions.replica_moves, &unwanted)?;

        self.unpin_departing_workers(&unwanted, result);
        self.drain_shards(result)?;
        // The record of a primary can be removed only after those of its replicas.
        let mut replicas_first: Vec<&NodeId> = unwanted.iter().copied().collect();
        replicas_first.sort_by_key(|id| self.cluster.is_primary(id));
        for id in replicas_first {
            self.drain_node(id, &unwanted, result);
        }
        Ok(())
    }

    /// Frees the slots that are pinned to the workers which a list omits. The platform stops those workers anyway.
    fn unpin_departing_workers(&self, unwanted: &BTreeSet<&NodeId>, result: &mut Difference) {
        if !self.patch.prunes() || !self.cluster.driver.capabilities().fences_owners {
            return;
        }
        for shard in self.cluster.shards.values().map(|shard| &shard.value) {
            if !shard.pinned.is_empty() && shard.nodes().all(|node| unwanted.contains(node)) {
                let bounds = BoundsChange { pinned: Some(Vec::new()), ..BoundsChange::default() };
                result.changes.push(set_shard(&shard.id, None, bounds));
                let worker = &self.cluster.nodes[&shard.primary].value;
                result.notes.push(format!("{worker} leaves, so slots {} are no longer pinned", shard.pinned));
            }
        }
    }

    /// Returns the nodes that the patch drains by name. It ignores those that have left.
    fn list_drained(&self) -> BTreeSet<&'a NodeId> {
        let Self { cluster, patch, .. } = *self;
        let mut drained: BTreeSet<&NodeId> = patch.drain.iter().filter(|id| cluster.nodes.contains_key(*id)).collect();
        for shard in patch.drain_shards.iter().filter_map(|id| cluster.shards.get(id)) {
            drained.extend(shard.value.nodes());
        }
        drained
    }

    /// Adds the drained nodes to those that the request is about.
    fn name_drained_nodes(&self, drained: &BTreeSet<&NodeId>, result: &mut Difference) {
        result.named.extend(drained.iter().copied().cloned());
        result.named.extend(self.patch.drain.iter().cloned());
        // A user may repeat the drain of a shard that has already left. The request would then name no node, and such a
        // request counts as one for the whole cluster, which can move slots. So it names the shard's former nodes.
        for (shard, node) in self.cluster.list_departed() {
            if self.patch.drain_shards.contains(shard) {
                result.named.insert(node.id.clone());
            }
        }
    }

    fn check_none_is_wanted(&self, drained: &BTreeSet<&NodeId>) -> Result<(), Rejection> {
        for (id, node) in &self.cluster.nodes {
            if self.is_wanted(id) && drained.contains(id) {
                return Err(reject_kept_and_drained(&Address::from(&node.value)));
            }
        }
        Ok(())
    }

    fn is_wanted(&self, id: &NodeId) -> bool {
        self.listed.contains_key(id) || self.patch.undrain.contains(id)
    }

    /// Returns the nodes that a request with a list of the whole cluster neither lists nor drains.
    fn list_unlisted(&self, drained: &BTreeSet<&NodeId>) -> Vec<&'a NodeId> {
        let Self { cluster, patch, .. } = *self;
        if patch.layout.is_none() {
            return Vec::new();
        }
        cluster.nodes.keys().filter(|id| !self.is_wanted(id) && !drained.contains(*id)).collect()
    }

    /// Returns the new replicas that can no longer join, because the request gives up the last copy of their shard.
    ///
    /// Suppose that an unfinished rollout is about to join a replica, and the primary dies first. The user now drains
    /// that primary as lost. The replica has nowhere to get the keys from. As an active node, it would still keep the
    /// shard in service, and the slots would not be reassigned. It is therefore drained too, unless the request lists
    /// it.
    fn list_orphans(&self, unwanted: &BTreeSet<&NodeId>) -> Vec<&'a NodeId> {
        let Self { cluster, patch, .. } = *self;
        let mut orphans = Vec::new();
        if !patch.lost || !cluster.has_rollout() || !cluster.driver.capabilities().changes_membership {
            return orphans;
        }
        for shard in cluster.shards.values().map(|shard| &shard.value) {
            let keeps_copy = shard.nodes().any(|id| cluster.may_hold_data(id) && !unwanted.contains(id));
            if unwanted.contains(&shard.primary) && !keeps_copy {
                orphans.extend(shard.replicas.iter().filter(|id| !cluster.has_joined(id)));
            }
        }
        orphans.retain(|id| !self.listed.contains_key(*id));
        orphans
    }

    /// Refuses `moves` of replicas to other shards if they leave a shard with only `unwanted` nodes. Each move is a
    /// replica and its new shard.
    fn check_replica_moves(&self, moves: &[(NodeId, ShardId)], unwanted: &BTreeSet<&NodeId>) -> Result<(), Rejection> {
        let stays = |id: &NodeId| !unwanted.contains(id) && moves.iter().all(|(moved, _)| moved != id);
        for (node, _) in moves {
            let address = &self.listed[node];
            if self.shard_at(address).is_some_and(|shard| !shard.nodes().any(stays)) {
                return Err(Rejection::conflict_until(
                    format!(
                        "{address} cannot leave its shard, because no other node stays in it: drain the entire shard first"
                    ),
                    Preparation::DrainShard,
                ));
            }
        }
        Ok(())
    }

    /// Drains the shards that the patch names. If they are lost, `drain_node` marks each of their nodes instead.
    fn drain_shards(&self, result: &mut Difference) -> Result<(), Rejection> {
        for id in &self.patch.drain_shards {
            let mut additions = self.patch.add.iter();
            if let Some(replica) = additions.find(|addition| addition.replica_of == Some(ShardRef::Id(id.clone()))) {
                return Err(reject_kept_and_drained(&replica.address));
            }
            let is_active = self.cluster.shards.get(id).is_some_and(|shard| shard.value.state == ShardState::Active);
            if is_active && !self.patch.lost {
                result.changes.push(Change::DrainShard { shard: id.clone() });
            }
        }
        Ok(())
    }

    /// Adds the change that takes node `id` out of service, and lists the node for removal. `unwanted` has all nodes
    /// that this plan drains.
    fn drain_node(&self, id: &NodeId, unwanted: &BTreeSet<&NodeId>, result: &mut Difference) {
        let Self { cluster, patch, .. } = *self;
        let shard = &cluster.shard_of(id).expect("every node is in a shard").value;
        // A Redis server that has never joined is only a record, which a change can remove at once. It must be gone
        // before an action removes its primary. It is drained like any other node if it is the primary of replicas that
        // stay, or if the request keeps drained nodes in the cluster (`Departure::Keep`).
        let is_only_record = cluster.driver.capabilities().changes_membership && !cluster.has_joined(id);
        let keeps_replicas = shard.primary == *id && shard.replicas.iter().any(|replica| !unwanted.contains(replica));
        if is_only_record && !keeps_replicas && patch.departure != Departure::Keep {
            result.changes.push(Change::RemoveNode { node: id.clone(), if_match: None });
            return;
        }
        // A node that is both listed and drained is rejoining. It is not lost: it is running, and its keys must move.
        let lost = patch.lost && !self.listed.contains_key(id);
        let needs_change = match cluster.nodes[id].value.state {
            // The drain of a whole shard already covers its nodes, but does not mark them as lost.
            NodeState::Active => lost || !patch.drain_shards.contains(&shard.id),
            NodeState::Draining => lost,
            NodeState::Lost => false,
        };
        if needs_change {
            result.changes.push(Change::DrainNode { node: id.clone(), lost });
        }
        result.node_actions.removals.push(id.clone());
    }
}

fn reject_kept_and_drained(address: &Address) -> Rejection {
    Rejection::conflict(format!("{address} cannot be both kept and drained"))
}
