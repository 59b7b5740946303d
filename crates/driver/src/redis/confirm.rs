//! Confirms that a move would survive the loss of its target.
//!
//! `MIGRATE` deletes a key on the source as soon as the target has it. If the target then fails, the key survives only
//! if the promoted replica has it too. The driver therefore selects the [`Replicas`] that must confirm, and a move
//! makes two kinds of calls:
//!
//! - [`Replicas::confirm_writes`] after each batch of keys. It reads the target's `master_repl_offset`, and polls each
//!   replica until it reports that offset. `WAIT` cannot do this: it covers only the writes of its own connection, and
//!   these keys arrive on the source's connection.
//! - [`Replicas::confirm_ownership`] at its end, so that the cluster would still know the target as the owner after a
//!   failover. A promoted replica claims the slots that it believes its primary had, so the replicas of the target must
//!   know of the new slots. A replica of the source that has missed the move would claim them too, but primaries that
//!   know the new owner do not vote for it. So a majority of the primaries must know.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{join_all, try_join_all};
use futures::stream::FuturesUnordered;
use redis::Value;
use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Checkpoint, Node, NodeState, Remedy, Risk, Slot};
use tokio::time::{Instant, timeout};

use super::conn::error::ConnectionError;
use super::conn::pool::ConnectionPool;
use super::conn::reply::{command, list, text};
use super::ownership::{find_node, is_loss_acknowledged};
use super::probe::{NodeError, NodeProbe, members};
use super::replication::{ELECTION_SETTINGS, can_be_elected};
use crate::reading::Reading;
use crate::redis::conn::reply::{bytes, field};
use crate::redis::replication::{measure_sync, serves_full_sync};
use crate::redis::wait::{Interval, PollTimer, delay};
use crate::{Job, Reason};

/// How long one confirmation waits for a node. The caller then probes the source and the target again.
pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// A healthy replica needs about one round trip, so the first polls follow each other without a delay.
const IMMEDIATE_POLLS: u32 = 8;

/// Later polls pause for an eighth of the time waited so far, within these bounds.
const POLL_INTERVAL: Interval =
    Interval::Growing { divisor: 8, min: Duration::from_millis(1), max: Duration::from_millis(50) };

/// The primary and its replicas are asked for their offsets concurrently, but the replicas later by the round-trip time
/// divided by this number: 5 ms for a round trip of 80 ms. In that head start, a replica usually receives all that the
/// primary has reported, which saves a second round trip.
const HEAD_START_DIVISOR: u32 = 16;

/// Tokio cannot sleep for less than this, so a shorter head start is skipped.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// After this time without any reply, `gather_quorum` asks further nodes. It is short because the caller acts on a
/// probe, which becomes outdated meanwhile.
const SILENCE_MAX: Duration = Duration::from_millis(100);

/// The nodes that could replace a primary and must therefore confirm what it receives.
pub(crate) struct Replicas<'a> {
    pool: &'a ConnectionPool,
    job: &'a Job,
    /// The target of the move, as it was read a moment ago.
    primary: &'a NodeProbe,
    nodes: Vec<Cow<'a, Node>>,
    /// Whether the topology records one of the replicas in the primary's shard. The plan was then reviewed with a
    /// second copy of the keys in mind, so one replica must confirm even if none could be elected now.
    needs_copy: bool,
}

impl<'a> Replicas<'a> {
    /// Selects the replicas in the `CLUSTER NODES` output of `primary`, except those that an operator has given up.
    ///
    /// A replica that the cluster marks as failed could return and be promoted with old data, so the move normally
    /// waits for it. It is left out in these cases:
    ///
    /// - It is not in the topology.
    /// - Another replica is running, and will thus have the keys.
    /// - The plan's reviewers have accepted that the shard has no replica, or that this one is unreachable.
    pub(crate) fn of(pool: &'a ConnectionPool, job: &'a Job, primary: &'a NodeProbe) -> Self {
        let entries = primary.replicas_of(&primary.id);
        let locate = |entry: &NodeEntry| match find_node(job, &entry.id) {
            Some(node) => Some(Cow::Borrowed(node)),
            None => locate_unrecorded(pool, job, entry).map(Cow::Owned),
        };
        let mut nodes: Vec<_> = entries.filter_map(locate).collect();
        nodes.retain(|node| !is_loss_acknowledged(job, &node.id));

        let shard = job.topology.shards.iter().find(|shard| members(shard).any(|node| node.id == primary.id));
        let needs_copy = shard.into_iter().flat_map(members).any(|own| nodes.iter().any(|node| node.id == own.id));

        let is_running = |node: &Cow<'_, Node>| primary.sees_as_running(&node.id);
        let accepts_no_replica = shard.is_some_and(|shard| job.accepts(&Risk::NoReplica(shard.id.clone())));
        if nodes.iter().any(is_running) || accepts_no_replica {
            nodes.retain(is_running);
        }
        nodes.retain(|node| is_running(node) || !job.accepts(&Risk::UnreachableReplica(node.id.clone())));
        Self { pool, job, primary, nodes, needs_copy }
    }

    pub(super) const fn primary_checkpoint(&self) -> &Checkpoint {
        &self.primary.checkpoint
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns whether the replica would stand for election if its primary failed now. It would not if its settings
    /// forbid that, or if its link has been down for too long.
    async fn is_electable(&self, node: &Node) -> Result<bool, ConnectionError> {
        let conn = self.pool.shared(&self.job.cluster, node).await?;
        let queries = ELECTION_SETTINGS.map(|name| command(&["CONFIG", "GET", name]));
        let replies = conn.pipeline(queries.into(), CONFIRM_TIMEOUT).await?;
        let mut settings = BTreeMap::new();
        for (name, reply) in ELECTION_SETTINGS.into_iter().zip(&replies) {
            let value = reply.as_ref().ok().and_then(|pair| text(list(pair)?.get(1)?));
            settings.extend(value.map(|value| (name, value.to_owned())));
        }
        Ok(can_be_elected(&self.read_replication(node).await?, &settings))
    }

    /// Sends one query. A timeout closes the connection, and the next query opens a new one. After a network outage,
    /// that is faster than waiting for TCP to retransmit on the old one.
    async fn query(&self, node: &Node, words: &[&str]) -> Result<Value, ConnectionError> {
        let conn = self.pool.shared(&self.job.cluster, node).await?;
        conn.request(&command(words), CONFIRM_TIMEOUT).await?.map_err(|reply| conn.reply_error(reply))
    }

    async fn read_replication(&self, node: &Node) -> Result<String, ConnectionError> {
        let reply = self.query(node, &["INFO", "replication"]).await?;
        Ok(text(&reply).unwrap_or_default().to_owned())
    }

    /// Returns the error for a lagging replica. Its remedy offers a fix, or else a way to go on without the replica.
    fn lag_error(&self, replica: &Node, what: &str, lag: &Lag) -> NodeError {
        let primary = &self.primary.node;
        let fix = match lag {
            Lag::Unknown(_) => Remedy::StartReplica(replica.to_string()),
            _ => Remedy::CheckReplicationLink { replica: replica.to_string(), primary: primary.into() },
        };
        let decision = if find_node(self.job, &replica.id).is_some() {
            Remedy::SkipReplica(replica.id.clone())
        } else {
            Remedy::StopUnknownReplica
        };
        NodeError::Transient(Reason::new(format!("replica {replica} {what} {primary}: {lag}"), fix.or(decision)))
    }
}

/// Describes a replica that is not in the topology, with the address from its primary's `CLUSTER NODES` line. Returns
/// `None` if that line has no host or marks the replica as failed.
fn locate_unrecorded(pool: &ConnectionPool, job: &Job, entry: &NodeEntry) -> Option<Node> {
    let mut address = Address { host: entry.host.clone().filter(|_| !entry.has_failed())?, port: entry.port };
    if !pool.settings().may_follow(job.topology.nodes(), &address) {
        // The replica could be elected all the same. With a placeholder, the move waits for it without connecting.
        address = address.to_former()?;
    }
    let Address { host, port } = address;
    Some(Node { id: entry.id.clone(), host, port, zone: None, state: NodeState::Active, announced: None })
}

/// Why a node has not confirmed.
#[derive(Debug, thiserror::Error)]
enum Lag {
    /// The node has replied, but lacks the offset or the slots. The text says how.
    #[error("{0}")]
    Behind(String),
    #[error("its replication link is down")]
    Unlinked,
    #[error("it is receiving a full copy")]
    Synchronizing,
    /// The node could not be queried.
    #[error("{0}")]
    Unknown(ConnectionError),
}

/// A replica's reply to `INFO replication`.
type Position = Result<String, ConnectionError>;

/// How the wait for one replica has ended without an error.
#[derive(PartialEq, Eq)]
enum Confirmation {
    Given,
    /// The replica lags, but cannot be elected.
    NotNeeded,
}

/// When a replica must confirm.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Requirement {
    /// The replica is needed as the second copy of the keys.
    Always,
    IfElectable,
}

impl Replicas<'_> {
    /// Waits until every replica that could be elected has the primary's current replication offset, and returns that
    /// position.
    pub(super) async fn confirm_writes(&self) -> Result<Checkpoint, NodeError> {
        self.read_and_confirm(|_| {}).await
    }

    /// Like [`Self::confirm_writes`]. Passes the primary's position to `on_read` without waiting for any replica.
    pub(super) async fn read_and_confirm(&self, on_read: impl FnOnce(&Checkpoint)) -> Result<Checkpoint, NodeError> {
        let asked_at = Instant::now();
        let reading = async {
            let (info, checkpoint) = self.read_primary().await?;
            on_read(&checkpoint);
            Ok::<_, NodeError>((info, checkpoint))
        };
        let ((info, checkpoint), positions) = futures::try_join!(reading, self.read_positions())?;
        let info = info.as_str();
        let is_only_copy = self.needs_copy && self.nodes.len() == 1;
        let requirement = if is_only_copy { Requirement::Always } else { Requirement::IfElectable };
        let mut waits = Vec::new();
        for (node, position) in self.nodes.iter().zip(positions) {
            let wait = self.wait_for_offset(node, (position, asked_at), &checkpoint, requirement);
            waits.push(async move { self.explain(node, wait.await, info).await });
        }
        let has_copy = try_join_all(waits).await?.contains(&Confirmation::Given);
        // Every replica was skipped because it cannot be elected now. Wait for one all the same, so that a copy exists.
        if self.needs_copy
            && !has_copy
            && let Some(node) = self.nodes.last()
        {
            let position = (self.read_replication(node).await, Instant::now());
            let result = self.wait_for_offset(node, position, &checkpoint, Requirement::Always).await;
            self.explain(node, result, info).await?;
        }
        Ok(checkpoint)
    }

    /// Returns the primary's `INFO replication`, and its position.
    async fn read_primary(&self) -> Result<(String, Checkpoint), NodeError> {
        let NodeProbe { node, checkpoint, .. } = self.primary;
        let info = self.read_replication(node).await?;
        // The replication ID differs from that of the probe, so the offsets cannot be compared. The caller probes
        // again.
        let Some(offset) = parse_offset(&info, checkpoint, "master_repl_offset") else {
            return Err(NodeError::Transient(format!("{node} has begun a new replication stream").into()));
        };
        Ok((info, Checkpoint { offset, ..checkpoint.clone() }))
    }

    /// Asks all replicas for `INFO replication`.
    async fn read_positions(&self) -> Result<Vec<Position>, NodeError> {
        let head_start = self.pool.shared(&self.job.cluster, &self.primary.node).await?.rtt() / HEAD_START_DIVISOR;
        if head_start >= TIMER_RESOLUTION {
            delay(head_start).await;
        }
        let mut queries = Vec::new();
        for node in &self.nodes {
            queries.push(self.read_replication(node));
        }
        Ok(join_all(queries).await)
    }

    /// Polls `node` until it has `checkpoint`, for at most [`CONFIRM_TIMEOUT`].
    ///
    /// `position` is the replica's first reply, which the caller has already fetched. The timeout counts from
    /// `asked_at`.
    async fn wait_for_offset(
        &self,
        node: &Node,
        (mut position, asked_at): (Position, Instant),
        checkpoint: &Checkpoint,
        requirement: Requirement,
    ) -> Result<Confirmation, Lag> {
        let mut timer = PollTimer::start_at(asked_at, POLL_INTERVAL);
        let mut polls = 0;
        loop {
            let info = position.map_err(Lag::Unknown);
            let Err(lag) = info.and_then(|info| check_position(&info, checkpoint)) else {
                return Ok(Confirmation::Given);
            };
            // The first position was read before the timer was made.
            let is_late = polls > 0 && timer.has_lasted(CONFIRM_TIMEOUT);
            // Ask whether the replica can be elected only if it has no link, or has lagged until the time limit. A
            // linked replica usually confirms sooner than its settings could be read.
            let is_unlinked_at_first = polls == 0 && matches!(lag, Lag::Unlinked | Lag::Synchronizing);
            let is_behind_at_last = is_late && matches!(lag, Lag::Behind(_));
            let may_skip = requirement == Requirement::IfElectable && (is_unlinked_at_first || is_behind_at_last);
            if may_skip && self.is_electable(node).await == Ok(false) {
                return Ok(Confirmation::NotNeeded);
            }
            if is_late {
                return Err(lag);
            }
            polls += 1;
            if polls >= IMMEDIATE_POLLS {
                timer.pause().await;
            }
            position = self.read_replication(node).await;
        }
    }

    /// Passes a confirmation on, and turns a lag into an error. `info` is the primary's `INFO replication`.
    ///
    /// A replica in a full sync is not at fault, so its error reports the progress of the sync. A replica that still
    /// waits for the snapshot shows only a link that is down, and the primary's `info` reveals the sync.
    async fn explain(
        &self,
        replica: &Node,
        result: Result<Confirmation, Lag>,
        info: &str,
    ) -> Result<Confirmation, NodeError> {
        let is_in_full_sync = match &result {
            Err(Lag::Synchronizing) => true,
            Err(Lag::Unlinked) => serves_full_sync(info),
            _ => false,
        };
        if !is_in_full_sync {
            return result.map_err(|lag| self.lag_error(replica, "has not confirmed the writes of", &lag));
        }
        let (reason, _) = Box::pin(measure_sync(self.pool, self.job, replica, &self.primary.node)).await;
        Err(NodeError::Transient(reason.or_remedy(Remedy::AwaitSync)))
    }
}

/// Returns the offset in the `INFO` field `name`, if it belongs to the replication stream of `checkpoint`.
fn parse_offset(info: &str, checkpoint: &Checkpoint, name: &str) -> Option<u64> {
    field(info, "master_replid").filter(|id| *id == checkpoint.replication_id)?;
    field(info, name)?.parse().ok()
}

/// Checks that the replica whose `INFO replication` is `info` has reached `checkpoint`.
fn check_position(info: &str, checkpoint: &Checkpoint) -> Result<(), Lag> {
    Err(match (parse_offset(info, checkpoint, "slave_repl_offset"), field(info, "master_link_status")) {
        (Some(offset), _) if offset >= checkpoint.offset => return Ok(()),
        (_, None) => Lag::Behind("it is not a replica".to_owned()),
        (Some(offset), Some("up")) => Lag::Behind(format!("it is {} bytes behind", checkpoint.offset - offset)),
        (None, Some("up")) => Lag::Behind("it is not synchronized".to_owned()),
        _ if field(info, "master_sync_in_progress") == Some("1") => Lag::Synchronizing,
        _ => Lag::Unlinked,
    })
}

impl Replicas<'_> {
    /// Checks that every electable replica and a majority of the primaries attribute `slots` to the primary.
    ///
    /// # Errors
    /// Returns a transient error that names a node which does not.
    pub(super) async fn confirm_ownership(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let mut replicas = Vec::new();
        for node in &self.nodes {
            replicas.push(async move {
                if let Err(lag) = self.check_view(node, slots).await
                    && self.is_electable(node).await != Ok(false)
                {
                    return Err(self.lag_error(node, "has not confirmed the new slots of", &lag));
                }
                Ok(())
            });
        }
        futures::try_join!(try_join_all(replicas), self.confirm_majority(slots)).map(drop)
    }

    /// Asks the primaries that own slots, which are those that vote in a failover, until a majority has confirmed.
    async fn confirm_majority(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let voters =
            self.primary.slot_owners().filter(|entry| !entry.myself && !is_loss_acknowledged(self.job, &entry.id));
        let mut voters: Vec<_> = voters.collect();
        // The target's own view counts too. With 4 other voters, it and 2 of them are a majority of 5.
        let needed = voters.len().div_ceil(2);
        // Ask healthy nodes first.
        voters.sort_by_key(|entry| !entry.is_healthy());
        let mut queries = Vec::new();
        for node in voters.into_iter().filter_map(|entry| find_node(self.job, &entry.id)) {
            queries.push(async move { self.check_view(node, slots).await.map_err(|lag| format!("{node}: {lag}")) });
        }
        let Err(mut refusals) = gather_quorum(queries, needed).await else { return Ok(()) };
        let status = refusals.pop().unwrap_or_else(|| "most of them are not in the topology".into());
        let reason = format!("no majority of the primaries confirms the new slots of {}: {status}", self.primary.node);
        Err(NodeError::Transient(reason.into()))
    }

    /// Checks that `node` attributes `slots` to the primary. The error says why it does not.
    async fn check_view(&self, node: &Node, slots: &[Slot]) -> Result<(), Lag> {
        let reply = self.query(node, &["CLUSTER", "NODES"]).await.map_err(Lag::Unknown)?;
        let reading = Reading::parse(bytes(&reply).unwrap_or_default(), &node.host);
        let reading = reading.map_err(|error| Lag::Behind(format!("invalid CLUSTER NODES reply: {error}")))?;
        let unknown = slots.iter().find(|slot| !reading.sees_as_owner(&self.primary.id, **slot));
        unknown.map_or(Ok(()), |slot| Err(Lag::Behind(format!("it has not learned the owner of slot {slot}"))))
    }
}

/// Gathers enough successful replies while asking as few nodes as possible.
///
/// Runs the first `needed` queries concurrently, and returns once that many have succeeded. Each failure starts the
/// next query. After `SILENCE_MAX` without any result, as many more start as successes are missing.
///
/// # Errors
/// Returns the failures if too few queries are left.
pub(super) async fn gather_quorum<T, E>(
    queries: Vec<impl Future<Output = Result<T, E>>>,
    needed: usize,
) -> Result<Vec<T>, Vec<E>> {
    let mut queries = queries.into_iter();
    let mut running: FuturesUnordered<_> = queries.by_ref().take(needed).collect();
    let mut successes = Vec::new();
    let mut failures = Vec::new();
    while successes.len() < needed {
        match timeout(SILENCE_MAX, running.next()).await {
            Ok(Some(Ok(success))) => successes.push(success),
            Ok(Some(Err(failure))) => {
                failures.push(failure);
                running.extend(queries.next());
            }
            Ok(None) => return Err(failures),
            Err(_) => running.extend(queries.by_ref().take(needed - successes.len())),
        }
    }
    Ok(successes)
}
