//! Nodes that left the cluster without a topology change.

use super::*;

const NEW: &str = "00000000000000000000000000000000000000aa";

/// Runs drift detection with `node` returning `output` for `CLUSTER NODES` and reporting `cluster_state:fail`. Returns
/// the drift and the number of slots that a repair would fix.
fn detect_with_view(texts: &NodeOutputs, node: &str, output: &str) -> (Vec<Drift>, usize) {
    let topology = topology();
    let mut survey = texts.survey(&topology, &[]);
    let facts = NodeFacts { serves: Some(false), ..empty_server() };
    let view = view(output.as_bytes(), None).unwrap();
    survey.nodes.get_mut(&id(node)).unwrap().report = Ok(Reading::from(view).with_facts(facts));
    let repaired = repairs(&topology, &survey, &ExpectedChanges::default()).len();
    (drift(&topology, &survey, &ExpectedChanges::default()), repaired)
}

/// Returns the `CLUSTER NODES` output of a primary that has no slots and knows no other node.
fn alone(id: &str, port: u16) -> String {
    format!("{id} 127.0.0.1:{port}@3{} myself,master - 0 0 0 connected\n", port % 10_000)
}

/// The node was reset by an interrupted removal or joined another cluster. Its peers may have forgotten it.
#[test]
fn departed_node_without_slots_is_reported_once() {
    let mut forgotten = NodeOutputs::of(HEALTHY);
    for text in forgotten.0.values_mut() {
        *text = text.lines().filter(|line| !line.starts_with(R1)).collect::<Vec<_>>().join("\n");
    }
    let elsewhere = format!("{}{NEW} 127.0.0.1:9@10 master - 0 0 9 connected 0-16383\n", alone(R1, 21010));
    for (texts, with_new_id) in [(NodeOutputs::of(HEALTHY), Remedy::Wait(Until::Gossip)), (forgotten, Remedy::Repair)] {
        for (output, remedy) in [
            (alone(R1, 21010), Remedy::Repair),
            (alone(NEW, 21010), with_new_id),
            (elsewhere.clone(), Remedy::Remove(vec![at(21010)])),
        ] {
            let (found, repaired) = detect_with_view(&texts, R1, &output);
            assert_eq!(found.len(), 1, "{found:#?}");
            assert_eq!((found[0].code(), &found[0].node, repaired), (FindingCode::MissingNode, &Some(id(R1)), 0));
            assert_eq!(found[0].remedy, remedy);
        }
    }
}

#[test]
fn reset_primary_makes_its_slots_unavailable() {
    let (found, repaired) = detect_with_view(&NodeOutputs::of(HEALTHY), P1, &alone(P1, 21000));
    assert_eq!(found.len(), 1, "{found:#?}");
    assert_eq!((found[0].code(), found[0].slots.len(), repaired), (FindingCode::OtherNode, 5461, 0));
    assert!(
        found[0].to_string().starts_with("127.0.0.1:21000 does not know this cluster; it is a primary"),
        "{}",
        found[0].to_string()
    );
    assert_eq!(found[0].remedy, Remedy::Repair);
}

#[test]
fn reset_server_is_taken_back_until_its_drain_has_handed_over_its_work() {
    // The nodes that are draining, whether their shard has slots, the reset node, and whether a repair takes it back.
    for (draining, has_slots, (node, port), is_needed) in [
        (&[P1, R1][..], true, (P1, 21000), true),
        (&[P1, R1], true, (R1, 21010), true),
        (&[P1], true, (P1, 21000), true),
        (&[R1], true, (R1, 21010), false),
        (&[P1, R1], false, (P1, 21000), false),
    ] {
        let mut topology = topology();
        let mut texts = NodeOutputs::of(HEALTHY);
        let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == id(P1)).unwrap();
        for member in shard.replicas.iter_mut().chain([&mut shard.primary]) {
            if draining.contains(&member.id.as_str()) {
                member.state = NodeState::Draining;
            }
        }
        if draining.len() == 2 {
            shard.state = ShardState::Draining;
        }
        if !has_slots {
            topology.table.assign("0-5460".parse().unwrap(), Some(&ShardId::new(P2).unwrap())).unwrap();
            texts.edit(&ALL, " 0-5460", "");
            texts.edit(&ALL, " 5461-10922", " 0-10922");
        }
        for text in texts.0.values_mut() {
            let disconnect = |line: &str| line.replace(" connected", " disconnected");
            let lines =
                text.lines().map(|line| if line.starts_with(node) { disconnect(line) } else { line.to_owned() });
            *text = lines.collect::<Vec<_>>().join("\n");
        }
        for own_id in [NEW, node] {
            texts.0.insert(node, alone(own_id, port));
            let found = drift(&topology, &texts.survey(&topology, &[]), &ExpectedChanges::default());
            let item = found.iter().find(|item| item.node == Some(id(node))).unwrap();
            assert_eq!(item.remedy == Remedy::Repair, is_needed, "{draining:?} {own_id}: {found:#?}");
        }
    }
}

/// Two of the three shards failed over without the controller noticing. Only one node still lists the dead primaries.
#[test]
fn nodes_remain_members_after_most_primaries_are_replaced() {
    let mut texts = NodeOutputs::of(HEALTHY);
    for (node, text) in &mut texts.0 {
        let lines = text.lines().filter_map(|line| {
            if let Some(dead) = [P1, P2].into_iter().find(|dead| line.starts_with(*dead)) {
                return (*node == P3).then(|| format!("{dead} 127.0.0.1:9@10 master,fail - 0 0 1 disconnected"));
            }
            let taken_over = [(P1, " 0-5460"), (P2, " 5461-10922")].into_iter().find_map(|(dead, slots)| {
                let replica_flag = format!("slave {dead} ");
                line.contains(&replica_flag).then(|| line.replace(&replica_flag, "master - ") + slots)
            });
            Some(taken_over.unwrap_or_else(|| line.to_owned()))
        });
        *text = lines.collect::<Vec<_>>().join("\n");
    }
    let expected = [(P1, R1), (P2, R2)].map(|(old, new)| (old.to_owned(), new.to_owned()));
    assert_eq!(detected_failovers(&texts, &[P1, P2]), expected);
    let found = found(&texts, &[P1, P2]);
    assert!(!found.iter().any(|(.., message)| message.contains("does not know this cluster")), "{found:#?}");
}

/// The only server of the second shard was recreated at the same address, and the other primary forgot its old ID.
#[test]
fn stale_replica_view_does_not_exclude_its_primary() {
    let (mut topology, mut texts) = (topology(), NodeOutputs::of(HEALTHY));
    topology.table.assign("10923-16383".parse().unwrap(), Some(&ShardId::new(P2).unwrap())).unwrap();
    topology.shards.retain(|shard| shard.primary.id != id(P3));
    topology.shards.iter_mut().filter(|shard| shard.primary.id == id(P2)).for_each(|shard| shard.replicas.clear());
    for (node, known) in [(P1, &[P1, R1][..]), (R1, &[P1, R1, P2][..])] {
        let text = texts.0.get_mut(node).unwrap();
        let is_known = |line: &&str| known.iter().any(|id| line.starts_with(*id));
        *text = text.lines().filter(is_known).collect::<Vec<_>>().join("\n");
    }
    let mut survey = texts.survey(&topology, &[]);
    let recreated = view(alone(NEW, 21001).as_bytes(), None).unwrap();
    survey.nodes.get_mut(&id(P2)).unwrap().report = Ok(Reading::from(recreated).with_facts(empty_server()));
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    let summary: Vec<_> = found.iter().map(|drift| (drift.code(), drift.slots.len(), drift.node.clone())).collect();
    let expected = [(FindingCode::Uncovered, 10_923, None), (FindingCode::OtherNode, 0, Some(id(P2)))];
    assert_eq!(summary, expected, "{found:#?}");
}

/// The only shard failed over, and `redis-cli --cluster del-node` reset the old primary, which is still running.
#[test]
fn promoted_replica_remains_a_member_after_its_primary_is_reset() {
    let (mut topology, mut texts) = (topology(), NodeOutputs::of(HEALTHY));
    topology.shards.retain(|shard| shard.primary.id == id(P1));
    topology.table.assign("0-16383".parse().unwrap(), Some(&ShardId::new(P1).unwrap())).unwrap();
    texts.0.insert(R1, format!("{R1} 127.0.0.1:21010@31010 myself,master - 0 0 9 connected 0-16383\n"));
    let mut survey = texts.survey(&topology, &[]);
    let reset = view(alone(P1, 21000).as_bytes(), None).unwrap();
    survey.nodes.get_mut(&id(P1)).unwrap().report = Ok(Reading::from(reset).with_facts(empty_server()));
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    assert!(
        found.iter().all(|drift| drift.node != Some(id(R1)) || !matches!(drift.remedy, Remedy::Remove(_))),
        "{found:#?}"
    );
    assert_eq!(failovers(&topology, &survey, &ExpectedChanges::default()).len(), 1, "{found:#?}");
}

/// The replica was offline when the slots were closed. A repair closes slots only on primaries.
#[test]
fn stale_open_slot_on_a_replica_is_repaired_as_a_node() {
    let (topology, mut texts) = (topology(), NodeOutputs::of(HEALTHY));
    for (node, expected) in [(R1, FindingCode::OpenAtReplica), (P1, FindingCode::OpenSlot)] {
        let text = texts.0.get_mut(node).unwrap();
        let flagged = |line: &str| {
            if line.contains("myself,") { format!("{line} [5->-{P2}] [7->-{P2}]") } else { line.to_owned() }
        };
        *text = text.lines().map(flagged).collect::<Vec<_>>().join("\n");
        let survey = texts.survey(&topology, &[]);
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        assert_eq!(found.len(), 1, "{found:#?}");
        assert_eq!((found[0].code(), &found[0].node, found[0].slots.len()), (expected, &Some(id(node)), 2));
        let repaired = repairs(&topology, &survey, &ExpectedChanges::default()).len();
        if node == R1 {
            assert_eq!(found[0].remedy, Remedy::Repair);
            assert_eq!(
                node_repairs(&topology, &survey),
                [(slotkeeper_core::domain::NodeRepair::Reattach, id(R1))].into()
            );
            assert_eq!(repaired, 0);
        } else {
            // Closing the slots on the primary also closes them on the replica.
            assert_eq!(repaired, 2);
        }
    }
}

/// Primary P1 was importing a slot from primary P2 when P2 failed. Redis ignores gossip about a slot that it is
/// importing, so P1 does not learn that P2's promoted replica, R2, now owns the slot.
#[test]
fn stale_view_of_a_dead_owner_is_repaired() {
    let mut texts = NodeOutputs::of(HEALTHY);
    promote(&mut texts, &ALL, "master,fail -");
    texts.edit(&[P1], "master,fail - 0 0 2 connected", "master,fail - 0 0 2 connected 5461");
    texts.edit(&[P1], " 5461-10922", " 5462-10922");
    texts.edit(&[P1], " 0-5460", &format!(" 0-5460 [5461-<-{P2}]"));
    // Update the topology as if the controller had already recorded the failover from P2 to R2.
    let mut topology = topology();
    let shard = topology.shards.iter_mut().find(|shard| shard.primary.id == id(P2)).unwrap();
    std::mem::swap(&mut shard.primary, &mut shard.replicas[0]);
    let mut survey = texts.survey(&topology, &[P2]);
    survey.nodes.get_mut(&id(P1)).unwrap().report.as_mut().unwrap().facts.serves = Some(false);
    let found = drift(&topology, &survey, &ExpectedChanges::default());
    let kinds: Vec<_> = found.iter().map(Drift::code).collect();
    assert_eq!(kinds, [FindingCode::OpenSlot, FindingCode::Unreachable, FindingCode::Disagreement], "{found:#?}");
    assert!(found[2].to_string().ends_with("its clients receive CLUSTERDOWN"), "{}", found[2].to_string());
    let expected = BTreeMap::from([(Slot::at(5461), ShardId::new(P2).unwrap())]);
    assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), expected);
}
