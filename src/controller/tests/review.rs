//! Review checks and plan explanations.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Ack, Check, CheckLevel, Drift, FindingCode, PlanState, Slot, Zone};
use slotkeeper_planner::Facts;

use super::*;
use crate::controller::planning::draft::draft;
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::{Strategy, Task};

fn find_check<'a>(record: &'a PlanRecord, name: &str) -> Option<&'a Check> {
    record.plan.checks.iter().find(|check| check.name.as_str() == name)
}

#[tokio::test]
async fn losing_a_shard_needs_an_acknowledgement_unless_it_is_a_cache() {
    for (driver, needs_ack) in [(DriverKind::Manual, true), (DriverKind::Cache, false)] {
        let fixture = Fixture::of(driver, &THIRDS).await;
        let lost = Change::DrainNode { node: id("node-b"), lost: true };
        let record = fixture.change(vec![lost], balance()).await.unwrap().plan.unwrap();
        let check = find_check(&record, "data-loss").unwrap();
        assert_eq!((check.level, check.needs_ack), (CheckLevel::Warn, needs_ack));
        assert!(check.text.contains("5462 slots of b"), "{}", check.text);
        assert_eq!(record.plan.intent.drain, [id("b")]);
        let approve = |acks: BTreeSet<Ack>| Op::Approve {
            cluster: main(),
            plan: record.plan.id.clone(),
            digest: record.digest,
            acks,
        };
        let error = fixture.submit(approve(BTreeSet::new())).await;
        assert_eq!(error.is_err(), needs_ack);
        if needs_ack {
            fixture.submit(approve([check.name.into()].into())).await.unwrap();
        }
    }
}

#[tokio::test]
async fn empty_repair_reports_the_remaining_drift() {
    let fixture = Fixture::of(DriverKind::Redis, &THIRDS).await;
    let message = "slot 5: another node owns it".to_owned();
    let slots = std::iter::once(Slot::at(5)).collect();
    let drift = vec![Drift {
        finding: slotkeeper_core::domain::Check::fail(FindingCode::ForeignClaim, message).into(),
        node: None,
        shard: None,
        slots,
        remedy: slotkeeper_core::domain::Remedy::Repair,
    }];
    let observations = Observations { facts: Facts { drift, ..Facts::default() }, ..Observations::default() };
    let task = Task::new(Strategy::Repair { discards_stray_keys: false }, Vec::new());
    let cluster = fixture.cluster();
    let drafted = draft(&cluster, &task, &admin(), Instant(START_MS), &|| [0; 32], Some(&observations)).unwrap();
    let reason = drafted.no_plan_reason.unwrap();
    assert!(reason.ends_with("slot 5: another node owns it; a check of the cluster shows what to do"), "{reason}");
}

#[tokio::test]
async fn checks_are_sorted_by_level_and_name_the_shards() {
    let fixture = Fixture::of(DriverKind::Manual, &THIRDS).await;
    let replica = |name, port, shard, zone: &str| Change::AddNode {
        node: Node { zone: Some(Zone::new(zone).unwrap()), ..node(name, port) },
        place: Place::ReplicaOf { shard: id(shard) },
    };
    // Shard a spans two zones. Shards b and c have never had a replica, which is not this plan's doing.
    let zone = Some(Zone::new("z1").unwrap());
    let set = Change::SetNode {
        node: id("node-a"),
        if_match: None,
        host: None,
        port: None,
        zone: Some(zone.clone()),
        verified: false,
    };
    fixture.submit(Op::Change { cluster: main(), changes: vec![set] }).await.unwrap();
    let place = Place::NewShard { shard: id("e"), weight: Weight::ONE };
    let zoned = Change::AddNode { node: Node { zone, ..node("node-e", 7301) }, place };
    let changes = vec![replica("node-r", 7400, "a", "z2"), add("d", 7300), zoned, replica("node-s", 7401, "e", "z1")];
    let record = fixture.change(changes, balance()).await.unwrap().plan.unwrap();
    let names: Vec<_> = record.plan.checks.iter().map(|check| (check.level, check.name.as_str())).collect();
    let expected = [
        (CheckLevel::Warn, "single-node-shard"),
        (CheckLevel::Warn, "zone-single"),
        (CheckLevel::Warn, "host-single"),
        (CheckLevel::Ok, "minimal"),
        (CheckLevel::Ok, "driver"),
        (CheckLevel::Ok, "coverage"),
        (CheckLevel::Ok, "open-slot"),
    ];
    assert_eq!(names, expected);
    assert!(find_check(&record, "single-node-shard").unwrap().text.ends_with("slots of d"));
    assert!(find_check(&record, "zone-single").unwrap().text.contains("all nodes of e are in one zone"));
}

/// The plan moves 4,096 slots, but its new server could inherit those of the largest shard, which has 5,462.
#[tokio::test]
async fn policy_auto_approves_small_plans() {
    for (limit, expected) in [(5462, (PlanState::Approved, 0)), (5461, (PlanState::Proposed, 1))] {
        let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
        let policy = Policy { auto_approve_max_slots: Some(limit), ..fixture.cluster().policy.clone() };
        let configure = Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy: Some(policy) };
        fixture.submit(configure).await.unwrap();
        let record = fixture.change(vec![add("d", 7300)], balance()).await.unwrap().plan.unwrap();
        assert_eq!((record.state(), record.plan.approvals_required), expected);
    }
}

#[tokio::test]
async fn explanation_covers_pinned_moved_and_kept_slots() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let pin = Change::SetShard {
        shard: id("a"),
        if_match: None,
        weight: None,
        min_slots: None,
        max_slots: None,
        pinned: Some(vec![id("0-9")]),
    };
    let explain = |slot| explain_slot(&fixture.cluster(), Slot::at(slot));
    let idle = explain(3);
    assert_eq!(idle.because, ["slot 3 is on 127.0.0.1:7000", "no plan is open"]);
    let record = fixture.change(vec![pin, add("d", 7300)], balance()).await.unwrap().plan.unwrap();
    let plan = &record.plan;
    let pinned = explain(3);
    assert_eq!((pinned.plan.as_ref(), pinned.owner.as_ref()), (Some(&plan.id), Some(&id("a"))));
    assert_eq!(
        pinned.because[1..4],
        [
            format!("plan {} is proposed:", plan.id),
            "slot 3 stays with a".to_owned(),
            "the slot is pinned to a, so plans do not move it".to_owned()
        ]
    );
    let moved = plan.body.moved_slots().iter().next().unwrap();
    let lines = explain(moved.index()).because;
    assert!(lines[2].contains("to d in action a-"), "{lines:#?}");
    let stays = Slot::all().find(|slot| slot.get() > 9 && !plan.body.moved_slots().contains(*slot)).unwrap();
    let subject = Subject::Slot(stays);
    let lines = explain_plan(&fixture.cluster(), &plan.id, &subject).unwrap();
    let (outgoing, owner) = (plan.body.actions.iter(), fixture.cluster().table.owner(stays).cloned());
    let outgoing = outgoing.filter(|action| action.kind.source() == owner.as_ref()).map(|action| action.kind.slots());
    let outgoing: usize = outgoing.sum();
    let before = fixture.cluster().table.count_of(owner.as_ref().unwrap()) as usize;
    let (owner, kept) = (owner.unwrap(), before - outgoing);
    let expected =
        format!("{owner} keeps {kept} of its {before} slots; the slots to move are selected to minimize ranges");
    assert!(outgoing > 0 && lines[2].starts_with(&expected), "{lines:#?}");
    let of_shard = explain_plan(&fixture.cluster(), &plan.id, &Subject::Shard(id("d"))).unwrap();
    assert_eq!("d has weight 1: its share is 4096 of 16384 slots, its band 4096..=4096", of_shard[0]);
    let unknown = explain_plan(&fixture.cluster(), &plan.id, &Subject::Shard(id("zz"))).unwrap_err();
    assert!(matches!(unknown, ControlError::Rejected(Rejection::NotFound { .. })), "{unknown}");
}

#[tokio::test]
async fn finished_plan_is_explained_as_of_its_creation() {
    let quarters = [("a", "0-4095"), ("b", "4096-8191"), ("c", "8192-12287"), ("d", "12288-16383")];
    let fixture = Fixture::of(DriverKind::Cache, &quarters).await;
    let drain = |shard: &str| Change::DrainShard { shard: id(shard) };
    let mut plans = Vec::new();
    for change in [drain("b"), Change::UndrainNode { node: id("node-b") }, drain("a")] {
        let record = fixture.change(vec![change], balance()).await.unwrap().plan.unwrap();
        fixture.execute(&record).await;
        plans.push(record.plan.id.clone());
    }
    let explain = |plan: &PlanId, slot| explain_plan(&fixture.cluster(), plan, &Subject::Slot(Slot::at(slot))).unwrap();
    let lines = explain(&plans[1], 5000);
    let affinity = "this slot was selected because b previously owned it and returning it adds no move";
    assert!(lines.iter().any(|sentence| sentence == affinity), "{lines:#?}");
    let lines = explain(&plans[0], 0);
    assert_eq!("slot 0 stays with a", lines[0]);
    let since = format!("plan {} later moved it to ", plans[2]);
    assert!(lines.last().unwrap().starts_with(&since), "{lines:#?}");
}

#[tokio::test]
async fn plan_that_joins_a_server_is_as_large_as_the_largest_shard() {
    for (limit, state) in [(5461, PlanState::Proposed), (5462, PlanState::Approved)] {
        let fixture = Fixture::of(DriverKind::Redis, &THIRDS).await;
        let policy = Some(Policy { auto_approve_max_slots: Some(limit), ..fixture.cluster().policy.clone() });
        fixture.submit(Op::ConfigureCluster { name: main(), if_match: None, driver: None, policy }).await.unwrap();
        let place = Place::NewShard { shard: id("d"), weight: Weight::new(0).unwrap() };
        let added = fixture.change(vec![Change::AddNode { node: node("node-d", 7300), place }], balance()).await;
        assert_eq!(added.unwrap().plan.unwrap().state(), state, "{limit}");
    }
}

#[tokio::test]
async fn plan_says_whether_keys_are_migrated() {
    for (driver, lost, expected) in
        [(DriverKind::Redis, false, true), (DriverKind::Redis, true, false), (DriverKind::Cache, false, false)]
    {
        let fixture = Fixture::of(driver, &THIRDS).await;
        let drained = fixture.change(vec![Change::DrainNode { node: id("node-a"), lost }], balance()).await.unwrap();
        assert_eq!(drained.plan.unwrap().plan.migrates_keys(), expected, "{driver:?}, lost: {lost}");
    }
}

#[tokio::test]
async fn new_weight_does_not_hide_that_a_shard_is_added() {
    let fixture = Fixture::of(DriverKind::Cache, &THIRDS).await;
    let weight = Weight::new(2).unwrap();
    let reweight = Change::SetShard {
        shard: id("d"),
        if_match: None,
        weight: Some(weight),
        min_slots: None,
        max_slots: None,
        pinned: None,
    };
    let record = fixture.change(vec![add("d", 7300), reweight], balance()).await.unwrap().plan.unwrap();
    assert_eq!(record.plan.intent.add, [(id("d"), weight)]);
}
