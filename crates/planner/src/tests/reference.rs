//! Reference values for the move and range counts of common scaling operations.

use slotkeeper_core::domain::{Goal, PlanBody, Tolerance};

use super::{BALANCE, Cluster, weight};

/// Plans a scale-out from `from` to `to` equal shards.
fn grow(from: usize, to: usize) -> PlanBody {
    let mut cluster = Cluster::equal(from);
    (from..to).for_each(|_| cluster.add(1));
    cluster.plan(BALANCE)
}

#[test]
fn scale_out_moves_the_minimum() {
    for (from, to, moves) in [(3, 4, 4096), (10, 11, 1489), (100, 101, 162), (1000, 1001, 16), (4, 20, 13104)] {
        let body = grow(from, to);
        assert_eq!(body.summary.slots, moves, "{from} -> {to}");
        assert_eq!(body.summary.lower_bound, moves, "{from} -> {to}");
    }
}

#[test]
fn scale_out_keeps_ranges_few() {
    // When one new shard takes slots from n shards, the best plan adds ⌈n/2⌉ ranges, each spanning the boundary of two
    // sources. Growing from 4 to 20 shards can end with one range per shard.
    for (from, to, ranges) in [(10, 11, 15), (100, 101, 150), (1000, 1001, 1008), (4, 20, 20)] {
        assert_eq!(grow(from, to).summary.ranges_after, ranges, "{from} -> {to}");
    }
}

/// Real node ids are random, so id order differs from slot order.
#[test]
fn shard_id_order_does_not_add_ranges() {
    for (from, ranges) in [(10, 15), (100, 150), (1000, 1008)] {
        let (ordered, mut cluster) = (Cluster::equal(from), Cluster::new());
        (0..=from).for_each(|_| cluster.add(1));
        for (slots, owner) in ordered.table.runs() {
            let place = usize::from(ordered.table.index_of(owner.unwrap()).unwrap());
            // Multiplying by a large prime permutes the ids and separates neighbours.
            cluster.table.assign(slots, Some(&super::id(place * 389 % from))).unwrap();
        }
        assert_eq!(cluster.plan(BALANCE).summary.ranges_after, ranges, "{from}");
    }
}

#[test]
fn draining_one_of_ten_moves_only_its_slots() {
    let mut cluster = Cluster::equal(10);
    cluster.drain(4);
    for goal in [BALANCE, Goal::DrainOnly] {
        let body = cluster.plan(goal);
        assert_eq!(body.summary.slots, 1638);
        // The drained shard's two neighbours extend their existing ranges. The seven other shards gain one range each.
        assert_eq!(body.summary.ranges_after, 16);
    }
}

#[test]
fn weighted_scale_out_moves_the_minimum() {
    let mut cluster = Cluster::contiguous(&[1, 1, 2, 4, 8]);
    cluster.add(3);
    assert_eq!(cluster.plan(BALANCE).summary.slots, 2586);
}

#[test]
fn doubling_a_weight_moves_the_minimum() {
    let mut cluster = Cluster::equal(10);
    cluster.shards[4].weight = weight(2);
    assert_eq!(cluster.plan(BALANCE).summary.slots, 1340);
}

#[test]
fn combined_add_and_drain_moves_the_minimum() {
    let mut cluster = Cluster::equal(20);
    cluster.add(1);
    cluster.add(1);
    cluster.drain(4);
    assert_eq!(cluster.plan(BALANCE).summary.slots, 1560);
}

#[test]
fn incremental_scale_out_limits_fragmentation() {
    let mut cluster = Cluster::equal(4);
    let mut moves = 0;
    for _ in 4..20 {
        cluster.add(1);
        let body = cluster.plan(BALANCE);
        moves += body.summary.slots;
        cluster.apply(&body);
    }
    assert_eq!(moves, 24806);
    assert!(cluster.table.range_count() <= 112, "{} ranges", cluster.table.range_count());
}

#[test]
fn wider_tolerance_needs_fewer_moves() {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    for (percent, moves) in [("0", 1489), ("0.5", 1483), ("1", 1475), ("2", 1460), ("5", 1415), ("10", 1341)] {
        let tolerance = Tolerance::from_percent(percent).unwrap();
        let body = cluster.plan(Goal::Balance { tolerance });
        assert_eq!(body.summary.slots, moves, "{percent} %");
        assert_eq!(body.summary.lower_bound, moves, "{percent} %");
    }
}

/// Random ownership gives the most fragmented slot table.
#[test]
fn random_owners_and_weights_are_planned_exactly() {
    let mut cluster = Cluster::equal(1000);
    let mut state = 1_u64;
    let mut random = |below: u64| {
        // A linear congruential generator with Knuth's MMIX constants.
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from((state >> 33) % below).unwrap()
    };
    for slot in 0..16384 {
        cluster.table.assign(super::range(slot, slot), Some(&super::id(random(1000)))).unwrap();
    }
    for shard in &mut cluster.shards {
        shard.weight = weight(1 + u32::try_from(random(10)).unwrap());
    }
    let body = cluster.plan(BALANCE);
    assert_eq!(body.summary.slots, body.summary.lower_bound);
    assert!(body.summary.ranges_after < body.summary.ranges_before);
}

/// Large weights make the ideal slot counts fractions with large terms, which must not cause rounding errors.
#[test]
fn weights_up_to_the_maximum_stay_exact() {
    let mut cluster = Cluster::contiguous(&[10_000, 1, 9_999, 3]);
    cluster.add(10_000);
    let body = cluster.plan(BALANCE);
    assert_eq!(body.shards[0].quota.to_string(), "163840000/30003");
    assert_eq!(body.summary.slots, body.summary.lower_bound);
}
