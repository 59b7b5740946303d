//! Reports slots that the target of an atomic migration took although the source had already given up.
//!
//! In an *atomic* migration, the servers copy whole slots automatically, as a *task*. There are two `Dialect`s: Valkey
//! starts a task with `CLUSTER MIGRATESLOTS` on the source, and Redis with `CLUSTER MIGRATION IMPORT` on the target.
//! Both servers list the task, the source as an *export* and the target as an *import*.
//!
//! A task ends with the *hand-over*: the source pauses writes, and the target takes the slots. This can lose writes:
//!
//! 1. The source pauses writes, but the target stalls.
//! 2. The source's task fails with a timeout, and the source accepts writes again.
//! 3. The target continues and takes the slots.
//! 4. The source learns of the new owner and deletes its keys, including the writes since step 2.
//!
//! After each atomic move, the driver therefore looks for a failed export whose slots have moved nevertheless, and
//! reports a possible data loss. It reports through the `Job`, which stands for the action that it is executing.

use futures::future::join_all;
use slotkeeper_core::domain::{Node, Slot, SlotSet, TopologyShard};

use super::capability::DialectCache;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::{NodeError, members, probe_primary};
use crate::redis::protocol::atomic::{self, Dialect};
use crate::redis::tasks;
use crate::{Job, Loss};

/// Reports a possible data loss for those of `slots` whose export from `source` has failed. `target` must own all of
/// `slots`.
pub(super) async fn report(
    dialect: Dialect,
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&Node, &Node),
    slots: &SlotSet,
) -> Result<(), NodeError> {
    let list = tasks::list_tasks(dialect, pool, job, source).await?;
    // `list.tasks` has the tasks that were started on this server, and `list.others` those started on its peer.
    let exports = if dialect == Dialect::Valkey { list.tasks } else { list.others };
    // The target owns all these slots, so the source's newest task for each should have succeeded.
    for (task, slots) in dialect.failed_hand_overs(&exports, slots) {
        let message = format!(
            "{target} took the slots after {source} had given up its task ({}); writes to the source in between are lost",
            atomic::describe(task)
        );
        job.report_data_loss(Loss::Possible, &slots, &message);
    }
    Ok(())
}

/// Like [`report`], for a caller that knows only the source shard `from`. The target's successful imports show which
/// slots have moved atomically, and from which node.
///
/// A server that cannot be queried causes only a warning. A source that has left the shard is skipped: it has taken its
/// last writes with it, as in any failover.
pub(super) async fn report_for_shard(
    dialect: Dialect,
    pool: &ConnectionPool,
    job: &Job,
    (from, target): (&TopologyShard, &Node),
    slots: &SlotSet,
) {
    let list = match tasks::list_tasks(dialect, pool, job, target).await {
        Ok(list) => list,
        Err(error) => return warn_unchecked(job, slots, &error),
    };
    let imports = if dialect == Dialect::Valkey { list.others } else { list.tasks };
    // The tasks are listed newest first, and only the newest task of each slot counts. Each task therefore removes its
    // slots from `unmatched`.
    let mut unmatched = slots.clone();
    let mut checks = Vec::new();
    for task in &imports {
        let taken: SlotSet = task.slots.iter().filter(|slot| unmatched.remove(*slot)).collect();
        let source = members(from).find(|node| node.id.as_str() == task.source);
        if let Some(source) = source
            && dialect.has_succeeded(task)
            && !taken.is_empty()
        {
            checks.push(async move {
                if let Err(error) = report(dialect, pool, job, (source, target), &taken).await {
                    warn_unchecked(job, &taken, &error);
                }
            });
        }
    }
    join_all(checks).await;
}

fn warn_unchecked(job: &Job, slots: &SlotSet, error: &NodeError) {
    let reason = &error.reason().message;
    job.warn(&format!("slots {slots}: cannot check whether the source took writes after the hand-over: {reason}"));
}

impl DialectCache {
    /// Runs the check after a key-by-key migration has finished `slots`. An earlier attempt at the same move, for
    /// example by a former leader, may have migrated some of them atomically and stopped before its check.
    pub(crate) async fn check_earlier_hand_over(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) {
        // Find the current primary of the target shard. The empty list asks for the state of no slot. Only that node's
        // task list shows an atomic hand-over, so the check is skipped if it cannot be reached.
        let Ok(target) = probe_primary(pool, job.into(), to, &to.primary.id, &[]).await else { return };
        let node = target.node.clone();
        // A server without a dialect has no atomic migration, and so nothing to check.
        if let Ok(Some(dialect)) = self.query_or_cached(pool, job, to, Ok(target)).await {
            report_for_shard(dialect, pool, job, (from, &node), &slots.iter().copied().collect()).await;
        }
    }
}
