//! Falls back to classic (key-by-key) migration when atomic migration between two shards keeps failing or stalls.
//!
//! In an atomic migration, the servers move whole slots automatically, in a background *task*. The task is an *export*
//! on the source and an *import* on the target. The parent module starts it, polls both primaries, and calls these
//! methods with the latest result, an [`Observation`]. `self.dialect` says whether the servers are Redis or Valkey.
//!
//! The switch applies to the *route*, which is the pair of source and target shard, for the rest of the plan. Before
//! classic migration may begin, the target must have discarded the keys of the failed task.
//!
//! A method that returns `Result<NextPoll, Interrupt>` steers the polling loop: `Ok` asks for another poll, and `Err`
//! ends the loop, with an error or with a result.
//!
//! This file also recognizes one kind of stall: a source that never forks the child process that sends the keys.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use slotkeeper_core::domain::{Route, Slot, SlotSet};
use tokio::time::Instant;

use super::cancel::{cancel_failed_exports, is_active};
use super::{AtomicMigration, AtomicOutcome, Interrupt, NextPoll, Observation, PollState, abandon};
use crate::redis::config::MethodSetting;
use crate::redis::conn::reply::{command, field, text};
use crate::redis::probe::NodeError;
use crate::redis::protocol::atomic::{Dialect, Next, SNAPSHOTTING, WAITING_TO_SNAPSHOT};

/// The routes of a plan that have switched to classic migration. A new leader tries atomic migration again.
pub(crate) type FailedRoutes = Mutex<BTreeSet<Route>>;

/// The child process of a Valkey source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Child {
    /// The source has no child process.
    Absent,
    /// The child saves, rewrites the AOF or sends a snapshot.
    Working,
    /// The child was forked for an export that has failed, and has not exited. The server cannot fork another.
    Orphaned,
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

impl AtomicMigration<'_> {
    fn route(&self) -> Route {
        (self.from.id.clone(), self.to.id.clone())
    }

    pub(super) fn has_switched_to_classic(&self) -> bool {
        self.failed_routes.lock().contains(&self.route())
    }

    /// Makes this and all later moves between the two shards classic, and tells the operator `reason`. Returns `false`
    /// if classic migration is not permitted or would not work, or if the rollout is ending.
    pub(super) async fn switch_to_classic(&self, observed: &Observation, reason: &str) -> Result<bool, NodeError> {
        // An operator who has configured a specific method does not get another one. `is_ending` means that the rollout
        // is being aborted or rolled back. The inner `Err` below says that these servers cannot use classic migration.
        let is_permitted = self.pool.settings().migration_method == MethodSetting::Auto && !self.job.is_ending();
        if !is_permitted || self.select_method(observed, MethodSetting::Classic).await?.is_err() {
            return Ok(false);
        }
        if self.failed_routes.lock().insert(self.route()) {
            let Observation { source, target, .. } = observed;
            let is_denied = ["NOAUTH", "WRONGPASS"].iter().any(|code| reason.contains(code));
            let cause = if is_denied { "; the servers log in to each other with primaryauth (masterauth)" } else { "" };
            self.job.warn(&format!(
                "slots now move from {} to {} by classic migration, because {reason}{cause}",
                source.node, target.node
            ));
        }
        Ok(true)
    }

    /// Returns whether the source has failed to fork for the task within the `fork` timeout. The task has been in the
    /// state `status` since `since`.
    ///
    /// A task rightly waits while the source's one child process is busy, for example with `BGSAVE`. But Valkey 9.1
    /// with I/O threads can also wait forever without a child, or behind the child of a failed export, which blocks on
    /// its pipe.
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

    /// Ends an attempt whose tasks have failed for `reason`. The caller must have seen that they no longer run.
    ///
    /// The action continues by classic migration if that is possible. Otherwise it fails for good if no slot has moved,
    /// and is left unfinished for a retry if some have.
    pub(super) async fn give_up(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
        reason: String,
    ) -> Result<NextPoll, Interrupt> {
        if self.switch_to_classic(observed, &reason).await? {
            self.fall_back(observed, slots, state).await
        } else {
            Err(abandon(observed, slots, reason))
        }
    }

    /// Returns whether the target has yet to discard the keys of an import that has ended on the source. A Redis target
    /// hides such keys and rejects `SETSLOT` until they are gone, so only Valkey needs to be asked.
    pub(super) async fn is_still_importing(&self, observed: &Observation, slots: &SlotSet) -> Result<bool, NodeError> {
        if self.dialect != Dialect::Valkey {
            return Ok(false);
        }
        let numbers: Vec<Slot> = slots.iter().collect();
        let imports = self.tasks(&observed.target.node).await?.others;
        Ok(imports.iter().any(|task| is_active(self.dialect, task, &numbers)))
    }

    /// Hands the action to classic migration once the target has discarded the keys of the failed import.
    ///
    /// Until then, it asks for another poll, and fails with the message in `state.rejection` after the transfer
    /// timeout. `Interrupt::Finished` is no failure: it tells the caller of the loop to run the classic migration.
    pub(super) async fn fall_back(
        &self,
        observed: &Observation,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<NextPoll, Interrupt> {
        if self.is_still_importing(observed, slots).await? {
            state.rejection = format!("{} has not ended the failed import", observed.target.node);
            return self.wait_for_other_task(slots, state);
        }
        Err(Interrupt::Finished(AtomicOutcome::Classic))
    }

    /// Cancels the failed exports on a Redis source, because they would block classic migration. Errors are ignored: if
    /// an export remains, the source rejects `SETSLOT`, the action fails, and its cleanup tries the cancellation again.
    pub(super) async fn prepare_fallback(&self, observed: &Observation, slots: &SlotSet) {
        if self.dialect == Dialect::Redis {
            let slots: Vec<Slot> = slots.iter().collect();
            drop(cancel_failed_exports(self.pool, self.job, &observed.source.node, &slots).await);
        }
    }
}
