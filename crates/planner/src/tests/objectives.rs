//! Tests slot selection objectives, moving slots back to previous owners, move limits, rebalance thresholds and the
//! move counts reported for other tolerances.

use proptest::prelude::*;
use slotkeeper_core::domain::{
    CurvePoint, Goal, LoadMetric, NodeId, Objective, Shard, Slot, SlotSet, Statistics, Tolerance,
};
use slotkeeper_test_support::cases;

use super::{BALANCE, Cluster, id, limits, range, weight};
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::quota::{Bounds, water_fill};
use crate::select::{affinity, objective};
use crate::{OwnerHistory, check, plan, plan_for};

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
        let lb = u32::try_from(pins(i)).unwrap();
        Bounds { weight: shard.weight.get(), lb, ub: if shard.weight.get() == 0 { lb } else { total } }
    };
    let bounds: Vec<Bounds> = shards.iter().enumerate().map(bound).collect();
    IndexedInput {
        shards,
        lost: vec![false; shards.len()],
        owners: owners.to_vec(),
        no_owner: u16::try_from(shards.len()).unwrap(),
        counts,
        first: vec![0; shards.len()],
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

    /// No other valid choice of the same number of slots moves fewer bytes than the planner's choice.
    #[test]
    fn bytes_objective_matches_exhaustive_optimum(
        owners in prop::collection::vec(0_u16..4, 1..=11),
        weights in prop::collection::vec(1_u32..4, 3),
        bytes in prop::collection::vec(0_u64..9, 11),
        pins in prop::collection::vec(prop::bool::weighted(0.1), 11),
        ppm in prop::sample::select(vec![0, 100_000, 400_000]),
    ) {
        let shards = shards(&weights);
        let pinned: SlotSet = (0..owners.len()).filter(|&s| pins[s] && owners[s] < 3).map(Slot::at).collect();
        let indexed = indexed(&shards, &owners, pinned.clone());
        let mut desired = TargetCounts::of(Goal::Balance { tolerance: Tolerance(ppm) }, &indexed).unwrap();
        let bound = desired.bands.lower_bound(&indexed.counts, indexed.unassigned).moves;
        let moving = objective::cheapest_slots(&indexed, &mut desired, &bytes);
        let owned = |slot: usize| owners[slot] != indexed.no_owner;
        let moved: Vec<usize> = (0..owners.len()).filter(|&s| moving[s] && owned(s)).collect();
        prop_assert_eq!(moved.len(), bound as usize);
        prop_assert!(moved.iter().all(|&s| !pinned.contains(Slot::at(s))));
        prop_assert_eq!(desired.targets.iter().sum::<u32>(), indexed.total);
        let free: Vec<usize> = (0..owners.len()).filter(|&s| owned(s) && !pinned.contains(Slot::at(s))).collect();
        let best = (0_u32..1 << free.len()).filter(|set| set.count_ones() == bound).filter_map(|set| {
            let chosen: Vec<usize> = (0..free.len()).filter(|bit| set >> bit & 1 == 1).map(|bit| free[bit]).collect();
            let mut left = indexed.counts.clone();
            for &slot in &chosen {
                left[usize::from(owners[slot])] -= 1;
            }
            let (lo, hi) = (&desired.bands.lo, &desired.bands.hi);
            let deficit: u32 = left.iter().zip(lo).map(|(c, lo)| lo.saturating_sub(*c)).sum();
            let capacity: i64 = left.iter().zip(hi).map(|(c, hi)| i64::from(*hi) - i64::from(*c)).sum();
            let placed = bound + indexed.unassigned;
            let fits = left.iter().zip(hi).all(|(c, hi)| c <= hi) && deficit <= placed && i64::from(placed) <= capacity;
            fits.then(|| chosen.iter().map(|&s| bytes[s]).sum::<u64>())
        }).min();
        prop_assert_eq!(Some(moved.iter().map(|&s| bytes[s]).sum::<u64>()), best);
    }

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
        match affinity::owners(&indexed, &mut desired, &history) {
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
fn tolerance_curve_matches_reference_values() {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    let curve = cluster.plan(BALANCE).figures.curve;
    // Reference values from `docs/internals/planner.md`.
    for (percent, moves) in [("0", 1489), ("0.5", 1483), ("1", 1475), ("2", 1460), ("5", 1415), ("10", 1341)] {
        let tolerance = Tolerance::from_percent(percent).unwrap();
        assert!(curve.contains(&CurvePoint { tolerance, moves }), "{percent} %: {curve:?}");
    }
    assert_eq!(cluster.plan(Goal::Budget { max_moves: 9 }).figures.curve, curve);
    assert!(Cluster::equal(4).plan(BALANCE).figures.curve.is_empty());
}

fn with_bytes(mut cluster: Cluster, bytes: impl Fn(usize) -> u64) -> Cluster {
    let mut statistics = Statistics::new(&[LoadMetric::Bytes, LoadMetric::Keys], None).unwrap();
    (0..16384).for_each(|slot| statistics.add(Slot::at(slot), &[bytes(slot), 1]).unwrap());
    cluster.statistics = Some(statistics);
    cluster
}

#[test]
fn each_objective_minimizes_its_own_cost() {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    let cluster = with_bytes(cluster, |slot| (slot as u64 * 7919) % 1000);
    let few = |objective| {
        let body = plan_for(&cluster.input(), BALANCE, objective, &limits()).unwrap();
        check(&cluster.input(), BALANCE, &limits(), &body).unwrap();
        body
    };
    let (ranges, bytes) = (few(Objective::Ranges), few(Objective::Bytes));
    assert_eq!((ranges.summary.slots, bytes.summary.slots), (1489, 1489));
    assert_eq!(ranges.summary.keys_est, Some(1489));
    let (a, b) = (ranges.figures.costs.unwrap(), bytes.figures.costs.unwrap());
    assert_eq!((a.chosen, a.other), (b.other, b.chosen));
    assert_eq!(a.chosen.ranges, 15);
    assert!(b.chosen.bytes * 5 < a.chosen.bytes && b.chosen.ranges > 1000, "{a:?}");
    // The verifier rejects a range-optimized plan that claims the bytes objective.
    let mut corrupted = plan(&cluster.input(), BALANCE, &limits()).unwrap();
    corrupted.figures.costs.as_mut().unwrap().objective = Objective::Bytes;
    let violations = check(&cluster.input(), BALANCE, &limits(), &corrupted).unwrap_err().join(" ");
    assert!(violations.contains("keeps a slot with fewer bytes than one it gives"), "{violations}");
    let mut without_statistics = cluster.clone();
    without_statistics.statistics = None;
    let violations = check(&without_statistics.input(), BALANCE, &limits(), &bytes).unwrap_err().join(" ");
    assert!(violations.contains("without the statistics"), "{violations}");
}

#[test]
fn secondary_objective_breaks_ties() {
    let costs = |cluster: Cluster, objective, bytes: fn(usize) -> u64| {
        let cluster = with_bytes(cluster, bytes);
        let body = plan_for(&cluster.input(), BALANCE, objective, &limits()).unwrap();
        check(&cluster.input(), BALANCE, &limits(), &body).unwrap();
        let costs = body.figures.costs.unwrap();
        (costs.chosen.ranges, costs.chosen.bytes)
    };
    // Moving either half leaves two ranges, so the half with fewer bytes must move.
    let mut one = Cluster::equal(1);
    one.add(1);
    assert_eq!(costs(one.clone(), Objective::Ranges, |slot| if slot < 8192 { 1 } else { 1000 }), (2, 8192));
    assert_eq!(costs(one.clone(), Objective::Ranges, |slot| if slot < 8192 { 1000 } else { 1 }), (2, 8192));
    // All slots have equal size, so the range count decides.
    let mut ten = Cluster::equal(10);
    ten.add(1);
    assert_eq!(costs(ten, Objective::Bytes, |_| 7), (15, 1489 * 7));
}

/// The threshold works as in `redis-cli`, which compares it with `|100 − 100 · ideal count / current count|` and treats
/// empty shards separately.
#[test]
fn trigger_rebalances_fully_or_not_at_all() {
    let mut cluster = Cluster::equal(4);
    cluster.table.assign(range(4096, 4196), Some(&id(0))).unwrap();
    // Relative to their own counts, shard 0 (4197) is 2.406% above its share and shard 1 (3995) is 2.528% below.
    let above = |percent| Goal::BalanceAbove { trigger: Tolerance::from_percent(percent).unwrap() };
    assert_eq!(
        cluster.plan(above("2.5282")).no_plan_reason.unwrap(),
        "no shard deviates from its share by more than 2.5282 % of its slots"
    );
    assert_eq!(cluster.plan(above("2.5282")).summary.slots, 0);
    assert_eq!(cluster.plan(above("2.528")).summary.slots, 101);
    assert_eq!(Cluster::equal(4).plan(above("0")).summary.slots, 0);
    cluster.add(1);
    assert_eq!(cluster.plan(above("100")).summary.slots, cluster.plan(BALANCE).summary.slots);
    cluster.shards[4].weight = weight(0);
    assert_eq!(cluster.plan(above("50")).summary.slots, 0);
    cluster.table.assign(range(0, 0), None).unwrap();
    assert!(cluster.plan(above("50")).summary.assigned == 1);
}
