//! Finds the most even slot counts that moves to or from the shards in a plan's *scope* can reach.
//!
//! Shards above their share are donors, and those below it are receivers. A move needs one of its two shards to be in
//! scope. The cost is Σd²/w, where `d` is the distance of a slot count from `⌊q⌋..=⌈q⌉`. This is a flow problem with
//! convex costs, which successive shortest paths solve (Ahuja, Magnanti and Orlin, "Network Flows", section 14.3).

use std::cmp::{Ordering, Reverse};
use std::collections::BinaryHeap;

use slotkeeper_core::domain::ShardId;

use super::index::IndexedInput;

/// Returns whether each shard is in scope: it has changed, is empty, or violates its bounds, as a draining shard does.
/// The last entry stands for the unassigned slots, which are always in scope.
pub(crate) fn mark_shards(indexed: &IndexedInput<'_>, changed: &[ShardId]) -> Vec<bool> {
    let shards = indexed.counts.iter().zip(&indexed.bounds);
    let shards = shards.map(|(count, bounds)| *count == 0 || !(bounds.lb..=bounds.ub).contains(count));
    let mut scope: Vec<bool> = shards.chain([true]).collect();
    for index in changed.iter().filter_map(|id| indexed.shards.binary_search_by(|shard| shard.id.cmp(id)).ok()) {
        scope[index] = true;
    }
    scope
}

/// The benefit of a step: first the violations of bounds that it removes, then the saved cost `num / den`.
#[derive(Clone, Copy, Debug)]
struct Gain {
    violations: u8,
    num: i128,
    den: i128,
}

impl Gain {
    const ZERO: Self = Self { violations: 0, num: 0, den: 1 };

    const fn plus(self, other: Self) -> Self {
        let num = self.num * other.den + other.num * self.den;
        Self { violations: self.violations + other.violations, num, den: self.den * other.den }
    }
}

impl Ord for Gain {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.violations, self.num * other.den).cmp(&(other.violations, other.num * self.den))
    }
}

impl PartialOrd for Gain {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Gain {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Gain {}

/// A shard with the gain of its next step. Among equal gains, the lowest index comes first.
type Candidate = (Gain, Reverse<usize>);

/// Returns the slot counts with the lowest cost, and among them those with the fewest moves.
pub(crate) fn choose_counts(indexed: &IndexedInput<'_>, scope: &[bool]) -> Vec<u32> {
    let mut counts = indexed.counts.clone();
    counts.push(indexed.unassigned);
    // Index 1 has the shards in scope, and index 0 the others.
    let mut donors: [BinaryHeap<Candidate>; 2] = Default::default();
    let mut receivers: [BinaryHeap<Candidate>; 2] = Default::default();
    for (shard, &count) in counts.iter().enumerate() {
        let side = if is_donor(indexed, shard) { &mut donors } else { &mut receivers };
        side[usize::from(scope[shard])].extend(rate_step(indexed, shard, count));
    }
    // Each move with both shards in scope permits one with neither, because `reroute` exchanges their targets.
    let mut spare = 0;
    loop {
        let pairs = [(0, 0), (0, 1), (1, 0), (1, 1)].into_iter().filter(|(from, to)| spare + from + to > 0);
        let moves = pairs.filter_map(|(from, to): (usize, usize)| {
            Some((donors[from].peek()?.0.plus(receivers[to].peek()?.0), from, to))
        });
        let Some((_, from, to)) = moves.max().filter(|(gain, ..)| *gain > Gain::ZERO) else { break };
        spare = spare + from + to - 1;
        for (heap, step) in [(&mut donors[from], -1), (&mut receivers[to], 1)] {
            let (_, Reverse(shard)) = heap.pop().expect("the best move has a donor and a receiver");
            counts[shard] = counts[shard].saturating_add_signed(step);
            heap.extend(rate_step(indexed, shard, counts[shard]));
        }
    }
    counts.pop();
    counts
}

fn is_donor(indexed: &IndexedInput<'_>, shard: usize) -> bool {
    indexed.counts.get(shard).is_none_or(|count| indexed.shares.deviation(shard, *count) > 0)
}

/// Rates the next slot that a shard with `count` slots would give or receive. Returns `None` if it must stop.
fn rate_step(indexed: &IndexedInput<'_>, shard: usize, count: u32) -> Option<Candidate> {
    let Some(bounds) = indexed.bounds.get(shard) else {
        return (count > 0).then_some((Gain { violations: 1, ..Gain::ZERO }, Reverse(shard)));
    };
    let shares = &indexed.shares;
    let next = match shares.deviation(shard, indexed.counts[shard]).cmp(&0) {
        Ordering::Greater if count > bounds.lb => count - 1,
        Ordering::Less if count < bounds.ub => count + 1,
        _ => return None,
    };
    let cost = |count: u32| i128::from(count.abs_diff(count.clamp(shares.floor(shard), shares.ceil(shard)))).pow(2);
    let violations = u8::from(!(bounds.lb..=bounds.ub).contains(&count));
    Some((Gain { violations, num: cost(count) - cost(next), den: bounds.weight.max(1).into() }, Reverse(shard)))
}

/// Exchanges the new owners of moved slots until every move has a shard in scope. The same slots move, and the slot
/// counts, which must come from [`choose_counts`], stay the same.
pub(crate) fn reroute(indexed: &IndexedInput<'_>, mut after: Vec<u16>) -> Vec<u16> {
    let Some(scope) = &indexed.scope else { return after };
    let list_moves = |in_scope: bool| -> Vec<usize> {
        let moved = (0..after.len()).filter(|&slot| indexed.owners[slot] != after[slot]);
        let matches = |shard: u16| scope[usize::from(shard)] == in_scope;
        moved.filter(|&slot| matches(indexed.owners[slot]) && matches(after[slot])).collect()
    };
    for (outside, inside) in list_moves(false).into_iter().zip(list_moves(true)) {
        after.swap(outside, inside);
    }
    after
}
