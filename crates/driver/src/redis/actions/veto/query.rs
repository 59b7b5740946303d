//! Sends the commands of a veto to single nodes, with the time limits that suit it.

use std::time::Duration;

use redis::{Cmd, Value};
use slotkeeper_core::domain::Node;
use tokio::time::timeout;

use crate::Job;
use crate::reading::Reading;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command};
use crate::redis::probe::NodeError;

/// The time limit for a reply. It exceeds the 2 s for which Valkey may wait for its replicas in `SETSLOT`.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a node that the action can do without.
pub(super) const OPTIONAL_REPLY_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the node's parsed `CLUSTER NODES` reply, or `None` if there is none within `time_limit`.
pub(super) async fn read_view(pool: &ConnectionPool, job: &Job, node: &Node, time_limit: Duration) -> Option<Reading> {
    let query = send(pool, job, node, vec![command(&["CLUSTER", "NODES"])]);
    let replies = timeout(time_limit, query).await.ok()?.ok()?;
    Reading::parse(bytes(replies.first()?)?, &node.host).ok()
}

/// Returns one value per command. An error reply is transient, because roles can change at any time.
pub(super) async fn send(
    pool: &ConnectionPool,
    job: &Job,
    node: &Node,
    commands: Vec<Cmd>,
) -> Result<Vec<Value>, NodeError> {
    let conn = pool.shared(&job.cluster, node).await?;
    let values: Result<Vec<Value>, _> = conn.pipeline(commands, REPLY_TIMEOUT).await?.into_iter().collect();
    values.map_err(|reply| NodeError::Transient(NodeError::from(conn.reply_error(reply)).reason().clone()))
}
