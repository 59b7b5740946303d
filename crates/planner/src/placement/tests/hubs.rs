//! Checks that the reduced flow network (`by_hubs`) places replicas as well as the full one (`by_hosts`) when a zone
//! holds several nodes of a shard.

use super::*;

/// Distributes `shards * copies + spare` nodes randomly over hosts and shards.
fn spread(random: &mut Random, shards: usize, copies: usize, hosts: usize, zones: usize, spare: usize) -> Cluster {
    let places: Vec<String> = (0..shards * copies + spare)
        .map(|node| {
            let host = if node < hosts { node } else { random.below(hosts) };
            format!("{} h{host:03}", ["a", "b", "c"][host % zones])
        })
        .collect();
    let mut order: Vec<usize> = (0..places.len()).collect();
    for i in (1..order.len()).rev() {
        order.swap(i, random.below(i + 1));
    }
    let mut members: Vec<Vec<usize>> = vec![Vec::new(); shards];
    order.into_iter().enumerate().for_each(|(place, node)| members[place % shards].push(node));
    let places: Vec<&str> = places.iter().map(String::as_str).collect();
    let members: Vec<&[usize]> = members.iter().map(Vec::as_slice).collect();
    let mut cluster = Cluster::zoned(&places, &members);
    // Zero-pad the ids so that they sort numerically.
    for (number, shard) in cluster.shards.iter_mut().enumerate() {
        shard.id = ShardId::new(&format!("s{number:03}")).unwrap();
    }
    cluster
}

/// Counts the replicas placed on a host where their shard has no node yet.
fn new_replicas(model: &PlacementModel<'_>, hosts: &[Vec<usize>]) -> usize {
    let there = |shard: usize, host: usize| model.nodes.iter().any(|node| (node.shard, node.host) == (shard, host));
    let new = |(shard, hosts): (usize, &Vec<usize>)| hosts.iter().filter(|&&host| !there(shard, host)).count();
    hosts.iter().enumerate().map(new).sum()
}

#[test]
fn hub_network_matches_full_network_cost() {
    let mut random = Random(3);
    let (mut matched, mut unmatched, mut infeasible) = (0, 0, 0);
    for case in 0..400 {
        let (shards, replicas) = (2 + random.below(20), 2 + random.below(2));
        let hosts = replicas + 1 + random.below(12);
        let by_zone = random.below(2) == 0;
        let zones = if by_zone { 1 + random.below(2) } else { 3 };
        let spare = random.below(4);
        let cluster = spread(&mut random, shards, replicas + 1, hosts, zones, spare);
        let by = if by_zone { Spread::Zone } else { Spread::Host };
        let goal = PlacementGoal { replicas: u16::try_from(replicas).unwrap(), spread: by };
        let known = cluster.known();
        let input = PlacementInput { shards: &cluster.shards, nodes: &known };
        let model = PlacementModel::new(&input, goal).unwrap();
        assert!(model.per_zone > 1, "{case}");
        let wanted = u32::try_from(shards * replicas).unwrap();
        let Ok(exact) = replicas::by_hosts(&model, wanted) else {
            assert_eq!(replicas::by_hubs(&model, wanted), None, "{case}: hubs solved an infeasible case");
            infeasible += 1;
            continue;
        };
        match replicas::by_hubs(&model, wanted) {
            Some(hosts) => {
                assert_eq!(new_replicas(&model, &hosts), new_replicas(&model, &exact), "{case}: {cluster:#?}");
                matched += 1;
            }
            None => unmatched += 1,
        }
        let placed = cluster.placed(goal);
        assert_eq!(placed.placement.changes as usize, new_replicas(&model, &exact), "{case}");
    }
    assert!(matched > 150 && unmatched > 5 && infeasible > 5, "{matched} {unmatched} {infeasible}");
}

/// Without spare nodes, greedy host selection gets stuck, so `match_hosts` must shift replicas that it already placed.
#[test]
fn hub_network_solves_clusters_without_spare_nodes() {
    let mut random = Random(5);
    for (shards, hosts) in [(100, 30), (200, 24), (60, 60)] {
        let cluster = spread(&mut random, shards, 3, hosts, 3, 0);
        let goal = PlacementGoal { replicas: 2, spread: Spread::Host };
        let known = cluster.known();
        let input = PlacementInput { shards: &cluster.shards, nodes: &known };
        let model = PlacementModel::new(&input, goal).unwrap();
        let hosts = replicas::by_hubs(&model, u32::try_from(2 * shards).unwrap()).expect("a matching exists");
        assert!(new_replicas(&model, &hosts) > 0);
        cluster.placed(goal);
    }
}
