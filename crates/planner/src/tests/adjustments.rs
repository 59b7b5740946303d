//! Tests that the setting changes suggested for an infeasible goal (*adjustments*) are sufficient and minimal.

use slotkeeper_core::domain::{Goal, Shard, ShardState, SlotSet};
use slotkeeper_test_support::cases;

use super::{BALANCE, Cluster, range, weight};
use crate::{PlanError, Setting, SuggestedValue, plan};

fn plan_error(cluster: &Cluster, goal: Goal) -> Option<PlanError> {
    plan(&cluster.input(), goal, &super::limits()).err()
}

/// Applies the suggested setting change, but stops `less` short of the suggested value.
fn apply(cluster: &mut Cluster, change: &SuggestedValue, less: u32) {
    let shard = cluster.shards.iter_mut().find(|shard| shard.id == change.shard).unwrap();
    match change.setting {
        Setting::MinSlots => shard.min_slots = Some(u16::try_from(change.to + less).unwrap()),
        Setting::MaxSlots => shard.max_slots = Some(u16::try_from(change.to - less).unwrap()),
        Setting::Weight => shard.weight = weight(change.to - less),
        Setting::Pins => {
            let owned =
                cluster.table.ranges_of(&shard.id).into_iter().flat_map(slotkeeper_core::domain::SlotRange::slots);
            let owned: SlotSet = owned.collect();
            let kept = shard.pinned.iter().filter(|slot| owned.contains(*slot)).take((change.to + less) as usize);
            shard.pinned = kept.collect();
        }
    }
}

/// Asserts that the setting changes suggested by the planner's error make `goal` feasible, and that making any of them
/// smaller by one does not. Returns the suggestion's text.
fn smallest(cluster: &Cluster, goal: Goal) -> String {
    let error = plan_error(cluster, goal).expect("the goal is infeasible");
    let adjustment = error.adjustment().expect("there is an adjustment");
    let mut fixed = cluster.clone();
    adjustment.0.iter().for_each(|change| apply(&mut fixed, change, 0));
    assert_eq!(plan_error(&fixed, goal), None, "{adjustment}");
    for (i, short) in adjustment.0.iter().enumerate() {
        let mut almost = cluster.clone();
        adjustment.0.iter().enumerate().for_each(|(j, change)| apply(&mut almost, change, u32::from(i == j)));
        assert!(plan_error(&almost, goal).is_some(), "{short:?} is not minimal");
    }
    assert!(error.to_string().contains(&adjustment.to_string()) || adjustment.0.len() == 1, "{error}");
    adjustment.to_string()
}

#[test]
fn adjustment_lowers_min_slots() {
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].min_slots = Some(9000);
    cluster.shards[2].min_slots = Some(8000);
    assert_eq!(smallest(&cluster, BALANCE), "lower min_slots of s-0000 to 8384");
    // Lowering a shard's `min_slots` below its number of pinned slots frees no further slots.
    cluster.shards[0].min_slots = Some(16_000);
    cluster.shards[1].min_slots = Some(16_000);
    cluster.shards[2].min_slots = Some(16_000);
    cluster.shards[0].pinned.insert_range(range(0, 4999));
    assert_eq!(smallest(&cluster, BALANCE), "lower min_slots of s-0001 to 0 and lower min_slots of s-0002 to 384");
}

#[test]
fn adjustment_raises_max_slots() {
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].max_slots = Some(4000);
    cluster.shards[1].max_slots = Some(5000);
    cluster.shards[1].weight = weight(2);
    cluster.shards[2].max_slots = Some(7000);
    assert_eq!(smallest(&cluster, BALANCE), "raise max_slots of s-0001 to 5384");
    cluster.drain(2);
    assert_eq!(smallest(&cluster, BALANCE), "raise max_slots of s-0001 to 12384");
    let mut cluster = Cluster::equal(4);
    cluster.shards[0].weight = weight(0);
    cluster.shards[0].min_slots = Some(8000);
    cluster.shards[1].max_slots = Some(4200);
    cluster.shards[2].max_slots = Some(4200);
    cluster.drain(3);
    assert_eq!(smallest(&cluster, Goal::DrainOnly), "raise max_slots of s-0001 to 8088");
}

#[test]
fn adjustment_resolves_conflicts_within_a_shard() {
    let mut cluster = Cluster::equal(3);
    cluster.shards[1].min_slots = Some(5000);
    cluster.shards[1].max_slots = Some(4000);
    assert_eq!(smallest(&cluster, BALANCE), "raise max_slots of s-0001 to 5000");
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].pinned.insert_range(range(0, 4999));
    cluster.shards[0].max_slots = Some(4000);
    assert_eq!(smallest(&cluster, BALANCE), "leave only 4000 slots of s-0000 pinned");
    // Raising `max_slots` would not suffice, because the `min_slots` values also add up to more than 16384.
    let mut cluster = Cluster::equal(3);
    (cluster.shards[0].min_slots, cluster.shards[0].max_slots) = (Some(9000), Some(100));
    cluster.shards[1].min_slots = Some(8000);
    assert_eq!(smallest(&cluster, BALANCE), "lower min_slots of s-0000 to 100");
    // Both shards have conflicting settings.
    cluster.shards[1].max_slots = Some(7000);
    assert_eq!(smallest(&cluster, BALANCE), "lower min_slots of s-0000 to 100 and raise max_slots of s-0001 to 8000");
}

/// A goal must be rejected exactly when no slot counts satisfy the bounds.
#[test]
fn random_conflicts_get_minimal_adjustments() {
    let mut state = 11_u64;
    let mut random = |below: u64| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u16::try_from((state >> 33) % below).unwrap()
    };
    let (mut rejected, mut feasible) = (0, 0);
    let total = cases(600);
    for case in 0..total {
        let mut cluster = Cluster::equal(1 + usize::from(random(5)));
        for shard in &mut cluster.shards {
            shard.weight = weight(u32::from(random(3)));
            shard.min_slots = (random(3) == 0).then(|| random(12_000));
            shard.max_slots = (random(2) == 0).then(|| random(12_000));
            if random(5) == 0 {
                shard.state = ShardState::Draining;
            }
        }
        let contradicts_itself = |shard: &Shard| {
            let above = shard.min_slots.zip(shard.max_slots).is_some_and(|(min, max)| min > max);
            above && shard.state == ShardState::Active
        };
        let least = |shard: &Shard| match shard.state {
            ShardState::Active => u32::from(shard.min_slots.unwrap_or(0)),
            ShardState::Draining => 0,
        };
        let most = |shard: &Shard| match (shard.state, shard.weight.get()) {
            (ShardState::Active, 1..) => u32::from(shard.max_slots.unwrap_or(16384)),
            _ => least(shard),
        };
        let itself = cluster.shards.iter().any(contradicts_itself);
        let (least, most): (u32, u32) = (cluster.shards.iter().map(least).sum(), cluster.shards.iter().map(most).sum());
        let possible = !itself && least <= 16384 && 16384 <= most;
        match plan_error(&cluster, BALANCE) {
            None => {
                assert!(possible, "{case}: {:#?}", cluster.shards);
                feasible += 1;
            }
            Some(error) => {
                assert!(!possible, "{case}: {error}");
                if error.adjustment().is_some() {
                    smallest(&cluster, BALANCE);
                    rejected += 1;
                }
            }
        }
    }
    assert!(rejected > total / 6 && feasible > total / 12, "{rejected} {feasible}");
}

#[test]
fn adjustment_raises_zero_weight() {
    let mut cluster = Cluster::equal(3);
    cluster.shards.iter_mut().for_each(|shard| shard.weight = weight(0));
    assert_eq!(smallest(&cluster, BALANCE), "raise the weight of s-0000 to 1");
    cluster.shards.iter_mut().for_each(|shard| shard.max_slots = Some(1000));
    cluster.shards[1].max_slots = Some(2000);
    assert_eq!(smallest(&cluster, BALANCE), "raise the weight of s-0001 to 1 and raise max_slots of s-0001 to 16384");
    // With no active shard, no setting change can help.
    cluster.shards.iter_mut().for_each(|shard| shard.state = ShardState::Draining);
    let error = plan_error(&cluster, BALANCE).unwrap();
    assert_eq!(error.adjustment(), None);
    assert!(error.to_string().ends_with("add a shard or cancel a drain"), "{error}");
    assert!(plan_error(&Cluster::new(), BALANCE).unwrap().adjustment().is_none());
}
