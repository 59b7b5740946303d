//! Verifies a lower bound on moves that the planner proved by branch and bound. For independence, this search is
//! depth-first, whereas the planner's is best-first.

use super::bound::bound;
use super::{Bands, LoadInput, ShardLoads, lagrangian};

/// Whether at most `cases` subproblems prove that every feasible plan needs at least `moves` moves.
pub(super) fn proves_bound(problem: &LoadInput<'_>, bands: &Bands, moves: u32, mut cases: u32) -> bool {
    branch(problem, bands, moves, &mut cases)
}

/// Tries to prove that `problem` needs at least `moves` moves. Assigns the movable slot with the most load to each
/// shard in turn, and recurses if that subproblem's lower bound does not suffice. Each subproblem uses up one of
/// `cases`.
fn branch(problem: &LoadInput<'_>, bands: &Bands, moves: u32, cases: &mut u32) -> bool {
    let Some((&slot, colder)) = problem.hottest.split_first() else { return moves == 0 };
    let load = problem.loads[slot];
    let from = problem.owner(slot);
    let at = |shard: usize| {
        let mut at = LoadInput { hottest: colder.to_vec(), ..problem.clone() };
        at.movable[slot] = false;
        at.placed.push((slot, shard));
        at
    };
    // Symmetry breaking: slots with equal load and owner are interchangeable, so assign them in shard order.
    let owners = problem.input.table.owners();
    let twin = problem.placed.last().filter(|(twin, _)| problem.loads[*twin] == load && owners[*twin] == owners[slot]);
    let first = twin.map_or(0, |(_, shard)| *shard);
    for shard in (first..problem.weights.len()).filter(|&shard| problem.weights[shard] > 0) {
        let colocated =
            problem.placed.iter().filter(|(_, owner)| *owner == shard).map(|(slot, _)| problem.loads[*slot]);
        if colocated.sum::<u64>() + load > bands.hi[shard] {
            continue;
        }
        if *cases == 0 {
            return false;
        }
        *cases -= 1;
        let at = at(shard);
        let left = moves - u32::from(moves > 0 && from.is_some_and(|from| from != shard));
        let quick: u32 = lagrangian::charges(&ShardLoads::new(&at, bands)).iter().sum();
        if quick < left && bound(&at, bands).moves < left && !branch(&at, bands, left, cases) {
            return false;
        }
    }
    true
}
