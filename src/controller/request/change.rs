//! Commits the plan for a resolved request, or its changes if they need no plan.

use std::sync::Arc;

use slotkeeper_core::domain::{Action, ActionKind, ClusterName, Goal, Plan, PlanState, Rejection};
use slotkeeper_planner as planner;

use crate::controller::nodes::{address, membership};
use crate::controller::planning::draft::{self, Draft, Observations};
use crate::controller::{
    Caller, Change, ChangeResult, Cluster, ControlError, Controller, Op, PlanRecord, Previous, Propose, Receipt,
    Requests, ResolvedRequest,
};

/// Maximum number of times that a plan is recomputed because the state changed before the plan was committed.
const REPLANS_MAX: u32 = 3;

/// Which results of planning are committed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    /// None: this is a dry run.
    Nothing,
    /// No plan that fails a check. The leader tries again instead.
    Passing,
    /// Every result.
    Always,
}

impl Commit {
    pub const fn unless(dry_run: bool) -> Self {
        if dry_run { Self::Nothing } else { Self::Always }
    }
}

/// A request, completed with what the nodes reported.
struct Proposal<'a> {
    controller: &'a Controller,
    caller: &'a Caller,
    request: ResolvedRequest,
    observations: Option<Observations>,
    commit: Commit,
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
        || new.author_may_approve && !old.author_may_approve
        || new.tokens_may_approve && !old.tokens_may_approve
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
    intent.goal == other_intent.goal
        && intent.remove == other_intent.remove
        && intent.move_slots == other_intent.move_slots
        && (&one.reverts, &one.limits) == (&other.reverts, &other.limits)
        && actions.len() == others.len()
        && actions.iter().zip(others).all(same_action)
}

impl Requests<'_> {
    /// Proposes a plan for `changes`, or applies them at once if `propose` is `None`. With `dry_run`, computes the
    /// result without committing it. Users go through [`Self::plan`], except for changes that never need a plan.
    ///
    /// # Errors
    /// Fails if a change is invalid, the goal is infeasible, or the group is unavailable.
    pub async fn change(
        self,
        caller: &Caller,
        name: &ClusterName,
        mut changes: Vec<Change>,
        propose: Option<Propose>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        self.controller.tokens().linearize_for(&caller.actor).await?;
        if let Some(receipt) = self.controller.previous_receipt(caller, name)? {
            return self.change_result(name, receipt, None, None);
        }
        let cluster = self.controller.cluster(name)?;
        self.complete_changes(caller, &cluster, &mut changes, propose.as_ref()).await?;
        let Some(options) = propose else { return self.apply_at_once(caller, cluster, changes, dry_run).await };
        let request = ResolvedRequest { changes, options, expectation: None };
        Box::pin(self.propose(caller, &cluster, request, Commit::unless(dry_run))).await
    }

    /// Verifies the new addresses in `changes`, and adds the changes that a revert needs.
    pub(super) async fn complete_changes(
        self,
        caller: &Caller,
        cluster: &Cluster,
        changes: &mut Vec<Change>,
        options: Option<&Propose>,
    ) -> Result<(), ControlError> {
        for change in changes.iter_mut() {
            address::verify_address(self.controller, caller, &cluster.name, change).await?;
        }
        if let Some(reverted) = options.and_then(|options| options.reverts.as_ref()) {
            changes.extend(draft::undrains(cluster, reverted)?);
        }
        Ok(())
    }

    async fn apply_at_once(
        self,
        caller: &Caller,
        cluster: Arc<Cluster>,
        changes: Vec<Change>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        if changes.is_empty() {
            return Ok(ChangeResult::uncommitted(cluster, None));
        }
        let op = Op::Change { cluster: cluster.name.clone(), changes: changes.clone() };
        self.controller.dry_run_op(caller, op.clone())?;
        self.controller.nodes().refuse_second_names(&cluster, &changes).await?;
        self.controller.nodes().probe_new_addresses(&cluster, &changes).await?;
        self.controller.nodes().refuse_running_lost_nodes(&cluster, &changes).await?;
        if dry_run {
            let after = cluster.with_changes(&changes)?;
            return Ok(ChangeResult::uncommitted(Arc::new(after), None));
        }
        self.change_result(&cluster.name, self.controller.submit(caller, op).await?, None, None)
    }

    /// Observes the nodes of `seen`, which must be current, and plans `request`. Plans again if another request changes
    /// the cluster first.
    pub(super) async fn propose(
        self,
        caller: &Caller,
        seen: &Cluster,
        mut request: ResolvedRequest,
        commit: Commit,
    ) -> Result<ChangeResult, ControlError> {
        let changes = &request.changes;
        if !changes.is_empty() {
            // The caller must be allowed to name a server before it is probed.
            self.controller.dry_run_op(caller, Op::Change { cluster: seen.name.clone(), changes: changes.clone() })?;
        }
        self.controller.nodes().refuse_second_names(seen, changes).await?;
        self.controller.nodes().probe_new_addresses(seen, changes).await?;
        membership::check_request(self.controller, seen, changes, &request.options).await?;
        request.options = self.controller.nodes().with_live_statistics(seen, request.options).await?;
        let observations = self.controller.nodes().observe_for_plan(caller, seen, changes, &request.options).await;
        if let Some((expectation, observations)) = request.expectation.as_mut().zip(observations.as_ref()) {
            expectation.known_drift =
                observations.facts.drift.iter().map(|drift| (drift.code(), drift.node.clone())).collect();
        }
        let proposal = Proposal { controller: self.controller, caller, request, observations, commit };
        if commit != Commit::Nothing && seen.is_interrupted_by(&proposal.request.changes) {
            // A request that cannot be planned must stop nothing.
            proposal.draft(&seen.with_changes(&proposal.request.changes)?, &proposal.request.options)?;
            self.controller.rollouts().stop_moves(&Caller { idempotency: None, ..caller.clone() }, seen).await?;
        }
        for _ in 0..REPLANS_MAX {
            match proposal.attempt(self.controller.cluster(&seen.name)?).await {
                Err(error) if is_concurrent_change(&error) => {}
                result => return result,
            }
        }
        proposal.attempt(self.controller.cluster(&seen.name)?).await
    }

    /// Builds the response for a committed change. If `receipt` names a plan, reads that plan from this member's state,
    /// or uses `record` if the plan is not there.
    pub(super) fn change_result(
        self,
        cluster: &ClusterName,
        receipt: Receipt,
        record: Option<Arc<PlanRecord>>,
        no_plan_reason: Option<String>,
    ) -> Result<ChangeResult, ControlError> {
        let cluster = self.controller.cluster(cluster)?;
        let version = receipt.version.unwrap_or_else(|| cluster.version());
        let stored = receipt.plan.as_ref().and_then(|plan| cluster.plans.get(plan).cloned());
        let plan = if receipt.plan.is_some() { stored.or(record) } else { None };
        Ok(ChangeResult { receipt: Some(receipt), cluster, version, plan, no_plan_reason })
    }
}

impl ChangeResult {
    pub(super) fn uncommitted(cluster: Arc<Cluster>, plan: Option<Arc<PlanRecord>>) -> Self {
        Self { receipt: None, version: cluster.version(), cluster, plan, no_plan_reason: None }
    }
}

impl Proposal<'_> {
    async fn attempt(&self, cluster: Arc<Cluster>) -> Result<ChangeResult, ControlError> {
        let Self { controller, caller, .. } = *self;
        if let Some(receipt) = controller.previous_receipt(caller, &cluster.name)? {
            return controller.requests().change_result(&cluster.name, receipt, None, None);
        }
        // Check `If-Match` here too, because a request that commits nothing never reaches the state machine.
        caller.precondition.iter().try_for_each(|precondition| precondition.check(&cluster))?;
        let planned = cluster.with_changes(&self.request.changes)?;
        let mut request = self.request.clone();
        let statistics = request.options.choice.statistics.take();
        if let Some(repeated) = self.list_own_plans(&cluster).find(|open| open.request.repeats(&request)) {
            request.options.previous = Some(Previous::Refreshed(repeated.plan.id.clone()));
        }
        request.options.choice.statistics = statistics;
        let Draft { plan, no_plan_reason } = self.draft(&planned, &request.options)?;
        request.options.choice.statistics = None;
        let Some(plan) = plan.map(Arc::new) else {
            return self.finish_without_plan(cluster, &planned, no_plan_reason).await;
        };
        let actions: Vec<_> = plan.body.actions.iter().collect();
        if let Some(reason) = controller.nodes().probe_targets(&planned, &plan.body, &actions).await {
            return Err(ControlError::NodeUnreachable(reason));
        }
        let request = Arc::new(request);
        let record = Arc::new(PlanRecord::new(&planned, Arc::clone(&plan), Arc::clone(&request)));
        let is_duplicate = |open: &&Arc<PlanRecord>| {
            self.is_reusable(&planned, open, &record) && cluster.stale_reasons(open).is_empty()
        };
        let duplicate = self.list_own_plans(&cluster).find(is_duplicate).cloned();
        if duplicate.is_some() && self.commit != Commit::Nothing {
            return Ok(ChangeResult::uncommitted(cluster, duplicate));
        }
        let failed = plan.list_failures();
        if self.commit == Commit::Passing && !failed.is_empty() {
            return Err(Rejection::conflict(format!("a new plan would fail its checks: {}", failed.join("; "))).into());
        }
        let op = Op::Propose { cluster: cluster.name.clone(), request, plan };
        // A dry run must fail like the real request, and rejected plans must not bloat the log.
        controller.dry_run_op(caller, op.clone())?;
        if self.commit == Commit::Nothing {
            return Ok(ChangeResult::uncommitted(cluster, Some(record)));
        }
        controller.requests().change_result(&cluster.name, controller.submit(caller, op).await?, Some(record), None)
    }

    fn draft(&self, planned: &Cluster, options: &Propose) -> Result<Draft, ControlError> {
        let Self { controller, caller, request, observations, .. } = self;
        draft::draft(
            planned,
            &request.changes,
            options,
            caller,
            controller.now(),
            &|| controller.random().bits(),
            observations.as_ref(),
        )
    }

    /// Returns the open plans that the request may repeat. If it names a previous plan, they must name the same.
    fn list_own_plans<'c>(&self, cluster: &'c Cluster) -> impl Iterator<Item = &'c Arc<PlanRecord>> {
        cluster.open_plans().filter(move |open| {
            let previous = &self.request.options.previous;
            (previous.is_none() || *previous == open.request.options.previous)
                && open.plan.author.is(&self.caller.actor.principal)
                && cluster.maintenance.iter().all(|maintenance| maintenance.plan.as_ref() != Some(&open.plan.id))
        })
    }

    /// Returns whether the open plan `old` is as good as `new`.
    fn is_reusable(&self, planned: &Cluster, old: &PlanRecord, new: &PlanRecord) -> bool {
        let shards: Vec<_> = planned.shards.values().map(|shard| shard.value.clone()).collect();
        let can_start = |plan: &Plan| {
            let has_no_obstacle = |seen: &Observations| planner::obstacles(&plan.body, &shards, &seen.facts).is_empty();
            plan.list_failures().is_empty() && self.observations.as_ref().is_none_or(has_no_obstacle)
        };
        self.controller.now() < old.plan.expires_at
            && old.edits == new.edits
            && are_equivalent(&old.plan, &new.plan)
            && !new.plan.has_risks_beyond(&old.plan)
            && (old.state == PlanState::Approved || !needs_stricter_review(&old.plan, &new.plan))
            && (can_start(&old.plan) || !can_start(&new.plan))
    }

    /// Applies changes that need no action. Refuses those that do need moves, which only the goal or a pin prevents:
    /// they would shape later plans without any review.
    async fn finish_without_plan(
        &self,
        cluster: Arc<Cluster>,
        planned: &Cluster,
        no_plan_reason: Option<String>,
    ) -> Result<ChangeResult, ControlError> {
        let ResolvedRequest { changes, options, .. } = &self.request;
        let changes = if options.reverts.is_some() { Vec::new() } else { changes.clone() };
        let is_exact = options.goal.is_none_or(|goal| goal == Goal::EXACT_BALANCE) && options.move_slots.is_none();
        if !changes.is_empty() && (planned.has_unfinished_drain() || !is_exact && !planned.undo.is_empty()) {
            let reason = no_plan_reason.unwrap_or_default();
            return Err(Rejection::conflict(format!(
                "nothing was changed, because the goal or a pin lets no slot move: {reason}"
            ))
            .into());
        }
        // Only the author may give up the review that a plan is waiting for.
        let is_under_review = |old: &&Arc<PlanRecord>| {
            let author = &old.plan.author;
            old.is_open()
                && old.plan.approvals_required > 0
                && !author.is_system()
                && !author.is(&self.caller.actor.principal)
        };
        let mut removals = options.node_actions.iter().flat_map(|actions| &actions.removals);
        if let Some(old) = cluster.find_predecessor(options).filter(is_under_review)
            && (!planned.has_same_members(&cluster) || removals.any(|node| planned.is_drained(node)))
        {
            let (id, author) = (&old.plan.id, &old.plan.author);
            let reason = format!(
                "the rest of plan {id} needs no action and would apply at once, so only {author} can refresh it"
            );
            return Err(Rejection::conflict(reason).into());
        }
        let dry_run = self.commit == Commit::Nothing;
        let result = self.controller.requests().apply_at_once(self.caller, cluster, changes, dry_run).await?;
        Ok(ChangeResult { no_plan_reason, ..result })
    }
}
