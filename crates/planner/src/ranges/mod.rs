//! Chooses which slots move, given how many slots each shard gives or takes.
//!
//! Any choice takes the same number of moves. But clients read every range of consecutive slots on each refresh of the
//! table, so the choice should leave few ranges. With several receivers that problem is strongly NP-hard, so
//! [`lay_out`] is a greedy heuristic.
//!
//! A *run* is a range of consecutive slots with one owner.

use std::cmp::Reverse;

use layout::Layout;
use runs::{OwnerRun, Segment, Side, Transfers, segments};

mod cut;
mod junctions;
mod layout;
mod local_search;
pub(crate) mod runs;
mod shards_by_count;

/// Try only one variant of the heuristic if the table has more than this many slot ranges: the variants give similar
/// results at that size.
const MULTI_START_RUNS_MAX: usize = 256;

/// Skip local search if the table has more than this many slot ranges: the search is quadratic and gains little at that
/// size.
const LOCAL_SEARCH_RUNS_MAX: usize = 64;

/// Chooses the slots to move and returns the new owner of every slot.
///
/// `owners` has the present shard of each slot. `transfers.give[shard]` and `transfers.take[shard]` say how many slots
/// a shard must give and take. Unassigned slots are treated as those of one more donor, which has the last index.
///
/// Requires that `give` and `take` have equal sums, that no shard does both, and that each donor has enough unpinned
/// slots.
pub(crate) fn choose(owners: &[u16], pinned: impl Fn(usize) -> bool, transfers: &Transfers) -> Vec<u16> {
    assert_eq!(
        transfers.give.iter().sum::<u32>(),
        transfers.take.iter().sum::<u32>(),
        "the numbers of slots to give and to take differ"
    );
    let mut after = Vec::with_capacity(owners.len());
    for (owner, len) in fewest_ranges(&segments(owners, pinned), transfers) {
        after.resize(after.len() + len as usize, owner);
    }
    after
}

/// Runs as many variants of the heuristic as the size of the table allows, and returns the best result.
///
/// `before` is the present table, split wherever the owner or the pin state changes. The result lists
/// `(owner, number of slots)` in slot order.
fn fewest_ranges(before: &[Segment], transfers: &Transfers) -> Vec<OwnerRun> {
    let mut candidates = vec![lay_out(before.iter(), transfers.clone(), FirstStep::Absorb)];
    let runs = before.chunk_by(|a, b| a.owner == b.owner).count();
    if runs <= MULTI_START_RUNS_MAX {
        candidates.push(lay_out(before.iter(), transfers.clone(), FirstStep::MoveWholeRuns));
        for first_step in [FirstStep::Absorb, FirstStep::MoveWholeRuns] {
            // The heuristic breaks ties from the left, so the mirrored table can give another result.
            let mut after = lay_out(before.iter().rev(), transfers.clone(), first_step);
            after.reverse();
            candidates.push(after);
        }
    }
    // The local search works on the resulting tables. Those can be large even if `before` is small, for example when
    // many shards are added.
    if runs <= LOCAL_SEARCH_RUNS_MAX && candidates.iter().all(|after| count_ranges(after) <= MULTI_START_RUNS_MAX) {
        return local_search::fewest_ranges(before, transfers, &candidates);
    }
    candidates.into_iter().min_by_key(|after| count_ranges(after)).expect("there is at least one candidate")
}

/// Counts the ranges of a planned table. Adjacent entries with the same owner are one range.
fn count_ranges(after: &[OwnerRun]) -> usize {
    after.chunk_by(|a, b| a.0 == b.0).count()
}

/// The step with which a variant of the heuristic starts.
#[derive(Clone, Copy, PartialEq, Eq)]
enum FirstStep {
    Absorb,
    MoveWholeRuns,
}

/// Runs one variant of the heuristic on the segments `before`, and returns the resulting table.
///
/// The last step completes all transfers, and the earlier ones only save ranges. In the examples, each letter is the
/// owner of one slot, and each donor gives 2 slots.
fn lay_out<'a>(
    before: impl Iterator<Item = &'a Segment>,
    transfers: Transfers,
    first_step: FirstStep,
) -> Vec<OwnerRun> {
    let mut layout = Layout::new(before, transfers);
    if first_step == FirstStep::MoveWholeRuns {
        layout.list_receivers();
        move_whole_runs(&mut layout);
    }
    // A gives to its neighbour B: `AAAABBBB` becomes `AABBBBBB`.
    layout.absorb_everywhere();
    layout.list_receivers();
    // A gives to C: `AABBAAAA` becomes `CCBBAAAA`.
    move_whole_runs(&mut layout);
    // A and B give to C: `AAAABBBB` becomes `AACCCCBB`.
    junctions::bridge_junctions(&mut layout);
    // Only A gives to C: `AAAABBBB` becomes `CCAABBBB`.
    cut::cut_ends(&mut layout);
    layout.table()
}

/// Moves entire runs of a donor's consecutive slots, the longest first. Each goes to the shard that needs the fewest
/// slots but has room for it.
fn move_whole_runs(layout: &mut Layout) {
    let mut runs: Vec<u32> = layout.runs.alive().filter(|&run| can_give_whole(layout, run)).collect();
    runs.sort_by_key(|&run| (Reverse(layout.run_len(run)), layout.runs.get(run).first));
    for run in runs {
        let len = layout.run_len(run);
        // Check again, because earlier transfers may have absorbed the run or used up its owner's surplus.
        if can_give_whole(layout, run)
            && let Some(to) = layout.receivers.find_best_fit(len)
        {
            layout.transfer_and_absorb(run, Side::Left, len, to);
        }
    }
}

fn can_give_whole(layout: &Layout, run: u32) -> bool {
    (1..=layout.surplus_of(run)).contains(&layout.run_len(run))
}
