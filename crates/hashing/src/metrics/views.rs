//! Measures how a hash family copes with clients that know only some of the nodes. A *view* is the part of the node
//! list that one client knows.

use crate::key::{SplitMix64, synthetic_keys};
use crate::placement::{ComparedNode, KeyMapping};
use crate::scenario::Scenario;
use crate::{Millionths, ViewMetrics};

/// The number of keys per node that [`views`] aims for.
const VIEW_KEYS_PER_NODE: usize = 400;
/// The minimum number of keys in [`views`], even if that exceeds `VIEW_LOOKUPS_MAX`.
const VIEW_KEYS_MIN: usize = 10_000;
/// Limits the run time of [`views`], in which every client looks up every key.
const VIEW_LOOKUPS_MAX: usize = 4_000_000;

/// Simulates clients that each know a random subset of at least `1 / view_part` of the nodes. Measures how many nodes a
/// key is sent to (spread) and how many keys a node is sent (load), as in Karger et al. 1997. Uses synthetic keys,
/// because the user's sample may have too few per node.
pub fn views(scenario: &Scenario, placement: &dyn KeyMapping) -> ViewMetrics {
    let members = &scenario.after;
    let options = &scenario.options;
    let mut rng = SplitMix64::seeded(u64::from(options.view_part));
    let clients: Vec<Vec<ComparedNode>> =
        (0..options.views).map(|_| draw_view(members, options.view_part, &mut rng)).collect();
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
fn draw_view(members: &[ComparedNode], part: u32, rng: &mut SplitMix64) -> Vec<ComparedNode> {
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
