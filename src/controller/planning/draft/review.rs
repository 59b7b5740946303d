//! Determines what the review of a plan involves: the results of its checks, and what an approval covers.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Check, Finding, FindingCode, Goal, Limits, Plan, PlanBody};
use slotkeeper_planner::{self as planner, Facts, Input, ReviewInput};

use crate::controller::Cluster;
use crate::controller::planning::recovery;
use crate::controller::planning::scope::MoveScope;
use crate::controller::planning::task::{Strategy, Task};

/// Runs the review checks on `body`, and leaves out the results that do not concern this plan.
pub(super) fn run_checks(
    cluster: &Cluster,
    input: Input<'_>,
    task: &Task,
    scope: &MoveScope,
    body: &PlanBody,
    limits: &Limits,
    facts: Option<&Facts>,
) -> Vec<Check> {
    if body.actions.is_empty() {
        return Vec::new();
    }
    let nodes: BTreeMap<_, _> = cluster.nodes.iter().map(|(id, node)| (id, &node.value)).collect();
    let mut checks = planner::checks(&ReviewInput {
        input,
        nodes: &nodes,
        // The number of slot ranges that an earlier rollout is still migrating.
        moving: cluster.moving.len(),
        notes: scope.note.as_slice(),
        driver: cluster.driver,
        body,
        goal: scope.goal.unwrap_or(Goal::EXACT_BALANCE),
        limits,
        reverts: task.strategy.reverted_plan().is_some(),
        plain_keys: cluster.policy.plain_keys,
        probe: cluster.policy.health.probe,
        returning: &cluster.returning_nodes(),
        facts,
    });
    checks.retain(|check| is_relevant(&task.strategy, check.name));
    let interrupts_rollout = cluster.has_rollout();
    if interrupts_rollout || task.strategy.is_failover() {
        // Uneven and half-drained shards are the work that other rollouts have left to do.
        checks.retain(|check| !matches!(check.name, FindingCode::OffBalance | FindingCode::NotEmptied));
    }
    let has_later_moves = body.has_moves() && !cluster.driver.capabilities().runs_at_once;
    let ignores_time_windows = !task.follows_rollout && cluster.is_urgent(body) && !has_later_moves;
    if ignores_time_windows {
        checks.retain(|check| check.name != FindingCode::TimeWindows);
    }
    if let Some(facts) = facts
        && task.strategy.repairs()
    {
        checks.extend(recovery::describe_faults(cluster, facts));
    }
    checks
}

/// Returns whether a check is about something that a plan with this strategy can change. For example, a repair cannot
/// give a shard a second node.
const fn is_relevant(strategy: &Strategy, check: FindingCode) -> bool {
    match check {
        FindingCode::NotEmptied | FindingCode::SingleNodeShard | FindingCode::ZoneSingle | FindingCode::HostSingle => {
            !matches!(strategy, Strategy::Repair { .. } | Strategy::CleanUp { .. } | Strategy::Switchover(_))
        }
        FindingCode::OffBalance => !matches!(strategy, Strategy::Recovery { .. } | Strategy::MoveSlots(_)),
        _ => true,
    }
}

/// Adapts `plan` to a roll, which restarts every node under one approval.
pub(super) fn add_to_roll(plan: &mut Plan, roll: &str) {
    // This check warns that the former primary runs an older version, and could not load a full copy from the promoted
    // replica. A roll upgrades the former primary next, so the warning does not apply.
    plan.checks.retain(|check| check.name != FindingCode::DataFormat);
    // The approval of this plan also covers the later switchovers of the roll, and the reviewers must see that.
    if plan.approvals_required > 0 {
        plan.intent.roll = Some(roll.to_owned());
        let nodes = plan.nodes.values().flatten().count() - plan.body.removed_nodes().count();
        let finding = Finding::CoversRoll { author: Box::new(plan.author.clone()), nodes };
        plan.checks.push(finding.into());
    }
}
