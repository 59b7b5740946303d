//! Tests plans with a limit on moves (a budget) against every slot distribution reachable within that limit. The tests
//! compute the imbalance independently of the planner.

use proptest::prelude::*;
use slotkeeper_core::domain::{ActionKind, Goal, SlotSet};
use slotkeeper_test_support::cases;

use super::selection::{counts, indexed, shards};
use super::{BALANCE, Cluster, id, limits, range};
use crate::check;
use crate::model::goal::TargetCounts;
use crate::model::quota::{Bounds, water_fill};

/// Builds a cluster in which shard `i` owns one range of `owned[i]` slots. Remaining slots are unassigned.
fn cluster(weights: &[u32], owned: &[i64]) -> Cluster {
    let mut cluster = Cluster::new();
    let mut first = 0;
    for (i, (&weight, &count)) in weights.iter().zip(owned).enumerate() {
        cluster.add(weight);
        let last = first + usize::try_from(count).unwrap();
        if last > first {
            cluster.table.assign(range(first, last - 1), Some(&id(i))).unwrap();
        }
        first = last;
    }
    cluster
}

/// Returns the imbalance: the sum of `(count - ideal count)² / weight` over all shards. It is multiplied by 10000 and
/// by the squared total weight to make it an integer.
fn distance(weights: &[u32], counts: &[i64]) -> i128 {
    let sum: i128 = weights.iter().map(|&weight| i128::from(weight)).sum();
    let of = |(&weight, &count): (&u32, &i64)| {
        let weight = i128::from(weight);
        (i128::from(count) * sum - 16384 * weight).pow(2) * 10000 / weight
    };
    weights.iter().zip(counts).map(of).sum()
}

/// Enumerates the counts reachable with at most `moves` moves.
fn reached(owned: &[i64], moves: i64) -> Vec<Vec<i64>> {
    fn from(owned: &[i64], given: i64, taken: i64, moves: i64) -> Vec<Vec<i64>> {
        let Some((&first, rest)) = owned.split_first() else {
            return if given == taken { vec![Vec::new()] } else { Vec::new() };
        };
        let change = |by: i64| {
            let rest = from(rest, given + (-by).max(0), taken + by.max(0), moves);
            rest.into_iter().map(move |rest| [vec![first + by], rest].concat())
        };
        ((given - moves).max(-first)..=moves - taken).flat_map(change).collect()
    }
    from(owned, 0, 0, moves)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(256)))]

    /// If `max_moves` is too small for exact balance, the plan must reach the lowest imbalance possible with that many
    /// moves.
    #[test]
    fn budget_is_optimal_with_unequal_weights(
        weights in prop::collection::vec(prop::sample::select(vec![1_u32, 1, 2, 5, 100, 10000]), 2..=4),
        deviation in prop::collection::vec(-4_i64..=4, 4),
    ) {
        let sum: u32 = weights.iter().sum();
        let mut owned: Vec<i64> =
            weights
                .iter()
                .zip(&deviation)
                .map(|(w, deviation)| (i64::from(16384 * w / sum) + deviation).max(0))
                .collect();
        // Adjust the largest shard so that the counts sum to 16384.
        let largest = (0..weights.len()).max_by_key(|&i| weights[i]).unwrap();
        owned[largest] += 16384 - owned.iter().sum::<i64>();
        let cluster = cluster(&weights, &owned);
        let is_exact = |counts: &[i64]| {
            weights
                .iter()
                .zip(counts)
                .all(|(w, count)| (count * i64::from(sum) - 16384 * i64::from(*w)).abs() < i64::from(sum))
        };
        for max_moves in 0..=5 {
            let states = reached(&owned, max_moves);
            let body = cluster.plan(Goal::Budget { max_moves: u32::try_from(max_moves).unwrap() });
            let after: Vec<i64> = body.shards.iter().map(|shard| i64::from(shard.after)).collect();
            prop_assert!(states.contains(&after));
            if states.iter().any(|state| is_exact(state)) {
                prop_assert!(is_exact(&after), "{:?} {:?} after {}: {:?}", weights, owned, max_moves, after);
                break;
            }
            let best = states.iter().map(|state| distance(&weights, state)).min().unwrap();
            prop_assert_eq!(
                distance(&weights, &after),
                best,
                "{:?} {:?} after {}: {:?}",
                weights,
                owned,
                max_moves,
                after
            );
        }
    }

    /// Covers tables with unassigned slots, lost and draining shards, pins and slot count bounds. Raising `max_moves`
    /// by one must change the result by at most one move.
    #[test]
    fn budget_drains_first_and_respects_bounds(
        owners in prop::collection::vec(0_u16..5, 1..=11),
        limits in prop::collection::vec((0_u32..=4, 0_u32..=3, 0_u32..=11, 0_u8..=5), 4),
    ) {
        let shards = shards(&[1, 1, 1, 1]);
        let mut indexed = indexed(&shards, &owners, SlotSet::new());
        for (i, &(weight, min_count, capacity, state)) in limits.iter().enumerate() {
            // A `state` of 0 makes the shard lost, and 1 makes it draining with `min_count` pinned slots.
            indexed.lost[i] = state == 0;
            let min_count = match state {
                0 => 0,
                1 => min_count.min(indexed.counts[i]),
                _ => min_count,
            };
            let weight = if state <= 1 { 0 } else { weight };
            let max_count = if weight == 0 { min_count } else { (min_count + capacity).min(indexed.total) };
            indexed.bounds[i] = Bounds { weight, min_count, max_count };
        }
        let sum = |of: fn(&Bounds) -> u32| indexed.bounds.iter().map(of).sum::<u32>();
        prop_assume!(sum(|b| b.min_count) <= indexed.total && indexed.total <= sum(|b| b.max_count));
        indexed.shares = water_fill(&indexed.bounds, indexed.total);
        // The imbalance is multiplied by 12, which every weight divides, to keep the arithmetic exact.
        let cost = |state: &[u32]| {
            let left = |lost: bool| {
                let emptied = (0..4).filter(|&i| indexed.lost[i] == lost && indexed.bounds[i].weight == 0);
                emptied.map(|i| state[i].saturating_sub(indexed.bounds[i].min_count)).sum::<u32>()
            };
            let others = (0..4).filter(|&i| indexed.bounds[i].weight > 0 || state[i] < indexed.bounds[i].min_count);
            let square = |i: usize| {
                indexed.shares.deviation(i, state[i]).pow(2) * 12 / i64::from(indexed.bounds[i].weight.max(1))
            };
            (left(true), left(false), others.map(square).sum::<i64>())
        };
        let moves = |of: &[u32]| indexed.counts.iter().zip(of).map(|(c, t)| c.saturating_sub(*t)).sum::<u32>();
        let keeps = |state: &[u32]| state.iter().zip(&indexed.counts).zip(&indexed.bounds).all(|((t, c), b)| {
            (b.min_count.min(*c)..=b.max_count.max(*c)).contains(t)
        });
        let all: Vec<Vec<u32>> = counts(indexed.total, 4).into_iter().filter(|state| keeps(state)).collect();
        let exact = TargetCounts::of(BALANCE, &indexed).unwrap();
        let mut before: Option<Vec<u32>> = None;
        for max_moves in 0..exact.bands.lower_bound(&indexed.counts, indexed.unassigned).moves {
            let after = TargetCounts::of(Goal::Budget { max_moves }, &indexed).unwrap().targets;
            prop_assert!(moves(&after) <= max_moves && keeps(&after));
            let best = all.iter().filter(|state| moves(state) <= max_moves).map(|state| cost(state)).min().unwrap();
            prop_assert_eq!(cost(&after), best, "{:?} after {}: {:?}", indexed.counts, max_moves, after);
            if let Some(before) = before {
                let step: u32 = before.iter().zip(&after).map(|(b, a): (&u32, &u32)| b.abs_diff(*a)).sum();
                prop_assert!(step <= 2, "{:?} is more than one move from {:?}", before, after);
            }
            before = Some(after);
        }
    }
}

/// The large shard is 3.6 slots below its ideal count. Exact balance would take one slot from each of three small
/// shards, which own 2 slots and ideally own 1.6. Each of these moves increases the weighted imbalance, so a plan that
/// is limited to fewer than three moves is empty.
#[test]
fn budget_skips_moves_that_increase_imbalance() {
    let weights = [&[10000][..], &[1; 10]].concat();
    let owned = [&[16364][..], &[2; 10]].concat();
    let cluster = cluster(&weights, &owned);
    let exact = cluster.plan(BALANCE);
    assert_eq!((exact.summary.slots, exact.shards[0].after), (3, 16367));
    let mut sums = Vec::new();
    for moved in 0..=3 {
        let given = (0..10).map(|small| if small < moved { 1 } else { 2 });
        sums.push(distance(&weights, &std::iter::once(16364 + moved).chain(given).collect::<Vec<i64>>()));
    }
    assert!(sums.is_sorted_by(|a, b| a < b), "each move adds to the sum: {sums:?}");
    for max_moves in [1, 2] {
        let reason =
            format!("the balance cannot be improved within max_moves {max_moves}; 3 moves would reach exact balance");
        assert_eq!(cluster.plan(Goal::Budget { max_moves }).no_plan_reason, Some(reason));
    }
    assert_eq!(cluster.plan(Goal::Budget { max_moves: 3 }).shards, exact.shards);
}

/// The empty shard has weight 1 and a share of 1.6 slots. Each of the first two slots that it receives reduces the
/// imbalance more than a slot for the shard of weight 10000 would, although that shard is 100 slots short.
#[test]
fn budget_fills_low_weight_shard_first() {
    let cluster = cluster(&[1, 1, 10000], &[103, 0, 16281]);
    let budget = |max_moves| cluster.plan(Goal::Budget { max_moves });
    let after = |max_moves| budget(max_moves).shards.iter().map(|shard| shard.after).collect::<Vec<_>>();
    assert_eq!([after(1), after(2), after(3)], [[102, 1, 16281], [101, 2, 16281], [101 - 1, 2, 16282]]);
    // The verifier rejects plans that spend the two allowed moves differently.
    let goal = Goal::Budget { max_moves: 2 };
    let rejected = |target: usize, slots: usize| {
        let mut body = budget(2);
        body.actions[0].kind =
            ActionKind::MoveSlots { from: id(0), to: id(target), ranges: vec![range(103 - slots, 102)] };
        check(&cluster.input(), goal, &limits(), &body).unwrap_err().join("\n")
    };
    assert!(rejected(2, 2).contains("a different receiver would improve"));
    assert!(rejected(1, 1).contains("budget usage: 1 of 2 moves used, but another would improve the balance"));
    assert!(rejected(1, 3).contains("budget usage: 3 moves exceed the limit of 2"));
}
