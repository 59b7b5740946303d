//! Chooses each shard's primary by minimum-cost flow. The priorities are, in order: spread the primaries evenly over
//! hosts, use the fewest failovers, and avoid promoting a node that is new to its shard.
//!
//! With `k` nodes per shard, a host with `n` placed nodes should have `⌊n/k⌋..=⌈n/k⌉` primaries. Such a choice exists:
//! counting each node as `1/k` of a primary gives a fractional flow within these limits, and the integral flow theorem
//! then guarantees an integer one. This can fail if a shard's primary is inactive, because only that shard's existing
//! nodes may replace it.

use slotkeeper_core::domain::{ActionKind, NodeId, PlacedHost, PlacedShard, Placement};

use super::order::{Move, into_waves};
use super::replicas::Membership;
use super::{IndexedNode, PlacementModel, PlacementPlan};
use crate::min_cost_flow::{ArcId, Network};

const SOURCE: usize = 0;
const SINK: usize = 1;

/// Chooses each shard's primary among its nodes in `chosen`, and builds the failover and replica move actions.
pub(super) fn finish(model: &PlacementModel<'_>, chosen: &Membership) -> PlacementPlan {
    let primaries = choose(model, chosen);
    let id = |node: usize| model.nodes[node].id;
    let mut first = Vec::new();
    let mut last = Vec::new();
    let mut shards = Vec::new();
    for (index, (&primary, members)) in primaries.iter().zip(&chosen.members).enumerate() {
        let shard = model.shards[index];
        if *id(primary) != shard.primary {
            let from = shard.primary.clone();
            let to = id(primary).clone();
            let wave = if model.nodes[primary].shard == index { &mut first } else { &mut last };
            wave.push(ActionKind::Promote { shard: shard.id.clone(), from, to });
        }
        let replicas = members.iter().filter(|&&node| node != primary).map(|&node| id(node).clone());
        let mut replicas: Vec<NodeId> = replicas.collect();
        replicas.sort();
        shards.push(PlacedShard { shard: shard.id.clone(), primary: id(primary).clone(), replicas });
    }
    let failovers = u32::try_from(first.len() + last.len()).expect("there is at most one failover per shard");
    let changes = u32::try_from(chosen.changes.len()).expect("there is at most one reassignment per node");
    // Every shard has an active primary by the time its replicas move, because the failovers in `first` run earlier.
    let roles = into_waves(replicas(model), |_| true, moves(model, chosen));
    let waves = std::iter::once(first).chain(roles).chain([last]).filter(|wave| !wave.is_empty()).collect();
    let placement = Placement {
        goal: model.goal,
        changes,
        lower_bound: changes,
        failovers,
        failovers_lower_bound: failovers,
        per_zone: model.per_zone,
        left_out: model.left_out.iter().map(|id| (*id).clone()).collect(),
        shards,
        hosts: hosts(model, chosen, &primaries),
    };
    PlacementPlan { placement, waves }
}

/// Counts each shard's active replicas. If the primary is inactive, the replica that replaces it is not counted.
fn replicas(model: &PlacementModel<'_>) -> Vec<usize> {
    let mut active = vec![0_usize; model.shards.len()];
    model.nodes.iter().for_each(|node| active[node.shard] += 1);
    active.into_iter().map(|nodes| nodes.saturating_sub(1)).collect()
}

fn moves(model: &PlacementModel<'_>, chosen: &Membership) -> Vec<Move> {
    let of = |&(to, node): &(usize, usize)| {
        let IndexedNode { id, shard: from, .. } = model.nodes[node];
        Move { node: id.clone(), shard: model.shards[to].id.clone(), from, to }
    };
    chosen.changes.iter().map(of).collect()
}

fn copies_on(model: &PlacementModel<'_>, chosen: &Membership) -> Vec<u32> {
    let mut copies = vec![0; model.hosts.len()];
    chosen.members.iter().flatten().for_each(|&node| copies[model.nodes[node].host] += 1);
    copies
}

fn hosts(model: &PlacementModel<'_>, chosen: &Membership, primaries: &[usize]) -> Vec<PlacedHost> {
    let copies = copies_on(model, chosen);
    let mut served = vec![0; model.hosts.len()];
    for &node in primaries {
        served[model.nodes[node].host] += 1;
    }
    let of = |(index, host): (usize, &super::IndexedHost<'_>)| PlacedHost {
        zone: host.zone_name.cloned(),
        host: host.name.clone(),
        copies: copies[index],
        primaries: served[index],
        lo: copies[index] / model.copies,
        hi: copies[index].div_ceil(model.copies),
    };
    model.hosts.iter().enumerate().map(of).filter(|host| host.copies > 0).collect()
}

/// Returns the node index of each shard's primary.
fn choose(model: &PlacementModel<'_>, chosen: &Membership) -> Vec<usize> {
    let shards = model.shards.len();
    let hosts = model.hosts.len();
    // Scale the costs so that host balance always outweighs the number of failovers, which in turn outweighs promoting
    // a node that is new to its shard.
    let failover = i64::try_from(shards).expect("a cluster has at most 4096 shards") + 1;
    let imbalance = failover * (failover + 1);
    let of_host = |host: usize| 2 + shards + host;
    let mut network = Network::new(2 + shards + hosts);
    let mut offers: Vec<Vec<(usize, ArcId)>> = Vec::with_capacity(shards);
    for (shard, members) in chosen.members.iter().enumerate() {
        network.arc(SOURCE, 2 + shard, 1, 0);
        let mut offer = Vec::new();
        for &node in members {
            let cost = match (model.keeps_primary(shard), model.nodes[node].shard == shard) {
                (true, _) if node == model.serving[shard] => 0,
                (true, true) => failover,
                (true, false) => failover + 1,
                // The primary is inactive, so the failover is unavoidable and adds no cost. Only nodes that are already
                // in the shard are candidates, because only they have its data.
                (false, true) => 0,
                (false, false) => continue,
            };
            offer.push((node, network.arc(2 + shard, of_host(model.nodes[node].host), 1, cost)));
        }
        offers.push(offer);
    }
    let all = u32::try_from(shards).expect("a cluster has at most 4096 shards");
    for (host, copies) in copies_on(model, chosen).into_iter().enumerate() {
        let lo = copies / model.copies;
        let hi = copies.div_ceil(model.copies);
        network.arc(of_host(host), SINK, lo, 0);
        network.arc(of_host(host), SINK, hi - lo, imbalance);
        network.arc(of_host(host), SINK, all, 2 * imbalance);
    }
    let sent = network.send(SOURCE, SINK, all);
    assert_eq!(sent, all, "a shard has no node that can become its primary");
    let picked =
        |offer: &Vec<(usize, ArcId)>| offer.iter().find(|(_, arc)| network.flow(*arc) > 0).map(|(node, _)| *node);
    offers.iter().map(|offer| picked(offer).expect("the flow selects one primary for every shard")).collect()
}
