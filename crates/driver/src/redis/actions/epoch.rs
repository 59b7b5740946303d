//! Raises the config epoch of a move's target, and tells the other nodes of it.
//!
//! This guards the end of a classic migration. Suppose that the target takes a slot with `CLUSTER SETSLOT NODE`, and
//! the source fails before its replica hears of that. If the replica is elected, it claims the slot with a higher
//! epoch, and the target deletes the slot's keys.
//!
//! A primary does not vote for a replica that asks for a slot whose owner has a higher epoch. The driver therefore
//! first tells enough primaries that the target owns the slot, which the module `veto` does. But that stops an election
//! only if those primaries know that the target's epoch exceeds the source's. Until they do, the migration calls
//! [`announce`] and tries again.
//!
//! Gossip can take seconds to spread an epoch, so this file speeds it up with an empty `PUBLISH`. That sends a message
//! to all nodes, and the header of every message on the cluster bus has the sender's epoch (`clusterProcessPacket` in
//! Redis 7.0). Valkey publishes without that header, but broadcasts a new epoch itself.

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

/// How long gossip gets to spread an epoch. With the default node timeout, the nodes of a small cluster ping each other
/// at least every 7.5 s.
const GOSSIP_WAIT: Duration = Duration::from_secs(10);
/// The minimum time between two announcements of one target.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(250);
/// How long a node may take to report its subscribers. A slower node counts as having some.
const REPLY_TIMEOUT: Duration = Duration::from_millis(500);
const CHANNEL: &str = "__slotkeeper__:epoch";

/// Raises the epoch of `server` above all that it knows. The command carries a deadline, so that a stalled server does
/// not run it much later.
pub(super) async fn raise(pool: &ConnectionPool, job: &Job, server: &NodeProbe) -> Result<(), NodeError> {
    let conn = pool.shared(&job.cluster, &server.node).await?;
    // Wait until this controller is sure that it is still the Raft leader. This returns no guard.
    job.lease.held().await;
    Ok(exec_with_deadline(&conn, server, command(&["CLUSTER", "BUMPEPOCH"])).await?)
}

/// Raises the epoch of `target` if necessary, and spreads it. If applications use pub/sub, they could notice the
/// `PUBLISH`, so it is sent only after gossip has had [`GOSSIP_WAIT`].
///
/// `unready` says why the migration cannot finish yet. With `Unready::Epoch`, a node does not know that the target's
/// epoch exceeds the source's. With `Unready::Election`, an election has used a higher epoch than the target's.
///
/// The caller repeats this call while it waits, so most calls do nothing. `wait` records when the target began to wait,
/// and its last announcement. It is `None` before the first call.
pub(super) async fn announce(
    pool: &ConnectionPool,
    job: &Job,
    (source, target): (&NodeProbe, &NodeProbe),
    unready: &Unready,
    wait: &mut Option<EpochWait>,
) -> Result<(), NodeError> {
    // All migrations to this target share `wait`. If no migration has announced for a while, that wait is over, and a
    // new one begins.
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
        // Ignore an error reply, such as `NOPERM`. Gossip then spreads the epoch.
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

/// Returns the number of channels and patterns with subscribers on `node`, or `None` if it cannot be read.
async fn count_subscriptions(pool: &ConnectionPool, node: &Node) -> Option<u64> {
    let conn = pool.shared_at(None, &node.host, node.port).await.ok()?;
    let stats = conn.call(&command(&["INFO", "stats"])).await.ok()?;
    let count = |name| field(text(&stats)?, name)?.parse::<u64>().ok();
    count("pubsub_channels")?.checked_add(count("pubsub_patterns")?)
}
