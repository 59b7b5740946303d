//! Compares the balance after a plan's first `k` moves (a *prefix*) with the best balance that any `k` moves can reach.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Goal, Limits, PlanBody};

use super::{BALANCE, Cluster, id, limits, range};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::plan;

/// Builds contiguous shards with the given slot counts.
fn cluster(counts: &[u32], weights: &[u32]) -> Cluster {
    let mut cluster = Cluster::new();
    let mut first = 0;
    for (i, (&count, &weight)) in counts.iter().zip(weights).enumerate() {
        cluster.add(weight);
        let count = count as usize;
        cluster.table.assign(range(first, first + count - 1), Some(&id(i))).unwrap();
        first += count;
    }
    cluster
}

/// Returns the imbalance: the sum of `(count - ideal count)² / weight` over all shards. It is multiplied by 2520 and by
/// the squared total weight to make it an integer.
fn distance(counts: &[i128], weights: &[u32]) -> i128 {
    let sum: u32 = weights.iter().sum();
    let deviation = |i: usize| counts[i] * i128::from(sum) - 16384 * i128::from(weights[i]);
    (0..counts.len()).map(|i| deviation(i).pow(2) * 2520 / i128::from(weights[i])).sum()
}

/// Returns the imbalance after each single-slot action.
fn distances(body: &PlanBody, weights: &[u32]) -> Vec<i128> {
    let mut counts: Vec<i128> = body.shards.iter().map(|shard| i128::from(shard.before)).collect();
    let index =
        |shard: &slotkeeper_core::domain::ShardId| body.shards.iter().position(|change| change.id == *shard).unwrap();
    let mut all = Vec::new();
    for action in &body.actions {
        assert_eq!(action.kind.slots(), 1);
        counts[index(action.kind.source().unwrap())] -= 1;
        counts[index(action.kind.target().unwrap())] += 1;
        all.push(distance(&counts, weights));
    }
    all
}

/// Compares a plan's first `k` moves with a plan limited to `k` moves, which the `budgets` tests show to be optimal.
#[test]
fn prefixes_are_optimal_with_one_donor_or_receiver() {
    let limits = Limits { slots_per_move: 1, moves_per_source: 1, moves_per_target: 1, ..limits() };
    for (counts, weights) in [
        (vec![4240, 4060, 4044, 4040], vec![1, 1, 1, 1]),
        (vec![3900, 4161, 4161, 4162], vec![1, 1, 1, 1]),
        (vec![3400, 3220, 3230, 6534], vec![1, 1, 1, 2]),
    ] {
        let cluster = cluster(&counts, &weights);
        let body = cluster.plan_within(BALANCE, &limits);
        let reached = distances(&body, &weights);
        for (index, &distance) in reached.iter().enumerate() {
            let max_moves = u32::try_from(index + 1).unwrap();
            let best = cluster.plan_within(Goal::Budget { max_moves }, &limits);
            let best = distances(&best, &weights);
            assert_eq!(best.last(), Some(&distance), "{counts:?} after {max_moves}");
        }
    }
}

/// A deterministic linear congruential generator.
struct Rng(u64);

impl Rng {
    fn below(&mut self, below: u32) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from((self.0 >> 33) % u64::from(below)).unwrap()
    }
}

/// Returns counts and weights for four to six slightly unbalanced shards.
fn drifted(rng: &mut Rng) -> (Vec<u32>, Vec<u32>) {
    let shards = 4 + rng.below(3) as usize;
    let weights: Vec<u32> = (0..shards).map(|_| [1, 1, 1, 2, 3][rng.below(5) as usize]).collect();
    let sum: u32 = weights.iter().sum();
    let mut counts: Vec<u32> = weights.iter().map(|weight| 16384 * weight / sum).collect();
    counts[0] += 16384 - counts.iter().sum::<u32>();
    for _ in 0..2 + rng.below(5) {
        let (from, to, slots) = (rng.below(6) as usize % shards, rng.below(6) as usize % shards, 1 + rng.below(3));
        counts[from] -= slots;
        counts[to] += slots;
    }
    (counts, weights)
}

/// Returns `(source, target, moves)` for each shard pair.
fn pairs(body: &PlanBody) -> Vec<(usize, usize, i128)> {
    let index =
        |shard: &slotkeeper_core::domain::ShardId| body.shards.iter().position(|change| change.id == *shard).unwrap();
    let mut pairs: BTreeMap<(usize, usize), i128> = BTreeMap::new();
    for kind in body.actions.iter().map(|action| &action.kind) {
        *pairs.entry((index(kind.source().unwrap()), index(kind.target().unwrap()))).or_default() += 1;
    }
    pairs.into_iter().map(|((from, to), moves)| (from, to, moves)).collect()
}

/// Stores in `best[k]` the minimum imbalance over all subsets of `k` moves.
fn best_of(pairs: &[(usize, usize, i128)], counts: &mut [i128], weights: &[u32], moves: usize, best: &mut [i128]) {
    let Some(&(from, to, most)) = pairs.first() else {
        best[moves] = best[moves].min(distance(counts, weights));
        return;
    };
    for some in 0..=most {
        (counts[from], counts[to]) = (counts[from] - some, counts[to] + some);
        best_of(&pairs[1..], counts, weights, moves + usize::try_from(some).unwrap(), best);
        (counts[from], counts[to]) = (counts[from] + some, counts[to] - some);
    }
}

/// How well the first `k` moves of a plan (a prefix) balance the cluster. `best` counts the prefixes that are as good
/// as any `k` moves. `worst` is the largest shortfall, in thousandths of the whole plan's reduction in imbalance. The
/// `_of_own` fields compare each prefix only with other choices of `k` moves from the same plan.
#[derive(Debug, Default)]
struct PrefixStats {
    prefixes: u32,
    best: u32,
    best_of_own: u32,
    worst: i128,
    worst_of_own: i128,
}

fn measure(at_once: u32) -> PrefixStats {
    let (moves_per_source, moves_per_target) = (at_once, at_once);
    let limits = Limits { slots_per_move: 1, moves_per_source, moves_per_target, ..limits() };
    let (mut rng, mut stats) = (Rng(5), PrefixStats::default());
    for _ in 0..400 {
        let (counts, weights) = drifted(&mut rng);
        let cluster = cluster(&counts, &weights);
        let body = plan(&cluster.input(), BALANCE, &limits).unwrap();
        let pairs = pairs(&body);
        let several = |side: fn(&(usize, usize, i128)) -> usize| pairs.iter().any(|pair| side(pair) != side(&pairs[0]));
        if pairs.is_empty() || !several(|pair| pair.0) || !several(|pair| pair.1) {
            continue;
        }
        let mut before: Vec<i128> = counts.iter().map(|&count| i128::from(count)).collect();
        let reached = distances(&body, &weights);
        let gained = distance(&before, &weights) - reached.last().unwrap();
        let mut own = vec![i128::MAX; reached.len() + 1];
        best_of(&pairs, &mut before, &weights, 0, &mut own);
        let input = cluster.input();
        let indexed = IndexedInput::new(&input).unwrap();
        for (index, &now) in reached.iter().enumerate() {
            let max_moves = u32::try_from(index + 1).unwrap();
            let desired = TargetCounts::of(Goal::Budget { max_moves }, &indexed).unwrap();
            let targets: Vec<i128> = desired.targets.iter().map(|&target| i128::from(target)).collect();
            let (best, own) = (distance(&targets, &weights), own[index + 1]);
            assert!(best <= own && own <= now, "{counts:?} {weights:?} after {max_moves}");
            stats.prefixes += 1;
            stats.best += u32::from(now == best);
            stats.best_of_own += u32::from(now == own);
            stats.worst = stats.worst.max((now - best) * 1000 / gained);
            stats.worst_of_own = stats.worst_of_own.max((now - own) * 1000 / gained);
        }
    }
    stats
}

/// The planner pairs donors with receivers to minimize ranges, so the first k moves are not always the best k moves for
/// balance. A concurrency limit of 1 makes this worse, because each wave then advances several pairs regardless of how
/// much they improve the balance.
#[test]
fn prefixes_are_near_optimal_with_many_pairs() {
    let (order, waves) = (measure(64), measure(1));
    // The thresholds leave a margin around the values measured for 996 prefixes of 172 plans: `best` 871, `best_of_own`
    // 985, `worst` 176 and `worst_of_own` 31.
    assert!(order.prefixes > 900 && order.best * 100 > order.prefixes * 86, "{order:?}");
    assert!(order.best_of_own * 100 > order.prefixes * 98, "{order:?}");
    assert!(order.worst <= 180 && order.worst_of_own <= 40, "{order:?}");
    // With a concurrency limit of 1, the measured values are `best` 570, `best_of_own` 648 and `worst` 278.
    assert!(waves.best * 100 > waves.prefixes * 55 && waves.worst <= 280, "{waves:?}");
    assert!(waves.worst_of_own <= waves.worst, "{waves:?}");
}
