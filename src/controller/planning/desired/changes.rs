//! Lists the changes for the nodes and shards that a request wants in the cluster: undrains, additions and settings.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Address, Node, NodeState, Rejection, Remedy, Shard, ShardId, Weight};

use super::Comparison;
use crate::controller::planning::task::Difference;
use crate::controller::{BoundsChange, Change, Place, RequestedShard};

impl Comparison<'_> {
    /// Returns the nodes in `undrain` to service.
    pub(super) fn undrain_nodes(&self, result: &mut Difference) -> Result<(), Rejection> {
        for id in &self.patch.undrain {
            let node = self.cluster.nodes.get(id).ok_or_else(|| Rejection::not_found("node", id))?;
            // A drain takes effect only when its plan starts. Before that, an undrain would seem to succeed, and the
            // waiting plan would still drain the node.
            if !self.cluster.is_drained(id)
                && let Some(open) = self.cluster.open_plans().find(|open| open.changes_node(id))
            {
                return Err(Rejection::conflict(format!(
                    "{} is not draining: to cancel plan {}, which has not started, withdraw it",
                    node.value, open.plan.id
                )));
            }
            result.changes.push(Change::UndrainNode { node: id.clone() });
            result.named.insert(id.clone());
            result.listed_shards.extend(self.cluster.shards.containing(id).cloned());
        }
        Ok(())
    }

    /// Undrains the listed nodes and sets their zones.
    pub(super) fn update_listed_nodes(&self, result: &mut Difference) {
        for (id, address) in self.listed.iter().filter(|(_, address)| !result.rejoining.contains(address)) {
            let Some(node) = self.cluster.nodes.get(*id).map(|node| &node.value) else { continue };
            match node.state {
                NodeState::Active => {}
                NodeState::Draining => result.changes.push(Change::UndrainNode { node: node.id.clone() }),
                NodeState::Lost if self.is_restarted_worker(id) => {
                    result.changes.push(Change::UndrainNode { node: node.id.clone() });
                }
                // `undrain_nodes` has already added the change.
                NodeState::Lost if self.patch.undrain.contains(id) => {}
                // `request::workers` says why a listed worker has no slots.
                NodeState::Lost if self.patch.layout.is_some() && self.cluster.probes_workers() => {}
                NodeState::Lost => {
                    result.notes.push(format!("{address} is marked as lost, and stays so"));
                    result.remedies.push(Remedy::Undrain(node.id.clone()));
                }
            }
            if let Some(zone) = self.zone_at(address).filter(|zone| node.zone.as_ref() != Some(zone)) {
                // The outer `Some` says that the zone changes. `Some(None)` would remove it.
                let (node, zone) = (node.id.clone(), Some(Some(zone.clone())));
                let change = Change::SetNode { node, if_match: None, host: None, port: None, zone, verified: false };
                result.changes.push(change);
            }
        }
    }

    /// Adds the new servers of `shard`, moves its replicas from other shards, and sets its weight.
    pub(super) fn form_shard(&self, shard: &RequestedShard, existing: Option<&Shard>, result: &mut Difference) {
        let mut new = shard.nodes.iter().filter(|address| self.shard_at(address).is_none());
        let id = if let Some(existing) = existing {
            if shard.weight.is_some_and(|weight| weight != existing.weight) {
                result.changes.push(set_shard(&existing.id, shard.weight, BoundsChange::default()));
            }
            existing.id.clone()
        } else {
            // The first new server becomes the primary, and the loop below adds the others. Without a new server, all
            // servers of the group rejoin, and the next plan creates the shard.
            let Some(primary) = new.next() else { return };
            let id = self.name_new_shard(primary);
            let place = Place::NewShard { shard: id.clone(), weight: shard.weight.unwrap_or(Weight::ONE) };
            result.changes.push(self.add_node(primary, place));
            id
        };
        for address in new {
            result.changes.push(self.add_node(address, Place::ReplicaOf { shard: id.clone() }));
        }
        for address in &shard.nodes {
            if self.shard_at(address).is_some_and(|current| current.id != id) {
                result.node_actions.replica_moves.push((self.ids[address].clone(), id.clone()));
            }
        }
    }

    fn add_node(&self, address: &Address, place: Place) -> Change {
        let Address { host, port } = address.clone();
        let (id, zone) = (self.ids[address].clone(), self.zone_at(address).cloned());
        Change::AddNode { node: Node { id, host, port, zone, state: NodeState::Active, announced: None }, place }
    }

    /// Sets the weights, slot limits and pins of the shards that the patch names.
    pub(super) fn configure_shards(&self, result: &mut Difference) {
        let mut configured = BTreeSet::new();
        for (shard, weight) in &self.patch.weights {
            result.changes.push(set_shard(shard, Some(*weight), BoundsChange::default()));
            configured.insert(shard);
        }
        for (shard, bounds) in &self.patch.bounds {
            result.changes.push(set_shard(shard, None, bounds.clone()));
            configured.insert(shard);
        }
        for shard in configured.into_iter().filter_map(|id| self.cluster.shards.get(id)) {
            result.named.extend(shard.value.nodes().cloned());
        }
    }
}

/// Returns the change that sets the given weight, slot limits and pins of a shard, and leaves the others as they are.
pub(super) fn set_shard(shard: &ShardId, weight: Option<Weight>, bounds: BoundsChange) -> Change {
    let BoundsChange { min_slots, max_slots, pinned } = bounds;
    Change::SetShard { shard: shard.clone(), if_match: None, weight, min_slots, max_slots, pinned }
}
