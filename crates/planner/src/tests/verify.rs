//! The verifier must reject corrupted plans and identify the violation.

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, Goal, Limits, LoadMetric, PlanBody, Quota, ShardState, Slot, SlotRange, Statistics,
};

use super::{BALANCE, Cluster, id, limits, range, weight};
use crate::{Input, check, plan};

/// Ten shards plus a new one, with a drain, pinned slots and a `max_slots` limit.
fn cluster() -> Cluster {
    let mut cluster = Cluster::equal(10);
    cluster.add(1);
    cluster.drain(4);
    cluster.shards[1].pinned.insert_range(range(1700, 1800));
    cluster.shards[2].max_slots = Some(1500);
    cluster
}

fn ranges(action: &mut Action) -> &mut Vec<SlotRange> {
    match &mut action.kind {
        ActionKind::MoveSlots { ranges, .. } | ActionKind::AssignSlots { ranges, .. } => ranges,
        other => panic!("{other:?} has no ranges"),
    }
}

fn violations(cluster: &Cluster, goal: Goal, limits: &Limits, body: &PlanBody) -> String {
    let input: Input<'_> = cluster.input();
    check(&input, goal, limits, body).expect_err("the plan is corrupted").join("\n")
}

#[test]
fn verifier_reports_each_corruption() {
    type Corruption = (&'static str, fn(&mut PlanBody));
    let corruptions: [Corruption; 34] = [
        ("action id", |b| b.actions[0].id = ActionId(7)),
        ("changes its owner twice", |b| {
            let again = ranges(&mut b.actions[0])[0];
            ranges(&mut b.actions[1]).push(again);
        }),
        ("has owner s-", |b| b.actions[0].kind = moving(id(3), id(10), range(16000, 16001))),
        ("is pinned to s-0001", |b| b.actions[0].kind = moving(id(1), id(10), range(1700, 1701))),
        ("which is not in the cluster", |b| b.actions[0].kind = moving(id(4), id(77), range(6600, 6601))),
        ("stays with s-0004", |b| b.actions[0].kind = moving(id(4), id(4), range(6600, 6601))),
        ("which is not lost", |b| {
            let ActionKind::MoveSlots { from, to, ranges } = b.actions[0].kind.clone() else { panic!() };
            b.actions[0].kind = ActionKind::AssignSlots { from: Some(from), to, ranges };
        }),
        ("but the action's source is (unassigned)", |b| {
            let ActionKind::MoveSlots { to, ranges, .. } = b.actions[0].kind.clone() else { panic!() };
            b.actions[0].kind = ActionKind::AssignSlots { from: None, to, ranges };
        }),
        ("both gives and receives", |b| b.actions[0].kind = moving(id(0), id(10), range(0, 1))),
        ("1..=64 are allowed", |b| ranges(&mut b.actions[0]).clear()),
        ("1..=64 are allowed", |b| ranges(&mut b.actions[0])[0] = range(6554, 7000)),
        ("not ascending and disjoint", |b| {
            let ranges = ranges(&mut b.actions[0]);
            let whole = ranges.pop().unwrap();
            ranges.push(SlotRange::single(whole.last()));
            ranges.push(SlotRange::single(whole.first()));
        }),
        ("outside its band", |b| ranges(&mut b.actions[0]).truncate(0)),
        ("slots move, but", |b| ranges(&mut b.actions[0]).truncate(0)),
        ("certificate: surplus", |b| b.certificate.surplus += 1),
        ("certificate: deficit", |b| b.certificate.deficit -= 1),
        ("certificate: unassigned", |b| b.certificate.unassigned = 1),
        ("the bands do not match", |b| b.certificate.bands[3].hi += 1),
        ("the bands do not match", |b| b.certificate.bands.truncate(10)),
        ("does not list every shard", |b| b.shards.swap(0, 1)),
        ("s-0003: slots before", |b| b.shards[3].before += 1),
        ("s-0003: slots after", |b| b.shards[3].after -= 1),
        ("s-0003: weight", |b| b.shards[3].weight = weight(9)),
        ("s-0003: state", |b| b.shards[3].state = ShardState::Draining),
        ("s-0003: state or bounds", |b| b.shards[3].bounds.max_slots = Some(1)),
        ("s-0003: quota", |b| b.shards[3].quota = Quota { numerator: 3277, denominator: 2 }),
        ("summary: slots", |b| b.summary.slots += 1),
        ("summary: assigned", |b| b.summary.assigned += 1),
        ("summary: ranges_after", |b| b.summary.ranges_after -= 1),
        ("summary: lower_bound", |b| b.summary.lower_bound -= 1),
        ("summary: worst_before", |b| b.summary.worst_before += 1),
        ("summary: waves", |b| b.summary.waves += 1),
        ("no_plan_reason", |b| b.no_plan_reason = Some("nothing to do".into())),
        ("each action exactly once", |b| b.waves[0].truncate(1)),
    ];
    let cluster = cluster();
    let valid = cluster.plan(BALANCE);
    for (expected, corrupt) in corruptions {
        let mut body = valid.clone();
        corrupt(&mut body);
        let found = violations(&cluster, BALANCE, &limits(), &body);
        assert!(found.contains(expected), "expected {expected:?} in:\n{found}");
    }
}

#[test]
fn verifier_rejects_corrupted_estimates() {
    type Corruption = (&'static str, fn(&mut PlanBody));
    let mut cluster = cluster();
    let mut statistics = Statistics::new(&[LoadMetric::Bytes, LoadMetric::Keys], None).unwrap();
    (0..16384).for_each(|slot| statistics.add(Slot::at(slot), &[slot as u64 * 7919 % 1000, 3]).unwrap());
    cluster.statistics = Some(statistics);
    let valid = plan(&cluster.input(), BALANCE, &limits()).unwrap();
    check(&cluster.input(), BALANCE, &limits(), &valid).unwrap();
    let corruptions: [Corruption; 2] = [
        ("summary: keys_est", |b| b.summary.keys_est = Some(1)),
        ("summary: bytes_est", |b| b.summary.bytes_est = None),
    ];
    for (expected, corrupt) in corruptions {
        let mut body = valid.clone();
        corrupt(&mut body);
        let found = violations(&cluster, BALANCE, &limits(), &body);
        assert!(found.contains(expected), "expected {expected:?} in:\n{found}");
    }
    cluster.statistics = None;
    assert!(violations(&cluster, BALANCE, &limits(), &valid).contains("without the statistics"));
}

fn moving(
    from: slotkeeper_core::domain::ShardId,
    to: slotkeeper_core::domain::ShardId,
    slots: SlotRange,
) -> ActionKind {
    ActionKind::MoveSlots { from, to, ranges: vec![slots] }
}

#[test]
fn verifier_rejects_overfull_and_extra_waves() {
    let cluster = cluster();
    let valid = cluster.plan(BALANCE);
    let mut body = valid.clone();
    let second = body.waves.remove(1);
    body.waves[0].extend(second);
    let found = violations(&cluster, BALANCE, &limits(), &body);
    assert!(found.contains("actions leave s-") && found.contains("the limit is 1"), "{found}");
    // Add an unnecessary wave.
    let mut body = valid;
    let last = body.waves[0].pop().unwrap();
    body.waves.push(vec![last]);
    body.summary.waves += 1;
    let found = violations(&cluster, BALANCE, &limits(), &body);
    assert!(found.contains("but the minimum is"), "{found}");
}

#[test]
fn verifier_rejects_plan_for_another_goal() {
    let cluster = cluster();
    let balance = cluster.plan(BALANCE);
    assert!(violations(&cluster, Goal::DrainOnly, &limits(), &balance).contains("is not draining but gives"));
    let drain = cluster.plan(Goal::DrainOnly);
    assert!(violations(&cluster, BALANCE, &limits(), &drain).contains("outside its band"));
    let tight = Limits { slots_per_move: 16, ..limits() };
    assert!(violations(&cluster, BALANCE, &tight, &balance).contains("1..=16 are allowed"));
    let budget = cluster.plan(Goal::Budget { max_moves: 100 });
    assert!(violations(&cluster, Goal::Budget { max_moves: 101 }, &limits(), &budget).contains("budget usage"));
}

#[test]
fn verifier_rejects_suboptimal_budget_plan() {
    let mut cluster = Cluster::equal(4);
    for (shard, (first, last)) in [(0, 8191), (8192, 14999), (15000, 15999), (16000, 16383)].into_iter().enumerate() {
        cluster.table.assign(range(first, last), Some(&id(shard))).unwrap();
    }
    let goal = Goal::Budget { max_moves: 64 };
    let mut body = cluster.plan(goal);
    assert_eq!(body.actions.len(), 1);
    assert_eq!(body.actions[0].kind, moving(id(0), id(3), range(0, 63)));
    body.actions[0].kind = moving(id(1), id(3), range(14936, 14999));
    let found = violations(&cluster, goal, &limits(), &body);
    assert!(found.contains("a different donor would improve"), "{found}");
}
