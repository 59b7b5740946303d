//! Makes the plan for a request and commits it, so that people can review it. This is called *proposing* the plan.
//!
//! A request says what the user wants, such as "add the server 10.0.0.4:6379". The caller has compared it with the
//! cluster and derived a `Task`. The task's `changes` are updates of the recorded nodes and shards ("add this node as a
//! new shard"). The plan adds the actions on the servers ("join it, and move these slots to it"). Neither takes effect
//! until the *rollout*, the execution of the plan, starts.
//!
//! `propose` takes these steps:
//!
//! 1. Check the task's changes and the servers that they name.
//! 2. Query the servers, once. The results are the `observations`, which are `None` if the servers cannot be queried
//!    because of their kind, as in a cache cluster.
//! 3. Apply the changes to a copy of the cluster, and draft the plan on that copy.
//! 4. If the same request already has an *open* plan, which is one that has not started, and that plan is still good,
//!    return it. Its reviewers then need not start over. Otherwise the new plan replaces it, as its *refresh*.
//! 5. Commit the request and the plan as one Raft command. If another request has changed the cluster first, go back to
//!    step 3.
//!
//! The code uses four versions of the cluster:
//!
//! - `initial` is the state from which the caller derived the task.
//! - `cluster` is the latest state. It is read again before each step 3.
//! - `before` is the state that the plan will find at its start. It differs from the present only if another rollout is
//!   unfinished. The plan then waits for the end of that rollout if `task.follows_rollout`, and else interrupts it.
//! - `planned` is `before` with the task's changes.

use std::sync::Arc;

use slotkeeper_core::domain::{ActionKind, Plan, PlanState, Rejection};
use slotkeeper_planner as planner;

use super::{Attempt, ChangeResult, Commit, StartMode};
use crate::controller::nodes::membership;
use crate::controller::planning::draft::{self, Draft};
use crate::controller::planning::inputs::Observations;
use crate::controller::planning::task::Task;
use crate::controller::{Cluster, ControlError, Derivation, Op, PlanRecord, Previous};

/// Maximum number of times that a plan is recomputed because the state changed before the plan was committed.
const REPLANS_MAX: u32 = 3;

impl Attempt<'_> {
    /// Proposes the plan for `task`. If the task needs no action, commits nothing and returns the reason.
    pub(super) async fn propose(self, initial: &Cluster, task: Task) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = self;
        let changes = &task.difference.changes;
        if !changes.is_empty() {
            // Authorize the changes first, because the probes below can send a password to the servers that they name.
            match controller.dry_run_op(caller, Op::Change { cluster: initial.name.clone(), changes: changes.clone() })
            {
                // A rollout is no obstacle, because the changes take effect only when their plan starts.
                Ok(_) | Err(Rejection::RolloutActive { .. }) => {}
                Err(rejection) => return Err(rejection.into()),
            }
        }
        let before = &initial.at_plan_start(task.follows_rollout);
        // One server must not be listed twice, by its IP address and by a host name.
        controller.nodes().refuse_second_names(before, changes).await?;
        controller.nodes().probe_new_addresses(before, changes).await?;
        // Refuse a new server that cannot join the cluster.
        membership::check_request(controller, initial, &task.difference).await?;
        let observations = controller.nodes().observe_for_plan(caller, initial, &task).await;
        let observations = observations.as_ref();
        let mut replans = 0;
        loop {
            let cluster = controller.cluster(&initial.name)?;
            // The task is wrong if a rollout has started since it was derived. This error makes the caller start over.
            if !initial.has_rollout() {
                cluster.ensure_no_rollout()?;
            }
            match self.propose_once(cluster, task.clone(), observations).await {
                Err(error) if replans < REPLANS_MAX && is_concurrent_change(&error) => replans += 1,
                result => return result,
            }
        }
    }

    /// Drafts the plan for the state `cluster`, and commits it unless `self.commit` forbids that:
    ///
    /// - `Nothing` is a dry run.
    /// - `Passing` returns an error if the plan fails one of its safety checks. The leader uses this when it plans by
    ///   itself, and tries again later.
    /// - `Always` commits such a plan too.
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
        let before = cluster.at_plan_start(task.follows_rollout);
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
        // A plan is stale if the cluster has changed since it was made, for example through a failover.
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

    /// Returns the facts that are stored with the plan, which the leader needs to start it and to check its result.
    ///
    /// All actions can succeed and still leave the request unfulfilled, for example because a new replica has followed
    /// another primary. After the rollout, the leader therefore checks the plan's *expectation*, which says for example
    /// which nodes must be running in their shards. If work remains, the leader proposes a *follow-up*: a further plan
    /// for the same request.
    fn describe_derivation(self, cluster: &Cluster, task: Task, observations: Option<&Observations>) -> Derivation {
        // `unmet_expectation` is set if this plan is a follow-up that repairs what the previous rollout left wrong.
        let is_follow_up_repair = task.difference.unmet_expectation.is_some();
        let mut expectation = Self::derive_expectation(cluster, &task.difference);
        if let Some(expectation) = &mut expectation
            && let Some(observations) = observations
        {
            // `drift` lists the differences between the recorded topology and the servers. They predate the plan, so
            // the check after the rollout tolerates them as `known_drift`. The exception is drift that this plan is
            // meant to repair. `remedy` says what ends a difference: a repair plan, more time, or a person.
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
            // The user's choice to start on approval holds for the whole request, so a follow-up inherits it.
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
            // `previous` names the plan that a new one replaces or follows up. If the task has one, the open plan must
            // have the same.
            let has_same_origin = task.previous.is_none() || task.previous == open.derivation.previous;
            // A *maintenance* reserves nodes so that an operator may stop them. It starts its own plan, so no other
            // request may reuse that plan.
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
        // `edits` is what reviewers see of the task's changes: their net effect on each node and shard.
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
        && observations.is_none_or(|observed| planner::obstacles(&plan.body, &shards, &observed.facts).is_empty())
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
