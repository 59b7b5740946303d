//! Executes `AssignSlots` and `RepairSlot`.
//!
//! An assignment claims slots that are unassigned or whose owner is lost. A repair moves a slot's keys from all other
//! primaries to the owner that the slot table names, and then clears the slot's migration flags on every primary.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use redis::Cmd;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Ack, Node, NodeId, NodeState, Remedy, Risk, Slot, SlotSet, TopologyShard};
use tokio::time::{Instant, timeout};

use super::loss_check::LossCheck;
use super::replica_migration::Suspensions;
use super::stray_keys::{discard, list_discarded_slots};
use super::{detour, redirects};
use crate::drift::has_lost_redirect;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{command, number, text};
use crate::redis::deadline::send_all;
use crate::redis::hints;
use crate::redis::keys::in_doubt::resolve_in_doubt;
use crate::redis::keys::listing::{Listings, key_size_limit};
use crate::redis::keys::migrate::KeyMigrator;
use crate::redis::migration_state::MigrationState;
use crate::redis::ownership::{authorize_claim, probe_reported_owners, withdraw_claim};
use crate::redis::probe::{
    LOST_NODE_TIMEOUT, NodeError, NodeProbe, has_keys, member_ids, members, probe_primary, probe_topology,
};
use crate::redis::setslot::{SetSlot, set_slot, wait_for_gossip};
use crate::redis::throttle::{BatchLimits, BatchSizer, ByteRateLimiter};
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(100));
/// How long to wait for gossip to spread a slot's new owner before sending `CLUSTER SETSLOT NODE` to the other nodes.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);

/// One attempt to make the shard `to` the owner of slots.
pub(crate) struct SlotAssignment<'a> {
    pub(crate) pool: &'a Arc<ConnectionPool>,
    pub(crate) migrations: &'a MigrationState,
    pub(crate) job: &'a Job,
    pub(crate) to: &'a TopologyShard,
    /// The slots' previous owner, if that shard was declared lost. It is skipped when the primaries are queried.
    pub(crate) lost: Option<&'a TopologyShard>,
    pub(crate) limiter: Arc<ByteRateLimiter>,
    /// When this attempt first found a node that did not know the new owner.
    pub(crate) propagation_started: OnceLock<Instant>,
    /// The number of key batches migrated and slots claimed so far. Each increase restarts the stall timeout.
    pub(crate) sent: AtomicU64,
    pub(crate) loss_check: Arc<LossCheck>,
    pub(in crate::redis) suspensions: &'a Suspensions,
    /// Whether a half-moved slot returns without a detour, because that has failed and `hidden-keys` is acknowledged.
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
            self.job.lease.held().await;
            if let Some((node, lost)) = self.find_returned_node().await {
                let reason =
                    format!("{lost} was declared lost but is running again and holds the only copy of its keys");
                let reason = Reason::new(reason, Remedy::Undrain(node));
                self.resolve_failure(kind, DriverError::Abort(reason)).await?;
            }
            let result = match kind {
                AssignmentKind::Assign(slots) => self.assign_once(slots).await,
                AssignmentKind::Repair(slot) => self.repair_once(slot).await,
            };
            // Progress resets the timeout.
            let now = self.sent.load(Ordering::Relaxed);
            if std::mem::replace(&mut sent, now) != now {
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
            Err(ConnectionError::Server { reply, .. }) => return reply.is_transient(),
            Err(error) => return matches!(error, ConnectionError::Denied { .. }),
        };
        match conn.request(&command(&["CLUSTER", "MYID"]), LOST_NODE_TIMEOUT).await {
            Ok(Ok(id)) => text(&id) == Some(node.id.as_str()),
            Ok(Err(error_reply)) => error_reply.is_transient() || error_reply.is_denied(),
            Err(_) => false,
        }
    }

    async fn assign_once(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let mut others = self.reachable_primaries(slots).await;
        let target = probe_primary(self.pool, self.job.into(), self.to, &self.to.primary.id, slots).await?;
        if target.has_left_cluster(&self.job.topology) {
            let reason =
                format!("{} does not know this cluster: it was reset or has joined another cluster", target.node);
            let remedy = Remedy::AbortAndRemove((&target.node).into());
            return Err(NodeError::Permanent(Reason::new(reason, remedy)));
        }
        others.retain(|other| other.id != target.id);
        let mut shares: BTreeMap<&NodeId, (&NodeProbe, Vec<Slot>)> = BTreeMap::new();
        for &slot in slots {
            let heir = self.lost.and_then(|_| find_heir(slot, others.iter().chain([&target]))).unwrap_or(&target);
            shares.entry(&heir.id).or_insert_with(|| (heir, Vec::new())).1.push(slot);
        }
        for (heir, slots) in shares.into_values() {
            let peers = others.iter().chain([&target]).filter(|peer| peer.id != heir.id).cloned().collect();
            self.assign_to(heir, &slots, peers).await?;
        }
        Ok(())
    }

    /// Takes one step to make `target` the owner of `slots` on all primaries.
    async fn assign_to(&self, target: &NodeProbe, slots: &[Slot], others: Vec<NodeProbe>) -> Result<(), NodeError> {
        self.check_not_replaced(target, &others)?;
        let lost = if self.lost.is_some() { self.list_lost_nodes() } else { Vec::new() };
        let mut unassigned = Vec::new();
        let mut released = Vec::new();
        let mut claims = Vec::new();
        for slot in slots {
            let state = target.slot_state(*slot);
            match &state.owner {
                Some(owner) if *owner == state.me && (state.flag.is_none() || self.lost.is_some()) => {}
                Some(owner) if *owner == state.me => claims.push(vec![set_slot(*slot, SetSlot::Stable)]),
                // Valkey waits for its replicas in each `SETSLOT`, so take such slots in bulk.
                Some(owner) if lost.contains(owner) && state.flag.is_none() && state.keys == 0 => released.push(*slot),
                Some(owner) if lost.contains(owner) => claims.push(claim_commands(*slot, owner, &state.me)),
                Some(owner) => {
                    let reason = format!("{} reports that {owner} owns slot {slot}", target.node);
                    return Err(NodeError::Permanent(reason.into()));
                }
                None => unassigned.push(*slot),
            }
        }
        unassigned.extend(&released);
        if unassigned.is_empty() && claims.is_empty() {
            return self.check_propagated(target, slots, others).await;
        }
        self.check_not_partitioned(target)?;
        let mut commands: Vec<Cmd> = claims.into_iter().flatten().collect();
        commands.extend(bulk_commands("DELSLOTS", &released));
        if !unassigned.is_empty() {
            // Keys in a slot that the other nodes list for a lost owner were hidden before.
            let is_ownerless = |slot: &Slot| others.iter().all(|other| other.owner(*slot).is_none());
            let ownerless: Vec<Slot> =
                unassigned.iter().copied().filter(|slot| self.lost.is_none() || is_ownerless(slot)).collect();
            self.check_no_stray_keys(&ownerless, target, &others).await?;
            // `ADDSLOTS` reaches the other nodes only with the next ping, whereas the end of an import is broadcast.
            // The last slot is therefore imported. If that fails, it is the only one left, and the next step adds it.
            let source = others.first().filter(|_| unassigned.len() > 1);
            let announced = source.and_then(|source| Some(claim_commands(unassigned.pop()?, &source.id, &target.id)));
            commands.extend(bulk_commands("ADDSLOTS", &unassigned));
            // Raise the target's config epoch, so that its claim wins over any previous owner that other nodes
            // remember.
            commands.push(command(&["CLUSTER", "BUMPEPOCH"]));
            commands.extend(announced.into_iter().flatten());
        }
        authorize_claim(self.pool, self.job, target, &Vec::from_iter(&others), slots).await?;
        self.execute(target, commands).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("waiting for {} to confirm its new slots", target.node).into()))
    }

    /// Fails if another primary has keys in the unassigned slots, because the assignment would hide them.
    async fn check_no_stray_keys(
        &self,
        slots: &[Slot],
        target: &NodeProbe,
        others: &[NodeProbe],
    ) -> Result<(), NodeError> {
        let is_cleared_later = |other: &&NodeProbe| {
            self.job.accepts(&Risk::CollectedKeys(other.id.clone()))
                || !list_discarded_slots(self.job, &other.id).is_empty()
        };
        let others: &[NodeProbe] = &others.iter().filter(|other| !is_cleared_later(other)).cloned().collect::<Vec<_>>();
        let mut found = others.iter().find_map(|other| {
            let slot = slots.iter().find(|slot| other.slot_state(**slot).keys > 0)?;
            Some((other, *slot))
        });
        if found.is_none() {
            found = self.find_uncounted_keys(others, slots, target).await?;
        }
        let Some((other, slot)) = found else { return Ok(()) };
        let reason = format!("{} has keys in slot {slot}, which is unassigned", other.node);
        Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndRepair)))
    }

    /// Checks that the primaries in `others` see `target` as the owner of `slots` and no longer flag them as migrating
    /// or importing. After [`GOSSIP_TIMEOUT`], sends `SETSLOT NODE` to those that have the wrong owner. If it were sent
    /// sooner, old gossip messages still in transit could undo it. The open slots of a lost shard are left to the
    /// repairs that follow its assignments.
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

    /// Sends `commands` to `server`, which refuses them if they arrive after a deadline. An error reply is returned as
    /// `NodeError::Transient`.
    async fn execute(&self, server: &NodeProbe, commands: Vec<Cmd>) -> Result<(), NodeError> {
        send_all(self.pool, self.job, server, commands).await
    }

    /// Notifies a primary of the owner of `slots`.
    async fn notify_owner(&self, server: &NodeProbe, owner: &NodeId, slots: &[Slot]) -> Result<(), NodeError> {
        self.execute(server, slots.iter().map(|slot| set_slot(*slot, SetSlot::Node(owner))).collect()).await
    }

    fn list_lost_nodes(&self) -> Vec<NodeId> {
        let marked = self.job.topology.nodes().filter(|node| node.state == NodeState::Lost);
        marked.chain(self.lost.into_iter().flat_map(members)).map(|node| node.id.clone()).collect()
    }

    /// Returns all shards except the lost one.
    fn shards(&self) -> impl Iterator<Item = &TopologyShard> {
        let lost = self.lost.map(|shard| &shard.id);
        self.job.topology.shards.iter().filter(move |shard| Some(&shard.id) != lost)
    }
}

/// Returns the primary to which a lost shard was moving `slot`. It takes the slot in place of the plan's target, so that
/// its keys stay readable until the cluster is up and a repair can migrate them.
fn find_heir<'p>(slot: Slot, primaries: impl Iterator<Item = &'p NodeProbe>) -> Option<&'p NodeProbe> {
    let receives = |probe: &&NodeProbe| probe.owns(slot) || probe.imports_slot(slot);
    primaries.filter(receives).max_by_key(|probe| (probe.owns(slot), probe.slot_state(slot).keys))
}

/// Returns the commands with which node `me` takes `slot` from node `from`. They mark the slot as importing first,
/// because only then does `SETSLOT NODE` raise the node's config epoch.
fn claim_commands(slot: Slot, from: &NodeId, me: &NodeId) -> Vec<Cmd> {
    vec![set_slot(slot, SetSlot::Importing(from)), set_slot(slot, SetSlot::Node(me))]
}

impl SlotAssignment<'_> {
    /// Probes all primaries and fails if one that may hold keys is unreachable. A shard needs no reachable primary if
    /// it was declared lost, if all its nodes have become replicas (`cluster-allow-replica-migration`), or if it has no
    /// slots and another server has taken its primary's address.
    async fn required_primaries(&self, slots: &[Slot]) -> Result<Vec<NodeProbe>, NodeError> {
        let mut reachable = Vec::new();
        let mut failures = Vec::new();
        for (shard, result) in self.probe_all(slots).await {
            match result {
                Ok(probe) => reachable.push(probe),
                Err(error) => failures.push((shard, error)),
            }
        }
        failures.retain(|(shard, _)| !members(shard).all(|node| node.state == NodeState::Lost));
        failures.retain(|(shard, _)| !reachable.iter().all(|probe| probe.sees_as_replicas(shard)));
        for (shard, error) in failures {
            if !self.is_replaced(shard, &reachable).await {
                return Err(error);
            }
        }
        Ok(reachable)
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

    /// Returns whether `shard` is empty and its primary is gone: no node in `reachable` sees that primary running, and
    /// a server with a different node id replies at its address.
    async fn is_replaced(&self, shard: &TopologyShard, reachable: &[NodeProbe]) -> bool {
        let primary = &shard.primary;
        let has_slots = |probe: &NodeProbe| {
            let mut entries = members(shard).filter_map(|node| probe.entry(&node.id));
            entries.any(NodeEntry::has_slots)
        };
        if self.job.topology.table.count_of(&shard.id) > 0
            || reachable.iter().any(|probe| has_slots(probe) || probe.sees_as_running(&primary.id))
        {
            return false;
        }
        let has_other_id = async {
            let conn = self.pool.connect(&self.job.cluster, primary).await.ok()?;
            let id = conn.request(&command(&["CLUSTER", "MYID"]), LOST_NODE_TIMEOUT).await.ok()?.ok()?;
            text(&id).map(|id| id != primary.id.as_str())
        };
        matches!(timeout(LOST_NODE_TIMEOUT, has_other_id).await, Ok(Some(true)))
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
            // Also accept a slot that is already importing from the target, as left behind by an interrupted attempt.
            // But such a slot must stay open while clients are sent to it.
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

    /// Finds a node outside the topology that may hold keys of the slot: most primaries report it as the owner, or it
    /// is running and a `MIGRATING` or `IMPORTING` flag names it. The driver cannot count its keys, and claiming the
    /// slot would make it delete them.
    fn find_unknown_holder(&self, slot: Slot, probes: &[NodeProbe], target: &NodeProbe) -> Option<NodeId> {
        let known = |node: &NodeId| self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(node));
        let mut votes: BTreeMap<NodeId, usize> = BTreeMap::new();
        for probe in probes.iter().chain([target]) {
            let state = probe.slot_state(slot);
            if let Some(Flag::Migrating(other) | Flag::Importing(other)) = state.flag
                && !known(&other)
                && probe.sees_as_running(&other)
            {
                return Some(other);
            }
            if let Some(owner) = state.owner.filter(|owner| !known(owner)) {
                *votes.entry(owner).or_default() += 1;
            }
        }
        votes.into_iter().find(|(_, count)| count * 2 > probes.len()).map(|(owner, _)| owner)
    }

    /// Finds a running node of the topology that other nodes report as a primary and as the slot's owner, but that is
    /// not in `survey`. This happens if a shard has two primaries, because only one node per shard is probed. A node
    /// that denies owning the slot does not count, because a claim does not make it delete its keys.
    async fn find_unprobed_owner(&self, survey: &SlotSurvey) -> Option<NodeId> {
        let slot = survey.slot;
        let suspect = survey.all().find_map(|probe| {
            let owner = probe.slot_state(slot).owner.filter(|owner| survey.all().all(|probed| probed.id != *owner))?;
            let is_primary = probe.entry(&owner)?.is_primary();
            let known = self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(&owner));
            (known && is_primary && probe.sees_as_running(&owner)).then_some(owner)
        })?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        let reported = probe_reported_owners(self.pool, self.job, &probes, &[slot]).await;
        let is_disowned =
            reported.iter().any(|probe| probe.id == suspect) && !reported.iter().any(|probe| probe.owns(slot));
        (!is_disowned).then_some(suspect)
    }
}

/// The state of one slot as reported by its next owner (`target`) and by all other primaries.
struct SlotSurvey {
    slot: Slot,
    /// Whether the slot is half-moved and `target` is its receiver. The recorded owner accepts keys only after it has
    /// stopped redirecting clients, so the slot finishes its move and then returns by an ordinary migration.
    is_detour: bool,
    target: NodeProbe,
    others: Vec<NodeProbe>,
}

/// The next step of a repair.
enum RepairStep<'a> {
    /// Two nodes claim the slot. The first has the older config epoch and must give up its claim to the second.
    Withdraw(&'a NodeProbe, &'a NodeProbe),
    /// Move this node's keys to the target.
    Fetch(&'a NodeProbe),
    /// Set `MIGRATING` on this owner, so that it accepts no new keys.
    Open(&'a NodeProbe),
    /// The first node takes ownership of the slot from the second, its current owner, if there is one. The first node
    /// is normally the target. If the slot has no owner, it may instead be a node that holds some of its keys.
    Claim(&'a NodeProbe, Option<&'a NodeProbe>),
    /// The target owns the slot. Clear any remaining flags.
    Close,
}

impl SlotSurvey {
    fn all(&self) -> impl Iterator<Item = &NodeProbe> {
        self.others.iter().chain([&self.target])
    }

    /// Returns a node other than the target that has keys in the slot.
    fn key_holder(&self) -> Option<&NodeProbe> {
        self.others.iter().find(|other| other.slot_state(self.slot).keys > 0)
    }

    /// Returns the index of the node that has the moved keys, if the target is the only owner and redirects clients.
    /// After an interrupted `MIGRATE` or a failover, that is not the node which the target names.
    fn find_receiver(&self) -> Option<usize> {
        let slot = self.slot;
        let Some(Flag::Migrating(named)) = self.target.flag(slot) else { return None };
        let (index, receiver) = self.others.iter().enumerate().max_by_key(|(_, other)| {
            let state = other.slot_state(slot);
            (state.keys > 0, other.imports_slot(slot), other.id == *named, state.keys)
        })?;
        let is_only_owner = self.target.owns(slot) && !self.others.iter().any(|other| other.owns(slot));
        (is_only_owner && receiver.slot_state(slot).keys > 0).then_some(index)
    }

    fn next_step(&self) -> RepairStep<'_> {
        let slot = self.slot;
        let target = &self.target;
        let owners: Vec<&NodeProbe> =
            self.all().filter(|probe| probe.slot_state(slot).owner.as_ref() == Some(&probe.id)).collect();
        let newest = owners.iter().copied().max_by_key(|owner| owner.config_epoch());
        let older = owners.iter().copied().find(|owner| newest.is_some_and(|newest| newest.id != owner.id));
        if let (Some(older), Some(newest)) = (older, newest) {
            return RepairStep::Withdraw(older, newest);
        }
        if let Some(other) = self.key_holder() {
            // Keys in an unassigned slot cannot be migrated. If the slot has no owner, the node with the keys claims it
            // first.
            return if newest.is_some() { RepairStep::Fetch(other) } else { RepairStep::Claim(other, None) };
        }
        match newest {
            Some(owner) if owner.id == target.id => RepairStep::Close,
            Some(owner) if owner.slot_state(slot).flag != Some(Flag::Migrating(target.id.clone())) => {
                RepairStep::Open(owner)
            }
            owner => RepairStep::Claim(target, owner),
        }
    }

    /// Returns whether the target owns the slot and no node has it open.
    fn is_closed(&self) -> bool {
        matches!(self.next_step(), RepairStep::Close)
            && self.all().all(|probe| probe.slot_state(self.slot).flag.is_none())
    }

    /// Finds a slot of `server` that another node claims with an equal or higher epoch, and returns it with that node.
    fn find_superseded_claim(&self, server: &NodeProbe) -> Option<(Slot, &NodeProbe)> {
        let claimed: SlotSet = server.owned().collect();
        let mut newer =
            self.all().filter(|other| other.id != server.id && other.config_epoch() >= server.config_epoch());
        newer.find_map(|other| Some((other.owned().find(|slot| claimed.contains(*slot))?, other)))
    }
}

impl SlotAssignment<'_> {
    async fn repair_once(&self, slot: Slot) -> Result<(), NodeError> {
        let survey = self.survey_slot(slot).await?;
        self.update_importers(&survey).await?;
        self.discard_stray_keys(&survey).await?;
        self.restore_redirect(&survey).await?;
        let is_involved = |probe: &&NodeProbe| {
            let has_keys = probe.slot_state(slot).keys > 0 && !self.discards(probe, slot);
            probe.id == survey.target.id || has_keys || probe.redirects(slot)
        };
        let nodes: Vec<_> = survey.all().filter(is_involved).map(|probe| &probe.node).collect();
        self.loss_check.record(self.pool, self.job, &nodes, &[slot]).await?;
        let target = &survey.target;
        self.loss_check.transit.follow(self.job, target, []);
        let next_step = survey.next_step();
        if !matches!(next_step, RepairStep::Withdraw(..))
            && survey.key_holder().is_none()
            && !survey.is_closed()
            && let Some((other, _)) = self.find_uncounted_keys(&survey.others, &[slot], target).await?
        {
            // `find_uncounted_keys` left the slot `IMPORTING` on that node, so the retry will see the keys and move
            // them.
            return Err(NodeError::Transient(format!("{} has keys in slot {slot}", other.node).into()));
        }
        if let Some(owner) = survey.others.iter().find(|other| survey.is_detour && other.owns(slot)) {
            // Clients get their keys back even if the slot cannot move on.
            if target.flag(slot).is_none() || owner.flag(slot) != Some(&Flag::Migrating(target.id.clone())) {
                self.open(slot, owner, target).await?;
                return Err(NodeError::Transient(format!("waiting to confirm that slot {slot} is open").into()));
            }
            let checked = detour::check(self.pool, self.job, slot, owner, target).await;
            checked.map_err(|error| self.handle_detour_error(error))?;
        }
        match next_step {
            RepairStep::Withdraw(older, newer) => self.withdraw(slot, older, newer).await,
            RepairStep::Fetch(other) => {
                let fetched = self.fetch(slot, other, target).await;
                fetched.map_err(|error| if survey.is_detour { self.handle_detour_error(error) } else { error })?;
                Err(NodeError::Transient(
                    format!("waiting to confirm that {} has migrated its keys", other.node).into(),
                ))
            }
            RepairStep::Open(owner) => {
                // Stop the owner from accepting new keys first. It would delete them when it learns of the target's
                // claim.
                self.open(slot, owner, target).await?;
                let reason = format!("waiting to confirm that {} accepts no new keys in slot {slot}", owner.node);
                Err(NodeError::Transient(reason.into()))
            }
            RepairStep::Claim(..) => self.claim_exclusively(slot).await,
            RepairStep::Close => {
                for probe in survey.all().filter(|probe| probe.slot_state(slot).flag.is_some()) {
                    if target.migrates(slot) && probe.imports_slot(slot) {
                        self.close_empty_import(slot, probe, target).await?;
                    } else {
                        self.execute(probe, vec![set_slot(slot, SetSlot::Stable)]).await?;
                    }
                }
                self.check_propagated(target, &[slot], self.reachable_primaries(&[slot]).await).await
            }
        }
    }

    /// Offers the direct way back, or takes it if the operator has agreed.
    fn handle_detour_error(&self, error: NodeError) -> NodeError {
        match error {
            // The way back would meet the same question.
            NodeError::Permanent(reason) if reason.needs_decision() => NodeError::Permanent(reason),
            error if self.job.has_ack(&Ack::HiddenKeys) => {
                self.returns_directly.store(true, Ordering::Relaxed);
                NodeError::Transient(error.reason().clone())
            }
            NodeError::Permanent(reason) => NodeError::Permanent(hints::offer_return(&reason)),
            NodeError::Transient(reason) => NodeError::Transient(hints::offer_return(&reason)),
        }
    }

    /// Closes `slot` on a node to which `owner` still sends clients. Opens it again if one has just created a key there.
    async fn close_empty_import(&self, slot: Slot, importer: &NodeProbe, owner: &NodeProbe) -> Result<(), NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &importer.node).await?;
        let count = command(&["CLUSTER", "COUNTKEYSINSLOT", &slot.to_string()]);
        // Redis 8.4 counts keys only before the slot closes, and Valkey serves clients while it closes one.
        let commands = vec![count.clone(), set_slot(slot, SetSlot::Stable), count];
        self.job.lease.held().await;
        let replies = conn.pipeline(commands, conn.timeout()).await?;
        if replies.iter().all(|reply| reply.as_ref().is_ok_and(|value| number(value).is_none_or(|keys| keys == 0))) {
            return Ok(());
        }
        self.execute(importer, vec![set_slot(slot, SetSlot::Importing(&owner.id))]).await?;
        Err(NodeError::Transient(format!("{} may have keys in slot {slot}", importer.node).into()))
    }

    fn discards(&self, holder: &NodeProbe, slot: Slot) -> bool {
        list_discarded_slots(self.job, &holder.id).contains(slot)
    }

    /// Deletes a batch of the keys that the reviewers do not want back. Returns a transient error if there was one.
    async fn discard_stray_keys(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        let mut holders = survey.others.iter().filter(|other| !other.owns(slot) && other.slot_state(slot).keys > 0);
        let Some(holder) = holders.find(|holder| self.discards(holder, slot)) else { return Ok(()) };
        let Some(owner) = survey.all().find(|probe| probe.owns(slot)) else { return Ok(()) };
        self.execute(holder, vec![set_slot(slot, SetSlot::Importing(&owner.id))]).await?;
        discard(self.pool, self.job, holder, &[slot]).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("{} has stray keys in slot {slot}", holder.node).into()))
    }

    /// Reopens a half-moved slot whose source has failed over. Returns a transient error if it did.
    async fn restore_redirect(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let SlotSurvey { slot, target: owner, .. } = survey;
        let mut holders = survey.others.iter().filter(|other| owner.owns(*slot) && other.slot_state(*slot).keys > 0);
        let Some(receiver) = holders.find(|other| has_lost_redirect(owner, other, *slot)) else {
            return Ok(());
        };
        redirects::warn_of_hidden_keys(self.job, &owner.node, &receiver.node, &[*slot].into_iter().collect());
        self.open(*slot, owner, receiver).await?;
        Err(NodeError::Transient(format!("waiting to confirm that slot {slot} is open").into()))
    }

    /// Tells each node the new owner of the slots that it imports from a failed primary. It has missed the failover, and
    /// rejects `MIGRATE` for every slot while it lists a failed owner for any.
    async fn update_importers(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let topology = &self.job.topology;
        // Only the recorded owner keeps the slot in spite of concurrent repairs.
        let find_successor = |slot: Slot| {
            let shard = topology.shards.iter().find(|shard| topology.table.owner(slot) == Some(&shard.id))?;
            survey.all().find(|probe| probe.owns(slot) && member_ids(shard).contains(&probe.id))
        };
        for importer in survey.all() {
            let stale =
                importer.imported_slots().filter(|slot| importer.owner(*slot).is_some_and(NodeEntry::has_failed));
            let updates = stale.filter_map(|slot| {
                let successor = find_successor(slot).filter(|new| importer.sees_as_running(&new.id))?;
                Some(set_slot(slot, SetSlot::Node(&successor.id)))
            });
            let updates: Vec<Cmd> = updates.take(NOTIFY_MAX).collect();
            if !updates.is_empty() {
                self.execute(importer, updates).await?;
                return Err(NodeError::Transient(format!("{} has missed a failover", importer.node).into()));
            }
        }
        Ok(())
    }

    /// Reads the slot's state from all primaries. Fails if a node that was not queried might hold keys of the slot.
    async fn survey_slot(&self, slot: Slot) -> Result<SlotSurvey, NodeError> {
        let mut others = self.required_primaries(&[slot]).await?;
        let index = others.iter().position(|probe| member_ids(self.to).contains(&probe.id));
        let target =
            others.swap_remove(index.ok_or_else(|| NodeError::Transient("cannot probe the slot's owner".into()))?);
        let mut survey = SlotSurvey { slot, is_detour: false, target, others };
        if !self.returns_directly.load(Ordering::Relaxed)
            && let Some(index) = survey.find_receiver().filter(|index| !self.discards(&survey.others[*index], slot))
        {
            std::mem::swap(&mut survey.target, &mut survey.others[index]);
            survey.is_detour = true;
        }
        let others = &survey.others;
        let target = &survey.target;
        for probe in survey.all() {
            probe.check_single_database(&*self.pool.shared(&self.job.cluster, &probe.node).await?).await?;
        }
        if let Some(owner) = self.find_unknown_holder(slot, others, target) {
            let down = if survey.all().any(|probe| probe.sees_as_running(&owner)) { "" } else { " and is down" };
            let reason = format!(
                "node {owner} holds all or part of slot {slot} but is not in the topology{down}: its keys \
             would be lost"
            );
            return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        if let Some(owner) = self.find_unprobed_owner(&survey).await {
            let reason =
                format!("node {owner} owns slot {slot} but is not the primary of its shard: its keys would be lost");
            return Err(NodeError::Transient(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        for server in survey.all() {
            let state = server.slot_state(slot);
            if server.id == target.id || state.keys > 0 || state.owner.as_ref() == Some(&server.id) {
                self.check_not_replaced(server, survey.all())?;
            }
        }
        Ok(survey)
    }

    /// Executes [`RepairStep::Claim`] while holding a lock that lets only one repair per cluster claim a slot at a
    /// time.
    ///
    /// Claiming a slot raises the node's config epoch. If a concurrent repair had just taken another slot from that
    /// node without it knowing, the node would win that slot back, and the rightful owner would delete its keys. The
    /// lock is therefore held from probing the nodes until the previous owner has been notified.
    async fn claim_exclusively(&self, slot: Slot) -> Result<(), NodeError> {
        let lock = self.migrations.repair_locks.get(&self.job.cluster);
        let since = Instant::now();
        let mut claimed_at = lock.lock().await;
        if *claimed_at > since {
            // Another repair claimed a slot while this one waited for the lock. Count that as progress, so that the
            // wait does not cause a timeout.
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        let survey = self.survey_slot(slot).await?;
        let RepairStep::Claim(claimant, owner) = survey.next_step() else {
            return Err(NodeError::Transient(format!("slot {slot} has changed since the last probe").into()));
        };
        for server in owner.into_iter().chain([claimant]) {
            if let Some((lost, newer)) = survey.find_superseded_claim(server) {
                return self.withdraw(lost, server, newer).await;
            }
        }
        self.check_not_partitioned(claimant)?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        authorize_claim(self.pool, self.job, claimant, &probes, &[slot]).await?;
        // A claim raises the config epoch only if the slot is `IMPORTING`. Any other node can be named as the source of
        // that import.
        let from = owner.or_else(|| survey.all().find(|other| other.id != claimant.id));
        let from = from.ok_or_else(|| NodeError::Permanent("cannot claim a slot in a single-node cluster".into()))?;
        if let Some(other) = owner.filter(|other| !claimant.would_win_against(other)) {
            // The claimant's new config epoch would not exceed the current owner's. A delayed gossip message from the
            // owner could then take the slot back, and the claimant would delete the slot's keys.
            let reason = format!("{} has not learned the config epoch of {} yet", claimant.node, other.node);
            return Err(NodeError::Transient(reason.into()));
        }
        // A primary that loses its last slot through gossip becomes a replica and discards its keys, which repairs of
        // other slots may still need. Prevent that by first removing the slot from it with `DELSLOTS`.
        let is_last = owner.is_some_and(|owner| owner.owned().count() == 1);
        if is_last {
            if let Some(shard) = self.shards().find(|shard| member_ids(shard).contains(&from.id)) {
                self.suspensions.suspend_shard(self.pool, self.job, shard).await;
            }
            let mut commands = bulk_commands("DELSLOTS", &[slot]);
            commands.push(set_slot(slot, SetSlot::Stable));
            self.execute(from, commands).await?;
        }
        self.execute(claimant, claim_commands(slot, &from.id, &claimant.id)).await?;
        if let Some(owner) = owner.filter(|_| !is_last) {
            let conn = self.pool.shared(&self.job.cluster, &owner.node).await?;
            wait_for_gossip(&conn, &self.job.lease, slot, &claimant.id).await?;
            // The next probe shows whether the former owner still claims the slot.
            drop(self.notify_owner(owner, &claimant.id, &[slot]).await);
        }
        self.loss_check.redirects.clear();
        *claimed_at = Instant::now();
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("waiting to confirm that {} has claimed slot {slot}", claimant.node).into()))
    }

    /// Resolves two claims to one slot: `older` drops its claim and marks the slot as `IMPORTING`, which preserves its
    /// keys. `newer` remains the owner and redirects clients to `older` for keys that it lacks.
    async fn withdraw(&self, slot: Slot, older: &NodeProbe, newer: &NodeProbe) -> Result<(), NodeError> {
        withdraw_claim(self.pool, self.job, older, newer, &[slot]).await?;
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, newer, older, &[slot]).await?;
        if !self.discards(older, slot) {
            self.execute(newer, vec![set_slot(slot, SetSlot::Migrating(&older.id))]).await?;
        }
        Err(NodeError::Transient(
            format!("waiting to confirm that {} has released slot {slot} to {}", older.node, newer.node).into(),
        ))
    }

    /// After a failed repair, some of the slot's keys may remain on other nodes, where clients cannot find them. This
    /// marks the slot on its owner as `MIGRATING` to the importing node with the most keys, so that clients get `ASK`
    /// redirects to that node.
    async fn redirect_to_remaining_keys(&self, slot: Slot) {
        let probes = self.reachable_primaries(&[slot]).await;
        let Some(target) = probes.iter().find(|probe| member_ids(self.to).contains(&probe.id)) else { return };
        let state = target.slot_state(slot);
        let serves = |other: &&NodeProbe| {
            let other_state = other.slot_state(slot);
            other_state.keys > 0 && matches!(other_state.flag, Some(Flag::Importing(_))) && !self.discards(other, slot)
        };
        if state.owner.as_ref() == Some(&state.me)
            && state.flag.is_none()
            && let Some(other) = probes.iter().filter(serves).max_by_key(|other| other.slot_state(slot).keys)
            && let Err(error) = self.execute(target, vec![set_slot(slot, SetSlot::Migrating(&other.id))]).await
        {
            self.job.warn(&format!(
                "slot {slot}: its keys on {} read as missing, because {} could not be made to redirect clients: {}",
                other.node,
                target.node,
                error.reason().message
            ));
        }
    }

    /// Sets the flags that let keys move from `from` to `to`, regardless of which node owns the slot.
    async fn open(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let reported_owner = from.slot_state(slot).owner;
        let owns = reported_owner.as_ref() == Some(&from.id);
        // A node accepts migrated keys (`RESTORE-ASKING`) only for a slot that it owns or is importing.
        let target = to.slot_state(slot);
        if target.owner.as_ref() != Some(&to.id) {
            // Name the slot's actual owner in `SETSLOT IMPORTING`. If the named node does not own the slot, Valkey
            // takes ownership automatically.
            let owner = target.owner.as_ref().filter(|_| !owns).unwrap_or(&from.id);
            let mut commands = vec![set_slot(slot, SetSlot::Importing(owner))];
            if owns && target.owner.as_ref() != Some(owner) {
                // Set the owner first, because a node ignores gossip about a slot while it imports that slot.
                commands.insert(0, set_slot(slot, SetSlot::Node(owner)));
            }
            self.execute(to, commands).await?;
        } else if target.flag.is_some() {
            // An interrupted move in the other direction may have left copies of keys that clients have deleted since.
            resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, to, from, &[slot]).await?;
            if target.flag == Some(Flag::Migrating(from.id.clone())) {
                redirects::warn_of_return(self.job, &from.node, &[slot].into_iter().collect());
            }
            self.loss_check.redirects.clear();
            self.execute(to, vec![set_slot(slot, SetSlot::Stable)]).await?;
        }
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, from, to, &[slot]).await?;
        if !owns && to.owns(slot) && reported_owner.as_ref() != Some(&to.id) {
            // `from` has an outdated owner for the slot, so tell it that `to` is the owner. A node that is importing a
            // slot misses a failover of its owner, and rejects `MIGRATE` while it believes that a failed node owns the
            // slot.
            let states = [SetSlot::Node(&to.id), SetSlot::Importing(&to.id)];
            return self.execute(from, states.map(|state| set_slot(slot, state)).into()).await;
        }
        let state = if owns {
            self.loss_check.redirects.add(from, &from.id, &to.node, &[slot]);
            SetSlot::Migrating(&to.id)
        } else {
            SetSlot::Importing(reported_owner.as_ref().unwrap_or(&to.id))
        };
        self.execute(from, vec![set_slot(slot, state)]).await
    }

    /// Moves the slot's keys from the primary `from` to the target `to`. If `from` does not own the slot, even keys
    /// above the key size limit are moved, because clients may be unable to reach them where they are.
    async fn fetch(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        self.open(slot, from, to).await?;
        let returns_keys = from.slot_state(slot).owner.as_ref() != Some(&from.id);
        let window = self.migrations.window(&to.id);
        let migrator = KeyMigrator {
            pool: self.pool,
            migrations: self.migrations,
            window: &window,
            transit: &self.loss_check.transit,
            job: self.job,
            source: from,
            target: to,
            limiter: &self.limiter,
            trusted: &BTreeMap::new(),
            returns_keys,
            max_key_bytes: key_size_limit(self.pool, self.job, self.job.ending || returns_keys),
            sent: &self.sent,
        };
        let mut sizer = BatchSizer::new(BatchLimits::of(self.pool, self.job).block_time);
        let outcome = Box::pin(migrator.run(&[slot], &mut Listings::new(), &mut sizer)).await?.remove(&slot);
        outcome.map_or(Ok(()), |outcome| outcome.into_result(slot))
    }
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
