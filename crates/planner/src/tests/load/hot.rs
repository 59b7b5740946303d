//! Tests *hot slots*: slots whose load alone exceeds the maximum load of a shard.

use super::*;

#[test]
fn hot_slot_is_reported_with_tolerance_floor() {
    let mut loads = vec![1_u64; 16384];
    loads[7000] = 16384;
    let cluster = cluster(4, 0, &loads);
    let body = cluster.plan(goal("5"));
    let load = body.figures.load.unwrap();
    // Slot 7000 has half of the total load, which is twice what one shard should have.
    assert_eq!((load.hot.len(), load.hot[0].slot.get(), load.floor.percent()), (1, 7000, "100.0061".to_owned()));
    assert_eq!(
        load.unreached.as_deref(),
        Some(
            "slot 7000 alone has 16384 of 32767 ops, which exceeds every shard's band at 5 % tolerance; no assignment \
             can reach a tolerance below 100.0061 %; read the slot's keys from replicas or split its hottest key"
        )
    );
    // The owner keeps the hot slot and little else. The other shards divide the rest.
    let after: Vec<u64> = load.shards.iter().map(|shard| shard.after).collect();
    assert!((16384..=16384 + 273).contains(&after[1]), "{after:?}");
    assert!([0, 2, 3].iter().all(|&i| (5188..=5734).contains(&after[i])), "{after:?}");
}

/// Moving the hot slot to the empty shard is the only move needed.
#[test]
fn hot_slot_goes_to_shard_needing_fewest_moves() {
    let mut loads = vec![1_u64; 16384];
    loads[7000] = 16384;
    let body = cluster(4, 1, &loads).plan_fewest_moves(goal("5"));
    let after: Vec<u64> = body.figures.load.unwrap().shards.iter().map(|shard| shard.after).collect();
    assert_eq!((body.summary.slots, after), (1, vec![4096, 4095, 4096, 4096, 16384]));
    // The hottest slot has 1.07 times a shard's ideal load. It should move to the new shard, so that its current owner
    // need not give away all of its other slots.
    let loads = self::loads(&mut Rng::from_seed(1), Skew::Zipf(1.0));
    let body = cluster(10, 1, &loads).plan_fewest_moves(goal("5"));
    assert_eq!(body.figures.load.unwrap().hot.len(), 1);
    assert!(body.summary.slots <= 20, "{}", body.summary.slots);
}

#[test]
fn plan_with_hot_slots_is_near_optimal() {
    for (skew, seed, proven) in [(Skew::Zipf(0.9), 1, 983), (Skew::Keys(100_000, 0.9), 2, 769)] {
        let body = cluster(100, 1, &loads(&mut Rng::from_seed(seed), skew)).plan_fewest_moves(goal("5"));
        assert!(!body.figures.load.unwrap().hot.is_empty(), "{skew:?}");
        let summary = body.summary;
        assert!(summary.lower_bound <= proven && summary.slots * 10 <= proven * 11, "{skew:?}: {summary:?}");
    }
}

/// Slot 1 overloads any shard that receives it, but moving it lowers the maximum load from 9 to the unavoidable 7.
#[test]
fn hot_shard_sheds_its_other_slots() {
    let load = few(3, 0, &[(0, 7), (1, 2), (6000, 2), (12000, 2)]).plan(goal("0")).figures.load.unwrap();
    let mut after: Vec<u64> = load.shards.iter().map(|shard| shard.after).collect();
    after.sort_unstable();
    assert_eq!((after, load.reached.percent()), (vec![2, 4, 7], "61.5385".to_owned()));
    // Slot 1 alone is most of a shard's allowed load, so the shard that receives it must give away most of its own
    // slots.
    let mut loads = vec![10_u64; 16384];
    (loads[0], loads[1]) = (50_000, 14_000);
    let load = cluster(10, 0, &loads).plan(goal("5")).figures.load.unwrap();
    let after: Vec<u64> = load.shards.iter().map(|shard| shard.after).collect();
    assert_eq!(load.hot.len(), 1);
    // Nine shards divide the remaining load of 177820, or 19757 each. The hot slot's owner may keep 5% of 19757 in
    // addition to that slot.
    assert!((50_000..=50_987).contains(&after[0]), "{after:?}");
    assert!(after[1..].iter().all(|load| (18_770..=20_745).contains(load)), "{after:?}");
}

/// The verifier multiplies loads, which must not overflow.
#[test]
fn verifier_handles_large_loads_without_overflow() {
    let mut loads = loads(&mut Rng::from_seed(1), Skew::Zipf(0.9));
    (loads[7000], loads[12000]) = (110_000_000_000, 61_000_000_000);
    for percent in ["0", "5", "20"] {
        assert_eq!(cluster(3, 0, &loads).plan(goal(percent)).figures.load.unwrap().hot.len(), 2);
    }
}

/// `min_slots` reserves 16383 slots, so only one hot slot can move to a new shard.
#[test]
fn hot_slot_placement_respects_min_slots() {
    let mut loads = vec![1_u64; 16384];
    (loads[0], loads[1]) = (100_000, 100_000);
    let mut cluster = cluster(3, 1, &loads);
    cluster.add(1);
    for shard in &mut cluster.shards[..3] {
        shard.min_slots = Some(5461);
    }
    let after = |body: &PlanBody| body.shards.iter().map(|shard| shard.after).collect::<Vec<u32>>();
    let mut body = cluster.plan(goal("5"));
    assert_eq!((body.summary.slots, after(&body)), (1, vec![5461, 5461, 5461, 1, 0]));
    // The verifier rejects a plan that also puts the second hot slot on a new shard.
    body.figures.load.as_mut().unwrap().hot[1].shard = super::super::id(4);
    let violations = check(&cluster.input(), goal("5"), &limits(), &body).unwrap_err().join("\n");
    assert!(violations.contains("load: hot slot 1 cannot be placed on s-0004"), "{violations}");

    // `min_slots` of shards 1 and 2 reserves all but one slot. Shard 0 keeps a hot slot, so none is left for the new
    // shard.
    let mut cluster = few(3, 1, &[(0, 100), (1, 100), (9000, 1), (16000, 1)]);
    (cluster.shards[1].min_slots, cluster.shards[2].min_slots) = (Some(8191), Some(8192));
    assert_eq!(after(&cluster.plan(goal("5"))), [1, 8191, 8192, 0]);
}
