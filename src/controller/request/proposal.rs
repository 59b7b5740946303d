//! Makes the plan for a request and commits it, so that people can review it.
//!
//! The request has already been compared with the cluster, which gave a [`Task`]. The task has changes of the recorded
//! topology ("add this node as a new shard"), and the plan adds the actions on the servers ("join it, and move these
//! slots to it"). Neither takes effect until the plan starts.

use std::collections::BTreeSet;
use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, FindingCode, Plan, PlanState, Rejection, ShortfallCode, plural};

use super::verification::{derive_expectation, tolerate_drift};
use super::{Attempt, ChangeResult, Commit, StartMode, immediate, reuse};
use crate::controller::planning::draft::{self, Draft};
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::Task;
use crate::controller::redis::joins;
use crate::controller::{Change, Cluster, ControlError, Derivation, Op, PlanRecord, Previous};
use crate::state::COMMAND_VERSION;

/// Maximum number of times that a plan is recomputed because the state changed before the plan was committed.
const REPLANS_MAX: u32 = 3;

impl Attempt<'_> {
    /// Proposes the plan for `task`, which was derived from the cluster `initial`. If the task needs neither an action
    /// nor a review, commits nothing and returns the reason.
    pub(in crate::controller) async fn propose(
        self,
        initial: &Cluster,
        task: Task,
    ) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = self;
        // Authorize first, because the checks can send a password to the servers that the changes name.
        self.authorize_changes(initial, &task.difference.changes)?;
        self.check_new_servers(initial, &task).await?;
        let observations = controller.nodes().observe_for_plan(caller, initial, &task).await;

        let mut replans = 0;
        loop {
            let latest = controller.cluster(&initial.name)?;
            // The task is wrong if a rollout has started since it was derived. This error makes the caller start over.
            if !initial.has_rollout() {
                latest.ensure_no_rollout()?;
            }
            // So is a task for the result of a rollout that has been aborted or rolled back since.
            if task.follows_rollout && has_changed_course(initial, &latest) {
                let changes = vec!["the rollout that the request follows has been stopped".to_owned()];
                return Err(Rejection::PlanStale { epoch: latest.epoch.0, changes }.into());
            }
            match self.propose_once(latest, task.clone(), observations.as_ref()).await {
                Err(error) if replans < REPLANS_MAX && is_concurrent_change(&error) => replans += 1,
                result => return result,
            }
        }
    }

    /// Checks that `changes` are valid, and that the caller may make them.
    pub(super) fn authorize_changes(self, cluster: &Cluster, changes: &[Change]) -> Result<(), Rejection> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut changes = changes.to_vec();
        for change in &mut changes {
            // The review of a plan vouches for a new address. A change without a plan is authorized again.
            if let Change::SetNode { verified, .. } = change {
                *verified |= cluster.policy.approvals > 0;
            }
        }
        let op = Op::Change { cluster: cluster.name.clone(), changes };
        match self.controller.dry_run_op(self.caller, op) {
            // A rollout is no obstacle, because the changes take effect only when their plan starts.
            Ok(_) | Err(Rejection::RolloutActive { .. }) => Ok(()),
            Err(rejection) => Err(rejection),
        }
    }

    /// Refuses a new server that is already listed under another name, does not reply, or cannot join the cluster.
    async fn check_new_servers(self, cluster: &Cluster, task: &Task) -> Result<(), ControlError> {
        let changes = &task.difference.changes;
        let at_start = &cluster.at_plan_start(task.follows_rollout);
        self.controller.nodes().refuse_duplicate_servers(self.caller, at_start, changes).await?;
        if !self.probes_list(cluster) {
            self.controller.nodes().probe_new_addresses(self.caller, at_start, changes).await?;
        }
        self.controller.nodes().refuse_lost_nodes_that_pass(cluster, changes).await?;
        joins::check_request(self.controller, cluster, &task.difference).await?;
        Ok(())
    }

    /// Drafts the plan for `cluster`, and commits it unless the request already has an open plan that is as good.
    async fn propose_once(
        self,
        cluster: Arc<Cluster>,
        mut task: Task,
        observations: Option<&Observations>,
    ) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = self;
        // A concurrent call with the same idempotency key may have committed its result meanwhile.
        if let Some(receipt) = controller.previous_receipt(caller, &cluster.name)? {
            return Ok(ChangeResult::committed(controller.cluster(&cluster.name)?, receipt));
        }
        caller.check_precondition(&cluster)?;
        let open = reuse::find_open_plan(&cluster, caller, &self.submission.request, &task).cloned();
        if let Some(open) = &open {
            task.previous = Some(Previous::Refreshed(open.plan.id.clone()));
        } else if self.submission.previous.is_none()
            && let Some(replaced) = reuse::find_replaced_list(&cluster, caller, &self.submission.request)
        {
            // The author's earlier list may have got its plan while the servers of this one were being checked.
            task.previous = Some(Previous::Amended(replaced.plan.id.clone()));
        }

        // The plan is made for the cluster that it will find at its start, after a running rollout has ended or
        // stopped.
        let at_start = cluster.at_plan_start(task.follows_rollout);
        let planned = at_start.with_changes(&task.difference.changes)?;
        let Draft { plan, no_plan_reason, plan_for_review } = self.draft(&planned, &task, observations)?;
        let no_plan_reason = no_plan_reason.unwrap_or_default();
        if plan_for_review.is_some() {
            immediate::check_no_move_is_due(&at_start, &task, &no_plan_reason)?;
        }
        let Some(mut plan) = plan.or(plan_for_review) else {
            return Ok(ChangeResult::without_plan(cluster, no_plan_reason));
        };
        Box::pin(self.count_abandoned_keys(&cluster, &mut plan)).await;
        let plan = Arc::new(plan);
        let actions: Vec<_> = plan.body.actions.iter().collect();
        if !self.probes_list(&cluster)
            && let Some(reason) = controller.nodes().probe_targets(&planned, &plan.body, &actions).await
        {
            return Err(ControlError::NodeUnreachable(reason));
        }

        let request = Arc::new(self.submission.request.clone());
        let abandoned_replicas = planned.list_abandoned_replicas(&plan);
        let derivation = Arc::new(Derivation { abandoned_replicas, ..self.record_task(&cluster, task, observations) });
        let record = PlanRecord::new(
            &at_start,
            &planned,
            Arc::clone(&plan),
            Arc::clone(&request),
            Arc::clone(&derivation),
            COMMAND_VERSION,
        );
        if let Some(open) = open
            && cluster.stale_reasons(&open).is_empty()
            && reuse::is_as_good(&open, &record, &planned, observations, controller.now())
        {
            return Ok(ChangeResult::uncommitted(cluster, Some(open)));
        }
        let failed = plan.list_failures();
        if self.commit == Commit::Passing && !failed.is_empty() {
            return Err(Rejection::conflict(format!("a new plan would fail its checks: {}", failed.join("; "))).into());
        }
        if self.commit == Commit::Passing
            && let Some(earlier) = find_futile_repair(&cluster, &record)
        {
            let reason = format!("plan {} has run the same actions, and the fault remains", earlier.plan.id);
            return Err(Rejection::conflict(reason).into());
        }
        let op = Op::Propose { cluster: cluster.name.clone(), request, derivation, plan };
        Box::pin(self.commit_proposal(cluster, op, Arc::new(record))).await
    }

    /// Adds the number of keys that `plan` gives up to its warning. Their servers are dead, so only the leader's last
    /// polls know it, and only until the plan has removed those servers.
    async fn count_abandoned_keys(self, cluster: &Cluster, plan: &mut Plan) {
        let mut shards = BTreeSet::new();
        for action in &plan.body.actions {
            if let ActionKind::AssignSlots { from: Some(from), .. } = &action.kind {
                shards.insert(from);
            }
        }
        let warning = plan.checks.iter_mut().find(|check| check.name == FindingCode::DataLoss);
        let (Some(warning), false) = (warning, shards.is_empty()) else { return };
        let Some(status) = self.controller.observer().cluster_status(&cluster.name).await else { return };
        let count = |shard| Some(status.node(&cluster.shards.get(shard)?.value.primary).server?.load.keys);
        if let Some(keys) = shards.into_iter().map(count).sum::<Option<u64>>() {
            warning.text = format!("{}; the last count was {}", warning.text, plural(keys, "key"));
        }
    }

    /// Commits `op`, which proposes the plan of `record`, unless this is a dry run.
    async fn commit_proposal(
        self,
        cluster: Arc<Cluster>,
        op: Op,
        record: Arc<PlanRecord>,
    ) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = self;
        // A dry run must fail like the real request, and rejected plans must not bloat the log.
        controller.dry_run_op(caller, op.clone())?;
        if self.commit == Commit::Nothing {
            return Ok(ChangeResult::uncommitted(cluster, Some(record)));
        }
        let receipt = controller.submit(caller, op).await?;
        let mut result = ChangeResult::committed(controller.cluster(&cluster.name)?, receipt);
        // A follower may not have applied the plan yet.
        result.plan.get_or_insert(record);
        Ok(result)
    }

    /// Computes the plan for `task` without committing it. `planned` must already have the task's changes.
    pub(super) fn draft(
        self,
        planned: &Cluster,
        task: &Task,
        observations: Option<&Observations>,
    ) -> Result<Draft, ControlError> {
        let controller = self.controller;
        draft::draft(planned, task, self.caller, controller.now(), &|| controller.random().bits(), observations)
    }

    /// Returns what is stored of `task` with its plan. The leader needs it to start the plan and to check its result.
    fn record_task(self, cluster: &Cluster, task: Task, observations: Option<&Observations>) -> Derivation {
        let mut expectation = derive_expectation(cluster, &task.difference);
        if let Some(expectation) = &mut expectation
            && let Some(observations) = observations
        {
            tolerate_drift(expectation, &task.difference, &observations.facts.drift);
        }
        Derivation {
            is_follow_up_repair: task.difference.is_follow_up_repair(),
            previous: task.previous,
            changes: task.difference.changes,
            expectation,
            // The user's choice to start on approval holds for the whole request, so a follow-up inherits it.
            starts_on_approval: self.submission.start == StartMode::OnApproval,
            follows_rollout: task.follows_rollout,
            ..Derivation::default()
        }
    }
}

/// Returns the last rollout, if it has made the same repairs as the plan of `new` would, without effect. A person can
/// still ask for them again.
fn find_futile_repair<'a>(cluster: &'a Cluster, new: &PlanRecord) -> Option<&'a Arc<PlanRecord>> {
    let ended_at = |record: &PlanRecord| record.rollout.as_ref()?.ended_at;
    let last =
        cluster.plans.values().filter(|record| ended_at(record).is_some()).max_by_key(|record| ended_at(record))?;
    let has_failed = match &new.derivation.previous {
        Some(Previous::Finished(id)) => *id == last.plan.id,
        // A problem that is newer than the rollout is another fault of the same kind.
        None if new.plan.author.is_system() => {
            let mut problems = cluster.problems.iter().filter(|problem| problem.calls_for_repair());
            last.state() == PlanState::Failed(ShortfallCode::Drift)
                && problems.all(|problem| Some(problem.since) < ended_at(last))
        }
        _ => false,
    };
    let has_run_all = last.rollout.as_ref().is_some_and(|rollout| rollout.obsolete.is_empty());
    let is_same = new.plan.body.has_repairs() && last.plan.body.actions == new.plan.body.actions;
    (has_failed && has_run_all && is_same).then_some(last)
}

/// Returns whether a rollout of `initial` has another direction in `latest`.
pub(super) fn has_changed_course(initial: &Cluster, latest: &Cluster) -> bool {
    let direction = |record: &Arc<PlanRecord>| Some(record.rollout.as_ref()?.direction);
    initial.list_rollouts().any(|record| latest.plans.get(&record.plan.id).and_then(direction) != direction(record))
}

/// Returns whether a plan was rejected because another request changed the cluster first.
pub(in crate::controller) fn is_concurrent_change(error: &ControlError) -> bool {
    match error {
        ControlError::Rejected(Rejection::PlanStale { .. } | Rejection::PlanState { .. }) => true,
        ControlError::Rejected(Rejection::Exists { what, .. }) => what == "plan",
        _ => false,
    }
}
