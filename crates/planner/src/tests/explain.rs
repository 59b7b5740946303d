//! Tests the text of slot and shard explanations.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, Base, ClusterId, Fingerprint, Goal, Instant, Intent, LoadMetric, NodeId, Plan,
    PlanBody, PlanId, Principal, Slot, SlotSet, Statistics, Tolerance, Version,
};

use super::{BALANCE, Cluster, id, limits, range};
use crate::repair;
use crate::{OwnerHistory, SlotHistory, explain_shard, explain_slot, with_leading_waves};

fn example() -> Cluster {
    let mut cluster = Cluster::new();
    for (shard, (first, last)) in [(0, 3999), (4000, 8256), (8257, 12229), (12230, 16383)].into_iter().enumerate() {
        cluster.add(1);
        cluster.table.assign(range(first, last), Some(&id(shard))).unwrap();
    }
    cluster
}

fn plan_of(cluster: &Cluster, body: PlanBody) -> Plan {
    let moved = SlotSet::new();
    Plan {
        id: PlanId::new("p-1").unwrap(),
        supersedes: None,
        driver: slotkeeper_core::domain::DriverKind::Redis,
        nodes: std::collections::BTreeMap::new(),
        reverts: None,
        intent: Intent {
            scope: None,
            move_slots: None,
            switchover: false,
            shutdown: false,
            roll: None,
            goal: BALANCE,
            add: Vec::new(),
            drain: Vec::new(),
            remove: Vec::new(),
            reweight: Vec::new(),
            reason: String::new(),
        },
        base: Base {
            cluster_id: ClusterId::new("c").unwrap(),
            version: Version::default(),
            fingerprint: Fingerprint::of(&cluster.table, &cluster.shards, &moved),
        },
        body,
        checks: Vec::new(),
        limits: limits(),
        approvals_required: 0,
        author_may_approve: true,
        tokens_may_approve: true,
        author: Principal::system("test"),
        created_at: Instant(0),
        expires_at: Instant(1),
    }
}

fn slot(cluster: &Cluster, plan: &Plan, slot: usize) -> Vec<String> {
    let slot = Slot::at(slot);
    explain_slot(plan, &SlotHistory { owner: cluster.table.owner(slot), previous_owner: None }, slot)
}

const BOUND: &str = "3276 slots move in total; no plan for exact balance moves fewer than 3276 (surplus 3276, deficit \
    3276, unassigned 0)";

#[test]
fn explains_moved_and_unmoved_slots() {
    let mut cluster = example();
    cluster.add(1);
    let plan = plan_of(&cluster, cluster.plan(BALANCE));
    let lines = slot(&cluster, &plan, 4000);
    assert!(lines[0].starts_with("slot 4000 moves from s-0001 to s-0004 in action a-"), "{lines:#?}");
    assert_eq!(
        [
            "s-0001 owns 4257 slots, 980 above its band 3276..=3277, and gives 980",
            "s-0004 owns 0 slots, 3276 below its band 3276..=3277, and receives 3276",
            "this slot of s-0001 was selected to minimize ranges (4 before, 6 after)",
            BOUND
        ],
        lines[1..]
    );
    assert_eq!(
        [
            "slot 0 stays with s-0000",
            "s-0000 owns 4000 slots, 723 above its band 3276..=3277, and gives 723",
            "s-0000 keeps 3277 of its 4000 slots; the slots to move are selected to minimize ranges (4 before, 6 \
             after)",
            BOUND
        ],
        slot(&cluster, &plan, 0)[..]
    );
}

#[test]
fn explains_receiving_and_unchanged_shards() {
    let mut cluster = example();
    cluster.add(1);
    let plan = plan_of(&cluster, cluster.plan(BALANCE));
    assert_eq!(
        [
            "s-0004 has weight 1: its share is 16384/5 of 16384 slots, its band 3276..=3277",
            "s-0004 owns 0 slots, 3276 below its band 3276..=3277, and receives 3276",
            "it receives from: s-0001 980, s-0003 877, s-0000 723 and another shard",
            BOUND
        ],
        explain_shard(&plan, &id(4)).unwrap()[..]
    );
    assert_eq!(None, explain_shard(&plan, &id(9)));
    let even = Cluster::equal(3);
    let plan = plan_of(&even, even.plan(BALANCE));
    assert_eq!(
        [
            "s-0001 has weight 1: its share is 16384/3 of 16384 slots, its band 5461..=5462",
            "s-0001 owns 5461 slots, within its band 5461..=5462, and is unchanged",
            "0 slots move in total; no plan for exact balance moves fewer than 0 (surplus 0, deficit 0, unassigned 0)"
        ],
        explain_shard(&plan, &id(1)).unwrap()[..]
    );
}

#[test]
fn explains_pinned_slots_and_lost_shards() {
    let mut cluster = Cluster::equal(4);
    cluster.add(1);
    cluster.shards[0].pinned.insert_range(range(0, 9));
    let plan = plan_of(&cluster, cluster.plan(BALANCE));
    let lines = slot(&cluster, &plan, 5);
    assert_eq!("the slot is pinned to s-0000, so plans do not move it", lines[1]);
    assert!(
        explain_shard(&plan, &id(0)).unwrap()[0]
            .ends_with("its band 3276..=3277; it is constrained by 10 pinned slots")
    );

    let mut cluster = Cluster::equal(4);
    cluster.drain(2);
    cluster.lost.insert(id(2));
    let plan = plan_of(&cluster, cluster.plan(BALANCE));
    let lines = slot(&cluster, &plan, 8192);
    assert!(lines[0].ends_with("s-0002 is lost, so the slot's keys cannot be recovered"), "{lines:#?}");
    assert_eq!("s-0002 is lost: all of its 4096 slots are reassigned without their keys", lines[1]);
    let lines = explain_shard(&plan, &id(2)).unwrap();
    assert_eq!("s-0002 is draining: its share is 0 slots, its band 0..=0", lines[0]);
}

#[test]
fn explains_returned_and_unassigned_slots() {
    let mut cluster = example();
    cluster.add(1);
    let mut history = OwnerHistory::default();
    history.record_move(&id(4), &id(2), &[range(4100, 4199)]);
    let body = crate::plan_with_history(&cluster.input(), BALANCE, &limits(), &history).unwrap();
    let plan = plan_of(&cluster, body);
    let moved = Slot::at(4150);
    let known = SlotHistory { owner: cluster.table.owner(moved), previous_owner: history.previous_owner(moved) };
    let lines = explain_slot(&plan, &known, moved);
    assert_eq!("this slot was selected because s-0004 previously owned it and returning it adds no move", lines[3]);
    cluster.table.assign(range(0, 99), None).unwrap();
    let plan = plan_of(&cluster, cluster.plan(BALANCE));
    let lines = slot(&cluster, &plan, 7);
    assert!(lines[0].starts_with("slot 7 is unassigned and is assigned to s-0004 in action a-"), "{lines:#?}");
}

#[test]
fn explains_targets_of_drained_slots() {
    let reason = |cluster: &Cluster, at: usize| {
        let plan = plan_of(cluster, cluster.plan(BALANCE));
        slot(cluster, &plan, at)[3].clone()
    };
    let mut cluster = Cluster::equal(4);
    cluster.drain(2);
    // The drained shard's two neighbours take the ends of its range, and the first shard takes the middle.
    let chosen = "their targets are selected to minimize ranges (4 before, 4 after)";
    assert_eq!(reason(&cluster, 9000), format!("all slots of s-0002 move; {chosen}"));
    cluster.shards[2].pinned.insert_range(range(8192, 8200));
    assert!(reason(&cluster, 9000).starts_with("all slots of s-0002 that are not pinned move; their targets are "));
    cluster.lost.insert(id(2));
    assert_eq!(reason(&cluster, 9000), format!("all slots of s-0002 move; {chosen}"));
    let mut two = Cluster::equal(2);
    two.drain(1);
    assert_eq!(reason(&two, 9000), "all slots of s-0001 move to s-0000");
    let plan = plan_of(&two, two.plan(BALANCE));
    let origin = SlotHistory { owner: Some(&id(1)), previous_owner: Some(&id(0)) };
    assert_eq!(
        explain_slot(&plan, &origin, Slot::at(9000))[3],
        "all slots of s-0001 move, and s-0000 previously owned this slot"
    );
}

#[test]
fn explains_extra_moves_with_unassigned_slots() {
    let beyond = |owned: [usize; 3], shard: usize| {
        let mut cluster = Cluster::new();
        let mut first = 0;
        for (i, count) in owned.into_iter().enumerate() {
            cluster.add(1);
            cluster.table.assign(range(first, first + count - 1), Some(&id(i))).unwrap();
            first += count;
        }
        let plan = plan_of(&cluster, cluster.plan(BALANCE));
        explain_shard(&plan, &id(shard)).unwrap()
    };
    // Each of the three shards should ideally own 5461.3 slots.
    let lines = beyond([5461, 5461, 5461], 0);
    let reason =
        "it receives 1 more than its deficit: the total surplus of 0 plus 1 unassigned exceeds the total deficit of 0";
    assert_eq!(lines[3], reason, "{lines:#?}");
    // The third shard needs 101 slots and only 100 are unassigned, so one slot must move.
    let lines = beyond([5462, 5462, 5360], 1);
    let reason =
        "it gives 1 more than its surplus: the total deficit of 101 exceeds the total surplus of 0 plus 100 unassigned";
    assert_eq!(lines[3], reason, "{lines:#?}");
}

#[test]
fn explains_all_zero_statistics() {
    let mut cluster = Cluster::equal(2);
    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).unwrap();
    (0..16384).for_each(|slot| statistics.add(Slot::at(slot), &[0]).unwrap());
    cluster.statistics = Some(statistics);
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance(50_000) };
    let mut plan = plan_of(&cluster, cluster.plan(goal));
    plan.intent.goal = goal;
    let none = "the statistics report 0 ops for every slot";
    assert_eq!(plan.body.no_plan_reason, Some(format!("{none}: there is nothing to balance")));
    let lines = explain_shard(&plan, &id(0)).unwrap();
    assert!(lines.last().unwrap().starts_with(&format!("{none}; 0 slots move in total")), "{lines:#?}");
}

#[test]
fn explains_that_bound_assumes_hot_slot_placement() {
    let mut cluster = Cluster::equal(4);
    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).unwrap();
    for slot in 0..16384 {
        statistics.add(Slot::at(slot), &[if slot == 7000 { 16384 } else { 1 }]).unwrap();
    }
    cluster.statistics = Some(statistics);
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance::from_percent("5").unwrap() };
    let mut plan = plan_of(&cluster, cluster.plan(goal));
    plan.intent.goal = goal;
    let lines = slot(&cluster, &plan, 7000);
    let bound = "no plan for balance of ops within 5 % with the same hot slot placement moves fewer than ";
    assert!(lines.last().unwrap().contains(bound), "{lines:#?}");
}

#[test]
fn explains_load_plan_in_load_units() {
    let mut cluster = Cluster::equal(2);
    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).unwrap();
    for slot in 0..16384 {
        let load = match slot {
            0..1000 => 8,
            1000..8192 => 0,
            _ => 1,
        };
        statistics.add(Slot::at(slot), &[load]).unwrap();
    }
    cluster.statistics = Some(statistics);
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance(0) };
    // The loads are 8000 and 8192, so the second shard gives 96 slots of load 1.
    let mut plan = plan_of(&cluster, cluster.plan(goal));
    plan.intent.goal = goal;
    let moved = plan.body.actions[0].kind.ranges()[0].first().index();
    let lines = slot(&cluster, &plan, moved);
    assert!(lines[0].starts_with(&format!("slot {moved} moves from s-0001 to s-0000 in action a-1 ")), "{lines:#?}");
    let bound = "96 slots move in total; no plan for balance of ops within 0 % moves fewer than 96";
    assert_eq!(
        [
            "s-0001 has 8192 ops, 96 above its band 8096..=8096, and gives 96 slots",
            "s-0000 has 8000 ops, 96 below its band 8096..=8096, and receives 96 slots",
            "this slot of s-0001 was selected by ops",
            bound
        ],
        lines[1..]
    );
    assert_eq!(
        [
            "slot 0 stays with s-0000",
            "s-0000 has 8000 ops, 96 below its band 8096..=8096, and receives 96 slots",
            bound
        ],
        slot(&cluster, &plan, 0)[..]
    );
    let lines = explain_shard(&plan, &id(0)).unwrap();
    assert_eq!("s-0000 has weight 1: its band is 8096..=8096 of 16192 ops", lines[0]);
    // If a shard both gives and receives slots, the explanation has a line for each direction.
    let back = ActionKind::MoveSlots { from: id(0), to: id(1), ranges: vec![range(0, 2)] };
    plan.body.actions.push(Action { id: ActionId(999), kind: back });
    let lines = explain_shard(&plan, &id(0)).unwrap();
    assert_eq!(["it gives to: s-0001 3", "it receives from: s-0001 96"], lines[2..4]);
}

#[test]
fn explains_repair_plan() {
    let cluster = example();
    let body = repair(&cluster.input(), &BTreeMap::from([(Slot::at(5000), id(1))]), &limits()).unwrap();
    let plan = plan_of(&cluster, body);
    let bound = "the plan repairs 1 slot and changes no owner, regardless of balance";
    let reason = "slot 5000 is repaired with owner s-0001 in action a-1 (wave 1 of 1): the nodes disagreed with the \
        slot table";
    assert_eq!([reason, bound], slot(&cluster, &plan, 5000)[..]);
    assert_eq!(["slot 0 stays with s-0000", bound], slot(&cluster, &plan, 0)[..]);
    assert_eq!(Some(bound), explain_shard(&plan, &id(1)).unwrap().last().map(String::as_str));

    let mut cluster = example();
    cluster.table.assign(range(5000, 5000), None).unwrap();
    let body = repair(&cluster.input(), &BTreeMap::from([(Slot::at(5000), id(1))]), &limits()).unwrap();
    let lines = slot(&cluster, &plan_of(&cluster, body), 5000);
    assert!(lines[0].ends_with("the nodes report this owner, but the slot table had none"), "{lines:?}");
    assert_eq!(lines[1], "the plan repairs 1 slot and assigns 1 previously unassigned, regardless of balance");
}

/// Odd slots have no load, so they can satisfy `min_slots` without affecting the balance.
#[test]
fn explains_hot_slots_and_bounds_in_load_plan() {
    let mut cluster = Cluster::equal(4);
    let goal = Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance(50_000) };
    let plan_with = |cluster: &mut Cluster, hot: u64| {
        let mut statistics = Statistics::new(&[LoadMetric::Ops], None).unwrap();
        for slot in 0..16384 {
            let load = if slot == 7000 { hot } else { u64::from(slot % 2 == 0) * 2 };
            statistics.add(Slot::at(slot), &[load]).unwrap();
        }
        cluster.statistics = Some(statistics);
        let mut plan = plan_of(cluster, cluster.plan(goal));
        plan.intent.goal = goal;
        plan
    };
    let plan = plan_with(&mut cluster, 20_000);
    let hot = "the slot alone has 20000 ops, which exceeds every shard's band at 5 % tolerance: no shard has capacity \
        for it";
    assert_eq!(["slot 7000 stays with s-0001", hot], slot(&cluster, &plan, 7000)[..2]);
    let expected = "its slot 7000 alone has 20000 ops, which exceeds every shard's band at 5 % tolerance: \
                    the shard keeps little other load";
    let lines = |shard| explain_shard(&plan, &id(shard)).unwrap();
    assert_eq!((lines(1)[2].as_str(), lines(0).iter().any(|sentence| sentence.contains("7000"))), (expected, false));
    cluster.shards[0].min_slots = Some(6000);
    let plan = plan_with(&mut cluster, 2);
    assert_eq!(plan.body.shards[0].after, 6000);
    let lines = explain_shard(&plan, &id(0)).unwrap();
    assert_eq!(
        "s-0000 has weight 1: its band is 3892..=4300 of 16384 ops; it is constrained by min_slots 6000",
        lines[0]
    );
    let donor = plan.body.actions[0].kind.source().unwrap();
    let lines = explain_shard(&plan, donor).unwrap();
    let reason = "it is within its band, but compensates for the min_slots or max_slots of s-0000";
    assert!(lines.iter().any(|sentence| sentence == reason), "{lines:#?}");
}

#[test]
fn explains_a_replica_move() {
    let cluster = Cluster::equal(2);
    let replica_move = ActionKind::SetReplicaOf { node: NodeId::new("r1").unwrap(), shard: id(0) };
    let plan = plan_of(&cluster, with_leading_waves(cluster.plan(BALANCE), vec![vec![replica_move]]));
    assert_eq!(explain_shard(&plan, &id(0)).unwrap()[2], "r1 becomes a replica of s-0000 in action a-1");
}
