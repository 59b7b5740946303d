//! Reports slots that the target of an atomic migration took although the source had already given up.
//!
//! At the end of a migration *task*, the source pauses writes, and the target takes the slots. That is the *hand-over*.
//! If the target is late, the source's task fails and it accepts writes again. It discards those when it learns of the
//! new owner. After each atomic move, the driver therefore looks for a failed task on the source whose slots have moved
//! nevertheless, and reports a possible data loss.

use futures::future::join_all;
use slotkeeper_core::domain::{Node, Slot, SlotSet, TopologyShard};

use super::capability::DialectCache;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::{NodeError, members, probe_primary};
use crate::redis::protocol::atomic::{self, Dialect};
use crate::redis::tasks;
use crate::{Job, Loss};

/// Checks `slots`, which an atomic migration has given to `target`.
pub(super) async fn report(
    dialect: Dialect,
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&Node, &Node),
    slots: &SlotSet,
) -> Result<(), NodeError> {
    let list = tasks::list_tasks(dialect, pool, job, source).await?;
    // `tasks` has the tasks that a server drives: exports on Valkey, and imports on Redis. `others` has the rest.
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

/// Like [`report`], if it is not known which slots moved atomically, or from which node. The target's tasks tell. A
/// source that is gone has taken its last writes with it, as in any failover.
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
    // The tasks are listed newest first, and only the newest task of each slot counts.
    let mut open = slots.clone();
    let mut pending = Vec::new();
    for task in &imports {
        let taken: SlotSet = task.slots.iter().filter(|slot| open.remove(*slot)).collect();
        let source = members(from).find(|node| node.id.as_str() == task.source);
        if let Some(source) = source
            && dialect.has_succeeded(task)
            && !taken.is_empty()
        {
            pending.push(async move {
                if let Err(error) = report(dialect, pool, job, (source, target), &taken).await {
                    warn_unchecked(job, &taken, &error);
                }
            });
        }
    }
    join_all(pending).await;
}

fn warn_unchecked(job: &Job, slots: &SlotSet, error: &NodeError) {
    let reason = &error.reason().message;
    job.warn(&format!("slots {slots}: cannot check whether the source took writes after the hand-over: {reason}"));
}

impl DialectCache {
    /// Checks the atomic hand-over of an earlier attempt, if there was one, after classic migration has ended the move.
    pub(crate) async fn check_earlier_hand_over(
        &self,
        pool: &ConnectionPool,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) {
        // Only the target's task list shows an atomic hand-over. If it cannot be reached, the check is skipped.
        let Ok(target) = probe_primary(pool, job.into(), to, &to.primary.id, &[]).await else { return };
        let node = target.node.clone();
        if let Ok(Some(dialect)) = self.query_or_cached(pool, job, to, Ok(target)).await {
            report_for_shard(dialect, pool, job, (from, &node), &slots.iter().copied().collect()).await;
        }
    }
}
