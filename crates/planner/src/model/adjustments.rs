//! Extends the fix that an error suggests for one conflict of shard settings, until it resolves all conflicts.
//!
//! For example, a shard with `min_slots` 9000 and `max_slots` 8000 can raise the one or lower the other. But if another
//! shard has `min_slots` 9000 too, the minimums can still exceed 16,384 afterwards. [`complete_adjustments`] therefore
//! keeps applying fixes until no conflict is left, and then drops or shrinks those that are not needed.
//!
//! `pins` has each shard's number of pinned slots, in the order of `shards`.

use slotkeeper_core::domain::{Shard, Weight};

use super::feasibility::feasible_bounds;
use crate::PlanError;
use crate::error::{Adjustment, Setting, SuggestedValue};

/// If `error` reports conflicting settings on one shard, it offers alternative fixes. This extends each of them until
/// the settings of all shards can be met, and keeps only those with the fewest changes. Any other error is returned as
/// it is.
pub(super) fn complete_adjustments(mut error: PlanError, shards: &[Shard], pins: &[u32]) -> PlanError {
    if let PlanError::MinAboveMax { adjustments, .. } | PlanError::PinsAboveMax { adjustments, .. } = &mut error {
        let mut candidates: Vec<Adjustment> =
            adjustments.drain(..).filter_map(|adjustment| complete(adjustment, shards, pins)).collect();
        let fewest = candidates.iter().map(|adjustment| adjustment.0.len()).min();
        candidates.retain(|adjustment| Some(adjustment.0.len()) == fewest);
        candidates.dedup();
        *adjustments = candidates;
    }
    error
}

/// Adds the fix for each further conflict to `adjustment`. Returns `None` if a conflict has no fix.
fn complete(mut adjustment: Adjustment, shards: &[Shard], pins: &[u32]) -> Option<Adjustment> {
    // Each iteration resolves one conflict. A shard can have two: its pins and its `min_slots` can each exceed its
    // `max_slots`. The 8 is a margin for conflicts of the totals. The limit only ensures that the loop ends.
    for _ in 0..2 * shards.len() + 8 {
        let Err(next) = check_changes(&adjustment.0, shards, pins) else {
            return Some(minimize(adjustment, shards, pins));
        };
        for change in next.adjustment()?.0 {
            // A later value for the same setting replaces the earlier one.
            adjustment.0.retain(|made| (&made.shard, made.setting) != (&change.shard, change.setting));
            adjustment.0.push(change);
        }
    }
    None
}

/// Checks whether all slot count limits could be met after applying `changes` to the shard settings.
fn check_changes(changes: &[SuggestedValue], shards: &[Shard], pins: &[u32]) -> Result<(), PlanError> {
    let mut shards = shards.to_vec();
    let mut pins = pins.to_vec();
    for SuggestedValue { shard, setting, to } in changes {
        let i = shards.iter().position(|known| known.id == *shard).expect("adjustments refer to existing shards");
        let slots = u16::try_from(*to).ok();
        match setting {
            Setting::MinSlots => shards[i].min_slots = slots,
            Setting::MaxSlots => shards[i].max_slots = slots,
            Setting::Weight => shards[i].weight = Weight::new(*to).unwrap_or(shards[i].weight),
            Setting::Pins => pins[i] = *to,
        }
    }
    feasible_bounds(&shards, &pins).map(drop)
}

/// Removes unnecessary setting changes from `adjustment`. For each remaining change, a binary search finds the
/// sufficient value that is closest to the current setting.
fn minimize(mut adjustment: Adjustment, shards: &[Shard], pins: &[u32]) -> Adjustment {
    let mut at = 0;
    while at < adjustment.0.len() {
        let change = adjustment.0.remove(at);
        if check_changes(&adjustment.0, shards, pins).is_ok() {
            continue;
        }
        let i = shards.iter().position(|known| known.id == change.shard).expect("adjustments refer to existing shards");
        let before = match change.setting {
            Setting::MinSlots => shards[i].min_slots.map(u32::from),
            Setting::MaxSlots => shards[i].max_slots.map(u32::from),
            // A suggested weight is always 1, so there is nothing to search for.
            Setting::Weight => None,
            Setting::Pins => Some(pins[i]),
        };
        let mut insufficient = before.unwrap_or(change.to);
        let mut enough = change.to;
        while insufficient.abs_diff(enough) > 1 {
            let to = insufficient.midpoint(enough);
            adjustment.0.insert(at, SuggestedValue { to, ..change.clone() });
            if check_changes(&adjustment.0, shards, pins).is_ok() {
                enough = to;
            } else {
                insufficient = to;
            }
            adjustment.0.remove(at);
        }
        adjustment.0.insert(at, SuggestedValue { to: enough, ..change });
        at += 1;
    }
    adjustment
}
