//! Compares the cluster with what a request says it should be, and returns the changes that get it there.
//!
//! The request's [`Patch`] can add or drain single servers, and its `layout` can list all servers of the cluster.
//! [`compare`] performs no I/O, and has three steps:
//!
//! 1. Sort the listed servers into [`Group`]s, one per desired shard (`groups`, `pool`).
//! 2. Postpone to the next plan the nodes that must leave the cluster to get to their shard (`rejoin`).
//! 3. List the changes of the recorded nodes and shards (`changes`, `drains`).
//!
//! A shard that waits for a postponed node is *incomplete*.
//!
//! The result does not depend on which node of a shard is its primary, so a failover makes no difference. The exception
//! is a plain list of servers, for which the planner also chooses the primaries.

mod changes;
mod drains;
mod groups;
mod pool;
mod rejoin;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Address, HealthStatus, NodeId, NodeState, Preparation, Rejection, Shard, ShardId, Zone};

use super::task::Difference;
use crate::controller::ids::name_shard;
use crate::controller::{Addition, Change, Cluster, DesiredNodes, Patch, Place, RequestedShard};

/// Compares `cluster` with `patch`. `ids` has the ID of each server that the patch lists.
///
/// # Errors
/// Fails if the patch contradicts itself, or if no plan can form its shards.
pub(in crate::controller) fn compare(
    cluster: &Cluster,
    patch: &Patch,
    ids: &BTreeMap<Address, NodeId>,
) -> Result<Difference, Rejection> {
    let comparison = Comparison::new(cluster, patch, ids)?;
    let mut result = Difference { listed: ids.values().cloned().collect(), ..Difference::default() };
    let members = patch.layout.as_ref().map(|layout| &layout.members);
    let mut groups = match members {
        Some(DesiredNodes::Shards(shards)) => comparison.match_shards(shards),
        Some(DesiredNodes::Pool { nodes, replicas }) => comparison.group_pool(nodes, usize::from(*replicas) + 1)?,
        None => comparison.group_new_primaries(&mut result)?,
    };
    // The plan goes on filling a listed shard that is half filled. Adding a replica must not start such moves, so the
    // groups of new replicas do not count.
    result.listed_shards = groups.iter().filter_map(|group| Some(group.existing?.id.clone())).collect();
    comparison.group_new_replicas(&mut groups, &mut result)?;

    // The existing shards that stay, because a group describes them.
    let kept: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
    // For a plain list, the first node of a group is its intended primary. Note it before nodes are taken out below.
    let primaries: Vec<Address> = groups.iter().filter_map(|group| group.shard.nodes.first().cloned()).collect();
    let mut incomplete = comparison.take_out_rejoining(&mut groups, &kept, &mut result)?;
    if let Some(DesiredNodes::Pool { .. }) = members {
        comparison.defer_replica_moves(&mut groups, &mut incomplete);
        comparison.request_primaries(&groups, &primaries, &mut result);
    }

    // A draining shard accepts no replica, so the undrains come first and the drains come after the additions.
    comparison.undrain_nodes(&mut result)?;
    comparison.update_listed_nodes(&mut result);
    for group in &groups {
        comparison.form_shard(&group.shard, group.existing, &mut result);
    }
    comparison.drain_nodes(&incomplete, &mut result)?;
    comparison.configure_shards(&mut result);
    result.named.extend(result.listed.iter().cloned());
    result.resumable = list_resumable(cluster, &kept, &result);
    Ok(result)
}

/// A desired shard, and the existing shard that it describes.
struct Group<'a> {
    /// The addresses of its servers, and its weight if the request sets one.
    shard: RequestedShard,
    /// `None` if the plan creates the shard.
    existing: Option<&'a Shard>,
}

/// The inputs of [`compare`], with indexes for looking them up.
struct Comparison<'a> {
    cluster: &'a Cluster,
    patch: &'a Patch,
    /// The node ID of each listed server, whether or not it is a member yet.
    ids: &'a BTreeMap<Address, NodeId>,
    /// The desired members, with the addresses under which they are listed.
    listed: BTreeMap<&'a NodeId, Address>,
    /// The single servers that the patch adds.
    additions: BTreeMap<&'a Address, &'a Addition>,
}

impl<'a> Comparison<'a> {
    /// Builds the indexes. Fails if the patch lists a server twice, even under two addresses, or adds a lost node.
    fn new(cluster: &'a Cluster, patch: &'a Patch, ids: &'a BTreeMap<Address, NodeId>) -> Result<Self, Rejection> {
        let mut listed = BTreeMap::new();
        for address in patch.list_servers() {
            match listed.insert(&ids[&address], address.clone()) {
                Some(other) if other == address => {
                    return Err(Rejection::Exists { what: "address".to_owned(), id: address.to_string() });
                }
                Some(other) => {
                    return Err(Rejection::conflict(format!("{other} and {address} report the same node ID")));
                }
                None => {}
            }
        }
        let additions = patch.add.iter().map(|addition| (&addition.address, addition)).collect();
        let comparison = Self { cluster, patch, ids, listed, additions };
        for addition in &patch.add {
            comparison.check_not_lost(&addition.address)?;
        }
        Ok(comparison)
    }

    /// Refuses the addition of a lost node. Its data may be outdated, so only an undrain returns it to service.
    fn check_not_lost(&self, address: &Address) -> Result<(), Rejection> {
        let id = &self.ids[address];
        let is_lost = self.cluster.nodes.get(id).is_some_and(|node| node.value.state == NodeState::Lost);
        let may_return = self.is_restarted_worker(id) || self.patch.undrain.contains(id);
        if !is_lost || may_return {
            return Ok(());
        }
        Err(Rejection::conflict_until(
            format!(
                "cannot add {address}: it is a node that is marked as lost; undrain it if it has recovered, or else drain \
             it first"
            ),
            Preparation::UndrainNode,
        ))
    }

    /// Returns the zone that the patch asks for, if it names one for this server.
    fn zone_at(&self, address: &Address) -> Option<&'a Zone> {
        match &self.patch.layout {
            Some(layout) => layout.zones.get(address),
            None => self.additions.get(address)?.zone.as_ref(),
        }
    }

    /// Returns the ID of the shard that the new server at `address` starts.
    fn name_new_shard(&self, address: &Address) -> ShardId {
        match self.additions.get(address) {
            Some(Addition { shard: Some(shard), .. }) => shard.clone(),
            Some(Addition { name: Some(name), .. }) => {
                ShardId::new(name.as_str()).expect("a valid node ID is also a valid shard ID")
            }
            _ => name_shard(&self.ids[address]),
        }
    }

    /// Returns the shard of the server at `address`, unless the server is new.
    fn shard_at(&self, address: &Address) -> Option<&'a Shard> {
        self.cluster.shard_of(&self.ids[address]).map(|shard| &shard.value)
    }

    fn is_primary(&self, address: &Address) -> bool {
        self.shard_at(address).is_some_and(|shard| shard.primary == self.ids[address])
    }

    /// Returns whether a lost node is a worker that passes its health checks again.
    ///
    /// `fences_owners` is the capability of the workers' driver. A worker has no data of its own that could be
    /// outdated, so listing it is enough to return it to service.
    fn is_restarted_worker(&self, node: &NodeId) -> bool {
        self.cluster.driver.capabilities().fences_owners && self.cluster.health_status(node) == HealthStatus::Healthy
    }
}

/// Returns the shards on whose servers the controller should look for the marks of an interrupted `apply` command.
///
/// That command runs a controller of its own, and may leave no record when it is killed. It therefore marks the shards
/// that it resizes on their servers, so that a repetition can finish the moves. For the same request, those can only be
/// the `kept` shards and the drained ones. Returns none if an earlier run cannot have begun to move slots.
fn list_resumable(cluster: &Cluster, kept: &BTreeSet<&ShardId>, difference: &Difference) -> Vec<ShardId> {
    // Every server joins before the first slot moves. If a replica has yet to join, an earlier run has therefore moved
    // nothing. A new primary does not show that: the controller treats every empty primary as one that has yet to join,
    // even if the earlier run was already filling other shards.
    let mut changes = difference.changes.iter();
    let adds_replica = changes.any(|change| matches!(change, Change::AddNode { place: Place::ReplicaOf { .. }, .. }));
    if kept.is_empty() || adds_replica {
        return Vec::new();
    }
    let mut resumable: Vec<ShardId> = kept.iter().copied().cloned().collect();
    for shard in cluster.shards.values() {
        if shard.value.nodes().all(|node| difference.node_actions.removals.contains(node)) {
            resumable.push(shard.value.id.clone());
        }
    }
    resumable
}

#[cfg(test)]
mod tests;
