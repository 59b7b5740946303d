//! Chooses the primary of each shard so that the primaries are spread evenly over zones and hosts, with few promotions.
//!
//! Every switchover plan ends here, with the nodes that could be the primary of each shard. The choice is a
//! minimum-cost flow, in which each shard sends one unit along the path of its chosen node:
//!
//! ```text
//! source -> shard -> host -> zone -> sink
//! ```
//!
//! It minimizes, in this order, the sum of the squared numbers of primaries per zone, the same sum for hosts, and the
//! number of promotions. The `k`th primary of a zone or host adds `2k − 1` to its sum, so each gets one arc per
//! primary, with rising costs (Ahuja, Magnanti and Orlin, "Network Flows", section 14.3).

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, Node, TopologyShard};

use crate::failure_domain::Domain;
use crate::min_cost_flow::Network;

const SOURCE: usize = 0;
const SINK: usize = 1;
const FIRST_SHARD: usize = 2;

/// A host or a zone in the network.
struct Group {
    vertex: usize,
    /// The number of its nodes that can become primaries.
    candidates: i64,
}

/// Chooses one of the listed nodes, of which there is at least one, as the primary of each shard. Returns the
/// promotions that this takes.
pub(super) fn promote(choices: &[(&TopologyShard, Vec<&Node>)]) -> Vec<ActionKind> {
    let mut vertices = FIRST_SHARD + choices.len();
    let mut add_group = || {
        vertices += 1;
        Group { vertex: vertices - 1, candidates: 0 }
    };
    let mut zones = BTreeMap::new();
    let mut hosts = BTreeMap::new();
    for node in choices.iter().flat_map(|(_, nodes)| nodes) {
        zones.entry(Domain::zone_of(node)).or_insert_with(&mut add_group).candidates += 1;
        hosts.entry((Domain::zone_of(node), &node.host)).or_insert_with(&mut add_group).candidates += 1;
    }
    let demand = u32::try_from(choices.len()).expect("a cluster has at most 4096 shards");
    let shards = i64::from(demand);
    // A promotion costs 1. Each weight exceeds the largest possible sum of the lesser costs.
    let host_weight = shards + 1;
    let zone_weight = host_weight * (shards * shards + 1);
    let mut network = Network::new(vertices);
    let mut add_rising_cost_arcs = |group: &Group, to: usize, weight: i64| {
        for primaries in 1..=group.candidates.min(shards) {
            network.arc(group.vertex, to, 1, (2 * primaries - 1) * weight);
        }
    };
    for zone in zones.values() {
        add_rising_cost_arcs(zone, SINK, zone_weight);
    }
    for ((zone, _), host) in &hosts {
        add_rising_cost_arcs(host, zones[zone].vertex, host_weight);
    }
    let mut possible_promotions = Vec::new();
    for (vertex, (shard, nodes)) in (FIRST_SHARD..).zip(choices) {
        network.arc(SOURCE, vertex, 1, 0);
        for node in nodes {
            let is_promotion = node.id != shard.primary.id;
            let host = &hosts[&(Domain::zone_of(node), &node.host)];
            let arc = network.arc(vertex, host.vertex, 1, i64::from(is_promotion));
            if is_promotion {
                possible_promotions.push((arc, shard, node));
            }
        }
    }
    let sent = network.send(SOURCE, SINK, demand);
    assert_eq!(sent, demand, "a shard has no node that can become its primary");
    let chosen = possible_promotions.into_iter().filter(|(arc, ..)| network.flow(*arc) > 0);
    chosen
        .map(|(_, shard, node)| ActionKind::Promote {
            shard: shard.id.clone(),
            from: shard.primary.id.clone(),
            to: node.id.clone(),
        })
        .collect()
}
