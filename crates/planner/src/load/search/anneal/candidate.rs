//! The assignment that simulated annealing changes, in a form that rates a change quickly.
//!
//! Only large slots change their owner here. The cost of a candidate is its number of moved slots, plus an estimate of
//! the small slots that must follow to bring each shard into its band. Only differences of that cost are ever computed.

use super::estimate::{ImbalanceCost, MOVE_COST, SmallSlots};
use crate::load::assignment::Assignment;
use crate::load::ranking::Ranking;
use crate::load::sets::SparseSet;

pub(super) struct Candidate {
    slots: Vec<SlotState>,
    pub shards: Vec<ShardState>,
    /// The shards that are not being emptied.
    pub weighted_shards: Vec<u16>,
    /// The large slots that each shard had before the plan, the largest first. A slot stays listed when it moves away.
    pub original_slots: Vec<Vec<u16>>,

    /// The slots that are not at their original owner, except hot ones, which must stay where they are.
    pub moved: SparseSet,
    /// The slots in `moved` that have left or reached each shard.
    pub moves_by_shard: Vec<Vec<u16>>,
    /// The shards that are outside their bands.
    pub unbalanced: SparseSet,
    /// The shards in `unbalanced` that a slot has left or reached.
    pub unbalanced_with_moves: SparseSet,

    small_slots: SmallSlots,
    imbalance_cost: ImbalanceCost,
    mean_band_width: u64,
}

/// These fields share a struct so that looking up a random slot touches one cache line.
struct SlotState {
    load: u64,
    owner: u16,
    /// The original owner, or [`NO_SHARD`] if the slot was unassigned or its shard is being emptied.
    origin: u16,
}

const NO_SHARD: u16 = u16::MAX;

/// One shard's load and its band `lo..=hi`.
pub(super) struct ShardState {
    pub load: u64,
    pub lo: u64,
    pub hi: u64,
    /// The estimated cost of the moves that bring `load` into the band, negated if the shard is underloaded.
    cost: i64,
}

/// A move or a swap that shifts a net `load` from one shard to another.
pub(super) struct Change {
    pub from: usize,
    pub to: usize,
    pub load: u64,
    /// The slot that goes from `from` to `to`.
    pub slot: u16,
    /// The smaller slot of a swap, which goes the other way.
    pub swapped_with: Option<u16>,
    /// How the plan's move count changes: -1, 0 or 1.
    pub added_moves: i64,
}

impl Candidate {
    /// Copies `assignment`. A slot is large if its load is at least the mean band width divided by
    /// `large_slot_divisor`. The shards have no costs until [`Self::set_penalty`] has run.
    pub fn new(assignment: &Assignment<'_>, ranking: &Ranking, large_slot_divisor: u64) -> Self {
        let bands = assignment.bands;
        let shard_count = assignment.shard_count();
        let weighted_shards: Vec<u16> =
            (0_u16..).take(shard_count).filter(|&shard| assignment.is_weighted(usize::from(shard))).collect();
        let band_width = |&shard: &u16| bands.hi[usize::from(shard)] - bands.lo[usize::from(shard)];
        let mean_band_width = weighted_shards.iter().map(band_width).sum::<u64>() / weighted_shards.len().max(1) as u64;
        let large_load = (mean_band_width / large_slot_divisor).max(1);

        let mut shards = Vec::with_capacity(shard_count);
        let mut original_slots: Vec<Vec<u16>> = Vec::with_capacity(shard_count);
        for (shard, &load) in assignment.shard_loads.iter().enumerate() {
            shards.push(ShardState { load, lo: bands.lo[shard], hi: bands.hi[shard], cost: 0 });
            let large = assignment.unmoved[shard].iter().rev().take_while(|entry| entry.load >= large_load);
            original_slots.push(large.map(|entry| entry.slot).collect());
        }
        let mut candidate = Self {
            slots: list_slot_states(assignment),
            shards,
            weighted_shards,
            original_slots,
            moved: SparseSet::new(assignment.owners.len()),
            moves_by_shard: vec![Vec::new(); shard_count],
            unbalanced: SparseSet::new(shard_count),
            unbalanced_with_moves: SparseSet::new(shard_count),
            small_slots: SmallSlots::new(assignment, ranking, large_load),
            imbalance_cost: ImbalanceCost::default(),
            mean_band_width,
        };
        for &slot in assignment.moved.iter() {
            if !assignment.is_hot(slot) {
                candidate.add_moved(slot);
            }
        }
        candidate
    }

    /// Registers a slot that has moved before this round.
    fn add_moved(&mut self, slot: u16) {
        self.moved.set(slot, true);
        let owner = self.owner(slot);
        self.moves_by_shard[owner].push(slot);
        if let Some(origin) = self.origin(slot) {
            self.moves_by_shard[origin].push(slot);
            // List the slot with its original owner too, so that it can be chosen again after it has returned there.
            let load = self.load(slot);
            let at = self.original_slots[origin].partition_point(|&other| self.load(other) > load);
            self.original_slots[origin].insert(at, slot);
        }
    }

    /// Sets how many moves it costs to miss a band by the mean band width, where small slots cannot correct that.
    pub fn set_penalty(&mut self, moves_per_band_width: i64) {
        let moves = moves_per_band_width.unsigned_abs().max(1);
        self.small_slots.imbalance_per_move = (self.mean_band_width / moves).max(1);
        for shard in self.weighted_shards.clone() {
            self.update_cost(usize::from(shard));
        }
    }

    /// Returns by how much `change` would raise the cost.
    pub fn cost_delta(&self, change: &Change) -> i64 {
        let from = &self.shards[change.from];
        let to = &self.shards[change.to];
        let mut after = self.imbalance_cost;
        after.replace(from.cost, self.shard_cost(change.from, from.load - change.load));
        after.replace(to.cost, self.shard_cost(change.to, to.load + change.load));
        change.added_moves * MOVE_COST + after.total() - self.imbalance_cost.total()
    }

    /// Returns what [`ShardState::cost`] would be if `shard` had this `load`.
    fn shard_cost(&self, shard: usize, load: u64) -> i64 {
        let state = &self.shards[shard];
        if load > state.hi {
            self.small_slots.cost_to_give(shard, load - state.hi)
        } else if load < state.lo {
            -self.small_slots.cost_to_take(state.lo - load)
        } else {
            0
        }
    }

    pub fn apply(&mut self, change: &Change) {
        self.set_owner(change.slot, change.to);
        if let Some(smaller) = change.swapped_with {
            self.set_owner(smaller, change.from);
        }
        self.shards[change.from].load -= change.load;
        self.shards[change.to].load += change.load;
        self.update_cost(change.from);
        self.update_cost(change.to);
    }

    /// Changes the slot's owner. A moved slot is listed with both its original and its current owner.
    fn set_owner(&mut self, slot: u16, to: usize) {
        let from = self.owner(slot);
        let origin = self.origin(slot);
        if origin == Some(from) {
            self.moves_by_shard[from].push(slot);
            self.moved.set(slot, true);
        } else {
            remove_slot(&mut self.moves_by_shard[from], slot);
        }
        if origin == Some(to) {
            remove_slot(&mut self.moves_by_shard[to], slot);
            self.moved.set(slot, false);
        } else {
            self.moves_by_shard[to].push(slot);
        }
        self.slots[usize::from(slot)].owner = u16::try_from(to).expect("a shard index fits in u16");
    }

    fn update_cost(&mut self, shard: usize) {
        let cost = self.shard_cost(shard, self.shards[shard].load);
        self.imbalance_cost.replace(self.shards[shard].cost, cost);
        self.shards[shard].cost = cost;
        let is_unbalanced = cost != 0;
        let has_moves = !self.moves_by_shard[shard].is_empty();
        let shard = u16::try_from(shard).expect("a shard index fits in u16");
        self.unbalanced.set(shard, is_unbalanced);
        self.unbalanced_with_moves.set(shard, is_unbalanced && has_moves);
    }

    pub fn load(&self, slot: u16) -> u64 {
        self.slots[usize::from(slot)].load
    }

    pub fn owner(&self, slot: u16) -> usize {
        usize::from(self.slots[usize::from(slot)].owner)
    }

    /// Returns the owners in slot order.
    pub fn owners(&self) -> impl Iterator<Item = usize> {
        self.slots.iter().map(|state| usize::from(state.owner))
    }

    /// Returns the slot's original owner, if the slot may return there.
    pub fn origin(&self, slot: u16) -> Option<usize> {
        let origin = self.slots[usize::from(slot)].origin;
        (origin != NO_SHARD).then_some(usize::from(origin))
    }

    pub fn is_at_origin(&self, slot: u16) -> bool {
        let state = &self.slots[usize::from(slot)];
        state.owner == state.origin
    }
}

fn list_slot_states(assignment: &Assignment<'_>) -> Vec<SlotState> {
    let mut states = Vec::with_capacity(assignment.owners.len());
    for (slot, &owner) in (0_u16..).zip(&assignment.owners) {
        let can_return = assignment.weighted_origin(slot).is_some();
        let origin = if can_return { assignment.indexed.owners[usize::from(slot)] } else { NO_SHARD };
        states.push(SlotState { load: assignment.slot_load(slot), owner, origin });
    }
    states
}

fn remove_slot(slots: &mut Vec<u16>, slot: u16) {
    if let Some(at) = slots.iter().position(|other| *other == slot) {
        slots.swap_remove(at);
    }
}
