//! Grants approvals. [`grant`] is the only function that makes a plan approved, and it decides from the plan's
//! [`Effects`]. A plan is approved on one of these grounds:
//!
//! | Ground | Covers |
//! |---|---|
//! | Review | The plan that enough people have approved, and each refresh whose effects lie within it |
//! | Roll | The later switchovers of a rolling restart whose first plan was reviewed |
//! | Policy | A user's plan without risks, if the policy requires no review for its size |
//! | Healing | The leader's harmless repairs, failovers and returns (`healing`) |

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Actor, Instant, Plan, PlanState, PlanVerb};

use super::review::applies_to;
use super::{healing, roll};
use crate::state::effects::is_exposure_within;
use crate::state::{Approval, AuditEvent, Cluster, Edit, Effects, Excess, PlanRecord};

/// Approves the proposed plan of `record` if it has a ground. `cluster` is the present state, without the changes of
/// the plan. Returns the event for the audit log if the ground is a roll or healing.
pub(super) fn grant(cluster: &Cluster, record: &mut PlanRecord, now: Instant) -> Option<AuditEvent> {
    if record.state != PlanState::Proposed || !record.plan.list_failures().is_empty() {
        return None;
    }
    let effects = record.effects();
    // A plan that requires no approval can still have a risk to acknowledge. It then takes one.
    let is_reviewed = record.approvals.len() >= usize::from(record.plan.approvals_required.max(1));

    let mut event = None;
    if is_reviewed || cluster.is_exempt(&record.plan, &effects) {
        // The plan needs no further approval.
    } else if let Some(roll) = roll::find_covering_roll(cluster, &record.plan, &effects, now) {
        record.approvals = select_approvals(&record.plan, &roll.approvals);
        event = Some(AuditEvent::RollContinued { reviewed: roll.reviewed.id.clone() });
    } else if healing::is_covered(cluster, record, &effects) {
        let leader = if record.plan.author.is_system() { record.start_by.clone() } else { None };
        let leader = leader.unwrap_or_else(|| Actor::system("healing"));
        record.approvals.push(Approval { by: leader.principal.clone(), at: now, digest: record.digest });
        // No operator is waiting to start a plan that no person has seen.
        record.start_by = Some(leader);
        event = Some(AuditEvent::LeaderApproved);
    } else {
        return None;
    }
    record.state = record.state.after(PlanVerb::Approve).expect("the plan is proposed");
    event
}

/// Gives the refresh `new` the approvals that people have given to `old`, if they cover it, and otherwise notes why
/// they do not. Returns the event for the audit log if there were any to give.
pub(super) fn carry_over(new: &mut PlanRecord, old: &PlanRecord) -> Option<AuditEvent> {
    let approvals = select_approvals(&new.plan, &old.approvals);
    if approvals.is_empty() {
        // The plan that was approved may be an earlier one.
        new.excess.clone_from(&old.excess);
        return None;
    }
    let mut exposures = new.exposures.iter();
    let is_more_exposed = exposures.any(|(shard, exposure)| !is_exposure_within(&old.exposures, shard, *exposure));
    let excess = new.effects().find_excess(&old.effects()).or(is_more_exposed.then_some(Excess::Risk));
    if let Some(excess) = excess {
        new.excess = Some((old.plan.id.clone(), excess));
        return None;
    }
    new.approvals = approvals;
    new.acks = old.acks.iter().filter(|ack| applies_to(ack, &new.plan)).cloned().collect::<BTreeSet<_>>();
    Some(AuditEvent::ApprovalsCarriedOver { reviewed: old.plan.id.clone() })
}

/// Returns those of `approvals`, which were given for an earlier plan, that count for `plan`. The leader judges each
/// plan again, so its own never do.
pub(super) fn select_approvals(plan: &Plan, approvals: &[Approval]) -> Vec<Approval> {
    let counts =
        |approval: &&Approval| !approval.by.is_system() && plan.approval_rules().check(&approval.by, []).is_ok();
    approvals.iter().filter(counts).cloned().collect()
}

impl Cluster {
    /// Returns the number of approvals that the policy requires for `plan`, which has `effects`.
    #[must_use]
    pub fn count_required_approvals(&self, plan: &Plan, effects: &Effects<'_>) -> u8 {
        if plan.author.is_system() {
            // Otherwise the leader would change the cluster unattended. Only the setting `healing` may allow that.
            self.policy.approvals.max(1)
        } else if self.is_small(effects) {
            0
        } else {
            self.policy.approvals
        }
    }

    /// Returns whether the policy lets a user's plan run without any approval.
    pub(super) fn is_exempt(&self, plan: &Plan, effects: &Effects<'_>) -> bool {
        let needs_none = plan.approvals_required == 0 || self.is_small(effects);
        needs_none && effects.risks.is_empty() && !plan.author.is_system()
    }

    /// Returns whether a plan takes no risk, and is within the policy's `auto_approve_max_slots`.
    pub(super) fn is_small(&self, effects: &Effects<'_>) -> bool {
        // A new address could redirect clients to any host.
        if effects.edits.iter().any(|edit| matches!(edit, Edit::SetAddress { .. })) {
            return false;
        }
        if effects.is_trivial() {
            return true;
        }
        // Unless the driver can query the nodes to verify a replica, a promotion could redirect a shard to any host.
        let promotes_unverified = !effects.promotions.is_empty() && !self.driver.capabilities().observes_nodes;
        let is_within_limit =
            self.policy.auto_approve_max_slots.is_some_and(|limit| effects.count_slots() <= limit as usize);
        is_within_limit && !promotes_unverified && effects.risks.is_empty()
    }
}
