//! Suggests what to do next with a plan, such as approving or starting it: as a command, or as a request of the API.

use slotkeeper_core::domain::{CheckLevel, Closure, FindingCode, PlanState};
use slotkeeper_core::wire::plan::{ActionKindView, PlanView};

/// Returns the suggested next commands, ready to paste. `global_flags` is empty, or has the flags that they need to
/// reach the same cluster, with a leading space before each, as in `--cluster cache`.
#[must_use]
pub fn next(plan: &PlanView, global_flags: &str) -> Vec<String> {
    let id = &plan.id;
    match plan.state {
        // No controller has stored an offline plan, so no command applies to it.
        PlanState::Proposed if plan.is_offline() => Vec::new(),
        // The plan treats a node as lost, but the node is running. `undrain` puts it back in service.
        PlanState::Proposed | PlanState::Approved if fails(plan, FindingCode::LostNodeRunning) => {
            vec![format!("Next: slotkeeper{global_flags} node undrain NODE    # for each lost node that is running")]
        }
        PlanState::Proposed | PlanState::Approved if needs_refresh(plan) => suggest_refresh(plan, global_flags),
        PlanState::Proposed => suggest_approval(plan, global_flags),
        PlanState::Approved if !plan.starts_on_approval => {
            vec![format!("Next: slotkeeper{global_flags} plan start {id}")]
        }
        state if state.is_rolling_out() && plan.needs_person => {
            vec![format!("Next: slotkeeper{global_flags} rollout resume {id}    # or rollout abort")]
        }
        state if state.can_act() => vec![format!("Next: slotkeeper{global_flags} rollout watch {id}")],
        PlanState::Closed(Closure::Superseded) => {
            plan.next.iter().map(|other| format!("Next: slotkeeper{global_flags} plan show {other}")).collect()
        }
        PlanState::Aborted => {
            let mut lines = vec![format!("To continue: slotkeeper{global_flags} plan refresh {id}")];
            if can_be_reverted(plan) {
                lines.push(format!("To undo: slotkeeper{global_flags} plan create --revert {id}"));
            }
            lines
        }
        state if state.is_complete() && plan.started_at.is_some() && can_be_reverted(plan) => {
            vec![format!("To undo: slotkeeper{global_flags} plan create --revert {id}")]
        }
        _ => Vec::new(),
    }
}

/// Suggests the next request to a reader of the API.
pub(super) fn next_request(plan: &PlanView, cluster: &str) -> String {
    let (method, resource) = match plan.state {
        PlanState::Proposed | PlanState::Approved if needs_refresh(plan) => ("POST", "refresh"),
        PlanState::Proposed => ("POST", "approvals"),
        PlanState::Approved => ("POST", "rollout"),
        PlanState::Running(_) | PlanState::Stopped(_) => ("GET", "outcome"),
        _ => return String::new(),
    };
    format!("Next: {method} /v1/clusters/{cluster}/plans/{}/{resource}\n", plan.id)
}

/// Returns whether the plan must be refreshed before it can start, because the cluster has changed since it was made or
/// a check has failed.
fn needs_refresh(plan: &PlanView) -> bool {
    !plan.freshness.fresh || plan.has_failed_checks()
}

fn suggest_refresh(plan: &PlanView, global_flags: &str) -> Vec<String> {
    let id = &plan.id;
    let refresh = format!("slotkeeper{global_flags} plan refresh {id}");
    // If a check failed because of the nodes' state, a refreshed plan would fail it too. Suggest
    // `slotkeeper check` first.
    if plan.freshness.fresh && fails_node_check(plan) {
        vec![
            format!("Next: slotkeeper{global_flags} check    # shows how to fix the nodes"),
            format!("      {refresh}"),
        ]
    } else {
        vec![format!("Next: {refresh}")]
    }
}

fn suggest_approval(plan: &PlanView, global_flags: &str) -> Vec<String> {
    let id = &plan.id;
    let mut acks = String::new();
    for check in plan.checks.iter().filter(|check| plan.awaits_ack(check)) {
        acks.extend([" --ack ", check.code.as_str()]);
    }
    vec![
        format!("Next: slotkeeper{global_flags} plan approve {id}{acks} \\"),
        format!("        --digest {}", plan.digest),
    ]
}

/// Returns whether the plan fails a check because a node is unreachable or has other drift. `slotkeeper check` then
/// shows what to do.
#[must_use]
pub fn fails_node_check(plan: &PlanView) -> bool {
    [FindingCode::Drift, FindingCode::Reachable].into_iter().any(|name| fails(plan, name))
}

/// Returns whether the plan's check `name` has failed.
fn fails(plan: &PlanView, name: FindingCode) -> bool {
    plan.checks.iter().any(|check| check.level == CheckLevel::Fail && check.code == name)
}

/// Returns whether `plan create --revert` has at least one action to undo. A revert is a new plan that undoes an ended
/// one, whereas a rollback undoes a plan that is still running. A revert never undoes joins or assignments.
fn can_be_reverted(plan: &PlanView) -> bool {
    use ActionKindView::{MoveSlots, Promote, SetReplicaOf};
    let removes_nodes = !plan.intent.remove.is_empty()
        || plan.actions.iter().any(|action| matches!(action.kind, ActionKindView::Remove { .. }));
    // A removal is final. It runs last, so an aborted plan may not have reached it.
    if removes_nodes && plan.state != PlanState::Aborted {
        return false;
    }
    plan.actions.iter().any(|action| matches!(action.kind, MoveSlots { .. } | Promote { .. } | SetReplicaOf { .. }))
}
