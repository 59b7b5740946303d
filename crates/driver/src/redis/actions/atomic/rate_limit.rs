//! Keeps atomic migrations within the plan's byte rate.
//!
//! The servers cannot slow down a *task*, their own job of transferring slots. The driver therefore charges each task's
//! bytes to the rate limiter, and delays the next task instead.

use slotkeeper_core::domain::Slot;
use tokio::time::Instant;

use super::observe::Observation;
use super::state::PollState;
use super::{AtomicMigration, Interrupt};
use crate::redis::hints::REPORT_AFTER;
use crate::redis::keys::listing::list_keys;
use crate::redis::probe::NodeError;
use crate::redis::throttle::BatchLimits;
use crate::redis::wait::delay_until;

impl AtomicMigration<'_> {
    /// Returns `true` if the rate limit allows the task now. Otherwise waits and returns `false`, so that the caller
    /// polls again.
    pub(super) async fn wait_for_rate_limit(
        &self,
        observed: &Observation,
        state: &mut PollState,
    ) -> Result<bool, Interrupt> {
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
