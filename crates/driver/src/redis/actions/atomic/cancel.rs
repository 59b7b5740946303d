//! Cancels the tasks of a stopped or failed action, so that its slots do not move later, and reports the slots that a
//! target has taken although the source had given up.
//!
//! Redis cancels one task by its ID, normally on the target, and Valkey can only cancel all exports of a source. No
//! task is cancelled during its hand-over.

use std::slice;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::{Node, Slot, SlotSet, TopologyShard};

use super::capability::DialectCache;
use crate::redis::conn::error::{ConnectionError, ErrorReply, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, number};
use crate::redis::deadline::{deadline_check, deadline_ms};
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primary};
use crate::redis::protocol::atomic::{self, Dialect, MigrationTask};
use crate::redis::tasks::{self, POLL_INTERVAL};
use crate::redis::wait::{Interval, PollTimer};
use crate::{Job, Loss};

/// How long to wait for a Redis source to mark its slot export as failed after the target has cancelled the import.
const EXPORT_FAILURE_TIMEOUT: Duration = Duration::from_secs(1);

/// A Lua script that cancels all outgoing slot migrations on a Valkey server, unless one is already handing ownership
/// over to its target. `ARGV[1]` is a time on the server's clock after which the script refuses to run. Without it, a
/// script that was delayed could cancel a later migration.
///
/// Without the hand-over check, Valkey would cancel a migration even after allowing the target to take ownership. The
/// source would then accept writes and lose them when it learns of the new owner (`clusterCommandCancelSlotMigrations`
/// in Valkey 9.1).
const CANCEL_EXPORTS: &str = concat!(
    deadline_check!("1"),
    "\
for _, fields in ipairs(redis.call('CLUSTER', 'GETSLOTMIGRATIONS')) do
  local task = {}
  for at = 1, #fields, 2 do task[fields[at]] = fields[at + 1] end
  local hands_over = task.state == 'failover-paused' or task.state == 'failover-granted'
  if task.operation == 'EXPORT' and hands_over then
    return redis.error_reply('TRYAGAIN slots are being handed over')
  end
end
return redis.pcall('CLUSTER', 'CANCELSLOTMIGRATIONS')"
);

/// Cancels all outgoing atomic slot migrations on a Valkey server. Valkey has no command to cancel only one.
pub(super) async fn cancel_all_exports(
    pool: &Arc<ConnectionPool>,
    job: &Job,
    source: &NodeProbe,
) -> Result<Reply, ConnectionError> {
    // The script blocks while the server pauses writes, so do not share the connection.
    let conn = pool.exclusive(&job.cluster, &source.node).await?;
    let mut eval = command(&["EVAL", CANCEL_EXPORTS, "0"]);
    eval.arg(deadline_ms(source));
    job.lease.held().await;
    let reply = conn.request(&eval, conn.timeout()).await?;
    // The server does not let this user run the script. Only the caller's own check for a hand-over then applies.
    if reply.as_ref().is_err_and(ErrorReply::is_script_rejection) {
        return conn.request(&command(&["CLUSTER", "CANCELSLOTMIGRATIONS"]), conn.timeout()).await;
    }
    Ok(reply)
}

/// Cancels the atomic migration task `id` on a Redis node. Returns whether the task was still active.
pub(super) async fn cancel_task(pool: &ConnectionPool, job: &Job, node: &Node, id: &str) -> Result<bool, NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let mut cancel_task = command(&["CLUSTER", "MIGRATION", "CANCEL", "ID"]);
    cancel_task.arg(id);
    job.lease.held().await;
    Ok(number(&conn.call(&cancel_task).await?) != Some(0))
}

/// Cancels the failed outgoing migrations of `slots` on a Redis server. Redis keeps a failed task in order to retry it,
/// and rejects `SETSLOT` for its slots in the meantime (`isSlotInAsmTask` in Redis 8.4).
pub(super) async fn cancel_failed_exports(
    pool: &ConnectionPool,
    job: &Job,
    source: &Node,
    slots: &[Slot],
) -> Result<(), NodeError> {
    let mut timer = PollTimer::start(Interval::Fixed(POLL_INTERVAL.0));
    loop {
        // `tasks` lists the tasks that a server drives: imports on Redis, and exports on Valkey. `others` has the rest.
        let mut exports = tasks::list_tasks(Dialect::Redis, pool, job, source).await?.others;
        exports.retain(|task| is_active(Dialect::Redis, task, slots));
        for task in exports.iter().filter(|task| task.state == "failed") {
            cancel_task(pool, job, source, &task.id).await?;
        }
        // An export that is not marked as failed yet will be once the source notices that the import was cancelled.
        if exports.iter().all(|task| task.state == "failed") || timer.has_lasted(EXPORT_FAILURE_TIMEOUT) {
            return Ok(());
        }
        timer.pause().await;
    }
}

/// Cancels the exports of a Valkey source if one has any of `slots`. The error says why the slots may still move.
async fn cancel_export(
    pool: &Arc<ConnectionPool>,
    job: &Job,
    source: &NodeProbe,
    slots: &[Slot],
) -> Result<(), String> {
    let unknown = |reason: &str| unknown_status(&source.node, reason);
    let listing = tasks::list_tasks(Dialect::Valkey, pool, job, &source.node).await;
    let exports = listing.map_err(|error| unknown(&error.reason().message))?.tasks;
    if !exports.iter().any(|task| is_active(Dialect::Valkey, task, slots)) {
        return Ok(());
    }
    // Cancelling while ownership is being handed to the target can lose writes. The `CANCEL_EXPORTS` script checks for
    // this too, but the controller's ACL user may not be allowed to run scripts.
    if Dialect::Valkey.hands_over(&exports) {
        return Err(format!("{} is handing over slots", source.node));
    }
    let result = cancel_all_exports(pool, job, source).await.map_err(|error| unknown(&error.to_string()))?;
    result.map(drop).map_err(|error_reply| unknown(&error_reply.to_string()))
}

/// Cancels the imports of `slots` on the target `node`. The error says why the slots may still move.
async fn cancel_import(
    pool: &ConnectionPool,
    job: &Job,
    dialect: Dialect,
    node: &Node,
    slots: &[Slot],
) -> Result<(), String> {
    let unknown = |error: NodeError| unknown_status(node, &error.reason().message);
    let listing = tasks::list_tasks(dialect, pool, job, node).await.map_err(unknown)?;
    // A Redis target drives its imports, whereas a Valkey target lists them among the tasks of other servers.
    let imports = if dialect == Dialect::Redis { listing.tasks } else { listing.others };
    for task in imports.iter().filter(|task| is_active(dialect, task, slots)) {
        if dialect == Dialect::Valkey {
            // Only the source can cancel a Valkey task.
            return Err(format!("{node} is still importing the slots: {}", task.state));
        }
        if dialect.hands_over(slice::from_ref(task)) {
            return Err(format!("{node} is taking over the slots: {}", task.state));
        }
        if !cancel_task(pool, job, node, &task.id).await.map_err(unknown)? {
            return Err(format!("the import on {node} ended before it could be cancelled"));
        }
    }
    Ok(())
}

/// Returns whether `task` has not ended and has any of `slots`.
pub(super) fn is_active(dialect: Dialect, task: &MigrationTask, slots: &[Slot]) -> bool {
    !dialect.has_ended(task) && slots.iter().any(|slot| task.slots.contains(*slot))
}

fn unknown_status(node: &Node, reason: &str) -> String {
    format!("cannot determine whether {node} is still migrating the slots: {reason}")
}

impl DialectCache {
    /// Cancels all tasks for `slots`, when a move ends without all its slots. A Redis target would otherwise retry
    /// indefinitely and could move the slots much later.
    ///
    /// # Errors
    /// Returns the reason why the slots may still move.
    pub(in crate::redis) async fn cancel_tasks(
        &self,
        pool: &Arc<ConnectionPool>,
        job: &Job,
        (from, to): (&TopologyShard, &TopologyShard),
        slots: &[Slot],
    ) -> Result<(), String> {
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &from.primary.id, &[]),
            probe_primary(pool, job.into(), to, &to.primary.id, &[])
        );
        if let Ok(source) = &source
            && !source.knows_shard(to)
        {
            // A target that was removed from the cluster cannot receive slots.
            return Ok(());
        }
        let node = target.as_ref().map_or(&to.primary, |probe| &probe.node).clone();
        let dialect = match self.query_or_cached(pool, job, to, target).await {
            Ok(dialect) => dialect,
            // The target's protocol is unknown, but an earlier leader may have started a task there. Assume that the
            // target uses the same protocol as the source.
            Err(_) => self
                .query_or_cached(pool, job, from, source.clone())
                .await
                .map_err(|error| unknown_status(&node, &error.reason().message))?,
        };
        // A server without atomic migration has no tasks.
        let Some(dialect) = dialect else { return Ok(()) };
        match (dialect, source) {
            (Dialect::Valkey, Ok(source)) => cancel_export(pool, job, &source, slots).await,
            (Dialect::Redis, Ok(source)) => {
                cancel_import(pool, job, dialect, &node, slots).await?;
                let result = cancel_failed_exports(pool, job, &source.node, slots).await;
                result.map_err(|error| unknown_status(&source.node, &error.reason().message))
            }
            // Only the source can cancel a Valkey task, so there this merely checks that the target has none.
            (_, Err(_)) => cancel_import(pool, job, dialect, &node, slots).await,
        }
    }
}

/// Reports a possible data loss for those of `slots` whose export from `source` has failed. `target` must own all of
/// `slots`.
///
/// A late hand-over can lose writes:
///
/// 1. The source pauses writes, but the target stalls.
/// 2. The source's task fails with a timeout, and the source accepts writes again.
/// 3. The target continues and takes the slots.
/// 4. The source learns of the new owner and deletes its keys, including the writes since step 2.
///
/// The driver therefore calls this after each atomic move.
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
    /// Runs the check after a classic migration has finished `slots`. An earlier attempt at the same move, for example
    /// by a former leader, may have migrated some of them atomically and stopped before its check.
    pub(in crate::redis) async fn check_earlier_hand_over(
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
