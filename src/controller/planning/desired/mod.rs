//! Compares the cluster with what a request says it should be, and returns the changes that get it there.
//!
//! The request has a [`Patch`]. That can add or drain single servers, and it can have a *layout*, which lists the
//! servers of the cluster either as shards or as a plain list. With `prune`, the nodes that the layout does not list
//! are drained. The controller finds the node ID of each listed server, and then calls [`compare`], which performs no
//! I/O:
//!
//! 1. Sort the listed servers into *groups*. Each is one desired shard, matched with an existing shard if there is one.
//! 2. Take the nodes that must *rejoin* out of their groups. No action can move a primary to another shard, or let a
//!    replica start a shard. This plan therefore drains and removes such a node, and the next comparison finds it as a
//!    new server.
//! 3. List the changes: undrains, additions, drains and the settings of shards.
//!
//! The result does not depend on which node of a shard is its primary, so a failover makes no difference. The exception
//! is a plain list of servers, for which the planner also chooses the primaries (see `pool`).
//!
//! A node is *active*, *draining* (to be emptied and removed) or *lost* (given up as dead). To *undrain* a node is to
//! make it active again. If `patch.lost` is set, the nodes that the patch drains are dead, and are marked as lost.
//!
//! A *change* edits the controller's records when the plan starts. The *actions* of the plan then work on the servers.
//! A node that a change has added is therefore only a record until an action *joins* its server to the cluster. The
//! driver capability `changes_membership` means Redis Cluster, where a server also needs an action to leave.

mod pool;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, HealthStatus, Node, NodeId, NodeState, Rejection, Shard, ShardId, ShardRef, ShardState, Weight, Zone,
};

use super::task::Difference;
use crate::controller::ids::name_shard;
use crate::controller::{
    Addition, BoundsChange, Change, Cluster, Departure, DesiredNodes, FollowUp, Patch, Place, RequestedShard,
};

/// Compares `cluster` with `patch`. `ids` has the ID of each server that the patch lists.
///
/// The result has the changes to the records in `changes`, and the removals and replica moves in `node_actions`. Its
/// fields `named` and `listed_shards` tell the planner which nodes and shards the request is about.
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
    // Note the shards that the request asks for. If an operator has aborted a rollout while one of them was being
    // filled, the new plan fills it further. A request that only adds a replica must not start such moves, so this
    // comes before `group_new_replicas` adds the groups for its shards.
    result.listed_shards = groups.iter().filter_map(|group| Some(group.existing?.id.clone())).collect();
    comparison.group_new_replicas(&mut groups, &mut result)?;

    // The existing shards that stay, because a group describes them.
    let kept: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
    // For a plain list, the first node of a group is its intended primary. Note it before nodes are taken out below.
    let primaries: Vec<Address> = groups.iter().filter_map(|group| group.shard.nodes.first().cloned()).collect();
    // The existing shards that get some of their nodes only in the next plan.
    let mut incomplete = Vec::new();
    for group in &mut groups {
        let rejoining = comparison.find_rejoining(group, &kept)?;
        if !rejoining.is_empty() {
            group.shard.nodes.retain(|address| !rejoining.contains(address));
            incomplete.extend(group.existing);
            result.rejoining.extend(rejoining);
            // Have the request planned again after this plan's rollout. That second plan adds the nodes.
            result.follow_up = Some(FollowUp::Remainder);
        }
    }
    if let Some(DesiredNodes::Pool { .. }) = members {
        comparison.defer_replica_moves(&mut groups, &mut incomplete);
        comparison.request_primaries(&groups, &primaries, &mut result);
    }

    // A draining shard accepts no replica, so the undrains come first and the drains come after the additions.
    comparison.undrain_nodes(&mut result)?;
    comparison.update_nodes(&mut result);
    for group in &groups {
        comparison.form_shard(&group.shard, group.existing, &mut result);
    }
    comparison.drain_nodes(&incomplete, &mut result)?;
    comparison.configure_shards(&mut result);
    // `named` has the nodes that the request is about. The plan does not resume the unfinished work of other shards.
    result.named.extend(result.listed.iter().cloned());
    result.resumable = list_resumable(cluster, &kept, &result);
    Ok(result)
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
        Err(Rejection::conflict(format!(
            "cannot add {address}: it is a node that is marked as lost; undrain it if it has recovered, or else drain \
             it first"
        )))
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

    /// Fails with `obstacle` unless nodes may rejoin. That needs `prune`, so that a mistake in a list cannot drain a
    /// shard.
    fn check_rejoin_is_allowed(&self, obstacle: &str) -> Result<(), Rejection> {
        // Only Redis Cluster lets nodes rejoin. With another driver, the user must send two requests.
        let advice = if !self.cluster.driver.capabilities().changes_membership {
            "drain and remove the nodes that change their shard first"
        } else if self.patch.prunes() {
            return Ok(());
        } else {
            "drain and remove the nodes that change their shard first, or list the whole cluster with `prune`"
        };
        Err(Rejection::conflict(format!("{obstacle}: {advice}")))
    }

    /// Returns a group for each of `shards`, with the existing shard that it describes.
    ///
    /// An entry that lists a present primary describes that primary's shard, or the first one's if it lists several.
    /// Each remaining entry gets the shard of one of its replicas, unless another entry has taken that shard. Without
    /// such a match, the entry is a new shard.
    fn match_shards(&self, shards: &[RequestedShard]) -> Vec<Group<'a>> {
        let mut groups = Vec::new();
        for shard in shards {
            let primary = shard.nodes.iter().find(|address| self.is_primary(address));
            groups.push(Group { shard: shard.clone(), existing: primary.and_then(|address| self.shard_at(address)) });
        }
        let mut taken: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
        for group in groups.iter_mut().filter(|group| group.existing.is_none()) {
            for candidate in group.shard.nodes.iter().filter_map(|address| self.shard_at(address)) {
                if taken.insert(&candidate.id) {
                    group.existing = Some(candidate);
                    break;
                }
            }
        }
        groups
    }

    /// Returns a group for each addition that starts a shard. If the server is a member already, the group describes
    /// its shard, even if it is a replica there: the request may be a repetition, with a failover since the first time.
    fn group_new_primaries(&self, result: &mut Difference) -> Result<Vec<Group<'a>>, Rejection> {
        let mut groups = Vec::new();
        for addition in self.patch.add.iter().filter(|addition| addition.replica_of.is_none()) {
            let address = &addition.address;
            let existing = self.shard_at(address);
            if let Some(existing) = existing {
                if addition.shard.as_ref().is_some_and(|named| *named != existing.id) {
                    return Err(Rejection::Exists { what: "address".to_owned(), id: address.to_string() });
                }
                if addition.weight.is_some() && self.patch.weights.iter().any(|(shard, _)| *shard == existing.id) {
                    return Err(Rejection::invalid(
                        "reweight",
                        &format!("the addition of {address} also sets that weight"),
                    ));
                }
                if !self.is_primary(address) {
                    let primary = &self.cluster.nodes[&existing.primary].value;
                    result.notes.push(format!("{address} is already a node, and stays in the shard of {primary}"));
                }
            }
            let shard = RequestedShard { nodes: vec![address.clone()], weight: addition.weight };
            groups.push(Group { shard, existing });
        }
        Ok(groups)
    }

    /// Puts each addition with `replica_of` into the group of that shard.
    fn group_new_replicas(&self, groups: &mut Vec<Group<'a>>, result: &mut Difference) -> Result<(), Rejection> {
        for addition in &self.patch.add {
            let Some(named) = &addition.replica_of else { continue };
            if self.is_primary(&addition.address) {
                let address = &addition.address;
                result
                    .notes
                    .push(format!("{address} is the primary of that shard; only a switchover changes its role"));
            }
            // The shard has a group already if the same request creates it, or has added another replica to it.
            if let Some(group) = groups.iter_mut().find(|group| self.is_named(group, named)) {
                group.shard.nodes.push(addition.address.clone());
                continue;
            }
            // When the request arrived, the address of an existing shard was replaced with its ID. An address that is
            // left must be a server of one of the groups, and the search above has not found it.
            let existing = match named {
                ShardRef::Id(id) => self.cluster.shards.get(id),
                ShardRef::Address(_) => None,
            };
            let existing = existing.ok_or_else(|| Rejection::not_found("shard", named))?;
            let shard = RequestedShard { nodes: vec![addition.address.clone()], weight: None };
            groups.push(Group { shard, existing: Some(&existing.value) });
        }
        Ok(())
    }

    /// Returns whether `named` refers to the shard of `group`, which may not exist yet.
    fn is_named(&self, group: &Group<'_>, named: &ShardRef) -> bool {
        match (named, group.existing) {
            (ShardRef::Address(address), _) => group.shard.nodes.contains(address),
            (ShardRef::Id(id), Some(existing)) => existing.id == *id,
            (ShardRef::Id(id), None) => self.name_new_shard(&group.shard.nodes[0]) == *id,
        }
    }

    /// Returns the nodes in `undrain` to service.
    fn undrain_nodes(&self, result: &mut Difference) -> Result<(), Rejection> {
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

    /// Returns the nodes of `group` that must rejoin. `kept` has the shards that any group describes.
    ///
    /// Only a replica can move to another shard directly. It needs a primary to follow there, and the shard that it
    /// leaves must stay in the cluster. Fails if a node must rejoin and the request does not allow that.
    fn find_rejoining(&self, group: &Group<'_>, kept: &BTreeSet<&ShardId>) -> Result<Vec<Address>, Rejection> {
        // The primary of a new shard must be a new server.
        let has_new_server = group.shard.nodes.iter().any(|address| self.shard_at(address).is_none());
        let has_primary = group.existing.is_some() || has_new_server;
        let mut rejoining = Vec::new();
        for address in &group.shard.nodes {
            // A new server simply joins, and a node that is already in this shard stays.
            let Some(current) = self.shard_at(address) else { continue };
            if group.existing.is_some_and(|existing| existing.id == current.id) {
                continue;
            }
            let obstacle = if self.is_primary(address) {
                "cannot change its shard, because it is a primary"
            } else if !has_primary {
                "cannot start a shard, because it is a replica"
            } else if self.patch.prunes() && !kept.contains(&current.id) {
                "cannot leave its shard, because no other node stays in it"
            } else {
                continue;
            };
            self.check_rejoin_is_allowed(&format!("{address} {obstacle}"))?;
            rejoining.push(address.clone());
        }
        Ok(rejoining)
    }

    /// Undrains the listed nodes and sets their zones.
    fn update_nodes(&self, result: &mut Difference) {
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
                NodeState::Lost => result.notes.push(format!("{address} is marked as lost, and stays so")),
            }
            if let Some(zone) = self.zone_at(address).filter(|zone| node.zone.as_ref() != Some(zone)) {
                // The outer `Some` says that the zone changes. `Some(None)` would remove it.
                let (node, zone) = (node.id.clone(), Some(Some(zone.clone())));
                let change = Change::SetNode { node, if_match: None, host: None, port: None, zone, verified: false };
                result.changes.push(change);
            }
        }
    }

    /// Returns whether a lost node is a worker that passes its health checks again.
    ///
    /// A *worker* is a program that processes the slots which it owns, and `fences_owners` is the capability of its
    /// driver. It has no data of its own that could be outdated, so listing it is enough to return it to service.
    fn is_restarted_worker(&self, node: &NodeId) -> bool {
        self.cluster.driver.capabilities().fences_owners && self.cluster.health_status(node) == HealthStatus::Healthy
    }

    /// Adds the new servers of `shard`, moves its replicas from other shards, and sets its weight.
    fn form_shard(&self, shard: &RequestedShard, existing: Option<&Shard>, result: &mut Difference) {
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
    fn configure_shards(&self, result: &mut Difference) {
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

    /// Returns the nodes that the patch drains by name. It ignores those that have left.
    fn list_drained(&self) -> BTreeSet<&'a NodeId> {
        let Self { cluster, patch, .. } = *self;
        let mut drained: BTreeSet<&NodeId> = patch.drain.iter().filter(|id| cluster.nodes.contains_key(*id)).collect();
        for shard in patch.drain_shards.iter().filter_map(|id| cluster.shards.get(id)) {
            drained.extend(shard.value.nodes());
        }
        drained
    }

    /// Drains and removes the unwanted and the rejoining nodes. The `incomplete` shards get more nodes in the next
    /// plan, and keep their unlisted ones until then.
    fn drain_nodes(&self, incomplete: &[&Shard], result: &mut Difference) -> Result<(), Rejection> {
        let Self { cluster, patch, .. } = *self;
        let mut unwanted = self.list_drained();
        result.named.extend(unwanted.iter().copied().chain(&patch.drain).cloned());
        // A user may repeat the drain of a shard that has already left. The request would then name no node, and such a
        // request counts as one for the whole cluster, which can move slots. So it names the shard's former nodes.
        for (shard, node) in cluster.list_departed() {
            if patch.drain_shards.contains(shard) {
                result.named.insert(node.id.clone());
            }
        }
        // Find the nodes that the layout does not list. With `prune` they are drained, and otherwise only reported.
        let needed_until_next_plan: BTreeSet<&NodeId> = incomplete.iter().flat_map(|shard| shard.nodes()).collect();
        for (id, node) in &cluster.nodes {
            let is_wanted = self.listed.contains_key(id) || patch.undrain.contains(id);
            if is_wanted && unwanted.contains(id) {
                return Err(reject_kept_and_drained(&Address::from(&node.value)));
            }
            if is_wanted || unwanted.contains(id) || patch.layout.is_none() {
                continue;
            }
            // An incomplete shard would have too few copies until the next plan, so its unlisted nodes stay that long.
            // That helps only if the node has the data: it has joined, and the request does not declare it dead.
            let stays_for_now = needed_until_next_plan.contains(id) && cluster.has_joined(id) && !patch.lost;
            if !patch.prunes() {
                result.unlisted.push(Address::from(&node.value));
            } else if !stays_for_now {
                unwanted.insert(id);
            }
        }
        result.unlisted.sort();
        unwanted.extend(result.rejoining.iter().map(|address| &self.ids[address]));
        unwanted.extend(self.list_orphans(&unwanted));
        self.check_replica_moves(&result.node_actions.replica_moves, &unwanted)?;
        self.drain_shards(result)?;
        // The record of a primary can be removed only after those of its replicas.
        let mut ordered: Vec<&NodeId> = unwanted.iter().copied().collect();
        ordered.sort_by_key(|id| cluster.is_primary(id));
        for id in ordered {
            self.drain_node(id, &unwanted, result);
        }
        Ok(())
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

    /// Refuses `moves` of replicas to other shards if they leave a shard with only `unwanted` nodes. Each move is a
    /// replica and its new shard.
    fn check_replica_moves(&self, moves: &[(NodeId, ShardId)], unwanted: &BTreeSet<&NodeId>) -> Result<(), Rejection> {
        let stays = |id: &NodeId| !unwanted.contains(id) && moves.iter().all(|(moved, _)| moved != id);
        for (node, _) in moves {
            let address = &self.listed[node];
            if self.shard_at(address).is_some_and(|shard| !shard.nodes().any(stays)) {
                return Err(Rejection::conflict(format!(
                    "{address} cannot leave its shard, because no other node stays in it: drain the entire shard first"
                )));
            }
        }
        Ok(())
    }
}

/// Returns the change that sets the given weight, slot limits and pins of a shard, and leaves the others as they are.
fn set_shard(shard: &ShardId, weight: Option<Weight>, bounds: BoundsChange) -> Change {
    let BoundsChange { min_slots, max_slots, pinned } = bounds;
    Change::SetShard { shard: shard.clone(), if_match: None, weight, min_slots, max_slots, pinned }
}

fn reject_kept_and_drained(address: &Address) -> Rejection {
    Rejection::conflict(format!("{address} cannot be both kept and drained"))
}

#[cfg(test)]
mod tests;
