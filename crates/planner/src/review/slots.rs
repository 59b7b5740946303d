//! Reviews the state of the slots around a plan: which have no owner, and which get repaired.

use slotkeeper_core::domain::Finding;

use super::{ReviewInput, if_any};

/// Reports the slots that have no owner after the plan.
pub(super) fn check_coverage(review: &ReviewInput<'_>) -> Finding {
    let mut remaining = review.input.table.unassigned();
    for slot in review.body.moved_slots().iter().chain(review.body.repaired_slots().iter()) {
        remaining.remove(slot);
    }
    if_any(remaining.ranges(), Finding::Unassigned).unwrap_or(Finding::AllSlotsOwned)
}

/// Reports how many slots the plan repairs, and how many of those get their first owner.
pub(super) fn count_repairs(review: &ReviewInput<'_>) -> Option<Finding> {
    let repaired = review.body.repaired_slots().len();
    (repaired > 0).then_some(Finding::SlotRepairs { repaired, assigned: review.body.summary.assigned })
}
