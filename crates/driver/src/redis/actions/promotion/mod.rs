//! Executes the plan action `Promote`, which makes a replica the primary of its shard.
//!
//! [`promote`] polls the nodes, and derives each step from a *probe*, a fresh reading, of the replica:
//!
//! 1. If it is still a replica, wait until nothing stands in the way: see `switchover` for a running primary, and
//!    `failover` for one that does not reply.
//! 2. Send `CLUSTER FAILOVER`. It pauses the shard's writes until the replica has won its election, or for five seconds
//!    if it does not.
//! 3. Once it is a primary, wait until the other nodes know that (`confirm`).

mod confirm;
mod failover;
mod switchover;

use std::time::Duration;

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{FindingCode, Node, NodeId, ServerVersion, TopologyShard};
use tokio::time::Instant;

use super::roles::set_replica_of;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primaries, probe_primary};
use crate::redis::wait::{Interval, PollTimer, delay};
use crate::redis::{deadline, hints};
use crate::{DriverError, Job, Reason};

/// How long a `CLUSTER FAILOVER` may still take effect: the five seconds after which the server abandons it, and a
/// margin.
const REQUEST_LIFETIME: Duration = Duration::from_secs(6);
/// The interval grows with the time waited, because each poll before `CLUSTER FAILOVER` can query every primary.
const POLL_INTERVAL: Interval =
    Interval::Growing { divisor: 4, min: Duration::from_millis(50), max: Duration::from_secs(1) };
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
const COOLDOWN_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Promotes the replica `to` in place of the primary `from`.
///
/// With a running primary, this is a manual failover and loses no writes. If all other primaries report it as failed,
/// the failover is forced, provided that `to` is the most up-to-date replica. Unreplicated writes are then lost.
/// If the reviewers have accepted a takeover, it is enough that no node hears from the primary.
pub(crate) async fn promote(
    pool: &ConnectionPool,
    job: &Job,
    shard: &TopologyShard,
    from: &NodeId,
    to: &NodeId,
) -> Result<(), DriverError> {
    let Some(to) = members(shard).find(|node| node.id == *to) else {
        return Err(DriverError::Failed(format!("node {to} is not in shard {}", shard.id).into()));
    };
    // The topology can already name `to` as the primary, for example when a new leader repeats the action.
    let former = if shard.primary.id == to.id { from } else { &shard.primary.id };
    let former = members(shard).find(|node| node.id == *former && node.id != to.id);
    let started_at = Instant::now();
    let timer = PollTimer::start_at(started_at, POLL_INTERVAL);
    let mut promotion =
        Promotion { pool, job, shard, former, to, started_at, requested_at: None, informed: Vec::new(), timer };
    loop {
        job.lease.held().await;
        let reason = match promotion.advance().await {
            Ok(Step::Done) => return Ok(()),
            Ok(Step::Requested) => continue,
            Ok(Step::Migrated) => {
                // Bring the replica back into its shard, and then begin again.
                set_replica_of(pool, job, &to.id, shard).await?;
                promotion.timer.reset_elapsed();
                continue;
            }
            // An abort or a rollback does not wait for a cooldown. No request is pending, so the action can fail.
            Ok(Step::Cooldown(reason)) if job.is_ending() || job.must_make_way() => {
                return Err(DriverError::Failed(reason));
            }
            Ok(Step::Cooldown(reason)) => {
                promotion.wait_for_cooldown(reason).await;
                continue;
            }
            Ok(Step::Wait(reason)) | Err(NodeError::Transient(reason)) => reason,
            Err(NodeError::Permanent(reason)) => return Err(DriverError::Failed(reason)),
        };
        // Do not give up while a request is pending, because the replica may still be promoted.
        if (promotion.is_stalled() || job.must_make_way()) && !promotion.is_request_pending() {
            let reason = reason.context(format_args!("{to} did not become the primary of shard {}", shard.id));
            // `job.ending` means that the job was created during an abort or a rollback. `is_ending()` above also
            // notices one that has begun since.
            let may_give_up = job.ending || job.must_make_way();
            return Err(if may_give_up { DriverError::Failed(reason) } else { DriverError::Incomplete(reason) });
        }
        hints::report_wait(job, promotion.timer.started_at(), || reason);
        if promotion.is_request_pending() {
            delay(ELECTION_POLL_INTERVAL).await;
        } else {
            promotion.timer.pause().await;
        }
    }
}

/// One attempt to promote a replica.
struct Promotion<'a> {
    pool: &'a ConnectionPool,
    job: &'a Job,
    shard: &'a TopologyShard,
    /// The primary that `to` replaces, if it is still in the shard.
    former: Option<&'a Node>,
    to: &'a Node,
    started_at: Instant,
    /// When `CLUSTER FAILOVER` was last sent.
    requested_at: Option<Instant>,
    /// The primaries that have learned of the promotion.
    informed: Vec<NodeId>,
    /// Measures how long the promotion has stalled.
    timer: PollTimer,
}

/// The variants of `CLUSTER FAILOVER`.
#[derive(Clone, Copy)]
enum Mode {
    /// With a running primary, which pauses its writes so that none are lost.
    Switchover,
    /// Without the primary.
    Force,
    /// Without the primary and without an election.
    Takeover,
}

/// The result of one poll.
enum Step {
    Done,
    /// `CLUSTER FAILOVER` has just been sent.
    Requested,
    Wait(Reason),
    /// Redis has moved the replica to another shard by itself (`cluster-allow-replica-migration`).
    Migrated,
    /// An earlier election is too recent. Redis lets a replica start a new one only four node timeouts after its last.
    Cooldown(Reason),
}

impl Promotion<'_> {
    /// Reads the replica, and sends `CLUSTER FAILOVER` if it is still needed and nothing stands in the way.
    async fn advance(&mut self) -> Result<Step, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        let conn = pool.shared(&job.cluster, to).await?;
        let replica = NodeProbe::fetch(&conn, to, &[]).await?;
        if replica.is_primary {
            return self.confirm(&replica).await;
        }
        // The node may have been a primary at an earlier poll and was demoted again, so the others must be asked again.
        self.informed.clear();
        if self.is_request_pending() {
            return Ok(Step::Wait("waiting for CLUSTER FAILOVER to complete".into()));
        }
        // Look for the present primary only among the nodes that the replica follows or sees with slots, because a
        // replica that was detached from the shard also calls itself a primary.
        let is_followed = |node: &&Node| {
            replica.sees_as_replica_of(&to.id, &node.id) || replica.entry(&node.id).is_some_and(NodeEntry::has_slots)
        };
        let candidates =
            TopologyShard { replicas: shard.replicas.iter().filter(is_followed).cloned().collect(), ..shard.clone() };
        let (obstacle, mode) = match probe_primary(pool, job.into(), &candidates, &shard.primary.id, &[]).await {
            Ok(primary) => (self.find_switchover_obstacle(&replica, &primary).await?, Mode::Switchover),
            Err(error) => {
                // The primary does not reply. If no failover is allowed yet either, report that error.
                let mode = self.choose_failover(&replica).await.ok_or(error)?;
                (self.find_failover_obstacle(&replica).await?.map(Step::Wait), mode)
            }
        };
        if let Some(step) = obstacle {
            return Ok(step);
        }
        // Each request pauses the shard's writes, so send no further one. The caller now ends the attempt.
        if self.requested_at.is_some() && self.is_stalled() {
            return Ok(Step::Wait("CLUSTER FAILOVER did not complete; the node's log says why".into()));
        }
        self.request_failover(&conn, mode).await
    }

    /// Sends `CLUSTER FAILOVER` on `conn`, which leads to the replica.
    async fn request_failover(&mut self, conn: &Connection, mode: Mode) -> Result<Step, NodeError> {
        let Self { job, shard, to, .. } = *self;
        // Read the replica again, because a failed primary may have recovered during the checks.
        let replica = NodeProbe::fetch(conn, to, &[]).await?;
        let (words, has_recovered): (&[&str], _) = match mode {
            Mode::Switchover => (&["CLUSTER", "FAILOVER"], false),
            Mode::Force => (&["CLUSTER", "FAILOVER", "FORCE"], replica.sees_as_running(&shard.primary.id)),
            Mode::Takeover => (&["CLUSTER", "FAILOVER", "TAKEOVER"], !suspects(&replica, &shard.primary.id)),
        };
        if has_recovered {
            return Ok(Step::Wait(format!("{to} does not regard its primary {} as down", shard.primary).into()));
        }
        job.lease.held().await;
        if matches!(mode, Mode::Takeover) && may_delete_keys_on_promotion(job, &replica) {
            // The takeover deletes keys, so the server would treat the command as a write and replicate it. The other
            // replicas would then take over too, and crash. An election is not affected, because it ends after the
            // command has returned.
            let result = deadline::exec_unreplicated(conn, &replica, &command(words)).await;
            result.map_err(|error| explain_failed_takeover(error.into()))?;
        } else {
            deadline::exec_with_deadline(conn, &replica, command(words)).await?;
        }
        self.requested_at = Some(Instant::now());
        Ok(Step::Requested)
    }

    /// Sleeps for one poll of a cooldown. That wait is expected, so it does not count toward a stall unless this
    /// attempt has already sent a `CLUSTER FAILOVER` without success.
    async fn wait_for_cooldown(&mut self, reason: Reason) {
        self.job.progress.set_waiting(self.job.action.id, Some(reason));
        delay(COOLDOWN_POLL_INTERVAL).await;
        if self.requested_at.is_none() {
            self.timer.reset_elapsed();
        }
    }

    /// Returns whether the last `CLUSTER FAILOVER` may still take effect.
    fn is_request_pending(&self) -> bool {
        self.requested_at.is_some_and(|at| at.elapsed() <= REQUEST_LIFETIME)
    }

    fn is_stalled(&self) -> bool {
        self.timer.elapsed() > self.pool.settings().action_timeouts.stall
    }
}

/// Returns whether `replica` may have *stray keys*, keys in slots that its shard does not own, which its version
/// deletes when it is promoted. A plan cannot promote such a replica without the `discard-keys` acknowledgement.
fn may_delete_keys_on_promotion(job: &Job, replica: &NodeProbe) -> bool {
    replica.facts.release().is_some_and(ServerVersion::deletes_stray_keys_on_promotion)
        && job.has_ack(&FindingCode::DiscardKeys.into())
}

fn explain_failed_takeover(error: NodeError) -> NodeError {
    match error {
        NodeError::Permanent(reason) => NodeError::Permanent(
            reason.context("cannot run the takeover in a script, which keeps it from crashing the other replicas"),
        ),
        NodeError::Transient(_) => error,
    }
}

/// Returns whether `node` has not answered `observer` for a node timeout. Only a majority can mark it as failed.
fn suspects(observer: &NodeProbe, node: &NodeId) -> bool {
    observer.entry(node).is_none_or(|entry| !entry.is_healthy())
}

async fn other_primaries(pool: &ConnectionPool, job: &Job, shard: &TopologyShard) -> Vec<NodeProbe> {
    let other_primaries: Vec<&TopologyShard> =
        job.topology.shards.iter().filter(|other| other.id != shard.id).collect();
    probe_primaries(pool, job.into(), other_primaries, &[]).await.into_iter().filter_map(Result::ok).collect()
}
