//! Raises the lower bound on slot moves by best-first branch and bound (Land and Doig, 1960).
//!
//! The bounds in the `bound` module treat load as divisible, so they are least accurate for the largest slots. This
//! search therefore tries each possible owner for those slots, and computes a bound for each resulting subproblem, or
//! *case*. The queued cases always cover every feasible assignment, apart from swaps of identical slots, so the lowest
//! of their bounds holds for every plan.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slotkeeper_core::domain::Slot;

use crate::load::assignment::Assignment;
use crate::load::bound::Bound;
use crate::load::bound::input::BoundInput;
use crate::load::bound::lagrangian::ChargeCache;
use crate::load::ranking::Ranking;
use crate::model::index::IndexedInput;

/// The default work budget of a search, in units of about 0.5 µs. Each subproblem uses one unit per shard, one per slot
/// that forces extra moves on its receiver, and the `*_COST` amounts below. Counting work instead of time keeps results
/// deterministic.
pub(crate) const EFFORT: usize = 200_000;
const FULL_BOUND_COST: usize = 2_500;
const CLONE_COST: usize = 60;
const PLACE_COST: usize = 15;

/// The maximum number of subproblems to explore. The verifier has to repeat them to check the bound.
const CASES_MAX: u32 = 4000;

/// The best lower bound on moves proven so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProvenBound {
    pub moves: u32,
    /// The number of branch-and-bound subproblems that were explored to prove `moves`.
    pub cases: u32,
}

/// A subproblem in which some slots are fixed at their final owners.
#[derive(Clone)]
struct Table<'a> {
    indexed: IndexedInput<'a>,
    ranking: Ranking,
    /// How many of the slots that this subproblem has placed are on a different shard than in the input.
    moved: u32,
}

impl Table<'_> {
    /// Pins `slot`, subtracts its load from its current owner, and returns that owner.
    fn remove_slot(&mut self, slot: u16, load: u64) -> u16 {
        let from = self.indexed.owners[usize::from(slot)];
        self.indexed.pinned.insert(Slot::at(usize::from(slot)));
        self.ranking.remove_slot(slot, load, from);
        from
    }

    fn place(&mut self, slot: u16, load: u64, to: u16) {
        let from = self.remove_slot(slot, load);
        self.ranking.load[usize::from(to)] += load;
        self.indexed.owners[usize::from(slot)] = to;
        self.indexed.counts[usize::from(to)] += 1;
        self.moved += u32::from(from != to && from != self.indexed.no_owner);
        match self.indexed.counts.get_mut(usize::from(from)) {
            Some(count) => *count -= 1,
            None => self.indexed.unassigned -= 1,
        }
    }
}

/// A subproblem in the search queue: the owners chosen for the largest slots, and the lower bound on moves that follows
/// from them. The case with the lowest bound is explored first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Case {
    moves: Reverse<u32>,
    /// Whether `moves` includes the slower `Bound::without_arrivals`. A new case has only the fast Lagrangian bound.
    has_full_bound: bool,
    owners: Vec<u16>,
}

impl ProvenBound {
    /// Raises this lower bound until it reaches `enough` moves or `budget` units of work are spent. `assignment` must
    /// be a feasible solution, so the bound never exceeds its move count.
    pub fn tighten(&mut self, assignment: &Assignment<'_>, ranking: &Ranking, enough: u32, budget: usize) {
        let indexed = assignment.indexed;
        let loads = assignment.loads;
        let bands = assignment.bands;
        let found = assignment.moves();
        let load = |slot: u16| loads[usize::from(slot)];
        let movable = |slot: &u16| !indexed.pinned.contains(Slot::at(usize::from(*slot)));
        // Slots without load cannot affect the bound.
        let hottest: Vec<u16> =
            ranking.slots.iter().copied().take_while(|&slot| load(slot) > 0).filter(movable).collect();
        let root = Table { indexed: indexed.clone(), ranking: ranking.clone(), moved: 0 };
        let mut cases =
            BinaryHeap::from([Case { moves: Reverse(self.moves), has_full_bound: true, owners: Vec::new() }]);
        let mut effort = 0;
        let mut explored = 0;
        while let Some(case) = cases.pop() {
            let Reverse(least) = case.moves;
            if least > self.moves {
                *self = Self { moves: least.min(found), cases: explored };
            }
            let costs = if case.has_full_bound { indexed.shards.len().pow(2) } else { FULL_BOUND_COST };
            let next = hottest.get(case.owners.len()).filter(|_| least < enough && effort + costs <= budget);
            let Some(&slot) = next else { return };
            effort += CLONE_COST + PLACE_COST * case.owners.len();
            let mut table = root.clone();
            hottest.iter().zip(&case.owners).for_each(|(&slot, &owner)| table.place(slot, load(slot), owner));
            if !case.has_full_bound {
                effort += FULL_BOUND_COST;
                let full_bound = table.moved + Bound::without_arrivals(&table.indexed, loads, &table.ranking, bands);
                cases.push(Case { moves: Reverse(least.max(full_bound)), has_full_bound: true, ..case });
                continue;
            }
            let from = table.remove_slot(slot, load(slot));
            let cache = ChargeCache::new(&BoundInput::new(&table.indexed, loads, &table.ranking, bands));
            // Slots with the same load and original owner are interchangeable. To avoid exploring equivalent cases,
            // give this slot no lower shard index than the previous such slot.
            let before = case.owners.len().checked_sub(1).map(|at| hottest[at]);
            let is_symmetric =
                |before: &u16| load(*before) == load(slot) && indexed.owners[usize::from(*before)] == from;
            let first = before.filter(is_symmetric).map_or(0, |_| case.owners[case.owners.len() - 1]);
            let open = (first..).take_while(|owner| usize::from(*owner) < indexed.shards.len());
            for owner in open.filter(|owner| assignment.is_weighted(usize::from(*owner))) {
                let colocated = hottest.iter().zip(&case.owners).filter(|(_, other)| **other == owner);
                let fixed_load: u64 = colocated.map(|(&slot, _)| load(slot)).sum();
                if fixed_load + load(slot) > bands.hi[usize::from(owner)] {
                    continue;
                }
                table.ranking.load[usize::from(owner)] += load(slot);
                let moved = table.moved + u32::from(from != owner && from != indexed.no_owner);
                // Compute only the Lagrangian bound for now. It is the fastest lower bound, and usually the highest
                // when slots are large.
                let input = BoundInput::new(&table.indexed, loads, &table.ranking, bands);
                let (quick, priced) = cache.total_after_change(&input, usize::from(owner));
                table.ranking.load[usize::from(owner)] -= load(slot);
                effort += indexed.shards.len() + priced;
                if effort > budget || explored == CASES_MAX {
                    return;
                }
                let owners = case.owners.iter().copied().chain([owner]).collect();
                cases.push(Case { moves: Reverse(least.max(moved + quick)), has_full_bound: false, owners });
                explored += 1;
            }
        }
    }
}
