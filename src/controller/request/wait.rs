//! Words what a plan waits for. `state::course` decides that. Performs no I/O.
//!
//! The text of a [`Wait`] completes the sentence "The request waits for ...".

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Instant, MaintenanceTarget, Wait, WaitKind, plural};

use crate::controller::{Cluster, Course, Ending, Obstacle, Party, PlanRecord, Previous};
use crate::state::{NO_COMMON_WINDOW, PAST_DEADLINE};

impl Cluster {
    /// Returns what the plan of `record` waits for, or `None` if it makes progress or has ended.
    #[must_use]
    pub fn describe_wait(&self, record: &PlanRecord, course: &Course<'_>, now: Instant) -> Option<Wait> {
        let operator = |reason: String| WaitKind::Operator.with(format!("an operator, because {reason}"));
        let obstacle = match course {
            Course::Waits(obstacle, _) => obstacle,
            Course::Closes(Ending::Expired) => return Some(operator(PAST_DEADLINE.to_owned())),
            Course::Runs(_) | Course::Closes(_) | Course::HasEnded => return None,
        };
        Some(match obstacle {
            Obstacle::Refusal(reason) => {
                operator(format!("the start was refused, and is tried again only if the request is repeated: {reason}"))
            }
            Obstacle::FailedChecks(checks) => operator(format!("the plan cannot start: {}", checks.join("; "))),
            Obstacle::Stale(change) => operator(format!("the plan needs a refresh: {change}")),
            Obstacle::NoCommonWindow => {
                operator(format!("{NO_COMMON_WINDOW}: change the cluster's windows, or end the request"))
            }
            Obstacle::Review => WaitKind::Review.with(self.describe_review(record)),
            Obstacle::Start => WaitKind::Start.with("an operator to start it"),
            Obstacle::Resume => WaitKind::Operator.with("an operator to resume it"),
            Obstacle::Window(opens_at) => {
                let minutes = opens_at.since_ms(now).div_ceil(60_000);
                let (hours, minutes) = (minutes / 60, minutes % 60);
                WaitKind::Window.with(format!("its time window, which opens in {hours}h {minutes:02}m"))
            }
            Obstacle::Rollout(other) => wait_for_plan("the rollout of plan", other, " to end"),
            Obstacle::YieldingRollout(other) => wait_for_plan("the rollout of plan", other, " to stop"),
            Obstacle::Verdict(other) => wait_for_plan("the verification of plan", other, ""),
            Obstacle::EarlierPlan(other) => wait_for_plan("plan", other, ""),
            Obstacle::UrgentPlan(other) => wait_for_plan("the urgent plan", other, ""),
            Obstacle::Maintenance(maintenance) => {
                let subject = match &maintenance.key.target {
                    MaintenanceTarget::Node(id) if self.nodes.contains_key(id) => {
                        format!("node {}", self.nodes[id].value)
                    }
                    target => target.to_string(),
                };
                WaitKind::Maintenance.with(format!("the end of the maintenance of {subject}"))
            }
            Obstacle::FormerPrimary => {
                WaitKind::Maintenance.with("the end of a maintenance that has replaced a primary")
            }
            Obstacle::ReservedNode(conflict) => {
                WaitKind::Maintenance.with(format!("the end of a maintenance: {conflict}"))
            }
            Obstacle::Servers { reason, change: None } => WaitKind::Server.with(format!("the servers: {reason}")),
            Obstacle::Servers { reason, change: Some(change) } => WaitKind::Server
                .with(format!("the servers, because the plan needs a refresh ({change}), which fails: {reason}")),
            Obstacle::Cause(cause, party) => {
                let (kind, subject) = match party {
                    Party::Person => (WaitKind::Operator, "an operator"),
                    Party::Mover => (WaitKind::Mover, "a mover"),
                    Party::Server | Party::Controller => (WaitKind::Server, "a server"),
                };
                kind.with(format!("{subject}: {}", cause.message))
            }
        })
    }

    fn describe_review(&self, record: &PlanRecord) -> String {
        let missing = usize::from(record.plan.approvals_required).saturating_sub(record.approvals.len());
        let approvals = plural(missing.max(1), "approval");
        match self.explain_warnings(record).or_else(|| explain_second_review(record)) {
            Some(reason) => format!("{approvals}, because {reason}"),
            None => approvals,
        }
    }

    /// Returns why the leader has not approved the plan by itself, if that is because of its warnings.
    #[must_use]
    pub fn explain_warnings(&self, record: &PlanRecord) -> Option<String> {
        let codes: BTreeSet<&str> =
            self.list_warnings_for_person(record).into_iter().map(|check| check.name.as_str()).collect();
        let noun = if codes.len() == 1 { "warning" } else { "warnings" };
        (!codes.is_empty()).then(|| format!("only a person may accept the {noun} {}", Vec::from_iter(codes).join(", ")))
    }
}

/// Returns why the plan needs a review although an earlier plan of its request has had one.
fn explain_second_review(record: &PlanRecord) -> Option<String> {
    if let Some((approved, excess)) = &record.excess {
        return Some(format!("the cluster has changed since plan {approved} was approved, and this plan {excess}"));
    }
    match &record.derivation.previous {
        Some(Previous::Finished(id)) => Some(format!("it does what plan {id} has left undone")),
        _ => None,
    }
}

fn wait_for_plan(before: &str, other: &PlanRecord, after: &str) -> Wait {
    let id = &other.plan.id;
    Wait { plan: Some(id.clone()), ..WaitKind::Request.with(format!("{before} {id}{after}")) }
}
