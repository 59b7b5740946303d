//! Defines the runner's fields, how it reads a rollout's progress from the `PlanRecord`, and how it commits a step to
//! the Raft log.
//!
//! A `RolloutRunner` executes the rollout of one cluster during one leader term. The other files of this directory add
//! the runner's methods, and all of them commit steps through `submit`.
//!
//! The fields are only timers, counters and caches in the leader's memory. The next leader starts with a new runner,
//! and continues from the replicated record of the rollout. Fields that end in `_ms` are instants on the clock of
//! `now_ms`.
//!
//! The slots that the runner works on can differ from those of the action in the plan:
//!
//! - A pause can stop the move of slots 0-99 after slot 39. Its active part is then 40-99 if the rollout resumes, and
//!   0-39 if the rollout is rolled back.
//! - Two moves, such as 0-99 and 100-199 from A to B, can be merged and run as one.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{
    Action, ActionId, ActionKind, ActionState, Arrival, Cause, CauseCode, ClusterName, PlanId, PlanState, Rejection,
    Remedy, Rollout,
};
use slotkeeper_driver::{Driver, ProgressReporter};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{debug, error, warn};

use crate::controller::{Caller, Cluster, ControlError, Controller, Drivers, Op, PlanRecord, SteerVerb};
use crate::executor::backoff::LoadLimits;
use crate::executor::movers::IdleTimer;
use crate::executor::readers::ReaderWatch;
use crate::executor::scheduler::{LocalProgress, RunnerStep};
use crate::executor::shards::RolloutShards;

/// Base and maximum of the exponential backoff after a failed commit or a failed check of the nodes.
pub(super) const RETRY_MS: u64 = 100;

pub(super) const RETRY_MS_MAX: u64 = 5_000;

/// The backoff stops doubling after this many failures.
const DOUBLINGS_MAX: u32 = 6;

/// Grace period after a node's address changes, during which failures do not count against the retry limits. It must
/// outlast the time for which peers keep a restarted primary marked as failed: twice the `cluster-node-timeout`, which
/// is 30 s by default.
pub(super) const REJOIN_MS: u64 = 60_000;

/// The time between two attempts during that grace period.
pub(super) const REJOIN_RETRY_MS: u64 = 1_000;

/// The time between two checks of a shard that is down.
pub(super) const OUTAGE_CHECK_MS: u64 = 250;

/// The time between two checks of the shards while no action runs.
pub(super) const IDLE_CHECK_MS: u64 = 2_000;

/// After this many consecutive failed commits, the rollout is blocked if the state machine rejected the last one.
const COMMIT_FAILURES_MAX: u32 = 8;

/// What to wait for before the next step.
pub(super) enum WaitFor {
    Nothing,
    /// Wait until the cluster's replicated state changes, with an optional timeout in milliseconds.
    Change(Option<u64>),
    /// Wait for this many milliseconds, even if the cluster's replicated state changes.
    Delay(u64),
}

/// Executes the active rollout of one cluster.
pub struct RolloutRunner {
    pub(super) controller: Controller,
    pub(super) drivers: Arc<Drivers>,
    /// The limits of the automatic back-off, which slows a rollout down while its servers are overloaded.
    pub(super) load_limits: Option<LoadLimits>,
    pub(super) cluster: ClusterName,
    /// The Raft term for which this runner was started.
    pub(super) term: u64,
    /// The term in which this member currently leads, if it is the leader.
    leading: watch::Receiver<Option<u64>>,
    caller: Caller,
    pub(super) started: Instant,
    /// The number of consecutive commits that have failed.
    pub(super) commit_failures: u32,
    /// How often the final check, that the nodes match the topology, has been retried.
    pub(super) verification_retries: u32,
    /// The plan that is being executed.
    pub(super) plan: Option<PlanId>,
    /// The plan for which this runner has stored on the servers which shards grow or shrink. It does that once per
    /// plan, so that an `apply` command that is killed and repeated can tell a half-filled shard from a small one.
    pub(super) marked_plan: Option<PlanId>,
    /// The plan and state to which `verification_retries` applies.
    pub(super) verifying: Option<(PlanId, PlanState)>,
    /// Wait reasons, warnings and data loss reports from the driver.
    pub(super) progress: ProgressReporter,
    /// Whether the driver has fenced the leaders of earlier terms, so that their late commands cannot interfere.
    pub(super) fenced: bool,
    pub(super) fence_attempts: u32,
    /// Looks for clients that read from replicas while slots move.
    pub(super) readers: ReaderWatch,
    /// The cluster state from which node addresses were last passed to the driver.
    pub(super) addresses: Option<Arc<Cluster>>,
    /// When the grace period after the last address change ends.
    pub(super) rejoin_until_ms: u64,
    /// When the shards are checked next, if no action runs.
    pub(super) idle_check_ms: u64,
    /// When the load of the servers is checked next, if keys are moving.
    pub(super) moving_check_ms: u64,
    /// When the number of migrated keys is committed next, if it has changed.
    pub(super) migrated_due_ms: u64,
    /// In a `manual` cluster, external programs take the actions and execute them. This notices if none does.
    pub(super) idle: IdleTimer,
}

impl RolloutRunner {
    pub fn new(
        controller: Controller,
        drivers: Arc<Drivers>,
        load_limits: Option<LoadLimits>,
        cluster: ClusterName,
        term: u64,
    ) -> Self {
        Self {
            leading: controller.leading(),
            controller,
            drivers,
            load_limits,
            cluster,
            term,
            caller: Caller::system("executor"),
            started: Instant::now(),
            commit_failures: 0,
            verification_retries: 0,
            plan: None,
            marked_plan: None,
            verifying: None,
            progress: ProgressReporter::default(),
            fenced: false,
            fence_attempts: 0,
            readers: ReaderWatch::default(),
            addresses: None,
            rejoin_until_ms: 0,
            idle_check_ms: IDLE_CHECK_MS,
            moving_check_ms: 0,
            migrated_due_ms: 0,
            idle: IdleTimer::default(),
        }
    }

    /// Returns whether a node's address changed so recently that the node may still be rejoining the cluster. Always
    /// returns false during an abort or a rollback, which do not wait for such a node.
    pub(super) fn is_rejoining(&self) -> bool {
        self.now_ms() < self.rejoin_until_ms && !self.progress.is_ending()
    }

    /// Returns the object that queries the shards of the active rollout.
    pub(super) fn shards<'a>(
        &'a self,
        cluster: &'a Cluster,
        record: &'a PlanRecord,
        driver: &'a dyn Driver,
    ) -> RolloutShards<'a> {
        let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
        let nodes = self.controller.nodes();
        RolloutShards {
            driver,
            nodes,
            cluster,
            topology: cluster.topology(),
            record,
            rollout,
            progress: &self.progress,
        }
    }

    /// Commits a step that reports why the rollout is blocked or waiting. Errors are only logged, because callers
    /// report again while the condition lasts.
    pub(super) async fn try_report(&self, record: &PlanRecord, step: RunnerStep) {
        if let Err(error) = self.submit(record, step, &BTreeMap::new()).await {
            debug!(cluster = %self.cluster, %error, "could not commit the rollout's cause");
        }
    }

    /// Submits a step tagged with this term, so that the state machine rejects it after a new leader has taken over.
    ///
    /// `arrivals` has, for each executed move, the target's key count per slot and its replication offset. They are
    /// committed with the end of the move, so that any later leader can notice if the target loses these keys.
    pub(super) async fn submit(
        &self,
        record: &PlanRecord,
        step: RunnerStep,
        arrivals: &BTreeMap<ActionId, Arrival>,
    ) -> Result<(), ControlError> {
        let cluster = self.cluster.clone();
        let plan = record.plan.id.clone();
        let mut caller = self.caller.clone();
        let op = match step {
            RunnerStep::Begin(actions) => Op::Begin { cluster, plan, actions },
            RunnerStep::BeginMerged(actions) => Op::BeginMerged { cluster, plan, actions },
            RunnerStep::Finish(actions) => {
                let arrivals = select_arrivals(record, &actions, arrivals);
                Op::Finish { cluster, plan, actions, undone: None, arrivals }
            }
            // The move has ended early, for example for a pause, and has left the slots `unmoved` on the source.
            RunnerStep::Stop(action, unmoved) => {
                let arrivals = select_arrivals(record, &[action], arrivals);
                Op::Stop { cluster, plan, action, unmoved, arrivals }
            }
            RunnerStep::AddCheckpoints(checkpoints) => Op::AddCheckpoints { cluster, plan, checkpoints },
            RunnerStep::SetTargetMemory(shard, memory) => Op::SetTargetMemory { cluster, plan, shard, memory },
            RunnerStep::SetMigrated(total) => Op::SetMigrated { cluster, plan, total },
            RunnerStep::Retry => Op::Retry { cluster, plan },
            RunnerStep::Fail(action, error) => Op::Fail { cluster, plan, action, error },
            RunnerStep::Block(cause) => Op::Block { cluster, plan, cause },
            RunnerStep::Abort(cause) => {
                caller.reason = Some(cause.to_string());
                Op::Steer { cluster, plan, verb: SteerVerb::Abort, acks: [].into() }
            }
            RunnerStep::SetCause(cause) => Op::SetCause { cluster, plan, cause },
            RunnerStep::Warn(warning) => Op::Warn { cluster, plan, warning },
            RunnerStep::ReportDataLoss(report) => Op::ReportDataLoss { cluster, plan, report },
            RunnerStep::Complete => Op::Complete { cluster, plan },
            RunnerStep::Execute(_) | RunnerStep::Wait(_) => {
                unreachable!("`Execute` and `Wait` steps are never submitted to Raft")
            }
        };
        let op = Op::InTerm { term: self.term, what: Box::new(op) };
        self.controller.submit_in(self.term, &caller, op).await.map(drop)
    }

    /// Returns whether this runner's term is still the one in which this member leads.
    pub(super) fn is_leader(&self) -> bool {
        *self.leading.borrow() == Some(self.term)
    }

    /// Returns the milliseconds since this runner started, on a monotonic clock.
    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).expect("the uptime fits in 64 bits")
    }
}

/// The term can end before a data loss report is committed, and the next leader may be unable to detect the loss again.
/// Such reports are forwarded to the next leader.
impl Drop for RolloutRunner {
    fn drop(&mut self) {
        let (Some(plan), Ok(runtime)) = (&self.plan, tokio::runtime::Handle::try_current()) else { return };
        while let Some(report) = self.progress.pending_data_loss() {
            self.progress.pop_data_loss();
            let op = Op::ReportDataLoss { cluster: self.cluster.clone(), plan: plan.clone(), report };
            runtime.spawn(forward_report(self.controller.clone(), self.caller.clone(), op));
        }
    }
}

/// Submits a data loss report to whichever member is now the leader, retrying until the state machine accepts or
/// rejects it. The command carries no Raft term, so a leader change does not invalidate it.
async fn forward_report(controller: Controller, caller: Caller, op: Op) {
    loop {
        match controller.submit(&caller, op.clone()).await {
            Ok(_) => return,
            Err(ControlError::Unavailable(_) | ControlError::Timeout) => sleep(Duration::from_millis(RETRY_MS)).await,
            Err(error) => return error!(%error, report = ?op, "could not record data loss after losing leadership"),
        }
    }
}

/// Returns the arrivals of `actions` and of the moves that were merged into them.
fn select_arrivals(
    record: &PlanRecord,
    actions: &[ActionId],
    arrivals: &BTreeMap<ActionId, Arrival>,
) -> Vec<(ActionId, Arrival)> {
    let ids = actions.iter().flat_map(|id| with_merged(record, *id));
    ids.filter_map(|id| Some((id, arrivals.get(&id)?.clone()))).collect()
}

/// Returns how long to wait after this many consecutive failures.
pub(super) fn backoff_ms(failures: u32, max_ms: u64) -> u64 {
    (RETRY_MS << failures.min(DOUBLINGS_MAX)).min(max_ms)
}

/// Returns whether the rollout is aborting or rolling back.
pub(super) fn is_ending(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_ending)
}

pub(super) fn is_aborting(record: &PlanRecord) -> bool {
    record.rollout.as_ref().is_some_and(Rollout::is_aborting)
}

/// Returns whether a rollback is undoing action `id` at this moment.
pub(super) fn is_reverting(record: &PlanRecord, id: ActionId) -> bool {
    record.rollout.as_ref().and_then(|rollout| rollout.state_of(id)) == Some(ActionState::Reverting)
}

/// Returns `id`, followed by the IDs of the moves that are merged with it.
pub(super) fn with_merged(record: &PlanRecord, id: ActionId) -> Vec<ActionId> {
    record.rollout.as_ref().map_or_else(|| vec![id], |rollout| rollout.with_merged(&[id]))
}

/// Returns action `id` of the plan, reduced to the slots of its active part. Panics if the plan has not started.
fn active_part(record: &PlanRecord, id: ActionId) -> Cow<'_, Action> {
    let rollout = record.rollout.as_ref().expect("the active plan has a rollout");
    rollout.active_part(record.plan.body.action(id).expect("the action is in the plan"))
}

/// Returns the active part of action `id`. If other moves are merged with it, the result includes their slots.
pub(super) fn merged_action(record: &PlanRecord, id: ActionId) -> Action {
    let mut action = active_part(record, id).into_owned();
    if let ActionKind::MoveSlots { ranges, .. } = &mut action.kind {
        // The loop adds these ranges again, because `with_merged` includes `id` itself.
        ranges.clear();
        for merged in with_merged(record, id) {
            ranges.extend(active_part(record, merged).kind.ranges());
        }
        ranges.sort_unstable();
    }
    action
}

/// Returns the number of slots that `actions` have yet to move, assign or repair.
pub(super) fn slot_count(record: &PlanRecord, actions: &[ActionId]) -> usize {
    actions.iter().map(|id| active_part(record, *id).kind.touched()).sum()
}

impl RolloutRunner {
    /// Commits `step`, or the step that replaces it after a look at the servers.
    ///
    /// Returns what the main loop should wait for. A step that is not committed is not lost: the scheduler chooses it
    /// again if it still applies.
    pub(super) async fn commit(
        &mut self,
        step: RunnerStep,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> WaitFor {
        let step = match self.prepare(step, cluster, record, driver, local).await {
            ControlFlow::Continue(step) => step,
            ControlFlow::Break(wait_for) => return wait_for,
        };
        let step = self.attribute_to_outage(step, cluster, record, driver).await;
        if matches!(step, RunnerStep::Block(_)) {
            // Clear this even if the block is skipped below as a repetition, or the scheduler would choose it forever.
            local.has_new_incomplete_error = false;
        }
        if !self.is_leader() || repeats_block(&step, record) {
            return WaitFor::Nothing;
        }

        let result = self.submit(record, step.clone(), &local.arrivals).await;
        // A commit that has timed out may still be applied.
        let may_be_committed = matches!(result, Ok(()) | Err(ControlError::Timeout));
        if may_be_committed && let RunnerStep::Begin(actions) | RunnerStep::BeginMerged(actions) = &step {
            local.rate_limiter.take(slot_count(record, actions));
            local.undispatched.extend(actions);
        }
        match result {
            Ok(()) => {
                self.commit_failures = 0;
                self.after_commit(step, record, local);
                WaitFor::Nothing
            }
            Err(error) => self.handle_commit_error(&step, &error, record, local).await,
        }
    }

    /// Updates the local progress after `step` was committed. `record` is the state before the commit.
    fn after_commit(&self, step: RunnerStep, record: &PlanRecord, local: &mut LocalProgress) {
        if matches!(step, RunnerStep::Block(_) | RunnerStep::SetCause(_)) {
            local.cause_committed_at_ms = self.now_ms();
        }
        match step {
            RunnerStep::Fail(id, cause) => {
                // The slots have not moved, so they do not count against the rate limit.
                local.rate_limiter.refund(slot_count(record, &with_merged(record, id)));
                let has_reached_driver = !local.undispatched.remove(&id);
                // A rollback begins a failed revert again at once. Without a delay, it would call the driver in a loop.
                if has_reached_driver && is_reverting(record, id) {
                    local.defer(id, cause, self.now_ms());
                }
            }
            RunnerStep::Block(cause) => {
                local.block_request = None;
                local.last_block = Some(cause);
            }
            RunnerStep::SetCause(None) | RunnerStep::Retry => {
                local.block_request = None;
                local.last_block = None;
            }
            RunnerStep::Abort(_) => local.abort_request = None,
            // The driver's reports stay queued until they are committed, so that a failed commit loses none.
            RunnerStep::Warn(_) => self.progress.pop_warning(),
            RunnerStep::ReportDataLoss(_) => self.progress.pop_data_loss(),
            _ => {}
        }
    }

    /// Defers the action that was refused, if there is one, and otherwise backs off. Repeated rejections mean that the
    /// scheduler and the state machine disagree, so they block the rollout.
    async fn handle_commit_error(
        &mut self,
        step: &RunnerStep,
        error: &ControlError,
        record: &PlanRecord,
        local: &mut LocalProgress,
    ) -> WaitFor {
        // The state machine refused one action because the cluster has changed since planning. The others can proceed.
        if matches!(step, RunnerStep::Begin(_) | RunnerStep::BeginMerged(_))
            && let ControlError::Rejected(Rejection::ActionRefused { action, reason }) = error
            && let Ok(id) = action.parse::<ActionId>()
        {
            warn!(cluster = %self.cluster, %action, %error, "action cannot begin; deferring it");
            let cause = Cause::new(CauseCode::ActionRejected, reason).with_remedy(Remedy::AbortAndProposeRest);
            local.defer(id, cause.for_action(id), self.now_ms());
            return WaitFor::Nothing;
        }

        self.commit_failures += 1;
        warn!(cluster = %self.cluster, %error, failures = self.commit_failures, "could not commit a rollout step");
        if self.commit_failures.is_multiple_of(COMMIT_FAILURES_MAX) && matches!(error, ControlError::Rejected(_)) {
            let cause = Cause::new(CauseCode::CommitRejected, format!("the next rollout step was rejected: {error}"));
            if let Err(error) = self.submit(record, RunnerStep::Block(cause), &BTreeMap::new()).await {
                warn!(cluster = %self.cluster, %error, "could not block the rollout");
            }
        }
        WaitFor::Delay(backoff_ms(self.commit_failures, RETRY_MS_MAX))
    }
}

/// Returns whether `step` would tell the operator of a blocked rollout nothing new: its code is the stored one, and its
/// remedy has or extends the stored text. The message is not compared, because it varies between attempts.
fn repeats_block(step: &RunnerStep, record: &PlanRecord) -> bool {
    let (RunnerStep::Block(cause), Some(rollout)) = (step, &record.rollout) else { return false };
    let Some(stored) = &rollout.cause else { return false };
    if !record.state().is_blocked() || stored.code != cause.code || (stored.remedy.is_none() && cause.remedy.is_some())
    {
        return false;
    }
    let describe_remedy = |cause: &Cause| cause.remedy.as_ref().map(Remedy::to_string).unwrap_or_default();
    describe_remedy(cause).starts_with(&describe_remedy(stored))
}
