//! The last step of a slot move or a slot repair: confirms that the result survives a failover.
//!
//! The new owner has already claimed the slots with `SETSLOT NODE`, but that is not yet safe. If it fails now, its
//! replica may lack the keys or the slots. If the former owner fails, a replica that has missed the change claims the
//! slots again when it is promoted, and the new owner deletes their keys.
//!
//! Each attempt therefore probes the new owner, and checks that:
//!
//! 1. it still owns the slots;
//! 2. its replicas have the keys, and they and most primaries know the new owner;
//! 3. the nodes of the former shard know it too. One that does not is a *straggler*, and could win the slots back;
//! 4. no keys are missing.
//!
//! It then records an arrival. After a restart or a failover, any leader can compare the shard with that record and
//! detect lost keys.

use std::time::Duration;

use slotkeeper_core::domain::{Arrival, Checkpoint, Remedy, Slot, TopologyShard};
use tokio::time::Instant;

use super::loss_check::LossCheck;
use super::veto::Straggler;
use crate::redis::confirm::Replicas;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, probe_primary};
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

/// The delay between two attempts is an eighth of the time waited so far, within these limits. A claim usually reaches
/// the other nodes within the shortest delay.
const RETRY_DELAY: Interval =
    Interval::Growing { divisor: 8, min: Duration::from_millis(1), max: Duration::from_millis(200) };

/// A replica of the source that has not heard of a claim after this time is assumed to have missed the message. Redis
/// reopens a closed cluster bus link in less time.
const GOSSIP_DELAY_MAX: Duration = Duration::from_millis(250);

/// The result of a completion that reached the shard's primary.
#[derive(Debug)]
pub(crate) enum CompletionResult {
    Confirmed,
    /// The primary does not own all slots, or may lose them, so it must claim them again.
    NotOwned(Reason),
}

impl CompletionResult {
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
    /// The shard from which a move has taken the slots. `None` skips the check of the former shard.
    pub(crate) former: Option<&'a TopologyShard>,
    pub(crate) owner: &'a TopologyShard,
    pub(crate) slots: &'a [Slot],
    /// What is known about the keys of the slots, to detect and report their loss.
    pub(crate) loss_check: &'a LossCheck,
}

impl Completion<'_> {
    /// Repeats the confirmation until it succeeds or the action has stalled.
    pub(crate) async fn run(&self) -> Result<CompletionResult, DriverError> {
        let mut timer = PollTimer::start(RETRY_DELAY);
        let started = timer.started_at();
        loop {
            // Wait until this controller is certain that it is still the Raft leader.
            self.job.lease.held().await;
            let is_last = timer.has_lasted(hints::stall_timeout(self.pool, self.job));
            // `is_ending` means that the rollout is being aborted or rolled back.
            match self.attempt(started, is_last && self.job.is_ending()).await {
                Ok(verdict) => return Ok(verdict),
                Err(NodeError::Transient(reason)) if !is_last => hints::report_wait(self.job, started, || reason),
                Err(error) => return Err(DriverError::Incomplete(error.reason().context("cannot confirm the move"))),
            }
            timer.pause().await;
        }
    }

    /// Makes the four checks once, and records the arrival if they pass. A transient error means that the caller should
    /// try again.
    ///
    /// If `must_end`, a missing confirmation causes only a warning. The slots have moved, and an abort cannot wait for
    /// a replica forever.
    async fn attempt(&self, started: Instant, must_end: bool) -> Result<CompletionResult, NodeError> {
        let Self { pool, job, owner, slots, loss_check, .. } = *self;
        let primary = probe_primary(pool, job.into(), owner, &owner.primary.id, slots).await?;
        // `transit` tracks the keys that were sent but not yet replicated. `follow` notices a restart or a failover
        // since they were sent, and `restore` then puts the missing ones back.
        loss_check.transit.follow(job, &primary, []);
        if let Some(slot) = slots.iter().find(|slot| !primary.owns(**slot)) {
            return Ok(CompletionResult::NotOwned(
                format!("{} has lost slot {slot} after the hand-over", primary.node).into(),
            ));
        }
        if let Some(refusal) = loss_check.transit.restore(pool, job, &primary, None).await?
            && !must_end
        {
            return Err(NodeError::Transient(refusal));
        }
        let (stragglers, mut confirmation) =
            futures::join!(self.inform_former(&primary, started), self.confirm(&primary));
        // A straggler that is a primary with an equal or higher config epoch can win the slots back through gossip.
        if let Some(successor) = stragglers.iter().find(|straggler| straggler.outranks_target) {
            return Ok(CompletionResult::NotOwned(
                format!("{} was promoted during the hand-over", successor.node).into(),
            ));
        }
        if confirmation.is_ok()
            && let Some(Straggler { node, .. }) = stragglers.first()
        {
            let remedy = Remedy::CheckClusterBus { from: (&primary.node).into(), to: node.to_string() };
            let reason = Reason::new(format!("{node} has not learned the new owner of the slots"), remedy);
            confirmation = Err(NodeError::Transient(reason));
        }
        let checkpoint = match confirmation {
            Ok(checkpoint) => checkpoint,
            Err(error) if must_end => {
                job.warn(&format!("{} moved unconfirmed: {}", hints::format_slots(slots), error.reason().message));
                primary.checkpoint.clone()
            }
            Err(error) => return Err(error),
        };
        // Compare the key counts with those from before the action, and report any loss.
        loss_check.compare(pool, job, &primary).await?;
        // Empty slots are left out of the evidence, unless they may have keys that the counts miss.
        let may_hide_keys = self.has_other_databases(&primary).await?;
        let counts = slots.iter().map(|slot| (*slot, primary.slot_state(*slot).keys));
        let keys = counts.filter(|(_, keys)| *keys > 0 || may_hide_keys).collect();
        job.progress.record_arrival(job.action.id, Arrival { shard: owner.id.clone(), checkpoint, keys });
        Ok(CompletionResult::Confirmed)
    }

    /// Returns the nodes of the former shard that have not learned of the claim. After `GOSSIP_DELAY_MAX`, sends
    /// `CLUSTER DELSLOTS` to the replicas among them (`disinherit`), so that they would not claim the slots after a
    /// promotion. A replica accepts no `SETSLOT`, so it cannot simply be notified of the new owner.
    async fn inform_former(&self, primary: &NodeProbe, started: Instant) -> Vec<Straggler<'_>> {
        let Some(former) = self.former else { return Vec::new() };
        let is_overdue = started.elapsed() >= GOSSIP_DELAY_MAX;
        let stragglers = Straggler::find_all(self.pool, self.job, former, primary, self.slots).await;
        if is_overdue {
            for straggler in &stragglers {
                straggler.disinherit(self.pool, self.job).await;
            }
        }
        stragglers
    }

    /// Waits until the replicas have all writes of `primary`, and checks that they and most primaries know it as the
    /// owner. Returns the replication position that the replicas have reached.
    async fn confirm(&self, primary: &NodeProbe) -> Result<Checkpoint, NodeError> {
        let replicas = Replicas::of(self.pool, self.job, primary);
        let checkpoint =
            if replicas.is_empty() { primary.checkpoint.clone() } else { replicas.confirm_writes().await? };
        self.loss_check.transit.confirm(self.job, primary, &checkpoint);
        replicas.confirm_ownership(self.slots).await?;
        Ok(checkpoint)
    }

    /// Returns whether the primary has keys outside database 0, which the key counts do not cover. Only Valkey has
    /// several databases in cluster mode.
    async fn has_other_databases(&self, primary: &NodeProbe) -> Result<bool, NodeError> {
        if !primary.is_valkey() {
            return Ok(false);
        }
        let conn = self.pool.shared(&self.job.cluster, &primary.node).await?;
        let info = conn.call(&command(&["INFO", "keyspace"])).await?;
        let info = text(&info).ok_or_else(|| conn.unexpected("INFO"))?;
        Ok(info.lines().any(|line| line.starts_with("db") && !line.starts_with("db0:")))
    }
}
