//! Compares the load search and its bounds with exhaustive search on small tables.

use slotkeeper_core::domain::{NodeId, Shard, ShardId, Slot, SlotSet, Tolerance, Weight};
use slotkeeper_test_support::cases;

use super::bands::LoadBands;
use super::bound::Bound;
use super::ranking::Ranking;
use super::{contiguous, search};
use crate::model::index::IndexedInput;
use crate::model::quota::{Bounds, water_fill};

/// A pseudo-random number generator (xorshift*).
struct Rng(u64);

impl Rng {
    fn below(&mut self, n: u32) -> u32 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        u32::try_from((self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 32) % u64::from(n)).unwrap()
    }
}

/// A slot table that is small enough for exhaustive search. In `owners`, `shards.len()` marks an unassigned slot.
struct SmallTable {
    shards: Vec<Shard>,
    bounds: Vec<Bounds>,
    owners: Vec<u16>,
    loads: Vec<u64>,
    pinned: SlotSet,
    tolerance: Tolerance,
}

impl SmallTable {
    fn random(rng: &mut Rng) -> Self {
        let (slots, shards) = (3 + rng.below(6), 2 + rng.below(2));
        let unowned = u32::from(rng.below(4) == 0);
        let owners = (0..slots).map(|_| u16::try_from(rng.below(shards + unowned)).unwrap()).collect();
        // Include occasional outliers to model hot slots.
        let load = |rng: &mut Rng| match rng.below(4) {
            0 => rng.below(60),
            _ => rng.below(12),
        };
        let loads = (0..slots).map(|_| u64::from(load(rng))).collect();
        let mut table = Self {
            shards: Vec::new(),
            bounds: Vec::new(),
            owners,
            loads,
            pinned: SlotSet::new(),
            tolerance: Tolerance([0, 50_000, 200_000, 500_000][rng.below(4) as usize]),
        };
        for shard in 0..shards {
            let id = format!("s-{shard}");
            let weight = 1 + rng.below(2);
            let (id, node) = (ShardId::new(&id).unwrap(), NodeId::new(&id).unwrap());
            table.shards.push(Shard::new(id, node, Weight::new(weight).unwrap()));
            table.bounds.push(Bounds { weight, min_count: 0, max_count: slots });
        }
        if rng.below(6) == 0 {
            let slot = rng.below(slots) as usize;
            if let Some(bounds) = table.bounds.get_mut(usize::from(table.owners[slot])) {
                table.pinned.insert(Slot::at(slot));
                bounds.min_count = 1;
            }
        }
        if rng.below(6) == 0 {
            table.bounds[0].max_count = slots / 2 + 1;
        }
        table
    }

    /// Builds a table without slot bounds or pins.
    fn of(weights: &[u32], owners: &[u16], loads: &[u64], tolerance: Tolerance) -> Self {
        let shard = |(i, &weight): (usize, &u32)| {
            let id = format!("s-{i}");
            let (id, node) = (ShardId::new(&id).unwrap(), NodeId::new(&id).unwrap());
            Shard::new(id, node, Weight::new(weight).unwrap())
        };
        let max_count = u32::try_from(owners.len()).unwrap();
        Self {
            shards: weights.iter().enumerate().map(shard).collect(),
            bounds: weights.iter().map(|&weight| Bounds { weight, min_count: 0, max_count }).collect(),
            owners: owners.to_vec(),
            loads: loads.to_vec(),
            pinned: SlotSet::new(),
            tolerance,
        }
    }

    fn indexed(&self) -> IndexedInput<'_> {
        let total = u32::try_from(self.owners.len()).unwrap();
        let mut counts = vec![0; self.shards.len() + 1];
        self.owners.iter().for_each(|&owner| counts[usize::from(owner)] += 1);
        let unassigned = counts.pop().unwrap();
        IndexedInput {
            assigns_at_once: false,
            shards: &self.shards,
            lost: vec![false; self.shards.len()],
            owners: self.owners.clone(),
            no_owner: u16::try_from(self.shards.len()).unwrap(),
            counts,
            first_slots: vec![0; self.shards.len()],
            unassigned,
            total,
            pinned: self.pinned.clone(),
            shares: water_fill(&self.bounds, total),
            bounds: self.bounds.clone(),
            statistics: None,
        }
    }

    fn moves(&self, after: &[u16]) -> u32 {
        let no_owner = u16::try_from(self.shards.len()).unwrap();
        let moved = self.owners.iter().zip(after).filter(|(before, after)| before != after && **before != no_owner);
        u32::try_from(moved.count()).unwrap()
    }

    /// Returns the smallest load tolerance, in parts per million, that any assignment meets without moving pinned
    /// slots.
    fn nearest(&self) -> u128 {
        let (total, weights) = (self.loads.iter().sum::<u64>(), self.bounds.iter().map(|b| u64::from(b.weight)));
        let (weights, unit): (Vec<u64>, u64) = (weights.clone().collect(), weights.sum());
        let deviation = |after: &[u16], shard: usize| {
            let mine = |(owner, load): (&u16, &u64)| if usize::from(*owner) == shard { *load } else { 0 };
            let has: u64 = after.iter().zip(&self.loads).map(mine).sum();
            let (share, gap) = (total * weights[shard], (has * unit).abs_diff(total * weights[shard]));
            if gap < unit { 0 } else { (u128::from(gap) * 1_000_000).div_ceil(share.into()) }
        };
        let keeps = |after: &[u16]| self.pinned.iter().all(|slot| after[slot.index()] == self.owners[slot.index()]);
        let shards = weights.len();
        let every = (0..shards.pow(u32::try_from(self.owners.len()).unwrap())).map(|mut number| {
            let digit = |_| {
                let owner = number % shards;
                number /= shards;
                u16::try_from(owner).unwrap()
            };
            (0..self.owners.len()).map(digit).collect::<Vec<u16>>()
        });
        let farthest = |after: Vec<u16>| (0..shards).map(|shard| deviation(&after, shard)).max().unwrap();
        every.filter(|after| keeps(after)).map(farthest).min().unwrap()
    }

    /// Whether the slot owners in `after` satisfy every shard's load limits, slot count limits and pins.
    fn is_feasible(&self, indexed: &IndexedInput<'_>, bands: &LoadBands, after: &[u16]) -> bool {
        let loads = indexed.sum_loads(&self.loads, after);
        let count = |shard: usize| u32::try_from(after.iter().filter(|&&o| usize::from(o) == shard).count()).unwrap();
        let all = |shard: usize| {
            let bounds = &self.bounds[shard];
            (bands.lo[shard]..=bands.hi[shard]).contains(&loads[shard])
                && (bounds.min_count..=bounds.max_count).contains(&count(shard))
        };
        (0..loads.len()).all(all) && self.pinned.iter().all(|slot| after[slot.index()] == self.owners[slot.index()])
    }

    /// Returns the minimum moves over all feasible assignments.
    fn fewest(&self, indexed: &IndexedInput<'_>, bands: &LoadBands) -> Option<u32> {
        let shards = u16::try_from(self.shards.len()).unwrap();
        let mut after = vec![0_u16; self.owners.len()];
        let mut fewest: Option<u32> = None;
        loop {
            let moves = self.moves(&after);
            if fewest.is_none_or(|least| moves < least) && self.is_feasible(indexed, bands, &after) {
                fewest = Some(moves);
            }
            let Some(slot) = after.iter().position(|owner| owner + 1 < shards) else { return fewest };
            after[slot] += 1;
            after[..slot].fill(0);
        }
    }
}

/// A shard that gives up a large slot gains room for slots from other shards. A lower bound that ignored this would be
/// 5 moves, although 4 suffice.
#[test]
fn bound_allows_for_slots_that_a_donor_receives() {
    let (owners, loads) = ([2, 2, 1, 1, 0, 2, 0, 2], [37, 16, 40, 39, 8, 6, 6, 3]);
    let table = SmallTable::of(&[1, 2, 1], &owners, &loads, Tolerance(0));
    let indexed = table.indexed();
    let ranking = Ranking::new(&indexed, &table.loads);
    let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
    assert_eq!((&bands.lo[..], &bands.hi[..]), (&[38, 77, 38][..], &[39, 78, 39][..]));
    assert_eq!(table.fewest(&indexed, &bands), Some(4));
    assert!(Bound::of(&indexed, &table.loads, &ranking, &bands).moves <= 4);
}

/// The hottest slot fits only on the shard of weight 2, which the unassigned slot would otherwise fill.
#[test]
fn slot_that_fits_only_one_shard_is_placed_first() {
    let table = SmallTable::of(&[2, 1], &[0, 2, 1, 0], &[4, 35, 53, 4], Tolerance(200_000));
    let indexed = table.indexed();
    let ranking = Ranking::new(&indexed, &table.loads);
    let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
    let after = search::owners(&indexed, &table.loads, &ranking, &bands, 0);
    assert!(table.is_feasible(&indexed, &bands, &after), "{after:?}");
    assert_eq!((table.fewest(&indexed, &bands), table.moves(&after)), (Some(1), 1));
}

/// Moving any one of the first four slots balances the shards, so the search must pick the one with the least load.
#[test]
fn coldest_sufficient_slot_is_moved() {
    let table = SmallTable::of(&[1, 1], &[0, 0, 0, 0, 0, 1, 1], &[50, 30, 25, 20, 15, 30, 30], Tolerance(200_000));
    let indexed = table.indexed();
    let ranking = Ranking::new(&indexed, &table.loads);
    let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
    assert_eq!((&bands.lo[..], &bands.hi[..]), (&[80, 80][..], &[120, 120][..]));
    let after = search::owners(&indexed, &table.loads, &ranking, &bands, 1);
    assert_eq!(after, [0, 0, 0, 1, 0, 1, 1]);
}

/// The lower bound must never exceed the optimum. The inputs are deterministic, so the test also checks how often the
/// bound and the plan equal the optimum.
#[test]
fn load_search_and_bound_are_near_exhaustive_optimum() {
    let mut rng = Rng(0x9E37_79B9_7F4A_7C15);
    let (mut reachable, mut missed, mut fewest, mut worst, mut exact) = (0_u32, 0_u32, 0_u32, 0_u32, 0_u32);
    let tables = cases(4000);
    for _ in 0..tables {
        let table = SmallTable::random(&mut rng);
        let indexed = table.indexed();
        let ranking = Ranking::new(&indexed, &table.loads);
        let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
        let bound = Bound::of(&indexed, &table.loads, &ranking, &bands).moves;
        let after = search::owners(&indexed, &table.loads, &ranking, &bands, bound);
        let context = || format!("{:?} {:?} {:?} {:?}", table.owners, table.loads, table.bounds, table.tolerance);
        let reached = table.is_feasible(&indexed, &bands, &after);
        let Some(least) = table.fewest(&indexed, &bands) else {
            assert!(!reached, "{}", context());
            continue;
        };
        assert!(bound <= least, "bound {bound}, but {least} moves are enough: {}", context());
        reachable += 1;
        exact += u32::from(bound == least);
        if reached {
            let above = table.moves(&after) - least;
            fewest += u32::from(above == 0);
            worst = worst.max(above);
        } else {
            missed += 1;
        }
    }
    // For 4000 tables, the counters were: `reachable` 3273, `missed` 65, `fewest` 3186 and `worst` 2.
    assert!(
        reachable > tables * 3 / 4 && missed * 25 < reachable,
        "the search failed on {missed} of {reachable} solvable tables"
    );
    assert!(
        fewest * 100 > (reachable - missed) * 98 && worst <= 2,
        "{fewest} plans are minimal, and the worst plan has {worst} extra moves"
    );
    assert!(exact * 3 > reachable * 2, "the bound is exact on {exact} of {reachable}");
}

/// The tolerance floor is a lower bound on the load tolerance that any assignment can meet. The test does not require
/// it to be exact, because deciding whether an assignment attains it is as hard as bin packing.
#[test]
fn no_assignment_beats_the_tolerance_floor() {
    let mut rng = Rng(7);
    let (mut unbalanced, mut exact) = (0, 0);
    for _ in 0..400 {
        let table = SmallTable::random(&mut rng);
        let indexed = table.indexed();
        let ranking = Ranking::new(&indexed, &table.loads);
        let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
        let floor = bands.fair_shares.floor(&indexed, &table.loads, &ranking);
        let nearest = table.nearest();
        assert!(u128::from(floor.0) <= nearest, "{floor:?}, but {nearest} ppm: {:?} {:?}", table.loads, table.bounds);
        unbalanced += u32::from(nearest > 50_000);
        exact += u32::from(nearest > 50_000 && nearest - u128::from(floor.0) <= 1);
    }
    assert!(exact * 10 > unbalanced * 7, "{exact} of {unbalanced}");
}

#[test]
fn contiguous_layout_preserves_feasibility() {
    let (mut rng, mut changed) = (Rng(7), 0);
    for case in 0..1000 {
        let table = SmallTable::random(&mut rng);
        let indexed = table.indexed();
        let ranking = Ranking::new(&indexed, &table.loads);
        let bands = LoadBands::new(&indexed, &table.loads, &ranking, table.tolerance);
        let bound = Bound::of(&indexed, &table.loads, &ranking, &bands).moves;
        let baseline = search::owners(&indexed, &table.loads, &ranking, &bands, bound);
        let after = contiguous::owners(&indexed, &table.loads, &bands, &baseline);
        assert!(!after.contains(&indexed.no_owner), "case {case}");
        if after != baseline && table.is_feasible(&indexed, &bands, &baseline) {
            changed += 1;
            assert!(table.is_feasible(&indexed, &bands, &after), "case {case}");
            assert!(after.chunk_by(PartialEq::eq).count() < baseline.chunk_by(PartialEq::eq).count(), "case {case}");
        }
    }
    assert!(changed > 20, "only {changed} layouts changed");
}
