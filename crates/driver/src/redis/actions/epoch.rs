//! Raises the config epoch of a move's target, and tells the other nodes of it. See decision 0010.
//!
//! Just before the target takes slots, a classic migration places a *veto*: it tells other primaries of the new owner,
//! so that they elect no replica of the source that has missed the change. That works only if they know that the
//! target's epoch exceeds the source's. If they do not, the migration calls [`announce`] and tries again.
//!
//! The header of every message on the cluster bus has the sender's epoch (`clusterProcessPacket` in Redis 7.0), and
//! `PUBLISH` sends one to all nodes. Valkey publishes without that header, but broadcasts a new epoch itself.

use std::time::Duration;

use futures::future::join_all;
use slotkeeper_core::domain::Node;
use tokio::time::{Instant, timeout};

use super::veto::Unready;
use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, field, text};
use crate::redis::deadline::exec_with_deadline;
use crate::redis::migration_state::EpochWait;
use crate::redis::probe::{NodeError, NodeProbe};

/// With the default node timeout, the nodes of a small cluster ping each other at least every 7.5 s.
const GOSSIP_WAIT: Duration = Duration::from_secs(10);
/// The minimum time between two announcements of one target.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(250);
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
const CHANNEL: &str = "__slotkeeper__:epoch";

/// Raises the epoch of `server` above all that it knows.
pub(super) async fn raise(pool: &ConnectionPool, job: &Job, server: &NodeProbe) -> Result<(), NodeError> {
    let conn = pool.shared(&job.cluster, &server.node).await?;
    job.lease.held().await;
    Ok(exec_with_deadline(&conn, server, command(&["CLUSTER", "BUMPEPOCH"])).await?)
}

/// Raises the epoch of `target` if `unready` calls for that, and spreads it. If applications use pub/sub,
/// gossip gets [`GOSSIP_WAIT`] to do that first.
///
/// `unready` is the reason why the veto is not possible yet. `Unready::Election` means that an election has used a
/// higher epoch than the target's. `wait` records when the target began to wait, and its last announcement. The caller
/// repeats this call until the veto is possible, so most calls do nothing.
pub(super) async fn announce(
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&NodeProbe, &NodeProbe),
    unready: &Unready,
    wait: &mut Option<EpochWait>,
) -> Result<(), NodeError> {
    // `wait` is shared by all actions with this target. An old one belongs to an earlier occasion.
    wait.take_if(|wait| wait.announced_at.elapsed() > GOSSIP_WAIT);
    if wait.as_ref().is_some_and(|wait| wait.announced_at.elapsed() < ANNOUNCEMENT_INTERVAL) {
        return Ok(());
    }
    let since = wait.as_ref().map_or_else(Instant::now, |wait| wait.since);
    *wait = Some(EpochWait { since, announced_at: Instant::now() });
    let is_overdue = since.elapsed() >= GOSSIP_WAIT;
    // Raise the epoch only if that is needed, because each new epoch starts the wait for gossip again.
    if is_overdue || matches!(unready, Unready::Election(_)) || target.config_epoch() <= source.config_epoch() {
        raise(pool, job, target).await?;
    }
    if !target.is_valkey() && (is_overdue || !may_have_subscribers(pool, job, target).await) {
        let conn = pool.shared(&job.cluster, &target.node).await?;
        // After a refusal, gossip spreads the epoch.
        drop(conn.request(&command(&["PUBLISH", CHANNEL, ""]), conn.timeout()).await?);
    }
    Ok(())
}

/// Returns whether any node may have pub/sub subscribers. Applications could then notice the announcement: a pattern
/// could match it, and it would count as published but not delivered.
async fn may_have_subscribers(pool: &ConnectionPool, job: &Job, target: &NodeProbe) -> bool {
    let mut counts = Vec::new();
    for node in job.topology.nodes().filter(|node| target.sees_as_running(&node.id)) {
        counts.push(timeout(REPLY_TIMEOUT, count_subscriptions(pool, node)));
    }
    join_all(counts).await.into_iter().any(|count| count != Ok(Some(0)))
}

async fn count_subscriptions(pool: &ConnectionPool, node: &Node) -> Option<u64> {
    let conn = pool.shared_at(None, &node.host, node.port).await.ok()?;
    let stats = conn.call(&command(&["INFO", "stats"])).await.ok()?;
    let count = |name| field(text(&stats)?, name)?.parse::<u64>().ok();
    count("pubsub_channels")?.checked_add(count("pubsub_patterns")?)
}
