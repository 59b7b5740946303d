//! Verifies a plan that may only move slots to or from the shards in its scope.
//!
//! The slot counts that such moves can reach are the boundaries of a network flow, and the cost is separable and
//! convex. A result is therefore optimal if no shift of a single slot improves it (Murota, "Discrete Convex Analysis",
//! theorem 6.26).

use std::collections::BTreeSet;

use slotkeeper_core::domain::{PlanBody, ShardId};

use super::share::Share;
use super::{Input, Replay, Violations};

/// The effect of changing one shard's final slot count by one: the added cost `num / den`, and the added moves.
struct Shift {
    shard: usize,
    num: i128,
    den: i128,
    moves: i32,
}

/// Checks that every move is permitted, and that no permitted plan is more even, or as even with fewer moves.
pub(super) fn check(
    input: &Input<'_>,
    changed: &[ShardId],
    replay: &Replay,
    shares: &[Share],
    body: &PlanBody,
    violations: &mut Violations,
) {
    let before = &replay.count_before;
    let after = &replay.count_after;
    let id = |shard: usize| &input.shards[shard].id;
    let implied = (0..shares.len()).filter(|&i| before[i] == 0 || !shares[i].bounds.contains(&before[i]));
    let scope: BTreeSet<&ShardId> = implied.map(id).chain(changed).collect();
    // Whether a move has both ends in scope. It could be split into two moves that have one each.
    let mut can_split = false;
    for action in &body.actions {
        let Some(to) = action.kind.target().filter(|_| !action.kind.ranges().is_empty()) else { continue };
        match action.kind.source().filter(|from| !scope.contains(from)) {
            Some(from) if !scope.contains(to) => violations
                .add(format_args!("{} moves slots from {from} to {to}, but the request changes neither", action.id)),
            Some(_) => {}
            None => can_split |= scope.contains(to),
        }
    }
    let is_donor = |i: usize| shares[i].deviation(before[i]) > 0;
    let is_permitted = |i: usize, count: u32| {
        let heads_for_share = before[i].cmp(&count) == shares[i].deviation(before[i]).cmp(&0);
        shares[i].bounds.contains(&count) && (count == before[i] || heads_for_share)
    };
    for i in (0..shares.len()).filter(|&i| !is_permitted(i, after[i])) {
        violations.add(format_args!("{} ends with {} slots, against its bounds or its share", id(i), after[i]));
    }
    let shift = |i: usize, step: i32| {
        let share = &shares[i];
        let count = after[i].checked_add_signed(step).filter(|count| is_permitted(i, *count))?;
        let distance =
            |count: u32| i128::from(share.floor().saturating_sub(count) + count.saturating_sub(share.ceil()));
        let num = distance(count).pow(2) - distance(after[i]).pow(2);
        Some(Shift { shard: i, num, den: share.weight.max(1), moves: if is_donor(i) { -step } else { 0 } })
    };
    // The donors outside the scope and the receivers in it form a closed group: no move takes a slot out of it. The
    // group can end with a slot less only if a move brings one in.
    let find_best = |is_closed: bool, step: i32| {
        let group = (0..shares.len()).filter(|&i| (is_donor(i) != scope.contains(id(i))) == is_closed);
        group.filter_map(|i| shift(i, step)).min_by(|a, b| (a.num * b.den, a.moves).cmp(&(b.num * a.den, b.moves)))
    };
    for (from, to) in
        [(false, false), (false, true), (true, true)].into_iter().chain(can_split.then_some((true, false)))
    {
        let Some((less, more)) = find_best(from, -1).zip(find_best(to, 1)) else { continue };
        if (less.num * more.den + more.num * less.den, less.moves + more.moves) < (0, 0) {
            violations.add(format_args!(
                "with one slot less on {} and one more on {}, the plan would be more even or move fewer slots",
                id(less.shard),
                id(more.shard)
            ));
        }
    }
}
