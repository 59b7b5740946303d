//! The choice of primaries, compared with an exhaustive search, and the conditions of a maintenance.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ClusterId, Condition, Host, KeyLayout, NodeFacts, ReplicaFacts, ReplicationRole, ShardState, Slot, SlotRange,
    SlotTable, Weight,
};

use super::*;

/// Builds one shard per entry. Each node is a zone's letter and a host's digit, primary first, and has the ID
/// `sN-INDEX`.
fn topology(shards: &[String]) -> Topology {
    let ids: Vec<ShardId> = (0..shards.len()).map(|number| format!("s{number}").parse().unwrap()).collect();
    let mut table = SlotTable::with_shards(ids.clone()).unwrap();
    let mut built = Vec::new();
    for (number, (id, places)) in ids.into_iter().zip(shards).enumerate() {
        table.assign(SlotRange::single(Slot::at(number)), Some(&id)).unwrap();
        let mut nodes = places.split(' ').zip(0..).map(|(place, index)| Node {
            id: format!("{id}-{index}").parse().unwrap(),
            host: Host::new(place).unwrap(),
            port: 7000 + 10 * u16::try_from(number).unwrap() + index,
            zone: Some(place[..1].parse().unwrap()),
            state: NodeState::Active,
            announced: None,
        });
        let (primary, replicas) = (nodes.next().unwrap(), nodes.collect());
        built.push(TopologyShard { id, weight: Weight::ONE, state: ShardState::Active, primary, replicas });
    }
    let (cluster_id, version) = (ClusterId::new("c").unwrap(), "1.1".parse().unwrap());
    Topology {
        cluster_id,
        version,
        shards: built,
        table,
        moving: Vec::new(),
        releasing: Vec::new(),
        keys: KeyLayout::default(),
    }
}

fn layout(text: &str) -> Topology {
    topology(&text.split(", ").map(str::to_owned).collect::<Vec<_>>())
}

/// Returns the sums of the squared primaries per zone and per host, and the number of promotions.
fn cost(topology: &Topology, primaries: &[&Node]) -> (usize, usize, usize) {
    let sum_of_squares = |name: fn(&Node) -> &str| {
        let mut counts = BTreeMap::<&str, usize>::new();
        for node in primaries {
            *counts.entry(name(node)).or_default() += 1;
        }
        counts.values().map(|count| count * count).sum()
    };
    let promotions = topology.shards.iter().zip(primaries).filter(|(shard, node)| shard.primary.id != node.id);
    let zones = sum_of_squares(|node| node.zone.as_ref().unwrap().as_str());
    (zones, sum_of_squares(|node| node.host.as_str()), promotions.count())
}

#[test]
fn balance_matches_an_exhaustive_search() {
    let mut seed = 7_usize;
    let mut place = || {
        seed = (seed * 1103 + 12_345) % 65_521;
        format!("{}{}", ["a", "b", "c"][seed % 3], seed / 3 % 2)
    };
    for case in 0..300 {
        let shard = |number: usize| (0..=(case + number) % 3).map(|_| place()).collect::<Vec<_>>().join(" ");
        let topology = topology(&(0..2 + case % 5).map(shard).collect::<Vec<_>>());
        let mut choices: Vec<Vec<&Node>> = vec![Vec::new()];
        for shard in &topology.shards {
            let extend =
                |chosen: &Vec<_>| members(shard).map(|node| [chosen, &[node][..]].concat()).collect::<Vec<_>>();
            choices = choices.iter().flat_map(extend).collect();
        }
        let best = choices.iter().map(|primaries| cost(&topology, primaries)).min().unwrap();
        let promotions = Roles { topology: &topology, facts: None, reserved: &BTreeSet::new() }.balance();
        let is_promoted = |node: &&Node| promotions.iter().any(|action| action.nodes()[1] == &node.id);
        let primaries = topology.shards.iter().map(|shard| members(shard).find(is_promoted).unwrap_or(&shard.primary));
        assert_eq!(cost(&topology, &primaries.collect::<Vec<_>>()), best, "{topology:?}");
    }
}

#[test]
fn concentration_is_reported_only_if_another_layout_avoids_it() {
    let report = |text| {
        let roles = Roles { topology: &layout(text), facts: None, reserved: &BTreeSet::new() };
        roles.check_concentration().map(|finding| finding.to_string()).unwrap_or_default()
    };
    assert!(report("a1 b1, a2 c1, a3 b1").starts_with("zone a has 3 of 3 primaries"));
    assert!(report("a1 b1, a2 c1, c1 b1").ends_with("to spread them"));
    assert!(report("a1 a2, a1 a3, a2 a3").starts_with("host a1 has 2 of 3 primaries"));
    assert!(report("a1, a2, a3, b1, c1").ends_with("to elect their replicas"));
    assert_eq!(report("a1, a2, b1, c1"), "", "one of three zones must have two of four primaries");
    assert_eq!(report("a1 b1, b1 c1, c1 a1"), "");
    assert_eq!(report("a1 b1, a1 b1, b1 a1"), "");
}

#[test]
fn evacuation_needs_a_synchronized_copy_of_every_shard() {
    let topology = layout("a1 b1 c1, b1 a1, c1 a1");
    let ids = |text: &str| text.split_whitespace().map(|id| id.parse().unwrap()).collect::<BTreeSet<NodeId>>();
    // The arguments are the nodes to stop, those in another maintenance, and those that are down.
    let evacuate = |own, others, down| {
        let facts = |node: &Node| {
            let is_replica = !node.id.as_str().ends_with("-0");
            let diagnosis = ids(down).contains(&node.id).then(|| Condition::Unreachable.because("refused"));
            let link = ReplicaFacts { is_linked: true, lag_bytes: Some(0), ..ReplicaFacts::default() };
            let role = if is_replica { ReplicationRole::Replica(link) } else { ReplicationRole::Primary };
            (node.id.clone(), NodeFacts { diagnosis, role, ..NodeFacts::default() })
        };
        let facts = Facts { nodes: topology.nodes().map(facts).collect(), ..Facts::default() };
        let roles = Roles { topology: &topology, facts: Some(&facts), reserved: &(&ids(own) | &ids(others)) };
        match roles.evacuate(&ids(own)) {
            Ok(promotions) => promotions.iter().map(|action| action.nodes()[1].to_string()).collect::<String>(),
            Err(Refusal { shard, reason }) => format!("{}: {reason}", shard.unwrap()),
        }
    };
    assert_eq!(evacuate("s0-1 s0-2 s1-1", "", "s0-1"), "");
    assert_eq!(evacuate("s0-0", "s0-1", ""), "s0-2");
    assert_eq!(evacuate("s0-0", "", "s0-2"), "s0-1");
    let no_copy = "would have no synchronized copy outside maintenance";
    assert_eq!(
        evacuate("s0-0", "s0-1", "s0-2"),
        format!(
            "s0: the shard of a1:7000 {no_copy}: b1:7001 is in maintenance; c1:7002 is not synchronized (unreachable: \
             refused)"
        )
    );
    assert!(evacuate("s1-1", "s1-0", "").ends_with("its primary b1:7010 is in another maintenance"));
    assert_eq!(evacuate("s0-1", "s1-0", ""), "");
    assert!(evacuate("s0-1", "s1-0", "s1-1").starts_with("s1: the shard of b1:7010 would have no"));
    assert!(evacuate("s0-1", "", "s2-0").starts_with("s2: the shard of c1:7020 would have no"));
    assert!(evacuate("s0-1", "", "s1-0 s2-0").starts_with("s1: only 1 of 3 primaries are up"));
}
