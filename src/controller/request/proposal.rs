//! Makes the plan for a request and commits it, so that people can review it. This is called *proposing* the plan.
//!
//! The caller has derived a *task*: what remains to be done for the request. `propose` then takes these steps:
//!
//! 1. Check the task's changes and the servers that they name.
//! 2. Observe the nodes, once.
//! 3. Apply the changes to a copy of the cluster, and draft the plan on that copy.
//! 4. If the same request already has an *open* plan, which is one that has not started, and that plan is still good,
//!    return it. Its reviewers then need not start over.
//! 5. Commit the request and the plan as one Raft command. If another request has changed the cluster first, go back to
//!    step 3.
//!
//! A *rollout* executes a plan. A new plan either interrupts an unfinished rollout or waits for it (`follows_rollout`),
//! and `Cluster::basis` returns the cluster that it will then find. An open plan is *stale* if the cluster has changed
//! since it was made, and its *refresh* is a new plan for the same request.

use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, Plan, PlanState, Rejection};
use slotkeeper_planner as planner;

use super::{Attempt, ChangeResult, Commit, StartMode};
use crate::controller::nodes::membership;
use crate::controller::planning::draft::{self, Draft, Observations};
use crate::controller::planning::task::Task;
use crate::controller::{Cluster, ControlError, Derivation, Op, PlanRecord, Previous};

/// Maximum number of times that a plan is recomputed because the state changed before the plan was committed.
const REPLANS_MAX: u32 = 3;

impl Attempt<'_> {
    /// Proposes the plan for `task`. If the task needs no action, commits nothing and returns the reason.
    pub(super) async fn propose(self, seen: &Cluster, task: Task) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = self;
        let changes = &task.difference.changes;
        if !changes.is_empty() {
            // The caller must be allowed to name a server before it is probed.
            match controller.dry_run_op(caller, Op::Change { cluster: seen.name.clone(), changes: changes.clone() }) {
                // A rollout is no obstacle, because the changes take effect only when their plan starts.
                Ok(_) | Err(Rejection::RolloutActive { .. }) => {}
                Err(rejection) => return Err(rejection.into()),
            }
        }
        let basis = &seen.basis(task.follows_rollout);
        controller.nodes().refuse_second_names(basis, changes).await?;
        controller.nodes().probe_new_addresses(basis, changes).await?;
        membership::check_request(controller, seen, &task.difference).await?;
        let observations = controller.nodes().observe_for_plan(caller, seen, &task).await;
        let observations = observations.as_ref();
        let mut replans = 0;
        loop {
            let cluster = controller.cluster(&seen.name)?;
            // The task is wrong if a rollout has started since it was derived. This error makes the caller start over.
            if !seen.has_rollout() {
                cluster.ensure_no_rollout()?;
            }
            match self.propose_once(cluster, task.clone(), observations).await {
                Err(error) if replans < REPLANS_MAX && is_concurrent_change(&error) => replans += 1,
                result => return result,
            }
        }
    }

    /// Drafts the plan for the state `cluster`, and commits it as far as `self.commit` allows.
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
        // A request that already has an open plan gets that plan, or else its refresh.
        let repeated = self.find_open_plan(&cluster, &task).cloned();
        if let Some(open) = &repeated {
            task.previous = Some(Previous::Refreshed(open.plan.id.clone()));
        }
        // `before` is the cluster as the plan will find it, and `planned` also has the changes of the request.
        let before = cluster.basis(task.follows_rollout);
        let planned = before.with_changes(&task.difference.changes)?;
        let Draft { plan, no_plan_reason } = self.draft(&planned, &task, observations)?;
        let Some(plan) = plan.map(Arc::new) else {
            return Ok(ChangeResult::without_plan(cluster, no_plan_reason.unwrap_or_default()));
        };
        let actions: Vec<_> = plan.body.actions.iter().collect();
        if let Some(reason) = controller.nodes().probe_targets(&planned, &plan.body, &actions).await {
            return Err(ControlError::NodeUnreachable(reason));
        }

        let request = Arc::new(self.submission.request.clone());
        let derivation = Arc::new(self.describe_derivation(&cluster, task, observations));
        let record =
            PlanRecord::new(&before, &planned, Arc::clone(&plan), Arc::clone(&request), Arc::clone(&derivation));
        if let Some(open) = repeated
            && cluster.stale_reasons(&open).is_empty()
            && self.is_up_to_date(&planned, &open, &record, observations)
        {
            return Ok(ChangeResult::uncommitted(cluster, Some(open)));
        }
        let failed = plan.list_failures();
        if self.commit == Commit::Passing && !failed.is_empty() {
            return Err(Rejection::conflict(format!("a new plan would fail its checks: {}", failed.join("; "))).into());
        }
        let op = Op::Propose { cluster: cluster.name.clone(), request, derivation, plan };
        // A dry run must fail like the real request, and rejected plans must not bloat the log.
        controller.dry_run_op(caller, op.clone())?;
        if self.commit == Commit::Nothing {
            return Ok(ChangeResult::uncommitted(cluster, Some(Arc::new(record))));
        }
        let receipt = controller.submit(caller, op).await?;
        let mut result = ChangeResult::committed(controller.cluster(&cluster.name)?, receipt);
        // A follower may not have applied the plan yet.
        result.plan.get_or_insert_with(|| Arc::new(record));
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

    /// Returns what is stored with the plan for its start and for the *verdict*, which judges the request afterwards.
    fn describe_derivation(self, cluster: &Cluster, task: Task, observations: Option<&Observations>) -> Derivation {
        let is_follow_up_repair = task.difference.unmet_expectation.is_some();
        let mut expectation = Self::derive_expectation(cluster, &task.difference);
        if let Some(expectation) = &mut expectation
            && let Some(observations) = observations
        {
            // The verdict tolerates the differences between the topology and the servers that were there before the
            // plan. That must not include those which the plan is meant to repair.
            for drift in &observations.facts.drift {
                let is_to_be_repaired = is_follow_up_repair && drift.remedy.is_repair();
                if !is_to_be_repaired {
                    expectation.known_drift.insert((drift.code(), drift.node.clone()));
                }
            }
        }
        Derivation {
            is_follow_up_repair,
            previous: task.previous,
            changes: task.difference.changes,
            expectation,
            starts_follow_up: self.submission.start == StartMode::OnApproval,
            follows_rollout: task.follows_rollout,
        }
    }

    /// Returns the caller's open plan for an equal request.
    fn find_open_plan<'c>(self, cluster: &'c Cluster, task: &Task) -> Option<&'c Arc<PlanRecord>> {
        cluster.open_plans().find(|open| {
            if *open.request != self.submission.request || !open.plan.author.is(&self.caller.actor.principal) {
                return false;
            }
            // If the task refreshes, amends or follows up a plan, the open plan must do the same. The plan of a
            // maintenance is never reused, because that maintenance starts it.
            let has_same_origin = task.previous.is_none() || task.previous == open.derivation.previous;
            let belongs_to_maintenance =
                cluster.maintenance.iter().any(|maintenance| maintenance.plan.as_ref() == Some(&open.plan.id));
            has_same_origin && !belongs_to_maintenance
        })
    }

    /// Returns whether the open plan `old` is as good as its refresh `new`, so that its reviewers need not start over.
    fn is_up_to_date(
        self,
        planned: &Cluster,
        old: &PlanRecord,
        new: &PlanRecord,
        observations: Option<&Observations>,
    ) -> bool {
        // The old plan must not have expired, and its reviewers must have seen every risk that exists now.
        if self.controller.now() >= old.plan.expires_at || new.plan.has_risks_beyond(&old.plan) {
            return false;
        }
        if old.edits != new.edits || old.plan.limits != new.plan.limits || !have_same_actions(&old.plan, &new.plan) {
            return false;
        }
        // While the review is still going on, a plan that is easier to approve is worth the replacement.
        if old.state != PlanState::Approved && needs_stricter_review(&old.plan, &new.plan) {
            return false;
        }
        // If the old plan cannot start, the new one is better only if it can.
        can_start(planned, &old.plan, observations) || !can_start(planned, &new.plan, observations)
    }
}

/// Returns whether the plan has passed its checks, and the observed servers do not stand in its way.
fn can_start(planned: &Cluster, plan: &Plan, observations: Option<&Observations>) -> bool {
    let shards: Vec<_> = planned.shards.values().map(|shard| shard.value.clone()).collect();
    plan.list_failures().is_empty()
        && observations.is_none_or(|seen| planner::obstacles(&plan.body, &shards, &seen.facts).is_empty())
}

fn have_same_actions(old: &Plan, new: &Plan) -> bool {
    if old.body.actions.len() != new.body.actions.len() || old.intent.remove != new.intent.remove {
        return false;
    }
    old.body.actions.iter().zip(&new.body.actions).all(|(old, new)| match (&old.kind, &new.kind) {
        // The planner promotes the replica with the highest offset, which can differ each time the nodes are queried.
        (ActionKind::Promote { shard, .. }, ActionKind::Promote { shard: same, .. }) => shard == same,
        (old, new) => old == new,
    })
}

/// Returns whether a plan was rejected because another request changed the cluster first.
pub(in crate::controller) fn is_concurrent_change(error: &ControlError) -> bool {
    match error {
        ControlError::Rejected(Rejection::PlanStale { .. } | Rejection::PlanState { .. }) => true,
        ControlError::Rejected(Rejection::Exists { what, .. }) => what == "plan",
        _ => false,
    }
}

/// Returns whether the old plan has a stricter approval policy, or asks to acknowledge a risk that has gone.
fn needs_stricter_review(old: &Plan, new: &Plan) -> bool {
    let remains = |name| new.checks.iter().any(|check| check.name == name && check.needs_ack);
    old.checks.iter().any(|check| check.needs_ack && !remains(check.name))
        || old.approvals_required > new.approvals_required
        || (new.author_may_approve && !old.author_may_approve)
        || (new.tokens_may_approve && !old.tokens_may_approve)
}
