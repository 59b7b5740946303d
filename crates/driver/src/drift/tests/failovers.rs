//! Failover detection.

use super::*;

/// Empty shards must not count toward the majority that confirms a failover, because Redis may have turned their
/// primaries into replicas of other shards.
#[test]
fn failover_is_detected_when_most_shards_are_empty() {
    let mut texts = NodeOutputs::of(HEALTHY);
    promote(&mut texts, &ALL, "master,fail -");
    let mut topology = topology();
    for number in 0..4 {
        let mut emptied = topology.shards[0].clone();
        emptied.id = ShardId::new(&format!("emptied-{number}")).unwrap();
        emptied.primary.id = id(&format!("gone-{number}"));
        emptied.replicas.clear();
        topology.shards.push(emptied);
    }
    let mut survey = texts.survey(&self::topology(), &[P2]);
    for shard in &topology.shards[3..] {
        let report = Err(NodesError::Unavailable("connection refused".to_owned()));
        let surveyed = NodeSurvey { address: Address::from(&shard.primary), report };
        survey.nodes.insert(shard.primary.id.clone(), surveyed);
    }
    let found = failovers(&topology, &survey, &ExpectedChanges::default());
    assert_eq!(found.iter().map(|failover| failover.to.as_str()).collect::<Vec<_>>(), [R2]);
}

#[test]
fn failover_requires_a_majority_of_primaries() {
    let (demoted, failed) = (format!("slave {R2}"), "master,fail -".to_owned());
    for (observers, old, unreachable, is_detected) in [
        (ALL.to_vec(), &demoted, vec![], true),
        (ALL.to_vec(), &failed, vec![P2], true),
        // Every node sees the failover except the old primary, P2.
        (vec![P1, P3, R1, R2, R3], &failed, vec![], true),
        // A majority of the primaries must confirm the failover. R2 alone is not enough. R2 and P1 are enough, unless
        // P1 is unreachable.
        (vec![R2], &failed, vec![], false),
        (vec![R2, P1], &failed, vec![P2], true),
        (vec![R2, P1], &failed, vec![P2, P1], false),
        // All other nodes see the failover, but it is not accepted while the new primary, R2, is unreachable.
        (vec![P1, P2, P3, R1, R3], &demoted, vec![R2], false),
    ] {
        let mut texts = NodeOutputs::of(HEALTHY);
        promote(&mut texts, &observers, old);
        let expected = if is_detected { vec![(P2.to_owned(), R2.to_owned())] } else { vec![] };
        assert_eq!(detected_failovers(&texts, &unreachable), expected, "{observers:?} {old} {unreachable:?}");
        let found = found(&texts, &unreachable);
        assert_eq!(found.iter().any(|(kind, ..)| *kind == FindingCode::Failover), is_detected, "{found:?}");
        let foreign = [FindingCode::Uncovered, FindingCode::ForeignClaim, FindingCode::TwoOwners];
        assert!(!found.iter().any(|(kind, ..)| foreign.contains(kind)), "no slot left its shard: {found:?}");
    }
}

#[test]
fn takeover_by_another_shard_is_not_a_failover() {
    // R3 has taken P2's slots. This is not a failover, because R3 belongs to another shard.
    let mut texts = NodeOutputs::of(HEALTHY);
    for node in ALL {
        let me = |other: &str| if node == other { "myself," } else { "" };
        let text = texts.0.get_mut(node).unwrap();
        let lines = text.lines().map(|line| match line {
            _ if line.starts_with(P2) => format!("{P2} 127.0.0.1:21001@31001 {}slave {R3} 0 0 9 connected", me(P2)),
            _ if line.starts_with(R2) => format!("{R2} 127.0.0.1:21011@31011 {}slave {R3} 0 0 9 connected", me(R2)),
            _ if line.starts_with(R3) => {
                format!("{R3} 127.0.0.1:21012@31012 {}master - 0 0 9 connected 5461-10922", me(R3))
            }
            _ => line.to_owned(),
        });
        *text = lines.collect::<Vec<_>>().join("\n");
    }
    assert_eq!(detected_failovers(&texts, &[]), []);
    let found = found(&texts, &[]);
    let kinds: Vec<_> = found.iter().map(|(kind, slots, _)| (*kind, *slots)).collect();
    let elsewhere = (FindingCode::ReplicaElsewhere, 0);
    assert_eq!(kinds, [(FindingCode::ForeignClaim, 5462), elsewhere, elsewhere, elsewhere], "{found:#?}");
    // It becomes a failover once R3 is on record in P2's shard.
    assert_eq!(detected_migrations(&texts), [format!("{R3} {P3} {P2}")]);
}

/// Returns `NODE FROM TO` for each migration that must be recorded.
fn detected_migrations(texts: &NodeOutputs) -> Vec<String> {
    let topology = topology();
    let found = replica_migrations(&topology, &texts.survey(&topology, &[]), &ExpectedChanges::default(), true);
    found.iter().map(|ObservedMigration { node, from, to }| format!("{node} {from} {to}")).collect()
}

#[test]
fn swap_of_replicas_is_recorded_but_a_stand_in_is_not() {
    assert_eq!(detected_migrations(&NodeOutputs::of(HEALTHY)), [""; 0]);
    let stand_in = HEALTHY.replace(&format!("slave {P3}"), &format!("slave {P2}"));
    assert_eq!(detected_migrations(&NodeOutputs::of(&stand_in)), [""; 0]);

    let swapped = HEALTHY.replace(&format!("slave {P2}"), "SWAPPED");
    let swapped = swapped.replace(&format!("slave {P3}"), &format!("slave {P2}"));
    let swapped = swapped.replace("SWAPPED", &format!("slave {P3}"));
    let found: BTreeSet<String> = detected_migrations(&NodeOutputs::of(&swapped)).into_iter().collect();
    assert_eq!(found, [format!("{R2} {P2} {P3}"), format!("{R3} {P3} {P2}")].into());
}

#[test]
fn spare_at_a_shard_without_replicas_is_recorded_once_the_cluster_is_at_rest() {
    // R3 is on record as the second replica of P2, and follows P3.
    let mut topology = topology();
    let spare = topology.shards.iter_mut().find(|shard| shard.primary.id == id(P3)).unwrap().replicas.remove(0);
    topology.shards.iter_mut().find(|shard| shard.primary.id == id(P2)).unwrap().replicas.push(spare);
    let detect = |unreachable: &[&str], is_at_rest| {
        let survey = NodeOutputs::of(HEALTHY).survey(&topology, unreachable);
        let found = replica_migrations(&topology, &survey, &ExpectedChanges::default(), is_at_rest);
        found.iter().map(|ObservedMigration { node, from, to }| format!("{node} {from} {to}")).collect::<Vec<_>>()
    };
    assert_eq!(detect(&[], true), [format!("{R3} {P2} {P3}")]);
    assert_eq!(detect(&[], false), [""; 0]);
    for down in [P2, R2] {
        assert_eq!(detect(&[down], true), [""; 0], "its own shard needs it without {down}");
    }
}

/// P1 was drained, automatically became a replica of P2, and was then promoted.
#[test]
fn shard_that_replicates_the_new_owner_is_not_repaired() {
    let mut topology = topology();
    topology.table.assign("0-5460".parse().unwrap(), Some(&ShardId::new(P3).unwrap())).unwrap();
    let text = HEALTHY.replace("myself,", "").replace(" 5461-10922", "").replace(" 0-5460", " 5461-10922");
    let text = text.replace(" 10923-16383", " 0-5460 10923-16383");
    let text = text.replace("21001@31001 master -", &format!("21001@31001 slave {P1}"));
    let texts = NodeOutputs::of(&text.replace(&format!("slave {P2} "), &format!("slave {P1} ")));
    for unreachable in [vec![], vec![P2]] {
        let survey = texts.survey(&topology, &unreachable);
        let found = drift(&topology, &survey, &ExpectedChanges::default());
        assert_eq!((found[0].code(), found[0].slots.len()), (FindingCode::ForeignClaim, 5462));
        assert!(matches!(found[0].remedy, Remedy::Import(_)), "{found:?}");
        assert_eq!(repairs(&topology, &survey, &ExpectedChanges::default()), BTreeMap::new());
    }
}
