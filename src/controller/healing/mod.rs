//! Records the problems of a cluster that last, and proposes plans that end them.
//!
//! Each finding has a *subject*: a node, the memory or the redundancy of a shard, another standing risk, or the cluster
//! as a whole. A subject has at most one finding at a time. [`Treatment`] lists the remedies that the leader can plan
//! by itself. Any other needs a person.
//!
//! The executor runs one [`Healer`] per cluster while this member is the Raft leader. Once per second, it takes these
//! steps:
//!
//! 1. Get the present findings (`checkup`).
//! 2. Commit the problems that have begun or ended (`tracker`).
//! 3. Withdraw the leader's open plans that it would not ask for now.
//! 4. Ask for the remedy of the most urgent problem. Repeated `attempts` back off.
//!
//! The healer only decides what to ask for. The queue starts, refreshes and gives up its plans.
//!
//! The cluster's setting `healing` decides what follows. With `report` the leader proposes nothing, with `propose` a
//! person must approve, and with `automatic` the state machine approves harmless plans (`state::apply::approval`).
//!
//! Steps 3 and 4 apply only to Redis Cluster. The failover of a cache or a worker cannot wait for a grace period, so
//! `probes_and_failover` proposes it.

mod attempts;
pub(super) mod checkup;
mod tracker;

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{
    Activity, ClusterName, FindingCode, Goal, HealingMode, LoadMetric, PlanState, Remedy, Tolerance,
};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::attempts::{Attempts, Situation, SituationChange};
use self::checkup::{Checkup, Restraint};
pub use self::tracker::Treatment;
use self::tracker::{ProblemTracker, ProblemUpdate};
use super::{
    Caller, Cluster, ControlError, Controller, LastingProblem, Op, Patch, PlanRecord, ProblemSubject, Repair, Request,
    RequestKind, Submission, Switchover,
};

const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// The text of a finding becomes the reason of its plan, and is cut to this length.
const REASON_CHARS_MAX: usize = 240;

/// Watches over one cluster. Runs on the leader for one Raft term.
pub struct Healer {
    controller: Controller,
    cluster: ClusterName,
    term: u64,
    started: Instant,
    tracker: ProblemTracker,
    attempts: Attempts,
}

impl Healer {
    /// Creates a healer that records problems only in `term`.
    #[must_use]
    pub fn new(controller: Controller, cluster: ClusterName, term: u64) -> Self {
        let started = Instant::now();
        Self {
            controller,
            cluster,
            term,
            started,
            tracker: ProblemTracker::default(),
            attempts: Attempts::new(started),
        }
    }

    /// Runs until the cluster is deleted or the future is dropped.
    pub async fn run(mut self) {
        let mut last_error = None;
        while let Ok(cluster) = self.controller.cluster(&self.cluster) {
            let error = Box::pin(self.run_round(&cluster)).await.err().map(|error| error.to_string());
            // An error that repeats in every round is logged only once.
            if let Some(message) = &error
                && error != last_error
            {
                warn!(cluster = %self.cluster, error = message, "could not heal the cluster; retrying");
            }
            last_error = error;
            sleep(ROUND_INTERVAL).await;
        }
    }

    async fn run_round(&mut self, cluster: &Cluster) -> Result<(), ControlError> {
        // Another task polls the nodes of a Redis Cluster and makes the checkup. Other clusters, and one whose nodes
        // have all yet to join, have only health probes.
        let has_joined_nodes = cluster.nodes.len() > cluster.unjoined.len();
        let is_surveyed = cluster.driver.capabilities().observes_nodes && has_joined_nodes;
        let checkup = if is_surveyed {
            let Some(checkup) = self.controller.observer().observed().checkup(&self.cluster) else { return Ok(()) };
            checkup
        } else {
            Arc::new(Checkup::of_probes(cluster))
        };
        self.record_problems(cluster, &checkup).await?;
        // A leader that misses most primaries may itself be cut off, so it neither proposes nor ends a plan.
        let may_be_cut_off = checkup.restraint == Some(Restraint::PartialView);
        if !is_surveyed {
            return Ok(());
        }

        let cluster = self.controller.cluster(&self.cluster)?;
        for own in list_own_plans(&cluster).filter(|own| own.is_open() && !may_be_cut_off) {
            if let Some(reason) = Box::pin(self.find_reason_to_withdraw(&cluster, &checkup, own)).await {
                let op = Op::Withdraw { cluster: self.cluster.clone(), plan: own.plan.id.clone() };
                return self.submit(Some(reason), op).await;
            }
        }
        Box::pin(self.propose_if_due(&cluster, &checkup)).await
    }

    async fn record_problems(&mut self, cluster: &Cluster, checkup: &Checkup) -> Result<(), ControlError> {
        let ProblemUpdate { mut found, ended } =
            self.tracker.record(checkup, &cluster.problems, self.started.elapsed());
        // A partly upgraded group would refuse the whole report because of one subject that it cannot store.
        found.retain(|(subject, _)| subject.version() <= self.controller.inner.group.feature_level());
        if found.is_empty() && ended.is_empty() {
            return Ok(());
        }
        self.submit(None, Op::ReportProblems { cluster: self.cluster.clone(), found, ended }).await
    }

    /// Proposes the treatment of the most urgent problem, unless the wait after the last attempt has not ended.
    async fn propose_if_due(&mut self, cluster: &Cluster, checkup: &Checkup) -> Result<(), ControlError> {
        if cluster.problems.is_empty() {
            self.attempts.forget();
        }
        if cluster.policy.healing == HealingMode::Report {
            return Ok(());
        }
        let Some((treatment, problem)) = self.choose_problem(cluster) else { return Ok(()) };
        // A plan for a less urgent problem, such as a rebalance that waits for its window, is no obstacle.
        let mut own_plans = list_own_plans(cluster).filter(|own| !is_passed_for(cluster, own, problem));
        if own_plans.any(|own| find_treatment(own) <= treatment) {
            // The wait before another attempt begins only when this one has ended.
            self.attempts.restart_wait();
            return self.explain(cluster, treatment, None).await;
        }
        if let Some(restraint) = checkup.restraint {
            return self.explain(cluster, treatment, Some(restraint.describe().to_owned())).await;
        }
        if !self.attempts.begin_if_due(treatment, Situation::of(cluster)) {
            return Ok(());
        }

        let request = build_request(cluster, treatment, problem);
        let reason = shorten_reason(&problem.finding.text);
        let submission = Submission { reason, ..Submission::new(request) };
        let result = self.controller.requests().propose_remedy(&create_caller(None), cluster, &submission).await;
        // An attempt that has failed must back off too, so this comes before the error is returned.
        self.attempts.restart_wait();
        let obstacle = match result {
            Ok(Some(record)) => {
                info!(cluster = %self.cluster, plan = %record.plan.id, reason = submission.reason, "proposed a remedy");
                return Ok(());
            }
            Ok(None) => "no action that it may take would help".to_owned(),
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => error.to_string(),
        };
        warn!(cluster = %self.cluster, obstacle, "could not plan a remedy");
        // The first failure is often due to gossip that is still under way.
        if self.attempts.is_repetition() { self.explain(cluster, treatment, Some(obstacle)).await } else { Ok(()) }
    }

    /// Records why no plan follows for the problems that call for `treatment`, or with `None` that one does.
    async fn explain(
        &self,
        cluster: &Cluster,
        treatment: Treatment,
        obstacle: Option<String>,
    ) -> Result<(), ControlError> {
        for problem in cluster.problems.iter().filter(|problem| Treatment::of(&problem.finding) == Some(treatment)) {
            // The message about such a problem has already said that a person decides.
            let is_reshard = problem.finding.name == FindingCode::ForeignClaim;
            // The text of an obstacle can change with every attempt, so the first one stays.
            if problem.obstacle.is_some() != obstacle.is_some() && !is_reshard && !awaits_other_node(cluster, problem) {
                let (cluster, subject) = (self.cluster.clone(), problem.subject.clone());
                self.submit(None, Op::ExplainProblem { cluster, subject, obstacle: obstacle.clone() }).await?;
            }
        }
        Ok(())
    }

    /// Returns the problem with the most urgent treatment that is due, which means that its finding has called for that
    /// treatment during a whole grace period. Skips problems whose plan a person has rejected or stopped.
    fn choose_problem<'a>(&self, cluster: &'a Cluster) -> Option<(Treatment, &'a LastingProblem)> {
        let mut due = Vec::new();
        for problem in cluster.problems.iter().filter(|problem| !problem.is_declined) {
            if let Some(treatment) = self.tracker.find_due_treatment(&problem.subject, self.started.elapsed())
                && !is_left_to_others(cluster, treatment, problem)
            {
                due.push((treatment, problem));
            }
        }
        due.into_iter().min_by_key(|(treatment, problem)| (*treatment, !cluster.is_outage(problem)))
    }

    /// Returns why the leader would not propose its open plan `own` now. If only the problems have changed, plans its
    /// request again instead, so that the reviewers keep an equal plan.
    async fn find_reason_to_withdraw(
        &mut self,
        cluster: &Cluster,
        checkup: &Checkup,
        own: &PlanRecord,
    ) -> Option<&'static str> {
        if cluster.policy.healing == HealingMode::Report {
            return Some("the cluster only reports its problems now");
        }
        if own.refusal().is_some() {
            return Some("the plan could not start");
        }
        if checkup.restraint.is_some() {
            return Some("a repair would now undo a reshard or act on a node in maintenance");
        }
        // A follow-up can fix something that the leader's polls do not show, such as keys on the wrong node.
        if is_follow_up(cluster, own) {
            return None;
        }
        let treatment = find_treatment(own);
        let mut problems = cluster.problems.iter().filter(|problem| Treatment::of(&problem.finding) == Some(treatment));
        if !problems.any(|problem| build_request(cluster, treatment, problem) == *own.request) {
            return Some("its problem has ended, or needs another remedy");
        }
        if own.state() != PlanState::Proposed {
            return None;
        }
        match self.attempts.note_situation(treatment, Situation::of(cluster)) {
            SituationChange::None => None,
            SituationChange::Mode => Some("the setting `healing` has changed"),
            SituationChange::Problems => {
                let reason = own.plan.intent.reason.clone();
                let submission = Submission { reason, ..Submission::new(Request::clone(&own.request)) };
                match self.controller.requests().propose_remedy(&create_caller(None), cluster, &submission).await {
                    Ok(Some(_)) => None,
                    // A rollout that has just begun can make the checks fail. The queue keeps the plan fresh meanwhile.
                    Err(_) if self.controller.cluster(&self.cluster).is_ok_and(|now| now.has_rollout()) => None,
                    Ok(None) | Err(_) => Some("the problems have changed"),
                }
            }
        }
    }

    async fn submit(&self, reason: Option<&str>, op: Op) -> Result<(), ControlError> {
        self.controller.submit_in(self.term, &create_caller(reason), op).await.map(drop)
    }
}

fn shorten_reason(text: &str) -> String {
    match text.char_indices().nth(REASON_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

fn create_caller(reason: Option<&str>) -> Caller {
    Caller { reason: reason.map(str::to_owned), ..Caller::system("healing") }
}

/// Returns the leader's plans that are open, are being rolled out, or await their verdict.
fn list_own_plans(cluster: &Cluster) -> impl Iterator<Item = &Arc<PlanRecord>> {
    let own = cluster.plans.values().filter(|record| record.plan.author.is_system());
    own.filter(|record| !record.state().is_final())
}

/// Returns the treatment for which `build_request` has made the request of `own`.
fn find_treatment(own: &PlanRecord) -> Treatment {
    match own.request.kind {
        RequestKind::Repair(_) => Treatment::Repair,
        RequestKind::Rebalance { .. } => Treatment::Rebalance,
        RequestKind::Switchover(_) => Treatment::Spread,
        _ => Treatment::Removal,
    }
}

/// Returns whether an earlier plan of the same request has run.
fn is_follow_up(cluster: &Cluster, record: &PlanRecord) -> bool {
    record.earlier.iter().any(|id| cluster.plans.get(id).is_some_and(|old| old.rollout.is_some()))
}

/// Returns whether the work of a user may make `treatment` unnecessary.
fn is_left_to_others(cluster: &Cluster, treatment: Treatment, problem: &LastingProblem) -> bool {
    // Only a repair is urgent. The other treatments would be planned for a cluster that is still changing.
    if treatment != Treatment::Repair && cluster.has_rollout() {
        return true;
    }
    for record in cluster.plans.values() {
        // The check after this rollout is still to come, and leads to a repair of whatever the rollout has left.
        if record.awaits_verdict() {
            return true;
        }
        // An urgent plan restores service or redundancy, so it may be about the same problem.
        let is_running = record.state_without_interruption() == PlanState::Running(Activity::Moving);
        if record.has_urgent_work() && (is_running || record.is_queued()) && !is_passed_for(cluster, record, problem) {
            return true;
        }
    }
    false
}

/// Returns whether `problem` is only that a replaced node cannot be removed while another node is down. That node has a
/// problem of its own.
fn awaits_other_node(cluster: &Cluster, problem: &LastingProblem) -> bool {
    let is_replaced = |problem: &LastingProblem| match &problem.subject {
        ProblemSubject::Node(id) => cluster.nodes.get(id).is_some_and(|node| checkup::is_replaced(&node.value)),
        _ => false,
    };
    is_replaced(problem) && cluster.problems.iter().any(|other| other.is_absence() && !is_replaced(other))
}

/// Returns whether the remedy of `problem` goes before the plan of `record`. That plan could wait long for a full copy,
/// or be unable to start because of the outage.
fn is_passed_for(cluster: &Cluster, record: &PlanRecord, problem: &LastingProblem) -> bool {
    let is_queued_by_user = record.is_queued() && !record.plan.author.is_system();
    let may_end_outage = record.ends_outage && !record.is_delayed();
    cluster.is_outage(problem) && !may_end_outage && (record.state().is_rolling_out() || is_queued_by_user)
}

fn build_request(cluster: &Cluster, treatment: Treatment, problem: &LastingProblem) -> Request {
    let kind = match treatment {
        Treatment::Repair => RequestKind::Repair(Repair::default()),
        Treatment::Removal => {
            let mut drain = Vec::new();
            if let Some(Remedy::Remove(addresses)) = problem.finding.remedy.as_deref() {
                drain.extend(addresses.iter().filter_map(|address| cluster.find_at(address)).cloned());
            }
            RequestKind::Change(Patch { drain, ..Patch::default() })
        }
        Treatment::Rebalance => RequestKind::Rebalance {
            patch: Patch::default(),
            goal: Goal::BalanceLoad { metric: LoadMetric::Bytes, tolerance: Tolerance::LOAD_DEFAULT },
            statistics_sha256: None,
        },
        Treatment::Spread => RequestKind::Switchover(Switchover::Balance),
    };
    Request { kind, limits: None }
}
