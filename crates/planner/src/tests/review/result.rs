//! The standing risks that only the result of a plan has.

use slotkeeper_core::domain::{Host, Node, NodeRepair, NodeState};

use super::*;
use crate::{new_harms, unacknowledged, with_leading_waves};

fn replica(shard: usize) -> NodeId {
    NodeId::new(&format!("r-{shard}")).unwrap()
}

fn promote(shard: usize) -> ActionKind {
    ActionKind::Promote { shard: id(shard), from: NodeId::new(id(shard).as_str()).unwrap(), to: replica(shard) }
}

/// Returns the codes of the warnings. Each word of `layout` has the hosts of a primary and its replica.
fn list_warnings(layout: &str, actions: Vec<ActionKind>, change: impl Fn(&mut Cluster, &mut Facts)) -> Vec<String> {
    let healthy = healthy_cluster().1;
    let mut facts = healthy_cluster().1;
    let mut cluster = Cluster::equal(3);
    let templates = [cluster.shards[0].primary.clone(), replica(0)].map(|id| &healthy.nodes[&id]);
    let mut nodes = Vec::new();
    for (index, hosts) in layout.split(' ').enumerate() {
        cluster.shards[index].replicas.push(replica(index));
        for ((id, host), template) in cluster.shards[index].nodes().zip(hosts.chars()).zip(templates) {
            let host = Host::new(&host.to_string()).unwrap();
            nodes.push(Node { id: id.clone(), host, port: 1, zone: None, state: NodeState::Active, announced: None });
            facts.nodes.insert(id.clone(), template.clone());
        }
    }
    change(&mut cluster, &mut facts);
    let body = with_leading_waves(cluster.plan(BALANCE), vec![actions]);
    let checks = review_nodes(&cluster, &body, &facts, &nodes.iter().map(|node| (&node.id, node)).collect());
    checks.into_iter().filter(|check| check.level == CheckLevel::Warn).map(|check| check.name.to_string()).collect()
}

#[test]
fn concentration_is_shown_only_if_the_plan_causes_it() {
    assert_eq!(list_warnings("ab bc ca", vec![promote(0)], |_, _| {}), ["primaries-concentrated"]);
    assert_eq!(list_warnings("ab bc ca", (0..3).map(promote).collect(), |_, _| {}), [""; 0]);
    assert_eq!(list_warnings("ab ac bc", vec![promote(2)], |_, _| {}), [""; 0]);
}

#[test]
fn silent_replica_counts_as_a_copy_because_it_can_return() {
    let primary = NodeId::new(id(0).as_str()).unwrap();
    for (is_primary_silent, is_connected) in [(true, false), (false, true), (false, false)] {
        let warnings = list_warnings("ab bc ca", vec![ActionKind::Remove { node: replica(0) }], |_, facts| {
            let silence = Some(Condition::Unreachable.because("timed out"));
            facts.nodes.get_mut(&replica(0)).unwrap().diagnosis.clone_from(&silence);
            let primary = facts.nodes.get_mut(&primary).unwrap();
            primary.diagnosis = silence.filter(|_| is_primary_silent);
            primary.downstream = if is_connected { vec!["b:1".parse().unwrap()] } else { Vec::new() };
        });
        assert!(warnings.iter().any(|code| code == "single-node-shard"), "{warnings:?}");
    }
}

/// Returns whether the removal of the `removed` replicas needs the acknowledgement `single-node-shard`. The three
/// shards have as many replicas as `counts` says, and the servers of `reset` run as primaries.
fn asks_before_removal(counts: [usize; 3], removed: &[&str], reset: &[&str]) -> bool {
    let healthy = healthy_cluster().1;
    let mut facts = healthy_cluster().1;
    let mut cluster = Cluster::equal(3);
    for (index, shard) in cluster.shards.iter_mut().enumerate() {
        for number in 0..counts[index] {
            let name = format!("r{index}{number}");
            let template = if reset.contains(&name.as_str()) { shard.primary.clone() } else { replica(0) };
            facts.nodes.insert(NodeId::new(&name).unwrap(), healthy.nodes[&template].clone());
            shard.replicas.push(NodeId::new(&name).unwrap());
        }
    }
    let removals = removed.iter().map(|name| ActionKind::Remove { node: NodeId::new(name).unwrap() });
    let body = with_leading_waves(cluster.plan(BALANCE), vec![removals.collect()]);
    let checks = review_nodes(&cluster, &body, &facts, &BTreeMap::new());
    checks.iter().any(|check| check.name.as_str() == "single-node-shard" && check.needs_ack)
}

#[test]
fn last_replica_needs_an_acknowledgement_unless_no_other_shard_has_one() {
    assert!(!asks_before_removal([1, 0, 0], &["r00"], &[]));
    assert!(asks_before_removal([1, 1, 0], &["r00"], &[]));
    assert!(asks_before_removal([1, 1, 0], &["r00", "r10"], &[]));
}

#[test]
fn replica_that_was_reset_is_no_reason_to_erase_another() {
    assert!(!asks_before_removal([2, 1, 1], &["r00"], &[]));
    assert!(asks_before_removal([2, 1, 1], &["r00"], &["r01"]));
    assert!(!asks_before_removal([2, 1, 1], &["r01"], &["r01"]));
    assert!(!asks_before_removal([2, 1, 1], &["r00"], &["r10"]), "the plan does not touch that shard");
}

#[test]
fn drain_that_leaves_no_safe_layout_warns() {
    assert_eq!(list_warnings("ab bc ca", vec![], |cluster, _| cluster.drain(0)), ["primaries-concentrated"]);
    assert_eq!(list_warnings("aa aa aa", vec![], |cluster, _| cluster.drain(0)), [""; 0]);
}

#[test]
fn promotion_of_a_replica_without_persistence_warns() {
    let warnings = list_warnings("ad bc ca", vec![promote(0)], |_, facts| {
        facts.nodes.get_mut(&replica(0)).unwrap().durability = Durability::None;
    });
    assert_eq!(warnings, ["durability", "server-settings"]);
}

#[test]
fn moved_replica_is_judged_in_its_new_shard() {
    let moves = [(0, 1), (1, 0)].map(|(from, to)| ActionKind::SetReplicaOf { node: replica(from), shard: id(to) });
    let warnings = list_warnings("ab bc ca", moves.to_vec(), |cluster, facts| {
        for id in cluster.shards[0].nodes() {
            facts.nodes.get_mut(id).unwrap().users = Some(["shop".to_owned()].into());
        }
    });
    assert_eq!(warnings, ["temporarily-unreplicated", "host-single", "lockout", "server-settings"]);
}

#[test]
fn replica_that_would_serve_worse_than_its_primary_is_a_harm_however_it_arrives() {
    let arrivals = [
        ActionKind::Join { node: replica(0), replica_of: Some(id(0)) },
        ActionKind::RepairNode { node: replica(0), repair: NodeRepair::Reattach },
    ];
    let flaws: [fn(&mut NodeFacts); 7] = [
        |node| node.users = Some(BTreeSet::new()),
        |node| node.modules = Some(BTreeSet::new()),
        |node| node.memory.as_mut().unwrap().max_bytes = 1 << 20,
        |node| node.memory.as_mut().unwrap().eviction_policy = "allkeys-lru".to_owned(),
        |node| node.bulk_max_bytes = Some(1 << 20),
        |node| node.durability = Durability::None,
        |node| node.min_replicas = 1,
    ];
    let mut healthy = healthy_cluster().1;
    let mut cluster = Cluster::equal(3);
    cluster.shards[0].replicas.push(replica(0));
    for node in healthy.nodes.values_mut() {
        node.users = Some(["shop".to_owned()].into());
        node.modules = Some(["json".to_owned()].into());
    }
    for arrival in arrivals {
        let body = with_leading_waves(cluster.plan(BALANCE), vec![vec![arrival]]);
        let approved = review_nodes(&cluster, &body, &healthy, &BTreeMap::new());
        assert!(!approved.iter().any(Check::is_harmful_warning), "{approved:?}");
        for (number, flaw) in flaws.iter().enumerate() {
            let mut facts = healthy.clone();
            flaw(facts.nodes.get_mut(&replica(0)).unwrap());
            let checks = review_nodes(&cluster, &body, &facts, &BTreeMap::new());
            assert!(checks.iter().any(Check::is_harmful_warning), "flaw {number}: {checks:?}");

            // The flaw has appeared between the approval and the start.
            let mut refusals = new_harms(&body, &cluster.shards, &facts, &approved);
            refusals.extend(unacknowledged(&body, &cluster.shards, &facts, &approved, &BTreeSet::new()));
            assert_eq!(refusals.len(), 1, "flaw {number}: {refusals:?}");
        }
    }
}
