//! Plans the repair of slots whose state on the Redis nodes differs from the slot table.
//!
//! A slot needs a repair if, for example, an interrupted migration has left it open, or if the wrong node or no node
//! claims it.
//!
//! The caller finds these slots and decides their owners. This module only turns that list into a plan. Each
//! `RepairSlot` action clears one slot's migration state and gives the slot, with its keys, to its owner.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, Limits, PlanBody, ShardId, Slot};

use crate::extra_waves::with_trailing_waves;
use crate::model::goal::TargetCounts;
use crate::model::index::IndexedInput;
use crate::model::targets::Bands;
use crate::{Input, PlanError, schedule};

/// Maximum number of slots repaired in one wave.
const WAVE_SLOTS_MAX: usize = 64;

/// Plans one `RepairSlot` action per entry of `slots`, which maps each slot to the shard that must own it.
///
/// A repair makes the servers follow the table, so the table changes only for slots that have no owner in it yet.
/// Verify the result with [`check_repair`](crate::check_repair).
///
/// # Errors
/// Returns [`PlanError`] if the input, limits or shard bounds are invalid.
///
/// # Panics
/// Panics if `slots` names an unknown shard, or maps an assigned slot to a shard other than its current owner.
pub fn repair(input: &Input<'_>, slots: &BTreeMap<Slot, ShardId>, limits: &Limits) -> Result<PlanBody, PlanError> {
    limits.validate().map_err(PlanError::Limits)?;
    let indexed = IndexedInput::new(input)?;
    // Each slot's owner and each shard's slot count after the repair. An owner is a shard's index, or `no_owner`.
    let mut owners_after = indexed.owners.clone();
    let mut targets = indexed.counts.clone();
    let mut newly_assigned = 0;
    for (slot, owner) in slots {
        let table_owner = &mut owners_after[slot.index()];
        let is_unassigned = *table_owner == indexed.no_owner;
        let owner = input.table.index_of(owner).filter(|owner| is_unassigned || *owner == *table_owner);
        let owner = owner.expect("a repair must not change an existing owner");
        if is_unassigned {
            *table_owner = owner;
            newly_assigned += 1;
            targets[usize::from(owner)] += 1;
        }
    }
    // `body_from_steps` builds the parts that every plan has, such as the summary. A repair does not rebalance, so it
    // passes no moves (`&[]`), and each shard's allowed range of slot counts (its band) is just the resulting count.
    let desired =
        TargetCounts { bands: Bands::fixed(&targets), targets, left_unassigned: indexed.unassigned - newly_assigned };
    let mut body = schedule::body_from_steps(&indexed, &desired, &owners_after, &[], limits);
    body.summary.assigned = newly_assigned;
    if slots.is_empty() {
        body.no_plan_reason = Some("no slot is open, and the nodes match the slot table".to_owned());
        return Ok(body);
    }
    // Unassigned slots come first, because the servers migrate no key until every slot has an owner.
    let mut slots: Vec<_> = slots.iter().collect();
    slots.sort_by_key(|(slot, _)| input.table.owner(**slot).is_some());
    Ok(with_repairs(body, slots.into_iter().map(|(slot, owner)| (*slot, owner.clone()))))
}

/// Appends one `RepairSlot` action per slot and owner, in the given order and in waves of at most 64.
#[must_use]
pub fn with_repairs(body: PlanBody, slots: impl IntoIterator<Item = (Slot, ShardId)>) -> PlanBody {
    let kinds: Vec<ActionKind> =
        slots.into_iter().map(|(slot, owner)| ActionKind::RepairSlot { slot, owner }).collect();
    with_trailing_waves(body, kinds.chunks(WAVE_SLOTS_MAX).map(<[_]>::to_vec).collect())
}
