//! Compares placements with a brute force that shares no code with the planner. It judges a layout by letting each host
//! and each zone fail.

mod order;

use std::collections::BTreeSet;

use proptest::prelude::*;
use slotkeeper_core::domain::{Host, Zone};
use slotkeeper_test_support::cases;

use super::{PlacedShard, PlacementInput, Server, ShardRank, place};

/// A list of servers. `hosts`, `zones` and `shards` have one entry per server, the others one per existing shard.
#[derive(Clone, Debug)]
struct List {
    size: usize,
    hosts: Vec<usize>,
    /// Equal to `hosts` if the list names no zones.
    zones: Vec<usize>,
    shards: Vec<Option<usize>>,
    primaries: Vec<Option<usize>>,
    slots: Vec<u32>,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Changes {
    moved_slots: u32,
    moved_servers: usize,
    promotions: usize,
}

impl List {
    fn place(&self) -> Vec<PlacedShard> {
        let hosts: Vec<Host> = self.hosts.iter().map(|host| Host::new(&format!("h{host}")).unwrap()).collect();
        let zones: Vec<Zone> = self.zones.iter().map(|zone| Zone::new(&format!("z{zone}")).unwrap()).collect();
        let has_zones = self.zones != self.hosts;
        let describe = |server: usize| Server {
            host: &hosts[server],
            zone: has_zones.then_some(&zones[server]),
            shard: self.shards[server],
            is_primary: self.primaries.contains(&Some(server)),
        };
        let rank = |&slots: &u32| ShardRank { has_pins: false, slots, is_active: true };
        let layout = place(&PlacementInput {
            servers: &(0..hosts.len()).map(describe).collect::<Vec<_>>(),
            shards: &self.slots.iter().map(rank).collect::<Vec<_>>(),
            shard_size: self.size,
            has_elections: true,
            may_rearrange: true,
        });
        let used: BTreeSet<_> = layout.iter().flat_map(|shard| &shard.servers).collect();
        assert_eq!([used.len(), layout.len() * self.size], [hosts.len(); 2]);
        assert!(layout.iter().all(|shard| shard.servers.len() == self.size && self.keeps_keys(shard)));
        layout
    }

    fn keeps_keys(&self, shard: &PlacedShard) -> bool {
        let Some(existing) = shard.existing else { return true };
        shard.servers.iter().any(|&server| self.shards[server] == shard.existing)
            && self.primaries[existing].is_none_or(|primary| shard.servers.contains(&primary))
    }

    fn count_changes(&self, layout: &[PlacedShard]) -> Changes {
        let mut changes = Changes { moved_slots: self.slots.iter().sum(), ..Changes::default() };
        for PlacedShard { existing, servers } in layout {
            changes.moved_slots -= existing.map_or(0, |shard| self.slots[shard]);
            let origins = servers.iter().filter_map(|&server| self.shards[server]);
            changes.moved_servers += origins.filter(|&origin| Some(origin) != *existing).count();
            changes.promotions += usize::from(match existing {
                Some(shard) => self.primaries[*shard] != Some(servers[0]),
                None => self.shards[servers[0]].is_some(),
            });
        }
        changes
    }

    /// Returns the same list for a cluster that has `layout`.
    fn after(&self, layout: &[PlacedShard]) -> Self {
        let find_shard = |server| layout.iter().position(|shard| shard.servers.contains(&server));
        Self {
            shards: (0..self.hosts.len()).map(find_shard).collect(),
            primaries: layout.iter().map(|shard| Some(shard.servers[0])).collect(),
            slots: vec![1; layout.len()],
            ..self.clone()
        }
    }

    /// Visits every way to group the `free` servers, to choose the primaries, and to continue existing shards.
    fn visit_layouts(&self, free: &[usize], layout: &mut Vec<PlacedShard>, visit: &mut dyn FnMut(&[PlacedShard])) {
        if free.is_empty() {
            return visit(layout);
        }
        for subset in (1..1_u32 << free.len()).step_by(2).filter(|subset| subset.count_ones() as usize == self.size) {
            let chosen = (0..free.len()).filter(|index| subset >> index & 1 == 1);
            let mut servers: Vec<usize> = chosen.map(|index| free[index]).collect();
            let rest: Vec<usize> = free.iter().copied().filter(|server| !servers.contains(server)).collect();
            let mut origins: BTreeSet<_> = servers.iter().map(|&server| self.shards[server]).collect();
            origins.retain(|origin| layout.iter().all(|shard| shard.existing != *origin));
            origins.insert(None);
            for existing in origins {
                for _ in 0..self.size {
                    servers.rotate_left(1);
                    layout.push(PlacedShard { existing, servers: servers.clone() });
                    self.visit_layouts(&rest, layout, visit);
                    layout.pop();
                }
            }
        }
    }
}

/// Returns the number of shards that the loss of some domain destroys.
fn count_exposed(layout: &[PlacedShard], domains: &[usize]) -> usize {
    let is_exposed = |shard: &&PlacedShard| shard.servers.windows(2).all(|pair| domains[pair[0]] == domains[pair[1]]);
    layout.iter().filter(is_exposed).count()
}

/// Returns whether most primaries can vote after the loss of any domain.
fn keeps_majority(layout: &[PlacedShard], domains: &[usize]) -> bool {
    let count_voters = |lost: usize| layout.iter().filter(|shard| domains[shard.servers[0]] != lost).count();
    domains.iter().all(|&lost| 2 * count_voters(lost) > layout.len())
}

fn survives(layout: &[PlacedShard], domains: &[usize]) -> bool {
    count_exposed(layout, domains) == 0 && keeps_majority(layout, domains)
}

/// Draws a list with one of `shapes`, each of which is a number of shards and their size.
fn draw_list(shapes: &'static [(usize, usize)]) -> impl Strategy<Value = List> {
    let counts = (prop::sample::select(shapes), 2..7_usize, 2..7_usize);
    counts.prop_flat_map(|((count, size), host_count, zone_count)| {
        let hosts = prop::collection::vec(0..host_count, count * size);
        let shards = (1..count + 3)
            .prop_flat_map(move |old| prop::collection::vec(prop::option::weighted(0.85, 0..old), count * size));
        let details = prop::collection::vec((prop::bool::weighted(0.8), 1..3_u32), count + 2);
        (hosts, shards, details).prop_map(move |(hosts, drawn, details)| {
            let used = Vec::from_iter(drawn.iter().flatten().copied().collect::<BTreeSet<usize>>());
            let shards: Vec<_> = drawn.iter().map(|shard| used.binary_search(shard.as_ref()?).ok()).collect();
            let mut primaries = Vec::new();
            let mut slots = Vec::new();
            for (shard, &(has_primary, owned)) in details[..used.len()].iter().enumerate() {
                primaries.push(shards.iter().position(|other| has_primary && *other == Some(shard)));
                slots.push(owned);
            }
            List { size, zones: hosts.iter().map(|host| host % zone_count).collect(), hosts, shards, primaries, slots }
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(500)))]

    #[test]
    fn small_lists_match_brute_force(list in draw_list(&[(4, 1), (2, 2), (3, 2), (3, 2), (4, 2), (2, 3), (3, 3)])) {
        let placed = list.place();
        let safety = |layout: &[PlacedShard]| {
            // If a shard must stay exposed, a majority still lets the others fail over.
            let levels = [&list.zones, &list.hosts];
            (levels.map(|level| survives(layout, level)), levels.map(|level| list.size > 1 && keeps_majority(layout, level)))
        };
        let rate = |layout: &[PlacedShard]| {
            (count_exposed(layout, &list.hosts), count_exposed(layout, &list.zones), list.count_changes(layout))
        };
        let own_safety = safety(&placed);
        let own = rate(&placed);
        let servers: Vec<usize> = (0..list.hosts.len()).collect();
        list.visit_layouts(&servers, &mut Vec::new(), &mut |other| {
            let other_safety = safety(other);
            assert!(other_safety <= own_safety, "{other:?} is safer than {placed:?}");
            let cost = rate(other);
            assert!(cost.2.moved_slots >= own.2.moved_slots, "{other:?} moves fewer slots than {placed:?}");
            let is_rival = other_safety == own_safety && cost.2.moved_slots == own.2.moved_slots;
            if is_rival && other.iter().all(|shard| list.keeps_keys(shard)) {
                assert!(cost >= own, "{other:?} with {cost:?} beats {placed:?} with {own:?}");
            }
        });
        let settled = list.after(&placed);
        prop_assert_eq!(settled.count_changes(&settled.place()), Changes::default());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(cases(300)))]

    /// These lists are too long for the search. The conditions are necessary, so no safe layout exists without them.
    #[test]
    fn long_lists_are_safe_whenever_the_counts_allow(list in draw_list(&[(65, 2), (66, 2), (44, 3), (4, 33)])) {
        let placed = list.place();
        for domains in [&list.hosts, &list.zones] {
            let sizes = (0..7).map(|domain| domains.iter().filter(|other| **other == domain).count());
            let has_copies = sizes.clone().all(|size| domains.len() - size >= placed.len());
            let has_voters = sizes.map(|size| size.min((placed.len() - 1) / 2)).sum::<usize>() >= placed.len();
            prop_assert_eq!(survives(&placed, domains), has_copies && has_voters);
        }
        let settled = list.after(&placed);
        prop_assert_eq!(settled.count_changes(&settled.place()), Changes::default());
    }
}

/// Returns a cluster in which each two consecutive servers are a primary and its replica.
fn pairs(hosts: Vec<usize>) -> List {
    let count = hosts.len() / 2;
    let shards = (0..hosts.len()).map(|server| Some(server / 2)).collect();
    let primaries = (0..count).map(|shard| Some(2 * shard)).collect();
    List { size: 2, zones: hosts.clone(), hosts, shards, primaries, slots: vec![1; count] }
}

#[test]
fn long_list_exchanges_replicas_if_no_promotions_suffice() {
    // Hosts 0 and 1 may have 49 primaries each, so both other servers must be primaries.
    let list = pairs([[0, 1].repeat(99), vec![2, 3]].concat());
    let placed = list.place();
    assert!(survives(&placed, &list.hosts));
    assert_eq!(list.count_changes(&placed), Changes { moved_slots: 0, moved_servers: 2, promotions: 50 });
}

#[test]
fn longest_list_moves_one_replica_of_each_shard_on_one_host() {
    let list = pairs((0..4096).map(|server| server / 2).collect());
    let placed = list.place();
    assert!(survives(&placed, &list.hosts));
    assert_eq!(list.count_changes(&placed), Changes { moved_slots: 0, moved_servers: 2048, promotions: 0 });
}
