//! The changes that follow from a desired state.

use slotkeeper_core::domain::{ClusterName, DriverKind, Node, ShardRef, SlotTable, Weight};

use super::*;
use crate::controller::planning::task::NodeActions;
use crate::controller::redis::interrupted_apply::check_drained_shards;
use crate::state::fixture::{command, create, id};
use crate::state::{Layout, Op, State};

/// A server is named after its address: `a1` is on host `a` with port 1.
fn address(name: &str) -> Address {
    let (host, port) = name.split_at(1);
    id(&format!("{host}:{port}"))
}

fn addresses(names: &str) -> Vec<Address> {
    names.split_whitespace().map(address).collect()
}

/// Builds a Redis cluster from the names in each shard, primary first. The first shard owns all slots.
fn cluster(layout: &[&str]) -> Cluster {
    cluster_with_owners(layout, 1)
}

/// Like [`cluster`], but the first `owners` shards share the slots.
fn cluster_with_owners(layout: &[&str], owners: usize) -> Cluster {
    let (mut nodes, mut shards, mut table) = (Vec::new(), Vec::new(), SlotTable::new());
    for names in layout {
        let members: Vec<NodeId> = names.split_whitespace().map(id).collect();
        nodes.extend(members.iter().map(|node| {
            let Address { host, port } = address(node.as_str());
            Node { id: node.clone(), host, port, zone: None, state: NodeState::Active, announced: None }
        }));
        let shard = Shard::new(id(&format!("s{}", shards.len())), members[0].clone(), Weight::ONE);
        table.insert_shard(shard.id.clone());
        shards.push(Shard { replicas: members[1..].to_vec(), ..shard });
    }
    let name: ClusterName = id("main");
    let mut state = State::default();
    state.apply(&command(0, create("main", DriverKind::Redis))).outcome.unwrap();
    if !layout.is_empty() {
        for (index, shard) in shards[..owners].iter().enumerate() {
            table.assign(id(&format!("{}-16383", 16384 * index / owners)), Some(&shard.id)).unwrap();
        }
        let changes = vec![Change::Import { nodes, shards, table, replaces: None }];
        state.apply(&command(1, Op::Change { cluster: name.clone(), changes })).outcome.unwrap();
    }
    Cluster::clone(&state.clusters[&name])
}

fn desired(members: DesiredNodes) -> Patch {
    Patch { layout: Some(Layout { members, zones: BTreeMap::new(), prune: false }), ..Patch::default() }
}

fn shards(layout: &[&str]) -> Patch {
    let shards = layout.iter().map(|names| RequestedShard { nodes: addresses(names), weight: None });
    desired(DesiredNodes::Shards(shards.collect()))
}

fn pool(names: &str, replicas: u8) -> Patch {
    desired(DesiredNodes::Pool { nodes: addresses(names), replicas })
}

fn pruned(mut patch: Patch) -> Patch {
    patch.layout.as_mut().unwrap().prune = true;
    patch
}

fn draining(names: &str, desired: Patch) -> Patch {
    Patch { drain: names.split_whitespace().map(id).collect(), ..desired }
}

fn compare(cluster: &Cluster, desired: &Patch) -> Result<Difference, Rejection> {
    let all = desired.list_servers().into_iter();
    super::compare(cluster, desired, &all.map(|at| (at.clone(), id(&format!("{}{}", at.host, at.port)))).collect())
}

/// Describes the difference. Also checks that the changes apply, and that none is left afterwards.
fn difference(cluster: &Cluster, desired: &Patch) -> String {
    let result = compare(cluster, desired).unwrap();
    let again = compare(&cluster.with_changes(&result.changes).unwrap(), desired).unwrap();
    assert_eq!(again.changes, Vec::new());
    assert_eq!(again.node_actions.replica_moves, result.node_actions.replica_moves);
    assert_eq!(again.node_actions.removals, result.node_actions.removals);
    let changes = result.changes.iter().map(|change| match change {
        Change::AddNode { node, place: Place::NewShard { .. } } => format!("add {}", node.id),
        Change::AddNode { node, place: Place::ReplicaOf { shard } } => format!("add {} to {shard}", node.id),
        Change::DrainNode { node, lost: true } => format!("lose {node}"),
        Change::DrainNode { node, .. } => format!("drain {node}"),
        Change::DrainShard { shard } => format!("drain {shard}"),
        Change::UndrainNode { node } => format!("undrain {node}"),
        Change::RemoveNode { node, .. } => format!("forget {node}"),
        other => panic!("unexpected change {other:?}"),
    });
    let moves = result.node_actions.replica_moves.iter().map(|(node, shard)| format!("move {node} to {shard}"));
    let removals = result.node_actions.removals.iter().map(|node| format!("remove {node}"));
    changes.chain(moves).chain(removals).collect::<Vec<_>>().join(", ")
}

#[test]
fn roles_and_order_make_no_difference() {
    for layout in [["a1 b1", "c1 d1"], ["b1 a1", "d1 c1"], ["d1 c1", "a1 b1"]] {
        assert_eq!(difference(&cluster(&layout), &pruned(shards(&["a1 b1", "c1 d1"]))), "");
        assert_eq!(difference(&cluster(&layout), &pruned(pool("a1 c1 b1 d1", 1))), "");
    }
}

#[test]
fn unlisted_nodes_are_drained_only_when_pruned() {
    let (cluster, desired) = (cluster(&["a1 b1", "c1 d1"]), shards(&["b1 e1"]));
    assert_eq!(difference(&cluster, &desired), "add e1 to s0");
    assert_eq!(compare(&cluster, &desired).unwrap().unlisted, addresses("a1 c1 d1"));
    let expected = "add e1 to s0, drain d1, drain a1, drain c1, remove d1, remove a1, remove c1";
    assert_eq!(difference(&cluster, &pruned(desired)), expected);
}

#[test]
fn drained_and_unjoined_nodes_follow_a_new_desired_state() {
    let before = cluster(&["a1", "b1"]);
    let changed = before.with_changes(&compare(&before, &pruned(shards(&["a1", "c1 d1"]))).unwrap().changes).unwrap();
    assert_eq!(difference(&changed, &pruned(shards(&["a1", "b1"]))), "undrain b1, forget d1, forget c1");
}

#[test]
fn pool_forms_consecutive_shards_on_distinct_hosts() {
    let empty = cluster(&[]);
    assert_eq!(difference(&empty, &pool("a1 b1 c1 d1", 1)), "add a1, add b1 to a1, add c1, add d1 to c1");
    assert_eq!(difference(&empty, &pool("a1 a2 a3 a4", 1)), "add a1, add a2 to a1, add a3, add a4 to a3");
    let expected = "add a1, add b1 to a1, add c1, add a2 to c1, add b2, add c2 to b2";
    assert_eq!(difference(&empty, &pool("a1 a2 b1 b2 c1 c2", 1)), expected);
    let zones = [("a1", "x"), ("b1", "x"), ("c1", "y"), ("d1", "y")].map(|(name, zone)| (address(name), id(zone)));
    let mut spread = pool("a1 b1 c1 d1", 1);
    spread.layout.as_mut().unwrap().zones = zones.into();
    assert_eq!(difference(&empty, &spread), "add a1, add c1 to a1, add d1, add b1 to d1");
}

#[test]
fn pool_fills_existing_shards_first() {
    assert_eq!(difference(&cluster(&["a1 b1 c1", "d1"]), &pool("a1 b1 c1 d1", 1)), "move c1 to s1");
    assert_eq!(difference(&cluster(&["a1"]), &pool("a1 b1 c1 d1", 1)), "add b1 to s0, add c1, add d1 to c1");
}

#[test]
fn drain_of_a_shard_covers_its_replicas_and_ignores_other_servers() {
    let patch = draining("z1", Patch { drain_shards: vec![id("s1")], ..Patch::default() });
    assert_eq!(difference(&cluster(&["a1 b1", "c1 d1"]), &patch), "drain s1, remove d1, remove c1");
}

#[test]
fn replica_that_may_have_been_drained_names_no_shard() {
    let cluster = cluster(&["a1 b1", "c1 d1"]);
    for (drained, names, is_clear) in
        [("", "b1", false), ("", "b1 a1", true), ("a1 b1", "b1", true), ("a1", "b1", false), ("b1", "b1", false)]
    {
        let changes = compare(&cluster, &draining(drained, Patch::default())).unwrap().changes;
        let servers: Vec<_> = names.split_whitespace().map(|name| (address(name), id(name))).collect();
        let result = check_drained_shards(&cluster.with_changes(&changes).unwrap(), &servers, &BTreeSet::new());
        assert_eq!(result.is_ok(), is_clear, "{names} after the drain of {drained}");
    }
}

#[test]
fn layouts_that_no_plan_reaches_are_refused() {
    let cluster = cluster(&["a1 b1", "c1 d1"]);
    for (desired, expected) in [
        (shards(&["a1 c1"]), "c:1 cannot change its shard"),
        (shards(&["a1", "b1"]), "b:1 cannot start a shard"),
        (draining("c1", shards(&["a1 b1 d1"])), "d:1 cannot leave its shard"),
        (draining("a1", shards(&["a1"])), "a:1 cannot be both kept and drained"),
        (draining("a1", pool("a1 b1", 1)), "a:1 cannot be both kept and drained"),
        (pool("a1 c1", 1), "the listed nodes are in 2 shards, but 2 nodes with 1 replica each form only 1"),
        (Patch { drain_shards: vec![id("s0")], ..shards(&["b1"]) }, "b:1 cannot be both kept and drained"),
    ] {
        let error = compare(&cluster, &desired).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn replacement_joins_before_the_drain() {
    let replica = |address| Addition {
        address,
        name: None,
        zone: None,
        replica_of: Some(ShardRef::Id(id("s0"))),
        shard: None,
        weight: None,
    };
    let adding = |names| Patch { add: addresses(names).into_iter().map(replica).collect(), ..Patch::default() };
    let desired = draining("a1", adding("x1"));
    for layout in ["a1", "a1 b1", "b1 a1"] {
        assert_eq!(difference(&cluster(&[layout]), &desired), "add x1 to s0, drain a1, remove a1");
    }
    let both = draining("a1 b1", adding("x1 y1"));
    let expected = "add x1 to s0, add y1 to s0, drain b1, drain a1, remove b1, remove a1";
    assert_eq!(difference(&cluster(&["a1 b1"]), &both), expected);
    assert_eq!(difference(&cluster(&["x1 y1"]), &both), "");
}

#[test]
fn shard_keeps_its_replica_until_the_rejoining_node_arrives() {
    let before = cluster(&["a1 f1", "b1 g1", "c1 h1", "d1 e1"]);
    let desired = pruned(pool("a1 b1 c1 d1 e1 f1", 1));
    assert_eq!(difference(&before, &desired), "drain h1, drain c1, remove h1, remove c1");
    assert_eq!(compare(&before, &desired).unwrap().rejoining, addresses("c1"));
    assert_eq!(difference(&cluster(&["a1 f1", "b1 g1", "d1 e1"]), &desired), "add c1 to s1, drain g1, remove g1");
    let expected = "lose g1, lose h1, drain c1, remove g1, remove h1, remove c1";
    assert_eq!(difference(&before, &Patch { lost: true, ..desired }), expected);
}

fn cluster_of(layout: &[Vec<String>]) -> Cluster {
    let names: Vec<String> = layout.iter().map(|nodes| nodes.join(" ")).collect();
    cluster_with_owners(&names.iter().map(String::as_str).collect::<Vec<_>>(), names.len())
}

/// Returns the layout after one plan for `desired`, and whether another plan must follow.
fn run_plan(layout: &[Vec<String>], desired: &Patch) -> (Vec<Vec<String>>, bool) {
    let before = cluster_of(layout);
    let result = compare(&before, desired).unwrap_or_else(|error| panic!("{layout:?} {desired:?}: {error}"));
    let changed = before.with_changes(&result.changes).unwrap();
    let NodeActions { replica_moves, primaries, removals, .. } = &result.node_actions;
    let stays = |node: &&NodeId| !removals.contains(node) && replica_moves.iter().all(|(moved, _)| moved != *node);
    let members = |shard: &Shard| -> Vec<String> {
        assert!(replica_moves.iter().all(|(moved, _)| *moved != shard.primary), "{layout:?}");
        let arriving = replica_moves.iter().filter(|(_, to)| *to == shard.id).map(|(node, _)| node);
        let mut nodes: Vec<&NodeId> = shard.nodes().filter(stays).chain(arriving).collect();
        nodes.sort_by_key(|node| primaries.iter().all(|(promoted, _)| promoted != *node));
        nodes.into_iter().map(ToString::to_string).collect()
    };
    let after = changed.shards.values().map(|shard| members(&shard.value)).filter(|nodes| !nodes.is_empty());
    (after.collect(), !result.rejoining.is_empty() || result.follow_up.is_some())
}

#[test]
fn two_plans_reach_any_shape_from_any_layout() {
    let names = ["a1", "b1", "c1", "d1", "e1", "f1"];
    // Every partition of the first five servers, with the first and with the last server of a shard as its primary.
    let mut layouts: Vec<Vec<Vec<String>>> = vec![Vec::new()];
    for name in &names[..5] {
        for layout in std::mem::take(&mut layouts) {
            for index in 0..=layout.len() {
                let mut extended = layout.clone();
                extended.resize(layout.len().max(index + 1), Vec::new());
                extended[index].push((*name).to_owned());
                layouts.push(extended);
            }
        }
    }
    let mut failed_over = layouts.clone();
    failed_over.iter_mut().flatten().for_each(|nodes| nodes.reverse());
    for layout in layouts.iter().chain(&failed_over) {
        for (count, replicas) in [(3, 0), (3, 2), (4, 1), (6, 1)] {
            let size = usize::from(replicas) + 1;
            let entries: Vec<String> = names[..count].chunks(size).map(|nodes| nodes.join(" ")).collect();
            let entries: Vec<&str> = entries.iter().map(String::as_str).collect();
            for desired in [pool(&entries.join(" "), replicas), shards(&entries)].map(pruned) {
                let first = run_plan(layout, &desired);
                let (mut after, continues) = if first.1 { run_plan(&first.0, &desired) } else { first };
                assert!(!continues && after.iter().all(|nodes| nodes.len() == size), "{layout:?}: {after:?}");
                if matches!(desired.layout.as_ref().unwrap().members, DesiredNodes::Pool { .. }) {
                    after = vec![after.concat()];
                }
                for nodes in &mut after {
                    nodes.sort();
                }
                after.sort();
                assert_eq!(after.concat(), names[..count], "{layout:?}");
            }
        }
    }
}

/// Returns every way to pair `names` as primaries and replicas.
fn list_pairings(names: &[&str]) -> Vec<Vec<Vec<String>>> {
    let [first, others @ ..] = names else { return vec![Vec::new()] };
    let mut layouts = Vec::new();
    for partner in others {
        let rest: Vec<&str> = others.iter().copied().filter(|name| name != partner).collect();
        for layout in list_pairings(&rest) {
            for pair in [[*first, *partner], [*partner, *first]] {
                layouts.push([layout.clone(), vec![pair.map(str::to_owned).to_vec()]].concat());
            }
        }
    }
    layouts
}

#[test]
fn each_of_three_hosts_ends_with_one_primary_from_any_layout() {
    let desired = pruned(pool("a1 a2 b1 b2 c1 c2", 1));
    for before in ["a1 a2 b1 b2", "a1 a2 b1 b2 c1 c2", "a1 a2 b1 b2 d1 d2", "a1 a2 b1 b2 c1 c2 d1 d2"] {
        for layout in list_pairings(&before.split(' ').collect::<Vec<_>>()) {
            let first = run_plan(&layout, &desired);
            assert!(first.0.iter().all(|nodes| nodes.len() > 1), "{layout:?} loses a replica in {first:?}");
            let (after, continues) = if first.1 { run_plan(&first.0, &desired) } else { first };
            let hosts: BTreeSet<&str> = after.iter().map(|nodes| &nodes[0][..1]).collect();
            let is_spread = after.iter().all(|nodes| nodes.len() == 2 && nodes[0][..1] != nodes[1][..1]);
            assert!(!continues && is_spread && hosts == ["a", "b", "c"].into(), "{layout:?}: {after:?}");
        }
    }
}

#[test]
fn lost_primary_or_partial_list_rearranges_nothing() {
    let cluster = cluster_with_owners(&["a1 a2", "b1 c1", "d1 b2"], 3);
    let servers = || pool("a1 a2 b1 b2 c1 e1", 1);
    assert_eq!(difference(&cluster, &servers()), "add e1 to s2");
    let lost = Patch { lost: true, ..pruned(servers()) };
    assert_eq!(difference(&cluster, &lost), "add e1 to s2, lose d1, remove d1");
    assert!(compare(&cluster, &lost).unwrap().follow_up.is_some());
    assert_eq!(compare(&cluster, &pruned(servers())).unwrap().node_actions.replica_moves.len(), 1);
}
