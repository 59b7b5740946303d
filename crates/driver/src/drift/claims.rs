//! Records which nodes claim to own each slot, as ranges of slots with the same claimants.
//!
//! A node *claims* a slot if `CLUSTER NODES` lists it as the slot's owner. A healthy cluster has one claimant for each
//! slot, but a damaged one can have none or several. Drift detection builds this index once for each survey of the
//! nodes, and compares it with the recorded slot table range by range.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{NodeId, SLOT_COUNT, Slot, SlotRange};

/// The nodes that claim each slot.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Claims<'a> {
    /// Adjacent ascending ranges that cover all slots, each with its sorted claimants.
    runs: Vec<(SlotRange, Vec<&'a NodeId>)>,
}

impl<'a> Claims<'a> {
    /// Builds the index from `(node, slot range)` claims in any order. The ranges of one node must not overlap.
    pub fn new(claims: impl IntoIterator<Item = (&'a NodeId, SlotRange)>) -> Self {
        // Sweep over the range boundaries. At the same position, ends sort before starts.
        let boundaries = |(node, range): (&'a NodeId, SlotRange)| {
            [(range.first().index(), true, node), (range.last().index() + 1, false, node)]
        };
        // An edge is the slot number, whether a claim begins there, and the node. A claim ends one past its last slot.
        let mut edges: Vec<(usize, bool, &NodeId)> = claims.into_iter().flat_map(boundaries).collect();
        edges.sort_by_key(|(position, begins, _)| (*position, *begins));
        let mut runs = Vec::new();
        let mut first = 0;
        let mut claimants = BTreeSet::new();
        for group in edges.chunk_by(|one, other| one.0 == other.0) {
            let position = group[0].0;
            // The claimants are about to change, so close the run that ends before this position.
            if position > first {
                runs.push((run(first, position), claimants.iter().copied().collect()));
                first = position;
            }
            for (_, begins, node) in group {
                if *begins {
                    claimants.insert(*node)
                } else {
                    claimants.remove(node)
                };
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
