//! Checks a plan against the *policy* of its cluster: the settings that say how many approvals a plan needs, and how
//! fast it may move slots.
//!
//! A plan carries its own review rules and limits, which may be stricter than the policy but never looser. The check
//! runs when the plan is proposed, approved and started, because the policy can change in between.

use slotkeeper_core::domain::{CheckLevel, Limits, Plan, PlanBody, Rejection, are_within};

use crate::state::Cluster;

/// The most approvals that a plan can require.
const APPROVALS_MAX: u8 = 2;

impl Cluster {
    /// Returns whether the policy finds a plan small enough to need no approval.
    #[must_use]
    pub fn is_small_plan(&self, body: &PlanBody) -> bool {
        self.policy.is_small(body, self.driver, |node| self.shards.containing(node))
    }
}

/// Checks that `plan` is at least as strict as the cluster's policy. Returns `true` if it needs no approval.
pub(super) fn check_policy(cluster: &Cluster, plan: &Plan) -> Result<bool, Rejection> {
    let policy = &cluster.policy;
    // Some plans gain nothing from small actions, such as the first assignment of slots in a new Redis cluster.
    let slots_per_move = if plan.body.allows_large_actions(cluster.driver) {
        Limits::SLOTS_PER_MOVE_MAX
    } else {
        policy.limits.slots_per_move
    };
    check_limits(&plan.limits, &Limits { slots_per_move, ..policy.limits.clone() })?;

    let has_risk_to_acknowledge = plan.checks.iter().any(|check| check.needs_ack);
    let is_exempt_as_small = cluster.is_small_plan(&plan.body) && !has_risk_to_acknowledge;
    let requires_too_few = plan.approvals_required < policy.approvals && !is_exempt_as_small;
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

    // The leader's own plans start as soon as they are approved. If the policy's exemptions applied to them, the leader
    // would change the cluster unattended. Only the setting `healing` may allow that.
    if plan.author.is_system() {
        return Ok(false);
    }
    if has_risk_to_acknowledge || plan.checks.iter().any(|check| check.level == CheckLevel::Fail) {
        return Ok(false);
    }
    Ok(plan.approvals_required == 0 || is_exempt_as_small)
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
