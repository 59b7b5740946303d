//! Compares the range heuristic with exhaustive search on small tables.

use super::brute_force::fewest_ranges;
use crate::model::quota::{Bounds, water_fill};
use crate::model::targets::{Bands, choose};
use crate::ranges;
use crate::ranges::runs::Transfers;

/// A deterministic pseudo-random number generator (linear congruential, with Knuth's MMIX constants).
struct Rng(u64);

impl Rng {
    fn below(&mut self, below: u32) -> u32 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from((self.0 >> 33) % u64::from(below)).unwrap()
    }
}

/// Balances a random table and returns the heuristic and optimal range counts.
fn balance(rng: &mut Rng, long_runs: bool) -> (usize, usize) {
    let shards = 2 + rng.below(4);
    let owners = owners(rng, shards, long_runs);
    let total = u32::try_from(owners.len()).unwrap();
    let mut counts = vec![0_u32; shards as usize + 1];
    for owner in &owners {
        counts[usize::from(*owner)] += 1;
    }
    let unassigned = counts.pop().unwrap();
    let bounds: Vec<Bounds> =
        (0..shards).map(|_| Bounds { weight: 1 + rng.below(3), min_count: 0, max_count: total }).collect();
    let exact = water_fill(&bounds, total);
    let targets = choose(&counts, &Bands::exact(&exact), &exact, unassigned, total, |_| 0);
    let mut give: Vec<u32> = counts.iter().zip(&targets).map(|(c, t)| c.saturating_sub(*t)).collect();
    let mut take: Vec<u32> = counts.iter().zip(&targets).map(|(c, t)| t.saturating_sub(*c)).collect();
    give.push(unassigned);
    take.push(0);
    compare(&owners, &give, &take)
}

/// Like `balance`, with arbitrary target counts.
fn any_flow(rng: &mut Rng, long_runs: bool) -> (usize, usize) {
    let shards = 2 + rng.below(4);
    let owners = owners(rng, shards, long_runs);
    let mut counts = vec![0_u32; shards as usize + 1];
    for owner in &owners {
        counts[usize::from(*owner)] += 1;
    }
    let unassigned = counts.pop().unwrap();
    let mut targets = vec![0_u32; shards as usize];
    for _ in 0..owners.len() {
        targets[rng.below(shards) as usize] += 1;
    }
    let mut give: Vec<u32> = counts.iter().zip(&targets).map(|(c, t)| c.saturating_sub(*t)).collect();
    let mut take: Vec<u32> = counts.iter().zip(&targets).map(|(c, t)| t.saturating_sub(*c)).collect();
    give.push(unassigned);
    take.push(0);
    compare(&owners, &give, &take)
}

fn owners(rng: &mut Rng, shards: u32, long_runs: bool) -> Vec<u16> {
    let total = 4 + rng.below(9);
    let mut owners: Vec<u16> = Vec::new();
    while owners.len() < total as usize {
        // The index after the last shard means unassigned.
        let with_unassigned = u32::from(rng.below(4) == 0);
        let owner = u16::try_from(rng.below(shards + with_unassigned)).unwrap();
        let run = if long_runs { 1 + rng.below(5) } else { 1 };
        owners.extend((0..run).map(|_| owner));
    }
    owners.truncate(total as usize);
    owners
}

/// Returns the heuristic and optimal range counts.
fn compare(owners: &[u16], give: &[u32], take: &[u32]) -> (usize, usize) {
    let after = ranges::choose(owners, |_| false, &Transfers { give: give.to_vec(), take: take.to_vec() });
    let ranges = after.chunk_by(|a, b| a == b).count();
    (ranges, fewest_ranges(owners, &|_| false, give, take))
}

#[test]
fn range_count_is_within_one_of_optimum() {
    type Instance = fn(&mut Rng, bool) -> (usize, usize);
    let mut rng = Rng(7);
    for (name, instance) in [("balance", balance as Instance), ("any flow", any_flow)] {
        for long_runs in [false, true] {
            let (mut optimal, mut worst) = (0, 0);
            let all = 1500;
            for _ in 0..all {
                let (reached, best) = instance(&mut rng, long_runs);
                optimal += usize::from(reached == best);
                worst = worst.max(reached - best);
            }
            assert!(optimal * 1000 >= all * 999, "{name}: {optimal} of {all} are optimal (long runs: {long_runs})");
            assert!(worst <= 1, "{name}: the worst is {worst} ranges off (long runs: {long_runs})");
        }
    }
}
