//! Tests for preflight checks and repair plans.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    Action, ActionKind, Check, CheckLevel, Condition, Drift, DriverKind, Durability, FindingCode, LargeKey,
    MemoryFacts, Node, NodeFacts, NodeId, PlanBody, ReplicaFacts, ReplicationRole, Slot,
};

use super::{BALANCE, Cluster, id, limits, range};
use crate::repair;
use crate::{Facts, ReviewInput, check_repair, checks, obstacles};

/// Returns three equal shards and an empty one, all with healthy nodes.
fn healthy_cluster() -> (Cluster, Facts) {
    let mut cluster = Cluster::equal(3);
    cluster.add(1);
    let replica = NodeId::new("r-0").unwrap();
    cluster.shards[0].replicas.push(replica.clone());
    let new_replica = NodeId::new("r-3").unwrap();
    cluster.shards[3].replicas.push(new_replica.clone());
    let mut facts = Facts { big_key_bytes: 64 << 20, ..Facts::default() };
    let primaries = cluster.shards.iter().map(|shard| (shard.primary.clone(), ReplicationRole::Primary));
    for (node, role) in primaries.chain([(replica, replica_role(true)), (new_replica, replica_role(true))]) {
        let healthy = NodeFacts {
            address: node.to_string(),
            version: "7.0.15".to_owned(),
            durability: Durability::Always,
            offset: Some(1 << 30),
            keys: Some(0),
            memory: Some(MemoryFacts::default()),
            modules: Some(BTreeSet::new()),
            users: Some(BTreeSet::new()),
            denied: Some(Vec::new()),
            bulk_max_bytes: Some(512 << 20),
            keyspace_events: Some(String::new()),
            role,
            replica_migration: Some(false),
            node_timeout_ms: Some(15_000),
            user: Some("default".to_owned()),
            ..NodeFacts::default()
        };
        facts.nodes.insert(node, healthy);
    }
    facts.sample.keys = Slot::all().map(|slot| (slot.get(), 2)).collect();
    facts.sample.measured = 100;
    facts.sample.slot_bytes = Slot::all().map(|slot| (slot.get(), 2 << 10)).collect();
    (cluster, facts)
}

fn found(cluster: &Cluster, body: &PlanBody, facts: &Facts) -> Vec<(CheckLevel, String, String, bool)> {
    let checks = review_nodes(cluster, body, facts, &BTreeMap::new());
    checks.into_iter().map(|check| (check.level, check.name.to_string(), check.text, check.needs_ack)).collect()
}

fn review_nodes(cluster: &Cluster, body: &PlanBody, facts: &Facts, nodes: &BTreeMap<&NodeId, &Node>) -> Vec<Check> {
    let review = ReviewInput {
        input: cluster.input(),
        nodes,
        moving: 0,
        notes: &[],
        driver: DriverKind::Redis,
        body,
        goal: BALANCE,
        limits: &limits(),
        reverts: false,
        plain_keys: true,
        probe: slotkeeper_core::domain::ProbeKind::Off,
        returning: &[],
        facts: Some(facts),
    };
    checks(&review)
}

/// Sets the target's memory limit, host memory and eviction policy.
fn set_target_memory(facts: &mut Facts, max_bytes: u64, host_bytes: u64, evicts: bool) {
    let target = node(facts, 3).memory.as_mut().unwrap();
    (target.used_bytes, target.max_bytes, target.host_bytes) = (2 << 20, max_bytes, host_bytes);
    // All nodes get the settings, so that only the memory check has a finding.
    for memory in facts.nodes.values_mut().filter_map(|node| node.memory.as_mut()) {
        memory.max_bytes = max_bytes;
        memory.eviction_policy = if evicts { "allkeys-lru" } else { "noeviction" }.to_owned();
    }
}

fn drift_in(kind: FindingCode, message: &str, slots: impl IntoIterator<Item = usize>) -> Drift {
    let slots = slots.into_iter().map(Slot::at).collect();
    Drift {
        finding: slotkeeper_core::domain::Check::fail(kind, message).into(),
        node: None,
        shard: None,
        slots,
        remedy: slotkeeper_core::domain::Remedy::Repair,
    }
}

fn replica_role(is_linked: bool) -> ReplicationRole {
    ReplicationRole::Replica(ReplicaFacts { is_linked, ..ReplicaFacts::default() })
}

fn node(facts: &mut Facts, shard: usize) -> &mut NodeFacts {
    facts.nodes.get_mut(&NodeId::new(id(shard).as_str()).unwrap()).unwrap()
}

/// Applies `change` and returns the named check's level, text and acknowledgement flag. Asserts that only a failed
/// check blocks the start.
fn after(name: &str, change: impl FnOnce(&mut Facts)) -> (CheckLevel, String, bool) {
    let (cluster, mut facts) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    change(&mut facts);
    let found = found(&cluster, &body, &facts);
    let of_name: Vec<_> = found.iter().filter(|(_, found, ..)| found == name).collect();
    assert_eq!(of_name.len(), 1, "{name}: {found:#?}");
    let (level, _, text, ack) = of_name[0].clone();
    let blockers = obstacles(&body, &cluster.shards, &facts);
    assert_eq!(blockers.iter().any(|reason| reason.starts_with(name)), level == CheckLevel::Fail, "{blockers:?}");
    assert_eq!(blockers.is_empty(), level != CheckLevel::Fail, "{blockers:?}");
    (level, text, ack)
}

#[test]
fn healthy_nodes_pass_preflight() {
    let (cluster, facts) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    assert_eq!(obstacles(&body, &cluster.shards, &facts), Vec::<String>::new());
    let levels: BTreeMap<String, CheckLevel> =
        found(&cluster, &body, &facts).into_iter().map(|(level, name, ..)| (name, level)).collect();
    for name in ["reachable", "drift", "acl-permissions", "versions", "big-key"] {
        assert_eq!(levels.get(name), Some(&CheckLevel::Ok), "{name}: {levels:?}");
    }
    for name in ["replica-lag", "memory", "replica-migration", "node-timeout", "unsampled", "less-durable"] {
        assert_eq!(levels.get(name), None, "{name}: {levels:?}");
    }
}

#[test]
fn running_node_cannot_be_drained_as_lost() {
    let (mut cluster, mut facts) = healthy_cluster();
    cluster.drain(1);
    cluster.lost.insert(id(1));
    let body = cluster.plan(BALANCE);
    let results = |facts: &Facts| obstacles(&body, &cluster.shards, facts);
    (node(&mut facts, 1).lost, node(&mut facts, 1).diagnosis) =
        (true, Some(Condition::AuthenticationFailed.because("NOAUTH")));
    assert_eq!(results(&facts), [""; 0]);
    node(&mut facts, 1).alive = true;
    let reason = results(&facts);
    assert!(
        reason.len() == 1 && reason[0].starts_with("lost-node-running: s-0001 is marked as lost but is running"),
        "{reason:?}"
    );
}

/// A forced failover does not wait for the replica to catch up, so the writes that it missed are lost.
#[test]
fn promoting_a_stale_replica_requires_acknowledgement() {
    let (cluster, mut facts) = healthy_cluster();
    let (from, to) = (cluster.shards[0].primary.clone(), cluster.shards[0].replicas[0].clone());
    let mut body = cluster.plan(BALANCE);
    body.actions[0].kind = ActionKind::Promote { shard: id(0), from, to: to.clone() };
    node(&mut facts, 0).lost = true;
    let lost = |facts: &Facts| {
        let found = found(&cluster, &body, facts).into_iter().find(|(_, name, ..)| name == "stale-replica");
        found.map(|(level, _, text, needs_ack)| (level, text, needs_ack))
    };
    assert_eq!(lost(&facts), None, "the replica was in sync");
    for (missed_s, keys, phrase) in [
        (33, 5, "it missed the last 33 s of writes"),
        (u64::MAX, 5, "age of its data is unknown"),
        (u64::MAX, 0, "it is empty"),
    ] {
        facts.nodes.get_mut(&to).unwrap().keys = Some(keys);
        facts.nodes.get_mut(&to).unwrap().missed_s = Some(missed_s);
        let (level, text, needs_ack) = lost(&facts).unwrap();
        assert_eq!((level, needs_ack), (CheckLevel::Warn, true));
        assert!(text.starts_with("r-0 takes over from s-0000, and ") && text.contains(phrase), "{text}");
    }
    node(&mut facts, 0).lost = false;
    assert_eq!(lost(&facts), None, "the replica catches up with a running primary");
    (node(&mut facts, 0).lost, node(&mut facts, 0).alive) = (true, true);
    let reason = obstacles(&body, &cluster.shards, &facts);
    assert!(
        reason.iter().any(|reason| reason.starts_with("lost-node-running: s-0000 is marked as lost but is running")),
        "{reason:?}"
    );
}

#[test]
fn stalest_replicas_are_listed_first() {
    let (cluster, mut facts) = healthy_cluster();
    let mut body = cluster.plan(BALANCE);
    let (template, replica) = (body.actions[0].clone(), facts.nodes[&NodeId::new("r-0").unwrap()].clone());
    body.actions.clear();
    for missed_s in [2, 9, 5, 7, 3] {
        let (from, to) = (cluster.shards[0].primary.clone(), NodeId::new(&format!("late-{missed_s}")).unwrap());
        facts
            .nodes
            .insert(to.clone(), NodeFacts { missed_s: Some(missed_s), address: to.to_string(), ..replica.clone() });
        body.actions.push(Action { kind: ActionKind::Promote { shard: id(0), from, to }, ..template.clone() });
    }
    node(&mut facts, 0).lost = true;
    let found = found(&cluster, &body, &facts).into_iter().find(|(_, name, ..)| name == "stale-replica").unwrap();
    let named: Vec<&str> = found.2.split("; ").map(|text| text.split(" takes").next().unwrap()).collect();
    assert_eq!(named, ["late-9", "late-7", "late-5", "and 2 more"]);
}

/// Without a replication link, `CLUSTER FAILOVER` would time out.
#[test]
fn disconnected_replica_cannot_replace_a_running_primary() {
    let (cluster, mut facts) = healthy_cluster();
    let (from, to) = (cluster.shards[0].primary.clone(), cluster.shards[0].replicas[0].clone());
    let mut body = cluster.plan(BALANCE);
    body.actions[0].kind = ActionKind::Promote { shard: id(0), from, to: to.clone() };
    let results = |facts: &Facts| obstacles(&body, &cluster.shards, facts);
    assert_eq!(results(&facts), [""; 0]);
    let replica = facts.nodes[&to].clone();
    let disconnected = NodeFacts { role: replica_role(false), ..replica.clone() };
    let unreachable = NodeFacts { diagnosis: Some(Condition::Unreachable.because("connection refused")), ..replica };
    for (state, phrase) in
        [(&disconnected, "has no replication link"), (&unreachable, "is unavailable (unreachable: connection refused)")]
    {
        facts.nodes.insert(to.clone(), state.clone());
        let reason = results(&facts);
        let expected = format!("replica-not-in-sync: r-0 cannot take over from s-0000 because it {phrase}: ");
        assert!(reason.len() == 1 && reason[0].starts_with(&expected), "{reason:?}");
        assert!(
            reason[0].contains("wait for the initial sync") && reason[0].contains("then propose the plan again"),
            "{reason:?}"
        );
    }
    node(&mut facts, 0).lost = true;
    assert_eq!(results(&facts).len(), 1, "an unreachable replica can never be promoted");
    facts.nodes.insert(to, disconnected);
    assert_eq!(results(&facts), [""; 0], "no link to a lost primary is expected");
}

/// Clients would not be redirected to a node that was reset or joined another cluster.
#[test]
fn departed_node_cannot_receive_slots_or_be_promoted() {
    let (cluster, mut facts) = healthy_cluster();
    let [first, second, fourth] = [0, 1, 3].map(|at: usize| cluster.shards[at].primary.clone());
    let replica = cluster.shards[0].replicas[0].clone();
    // The fourth shard receives slots from all others.
    let balance = cluster.plan(BALANCE);
    let mut promotes = balance.clone();
    promotes.actions.truncate(1);
    promotes.actions[0].kind = ActionKind::Promote { shard: id(0), from: first, to: replica.clone() };
    for (node, blocks) in [(second, [false, false]), (fourth, [true, false]), (replica, [false, true])] {
        let message = format!("{node} does not know this cluster");
        facts.drift = vec![Drift { node: Some(node), ..drift_in(FindingCode::MissingNode, &message, []) }];
        for (body, blocks) in [&balance, &promotes].into_iter().zip(blocks) {
            let expected = if blocks { vec![format!("drift: {message}")] } else { Vec::new() };
            assert_eq!(obstacles(body, &cluster.shards, &facts), expected);
        }
    }
}

#[expect(clippy::too_many_lines, clippy::items_after_statements, reason = "a table")]
#[test]
fn each_condition_is_reported_at_its_level() {
    use CheckLevel::{Fail, Ok, Warn};
    let unreachable = |facts: &mut Facts, shard| {
        node(facts, shard).diagnosis = Some(Condition::Unreachable.because("connection refused"));
    };
    let drift = |facts: &mut Facts, kind: FindingCode, slot: usize| {
        facts.drift.push(drift_in(kind, &format!("slot {slot} is {}", kind.as_str()), [slot]));
    };
    let replica = |facts: &mut Facts| facts.nodes.get_mut(&NodeId::new("r-0").unwrap()).unwrap().clone();
    let set = |facts: &mut Facts, to: NodeFacts| drop(facts.nodes.insert(NodeId::new("r-0").unwrap(), to));
    type Change<'a> = Box<dyn FnOnce(&mut Facts) + 'a>;
    let cases: Vec<(&str, CheckLevel, &str, bool, Change<'_>)> = vec![
        ("reachable", Fail, "s-0002 (unreachable: connection refused)", false, Box::new(|f| unreachable(f, 2))),
        ("reachable", Fail, "from the controller; then propose the plan again", false, Box::new(|f| unreachable(f, 2))),
        (
            "reachable",
            Warn,
            "r-0 (loading: 40%)",
            false,
            Box::new(|f| {
                let to = NodeFacts { diagnosis: Some(Condition::Loading.because("40%")), ..replica(f) };
                set(f, to);
            }),
        ),
        (
            "reachable",
            Ok,
            "every node",
            false,
            Box::new(|f| {
                let to =
                    NodeFacts { diagnosis: Some(Condition::Unreachable.because("gone")), lost: true, ..replica(f) };
                set(f, to);
            }),
        ),
        ("drift", Fail, "slot 7 is open-slot", false, Box::new(|f| drift(f, FindingCode::OpenSlot, 7))),
        (
            "drift",
            Fail,
            "slot 7 is two-owners; slot 9 is open-slot",
            false,
            Box::new(|f| {
                drift(f, FindingCode::TwoOwners, 7);
                drift(f, FindingCode::OpenSlot, 9);
            }),
        ),
        ("drift", Ok, "agree", false, Box::new(|f| drift(f, FindingCode::UnknownNode, 7))),
        (
            "writable",
            Fail,
            "s-0003 rejects writes: MISCONF",
            false,
            Box::new(|f| node(f, 3).diagnosis = Some(Condition::RefusingWrites.because("MISCONF"))),
        ),
        (
            "acl-permissions",
            Fail,
            "s-0001: default may not run DUMP, MIGRATE",
            false,
            Box::new(|f| {
                node(f, 1).denied = Some(vec!["DUMP".to_owned(), "MIGRATE".to_owned()]);
            }),
        ),
        ("acl-permissions", Warn, "could not be checked", false, Box::new(|f| node(f, 1).denied = None)),
        (
            "acl-permissions",
            Ok,
            "not checked in advance",
            false,
            Box::new(|f| {
                for node in f.nodes.values_mut() {
                    (node.server, node.version, node.denied) = ("redis".to_owned(), "6.2.7".to_owned(), None);
                }
            }),
        ),
        ("versions", Fail, "s-0001 (6.0.9)", false, Box::new(|f| node(f, 1).version = "6.0.9".to_owned())),
        (
            "versions",
            Warn,
            "an older server may be unable to restore",
            false,
            Box::new(|f| node(f, 3).version = "6.2.7".to_owned()),
        ),
        (
            "versions",
            Ok,
            "older release series than 7.0.15",
            false,
            Box::new(|f| node(f, 3).version = "8.0.0".to_owned()),
        ),
        (
            "versions",
            Fail,
            "s-0003 (redis 7.2.4) cannot restore keys from s-0000 (redis 7.4.7)",
            false,
            Box::new(|f| {
                for (shard, version) in [(0, "7.4.7"), (1, "7.2.4"), (2, "7.2.4"), (3, "7.2.4")] {
                    let node = node(f, shard);
                    (node.server, node.version) = ("redis".to_owned(), version.to_owned());
                }
            }),
        ),
        (
            "replica-lag",
            Warn,
            "r-0 is 32 MiB behind",
            false,
            Box::new(|f| {
                let to = NodeFacts { offset: Some((1 << 30) - (32 << 20)), ..replica(f) };
                set(f, to);
            }),
        ),
        (
            "replica-lag",
            Warn,
            "r-0 has no link",
            false,
            Box::new(|f| {
                let to = NodeFacts { role: replica_role(false), ..replica(f) };
                set(f, to);
            }),
        ),
        (
            "big-key",
            Warn,
            "slot 5: \"cart\" 65 MiB",
            true,
            Box::new(|f| {
                f.sample.largest.push(LargeKey { slot: 5, name: "cart".to_owned(), bytes: 65 << 20 });
            }),
        ),
        // 4096 slots of two keys of one KiB each are 8 MiB.
        (
            "memory",
            Fail,
            "s-0003 would use 10 MiB of 9216 KiB",
            false,
            Box::new(|f| set_target_memory(f, 9 << 20, 0, false)),
        ),
        (
            "memory",
            Warn,
            "s-0003 would use 10 MiB of 10 MiB",
            false,
            Box::new(|f| set_target_memory(f, 10 << 20, 0, false)),
        ),
        // Evicting keys can be acceptable for a cache, so this check needs an acknowledgement instead of failing.
        ("memory", Warn, "of 9216 KiB and evict keys", true, Box::new(|f| set_target_memory(f, 9 << 20, 0, true))),
        ("memory", Fail, "of 9216 KiB host memory", false, Box::new(|f| set_target_memory(f, 0, 9 << 20, true))),
        ("memory", Ok, "has enough memory", false, Box::new(|f| set_target_memory(f, 1 << 30, 0, false))),
        ("memory", Warn, "of s-0003 is unknown", false, Box::new(|f| node(f, 3).memory = None)),
        ("unknown-facts", Warn, "cannot read keyspace on s-0001", false, Box::new(|f| node(f, 1).keys = None)),
        ("node-timeout", Warn, "s-0000 (500 ms)", false, Box::new(|f| node(f, 0).node_timeout_ms = Some(500))),
        ("unsampled", Warn, "s-0000 was slow", false, Box::new(|f| f.sample.errors.push("s-0000 was slow".to_owned()))),
    ];
    for (name, level, phrase, ack, change) in cases {
        let (found, text, needs_ack) = after(name, change);
        assert_eq!((found, needs_ack), (level, ack), "{name}: {text}");
        assert!(text.contains(phrase), "{name}: {text}");
    }
}

#[test]
fn target_that_has_become_a_replica_fails_preflight() {
    let (cluster, mut facts) = healthy_cluster();
    let body = cluster.plan(BALANCE);
    for (node, expected) in [("r-3", 0), ("s-0003", 1)] {
        let node = Some(NodeId::new(node).unwrap());
        facts.drift = vec![Drift { node, ..drift_in(FindingCode::ReplicaElsewhere, "it replicates s-0000", []) }];
        assert_eq!(obstacles(&body, &cluster.shards, &facts).len(), expected);
    }
}

#[test]
fn less_durable_target_needs_an_acknowledgement() {
    fn replica(facts: &mut Facts) -> &mut NodeFacts {
        facts.nodes.get_mut(&NodeId::new("r-3").unwrap()).unwrap()
    }
    let results = [
        ("s-0003 has no persistence", after("less-durable", |f| node(f, 3).durability = Durability::None)),
        ("s-0003 has no replica, unlike its source s-0000", after("less-durable", |f| replica(f).lost = true)),
        (
            "has no reachable replica",
            after("less-durable", |f| replica(f).diagnosis = Some(Condition::Unreachable.because("refused"))),
        ),
    ];
    for (phrase, (_, text, needs_ack)) in results {
        assert!(needs_ack && text.contains(phrase), "{text}");
    }

    let (mut cluster, mut facts) = healthy_cluster();
    cluster.shards.iter_mut().for_each(|shard| shard.replicas.clear());
    (0..4).for_each(|shard| node(&mut facts, shard).durability = Durability::None);
    let checks = found(&cluster, &cluster.plan(BALANCE), &facts);
    assert!(checks.iter().all(|(_, name, ..)| name != "less-durable"), "equal settings need no acknowledgement");
}

#[test]
fn joining_replica_does_not_make_a_source_more_durable() {
    let (mut cluster, facts) = healthy_cluster();
    cluster.shards[3].replicas.clear();
    let mut body = cluster.plan(BALANCE);
    let warns = |body: &PlanBody| found(&cluster, body, &facts).iter().any(|(_, name, ..)| name == "less-durable");
    assert!(warns(&body));
    let source = &cluster.shards[0];
    let kind = ActionKind::Join { node: source.replicas[0].clone(), replica_of: Some(source.id.clone()) };
    body.actions.insert(0, Action { id: body.actions[0].id, kind });
    assert!(!warns(&body));
}

#[test]
fn new_shard_without_a_replica_attracts_a_spare_one() {
    let (mut cluster, mut facts) = healthy_cluster();
    let warning = |cluster: &Cluster, facts: &Facts| {
        let mut checks = found(cluster, &cluster.plan(BALANCE), facts).into_iter();
        checks.find(|(_, name, ..)| name == "replica-migration").map(|(level, ..)| level)
    };
    let spare = cluster.shards[3].replicas.remove(0);
    cluster.shards[0].replicas.push(spare);
    assert_eq!(warning(&cluster, &facts), None, "replica migration is off");
    facts.nodes.values_mut().for_each(|node| node.replica_migration = Some(true));
    assert_eq!(warning(&cluster, &facts), Some(CheckLevel::Warn));
    cluster.shards[0].replicas.pop();
    assert_eq!(warning(&cluster, &facts), None, "no shard has a replica to spare");
}

#[test]
fn old_shard_without_a_replica_attracts_only_a_new_spare_one() {
    let (mut cluster, mut facts) = healthy_cluster();
    facts.nodes.values_mut().for_each(|node| node.replica_migration = Some(true));
    let spare = cluster.shards[0].replicas.remove(0);
    cluster.shards[3].replicas.push(spare.clone());
    let warns = |body: &PlanBody| found(&cluster, body, &facts).iter().any(|(_, name, ..)| name == "replica-migration");
    let mut body = cluster.plan(BALANCE);
    assert!(!warns(&body));
    let kind = ActionKind::Join { node: spare, replica_of: Some(cluster.shards[3].id.clone()) };
    body.actions.insert(0, Action { id: body.actions[0].id, kind });
    assert!(warns(&body));
}

#[test]
fn replica_migration_warning_applies_only_to_emptied_sources() {
    let (mut cluster, mut facts) = healthy_cluster();
    cluster.drain(0);
    let body = cluster.plan(BALANCE);
    node(&mut facts, 1).replica_migration = Some(true);
    let names = |facts: &Facts| found(&cluster, &body, facts).into_iter().map(|(_, name, ..)| name).collect::<Vec<_>>();
    assert!(!names(&facts).contains(&"replica-migration".to_owned()), "a shard that keeps slots needs no warning");
    node(&mut facts, 0).replica_migration = Some(true);
    assert!(names(&facts).contains(&"replica-migration".to_owned()));
}

#[test]
fn repair_is_blocked_only_by_drift_that_it_does_not_fix() {
    let (cluster, mut facts) = healthy_cluster();
    let slots: BTreeMap<Slot, _> =
        (0..100).map(|n| Slot::at(n * 150)).map(|slot| (slot, cluster.table.owner(slot).unwrap().clone())).collect();
    let body = repair(&cluster.input(), &slots, &limits()).unwrap();
    assert_eq!(check_repair(&cluster.input(), &limits(), &body), Ok(()));
    assert_eq!((body.summary.slots, body.waves.len(), body.actions.len()), (0, 2, 100));
    let open_slots = |slots: &[usize]| drift_in(FindingCode::OpenSlot, "open", slots.iter().copied());
    facts.drift.push(open_slots(&[150, 300]));
    assert_eq!(obstacles(&body, &cluster.shards, &facts), Vec::<String>::new());
    facts.drift.push(open_slots(&[150, 301]));
    assert_eq!(obstacles(&body, &cluster.shards, &facts), ["drift: open"]);
    // A repair cannot restore a missing node.
    facts.drift = vec![drift_in(FindingCode::OtherNode, "open", [150, 300])];
    assert_eq!(obstacles(&body, &cluster.shards, &facts), ["drift: open"]);

    let corrupt = |change: fn(&mut PlanBody)| {
        let mut body = body.clone();
        change(&mut body);
        check_repair(&cluster.input(), &limits(), &body).unwrap_err().join("; ")
    };
    assert!(
        corrupt(|body| if let ActionKind::RepairSlot { owner, .. } = &mut body.actions[0].kind {
            *owner = id(3);
        })
        .contains("slot 0 is not owned by s-0003")
    );
    assert!(corrupt(|body| body.actions[1].kind = body.actions[0].kind.clone()).contains("slot 0 is repaired twice"));
    assert!(corrupt(|body| body.waves[0].truncate(3)).contains("exactly once"));
    let nothing = repair(&cluster.input(), &BTreeMap::new(), &limits()).unwrap();
    assert!(nothing.actions.is_empty() && nothing.no_plan_reason.is_some());
}

/// The fourth shard claims the unassigned slots 0 to 9, and slot 200 is open on the first shard.
#[test]
fn repair_records_the_owners_of_unassigned_slots() {
    let (mut cluster, mut facts) = healthy_cluster();
    cluster.table.assign(range(0, 99), None).unwrap();
    let slots: BTreeMap<Slot, _> = (0..10).map(|n| (Slot::at(n), id(3))).chain([(Slot::at(200), id(0))]).collect();
    let body = repair(&cluster.input(), &slots, &limits()).unwrap();
    assert_eq!(check_repair(&cluster.input(), &limits(), &body), Ok(()));
    assert_eq!((body.summary.slots, body.summary.assigned, body.actions.len()), (0, 10, 11));
    assert_eq!((body.summary.ranges_before, body.summary.ranges_after), (3, 4));
    assert_eq!(body.shards.iter().map(|shard| shard.after).collect::<Vec<_>>(), [5362, 5461, 5461, 10]);
    let results = found(&cluster, &body, &facts);
    let text = |name: &str| results.iter().find(|(_, found, ..)| found == name).map(|(_, _, text, _)| text.as_str());
    assert!(text("repair").unwrap().contains("10 unassigned slots go to the shards"), "{results:?}");
    assert_eq!(text("coverage"), Some("90 slots remain unassigned after this plan: 10-99"));

    let mut wrong = body.clone();
    wrong.summary.assigned = 0;
    assert!(check_repair(&cluster.input(), &limits(), &wrong).is_err());
    let mut wrong = body.clone();
    wrong.actions[0].kind = ActionKind::RepairSlot { slot: Slot::at(0), owner: id(9) };
    assert!(check_repair(&cluster.input(), &limits(), &wrong).unwrap_err().join("; ").contains("s-0009"));

    // A regular plan is blocked, because it would assign the slots without regard to the node that already claims them.
    let balance = cluster.plan(BALANCE);
    let blockers = |body: &PlanBody, facts: &Facts| obstacles(body, &cluster.shards, facts).len();
    let fact = |kind: FindingCode, slots: std::ops::Range<usize>| drift_in(kind, kind.as_str(), slots);
    facts.drift = vec![fact(FindingCode::ForeignClaim, 0..10)];
    assert_eq!((blockers(&body, &facts), blockers(&balance, &facts)), (0, 1));
    // A regular plan fixes CLUSTERDOWN by assigning the unclaimed slots.
    facts.drift = vec![fact(FindingCode::ClusterDown, 10..100)];
    assert_eq!((blockers(&body, &facts), blockers(&balance, &facts)), (0, 0));
    facts.drift = vec![fact(FindingCode::ClusterDown, 0..0)];
    assert_eq!((blockers(&body, &facts), blockers(&balance, &facts)), (1, 1));
}

mod result;
mod warnings;
mod write_quorum;
