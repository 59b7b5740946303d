//! Confirms that the replicas of a move's target have the keys that it has received.
//!
//! After each batch of keys, the driver reads the target's `master_repl_offset`, and polls each replica until it
//! reports that offset. `WAIT` cannot do this: it covers only the writes of its own connection, and these keys arrive
//! on the source's connection. A *checkpoint* is a replication ID with an offset.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use slotkeeper_core::domain::{Checkpoint, Node, Remedy};
use tokio::time::Instant;

use super::{CONFIRM_TIMEOUT, Lag, Replicas};
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::field;
use crate::redis::probe::NodeError;
use crate::redis::replication::{measure_sync, serves_full_sync};
use crate::redis::wait::{Interval, PollTimer, delay};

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
    pub(crate) async fn confirm_writes(&self) -> Result<Checkpoint, NodeError> {
        let mut checkpoint = self.primary.checkpoint.clone();
        let asked_at = Instant::now();
        let (info, positions) = futures::try_join!(self.read_replication(&self.primary.node), self.read_positions())?;
        // The replication ID differs from that of the probe, so the offsets cannot be compared. The caller probes
        // again.
        let Some(offset) = parse_offset(&info, &checkpoint, "master_repl_offset") else {
            let reason = format!("{} has begun a new replication stream", self.primary.node);
            return Err(NodeError::Transient(reason.into()));
        };
        checkpoint.offset = offset;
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

    /// Asks all replicas for `INFO replication`.
    async fn read_positions(&self) -> Result<Vec<Position>, ConnectionError> {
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
            let is_late = timer.has_lasted(CONFIRM_TIMEOUT);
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
