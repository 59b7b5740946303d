//! Recognizes an atomic migration whose source never forks the child process that sends the keys.
//!
//! A server has only one child process at a time. The *task*, which is the servers' job of transferring the slots,
//! therefore rightly waits during a `BGSAVE`. But Valkey 9.1 with I/O threads can also wait forever without a child, or
//! behind the child of a failed export, which blocks on its pipe.

use tokio::time::Instant;

use super::AtomicMigration;
use super::observe::Observation;
use super::state::{Child, PollState};
use crate::redis::conn::reply::{command, field, text};
use crate::redis::protocol::atomic::{Next, SNAPSHOTTING, WAITING_TO_SNAPSHOT};

impl AtomicMigration<'_> {
    /// Returns whether the source has failed to fork for the task within the `fork` timeout. The task has been in the
    /// state `status` since `since`.
    pub(super) async fn never_forks(
        &self,
        observed: &Observation,
        status: &str,
        since: Instant,
        state: &mut PollState,
    ) -> bool {
        let limit = self.pool.settings().action_timeouts.fork;
        // Most tasks fork at once, so do not query the source during the first tenth of the limit.
        if status != WAITING_TO_SNAPSHOT || since.elapsed() < limit / 10 {
            return false;
        }
        state.child = self.read_child(observed).await;
        // A working child justifies the wait, and one that could not be read might. The limit counts from the last such
        // poll, or else from the start of the wait.
        if state.child.is_none_or(|child| child == Child::Working) {
            state.fork_blocked_at = Some(Instant::now());
        }
        state.fork_blocked_at.map_or(since, |at| at.max(since)).elapsed() >= limit
    }

    /// Returns whether the task waits for the source's child process. A server has only one at a time, and uses it for
    /// saves, AOF rewrites and the snapshots of transfers.
    pub(super) async fn awaits_save(&self, next: &Next, observed: &Observation) -> bool {
        // `may_last` is true for the states in which a task waits for its snapshot or sends it.
        let awaits_fork = matches!(next, Next::Wait(status) if self.dialect.may_last(status));
        awaits_fork && self.read_child(observed).await == Some(Child::Working)
    }

    /// Asks the source for its child process. Returns `None` if the query fails or its reply lacks the field.
    async fn read_child(&self, observed: &Observation) -> Option<Child> {
        let conn = self.pool.shared(&self.job.cluster, &observed.source.node).await.ok()?;
        let reply = conn.call(&command(&["INFO", "persistence"])).await.ok()?;
        let info = text(&reply)?;
        let is_snapshotting = observed.tasks.iter().any(|task| task.state == SNAPSHOTTING);
        if !is_snapshotting && field(info, "slot_migration_fork_in_progress") == Some("1") {
            return Some(Child::Orphaned);
        }
        // Every kind of child process sets this field; see `serverFork` in Valkey 9.
        Some(if field(info, "current_save_keys_total")? == "0" { Child::Absent } else { Child::Working })
    }
}

/// Returns the message for a task that is stuck in the state `status`. `child` is `None` if it was not read.
pub(super) fn describe_stall(status: &str, child: Option<Child>) -> String {
    let mut reason = format!("the task is not progressing: {status}");
    if child == Some(Child::Orphaned) {
        reason += "; the source still runs the process valkey-slot-migration-to-target of a failed transfer, and \
                   cannot save or serve a full synchronization until you end that process with `kill -USR1`";
    }
    reason
}
