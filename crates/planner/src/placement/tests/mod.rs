//! Placement examples, errors, verification, and comparison with exhaustive search.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionKind, DriverKind, Goal, Host, Node, NodeId, NodeState, PlacementGoal, PlanBody, Shard, ShardId, ShardState,
    SlotRange, SlotTable, Spread, Weight, Zone,
};
use slotkeeper_test_support::cases;

use super::{PlacementInput, PlacementModel, PlacementPlan, place, primaries, replicas};
use crate::{Input, PlacementError, PlanError, check_placement, plan, with_leading_waves};

mod hubs;
mod order;

/// A test cluster. `new` takes each node as `(zone, host)` and each shard as a list of node indexes, primary first.
#[derive(Clone, Debug)]
struct Cluster {
    nodes: Vec<Node>,
    shards: Vec<Shard>,
}

impl Cluster {
    fn new(nodes: &[(Option<&str>, &str)], shards: &[&[usize]]) -> Self {
        let node = |(number, (zone, host)): (usize, &(Option<&str>, &str))| Node {
            id: id(number),
            host: Host::new(host).unwrap(),
            port: u16::try_from(7000 + number).unwrap(),
            zone: zone.map(|zone| Zone::new(zone).unwrap()),
            state: NodeState::Active,
            announced: None,
        };
        let shard = |(number, members): (usize, &&[usize])| {
            let name = ShardId::new(&format!("s{number}")).unwrap();
            let mut shard = Shard::new(name, id(members[0]), Weight::ONE);
            shard.replicas = members[1..].iter().map(|&member| id(member)).collect();
            shard.replicas.sort();
            shard
        };
        let nodes = nodes.iter().enumerate().map(node).collect();
        Self { nodes, shards: shards.iter().enumerate().map(shard).collect() }
    }

    /// Parses nodes of the form `zone host`, such as `a h1`.
    fn zoned(nodes: &[&str], shards: &[&[usize]]) -> Self {
        let nodes: Vec<_> = nodes.iter().map(|text| text.split_once(' ').unwrap()).collect();
        let nodes: Vec<_> = nodes.into_iter().map(|(zone, host)| (Some(zone), host)).collect();
        Self::new(&nodes, shards)
    }

    fn known(&self) -> BTreeMap<&NodeId, &Node> {
        self.nodes.iter().map(|node| (&node.id, node)).collect()
    }

    fn place(&self, goal: PlacementGoal) -> Result<PlacementPlan, PlacementError> {
        let placed = place(&PlacementInput { shards: &self.shards, nodes: &self.known() }, goal);
        placed.map_err(|error| match error {
            PlanError::Placement(error) => error,
            other => panic!("{other}"),
        })
    }

    /// Returns a verified placement.
    fn placed(&self, goal: PlacementGoal) -> PlacementPlan {
        let placed = self.place(goal).unwrap();
        self.check(goal, &placed).unwrap();
        placed
    }

    fn check(&self, goal: PlacementGoal, placed: &PlacementPlan) -> Result<(), Vec<String>> {
        check_placement(&PlacementInput { shards: &self.shards, nodes: &self.known() }, goal, &self.body(placed))
    }

    fn body(&self, placed: &PlacementPlan) -> PlanBody {
        let mut table = SlotTable::with_shards(self.shards.iter().map(|shard| shard.id.clone()).collect()).unwrap();
        table.assign("0-16383".parse::<SlotRange>().unwrap(), Some(&self.shards[0].id)).unwrap();
        let lost = std::collections::BTreeSet::new();
        let input = Input { table: &table, shards: &self.shards, lost: &lost, statistics: None };
        let limits = DriverKind::Manual.default_limits();
        let body = plan(&input, Goal::DrainOnly, &limits).unwrap();
        PlanBody { placement: Some(placed.placement.clone()), ..with_leading_waves(body, placed.waves.clone()) }
    }
}

fn id(number: usize) -> NodeId {
    NodeId::new(&format!("n{number:02}")).unwrap()
}

const fn zones(replicas: u16) -> PlacementGoal {
    PlacementGoal { replicas, spread: Spread::Zone }
}

/// Formats reassignments as `n03->s1` and promotions as `s0:n00=>n02`.
fn actions(placed: &PlacementPlan) -> Vec<String> {
    let describe = |kind: &ActionKind| match kind {
        ActionKind::Promote { shard, from, to } => format!("{shard}:{from}=>{to}"),
        ActionKind::SetReplicaOf { node, shard } => format!("{node}->{shard}"),
        other => panic!("{other:?}"),
    };
    placed.waves.iter().flatten().map(describe).collect()
}

#[test]
fn valid_placement_is_unchanged() {
    let cluster = Cluster::zoned(&["a h1", "b h2", "a h1", "b h2"], &[&[0, 1], &[3, 2]]);
    let placed = cluster.placed(zones(1));
    assert_eq!(Vec::<String>::new(), actions(&placed));
    assert_eq!((0, 0), (placed.placement.changes, placed.placement.failovers));
}

#[test]
fn replicas_in_their_primary_zone_are_swapped() {
    // Each shard is confined to one zone, so the two replicas must swap.
    let cluster = Cluster::zoned(&["a h1", "a h2", "b h3", "b h4"], &[&[0, 1], &[2, 3]]);
    let placed = cluster.placed(zones(1));
    assert_eq!(["n03->s0", "n01->s1"].map(str::to_owned).to_vec(), actions(&placed));
}

#[test]
fn primaries_on_one_host_are_spread_over_both() {
    let cluster = Cluster::zoned(&["a h1", "b h2", "a h1", "b h2"], &[&[0, 1], &[2, 3]]);
    let placed = cluster.placed(zones(1));
    assert_eq!(1, placed.placement.failovers);
    assert_eq!(0, placed.placement.changes);
    assert!(placed.placement.hosts.iter().all(|host| (host.primaries, host.lo, host.hi) == (1, 1, 1)), "{placed:?}");
}

#[test]
fn failover_prefers_an_existing_member() {
    // All primaries are on h1, and all nodes on h2 are replicas of s0.
    let cluster = Cluster::zoned(&["a h1", "a h1", "b h2", "b h2", "b h2", "a h1"], &[&[0, 2, 3, 4], &[1], &[5]]);
    let placed = cluster.placed(zones(1));
    assert_eq!((2, 1), (placed.placement.changes, placed.placement.failovers));
    let actions = actions(&placed);
    assert_eq!("s0:n00=>n02", actions[0], "the failover goes to a node that has the data: {actions:?}");
}

#[test]
fn three_nodes_in_two_zones_use_distinct_hosts() {
    // n01 and n05 each share a host with their primary.
    let cluster = Cluster::zoned(&["a h1", "a h1", "a h2", "b h3", "b h4", "a h2"], &[&[0, 1, 3], &[2, 4, 5]]);
    let placed = cluster.placed(zones(2));
    assert_eq!((2, 2), (placed.placement.per_zone, placed.placement.changes));
    assert_eq!(["n05->s0", "n01->s1"].map(str::to_owned).to_vec(), actions(&placed));
}

#[test]
fn lost_primary_is_replaced_before_replicas_move() {
    let mut cluster = Cluster::zoned(&["a h1", "b h2", "a h1", "b h2", "a h3"], &[&[0, 1], &[2, 3, 4]]);
    cluster.nodes[0].state = NodeState::Lost;
    let placed = cluster.placed(zones(1));
    assert_eq!(["s0:n00=>n01", "n04->s0"].map(str::to_owned).to_vec(), actions(&placed));
}

#[test]
fn placement_errors_name_the_missing_resource() {
    let text = |cluster: &Cluster, goal| cluster.place(goal).unwrap_err().to_string();
    let two = Cluster::zoned(&["a h1", "b h2"], &[&[0, 1]]);
    assert_eq!("replicas must be at least 1", text(&two, zones(0)));
    assert_eq!(
        "3 nodes per shard require as many hosts, but the active nodes are on 2; add 1 host or request 1 replica",
        text(&two, zones(2))
    );
    let unknown = Cluster::new(&[(Some("a"), "h1"), (None, "h2")], &[&[0, 1]]);
    assert_eq!(
        "the zone of 1 node is not known (n01); give each node a zone, or spread over hosts",
        text(&unknown, zones(1))
    );
    unknown.placed(PlacementGoal { replicas: 1, spread: Spread::Host });
    let few = Cluster::zoned(&["a h1", "b h2", "c h3"], &[&[0, 1], &[2]]);
    assert_eq!(
        "2 shards of 2 nodes each require 4 active nodes, but there are 3; add 1 node or request fewer replicas",
        text(&few, zones(1))
    );
    let uneven = Cluster::zoned(&["a h1", "a h2", "a h3", "b h4"], &[&[0, 1], &[2, 3]]);
    assert_eq!(
        "1 of 2 replicas cannot be placed on distinct hosts with at most 1 per shard and zone (b has 1, a has 3); add \
         at least 1 node to the smaller zones",
        text(&uneven, zones(1))
    );
}

/// Conflicting zones would let one machine count as two hosts.
#[test]
fn host_with_conflicting_zones_is_rejected() {
    let by_host = PlacementGoal { replicas: 1, spread: Spread::Host };
    let on = |first: Option<&'static str>| {
        Cluster::new(&[(first, "h1"), (None, "h1"), (None, "h2"), (None, "h2")], &[&[0, 1], &[2, 3]])
    };
    let placed = on(None).placed(by_host);
    for shard in &placed.placement.shards {
        // Nodes 0 and 1 are on h1; nodes 2 and 3 are on h2.
        let hosts: std::collections::BTreeSet<bool> = shard.nodes().map(|node| *node < id(2)).collect();
        assert_eq!(hosts.len(), 2, "{shard:?}");
    }
    let (mixed, text) = (on(Some("a")), "the nodes of host h1 have different zones (n00: zone a, n01: no zone)");
    assert!(mixed.place(by_host).unwrap_err().to_string().starts_with(text));
    let violations = mixed.check(by_host, &placed).unwrap_err().join("; ");
    assert!(violations.contains("the nodes of one host have different zones"), "{violations}");
    let two = Cluster::zoned(&["a h1", "b h1"], &[&[0, 1]]).place(zones(1)).unwrap_err().to_string();
    assert!(two.contains("(n00: zone a, n01: zone b); assign them the same zone"), "{two}");
}

/// A deterministic linear congruential generator.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from((self.0 >> 33) % bound as u64).unwrap()
    }
}

fn random_cluster(random: &mut Random) -> Cluster {
    let (zones, hosts, shards) = (1 + random.below(3), 2 + random.below(5), 1 + random.below(4));
    let mut places = Vec::new();
    for host in 0..hosts {
        let zone = ["a", "b", "c"][random.below(zones)];
        (0..=random.below(3)).for_each(|_| places.push(format!("{zone} h{host}")));
    }
    while places.len() < shards {
        places.push(places[0].clone());
    }
    let mut members: Vec<Vec<usize>> = vec![Vec::new(); shards];
    let mut order: Vec<usize> = (0..places.len()).collect();
    for i in (1..order.len()).rev() {
        order.swap(i, random.below(i + 1));
    }
    for (place, node) in order.into_iter().enumerate() {
        let shard = if place < shards { place } else { random.below(shards) };
        members[shard].push(node);
    }
    let places: Vec<&str> = places.iter().map(String::as_str).collect();
    let members: Vec<&[usize]> = members.iter().map(Vec::as_slice).collect();
    let mut cluster = Cluster::zoned(&places, &members);
    for node in &mut cluster.nodes {
        if random.below(10) == 0 {
            node.state = [NodeState::Draining, NodeState::Lost][random.below(2)];
        }
    }
    for shard in &mut cluster.shards {
        let active = |id: &NodeId| cluster.nodes.iter().any(|n| n.id == *id && n.state == NodeState::Active);
        if !shard.nodes().any(active) {
            shard.state = ShardState::Draining;
        }
    }
    cluster
}

/// Calls `visit` for every valid placement, with its number of reassigned nodes and each shard's replica hosts.
fn for_each_placement(model: &PlacementModel<'_>, visit: &mut dyn FnMut(u32, &[Vec<usize>])) {
    fn from(
        model: &PlacementModel<'_>,
        capacity: &mut [u32],
        hosts: &mut Vec<Vec<usize>>,
        visit: &mut dyn FnMut(u32, &[Vec<usize>]),
        changes: u32,
    ) {
        let shard = hosts.len();
        if shard == model.shards.len() {
            return visit(changes, hosts);
        }
        let primary_host = model.nodes[model.serving[shard]].host;
        for set in 0_u32..1 << capacity.len() {
            let chosen: Vec<usize> = (0..capacity.len()).filter(|host| set >> host & 1 == 1).collect();
            let mut zones: BTreeMap<Option<&Zone>, u32> = BTreeMap::new();
            let all = chosen.iter().chain([&primary_host]);
            all.for_each(|&host| *zones.entry(model.hosts[host].zone_name).or_default() += 1);
            let by_zone = model.goal.spread == Spread::Zone;
            let fits = chosen.len() + 1 == model.copies as usize
                && !chosen.contains(&primary_host)
                && chosen.iter().all(|&host| capacity[host] > 0)
                && (!by_zone || zones.values().all(|&count| count <= model.per_zone));
            if !fits {
                continue;
            }
            let was = |host: usize| model.nodes.iter().any(|node| (node.host, node.shard) == (host, shard));
            let new = chosen.iter().filter(|&&host| !was(host)).count();
            for &host in &chosen {
                capacity[host] -= 1;
            }
            hosts.push(chosen.clone());
            from(model, capacity, hosts, visit, changes + u32::try_from(new).unwrap());
            hosts.pop();
            for &host in &chosen {
                capacity[host] += 1;
            }
        }
    }
    let mut capacity: Vec<u32> = model.hosts.iter().map(|host| u32::try_from(host.nodes.len()).unwrap()).collect();
    model.serving.iter().for_each(|&node| capacity[model.nodes[node].host] -= 1);
    from(model, &mut capacity, &mut Vec::new(), visit, 0);
}

/// Returns the minimum `(imbalance, failovers, promotions of new members)` over all choices of primaries.
fn best_primaries(model: &PlacementModel<'_>, members: &[Vec<usize>]) -> (u32, u32, u32) {
    let mut copies = vec![0_u32; model.hosts.len()];
    members.iter().flatten().for_each(|&node| copies[model.nodes[node].host] += 1);
    let choices = (model.copies as usize).pow(u32::try_from(members.len()).unwrap());
    let mut best = (u32::MAX, 0, 0);
    'choice: for mut choice in 0..choices {
        let mut served = vec![0_u32; model.hosts.len()];
        let (mut failovers, mut new) = (0, 0);
        for (shard, members) in members.iter().enumerate() {
            let node = &model.nodes[members[choice % members.len()]];
            choice /= members.len();
            served[node.host] += 1;
            failovers += u32::from(*node.id != model.shards[shard].primary);
            new += u32::from(node.shard != shard);
            let dead = !model.nodes.iter().any(|node| *node.id == model.shards[shard].primary);
            if dead && node.shard != shard {
                continue 'choice;
            }
        }
        let deviation = |(host, served): (usize, &u32)| {
            let (lo, hi) = (copies[host] / model.copies, copies[host].div_ceil(model.copies));
            lo.saturating_sub(*served) + served.saturating_sub(hi)
        };
        best = best.min((served.iter().enumerate().map(deviation).sum(), failovers, new));
    }
    best
}

fn deviation(placed: &PlacementPlan) -> u32 {
    let of = |host: &slotkeeper_core::domain::PlacedHost| {
        host.lo.saturating_sub(host.primaries) + host.primaries.saturating_sub(host.hi)
    };
    placed.placement.hosts.iter().map(of).sum()
}

#[test]
fn placement_matches_exhaustive_optimum() {
    let mut random = Random(7);
    let (mut placed_count, mut rejected, mut worse) = (0, 0, 0);
    let total = cases(1500);
    for case in 0..total {
        let cluster = random_cluster(&mut random);
        let spread = [Spread::Zone, Spread::Zone, Spread::Host][random.below(3)];
        let goal = PlacementGoal { replicas: u16::try_from(1 + random.below(2)).unwrap(), spread };
        let known = cluster.known();
        let input = PlacementInput { shards: &cluster.shards, nodes: &known };
        let placed = cluster.place(goal);
        let Ok(model) = PlacementModel::new(&input, goal) else {
            assert!(matches!(placed, Err(PlacementError::TooFewHosts { .. })), "{case}: {placed:?}");
            continue;
        };
        let (mut least, mut costlier) = (None::<u32>, None::<Vec<Vec<usize>>>);
        for_each_placement(&model, &mut |changes, hosts| {
            if least.is_some_and(|least| changes > least) {
                costlier = Some(hosts.to_vec());
            }
            least = Some(least.map_or(changes, |least| least.min(changes)));
        });
        let Some(least) = least else {
            assert!(
                matches!(placed, Err(PlacementError::TooFewNodes { .. } | PlacementError::Uneven { .. })),
                "{case}: {placed:?}"
            );
            rejected += 1;
            continue;
        };
        let placed = placed.unwrap_or_else(|error| panic!("{case}: {error}\n{cluster:#?}"));
        cluster
            .check(goal, &placed)
            .unwrap_or_else(|violations| panic!("{case}: {violations:#?}\n{cluster:#?}\n{placed:#?}"));
        assert_eq!(least, placed.placement.changes, "{case}: {cluster:#?}");
        let chosen = replicas::choose(&model).unwrap();
        let (imbalance, failovers, _) = best_primaries(&model, &chosen.members);
        assert_eq!((imbalance, failovers), (deviation(&placed), placed.placement.failovers), "{case}: {cluster:#?}");
        placed_count += 1;
        if let Some(hosts) = costlier {
            let placed = primaries::finish(&model, &replicas::assign_nodes(&model, &hosts));
            if placed.placement.changes > least {
                let violations = cluster.check(goal, &placed).expect_err("a placement that changes more nodes");
                assert_eq!(vec!["placement: another placement reassigns fewer nodes".to_owned()], violations, "{case}");
                worse += 1;
            }
        }
    }
    assert!(
        placed_count > total / 5 && rejected > total / 15 && worse > total / 15,
        "{placed_count} {rejected} {worse}"
    );
}

#[test]
fn verifier_rejects_corrupted_placements() {
    type Corruption = (fn(&mut PlacementPlan), &'static str);
    let cluster = Cluster::zoned(&["a h1", "a h2", "b h3", "b h4", "c h5", "c h6"], &[&[0, 1], &[2, 3], &[4, 5]]);
    let valid = cluster.placed(zones(1));
    let corruptions: [Corruption; 10] = [
        (|p| p.placement.left_out.push(id(3)), "left out"),
        (|p| p.placement.changes -= 1, "placement: changes"),
        (|p| p.placement.lower_bound -= 1, "placement: lower_bound"),
        (|p| p.placement.failovers += 1, "placement: failovers"),
        (|p| p.placement.per_zone = 2, "per_zone"),
        (|p| p.placement.shards.truncate(2), "every active shard"),
        (|p| p.placement.shards[0].replicas.clear(), "replication factor"),
        (|p| p.placement.hosts[0].copies += 1, "the host summary does not match"),
        (|p| p.placement.goal.replicas = 2, "another goal"),
        (
            |p| {
                p.waves[0].pop();
            },
            "the actions do not add node",
        ),
    ];
    for (corrupt, expected) in corruptions {
        let mut placed = valid.clone();
        corrupt(&mut placed);
        let violations = cluster.check(zones(1), &placed).expect_err(expected).join("; ");
        assert!(violations.contains(expected), "{violations} does not contain {expected}");
    }
}

#[test]
fn verifier_rejects_unnecessary_failover() {
    let cluster = Cluster::zoned(&["a h1", "b h2"], &[&[0, 1]]);
    let mut placed = cluster.placed(zones(1));
    let shard = cluster.shards[0].id.clone();
    placed.waves = vec![vec![ActionKind::Promote { shard, from: id(0), to: id(1) }]];
    (placed.placement.failovers, placed.placement.failovers_lower_bound) = (1, 1);
    (placed.placement.shards[0].primary, placed.placement.shards[0].replicas) = (id(1), vec![id(0)]);
    placed.placement.hosts.iter_mut().for_each(|host| host.primaries = 1 - host.primaries);
    let violations = cluster.check(zones(1), &placed).unwrap_err();
    assert_eq!(
        vec!["placement: primaries could be spread more evenly, or with fewer failovers".to_owned()],
        violations
    );
}
