//! Carries reports from the driver to the executor, which commits them to Raft.
//!
//! All running actions of a rollout share one [`ProgressReporter`]. Reports reach the executor in three ways:
//!
//! - The executor reads them whenever `changed` wakes it: why an action waits, warnings, and evidence of lost keys.
//! - The executor takes them when the action ends, with the `take_` methods. One is the arrival.
//! - The driver commits them through the [`ClaimLog`] and waits, because they must survive a crash of the leader.
//!
//! The record of a target's claim is of the third kind. It has the same fields as an arrival, but is written while the
//! move is still running. For example, before the target takes slot 7 with `CLUSTER SETSLOT 7 NODE`, the driver commits
//! "slot 7 has 500 keys on the target". If the target then fails over to a replica that lacks them, any leader can
//! detect the loss.
//!
//! In the other direction, the executor tells the actions which risks an operator has acknowledged, and that the
//! rollout is aborting or rolling back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use slotkeeper_core::domain::{
    Ack, ActionId, Arrival, Cause, CauseCode, DataLossReport, LossKind, Migrated, Route, SlotSet,
};
use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::error;

use super::{Direction, Reason};

/// A wait that has made no progress for this long is reported as stalled.
pub(crate) const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Collects wait reasons, warnings, data loss and key counts from a rollout's actions for the executor. Clones share
/// state.
#[derive(Clone, Debug, Default)]
pub struct ProgressReporter(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    /// Why each waiting action waits.
    waiting: Mutex<BTreeMap<ActionId, Wait>>,
    /// The last full sync that each action had to wait for.
    sync_waits: Mutex<BTreeMap<ActionId, SyncWait>>,
    reports: Mutex<Reports>,
    /// This and the next two maps hold the results of an action until the executor takes them.
    transfers: Mutex<BTreeMap<ActionId, Transfer>>,
    arrivals: Mutex<BTreeMap<ActionId, Arrival>>,
    unmoved: Mutex<BTreeMap<ActionId, SlotSet>>,
    /// The claims of the running actions, as committed, minus the slots for which a loss has been reported.
    claims: Mutex<BTreeMap<ActionId, Arrival>>,
    /// `None` in a default reporter, which keeps its claims only in memory.
    claim_log: Option<Box<dyn ClaimLog>>,
    /// The risks that an operator has accepted so far.
    acks: Mutex<BTreeSet<Ack>>,
    /// Wakes the executor.
    changed: Notify,
    /// Whether the rollout is aborting or rolling back.
    ending: AtomicBool,
    /// The data moved by all rollouts of the cluster.
    migrated: Arc<MigrationCounters>,
    /// The data moved by this rollout.
    total: Mutex<Migrated>,
}

#[derive(Debug)]
struct Wait {
    reason: Reason,
    /// When the servers last made progress. `None` if the wait ends by itself, and thus never counts as stalled.
    progressed_at: Option<Instant>,
}

impl Wait {
    /// Returns the time since the last progress, once that has reached [`STALLED_AFTER`].
    fn stalled_for(&self) -> Option<Duration> {
        let idle = self.progressed_at?.elapsed();
        (idle >= STALLED_AFTER).then_some(idle)
    }
}

/// An action's wait for the full sync of a replica. The Redis driver updates it with each poll.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SyncWait {
    /// When the driver last polled the sync.
    pub seen_at: Instant,
    /// When the sync last advanced.
    pub progressed_at: Instant,
    /// The bytes that the replica has loaded, the bytes that it has received, and the keys that the primary has saved.
    /// Each is `None` if `INFO` does not report it. The last phase of a sync is first, so that a later position
    /// compares as greater.
    pub position: [Option<u64>; 3],
    /// The primary's `sync_full` counter at the beginning of the wait. It reveals syncs that keep starting over.
    pub full_syncs_before: Option<u64>,
}

/// Keeps the claims of a rollout for later leaders.
pub trait ClaimLog: Send + Sync + std::fmt::Debug {
    /// Returns the committed claims.
    fn read(&self) -> BTreeMap<ActionId, Arrival>;

    /// Replaces or removes the claim of `action`.
    fn commit(&self, action: ActionId, claim: Option<Arrival>) -> BoxFuture<'_, Result<(), Reason>>;

    /// Records a conflict, or a loss that the driver is about to cause.
    fn commit_loss(&self, report: DataLossReport) -> BoxFuture<'_, Result<(), Reason>>;
}

/// The data moved between the nodes of one cluster, including rollbacks.
#[derive(Debug, Default)]
pub struct MigrationCounters {
    /// Number of keys.
    pub keys: AtomicU64,
    /// Estimated memory usage of those keys.
    pub bytes: AtomicU64,
}

/// The size and duration of a completed atomic migration. The executor uses them to choose the size of the next
/// migration between the same two shards.
#[derive(Clone, Debug)]
pub struct Transfer {
    /// The source and target shards.
    pub route: Route,
    /// Estimated memory usage of the keys.
    pub bytes: u64,
    /// Time from the start command until both servers reported the new owner.
    pub duration: Duration,
}

/// How certain a data loss report is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// There is proof of a loss. Missing keys are no proof if clients may have deleted them.
    Shown,
    /// A loss can be neither shown nor excluded.
    Possible,
}

impl Loss {
    pub(crate) fn to_report(self, action: ActionId, slots: &SlotSet, message: &str) -> DataLossReport {
        let code = if self == Self::Shown { CauseCode::DataLoss } else { CauseCode::PossibleDataLoss };
        DataLossReport::new(slots.clone(), Cause::new(code, message).for_action(action))
    }
}

/// The warnings and data loss reports of a rollout, and how many of each the executor has committed to the Raft log.
#[derive(Debug, Default)]
struct Reports {
    warnings: Vec<Cause>,
    warnings_committed: usize,
    /// Data loss reports, oldest first. The direction says whether the action ran as planned or was being rolled back.
    /// It only keeps a report of the rollback from counting as a duplicate.
    data_loss: Vec<(Direction, DataLossReport)>,
    data_loss_committed: usize,
    /// The committed conflicts. Each retry of a blocked action finds them again, and must not commit them twice.
    conflicts: Vec<DataLossReport>,
}

impl ProgressReporter {
    /// Creates a reporter that counts migrated keys in `migrated`, and adds them to the rollout's `total`.
    #[must_use]
    pub fn new(migrated: Arc<MigrationCounters>, total: Migrated, claim_log: Box<dyn ClaimLog>) -> Self {
        let claims = Mutex::new(claim_log.read());
        let total = Mutex::new(total);
        Self(Arc::new(Inner { migrated, total, claims, claim_log: Some(claim_log), ..Inner::default() }))
    }

    /// Returns the slots that the target of `action` has claimed, with their key counts at that time.
    pub(crate) fn claim(&self, action: ActionId) -> Option<Arrival> {
        self.0.claims.lock().get(&action).cloned()
    }

    /// Replaces or removes the claim of `action`, and waits for the commit.
    pub(crate) async fn commit_claim(&self, action: ActionId, claim: Option<Arrival>) -> Result<(), Reason> {
        if let Some(log) = &self.0.claim_log {
            log.commit(action, claim.clone()).await?;
        }
        match claim {
            Some(claim) => self.0.claims.lock().insert(action, claim),
            None => self.0.claims.lock().remove(&action),
        };
        Ok(())
    }

    /// Returns the data that the rollout has sent.
    #[must_use]
    pub fn total(&self) -> Migrated {
        *self.0.total.lock()
    }

    /// Counts keys that have reached their target.
    pub fn record_migrated(&self, keys: u64, bytes: u64) {
        self.0.migrated.keys.fetch_add(keys, Ordering::Relaxed);
        self.0.migrated.bytes.fetch_add(bytes, Ordering::Relaxed);
        let mut total = self.0.total.lock();
        total.keys = total.keys.saturating_add(keys);
        total.bytes = total.bytes.saturating_add(bytes);
    }

    /// Records that an action migrated its slots atomically.
    pub fn record_transfer(&self, action: ActionId, transfer: Transfer) {
        self.0.transfers.lock().insert(action, transfer);
    }

    /// Removes and returns the size and duration that `record_transfer` stored for `action`.
    #[must_use]
    pub fn take_transfer(&self, action: ActionId) -> Option<Transfer> {
        self.0.transfers.lock().remove(&action)
    }

    /// Records what the receiving shard holds after `action`. The executor commits it with the action's outcome.
    /// The arrival replaces the action's claim.
    pub fn record_arrival(&self, action: ActionId, arrival: Arrival) {
        self.0.claims.lock().remove(&action);
        self.0.arrivals.lock().insert(action, arrival);
    }

    /// Removes and returns what `record_arrival` stored for `action`.
    #[must_use]
    pub fn take_arrival(&self, action: ActionId) -> Option<Arrival> {
        self.0.arrivals.lock().remove(&action)
    }

    /// Records that a move has stopped early, for example for a pause. `slots` are entirely on their old owner, and are
    /// neither `MIGRATING` nor `IMPORTING`.
    pub fn record_unmoved(&self, action: ActionId, slots: SlotSet) {
        self.0.claims.lock().remove(&action);
        self.0.unmoved.lock().insert(action, slots);
    }

    /// Returns whether `record_unmoved` has reported that `action` has stopped.
    #[must_use]
    pub fn has_stopped(&self, action: ActionId) -> bool {
        self.0.unmoved.lock().contains_key(&action)
    }

    /// Removes and returns what `record_unmoved` stored for `action`.
    #[must_use]
    pub fn take_unmoved(&self, action: ActionId) -> Option<SlotSet> {
        self.0.unmoved.lock().remove(&action)
    }

    /// Sets or clears the reason for a wait that ends by itself, such as that for a timer.
    pub fn set_waiting(&self, action: ActionId, reason: Option<Reason>) {
        self.replace_wait(action, reason.map(|reason| Wait { reason, progressed_at: None }));
    }

    /// Sets the reason for a wait that depends on the servers, and the time of its last progress.
    pub fn set_waiting_since(&self, action: ActionId, reason: Reason, progressed_at: Instant) {
        self.replace_wait(action, Some(Wait { reason, progressed_at: Some(progressed_at) }));
    }

    fn replace_wait(&self, action: ActionId, wait: Option<Wait>) {
        let mut waiting = self.0.waiting.lock();
        let previous = match wait {
            Some(wait) => waiting.insert(action, wait),
            None => waiting.remove(&action),
        };
        // Wake the executor only if the wait begins or ends, and not for each new reason.
        if previous.is_some() != waiting.contains_key(&action) {
            self.0.changed.notify_one();
        }
    }

    /// Records that `action` has to wait for a replica that is receiving a full copy.
    pub(crate) fn record_sync_wait(&self, action: ActionId, wait: SyncWait) {
        self.0.sync_waits.lock().insert(action, wait);
    }

    /// Returns what `record_sync_wait` has last stored for `action`.
    pub(crate) fn last_sync_wait(&self, action: ActionId) -> Option<SyncWait> {
        self.0.sync_waits.lock().get(&action).copied()
    }

    /// Returns the cause of the first stalled wait, or else of the first wait.
    #[must_use]
    pub fn wait_cause(&self) -> Option<Cause> {
        let waiting = self.0.waiting.lock();
        let first_stalled = waiting.iter().find(|(_, wait)| wait.stalled_for().is_some());
        let (action, wait) = first_stalled.or_else(|| waiting.first_key_value())?;
        let cause = wait.reason.to_cause(CauseCode::ActionWaiting).for_action(*action);
        let Some(idle) = wait.stalled_for() else { return Some(cause) };
        let cause = cause.context(format_args!("no progress for {} s", idle.as_secs()));
        Some(Cause { code: CauseCode::ActionStalled, ..cause })
    }

    /// Returns the waiting action with the lowest id, and its reason.
    #[cfg(test)]
    pub(crate) fn first_waiting(&self) -> Option<(ActionId, Reason)> {
        let waiting = self.0.waiting.lock();
        waiting.iter().next().map(|(action, wait)| (*action, wait.reason.clone()))
    }

    /// Queues evidence of lost keys for the executor to commit. Duplicates are ignored.
    pub fn report_data_loss(&self, action: ActionId, direction: Direction, loss: Loss, slots: &SlotSet, message: &str) {
        self.queue_loss(direction, loss.to_report(action, slots, message));
    }

    pub(crate) fn queue_loss(&self, direction: Direction, report: DataLossReport) {
        // Drop the slots from the claims, so that the next check of a claim does not report them again.
        for claim in self.0.claims.lock().values_mut() {
            claim.keys.retain(|(slot, _)| !report.slots.contains(*slot));
        }
        let entry = (direction, report);
        let mut reports = self.0.reports.lock();
        if !reports.data_loss.contains(&entry) {
            let DataLossReport { slots, evidence, .. } = &entry.1;
            error!(%slots, code = ?evidence.code, %evidence, "keys may have been lost");
            reports.data_loss.push(entry);
            self.0.changed.notify_one();
        }
    }

    /// Commits that the driver is about to delete values, because an operator has chosen that to resolve a conflict.
    /// The driver deletes only afterwards, so that no crash hides the loss.
    pub(crate) async fn commit_loss(&self, direction: Direction, report: DataLossReport) -> Result<(), Reason> {
        let report = DataLossReport { kind: LossKind::Chosen, ..report };
        let Some(log) = &self.0.claim_log else {
            self.queue_loss(direction, report);
            return Ok(());
        };
        log.commit_loss(report).await
    }

    /// Commits a [`LossKind::Conflict`], such as a key with different values on the source and the target, unless the
    /// same one is already committed. It is not queued, because one of the two values can be deleted or expire at any
    /// moment, and a later leader would then find no trace of it.
    pub(crate) async fn commit_conflict(&self, report: DataLossReport) -> Result<(), Reason> {
        let report = DataLossReport { kind: LossKind::Conflict, ..report };
        if self.0.reports.lock().conflicts.contains(&report) {
            return Ok(());
        }
        if let Some(log) = &self.0.claim_log {
            log.commit_loss(report.clone()).await?;
        }
        self.0.reports.lock().conflicts.push(report);
        Ok(())
    }

    /// Returns what `commit_conflict` has committed.
    #[cfg(test)]
    pub(crate) fn conflicts(&self) -> Vec<DataLossReport> {
        self.0.reports.lock().conflicts.clone()
    }

    /// Returns the oldest uncommitted data loss report.
    #[must_use]
    pub fn pending_data_loss(&self) -> Option<DataLossReport> {
        let reports = self.0.reports.lock();
        reports.data_loss.get(reports.data_loss_committed).map(|(_, report)| report.clone())
    }

    /// Returns the slots of all uncommitted data loss reports.
    pub(crate) fn pending_lost_slots(&self) -> SlotSet {
        let reports = self.0.reports.lock();
        reports.data_loss[reports.data_loss_committed..].iter().flat_map(|(_, report)| report.slots.iter()).collect()
    }

    /// Marks the report returned by `pending_data_loss` as committed to the Raft log.
    pub fn pop_data_loss(&self) {
        self.0.reports.lock().data_loss_committed += 1;
    }

    /// Queues a warning for the executor to commit. Duplicates are ignored.
    pub fn warn(&self, action: ActionId, message: &str) {
        self.warn_of(Cause::new(CauseCode::ActionWarning, message).for_action(action));
    }

    pub(crate) fn warn_of(&self, warning: Cause) {
        let mut reports = self.0.reports.lock();
        if !reports.warnings.contains(&warning) {
            reports.warnings.push(warning);
            self.0.changed.notify_one();
        }
    }

    /// Returns the oldest uncommitted warning as one line.
    #[cfg(test)]
    pub(crate) fn warning(&self) -> Option<String> {
        self.pending_warning().map(|warning| warning.to_string())
    }

    /// Returns the oldest uncommitted warning.
    #[must_use]
    pub fn pending_warning(&self) -> Option<Cause> {
        let reports = self.0.reports.lock();
        reports.warnings.get(reports.warnings_committed).cloned()
    }

    /// Marks the warning returned by `pending_warning` as committed to the Raft log.
    pub fn pop_warning(&self) {
        self.0.reports.lock().warnings_committed += 1;
    }

    /// Waits until an action starts or stops waiting, or a report is queued.
    pub async fn changed(&self) {
        self.0.changed.notified().await;
    }

    /// Notifies running actions that the rollout is aborting or rolling back.
    pub fn mark_ending(&self) {
        self.0.ending.store(true, Ordering::Relaxed);
    }

    /// Tells running actions what an operator has acknowledged so far.
    pub fn set_acks(&self, acks: &BTreeSet<Ack>) {
        self.0.acks.lock().clone_from(acks);
    }

    pub(crate) fn has_ack(&self, ack: &Ack) -> bool {
        self.0.acks.lock().contains(ack)
    }

    /// Returns whether the rollout is aborting or rolling back.
    #[must_use]
    pub fn is_ending(&self) -> bool {
        self.0.ending.load(Ordering::Relaxed)
    }
}
