//! Finds the changes to the topology that a repair needs: servers that return with a new ID or address, and lost nodes.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Address, Node, NodeId, NodeState, Rejection, Shard, ShardId, ShardState, Slot, Topology,
};
use slotkeeper_driver::drift::{self, COVERED_MAX, ExpectedChanges};
use slotkeeper_driver::nodes::{Depth, NodeSurvey, Survey};
use slotkeeper_driver::reading::Reading;

use super::address::authorize_connection;
use crate::controller::planning::task::Difference;
use crate::controller::{Caller, Change, Cluster, ControlError, Nodes, Place, Repair};

impl Nodes<'_> {
    /// Returns the ID of the server at the address of `node`, if it replies and has another one.
    pub(in crate::controller) async fn find_other_id(self, cluster: &Cluster, node: &Node) -> Option<NodeId> {
        let reading = self.inspector(cluster.driver)?.nodes().read_view(&Address::from(node)).await.ok()?;
        reading.own_id().cloned().filter(|id| *id != node.id)
    }

    /// Returns the replicas among `nodes` whose servers run under a new ID, and the changes that replace them.
    pub(in crate::controller) async fn find_reset_replicas(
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
        let Some(inspector) = self.inspector(cluster.driver) else { return Ok(None) };
        let drains: Vec<Change> =
            repair.lost.iter().filter(|id| cluster.nodes.contains_key(*id)).map(give_up).collect();
        let topology = cluster.topology();
        let survey = inspector.nodes().survey(&topology, Depth::Keys).await;
        let mut returning = BTreeSet::new();
        let mut changes = Vec::new();
        let mut lost: Vec<NodeId> = Vec::new();
        for (old, new) in drift::find_new_identities(&topology, &survey) {
            if !drains.contains(&give_up(&old)) {
                changes.extend(replace(cluster, &old, new.clone())?);
                returning.insert(new);
                lost.push(old);
            }
        }
        for (address, shard) in &repair.servers {
            authorize_connection(self.controller, caller, inspector.nodes(), &cluster.name, address).await?;
            let id = inspector.nodes().identify(&topology, address).await?;
            let is_silent =
                |node: &NodeSurvey| !node.report.as_ref().is_ok_and(|report| report.facts.id.as_ref() == Some(&id));
            if survey.nodes.get(&id).is_some_and(is_silent) {
                changes.push(set_address(&id, address.clone(), false));
            }
            if cluster.nodes.contains_key(&id) || !returning.insert(id.clone()) {
                continue;
            }
            let reading = inspector.nodes().read_view(address).await?;
            if !drift::can_return(&topology, &reading) {
                return Err(
                    Rejection::conflict(format!("{address} cannot join: it serves or knows another cluster")).into()
                );
            }
            let shard = choose_shard(cluster, &survey, shard.as_ref(), &reading)?;
            if let Some(old) = cluster.nodes.at(&address.host, address.port) {
                changes.extend(replace(cluster, old, id)?);
                lost.push(old.clone());
                continue;
            }
            let Address { host, port } = address.clone();
            changes.extend(add(
                cluster,
                shard,
                Node { id, host, port, zone: None, state: NodeState::Active, announced: None },
            ));
            lost.extend(shard.nodes().filter(|id| Address::from(&cluster.nodes[*id].value).is_placeholder()).cloned());
        }
        // An aborted repair has added these.
        let waiting = cluster.plans.values().flat_map(|record| record.plan.list_returning_servers());
        for node in waiting.filter(|node| cluster.unjoined.contains_key(*node)) {
            changes.push(Change::UndrainNode { node: node.clone() });
            returning.insert(node.clone());
        }
        // A silent node cannot forget another one, so no node can be removed until it replies or is given up.
        let can_remove = !has_silent_node(&topology, &survey);
        let has_overdue_removal = can_remove && topology.nodes().any(|node| Address::from(node).is_former());
        if changes.is_empty() && drains.is_empty() && !has_overdue_removal && !needs_new_owners(&topology, &survey) {
            return Ok(None);
        }
        // The leader gives up no silent node. It restores the copies now, and removes the replaced nodes later.
        let postpones_removals = !can_remove && drains.is_empty() && caller.actor.principal.is_system();
        lost.extend(topology.nodes().filter(|node| node.state == NodeState::Lost).map(|node| node.id.clone()));
        changes.extend(lost.iter().map(give_up).filter(|change| !drains.contains(change)));
        changes.extend(drains);
        let mut difference = describe_recovery(make_room(cluster, changes), returning);
        if postpones_removals {
            difference.node_actions.removals.clear();
        }
        Ok(Some(difference))
    }
}

/// Returns whether a node has not replied to `survey`, although it is not marked as lost.
fn has_silent_node(topology: &Topology, survey: &Survey) -> bool {
    topology.nodes().any(|node| node.state != NodeState::Lost && survey.report(&node.id).is_none())
}

/// Returns the difference that applies `changes`, and removes the nodes that they give up.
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

/// Returns whether a primary with slots is lost, a replica must be promoted to reach its stray keys, or too many slots
/// are unassigned to repair them one by one.
fn needs_new_owners(topology: &Topology, survey: &Survey) -> bool {
    let table = &topology.table;
    // Slots that a node has, and the table does not, must be recorded before the others are assigned.
    let is_recorded = || {
        drift::repairs(topology, survey, &ExpectedChanges::default()).keys().all(|slot| table.owner(*slot).is_some())
    };
    topology.shards.iter().any(|shard| shard.primary.state == NodeState::Lost && table.count_of(&shard.id) > 0)
        || survey.reports().any(|(_, report)| report.facts.is_replica_with_stray_keys())
        || table.unassigned_count() > COVERED_MAX && is_recorded()
}

/// Extends `changes` so that the surviving shards can hold all slots. Their `max_slots` can be too low, and the only
/// survivor can be an empty shard that an abort has left draining.
fn make_room(cluster: &Cluster, mut changes: Vec<Change>) -> Vec<Change> {
    let after = cluster.with_changes(&changes).or_else(|_| {
        let primaries = cluster.shards.values().map(|shard| &shard.value.primary);
        let draining = primaries.filter(|id| cluster.nodes[*id].value.state == NodeState::Draining);
        let running = draining.filter(|id| cluster.has_joined(id) && !changes.contains(&give_up(id)));
        let undrains: Vec<Change> = running.map(|node| Change::UndrainNode { node: node.clone() }).collect();
        let extended = [undrains, changes.clone()].concat();
        cluster.with_changes(&extended).inspect(|_| changes = extended)
    });
    // The caller reports changes that are invalid for another reason.
    let Ok(after) = after else { return changes };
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

fn set_address(node: &NodeId, Address { host, port }: Address, verified: bool) -> Change {
    Change::SetNode { node: node.clone(), if_match: None, host: Some(host), port: Some(port), zone: None, verified }
}

fn give_up(node: &NodeId) -> Change {
    Change::DrainNode { node: node.clone(), lost: true }
}

/// Returns the changes that give the address and the shard of `old` to `new`.
fn replace(cluster: &Cluster, old: &NodeId, new: NodeId) -> Result<Vec<Change>, Rejection> {
    let node = &cluster.nodes[old].value;
    let too_long = || Rejection::conflict(format!("cannot replace {node}: its host name is too long"));
    let mut changes = Vec::new();
    // Only one node can have the placeholder of an address. If an earlier repair has left one, its ID must name it.
    if let Some(earlier) = cluster.find_replaced_at(&Address::from(node)) {
        let placeholder = format!("{earlier}.invalid:{}", node.port).parse().map_err(|_| too_long())?;
        changes.push(set_address(earlier, placeholder, true));
    }
    // No client can be sent to a placeholder, so an operator may set it.
    changes.push(set_address(old, Address::from(node).to_former().ok_or_else(too_long)?, true));
    let shard = &cluster.shard_of(old).expect("every node is in a shard").value;
    // An active node would cancel the drain of its shard.
    let is_draining = shard.state == ShardState::Draining && !cluster.is_lost(&shard.primary);
    let state = if is_draining { NodeState::Draining } else { NodeState::Active };
    changes.extend(add(cluster, shard, Node { id: new, state, ..node.clone() }));
    Ok(changes)
}

/// Returns the changes that add `node` to a shard. A lost shard accepts no node, so the caller gives it up afterwards.
fn add(cluster: &Cluster, shard: &Shard, node: Node) -> impl Iterator<Item = Change> {
    let is_lost = cluster.nodes[&shard.primary].value.state == NodeState::Lost;
    let undrain = is_lost.then(|| Change::UndrainNode { node: shard.primary.clone() });
    undrain.into_iter().chain([Change::AddNode { node, place: Place::ReplicaOf { shard: shard.id.clone() } }])
}

/// Returns the shard of a returning server: the one that it replicates or whose keys it has. An empty server goes to a
/// shard whose primary has no address, or else to the one with the fewest replicas that reply.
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
    let rank = |shard: &&Shard| {
        let has_no_address = Address::from(&cluster.nodes[&shard.primary].value).is_placeholder();
        let replicas = shard.replicas.iter().filter(|id| survey.report(id).is_some()).count();
        let need = (has_no_address, cluster.table.count_of(&shard.id) > 0, std::cmp::Reverse(replicas));
        (followed == Some(&shard.id), claimed.get(&shard.id), need)
    };
    let shards =
        cluster.shards.values().map(|shard| &shard.value).filter(|shard| named.is_none_or(|id| *id == shard.id));
    shards.max_by_key(rank).ok_or_else(|| Rejection::conflict("the cluster has no such shard for the server"))
}
