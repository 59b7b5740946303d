//! Executes the two plan actions that fix the ownership of slots.
//!
//! - `AssignSlots` gives a shard slots that are unassigned or whose owner is *lost*, which means that an operator has
//!   given it up. See `unserved`.
//! - `RepairSlot` moves a slot's keys from all other primaries to the owner that the slot table names, and then clears
//!   the slot's migration flags on every primary. See `repair`.
//!
//! This file has the loop that runs both, and the checks that they share. The *topology* is the controller's record of
//! the shards and of each slot's owner. The *target* is the primary that is to own the slots. It *claims* them with
//! `CLUSTER ADDSLOTS` or `CLUSTER SETSLOT NODE`.
//!
//! Each step begins with a *probe* of every primary, which reads its `CLUSTER NODES` and counts its keys in the slots
//! that the caller lists. A step that has changed something returns `NodeError::Transient`, so that the loop probes
//! again. `NodeError::Permanent` means that an operator must act.
//!
//! The error of the whole action tells the executor what to do with the *rollout*, which is the running plan:
//!
//! - `Failed`: the action has changed nothing, and the other actions continue.
//! - `Incomplete`: the action is partly applied, and the executor runs it again.
//! - `Pause`: the rollout is blocked until an operator acts.
//! - `Abort`: the rollout ends.
//!
//! The `Remedy` of an error is the advice that the operator sees with it.

mod repair;
mod slot_survey;
mod unserved;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use redis::Cmd;
use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Node, NodeId, NodeState, Remedy, Slot, TopologyShard};
use tokio::time::{Instant, timeout};

use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use super::stray_keys::list_discarded_slots;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, text};
use crate::redis::deadline::send_all;
use crate::redis::hints;
use crate::redis::migration_state::MigrationState;
use crate::redis::probe::{
    LOST_NODE_TIMEOUT, NodeError, NodeProbe, has_keys, member_ids, members, probe_primary, probe_topology,
};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::throttle::ByteRateLimiter;
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(100));
/// How long to wait for gossip to spread a slot's new owner before sending `CLUSTER SETSLOT NODE` to the other nodes.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);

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
    /// moment.
    ///
    /// Suppose that a move from A to B was interrupted. A accepts the keys back only after it has stopped sending
    /// clients to B. The repair therefore first tries a *detour*: it finishes the move to B, and an ordinary move
    /// returns the slot to A later. This flag is set if the detour fails and the operator has given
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
            // Wait until this controller is sure to be the Raft leader still. If it is not, the executor drops this
            // future.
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
                Err(NodeError::Transient(reason)) if timer.elapsed() > self.pool.settings().action_timeouts.stall => {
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
    /// only some, the action stays in flight or needs an operator.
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

    /// Checks whether a node of the shard that was declared lost is running again, and returns its address if so.
    /// Claiming the slots would make that node delete its keys. Also looks in the target's `CLUSTER NODES` output, in
    /// case the node has a new address.
    async fn find_returned_node(&self) -> Option<(NodeId, String)> {
        let lost = self.lost?;
        let is_running = join_all(members(lost).map(|node| timeout(LOST_NODE_TIMEOUT, self.is_running(node)))).await;
        if let Some((node, _)) = members(lost).zip(is_running).find(|(_, is_running)| matches!(is_running, Ok(true))) {
            return Some((node.id.clone(), node.to_string()));
        }
        let target = probe_primary(self.pool, self.job.into(), self.to, &self.to.primary.id, &[]).await.ok()?;
        let find_entry = |node: &Node| target.entry(&node.id).filter(|entry| target.is_in_contact(entry));
        let (node, entry) = members(lost).find_map(|node| Some((node, find_entry(node)?)))?;
        let address = entry.host.as_ref().map_or_else(|| node.to_string(), |host| format!("{host}:{}", entry.port));
        Some((node.id.clone(), address))
    }

    /// Returns whether the node replies with its registered id, or a server at its address refuses to tell.
    async fn is_running(&self, node: &Node) -> bool {
        // Open a new connection, because a pooled one is dead if the node has restarted.
        let conn = match self.pool.connect(&self.job.cluster, node).await {
            Ok(conn) => conn,
            // A server that is loading or denies access may be that node, and so counts as running.
            Err(ConnectionError::Server { reply, .. }) => return reply.is_transient(),
            Err(error) => return matches!(error, ConnectionError::Denied { .. }),
        };
        match conn.request(&command(&["CLUSTER", "MYID"]), LOST_NODE_TIMEOUT).await {
            Ok(Ok(id)) => text(&id) == Some(node.id.as_str()),
            Ok(Err(error_reply)) => error_reply.is_transient() || error_reply.is_denied(),
            Err(_) => false,
        }
    }

    /// Checks that the primaries in `others` see `target` as the owner of `slots` and no longer flag them as migrating
    /// or importing. The flags are not checked for the slots of a lost shard, because later `RepairSlot` actions of the
    /// plan clear them.
    ///
    /// After [`GOSSIP_TIMEOUT`], sends `SETSLOT NODE` to the primaries that have the wrong owner. If it were sent
    /// sooner, old gossip messages still in transit could undo it.
    async fn check_propagated(
        &self,
        target: &NodeProbe,
        slots: &[Slot],
        others: Vec<NodeProbe>,
    ) -> Result<(), NodeError> {
        let mut lagging = Vec::new();
        for probe in others {
            let stale = |slot: &&Slot| probe.slot_state(**slot).owner.as_ref() != Some(&target.id);
            let stale: Vec<Slot> = slots.iter().filter(stale).take(NOTIFY_MAX).copied().collect();
            if !stale.is_empty() {
                lagging.push((probe, stale));
            } else if self.lost.is_none()
                && let Some((slot, flag)) = slots.iter().find_map(|slot| Some((slot, probe.slot_state(*slot).flag?)))
            {
                return Err(NodeError::Transient(format!("{} has slot {slot} open: {flag}", probe.node).into()));
            }
        }
        let Some((probe, stale)) = lagging.first() else { return Ok(()) };
        let reason = format!("{} has not learned that {} owns slot {}", probe.node, target.node, stale[0]);
        if self.propagation_started.get_or_init(Instant::now).elapsed() > GOSSIP_TIMEOUT {
            join_all(lagging.iter().map(|(probe, stale)| self.notify_owner(probe, &target.id, stale))).await;
        }
        Err(NodeError::Transient(reason.into()))
    }

    /// Sends `commands` to `server` inside a Lua script that does nothing after a deadline, so that a delayed command
    /// cannot act on a cluster that has changed since. An error reply is returned as `NodeError::Transient`.
    async fn execute(&self, server: &NodeProbe, commands: Vec<Cmd>) -> Result<(), NodeError> {
        send_all(self.pool, self.job, server, commands).await
    }

    /// Notifies a primary of the owner of `slots`.
    async fn notify_owner(&self, server: &NodeProbe, owner: &NodeId, slots: &[Slot]) -> Result<(), NodeError> {
        self.execute(server, slots.iter().map(|slot| set_slot(*slot, SetSlot::Node(owner))).collect()).await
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

    /// Finds a node that has keys in one of `slots` although it reports a count of zero, and leaves that slot
    /// `IMPORTING` there. Redis 8.4 and later count keys only in slots that they own or import. Keys can remain in
    /// other slots after a failover during a migration, or after a slot was closed manually.
    async fn find_uncounted_keys<'s>(
        &self,
        others: &'s [NodeProbe],
        slots: &[Slot],
        target: &NodeProbe,
    ) -> Result<Option<(&'s NodeProbe, Slot)>, NodeError> {
        let found = join_all(others.iter().map(|other| self.open_and_count(other, slots, target))).await;
        for (other, found) in others.iter().zip(found) {
            if let Some(slot) = found? {
                return Ok(Some((other, slot)));
            }
        }
        Ok(None)
    }

    /// Marks `slots` as `IMPORTING` on `server` so that it reports their key counts, then clears the mark on the empty
    /// ones. Returns the first slot that has keys.
    async fn open_and_count(
        &self,
        server: &NodeProbe,
        slots: &[Slot],
        target: &NodeProbe,
    ) -> Result<Option<Slot>, NodeError> {
        let needs_check = |slot: &&Slot| {
            let state = server.slot_state(**slot);
            // A slot that already has a flag is left alone, with one exception. An interrupted call of this function
            // can leave a slot `IMPORTING` from the target, and this call then finishes the check. That does not apply
            // if the target sends clients away with `ASK`, because closing the slot could then turn them away.
            let is_left_behind = |flag| flag == Flag::Importing(target.id.clone()) && !target.redirects(**slot);
            let can_open = state.flag.is_none_or(is_left_behind);
            can_open && state.owner.as_ref() != Some(&server.id)
        };
        let unchecked: Vec<Slot> = slots.iter().filter(needs_check).copied().collect();
        if !server.hides_unowned_keys() || unchecked.is_empty() {
            return Ok(None);
        }
        let conn = self.pool.shared(&self.job.cluster, &server.node).await?;
        // Skip a server that has no keys at all. Each `SETSLOT` rewrites `nodes.conf`, so opening every slot of a new
        // cluster would take too long.
        if !server.imports() && !has_keys(&conn).await? {
            return Ok(None);
        }
        self.execute(server, unchecked.iter().map(|slot| set_slot(*slot, SetSlot::Importing(&target.id))).collect())
            .await?;
        let open = NodeProbe::fetch(&conn, &server.node, &unchecked).await?;
        let (found, empty): (Vec<Slot>, Vec<Slot>) =
            unchecked.into_iter().partition(|slot| open.slot_state(*slot).keys > 0);
        self.execute(&open, empty.iter().map(|slot| set_slot(*slot, SetSlot::Stable)).collect()).await?;
        Ok(found.first().copied())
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
