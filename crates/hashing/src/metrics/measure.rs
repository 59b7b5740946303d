//! Metrics for one hash family: moved keys and balance.
//!
//! Nodes are identified by small numeric ids, and a list of `owners` has the node of each key.

use crate::placement::ComparedNode;
use crate::scenario::Scenario;
use crate::{Balance, Millionths};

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
