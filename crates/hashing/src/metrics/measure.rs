//! Metrics for one hash family: moved keys, balance, the effect of clients that know only some nodes, and replica
//! placement.
//!
//! This is part of `slotkeeper compare`, which measures how *hash families* (algorithms that map keys to nodes) handle
//! one change of the node list, the *scaling event*. Nodes are identified by small numeric ids, and a list of `owners`
//! has the node of each key. A node's *fair share* is proportional to its weight.

use std::collections::BTreeSet;

use slotkeeper_core::domain::Zone;

use crate::key::{Key, SplitMix64, synthetic_keys};
use crate::placement::{ComparedNode, KeyMapping, preference};
use crate::scenario::Scenario;
use crate::{Balance, Millionths, ReplicaMetrics, ViewMetrics};

/// The number of keys per node that [`views`] aims for. A *view* is the part of the node list that one client knows.
const VIEW_KEYS_PER_NODE: usize = 400;
/// The minimum number of keys in [`views`], even if that exceeds `VIEW_LOOKUPS_MAX`.
const VIEW_KEYS_MIN: usize = 10_000;
/// Limits the run time of [`views`], in which every client looks up every key.
const VIEW_LOOKUPS_MAX: usize = 4_000_000;
/// The number of sampled keys on which replica placement and lookup time are measured.
pub const COPY_KEYS: usize = 2_000;

/// Returns the number of keys on each node, indexed by node id. If `counts` gives the requests per key, returns the
/// number of requests instead.
pub fn tally(owners: &[u16], counts: Option<&[u64]>, node_count: usize) -> Vec<u64> {
    let mut tally = vec![0; node_count];
    match counts {
        None => owners.iter().for_each(|&owner| tally[usize::from(owner)] += 1),
        Some(counts) => owners.iter().zip(counts).for_each(|(&owner, count)| tally[usize::from(owner)] += count),
    }
    tally
}

/// Returns each node's count in `tally` divided by its fair share by weight, in millionths. Omits nodes of weight 0.
fn loads(members: &[ComparedNode], tally: &[u64]) -> Vec<u64> {
    let total: u64 = tally.iter().sum();
    let weights: u64 = members.iter().map(|member| u64::from(member.node.weight)).sum();
    let load = |member: &ComparedNode| {
        let share = u128::from(total) * u128::from(member.node.weight);
        let scaled = u128::from(tally[usize::from(member.id)]) * u128::from(weights) * 1_000_000;
        u64::try_from((scaled + share / 2) / share).unwrap_or(u64::MAX)
    };
    members.iter().filter(|member| member.node.weight > 0).map(load).collect()
}

/// Returns the load of the busiest node, where 1 means exactly its fair share.
pub fn heaviest(members: &[ComparedNode], tally: &[u64]) -> Millionths {
    Millionths(loads(members, tally).into_iter().max().unwrap_or(0))
}

/// Returns the highest and the lowest load, and the root mean square of the loads' distances from the ideal of 1.
pub fn balance(members: &[ComparedNode], tally: &[u64]) -> Balance {
    let loads = loads(members, tally);
    let count = u128::try_from(loads.len()).expect("the node count fits in u128");
    let squares: u128 = loads.iter().map(|&load| u128::from(load.abs_diff(Millionths::ONE.0)).pow(2)).sum();
    let variation = u64::try_from((squares / count).isqrt()).expect("the square root of a u128 fits in u64");
    let bound = |bound: Option<&u64>| Millionths(*bound.expect("at least one node has a weight above 0"));
    Balance {
        heaviest: bound(loads.iter().max()),
        lightest: bound(loads.iter().min()),
        variation: Millionths(variation),
    }
}

/// Returns the number of keys whose owner changed, and how many of those moved between two nodes that the scaling event
/// neither added, removed nor reweighted.
pub fn moves(scenario: &Scenario, before: &[u16], after: &[u16]) -> (u64, u64) {
    let weight = |members: &[ComparedNode], id: usize| {
        members.iter().find(|member| usize::from(member.id) == id).map(|member| member.node.weight)
    };
    let steady: Vec<bool> = (0..scenario.node_count)
        .map(|id| {
            let old = weight(&scenario.before, id);
            let new = weight(&scenario.after, id);
            old.is_some() && old == new
        })
        .collect();
    let mut moved = 0;
    let mut stray = 0;
    for (&from, &to) in before.iter().zip(after).filter(|(from, to)| from != to) {
        moved += 1;
        stray += u64::from(steady[usize::from(from)] && steady[usize::from(to)]);
    }
    (moved, stray)
}

/// Returns the minimum number of keys that must move to keep the nodes balanced. Each node whose fair share shrinks
/// must give up the difference.
pub fn least_moves(scenario: &Scenario, keys: usize) -> u64 {
    let total = |members: &[ComparedNode]| members.iter().map(|member| u128::from(member.node.weight)).sum::<u128>();
    let before = total(&scenario.before);
    let after = total(&scenario.after);
    // Shares are weights divided by the total weight. Multiply both by the other total, to compare integers.
    let shrinks = |member: &ComparedNode| {
        let old = u128::from(member.node.weight) * after;
        let new = scenario.after.iter().find(|other| other.id == member.id);
        old.saturating_sub(new.map_or(0, |new| u128::from(new.node.weight) * before))
    };
    let shrunk: u128 = scenario.before.iter().map(shrinks).sum();
    let denominator = before * after;
    let keys = u128::try_from(keys).expect("the key count fits in u128");
    u64::try_from((keys * shrunk + denominator / 2) / denominator).expect("the number of moved keys fits in u64")
}

/// Simulates clients that each know a random subset of at least `1 / view_part` of the nodes. Measures how many nodes a
/// key is sent to (spread) and how many keys a node is sent (load), as in Karger et al. 1997. Uses synthetic keys,
/// because the user's sample may have too few per node.
pub fn views(scenario: &Scenario, placement: &dyn KeyMapping) -> ViewMetrics {
    let members = &scenario.after;
    let options = &scenario.options;
    let mut rng = SplitMix64::seeded(u64::from(options.view_part));
    let clients: Vec<Vec<ComparedNode>> =
        (0..options.views).map(|_| view(members, options.view_part, &mut rng)).collect();
    let keys_max = (VIEW_LOOKUPS_MAX / clients.len()).max(VIEW_KEYS_MIN);
    let keys = synthetic_keys((VIEW_KEYS_PER_NODE * members.len()).clamp(VIEW_KEYS_MIN, keys_max));
    // `owners[client][key]` is the node to which that client sends that key.
    let owners = placement.place_by_clients(&clients, &keys);
    let mut max = 0_u32;
    let mut total = 0_u64;
    // For the even and for the odd keys, how many of them some client sends to each node. See `max_view_load`.
    let mut halves = [vec![0_u64; scenario.node_count], vec![0_u64; scenario.node_count]];
    let mut of_key: Vec<u16> = Vec::with_capacity(owners.len());
    for index in 0..keys.len() {
        of_key.clear();
        of_key.extend(owners.iter().map(|owners| owners[index]));
        of_key.sort_unstable();
        of_key.dedup();
        let spread = u32::try_from(of_key.len()).expect("a key is sent to at most one node per client");
        max = max.max(spread);
        total += u64::from(spread);
        for &node in &of_key {
            halves[index % 2][usize::from(node)] += 1;
        }
    }
    let count = u64::try_from(keys.len()).expect("the key count fits in u64");
    ViewMetrics {
        spread_max: max,
        spread_mean: Millionths::ratio(total, count),
        load_max: max_view_load(members, &halves, count),
    }
}

/// Estimates how many keys the busiest node is sent, relative to its fair share. `halves` holds the counts per node for
/// two halves of the keys. The busiest node is chosen from one half and measured on the other, because the plain
/// maximum of many noisy counts would be too high.
fn max_view_load(members: &[ComparedNode], halves: &[Vec<u64>; 2], keys: u64) -> Millionths {
    let weights: u64 = members.iter().map(|member| u64::from(member.node.weight)).sum();
    // A half has only `keys / 2` keys, hence the factor 2.
    let load = |half: &[u64], member: &ComparedNode| {
        Millionths::ratio(half[usize::from(member.id)] * weights * 2, keys * u64::from(member.node.weight)).0
    };
    let chosen = |selection: &[u64], holdout: &[u64]| {
        let active = members.iter().filter(|member| member.node.weight > 0);
        active.max_by_key(|member| load(selection, member)).map_or(0, |member| load(holdout, member))
    };
    Millionths(u64::midpoint(chosen(&halves[0], &halves[1]), chosen(&halves[1], &halves[0])))
}

/// Returns one client's partial node list: a random subset of at least `1 / part` of `members`, in their original
/// order. Returns all members if the subset has only nodes of weight 0.
fn view(members: &[ComparedNode], part: u32, rng: &mut SplitMix64) -> Vec<ComparedNode> {
    let count = u64::try_from(members.len()).expect("the node count fits in u64");
    let least = count.div_ceil(part.into());
    let size = least + rng.below(count - least + 1);
    // Shuffle by sorting on random numbers.
    let mut order: Vec<(u64, usize)> = (0..members.len()).map(|index| (rng.next(), index)).collect();
    order.sort_unstable();
    let mut chosen: Vec<usize> =
        order.into_iter().map(|(_, index)| index).take(usize::try_from(size).expect("node count is bounded")).collect();
    chosen.sort_unstable();
    let known: Vec<ComparedNode> = chosen.into_iter().map(|index| members[index].clone()).collect();
    if known.iter().any(|member| member.node.weight > 0) { known } else { members.to_vec() }
}

/// Measures how often a key's copies are on distinct nodes and in distinct zones, and the fraction of copies that the
/// scaling event moves.
pub fn copies(scenario: &Scenario, before: &dyn KeyMapping, after: &dyn KeyMapping, keys: &[Key]) -> ReplicaMetrics {
    let old = ReplicaRules::of(scenario, &scenario.before);
    let new = ReplicaRules::of(scenario, &scenario.after);
    let mut keys_on_distinct_nodes = 0;
    let mut keys_in_distinct_zones = 0;
    let mut moved = 0;
    let mut placed = 0;
    for key in keys {
        // `preference` chooses distinct nodes for the key's copies, in distinct zones where it can.
        let old_nodes = preference(before, key, old.copies, &old.zones, old.zone_count);
        let new_nodes = preference(after, key, new.copies, &new.zones, new.zone_count);
        keys_on_distinct_nodes += u64::from(new_nodes.len() >= new.copies);
        let zone_count = count_distinct(new_nodes.iter().filter_map(|&node| new.zones[usize::from(node)].as_ref()));
        keys_in_distinct_zones += u64::from(zone_count >= new.copies.min(new.zone_count));
        let fresh = new_nodes.iter().filter(|node| !old_nodes.contains(node)).count();
        moved += u64::try_from(fresh).expect("the replica count fits in u64");
        placed += u64::try_from(new_nodes.len()).expect("the replica count fits in u64");
    }
    let count = u64::try_from(keys.len()).expect("the key count fits in u64");
    ReplicaMetrics {
        copies: u32::try_from(new.copies).expect("the replica count fits in u32"),
        distinct_nodes: Millionths::ratio(keys_on_distinct_nodes, count),
        distinct_zones: (new.zone_count > 0).then(|| Millionths::ratio(keys_in_distinct_zones, count)),
        moved: Millionths::ratio(moved, placed),
    }
}

/// What decides the nodes for a key's copies, either before or after the scaling event.
struct ReplicaRules {
    /// The copies of each key. There cannot be more than nodes of non-zero weight.
    copies: usize,
    /// The zone of each node, indexed by node id.
    zones: Vec<Option<Zone>>,
    /// The number of zones that have a node of non-zero weight.
    zone_count: usize,
}

impl ReplicaRules {
    fn of(scenario: &Scenario, members: &[ComparedNode]) -> Self {
        let mut zones = vec![None; scenario.node_count];
        for member in members {
            zones[usize::from(member.id)].clone_from(&member.node.zone);
        }
        let active = members.iter().filter(|member| member.node.weight > 0);
        let zone_count = count_distinct(active.clone().filter_map(|member| member.node.zone.as_ref()));
        Self { copies: active.count().min(scenario.options.copies as usize), zones, zone_count }
    }
}

fn count_distinct<'a>(zones: impl Iterator<Item = &'a Zone>) -> usize {
    zones.collect::<BTreeSet<_>>().len()
}
