//! Builds plans that undo another plan's slot moves.

use slotkeeper_core::domain::{ActionKind, Limits, PlanBody, ShardId, Slot};

use super::model::goal::TargetCounts;
use super::model::index::IndexedInput;
use super::model::targets::Bands;
use super::{Input, PlanError, schedule};

/// Plans moving the slots of `original` back to their source shards. Skips slots that their target shard does not
/// currently own.
///
/// Pinned slots and `AssignSlots` actions are not reverted. A revert has no balance goal, so the plan records each
/// shard's resulting slot count as both its minimum and its maximum. Verify the result with
/// [`check_revert`](super::check_revert).
///
/// # Errors
/// Returns [`PlanError::CannotRevert`] if a source was removed or is lost, and other variants if the input, limits or
/// shard bounds are invalid.
pub fn revert(input: &Input<'_>, original: &PlanBody, limits: &Limits) -> Result<PlanBody, PlanError> {
    limits.validate().map_err(PlanError::Limits)?;
    let indexed = IndexedInput::new(input)?;
    let mut after = indexed.owners.clone();
    let mut has_moves = false;
    for action in &original.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        has_moves = true;
        // A target that has left the cluster owns no slots to take back.
        let Some(to) = input.table.index_of(to) else { continue };
        let slots = ranges.iter().flat_map(|range| range.slots());
        let returning: Vec<Slot> =
            slots.filter(|&slot| indexed.owners[slot.index()] == to && !indexed.pinned.contains(slot)).collect();
        if !returning.is_empty() {
            let from = source_index(input, from)?;
            for slot in returning {
                after[slot.index()] = from;
            }
        }
    }
    let mut targets = vec![0; indexed.shards.len()];
    for &owner in after.iter().filter(|&&owner| owner != indexed.no_owner) {
        targets[usize::from(owner)] += 1;
    }
    let desired = TargetCounts { bands: Bands::fixed(&targets), targets, left_unassigned: indexed.unassigned };
    let mut body = schedule::build_body(&indexed, &desired, &after, limits);
    // A revert must move every selected slot, so their number is the lower bound. The bound derived from slot counts
    // would be too low if a shard both gives and receives.
    body.summary.lower_bound = body.summary.slots;
    if body.actions.is_empty() {
        let reason =
            if has_moves { "none of the plan's moved slots is still on its target" } else { "the plan moved no slots" };
        body.no_plan_reason = Some(reason.to_owned());
    }
    Ok(body)
}

/// Returns the index of `shard` if it can receive its slots back.
fn source_index(input: &Input<'_>, shard: &ShardId) -> Result<u16, PlanError> {
    let error = |reason| PlanError::CannotRevert { shard: shard.clone(), reason };
    let index = input.table.index_of(shard).ok_or_else(|| error("is no longer in the cluster"))?;
    if input.lost.contains(shard) { Err(error("is lost")) } else { Ok(index) }
}
