//! Tests slot selection, moving slots back to previous owners, move limits and tolerances.

use proptest::prelude::*;
use slotkeeper_core::domain::{Goal, LoadMetric, NodeId, Shard, Slot, SlotSet, Statistics, Tolerance};
use slotkeeper_test_support::cases;

use super::{BALANCE, Cluster, id, range, weight};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::quota::{Bounds, water_fill};
use crate::{OwnerHistory, select};

/// Builds planner input for a small table without slot count limits. In `owners`, `shards.len()` marks an unassigned
/// slot.
pub(super) fn indexed<'a>(shards: &'a [Shard], owners: &[u16], pinned: SlotSet) -> IndexedInput<'a> {
    let total = u32::try_from(owners.len()).unwrap();
    let mut counts = vec![0; shards.len() + 1];
    for owner in owners {
        counts[usize::from(*owner)] += 1;
    }
    let unassigned = counts.pop().unwrap();
    let pins =
        |i: usize| (0..owners.len()).filter(|&s| usize::from(owners[s]) == i && pinned.contains(Slot::at(s))).count();
    let bound = |(i, shard): (usize, &Shard)| {
        let min_count = u32::try_from(pins(i)).unwrap();
        Bounds {
            weight: shard.weight.get(),
            min_count,
            max_count: if shard.weight.get() == 0 { min_count } else { total },
        }
    };
    let bounds: Vec<Bounds> = shards.iter().enumerate().map(bound).collect();
    IndexedInput {
        assigns_at_once: false,
        shards,
        lost: vec![false; shards.len()],
        owners: owners.to_vec(),
        no_owner: u16::try_from(shards.len()).unwrap(),
        counts,
        first_slots: vec![0; shards.len()],
        unassigned,
        total,
        pinned,
        shares: water_fill(&bounds, total),
        bounds,
        statistics: None,
    }
}

pub(super) fn shards(weights: &[u32]) -> Vec<Shard> {
    let shard = |(i, w): (usize, &u32)| Shard::new(id(i), NodeId::new(id(i).as_str()).unwrap(), weight(*w));
    weights.iter().enumerate().map(shard).collect()
}

/// Enumerates all distributions of `total` slots over `shards` shards.
pub(super) fn counts(total: u32, shards: usize) -> Vec<Vec<u32>> {
    if shards == 1 {
        return vec![vec![total]];
    }
    let rest = |first: u32| counts(total - first, shards - 1).into_iter().map(move |rest| [vec![first], rest].concat());
    (0..=total).flat_map(rest).collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(256)))]


    /// No other plan with the minimum number of moves returns more slots to their previous owners.
    #[test]
    fn history_maximizes_returned_slots(
        owners in prop::collection::vec(0_u16..4, 1..=7),
        weights in prop::collection::vec(1_u32..4, 3),
        previous_owner in prop::collection::vec(prop::option::weighted(0.6, 0_u16..3), 7),
        ppm in prop::sample::select(vec![0, 200_000, 500_000, 1_000_000]),
    ) {
        let shards = shards(&weights);
        let indexed = indexed(&shards, &owners, SlotSet::new());
        let mut history = OwnerHistory::default();
        for (slot, origin) in previous_owner.iter().take(owners.len()).enumerate() {
            let Some(origin) = origin else { continue };
            history.record_move(&id(usize::from(*origin)), &id(0), &[range(slot, slot)]);
        }
        let mut desired = TargetCounts::of(Goal::Balance { tolerance: Tolerance(ppm) }, &indexed).unwrap();
        let fewest = desired.bands.lower_bound(&indexed.counts, indexed.unassigned).moves;
        let returned = |after: &[u16]| {
            (0..owners.len()).filter(|&s| after[s] != owners[s] && previous_owner[s] == Some(after[s])).count()
        };
        let moved = |after: &[u16]| {
            (0..owners.len()).filter(|&s| after[s] != owners[s] && owners[s] != indexed.no_owner).count()
        };
        let within = |after: &[u16]| (0..3_u16).all(|shard| {
            let count = u32::try_from(after.iter().filter(|owner| **owner == shard).count()).unwrap();
            (desired.bands.lo[usize::from(shard)]..=desired.bands.hi[usize::from(shard)]).contains(&count)
        });
        let choices = 3_usize.pow(u32::try_from(owners.len()).unwrap());
        let all = (0..choices).map(|mut choice| -> Vec<u16> {
            owners.iter().map(|_| { let owner = u16::try_from(choice % 3).unwrap(); choice /= 3; owner }).collect()
        });
        let best =
            all.filter(|after| within(after) && moved(after) == fewest as usize).map(|after| returned(&after)).max();
        let bands = desired.bands.clone();
        match select::owners(&indexed, &mut desired, &history) {
            None => prop_assert_eq!(best, Some(0)),
            Some(after) => {
                prop_assert_eq!(moved(&after), fewest as usize);
                prop_assert!((0..3_usize).all(|i| (bands.lo[i]..=bands.hi[i]).contains(&desired.targets[i])));
                prop_assert_eq!(Some(returned(&after)), best, "{:?} -> {:?}", owners, after);
            }
        }
    }

    /// The weights divide the 12 slots evenly, so rounding does not affect the optimum.
    #[test]
    fn budget_matches_exhaustive_optimum(
        owners in prop::collection::vec(0_u16..4, 12),
        weights in prop::sample::select(vec![[1, 1, 1], [1, 2, 1], [1, 2, 3], [3, 2, 1], [4, 1, 1]]),
    ) {
        let owners: Vec<u16> = owners;
        let shards = shards(&weights);
        let indexed = indexed(&shards, &owners, SlotSet::new());
        let cost = |of: &[u32]| {
            (0..3).map(|i| indexed.shares.deviation(i, of[i]).pow(2) * 12 / i64::from(weights[i])).sum::<i64>()
        };
        let moves = |of: &[u32]| indexed.counts.iter().zip(of).map(|(c, t)| c.saturating_sub(*t)).sum::<u32>();
        let all = counts(12, 3);
        let mut before: Option<Vec<u32>> = None;
        for max_moves in 0..=12 {
            let desired = TargetCounts::of(Goal::Budget { max_moves }, &indexed).unwrap();
            prop_assert!(moves(&desired.targets) <= max_moves);
            let best = all.iter().filter(|t| moves(t) <= max_moves).map(|t| cost(t)).min().unwrap();
            prop_assert_eq!(cost(&desired.targets), best, "{} moves: {:?}", max_moves, &desired.targets);
            // Raising `max_moves` by one changes the target counts by at most one move.
            if let Some(before) = before.filter(|_| indexed.unassigned == 0) {
                let step: u32 = before.iter().zip(&desired.targets).map(|(b, t)| b.abs_diff(*t)).sum();
                prop_assert!(step <= 2, "{:?} is more than one move from {:?}", before, &desired.targets);
            }
            before = Some(desired.targets);
        }
    }
}

#[test]
fn moves_at_each_tolerance_match_reference_values() {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    // Reference values from `docs/internals/planner.md`.
    for (percent, moves) in [("0", 1489), ("0.5", 1483), ("1", 1475), ("2", 1460), ("5", 1415), ("10", 1341)] {
        let tolerance = Tolerance::from_percent(percent).unwrap();
        assert_eq!(cluster.plan(Goal::Balance { tolerance }).summary.slots, moves, "{percent} %");
    }
}

fn with_bytes(mut cluster: Cluster, bytes: impl Fn(usize) -> u64) -> Cluster {
    let mut statistics = Statistics::new(&[LoadMetric::Bytes, LoadMetric::Keys], None).unwrap();
    (0..16384).for_each(|slot| statistics.add(Slot::at(slot), &[bytes(slot), 1]).unwrap());
    cluster.statistics = Some(statistics);
    cluster
}

#[test]
fn slot_sizes_only_break_ties() {
    // Moving either half leaves two ranges, so the half with fewer bytes must move.
    for sizes in [[1, 1000], [1000, 1]] {
        let mut one = Cluster::equal(1);
        one.add(1);
        let summary = with_bytes(one, |slot| sizes[slot / 8192]).plan(BALANCE).summary;
        assert_eq!((summary.ranges_after, summary.bytes_est), (2, Some(8192)));
    }
    // The smallest slots are scattered, so the range count decides.
    let mut ten = Cluster::equal(10);
    ten.add(1);
    let summary = with_bytes(ten, |slot| (slot as u64 * 7919) % 1000).plan(BALANCE).summary;
    assert_eq!((summary.slots, summary.ranges_after, summary.keys_est), (1489, 15, Some(1489)));
}
