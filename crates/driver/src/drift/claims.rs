//! Records which nodes claim each slot. A healthy cluster has one claimant for each slot, but a damaged one can have
//! none or several.
//!
//! Slots with the same claimants form a *run*. If A claims 0-99 and B claims 50-149, the runs are 0-49 (A), 50-99 (A
//! and B), 100-149 (B) and 150-16383 (none).

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{NodeId, SLOT_COUNT, Slot, SlotRange, ranges_of};

use crate::reading::Reading;

/// The nodes that claim each slot.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claims<'a> {
    /// Adjacent ascending ranges that cover all slots, each with its sorted claimants.
    runs: Vec<(SlotRange, Vec<&'a NodeId>)>,
}

/// The first slot of a claim, or the slot after its last.
struct Edge<'a> {
    position: usize,
    begins_claim: bool,
    node: &'a NodeId,
}

impl<'a> Claims<'a> {
    /// A node that has replied is taken at its word. Any other node claims the slots that a majority of the `primaries`
    /// list for it. `readings` must be sorted by ID.
    pub fn from_readings(readings: &[(&'a NodeId, &'a Reading)], primaries: &[(&'a NodeId, &'a Reading)]) -> Self {
        let mut claims: Vec<(&NodeId, SlotRange)> = Vec::new();
        for (id, reading) in readings.iter().copied() {
            let Some(me) = reading.own_entry() else { continue };
            claims.extend(me.ranges.iter().map(|range| (id, *range)));
        }

        let has_replied = |node: &NodeId| readings.binary_search_by(|(id, _)| (*id).cmp(node)).is_ok();
        // For each owner that did not reply: how many primaries list it for each slot.
        let mut tallies: BTreeMap<&NodeId, Vec<usize>> = BTreeMap::new();
        for entry in primaries.iter().flat_map(|(_, reading)| reading.entries()) {
            if !entry.has_slots() || has_replied(&entry.id) {
                continue;
            }
            let votes = tallies.entry(&entry.id).or_insert_with(|| vec![0; SLOT_COUNT]);
            for slot in entry.ranges.iter().flat_map(|range| range.slots()) {
                votes[slot.index()] += 1;
            }
        }
        for (owner, votes) in tallies {
            let slots = Slot::all().filter(|slot| votes[slot.index()] * 2 > primaries.len());
            claims.extend(ranges_of(slots).into_iter().map(|range| (owner, range)));
        }
        Self::new(claims)
    }

    /// Builds the index from `(node, slot range)` claims in any order. The ranges of one node must not overlap.
    pub fn new(claims: impl IntoIterator<Item = (&'a NodeId, SlotRange)>) -> Self {
        let mut edges = Vec::new();
        for (node, range) in claims {
            edges.push(Edge { position: range.first().index(), begins_claim: true, node });
            edges.push(Edge { position: range.last().index() + 1, begins_claim: false, node });
        }
        // At the same position, ends sort before beginnings.
        edges.sort_by_key(|edge| (edge.position, edge.begins_claim));
        let mut runs = Vec::new();
        let mut first = 0;
        let mut claimants = BTreeSet::new();
        for group in edges.chunk_by(|one, other| one.position == other.position) {
            let position = group[0].position;
            // The claimants are about to change, so close the run that ends before this position.
            if position > first {
                runs.push((run(first, position), claimants.iter().copied().collect()));
                first = position;
            }
            for edge in group {
                if edge.begins_claim {
                    claimants.insert(edge.node);
                } else {
                    claimants.remove(edge.node);
                }
            }
        }
        if first < SLOT_COUNT {
            runs.push((run(first, SLOT_COUNT), Vec::new()));
        }
        Self { runs }
    }

    /// Returns ascending ranges that cover all slots, each with the nodes that claim it.
    pub fn runs(&self) -> impl Iterator<Item = (SlotRange, &[&'a NodeId])> {
        self.runs.iter().map(|(range, claimants)| (*range, claimants.as_slice()))
    }

    /// Returns the nodes that claim `slot`.
    pub fn of(&self, slot: Slot) -> &[&'a NodeId] {
        &self.runs[self.runs.partition_point(|(range, _)| range.last() < slot)].1
    }

    /// Whether a node claims any slot.
    pub fn has(&self, node: &NodeId) -> bool {
        self.runs.iter().any(|(_, claimants)| claimants.contains(&node))
    }
}

/// Returns the slots `first..end`.
fn run(first: usize, end: usize) -> SlotRange {
    SlotRange::new(Slot::at(first), Slot::at(end - 1)).expect("`first` is less than `end`")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_match_per_slot_claims(
            lengths in proptest::collection::vec(proptest::collection::vec((0_usize..3000, 1_usize..6000), 0..6), 0..5),
        ) {
            let ids: Vec<NodeId> = (0..lengths.len()).map(|n| NodeId::new(&format!("n{n}")).unwrap()).collect();
            let mut claims = Vec::new();
            for (id, own) in ids.iter().zip(&lengths) {
                let mut position = 0;
                for (gap, length) in own {
                    let end = (position + gap + length).min(SLOT_COUNT);
                    if position + gap < end {
                        claims.push((id, run(position + gap, end)));
                    }
                    position = end;
                }
            }
            let all = Claims::new(claims.iter().rev().copied());
            prop_assert_eq!(all.runs().map(|(range, _)| range.count()).sum::<usize>(), SLOT_COUNT);
            for slot in Slot::all() {
                let is_claimant = |id: &&NodeId| claims.iter().any(|(node, range)| node == id && range.contains(slot));
                let expected: Vec<&NodeId> = ids.iter().filter(is_claimant).collect();
                prop_assert_eq!(all.of(slot), expected.as_slice());
            }
            for id in &ids {
                prop_assert_eq!(all.has(id), claims.iter().any(|(node, _)| *node == id));
            }
        }
    }
}
