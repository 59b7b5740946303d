//! Places replicas and primaries with two minimum-cost flows. The first spreads each active shard over hosts and zones
//! with the fewest node reassignments. The second balances primaries across hosts with the fewest failovers.
//!
//! A shard's *serving node* is its primary, or its first active replica if the primary is inactive. That node never
//! leaves the shard. Draining and lost nodes are ignored. Surplus nodes remain extra replicas of their current shard.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionKind, Host, Node, NodeId, NodeState, Placement, PlacementGoal, Shard, ShardState, Spread, Zone,
};

use super::{PlacementError, PlanError};

mod order;
mod primaries;
mod replicas;

#[cfg(test)]
mod tests;

pub use order::order_replica_moves;

/// The cluster state to place replicas in.
#[derive(Clone, Copy, Debug)]
pub struct PlacementInput<'a> {
    /// Every shard of the cluster, ascending by id, with its desired state.
    pub shards: &'a [Shard],
    /// The nodes of the shards.
    pub nodes: &'a BTreeMap<&'a NodeId, &'a Node>,
}

/// A placement and the actions that produce it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlacementPlan {
    /// Each shard's resulting primary and replicas, with lower bounds on the number of changes needed.
    pub placement: Placement,
    /// Groups of actions that run one after another: first failovers to nodes already in their shard, then moves of
    /// replicas between shards, then failovers to the moved replicas.
    pub waves: Vec<Vec<ActionKind>>,
}

/// Places the primary and replicas of every active shard.
///
/// # Errors
/// Returns [`PlanError::Placement`] if the nodes, hosts or zones cannot satisfy `goal`.
pub fn place(input: &PlacementInput<'_>, goal: PlacementGoal) -> Result<PlacementPlan, PlanError> {
    let model = PlacementModel::new(input, goal)?;
    let chosen = replicas::choose(&model)?;
    Ok(primaries::finish(&model, &chosen))
}

/// The validated input, with shards, hosts and nodes addressed by index.
struct PlacementModel<'a> {
    goal: PlacementGoal,
    /// The replication factor, including the primary.
    copies: u32,
    /// Maximum nodes of one shard per zone.
    per_zone: u32,
    zones: usize,
    /// The active shards, sorted by id.
    shards: Vec<&'a Shard>,
    /// Each shard's primary, or its first active replica if the primary is inactive.
    serving: Vec<usize>,
    hosts: Vec<IndexedHost<'a>>,
    /// The active nodes, sorted by id.
    nodes: Vec<IndexedNode<'a>>,
    /// The draining and lost nodes of active shards, sorted by id.
    left_out: Vec<&'a NodeId>,
}

struct IndexedHost<'a> {
    name: &'a Host,
    zone_name: Option<&'a Zone>,
    zone: usize,
    /// The nodes on this host, as ascending indexes into `PlacementModel::nodes`.
    nodes: Vec<usize>,
}

struct IndexedNode<'a> {
    id: &'a NodeId,
    host: usize,
    shard: usize,
}

impl<'a> PlacementModel<'a> {
    fn new(input: &PlacementInput<'a>, goal: PlacementGoal) -> Result<Self, PlacementError> {
        if goal.replicas == 0 {
            return Err(PlacementError::NoReplicas);
        }
        let shards: Vec<&Shard> = input.shards.iter().filter(|shard| shard.state == ShardState::Active).collect();
        let mut members: Vec<(&Node, usize)> = Vec::new();
        let mut left_out: Vec<&NodeId> = Vec::new();
        for (index, shard) in shards.iter().enumerate() {
            let known = shard.nodes().map(|id| input.nodes.get(id).copied().ok_or_else(|| id.clone()));
            for node in known {
                let node = node.map_err(|node| PlacementError::UnknownNode { node })?;
                if node.state == NodeState::Active {
                    members.push((node, index));
                } else {
                    left_out.push(&node.id);
                }
            }
        }
        left_out.sort();
        members.sort_by(|a, b| a.0.id.cmp(&b.0.id));
        if goal.spread == Spread::Zone {
            let without: Vec<NodeId> =
                members.iter().filter(|(node, _)| node.zone.is_none()).map(|(node, _)| node.id.clone()).collect();
            if !without.is_empty() {
                return Err(PlacementError::ZonesUnknown { nodes: without });
            }
        }
        check_host_zones(&members)?;
        let (hosts, nodes, zones) = hosts(&members, goal.spread);
        let copies = u32::from(goal.replicas) + 1;
        if hosts.len() < copies as usize && !shards.is_empty() {
            return Err(PlacementError::TooFewHosts { copies, hosts: hosts.len() });
        }
        let per_zone = copies.div_ceil(u32::try_from(zones.max(1)).expect("the zone count fits in u32"));
        let serving = Vec::new();
        let mut model = Self { goal, copies, per_zone, zones, shards, serving, hosts, nodes, left_out };
        model.serving = (0..model.shards.len()).map(|shard| model.serving(shard)).collect();
        Ok(model)
    }

    fn serving(&self, shard: usize) -> usize {
        let index = |id: &NodeId| self.nodes.binary_search_by(|node| node.id.cmp(id)).ok();
        self.shards[shard].nodes().find_map(index).expect("an active shard has an active node")
    }

    /// Whether the shard's current primary is active.
    fn keeps_primary(&self, shard: usize) -> bool {
        *self.nodes[self.serving[shard]].id == self.shards[shard].primary
    }
}

/// Requires all nodes at one address to have the same zone. Otherwise the machine would count as two hosts and could
/// hold two nodes of one shard.
fn check_host_zones(members: &[(&Node, usize)]) -> Result<(), PlacementError> {
    let mut first: BTreeMap<&Host, &Node> = BTreeMap::new();
    for (node, _) in members {
        let other = *first.entry(&node.host).or_insert(node);
        if other.zone != node.zone {
            let of = |node: &Node| (node.id.clone(), node.zone.clone());
            return Err(PlacementError::ZonesDiffer { host: node.host.clone(), nodes: [of(other), of(node)].into() });
        }
    }
    Ok(())
}

/// Returns the hosts sorted by zone and name, the indexed nodes, and the number of zones.
fn hosts<'a>(members: &[(&'a Node, usize)], spread: Spread) -> (Vec<IndexedHost<'a>>, Vec<IndexedNode<'a>>, usize) {
    let mut zones: BTreeMap<Option<&Zone>, usize> = BTreeMap::new();
    let mut found: BTreeMap<(Option<&Zone>, &Host), Vec<usize>> = BTreeMap::new();
    for (index, (node, _)) in members.iter().enumerate() {
        let zone = node.zone.as_ref();
        zones.insert(zone, 0);
        found.entry((zone, &node.host)).or_default().push(index);
    }
    zones.values_mut().enumerate().for_each(|(index, zone)| *zone = index);
    // If the goal spreads nodes only across hosts, treat all hosts as one zone so that zone limits have no effect.
    let one = spread == Spread::Host;
    let mut nodes: Vec<IndexedNode<'a>> =
        members.iter().map(|(node, shard)| IndexedNode { id: &node.id, host: 0, shard: *shard }).collect();
    let mut hosts = Vec::with_capacity(found.len());
    for (index, ((zone, name), of_host)) in found.into_iter().enumerate() {
        for &node in &of_host {
            nodes[node].host = index;
        }
        hosts.push(IndexedHost { name, zone_name: zone, zone: if one { 0 } else { zones[&zone] }, nodes: of_host });
    }
    let count = if one { usize::from(!hosts.is_empty()) } else { zones.len() };
    (hosts, nodes, count)
}
