//! Derives the changes that bring a cluster to a desired state. Performs no I/O.
//!
//! The result does not depend on which node of a shard is its primary, so a failover makes no difference. The
//! exceptions are a shard to drain, which a replica cannot always name, and a plain list of servers (see `pool`).
//!
//! No action moves a primary to another shard, or lets a replica start one. Such a node *rejoins*: this plan drains and
//! removes it, and the next comparison finds it as a new server. See decision 0013.

mod pool;

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, HealthStatus, Node, NodeId, NodeState, PlanState, Rejection, Shard, ShardId, Shortfall, Weight,
};

use crate::controller::ids::name_shard;
use crate::controller::{Change, Cluster, Desired, DesiredNodes, DesiredShard, NodeActions, Place};

/// The difference between a cluster and its desired state.
#[derive(Clone, Debug, Default)]
pub struct Reconciliation {
    /// The changes to commit with the plan.
    pub changes: Vec<Change>,
    /// The actions that the plan needs besides those for the changes.
    pub node_actions: NodeActions,
    /// The listed and the drained shards that an unrecorded attempt at this request may have been resizing.
    pub resumable: Vec<ShardId>,
    /// The servers that the request names.
    pub named: BTreeSet<NodeId>,
    /// The servers that the cluster should have.
    pub listed: BTreeSet<NodeId>,
    /// Why a request that gets no plan is not fulfilled.
    pub shortfalls: Vec<Shortfall>,
    /// Whether the request changes a node's state, removes a node or withdraws a plan, although it gets no plan.
    pub acts_at_once: bool,
    /// Warnings for the operator.
    pub notes: Vec<String>,
    /// The nodes that the desired state neither lists nor drains.
    pub unlisted: Vec<Address>,
    /// The listed nodes that the plan removes, so that the next plan can add them in another place.
    pub rejoining: Vec<Address>,
    /// Whether changes of role may remain that only the next plan can make.
    pub defers_roles: bool,
}

impl Desired {
    /// Returns the addresses of the members.
    pub(in crate::controller) fn listed(&self) -> Vec<Address> {
        match &self.members {
            DesiredNodes::Shards(shards) => shards.iter().flat_map(|shard| &shard.nodes).cloned().collect(),
            DesiredNodes::Pool { nodes, .. } => nodes.clone(),
        }
    }
}

/// Compares `cluster` with `desired`. `ids` has the server ID for each address in `desired`.
///
/// # Errors
/// Fails if two addresses name one server, or if no plan can form the shards.
pub(in crate::controller) fn reconcile(
    cluster: &Cluster,
    desired: &Desired,
    ids: &BTreeMap<Address, NodeId>,
) -> Result<Reconciliation, Rejection> {
    let mut listed = BTreeMap::new();
    for address in desired.listed() {
        if let Some(other) = listed.insert(&ids[&address], address.clone()) {
            return Err(Rejection::conflict(format!("{other} and {address} report the same node ID")));
        }
    }
    let mut comparison = Comparison { cluster, desired, ids, listed };
    let mut groups = match &desired.members {
        DesiredNodes::Shards(shards) => {
            for address in &desired.drain {
                comparison.listed.remove(&ids[address]);
            }
            comparison.match_shards(shards)?
        }
        DesiredNodes::Pool { nodes, replicas } => comparison.group(nodes, usize::from(*replicas) + 1)?,
    };
    let mut result = Reconciliation { named: ids.values().cloned().collect(), ..Reconciliation::default() };
    result.listed = comparison.listed.keys().copied().cloned().collect();
    let kept: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
    let mut incomplete = Vec::new();
    let primaries: Vec<Address> = groups.iter().filter_map(|group| group.shard.nodes.first().cloned()).collect();
    for group in &mut groups {
        let rejoining = comparison.find_rejoining(group, &kept)?;
        group.shard.nodes.retain(|address| !rejoining.contains(address));
        incomplete.extend(group.existing.filter(|_| !rejoining.is_empty()));
        result.rejoining.extend(rejoining);
    }
    if matches!(desired.members, DesiredNodes::Pool { .. }) {
        comparison.defer_replica_moves(&mut groups, &mut incomplete);
        comparison.request_primaries(&groups, &primaries, &mut result);
    }
    comparison.update_nodes(&mut result);
    for group in &groups {
        comparison.form_shard(&group.shard, group.existing, &mut result);
    }
    comparison.drain_nodes(&incomplete, &mut result)?;
    // Every server joins before the first slot moves. A primary proves nothing: while it is empty, it joins again.
    let adds_replica = |change: &Change| matches!(change, Change::AddNode { place: Place::ReplicaOf { .. }, .. });
    if !desired.has_history && !kept.is_empty() && !result.changes.iter().any(adds_replica) {
        let leaves = |shard: &&Shard| shard.nodes().all(|node| result.node_actions.removals.contains(node));
        let drained = cluster.shards.values().map(|shard| &shard.value).filter(leaves).map(|shard| &shard.id);
        result.resumable = kept.into_iter().chain(drained).cloned().collect();
    }
    Ok(result)
}

/// A desired shard, and the existing shard that it describes.
struct Group<'a> {
    shard: DesiredShard,
    existing: Option<&'a Shard>,
}

struct Comparison<'a> {
    cluster: &'a Cluster,
    desired: &'a Desired,
    ids: &'a BTreeMap<Address, NodeId>,
    /// The desired members, with the addresses under which they are listed.
    listed: BTreeMap<&'a NodeId, Address>,
}

impl<'a> Comparison<'a> {
    /// Returns the shard of the server at `address`, unless the server is new.
    fn shard_at(&self, address: &Address) -> Option<&'a Shard> {
        self.cluster.shard_of(&self.ids[address]).map(|shard| &shard.value)
    }

    fn is_primary(&self, address: &Address) -> bool {
        self.shard_at(address).is_some_and(|shard| shard.primary == self.ids[address])
    }

    /// Fails with `obstacle` unless nodes may rejoin.
    fn require_rejoin(&self, obstacle: &str) -> Result<(), Rejection> {
        let remedy = if !self.cluster.driver.capabilities().changes_membership {
            "drain and remove the nodes that change their shard first"
        } else if self.desired.prune {
            return Ok(());
        } else {
            "drain the nodes that change their shard first, or list the whole cluster with the option `prune`"
        };
        Err(Rejection::conflict(format!("{obstacle}: {remedy}")))
    }

    /// Finds the existing shard that each of `shards` describes: that of a drained node that it lists, or else that of
    /// its first primary, or else that of a replica, if no other entry has taken it.
    fn match_shards(&self, shards: &[DesiredShard]) -> Result<Vec<Group<'a>>, Rejection> {
        let mut groups = Vec::new();
        for shard in shards {
            let (nodes, drained): (Vec<Address>, Vec<Address>) =
                shard.nodes.iter().cloned().partition(|address| self.listed.contains_key(&self.ids[address]));
            let existing = match drained.first() {
                None => nodes.iter().find(|address| self.is_primary(address)).and_then(|at| self.shard_at(at)),
                Some(address) if nodes.is_empty() => return Err(reject_kept_and_drained(address)),
                // When the request is repeated, the drained node has left and its replacement names the shard.
                Some(address) => {
                    let existing = drained.iter().chain(&nodes).find_map(|at| self.shard_at(at));
                    let reason = || format!("{} cannot replace {address}, which is not in the cluster", nodes[0]);
                    Some(existing.ok_or_else(|| Rejection::conflict(reason()))?)
                }
            };
            groups.push(Group { shard: DesiredShard { nodes, ..*shard }, existing });
        }
        let mut taken: BTreeSet<&ShardId> = groups.iter().filter_map(|group| Some(&group.existing?.id)).collect();
        for Group { shard, existing } in groups.iter_mut().filter(|group| group.existing.is_none()) {
            *existing = shard.nodes.iter().filter_map(|at| self.shard_at(at)).find(|shard| taken.insert(&shard.id));
        }
        Ok(groups)
    }

    /// Returns the nodes that cannot move to `group` as replicas. `kept` has the shards that any group describes.
    fn find_rejoining(&self, group: &Group<'_>, kept: &BTreeSet<&ShardId>) -> Result<Vec<Address>, Rejection> {
        let has_primary = group.existing.is_some() || group.shard.nodes.iter().any(|at| self.shard_at(at).is_none());
        let is_elsewhere = |current: &&Shard| group.existing.is_none_or(|existing| existing.id != current.id);
        let mut rejoining = Vec::new();
        for address in &group.shard.nodes {
            let Some(current) = self.shard_at(address).filter(is_elsewhere) else { continue };
            let obstacle = if self.is_primary(address) {
                "cannot change its shard, because it is a primary"
            } else if !has_primary {
                "cannot start a shard, because it is a replica"
            } else if self.desired.prune && !kept.contains(&current.id) {
                "cannot leave its shard, because no other node stays in it"
            } else {
                continue;
            };
            self.require_rejoin(&format!("{address} {obstacle}"))?;
            rejoining.push(address.clone());
        }
        Ok(rejoining)
    }

    /// Undrains the listed nodes and sets their zones.
    fn update_nodes(&self, result: &mut Reconciliation) {
        for (id, address) in self.listed.iter().filter(|(_, address)| !result.rejoining.contains(address)) {
            let Some(node) = self.cluster.nodes.get(*id).map(|node| &node.value) else { continue };
            match node.state {
                NodeState::Active => {}
                NodeState::Draining => result.changes.push(Change::UndrainNode { node: node.id.clone() }),
                NodeState::Lost if self.is_restarted_worker(id) => {
                    result.changes.push(Change::UndrainNode { node: node.id.clone() });
                }
                NodeState::Lost => result.notes.push(format!("{address} is marked as lost, and stays so")),
            }
            if let Some(zone) = self.desired.zones.get(address).filter(|zone| node.zone.as_ref() != Some(zone)) {
                let (node, zone) = (node.id.clone(), Some(Some(zone.clone())));
                let change = Change::SetNode { node, if_match: None, host: None, port: None, zone, verified: false };
                result.changes.push(change);
            }
        }
    }

    /// Returns whether a lost node runs again, and has no data that could be outdated.
    fn is_restarted_worker(&self, node: &NodeId) -> bool {
        self.cluster.driver.capabilities().fences_owners && self.cluster.health_status(node) == HealthStatus::Healthy
    }

    /// Adds the new servers of `shard`, moves its replicas from other shards, and sets its weight.
    fn form_shard(&self, shard: &DesiredShard, existing: Option<&Shard>, result: &mut Reconciliation) {
        let mut new = shard.nodes.iter().filter(|address| self.shard_at(address).is_none());
        let id = if let Some(existing) = existing {
            result.changes.extend(self.update_shard(existing, shard.weight));
            existing.id.clone()
        } else {
            // If all of its servers rejoin, the next plan creates the shard.
            let Some(primary) = new.next() else { return };
            let id = name_shard(&self.ids[primary]);
            let place = Place::NewShard { shard: id.clone(), weight: shard.weight.unwrap_or(Weight::ONE) };
            result.changes.push(self.add_node(primary, place));
            id
        };
        result.changes.extend(new.map(|address| self.add_node(address, Place::ReplicaOf { shard: id.clone() })));
        let moved = shard.nodes.iter().filter(|address| self.shard_at(address).is_some_and(|now| now.id != id));
        result.node_actions.replica_moves.extend(moved.map(|address| (self.ids[address].clone(), id.clone())));
    }

    fn add_node(&self, address: &Address, place: Place) -> Change {
        let Address { host, port } = address.clone();
        let (id, zone) = (self.ids[address].clone(), self.desired.zones.get(address).cloned());
        Change::AddNode { node: Node { id, host, port, zone, state: NodeState::Active, announced: None }, place }
    }

    /// Sets the weight, and lifts the `max_slots` with which an abort has stopped the growth of the shard.
    fn update_shard(&self, shard: &Shard, weight: Option<Weight>) -> Option<Change> {
        let weight = weight.filter(|weight| *weight != shard.weight);
        let started = self.cluster.plans.values().filter(|record| record.rollout.is_some());
        let aborted = started.max_by_key(|record| record.sequence).filter(|record| record.state == PlanState::Aborted);
        let mut remaining = aborted.into_iter().flat_map(|record| self.cluster.remaining_changes(record));
        let max_slots = remaining.find_map(|change| match change {
            Change::SetShard { shard: id, max_slots, .. } if id == shard.id => max_slots,
            _ => None,
        });
        let max_slots = max_slots.filter(|max_slots| *max_slots != shard.max_slots);
        (weight.is_some() || max_slots.is_some()).then(|| Change::SetShard {
            shard: shard.id.clone(),
            if_match: None,
            weight,
            min_slots: None,
            max_slots,
            pinned: None,
        })
    }

    /// Drains and removes the unwanted and the rejoining nodes. The `incomplete` shards get more nodes in the next
    /// plan, and keep their unlisted ones until then.
    fn drain_nodes(&self, incomplete: &[&Shard], result: &mut Reconciliation) -> Result<(), Rejection> {
        let Self { cluster, desired, .. } = *self;
        let mut unwanted = BTreeSet::new();
        let single = desired.drain.iter().map(|address| (address, false));
        for (address, with_shard) in single.chain(desired.drain_shards.iter().map(|address| (address, true))) {
            match self.shard_at(address) {
                Some(shard) if with_shard => {
                    self.check_shard_is_meant(shard, address)?;
                    unwanted.extend(shard.nodes());
                }
                Some(_) => _ = unwanted.insert(&self.ids[address]),
                None => result.notes.push(format!("{address} is not in the cluster")),
            }
        }
        self.check_no_shard_is_left(&unwanted)?;
        if let Some(address) = unwanted.iter().find_map(|id| self.listed.get(id)) {
            return Err(reject_kept_and_drained(address));
        }
        let unlisted = cluster.nodes.keys().filter(|id| !self.listed.contains_key(id));
        if desired.prune {
            let needed: BTreeSet<&NodeId> = incomplete.iter().flat_map(|shard| shard.nodes()).collect();
            unwanted.extend(unlisted.filter(|id| desired.lost || !cluster.has_joined(id) || !needed.contains(id)));
        } else {
            let unlisted = unlisted.filter(|id| !unwanted.contains(id));
            result.unlisted = unlisted.map(|id| Address::from(&cluster.nodes[id].value)).collect();
            result.unlisted.sort();
        }
        unwanted.extend(result.rejoining.iter().map(|address| &self.ids[address]));
        self.check_replica_moves(&result.node_actions.replica_moves, &unwanted)?;
        // A record can go only after those of its replicas.
        let is_primary = |id: &&NodeId| cluster.shard_of(id).is_some_and(|shard| shard.value.primary == **id);
        let (primaries, replicas): (Vec<&NodeId>, Vec<&NodeId>) = unwanted.into_iter().partition(is_primary);
        for node in replicas.into_iter().chain(primaries).cloned() {
            if !cluster.has_joined(&node) {
                result.changes.push(Change::RemoveNode { node, if_match: None });
                continue;
            }
            // A rejoining node is running, and its keys must move.
            let lost = desired.lost && !self.listed.contains_key(&node);
            let state = if lost { NodeState::Lost } else { NodeState::Draining };
            if ![state, NodeState::Lost].contains(&cluster.nodes[&node].value.state) {
                result.changes.push(Change::DrainNode { node: node.clone(), lost });
            }
            result.node_actions.removals.push(node);
        }
        Ok(())
    }

    /// Refuses to start the drain of a shard that is named only by a replica, if that may have been drained before.
    ///
    /// By default, the servers of an emptied shard become replicas of another shard, and nothing on them records that.
    /// A repeated request would then drain a shard that nobody named. A group keeps them on record in their own shard.
    fn check_shard_is_meant(&self, shard: &Shard, address: &Address) -> Result<(), Rejection> {
        let Self { cluster, desired, .. } = *self;
        let names_primary = desired.drain_shards.iter().any(|named| self.ids[named] == shard.primary);
        let is_draining = shard.nodes().all(|id| cluster.nodes[id].value.state != NodeState::Active);
        let is_empty = cluster.table.count_of(&shard.id) == 0;
        if desired.has_history || names_primary || is_draining || is_empty {
            return Ok(());
        }
        let primary = &cluster.nodes[&shard.primary].value;
        Err(Rejection::conflict(format!(
            "cannot drain the shard of {address}: it is a replica of {primary}, and an earlier drain may have made it \
             one. To finish that drain, use `--drain {address}` and also name its former replicas. If its shard has \
             only failed over, or to drain the shard that it is in now, use `--drain-shard {primary}`"
        )))
    }

    /// Refuses to give slots to an empty shard if a node that names a shard to drain has already left. After a
    /// failover, that node is removed before the rest of its shard.
    fn check_no_shard_is_left(&self, unwanted: &BTreeSet<&NodeId>) -> Result<(), Rejection> {
        let Self { cluster, desired, .. } = *self;
        let gone = desired.drain_shards.iter().find(|address| !desired.has_history && self.shard_at(address).is_none());
        let is_named = |id: &NodeId| unwanted.contains(id) || self.listed.contains_key(id);
        let mut shards = cluster.shards.values().map(|shard| &shard.value).filter(|shard| shard.weight.get() > 0);
        let empty = shards.find(|shard| cluster.table.count_of(&shard.id) == 0 && !shard.nodes().any(is_named));
        let Some((address, shard)) = gone.zip(empty) else { return Ok(()) };
        let primary = &cluster.nodes[&shard.primary].value;
        Err(Rejection::conflict(format!(
            "{address} is not in the cluster, and the empty primary {primary} may be the rest of its shard. To finish \
             that drain, use `--drain-shard {primary}`. To give it slots, use `--add {primary}`"
        )))
    }

    /// Refuses to take the last wanted nodes out of a shard, which would still own its slots then.
    fn check_replica_moves(&self, moves: &[(NodeId, ShardId)], unwanted: &BTreeSet<&NodeId>) -> Result<(), Rejection> {
        let stays = |id: &NodeId| !unwanted.contains(id) && moves.iter().all(|(moved, _)| moved != id);
        let mut addresses = moves.iter().map(|(node, _)| &self.listed[node]);
        let last = addresses.find(|at| self.shard_at(at).is_some_and(|shard| !shard.nodes().any(stays)));
        last.map_or(Ok(()), |address| {
            Err(Rejection::conflict(format!(
                "{address} cannot leave its shard, because no other node stays in it: drain the entire shard first"
            )))
        })
    }
}

fn reject_kept_and_drained(address: &Address) -> Rejection {
    Rejection::conflict(format!("{address} cannot be both kept and drained"))
}

#[cfg(test)]
mod tests;
