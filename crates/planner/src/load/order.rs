//! Orders the moves of a plan that balances load, so that a plan which is stopped halfway has done the most useful
//! part.
//!
//! As in `schedule`, each step becomes one action of the plan. Steps with the most urgent source, such as a lost or
//! draining shard, come first. Among those, the next step is the one that reduces the imbalance Σ(load − share)²/weight
//! fastest. With equal weights and shares of 100, a step from a shard at 150 to one at 60 thus precedes an equally
//! large step from 110 to 95.
//!
//! A priority queue holds the next step of each pair of shards.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::bands::LoadBands;
use crate::model::gain::Urgency;
use crate::model::index::IndexedInput;
use crate::schedule::actions::{Step, steps_by_pair};

/// Splits the moves from the current slot owners to `after` into steps of at most `slots_per_step` slots, and returns
/// the steps in execution order.
///
/// Shards are identified by their index in `indexed`, the planner's input. `indexed.owners` and `after` have the shard
/// of each slot before and after the plan, and `slot_loads` has each slot's load. Of `bands`, only `share` is used,
/// which has each shard's share.
pub(super) fn steps(
    indexed: &IndexedInput<'_>,
    slot_loads: &[u64],
    bands: &LoadBands,
    after: &[u16],
    slots_per_step: u32,
) -> Vec<Step> {
    let mut shard_loads = indexed.sum_loads(slot_loads, &indexed.owners);
    let mut pairs = steps_by_pair(&indexed.owners, after, &|from| indexed.limit_action(from, slots_per_step));
    let gain = |shard_loads: &[u64], step: &Step| Gain::of(indexed, slot_loads, bands, shard_loads, step);
    let mut queue = BinaryHeap::with_capacity(pairs.len());
    for (pair, steps) in pairs.iter_mut().enumerate() {
        // The steps are taken from the end of the list.
        steps.reverse();
        queue.push((gain(&shard_loads, &steps[steps.len() - 1]), Reverse(pair)));
    }
    let mut ordered = Vec::new();
    while let Some((queued_gain, Reverse(pair))) = queue.pop() {
        let steps = &mut pairs[pair];
        let step = steps.last().expect("a source and target pair is queued only while it has steps left");
        let current = gain(&shard_loads, step);
        // A step's gain (how much it reduces the imbalance) falls as other steps balance its shards. If the gain has
        // fallen since the step was queued, requeue the step, because another may now be better.
        if current < queued_gain {
            queue.push((current, Reverse(pair)));
            continue;
        }
        let amount = moved_load(slot_loads, step);
        // `no_owner` is the source of unassigned slots. It is not a shard, and has no load to reduce.
        if step.from != indexed.no_owner {
            shard_loads[usize::from(step.from)] -= amount;
        }
        shard_loads[usize::from(step.to)] += amount;
        ordered.push(steps.pop().expect("`steps.last()` returned a step above"));
        if let Some(next) = steps.last() {
            queue.push((gain(&shard_loads, next), Reverse(pair)));
        }
    }
    ordered
}

fn moved_load(slot_loads: &[u64], step: &Step) -> u64 {
    step.spans.iter().flat_map(|span| &slot_loads[span.first as usize..=span.last as usize]).sum()
}

/// The priority of a step; higher runs first. Compares how urgently slots must leave the source shard, and then how
/// much the step reduces the imbalance Σ(load − share)²/weight per unit of load moved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Gain(Urgency, i128);

impl Gain {
    fn of(indexed: &IndexedInput<'_>, slot_loads: &[u64], bands: &LoadBands, shard_loads: &[u64], step: &Step) -> Self {
        let moved = i128::from(moved_load(slot_loads, step));
        let deviation = |shard: usize| i128::from(shard_loads[shard]) - i128::from(bands.share[shard]);
        let weight = |shard: usize| i128::from(indexed.bounds[shard].weight.max(1));
        // Let `d` be a shard's load minus its share. Moving load `a` raises the target's `d²` by `a·(2d + a)` and
        // lowers the source's by `a·(2d − a)`. The gain is per unit of load, so `cost` and `saved` omit the factor `a`.
        // Deviations are below 2^54, so the products cannot overflow.
        let to = usize::from(step.to);
        let cost = 2 * deviation(to) + moved;
        if step.from == indexed.no_owner {
            // The slots are unassigned, so only the target's term changes.
            return Self(Urgency::Unserved, (-cost).div_euclid(weight(to)));
        }
        let from = usize::from(step.from);
        let saved = 2 * deviation(from) - moved;
        // The gain is `saved / weight(from) − cost / weight(to)`, computed over a common denominator.
        let gain = saved * weight(to) - cost * weight(from);
        Self(indexed.urgency(from), gain.div_euclid(weight(from) * weight(to)))
    }
}
