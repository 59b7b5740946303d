//! Measures where a hash family puts the copies of a key, and how many of them move when the node list changes.

use std::collections::BTreeSet;

use slotkeeper_core::domain::Zone;

use crate::key::Key;
use crate::placement::{ComparedNode, KeyMapping, preference};
use crate::scenario::Scenario;
use crate::{Millionths, ReplicaMetrics};

/// The number of sampled keys on which replica placement and lookup time are measured.
pub const COPY_KEYS: usize = 2_000;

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
