//! Balances load by swapping two slots, where every single slot is too large to move.
//!
//! For example, a shard at 115 with the band `90..=110` cannot give away a slot of 30, but it can swap that slot for
//! one of 20.

use crate::load::assignment::{Assignment, SlotLoad};

/// Swaps slots until each shard is within its band, or no swap brings it closer.
pub(super) fn balance(assignment: &mut Assignment<'_>) {
    let overloaded = assignment.list_overloaded();
    let underloaded = assignment.list_underloaded();
    for shard in overloaded {
        while assignment.excess(shard) > 0
            && let Some(swap) = find_swap(assignment, shard, Imbalance::Overloaded)
        {
            swap.apply(assignment);
        }
    }
    for shard in underloaded {
        while assignment.deficit(shard) > 0 {
            if let Some(slot) = find_redirect(assignment, shard) {
                assignment.transfer(slot, shard);
            } else if let Some(swap) = find_swap(assignment, shard, Imbalance::Underloaded) {
                swap.apply(assignment);
            } else {
                break;
            }
        }
    }
}

#[derive(Clone, Copy)]
enum Imbalance {
    Overloaded,
    Underloaded,
}

/// Two slots on different shards that trade their owners.
#[derive(Clone, Copy)]
struct Swap {
    larger: SlotLoad,
    smaller: SlotLoad,
}

impl Swap {
    const fn shifted_load(self) -> u64 {
        self.larger.load - self.smaller.load
    }

    fn apply(self, assignment: &mut Assignment<'_>) {
        let donor = assignment.owner(self.larger.slot);
        let receiver = assignment.owner(self.smaller.slot);
        assignment.transfer(self.larger.slot, receiver);
        assignment.transfer(self.smaller.slot, donor);
    }
}

/// Finds the swap that corrects the most of `shard`'s imbalance per added move, without pushing the other shard out of
/// its band.
fn find_swap(assignment: &Assignment<'_>, shard: usize, imbalance: Imbalance) -> Option<Swap> {
    let needed = match imbalance {
        Imbalance::Overloaded => assignment.excess(shard),
        Imbalance::Underloaded => assignment.deficit(shard),
    };
    let Assignment { unmoved, received, .. } = assignment;
    let is_at_slot_bound = |shard: usize| !assignment.has_spare_slot(shard) || !assignment.has_room_for_slot(shard);
    let mut best = None;
    let mut best_score = 0;
    for partner in (0..assignment.shard_count()).filter(|&other| other != shard && assignment.is_weighted(other)) {
        let (donor, receiver) = match imbalance {
            Imbalance::Overloaded => (shard, partner),
            Imbalance::Underloaded => (partner, shard),
        };
        let most = assignment.spare_load(donor).unwrap_or(0).min(assignment.free_capacity(receiver).unwrap_or(0));
        let mut try_slots = |larger: &[SlotLoad], smaller: &[SlotLoad], factor: u64| {
            let score = |shifted_load: u64| shifted_load.min(needed) * factor;
            // Skip the scan if even a perfect swap could not beat the best one.
            if score(most) > best_score
                && let Some(swap) = find_widest_pair(larger, smaller, most)
                && score(swap.shifted_load()) > best_score
            {
                best_score = score(swap.shifted_load());
                best = Some(swap);
            }
        };
        // A shard at `min_slots` or `max_slots` needs many swaps, so it also tries the received slots. Otherwise the
        // slots from a draining shard would keep the first target chosen for them, and other slots would move instead.
        // Each received slot doubles the score, because it moves anyway.
        if is_at_slot_bound(shard) || is_at_slot_bound(partner) {
            try_slots(&received[donor], &received[receiver], 4);
            try_slots(&received[donor], &unmoved[receiver], 2);
            try_slots(&unmoved[donor], &received[receiver], 2);
        }
        try_slots(&unmoved[donor], &unmoved[receiver], 1);
    }
    best
}

/// Picks one slot from each of two ascending lists, so that the swap shifts as much load as possible, up to `most`.
fn find_widest_pair(donor_slots: &[SlotLoad], receiver_slots: &[SlotLoad], most: u64) -> Option<Swap> {
    let mut best: Option<Swap> = None;
    let mut at = 0;
    for &larger in donor_slots {
        while at < receiver_slots.len() && receiver_slots[at].load + most < larger.load {
            at += 1;
        }
        let Some(&smaller) = receiver_slots.get(at) else { break };
        let swap = Swap { larger, smaller };
        if smaller.load < larger.load && best.is_none_or(|best| swap.shifted_load() > best.shifted_load()) {
            best = Some(swap);
        }
    }
    best
}

/// Finds the largest slot that is already planned to move and could go to shard `to` instead, which adds no move.
fn find_redirect(assignment: &Assignment<'_>, to: usize) -> Option<u16> {
    let capacity = assignment.may_take(to)?;
    let can_redirect = |&slot: &u16| {
        let owner = assignment.owner(slot);
        // Sending a slot to its origin would undo its move, which is left to a later step.
        if owner == to || assignment.origin(slot) == to || assignment.is_hot(slot) {
            return false;
        }
        let load = assignment.slot_load(slot);
        (1..=capacity).contains(&load) && assignment.may_give(owner).is_some_and(|most| load <= most)
    };
    assignment.moved.iter().copied().filter(can_redirect).max_by_key(|&slot| assignment.slot_load(slot))
}
