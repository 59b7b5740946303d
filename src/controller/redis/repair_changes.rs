//! Finds the changes to the recorded topology that a repair of a Redis cluster needs.
//!
//! Most repairs only send commands to servers. The topology must change too if a server has come back as another node,
//! or if nodes are gone for good. [`NodeQueries::find_recovery`] queries the servers and lists those changes.
//!
//! The former node of a returning server is given up: it is marked as lost and then removed. `replace` has an example.
//! The changes also make sure that the shards which survive the repair can hold all slots.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, Node, NodeId, NodeState, Rejection, Shard, ShardId, ShardState, Slot, Topology,
};
use slotkeeper_driver::drift::{self, COVERED_MAX, ExpectedChanges};
use slotkeeper_driver::nodes::{Depth, Survey};
use slotkeeper_driver::reading::Reading;

use crate::controller::nodes::address::authorize_connection;
use crate::controller::planning::task::Difference;
use crate::controller::{Caller, Change, Cluster, ControlError, NodeQueries, Place, Repair};

/// What a repair has found out so far.
#[derive(Default)]
struct Recovery {
    /// The changes that add the returning servers and correct addresses.
    changes: Vec<Change>,
    /// The node IDs of the returning servers.
    returning: BTreeSet<NodeId>,
    /// The nodes to give up, because returning servers take their places.
    replaced: Vec<NodeId>,
}

impl NodeQueries<'_> {
    /// Returns the changes of the topology that a repair needs, or `None` if it only acts on servers. Changes nothing.
    ///
    /// # Errors
    /// Fails if a server that the request names is unreachable or belongs to another cluster.
    pub(in crate::controller) async fn find_recovery(
        self,
        caller: &Caller,
        cluster: &Cluster,
        repair: &Repair,
    ) -> Result<Option<Difference>, ControlError> {
        let Some(inspector) = self.find_inspector(cluster) else { return Ok(None) };
        let mut servers = repair.servers.clone();
        let mut dropped = Vec::new();
        // A returning server can lose its ID again before it has joined. The server that runs now takes its place.
        for id in list_unjoined_servers(cluster) {
            let node = &cluster.nodes[id].value;
            if self.find_other_id(cluster, node).await.is_some() {
                dropped.push(Change::RemoveNode { node: id.clone(), if_match: None });
                servers.extend([(Address::from(node), None)]);
            }
        }
        let cluster = &cluster.with_changes(&dropped)?;
        let requested_losses: Vec<Change> =
            repair.lost.iter().filter(|id| cluster.nodes.contains_key(*id)).map(give_up).collect();
        let topology = cluster.topology();
        let survey = inspector.nodes().survey(&topology, Depth::Keys).await;
        let mut recovery = Recovery::default();

        recovery.take_back_reset_servers(cluster, &topology, &survey, &requested_losses)?;

        // Take back the servers that the request names.
        for (address, named_shard) in &servers {
            authorize_connection(self.controller, caller, inspector.nodes(), cluster, address).await?;
            let id = inspector.nodes().identify(&topology, address).await?;
            // The server may be a known node that has only moved. It then needs a new address, and no join.
            if is_missing_at_recorded_address(&survey, &id) {
                recovery.changes.push(set_address(&id, address.clone(), false));
            }
            if cluster.nodes.contains_key(&id) || recovery.returning.contains(&id) {
                continue;
            }
            recovery.returning.insert(id.clone());
            let reading = inspector.nodes().read_view(address).await?;
            if !drift::can_return(&topology, &reading) {
                let reason = format!("{address} cannot join: it serves or knows another cluster");
                return Err(Rejection::conflict(reason).into());
            }
            let shard = choose_shard(cluster, &survey, named_shard.as_ref(), &reading)?;
            recovery.add_server(cluster, shard, id, address)?;
        }

        recovery.take_back_unjoined_servers(cluster);

        // A node that does not reply cannot forget another one, so none can be removed until it replies or is given up.
        let can_remove = !has_silent_node(&topology, &survey);
        // An earlier repair may have left a replaced node behind for that reason, with its `former.` placeholder.
        let has_overdue_removal = can_remove && topology.nodes().any(|node| Address::from(node).is_former());
        let has_changes = !dropped.is_empty() || !recovery.changes.is_empty() || !requested_losses.is_empty();
        if !has_changes && !has_overdue_removal && !needs_new_owners(&topology, &survey) {
            return Ok(None);
        }
        // When the leader asks for a repair by itself, it gives up no silent node. It joins the returning servers now,
        // and removes the replaced nodes in a later plan.
        let postpones_removals = !can_remove && requested_losses.is_empty() && caller.actor.principal.is_system();

        // Give up nodes last, because a lost shard accepts no new node. The nodes that are already lost are given up
        // again, so that the plan removes them too.
        let Recovery { mut changes, returning, replaced: mut lost } = recovery;
        lost.extend(topology.nodes().filter(|node| node.state == NodeState::Lost).map(|node| node.id.clone()));
        changes.extend(lost.iter().map(give_up).filter(|change| !requested_losses.contains(change)));
        changes.extend(requested_losses);
        changes.extend(list_orphan_removals(cluster, &changes));
        let mut difference = describe_recovery([dropped, make_room(cluster, changes)].concat(), returning);
        if postpones_removals {
            difference.node_actions.removals.clear();
        }
        Ok(Some(difference))
    }

    /// Returns the ID of the server at the address of `node`, if it replies and has another one.
    pub(in crate::controller) async fn find_other_id(self, cluster: &Cluster, node: &Node) -> Option<NodeId> {
        let reading = self.find_inspector(cluster)?.nodes().read_view(&Address::from(node)).await.ok()?;
        reading.own_id().cloned().filter(|id| *id != node.id)
    }

    /// Returns the replicas among `nodes` whose servers run under a new ID, and the changes that replace them. The end
    /// of a maintenance calls this.
    pub(super) async fn find_reset_replicas(
        self,
        cluster: &Cluster,
        nodes: &BTreeSet<NodeId>,
    ) -> Result<(Vec<NodeId>, Vec<Change>), ControlError> {
        let topology = cluster.topology();
        let survey = self.require_inspector(cluster)?.nodes().survey(&topology, Depth::Views).await;
        let mut found = drift::find_new_identities(&topology, &survey);
        found.retain(|old, _| nodes.contains(old) && !cluster.is_primary(old));
        let mut changes = Vec::new();
        for (old, new) in &found {
            changes.extend(replace(cluster, old, new.clone())?);
            changes.push(give_up(old));
        }
        Ok((found.into_keys().collect(), changes))
    }
}

impl Recovery {
    /// Takes back the servers that run under a new ID at the address of a node, unless the request gives that node up.
    fn take_back_reset_servers(
        &mut self,
        cluster: &Cluster,
        topology: &Topology,
        survey: &Survey,
        requested_losses: &[Change],
    ) -> Result<(), Rejection> {
        for (old, new) in drift::find_new_identities(topology, survey) {
            if !requested_losses.contains(&give_up(&old)) {
                self.replace(cluster, &old, new.clone())?;
                self.returning.insert(new);
            }
        }
        Ok(())
    }

    /// Takes back the servers that an aborted repair has added to the topology, but has not joined.
    fn take_back_unjoined_servers(&mut self, cluster: &Cluster) {
        for node in list_unjoined_servers(cluster) {
            self.changes.push(Change::UndrainNode { node: node.clone() });
            self.returning.insert(node.clone());
        }
    }

    /// Lets the server with the ID `new` take the address and the shard of node `old`.
    fn replace(&mut self, cluster: &Cluster, old: &NodeId, new: NodeId) -> Result<(), Rejection> {
        self.changes.extend(replace(cluster, old, new)?);
        self.replaced.push(old.clone());
        Ok(())
    }

    /// Adds the server `id` at `address`, which is no node of the cluster yet, to `shard`. If a node has that address,
    /// the server replaces that node instead.
    fn add_server(&mut self, cluster: &Cluster, shard: &Shard, id: NodeId, address: &Address) -> Result<(), Rejection> {
        if let Some(old) = cluster.nodes.at(&address.host, address.port) {
            return self.replace(cluster, old, id);
        }
        let Address { host, port } = address.clone();
        let node = Node { id, host, port, zone: None, state: NodeState::Active, announced: None };
        self.changes.extend(add_replica(cluster, shard, node));
        // The server takes the place of the shard's nodes that have no real address.
        self.replaced.extend(shard.nodes().filter(|id| has_placeholder(cluster, id)).cloned());
        Ok(())
    }
}

/// Returns the servers that an earlier repair has added to the topology, but has not joined.
fn list_unjoined_servers(cluster: &Cluster) -> BTreeSet<&NodeId> {
    let added_earlier = cluster.plans.values().flat_map(|record| record.plan.list_returning_servers());
    added_earlier.filter(|node| cluster.unjoined.contains_key(*node)).collect()
}

/// Returns the changes that drop the replicas which never joined a primary that `changes` give up, as after an abort.
/// Their records would keep that primary from being removed.
fn list_orphan_removals(cluster: &Cluster, changes: &[Change]) -> Vec<Change> {
    let mut removals = Vec::new();
    for id in cluster.unjoined.keys().filter(|id| cluster.is_drained(id) && !cluster.is_primary(id)) {
        let primary = &cluster.shard_of(id).expect("every node is in a shard").value.primary;
        let is_named = changes.contains(&Change::UndrainNode { node: id.clone() }) || changes.contains(&give_up(id));
        if changes.contains(&give_up(primary)) && !is_named {
            removals.push(Change::RemoveNode { node: id.clone(), if_match: None });
        }
    }
    removals
}

/// Returns whether `id` is a node of the cluster, and its recorded address leads to no server or to another one.
fn is_missing_at_recorded_address(survey: &Survey, id: &NodeId) -> bool {
    let Some(node) = survey.nodes.get(id) else { return false };
    !node.report.as_ref().is_ok_and(|report| report.facts.id.as_ref() == Some(id))
}

fn has_placeholder(cluster: &Cluster, node: &NodeId) -> bool {
    Address::from(&cluster.nodes[node].value).is_placeholder()
}

/// Returns whether a node has not replied to `survey`, although it is not marked as lost.
fn has_silent_node(topology: &Topology, survey: &Survey) -> bool {
    topology.nodes().any(|node| node.state != NodeState::Lost && survey.report(&node.id).is_none())
}

/// Returns the input for planning: the `changes` to apply, and the removal of the nodes that they give up.
///
/// `listed` gets the nodes that must be in the cluster afterwards, and `named` all nodes that the repair is about.
fn describe_recovery(changes: Vec<Change>, returning: BTreeSet<NodeId>) -> Difference {
    let mut difference = Difference::default();
    for change in &changes {
        match change {
            Change::AddNode { node, .. } => _ = difference.listed.insert(node.id.clone()),
            Change::DrainNode { node, .. } => difference.node_actions.removals.push(node.clone()),
            _ => {}
        }
    }
    difference.named.extend(difference.listed.iter().chain(&difference.node_actions.removals).cloned());
    difference.node_actions.returning = returning;
    difference.changes = changes;
    difference
}

/// Returns whether the repair must promote a replica or assign slot ranges, even if no node changes. The caller then
/// returns an empty difference instead of `None`, because a repair that only acts on servers does neither.
///
/// That is so if a primary with slots is lost, if a replica has stray keys (only a primary can send them away), or if
/// more than `COVERED_MAX` slots are unassigned, which is too many to repair one by one.
fn needs_new_owners(topology: &Topology, survey: &Survey) -> bool {
    let table = &topology.table;
    if topology.shards.iter().any(|shard| shard.primary.state == NodeState::Lost && table.count_of(&shard.id) > 0) {
        return true;
    }
    if survey.reports().any(|(_, report)| report.facts.is_replica_with_stray_keys()) {
        return true;
    }
    if table.unassigned_count() <= COVERED_MAX {
        return false;
    }
    // A server may own slots that are unassigned in the table. A repair of the servers must record those first, or the
    // plan would give them to a shard that does not have their keys. The rest is left to a later plan.
    let repairs = drift::repairs(topology, survey, &ExpectedChanges::default());
    repairs.keys().all(|slot| table.owner(*slot).is_some())
}

/// Returns the shard for a returning server, whose view of the cluster is `reading`. A shard that the request has
/// `named` is the only candidate.
fn choose_shard<'a>(
    cluster: &'a Cluster,
    survey: &Survey,
    named: Option<&ShardId>,
    reading: &Reading,
) -> Result<&'a Shard, Rejection> {
    let mut claimed = BTreeMap::<&ShardId, usize>::new();
    for owner in reading.owned().filter_map(|slot| cluster.table.owner(slot)) {
        *claimed.entry(owner).or_default() += 1;
    }
    let followed = reading.followed_primary().and_then(|primary| cluster.shards.containing(primary));

    let shards = cluster.shards.values().map(|shard| &shard.value);
    let candidates = shards.filter(|shard| named.is_none_or(|id| *id == shard.id));
    let best = candidates.max_by_key(|shard| {
        // The criteria are compared in this order. The first two show where the server belonged. An empty server has
        // neither, and goes where it is needed most.
        let is_replicated_by_server = followed == Some(&shard.id);
        let slots_claimed_by_server = claimed.get(&shard.id);
        let primary_has_no_address = has_placeholder(cluster, &shard.primary);
        let has_slots = cluster.table.count_of(&shard.id) > 0;
        let running_replicas = shard.replicas.iter().filter(|id| survey.report(id).is_some()).count();
        (is_replicated_by_server, slots_claimed_by_server, primary_has_no_address, has_slots, Reverse(running_replicas))
    });
    best.ok_or_else(|| Rejection::conflict("the cluster has no such shard for the server"))
}

/// Returns the changes by which a server with the node ID `new` gets the address and the shard of its former node
/// `old`.
///
/// For example, the server of node A at `10.0.0.5:6379` loses its `nodes.conf` and restarts with the ID B:
///
/// 1. A gets the placeholder address `former.10.0.0.5.invalid:6379`, because two nodes cannot have one address.
/// 2. B is added to the shard of A as a replica, with the real address.
/// 3. A is marked as lost, so the plan removes it. If it was the primary, the plan promotes a replica.
fn replace(cluster: &Cluster, old: &NodeId, new: NodeId) -> Result<Vec<Change>, Rejection> {
    let node = &cluster.nodes[old].value;
    let too_long = || Rejection::conflict(format!("cannot replace {node}: its host name is too long"));
    let mut changes = Vec::new();
    // If the server has lost its ID twice, the node from the first time may still have the `former.` placeholder that
    // `old` needs now. Move that node to `ID.invalid`.
    if let Some(earlier) = cluster.find_replaced_at(&Address::from(node)) {
        let placeholder = format!("{earlier}.invalid:{}", node.port).parse().map_err(|_| too_long())?;
        changes.push(set_address(earlier, placeholder, true));
    }
    // No client can be sent to a placeholder, so it counts as verified.
    changes.push(set_address(old, Address::from(node).to_former().ok_or_else(too_long)?, true));
    let shard = &cluster.shard_of(old).expect("every node is in a shard").value;
    // A shard is active as soon as one of its nodes is, so an active replacement would cancel a drain that an operator
    // has asked for. If the shard only drains because its primary is lost, the server should revive it.
    let is_draining = shard.state == ShardState::Draining && !cluster.is_lost(&shard.primary);
    let state = if is_draining { NodeState::Draining } else { NodeState::Active };
    changes.extend(add_replica(cluster, shard, Node { id: new, state, ..node.clone() }));
    Ok(changes)
}

/// Returns the changes that add `node` to a shard. A lost shard accepts no node, so they first make its primary active.
/// The caller gives that primary up again afterwards.
fn add_replica(cluster: &Cluster, shard: &Shard, node: Node) -> Vec<Change> {
    let mut changes = Vec::new();
    if cluster.nodes[&shard.primary].value.state == NodeState::Lost {
        changes.push(Change::UndrainNode { node: shard.primary.clone() });
    }
    changes.push(Change::AddNode { node, place: Place::ReplicaOf { shard: shard.id.clone() } });
    changes
}

/// Returns the change of address. `verified` means that the same server is known to be there. Otherwise the change
/// could redirect clients to any server, so only an administrator may commit it for a shard with slots.
fn set_address(node: &NodeId, Address { host, port }: Address, verified: bool) -> Change {
    Change::SetNode { node: node.clone(), if_match: None, host: Some(host), port: Some(port), zone: None, verified }
}

fn give_up(node: &NodeId) -> Change {
    Change::DrainNode { node: node.clone(), lost: true }
}

/// Extends `changes` so that the shards which are not given up can hold all 16384 slots. If necessary, it ends their
/// drains and removes their `max_slots` limits.
fn make_room(cluster: &Cluster, mut changes: Vec<Change>) -> Vec<Change> {
    let mut after = cluster.with_changes(&changes);
    if after.is_err() {
        // The only survivor can be an empty shard that an abort has left draining. Try again with such shards active.
        let extended = [undrain_surviving_primaries(cluster, &changes), changes.clone()].concat();
        after = cluster.with_changes(&extended);
        if after.is_ok() {
            changes = extended;
        }
    }
    // The caller reports changes that are invalid for another reason.
    let Ok(after) = after else { return changes };

    // Remove the survivors' `max_slots` if together they are too low. The sum is `None` if one shard has no limit.
    let shards = after.shards.values().map(|shard| &shard.value);
    let survivors: Vec<&Shard> = shards.filter(|shard| shard.state == ShardState::Active).collect();
    let capacity: Option<usize> = survivors.iter().map(|shard| shard.max_slots.map(usize::from)).sum();
    if capacity.is_some_and(|capacity| capacity < Slot::all().count()) {
        changes.extend(survivors.iter().map(|shard| Change::SetShard {
            shard: shard.id.clone(),
            if_match: None,
            weight: None,
            min_slots: None,
            max_slots: Some(None),
            pinned: None,
        }));
    }
    changes
}

/// Returns the changes that end the drain of each joined primary that `changes` do not give up.
fn undrain_surviving_primaries(cluster: &Cluster, changes: &[Change]) -> Vec<Change> {
    let mut undrains = Vec::new();
    for primary in cluster.shards.values().map(|shard| &shard.value.primary) {
        let is_draining = cluster.nodes[primary].value.state == NodeState::Draining;
        if is_draining && cluster.has_joined(primary) && !changes.contains(&give_up(primary)) {
            undrains.push(Change::UndrainNode { node: primary.clone() });
        }
    }
    undrains
}
