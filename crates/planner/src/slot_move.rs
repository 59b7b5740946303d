//! Plans the move of named slots to a named shard.
//!
//! A shard's `bounds` are its minimum and maximum slot counts. They follow from its `min_slots`, `max_slots`, weight
//! and pinned slots.

use slotkeeper_core::domain::{Limits, PlanBody, SlotMove};

use super::model::goal::TargetCounts;
use super::model::index::IndexedInput;
use super::model::targets::Bands;
use super::{Input, PlanError, schedule};

/// Plans the moves of those named slots that their target does not own yet.
///
/// # Errors
/// Returns [`PlanError::CannotMove`] if the move violates a shard's settings, because the next plan would undo it.
pub(crate) fn plan(input: &Input<'_>, named: &SlotMove, limits: &Limits) -> Result<PlanBody, PlanError> {
    limits.validate().map_err(PlanError::Limits)?;
    let indexed = IndexedInput::new(input)?;
    let refuse = |reason: String| Err(PlanError::CannotMove { shard: named.to.clone(), reason });
    let Some(owner) = input.table.index_of(&named.to) else { return refuse("it is not in the cluster".to_owned()) };
    if let Some(lost) = input.lost.iter().find(|id| input.table.count_of(id) > 0) {
        return refuse(format!("the slots of the lost shard {lost} need an owner first"));
    }
    let to = usize::from(owner);
    let mut after = indexed.owners.clone();
    let mut targets = indexed.counts.clone();
    for slot in named.ranges.iter().flat_map(|range| range.slots()) {
        let from = usize::from(std::mem::replace(&mut after[slot.index()], owner));
        if from == to {
            continue;
        }
        // The owner index of an unassigned slot is past the last shard.
        let Some(source) = input.shards.get(from) else { return refuse(format!("slot {slot} has no owner")) };
        if indexed.pinned.contains(slot) {
            return refuse(format!("slot {slot} is pinned to {}", source.id));
        }
        let least = indexed.bounds[from].min_count;
        if targets[from] <= least {
            return refuse(format!("{} would fall below its min_slots of {least}", source.id));
        }
        targets[from] -= 1;
        targets[to] += 1;
    }
    let bounds = indexed.bounds[to];
    // A target that is already above its maximum is accepted only if it gains no slot.
    if targets[to] > bounds.max_count.max(indexed.counts[to]) {
        return refuse(match bounds.weight {
            0 if indexed.draining(to) => "it is draining".to_owned(),
            0 => "it has the weight 0".to_owned(),
            _ => format!("it would exceed its max_slots of {}", bounds.max_count),
        });
    }
    // There is no balance goal, so each shard's accepted range is exactly its resulting count.
    let desired = TargetCounts { bands: Bands::fixed(&targets), targets, left_unassigned: indexed.unassigned };
    let mut body = schedule::build_body(&indexed, &desired, &after, limits);
    body.no_plan_reason = body.actions.is_empty().then(|| "the shard already owns these slots".to_owned());
    Ok(body)
}
