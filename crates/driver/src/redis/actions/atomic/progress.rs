//! Tells the executor how an atomic migration is going: why it waits, and at the end how much it has moved.

use slotkeeper_core::domain::{Node, Remedy, SlotSet};
use tokio::time::Instant;

use super::AtomicMigration;
use super::observe::Observation;
use super::state::{PollState, Received};
use crate::memory::Effort;
use crate::progress::STALLED_AFTER;
use crate::redis::conn::reply::field;
use crate::redis::hints::{self, REPORT_AFTER};
use crate::redis::nodes;
use crate::redis::protocol::atomic::{Dialect, Next};
use crate::redis::replication::read_info;
use crate::{Reason, Transfer};

pub(super) const HAND_OVER_PENDING: &str = "the source and the target disagree on which of them owns the slots";

impl AtomicMigration<'_> {
    /// Tells the executor why the action is waiting, or clears that reason if the migration has made progress. The step
    /// has been `next` since `since`. `hints::report_wait` stays silent for the first few seconds of a wait.
    pub(super) async fn report_wait(
        &self,
        next: &Next,
        since: Instant,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) {
        let Observation { source, target, pending, .. } = observed;
        let is_sending = matches!(next, Next::Wait(status) if self.dialect.sends(status));
        let is_long_transfer = is_sending && since.elapsed() >= REPORT_AFTER;
        state.received = if is_long_transfer { self.read_received(&target.node, state.received).await } else { None };
        if let Some(Received { changed_at, .. }) = state.received
            && changed_at.elapsed() >= STALLED_AFTER
        {
            let message = format!("{} receives no data from {}", target.node, source.node);
            let reason = Reason::new(message, Remedy::CheckTransfer);
            return hints::report_wait(self.job, changed_at, || self.with_context(slots, &reason));
        }

        let pending_count = pending.remaining.len() + pending.unconfirmed.len();
        let has_progress = pending_count != state.pending_count || is_sending;
        if has_progress {
            state.pending_count = pending_count;
            state.last_progress = Instant::now();
            self.job.progress.set_waiting(self.job.action.id, None);
        } else if let Some(reason) = self.explain_wait(next, observed, state).await {
            hints::report_wait(self.job, state.last_progress, || self.with_context(slots, &reason));
        }
    }

    /// Reads how many bytes `target` has received from other servers. `last` is the previous reading.
    async fn read_received(&self, target: &Node, last: Option<Received>) -> Option<Received> {
        let counter = match self.dialect {
            Dialect::Valkey => "total_net_cluster_slot_import_bytes",
            Dialect::Redis => "total_net_repl_input_bytes",
        };
        let bytes: u64 = field(&read_info(self.pool, self.job, target).await, counter)?.parse().ok()?;
        match last {
            Some(last) if last.bytes == bytes => Some(last),
            _ => Some(Received { bytes, changed_at: Instant::now() }),
        }
    }

    /// Returns why the migration makes no progress, if that is known.
    async fn explain_wait(&self, next: &Next, observed: &Observation, state: &PollState) -> Option<Reason> {
        if let Some(obstacle) = &state.target_obstacle {
            return Some(obstacle.clone());
        }
        if state.last_progress.elapsed() >= REPORT_AFTER && self.awaits_save(next, observed).await {
            let message = format!("the transfer waits for a background save of {}", observed.source.node);
            return Some(Reason::new(message, Remedy::AwaitSave));
        }
        let message = match next {
            Next::Wait(status) => format!("the task is not progressing: {status}"),
            Next::Settle => HAND_OVER_PENDING.to_owned(),
            Next::Start if !state.start_obstacle.is_empty() => state.start_obstacle.clone(),
            Next::Start if state.failures.count > 0 => format!("the last task failed: {}", state.failures.message),
            Next::Start | Next::Redirect | Next::Cancel(..) | Next::Done => return None,
        };
        Some(message.into())
    }

    /// Reports the size and duration of a finished migration. The servers do not report the size of a task, so the
    /// bytes are extrapolated from a sample.
    pub(crate) async fn record_migrated(&self) {
        let duration = self.started_at.get().map(Instant::elapsed);
        let keys = self.loss_check.key_counts().map(|(_, keys)| keys).fold(0, u64::saturating_add);
        let bytes = if keys == 0 { 0 } else { self.arrived_bytes().await.unwrap_or(0) };
        self.job.progress.record_migrated(keys, bytes);
        if let Some(duration) = duration {
            let route = (self.from.id.clone(), self.to.id.clone());
            self.job.progress.record_transfer(self.job.action.id, Transfer { route, bytes, duration });
        }
    }

    /// Estimates the size of the moved slots from a sample on the target. Returns `None` if that fails.
    async fn arrived_bytes(&self) -> Option<u64> {
        let slots: SlotSet = self.loss_check.key_counts().map(|(slot, _)| slot).collect();
        self.estimate_bytes(&self.to.primary, &slots).await
    }

    pub(super) async fn estimate_bytes(&self, owner: &Node, slots: &SlotSet) -> Option<u64> {
        let sample = nodes::sample_server(self.pool, &owner.into(), slots, Effort::Estimate).await.ok()?;
        sample.bytes_in(slots.iter())
    }
}
