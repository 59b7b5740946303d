//! Helps an overloaded shard by forcing one of its slots onto a shard that has no room for it. That shard then passes
//! smaller slots on. The technique is known as an ejection chain.
//!
//! For example, each shard may have a load of `90..=110`. A has two slots of 60, and B and C have 90 each in small
//! slots. Neither has room for 60, but B can take such a slot if it then gives small ones to A and C.

use super::greedy;
use crate::load::assignment::{Assignment, Cost};

/// How many overloaded shards, slots and receivers are tried for one improvement. Each combination costs a greedy
/// search, so these numbers limit the planning time.
const SHARDS_TRIED: usize = 4;
const SLOTS_TRIED: usize = 4;
const RECEIVERS_TRIED: usize = 3;

const IMPROVEMENTS_MAX: u32 = 40;

/// More unbalanced shards than this are a sign that the slots are too large for the tolerance.
const UNBALANCED_MAX: usize = 100;

/// Forces moves as long as that lowers the assignment's cost.
pub(super) fn balance(assignment: &mut Assignment<'_>) {
    let unbalanced = assignment.overloaded.len() + assignment.underloaded.len();
    // This step would be slow in these cases, so leave them to simulated annealing.
    if unbalanced > UNBALANCED_MAX || assignment.has_many_shards() {
        return;
    }
    for _ in 0..IMPROVEMENTS_MAX {
        let mut worst_shards = assignment.list_overloaded().into_iter().take(SHARDS_TRIED);
        let Some(best) = worst_shards.find_map(|from| find_best_attempt(assignment, from)) else { return };
        force_move(assignment, best.slot, best.to);
    }
}

/// A forced move and the cost that it leads to. The lowest is the best.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Attempt {
    cost: Cost,
    slot: u16,
    to: usize,
}

/// Tries the largest slots of `from` on several receivers, and undoes each attempt. Returns the best one, unless it is
/// no better than doing nothing.
fn find_best_attempt(assignment: &mut Assignment<'_>, from: usize) -> Option<Attempt> {
    let slots = list_largest_slots(assignment, from);
    let receivers = list_receivers(assignment, from);
    let cost_before = assignment.cost();
    let checkpoint = assignment.checkpoint();
    let mut attempts = Vec::new();
    for &slot in &slots {
        for &to in &receivers {
            force_move(assignment, slot, to);
            attempts.push(Attempt { cost: assignment.cost(), slot, to });
            assignment.roll_back(checkpoint);
        }
    }
    attempts.into_iter().min().filter(|best| best.cost < cost_before)
}

fn force_move(assignment: &mut Assignment<'_>, slot: u16, to: usize) {
    assignment.transfer(slot, to);
    greedy::balance(assignment);
}

fn list_largest_slots(assignment: &Assignment<'_>, shard: usize) -> Vec<u16> {
    let mut slots = assignment.received[shard].clone();
    slots.extend(assignment.unmoved[shard].iter().rev().take(SLOTS_TRIED));
    slots.sort_unstable();
    slots.iter().rev().take(SLOTS_TRIED).map(|entry| entry.slot).collect()
}

/// Returns the shards that can make the most room for a slot of `from`: those with the least load left if they gave
/// away all of their unmoved slots.
fn list_receivers(assignment: &Assignment<'_>, from: usize) -> Vec<usize> {
    let mut receivers = Vec::new();
    for to in 0..assignment.shard_count() {
        if to != from && assignment.may_take(to).is_some() {
            let load_left = assignment.shard_loads[to] - assignment.unmoved_load(to);
            receivers.push((load_left, to));
        }
    }
    receivers.sort_unstable();
    receivers.into_iter().take(RECEIVERS_TRIED).map(|(_, to)| to).collect()
}
