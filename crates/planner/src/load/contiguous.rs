//! Turns a plan that balances load into one that leaves fewer slot ranges, at the cost of more moves.
//!
//! The plan with the fewest moves, the *baseline*, takes the largest slots wherever they are, which can turn a few
//! ranges into thousands. A move is paid for once, but clients read every range on each refresh. Contiguous ranges
//! often transfer the same load with about the same amount of data.
//!
//! [`owners`] tries several candidates. Each copies the baseline's moves of its largest slots, lets a [`Sweep`] move
//! the remaining load in runs of adjacent slots, and fixes what is left with single slots.
//!
//! A slot table is a `[u16]` with the index of each slot's shard, or `indexed.no_owner`. `indexed.owners` is the table
//! before the plan.

use std::cmp::Reverse;

use slotkeeper_core::domain::{LoadMetric, Slot};

use super::bands::LoadBands;
use super::search;
use super::sweep::{MOVES_PER_RANGE, Sweep};
use crate::model::index::IndexedInput;
use crate::schedule;

/// To leave fewer slot ranges, a plan may move this much more data than the plan with the fewest moves.
const EXTRA_DATA_PERCENT: u64 = 10;

/// Discard a candidate assignment if more than this many shards are outside their allowed load ranges. Fixing them by
/// swapping slots would be too slow, because each swap scans the entire slot table.
const UNBALANCED_MAX: usize = 128;

/// How many of the baseline's moves each candidate copies, in 256ths, from none to three quarters. Large slots are
/// worth moving individually: they are hard to fit into a range, and they transfer much load per move.
const KEPT_PER_256: [usize; 7] = [0, 1, 4, 16, 64, 128, 192];

/// What an assignment moves, and how many slot ranges it leaves.
#[derive(Clone, Copy)]
pub(super) struct LoadCost {
    pub slots: u32,
    ranges: u32,
    keys: Option<u64>,
    bytes: Option<u64>,
}

impl LoadCost {
    /// Returns the moved data in the most precise unit that the statistics have.
    fn data(self) -> u64 {
        self.bytes.or(self.keys).unwrap_or_else(|| self.slots.into())
    }

    /// Weighs the ranges against the moves: one range less is worth `MOVES_PER_RANGE` more moved slots. Lower is
    /// better.
    fn score(self) -> usize {
        self.ranges as usize * MOVES_PER_RANGE + self.slots as usize
    }

    /// Returns whether this leaves fewer ranges than `baseline`, without moving much more data.
    fn may_replace(self, baseline: Self) -> bool {
        self.ranges < baseline.ranges && self.data() * 100 <= baseline.data() * (100 + EXTRA_DATA_PERCENT)
    }
}

/// Returns how many slots, keys and bytes move if the slot owners change to `after`, and how many slot ranges result.
pub(super) fn cost(indexed: &IndexedInput<'_>, after: &[u16]) -> LoadCost {
    let moves = indexed.owners.iter().zip(after).filter(|(from, to)| from != to && **from != indexed.no_owner);
    LoadCost {
        slots: u32::try_from(moves.count()).expect("a slot count is at most 16384"),
        ranges: schedule::count_ranges(after, indexed.no_owner),
        keys: schedule::moved(indexed, after, LoadMetric::Keys),
        bytes: schedule::moved(indexed, after, LoadMetric::Bytes),
    }
}

/// Returns slot owners that form fewer slot ranges than `baseline`, the assignment with the fewest moves. Returns
/// `baseline` itself if every alternative adds too many moves or too much data. No shard ends farther from its allowed
/// load range than in `baseline`, and hot slots have the same owners.
pub(super) fn owners(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, baseline: &[u16]) -> Vec<u16> {
    // The sweep aims at the load that each shard has in the baseline.
    let targets = indexed.sum_loads(loads, baseline);
    // A shard that the baseline leaves outside its band may stay that far outside, but no farther.
    let mut bands = bands.clone();
    for (shard, &target) in targets.iter().enumerate() {
        bands.lo[shard] = bands.lo[shard].min(target);
        bands.hi[shard] = bands.hi[shard].max(target);
    }
    // The slots that the baseline moves, largest first.
    let mut moved: Vec<usize> = (0..baseline.len()).filter(|&slot| baseline[slot] != indexed.owners[slot]).collect();
    moved.sort_by_key(|&slot| Reverse(loads[slot]));
    let hot: Vec<usize> = bands.hot.iter().map(|&(slot, _)| usize::from(slot)).collect();
    let mut kept_counts = KEPT_PER_256.map(|part| (moved.len() * part).div_ceil(256)).to_vec();
    kept_counts.dedup();

    let baseline_cost = cost(indexed, baseline);
    let mut best = baseline.to_vec();
    let mut best_score = baseline_cost.score();
    for kept in kept_counts {
        // Start from the original table. The kept moves, the hot slots and the pinned slots get their owners from the
        // baseline, and are `fixed`, so that the sweep leaves them alone.
        let mut owners = indexed.owners.clone();
        let mut fixed = vec![false; baseline.len()];
        for slot in moved[..kept].iter().chain(&hot).copied().chain(indexed.pinned.iter().map(Slot::index)) {
            owners[slot] = baseline[slot];
            fixed[slot] = true;
        }
        let mut sweep = Sweep::new(indexed, loads, &bands, &fixed, owners);
        sweep.run(&targets);

        let is_better = |owners: &[u16]| {
            let cost = cost(indexed, owners);
            let keeps_hot_slots = hot.iter().all(|&slot| owners[slot] == baseline[slot]);
            cost.score() < best_score && cost.may_replace(baseline_cost) && keeps_hot_slots
        };
        // Completing a candidate is slow, so first discard it if it is already no better.
        if sweep.unbalanced() > UNBALANCED_MAX || !is_better(&sweep.owners) {
            continue;
        }
        let Some(completed) = complete(indexed, loads, &bands, &sweep.owners) else { continue };
        if is_better(&completed) {
            best_score = cost(indexed, &completed).score();
            best = completed;
        }
    }
    best
}

/// Starting from `owners`, moves and swaps single slots until every shard is within its allowed load range and its slot
/// count limits. Returns the new owners, or `None` if that fails.
fn complete(indexed: &IndexedInput<'_>, loads: &[u64], bands: &LoadBands, owners: &[u16]) -> Option<Vec<u16>> {
    let mut counts = indexed.count_slots(owners);
    // The last entry counts the slots without an owner.
    let unassigned = counts.pop()?;
    // Treat `owners` as the original table, so that the search can also move slots that a shard has just received. A
    // new shard has only such slots.
    let indexed = IndexedInput { owners: owners.to_vec(), counts, unassigned, ..indexed.clone() };
    search::complete(&indexed, loads, bands)
}
