//! Describes each planned move by what its two shards need from it, so that another move can take its place.
//!
//! A shard's *band* is the range of loads that it may have. The [`Assignment`] already includes all planned moves, so
//! the needs are computed from the loads that the shards would have without the move.

use crate::load::assignment::Assignment;

/// A planned move. The description holds only while the other moves of its two shards stay as they are.
pub(super) struct Move {
    pub slot: u16,
    pub load: u64,
    /// The slot's original owner. `None` if the slot was unassigned or its owner is being emptied, in which case the
    /// move cannot be undone.
    pub donor: Option<usize>,
    pub receiver: usize,
    /// The slot loads that the donor could give instead.
    pub donor_window: Window,
    /// The slot loads that the receiver could take instead.
    pub receiver_window: Window,
    /// Whether the donor would exceed its maximum load or slot count without this move.
    pub donor_needs_it: bool,
    /// Whether the receiver would fall below its minimum load or slot count without this move.
    pub receiver_needs_it: bool,
}

/// Returns the planned moves in slot order, except those of hot slots, which must not be changed.
pub(super) fn list_moves(assignment: &Assignment<'_>) -> Vec<Move> {
    let slots = assignment.moved.iter().filter(|&&slot| !assignment.is_hot(slot));
    slots.map(|&slot| Move::describe(assignment, slot)).collect()
}

impl Move {
    fn describe(assignment: &Assignment<'_>, slot: u16) -> Self {
        let bands = assignment.bands;
        let load = assignment.slot_load(slot);

        let receiver = assignment.owner(slot);
        let load_without_slot =
            assignment.shard_loads[receiver].checked_sub(load).expect("a shard's load includes its slots");
        let receiver_window = Window::for_receiver(assignment, receiver, load_without_slot);
        let receiver_needs_it = !assignment.has_spare_slot(receiver) || load_without_slot < bands.lo[receiver];

        let donor = assignment.weighted_origin(slot);
        let (donor_window, donor_needs_it) = match donor {
            // This very slot must move, so no other can replace it.
            None => (Window { least: load, most: load }, true),
            Some(donor) => {
                let load_with_slot = assignment.shard_loads[donor] + load;
                let needs_it = !assignment.has_room_for_slot(donor) || load_with_slot > bands.hi[donor];
                (Window::for_donor(assignment, donor, load_with_slot), needs_it)
            }
        };
        Self { slot, load, donor, receiver, donor_window, receiver_window, donor_needs_it, receiver_needs_it }
    }

    /// Returns the donor, if there is one, and the receiver.
    pub fn shards(&self) -> impl Iterator<Item = usize> {
        self.donor.into_iter().chain([self.receiver])
    }

    /// Returns the slot to its donor. Callers never undo a move without one.
    pub fn undo(&self, assignment: &mut Assignment<'_>) {
        if let Some(donor) = self.donor {
            assignment.transfer(self.slot, donor);
        }
    }

    /// Replaces this move with a move of `slot` to the shard `to`.
    pub fn replace(&self, assignment: &mut Assignment<'_>, slot: u16, to: usize) {
        if slot != self.slot {
            self.undo(assignment);
        }
        assignment.transfer(slot, to);
    }
}

/// The loads of the slots that bring a shard into its band. For example, a shard at 130 with the band `90..=110` can
/// give a slot of 20 to 40. The window is empty if `least > most`.
#[derive(Clone, Copy)]
pub(super) struct Window {
    least: u64,
    most: u64,
}

impl Window {
    /// Returns what `shard` can give if it has `shard_load`. A slot without load never qualifies.
    pub fn for_donor(assignment: &Assignment<'_>, shard: usize, shard_load: u64) -> Self {
        Self {
            least: shard_load.saturating_sub(assignment.bands.hi[shard]).max(1),
            most: shard_load.saturating_sub(assignment.bands.lo[shard]),
        }
    }

    /// Returns what `shard` can take if it has `shard_load`. A slot without load never qualifies.
    pub fn for_receiver(assignment: &Assignment<'_>, shard: usize, shard_load: u64) -> Self {
        Self {
            least: assignment.bands.lo[shard].saturating_sub(shard_load).max(1),
            most: assignment.bands.hi[shard].saturating_sub(shard_load),
        }
    }

    pub fn intersect(self, other: Self) -> Self {
        Self { least: self.least.max(other.least), most: self.most.min(other.most) }
    }

    pub fn contains(self, load: u64) -> bool {
        (self.least..=self.most).contains(&load)
    }

    /// Returns the largest unmoved slot of `shard` whose load is in the window.
    pub fn find_slot(self, assignment: &Assignment<'_>, shard: usize) -> Option<u16> {
        if self.least > self.most {
            return None;
        }
        let largest = assignment.find_largest(shard, self.most)?;
        self.contains(largest.load).then_some(largest.slot)
    }
}
