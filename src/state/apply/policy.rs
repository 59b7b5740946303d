//! Checks a plan against the cluster policy when it is proposed, approved and started.

use slotkeeper_core::domain::{CheckLevel, Limits, Plan, PlanBody, Rejection, are_within};

use crate::state::Cluster;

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
    let slots_per_move = if plan.body.allows_large_actions(cluster.driver) {
        Limits::SLOTS_PER_MOVE_MAX
    } else {
        policy.limits.slots_per_move
    };
    check_limits(&plan.limits, &Limits { slots_per_move, ..policy.limits.clone() })?;
    let clean = plan.checks.iter().all(|check| !check.needs_ack && check.level != CheckLevel::Fail);
    let small = cluster.is_small_plan(&plan.body) && !plan.checks.iter().any(|check| check.needs_ack);
    if plan.approvals_required > 2 || (plan.approvals_required < policy.approvals && !small) {
        let reason = format!("is {}, but the policy requires {}", plan.approvals_required, policy.approvals);
        return Err(Rejection::invalid("approvals_required", &reason));
    }
    if plan.author_may_approve && !policy.author_may_approve {
        return Err(Rejection::invalid("author_may_approve", &"the policy does not allow it"));
    }
    if plan.tokens_may_approve && !policy.tokens_may_approve {
        return Err(Rejection::invalid("tokens_may_approve", &"the policy does not allow it"));
    }
    // A plan of the leader starts on approval, so only the setting `healing` may waive its review.
    Ok(clean && !plan.author.is_system() && (plan.approvals_required == 0 || small))
}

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
        if let Some(limit) = limit.filter(|&limit| requested.is_none_or(|requested| requested > limit)) {
            return Err(Rejection::invalid(&field(name), &format!("exceeds the policy limit of {limit}")));
        }
    }
    if limits.pace > policy.pace {
        let reason = format!("exceeds the policy limit of {}; raise the cluster's pace first", policy.pace.as_str());
        return Err(Rejection::invalid(&field("pace"), &reason));
    }
    if !are_within(&limits.windows, &policy.windows) {
        return Err(Rejection::invalid(&field("windows"), &"must lie within the policy's windows"));
    }
    Ok(())
}
