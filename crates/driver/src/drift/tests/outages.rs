//! Unreachable primaries that still own slots.

use super::*;

/// Returns `CLUSTER NODES` outputs in which all other nodes mark primary P1 as failed.
fn dead() -> NodeOutputs {
    let mut texts = NodeOutputs::of(HEALTHY);
    for node in [P2, P3, R1, R2, R3] {
        texts.edit(&[node], "21000@31000 master -", "21000@31000 master,fail -");
    }
    texts
}

#[test]
fn unavailable_slots_are_reported_first() {
    let mut texts = dead();
    // Add an unexpected open slot.
    texts.edit(&[P2], " 5461-10922", " 5461-10922 [5461->-3ff99ba2b5e26e3974d67804ec06fc2106c86fea]");
    let actual = found(&texts, &[P1]);
    let message = "127.0.0.1:21000: connection refused; it is a primary, and its 5461 slots are unavailable".to_owned();
    assert_eq!(actual[0], (FindingCode::Unreachable, 5461, message.clone()));
    assert_eq!(actual[1].0, FindingCode::OpenSlot);

    let actual = found(&dead(), &[P1, R1, R2]);
    let kinds: Vec<_> = actual.iter().map(|(kind, slots, _)| (*kind, *slots)).collect();
    let gone = FindingCode::Unreachable;
    assert_eq!(kinds, [(gone, 5461), (gone, 0), (gone, 0)], "replicas own no slots: {actual:?}");
    assert_eq!(actual[0].2, format!("{message}, and no replica is reachable"));

    let topology = topology();
    let mut survey = texts.survey(&topology, &[P1]);
    survey.nodes.get_mut(&id(P3)).unwrap().report.as_mut().unwrap().facts.serves = Some(false);
    let actual = drift(&topology, &survey, &ExpectedChanges::default());
    assert_eq!(actual[0].to_string(), format!("{message}; other primaries reply with CLUSTERDOWN"));
}

#[test]
fn remedy_for_a_moved_node_has_its_new_address() {
    let mut texts = NodeOutputs::of(HEALTHY);
    texts.edit(&[P2, P3], &format!("{P1} 127.0.0.1:21000"), &format!("{P1} 10.0.0.9:21000"));
    let expected = Remedy::FollowMove { from: at(21000), to: "10.0.0.9:21000".parse().unwrap() };
    assert_eq!(detect_drift(&texts, &[P1])[0].remedy, expected);
}

/// P1 was drained and automatically became a replica of P2.
#[test]
fn remedy_does_not_suggest_removing_the_last_copy() {
    let mut topology = topology();
    topology.table.assign("0-5460".parse().unwrap(), Some(&ShardId::new(P3).unwrap())).unwrap();
    topology.shards.iter_mut().find(|shard| shard.primary.id == id(P1)).unwrap().replicas.clear();
    let text = HEALTHY.replace("myself,", "").replace(" 0-5460", "").replace(" 10923-16383", " 0-5460 10923-16383");
    let text = text.replace("21000@31000 master -", &format!("21000@31000 slave {P2}"));
    let mut texts = NodeOutputs::of(&text.replace(&format!("slave {P1} "), &format!("slave {P2} ")));
    let remedy = |survey: &Survey| {
        let found = drift(&topology, survey, &ExpectedChanges::default());
        found.into_iter().find(|drift| drift.node == Some(id(P1))).unwrap().remedy
    };
    let actual = remedy(&texts.survey(&topology, &[]));
    assert_eq!(actual, Remedy::Remove(vec![at(21000)]));
    texts.edit(&[P1, P3, R1, R2, R3], "21001@31001 master -", "21001@31001 master,fail -");
    let actual = remedy(&texts.survey(&topology, &[P2]));
    assert!(matches!(actual, Remedy::Import(_)), "{actual:?}");
}

#[test]
fn slots_are_available_after_a_failover() {
    let mut texts = NodeOutputs::of(HEALTHY);
    promote(&mut texts, &ALL, "master,fail -");
    let actual = found(&texts, &[P2]);
    let unreachable = actual.iter().find(|(kind, ..)| *kind == FindingCode::Unreachable).unwrap();
    assert_eq!((unreachable.1, unreachable.2.as_str()), (0, "127.0.0.1:21001: connection refused"));
}

/// Peers show a hung node as connected until `cluster-node-timeout` expires.
#[test]
fn hung_node_is_not_reported_as_an_access_problem() {
    let topology = topology();
    let remedy = |texts: &NodeOutputs, error: NodesError| {
        let mut survey = texts.survey(&topology, &[P1]);
        survey.nodes.get_mut(&id(P1)).unwrap().report = Err(error);
        drift(&topology, &survey, &ExpectedChanges::default())[0].remedy.clone()
    };
    for texts in [NodeOutputs::of(HEALTHY), dead()] {
        let actual = remedy(&texts, NodesError::Unresponsive("timeout".to_owned()));
        assert_eq!(actual, Remedy::Treat(Condition::Busy));
    }
    let refused = remedy(&NodeOutputs::of(HEALTHY), NodesError::Unavailable("connection refused".to_owned()));
    assert_eq!(refused, Remedy::ReachNode);
}
