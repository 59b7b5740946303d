//! Checks two metrics against sampled and hand-computed values: which nodes take over a removed node's keys, and the
//! load that results when clients have outdated node lists.

use slotkeeper_core::domain::{ShardId, Slot, SlotRange, SlotTable};

use super::*;
use crate::metrics::takeover::takeover;
use crate::metrics::views::views;
use crate::recommendation::imbalance_note;
use crate::{Millionths, Options, Scenario, Takeover, numbered};

fn scenario(nodes: Vec<PlacedNode>, options: Options, table: Option<SlotTable>) -> Scenario {
    let mut more = nodes.clone();
    more.push(PlacedNode { name: NodeName::new("one-more").unwrap(), weight: 1, zone: None });
    Scenario::new(nodes, more, options, table).unwrap()
}

fn found(scenario: &Scenario, family: Family, tuning: FamilyTuning) -> Option<Takeover> {
    takeover(scenario, &*build(family, &scenario.before, tuning, scenario.table.as_ref()).unwrap())
}

/// Removes one node at a time and counts where its `keys` go. For the worst removal, returns the number of nodes that
/// receive keys and the largest factor by which one of them grows.
fn sample_takeover(scenario: &Scenario, family: Family, tuning: FamilyTuning, keys: &[Key]) -> (usize, f64) {
    let before = build(family, &scenario.before, tuning, None).unwrap();
    let old = before.place(keys);
    let of = |owners: &[u16], node: u16| owners.iter().filter(|&&owner| owner == node).count() as f64;
    let mut worst = (0, 0.0);
    for (index, removed) in scenario.before.iter().enumerate() {
        let mut rest = scenario.before.clone();
        rest.remove(index);
        let Ok(after) = before.with_members(&rest) else { continue };
        let new = after.place(keys);
        let pairs = old.iter().zip(&new).filter(|(owner, _)| **owner == removed.id);
        let receivers: std::collections::BTreeSet<u16> = pairs.map(|(_, receiver)| *receiver).collect();
        let growth = receivers.iter().map(|&receiver| of(&new, receiver) / of(&old, receiver)).fold(0.0, f64::max);
        if growth > worst.1 {
            worst = (receivers.len(), growth);
        }
    }
    worst
}

#[test]
fn exact_takeover_matches_sampling() {
    let keys = keys(40_000);
    // Use few ring points and a small `epsilon`, so that some nodes reach their capacity under bounded-load hashing.
    let tuning = FamilyTuning { points: 20, epsilon: Millionths(50_000), ..FamilyTuning::default() };
    let mut uneven = numbered(4, 4).unwrap();
    uneven.iter_mut().zip([2, 3, 1, 4]).for_each(|(node, weight)| node.weight = weight);
    for nodes in [numbered(4, 4).unwrap(), uneven] {
        let scenario = scenario(nodes.clone(), Options::default(), None);
        for family in Family::ALL.iter().copied().filter(|family| nodes[0].weight == 1 || family.has_weights()) {
            let (receivers, growth) = sample_takeover(&scenario, family, tuning, &keys);
            let found = found(&scenario, family, tuning).unwrap();
            let exact = found.receiver_growth.unwrap().0 as f64 / 1e6;
            assert_eq!(receivers, found.receivers as usize, "{family}: {found:?} against {growth}");
            assert!((exact / growth - 1.0).abs() < 0.03, "{family}: {found:?} against {growth}");
        }
    }
}

/// With fixed slots, each of 1000 nodes owns 16 or 17 slots. A removed node's slots each go to a different node, which
/// grows from 16 to 17 slots. With modulo or rendezvous-style hashing, all 999 other nodes grow by 1/999.
#[test]
fn all_receivers_are_found_among_1000_nodes() {
    let scenario = scenario(numbered(1000, 1000).unwrap(), Options::default(), None);
    let found = |family| found(&scenario, family, FamilyTuning::default()).unwrap();
    let slots = found(Family::Slots);
    assert_eq!(Some(Millionths(1_062_500)), slots.receiver_growth, "{slots:?}");
    assert!((16..=17).contains(&slots.receivers), "{slots:?}");
    for family in [Family::Modulo, Family::Rendezvous, Family::Jump, Family::Anchor] {
        assert_eq!(
            Takeover { receivers: 999, receiver_growth: Some(Millionths(1_001_001)) },
            found(family),
            "{family}"
        );
    }
    // On a plain ring each node has one point, so a single successor receives all of its keys.
    let ring = found(Family::Ring);
    assert!(ring.receivers == 1 && ring.receiver_growth > Some(Millionths(2_000_000)), "{ring:?}");
    // The removed node has 160 ring points, so at most 160 nodes receive its keys.
    let vnodes = found(Family::VirtualNodes);
    assert!((130..=160).contains(&vnodes.receivers), "{vnodes:?}");
}

/// The empty shard receives all slots of the removed one, so its growth factor is undefined.
#[test]
fn empty_receiver_has_no_growth_factor() {
    let mut table = SlotTable::new();
    let shards = ["a", "b", "c"].map(|name| ShardId::new(name).unwrap());
    for shard in &shards {
        assert!(table.insert_shard(shard.clone()));
    }
    let half = |first, last| SlotRange::new(Slot::new(first).unwrap(), Slot::new(last).unwrap()).unwrap();
    table.assign(half(0, 8191), Some(&shards[0])).unwrap();
    table.assign(half(8192, 16_383), Some(&shards[1])).unwrap();
    let nodes = weighted(&[("a", 1), ("b", 1), ("c", 1)]).into_iter().map(|member| member.node).collect();
    let unbalanced = scenario(nodes, Options::default(), Some(table));
    assert_eq!(
        Some(Takeover { receivers: 1, receiver_growth: None }),
        found(&unbalanced, Family::Slots, FamilyTuning::default())
    );
    assert!(imbalance_note(&unbalanced).is_some(), "one of three equal nodes has no slots");
    let nodes = weighted(&[("a", 1), ("b", 1), ("c", 0)]).into_iter().map(|member| member.node).collect();
    assert_eq!(imbalance_note(&scenario(nodes, Options::default(), unbalanced.table)), None);
}

/// Clients with complete node lists agree on every key.
#[test]
fn complete_views_give_each_node_its_share() {
    let options = Options { view_part: 1, views: 2, ..Options::default() };
    let mut uneven = numbered(200, 200).unwrap();
    uneven.iter_mut().step_by(2).for_each(|node| node.weight = 3);
    for (nodes, families) in [
        (numbered(200, 200).unwrap(), &[Family::Rendezvous, Family::Modulo, Family::Jump, Family::Anchor][..]),
        (uneven, &[Family::Rendezvous, Family::Maglev]),
    ] {
        let scenario = scenario(nodes, options.clone(), None);
        for &family in families {
            let found = views(&scenario, &*placed(family, &scenario.after));
            assert_eq!((1, Millionths::ONE), (found.spread_max, found.spread_mean), "{family}");
            assert!(found.load_max.0.abs_diff(1_000_000) < 150_000, "{family}: {found:?}");
        }
    }
}

/// In rendezvous hashing, each key ranks the n nodes randomly, and a client picks the first node that it knows. Let M
/// be the set of clients that know a given node. By inclusion-exclusion over the non-empty subsets S of M, that node's
/// load relative to its fair share is `n · Σ (−1)^(|S|+1) / |nodes known to any client in S|`. For these 10 clients and
/// 200 nodes, an independent calculation gives a maximum load of 3.447.
#[test]
fn stale_view_load_matches_the_closed_form() {
    let scenario = scenario(numbered(199, 199).unwrap(), Options::default(), None);
    let found = views(&scenario, &*placed(Family::Rendezvous, &scenario.after));
    assert!(found.load_max.0.abs_diff(3_447_000) < 170_000, "{found:?}");
    // The mean number of nodes that a key is sent to equals the mean of the nodes' relative loads.
    assert!(found.spread_mean.0.abs_diff(2_838_700) < 20_000, "{found:?}");
}

#[test]
fn batched_rendezvous_matches_per_client_lookup() {
    let members = weighted(&[("a", 1), ("b", 5), ("c", 2), ("d", 1), ("e", 3)]);
    let clients = [members[..3].to_vec(), members[2..].to_vec(), members.clone(), vec![members[0].clone()]];
    let (keys, all) = (keys(5_000), placed(Family::Rendezvous, &members));
    let alone: Vec<Vec<u16>> = clients.iter().map(|known| placed(Family::Rendezvous, known).place(&keys)).collect();
    assert_eq!(alone, all.place_by_clients(&clients, &keys));
}

#[test]
fn batched_multi_probe_matches_per_client_lookup() {
    let members = weighted(&[("a", 1), ("b", 1), ("c", 1), ("d", 1), ("e", 1)]);
    let clients = [members[..3].to_vec(), members[2..].to_vec(), members.clone(), vec![members[0].clone()]];
    let keys = keys(5_000);
    let alone: Vec<Vec<u16>> = clients.iter().map(|known| placed(Family::MultiProbe, known).place(&keys)).collect();
    assert_eq!(alone, placed(Family::MultiProbe, &members).place_by_clients(&clients, &keys));
}
