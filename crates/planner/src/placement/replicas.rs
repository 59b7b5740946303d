//! Assigns replicas to hosts by minimum-cost flow: source → shard → (shard, zone) → host → sink. Keeping a replica on
//! its host costs 0 and any other host costs 1. Primaries stay in place and are not in the network.
//!
//! To keep the network small, the first attempt routes all new replicas of a zone through one vertex, the zone's *hub*.
//! This ignores the rule that a shard's nodes need distinct hosts, so its cost is a lower bound. If bipartite matching
//! can then spread those replicas over distinct hosts, the result is optimal. Otherwise the flow is solved again with
//! one arc per shard and host.

use std::collections::BTreeMap;

use super::PlacementModel;
use crate::PlacementError;
use crate::min_cost_flow::{ArcId, Network};

pub(super) struct Membership {
    /// Each shard's node indexes. The primary comes first (or an active replica, if the primary is inactive), followed
    /// by the others in ascending order.
    pub members: Vec<Vec<usize>>,
    /// The reassigned nodes as ascending `(new shard, node)` pairs.
    pub changes: Vec<(usize, usize)>,
}

/// An arc of the flow network. Each unit of flow on it places one replica of `shard` at `to`.
struct Offer {
    shard: usize,
    to: Destination,
    arc: ArcId,
}

#[derive(Clone, Copy)]
enum Destination {
    Host(usize),
    /// Any host in the zone with this index. The host is chosen after the flow is solved.
    Zone(usize),
}

/// Finds the placement that reassigns the fewest nodes.
pub(super) fn choose(model: &PlacementModel<'_>) -> Result<Membership, PlacementError> {
    let wanted = u32::try_from(model.shards.len()).expect("a cluster has at most 4096 shards") * (model.copies - 1);
    let enough = model.nodes.len() >= model.shards.len() * model.copies as usize;
    if !enough {
        let shards = model.shards.len();
        let nodes = model.nodes.len();
        return Err(PlacementError::TooFewNodes { shards, copies: model.copies, nodes });
    }
    let hosts = match by_hubs(model, wanted) {
        Some(hosts) => hosts,
        None => by_hosts(model, wanted)?,
    };
    Ok(assign_nodes(model, &hosts))
}

/// Chooses hosts for `wanted` replicas with the reduced flow network, in which all new replicas of a zone pass through
/// one vertex (its hub). Returns each shard's replica hosts, or `None` if that yields no valid placement.
pub(super) fn by_hubs(model: &PlacementModel<'_>, wanted: u32) -> Option<Vec<Vec<usize>>> {
    let mut graph = ReplicaNetwork::new(model, true);
    let sent = graph.network.send(SOURCE, SINK, wanted);
    if sent < wanted {
        return None;
    }
    if model.per_zone == 1 {
        return Some(graph.hosts());
    }
    let (kept, needs) = graph.through_hubs();
    match_hosts(model, kept, &needs)
}

/// Chooses hosts for `wanted` replicas with a flow network that has an arc for every shard and host. Returns each
/// shard's replica hosts.
pub(super) fn by_hosts(model: &PlacementModel<'_>, wanted: u32) -> Result<Vec<Vec<usize>>, PlacementError> {
    let mut graph = ReplicaNetwork::new(model, false);
    let sent = graph.network.send(SOURCE, SINK, wanted);
    if sent < wanted {
        return Err(uneven(model, wanted, sent));
    }
    Ok(graph.hosts())
}

const SOURCE: usize = 0;
const SINK: usize = 1;

struct ReplicaNetwork {
    network: Network,
    offers: Vec<Offer>,
    /// `(zone, host, arc)` for each arc from a zone's shared vertex (its hub) to a host in that zone.
    hubs: Vec<(usize, usize, ArcId)>,
    shards: usize,
}

impl ReplicaNetwork {
    fn new(model: &PlacementModel<'_>, by_hubs: bool) -> Self {
        let shards = model.shards.len();
        let zones = model.zones;
        let hosts = model.hosts.len();
        let (of_shard, of_zone) = (|shard: usize| 2 + shard, |shard, zone| 2 + shards + shard * zones + zone);
        let hub = |zone: usize| 2 + shards + shards * zones + zone;
        let of_host = |host: usize| 2 + shards + (shards + 1) * zones + host;
        let mut network = Network::new(2 + shards + (shards + 1) * zones + hosts);
        let mut offers = Vec::new();
        let current = current_hosts(model);
        let mut in_zone: Vec<Vec<usize>> = vec![Vec::new(); zones];
        model.hosts.iter().enumerate().for_each(|(host, of)| in_zone[of.zone].push(host));
        for (shard, current) in current.iter().enumerate() {
            network.arc(SOURCE, of_shard(shard), model.copies - 1, 0);
            let primary_host = model.nodes[model.serving[shard]].host;
            for (zone, hosts) in in_zone.iter().enumerate() {
                let capacity = model.per_zone - u32::from(model.hosts[primary_host].zone == zone);
                if capacity == 0 {
                    continue;
                }
                network.arc(of_shard(shard), of_zone(shard, zone), capacity, 0);
                let of_zone = of_zone(shard, zone);
                let mut offer = |to, head, capacity, cost| {
                    offers.push(Offer { shard, to, arc: network.arc(of_zone, head, capacity, cost) });
                };
                let here = current.iter().filter(|&&host| model.hosts[host].zone == zone);
                here.for_each(|&host| offer(Destination::Host(host), of_host(host), 1, 0));
                if by_hubs {
                    offer(Destination::Zone(zone), hub(zone), capacity, 1);
                } else {
                    let others = hosts.iter().filter(|host| **host != primary_host && !current.contains(host));
                    others.for_each(|&host| offer(Destination::Host(host), of_host(host), 1, 1));
                }
            }
        }
        let mut hubs = Vec::new();
        let capacity = capacities(model);
        for (host, &capacity) in capacity.iter().enumerate() {
            let zone = model.hosts[host].zone;
            if by_hubs {
                hubs.push((zone, host, network.arc(hub(zone), of_host(host), capacity, 0)));
            }
            network.arc(of_host(host), SINK, capacity, 0);
        }
        Self { network, offers, hubs, shards }
    }

    /// Reads the solved flow. Returns the hosts on which each shard keeps a replica, and the number of new replicas
    /// that each shard needs in each zone.
    fn through_hubs(&self) -> (Vec<Vec<usize>>, Vec<ZoneDemand>) {
        let mut kept = vec![Vec::new(); self.shards];
        let mut needs = Vec::new();
        for offer in &self.offers {
            match (offer.to, self.network.flow(offer.arc)) {
                (_, 0) => {}
                (Destination::Host(host), _) => kept[offer.shard].push(host),
                (Destination::Zone(zone), copies) => needs.push(ZoneDemand { shard: offer.shard, zone, copies }),
            }
        }
        (kept, needs)
    }

    /// Reads each shard's replica hosts from the solved flow. Each `Destination::Zone` arc must carry at most one
    /// replica.
    fn hosts(&self) -> Vec<Vec<usize>> {
        let mut hosts = vec![Vec::new(); self.shards];
        // The flow determines which hosts of a zone receive new replicas, but not for which shard. Any pairing has the
        // same cost, so hand out those hosts in order.
        let mut places: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
        for &(zone, host, arc) in self.hubs.iter().rev() {
            let units = self.network.flow(arc) as usize;
            places.entry(zone).or_default().extend(std::iter::repeat_n(host, units));
        }
        for offer in self.offers.iter().filter(|offer| self.network.flow(offer.arc) > 0) {
            let host = match offer.to {
                Destination::Host(host) => host,
                Destination::Zone(zone) => {
                    places.get_mut(&zone).and_then(Vec::pop).expect("every replica sent to a zone reaches a host")
                }
            };
            hosts[offer.shard].push(host);
        }
        hosts
    }
}

/// Returns each shard's current replica hosts in ascending order, excluding the primary's host.
fn current_hosts(model: &PlacementModel<'_>) -> Vec<Vec<usize>> {
    let mut current = vec![Vec::new(); model.shards.len()];
    for node in &model.nodes {
        if node.host != model.nodes[model.serving[node.shard]].host {
            current[node.shard].push(node.host);
        }
    }
    for hosts in &mut current {
        hosts.sort_unstable();
        hosts.dedup();
    }
    current
}

/// Returns the number of nodes on each host that can be replicas.
pub(super) fn capacities(model: &PlacementModel<'_>) -> Vec<u32> {
    let mut capacities: Vec<u32> = model
        .hosts
        .iter()
        .map(|host| u32::try_from(host.nodes.len()).expect("a cluster has at most 8192 nodes"))
        .collect();
    for &node in &model.serving {
        capacities[model.nodes[node].host] -= 1;
    }
    capacities
}

/// Picks a node on each chosen host: an existing member of the shard if possible, otherwise the first free node.
pub(super) fn assign_nodes(model: &PlacementModel<'_>, hosts: &[Vec<usize>]) -> Membership {
    let mut members: Vec<Vec<usize>> = model.serving.iter().map(|&node| vec![node]).collect();
    let mut free: Vec<bool> = vec![true; model.nodes.len()];
    model.serving.iter().for_each(|&node| free[node] = false);
    let mut arriving = Vec::new();
    for (shard, hosts) in hosts.iter().enumerate() {
        for &host in hosts {
            let mut nodes = model.hosts[host].nodes.iter().copied();
            if let Some(node) = nodes.find(|&node| free[node] && model.nodes[node].shard == shard) {
                free[node] = false;
                members[shard].push(node);
            } else {
                arriving.push((shard, host));
            }
        }
    }
    let mut changes = Vec::with_capacity(arriving.len());
    let mut next = vec![0; model.hosts.len()];
    for (shard, host) in arriving {
        let nodes = &model.hosts[host].nodes;
        while !free[nodes[next[host]]] {
            next[host] += 1;
        }
        let node = nodes[next[host]];
        free[node] = false;
        members[shard].push(node);
        changes.push((shard, node));
    }
    for nodes in &mut members {
        nodes[1..].sort_unstable();
    }
    changes.sort_unstable();
    Membership { members, changes }
}

fn uneven(model: &PlacementModel<'_>, wanted: u32, sent: u32) -> PlacementError {
    let mut zones: BTreeMap<String, usize> = BTreeMap::new();
    for host in &model.hosts {
        let zone = host.zone_name.map_or_else(|| host.name.to_string(), ToString::to_string);
        *zones.entry(zone).or_default() += host.nodes.len();
    }
    let mut zones: Vec<_> = zones.into_iter().collect();
    zones.sort_by_key(|(_, nodes)| *nodes);
    PlacementError::Uneven { missing: wanted - sent, wanted, per_zone: model.per_zone, zones }
}

/// The number of new replicas that a shard needs in a zone.
pub(super) struct ZoneDemand {
    pub shard: usize,
    pub zone: usize,
    pub copies: u32,
}

/// Matches each shard's new replicas to distinct hosts (bipartite b-matching), greedily and then by augmenting paths.
/// Returns each shard's kept and new hosts in ascending order, or `None` if no complete matching exists.
pub(super) fn match_hosts(
    model: &PlacementModel<'_>,
    kept: Vec<Vec<usize>>,
    needs: &[ZoneDemand],
) -> Option<Vec<Vec<usize>>> {
    let mut matching = HostMatching::new(model, kept);
    let mut order: Vec<&ZoneDemand> = needs.iter().collect();
    order.sort_by_key(|need| std::cmp::Reverse(need.copies));
    for need in order {
        for _ in 0..need.copies {
            matching.place_one(need.shard, need.zone)?;
        }
    }
    let mut hosts = matching.hosts_of;
    for of_shard in &mut hosts {
        of_shard.sort_unstable();
    }
    Some(hosts)
}

struct HostMatching<'a> {
    model: &'a PlacementModel<'a>,
    in_zone: Vec<Vec<usize>>,
    capacity: Vec<u32>,
    /// Each shard's replica hosts so far.
    hosts_of: Vec<Vec<usize>>,
    /// For each host, the shards that get a new replica there. Existing replicas are not listed, because the matching
    /// must not move them.
    matched: Vec<Vec<usize>>,
}

impl<'a> HostMatching<'a> {
    fn new(model: &'a PlacementModel<'a>, hosts_of: Vec<Vec<usize>>) -> Self {
        let mut in_zone = vec![Vec::new(); model.zones];
        model.hosts.iter().enumerate().for_each(|(host, of)| in_zone[of.zone].push(host));
        let mut capacity = capacities(model);
        hosts_of.iter().flatten().for_each(|&host| capacity[host] -= 1);
        Self { model, in_zone, capacity, hosts_of, matched: vec![Vec::new(); model.hosts.len()] }
    }

    fn may_have(&self, shard: usize, host: usize) -> bool {
        host != self.model.nodes[self.model.serving[shard]].host && !self.hosts_of[shard].contains(&host)
    }

    /// Places one replica on the eligible host with the most free nodes.
    fn place_one(&mut self, shard: usize, zone: usize) -> Option<()> {
        let open =
            self.in_zone[zone].iter().copied().filter(|&host| self.capacity[host] > 0 && self.may_have(shard, host));
        let host = match open.max_by_key(|&host| (self.capacity[host], std::cmp::Reverse(host))) {
            Some(host) => host,
            None => self.augment(shard, zone)?,
        };
        self.add(shard, host);
        Some(())
    }

    fn add(&mut self, shard: usize, host: usize) {
        self.capacity[host] -= 1;
        self.hosts_of[shard].push(host);
        self.matched[host].push(shard);
    }

    fn remove(&mut self, shard: usize, host: usize) {
        self.capacity[host] += 1;
        self.hosts_of[shard].retain(|hosts_of| *hosts_of != host);
        self.matched[host].retain(|matched| *matched != shard);
    }

    /// Makes room in `zone` for a replica of `shard` by shifting other shards' new replicas to different hosts, along a
    /// shortest augmenting path. Returns the freed host, or `None` if there is no such path.
    fn augment(&mut self, shard: usize, zone: usize) -> Option<usize> {
        let mut reached_by: Vec<Option<usize>> = vec![None; self.model.hosts.len()];
        // The host that each visited shard would vacate.
        let mut leaves: Vec<Option<usize>> = vec![None; self.model.shards.len()];
        let mut queue = vec![shard];
        let mut next = 0;
        while let Some(&mover) = queue.get(next) {
            next += 1;
            for &host in &self.in_zone[zone] {
                if reached_by[host].is_some() || !self.may_have(mover, host) {
                    continue;
                }
                reached_by[host] = Some(mover);
                if self.capacity[host] > 0 {
                    return Some(self.shift(shard, host, &reached_by, &leaves));
                }
                for &other in &self.matched[host] {
                    if other != shard && leaves[other].is_none() {
                        leaves[other] = Some(host);
                        queue.push(other);
                    }
                }
            }
        }
        None
    }

    /// Applies the augmenting path that ends at host `end` and returns the host freed for `shard`.
    fn shift(&mut self, shard: usize, end: usize, by: &[Option<usize>], leaves: &[Option<usize>]) -> usize {
        let mut to = end;
        loop {
            let mover = by[to].expect("each host on the path records the shard that moves to it");
            if mover == shard {
                return to;
            }
            let from = leaves[mover].expect("each displaced shard records the host that it leaves");
            self.remove(mover, from);
            self.add(mover, to);
            to = from;
        }
    }
}
