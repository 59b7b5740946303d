//! Tests load plans that combine `max_slots` with draining shards.

use super::*;

/// Returns a lower bound on the moves needed for shard `capped`, which has a `max_slots` limit, to reach `least_load`.
/// Every slot of a draining shard moves. The capped shard keeps its busiest slots and replaces the rest with the
/// busiest drained slots (no extra move) or with other shards' slots (one move each).
fn fewest_moves(cluster: &Cluster, loads: &[u64], capped: usize, least_load: u64) -> usize {
    let (mut own, mut drained, mut others) = (vec![], vec![], vec![]);
    for (owner, load) in cluster.table.owners().iter().zip(loads) {
        let shard = &cluster.shards[usize::from(*owner)];
        match shard.state {
            ShardState::Draining => drained.push(*load),
            ShardState::Active if usize::from(*owner) == capped => own.push(*load),
            ShardState::Active => others.push(*load),
        }
    }
    let (slots, must_go) = (own.len(), drained.len());
    let sums = |mut loads: Vec<u64>| {
        loads.sort_unstable_by(|a, b| b.cmp(a));
        let add = |sum: &mut u64, load| {
            *sum += load;
            Some(*sum)
        };
        std::iter::once(0).chain(loads.into_iter().scan(0, add)).collect::<Vec<u64>>()
    };
    let (own, drained, others) = (sums(own), sums(drained), sums(others));
    let most = usize::from(cluster.shards[capped].max_slots.unwrap());
    let moves = |stay: usize| {
        let load = |taken: &usize| own[stay] + others[*taken] + drained[(most - stay - taken).min(must_go)];
        (0..=most - stay).find(|taken| load(taken) >= least_load).map(|taken| must_go + slots - stay + taken)
    };
    (0..=most.min(slots)).filter_map(moves).min().unwrap()
}

/// A shard with `max_slots` must not needlessly give away its own slots to make room for drained ones. Covers limits
/// below and above the shard's current slot count.
#[test]
fn capped_shard_with_drains_is_near_optimal() {
    for (skew, cap, percent) in [(Skew::LogNormal(0.4), 1500, "5"), (Skew::Zipf(0.2), 1700, "2")] {
        let loads = loads(&mut Rng::from_seed(1), skew);
        let mut cluster = cluster(10, 2, &loads);
        cluster.drain(1);
        cluster.shards[2].max_slots = Some(cap);
        let body = cluster.plan_fewest_moves(goal(percent));
        let (slots, load) = (body.summary.slots as usize, body.figures.load.unwrap());
        assert_eq!(load.unreached, None, "{skew:?}");
        let fewest = fewest_moves(&cluster, &loads, 2, load.shards[2].lo);
        assert!((fewest..=fewest + 2).contains(&slots), "{skew:?}: {slots} moves, {fewest} are needed");
    }
}
