//! Decides what a new plan takes over from the previous plan of the same request. `propose` calls [`inherit`] in two
//! cases:
//!
//! - A *refresh* replaces an open plan that has become stale, for example through a failover.
//! - A *follow-up* does what a plan that has succeeded left undone.
//!
//! In both cases the new plan keeps the *scheduled start*: the user's wish that the leader start it once it is
//! approved. A refresh also keeps the approvals, if they cover it.

use std::sync::Arc;

use slotkeeper_core::domain::Instant;

use super::approval;
use crate::state::{AuditEvent, PlanRecord};

/// Maximum length of [`PlanRecord::earlier`]. The first plan stays in the list, because scripts wait on its URL.
const EARLIER_PLANS_MAX: usize = 64;

/// Makes `new` the successor of `old`, which is open or has just succeeded. Returns the event for the audit log if
/// approvals were carried over, and otherwise `None`.
pub(super) fn inherit(new: &mut PlanRecord, old: &PlanRecord, now: Instant) -> Option<AuditEvent> {
    new.earlier.clone_from(&old.earlier);
    new.earlier.push(old.plan.id.clone());
    if new.earlier.len() > EARLIER_PLANS_MAX {
        // Drop the oldest plan but the first.
        new.earlier.remove(1);
    }

    let is_follow_up = !old.is_open();
    if is_follow_up {
        inherit_scheduled_start(new, old);
        return None;
    }
    // Nothing that anyone has agreed to outlives the expiry of an open plan.
    if old.has_expired(now) {
        return None;
    }
    inherit_scheduled_start(new, old);
    let event = approval::carry_over(new, old);

    // The new plan expires with the old one. Repeated refreshes could otherwise keep an approval or a scheduled start
    // valid forever. But if a queued plan needs a second review, its reviewers get the full time.
    let has_inherited = !new.approvals.is_empty() || (new.start_by.is_some() && !old.is_queued());
    let is_exempt_from_review = old.is_queued() && old.approvals.is_empty();
    if (has_inherited || is_exempt_from_review) && now < old.plan.expires_at {
        Arc::make_mut(&mut new.plan).expires_at = new.plan.expires_at.min(old.plan.expires_at);
    }
    event
}

/// `start_by` is the user in whose name the leader starts a plan once it is approved. A plan with a failed check cannot
/// start, so it records that failure instead.
fn inherit_scheduled_start(new: &mut PlanRecord, old: &PlanRecord) {
    if old.start_by.is_none() {
        return;
    }
    match new.plan.list_failures().first() {
        None => new.start_by.clone_from(&old.start_by),
        Some(failure) => new.start_failure = Some(failure.clone()),
    }
}
