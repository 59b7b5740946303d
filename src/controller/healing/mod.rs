//! Records the problems of a cluster that last, and proposes plans that end them.
//!
//! A finding, such as a slot that was left `MIGRATING`, becomes a problem in the replicated state once it has lasted
//! for 30 s. The leader can follow three kinds of remedy by itself, which [`Treatment`] lists. Any other needs a
//! person.
//!
//! The executor runs one [`Healer`] per cluster while this member is the Raft leader. Once per second, it takes these
//! steps:
//!
//! 1. Get the present findings (`checkup`).
//! 2. Commit the problems that have begun or ended (`tracker`).
//! 3. If the leader has no unfinished plan, propose one for the most urgent problem. Repeated `attempts` back off.
//! 4. Otherwise, withdraw that plan if it is outdated, or abort its rollout if it stays blocked.
//!
//! The cluster's setting `healing` decides what follows. With `report` the leader proposes nothing, with `propose` a
//! person must approve, and with `automatic` the state machine approves harmless plans (`state::apply::healing`).
//!
//! Steps 3 and 4 apply only to Redis Cluster. The failover of a cache or a worker cannot wait for a grace period, so
//! the `health` module proposes it.

mod attempts;
pub(super) mod checkup;
mod tracker;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{Activity, ClusterName, Goal, HealingMode, LoadMetric, PlanState, Remedy, Tolerance};
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use self::attempts::{Attempts, Situation};
use self::checkup::{Checkup, Restraint};
pub use self::tracker::Treatment;
use self::tracker::{GRACE_PERIOD, ProblemTracker, ProblemUpdate};
use super::{
    Caller, Cluster, ControlError, Controller, LastingProblem, Op, Patch, PlanRecord, Repair, Request, RequestKind,
    SteerVerb, Submission,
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
    /// Since when the leader's own plan has been unable to start, or its rollout has been blocked.
    stuck_since: Option<Instant>,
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
            stuck_since: None,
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
        if !is_surveyed || may_be_cut_off {
            return Ok(());
        }

        let cluster = self.controller.cluster(&self.cluster)?;
        let Some(own) = find_own_plan(&cluster) else {
            self.stuck_since = None;
            return Box::pin(self.propose_if_due(&cluster, &checkup)).await;
        };
        // The wait before another attempt begins only when this one has ended.
        self.attempts.restart_wait();
        if own.is_open() {
            self.withdraw_if_outdated(&cluster, &checkup, own).await
        } else {
            self.abort_if_stuck(own).await
        }
    }

    async fn record_problems(&mut self, cluster: &Cluster, checkup: &Checkup) -> Result<(), ControlError> {
        let ProblemUpdate { found, ended } = self.tracker.record(checkup, &cluster.problems, self.started.elapsed());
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
        if cluster.policy.healing == HealingMode::Report || checkup.restraint.is_some() {
            return Ok(());
        }
        let Some((treatment, problem)) = self.choose_problem(cluster) else { return Ok(()) };
        if !self.attempts.begin_if_due(Situation::of(cluster)) {
            return Ok(());
        }

        let request = build_request(cluster, treatment, problem);
        let reason = shorten_reason(&problem.finding.text);
        let submission = Submission { reason, ..Submission::new(request) };
        let result = self.controller.requests().propose_remedy(&create_caller(None), cluster, &submission).await;
        // An attempt that has failed must back off too, so this comes before the error is returned.
        self.attempts.restart_wait();
        if let Some(record) = result? {
            info!(cluster = %self.cluster, plan = %record.plan.id, reason = submission.reason, "proposed a remedy");
        }
        Ok(())
    }

    /// Returns the problem with the most urgent treatment that is due, which means that its finding has called for that
    /// treatment during a whole grace period. Skips problems whose plan a person has rejected or stopped.
    fn choose_problem<'a>(&self, cluster: &'a Cluster) -> Option<(Treatment, &'a LastingProblem)> {
        let mut due = Vec::new();
        for problem in cluster.problems.iter().filter(|problem| !problem.is_declined) {
            if let Some(treatment) = self.tracker.find_due_treatment(&problem.subject, self.started.elapsed())
                && !is_left_to_others(cluster, treatment)
            {
                due.push((treatment, problem));
            }
        }
        due.into_iter().min_by_key(|(treatment, _)| *treatment)
    }

    /// Withdraws the leader's open plan if the leader would not propose it now.
    async fn withdraw_if_outdated(
        &mut self,
        cluster: &Cluster,
        checkup: &Checkup,
        own: &PlanRecord,
    ) -> Result<(), ControlError> {
        let has_changed = self.attempts.has_situation_changed(&Situation::of(cluster));
        let has_treatable_problem = cluster.problems.iter().any(|problem| Treatment::of(&problem.finding).is_some());
        // The servers may have changed for good, and a new plan is then quicker than more retries.
        let is_start_delayed = own.start_delay.is_some();
        let has_start_failed = own.start_failure.is_some();
        let cannot_start = self.has_been_stuck(is_start_delayed) || has_start_failed;
        let reason = if cluster.policy.healing == HealingMode::Report {
            "the cluster only reports its problems now"
        } else if cannot_start {
            "the plan could not start"
        } else if checkup.restraint.is_some() {
            "a repair would now undo a reshard or act on a node in maintenance"
        } else if is_follow_up(cluster, own) {
            // It can fix something that the leader's polls do not show, such as keys on the wrong node.
            return Ok(());
        } else if !has_treatable_problem {
            "its problem has ended, or needs another remedy"
        } else if has_changed && own.state == PlanState::Proposed {
            "the problems or the setting `healing` have changed"
        } else {
            return Ok(());
        };
        self.submit(Some(reason), Op::Withdraw { cluster: self.cluster.clone(), plan: own.plan.id.clone() }).await
    }

    /// Aborts a repair that stays blocked, for example because its server has crashed again. This applies only if the
    /// leader alone has approved it, because no operator is then watching who could unblock it. The next attempt is
    /// planned from the state of the servers at that time.
    async fn abort_if_stuck(&mut self, own: &PlanRecord) -> Result<(), ControlError> {
        let is_unattended = own.request.is_repair() && own.approvals.iter().all(|approval| approval.by.is_system());
        // After a loss of data or a restore from a backup, a person must decide how the rollout goes on.
        let is_stuck =
            own.rollout.as_ref().is_some_and(|rollout| own.state.is_blocked() && rollout.data_loss.is_empty());
        if !self.has_been_stuck(is_unattended && is_stuck) {
            return Ok(());
        }
        let plan = own.plan.id.clone();
        let op = Op::Steer { cluster: self.cluster.clone(), plan, verb: SteerVerb::Abort, acks: BTreeSet::new() };
        self.submit(Some("the repair stayed blocked"), op).await
    }

    /// Notes whether the leader's plan is stuck now, and returns whether it has been for a whole grace period.
    fn has_been_stuck(&mut self, is_stuck: bool) -> bool {
        if !is_stuck {
            self.stuck_since = None;
            return false;
        }
        self.stuck_since.get_or_insert_with(Instant::now).elapsed() >= GRACE_PERIOD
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

/// Returns the leader's plan that is open, is being rolled out, or awaits its verdict. The leader has one at a time.
fn find_own_plan(cluster: &Cluster) -> Option<&Arc<PlanRecord>> {
    let mut own = cluster.plans.values().filter(|record| record.plan.author.is_system());
    own.find(|record| !record.state.is_final())
}

/// Returns whether an earlier plan of the same request has run.
fn is_follow_up(cluster: &Cluster, record: &PlanRecord) -> bool {
    record.earlier.iter().any(|id| cluster.plans.get(id).is_some_and(|old| old.rollout.is_some()))
}

/// Returns whether the work of a user may make `treatment` unnecessary.
fn is_left_to_others(cluster: &Cluster, treatment: Treatment) -> bool {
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
        if record.has_urgent_work() && (is_running || record.is_queued()) {
            return true;
        }
    }
    false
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
    };
    Request { kind, limits: None }
}
