//! Executes the plan action `Promote`, which makes a replica the primary of its shard.
//!
//! [`promote`] polls the nodes, and derives each step from a probe of the replica:
//!
//! 1. If it is still a replica, wait until nothing stands in the way: see `find_switchover_obstacle` for a running
//!    primary, and `choose_failover` for one that does not reply.
//! 2. Send `CLUSTER FAILOVER`. It pauses the shard's writes until the replica has won its election, or for five seconds
//!    if it does not.
//! 3. Once it is a primary, wait until the other nodes know that (`confirm`).

use std::time::Duration;

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{FindingCode, Node, NodeId, NodeState, Remedy, Risk, ServerVersion, TopologyShard};
use tokio::time::Instant;

use super::roles::set_replica_of;
use crate::nodes::missed_s;
use crate::redis::actions::election;
use crate::redis::actions::replica_recall::has_migrated;
use crate::redis::actions::replication_state::{owns_for, replicates, replication};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members, probe_primaries, probe_primary};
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

/// A replica is promoted only if its replication lag is at most this many bytes, because `CLUSTER FAILOVER` pauses
/// clients until the replica has caught up.
const LAG_MAX_BYTES: u64 = 16 << 20;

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
        promotion.timer.begin_attempt();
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
        self.requested_at.is_some_and(|at| self.timer.age_of(at) <= REQUEST_LIFETIME)
    }

    fn is_stalled(&self) -> bool {
        self.timer.has_lasted(self.pool.settings().action_timeouts.stall)
    }
}

/// Returns whether `replica` may have stray keys, which its version deletes when it is promoted. A plan cannot promote
/// such a replica without the `discard-keys` acknowledgement.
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

impl Promotion<'_> {
    /// Returns why the replica would not take over from its running primary at once. `CLUSTER FAILOVER` pauses the
    /// shard's writes, so it is sent only if the replica has caught up and would win its election.
    async fn find_switchover_obstacle(
        &self,
        replica: &NodeProbe,
        primary: &NodeProbe,
    ) -> Result<Option<Step>, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        let wait = |reason: String| Ok(Some(Step::Wait(reason.into())));
        if !replica.sees_as_replica_of(&to.id, &primary.id) {
            if has_migrated(pool, job, shard, to).await {
                return Ok(Some(Step::Migrated));
            }
            return wait(format!("the node is not a replica of {}", primary.node));
        }
        let state = replication(pool, job, to).await?;
        let lag = replication(pool, job, &primary.node).await?.offset.saturating_sub(state.offset);
        if !state.link_up || lag > LAG_MAX_BYTES {
            return wait(format!("the replica is {lag} bytes behind {}", primary.node));
        }
        let history = election::History {
            seen_as_replica_for: self.started_at.elapsed(),
            requested_ago: self.requested_at.map(|at| at.elapsed()),
            primary_replaced_ago: job.primary_replaced_ago.map(|ago| ago + self.started_at.elapsed()),
        };
        let conn = pool.shared(&job.cluster, to).await?;
        if let Some(cooldown) = election::read_candidate(&conn).await?.find_cooldown(&history) {
            return Ok(Some(Step::Cooldown(cooldown.describe(to, &primary.node).into())));
        }
        let voters = other_primaries(pool, job, shard).await;
        find_missing_votes(replica, primary, &voters).map_or(Ok(None), wait)
    }
}

/// Returns why `replica` would lose an election. See `clusterSendFailoverAuthIfNeeded` in Redis 7.0. `others` has the
/// reachable primaries of the other shards.
fn find_missing_votes(replica: &NodeProbe, primary: &NodeProbe, others: &[NodeProbe]) -> Option<String> {
    // The replica asks for votes with the slots and the epoch that it knows for its primary. Voters refuse stale ones.
    let claim =
        |observer: &'_ NodeProbe| observer.entry(&primary.id).map(|entry| (entry.config_epoch, entry.ranges.clone()));
    if claim(replica) != claim(primary) {
        return Some(format!("the replica has not learned which slots {} owns", primary.node));
    }
    let would_vote = |voter: &&NodeProbe| {
        voter.has_slots() && voter.sees_as_replica_of(&replica.id, &primary.id) && are_linked(voter, replica)
    };
    if !are_linked(primary, replica) {
        return Some(format!("the cluster bus link between the replica and {} is down", primary.node));
    }
    if !primary.sees_as_replica_of(&replica.id, &primary.id) {
        return Some(format!("{} has not learned of its replica", primary.node));
    }
    let votes = others.iter().chain([primary]).filter(would_vote).count();
    let total = replica.slot_owners().count();
    (2 * votes <= total)
        .then(|| format!("only {votes} of {total} primaries are reachable and know the node as a replica"))
}

/// Returns whether each node has a cluster bus link to the other. The messages of an election are not sent again.
fn are_linked(one: &NodeProbe, other: &NodeProbe) -> bool {
    one.has_link_to(&other.id) && other.has_link_to(&one.id)
}

impl Promotion<'_> {
    /// Returns how to replace a primary that does not reply, or `None` if the other primaries do not allow that yet.
    ///
    /// `CLUSTER FAILOVER FORCE` still needs an election, which the replica wins only if the other primaries have marked
    /// its primary as failed. `CLUSTER FAILOVER TAKEOVER` needs no votes.
    async fn choose_failover(&self, replica: &NodeProbe) -> Option<Mode> {
        let Self { pool, job, shard, to, .. } = *self;
        // The servers hold no election for a primary without slots, and there is nothing to win.
        let is_lost_without_slots =
            shard.primary.state == NodeState::Lost && !replica.entries().any(|node| owns_for(shard, node));
        let may_take_over = is_lost_without_slots || job.accepts(&Risk::Takeover(to.id.clone()));
        if !may_take_over {
            return is_marked_failed(pool, job, shard).await.then_some(Mode::Force);
        }
        // Nothing else stops a takeover if the primary is alive and only cut off from some nodes.
        let others = other_primaries(pool, job, shard).await;
        if !others.iter().all(|other| suspects(other, &shard.primary.id)) {
            return None;
        }
        (is_lost_without_slots || self.have_all_owners_replied(&others)).then_some(Mode::Takeover)
    }

    /// Returns whether `replies` has a node of every other shard that owns slots and is not lost. One that has not
    /// replied might still hear from the primary.
    fn have_all_owners_replied(&self, replies: &[NodeProbe]) -> bool {
        let Self { job, shard, .. } = *self;
        for other in &job.topology.shards {
            let must_reply = other.id != shard.id
                && other.primary.state != NodeState::Lost
                && job.topology.table.count_of(&other.id) > 0;
            if must_reply && !replies.iter().any(|probe| member_ids(other).contains(&probe.id)) {
                return false;
            }
        }
        true
    }

    /// Returns why the replica should not replace its failed primary yet.
    async fn find_failover_obstacle(&self, replica: &NodeProbe) -> Result<Option<Reason>, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        if !replicates(replica, shard) {
            // The node does not replicate this shard, so a forced failover would replace another shard's primary.
            return Ok(Some(format!("the node is not a replica of {}", shard.primary).into()));
        }
        let state = replication(pool, job, to).await?;
        // If the replication link broke before the primary failed, the replica lacks the writes of the time in between.
        if let Some(missed_s) = missed_s(replica, &shard.primary.id, state.link_lost_ms)
            && !job.accepts(&Risk::StaleReplica(to.id.clone()))
        {
            return Err(NodeError::Permanent(stale_replica_reason(&shard.primary, to, missed_s)));
        }
        // No other replica may have more data. One that does not reply is skipped only if it is known to be down.
        for other in members(shard).filter(|other| other.id != to.id) {
            let is_gone =
                other.id == shard.primary.id || other.state == NodeState::Lost || suspects(replica, &other.id);
            let other_state = match replication(pool, job, other).await {
                Err(_) if is_gone => continue,
                result => result?,
            };
            if other_state.is_replica && other_state.offset > state.offset {
                return Err(NodeError::Permanent(
                    format!("the primary failed, and {other} is more up to date than {to}").into(),
                ));
            }
        }
        Ok(None)
    }
}

/// Returns whether all other reachable primaries mark the shard's primary as `fail` or `noaddr`.
async fn is_marked_failed(pool: &ConnectionPool, job: &Job, shard: &TopologyShard) -> bool {
    let ids = member_ids(shard);
    let probes = other_primaries(pool, job, shard).await;
    let reports_failure = |probe: &NodeProbe| {
        let primaries = probe.entries().filter(|node| ids.contains(&node.id) && node.is_primary());
        let primaries: Vec<_> = primaries.filter(|node| node.id == shard.primary.id || node.has_slots()).collect();
        !primaries.is_empty() && primaries.iter().all(|node| node.has_failed())
    };
    !probes.is_empty() && probes.iter().all(reports_failure)
}

/// Explains why a forced failover needs the `stale-replica` acknowledgement.
fn stale_replica_reason(primary: &Node, to: &Node, missed_s: u64) -> Reason {
    let copy = match missed_s {
        u64::MAX => "the age of the replica's data is unknown".to_owned(),
        seconds => format!("the replica missed the last {seconds} s of writes"),
    };
    let reason = format!("cannot force a failover from {primary} to {to}: {copy}");
    let remedy = Remedy::RestartPrimary(primary.into()).or(Remedy::GiveUpPrimaryWithLoss(primary.into()));
    Reason::new(reason, remedy)
}

impl Promotion<'_> {
    /// Checks that the promotion is final: the other primaries attribute the slots to `new`, and the rest of the shard
    /// replicates it. A node can also call itself the primary with an outdated epoch, and is then demoted again.
    async fn confirm(&mut self, new: &NodeProbe) -> Result<Step, NodeError> {
        let Self { shard, to, .. } = *self;
        // A replica that was reset is a primary too, but has not taken anything over.
        if !new.has_slots()
            && let Some(owner) = new.entries().find(|node| owns_for(shard, node))
        {
            let reason =
                format!("{to} is a primary without slots, and {} owns the slots of shard {}", owner.id, shard.id);
            return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        if let Some(other) = self.find_uninformed_primary(new).await {
            return Ok(Step::Wait(format!("{other} has not learned of the promotion").into()));
        }
        match self.former {
            Some(former) if former.state != NodeState::Lost && new.sees_as_running(&former.id) => {
                self.confirm_demotion(new, former).await
            }
            // A failed primary follows its successor when it returns.
            _ => Ok(Step::Done),
        }
    }

    /// Returns a reachable primary of another shard that does not attribute the slots to `new` yet. Those that do are
    /// not asked again.
    async fn find_uninformed_primary(&mut self, new: &NodeProbe) -> Option<Node> {
        let Self { pool, job, shard, .. } = *self;
        let is_pending = |other: &&TopologyShard| other.id != shard.id && !self.informed.contains(&other.primary.id);
        let pending: Vec<&TopologyShard> = job.topology.shards.iter().filter(is_pending).collect();
        let mut uninformed = None;
        for other in probe_primaries(pool, job.into(), pending, &[]).await.into_iter().flatten() {
            if knows_new_primary(&other, shard, &new.id) {
                self.informed.push(other.id);
            } else {
                uninformed.get_or_insert(other.node);
            }
        }
        uninformed
    }

    /// Checks that the running `former` primary and the shard's other replicas replicate `new`.
    async fn confirm_demotion(&self, new: &NodeProbe, former: &Node) -> Result<Step, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        // A server with a disk error exits at the first write that it replicates. If it is being drained, the plan does
        // not need it any more, so do not wait for it.
        let is_unlinked = new.entry(&former.id).is_some_and(|entry| !entry.connected);
        let conn = match pool.shared(&job.cluster, former).await {
            Err(_) if is_unlinked && former.state == NodeState::Draining => return Ok(Step::Done),
            conn => conn?,
        };
        let demoted = NodeProbe::fetch(&conn, former, &[]).await?;
        if !demoted.sees_as_replica_of(&former.id, &to.id) {
            return Ok(Step::Wait(format!("{former} does not replicate the new primary yet").into()));
        }
        let others = members(shard).filter(|node| node.id != to.id && node.id != former.id);
        for replica in others.filter(|replica| new.sees_as_running(&replica.id)) {
            if let Some(reason) = self.redirect_replica(replica, former).await? {
                return Ok(Step::Wait(reason));
            }
        }
        // Redis 6.2.0 to 6.2.7 keep writes paused after the demotion (redis#10985).
        if demoted.stays_paused_after_switchover() {
            job.lease.held().await;
            if let Err(error) = conn.call(&command(&["CLIENT", "UNPAUSE"])).await {
                job.warn(&format!("writes that reached {former} during the switchover wait for 10 s: {error}"));
            }
        }
        Ok(Step::Done)
    }

    /// Makes `replica` follow the new primary if it still follows `former`. Returns what remains to wait for.
    ///
    /// A Redis replica changes its primary only when it sees the slots pass from one to the other. If it hears of the
    /// demotion first, it replicates the former primary for good. See `clusterUpdateSlotsConfigWith` in Redis 7.0.
    async fn redirect_replica(&self, replica: &Node, former: &Node) -> Result<Option<Reason>, NodeError> {
        let Self { pool, job, to, .. } = *self;
        // A replica that is down or loading must not hold up the promotion. Drift detection covers it.
        let Ok(conn) = pool.shared(&job.cluster, replica).await else { return Ok(None) };
        let Ok(probe) = NodeProbe::fetch(&conn, replica, &[]).await else { return Ok(None) };
        if !probe.sees_as_replica_of(&replica.id, &former.id) {
            return Ok(None);
        }
        if probe.sees_as_primary(&to.id) {
            job.lease.held().await;
            conn.call(&command(&["CLUSTER", "REPLICATE", to.id.as_str()])).await?;
        }
        Ok(Some(format!("{replica} does not replicate the new primary yet").into()))
    }
}

/// Returns whether `observer` sees `new` as a primary, and attributes no slot to another node of `shard`.
fn knows_new_primary(observer: &NodeProbe, shard: &TopologyShard, new: &NodeId) -> bool {
    let former_owners = observer.entries().filter(|node| node.id != *new && owns_for(shard, node));
    let mut stale_slots = former_owners.flat_map(NodeEntry::slots);
    // A node ignores gossip about a slot that it imports, so do not wait for that one. A repair of the slot follows.
    observer.sees_as_primary(new) && stale_slots.all(|slot| observer.imports_slot(slot))
}
