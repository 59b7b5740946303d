//! Describes exactly which node owns each part of the key space.
//!
//! The `takeover` metric uses it to find the nodes that receive the keys of a removed node. A sample is not enough for
//! that: when one of a thousand nodes leaves, it would take a very large sample to find every such node.

use std::collections::BTreeMap;

use super::circle::Circle;
use super::fixed::ONE;

/// The number of keys that [`KeySpaceOwners::Circle`] imagines to be inserted, one after another. It serves as a clock:
/// a node that becomes full at `ALL_KEYS / 2` does so when half of all keys are inserted.
pub const ALL_KEYS: u64 = 1 << 32;

/// The owners of all possible keys, in the form that suits a hash family.
#[derive(Clone, Debug)]
pub enum KeySpaceOwners {
    /// The node id in each entry of a lookup table whose entries are equally likely. Two tables can be compared only if
    /// their lengths are equal or coprime. For example, `hash % N` has N entries before a node leaves and N - 1 after.
    Table(Vec<u16>),
    /// A hash ring, and the time at which each node becomes full, indexed by node id (see `ALL_KEYS`).
    ///
    /// The times are for bounded-load hashing, which limits the keys per node: a key whose node is full goes to the
    /// next node on the ring. Nodes without an entry never become full.
    Circle(Circle, Vec<u64>),
    /// Each node's share of the key space, where `ONE` (2⁶²) is all of it. As in rendezvous hashing, every key has its
    /// own ranking of the nodes, so the keys of a removed node spread over all other nodes.
    Ranked(BTreeMap<u16, u64>),
}

impl KeySpaceOwners {
    /// Gives each `(node id, weight)` in `nodes` a share of the key space in proportion to its weight.
    #[must_use]
    pub fn by_weight(nodes: impl Iterator<Item = (u16, u32)> + Clone) -> Self {
        let total: u128 = nodes.clone().map(|(_, weight)| u128::from(weight)).sum();
        let share =
            |weight: u32| u64::try_from(ONE * u128::from(weight) / total).expect("a node's share is at most 2^62");
        Self::Ranked(nodes.filter(|(_, weight)| *weight > 0).map(|(node, weight)| (node, share(weight))).collect())
    }

    /// Calls `visit(size, old owner, new owner)` for each part of the key space, including those that keep their owner.
    /// The unit of `size` depends on the variant, so only the ratios of sizes have a meaning. `self` is the ownership
    /// before node `removed` leaves, and `after` is the ownership afterwards, under the same hash family.
    pub fn for_each_transfer(&self, after: &Self, removed: u16, mut visit: impl FnMut(u128, u16, u16)) {
        match (self, after) {
            (Self::Table(old), Self::Table(new)) if old.len() == new.len() => {
                old.iter().zip(new).for_each(|(&from, &to)| visit(1, from, to));
            }
            (Self::Table(old), Self::Table(new)) => {
                compare_coprime_tables(old, new, visit);
            }
            (Self::Circle(old, old_full), Self::Circle(new, new_full)) => {
                compare_rings(old, old_full, new, new_full, visit);
            }
            (Self::Ranked(old), Self::Ranked(new)) => {
                // Each remaining node keeps its keys, and whatever it gains comes from the removed node.
                for (&node, &share) in new {
                    let old_share = old.get(&node).copied().unwrap_or(0);
                    visit(old_share.min(share).into(), node, node);
                    visit(share.saturating_sub(old_share).into(), removed, node);
                }
            }
            _ => unreachable!("both values come from one hash family, so they are the same `KeySpaceOwners` variant"),
        }
    }
}

/// A key's entry is its hash modulo the table length. With coprime lengths, every combination of an old and a new entry
/// is therefore equally likely.
fn compare_coprime_tables(old: &[u16], new: &[u16], mut visit: impl FnMut(u128, u16, u16)) {
    let old = count_entries(old);
    let new = count_entries(new);
    for (&from, old_entries) in &old {
        for (&to, new_entries) in &new {
            visit(old_entries * new_entries, from, to);
        }
    }
}

/// Returns how many entries of `table` each node owns.
fn count_entries(table: &[u16]) -> BTreeMap<u16, u128> {
    let mut counts = BTreeMap::new();
    for &node in table {
        *counts.entry(node).or_default() += 1;
    }
    counts
}

/// A ring changes whenever a node becomes full. This splits the insertion of all keys into the periods between those
/// times, and compares the rings of each period, weighted by its duration.
fn compare_rings(
    old: &Circle,
    old_full_at: &[u64],
    new: &Circle,
    new_full_at: &[u64],
    mut visit: impl FnMut(u128, u16, u16),
) {
    let mut times: Vec<u64> = old_full_at.iter().chain(new_full_at).copied().collect();
    times.retain(|&time| time < ALL_KEYS);
    times.extend([0, ALL_KEYS]);
    times.sort_unstable();
    times.dedup();
    for period in times.windows(2) {
        let start = period[0];
        let duration = u128::from(period[1] - start);
        let has_room = |full_at: &[u64], node: u16| full_at.get(usize::from(node)).is_none_or(|&at| at > start);
        let old_arcs = old.arcs(|node| has_room(old_full_at, node));
        let new_arcs = new.arcs(|node| has_room(new_full_at, node));
        overlay(old_arcs, new_arcs, |length, from, to| visit(length * duration, from, to));
    }
}

/// Intersects two rings, calling `visit(length, old owner, new owner)` for each segment. A ring is a list of arcs
/// `(exclusive end, owner)` in ascending order. The first arc starts at 0, and each other one where the previous ends.
fn overlay(
    old: impl Iterator<Item = (u128, u16)>,
    new: impl Iterator<Item = (u128, u16)>,
    mut visit: impl FnMut(u128, u16, u16),
) {
    let mut old = old.peekable();
    let mut new = new.peekable();
    let mut start = 0;
    while let (Some(&(old_end, from)), Some(&(new_end, to))) = (old.peek(), new.peek()) {
        let end = old_end.min(new_end);
        visit(end - start, from, to);
        start = end;
        old.next_if(|(arc, _)| *arc == end);
        new.next_if(|(arc, _)| *arc == end);
    }
}
