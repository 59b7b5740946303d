//! The steps of `AssignSlots`, which gives slots that no running node serves to a shard. No keys move.
//!
//! The slots are either unassigned, as in a new cluster, or belong to a lost shard, which must not have come back.
//! `SlotAssignment::run` calls `assign_once` until it succeeds. Each call probes all primaries, and then does one of
//! two things:
//!
//! 1. If the target lacks some slots, it claims them.
//! 2. Otherwise the call checks that the other primaries know of that.
//!
//! For example, the target takes the empty slots 0-2 of a lost shard with these `CLUSTER` commands:
//!
//! 1. `DELSLOTS 0 1 2` removes the lost owner from the target's own view, because `ADDSLOTS` refuses an owned slot.
//! 2. `ADDSLOTS 0 1` and `BUMPEPOCH` claim all slots but the last.
//! 3. `SETSLOT 2 IMPORTING <any peer>` and `SETSLOT 2 NODE <target>` claim the last one, and broadcast the change.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use redis::Cmd;
use slotkeeper_core::domain::{Node, NodeId, Remedy, Risk, Slot};
use tokio::time::timeout;

use super::{SlotAssignment, bulk_commands, claim_commands};
use crate::Reason;
use crate::redis::actions::stray_keys::list_discarded_slots;
use crate::redis::conn::error::ConnectionError;
use crate::redis::conn::reply::{command, text};
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{LOST_NODE_TIMEOUT, NodeError, NodeProbe, members, probe_primary};
use crate::redis::setslot::{SetSlot, set_slot};

impl SlotAssignment<'_> {
    /// Takes one step of an assignment. Returns a transient error unless all primaries know the slots' new owner.
    pub(super) async fn assign_once(&self, slots: &[Slot]) -> Result<(), NodeError> {
        let mut others = self.reachable_primaries(slots).await;
        let target = probe_primary(self.pool, self.job.into(), self.to, &self.to.primary.id, slots).await?;
        if target.has_left_cluster(&self.job.topology) {
            let reason =
                format!("{} does not know this cluster: it was reset or has joined another cluster", target.node);
            let remedy = Remedy::AbortAndRemove((&target.node).into());
            return Err(NodeError::Permanent(Reason::new(reason, remedy)));
        }
        others.retain(|other| other.id != target.id);
        // A slot goes to the plan's target, unless the lost shard had begun to move it to another primary.
        let mut slots_by_receiver: BTreeMap<&NodeId, (&NodeProbe, Vec<Slot>)> = BTreeMap::new();
        for &slot in slots {
            let receiver =
                self.lost.and_then(|_| find_receiver(slot, others.iter().chain([&target]))).unwrap_or(&target);
            slots_by_receiver.entry(&receiver.id).or_insert_with(|| (receiver, Vec::new())).1.push(slot);
        }
        for (receiver, slots) in slots_by_receiver.into_values() {
            let peers = others.iter().chain([&target]).filter(|peer| peer.id != receiver.id).cloned().collect();
            self.assign_to(receiver, &slots, peers).await?;
        }
        Ok(())
    }

    /// Takes one step to make `target` the owner of `slots` on all primaries.
    async fn assign_to(&self, target: &NodeProbe, slots: &[Slot], others: Vec<NodeProbe>) -> Result<(), NodeError> {
        self.check_not_replaced(target, &others)?;
        let lost = if self.lost.is_some() { self.list_lost_nodes() } else { Vec::new() };
        // `unassigned` has the slots for `ADDSLOTS`, and `released` those that need a `DELSLOTS` before that.
        // `claims` has the commands for the slots that need `SETSLOT`.
        let mut unassigned = Vec::new();
        let mut released = Vec::new();
        let mut claims = Vec::new();
        for slot in slots {
            let state = target.slot_state(*slot);
            match &state.owner {
                // The target has the slot already. After the loss of a shard, its flag may stay, because a later
                // `RepairSlot` action of the plan clears it. Otherwise the next arm clears the flag.
                Some(owner) if *owner == state.me && (state.flag.is_none() || self.lost.is_some()) => {}
                Some(owner) if *owner == state.me => claims.push(vec![set_slot(*slot, SetSlot::Stable)]),
                // An empty slot of a lost owner needs no `SETSLOT`. That would be slow for thousands of slots, because
                // Valkey waits for its replicas each time.
                Some(owner) if lost.contains(owner) && state.flag.is_none() && state.keys == 0 => released.push(*slot),
                // A slot with keys or a flag is imported from its lost owner and then claimed, which keeps the keys.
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
            // If a shard is lost, look for stray keys only in the slots for which no node lists an owner. Those in the
            // lost shard's slots were out of the clients' reach before, so the assignment does not hide them.
            let is_ownerless = |slot: &Slot| others.iter().all(|other| other.owner(*slot).is_none());
            let ownerless: Vec<Slot> =
                unassigned.iter().copied().filter(|slot| self.lost.is_none() || is_ownerless(slot)).collect();
            self.check_no_stray_keys(&ownerless, target, &others).await?;
            commands.extend(add_slots_commands(unassigned, target, &others));
        }
        // Fail if any other node would delete keys when it hears of these claims.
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
        // Skip the nodes whose stray keys a later action of the plan moves or deletes.
        let is_cleared_later = |other: &&NodeProbe| {
            self.job.accepts(&Risk::CollectedKeys(other.id.clone()))
                || !list_discarded_slots(self.job, &other.id).is_empty()
        };
        let others: &[NodeProbe] = &others.iter().filter(|other| !is_cleared_later(other)).cloned().collect::<Vec<_>>();
        let mut found = others.iter().find_map(|other| {
            let slot = slots.iter().find(|slot| other.slot_state(**slot).keys > 0)?;
            Some((other, *slot))
        });
        // Redis 8.4 reports no keys in a slot that it neither owns nor imports, so it must import the slots to count
        // them.
        if found.is_none() {
            found = self.find_uncounted_keys(others, slots, target).await?;
        }
        let Some((other, slot)) = found else { return Ok(()) };
        let reason = format!("{} has keys in slot {slot}, which is unassigned", other.node);
        Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndRepair)))
    }
}

/// Returns the commands with which `target` takes the `unassigned` slots, and tells the `others` of it.
fn add_slots_commands(mut unassigned: Vec<Slot>, target: &NodeProbe, others: &[NodeProbe]) -> Vec<Cmd> {
    // The other nodes learn of `ADDSLOTS` only with the next ping. A `SETSLOT NODE` that ends an import makes
    // the target broadcast all its slots at once, so the last slot is claimed that way. If that fails, the next
    // step finds only this slot unassigned, and uses `ADDSLOTS` for it.
    let mut last_slot_claim = Vec::new();
    if unassigned.len() > 1
        && let Some(source) = others.first()
        && let Some(last) = unassigned.pop()
    {
        last_slot_claim = claim_commands(last, &source.id, &target.id);
    }
    let mut commands = bulk_commands("ADDSLOTS", &unassigned);
    // Raise the target's config epoch, so that its claim wins over any previous owner that other nodes
    // remember.
    commands.push(command(&["CLUSTER", "BUMPEPOCH"]));
    commands.extend(last_slot_claim);
    commands
}

/// Returns the primary to which a lost shard was moving `slot`, if any.
///
/// Suppose that A died while it moved slot 5 to B, and the plan gives A's slots to C. B has some keys of slot 5, but
/// cannot migrate them while the cluster is down. B therefore takes slot 5 for now, which keeps its keys readable. A
/// later repair moves the slot to C.
fn find_receiver<'p>(slot: Slot, primaries: impl Iterator<Item = &'p NodeProbe>) -> Option<&'p NodeProbe> {
    let receives = |probe: &&NodeProbe| probe.owns(slot) || probe.imports_slot(slot);
    primaries.filter(receives).max_by_key(|probe| (probe.owns(slot), probe.slot_state(slot).keys))
}

impl SlotAssignment<'_> {
    /// Checks whether a node of the shard that was declared lost is running again, and returns its address if so.
    /// Claiming the slots would make that node delete its keys. Also looks in the target's `CLUSTER NODES` output, in
    /// case the node has a new address.
    pub(super) async fn find_returned_node(&self) -> Option<(NodeId, String)> {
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
}
