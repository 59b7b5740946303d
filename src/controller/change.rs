//! Commits a requested cluster change, such as adding or draining a node, together with the plan that carries it out.

use std::sync::Arc;

use slotkeeper_core::domain::{
    Action, ActionKind, CheckLevel, ClusterName, Goal, Instant, Plan, PlanState, Rejection, RolloutState,
};
use slotkeeper_planner as planner;

use super::nodes::{address, membership};
use super::planning::draft::{self, Draft, Observations};
use super::{
    Caller, Change, ChangeResult, Cluster, ControlError, Controller, Op, PlanRecord, Propose, Receipt, SteerVerb,
};

/// Maximum number of times that a plan is recomputed because the state changed before the plan was committed.
const REPLANS_MAX: u32 = 3;

/// What a change assumes about the work that waits in its cluster.
#[derive(Clone, Copy, Default)]
pub(super) struct Basis<'a> {
    /// The state from which the change was derived. It fails as stale if other work waits by now.
    pub seen: Option<&'a Arc<Cluster>>,
    /// The changes that undo the pending ones. They are committed first, and are no part of the plan's intent.
    pub discards: &'a [Change],
}

/// The arguments of [`Controller::change`], completed with what the nodes reported.
#[derive(Clone, Copy)]
struct ChangeRequest<'a> {
    controller: &'a Controller,
    basis: Basis<'a>,
    caller: &'a Caller,
    cluster: &'a ClusterName,
    changes: &'a [Change],
    propose: Option<&'a Propose>,
    observations: Option<&'a Observations>,
    dry_run: bool,
}

/// The changes to commit, the cluster before and after them, and the plan.
struct PreparedChange {
    before: Arc<Cluster>,
    changes: Vec<Change>,
    after: Cluster,
    draft: Draft,
}

impl PreparedChange {
    const fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.draft.plan.is_none()
    }

    /// Detects a request whose changes are already in effect, such as a repeated drain. Returns the cluster's open
    /// (proposed or approved) plan if it is equivalent to the new plan, so that the plan keeps its approvals. Returns
    /// `None` if the open plan is expired or stale, or if only the new plan could start.
    fn find_duplicate(
        &self,
        propose: &Propose,
        now: Instant,
        observations: Option<&Observations>,
    ) -> Option<Arc<PlanRecord>> {
        let before = &self.before;
        let new = self.draft.plan.as_ref()?;
        let shards: Vec<_> = before.shards.values().map(|shard| shard.value.clone()).collect();
        let has_no_effect = self.after.has_same_members(before);
        // Any other request without changes asks for a fresh plan.
        let states_desired_state = propose.node_actions.is_some() && propose.supersedes.is_none();
        let is_repeatable = !self.changes.is_empty() || new.body.is_removal() || states_desired_state;
        if !is_repeatable || !has_no_effect {
            return None;
        }
        let can_start = |plan: &Plan| {
            plan.checks.iter().all(|check| check.level != CheckLevel::Fail)
                && observations
                    .is_none_or(|observations| planner::obstacles(&plan.body, &shards, &observations.facts).is_empty())
        };
        let is_reusable = |record: &&Arc<PlanRecord>| {
            let old = &record.plan;
            now < old.expires_at
                && are_equivalent(old, new)
                && (record.state == PlanState::Approved || !needs_stricter_review(old, new))
                && (can_start(old) || !can_start(new))
                && before.stale_reasons(old).is_empty()
        };
        before.open_plan().filter(is_reusable).cloned()
    }
}

/// Returns whether a plan was rejected because another request changed the cluster or its open plan first.
pub(super) fn is_concurrent_change(error: &ControlError) -> bool {
    match error {
        ControlError::Rejected(Rejection::PlanStale { .. } | Rejection::PlanState { .. }) => true,
        ControlError::Rejected(Rejection::Exists { what, .. }) => what == "plan",
        _ => false,
    }
}

/// Returns whether `propose` asks for all moves that the pending changes need. If such a request yields no plan, the
/// cluster's pending changes need no slot moves and can be made permanent without a review. A more lenient goal can
/// yield no plan even though the changes do call for moves.
fn is_exact(propose: &Propose) -> bool {
    propose.goal.is_none_or(|goal| goal == Goal::EXACT_BALANCE)
        && propose.move_slots.is_none()
        && propose.reverts.is_none()
        && !propose.repair
        && !propose.repair_options.changes_topology
        && propose.remove.is_empty()
        && propose.switchover.is_none()
}

/// Returns whether the old plan has a stricter approval policy, or asks to acknowledge a risk that has gone.
fn needs_stricter_review(old: &Plan, new: &Plan) -> bool {
    let remains = |name| new.checks.iter().any(|check| check.name == name && check.needs_ack);
    old.checks.iter().any(|check| check.needs_ack && !remains(check.name))
        || old.approvals_required > new.approvals_required
        || new.author_may_approve && !old.author_may_approve
}

/// Returns whether two plans for the same cluster state are interchangeable.
fn are_equivalent(one: &Plan, other: &Plan) -> bool {
    let intent = &one.intent;
    let other_intent = &other.intent;
    let same_action = |(one, other): (&Action, &Action)| match (&one.kind, &other.kind) {
        // Ignore which replica is promoted. The planner picks the one with the highest replication offset, which can
        // differ each time the nodes are queried.
        (ActionKind::Promote { shard, .. }, ActionKind::Promote { shard: same, .. }) => shard == same,
        (one, other) => one == other,
    };
    let actions = &one.body.actions;
    let others = &other.body.actions;
    (intent.goal, intent.placement) == (other_intent.goal, other_intent.placement)
        && intent.remove == other_intent.remove
        && intent.move_slots == other_intent.move_slots
        && (&one.reverts, &one.limits) == (&other.reverts, &other.limits)
        && actions.len() == others.len()
        && actions.iter().zip(others).all(same_action)
}

impl Controller {
    /// Commits `changes`, such as adding or draining nodes. If `propose` is set, the same commit proposes a plan for
    /// them. Recomputes the plan if another request changes the cluster first. With `dry_run`, computes the result
    /// without committing it. Users go through [`Self::request`], which respects the plans of others.
    ///
    /// # Errors
    /// Fails if a change is invalid, the goal is infeasible, or the group is unavailable.
    pub async fn change(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        changes: Vec<Change>,
        propose: Option<Propose>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        Box::pin(self.change_on(Basis::default(), caller, cluster, changes, propose, dry_run)).await
    }

    pub(super) async fn change_on(
        &self,
        basis: Basis<'_>,
        caller: &Caller,
        cluster: &ClusterName,
        mut changes: Vec<Change>,
        propose: Option<Propose>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        for change in &mut changes {
            address::verify_address(self, caller, cluster, change).await?;
        }
        if propose.is_some() {
            // Do not plan on stale local state.
            self.linearize_for(&caller.principal).await?;
        }
        let read_base = || match basis.seen {
            Some(seen) => Ok(Arc::new(seen.with_changes(basis.discards)?)),
            None => self.cluster(cluster),
        };
        if let (Ok(before), None) = (read_base(), self.previous_receipt(caller, cluster)?) {
            membership::check_request(self, &before, &changes, propose.as_ref()).await?;
        }
        let propose = match (propose, self.previous_receipt(caller, cluster)?) {
            (Some(propose), None) => Some(self.with_live_statistics(&*self.cluster(cluster)?, propose).await?),
            (propose, _) => propose,
        };
        let observations = match (&propose, self.previous_receipt(caller, cluster)?) {
            (Some(propose), None) => self.observe_for_plan(caller, &*read_base()?, &changes, propose).await,
            _ => None,
        };
        let request = ChangeRequest {
            controller: self,
            basis,
            caller,
            cluster,
            changes: &changes,
            propose: propose.as_ref(),
            observations: observations.as_ref(),
            dry_run,
        };
        if !dry_run {
            request.stop_interrupted_rollout().await?;
        }
        request.run().await
    }

    /// Pauses a running rollout or aborts a rollback, before a plan to replace a lost node is computed. Otherwise,
    /// further slot moves could make that plan stale before it is committed. Returns whether the rollout was running or
    /// rolling back.
    pub(super) async fn stop_moves(&self, caller: &Caller, cluster: &Cluster) -> Result<bool, ControlError> {
        let Some(rollout) = cluster.active_plan().and_then(|record| record.rollout.as_ref()) else { return Ok(false) };
        let verb = match rollout.state {
            RolloutState::Running => SteerVerb::Pause,
            RolloutState::RollingBack => SteerVerb::Abort,
            _ => return Ok(false),
        };
        let op = Op::Steer { cluster: cluster.name.clone(), plan: rollout.plan.clone(), verb, acks: [].into() };
        match self.submit(caller, op).await {
            Ok(_) | Err(ControlError::Rejected(Rejection::RolloutState { .. })) => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Returns the receipt of an earlier request with the same idempotency key. Call this before validating, because
    /// the first request's effects can make a retry look invalid.
    pub(super) fn previous_receipt(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
    ) -> Result<Option<Receipt>, ControlError> {
        let Some(idempotency) = &caller.idempotency else { return Ok(None) };
        let key = idempotency.scoped_key(&caller.principal, Some(cluster));
        match self.read(|state| state.idempotency.get(&key).cloned()) {
            None => Ok(None),
            Some(first) if first.request == idempotency.request => {
                Ok(Some(Receipt { repeated: true, ..first.receipt }))
            }
            Some(_) => Err(Rejection::IdempotencyMismatch { key: idempotency.key.clone() }.into()),
        }
    }

    /// Builds the response for a committed change. If `receipt` names a plan, reads that plan from this member's state,
    /// or uses `record` if the plan is not there.
    pub(super) fn change_result(
        &self,
        cluster: &ClusterName,
        receipt: Receipt,
        record: Option<Arc<PlanRecord>>,
        no_plan_reason: Option<String>,
    ) -> Result<ChangeResult, ControlError> {
        let cluster = self.cluster(cluster)?;
        let version = receipt.version.unwrap_or_else(|| cluster.version());
        let stored = receipt.plan.as_ref().and_then(|plan| cluster.plans.get(plan).cloned());
        let plan = if receipt.plan.is_some() { stored.or(record) } else { None };
        Ok(ChangeResult { receipt: Some(receipt), cluster, version, plan, no_plan_reason })
    }
}

impl ChangeRequest<'_> {
    /// If the changes will abort the active rollout, for example by marking a node as lost, first stops that rollout's
    /// slot moves. Validates the request beforehand, so that an invalid one stops nothing.
    async fn stop_interrupted_rollout(&self) -> Result<(), ControlError> {
        let Self { controller, caller, .. } = *self;
        let Ok(cluster) = controller.cluster(self.cluster) else { return Ok(()) };
        if self.propose.is_some()
            && cluster.is_interrupted_by(self.changes)
            && controller.previous_receipt(caller, self.cluster)?.is_none()
        {
            let trial = Self { dry_run: true, observations: None, ..*self };
            trial.prepare(Arc::clone(&cluster))?;
            controller.stop_moves(&Caller { idempotency: None, ..caller.clone() }, &cluster).await?;
        }
        Ok(())
    }

    /// Prepares and commits the request. Starts over if the local state was stale or another request came first.
    async fn run(&self) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, cluster, .. } = *self;
        // Whether this request has done a linearizable read, as `Controller::change` does before planning. An answer
        // without a commit needs one. A commit does not, because the state machine validates the change.
        let mut is_current = self.propose.is_some();
        let mut replans = 0;
        loop {
            if let Some(receipt) = controller.previous_receipt(caller, cluster)? {
                return controller.change_result(cluster, receipt, None, None);
            }
            let prepared = controller.cluster(cluster).and_then(|before| self.prepare(before));
            let will_commit = !self.dry_run && prepared.as_ref().is_ok_and(|prepared| !prepared.is_empty());
            if !will_commit && !is_current {
                controller.linearize_for(&caller.principal).await?;
                is_current = true;
                continue;
            }
            let prepared = prepared?;
            if let Some(result) = self.reuse_open_plan(&prepared) {
                return Ok(result);
            }
            let (op, preview) = self.build_op(prepared);
            let Some(op) = op else { return Ok(preview) };
            if self.dry_run {
                // Validate locally, so that a dry run fails like the real request.
                controller.dry_run_op(caller, op)?;
                return Ok(preview);
            }
            match self.commit(op, preview).await {
                Err(error) if replans < REPLANS_MAX && is_concurrent_change(&error) => replans += 1,
                result => return result,
            }
        }
    }

    /// Applies the changes to a copy of the cluster and, if a plan is requested, computes it on that copy. The proposal
    /// can require further changes (see `draft::implied_changes`). These are included too, unless the proposal reverts
    /// an earlier plan and there is nothing to move back.
    fn prepare(&self, before: Arc<Cluster>) -> Result<PreparedChange, ControlError> {
        let Self { controller, caller, propose, observations, .. } = *self;
        // Check `If-Match` here too, because a request that commits nothing never reaches the state machine.
        if let Some(precondition) = &caller.precondition {
            precondition.check(&before)?;
        }
        let Basis { seen, discards } = self.basis;
        if propose.is_some() && seen.is_some_and(|seen| !seen.has_same_work(&before)) {
            let changes = vec!["another request changed the cluster".to_owned()];
            return Err(Rejection::PlanStale { epoch: before.epoch.0, changes }.into());
        }
        let mut changes = [discards, self.changes].concat();
        if let Some(propose) = propose {
            changes.extend(draft::implied_changes(&before, propose)?);
        }
        let mut after = before.with_changes(&changes)?;
        if self.dry_run {
            // `with_changes` may have increased the epoch. A dry run commits nothing, so base its plan on the cluster's
            // actual epoch.
            after.epoch = before.epoch;
        }
        let mut draft = match propose {
            Some(propose) => draft::draft(
                &after,
                &changes[discards.len()..],
                propose,
                caller,
                controller.now(),
                &*controller.inner.random,
                observations,
            )?,
            None => Draft::default(),
        };
        if let Some((plan, propose)) = draft.plan.as_mut().zip(propose).filter(|_| !discards.is_empty()) {
            // The reason of the replaced plan is for other changes.
            plan.intent.reason.clone_from(&propose.reason);
        }
        if draft.plan.is_none() && propose.is_some_and(|propose| propose.reverts.is_some()) {
            changes.truncate(self.changes.len());
            after = before.with_changes(&changes)?;
        }
        Ok(PreparedChange { before, changes, after, draft })
    }

    /// Answers with the cluster's open plan if the request only repeats it.
    fn reuse_open_plan(&self, prepared: &PreparedChange) -> Option<ChangeResult> {
        if self.dry_run {
            return None;
        }
        let plan = prepared.find_duplicate(self.propose?, self.controller.now(), self.observations)?;
        let cluster = Arc::clone(&prepared.before);
        Some(ChangeResult {
            receipt: None,
            version: cluster.version(),
            cluster,
            plan: Some(plan),
            no_plan_reason: None,
        })
    }

    /// Returns whether the request makes the cluster's pending changes permanent, because they need no slot moves.
    fn settles(&self, prepared: &PreparedChange) -> bool {
        prepared.draft.plan.is_none() && self.propose.is_some_and(is_exact) && !prepared.after.has_unfinished_drain()
    }

    /// Returns the operation to commit, unless it would change nothing, and the answer to give without a commit.
    fn build_op(&self, prepared: PreparedChange) -> (Option<Op>, ChangeResult) {
        let settles = self.settles(&prepared);
        let has_effect = !prepared.is_empty() || settles && !prepared.before.undo.is_empty();
        let PreparedChange { before, changes, after, draft } = prepared;
        let cluster = self.cluster.clone();
        let version = before.version();
        let plan = draft.plan.map(Arc::new);
        let op = if settles {
            Op::Settle { cluster, changes, base: version }
        } else {
            Op::Change { cluster, changes, plan: plan.clone() }
        };
        let plan = plan.map(|plan| Arc::new(PlanRecord::new(&after, plan)));
        let no_plan_reason = draft.no_plan_reason;
        let preview = ChangeResult { receipt: None, cluster: Arc::new(after), version, plan, no_plan_reason };
        (has_effect.then_some(op), preview)
    }

    async fn commit(&self, op: Op, preview: ChangeResult) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, cluster, .. } = *self;
        if preview.plan.is_some() {
            // Validate locally, so that rejected plans do not bloat the log.
            controller.dry_run_op(caller, op.clone())?;
        }
        let receipt = controller.submit(caller, op).await?;
        controller.change_result(cluster, receipt, preview.plan, preview.no_plan_reason)
    }
}
