//! Tests which reports from other nodes are sufficient to accept that a node has changed its address.

use slotkeeper_core::domain::Endpoints;

use super::*;

/// Returns the new address that `relocate` chooses for primary P1 when P1 is unreachable and `peers` list it at
/// 10.0.0.9:7.
fn expected_address(topology: &Topology, peers: &[&'static str]) -> Option<String> {
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(peers, &format!("{P1} 127.0.0.1:21000"), &format!("{P1} 10.0.0.9:7"));
    let relocated = relocate(topology, &texts.survey(topology, &[P1]))?;
    relocated.nodes().find(|node| node.id == id(P1)).map(ToString::to_string)
}

#[test]
fn new_address_needs_a_majority_of_the_slot_owners() {
    let mut topology = topology();
    assert_eq!(expected_address(&topology, &[P2, P3]).as_deref(), Some("10.0.0.9:7"));
    assert_eq!(expected_address(&topology, &[P2]), None);
    topology.table.assign("10923-16383".parse().unwrap(), Some(&ShardId::new(P2).unwrap())).unwrap();
    assert_eq!(expected_address(&topology, &[P2]).as_deref(), Some("10.0.0.9:7"), "P3 has no slots and no vote");
}

#[test]
fn dns_name_is_kept_but_placeholder_is_replaced() {
    for (host, expected) in [("a.example.test", "a.example.test:7"), ("a.invalid", "10.0.0.9:7")] {
        let mut topology = topology();
        let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == id(P1)).unwrap();
        shard.primary.host = slotkeeper_core::domain::Host::new(host).unwrap();
        assert_eq!(expected_address(&topology, &[P2, P3]).as_deref(), Some(expected));
    }
}

#[test]
fn server_at_the_new_address_must_report_the_node_id() {
    let topology = topology();
    let mut survey = NodeOutputs::of(HEALTHY).survey(&topology, &[]);
    survey.nodes.get_mut(&id(P1)).unwrap().address = "10.0.0.9:7".parse().unwrap();
    let updates: Vec<String> = address_updates(&topology, &survey).iter().map(ToString::to_string).collect();
    assert_eq!(updates, ["10.0.0.9:7"]);
    let other = survey.nodes[&id(P2)].report.clone();
    survey.nodes.get_mut(&id(P1)).unwrap().report = other;
    assert_eq!(address_updates(&topology, &survey), []);
}

#[test]
fn node_that_has_missed_a_moved_owner_needs_no_slot_repairs() {
    let topology = topology();
    let count_repairs = |line_of_p1: &str| {
        let mut texts = NodeOutputs::of(HEALTHY);
        let known = texts.0[P2].lines().find(|line| line.starts_with(P1)).unwrap().to_owned();
        texts.edit(&[P2], &known, &format!("{P1} {line_of_p1}"));
        let mut survey = texts.survey(&topology, &[]);
        let address = at(21000);
        let bus_ip = address.host.as_str().parse().unwrap();
        let endpoints = Endpoints { hosts: [address.host].into(), bus_ip, bus_port: None, preferred: None };
        survey.nodes.get_mut(&id(P1)).unwrap().report.as_mut().unwrap().facts.endpoints = Some(endpoints);
        repairs(&topology, &survey, &ExpectedChanges::default()).len()
    };
    assert_eq!(count_repairs("10.0.0.9:7@10007 master - 0 0 1 disconnected"), 0);
    assert_eq!(count_repairs("127.0.0.1:21000@31000 master - 0 0 1 connected"), 5461);
}

/// An import cannot reach such a node, so it omits a replica and gives a primary a placeholder.
#[test]
fn invalid_host_of_a_node_that_was_never_reached_is_named() {
    for (node, port) in [(R1, 21010), (P1, 21000)] {
        let mut topology = topology();
        let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == id(P1)).unwrap();
        if node == R1 {
            shard.replicas.clear();
        } else {
            shard.primary.host = slotkeeper_core::domain::Host::new(&format!("{P1}.invalid")).unwrap();
        }
        let texts = NodeOutputs::of(&HEALTHY.replace(&format!("127.0.0.1:{port}"), &format!("$(POD_IP):{port}")));
        let found = drift(&topology, &texts.survey(&topology, &[node]), &ExpectedChanges::default());
        let [item] = &found[..] else { panic!("{found:#?}") };
        assert_eq!((&item.node, &item.remedy), (&Some(id(node)), &Remedy::UseReachableAddress));
        assert!(item.to_string().contains("\"$(POD_IP)\""), "{item}");
    }
}
