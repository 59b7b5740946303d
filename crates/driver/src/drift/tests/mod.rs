//! Drift detection tests, based on edited `CLUSTER NODES` output from a real cluster.

use std::collections::BTreeMap;

use proptest::prelude::*;
use slotkeeper_cluster_nodes::{adopt, view};
use slotkeeper_core::domain::{
    Address, ClusterId, Condition, KeyLayout, Node, NodeFacts, NodeState, SLOT_COUNT, ShardState, SlotRange, SlotTable,
    TopologyShard, Until, Version, Weight,
};

use super::*;
use crate::nodes::{NodeSurvey, NodesError};
use crate::reading::Reading;

mod addresses;
mod departed_nodes;
mod failovers;
mod remedies;
mod unassigned_slots;
mod outages;

const HEALTHY: &str = include_str!("../../../../../tests/fixtures/redis/01-3m3r.nodes.txt");
const SOURCE: &str = include_str!("../../../../../tests/fixtures/redis/02-midmigration-source.nodes.txt");
/// Node IDs. P1, P2 and P3 are the primaries of slots 0-5460, 5461-10922 and 10923-16383. R1 to R3 are their replicas.
const P1: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
const P2: &str = "d4a413bf29e5bc388a6be4178f7bdc23d3cf0836";
const P3: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";
const R1: &str = "58f6a492148a6f0d4cd4f1d33908e7e44750ffd6";
const R2: &str = "ef0e60029fbfd6d7a27351c62bbed89acad2267e";
const R3: &str = "80ad6197a3463699a3e5cf35e01b589d759c2136";
const ALL: [&str; 6] = [P1, P2, P3, R1, R2, R3];

fn at(port: u16) -> Address {
    format!("127.0.0.1:{port}").parse().unwrap()
}

fn give_up(port: u16) -> Remedy {
    Remedy::GiveUp { nodes: vec![at(port)], may_have_moved: false, may_have_successor: false }
}

fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

fn empty_server() -> NodeFacts {
    NodeFacts { keys: Some(0), ..NodeFacts::default() }
}

fn topology() -> Topology {
    let imported = adopt(HEALTHY.as_bytes(), None).unwrap();
    let nodes: BTreeMap<NodeId, Node> = imported.nodes.into_iter().map(|node| (node.id.clone(), node)).collect();
    let shards = imported.shards.iter().map(|shard| TopologyShard {
        id: shard.id.clone(),
        weight: Weight::ONE,
        state: ShardState::Active,
        primary: nodes[&shard.primary].clone(),
        replicas: shard.replicas.iter().map(|node| nodes[node].clone()).collect(),
    });
    Topology {
        cluster_id: ClusterId::new("c").unwrap(),
        version: "7.41".parse::<Version>().unwrap(),
        shards: shards.collect(),
        table: imported.table,
        moving: Vec::new(),
        releasing: Vec::new(),
        keys: KeyLayout::default(),
    }
}

/// The `CLUSTER NODES` output of each node.
struct NodeOutputs(BTreeMap<&'static str, String>);

impl NodeOutputs {
    fn of(text: &str) -> Self {
        let plain = text.replace("myself,", "");
        let mine = |node: &str| {
            let lines = plain.lines().map(|line| {
                if line.starts_with(node) {
                    line.replacen(" master ", " myself,master ", 1).replacen(" slave ", " myself,slave ", 1)
                } else {
                    // Strip the migrating and importing marks from other nodes' lines. Redis shows them only for
                    // `myself`.
                    line.split(" [").next().unwrap().to_owned()
                }
            });
            lines.collect::<Vec<_>>().join("\n")
        };
        Self(ALL.into_iter().map(|node| (node, mine(node))).collect())
    }

    fn edit(&mut self, nodes: &[&'static str], from: &str, to: &str) {
        for node in nodes {
            let text = self.0.get_mut(node).unwrap();
            assert!(text.contains(from), "{from:?} is not in {text}");
            *text = text.replace(from, to);
        }
    }

    fn survey(&self, topology: &Topology, unreachable: &[&str]) -> Survey {
        let nodes = topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas));
        let survey = nodes.map(|node| {
            let text = &self.0[node.id.as_str()];
            let report = if unreachable.contains(&node.id.as_str()) {
                Err(NodesError::Unavailable("connection refused".to_owned()))
            } else {
                Ok(Reading::from(view(text.as_bytes(), None).unwrap()).with_facts(empty_server()))
            };
            (node.id.clone(), NodeSurvey { address: Address::from(node), report })
        });
        Survey { nodes: survey.collect() }
    }
}

fn detect_drift(texts: &NodeOutputs, unreachable: &[&str]) -> Vec<Drift> {
    let topology = topology();
    drift(&topology, &texts.survey(&topology, unreachable), &ExpectedChanges::default())
}

fn found(texts: &NodeOutputs, unreachable: &[&str]) -> Vec<(FindingCode, usize, String)> {
    detect_drift(texts, unreachable)
        .into_iter()
        .map(|drift| (drift.code(), drift.slots.len(), drift.to_string()))
        .collect()
}

fn detected_failovers(texts: &NodeOutputs, unreachable: &[&str]) -> Vec<(String, String)> {
    let topology = topology();
    let found = failovers(&topology, &texts.survey(&topology, unreachable), &ExpectedChanges::default());
    found.into_iter().map(|failover| (failover.from.to_string(), failover.to.to_string())).collect()
}

/// Edits the `CLUSTER NODES` output of `observers` to show that replica R2 has replaced primary P2. `old` replaces the
/// flags and primary ID fields in P2's line, for example with `master,fail -`.
fn promote(texts: &mut NodeOutputs, observers: &[&'static str], old: &str) {
    for observer in observers {
        let text = texts.0.get_mut(observer).unwrap();
        let (old_one, new_one) =
            (if *observer == P2 { "myself," } else { "" }, if *observer == R2 { "myself," } else { "" });
        let lines = text.lines().map(|line| {
            if line.starts_with(P2) {
                format!("{P2} 127.0.0.1:21001@31001 {old_one}{old} 0 0 2 connected")
            } else if line.starts_with(R2) {
                format!("{R2} 127.0.0.1:21011@31011 {new_one}master - 0 0 7 connected 5461-10922")
            } else {
                line.to_owned()
            }
        });
        *text = lines.collect::<Vec<_>>().join("\n");
    }
}

#[test]
fn healthy_cluster_has_no_drift() {
    assert_eq!(found(&NodeOutputs::of(HEALTHY), &[]), []);
    assert_eq!(detected_failovers(&NodeOutputs::of(HEALTHY), &[]), []);
}

#[test]
fn unexpected_open_slot_is_reported_and_repaired() {
    let (topology, texts) = (topology(), NodeOutputs::of(SOURCE));
    let message = "slot 5: 127.0.0.1:21000 is migrating to 127.0.0.1:21001";
    assert_eq!(found(&texts, &[]), [(FindingCode::OpenSlot, 1, message.to_owned())]);
    let survey = texts.survey(&topology, &[]);
    let expected = BTreeMap::from([(Slot::at(5), ShardId::new(P1).unwrap())]);
    assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), expected);
    let shards = [P1, P2].map(|shard| ShardId::new(shard).unwrap());
    let expected_changes =
        ExpectedChanges { busy: BTreeMap::from([(Slot::at(5), BTreeSet::from(shards))]), ..ExpectedChanges::default() };
    assert_eq!(drift(&topology, &survey, &expected_changes), [], "an action in flight has opened it");
    assert_eq!(repairs(&topology, &survey, &expected_changes), BTreeMap::new());
}

#[test]
fn slot_in_flight_owned_by_a_third_node_is_reported() {
    let topology = topology();
    let between = |shards: [&str; 2]| {
        let shards: BTreeSet<ShardId> = shards.into_iter().map(|shard| ShardId::new(shard).unwrap()).collect();
        let busy = [5459, 5460].into_iter().map(|slot| (Slot::at(slot), shards.clone()));
        ExpectedChanges { busy: busy.collect(), ..ExpectedChanges::default() }
    };
    // The slots are migrating from P1 to P2, but P3 owns them.
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&ALL, " 0-5460", " 0-5458");
    texts.edit(&ALL, "10923-16383", "5459-5460 10923-16383");
    let survey = texts.survey(&topology, &[]);
    let found = drift(&topology, &survey, &between([P1, P2]));
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!((found[0].code(), found[0].slots.len()), (FindingCode::ForeignClaim, 2));
    let message = "2 slots (5459-5460): being migrated, but owned by 127.0.0.1:21002, which is neither source nor \
        target; recorded owner: 127.0.0.1:21000";
    assert_eq!(found[0].to_string(), message);
    assert_eq!(found[0].remedy, Remedy::Repair);
    assert_eq!(repairs(&topology, &survey, &between([P1, P2])).len(), 2);
    // If the move is from P1 to P3, there is no drift: either end of a move may own the slots.
    assert_eq!(drift(&topology, &survey, &between([P1, P3])), []);
}

#[test]
fn uncovered_duplicate_and_foreign_claims_are_distinguished() {
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&ALL, "0-5460", "3-5460");
    assert_eq!(
        found(&texts, &[]),
        [(
            FindingCode::Uncovered,
            3,
            "3 slots (0-2): not owned by any node; recorded owner: shard 127.0.0.1:21000".to_owned()
        )]
    );
    // P2 claims a slot of P1, in its own view only.
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&[P2], " 0-5460", " 0-5459");
    texts.edit(&[P2], "5461-10922", "5460-10922");
    let two =
        "slot 5460: claimed by 127.0.0.1:21000 and 127.0.0.1:21001; recorded owner: shard 127.0.0.1:21000".to_owned();
    assert_eq!(found(&texts, &[]), [(FindingCode::TwoOwners, 1, two)]);
    // All nodes agree that P2 owns the slot, but the table does not.
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&ALL, " 0-5460", " 0-5459");
    texts.edit(&ALL, "5461-10922", "5460-10922");
    let foreign = "slot 5460: owned by 127.0.0.1:21001; recorded owner: shard 127.0.0.1:21000".to_owned();
    assert_eq!(found(&texts, &[]), [(FindingCode::ForeignClaim, 1, foreign)]);
    let topology = topology();
    let repairs = repairs(&topology, &texts.survey(&topology, &[]), &ExpectedChanges::default());
    assert_eq!(repairs, BTreeMap::from([(Slot::at(5460), ShardId::new(P1).unwrap())]), "the table's owner wins");
}

/// If a repair reassigned the slots, the unknown node would delete their keys, at the latest when it restarts.
#[test]
fn slots_of_an_unknown_node_are_not_repaired() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let topology = topology();
    for health in ["master", "master,fail", "master,noaddr", "master,fail,noaddr"] {
        let mut texts = NodeOutputs::of(HEALTHY);
        texts.edit(&ALL, " 0-5460", " 1-5460");
        let line = format!("\n{NEW} 127.0.0.1:21099@31099 {health} - 0 0 9 connected 0");
        texts.0.values_mut().for_each(|text| text.push_str(&line));
        let survey = texts.survey(&topology, &[]);
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        let kinds: Vec<FindingCode> = found.iter().map(Drift::code).collect();
        assert_eq!(kinds, [FindingCode::ForeignClaim, FindingCode::UnknownNode], "{health}");
        assert!(found.iter().all(|drift| matches!(drift.remedy, Remedy::Import(_))), "{health}: {found:?}");
        assert_eq!(found[1].to_string().contains("it is down and owns slots"), health != "master", "{found:?}");
        assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), BTreeMap::new(), "{health}");
    }
}

#[test]
fn stale_view_is_reported_as_disagreement() {
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&[P3], " 0-5460", " 0-5459");
    texts.edit(&[P3], "5461-10922", "5460-10922");
    let message = "slot 5460: 127.0.0.1:21002 has a stale view of the owner";
    assert_eq!(found(&texts, &[]), [(FindingCode::Disagreement, 1, message.to_owned())]);
}

#[test]
fn majority_decides_the_slots_of_an_unreachable_node() {
    let texts = NodeOutputs::of(HEALTHY);
    let unreachable = "127.0.0.1:21000: connection refused";
    assert_eq!(found(&texts, &[P1]), [(FindingCode::Unreachable, 0, unreachable.to_owned())]);
    // The node's peers can reach it although the controller cannot, so the hint must not suggest marking it as lost.
    let remedy = |texts: &NodeOutputs| detect_drift(texts, &[P1]).remove(0).remedy;
    assert_eq!(remedy(&texts), Remedy::ReachNode);
    let mut cut_off = NodeOutputs::of(HEALTHY);
    cut_off.edit(&[P2, P3, R2, R3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(remedy(&cut_off), Remedy::ReachNode, "its replica reaches it");
    let without_witness = detect_drift(&texts, &ALL);
    assert_eq!(without_witness.iter().filter(|drift| matches!(drift.remedy, Remedy::ReachCluster)).count(), ALL.len());
    let mut dead = NodeOutputs::of(HEALTHY);
    dead.edit(&[P2, P3, R1, R2, R3], "21000@31000 master -", "21000@31000 master,fail -");
    assert_eq!(remedy(&dead), give_up(21000));
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&[P2, P3], " 0-5460", "");
    let kinds: Vec<_> = found(&texts, &[P1]).into_iter().map(|(kind, slots, _)| (kind, slots)).collect();
    assert_eq!(kinds, [(FindingCode::Uncovered, 5461), (FindingCode::Unreachable, 0)]);
}

/// Running nodes can deny the controller access, for example after their password was changed.
#[test]
fn nodes_that_deny_access_count_as_running() {
    let (texts, topology) = (NodeOutputs::of(HEALTHY), topology());
    let mut survey = texts.survey(&topology, &ALL);
    survey.nodes.values_mut().for_each(|node| node.report = Err(NodesError::Denied("WRONGPASS".to_owned())));
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    assert_eq!(found.len(), ALL.len(), "{found:?}");
    for drift in found {
        assert_eq!(drift.code(), FindingCode::Unreachable);
        assert_eq!(drift.remedy, Remedy::Treat(Condition::AuthenticationFailed));
    }
    assert!(runs(&topology, &survey)(&NodeId::new(P1).unwrap()));
}

/// A loading node rejects `CLUSTER NODES` and accepts no cluster bus connections.
#[test]
fn loading_node_counts_as_running() {
    let (mut texts, topology) = (NodeOutputs::of(HEALTHY), topology());
    texts.edit(
        &[P2, P3, R1, R2, R3],
        &format!("{P1} 127.0.0.1:21000@31000 master"),
        &format!("{P1} 127.0.0.1:21000@31000 master,fail"),
    );
    let mut survey = texts.survey(&topology, &[P1]);
    let node = NodeId::new(P1).unwrap();
    assert!(!runs(&topology, &survey)(&node));
    survey.nodes.get_mut(&node).unwrap().report = Err(NodesError::Loading("LOADING".to_owned()));
    assert!(runs(&topology, &survey)(&node));
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    let remedy = found.iter().find(|drift| drift.code() == FindingCode::Unreachable).map(|drift| &drift.remedy);
    assert_eq!(remedy, Some(&Remedy::Treat(Condition::Loading)));
}

#[test]
fn planned_role_changes_are_not_drift() {
    let topology = topology();
    let expected_changes = |nodes: &[&str]| ExpectedChanges {
        roles: nodes.iter().map(|node| id(node)).collect(),
        ..ExpectedChanges::default()
    };
    // R1 now replicates P2 instead of P1.
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&ALL, &format!("slave {P1} "), &format!("slave {P2} "));
    let survey = texts.survey(&topology, &[]);
    assert_eq!(drift(&topology, &survey, &expected_changes(&[R1])), []);
    for others in [vec![], vec![R2]] {
        let found = drift(&topology, &survey, &expected_changes(&others));
        let kinds: Vec<_> = found.iter().map(|drift| (drift.code(), drift.node.clone())).collect();
        assert_eq!(kinds, [(FindingCode::ReplicaElsewhere, Some(id(R1)))]);
    }
    // R2 replaces P2 as primary. First all nodes see the change, then only R2 and P2 do.
    for observers in [&ALL[..], &[R2, P2]] {
        let mut texts = NodeOutputs::of(HEALTHY);
        promote(&mut texts, observers, &format!("slave {R2}"));
        let survey = texts.survey(&topology, &[]);
        let found = drift(&topology, &survey, &expected_changes(&[P2, R2]));
        let about_roles = [FindingCode::Failover, FindingCode::ReplicaElsewhere];
        assert!(!found.iter().any(|drift| about_roles.contains(&drift.code())), "{found:?}");
        assert_eq!(failovers(&topology, &survey, &expected_changes(&[P2, R2])), []);
    }
    // If the rollout is promoting a different node, the promotion of R2 is reported as a failover.
    let mut texts = NodeOutputs::of(HEALTHY);
    promote(&mut texts, &ALL, &format!("slave {R2}"));
    assert_eq!(failovers(&topology, &texts.survey(&topology, &[]), &expected_changes(&[P2, R1])).len(), 1);
}

#[test]
fn reset_replica_is_not_a_failover() {
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&ALL, &format!("slave {P2} "), "master - ");
    assert_eq!(detected_failovers(&texts, &[]), []);
    let found = found(&texts, &[]);
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].0, FindingCode::ReplicaElsewhere);
    assert!(found[0].2.contains("127.0.0.1:21011") && found[0].2.contains("but is a primary"), "{found:?}");
}

#[test]
fn unknown_and_missing_nodes_are_reported() {
    const NEW: &str = "00000000000000000000000000000000000000aa";
    let mut texts = NodeOutputs::of(HEALTHY);
    for node in [P1, P2] {
        let text = texts.0.get_mut(node).unwrap();
        text.push('\n');
        text.push_str(NEW);
        text.push_str(" 127.0.0.1:21099@31099 master - 0 0 0 connected");
    }
    let expected = format!(
        "node {NEW} at 127.0.0.1:21099 is not in the topology but is known to 127.0.0.1:21000, 127.0.0.1:21001"
    );
    assert_eq!(found(&texts, &[]), [(FindingCode::UnknownNode, 0, expected)]);
    let topology = topology();
    let expected_changes = ExpectedChanges { removed: BTreeSet::from([id(NEW)]), ..ExpectedChanges::default() };
    let found_again = drift(&topology, &texts.survey(&topology, &[]), &expected_changes);
    assert!(found_again[0].to_string().contains("was removed but is still known to"), "{found_again:?}");
    texts.edit(&[P1, P2], " master - 0 0 0", " handshake - 0 0 0");
    assert!(found(&texts, &[])[0].2.contains("is in handshake"));

    let mut texts = NodeOutputs::of(HEALTHY);
    let text = texts.0.get_mut(P3).unwrap();
    *text = text.lines().filter(|line| !line.starts_with(R1)).collect::<Vec<_>>().join("\n");
    let expected = "127.0.0.1:21002 does not know 127.0.0.1:21010";
    assert_eq!(found(&texts, &[]), [(FindingCode::MissingNode, 0, expected.to_owned())]);
}

#[test]
fn other_node_at_an_address_is_reported_and_its_view_ignored() {
    let topology = topology();
    let texts = NodeOutputs::of(HEALTHY);
    let mut survey = texts.survey(&topology, &[]);
    let other = survey.nodes[&id(P2)].report.clone();
    survey.nodes.get_mut(&id(R2)).unwrap().report = other;
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    let kinds: Vec<_> = found.iter().map(Drift::code).collect();
    assert_eq!(kinds, [FindingCode::OtherNode]);
    assert_eq!(found[0].node, Some(id(R2)));
}

#[test]
fn lost_node_is_reported_only_while_it_owns_slots() {
    let (mut topology, texts) = (topology(), NodeOutputs::of(HEALTHY));
    for shard in &mut topology.shards {
        shard.replicas.iter_mut().filter(|node| node.id == id(R1)).for_each(|node| node.state = NodeState::Lost);
    }
    let survey = texts.survey(&topology, &[R1]);
    assert_eq!(drift(&topology, &survey, &ExpectedChanges::default()), []);
    // A lost primary is reported because its slots are unavailable.
    topology.shards.iter_mut().filter(|shard| shard.primary.id == id(P1)).for_each(|shard| {
        shard.primary.state = NodeState::Lost;
    });
    let found = drift(&topology, &texts.survey(&topology, &[P1, R1]), &ExpectedChanges::default());
    assert_eq!(found.iter().map(Drift::code).collect::<Vec<_>>(), [FindingCode::Unreachable]);
    assert!(found[0].to_string().ends_with("it is marked as lost but still owns slots"), "{}", found[0].to_string());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(slotkeeper_test_support::cases(256)))]

    #[test]
    fn each_differing_slot_is_reported_exactly_once(runs in proptest::collection::vec((0..SLOT_COUNT, 0..5_usize), 1..12)) {
        let mut topology = topology();
        let texts = NodeOutputs::of(HEALTHY);
        let shards: Vec<ShardId> = topology.table.shards().to_vec();
        let mut table = SlotTable::with_shards(shards.clone()).unwrap();
        for (start, owner) in &runs {
            let range = SlotRange::new(Slot::at(*start), Slot::at((start + 3000).min(SLOT_COUNT - 1))).unwrap();
            table.assign(range, shards.get(*owner)).unwrap();
        }
        let before = topology.table.clone();
        topology.table = table;
        let survey = texts.survey(&topology, &[]);
        let mut reported = SlotSet::new();
        for drift in drift(&topology, &survey, &ExpectedChanges::default()) {
            prop_assert_eq!(drift.code(), FindingCode::ForeignClaim);
            for slot in drift.slots.iter() {
                prop_assert!(reported.insert(slot), "slot {} is reported twice", slot);
            }
        }
        let differing: SlotSet = before.differing_slots(&topology.table).collect();
        prop_assert_eq!(&reported, &differing);
        let repaired: SlotSet = repairs(&topology, &survey, &ExpectedChanges::default()).into_keys().collect();
        prop_assert_eq!(repaired, differing);
    }
}
