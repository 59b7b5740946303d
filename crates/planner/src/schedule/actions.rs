//! Splits the slots that change owner into steps, each of which becomes one action of the plan.
//!
//! With 100 slots per step, moving the slots 0-59 and 200-289 from one shard to another takes two steps:
//! `[0-59, 200-239]` and `[240-289]`.
//!
//! A rollout can be stopped at any time, so the steps with the highest gain come first: those from lost or draining
//! shards, and then those that improve the balance most.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use slotkeeper_core::domain::differing_owners;

use crate::model::gain::{ApproximateGains, ExactGains, GainInput, Gains};

/// Exact gains are too slow for more pairs of source and target than this.
const EXACT_PAIRS_MAX: usize = 256;

/// A transfer of slots between two shards. Each step becomes one action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Step {
    /// The index of the source shard. If the slots are unassigned, this equals the number of shards.
    pub from: u16,
    /// The index of the target shard.
    pub to: u16,
    /// The slot ranges to move, ascending and disjoint.
    pub spans: Vec<Span>,
}

impl Step {
    pub fn slot_count(&self) -> u32 {
        self.spans.iter().map(|span| span.last - span.first + 1).sum()
    }
}

/// An inclusive range of slot numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub first: u32,
    pub last: u32,
}

/// Returns the steps that turn `before` into `after`, with the highest gain first. Both give the shard index of each
/// slot. `counts` has each shard's number of slots in `before`. `slots_per_step` returns the limit for a source.
pub(crate) fn steps(
    before: &[u16],
    after: &[u16],
    counts: &[u32],
    slots_per_step: &dyn Fn(u16) -> u32,
    input: &GainInput<'_>,
) -> Vec<Step> {
    let steps = split_into_steps(before, after, slots_per_step);
    let pair_count = steps.chunk_by(is_same_pair).count();
    if pair_count <= EXACT_PAIRS_MAX {
        order_by_gain(steps, ExactGains::new(input, counts))
    } else {
        order_by_gain(steps, ApproximateGains::new(input, counts))
    }
}

/// Returns the same steps as [`steps`], but grouped by (source, target) pair, for a caller that orders them itself.
pub(crate) fn steps_by_pair(before: &[u16], after: &[u16], slots_per_step: &dyn Fn(u16) -> u32) -> Vec<Vec<Step>> {
    let mut pairs: Vec<Vec<Step>> = Vec::new();
    for step in split_into_steps(before, after, slots_per_step) {
        match pairs.last_mut() {
            Some(pair) if is_same_pair(&pair[0], &step) => pair.push(step),
            _ => pairs.push(vec![step]),
        }
    }
    pairs
}

fn is_same_pair(a: &Step, b: &Step) -> bool {
    (a.from, a.to) == (b.from, b.to)
}

/// Returns the steps sorted by source, target and slot.
fn split_into_steps(before: &[u16], after: &[u16], slots_per_step: &dyn Fn(u16) -> u32) -> Vec<Step> {
    let changes = list_changes(before, after);
    let mut steps: Vec<Step> = Vec::with_capacity(changes.len());
    let mut room_in_last_step = 0;
    for OwnerChange { from, to, span } in changes {
        let mut first = span.first;
        while first <= span.last {
            let continues_pair = steps.last().is_some_and(|step| step.from == from && step.to == to);
            if !continues_pair || room_in_last_step == 0 {
                steps.push(Step { from, to, spans: Vec::with_capacity(1) });
                room_in_last_step = slots_per_step(from);
            }
            let count = room_in_last_step.min(span.last - first + 1);
            let step = steps.last_mut().expect("the pair has a step by now");
            step.spans.push(Span { first, last: first + count - 1 });
            first += count;
            room_in_last_step -= count;
        }
    }
    steps
}

/// A longest run of consecutive slots that all go from one shard to one other.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct OwnerChange {
    from: u16,
    to: u16,
    span: Span,
}

/// Returns the changes sorted by source, target and slot.
fn list_changes(before: &[u16], after: &[u16]) -> Vec<OwnerChange> {
    let number = |slot: usize| u32::try_from(slot).expect("a slot number is below 16384");
    let mut changes = Vec::new();
    let mut next = 0;
    while let Some(offset_of_change) = differing_owners(&before[next..], &after[next..]).next() {
        let first = next + offset_of_change;
        let (from, to) = (before[first], after[first]);
        let owners = before[first..].iter().zip(&after[first..]);
        let length = owners.take_while(|(old, new)| **old == from && **new == to).count();
        next = first + length;
        changes.push(OwnerChange { from, to, span: Span { first: number(first), last: number(next - 1) } });
    }
    changes.sort_unstable();
    changes
}

/// Repeatedly takes the next step of the (source, target) pair with the highest gain. The steps of a pair must be
/// adjacent in `steps`. Ties go to the pair that comes first.
fn order_by_gain<G: Gains>(mut steps: Vec<Step>, mut gains: G) -> Vec<Step> {
    // One entry per pair: its gain, and the index of its next step.
    let mut queue: BinaryHeap<(G::Gain, Reverse<usize>)> = BinaryHeap::new();
    let mut first_of_pair = 0;
    for pair in steps.chunk_by(is_same_pair) {
        queue.push((gains.of(pair[0].from, pair[0].to), Reverse(first_of_pair)));
        first_of_pair += pair.len();
    }
    let mut ordered = Vec::with_capacity(steps.len());
    while let Some((queued_gain, Reverse(index))) = queue.pop() {
        let Step { from, to, .. } = steps[index];
        // Steps of other pairs can only lower a queued gain, as the shards approach balance. A top entry whose gain
        // has not fallen is therefore the best.
        let current_gain = gains.of(from, to);
        if G::has_fallen(queued_gain, current_gain) {
            queue.push((current_gain, Reverse(index)));
            continue;
        }
        let step = Step { from, to, spans: std::mem::take(&mut steps[index].spans) };
        gains.transfer(from, to, step.slot_count());
        let pair_has_more_steps = steps.get(index + 1).is_some_and(|next| is_same_pair(&step, next));
        if pair_has_more_steps {
            queue.push((gains.of(from, to), Reverse(index + 1)));
        }
        ordered.push(step);
    }
    ordered
}
