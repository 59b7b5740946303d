//! Turns what a user asks of a cluster into plans, and follows each request until it is fulfilled or has failed.
//!
//! Every API route that adds, drains or plans submits a [`Request`], which says what should hold. [`Requests`] is the
//! entry point, and `attempt` plans a request once, for one state of the cluster.
//!
//! | Step | Module |
//! |---|---|
//! | Give each server one spelling, and replace the addresses with IDs, once | `respell`, `resolve` |
//! | Derive the task from the present cluster | `derive`, `workers` |
//! | Compare the request with the other plans of its cluster | `reuse`, `relate` |
//! | If a rollout is unfinished, decide whether to interrupt it or to wait | `precedence` |
//! | Commit the plan, or apply the changes at once if they need no action | `proposal`, `reuse`, `immediate` |
//! | After the rollout, give the verdict or propose a follow-up | `verification` |
//! | Word what a plan waits for | `wait` |
//!
//! For example, a user asks that server X be in the cluster. The task is to add X and give it slots, and the plan has a
//! join and some moves. Sending the request again returns the same plan, and after the rollout it returns no plan,
//! because nothing remains to be done.
//!
//! A request can have several plans. A refresh and a follow-up both repeat the steps from the second one, with the same
//! request. On the leader, `queue` does this without a user's call.
//!
//! The calls of large `async` functions are wrapped in `Box::pin`, which keeps the futures of their callers small.

mod attempt;
mod derive;
mod immediate;
mod precedence;
pub(super) mod proposal;
pub(super) mod queue;
mod relate;
mod resolve;
mod respell;
mod reuse;
mod verification;
mod wait;
mod workers;

use std::sync::Arc;

use slotkeeper_core::domain::{
    Address, ClusterName, PlanId, PlanState, Rejection, Remedy, Shortfall, Statistics, Version,
};

use super::{
    Caller, Cluster, CommandReceipt, ControlError, Controller, Edit, PlanRecord, Previous, Request, UnresolvedRequest,
};

/// The most attempts to plan a request. Planning starts over if a concurrent request has changed the cluster, or has
/// taken an ID that this one generated.
const ATTEMPTS_MAX: u32 = 16;

/// A request, and the details that play no part in telling whether two requests are equal. Its author is the
/// [`Caller`].
#[derive(Clone, Debug)]
pub struct Submission<R = Request> {
    /// The request.
    pub request: R,
    /// The author's reason. May be empty.
    pub reason: String,
    /// When its plans start.
    pub start: StartMode,
    /// The plan that the new one replaces or follows up. `None` for the first plan of a request.
    pub previous: Option<Previous>,
    /// The uploaded statistics of the slots.
    pub statistics: Option<Arc<Statistics>>,
}

/// When an approved plan starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// When an operator starts it.
    Manual,
    /// As soon as it is approved.
    OnApproval,
}

/// What a request has led to, or would lead to without a dry run.
#[derive(Clone, Debug)]
pub struct ChangeResult {
    /// The result of the commit. `None` for a dry run, or if there was neither a change nor a plan to commit.
    pub receipt: Option<CommandReceipt>,
    /// The cluster after the request. Changes that need a plan are not in it yet, because they apply when that plan
    /// starts.
    pub cluster: Arc<Cluster>,
    /// The topology version after the commit, or the current version if nothing was committed.
    pub version: Version,
    /// The plan, unless none is needed.
    pub plan: Option<Arc<PlanRecord>>,
    /// Why no plan is needed.
    pub no_plan_reason: Option<String>,
    /// What a request without a plan has changed.
    pub edits: Vec<Edit>,
    /// The open plan that a request without a plan has closed.
    pub withdrawn: Option<PlanId>,
    /// What is still not as requested, although the request has got no plan. Empty if the request is fulfilled.
    pub shortfalls: Vec<Shortfall>,
    /// Warnings for the user.
    pub notes: Vec<String>,
    /// What the notes advise.
    pub remedies: Vec<Remedy>,
    /// If the request comes from a cluster file (`apply -f`), the nodes that the file neither lists nor drains.
    pub unlisted: Vec<Address>,
    /// The nodes that the file lists in another place. This plan removes them, and its follow-up adds them there.
    pub rejoining: Vec<Address>,
}

/// Which results of planning are committed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    /// None: this is a dry run.
    Nothing,
    /// Every result except a plan that fails a check. The leader uses this, and tries again later.
    Passing,
    /// Every result.
    Always,
}

/// Turns the requests of users into plans.
#[derive(Clone, Copy)]
pub struct Requests<'a> {
    pub(super) controller: &'a Controller,
}

/// One attempt to plan a submission.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) controller: &'a Controller,
    pub(super) caller: &'a Caller,
    pub(super) submission: &'a Submission,
    pub(super) commit: Commit,
}

impl Requests<'_> {
    /// Resolves the addresses of a new request, and then calls [`Self::plan`].
    ///
    /// # Errors
    /// Fails if the request names an unknown node or shard, and with the errors of [`Self::plan`].
    pub async fn submit(
        self,
        caller: &Caller,
        name: &ClusterName,
        submission: Submission<UnresolvedRequest>,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        let Submission { mut request, reason, start, previous, statistics } = submission;
        let earlier = self.find_earlier_result(caller, name).await?;
        let cluster = self.controller.cluster(name)?;
        let queries = self.controller.nodes();
        let resolved = async {
            let respellings = Box::pin(respell::respell(queries, caller, &cluster, &mut request)).await?;
            match Box::pin(resolve::resolve(queries, caller, &cluster, request)).await {
                Ok((request, notes)) => Ok((request, notes, respellings)),
                Err(error) => Err(respellings.explain(error)),
            }
        };
        let (request, notes, respellings) = match (resolved.await, earlier) {
            // The first call has taken effect, so its retry must not be refused.
            (Err(error), Some(earlier)) => {
                return self.start_if_asked(caller, earlier.with_assessment(Err(error)), start, dry_run).await;
            }
            (resolved, _) => resolved?,
        };
        let submission = Submission { request, reason, start, previous, statistics };
        let mut result =
            self.plan(caller, name, &submission, dry_run).await.map_err(|error| respellings.explain(error))?;
        result.notes.extend(respellings.list_notes());
        result.notes.extend(notes);
        Ok(result)
    }

    /// Proposes the plan for a request. An equal request gets the same plan, or none once that has run. A dry run
    /// computes the result without committing it.
    ///
    /// # Errors
    /// Fails if the request is invalid or infeasible, or if the group is unavailable. If only the start fails, the plan
    /// stays open.
    pub async fn plan(
        self,
        caller: &Caller,
        name: &ClusterName,
        submission: &Submission,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        let attempt =
            Attempt { controller: self.controller, caller, submission, commit: Commit::from_dry_run(dry_run) };
        let mut attempts = 1;
        let result = loop {
            if let Some(earlier) = self.find_earlier_result(caller, name).await? {
                break Box::pin(attempt.answer_retry(earlier)).await;
            }
            let snapshot = self.controller.cluster(name)?;
            match Box::pin(attempt.run(&snapshot)).await {
                // The rejection may be due only to a concurrent request, so plan again for the new state.
                Err(ControlError::Rejected(_)) if attempts < ATTEMPTS_MAX && self.is_outdated(&snapshot) => {
                    attempts += 1;
                }
                result => break result?,
            }
        };
        self.start_if_asked(caller, result, submission.start, dry_run).await
    }

    /// Proposes a plan on the leader's own initiative, such as the repair of a fault that has lasted. Returns `None` if
    /// no action is needed. Unlike the request of a user, it changes nothing without a plan, and its plan must pass all
    /// checks.
    pub(super) async fn propose_remedy(
        self,
        caller: &Caller,
        cluster: &Cluster,
        submission: &Submission,
    ) -> Result<Option<Arc<PlanRecord>>, ControlError> {
        let attempt = Attempt { controller: self.controller, caller, submission, commit: Commit::Passing };
        let task = Box::pin(attempt.derive_task(cluster)).await?;
        let task = Box::pin(attempt.choose_precedence(cluster, task)).await?;
        Ok(Box::pin(attempt.propose(cluster, task)).await?.plan)
    }

    /// Proposes a plan for what remains of the request of plan `id`. If nothing remains, withdraws that plan.
    ///
    /// # Errors
    /// Fails if the plan is neither open nor aborted, and with the errors of [`Self::plan`].
    pub async fn refresh(
        self,
        caller: &Caller,
        name: &ClusterName,
        id: &PlanId,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        self.plan_again(caller, name, id, Commit::from_dry_run(dry_run)).await
    }

    /// Does the work of [`Self::refresh`]. The leader calls this directly, with `Commit::Passing`.
    async fn plan_again(
        self,
        caller: &Caller,
        name: &ClusterName,
        id: &PlanId,
        commit: Commit,
    ) -> Result<ChangeResult, ControlError> {
        let earlier = self.find_earlier_result(caller, name).await?;
        let cluster = self.controller.cluster(name)?;
        let record = cluster.plans.get(id).ok_or_else(|| Rejection::not_found("plan", id))?;
        let submission = &Submission::repeat(record, Previous::Refreshed(id.clone()));
        let attempt = Attempt { controller: self.controller, caller, submission, commit };
        if let Some(earlier) = earlier {
            return Ok(Box::pin(attempt.answer_retry(earlier)).await);
        }
        caller.check_precondition(&cluster)?;
        if !record.is_open() && record.state() != PlanState::Aborted {
            let state = record.state();
            return Err(Rejection::PlanState { plan: id.to_string(), state, verb: "refresh".to_owned() }.into());
        }
        Box::pin(attempt.run(&cluster)).await
    }

    /// Catches up with the leader, and returns the result of an earlier call with the same idempotency key.
    async fn find_earlier_result(
        self,
        caller: &Caller,
        name: &ClusterName,
    ) -> Result<Option<ChangeResult>, ControlError> {
        self.controller.tokens().linearize_for(&caller.actor).await?;
        let Some(receipt) = self.controller.previous_receipt(caller, name)? else { return Ok(None) };
        Ok(Some(ChangeResult::committed(self.controller.cluster(name)?, receipt)))
    }

    /// Returns whether the rollouts, the plans or the nodes of the cluster have changed since `snapshot` was read.
    fn is_outdated(self, snapshot: &Cluster) -> bool {
        let Ok(now) = self.controller.cluster(&snapshot.name) else { return false };
        now.has_rollout() != snapshot.has_rollout()
            || now.active != snapshot.active
            || proposal::has_changed_course(snapshot, &now)
            || now.plans_proposed != snapshot.plans_proposed
            || now.nodes != snapshot.nodes
    }

    /// Starts the plan of `result` now or after its approval, if the submission asks for that.
    async fn start_if_asked(
        self,
        caller: &Caller,
        mut result: ChangeResult,
        start: StartMode,
        dry_run: bool,
    ) -> Result<ChangeResult, ControlError> {
        // A retry must not fail because its plan has ended since the first call, nor undo the refusal of its start.
        let is_retry = result.receipt.as_ref().is_some_and(|receipt| receipt.repeated);
        if let Some(record) = &mut result.plan
            && (!is_retry || (record.is_open() && record.refusal().is_none()))
            && start == StartMode::OnApproval
            && !dry_run
        {
            let caller = caller.for_later_command();
            let rollouts = self.controller.rollouts();
            *record = Box::pin(rollouts.start_once_approved(&caller, &result.cluster.name, record)).await?;
        }
        Ok(result)
    }
}

impl Submission {
    /// Creates a submission without a reason, whose plan waits for an operator to start it.
    #[must_use]
    pub const fn new(request: Request) -> Self {
        Self { request, reason: String::new(), start: StartMode::Manual, previous: None, statistics: None }
    }

    /// Returns the submission that plans the request of `record` again.
    fn repeat(record: &PlanRecord, previous: Previous) -> Self {
        Self {
            request: Request::clone(&record.request),
            reason: record.plan.intent.reason.clone(),
            start: if record.derivation.starts_on_approval { StartMode::OnApproval } else { StartMode::Manual },
            previous: Some(previous),
            statistics: None,
        }
    }
}

impl ChangeResult {
    fn uncommitted(cluster: Arc<Cluster>, plan: Option<Arc<PlanRecord>>) -> Self {
        Self {
            receipt: None,
            version: cluster.version(),
            cluster,
            plan,
            no_plan_reason: None,
            edits: Vec::new(),
            withdrawn: None,
            shortfalls: Vec::new(),
            notes: Vec::new(),
            remedies: Vec::new(),
            unlisted: Vec::new(),
            rejoining: Vec::new(),
        }
    }

    fn without_plan(cluster: Arc<Cluster>, reason: String) -> Self {
        Self { no_plan_reason: Some(reason), ..Self::uncommitted(cluster, None) }
    }

    fn committed(cluster: Arc<Cluster>, receipt: CommandReceipt) -> Self {
        let version = receipt.version.unwrap_or_else(|| cluster.version());
        // The receipt of a retry can name a plan that a refresh has replaced since.
        let plan = receipt.plan.as_ref().and_then(|id| cluster.plans.get(cluster.follow_refreshes(id)).cloned());
        Self { receipt: Some(receipt), version, ..Self::uncommitted(cluster, plan) }
    }
}

impl Commit {
    const fn from_dry_run(dry_run: bool) -> Self {
        if dry_run { Self::Nothing } else { Self::Always }
    }
}

impl Caller {
    /// Returns the caller for a further Raft command of the same request. The idempotency key and the precondition
    /// apply only to the first command.
    pub(super) fn for_later_command(&self) -> Self {
        Self { idempotency: None, precondition: None, ..self.clone() }
    }

    /// Checks `If-Match`. A request that commits nothing never reaches the state machine, which would do that.
    fn check_precondition(&self, cluster: &Cluster) -> Result<(), Rejection> {
        self.precondition.as_ref().map_or(Ok(()), |precondition| precondition.check(cluster))
    }
}
