//! Records a cluster's problems.
//!
//! The leader can propose a plan to end a problem. If a person rejects or stops that plan, the problem is marked as
//! *declined*, and the leader does not propose the plan again.

use slotkeeper_core::domain::{Check, HealthStatus, NodeState, PlanId, Rejection, Remedy};

use super::{Context, Outcome, rollout};
use crate::state::{AuditEvent, Cluster, Edit, LastingProblem, PROBLEMS_MAX, ProblemSubject, RequestKind, Switchover};

const OBSTACLE_CHARS_MAX: usize = 500;

/// Adds or updates the problems in `found`, and removes those in `ended`. A repeated report changes nothing. A subject
/// identifies a problem across reports, even if its finding changes.
pub(super) fn report_problems(
    cluster: &mut Cluster,
    context: &Context<'_>,
    found: &[(ProblemSubject, Check)],
    ended: &[ProblemSubject],
) -> Result<Outcome, Rejection> {
    let mut audit = Vec::new();
    for problem in cluster.problems.extract_if(.., |problem| ended.contains(&problem.subject)) {
        audit.push(AuditEvent::ProblemEnded { finding: problem.first_text });
    }
    for (subject, finding) in found {
        let has_room = cluster.problems.len() < PROBLEMS_MAX;
        match cluster.problems.iter_mut().find(|problem| problem.subject == *subject) {
            Some(known) if known.finding != *finding => {
                // Another kind of finding leads to another plan, which no operator has declined yet.
                if known.finding.name != finding.name {
                    known.is_declined = false;
                }
                known.finding = finding.clone();
                known.obstacle = None;
                audit.push(AuditEvent::ProblemChanged);
            }
            None if has_room => {
                audit.push(AuditEvent::ProblemBegan { finding: finding.text.clone() });
                cluster.problems.push(LastingProblem {
                    subject: subject.clone(),
                    finding: finding.clone(),
                    first_text: finding.text.clone(),
                    since: context.now,
                    is_declined: false,
                    obstacle: None,
                });
            }
            // The problem is unchanged, or the list is full.
            _ => {}
        }
    }
    raise_urgency(cluster);
    let mut outcome = Outcome { audit, ..Outcome::default() };
    // The absence of a node can make another the last replica of its shard.
    if let Some(active) = cluster.active.clone() {
        if cluster.plans[&active].is_blocked_by_new_risk() {
            outcome.append(rollout::retry(cluster, context, &active)?);
        } else {
            outcome.audit.extend(rollout::stop_for_new_risk(cluster, &active)?);
        }
    }
    Ok(outcome)
}

/// A waiting switchover ends an outage once the primary that it replaces is down.
fn raise_urgency(cluster: &mut Cluster) {
    let mut plans = Vec::new();
    for open in cluster.open_plans().filter(|open| open.is_urgent && !open.ends_outage) {
        let replaces_dead_primary = open
            .effects()
            .promotions
            .values()
            .any(|(from, to)| cluster.is_absent(from) && cluster.nodes.contains_key(to));
        if replaces_dead_primary {
            plans.push(open.plan.id.clone());
        }
    }
    for id in &plans {
        cluster.record_mut(id).expect("the plan is open").ends_outage = true;
    }
}

/// Records why the leader cannot plan the remedy of the problem about `subject`, if that still exists.
pub(super) fn explain(cluster: &mut Cluster, subject: &ProblemSubject, obstacle: Option<&str>) -> Outcome {
    let Some(problem) = cluster.problems.iter_mut().find(|problem| problem.subject == *subject) else {
        return Outcome::default();
    };
    problem.obstacle = obstacle.map(|text| text.chars().take(OBSTACLE_CHARS_MAX).collect());
    Outcome { audit: vec![AuditEvent::ProblemChanged], ..Outcome::default() }
}

/// Called when `context.by` rejects or stops plan `id`. Marks the problems as declined if a person has done that to a
/// plan of the leader.
pub(super) fn note_refusal(cluster: &mut Cluster, context: &Context<'_>, id: &PlanId) {
    let record = &cluster.plans[id];
    let is_refused_by_person = !context.by.principal.is_system();
    let is_leader_plan = record.plan.author.is_system();
    if !is_refused_by_person || !is_leader_plan {
        return;
    }
    // One repair fixes all problems that call for a repair, so refusing it declines them all. The same holds for a
    // switchover. Refusing any other plan, such as a removal or a rebalance, declines all other problems.
    let is_repair = record.request.is_repair();
    let is_switchover = record.request.kind == RequestKind::Switchover(Switchover::Balance);
    for problem in &mut cluster.problems {
        let calls_for_switchover = problem.finding.remedy.as_deref() == Some(&Remedy::BalancePrimaries);
        if problem.calls_for_repair() == is_repair && calls_for_switchover == is_switchover {
            problem.is_declined = true;
        }
    }
    // The leader can propose to declare a dead cache or worker node lost before 30 s have passed. There is no problem
    // to mark yet, so the node's health record keeps the refusal.
    for edit in record.edits.iter() {
        if let Edit::SetState { node, to: NodeState::Lost, .. } = edit
            && let Some(health) = cluster.health.get_mut(node)
            && health.status != HealthStatus::Healthy
        {
            health.is_declined = true;
        }
    }
}
