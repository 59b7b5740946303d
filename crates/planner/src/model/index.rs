//! Validates the planner's input and converts it to arrays indexed by shard or slot.
//!
//! Every plan starts by building an [`IndexedInput`]. The algorithms then identify a shard by its position in the slot
//! table's sorted list of shards, instead of by its ID. Unassigned slots belong to a pseudo-owner after the last shard,
//! so that they can be handed out like the slots of any other shard.

use slotkeeper_core::domain::{
    LoadMetric, SLOT_COUNT, Shard, ShardId, ShardState, Slot, SlotSet, Statistics, UNASSIGNED, owner_runs,
};

use super::adjustments::complete_adjustments;
use super::feasibility::feasible_bounds;
use super::quota::{Bounds, Shares, water_fill};
use crate::{Input, PlanError};

/// The validated input. Shard indexes match the slot table.
#[derive(Clone)]
pub(crate) struct IndexedInput<'a> {
    pub shards: &'a [Shard],
    /// Whether each shard has been declared dead, so that its slots are reassigned without their keys.
    pub lost: Vec<bool>,
    /// Each slot's owner, or `no_owner`.
    pub owners: Vec<u16>,
    /// The pseudo-owner of unassigned slots, equal to the number of shards.
    pub no_owner: u16,
    /// Each shard's current slot count.
    pub counts: Vec<u32>,
    /// Each shard's first slot, or [`SLOT_COUNT`] if it has none.
    pub first_slots: Vec<u32>,
    /// The number of unassigned slots.
    pub unassigned: u32,
    /// The number of slots in the table.
    pub total: u32,
    /// The slots that are pinned to their current owner.
    pub pinned: SlotSet,
    /// Each shard's weight, and its minimum and maximum slot count. A draining shard has weight 0.
    pub bounds: Vec<Bounds>,
    /// Each shard's ideal, fractional slot count.
    pub shares: Shares,
    pub statistics: Option<&'a Statistics>,
    /// See [`Input::assigns_at_once`].
    pub assigns_at_once: bool,
}

impl<'a> IndexedInput<'a> {
    /// Returns the most slots that one action may take from the shard `from`, which can be `no_owner`.
    pub fn limit_action(&self, from: u16, slots_per_move: u32) -> u32 {
        let is_unserved = from == self.no_owner || self.lost[usize::from(from)];
        if is_unserved && self.assigns_at_once { self.total } else { slots_per_move }
    }

    pub fn new(input: &Input<'a>) -> Result<Self, PlanError> {
        let lost = check_shards(input)?;
        let no_owner = u16::try_from(input.shards.len()).expect("the shard count of a slot table fits in u16");
        let mut counts = vec![0_u32; input.shards.len() + 1];
        let owners: Vec<u16> =
            input.table.owners().iter().map(|&o| if o == UNASSIGNED { no_owner } else { o }).collect();
        let number = |slots: usize| u32::try_from(slots).expect("a slot count is at most 16384");
        let mut first = vec![number(SLOT_COUNT); counts.len()];
        for (owner, slots) in owner_runs(&owners) {
            let owner = usize::from(owner);
            first[owner] = first[owner].min(number(slots.start));
            counts[owner] += number(slots.len());
        }
        let unassigned = counts.pop().expect("the last entry counts unassigned slots");
        let mut pinned = SlotSet::new();
        let mut pins_of = Vec::with_capacity(input.shards.len());
        for (index, shard) in (0_u16..).zip(input.shards) {
            let mut pins = 0;
            // Ignore pins on lost shards, which cannot serve their slots.
            if !lost[usize::from(index)] && !shard.pinned.is_empty() {
                for slot in shard.pinned.iter().filter(|slot| owners[slot.index()] == index) {
                    pinned.insert(slot);
                    pins += 1;
                }
            }
            pins_of.push(pins);
        }
        let total = u32::try_from(SLOT_COUNT).expect("SLOT_COUNT fits in u32");
        // Fail if the slot limits and pins contradict each other. The error suggests which settings to change.
        let bounds = feasible_bounds(input.shards, &pins_of)
            .map_err(|error| complete_adjustments(error, input.shards, &pins_of))?;
        let shares = water_fill(&bounds, total);
        Ok(Self {
            shards: input.shards,
            lost,
            owners,
            no_owner,
            counts,
            first_slots: first,
            unassigned,
            total,
            pinned,
            bounds,
            shares,
            statistics: input.statistics,
            assigns_at_once: input.assigns_at_once,
        })
    }

    /// Returns `metric` for every slot. Fails unless the statistics cover all assigned slots.
    pub fn slot_metric(&self, metric: LoadMetric) -> Result<&'a [u64], PlanError> {
        let Some(statistics) = self.statistics else {
            return Err(PlanError::StatisticsMissing { metric });
        };
        let Some(figures) = statistics.of(metric) else {
            return Err(PlanError::ColumnMissing { metric });
        };
        if statistics.listed().len() == SLOT_COUNT {
            return Ok(figures);
        }
        let is_missing =
            |slot: &Slot| self.owners[slot.index()] != self.no_owner && !statistics.listed().contains(*slot);
        match Slot::all().find(is_missing) {
            Some(first) => {
                let listed = statistics.listed().len();
                Err(PlanError::SlotsMissing { missing: Slot::all().filter(is_missing).count(), listed, first })
            }
            None => Ok(figures),
        }
    }

    /// Returns each shard's slot count under `owners`, followed by the number of unassigned slots.
    pub fn count_slots(&self, owners: &[u16]) -> Vec<u32> {
        let mut counts = vec![0; self.shards.len() + 1];
        for &owner in owners {
            counts[usize::from(owner)] += 1;
        }
        counts
    }

    /// Returns each shard's total load under `owners`.
    pub fn sum_loads(&self, slot_loads: &[u64], owners: &[u16]) -> Vec<u64> {
        // The extra entry collects the load of unassigned slots.
        let mut shard_loads = vec![0_u64; self.shards.len() + 1];
        for (&owner, load) in owners.iter().zip(slot_loads) {
            shard_loads[usize::from(owner)] += load;
        }
        shard_loads.truncate(self.shards.len());
        shard_loads
    }

    pub fn draining(&self, shard: usize) -> bool {
        self.shards[shard].state == ShardState::Draining
    }
}

/// Checks that the shards match the table and that lost shards are draining. Returns each shard's lost flag.
fn check_shards(input: &Input<'_>) -> Result<Vec<bool>, PlanError> {
    let listed = input.table.shards();
    let mismatch_error = |shard: &ShardId, reason| Err(PlanError::ShardListMismatch { shard: shard.clone(), reason });
    for (index, shard) in input.shards.iter().enumerate() {
        match listed.get(index) {
            Some(id) if *id == shard.id => {}
            Some(id) if input.shards.iter().all(|s| s.id != *id) => {
                return mismatch_error(id, "is in the table but not among the shards");
            }
            _ if listed.contains(&shard.id) => return mismatch_error(&shard.id, "is listed twice or out of order"),
            _ => return mismatch_error(&shard.id, "is not in the table"),
        }
    }
    if let Some(id) = listed.get(input.shards.len()) {
        return mismatch_error(id, "is in the table but not among the shards");
    }
    let mut lost = vec![false; listed.len()];
    for id in input.lost {
        let mismatch = |reason| PlanError::LostMismatch { shard: id.clone(), reason };
        let index = input.table.index_of(id).ok_or_else(|| mismatch("is not a shard of the cluster"))?;
        if input.shards[usize::from(index)].state != ShardState::Draining {
            return Err(mismatch("is not draining"));
        }
        lost[usize::from(index)] = true;
    }
    Ok(lost)
}
