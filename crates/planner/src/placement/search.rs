//! Looks for a cheaper way to group a list of servers into shards, by branch and bound.
//!
//! The [`Cost`] of a layout has four counts, which are compared in this order:
//!
//! 1. The shards that have all servers on one host.
//! 2. The shards that have all servers in one zone.
//! 3. The servers that are not members of the shard in which the layout puts them.
//! 4. The shards whose primary has to change its role first.
//!
//! The earlier steps choose the shards to keep, their servers and their primaries one after another, so a tie in one
//! step can cost a change in the next. This search makes the three choices together. It tries each set of shards to
//! keep, and fills them one server at a time. It abandons a partial layout once a lower bound on its cost is no better
//! than the best layout so far. Its time is exponential, so it stops after a fixed number of steps.

use super::PlacedShard;
use super::model::{Cost, Domains, Model};

/// Longer lists are not searched, because the search would use up its steps on their last few shards. This also bounds
/// the recursion.
const SERVERS_MAX: usize = 128;
/// The most calls of `choose_shards` and `choose_server`. Unlike a time limit, a count gives the same layout in every
/// run.
const STEPS_MAX: usize = 500_000;

/// Returns the cheapest layout that the search finds, or `layout` if none is cheaper.
pub(super) fn improve(model: &Model<'_>, layout: Vec<PlacedShard>) -> Vec<PlacedShard> {
    let servers = model.input.servers.len();
    // Without replicas, the choices do not depend on each other.
    if layout.is_empty() || servers > SERVERS_MAX || model.input.shard_size == 1 {
        return layout;
    }
    let mut search = Search {
        model,
        shards_on_one_host_min: count_unavoidable(model, &model.hosts),
        shards_in_one_zone_min: count_unavoidable(model, &model.zones),
        best_cost: layout.iter().fold(Cost::default(), |sum, shard| sum + model.rate(shard)),
        best: layout,
        layout: Vec::new(),
        is_used: vec![false; servers],
        steps: 0,
    };
    search.choose_shards(&model.rank_shards(), 0, &mut Vec::new());
    search.best
}

/// Returns how many shards must lie within one domain in any layout. Each other shard needs a server outside the
/// largest domain, so with 5 shards and only 3 such servers, the result is 2.
fn count_unavoidable(model: &Model<'_>, domains: &Domains) -> isize {
    let outside = domains.of.len() - domains.sizes.iter().max().unwrap_or(&0);
    model.shard_count.saturating_sub(outside).cast_signed()
}

/// The state of the depth-first search.
struct Search<'a> {
    model: &'a Model<'a>,
    /// The fewest shards that any layout has on one host. The next field has the same for zones.
    shards_on_one_host_min: isize,
    shards_in_one_zone_min: isize,
    best: Vec<PlacedShard>,
    best_cost: Cost,
    /// The layout so far. Its shards are filled in order.
    layout: Vec<PlacedShard>,
    /// For each server, whether it is in `layout`.
    is_used: Vec<bool>,
    steps: usize,
}

impl Search<'_> {
    /// Chooses which existing shards to keep, and searches the layouts for each choice. The others are drained, which
    /// moves their slots away. `kept` has the shards chosen so far, and the next one comes from `ranked[first..]`.
    ///
    /// `ranked` has the existing shards, the most expensive to drain first. A shard's *rank* is that expense, mainly
    /// its number of slots. The search must not move more slots, so it varies only shards of equal rank. To keep two of
    /// the shards A (6,000 slots), B (5,000) and C (5,000), it tries A with B and A with C.
    fn choose_shards(&mut self, ranked: &[usize], first: usize, kept: &mut Vec<usize>) {
        self.steps += 1;
        if kept.len() == self.model.shard_count.min(ranked.len()) {
            self.layout = self.model.start_layout(kept);
            self.choose_server(0, Cost::default());
            return;
        }
        let ranks = self.model.input.shards;
        let missing = self.model.shard_count.min(ranked.len()) - kept.len();
        for index in first..=ranked.len() - missing {
            // The shard at each position of `kept` must rank as high as the one at that position of `ranked`.
            if self.steps >= STEPS_MAX || ranks[ranked[index]] != ranks[ranked[kept.len()]] {
                return;
            }
            kept.push(ranked[index]);
            self.choose_shards(ranked, index + 1, kept);
            kept.pop();
        }
    }

    /// Tries each server for the next place in `shard`. `cost` is that of the shards before it.
    fn choose_server(&mut self, shard: usize, cost: Cost) {
        self.steps += 1;
        // Give up if the steps are used up, or if no completion of this layout is valid and cheaper than the best one.
        if self.steps >= STEPS_MAX || self.lower_bound(shard, cost).is_none_or(|bound| bound >= self.best_cost) {
            return;
        }
        // If all shards are complete, the check above has shown that this layout is the best so far.
        let Some(placed) = self.layout.get(shard) else {
            self.best.clone_from(&self.layout);
            self.best_cost = cost;
            return;
        };
        if placed.servers.len() == self.model.input.shard_size {
            self.choose_server(shard + 1, cost + self.model.rate(placed));
            return;
        }
        for server in self.list_candidates(shard) {
            self.is_used[server] = true;
            self.layout[shard].servers.push(server);
            self.choose_server(shard, cost);
            self.layout[shard].servers.pop();
            self.is_used[server] = false;
        }
    }

    /// Returns the servers for the next place in `shard`, the most promising first, without interchangeable ones.
    fn list_candidates(&self, shard: usize) -> Vec<usize> {
        let model = self.model;
        let placed = &self.layout[shard];
        // The order of the replicas means nothing, so only the ascending one is tried.
        // The pattern matches once the shard has its primary and at least one replica.
        let first = if let [_, .., last] = placed.servers[..] { last + 1 } else { 0 };
        let mut candidates: Vec<usize> = (first..self.is_used.len()).filter(|&server| !self.is_used[server]).collect();
        if let Some(domains) = &model.limited
            && placed.servers.is_empty()
        {
            // The first server becomes the primary. A domain may have only `primaries_max` primaries, so that the
            // others keep a majority if it fails. `limited` has the domains to which that applies, if any.
            let counts = domains.count(self.layout[..shard].iter().map(|earlier| earlier.servers[0]));
            candidates.retain(|&server| counts[domains.of[server]] < model.primaries_max);
        }
        // Servers with the same key are interchangeable. The members of the shard sort first.
        let classify = |server: usize| {
            let listed = &model.input.servers[server];
            let location = (model.hosts.of[server], model.zones.of[server]);
            (!model.is_member(placed, server), listed.shard, !listed.is_primary, location)
        };
        candidates.sort_by_cached_key(|&server| classify(server));
        candidates.dedup_by_key(|server| classify(*server));
        candidates
    }

    /// Returns a lower bound on the cost of any completion of the layout. `cost` is that of the shards before `first`.
    /// Returns `None` if an existing shard can no longer keep its primary, or any server that has its keys.
    fn lower_bound(&self, first: usize, mut cost: Cost) -> Option<Cost> {
        let model = self.model;
        let size = model.input.shard_size;
        let mut new_servers = (0..self.is_used.len()).filter(|&server| !self.is_used[server] && model.is_new(server));
        for shard in &self.layout[first..] {
            let primary = shard.existing.and_then(|existing| model.find_primary(existing));
            let staying = match shard.existing {
                Some(existing) => self.count_staying(shard, existing, primary)?,
                None => 0,
            };
            cost.arrivals += (size - staying).cast_signed();
            let needs_promotion = match (shard.servers.first(), shard.existing) {
                (Some(&chosen), _) => model.needs_promotion(shard, chosen),
                (None, Some(_)) => primary.is_none(),
                // A new server starts as a primary, so a new shard avoids a promotion if one is left for it.
                (None, None) => new_servers.next().is_none(),
            };
            cost.promotions += isize::from(needs_promotion);
        }
        cost.shards_on_one_host = cost.shards_on_one_host.max(self.shards_on_one_host_min);
        cost.shards_in_one_zone = cost.shards_in_one_zone.max(self.shards_in_one_zone_min);
        Some(cost)
    }

    /// Returns the most members that `shard`, which continues the shard `existing`, can still keep. This is optimistic,
    /// because it counts on all members that are still unused. Returns `None` if it can keep none, or not its primary.
    fn count_staying(&self, shard: &PlacedShard, existing: usize, primary: Option<usize>) -> Option<usize> {
        let vacancies = self.model.input.shard_size - shard.servers.len();
        let unused = self.model.members[existing].iter().filter(|&&server| !self.is_used[server]).count();
        let staying = self.model.count_members(shard) + unused.min(vacancies);
        let can_keep = |server: usize| shard.servers.contains(&server) || (!self.is_used[server] && vacancies > 0);
        (staying > 0 && primary.is_none_or(can_keep)).then_some(staying)
    }
}
