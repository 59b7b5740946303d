//! Measures what the failure of one node does to the others: how many nodes take over its keys, and by what factor the
//! most affected one grows.
//!
//! This metric uses the nodes before the event, and the entire key space instead of a sample.

use std::cmp::Reverse;

use crate::ownership::KeySpaceOwners;
use crate::placement::{ComparedNode, KeyMapping};
use crate::scenario::Scenario;
use crate::{Millionths, Takeover};

/// The maximum number of nodes whose removal is simulated, in addition to the last node in the list. They are spread
/// evenly over the list. Each removal computes the owners of the entire key space again.
const REMOVALS: usize = 4;

/// Simulates the removal of several nodes, one at a time, and returns the case in which a remaining node grows most.
/// Returns `None` if no node can be removed or exact key ownership is too costly to compute.
pub fn takeover(scenario: &Scenario, before: &dyn KeyMapping) -> Option<Takeover> {
    let members = &scenario.before;
    let old = before.ownership()?;
    let active: Vec<usize> = (0..members.len()).filter(|&index| members[index].node.weight > 0).collect();
    let step = active.len().div_ceil(REMOVALS).max(1);
    // Always try the last node, because jump consistent hashing can remove no other.
    let (last, others) = active.split_last()?;
    let cases = others.iter().step_by(step).chain([last]).filter_map(|&index| {
        let mut rest: Vec<ComparedNode> = members.clone();
        let removed = rest.remove(index).id;
        if rest.iter().all(|member| member.node.weight == 0) {
            return None;
        }
        let new = before.with_members(&rest).ok()?.ownership()?;
        measure_removal(&old, &new, removed, scenario.node_count)
    });
    // Of two cases with the same growth, the one with fewer receivers is worse.
    cases.max_by_key(|takeover| (takeover.receiver_growth, Reverse(takeover.receivers)))
}

/// Compares key ownership before (`old`) and after (`new`) the removal of a node. Returns how many nodes receive its
/// keys and their largest growth factor, or `None` if it owned no keys.
fn measure_removal(old: &KeySpaceOwners, new: &KeySpaceOwners, removed: u16, node_count: usize) -> Option<Takeover> {
    let mut old_sizes = vec![0_u128; node_count];
    let mut new_sizes = vec![0_u128; node_count];
    let mut gains_keys = vec![false; node_count];
    // This visits every part of the key space, including those that keep their owner (`from == to`). The sums are
    // therefore each node's whole share before and after the removal.
    old.for_each_transfer(new, removed, |size, from, to| {
        old_sizes[usize::from(from)] += size;
        new_sizes[usize::from(to)] += size;
        gains_keys[usize::from(to)] |= from == removed && size > 0;
    });
    let receivers: Vec<usize> = (0..node_count).filter(|&node| gains_keys[node]).collect();
    // A node that grows from 100 to 125 has the factor 1.25, rounded to millionths. One that was empty has no factor.
    let growth = |&node: &usize| {
        let ratio = (new_sizes[node] * 1_000_000 + old_sizes[node] / 2).checked_div(old_sizes[node])?;
        Some(Millionths(u64::try_from(ratio).unwrap_or(u64::MAX)))
    };
    if receivers.is_empty() {
        return None;
    }
    Some(Takeover {
        receivers: u32::try_from(receivers.len()).expect("the node count fits in u32"),
        receiver_growth: receivers.iter().filter_map(growth).max(),
    })
}
