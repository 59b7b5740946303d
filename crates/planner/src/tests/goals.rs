//! Tests each goal and its errors on full-size slot tables.

use proptest::prelude::*;
use slotkeeper_core::domain::{
    ActionKind, Goal, Limits, LoadMetric, NodeId, PlanBody, Slot, SlotRange, SlotSet, Statistics, Tolerance,
};
use slotkeeper_test_support::cases;

use super::{BALANCE, Cluster, id, limits, range, weight};
use crate::{PlanError, check, check_revert, plan, revert, with_leading_waves};

fn plan_error(cluster: &Cluster, goal: Goal) -> String {
    plan(&cluster.input(), goal, &limits()).unwrap_err().to_string()
}

#[test]
fn uneven_scale_out_matches_reference_plan() {
    let mut cluster = Cluster::equal(4);
    for (shard, (first, last)) in [(0, 3999), (4000, 8256), (8257, 12229), (12230, 16383)].into_iter().enumerate() {
        cluster.table.assign(range(first, last), Some(&id(shard))).unwrap();
    }
    cluster.add(1);
    let limits = Limits { slots_per_move: 4, ..limits() };
    let body = cluster.plan_within(BALANCE, &limits);
    let moves: Vec<String> =
        body.moves().iter().map(|m| format!("{}->{} {}", m.from.as_ref().unwrap(), m.to, m.slots)).collect();
    assert_eq!(
        moves,
        [
            "s-0001->s-0004 4000-4979",
            "s-0003->s-0004 12230-13106",
            "s-0000->s-0004 3277-3999",
            "s-0002->s-0004 11534-12229"
        ]
    );
    let s = &body.summary;
    assert_eq!((s.slots, s.lower_bound, s.ranges_before, s.ranges_after), (3276, 3276, 4, 6));
    assert_eq!((s.waves, s.waves_lower_bound, s.worst_before, s.worst_after), (245, 245, -3276, 0));
    // The first action moves slots off the shard that owns the most.
    assert_eq!(body.actions[0].kind, ActionKind::MoveSlots { from: id(1), to: id(4), ranges: vec![range(4000, 4003)] });
    assert_eq!(body.shards[0].quota.to_string(), "16384/5");
}

#[test]
fn unassigned_slots_are_assigned_and_not_counted_as_moves() {
    let mut cluster = Cluster::new();
    (0..4).for_each(|_| cluster.add(1));
    let body = cluster.plan(BALANCE);
    assert_eq!((body.summary.slots, body.summary.assigned, body.summary.ranges_after), (0, 16384, 4));
    assert!(body.actions.iter().all(|a| matches!(a.kind, ActionKind::AssignSlots { from: None, .. })));
    cluster.table.assign(range(0, 9999), Some(&id(0))).unwrap();
    let body = cluster.plan(BALANCE);
    // Shard 0 is 5904 slots above its share, and 6384 slots are unassigned.
    assert_eq!((body.summary.slots, body.summary.assigned), (5904, 6384));
    let none = cluster.plan(Goal::DrainOnly);
    assert_eq!(none.no_plan_reason.as_deref(), Some("no shard is draining"));
}

#[test]
fn lost_shard_slots_are_reassigned_even_if_pinned() {
    let mut cluster = Cluster::equal(4);
    cluster.drain(2);
    cluster.shards[2].pinned.insert_range(range(8192, 8200));
    assert_eq!(cluster.plan(Goal::DrainOnly).summary.slots, 4096 - 9, "pinned slots stay on a live shard");
    cluster.lost.insert(id(2));
    for goal in [BALANCE, Goal::DrainOnly, Goal::Budget { max_moves: 4096 }] {
        let body = cluster.plan(goal);
        assert_eq!(body.summary.slots, 4096);
        let is_reassigned =
            |kind: &ActionKind| matches!(kind, ActionKind::AssignSlots { from: Some(from), .. } if *from == id(2));
        assert!(body.actions.iter().all(|action| is_reassigned(&action.kind)));
    }
}

#[test]
fn drain_only_levels_the_receivers_and_leaves_others_alone() {
    let mut cluster = Cluster::equal(4);
    for (shard, (first, last)) in [(0, 8191), (8192, 12287), (12288, 14335), (14336, 16383)].into_iter().enumerate() {
        cluster.table.assign(range(first, last), Some(&id(shard))).unwrap();
    }
    cluster.drain(1);
    let body = cluster.plan(Goal::DrainOnly);
    // The drained slots bring both small shards to the same count. The large shard is unchanged.
    assert_eq!(body.shards.iter().map(|s| s.after).collect::<Vec<_>>(), [8192, 0, 4096, 4096]);
    // `min_slots` takes priority only if the drained slots can satisfy it.
    for (least, after) in [(5000, [8192, 0, 5000, 3192]), (7000, [8192, 0, 4096, 4096])] {
        cluster.shards[2].min_slots = Some(least);
        let body = cluster.plan(Goal::DrainOnly);
        assert_eq!(body.shards.iter().map(|s| s.after).collect::<Vec<_>>(), after);
    }
}

#[test]
fn budget_follows_steepest_descent() {
    let mut cluster = Cluster::equal(4);
    for (shard, (first, last)) in [(0, 8191), (8192, 14999), (15000, 15999), (16000, 16383)].into_iter().enumerate() {
        cluster.table.assign(range(first, last), Some(&id(shard))).unwrap();
    }
    let mut counts = [8192_u32, 6808, 1000, 384];
    for max_moves in 0..2000 {
        if max_moves % 97 == 0 {
            let body = cluster.plan(Goal::Budget { max_moves });
            let after: Vec<u32> = body.shards.iter().map(|s| s.after).collect();
            let square = |counts: &[u32]| counts.iter().map(|c| i64::from(*c) * i64::from(*c)).sum::<i64>();
            assert_eq!((square(&after), body.summary.slots), (square(&counts), max_moves), "{after:?} {counts:?}");
        }
        // With equal weights, the best single move is from the shard with the most slots to the one with the fewest.
        *counts.iter_mut().max().unwrap() -= 1;
        *counts.iter_mut().min().unwrap() += 1;
    }
    let enough = cluster.plan(Goal::Budget { max_moves: 16384 });
    assert_eq!(enough.summary, cluster.plan(BALANCE).summary);
    let nothing = cluster.plan(Goal::Budget { max_moves: 0 });
    assert_eq!(nothing.no_plan_reason.as_deref(), Some("max_moves is 0; 6808 moves would reach exact balance"));
}

#[test]
fn empty_plans_report_a_reason() {
    let mut cluster = Cluster::equal(3);
    let reason = |cluster: &Cluster, goal| cluster.plan(goal).no_plan_reason.unwrap();
    assert_eq!(reason(&cluster, BALANCE), "every shard already owns its exact share");
    let tolerance = Tolerance::from_percent("2.50").unwrap();
    assert_eq!(reason(&cluster, Goal::Balance { tolerance }), "every shard is already within 2.5 % of its share");
    assert_eq!(reason(&cluster, Goal::DrainOnly), "no shard is draining");
    cluster.add(1);
    cluster.drain(3);
    assert_eq!(reason(&cluster, Goal::DrainOnly), "the draining shards are already empty");
    cluster.drain(0);
    cluster.shards[0].pinned = cluster.table.ranges_of(&id(0)).into_iter().flat_map(SlotRange::slots).collect();
    assert_eq!(reason(&cluster, Goal::DrainOnly), "the draining shards own only 5462 pinned slots, which stay");
    assert_eq!(
        reason(&cluster, BALANCE),
        "every shard already owns its exact share; draining shards keep 5462 pinned slots until these are unpinned"
    );
}

#[test]
fn infeasible_goal_errors_name_shards_and_adjustments() {
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].min_slots = Some(9000);
    cluster.shards[2].min_slots = Some(8000);
    assert_eq!(
        plan_error(&cluster, BALANCE),
        "min_slots and pins require 17000 slots, but only 16384 exist (s-0000 9000, s-0002 8000); lower them by 616 \
         in total: lower min_slots of s-0000 to 8384"
    );
    cluster.shards[0].max_slots = Some(8000);
    assert_eq!(
        plan_error(&cluster, BALANCE),
        "s-0000 has min_slots 9000 above max_slots 8000; lower min_slots of s-0000 to 8000",
        "with max_slots 9000 the shards would require 17000 slots"
    );
    cluster.shards[0].pinned.insert_range(range(0, 4999));
    cluster.shards[0].max_slots = Some(4000);
    assert_eq!(
        plan_error(&cluster, BALANCE),
        "s-0000 owns 5000 pinned slots above its max_slots 4000; raise max_slots of s-0000 to 9000 and lower \
         min_slots of s-0002 to 7384"
    );
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].max_slots = Some(4000);
    cluster.shards[1].max_slots = Some(5000);
    cluster.drain(2);
    assert_eq!(
        plan_error(&cluster, BALANCE),
        "the shards can hold only 9000 of 16384 slots (s-0000 4000, s-0001 5000); raise max_slots by 7384 in total, \
         or add capacity for 7384 slots: raise max_slots of s-0000 to 11384"
    );
    for shard in 0..3 {
        cluster.drain(shard);
    }
    assert!(plan_error(&cluster, BALANCE).starts_with("none of the 3 shards is active with a weight above 0"));
    assert!(plan_error(&Cluster::new(), BALANCE).starts_with("none of the 0 shards is active"));
}

#[test]
fn drain_without_capacity_is_rejected() {
    let mut cluster = Cluster::equal(4);
    cluster.shards[0].weight = weight(0);
    cluster.shards[0].min_slots = Some(8000);
    cluster.shards[1].max_slots = Some(4200);
    cluster.shards[2].max_slots = Some(4200);
    cluster.drain(3);
    let text = plan_error(&cluster, Goal::DrainOnly);
    assert_eq!(
        text,
        "cannot drain 4096 slots: the remaining shards have capacity for only 208 (s-0001 104, s-0002 104); raise \
         max_slots by 3888 in total, or add capacity for 3888 slots: raise max_slots of s-0001 to 8088"
    );
}

#[test]
fn mismatched_shard_list_is_rejected() {
    let cluster = Cluster::equal(3);
    let rejected = |change: fn(&mut Cluster)| {
        let mut other = cluster.clone();
        change(&mut other);
        plan_error(&other, BALANCE)
    };
    assert!(rejected(|c| c.shards.truncate(2)).contains("s-0002 is in the table but not among the shards"));
    assert!(rejected(|c| c.shards.swap(0, 1)).contains("s-0001 is listed twice or out of order"));
    assert!(rejected(|c| drop(c.shards.remove(0))).contains("s-0000 is in the table but not among the shards"));
    assert!(rejected(|c| c.shards[2].id = id(7)).contains("s-0002 is in the table but not among the shards"));
    assert!(rejected(|c| c.lost.extend([id(1)])).contains("s-0001 is listed as lost but is not draining"));
    assert!(rejected(|c| c.lost.extend([id(9)])).contains("s-0009 is listed as lost but is not a shard"));
}

#[test]
fn revert_restores_the_original_table() {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    cluster.drain(4);
    let before = cluster.clone();
    let body = cluster.plan(BALANCE);
    cluster.apply(&body);
    let back = revert(&cluster.input(), &body, &limits()).unwrap();
    check_revert(&cluster.input(), &body, &limits(), &back).unwrap();
    assert_eq!((back.summary.slots, back.summary.lower_bound), (body.summary.slots, body.summary.slots));
    // Reverting a partly executed plan undoes only the executed actions.
    let mut partly = before.clone();
    for action in &body.actions[..5] {
        for range in action.kind.ranges() {
            partly.table.assign(*range, action.kind.target()).unwrap();
        }
    }
    let part = revert(&partly.input(), &body, &limits()).unwrap();
    check_revert(&partly.input(), &body, &limits(), &part).unwrap();
    partly.apply(&part);
    assert_eq!(partly.table, before.table);
    let nothing = revert(&before.input(), &body, &limits()).unwrap();
    assert_eq!(nothing.no_plan_reason.as_deref(), Some("none of the plan's moved slots is still on its target"));
    // The verifier rejects an incomplete revert, and a revert presented as a balance plan.
    let mut less = back.clone();
    less.actions.pop();
    assert!(check_revert(&cluster.input(), &body, &limits(), &less).is_err());
    assert!(check(&cluster.input(), BALANCE, &limits(), &back).is_err());
    cluster.apply(&back);
    assert_eq!(cluster.table, before.table);
    // The revert fails after the source is removed.
    let mut without_source = before;
    without_source.apply(&body);
    without_source.table.remove_shard(&id(4)).unwrap();
    without_source.shards.remove(4);
    let text = revert(&without_source.input(), &body, &limits()).unwrap_err().to_string();
    assert!(text.contains("slots cannot be returned to s-0004, which is no longer in the cluster"), "{text}");
}

#[test]
fn promotions_run_in_a_separate_first_wave() {
    let mut cluster = Cluster::equal(3);
    let node = |name: &str| NodeId::new(name).unwrap();
    let promote = || vec![ActionKind::Promote { shard: id(0), from: node("s-0000"), to: node("r-1") }];
    let alone = with_leading_waves(cluster.plan(BALANCE), vec![promote()]);
    assert_eq!((alone.summary.waves, alone.no_plan_reason.as_ref()), (1, None));
    check(&cluster.input(), BALANCE, &limits(), &alone).unwrap();
    cluster.add(1);
    let body = with_leading_waves(cluster.plan(BALANCE), vec![promote()]);
    check(&cluster.input(), BALANCE, &limits(), &body).unwrap();
    assert!(body.action(body.waves[0][0]).is_some_and(|first| first.kind == promote()[0]));
    let mut mixed = body.clone();
    let second = mixed.waves.remove(1);
    mixed.waves[0].extend(second);
    assert!(check(&cluster.input(), BALANCE, &limits(), &mixed).is_err());
    assert_eq!(with_leading_waves(body.clone(), vec![Vec::new()]), body);
}

/// Generates full-size tables with random slot ranges, weights, slot count bounds, pins, and draining or lost shards.
fn clusters() -> impl Strategy<Value = Cluster> {
    let shard = (0_u32..6, prop::bool::weighted(0.2), prop::option::weighted(0.2, 0_u16..3000));
    let more = (prop::option::weighted(0.2, 2000_u16..16384), prop::bool::weighted(0.2), prop::bool::weighted(0.3));
    let shards = prop::collection::vec((shard, more), 1..12);
    let runs = prop::collection::vec((0_usize..13, 1_usize..3000), 1..60);
    (shards, runs).prop_map(|(shards, runs)| {
        let mut cluster = Cluster::new();
        for (w, ..) in shards.iter().map(|(shard, _)| shard) {
            cluster.add(*w);
        }
        let mut first = 0;
        for (owner, len) in runs.into_iter().cycle().take(200) {
            let last = (first + len - 1).min(16383);
            let owner = cluster.shards.get(owner).map(|shard| shard.id.clone());
            cluster.table.assign(range(first, last), owner.as_ref()).unwrap();
            first = last + 1;
            if first > 16383 {
                break;
            }
        }
        for (i, ((_, draining, min), (max, lost, pins))) in shards.into_iter().enumerate() {
            let shard = &mut cluster.shards[i];
            (shard.min_slots, shard.max_slots) = (min, max);
            if pins {
                let owned = cluster.table.ranges_of(&shard.id).into_iter().flat_map(SlotRange::slots);
                shard.pinned = owned.filter(|slot| slot.get() % 17 < 3).collect::<SlotSet>();
                shard.pinned.insert(Slot::LAST);
            }
            if draining {
                cluster.drain(i);
                if lost {
                    cluster.lost.insert(id(i));
                }
            }
        }
        cluster
    })
}

fn goals() -> impl Strategy<Value = Goal> {
    let tolerance = || prop_oneof![Just(0), Just(50_000), 1_u32..1_000_000].prop_map(Tolerance);
    let goal = prop_oneof![
        Just(BALANCE),
        (1_u32..200_000).prop_map(|ppm| Goal::Balance { tolerance: Tolerance(ppm) }),
        Just(Goal::DrainOnly),
        (0_u32..6000).prop_map(|max_moves| Goal::Budget { max_moves }),
    ];
    let by_load = (prop::sample::select(LoadMetric::ALL.to_vec()), tolerance())
        .prop_map(|(metric, tolerance)| Goal::BalanceLoad { metric, tolerance });
    prop_oneof![4 => goal, 1 => by_load]
}

/// Generates either sparse loads or dense loads with outliers.
fn statistics() -> impl Strategy<Value = Statistics> {
    let few = prop::collection::vec((0_usize..16384, 1_u64..9), 0..6).prop_map(|units| {
        let mut loads = vec![0; 16384];
        for (slot, load) in units {
            loads[slot] = load;
        }
        loads
    });
    let many = (1_u64..50, 0_u64..40, any::<u64>()).prop_map(|(least, hot, seed)| {
        let mixed = |slot: u64| (slot ^ seed).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 40;
        let load = |slot| least * (mixed(slot) % 3) + if mixed(slot) % 1000 < hot { mixed(slot) } else { 0 };
        (0..16384).map(load).collect::<Vec<u64>>()
    });
    prop_oneof![few, many].prop_map(|loads| {
        let mut statistics = Statistics::new(&LoadMetric::ALL, None).unwrap();
        for (slot, &load) in loads.iter().enumerate() {
            statistics.add(Slot::at(slot), &[load; 3]).unwrap();
        }
        statistics
    })
}

fn limit_sets() -> impl Strategy<Value = Limits> {
    (1_u32..5, 1_u32..5, prop::sample::select(vec![1, 7, 64, 1024])).prop_map(|(a, b, n)| Limits {
        moves_per_source: a,
        moves_per_target: b,
        slots_per_move: n,
        ..limits()
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(96)))]

    #[test]
    fn verifier_accepts_every_generated_plan(
        cluster in clusters(),
        goal in goals(),
        statistics in prop::option::weighted(0.8, statistics()),
        limits in limit_sets(),
    ) {
        let cluster = Cluster { statistics, ..cluster };
        // Rejected inputs do not count as cases, and proptest fails if there are too many of them.
        let body = match plan(&cluster.input(), goal, &limits) {
            Ok(body) => body,
            Err(PlanError::StatisticsMissing { .. }) if cluster.statistics.is_none() => {
                return Err(TestCaseError::reject("no statistics"));
            }
            Err(
                PlanError::NoActiveShard { .. }
                | PlanError::NoShareOfLoad { .. }
                | PlanError::MinAboveMax { .. }
                | PlanError::PinsAboveMax { .. }
                | PlanError::TooManyRequired { .. }
                | PlanError::InsufficientCapacity { .. }
                | PlanError::InsufficientDrainCapacity { .. },
            ) => return Err(TestCaseError::reject("infeasible constraints")),
            Err(error) => return Err(TestCaseError::fail(format!("planning failed: {error}"))),
        };
        let result = check(&cluster.input(), goal, &limits, &body);
        prop_assert!(result.is_ok(), "{:#?}", result);
        // Planning again after applying the plan yields no moves, unless the first plan had a move limit or missed its
        // load tolerance.
        let mut after = cluster.clone();
        after.apply(&body);
        let unreached = body.figures.load.as_ref().is_some_and(|load| load.unreached.is_some());
        if !matches!(goal, Goal::Budget { .. }) && !unreached {
            let next: PlanBody = plan(&after.input(), goal, &limits).unwrap();
            prop_assert_eq!((next.summary.slots, next.summary.assigned), (0, 0));
        }
        let back = revert(&after.input(), &body, &limits).unwrap();
        let result = check_revert(&after.input(), &body, &limits, &back);
        prop_assert!(result.is_ok(), "{:#?}", result);
    }
}

#[test]
fn slots_of_a_lost_shard_take_one_action_for_each_target() {
    let mut cluster = Cluster::equal(4);
    cluster.drain(3);
    cluster.lost.insert(id(3));
    let input = crate::Input { assigns_at_once: true, ..cluster.input() };
    let limits = Limits { slots_per_move: 64, ..limits() };
    let body = plan(&input, BALANCE, &limits).unwrap();
    let mut sizes: Vec<usize> = body.actions.iter().map(|action| action.kind.slots()).collect();
    sizes.sort_unstable();
    assert_eq!(sizes, [1365, 1365, 1366]);
}
