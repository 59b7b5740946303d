//! Finds a load plan that leaves fewer slot ranges at the cost of more moves. The plan with the fewest moves, the
//! *baseline*, takes the largest slots wherever they are. Contiguous ranges often transfer the same load with about the
//! same amount of data.

use std::cmp::Reverse;

use slotkeeper_core::domain::{LoadMetric, Slot};

use super::assignment::Assignment;
use super::bands::LoadBands;
use super::search::fixup;
use super::sweep::{MOVES_PER_RANGE, Sweep};
use crate::model::index::IndexedInput;
use crate::schedule;

/// To leave fewer slot ranges, a plan may move this much more data than the plan with the fewest moves.
const EXTRA_DATA_PERCENT: u64 = 10;

/// Discard a candidate assignment if more than this many shards are outside their allowed load ranges. Fixing them by
/// swapping slots would be too slow, because each swap scans the entire slot table.
const UNBALANCED_MAX: usize = 128;

/// What an assignment moves, and how many slot ranges it leaves.
#[derive(Clone, Copy)]
pub(super) struct LoadCost {
    pub slots: u32,
    ranges: u32,
    keys: Option<u64>,
    bytes: Option<u64>,
}

/// Returns how many slots, keys and bytes move if the slot owners change to `after`, and how many slot ranges result.
pub(super) fn cost(indexed: &IndexedInput<'_>, after: &[u16]) -> LoadCost {
    let moves = indexed.owners.iter().zip(after).filter(|(from, to)| from != to && **from != indexed.no_owner);
    LoadCost {
        slots: u32::try_from(moves.count()).expect("a slot count is at most 16384"),
        ranges: schedule::ranges(after, indexed.no_owner),
        keys: schedule::moved(indexed, after, LoadMetric::Keys),
        bytes: schedule::moved(indexed, after, LoadMetric::Bytes),
    }
}

/// Returns slot owners that form fewer slot ranges than `baseline`, the assignment with the fewest moves. Returns
/// `baseline` itself if every alternative adds too many moves or too much data. No shard ends farther from its allowed
/// load range than in `baseline`, and hot slots have the same owners.
pub(super) fn owners(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, baseline: &[u16]) -> Vec<u16> {
    let targets = Assignment::loads(indexed, loads, baseline);
    let mut bands = bands.clone();
    for (shard, &target) in targets.iter().enumerate() {
        bands.lo[shard] = bands.lo[shard].min(target);
        bands.hi[shard] = bands.hi[shard].max(target);
    }
    let mut moved: Vec<usize> = (0..baseline.len()).filter(|&slot| baseline[slot] != indexed.owners[slot]).collect();
    moved.sort_by_key(|&slot| Reverse(loads[slot]));
    let hot = || bands.hot.iter().map(|&(slot, _)| usize::from(slot));
    let data = |cost: LoadCost| cost.bytes.or(cost.keys).unwrap_or_else(|| cost.slots.into());
    let score = |cost: LoadCost| cost.ranges as usize * MOVES_PER_RANGE + cost.slots as usize;
    let limit = cost(indexed, baseline);
    let mut best = baseline.to_vec();
    let mut best_score = score(limit);
    // Each candidate copies the baseline's moves for the `kept` largest moved slots (0% to 75% of them), and moves the
    // remaining load in contiguous ranges. Large slots are worth moving individually: they are hard to fit into a
    // range, and they transfer much load per move.
    let mut sizes = [0, 1, 4, 16, 64, 128, 192].map(|part| (moved.len() * part).div_ceil(256)).to_vec();
    sizes.dedup();
    for kept in sizes {
        let mut owners = indexed.owners.clone();
        let mut fixed = vec![false; baseline.len()];
        for slot in moved[..kept].iter().copied().chain(hot()).chain(indexed.pinned.iter().map(Slot::index)) {
            owners[slot] = baseline[slot];
            fixed[slot] = true;
        }
        let is_better = |owners: &[u16]| {
            let cost = cost(indexed, owners);
            score(cost) < best_score
                && cost.ranges < limit.ranges
                && data(cost) * 100 <= data(limit) * (100 + EXTRA_DATA_PERCENT)
                && hot().all(|slot| owners[slot] == baseline[slot])
        };
        let mut sweep = Sweep::new(indexed, loads, &bands, &fixed, owners);
        sweep.run(&targets);
        if sweep.unbalanced() <= UNBALANCED_MAX
            && is_better(&sweep.owners)
            && let Some(owners) = complete(indexed, loads, &bands, &sweep.owners)
            && is_better(&owners)
        {
            best_score = score(cost(indexed, &owners));
            best = owners;
        }
    }
    best
}

/// Starting from `owners`, moves and swaps single slots until every shard is within its allowed load range and its slot
/// count limits. Returns the new owners, or `None` if that fails.
fn complete(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, owners: &[u16]) -> Option<Vec<u16>> {
    let mut counts = vec![0; indexed.shards.len() + 1];
    for &owner in owners {
        counts[usize::from(owner)] += 1;
    }
    let unassigned = counts.pop()?;
    // Treat `owners` as the original table, so that the search can also move slots that a shard has just received. A
    // new shard has only such slots.
    let indexed = IndexedInput { owners: owners.to_vec(), counts, unassigned, ..indexed.clone() };
    let mut assignment = Assignment::new(&indexed, loads, bands);
    assignment.place_orphans();
    assignment.level();
    fixup::swaps(&mut assignment);
    fixup::counts(&mut assignment);
    assignment.is_feasible().then_some(assignment.owner)
}
