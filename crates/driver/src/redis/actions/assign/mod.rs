//! Executes the two plan actions that fix the ownership of slots.
//!
//! - `AssignSlots` gives a shard slots that are unassigned, or whose owner is lost. See `unserved`.
//! - `RepairSlot` brings a slot in any state back to one owner that has all its keys. See `repair`.
//!
//! This file has the loop that runs both. In both, the target is the primary that is to own the slots. Each step begins
//! with a probe of every primary. A step that has changed something returns `NodeError::Transient`, which is no
//! failure: it makes the loop probe again.

mod propagation;
mod repair;
mod slot_survey;
mod unserved;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use redis::Cmd;
use slotkeeper_core::domain::{NodeId, NodeState, Remedy, Slot, TopologyShard};
use tokio::time::Instant;

use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use super::stray_keys::list_discarded_slots;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::deadline::send_all;
use crate::redis::hints;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members, probe_primary, probe_topology};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(100));

/// One attempt to make the shard `to` the owner of slots.
pub(crate) struct SlotAssignment<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    /// The state that concurrent actions share, such as the lock that lets one repair claim a slot at a time.
    pub(crate) migrations: &'a MigrationState,
    pub(crate) job: &'a Job,
    pub(crate) to: &'a TopologyShard,
    /// The slots' previous owner, if that shard was declared lost. It is skipped when the primaries are queried.
    pub(crate) lost: Option<&'a TopologyShard>,
    /// Limits the bytes per second that a repair migrates.
    pub(crate) limiter: Arc<ByteRateLimiter>,
    /// When this attempt first found a node that did not know the new owner.
    pub(crate) propagation_started: OnceLock<Instant>,
    /// The number of key batches migrated and slots claimed so far. Each increase restarts the stall timeout.
    pub(crate) sent: AtomicU64,
    /// Compares the key counts from before and after a repair, to report lost keys.
    pub(crate) loss_check: Arc<LossCheck>,
    /// Keeps Redis from turning the nodes of a shard into replicas when it loses its last slot.
    pub(in crate::redis) suspensions: &'a Suspensions,
    /// Whether the repair moves keys straight back to the slot's owner, although that hides them from clients for a
    /// moment. It is set if the detour fails (see `SlotSurvey::is_detour`) and the operator has given
    /// `--ack hidden-keys`.
    pub(crate) returns_directly: AtomicBool,
}

/// Maximum slots per command. It is sent through a Lua script, which can pass only a few thousand arguments.
const BULK_SLOTS_MAX: usize = 1000;
/// Maximum `CLUSTER SETSLOT NODE` commands sent to one node at a time. A longer pipeline can stall the server.
const NOTIFY_MAX: usize = 64;

#[derive(Clone, Copy)]
pub(crate) enum AssignmentKind<'a> {
    /// Claim slots without moving keys.
    Assign(&'a [Slot]),
    /// Move a slot's keys from all other primaries to its owner, and clear all its `MIGRATING` and `IMPORTING` flags.
    Repair(Slot),
}

impl SlotAssignment<'_> {
    /// Runs the action. If a repair fails, makes the owner redirect clients to a node that still has keys of the slot.
    pub(crate) async fn run(&self, kind: AssignmentKind<'_>) -> Result<(), DriverError> {
        let result = self.retry_until_done(kind).await;
        if let (Err(_), AssignmentKind::Repair(slot)) = (&result, kind) {
            self.redirect_to_remaining_keys(slot).await;
        }
        result
    }

    /// Runs one step of the action at a time until it is done. A step returns a transient error if more steps are
    /// needed.
    async fn retry_until_done(&self, kind: AssignmentKind<'_>) -> Result<(), DriverError> {
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut sent = 0;
        loop {
            // Continue only while this controller is the Raft leader.
            self.job.lease.held().await;
            if let Some((node, lost)) = self.find_returned_node().await {
                let reason =
                    format!("{lost} was declared lost but is running again and holds the only copy of its keys");
                let reason = Reason::new(reason, Remedy::Undrain(node));
                // This succeeds only if the target has already claimed all slots. The action then runs to its end.
                self.resolve_failure(kind, DriverError::Abort(reason)).await?;
            }
            let result = match kind {
                AssignmentKind::Assign(slots) => self.assign_once(slots).await,
                AssignmentKind::Repair(slot) => self.repair_once(slot).await,
            };
            // Progress resets the timeout.
            let sent_now = self.sent.load(Ordering::Relaxed);
            if sent_now != sent {
                sent = sent_now;
                timer.reset_elapsed();
            }
            match result {
                Ok(()) => return Ok(()),
                Err(NodeError::Permanent(reason)) => {
                    return self.resolve_failure(kind, DriverError::Pause(reason)).await;
                }
                // The target may have died too, and an urgent plan then waits to replace it.
                Err(NodeError::Transient(reason)) if self.job.must_make_way() && sent == 0 => {
                    return self.resolve_failure(kind, DriverError::Failed(reason)).await;
                }
                Err(NodeError::Transient(reason)) if timer.has_lasted(self.pool.settings().action_timeouts.stall) => {
                    if !self.job.ending {
                        return Err(DriverError::Incomplete(reason));
                    }
                    // The rollout is being aborted or rolled back, so give up. This may leave the slots inconsistent,
                    // but they already were before the action.
                    return self.resolve_failure(kind, DriverError::Failed(reason)).await;
                }
                Err(NodeError::Transient(reason)) => {
                    hints::report_wait(self.job, timer.started_at(), || reason);
                    timer.pause().await;
                }
            }
        }
    }

    /// Decides the result of an assignment that hit `error`. An action may be reported as failed only if it changed
    /// nothing. If the target has already claimed all slots, the action therefore succeeds. If the target has claimed
    /// only some, the action stays in flight (`Incomplete`) or blocks the rollout until an operator acts (`Pause`).
    async fn resolve_failure(&self, kind: AssignmentKind<'_>, error: DriverError) -> Result<(), DriverError> {
        let AssignmentKind::Assign(slots) = kind else { return Err(error) };
        let count = self.count_claimed(slots).await;
        if count == 0 {
            return Err(error);
        }
        if count == slots.len() {
            return Ok(());
        }
        let reason =
            format!("{}; {} has claimed {count} of {} slots", error.reason().message, self.to.primary, slots.len());
        Err(match error {
            DriverError::Pause(_) => DriverError::Pause(Reason::new(reason, Remedy::AbortAndCheck)),
            DriverError::Abort(_) => DriverError::Incomplete(Reason::new(reason, Remedy::StopLostNode)),
            _ => DriverError::Incomplete(reason.into()),
        })
    }

    /// Counts the slots that the target has claimed. Uses the other primaries' views if the target is unavailable.
    async fn count_claimed(&self, slots: &[Slot]) -> usize {
        let ids = member_ids(self.to);
        let count_owned = |probe: &NodeProbe| {
            let owned = |slot: &&Slot| probe.slot_state(**slot).owner.is_some_and(|owner| ids.contains(&owner));
            slots.iter().filter(owned).count()
        };
        match probe_primary(self.pool, self.job.into(), self.to, &self.to.primary.id, &[]).await {
            Ok(target) if !target.has_left_cluster(&self.job.topology) => count_owned(&target),
            _ => self.reachable_primaries(&[]).await.iter().map(count_owned).max().unwrap_or(0),
        }
    }

    /// Sends `commands` to `server` inside a Lua script that does nothing after a deadline, so that a delayed command
    /// cannot act on a cluster that has changed since. An error reply is returned as `NodeError::Transient`.
    async fn execute(&self, server: &NodeProbe, commands: Vec<Cmd>) -> Result<(), NodeError> {
        send_all(self.pool, self.job, server, commands).await
    }

    /// Returns the nodes that the topology marks as lost, and those of the lost shard.
    fn list_lost_nodes(&self) -> Vec<NodeId> {
        let marked = self.job.topology.nodes().filter(|node| node.state == NodeState::Lost);
        marked.chain(self.lost.into_iter().flat_map(members)).map(|node| node.id.clone()).collect()
    }

    /// Returns all shards except the lost one.
    fn shards(&self) -> impl Iterator<Item = &TopologyShard> {
        let lost = self.lost.map(|shard| &shard.id);
        self.job.topology.shards.iter().filter(move |shard| Some(&shard.id) != lost)
    }

    /// Probes all primaries except the lost shard's, ignoring failures.
    async fn reachable_primaries(&self, slots: &[Slot]) -> Vec<NodeProbe> {
        self.probe_all(slots).await.into_iter().filter_map(|(_, result)| result.ok()).collect()
    }

    async fn probe_all(&self, slots: &[Slot]) -> Vec<(&TopologyShard, Result<NodeProbe, NodeError>)> {
        let lost = self.lost.map(|shard| &shard.id);
        probe_topology(self.pool, self.job.into(), lost, slots).await
    }

    /// Fails if other nodes report that a failover has replaced `server`. If `server` claimed a slot now, its raised
    /// config epoch would win back all of its former slots, which would discard every write since the failover.
    fn check_not_replaced<'s>(
        &self,
        server: &NodeProbe,
        others: impl IntoIterator<Item = &'s NodeProbe>,
    ) -> Result<(), NodeError> {
        let Some(shard) = self.shards().find(|shard| member_ids(shard).contains(&server.id)) else { return Ok(()) };
        let mut others = others.into_iter().filter(|other| other.id != server.id);
        others
            .find_map(|other| server.disputed_by(other, shard))
            .map_or(Ok(()), |reason| Err(NodeError::Transient(reason.into())))
    }

    /// Fails if `server` has lost contact with most primaries, because it may have been replaced without knowing. Nodes
    /// that were declared lost are not counted.
    fn check_not_partitioned(&self, server: &NodeProbe) -> Result<(), NodeError> {
        let partition = server.partition_reason_without(&self.list_lost_nodes());
        partition.map_or(Ok(()), |reason| Err(NodeError::Transient(reason.into())))
    }

    /// Returns whether the plan deletes the keys that `holder` has in `slot`, instead of moving them. An operator can
    /// ask for that if `holder` does not own the slot.
    fn discards(&self, holder: &NodeProbe, slot: Slot) -> bool {
        list_discarded_slots(self.job, &holder.id).contains(slot)
    }
}

/// Returns the commands with which node `me` takes `slot` from node `from`. They mark the slot as importing first,
/// because only then does `SETSLOT NODE` raise the node's config epoch.
fn claim_commands(slot: Slot, from: &NodeId, me: &NodeId) -> Vec<Cmd> {
    vec![set_slot(slot, SetSlot::Importing(from)), set_slot(slot, SetSlot::Node(me))]
}

/// Returns the commands `CLUSTER SUBCOMMAND SLOT...` for `slots`. Neither `ADDSLOTS` nor `DELSLOTS` deletes keys.
fn bulk_commands(subcommand: &str, slots: &[Slot]) -> Vec<Cmd> {
    let build = |chunk: &[Slot]| {
        let mut bulk = command(&["CLUSTER", subcommand]);
        for slot in chunk {
            bulk.arg(slot.get());
        }
        bulk
    };
    slots.chunks(BULK_SLOTS_MAX).map(build).collect()
}
