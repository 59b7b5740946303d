//! Interprets the states of an atomic migration task, which Valkey and Redis name differently.

use slotkeeper_core::domain::SlotSet;

use super::{MigrationTask, WAITING_TO_SNAPSHOT};

/// An atomic migration protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Dialect {
    /// `CLUSTER MIGRATESLOTS` in Valkey 9, sent to the source.
    Valkey,
    /// `CLUSTER MIGRATION IMPORT` in Redis 8.4, sent to the target.
    Redis,
}

impl Dialect {
    /// Returns whether the task is in a final state.
    #[must_use]
    pub fn has_ended(self, task: &MigrationTask) -> bool {
        let final_states: &[&str] = match self {
            Self::Valkey => &["success", "failed", "cancelled"],
            Self::Redis => &["completed", "canceled"],
        };
        final_states.contains(&task.state.as_str())
    }

    /// Returns whether the task has moved its slots.
    pub fn has_succeeded(self, task: &MigrationTask) -> bool {
        task.state == if self == Self::Valkey { "success" } else { "completed" }
    }

    /// Returns the source's tasks that failed or were cancelled, each with those of `slots` for which no newer task
    /// exists. `exports` must be ordered newest first.
    ///
    /// The caller passes slots that the target already owns, so the source's newest task for each should have
    /// succeeded. If it has failed, the source gave up and accepted writes again before the target took the slots.
    /// Those writes are lost.
    #[must_use]
    pub fn failed_hand_overs<'a>(
        self,
        exports: &'a [MigrationTask],
        slots: &SlotSet,
    ) -> Vec<(&'a MigrationTask, SlotSet)> {
        let mut without_newer_task = slots.clone();
        let mut failed = Vec::new();
        for task in exports {
            let covered: SlotSet = task.slots.iter().filter(|slot| without_newer_task.remove(*slot)).collect();
            // On Redis, `failed` is not a final state, because the server retries the task.
            let has_failed = task.state == "failed" || (self.has_ended(task) && !self.has_succeeded(task));
            if has_failed && !covered.is_empty() {
                failed.push((task, covered));
            }
        }
        failed
    }

    /// Returns whether the task prevents its server from starting another. `imports` is true for an import task. A
    /// failed import keeps the server busy because the server retries it, whereas a failed export does not.
    #[must_use]
    pub fn keeps_busy(self, task: &MigrationTask, imports: bool) -> bool {
        !self.has_ended(task) && (imports || task.state != "failed")
    }

    /// Returns whether a task may have paused writes for the hand-over, which makes cancelling unsafe. A Valkey source
    /// would accept writes for slots that it may have lost. A Redis source would stay paused for ten seconds.
    #[must_use]
    pub fn hands_over(self, tasks: &[MigrationTask]) -> bool {
        let states: &[&str] = match self {
            Self::Valkey => &["failover-paused", "failover-granted"],
            Self::Redis => &["streaming-buffer", "wait-stream-eof", "takeover"],
        };
        tasks.iter().any(|task| states.contains(&task.state.as_str()))
    }

    /// Returns whether `status` means that data is being transferred. `status` is the text in
    /// [`Next::Wait`](super::Next::Wait): the task's state, followed by its last error if it has one. A status with an
    /// error therefore never matches.
    #[must_use]
    pub fn sends(self, status: &str) -> bool {
        let transferring: &[&str] = match self {
            Self::Valkey => &["snapshotting"],
            Self::Redis => &["accumulate-buffer", "streaming-buffer", "wait-stream-eof"],
        };
        transferring.contains(&status)
    }

    /// Returns whether a healthy task can keep this status for a long time, because it is transferring data or waiting
    /// for another snapshot to finish.
    #[must_use]
    pub fn may_last(self, status: &str) -> bool {
        let waiting_state = if self == Self::Valkey { WAITING_TO_SNAPSHOT } else { "init-rdbchannel" };
        status == waiting_state || self.sends(status)
    }
}
