//! Chooses the servers of each shard. This is the first step in grouping a list of servers into shards.
//!
//! No shard should have all of its servers in one domain, and few servers should change their shard, because each then
//! needs a full sync.
//!
//! 1. Keep the existing shards that are the most expensive to give up, with the members that fit.
//! 2. Fill the vacancies, and the new shards, with the remaining servers.
//! 3. Exchange servers between shards until no shard depends on one host or zone.
//!
//! The time is quadratic in the number of servers.
//!
//! Step 3 swaps two servers at a time. For example, shard 1 has both of its servers on host A, and shard 2 has both on
//! host B. A swap of their replicas spreads both shards. Only a swap that lowers the [`Cost`] is made. The cost counts
//! first the shards on one host, then those in one zone, then the servers that join another shard, and last the
//! promotions.
//!
//! A server is an index into `model.input.servers`, and `domains.of[server]` is the index of its host or zone.
//! `PlacedShard::existing` is the index of today's shard that a planned one continues, or `None` for a new shard.

use std::cmp::Reverse;

use super::PlacedShard;
use super::model::{Cost, Model};

/// The place of a server in a layout: `layout[shard].servers[index]`.
#[derive(Clone, Copy)]
pub(super) struct Position {
    pub shard: usize,
    pub index: usize,
}

/// Returns complete shards, whose primaries are not chosen yet.
pub(super) fn choose(model: &Model<'_>) -> Vec<PlacedShard> {
    let mut layout = fill_shards(model);
    // A shard with one server is always in one domain, so no exchange can help.
    if model.input.shard_size == 1 {
        return layout;
    }
    for domains in [&model.hosts, &model.zones] {
        for shard in 0..layout.len() {
            if domains.is_single(&layout[shard].servers) {
                let domain = domains.of[layout[shard].servers[0]];
                swap_in(model, &mut layout, shard, |server| domains.of[server] != domain);
            }
        }
    }
    // Give each new shard a new server as its future primary. A server that is in another shard today would have to
    // leave the cluster before it could start a shard.
    for shard in 0..layout.len() {
        if layout[shard].existing.is_none() && !layout[shard].servers.iter().any(|&server| model.is_new(server)) {
            swap_in(model, &mut layout, shard, |server| model.is_new(server));
        }
    }
    layout
}

/// Returns complete shards that keep as many members as fit. A shard may still depend on one host or zone.
fn fill_shards(model: &Model<'_>) -> Vec<PlacedShard> {
    // Keep the existing shards that cost the most slot moves to give up. Those beyond `shard_count` are drained.
    let ranked = model.rank_shards();
    let (kept, drained) = ranked.split_at(model.shard_count.min(ranked.len()));
    let mut layout = model.start_layout(kept);
    // `free` has the servers without a shard, in the order of preference: replicas that do not fit into their own
    // shard, new servers, and the members of drained shards. The existing shards are filled first, which leaves the new
    // servers for the new shards.
    let mut free = Vec::new();
    for shard in &mut layout {
        let Some(existing) = shard.existing else { continue };
        shard.servers.extend(model.find_primary(existing));
        let mut replicas = model.members[existing].clone();
        replicas.retain(|server| !shard.servers.contains(server));
        fill(model, shard, &mut replicas);
        free.extend(replicas);
    }
    free.extend((0..model.input.servers.len()).filter(|&server| model.is_new(server)));
    free.extend(drained.iter().flat_map(|&shard| &model.members[shard]));
    for shard in &mut layout {
        fill(model, shard, &mut free);
    }
    layout
}

/// Moves servers from `free` into `shard` until it is full or `free` is empty. Prefers, in this order:
///
/// 1. A host, and then a zone, in which the shard has the fewest servers.
/// 2. The zone, and then the host, with the most free servers, so that the last shard is not left with only one.
/// 3. The first in `free`. Shards then consist of consecutive servers, so a user who shortens the list of servers
///    removes entire shards.
fn fill(model: &Model<'_>, shard: &mut PlacedShard, free: &mut Vec<usize>) {
    let Model { hosts, zones, .. } = model;
    while shard.servers.len() < model.input.shard_size {
        let own_on_host = hosts.count(shard.servers.iter().copied());
        let own_in_zone = zones.count(shard.servers.iter().copied());
        let free_on_host = hosts.count(free.iter().copied());
        let free_in_zone = zones.count(free.iter().copied());
        let best = (0..free.len()).min_by_key(|&index| {
            let host = hosts.of[free[index]];
            let zone = zones.of[free[index]];
            (own_on_host[host], own_in_zone[zone], Reverse(free_in_zone[zone]), Reverse(free_on_host[host]))
        });
        let Some(best) = best else { return };
        shard.servers.push(free.remove(best));
    }
}

/// Swaps a server of `shard` for one that `is_wanted` accepts. Makes the best such swap, if it lowers the cost.
fn swap_in(model: &Model<'_>, layout: &mut [PlacedShard], shard: usize, is_wanted: impl Fn(usize) -> bool) {
    let offered = list_offers(model, layout, shard);
    let mut wanted = Vec::new();
    for (other, placed) in layout.iter().enumerate() {
        for (index, &server) in placed.servers.iter().enumerate() {
            if is_wanted(server) && can_leave(model, placed, server) {
                wanted.push(Position { shard: other, index });
            }
        }
    }
    if let Some((change, first, second)) = find_exchange(model, layout, &offered, &wanted)
        && change < Cost::default()
    {
        exchange(layout, first, second);
    }
}

/// Returns the servers that `shard` can give away in a swap. Of those that are in this shard today, those that are in
/// another one today, and the new ones, it returns at most one each.
pub(super) fn list_offers(model: &Model<'_>, layout: &[PlacedShard], shard: usize) -> Vec<Position> {
    let placed = &layout[shard];
    let mut origins = Vec::new();
    let mut offers = Vec::new();
    for (index, &server) in placed.servers.iter().enumerate().rev() {
        // Servers of the same origin cost the same to give away, so one of each kind is enough.
        let origin = (model.is_member(placed, server), model.is_new(server));
        if !origins.contains(&origin) && can_leave(model, placed, server) {
            origins.push(origin);
            offers.push(Position { shard, index });
        }
    }
    offers
}

/// Returns whether `server` may be exchanged. An existing shard must keep its primary and at least one member, or it
/// would lose its keys.
pub(super) fn can_leave(model: &Model<'_>, shard: &PlacedShard, server: usize) -> bool {
    if !model.is_member(shard, server) {
        // The server is only planned for this shard, so the shard loses nothing.
        return true;
    }
    // Taking a working replica out of its shard only to spread the servers needs `may_rearrange`. The controller sets
    // it if the user has listed the whole cluster, and no listed server is declared dead or in maintenance.
    model.input.may_rearrange && !model.input.servers[server].is_primary && model.count_members(shard) > 1
}

/// Returns the cheapest exchange of an offered for a wanted server, and by how much it changes the cost.
pub(super) fn find_exchange(
    model: &Model<'_>,
    layout: &mut [PlacedShard],
    offered: &[Position],
    wanted: &[Position],
) -> Option<(Cost, Position, Position)> {
    let mut best: Option<(Cost, Position, Position)> = None;
    for &first in offered {
        let own = model.rate_with_best_primary(&layout[first.shard]);
        for &second in wanted {
            // Try the exchange, and undo it.
            let before = own + model.rate_with_best_primary(&layout[second.shard]);
            exchange(layout, first, second);
            let change = model.rate_with_best_primary(&layout[first.shard])
                + model.rate_with_best_primary(&layout[second.shard])
                - before;
            exchange(layout, first, second);
            if best.is_none_or(|(lowest, ..)| change < lowest) {
                best = Some((change, first, second));
            }
        }
    }
    best
}

pub(super) fn exchange(layout: &mut [PlacedShard], first: Position, second: Position) {
    let server = layout[first.shard].servers[first.index];
    layout[first.shard].servers[first.index] = layout[second.shard].servers[second.index];
    layout[second.shard].servers[second.index] = server;
}
