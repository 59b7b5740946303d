//! Verifies that a plan limited by `max_moves` reaches the best balance possible with that many moves.
//!
//! The imbalance is a sum of convex per-shard terms, so a local optimum is also global. It suffices to show that
//! changing one donor, changing one receiver, or adding or removing one move gives no improvement.

use std::cmp::Ordering;

use super::bands::exact_balance_bound;
use super::share::Share;
use super::{Input, Replay, Violations};

/// How much adding or removing one slot on a shard improves the balance. A more urgent `class` always wins. Within a
/// class, the larger `num / den` wins.
#[derive(Clone, Copy)]
struct MarginalGain {
    class: Class,
    num: i128,
    den: i128,
}

/// Why a slot moves, the most urgent reason first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    LostShard,
    EmptiedShard,
    Balance,
}

impl MarginalGain {
    fn cmp(&self, other: &Self) -> Ordering {
        other.class.cmp(&self.class).then_with(|| (self.num * other.den).cmp(&(other.num * self.den)))
    }

    /// Whether a move is worthwhile, given the gain `self` at its source shard and the gain `taken` at its target.
    const fn improves(&self, taken: &Self) -> bool {
        !matches!(self.class, Class::Balance) || self.num * taken.den + taken.num * self.den > 0
    }
}

pub(super) fn check(input: &Input<'_>, replay: &Replay, shares: &[Share], max_moves: u32, violations: &mut Violations) {
    if max_moves >= exact_balance_bound(replay, shares) {
        return; // The plan must then reach exact balance, which the slot count checks verify.
    }
    // The gains of the last slot that each donor gave, and of the next one that each shard could have given.
    let mut given = Vec::new();
    let mut not_given = Vec::new();
    // Likewise, the gains of the last slot that each receiver took, and of the next one that each shard could have
    // taken.
    let mut taken = Vec::new();
    let mut not_taken = Vec::new();
    for (i, share) in shares.iter().enumerate() {
        let from = replay.count_before[i];
        let to = replay.count_after[i];
        // A shard that starts outside its bounds may stay there, because the budget may not suffice to fix that.
        let least = from.min(*share.bounds.start());
        let most = from.max(*share.bounds.end());
        let id = &input.shards[i].id;
        if !(least..=most).contains(&to) {
            violations.add(format_args!("{id} changes from {from} to {to} slots, outside its bounds {least}..={most}"));
        }
        let lost = input.lost.contains(id);
        let is_donor = to < from;
        let is_receiver = to > from;
        if is_donor {
            given.push(removal_gain(share, to + 1, lost));
        }
        if !is_receiver && to > least {
            not_given.push(removal_gain(share, to, lost));
        }
        if is_receiver {
            taken.push(addition_gain(share, to - 1));
        }
        if !is_donor && to < most {
            not_taken.push(addition_gain(share, to));
        }
    }
    // The plan is not optimal if its least useful choice is worse than the best one that it has skipped.
    let worst = |chosen: &[MarginalGain]| chosen.iter().copied().min_by(MarginalGain::cmp);
    let best = |skipped: &[MarginalGain]| skipped.iter().copied().max_by(MarginalGain::cmp);
    let is_suboptimal = |chosen: &[MarginalGain], skipped: &[MarginalGain]| {
        worst(chosen).zip(best(skipped)).is_some_and(|(chosen, skipped)| chosen.cmp(&skipped).is_lt())
    };
    if is_suboptimal(&given, &not_given) {
        violations.add("budget: a different donor would improve the balance more");
    }
    if is_suboptimal(&taken, &not_taken) {
        violations.add("budget: a different receiver would improve the balance more");
    }
    let moved = replay.moved;
    let improves = |pair: (MarginalGain, MarginalGain)| pair.0.improves(&pair.1);
    if moved > max_moves {
        violations.add(format_args!("budget usage: {moved} moves exceed the limit of {max_moves}"));
    }
    if moved < max_moves && best(&not_given).zip(best(&not_taken)).is_some_and(improves) {
        violations.add(format_args!(
            "budget usage: {moved} of {max_moves} moves used, but another would improve the balance"
        ));
    }
    // The least useful move pairs the worst slot given with the worst slot taken.
    let last_move_improves = worst(&given).zip(worst(&taken)).is_some_and(improves);
    if moved > 0 && !last_move_improves {
        violations.add(format_args!("budget usage: the last of {moved} moves does not improve the balance"));
    }
}

/// Returns how much the balance improves when the shard goes from `count` to `count - 1` slots.
///
/// With `d = count − share`, the shard's term of the imbalance falls by `(2d − 1) / weight`. `Share::deviation` returns
/// `d` multiplied by `share.den`.
fn removal_gain(share: &Share, count: u32, lost: bool) -> MarginalGain {
    let class = match (lost, share.weight) {
        (true, _) => Class::LostShard,
        (false, 0) => Class::EmptiedShard,
        (false, _) => Class::Balance,
    };
    MarginalGain { class, num: 2 * share.deviation(count) - share.den, den: share.den * share.weight.max(1) }
}

/// Returns how much the balance improves when the shard goes from `count` to `count + 1` slots.
fn addition_gain(share: &Share, count: u32) -> MarginalGain {
    MarginalGain {
        class: Class::Balance,
        num: -2 * share.deviation(count) - share.den,
        den: share.den * share.weight.max(1),
    }
}
