//! Reads the servers' lists of atomic migration tasks.
//!
//! The source lists a migration as an export task, and the target as an import task. The server that receives the start
//! command *drives* the migration. The commands depend on the product (`Dialect`):
//!
//! - Valkey: the source drives, after `CLUSTER MIGRATESLOTS`. `CLUSTER GETSLOTMIGRATIONS` lists the tasks.
//! - Redis: the target drives, after `CLUSTER MIGRATION IMPORT`. `CLUSTER MIGRATION STATUS ALL` lists the tasks.
//!
//! slotkeeper polls the lists during its own moves. Before a plan runs, it also looks for the tasks of other tools.

use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_core::domain::{Node, SlotSet};

use super::conn::connection::Connection;
use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, fields, list, number, text};
use super::info::Info;
use super::probe::NodeError;
use super::protocol::atomic::{self, Dialect, MigrationTask};
use crate::Job;

/// The minimum and maximum time between two polls of a task list. Within these bounds, the longer a caller has been
/// waiting, the less often it polls.
pub(super) const POLL_INTERVAL: (Duration, Duration) = (Duration::from_millis(20), Duration::from_secs(1));

/// The tasks on one server.
pub(super) struct TaskList {
    /// Tasks that this server drives: exports on Valkey, imports on Redis.
    pub(super) tasks: Vec<MigrationTask>,
    /// Tasks that the other server of the migration drives: imports on Valkey, exports on Redis.
    pub(super) others: Vec<MigrationTask>,
    /// Whether the server cannot accept another task. Redis runs one at a time.
    pub(super) busy: bool,
}

/// Returns a server's tasks, newest first. `job` is the move that asks, and only selects the cluster's connections.
pub(super) async fn list_tasks(
    dialect: Dialect,
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
) -> Result<TaskList, NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let (query, driven_operation) = list_command(dialect);
    let reply = conn.call(&query).await?;
    let entries = list(&reply).ok_or_else(|| NodeError::from(conn.unexpected("list of tasks")))?;
    let mut listing = TaskList { tasks: Vec::new(), others: Vec::new(), busy: false };
    for entry in entries {
        let (operation, task) = parse_task(dialect, entry, &conn)?;
        let is_driven_here = operation == driven_operation;
        // Only Redis is limited to one task. Any unfinished task occupies it, except a failed export. A failed import
        // does, because Redis retries it.
        if dialect == Dialect::Redis {
            let is_import = is_driven_here;
            listing.busy |= dialect.keeps_busy(&task, is_import);
        }
        if is_driven_here {
            listing.tasks.push(task);
        } else {
            listing.others.push(task);
        }
    }
    Ok(listing)
}

/// Returns the command that lists the tasks, and the operation of those that the server drives.
fn list_command(dialect: Dialect) -> (Cmd, &'static str) {
    match dialect {
        Dialect::Valkey => (command(&["CLUSTER", "GETSLOTMIGRATIONS"]), "EXPORT"),
        Dialect::Redis => (command(&["CLUSTER", "MIGRATION", "STATUS", "ALL"]), "import"),
    }
}

/// Returns the tasks that a server drives and that have not ended. A server without atomic migration has none.
///
/// # Errors
/// Fails if the server does not reply within `time_limit`, denies a query, or sends a malformed reply.
pub(super) async fn list_running_tasks(
    conn: &Connection,
    time_limit: Duration,
) -> Result<Vec<MigrationTask>, NodeError> {
    let info = conn.request(&command(&["INFO", "server"]), time_limit).await?;
    let info = info.map_err(|reply| conn.reply_error(reply))?;
    let info = text(&info).ok_or_else(|| conn.unexpected("INFO"))?;
    let Some(dialect) = guess_dialect(&Info::parse(info)) else { return Ok(Vec::new()) };
    let (query, driven_operation) = list_command(dialect);
    let reply = match conn.request(&query, time_limit).await? {
        Err(reply) if reply.text().to_lowercase().contains("unknown subcommand") => return Ok(Vec::new()),
        reply => reply.map_err(|reply| conn.reply_error(reply))?,
    };
    let mut running = Vec::new();
    for entry in list(&reply).ok_or_else(|| conn.unexpected("list of tasks"))? {
        let (operation, task) = parse_task(dialect, entry, conn)?;
        if operation == driven_operation && !dialect.has_ended(&task) {
            running.push(task);
        }
    }
    Ok(running)
}

/// Returns the dialect in which to ask a server for its tasks, or `None` if it predates atomic migration. Such a server
/// must not be asked: to a user with a restricted ACL, it can reply `NOPERM` instead of "unknown subcommand". A server
/// of unknown version is asked like Redis.
fn guess_dialect(info: &Info<'_>) -> Option<Dialect> {
    let Some(release) = info.release() else { return Some(Dialect::Redis) };
    if release.is_valkey {
        (release.number >= (9, 0, 0)).then_some(Dialect::Valkey)
    } else {
        (release.number >= (8, 4, 0)).then_some(Dialect::Redis)
    }
}

/// Returns a Valkey target's error for the latest failed import of `slots`. The source reports only a lost connection,
/// even if the target ran out of memory.
pub(super) async fn target_error(pool: &ConnectionPool, job: &Job, target: &Node, slots: &SlotSet) -> Option<String> {
    let mut imports = list_tasks(Dialect::Valkey, pool, job, target).await.ok()?.others.into_iter();
    let newest = imports.find(|task| task.state == "failed" && task.slots.iter().any(|slot| slots.contains(slot)));
    newest.map(|task| task.message).filter(|message| !message.is_empty())
}

/// Parses a list entry into its operation (import or export) and task.
fn parse_task(dialect: Dialect, entry: &Value, conn: &Connection) -> Result<(String, MigrationTask), NodeError> {
    let fields = fields(entry);
    let string = |name: &str| fields.get(name).and_then(|value| text(value)).unwrap_or_default().to_owned();
    let (id, slots, source, target, message) = match dialect {
        Dialect::Valkey => ("name", "slot_ranges", "source_node", "target_node", "message"),
        Dialect::Redis => ("id", "slots", "source", "dest", "last_error"),
    };
    let slots = atomic::slots(&string(slots))
        .map_err(|reason| NodeError::Permanent(format!("{}: {reason}", conn.address()).into()))?;
    let task = MigrationTask {
        id: string(id),
        slots,
        source: string(source),
        target: string(target),
        state: string("state"),
        message: string(message).trim_end().to_owned(),
        retries: fields.get("retries").and_then(|value| number(value)).unwrap_or(0),
    };
    Ok((string("operation"), task))
}
