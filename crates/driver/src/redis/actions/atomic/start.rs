//! Starts the task of an atomic migration, once the target, the plan's byte rate and the other actions allow it.
//!
//! The polling loop calls `try_start` whenever slots remain and no task is running. A long wait outdates the loop's
//! [`Observation`] of the servers, so the function then asks for another poll, and begins again after it.
//! `Err(Interrupt::Finished(..))` is no failure: it ends the loop with a result.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use slotkeeper_core::domain::{ClusterName, MigrationMethod, Remedy, ShardId, Slot, SlotSet};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::observe::Observation;
use super::{AtomicMigration, AtomicOutcome, Interrupt, NextPoll, PollState, abandon, is_about_open_slots};
use crate::redis::confirm::Replicas;
use crate::redis::conn::reply::{command, text};
use crate::redis::deadline::{self, deadline_ms};
use crate::redis::hints::{self, REPORT_AFTER};
use crate::redis::keys::listing::list_keys;
use crate::redis::nodes;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::atomic::{self, Dialect, FAILURES_MAX};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::throttle::BatchLimits;
use crate::redis::wait::{delay, delay_until};
use crate::{DriverError, Reason};

const OTHER_TASK_RUNNING: &str = "the source or target has another task, and runs only one at a time";

impl AtomicMigration<'_> {
    /// Starts a task if all preconditions hold. No task of this action is running. `slots` has all slots of the action,
    /// and `observed.pending.remaining` those that have not moved yet.
    pub(super) async fn try_start(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        if observed.pending.unconfirmed.is_empty() {
            self.loss_check.transit.forget_transfers(&observed.source);
        }
        let must_stop = self.job.stop.is_requested();
        if must_stop {
            // A Valkey target keeps the keys of a cancelled task until it notices the cancellation. The next attempt
            // would take them for keys that do not belong there, so wait for that. A target that is cut off notices
            // only after a minute, so wait at most `REPORT_AFTER` (4 s) from the loop's last change of step.
            let is_recent = state.step.as_ref().is_some_and(|step| step.since.elapsed() < REPORT_AFTER);
            if is_recent && self.is_still_importing(observed, slots).await? {
                return Ok(NextPoll::Later);
            }
        } else if let Some(reason) = state.cancelled_for.take() {
            // The previous poll has cancelled a task that kept failing, and that task has ended now.
            return self.give_up(observed, slots, state, reason).await;
        }
        // This or another action has given up on atomic migration between the two shards.
        if self.has_switched_to_classic() {
            return self.fall_back(observed, slots, state).await;
        }
        if observed.source.has_open_slots() || observed.target.has_open_slots() {
            // Use classic migration if either node has a slot that is `MIGRATING` or `IMPORTING`. Redis itself checks
            // only the target. If the target has lost its `IMPORTING` flags in a failover, an atomic import would
            // delete the keys that it has already received.
            return Err(Interrupt::Finished(AtomicOutcome::Classic));
        }
        // Release the shards during the waits below, so that other actions can use them. An action that has waited
        // until its copy was stale keeps them, or that could happen again and again.
        if !state.copy.as_ref().is_some_and(|copy| copy.is_renewed(observed)) {
            state.permit = None;
        }
        // An atomic import could delete keys that the target already has in these slots. One check per attempt is
        // enough.
        if !state.target_is_empty && self.target_has_keys(observed).await? {
            return Err(Interrupt::Finished(AtomicOutcome::Classic));
        }
        state.target_is_empty = true;
        if must_stop {
            return Err(Interrupt::Finished(self.stop(observed, slots, state).await?));
        }
        // Select the migration method again before every task, because settings and primaries can change during a
        // rollout.
        let choice = self.select_method(observed, self.pool.settings().migration_method).await?;
        let choice = choice.map_err(|reason| abandon(observed, slots, reason))?;
        if choice.method == MigrationMethod::Classic {
            tracing::debug!(action = %self.job.action.id, reason = choice.reason, "migrating key by key");
            return Err(Interrupt::Finished(AtomicOutcome::Classic));
        }
        self.start_when_ready(observed, slots, state).await
    }

    /// Starts a task once the byte rate, the other actions and the target allow it.
    async fn start_when_ready(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        if !self.wait_for_rate_limit(observed, state).await? {
            return Ok(NextPoll::Now);
        }
        // The first copy overlaps with the transfer of another action.
        if state.copy.is_none() && self.needs_copy(observed) {
            return self.copy_keys(observed, slots, state).await;
        }
        if !self.acquire_shards(observed, state).await {
            return Ok(NextPoll::Now);
        }
        if self.dialect == Dialect::Redis && (observed.busy || self.list_tasks(&observed.source.node).await?.busy) {
            // Another client started a task, or the source has not noticed that the previous one ended.
            OTHER_TASK_RUNNING.clone_into(&mut state.start_obstacle);
            state.permit = None;
            return self.wait_for_other_task(slots, state);
        }
        // Wait longer after each task that has failed, or each start command that was rejected.
        let attempts = state.failures.count.max(state.rejected_starts);
        delay(self.pool.settings().action_timeouts.retry_delay * u32::try_from(attempts).unwrap_or(u32::MAX)).await;
        // This also waits until the target's replicas have the previous transfer, so that a failover cannot lose two.
        self.check_target(observed, state).await?;
        if let Some(obstacle) = &state.target_obstacle {
            state.permit = None;
            let has_stalled = state
                .target_obstacle_since
                .is_some_and(|since| state.age_of(since) >= hints::stall_timeout(self.pool, self.job));
            if !has_stalled {
                return Ok(NextPoll::Later);
            }
            let reason = self.with_context(slots, obstacle);
            // `Failed` promises that nothing has moved. It is used only during an abort or a rollback (`ending`).
            // Otherwise, `Incomplete` keeps the action open, and it is retried.
            let has_failed = self.job.ending && observed.pending.remaining == *slots;
            return Err(Interrupt::Driver(if has_failed {
                DriverError::Failed(reason)
            } else {
                DriverError::Incomplete(reason)
            }));
        }
        if state.copy.as_ref().is_some_and(|copy| copy.is_stale(observed)) {
            return self.copy_keys(observed, slots, state).await;
        }
        if self.job.stop.is_requested() {
            // The request has arrived during one of the waits above.
            return Ok(NextPoll::Now);
        }
        self.start_task(observed, slots, state).await
    }

    /// Ends a move that must stop and has no running task.
    async fn stop(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<AtomicOutcome, NodeError> {
        let unmoved = observed.pending.remaining.clone();
        let moved: SlotSet = slots.iter().filter(|slot| !unmoved.contains(*slot)).collect();
        if !moved.is_empty() {
            // Report a possible loss of writes if the target took the slots after the source had given up its task.
            self.check_hand_over(observed, &moved).await?;
        }
        // The rate limiter was charged for a task that will not start now.
        if state.rate.start_at.take().is_some() {
            self.limiter.refund(state.rate.reserved_bytes, self.job.limits.bytes_per_second);
        }
        Ok(AtomicOutcome::Stopped { unmoved })
    }

    /// Tries to lock the shards for this action. If one is in use, waits for another action to release its shards and
    /// returns `false`, so that the caller polls again.
    ///
    /// A Redis server runs one task at a time, so both shards are locked. Valkey can run several. Only a target with
    /// replicas is locked there, so that its failover cannot lose more than one transfer.
    async fn acquire_shards(&self, observed: &Observation, state: &mut PollState) -> bool {
        let needs_lock =
            self.dialect == Dialect::Redis || !Replicas::of(self.pool, self.job, &observed.target).is_empty();
        if !needs_lock || state.permit.is_some() {
            return true;
        }
        // Register for the signal before trying, so that a release in between is not missed.
        let freed = self.busy.freed.notified();
        // On Valkey, the pair names the target twice, so the source stays unlocked.
        let first = if self.dialect == Dialect::Valkey { self.to } else { self.from };
        let pair = [first, self.to].map(|shard| (self.job.cluster.clone(), shard.id.clone()));
        state.permit = self.busy.try_acquire(pair);
        if state.permit.is_none() {
            // Waiting for another action is normal, so report no problem. That action reports its own.
            state.start_obstacle.clear();
            state.other_task_since = None;
            self.job.progress.set_waiting(self.job.action.id, None);
            // The caller must keep polling, to notice a failover.
            let freed = timeout(REPORT_AFTER, freed);
            tokio::select! {
                _ = freed => {}
                () = self.job.stop.wait() => {}
            }
            state.last_progress = Instant::now();
        }
        state.permit.is_some()
    }

    /// Waits for a task that this attempt cannot cancel, within the limit of a transfer. `state.start_obstacle` says
    /// why.
    pub(super) fn wait_for_other_task(&self, slots: &SlotSet, state: &mut PollState) -> Result<NextPoll, Interrupt> {
        let since = *state.other_task_since.get_or_insert_with(Instant::now);
        if state.age_of(since) < self.pool.settings().action_timeouts.transfer {
            return Ok(NextPoll::Later);
        }
        Err(self.incomplete(slots, &state.start_obstacle))
    }

    /// Sets `state.target_obstacle` to the reason why the target cannot take a transfer now, or clears it. Either its
    /// replicas are behind, or it lacks memory. An import ignores `maxmemory`, so it would put more slots on a server
    /// that rejects writes or evicts keys.
    async fn check_target(&self, observed: &Observation, state: &mut PollState) -> Result<(), NodeError> {
        let target = &observed.target.node;
        // Empty slots need no memory.
        if self.loss_check.key_counts().any(|(_, keys)| keys > 0) {
            let conn = self.pool.shared(&self.job.cluster, target).await?;
            let info = conn.call(&command(&["INFO"])).await?;
            let nodes = (&observed.source.node, &observed.target);
            let remaining = &observed.pending.remaining;
            state.target_obstacle = match text(&info).and_then(nodes::diagnose_memory) {
                Some(diagnosis) => Some(Reason::new(format!("{target}: {}", diagnosis.detail), Remedy::FreeMemory)),
                None => state.sizer.check(self.pool, self.job, nodes, remaining, &self.loss_check.growth).await?,
            };
            if state.target_obstacle.is_some() {
                state.target_obstacle_since.get_or_insert_with(Instant::now);
                return Ok(());
            }
        }
        self.check_replicas(observed, state).await;
        Ok(())
    }

    /// Starts the task, and records in `state` how the server has answered.
    async fn start_task(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        // `reach` lets a test pause here.
        self.reach("before-ask").await;
        // If the target restarts, slotkeeper looks for the keys that it last sent there with `MIGRATE`. If they have
        // survived, so have all earlier writes. They prove nothing about this later transfer, so forget them.
        self.pool.last_keys.forget(Some(&observed.target.id));
        let sent = Instant::now();
        let remaining = &observed.pending.remaining;
        // The same keys can take more memory on the target. If its memory is tight, `sizer` chooses only a few slots
        // for the first transfer, to measure that.
        let mut transfer = state.sizer.next_slots(remaining);
        // Redis turns the source into a replica if an empty target takes all its slots at once. Move one slot first, so
        // that the target is no longer empty when it takes the last ones.
        if self.dialect == Dialect::Redis && observed.would_demote_source() {
            transfer = transfer.iter().take(1).collect();
        }
        let later_slots = remaining.len() - transfer.len();
        let copy_time = self.record_copy(observed, &transfer, state);
        match self.send_start(observed, &transfer).await? {
            Ok(()) => {
                // The rate limiter was charged for all remaining slots. Refund the bytes of those that are not in this
                // transfer, because their own transfer is charged again.
                let later_bytes = state.rate.reserved_bytes / remaining.len() as u64 * later_slots as u64;
                self.limiter.refund(later_bytes, self.job.limits.bytes_per_second);
                self.started_at.get_or_init(|| sent.checked_sub(copy_time).unwrap_or(sent));
                state.rejected_starts = 0;
                state.start_obstacle = String::new();
                state.rate.start_at = None;
                state.other_task_since = None;
                // If the next poll does not list the task, that counts as a failure.
                state.failures.requested = true;
            }
            Err(rejection) if is_about_open_slots(&rejection) => {
                return Err(Interrupt::Finished(AtomicOutcome::Classic));
            }
            // Another task started after the poll, or the command missed its deadline.
            Err(rejection) if atomic::is_task_conflict(&rejection) || rejection.contains("TRYAGAIN") => {
                state.start_obstacle = rejection;
                self.wait_for_other_task(slots, state)?;
            }
            Err(rejection) => {
                state.rejected_starts += 1;
                state.start_obstacle.clone_from(&rejection);
                if state.rejected_starts >= FAILURES_MAX {
                    return self.give_up(observed, slots, state, rejection).await;
                }
            }
        }
        self.reach("after-ask").await;
        Ok(NextPoll::Later)
    }

    /// Sends the start command. The inner error is the server's rejection.
    async fn send_start(&self, observed: &Observation, slots: &SlotSet) -> Result<Result<(), String>, NodeError> {
        let (server, mut start) = match self.dialect {
            Dialect::Valkey => (&observed.source, command(&["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE"])),
            Dialect::Redis => (&observed.target, command(&["CLUSTER", "MIGRATION", "IMPORT"])),
        };
        for (first, last) in atomic::pairs(slots) {
            start.arg(first).arg(last);
        }
        if self.dialect == Dialect::Valkey {
            start.arg("NODE").arg(observed.target.id.as_str());
        }
        // The start command runs in a Lua script, which replies `TRYAGAIN` if it starts after a deadline. A script
        // blocks while the server pauses writes, so use an exclusive connection, on which it delays no other command.
        let conn = self.pool.exclusive(&self.job.cluster, &server.node).await?;
        self.job.lease.held().await;
        let reply = deadline::pipeline_in_scripts(&conn, deadline_ms(server), vec![start]).await?.remove(0);
        match reply {
            Ok(_) => Ok(Ok(())),
            Err(error_reply) if error_reply.is_denied() => Err(conn.reply_error(error_reply).into()),
            Err(error_reply) => Ok(Err(format!("{} rejected the migration: {error_reply}", server.node))),
        }
    }
}

impl AtomicMigration<'_> {
    /// Returns whether the target already holds keys in the slots that have not moved yet. A Redis target must set the
    /// slots to `IMPORTING` to count their keys, and they stay in that state if it finds any.
    ///
    /// An atomic migration would delete such keys. If both nodes fail over during a classic migration, the `MIGRATING`
    /// and `IMPORTING` flags are lost and the target may hold the only copy of some keys. Redis deletes those before an
    /// import starts (`asmStartImportTask` in 8.4), and Valkey deletes them if the import fails.
    async fn target_has_keys(&self, observed: &Observation) -> Result<bool, NodeError> {
        // Redis counts keys only in slots that it owns or imports.
        let must_open = self.dialect == Dialect::Redis;
        // Without a failover, any keys there are obsolete, and a Redis import may delete them. A Valkey target is still
        // checked on the first attempt. On a later one (`resumed`), it deletes the earlier attempt's keys itself.
        if self.job.failed_over.is_empty() && (must_open || self.job.resumed) {
            return Ok(false);
        }
        if must_open {
            self.set_remaining(observed, SetSlot::Importing(&observed.source.id)).await?;
        }
        let conn = self.pool.shared(&self.job.cluster, &observed.target.node).await?;
        let slots: Vec<Slot> = observed.pending.remaining.iter().collect();
        let target = NodeProbe::fetch(&conn, &observed.target.node, &slots).await?;
        let has_keys = slots.iter().any(|slot| target.slot_state(*slot).keys > 0);
        if must_open && !has_keys {
            self.set_remaining(observed, SetSlot::Stable).await?;
        }
        Ok(has_keys)
    }

    /// Sends `CLUSTER SETSLOT` with `state` to the target, for each remaining slot.
    ///
    /// The target rejects that for a slot that it is importing atomically, or whose leftover keys it is deleting
    /// (trimming). Those two errors are ignored, because such keys need not be preserved. Any other refusal is an
    /// error, because the target would then count 0 keys in a slot that may have some. For example, it refuses until it
    /// has heard that the source was promoted.
    async fn set_remaining(&self, observed: &Observation, state: SetSlot<'_>) -> Result<(), NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &observed.target.node).await?;
        let commands = observed.pending.remaining.iter().map(|slot| set_slot(slot, state)).collect();
        self.job.lease.held().await;
        for reply in
            deadline::pipeline_with_deadline(&conn, &observed.target, deadline_ms(&observed.target), commands).await?
        {
            let Err(error_reply) = reply else { continue };
            if error_reply.is_denied() {
                return Err(conn.reply_error(error_reply).into());
            }
            if !["pending trim job", "active atomic slot migration"]
                .iter()
                .any(|words| error_reply.text().contains(words))
            {
                return Err(NodeError::Transient(conn.reply_error(error_reply).to_string().into()));
            }
        }
        Ok(())
    }
}

/// The shards on which this controller is running a task. Concurrent moves use a shard one at a time.
///
/// Redis rejects or fails a second task. A Valkey target can import several at once, but would lose them all in a
/// failover. Before an action starts a task, it therefore locks the shards here, and it keeps the [`ShardPermit`] while
/// the task runs.
#[derive(Debug, Default)]
pub(crate) struct BusyShards {
    shards: Mutex<BTreeSet<(ClusterName, ShardId)>>,
    /// Signals that a permit was dropped.
    freed: Notify,
}

/// Locks two shards until it is dropped.
#[derive(Debug)]
pub(super) struct ShardPermit {
    busy: Arc<BusyShards>,
    pair: [(ClusterName, ShardId); 2],
}

impl BusyShards {
    /// Locks both shards, unless one of them is locked already. To lock a single shard, name it twice.
    fn try_acquire(self: &Arc<Self>, pair: [(ClusterName, ShardId); 2]) -> Option<ShardPermit> {
        let mut shards = self.shards.lock();
        if pair.iter().any(|shard| shards.contains(shard)) {
            return None;
        }
        shards.extend(pair.iter().cloned());
        Some(ShardPermit { busy: Arc::clone(self), pair })
    }
}

impl Drop for ShardPermit {
    fn drop(&mut self) {
        let mut shards = self.busy.shards.lock();
        shards.retain(|shard| !self.pair.contains(shard));
        drop(shards);
        self.busy.freed.notify_waiters();
    }
}

/// Keeps atomic migrations within the plan's byte rate.
///
/// The servers cannot slow down a task. The driver therefore charges each task's bytes to the rate limiter, and delays
/// the next task instead.
impl AtomicMigration<'_> {
    /// Returns `true` if the rate limit allows the task now. Otherwise waits and returns `false`, so that the caller
    /// polls again.
    async fn wait_for_rate_limit(&self, observed: &Observation, state: &mut PollState) -> Result<bool, Interrupt> {
        let Some(per_second) = self.job.limits.bytes_per_second else { return Ok(true) };
        if state.rate.start_at.is_none() {
            let bytes = self.remaining_bytes(observed).await?;
            state.rate.start_at = self.limiter.reserve(bytes, Some(per_second));
            state.rate.reserved_bytes = bytes;
            state.rate.is_charged = true;
        }
        let now = Instant::now();
        let Some(start_at) = state.rate.start_at.filter(|start_at| *start_at > now) else { return Ok(true) };
        if start_at - now >= REPORT_AFTER {
            let seconds = (start_at - now).as_secs();
            let reason =
                format!("the migration starts in about {seconds} s: the plan allows {per_second} bytes per second");
            self.job.progress.set_waiting(self.job.action.id, Some(reason.into()));
        }
        tokio::select! {
            () = delay_until(start_at) => {}
            () = self.job.stop.wait() => {}
        }
        self.job.progress.set_waiting(self.job.action.id, None);
        state.last_progress = Instant::now();
        Ok(false)
    }

    /// Counts the bytes of a running task against the rate limit if an earlier leader started that task.
    pub(super) async fn charge_inherited_task(&self, observed: &Observation, state: &mut PollState) {
        let limit = self.job.limits.bytes_per_second;
        if state.rate.is_charged || limit.is_none() {
            return;
        }
        // The task is already running, so a failed estimate is not retried.
        state.rate.is_charged = true;
        if let Ok(bytes) = self.remaining_bytes(observed).await {
            self.limiter.reserve(bytes, limit);
        }
    }

    /// Estimates the size of the keys in the remaining slots. Small slots are listed in full. For larger ones, the
    /// listed keys are only a lower limit, which is used if no better estimate is available.
    async fn remaining_bytes(&self, observed: &Observation) -> Result<u64, NodeError> {
        let conn = self.pool.exclusive(&self.job.cluster, &observed.source.node).await?;
        let slots: Vec<Slot> = observed.pending.remaining.iter().collect();
        let listings = list_keys(&conn, &slots, BatchLimits::of(self.pool, self.job), false).await?;
        let listed_bytes = listings.values().flat_map(|listing| &listing.keys).map(|key| key.bytes).sum();
        if listings.values().all(|listing| listing.complete) {
            return Ok(listed_bytes);
        }
        let estimate = self.estimate_bytes(&observed.source.node, &observed.pending.remaining).await;
        Ok(estimate.unwrap_or(listed_bytes))
    }
}
