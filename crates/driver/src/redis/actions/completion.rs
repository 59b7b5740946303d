//! The last step of a move or a repair: confirms the keys and the ownership, and records the evidence.

use std::time::Duration;

use slotkeeper_core::domain::{Arrival, Checkpoint, Slot, TopologyShard};
use tokio::time::{Instant, sleep};

use super::loss_check::LossCheck;
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, probe_primary};
use crate::{DriverError, Job, Reason};

/// The minimum and maximum delay between two attempts. A claim usually reaches the other nodes within the first.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(200));

/// The result of a completion that reached the shard's primary.
#[derive(Debug)]
pub(crate) enum Verdict {
    Confirmed,
    /// The primary does not own all slots, so they must be handed over again.
    NotOwned(Reason),
}

impl Verdict {
    pub(crate) fn into_result(self) -> Result<(), DriverError> {
        match self {
            Self::Confirmed => Ok(()),
            Self::NotOwned(reason) => Err(DriverError::Incomplete(reason)),
        }
    }
}

/// Completes an action that has given `slots` to the shard `owner`.
pub(crate) struct Completion<'a> {
    pub(crate) pool: &'a ConnectionPool,
    pub(crate) job: &'a Job,
    pub(crate) owner: &'a TopologyShard,
    pub(crate) slots: &'a [Slot],
    pub(crate) loss_check: &'a LossCheck,
}

impl Completion<'_> {
    /// Repeats the confirmation until it succeeds or the action has stalled.
    pub(crate) async fn run(&self) -> Result<Verdict, DriverError> {
        let started = Instant::now();
        loop {
            self.job.lease.held().await;
            let is_last = started.elapsed() >= hints::stall_timeout(self.pool, self.job);
            match self.attempt(is_last && self.job.is_ending()).await {
                Ok(verdict) => return Ok(verdict),
                Err(NodeError::Transient(reason)) if !is_last => hints::report_wait(self.job, started, || reason),
                Err(error) => return Err(DriverError::Incomplete(error.reason().context("cannot confirm the move"))),
            }
            sleep((started.elapsed() / 8).clamp(RETRY_DELAY.0, RETRY_DELAY.1)).await;
        }
    }

    /// If `must_end`, a missing confirmation causes only a warning. The slots have moved, and an abort cannot wait for
    /// a replica forever.
    async fn attempt(&self, must_end: bool) -> Result<Verdict, NodeError> {
        let Self { pool, job, owner, slots, loss_check } = *self;
        let primary = probe_primary(pool, job.into(), owner, &owner.primary.id, slots).await?;
        loss_check.transit.follow(job, &primary, []);
        if let Some(slot) = slots.iter().find(|slot| !primary.owns(**slot)) {
            return Ok(Verdict::NotOwned(format!("{} has lost slot {slot} after the hand-over", primary.node).into()));
        }
        loss_check.transit.find_doubtful(pool, job, &[&primary]).await?;
        let checkpoint = match self.confirm(&primary).await {
            Ok(checkpoint) => checkpoint,
            Err(error) if must_end => {
                job.warn(&format!("{} moved unconfirmed: {}", hints::format_slots(slots), error.reason().message));
                primary.checkpoint.clone()
            }
            Err(error) => return Err(error),
        };
        loss_check.compare(pool, job, &primary).await?;
        let may_hide_keys = self.has_other_databases(&primary).await?;
        let counts = slots.iter().map(|slot| (*slot, primary.slot_state(*slot).keys));
        let keys = counts.filter(|(_, keys)| *keys > 0 || may_hide_keys).collect();
        job.progress.record_arrival(job.action.id, Arrival { shard: owner.id.clone(), checkpoint, keys });
        Ok(Verdict::Confirmed)
    }

    async fn confirm(&self, primary: &NodeProbe) -> Result<Checkpoint, NodeError> {
        let replicas = Replicas::of(self.pool, self.job, primary);
        let checkpoint =
            if replicas.is_empty() { primary.checkpoint.clone() } else { replicas.confirm_writes().await? };
        self.loss_check.transit.confirm(self.job, primary, &checkpoint);
        replicas.confirm_ownership(self.slots).await?;
        Ok(checkpoint)
    }

    /// Returns whether the primary has keys outside database 0, which the key counts do not cover.
    async fn has_other_databases(&self, primary: &NodeProbe) -> Result<bool, NodeError> {
        if !primary.is_valkey {
            return Ok(false);
        }
        let conn = self.pool.shared(&self.job.cluster, &primary.node).await?;
        let info = conn.call(&command(&["INFO", "keyspace"])).await?;
        let info = text(&info).ok_or_else(|| conn.unexpected("INFO"))?;
        Ok(info.lines().any(|line| line.starts_with("db") && !line.starts_with("db0:")))
    }
}
