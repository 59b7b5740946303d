//! Merges two moves into one.
//!
//! A move that only its donor needs and one that only its receiver needs can be replaced by one move between those
//! shards. Other moves may be redirected to allow this, along an augmenting path in the bipartite matching of donors to
//! receivers.

use std::collections::VecDeque;

use super::fixup::is_fixed;
use crate::plan::load::assignment::Assignment;

/// The maximum number of comparisons between moves, which limits the running time on any input.
const COMPARISONS_MAX: u32 = 100_000;

/// The inclusive range of slot loads that keeps a shard within its band.
#[derive(Clone, Copy)]
struct Window(u64, u64);

/// An existing move and the replacement loads that its donor and receiver would accept.
struct Move {
    slot: u16,
    load: u64,
    /// `None` if the slot cannot return to its original owner.
    from: Option<usize>,
    to: usize,
    gives: Window,
    takes: Window,
    /// Whether the shard would violate its band or slot bounds without this move.
    donor_needs: bool,
    receiver_needs: bool,
}

/// Merges moves until no merge applies or the budget is spent.
pub(crate) fn join(assignment: &mut Assignment<'_>) {
    let mut budget = COMPARISONS_MAX;
    while budget > 0
        && (augment(assignment, &mut budget)
            | merge_same_donor(assignment, &mut budget)
            | merge_same_receiver(assignment, &mut budget))
    {}
}

/// Returns the slot loads that a shard with `load` can give to end within its band.
fn gives(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    // The window is empty if the shard is below its band.
    Window(load.saturating_sub(assignment.bands.hi[shard]).max(1), load.saturating_sub(assignment.bands.lo[shard]))
}

fn takes(assignment: &Assignment<'_>, shard: usize, load: u64) -> Window {
    Window(assignment.bands.lo[shard].saturating_sub(load).max(1), assignment.bands.hi[shard].saturating_sub(load))
}

fn moves(assignment: &Assignment<'_>) -> Vec<Move> {
    let indexed = assignment.indexed;
    let moved = (0_u16..).zip(assignment.owner.iter().zip(&indexed.owners)).filter(|(_, (now, before))| now != before);
    let of = |(slot, (&now, &before)): (u16, (&u16, &u16))| {
        let (load, to) = (assignment.loads[usize::from(slot)], usize::from(now));
        let from = Some(usize::from(before)).filter(|&from| before != indexed.no_owner && assignment.is_weighted(from));
        let without = assignment.load[to].checked_sub(load).expect("a shard's load includes its slots");
        let too_few = assignment.count[to] <= indexed.bounds[to].lb;
        let with = from.map(|from| assignment.load[from] + load);
        let too_many = from.is_some_and(|from| assignment.count[from] >= indexed.bounds[from].ub);
        Move {
            slot,
            load,
            from,
            to,
            gives: from.zip(with).map_or(Window(load, load), |(from, with)| gives(assignment, from, with)),
            takes: takes(assignment, to, without),
            donor_needs: too_many || from.zip(with).is_none_or(|(from, with)| with > assignment.bands.hi[from]),
            receiver_needs: too_few || without < assignment.bands.lo[to],
        }
    };
    moved.filter(|(slot, _)| !is_fixed(assignment, *slot)).map(of).collect()
}

/// Finds a slot that fits both windows, preferring one in `moved`, then the donor's largest.
fn find_slot(
    assignment: &Assignment<'_>,
    from: Option<usize>,
    gives: Window,
    takes: Window,
    moved: &[&Move],
) -> Option<u16> {
    let (least, most) = (gives.0.max(takes.0), gives.1.min(takes.1));
    if least > most {
        return None;
    }
    let fits = |load: u64| (least..=most).contains(&load);
    if let Some(found) = moved.iter().find(|other| fits(other.load)) {
        return Some(found.slot);
    }
    let slots = &assignment.own[from?];
    let end = slots.partition_point(|(load, _)| *load <= most);
    slots[..end].last().filter(|(load, _)| fits(*load)).map(|(_, slot)| *slot)
}

/// Finds a slot that the donor of one move can send to the receiver of another.
fn between(assignment: &Assignment<'_>, donor: &Move, receiver: &Move) -> Option<u16> {
    let apart = donor.from != Some(receiver.to);
    apart.then(|| find_slot(assignment, donor.from, donor.gives, receiver.takes, &[donor])).flatten()
}

/// Replaces `moved` with a move of `slot` to `to`.
fn replace(assignment: &mut Assignment<'_>, moved: &Move, slot: u16, to: usize) {
    if slot != moved.slot {
        revert(assignment, moved);
    }
    assignment.transfer(slot, to);
}

fn revert(assignment: &mut Assignment<'_>, moved: &Move) {
    if let Some(origin) = moved.from {
        assignment.transfer(moved.slot, origin);
    }
}

/// Searches breadth-first for augmenting paths, each of which saves one move. A path starts at a move that its receiver
/// does not need and ends at a move that its donor does not need. The applied paths have no shard in common, so they
/// cannot invalidate each other.
fn augment(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    let moves = moves(assignment);
    let mut targets: Vec<usize> = (0..moves.len()).filter(|&n| moves[n].receiver_needs).collect();
    targets.sort_by_key(|&n| moves[n].donor_needs);
    let mut queue: VecDeque<usize> = (0..moves.len()).filter(|&m| !moves[m].receiver_needs).collect();
    if queue.is_empty() || targets.first().is_none_or(|&n| moves[n].donor_needs) {
        return false;
    }
    let mut came_from: Vec<Option<(usize, u16)>> = vec![None; moves.len()];
    let mut root: Vec<usize> = (0..moves.len()).collect();
    let (mut used, mut touched) = (vec![false; moves.len()], vec![false; assignment.load.len()]);
    let mut joined = false;
    while let Some(m) = queue.pop_front() {
        for &n in &targets {
            if used[root[m]] || *budget == 0 {
                break;
            }
            if came_from[n].is_some() || n == m {
                continue;
            }
            *budget -= 1;
            let Some(slot) = between(assignment, &moves[m], &moves[n]) else { continue };
            came_from[n] = Some((m, slot));
            root[n] = root[m];
            if moves[n].donor_needs {
                queue.push_back(n);
            } else if apply(assignment, &moves, &came_from, n, &mut touched) {
                used[root[n]] = true;
                joined = true;
            } else {
                came_from[n] = None;
            }
        }
    }
    joined
}

/// Applies the path ending at `end`, unless it repeats a shard or includes one that already changed.
fn apply(
    assignment: &mut Assignment<'_>,
    moves: &[Move],
    came_from: &[Option<(usize, u16)>],
    end: usize,
    touched: &mut [bool],
) -> bool {
    let mut chain = vec![end];
    while let Some((before, _)) = came_from[chain[chain.len() - 1]] {
        chain.push(before);
    }
    let mut shards: Vec<usize> = chain.iter().flat_map(|&n| moves[n].from.into_iter().chain([moves[n].to])).collect();
    shards.sort_unstable();
    if shards.windows(2).any(|pair| pair[0] == pair[1]) || shards.iter().any(|&shard| touched[shard]) {
        return false;
    }
    for shard in shards {
        touched[shard] = true;
    }
    revert(assignment, &moves[end]);
    for &n in &chain {
        if let Some((donor, slot)) = came_from[n] {
            replace(assignment, &moves[donor], slot, moves[n].to);
        }
    }
    true
}

/// Replaces two moves from one donor with a larger move, if one receiver does not need its slot.
fn merge_same_donor(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from =
            kept.from.filter(|_| dropped.from == kept.from && !dropped.receiver_needs && dropped.to != kept.to)?;
        if assignment.count[from] >= assignment.indexed.bounds[from].ub {
            return None;
        }
        let window = gives(assignment, from, assignment.load[from] + dropped.load + kept.load);
        find_slot(assignment, Some(from), window, kept.takes, &[dropped])
    })
}

/// Replaces two moves to one receiver with a larger move, if one donor can keep its slot.
fn merge_same_receiver(assignment: &mut Assignment<'_>, budget: &mut u32) -> bool {
    merge(assignment, budget, |assignment, dropped, kept| {
        let from = kept.from.filter(|_| dropped.to == kept.to && !dropped.donor_needs && dropped.from != kept.from)?;
        if assignment.count[kept.to] <= assignment.indexed.bounds[kept.to].lb {
            return None;
        }
        let window = takes(assignment, kept.to, assignment.load[kept.to] - dropped.load - kept.load);
        find_slot(assignment, Some(from), kept.gives, window, &[])
    })
}

/// Tries pairs of moves that share a shard. If `found` returns a slot, reverts the first move and uses that slot for
/// the second.
fn merge(
    assignment: &mut Assignment<'_>,
    budget: &mut u32,
    found: impl Fn(&Assignment<'_>, &Move, &Move) -> Option<u16>,
) -> bool {
    let moves = moves(assignment);
    let mut at: Vec<Vec<usize>> = vec![Vec::new(); assignment.load.len()];
    for (n, each) in moves.iter().enumerate() {
        for shard in each.from.into_iter().chain([each.to]) {
            at[shard].push(n);
        }
    }
    let (mut touched, mut joined) = (vec![false; assignment.load.len()], false);
    for dropped in &moves {
        let Some(origin) = dropped.from.filter(|_| !dropped.donor_needs || !dropped.receiver_needs) else { continue };
        for &n in at[origin].iter().chain(&at[dropped.to]) {
            let kept = &moves[n];
            let shards = [Some(origin), Some(dropped.to), kept.from, Some(kept.to)];
            if *budget == 0 || touched[origin] || touched[dropped.to] {
                break;
            }
            *budget -= 1;
            if kept.slot == dropped.slot || shards.iter().flatten().any(|&shard| touched[shard]) {
                continue;
            }
            if let Some(slot) = found(assignment, dropped, kept) {
                if slot != dropped.slot {
                    revert(assignment, dropped);
                }
                replace(assignment, kept, slot, kept.to);
                for &shard in shards.iter().flatten() {
                    touched[shard] = true;
                }
                joined = true;
            }
        }
    }
    joined
}
