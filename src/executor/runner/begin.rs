//! Checks the servers just before the runner begins the actions that the scheduler has chosen.
//!
//! A *rollout* executes the actions of a plan. Its *scheduler* is a pure function that chooses the next step, and its
//! *runner* is the task on the leader that commits the step to the Raft log. The scheduler cannot know whether the
//! servers are ready, so `prepare_begin` asks them:
//!
//! 1. Have the shards lost keys that were moved to them? Does one need a new *checkpoint*, which is the position in a
//!    primary's writes from which such a loss is detected?
//! 2. Is a server overloaded? The rollout then waits for it to recover, which is called a *back-off*.
//! 3. Is a shard down? The rollout waits for a short *outage*, and is blocked by a long one.
//! 4. Do the targets of the moves have enough free memory?
//!
//! `local` is what only this leader knows about the rollout. A wait that is stored there gives the scheduler the time
//! of the next attempt, and a *cause* to show to operators. `is_ending` is true during an abort or a rollback.

use slotkeeper_core::domain::{ActionId, CauseCode};
use slotkeeper_driver::{Driver, Reason};

use super::record::{is_ending, slot_count};
use super::state::{IDLE_CHECK_MS, OUTAGE_CHECK_MS, RolloutRunner};
use crate::controller::{Cluster, PlanRecord};
use crate::executor::admission::{admit, check_load};
use crate::executor::backoff::RecoveryWait;
use crate::executor::resizes;
use crate::executor::scheduler::{LocalProgress, OutageWait, RunnerStep};

/// An outage is reported after the first of these times, and blocks the rollout after the second. They match the times
/// after which the Redis driver reports and ends a stalled attempt.
const OUTAGE_REPORT_MS: u64 = 4_000;
const OUTAGE_BLOCK_MS: u64 = 25_000;

impl RolloutRunner {
    /// Stores a mark on the servers of each shard that the plan grows or shrinks, once before the plan's first move.
    ///
    /// `slotkeeper apply` can be killed while it fills a new shard, and be repeated on a machine that has none of its
    /// state. Without the mark, the second run would take the half-filled shard for one that is small on purpose.
    pub(super) async fn mark_resizes(
        &mut self,
        ids: &[ActionId],
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
    ) {
        if self.marked_plan.as_ref() != Some(&record.plan.id) && slot_count(record, ids) > 0 {
            self.marked_plan = Some(record.plan.id.clone());
            resizes::mark(cluster, &record.plan, driver).await;
        }
    }

    /// Returns the step to commit now, which either begins actions or records something that must come first. Returns
    /// `None` if there is nothing to commit yet. `local` then says what the rollout is waiting for.
    pub(super) async fn prepare_begin(
        &self,
        ids: Vec<ActionId>,
        cluster: &Cluster,
        record: &PlanRecord,
        driver: &dyn Driver,
        local: &mut LocalProgress,
    ) -> Option<RunnerStep> {
        // This answers questions 1 and 3. It queues any loss that it finds in `self.progress`.
        let report = self.shards(cluster, record, driver).check(&ids).await;
        // The scheduler commits a loss of data next, which blocks the rollout.
        if self.progress.pending_data_loss().is_some() {
            return None;
        }
        // Without a committed checkpoint from before the move, a later leader could not tell whether the target has
        // lost writes. The scheduler chooses the same actions again afterwards.
        if !report.checkpoints.is_empty() {
            return Some(RunnerStep::AddCheckpoints(report.checkpoints));
        }

        // Clear the waits for an outage and for an overload. The checks below set them again if they still apply, and
        // use the old values to keep the time at which the wait began.
        let outage_since_ms = local.outage.take().map(|wait| wait.since_ms);
        let previous_wait = local.recovery_wait.take();
        // A rollback does not wait, so that it can return the slots of the shards that are up.
        let outage = if is_ending(record) { None } else { report.outage };

        // There are two sets of load limits. `check_load` applies the built-in ones of the `apply` command. `admit`
        // applies those of the cluster's policy. If none is exceeded, it returns the step that begins `ids`, or one
        // that begins several moves between the same two shards as one transfer.
        //
        // `admit` runs even during an outage, so an exceeded limit of the policy is reported in preference to the
        // outage.
        let mut overloads = Vec::new();
        if outage.is_none() {
            overloads = check_load(&ids, cluster, record, driver, local).await;
        }
        let admission =
            if overloads.is_empty() { admit(ids, cluster, record, driver, local).await } else { Err(overloads) };
        let step = match admission {
            Ok(step) => step,
            Err(violations) => {
                local.recovery_wait = RecoveryWait::after_check(previous_wait, violations, self.now_ms());
                return None;
            }
        };
        if let Some(outage) = outage {
            return self.wait_for_outage(&outage, outage_since_ms, local);
        }

        // `reservations.admit` sets memory aside on the targets, so that concurrent moves do not count on the same free
        // bytes. It drops the moves that do not fit from the step. It can also return another step to commit first, for
        // example one that records that a target has evicted keys.
        let (delay_ms, cause) = match local.reservations.admit(step, &self.shards(cluster, record, driver)).await {
            // The target is full. A rollback has no blocked state, so it waits and shows the cause.
            Ok(Some(RunnerStep::Block(cause))) if is_ending(record) => (IDLE_CHECK_MS, Some(cause)),
            Ok(Some(step)) => return Some(step),
            // The move may fit into the target once the other moves to it have ended.
            Ok(None) => (OUTAGE_CHECK_MS, None),
            Err(error) => return self.wait_for_outage(&error.to_string().into(), outage_since_ms, local),
        };
        let now_ms = self.now_ms();
        // A wait for memory uses the timer of an outage. Its start is always reset, so it never counts toward
        // `OUTAGE_BLOCK_MS`.
        local.outage = Some(OutageWait { since_ms: now_ms, next_check_ms: now_ms + delay_ms, cause });
        None
    }

    /// Schedules the next check of a shard that is down, or returns the step that blocks the rollout. `since_ms` is
    /// when an earlier check first saw the outage.
    fn wait_for_outage(&self, outage: &Reason, since_ms: Option<u64>, local: &mut LocalProgress) -> Option<RunnerStep> {
        let now_ms = self.now_ms();
        let since_ms = since_ms.unwrap_or(now_ms);
        let cause = outage.to_cause(CauseCode::Outage);
        // A node whose address has just changed gets more time, because its peers need that to accept it again.
        if now_ms - since_ms >= OUTAGE_BLOCK_MS && !self.is_rejoining() {
            return Some(RunnerStep::Block(cause));
        }
        let cause = if now_ms - since_ms >= OUTAGE_REPORT_MS { Some(cause) } else { None };
        local.outage = Some(OutageWait { since_ms, next_check_ms: now_ms + OUTAGE_CHECK_MS, cause });
        None
    }
}
