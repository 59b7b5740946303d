//! Lets a receiver take the surplus of two adjacent donors as one range. For example, if A and B must each give 2 slots
//! to C, `AAAABBBB` becomes `AACCCCBB`, which has one new range instead of two.
//!
//! A donor can give its whole surplus at only one of its boundaries, so this is a greedy matching of adjacent donors.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use super::layout::Layout;
use super::runs::Side;

/// Pairs adjacent donors, and moves the surplus of each pair to the receiver that it fits best.
pub(super) fn bridge_junctions(layout: &mut Layout) {
    let mut matching = Matching::new(layout);
    while let Some(junction) = matching.choose_next(layout) {
        let Some(to) = junction.find_receiver(layout) else { continue };
        // This makes the receiver adjacent to the right donor, whose slots it then absorbs.
        let count = layout.surplus_of(junction.left);
        layout.transfer_and_absorb(junction.left, Side::Right, count, to);
    }
}

/// The boundary between two runs.
#[derive(Clone, Copy)]
struct Junction {
    left: u32,
    right: u32,
}

impl Junction {
    /// Whether one new range across this boundary could take all slots that the two owners have yet to give.
    fn can_bridge(self, layout: &Layout) -> bool {
        // Runs that can move entirely are left to another step.
        let gives_part_of = |run: u32| (1..layout.run_len(run)).contains(&layout.surplus_of(run));
        if !gives_part_of(self.left) || !gives_part_of(self.right) {
            return false;
        }
        let is_still_adjacent = layout.runs.neighbour(self.left, Side::Right) == Some(self.right);
        is_still_adjacent && self.find_receiver(layout).is_some()
    }

    fn find_receiver(self, layout: &Layout) -> Option<u16> {
        layout.receivers.find_best_fit(layout.surplus_of(self.left) + layout.surplus_of(self.right))
    }

    fn owners(self, layout: &Layout) -> [u16; 2] {
        [layout.owner(self.left), layout.owner(self.right)]
    }
}

struct Matching {
    /// Each donor's junctions. Transfers can make some of them impossible to bridge.
    junctions: Vec<Vec<Junction>>,
    /// `(number of junctions, donor)`, the fewest first. A number can be outdated.
    queue: BinaryHeap<Reverse<(usize, u16)>>,
    /// The donors that may have lost a junction to the last pair.
    to_recount: Vec<u16>,
}

impl Matching {
    fn new(layout: &Layout) -> Self {
        let mut junctions: Vec<Vec<Junction>> = vec![Vec::new(); layout.transfers.give.len()];
        for left in layout.runs.in_order() {
            let Some(right) = layout.runs.neighbour(left, Side::Right) else { continue };
            let junction = Junction { left, right };
            if junction.can_bridge(layout) {
                for donor in junction.owners(layout) {
                    junctions[usize::from(donor)].push(junction);
                }
            }
        }
        let donors = (0_u16..).zip(&junctions).filter(|(_, own)| !own.is_empty());
        let queue = donors.map(|(donor, own)| Reverse((own.len(), donor))).collect();
        Self { junctions, queue, to_recount: Vec::new() }
    }

    /// Pairs the donor that has the fewest junctions with its neighbour that has the fewest. That leaves the most
    /// choices for the others.
    fn choose_next(&mut self, layout: &Layout) -> Option<Junction> {
        let donor = self.pop_donor(layout)?;
        let junctions_of_partner = |junction: &Junction| {
            let [left, right] = junction.owners(layout);
            let partner = if left == donor { right } else { left };
            self.junctions[usize::from(partner)].len()
        };
        let chosen = self.junctions[usize::from(donor)].iter().copied().min_by_key(junctions_of_partner)?;
        for paired in chosen.owners(layout) {
            for junction in std::mem::take(&mut self.junctions[usize::from(paired)]) {
                self.to_recount.extend(junction.owners(layout));
            }
        }
        Some(chosen)
    }

    /// Returns the donor with the fewest junctions, among those that have any.
    fn pop_donor(&mut self, layout: &Layout) -> Option<u16> {
        for donor in std::mem::take(&mut self.to_recount) {
            let count = self.recount(layout, donor);
            if count > 0 {
                self.queue.push(Reverse((count, donor)));
            }
        }
        while let Some(Reverse((queued_count, donor))) = self.queue.pop() {
            let count = self.recount(layout, donor);
            if count == 0 {
                continue;
            }
            if count >= queued_count {
                return Some(donor);
            }
            self.queue.push(Reverse((count, donor)));
        }
        None
    }

    /// Drops the donor's junctions that can no longer be bridged, and returns how many remain.
    fn recount(&mut self, layout: &Layout, donor: u16) -> usize {
        let junctions = &mut self.junctions[usize::from(donor)];
        junctions.retain(|junction| junction.can_bridge(layout));
        junctions.len()
    }
}
