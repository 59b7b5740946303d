//! Applies the Raft commands for the review of a plan: its approval, its rejection or withdrawal, and its start on
//! approval. Each function returns the `Outcome` of its command, or a `Rejection`. `context.by` is the submitter of the
//! command.
//!
//! This module also records the verdict, with a `Shortfall` for each reason why the request is not fulfilled.
//!
//! An approval names the plan's digest, and acknowledges the risks that the plan's checks have named. The plan is
//! approved once it has the required number of approvals.
//!
//! A user can ask for an open plan to start as soon as it is approved. The leader then starts it in that user's
//! name.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{
    Ack, Digest, Ineligibility, Plan, PlanId, PlanState, PlanVerb, Principal, Rejection, Shortfall,
};

use super::staleness::{check_startable, invalid_plan_state};
use super::{Context, Outcome, approval, problems};
use crate::state::{Approval, AuditEvent, Cluster, CommandReceipt, PlanClosure, PlanRecord, VERSION_18};

/// Maximum stored length of the reason why a start has failed or is delayed.
const FAILURE_CHARS_MAX: usize = 1024;

/// The decision that closes a plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    /// A reviewer has refused the plan.
    Rejected,
    /// The plan is no longer wanted.
    Withdrawn,
}

/// Adds the approval of the submitter to a proposed plan.
pub(super) fn approve(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    digest: Digest,
    acks: &BTreeSet<Ack>,
) -> Result<Outcome, Rejection> {
    let record = cluster.record(id)?;
    if record.state() != PlanState::Proposed {
        return Err(invalid_plan_state(id, record.state(), "approve"));
    }
    if record.digest != digest {
        return Err(Rejection::DigestMismatch { plan: id.to_string(), actual: record.digest.to_string() });
    }
    let plan = &record.plan;
    check_approver(record, &context.by.principal)?;
    // A plan could never start if it has expired, has a failed check, or is stale.
    check_startable(cluster, record, context.now, "approve")?;
    // A second approver need not repeat the acks of the first.
    let mut all_acks = record.acks.clone();
    all_acks.extend(acks.iter().cloned());
    check_acks(plan, &all_acks)?;

    let mut record = PlanRecord::clone(record);
    record.acks = all_acks;
    record.approvals.push(Approval { by: context.by.principal.clone(), at: context.now, digest });
    let given = record.approvals.len();
    let needed = record.plan.approvals_required;
    approval::grant(cluster, &mut record, context);
    *cluster.record_mut(id)? = record;

    // A plan that requires 0 approvals can still be proposed, for example because it has a risk to acknowledge. It then
    // takes one approval.
    let event = AuditEvent::PlanApproved { approvals: given, required: needed.max(1), acks: acks.clone(), digest };
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Checks that the plan's review rules allow `approver` to give its next approval.
fn check_approver(record: &PlanRecord, approver: &Principal) -> Result<(), Rejection> {
    let earlier = record.approvals.iter().map(|approval| &approval.by);
    let Err(ineligibility) = record.plan.approval_rules().check(approver, earlier) else { return Ok(()) };
    let (plan, who, author) = (record.plan.id.to_string(), approver.describe(), &record.plan.author);
    let reason = match ineligibility {
        Ineligibility::Author if approver.is(author) => return Err(Rejection::SelfApproval { plan, author: who }),
        // A token counts as the person who has created it.
        Ineligibility::Author => format!("the author, {}, counts as the same person", author.describe()),
        Ineligibility::Repeated(other) => format!("it already has the approval of {}", other.describe()),
        Ineligibility::Token => "the policy requires a person who has signed in with the identity provider".to_owned(),
    };
    Err(Rejection::ApprovalRefused { plan, who, reason })
}

/// Checks the approvers' acknowledgements. Every entry of `acks` must be `hidden-keys` or one of the plan's checks,
/// and every check that requires acknowledgement must be listed.
fn check_acks(plan: &Plan, acks: &BTreeSet<Ack>) -> Result<(), Rejection> {
    if let Some(ack) = acks.iter().find(|ack| !applies_to(ack, plan)) {
        return Err(Rejection::invalid("acks", &format!("plan {} has no check \"{ack}\"", plan.id)));
    }
    let missing: Vec<Ack> = plan.required_acks().filter(|ack| !acks.contains(ack)).collect();
    if missing.is_empty() {
        Ok(())
    } else {
        Err(Rejection::AcknowledgementMissing { plan: plan.id.to_string(), missing })
    }
}

/// Returns whether an approver of `plan` may give `ack`.
///
/// `hidden-keys` belongs to no check, and is always allowed. Suppose that `MIGRATE` has moved half of a slot's keys and
/// cannot continue. This ack lets the rollout move those keys back, although clients miss them until they are back.
pub(super) fn applies_to(ack: &Ack, plan: &Plan) -> bool {
    *ack == Ack::HiddenKeys || matches!(ack, Ack::Check(name) if plan.has_check(*name))
}

/// Records the verdict on the request of plan `id`, which is fulfilled if there are no `shortfalls`. The leader can
/// also end a request whose plan has not run. That plan is then no longer needed, and ends without a rollout.
pub(super) fn conclude(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    shortfalls: &[Shortfall],
) -> Result<Outcome, Rejection> {
    let mut audit = Vec::new();
    // A plan awaits its verdict after its rollout has succeeded. Any other must be open.
    let record = cluster.record_mut(id)?;
    let state = record.state();
    record.conclude(shortfalls.to_vec())?;
    if state.is_open() {
        let reason = Some("the plan is no longer needed".to_owned());
        record.ended = Some(PlanClosure { by: context.by.principal.clone(), at: context.now, reason });
        problems::note_refusal(cluster, context, id);
        audit.push(AuditEvent::PlanObsolete { plan: id.clone() });
    }
    audit.push(match shortfalls.first() {
        None => AuditEvent::RequestFulfilled,
        Some(first) => AuditEvent::RequestUnfulfilled { reason: first.message.clone() },
    });
    Ok(plan_outcome(cluster, id, audit))
}

/// Rejects or withdraws a plan.
pub(super) fn end(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    decision: Decision,
) -> Result<Outcome, Rejection> {
    let (verb, name, event) = match decision {
        Decision::Rejected => (PlanVerb::Reject, "reject", AuditEvent::PlanRejected),
        Decision::Withdrawn => (PlanVerb::Withdraw, "withdraw", AuditEvent::PlanWithdrawn),
    };
    let record = cluster.record_mut(id)?;
    record.change_state(verb, name)?;
    let reason = context.reason.map(str::to_owned);
    record.ended = Some(PlanClosure { by: context.by.principal.clone(), at: context.now, reason });
    // The leader proposes plans by itself, for example to repair a fault. If a person has closed such a plan, the
    // leader must not propose it again.
    problems::note_refusal(cluster, context, id);
    Ok(plan_outcome(cluster, id, vec![event]))
}

/// Has the plan start in the submitter's name once it is approved.
pub(super) fn schedule_start(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) -> Result<Outcome, Rejection> {
    let record = cluster.record_mut(id)?;
    if !record.is_open() {
        return Err(invalid_plan_state(id, record.state(), "start"));
    }
    record.schedule_start(context.by.clone());
    Ok(plan_outcome(cluster, id, vec![AuditEvent::StartScheduled { failure: None }]))
}

/// Leaves a plan to an operator, because the leader's attempts to start it have failed.
pub(super) fn give_up_start(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    failure: &str,
) -> Result<Outcome, Rejection> {
    let deadline = context.now.plus_ms(cluster.policy.ttl_ms);
    let record = cluster.record_mut(id)?;
    // The time in the queue was not the operator's, who now gets as much as for a new plan.
    if record.is_queued() && context.version >= VERSION_18 {
        Arc::make_mut(&mut record.plan).expires_at = deadline;
    }
    cancel_start(cluster, id, failure)
}

/// Cancels the scheduled start of a plan, and records why.
pub(super) fn cancel_start(cluster: &mut Cluster, id: &PlanId, failure: &str) -> Result<Outcome, Rejection> {
    let record = cluster.record_mut(id)?;
    // A plan that has started counts too, because its follow-up would start in the same name.
    if !record.is_open() && record.starter().is_none() {
        return Err(invalid_plan_state(id, record.state(), "start"));
    }
    let failure: String = failure.chars().take(FAILURE_CHARS_MAX).collect();
    record.refuse_start(failure.clone());
    Ok(plan_outcome(cluster, id, vec![AuditEvent::StartScheduled { failure: Some(failure) }]))
}

/// Records why the leader cannot start a queued plan yet.
pub(super) fn delay_start(cluster: &mut Cluster, id: &PlanId, reason: &str) -> Result<Outcome, Rejection> {
    let record = cluster.record_mut(id)?;
    if !record.is_queued() {
        return Err(invalid_plan_state(id, record.state(), "start"));
    }
    let reason: String = reason.chars().take(FAILURE_CHARS_MAX).collect();
    record.delay_start(reason.clone());
    Ok(plan_outcome(cluster, id, vec![AuditEvent::StartDelayed { reason }]))
}

/// Builds the outcome of a command that changed a plan.
pub(super) fn plan_outcome(cluster: &Cluster, id: &PlanId, audit: Vec<AuditEvent>) -> Outcome {
    Outcome {
        subject: Some(id.to_string()),
        audit,
        receipt: CommandReceipt { plan: Some(id.clone()), ..CommandReceipt::default() },
        events: vec![cluster.plan_changed(id)],
        ..Outcome::default()
    }
}
