//! Tests how load plans trade fewer slot moves against fewer slot ranges. Costs and loads are recomputed from the
//! plans' actions.

use proptest::prelude::{ProptestConfig, any, proptest};
use proptest::test_runner::RngSeed;
use slotkeeper_test_support::cases;

use super::*;
use crate::tests::{BALANCE, range, weight};

fn by_keys(percent: &str) -> Goal {
    Goal::BalanceLoad { metric: LoadMetric::Keys, tolerance: Tolerance::from_percent(percent).unwrap() }
}

/// About 600 keys per slot, with a standard deviation of 25.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the counts are near 600")]
fn similar_keys() -> Vec<u64> {
    let mut rng = Rng::from_seed(1);
    (0..16384).map(|_| rng.normal().mul_add(25.0, 600.0) as u64).collect()
}

fn scale_out(shards: usize, added: usize, keys: &[u64]) -> Cluster {
    let mut cluster = Cluster::equal(shards);
    (0..added).for_each(|_| cluster.add(1));
    cluster.statistics = Some(statistics(LoadMetric::Keys, keys));
    cluster
}

#[derive(Debug)]
struct Cost {
    slots: u32,
    ranges: u32,
    keys: u64,
}

/// Applies the plan to a copy of the cluster. Returns its cost and the keys of each shard.
fn measure(cluster: &Cluster, body: &PlanBody) -> (Cost, Vec<u64>) {
    let mut after = cluster.clone();
    after.apply(body);
    let keys = cluster.statistics.as_ref().unwrap().of(LoadMetric::Keys).unwrap();
    let (mut slots, mut moved, mut totals) = (0, 0, vec![0; cluster.shards.len()]);
    for slot in Slot::all() {
        totals[usize::from(after.table.owners()[slot.index()])] += keys[slot.index()];
        if cluster.table.owner(slot).is_some_and(|owner| Some(owner) != after.table.owner(slot)) {
            slots += 1;
            moved += keys[slot.index()];
        }
    }
    let ranges = after.table.owners().chunk_by(PartialEq::eq).count().try_into().unwrap();
    (Cost { slots, ranges, keys: moved }, totals)
}

/// Returns the plan and its baseline with the fewest moves, after checking their costs against each other.
fn compare(cluster: &Cluster, percent: &str) -> [PlanBody; 2] {
    let plans = [cluster.plan(by_keys(percent)), cluster.plan_fewest_moves(by_keys(percent))];
    let [(ranges, totals), (moves, baseline)] = plans.each_ref().map(|body| measure(cluster, body));
    let report = plans[0].figures.load.as_ref().unwrap();
    assert!(ranges.ranges <= moves.ranges && moves.slots <= ranges.slots, "{ranges:?} {moves:?}");
    assert!(ranges.keys * 10 <= moves.keys * 11, "{ranges:?} {moves:?}");
    assert!(ranges.slots - moves.slots <= 64 * (moves.ranges - ranges.ranges), "{ranges:?} {moves:?}");
    for (i, shard) in report.shards.iter().enumerate() {
        let distance = |load: u64| load.abs_diff(load.clamp(shard.lo, shard.hi));
        assert!(distance(totals[i]) <= distance(baseline[i]), "{shard:?}");
    }
    plans
}

#[track_caller]
fn assert_balanced(body: &PlanBody, max_ranges: u32) {
    assert_eq!(body.figures.load.as_ref().unwrap().unreached, None);
    assert!(body.summary.ranges_after <= max_ranges, "{:?}", body.summary);
}

/// One range of the new shard can take slots from at most two of the three existing shards. It therefore needs two
/// ranges, which makes five in total.
#[test]
fn fourth_shard_leaves_five_ranges() {
    let [ranges, moves] = compare(&scale_out(3, 1, &similar_keys()), "2");
    assert_balanced(&ranges, 5);
    assert!(moves.summary.ranges_after > 5000, "{:?}", moves.summary);
    assert_eq!((ranges.is_minimal(), moves.is_minimal()), (false, true));
}

#[test]
fn zero_tolerance_leaves_few_ranges() {
    assert_balanced(&scale_out(3, 1, &similar_keys()).plan(by_keys("0")), 50);
}

#[test]
fn skewed_and_sparse_keys_leave_few_ranges() {
    let mut rng = Rng::from_seed(1);
    let sparse = (0..16384).map(|_| u64::from(rng.unit() < 0.2)).collect();
    for keys in [loads(&mut rng, Skew::LogNormal(1.0)), loads(&mut rng, Skew::Zipf(0.7)), sparse] {
        let mut cluster = scale_out(4, 2, &keys);
        assert_balanced(&compare(&cluster, "2")[0], 30);
        cluster.drain(1);
        assert_balanced(&compare(&cluster, "2")[0], 30);
    }
}

#[test]
fn dense_region_moves_without_the_empty_slots_around_it() {
    let mut keys = vec![0; 16384];
    keys[7000..9000].copy_from_slice(&similar_keys()[..2000]);
    let body = scale_out(1, 1, &keys).plan(by_keys("2"));
    assert_balanced(&body, 3);
    assert!(body.summary.slots <= 1000, "{:?}", body.summary);
}

#[test]
fn hot_shard_sheds_contiguous_ranges() {
    let mut keys = similar_keys();
    keys[7000] = 10_000_000;
    let [body, _] = compare(&scale_out(4, 0, &keys), "2");
    assert!(body.summary.ranges_after <= 12 && !body.moved_slots().contains(Slot::at(7000)), "{:?}", body.summary);
}

#[test]
fn plan_that_misses_the_tolerance_is_not_minimal() {
    let mut keys = vec![1; 16384];
    keys[7000] = 16384;
    let body = scale_out(4, 1, &keys).plan(by_keys("5"));
    assert_eq!((body.summary.slots, body.summary.lower_bound, body.is_minimal()), (1, 1, false));
}

#[test]
fn weights_pins_and_unassigned_slots_leave_few_ranges() {
    let mut cluster = scale_out(6, 1, &similar_keys());
    cluster.shards[6].weight = weight(3);
    cluster.shards[0].pinned.insert_range(range(2000, 2700));
    cluster.drain(2);
    cluster.shards[2].pinned.insert_range(range(6000, 6009));
    cluster.table.assign(range(16000, 16100), None).unwrap();
    assert_balanced(&compare(&cluster, "2")[0], 20);
}

/// With contiguous ranges, the new shard would need about 4014 slots to reach its load. It may own only 4000, so it
/// must also take some scattered slots with many keys.
#[test]
fn max_slots_causes_only_partial_fragmentation() {
    let mut cluster = scale_out(3, 1, &similar_keys());
    cluster.shards[3].max_slots = Some(4000);
    let [body, _] = compare(&cluster, "2");
    assert_balanced(&body, 600);
    assert!(body.shards[3].after <= 4000);
}

/// Moving a few busy slots is enough to balance operations. Moving contiguous ranges instead would copy many times more
/// bytes.
#[test]
fn skewed_operations_do_not_move_more_data_for_fewer_ranges() {
    let mut cluster = scale_out(3, 1, &[]);
    let mut statistics = Statistics::new(&[LoadMetric::Bytes, LoadMetric::Ops], None).unwrap();
    for slot in Slot::all() {
        statistics.add(slot, &[1000, if slot.index().is_multiple_of(32) { 10_000 } else { 1 }]).unwrap();
    }
    cluster.statistics = Some(statistics);
    // The new shard needs 98% of a quarter of 5,135,872 operations, which is 126 busy slots.
    let bytes = cluster.plan(goal("2")).summary.bytes_est.unwrap();
    assert!((126_000..=138_600).contains(&bytes), "{bytes}");
}

#[test]
fn repeated_scaling_fragments_about_as_much_as_slot_balancing() {
    let [by_load, by_count] = [by_keys("2"), BALANCE].map(|goal| {
        let mut cluster = scale_out(3, 0, &similar_keys());
        for event in 0..12 {
            if event % 4 == 3 {
                cluster.drain(event / 2);
            } else {
                cluster.add(1);
            }
            cluster.apply(&cluster.plan(goal));
        }
        assert!(cluster.plan(goal).actions.is_empty());
        cluster.table.range_count()
    });
    assert!(by_load * 2 <= by_count * 3, "{by_load} ranges by load, {by_count} by count");
}

#[test]
fn doubling_to_4096_shards_leaves_about_one_range_each() {
    assert_balanced(&scale_out(2048, 2048, &similar_keys()).plan(by_keys("20")), 4500);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases(12), rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn fewer_ranges_cost_little_data_and_no_balance(
        weights in proptest::collection::vec(1_u32..4, 4..9),
        seed in any::<u64>(),
        sigma in 0.1..1.0,
        [adds, drains, pins, has_gap] in any::<[bool; 4]>(),
    ) {
        let mut cluster = scale_out(weights.len(), adds.into(), &loads(&mut Rng(seed), Skew::LogNormal(sigma)));
        for (shard, value) in cluster.shards.iter_mut().zip(weights) {
            shard.weight = weight(value);
        }
        if drains {
            cluster.drain(0);
        }
        if pins {
            cluster.shards[0].pinned.insert_range(range(1500, 1900));
        }
        if has_gap {
            cluster.table.assign(range(8000, 8300), None).unwrap();
        }
        compare(&cluster, "3");
    }
}
