//! Tests range counts and bounds when slots have similar loads.

use super::*;
use crate::tests::BALANCE;

/// Each slot has 12 or 19 keys, approximating uniformly hashed keys.
#[test]
fn uniform_load_drain_adds_no_extra_ranges() {
    let mut rng = Rng::from_seed(1);
    let loads: Vec<u64> = (0..16384).map(|_| 12 + u64::from(rng.unit() < 0.5) * 7).collect();
    for shards in [5, 10] {
        let cluster = cluster(shards, 2, &loads);
        let (by_load, by_slots) = (cluster.plan(goal("5")).summary, cluster.plan(BALANCE).summary);
        assert_eq!((by_load.slots, by_load.ranges_after), (by_slots.slots, by_slots.ranges_after), "{shards}");
    }
}

/// One slot has half of the load and all other slots are equal.
#[test]
fn slots_leave_hot_shard_in_few_ranges() {
    let mut loads = vec![1_u64; 16384];
    loads[7000] = 16384;
    let summary = cluster(4, 0, &loads).plan(goal("5")).summary;
    // Seven ranges suffice for the three receiving shards, the source shard's remaining slots and the hot slot.
    assert!(summary.slots > 3000 && summary.ranges_after <= 7, "{summary:?}");
}

/// The first shard has a load of 64520 and must shed 6028 to reach its maximum of 58492. Each of the other two shards
/// has room for three slots of load 1000, and three slots of load 10 cover the remaining 28. The lower bound ignores
/// that a seventh large slot fits on neither shard.
#[test]
fn small_slots_cover_what_large_slots_cannot() {
    let loads: Vec<u64> = (0..16384).map(|slot| if slot < 10 { 1000 } else { 10 }).collect();
    let body = cluster(3, 0, &loads).plan_fewest_moves(goal("1"));
    assert_eq!((body.summary.slots, body.summary.lower_bound), (9, 7));
}
