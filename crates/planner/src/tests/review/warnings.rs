//! Tests for review warnings and acknowledgements.

use slotkeeper_core::domain::{Check, Goal, Limits, LoadMetric, Sample, Shard, Statistics, Tolerance};

use super::*;
use crate::redis::preflight;
use crate::{unacknowledged, with_leading_waves};

fn preflight_checks(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Check> {
    Check::list(&preflight::findings(body, shards, facts))
}

/// Returns the text of the named check.
fn text_of(cluster: &Cluster, body: &PlanBody, facts: &Facts, name: &str) -> String {
    let found = found(cluster, body, facts).into_iter().find(|(_, found, ..)| found == name);
    found.map(|(_, _, text, _)| text).unwrap_or_default()
}

#[test]
fn expected_eviction_requires_acknowledgement() {
    let (cluster, mut facts) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    let missing_acks = |facts: &Facts, ack: &str| {
        unacknowledged(
            &body,
            &cluster.shards,
            facts,
            &preflight_checks(&body, &cluster.shards, facts),
            &[ack.parse().unwrap()].into(),
        )
    };
    assert_eq!(missing_acks(&facts, "big-key"), [""; 0]);
    set_target_memory(&mut facts, 9 << 20, 0, true);
    let reason = missing_acks(&facts, "big-key");
    assert!(
        reason.len() == 1 && reason[0].starts_with("memory: s-0003 would use 11 MiB of 9216 KiB and evict"),
        "{reason:?}"
    );
    assert_eq!(missing_acks(&facts, "memory"), [""; 0]);
}

/// The target uses 2 MiB and receives 8 MiB.
#[test]
fn memory_check_follows_the_policy_and_the_margin() {
    let cases = [
        ("volatile-lru", 100, 9 << 20, CheckLevel::Warn, true),
        ("volatile-ttl", 50, 9 << 20, CheckLevel::Warn, true),
        // The keys that cannot be evicted do not fit.
        ("volatile-lru", 5, 9 << 20, CheckLevel::Fail, false),
        // The keys fit, but the executor would not begin the last move.
        ("allkeys-lru", 0, 10_500 << 10, CheckLevel::Warn, true),
        ("noeviction", 0, 10_500 << 10, CheckLevel::Warn, false),
    ];
    for (policy, expiring_keys, max_bytes, level, needs_ack) in cases {
        let (cluster, mut facts) = healthy_cluster();
        set_target_memory(&mut facts, max_bytes, 0, true);
        for node in facts.nodes.values_mut() {
            node.keys = Some(100);
            let memory = node.memory.as_mut().unwrap();
            memory.eviction_policy = policy.to_owned();
            memory.expiring_keys = expiring_keys;
        }
        let checks = preflight_checks(&cluster.plan(BALANCE), &cluster.shards, &facts);
        let check = checks.iter().find(|check| check.name == FindingCode::Memory).unwrap();
        assert_eq!((check.level, check.needs_ack), (level, needs_ack), "{policy}, {expiring_keys}: {}", check.text);
    }
}

#[test]
fn acknowledgement_covers_only_the_reviewed_risks() {
    fn add_big_key(facts: &mut Facts, slot: u16) {
        facts.sample.largest.push(LargeKey { slot, name: "cart".to_owned(), bytes: 1 << 30 });
    }
    let (cluster, healthy) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    let assert_scope = |name: &str, first: &dyn Fn(&mut Facts), second: &dyn Fn(&mut Facts)| {
        let mut facts = healthy_cluster().1;
        first(&mut facts);
        let mut reviewed = preflight_checks(&body, &cluster.shards, &facts);
        let acks = [name.parse().unwrap()].into();
        let count =
            |facts: &Facts, reviewed: &[_]| unacknowledged(&body, &cluster.shards, facts, reviewed, &acks).len();
        assert_eq!([count(&healthy, &reviewed), count(&facts, &reviewed)], [0, 0], "{name}");
        second(&mut facts);
        assert_eq!(count(&facts, &reviewed), 1, "{name}");
        for check in &mut reviewed {
            check.risks.clear();
        }
        assert_eq!(count(&facts, &reviewed), usize::from(name != "big-key"), "{name} without reviewed risks");
    };
    assert_scope("less-durable", &|facts| node(facts, 3).durability = Durability::None, &|facts| {
        let replica = facts.nodes.get_mut(&NodeId::new("r-3").unwrap()).unwrap();
        replica.diagnosis = Some(Condition::Unreachable.because("refused"));
    });
    let add_module = |name: &'static str| {
        move |facts: &mut Facts| _ = node(facts, 0).modules.as_mut().unwrap().insert(name.to_owned())
    };
    assert_scope("missing-module", &add_module("json"), &add_module("search"));
    let add_stray_key = |shard| move |facts: &mut Facts| _ = facts.sample.stray_keys.insert(id(shard), 1);
    assert_scope("stray-keys", &add_stray_key(0), &add_stray_key(1));
    let slots: Vec<u16> = body.moved_slots().iter().map(Slot::get).collect();
    assert_scope("big-key", &|facts| add_big_key(facts, slots[0]), &|facts| add_big_key(facts, slots[4095]));
}

/// A repair samples no keys, but the operator must be able to acknowledge big keys.
#[test]
fn repair_includes_the_big_key_check() {
    let (cluster, mut facts) = healthy_cluster();
    facts.sample = Sample::default();
    let body = repair(&cluster.input(), &[(Slot::at(5), id(0))].into(), &limits()).unwrap();
    let text = text_of(&cluster, &body, &facts, "big-key");
    assert!(text.starts_with("no keys were sampled: keys above 64 MiB"), "{text}");
}

/// Migrating a 50 MB key blocks the source and the target for five seconds, so the check uses the lower of their
/// `cluster-node-timeout` values.
#[test]
fn key_that_blocks_for_half_the_node_timeout_needs_an_ack() {
    let (cluster, mut facts) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    let missing_acks = |facts: &Facts| unacknowledged(&body, &cluster.shards, facts, &[], &BTreeSet::new());
    facts.sample.largest.push(LargeKey { slot: 5, name: "cart".to_owned(), bytes: 50_000_000 });
    assert_eq!(missing_acks(&facts), [""; 0]);
    assert_eq!(text_of(&cluster, &body, &facts, "big-key"), "none of 100 keys sampled is above 64 MiB");
    node(&mut facts, 3).node_timeout_ms = Some(3_000);
    let reason = missing_acks(&facts);
    assert!(reason.len() == 1 && reason[0].starts_with("big-key: slot 5: \"cart\" 47 MiB; "), "{reason:?}");
    assert!(reason[0].contains("for up to 5000 ms (cluster-node-timeout: 3000 ms)"), "{reason:?}");
}

#[test]
fn single_node_warning_accounts_for_replica_moves() {
    let (mut cluster, facts) = healthy_cluster();
    cluster.shards[3].replicas.clear();
    let body = cluster.plan(BALANCE);
    let alone = |body: &PlanBody| text_of(&cluster, body, &facts, "single-node-shard");
    assert_eq!(alone(&body), "", "the plan takes no replica away");
    let replica_move = ActionKind::SetReplicaOf { node: NodeId::new("r-0").unwrap(), shard: id(1) };
    let body = with_leading_waves(body, vec![vec![replica_move]]);
    assert_eq!(alone(&body), "no replica could take over the slots of s-0000");
}

#[test]
fn a_plan_does_not_repeat_standing_conditions() {
    let (mut cluster, mut facts) = healthy_cluster();
    cluster.shards.iter_mut().for_each(|shard| shard.replicas.clear());
    for node in facts.nodes.values_mut() {
        (node.durability, node.replica_migration) = (Durability::None, Some(true));
    }
    node(&mut facts, 0).diagnosis = Some(Condition::OutOfMemory.because("full"));
    for drained in 0..3 {
        let checks = found(&cluster, &cluster.plan(BALANCE), &facts);
        assert!(checks.iter().all(|(level, ..)| *level == CheckLevel::Ok), "{checks:#?}");
        cluster.drain(drained);
    }
}

#[test]
fn unenforced_limits_are_listed() {
    let (cluster, _) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    let limits = Limits { slots_per_second: Some(64), bytes_per_second: Some(5000), ..limits() };
    let warning = |driver| {
        let review = ReviewInput {
            input: cluster.input(),
            nodes: &BTreeMap::new(),
            moving: 0,
            notes: &[],
            driver,
            body: &body,
            goal: BALANCE,
            limits: &limits,
            reverts: false,
            plain_keys: true,
            probe: slotkeeper_core::domain::ProbeKind::Off,
            returning: &[],
            facts: None,
        };
        checks(&review).into_iter().find(|check| check.name.as_str() == "unenforced-limit").map(|check| check.text)
    };
    assert_eq!(warning(DriverKind::Redis), None);
    assert_eq!(warning(DriverKind::Cache).unwrap(), "driver cache does not enforce bytes_per_second 5000");
    let both = "driver manual does not enforce slots_per_second 64 or bytes_per_second 5000";
    assert_eq!(warning(DriverKind::Manual).unwrap(), both);
}

#[test]
fn warns_about_replica_gaps_missing_load_and_partial_drains() {
    let (mut cluster, facts) = healthy_cluster();
    let warning = |cluster: &Cluster, body: &PlanBody, name: &str| {
        found(cluster, body, &facts).into_iter().find(|(level, found, ..)| found == name && *level == CheckLevel::Warn)
    };
    let body = cluster.plan(BALANCE);
    for name in ["not-emptied", "partial-statistics", "temporarily-unreplicated"] {
        assert_eq!(warning(&cluster, &body, name), None);
    }
    let node = |name: &str| NodeId::new(name).unwrap();
    let (joins, leaves) = (
        ActionKind::SetReplicaOf { node: node("r-3"), shard: id(0) },
        ActionKind::SetReplicaOf { node: node("r-0"), shard: id(1) },
    );
    let in_waves = |waves| warning(&cluster, &with_leading_waves(body.clone(), waves), "temporarily-unreplicated");
    assert_eq!(in_waves(vec![vec![joins.clone()], vec![leaves.clone()]]), None, "the new replica joins first");
    assert!(in_waves(vec![vec![joins.clone(), leaves.clone()]]).is_some());
    assert!(in_waves(vec![vec![leaves], vec![joins]]).is_some());

    let mut statistics = Statistics::new(&[LoadMetric::Ops], None).unwrap();
    Slot::all().for_each(|slot| statistics.add(slot, &[u64::from(slot.index() >= 8192)]).unwrap());
    cluster.statistics = Some(statistics);
    let body = cluster.plan(Goal::BalanceLoad { metric: LoadMetric::Ops, tolerance: Tolerance(50_000) });
    let text = warning(&cluster, &body, "partial-statistics").unwrap().2;
    assert!(text.contains("no ops: s-0000; check that the statistics"), "{text}");

    cluster.shards[0].pinned.insert_range(range(0, 9));
    cluster.drain(0);
    let text = warning(&cluster, &cluster.plan(BALANCE), "not-emptied").unwrap().2;
    assert!(text.starts_with("s-0000: drained except for pinned slots"), "{text}");
    let partly = cluster.plan(Goal::Budget { max_moves: 10 });
    let text = warning(&cluster, &partly, "not-emptied").unwrap().2;
    assert_eq!(text, "s-0000: not empty yet; 5452 slots remain until a later plan moves them");
}

#[test]
fn every_node_of_an_existing_target_needs_the_modules_of_its_source() {
    let (mut cluster, mut facts) = healthy_cluster();
    cluster.drain(1);
    cluster.drain(3);
    let body = cluster.plan(BALANCE);
    facts.nodes.values_mut().for_each(|node| node.modules = Some(["json".to_owned()].into()));
    let list_risks = |facts: &Facts| -> Vec<String> {
        let checks = preflight_checks(&body, &cluster.shards, facts).into_iter();
        checks.flat_map(|check| check.risks).map(|risk| risk.to_string()).collect()
    };
    assert_eq!(list_risks(&facts), [""; 0]);
    let replica = facts.nodes.get_mut(&NodeId::new("r-0").unwrap()).unwrap();
    replica.modules = None;
    assert_eq!(list_risks(&facts), ["missing-module:r-0:json"]);
}
