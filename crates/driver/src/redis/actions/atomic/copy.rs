//! Copies the keys of a transfer before it starts.
//!
//! The servers hand the slots over without waiting for the target's replicas, and the source then deletes the keys. If
//! the target fails before its replicas have caught up, `transit` restores them from this copy.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::SlotSet;
use tokio::time::Instant;

use super::observe::Observation;
use super::{AtomicMigration, Interrupt, NextPoll, PollState};
use crate::redis::confirm::Replicas;
use crate::redis::keys::copies::file::{CopyError, CopyFile};

/// A copy that has waited this long for its transfer is made again, because a restore loses the writes since the copy.
const WAIT_MAX: Duration = Duration::from_secs(10);

/// A copy of all remaining slots that waits for the next task.
pub(super) struct PreparedCopy {
    file: Arc<CopyFile>,
    slots: SlotSet,
    ended_at: Instant,
    duration: Duration,
    is_renewed: bool,
}

impl PreparedCopy {
    /// Returns whether the copy is too old, or lacks slots that a failover has returned to the source.
    pub(super) fn is_stale(&self, observed: &Observation) -> bool {
        self.ended_at.elapsed() > WAIT_MAX || !observed.pending.remaining.is_subset(&self.slots)
    }

    /// Returns whether this copy has just replaced a stale one.
    pub(super) fn is_renewed(&self, observed: &Observation) -> bool {
        self.is_renewed && !self.is_stale(observed)
    }
}

impl AtomicMigration<'_> {
    pub(super) fn needs_copy(&self, observed: &Observation) -> bool {
        self.job.limits.pace.keeps_copies() && !Replicas::of(self.pool, self.job, &observed.target).is_empty()
    }

    /// Copies the slots that have not moved yet, unless the move must stop first. If the disk cannot take the copy,
    /// classic migration takes over, because it needs none.
    pub(super) async fn copy_keys(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        let is_renewed = state.copy.take().is_some();
        let began_at = Instant::now();
        let copying = CopyFile::take(self.pool, self.job, &observed.source, &observed.pending.remaining);
        let result = tokio::select! {
            result = Box::pin(copying) => result,
            () = self.job.stop.wait() => return Ok(NextPoll::Now),
        };
        let file = match result {
            Ok(file) => Arc::new(file),
            Err(CopyError::Server(error)) => return Err(error.into()),
            Err(CopyError::Disk(error)) => {
                let directory = self.pool.settings().copy_directory.display().to_string();
                let reason = format!("slotkeeper cannot keep a copy of the keys in {directory}: {error}");
                return self.give_up(observed, slots, state, reason).await;
            }
        };
        let slots = observed.pending.remaining.clone();
        state.copy =
            Some(PreparedCopy { file, slots, ended_at: Instant::now(), duration: began_at.elapsed(), is_renewed });
        state.last_progress = Instant::now();
        self.job.progress.set_waiting(self.job.action.id, None);
        self.reach("after-copy").await;
        Ok(NextPoll::Now)
    }

    /// Passes the copy to `transit`, because the task of `transfer` is about to start. Returns how long it took to
    /// make.
    pub(super) fn record_copy(&self, observed: &Observation, transfer: &SlotSet, state: &mut PollState) -> Duration {
        let Some(copy) = &mut state.copy else { return Duration::ZERO };
        // The copy stays for a further task: the repetition of one that fails, or the rest of the slots.
        copy.is_renewed = false;
        self.loss_check.transit.record_transfer(self.job, &observed.target, transfer.clone(), Arc::clone(&copy.file));
        copy.duration
    }
}
