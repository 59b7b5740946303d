//! Chooses the primary of each shard, so that a majority of the primaries survives the loss of any zone or host.
//!
//! This is the second step in grouping a list of servers into shards. The first has produced a layout, which lists the
//! servers of each shard by index.
//!
//! Redis Cluster can elect a replica only while a majority of the primaries is up. With 5 shards, for example, a zone
//! may have at most 2 primaries, because the loss of 3 would stop all elections. That limit is `primaries_max`, and a
//! domain with more is *crowded*.
//!
//! 1. Keep the present primaries, and spread the others evenly.
//! 2. Use the fewest promotions that relieve the crowded domains as far as possible.
//! 3. If a domain is still crowded, exchange two servers between shards, and repeat step 2.
//!
//! A server that becomes a primary, and is none today, counts as one promotion. Only the members of a shard have its
//! keys.

use super::PlacedShard;
use super::members::{Position, can_leave, exchange, find_exchange, list_offers};
use super::model::{Domains, Model};
use crate::min_cost_flow::Network;

const SOURCE: usize = 0;
const SINK: usize = 1;
const FIRST_SHARD: usize = 2;

/// Moves the primary of each shard to the front. Exchanges servers between shards only if promotions do not suffice.
pub(super) fn choose(model: &Model<'_>, layout: &mut [PlacedShard]) {
    spread_evenly(model, layout);
    let Some(domains) = &model.limited else { return };
    // Each exchange lets one more primary leave a crowded domain, so one round per shard is enough.
    for _ in 0..layout.len() {
        limit_primaries(model, domains, layout);
        let primaries = domains.count(layout.iter().map(|shard| shard.servers[0]));
        let is_crowded = |server: usize| primaries[domains.of[server]] > model.primaries_max;
        let has_room = |server: usize| primaries[domains.of[server]] < model.primaries_max;
        // A shard whose primary is still in a crowded domain has no server in a domain with room. It trades one of its
        // servers for such a server, which the next round makes its primary.
        let mut offered = Vec::new();
        for (shard, placed) in layout.iter().enumerate() {
            if is_crowded(placed.servers[0]) {
                offered.extend(list_offers(model, layout, shard));
            }
        }
        let wanted = list_wanted(model, layout, has_room);
        let Some((_, first, second)) = find_exchange(model, layout, &offered, &wanted) else { return };
        exchange(layout, first, second);
    }
}

/// Returns the replicas whose domain `has_room` for another primary.
///
/// If such a replica has to stay in its shard, its primary is listed instead. The replica then becomes the primary.
fn list_wanted(model: &Model<'_>, layout: &[PlacedShard], has_room: impl Fn(usize) -> bool) -> Vec<Position> {
    let mut wanted = Vec::new();
    for (shard, placed) in layout.iter().enumerate() {
        for (index, &server) in placed.servers.iter().enumerate().skip(1) {
            if has_room(server) {
                let index = if can_leave(model, placed, server) { index } else { 0 };
                wanted.push(Position { shard, index });
            }
        }
    }
    wanted
}

/// Keeps the present primaries, and gives each other shard one in the zone and on the host with the fewest.
fn spread_evenly(model: &Model<'_>, layout: &mut [PlacedShard]) {
    let Model { hosts, zones, .. } = model;
    let mut on_host = hosts.count([]);
    let mut in_zone = zones.count([]);
    let mut shards: Vec<&mut PlacedShard> = layout.iter_mut().collect();
    // Count the primaries that stay first, so that the free choices can avoid their zones and hosts.
    shards.sort_by_key(|shard| shard.existing.and_then(|existing| model.find_primary(existing)).is_none());
    for shard in shards {
        let best = (0..shard.servers.len()).min_by_key(|&index| {
            let server = shard.servers[index];
            let needs_sync = !model.is_member(shard, server);
            (model.needs_promotion(shard, server), needs_sync, in_zone[zones.of[server]], on_host[hosts.of[server]])
        });
        // The first criterion that differs has decided. `false` sorts first, so a server wins if it needs no promotion,
        // and then if it needs no full sync.
        shard.servers.swap(0, best.unwrap_or(0));
        on_host[hosts.of[shard.servers[0]]] += 1;
        in_zone[zones.of[shard.servers[0]]] += 1;
    }
}

/// Chooses the primaries by a minimum-cost flow from shards to domains. It minimizes the primaries above the limit,
/// then the promotions, and then the differences from the previous choice.
fn limit_primaries(model: &Model<'_>, domains: &Domains, layout: &mut [PlacedShard]) {
    let [demand, limit] =
        [layout.len(), model.primaries_max].map(|count| u32::try_from(count).expect("a list has at most 4096 servers"));
    // The costs are spaced so that one primary above the limit outweighs all promotions, and one promotion outweighs
    // all other changes. Such a change, which is any choice but index 0, costs 1 for each of the `demand` shards.
    let promotion_cost = i64::from(demand) + 1;
    let excess_cost = promotion_cost * promotion_cost;
    let first_domain = FIRST_SHARD + layout.len();
    let mut network = Network::new(first_domain + domains.sizes.len());
    // Each shard sends one unit of flow: `SOURCE` -> shard -> the domain of its primary -> `SINK`. A domain passes
    // `limit` units for free, and further ones at the highest cost. `arc` takes `(from, to, capacity, cost)`.
    for domain in 0..domains.sizes.len() {
        network.arc(first_domain + domain, SINK, limit, 0);
        network.arc(first_domain + domain, SINK, demand, excess_cost);
    }
    let mut choices = Vec::new();
    for (shard, placed) in layout.iter().enumerate() {
        network.arc(SOURCE, FIRST_SHARD + shard, 1, 0);
        for (index, &server) in placed.servers.iter().enumerate() {
            let cost = promotion_cost * i64::from(model.needs_promotion(placed, server)) + i64::from(index > 0);
            let arc = network.arc(FIRST_SHARD + shard, first_domain + domains.of[server], 1, cost);
            choices.push((arc, Position { shard, index }));
        }
    }
    network.send(SOURCE, SINK, demand);
    // Exactly one arc of each shard has flow. Its server becomes the primary.
    for (arc, Position { shard, index }) in choices {
        if network.flow(arc) > 0 {
            layout[shard].servers.swap(0, index);
        }
    }
}
