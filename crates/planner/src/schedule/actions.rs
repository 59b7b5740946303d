//! Splits the slots that change owner into *steps*, and orders them. Each step becomes one action of the plan.
//!
//! A step has at most `slots_per_move` slots with the same source and target shard. A rollout can be stopped at any
//! time, so the steps with the highest *gain* come first: those from lost or draining shards, and then those that
//! improve the balance most. Owners are shard indexes, and `before` and `after` give the owner of each slot.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slotkeeper_core::domain::differing_owners;

use crate::model::gain::{ApproximateGains, EXACT_PAIRS_MAX, ExactGains, GainInput, Gains};

/// An inclusive range of slot numbers.
pub(crate) type SubRange = (u32, u32);

/// A transfer of at most `slots_per_move` slots between two shards. Each step becomes one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The index of the source shard. If the slots are unassigned, this equals the number of shards.
    pub from: u16,
    /// The index of the target shard.
    pub to: u16,
    /// The slot ranges to move, ascending and disjoint.
    pub sub_ranges: Vec<SubRange>,
}

/// Returns the steps that turn `before` into `after`, with the highest gain first.
///
/// `counts` has each shard's number of slots in `before`. `scale` has what a gain is measured against: each shard's
/// ideal slot count, its weight, and how urgently it must give up slots. Exact gains are too slow for more than
/// `EXACT_PAIRS_MAX` pairs of source and target, so such plans are ordered by an approximation.
pub(crate) fn steps(
    before: &[u16],
    after: &[u16],
    counts: &[u32],
    slots_per_step: u32,
    scale: &GainInput<'_>,
) -> Vec<Step> {
    let steps = split_into_steps(before, after, slots_per_step);
    let has_few_pairs = steps.chunk_by(is_same_pair).nth(EXACT_PAIRS_MAX).is_none();
    if has_few_pairs {
        order_by_gain(steps, ExactGains { scale, counts: counts.to_vec() })
    } else {
        order_by_gain(steps, ApproximateGains::new(scale, counts))
    }
}

fn is_same_pair(a: &Step, b: &Step) -> bool {
    (a.from, a.to) == (b.from, b.to)
}

/// Orders `steps` greedily: repeatedly takes the next step of the (source, target) pair that improves the balance most.
/// Ties go to the pair that comes first in `steps`.
fn order_by_gain<G: Gains>(mut steps: Vec<Step>, mut gains: G) -> Vec<Step> {
    // The heap has one entry per pair: its gain, and the index of its next step. `Reverse` lets the lower index win a
    // tie.
    let mut queue: BinaryHeap<(G::Gain, Reverse<usize>)> = BinaryHeap::new();
    let mut first = 0;
    for pair in steps.chunk_by(is_same_pair) {
        queue.push((gains.of(pair[0].from, pair[0].to), Reverse(first)));
        first += pair.len();
    }
    let mut ordered = Vec::with_capacity(steps.len());
    while let Some((cached, Reverse(at))) = queue.pop() {
        let from = steps[at].from;
        let to = steps[at].to;
        // Steps of other pairs may have changed this pair's shards since it was queued. That can only lower its gain,
        // because gains decrease as the shards approach balance. So if the top entry's gain is still accurate
        // (`is_fresh`), no other entry can be better. Otherwise, requeue it.
        let current = gains.of(from, to);
        if !G::is_fresh(cached, current) {
            queue.push((current, Reverse(at)));
            continue;
        }
        let sub_ranges = std::mem::take(&mut steps[at].sub_ranges);
        gains.transfer(from, to, sub_ranges.iter().map(|(first, last)| last - first + 1).sum());
        ordered.push(Step { from, to, sub_ranges });
        if steps.get(at + 1).is_some_and(|next| is_same_pair(&steps[at], next)) {
            queue.push((gains.of(from, to), Reverse(at + 1)));
        }
    }
    ordered
}

/// Returns the steps grouped by (source, target) pair, without ordering them by gain. Plans that balance load instead
/// of slot counts use this, and apply their own order.
pub(crate) fn pairs(before: &[u16], after: &[u16], slots_per_step: u32) -> Vec<Vec<Step>> {
    let mut pairs: Vec<Vec<Step>> = Vec::new();
    for step in split_into_steps(before, after, slots_per_step) {
        match pairs.last_mut() {
            Some(pair) if is_same_pair(&pair[0], &step) => pair.push(step),
            _ => pairs.push(vec![step]),
        }
    }
    pairs
}

/// Returns the steps sorted by source, target and slot.
fn split_into_steps(before: &[u16], after: &[u16], slots_per_step: u32) -> Vec<Step> {
    let changes = changes(before, after);
    let mut steps: Vec<Step> = Vec::with_capacity(changes.len());
    // How many more slots the last step can take. It takes none of another pair of shards.
    let mut capacity = 0;
    for (from, to, (mut first, last)) in changes {
        if steps.last().is_some_and(|step| (step.from, step.to) != (from, to)) {
            capacity = 0;
        }
        while first <= last {
            // Fill the last step if it has room, and otherwise begin a new one. A long range thus spans several steps.
            let count = if capacity == 0 { slots_per_step } else { capacity }.min(last - first + 1);
            let sub_range = (first, first + count - 1);
            if capacity > 0
                && let Some(step) = steps.last_mut()
            {
                step.sub_ranges.push(sub_range);
            } else {
                steps.push(Step { from, to, sub_ranges: vec![sub_range] });
                capacity = slots_per_step;
            }
            first += count;
            capacity -= count;
        }
    }
    steps
}

/// Returns the maximal ranges that change owner, sorted by source and target.
fn changes(before: &[u16], after: &[u16]) -> Vec<(u16, u16, SubRange)> {
    let number = |slot: usize| u32::try_from(slot).expect("a slot number is below 16384");
    let mut changes = Vec::new();
    let mut next = 0;
    // `differing_owners` yields the positions at which the slices differ. The first is the number of slots to skip.
    while let Some(unchanged) = differing_owners(&before[next..], &after[next..]).next() {
        let first = next + unchanged;
        let pair = (before[first], after[first]);
        let group = before[first..].iter().zip(&after[first..]).take_while(|(from, to)| (**from, **to) == pair);
        next = first + group.count();
        changes.push((pair.0, pair.1, (number(first), number(next - 1))));
    }
    changes.sort_unstable();
    changes
}
