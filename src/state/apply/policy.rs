//! Checks a plan against the *policy* of its cluster: the settings that say how many approvals a plan needs, and how
//! fast it may move slots.
//!
//! A plan carries its own review rules and limits, which may be stricter than the policy but never looser. The check
//! runs when the plan is proposed, approved and started, because the policy can change in between.

use slotkeeper_core::domain::{Limits, PlanState, Rejection, are_within};

use crate::state::{Cluster, PlanRecord};

/// The most approvals that a plan can require.
const APPROVALS_MAX: u8 = 2;

/// Checks that the plan of `record` is at least as strict as the cluster's policy.
pub(super) fn check_policy(cluster: &Cluster, record: &PlanRecord) -> Result<(), Rejection> {
    let plan = &record.plan;
    let policy = &cluster.policy;
    let limits = Limits { windows: record.ordinary_windows().to_vec(), ..plan.limits.clone() };
    check_limits(&limits, &policy.limits)?;

    let effects = record.effects();
    let requires_too_few = plan.approvals_required < policy.approvals && !cluster.is_small(&effects);
    if plan.approvals_required > APPROVALS_MAX || requires_too_few {
        let reason = format!("is {}, but the policy requires {}", plan.approvals_required, policy.approvals);
        return Err(Rejection::invalid("approvals_required", &reason));
    }
    if plan.author_may_approve && !policy.author_may_approve {
        return Err(Rejection::invalid("author_may_approve", &"the policy does not allow it"));
    }
    if plan.tokens_may_approve && !policy.tokens_may_approve {
        return Err(Rejection::invalid("tokens_may_approve", &"the policy does not allow it"));
    }

    if record.state == PlanState::Approved && record.approvals.is_empty() && !cluster.is_exempt(plan, &effects) {
        return Err(Rejection::conflict("it was approved automatically, but now requires an approval"));
    }
    Ok(())
}

/// Checks that no limit of a plan is looser than that of the policy.
fn check_limits(limits: &Limits, policy: &Limits) -> Result<(), Rejection> {
    let field = |name: &str| format!("limits.{name}");
    limits.validate().map_err(|invalid| Rejection::invalid(&field(invalid.what), &invalid.reason))?;
    let bounds = [
        ("moves_per_source", Some(limits.moves_per_source.into()), Some(policy.moves_per_source.into())),
        ("moves_per_target", Some(limits.moves_per_target.into()), Some(policy.moves_per_target.into())),
        ("slots_per_move", Some(limits.slots_per_move.into()), Some(policy.slots_per_move.into())),
        ("slots_per_second", limits.slots_per_second.map(u64::from), policy.slots_per_second.map(u64::from)),
        ("bytes_per_second", limits.bytes_per_second, policy.bytes_per_second),
    ];
    for (name, requested, limit) in bounds {
        // `None` means that there is no limit.
        if let Some(limit) = limit
            && requested.is_none_or(|requested| requested > limit)
        {
            return Err(Rejection::invalid(&field(name), &format!("exceeds the policy limit of {limit}")));
        }
    }
    // The pace sets the size of `MIGRATE` batches: `Gentle` < `Normal` < `Fast`.
    if limits.pace > policy.pace {
        let reason = format!("exceeds the policy limit of {}; raise the cluster's pace first", policy.pace.as_str());
        return Err(Rejection::invalid(&field("pace"), &reason));
    }
    // The windows are the times at which the plan may begin its actions.
    if !are_within(&limits.windows, &policy.windows) {
        return Err(Rejection::invalid(&field("windows"), &"must lie within the policy's windows"));
    }
    Ok(())
}
