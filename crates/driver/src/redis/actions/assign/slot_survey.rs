//! Reads the state of one slot on all primaries, and selects the next step of its repair.
//!
//! A repair stores no progress. Before each step, `survey_slot` reads every primary afresh, and
//! [`SlotSurvey::next_step`] is a pure function of the result.
//!
//! A node that hears of a newer claim to one of its slots deletes its keys in that slot. The survey therefore fails if
//! a node that it has not read might hold such keys. This file also finds the keys that a node has although it reports
//! a count of zero.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{NodeId, NodeState, Remedy, Slot, SlotSet, TopologyShard};
use tokio::time::timeout;

use super::SlotAssignment;
use crate::Reason;
use crate::redis::conn::reply::{command, text};
use crate::redis::ownership::probe_reported_owners;
use crate::redis::probe::{LOST_NODE_TIMEOUT, NodeError, NodeProbe, has_keys, member_ids, members};
use crate::redis::setslot::{SetSlot, set_slot};

/// The state of one slot as reported by its next owner (`target`) and by all other primaries.
pub(super) struct SlotSurvey {
    pub slot: Slot,
    /// Whether `target` is the receiver of an interrupted move, instead of the recorded owner. The repair then finishes
    /// that move, and an ordinary move returns the slot later. The module `detour` explains why.
    pub is_detour: bool,
    pub target: NodeProbe,
    pub others: Vec<NodeProbe>,
}

/// The next step of a repair.
pub(super) enum RepairStep<'a> {
    /// Two nodes claim the slot. The one with the older config epoch must give up its claim.
    Withdraw { older: &'a NodeProbe, newer: &'a NodeProbe },
    /// Move this node's keys to the target.
    Fetch(&'a NodeProbe),
    /// Set `MIGRATING` on this owner, so that it accepts no new keys.
    Open(&'a NodeProbe),
    /// `claimant` takes the slot. It is normally the target. If the slot has no owner, it may instead be a node that
    /// holds some of its keys.
    Claim { claimant: &'a NodeProbe, owner: Option<&'a NodeProbe> },
    /// The target owns the slot. Clear any remaining flags.
    Close,
}

impl SlotSurvey {
    /// Selects the next step. Conflicting owners come first, then keys on other nodes, and then the ownership itself.
    pub fn next_step(&self) -> RepairStep<'_> {
        let slot = self.slot;
        let target = &self.target;
        let owners: Vec<&NodeProbe> = self.all().filter(|probe| probe.slot_state(slot).is_owner()).collect();
        let Some(owner) = owners.iter().copied().max_by_key(|owner| owner.config_epoch()) else {
            // Keys in an unassigned slot cannot be migrated, so a node that has keys claims the slot first.
            return RepairStep::Claim { claimant: self.key_holder().unwrap_or(target), owner: None };
        };
        if let Some(older) = owners.iter().copied().find(|other| other.id != owner.id) {
            return RepairStep::Withdraw { older, newer: owner };
        }
        if let Some(holder) = self.key_holder() {
            return RepairStep::Fetch(holder);
        }
        if owner.id == target.id {
            return RepairStep::Close;
        }
        if owner.slot_state(slot).flag != Some(Flag::Migrating(target.id.clone())) {
            return RepairStep::Open(owner);
        }
        RepairStep::Claim { claimant: target, owner: Some(owner) }
    }

    /// Returns the probes of all primaries, with the target last.
    pub fn all(&self) -> impl Iterator<Item = &NodeProbe> {
        self.others.iter().chain([&self.target])
    }

    /// Returns a node other than the target that has keys in the slot.
    pub fn key_holder(&self) -> Option<&NodeProbe> {
        self.others.iter().find(|other| other.slot_state(self.slot).keys > 0)
    }

    /// If the slot is half-moved, returns the index in `others` of the node that has the moved keys. The slot is
    /// half-moved if the target is its only owner, has it `MIGRATING`, and another node has keys in it.
    ///
    /// The `MIGRATING` flag can name the wrong node: the receiver may have failed over, and after a failed `MIGRATE`,
    /// the driver points the flag at a third primary to keep clients away from stale copies.
    pub fn find_receiver(&self) -> Option<usize> {
        let slot = self.slot;
        let Some(Flag::Migrating(named)) = self.target.flag(slot) else { return None };
        // Prefer a node with keys, then one that imports the slot, then the one that the target names.
        let (index, receiver) = self.others.iter().enumerate().max_by_key(|(_, other)| {
            let state = other.slot_state(slot);
            (state.keys > 0, other.imports_slot(slot), other.id == *named, state.keys)
        })?;
        let is_only_owner = self.target.owns(slot) && !self.others.iter().any(|other| other.owns(slot));
        (is_only_owner && receiver.slot_state(slot).keys > 0).then_some(index)
    }

    /// Returns whether the target owns the slot and no node has it open.
    pub fn is_closed(&self) -> bool {
        matches!(self.next_step(), RepairStep::Close)
            && self.all().all(|probe| probe.slot_state(self.slot).flag.is_none())
    }

    /// Finds any slot of `server`, not only the surveyed one, that another node claims with an equal or higher config
    /// epoch. Returns it with that node. If `server` raised its epoch now, it would win that slot back, and the other
    /// node would delete its keys.
    pub fn find_superseded_claim(&self, server: &NodeProbe) -> Option<(Slot, &NodeProbe)> {
        let claimed: SlotSet = server.owned().collect();
        let mut newer =
            self.all().filter(|other| other.id != server.id && other.config_epoch() >= server.config_epoch());
        newer.find_map(|other| Some((other.owned().find(|slot| claimed.contains(*slot))?, other)))
    }
}

impl SlotAssignment<'_> {
    /// Reads the slot's state from all primaries. Fails if a node that was not queried might hold keys of the slot.
    pub(super) async fn survey_slot(&self, slot: Slot) -> Result<SlotSurvey, NodeError> {
        let mut others = self.required_primaries(&[slot]).await?;
        let recorded_owner = self.to;
        let Some(index) = others.iter().position(|probe| member_ids(recorded_owner).contains(&probe.id)) else {
            return Err(NodeError::Transient("cannot probe the slot's owner".into()));
        };
        let target = others.swap_remove(index);
        let mut survey = SlotSurvey { slot, is_detour: false, target, others };
        self.take_detour_if_half_moved(&mut survey);
        // `MIGRATE` and the key counts cover only database 0, so a Valkey server with several databases is refused.
        for probe in survey.all() {
            probe.check_single_database(&*self.pool.shared(&self.job.cluster, &probe.node).await?).await?;
        }
        self.check_no_holder_is_missing(&survey).await?;
        // A primary that was cut off may not know that a failover has replaced it. Check that for the target, the
        // owners and the nodes with keys, because the next step can send commands to any of them.
        for server in survey.all() {
            let state = server.slot_state(slot);
            if server.id == survey.target.id || state.keys > 0 || state.is_owner() {
                self.check_not_replaced(server, survey.all())?;
            }
        }
        Ok(survey)
    }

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
            if !self.is_empty_and_gone(shard, &reachable).await {
                return Err(error);
            }
        }
        Ok(reachable)
    }

    /// Returns whether `shard` is empty and its primary is gone: no node in `reachable` sees that primary running, and
    /// a server with a different node id replies at its address.
    async fn is_empty_and_gone(&self, shard: &TopologyShard, reachable: &[NodeProbe]) -> bool {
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

    /// Makes the receiver of a half-moved slot the target of the repair, unless that detour has already failed or the
    /// plan deletes the receiver's keys.
    fn take_detour_if_half_moved(&self, survey: &mut SlotSurvey) {
        if self.returns_directly.load(Ordering::Relaxed) {
            return;
        }
        let Some(index) = survey.find_receiver() else { return };
        if !self.discards(&survey.others[index], survey.slot) {
            std::mem::swap(&mut survey.target, &mut survey.others[index]);
            survey.is_detour = true;
        }
    }

    /// Fails if a node that is not in `survey` may hold keys of the slot.
    async fn check_no_holder_is_missing(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        if let Some(owner) = self.find_unknown_holder(survey) {
            let down = if survey.all().any(|probe| probe.sees_as_running(&owner)) { "" } else { " and is down" };
            let reason = format!(
                "node {owner} holds all or part of slot {slot} but is not in the topology{down}: its keys \
                 would be lost"
            );
            return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        if let Some(owner) = self.find_unprobed_owner(survey).await {
            let reason =
                format!("node {owner} owns slot {slot} but is not the primary of its shard: its keys would be lost");
            return Err(NodeError::Transient(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        Ok(())
    }

    /// Finds a node outside the topology that may hold keys of the slot: at least half of the primaries report it as
    /// the owner, or it is running and a `MIGRATING` or `IMPORTING` flag names it. The driver cannot count its keys,
    /// and claiming the slot would make it delete them.
    fn find_unknown_holder(&self, survey: &SlotSurvey) -> Option<NodeId> {
        let mut votes: BTreeMap<NodeId, usize> = BTreeMap::new();
        for probe in survey.all() {
            let state = probe.slot_state(survey.slot);
            if let Some(Flag::Migrating(other) | Flag::Importing(other)) = state.flag
                && !self.is_in_topology(&other)
                && probe.sees_as_running(&other)
            {
                return Some(other);
            }
            if let Some(owner) = state.owner.filter(|owner| !self.is_in_topology(owner)) {
                *votes.entry(owner).or_default() += 1;
            }
        }
        let primary_count = survey.all().count();
        votes.into_iter().find(|(_, count)| count * 2 >= primary_count).map(|(owner, _)| owner)
    }

    /// Finds a running node of the topology that other nodes report as a primary and as the slot's owner, but that is
    /// not in `survey`. This happens if a shard has two primaries, because only one node per shard is probed. A node
    /// that denies owning the slot does not count, because a claim does not make it delete its keys.
    async fn find_unprobed_owner(&self, survey: &SlotSurvey) -> Option<NodeId> {
        let slot = survey.slot;
        let suspect = survey.all().find_map(|probe| {
            let owner = probe.slot_state(slot).owner.filter(|owner| survey.all().all(|probed| probed.id != *owner))?;
            let is_primary = probe.entry(&owner)?.is_primary();
            (self.is_in_topology(&owner) && is_primary && probe.sees_as_running(&owner)).then_some(owner)
        })?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        // Ask the reported owners themselves. The suspect is cleared only if it replies, and none of them claims the
        // slot.
        let reported = probe_reported_owners(self.pool, self.job, &probes, &[slot]).await;
        let is_disowned =
            reported.iter().any(|probe| probe.id == suspect) && !reported.iter().any(|probe| probe.owns(slot));
        (!is_disowned).then_some(suspect)
    }

    fn is_in_topology(&self, node: &NodeId) -> bool {
        self.job.topology.shards.iter().any(|shard| member_ids(shard).contains(node))
    }
}

impl SlotAssignment<'_> {
    /// Returns one of `others` that has keys in one of `slots` although it reports a count of zero, and leaves that
    /// slot `IMPORTING` there. `target` is the primary that is to own the slots.
    ///
    /// Redis 8.4 and later count keys only in slots that they own or import. Keys can remain in other slots after a
    /// failover during a migration, or after `SETSLOT STABLE` was sent manually. Such a slot must be set to `IMPORTING`
    /// to be counted.
    pub(super) async fn find_uncounted_keys<'s>(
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
            !state.is_owner() && state.flag.is_none_or(is_left_behind)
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
}
