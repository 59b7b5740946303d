//! Keeps clients from using outdated data when a slot changes its owner and the servers know nothing of slots.
//!
//! Cache clients prefix their keys with the slot's ownership number:
//!
//! 1. The slot of `user:7` is on server A and has the number 10, so the key is stored as `10:user:7`.
//! 2. The slot moves to B and gets the number 11. During the overlap, a client that misses `11:user:7` on B also tries
//!    `10:user:7` on A.
//! 3. Later, the slot returns to A with the number 12. A may still have `10:user:7`, but no client reads that any more.
//!
//! A worker instead sends the number to its database as a fencing token, so that the database can refuse the writes of
//! a former owner.
//!
//! No command handler sets these numbers. After each Raft command, `update_ownership` derives them from the difference
//! between the cluster before and after, so no command can give a server a slot without a new number.
//!
//! The nodes of a cache have numbers too, which change when a node may have missed writes. A memcached client prefixes
//! a key with the greater of its slot's and its node's number. Suppose that a replica has the key `10:user:7`, is
//! unreachable for a while, and returns with the number 13. Clients now ask it for `13:user:7`, so its outdated value
//! is hidden. The replica is in effect empty until the leader fills it.
//!
//! This file also decides how long an overlap lasts, tells which replicas need a fill, and turns the numbers and
//! overlaps into what clients see in the topology.
//!
//! A `Moving` is a range of slots with its previous owner (`from`) and its new one (`to`). It is in `Cluster::moving`
//! while its action is in flight, and in `Ownership::overlaps` if the overlap lasts longer. In either case, clients use
//! it only while its slots have a number in `Ownership::previous`. A parameter `replaced` has the shards whose primary
//! has changed or restarted in the present command.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    CacheProcess, FillState, HealthStatus, Instant, KeyLayout, MaintenanceState, Moving, NodeId, NodeState, ProbeKind,
    Serving, Shard, ShardId, SharedMap, SlotNumbers, SlotRange, SlotSet, ValueHandling, ranges_of,
};

use crate::state::Cluster;

/// The driver `none` publishes `generation * NUMBERS_PER_GENERATION + number`. The generation is the Unix time in
/// seconds at which the cluster was created or last restored from a backup. A restore thus skips far more numbers than
/// can have been used since the backup. The sum stays below 2^53, so that JSON parsers read it exactly.
const NUMBERS_PER_GENERATION: u64 = 1_000_000;

/// The margin above the ownership numbers that another group can have used after an export or a backup.
///
/// Numbers start at the Unix time of a cluster's creation, and normally grow more slowly than the clock. The margin
/// covers a cluster that was created only moments ago, and a small difference between the clocks of the groups.
pub(super) const SKIPPED_NUMBERS: u64 = 100;

/// The ownership numbers of a cluster. If its driver moves data, it keeps only `latest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// The counter from which new numbers are taken. No slot has ever had a higher number, and every node has a lower
    /// one.
    pub latest: u64,
    /// The present number of each slot.
    slots: SlotNumbers,
    /// The former number of each slot whose previous owner clients may read. All other slots have 0, which means none.
    /// Clients see an overlap only where this has a number.
    previous: SlotNumbers,
    /// The record of each node that clients can see.
    nodes: SharedMap<NodeId, NodeOwnership>,
    /// The overlaps that outlast their actions.
    pub overlaps: Vec<Overlap>,
    /// The process that last replied for each cache node.
    #[serde(default, skip_serializing_if = "SharedMap::is_empty")]
    pub(super) processes: SharedMap<NodeId, CacheProcess>,
}

/// The number of one node, and what is known about its values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeOwnership {
    /// `None` while clients do not write to the node.
    number: Option<u64>,
    /// Whether the node is or was a primary. A Redis server that was replaced as primary may never have become a
    /// replica of its successor, and then has outdated values.
    has_been_primary: bool,
    /// Whether the node has its shard's values under `number`. This means nothing for Redis.
    fill: FillState,
}

impl NodeOwnership {
    fn is_that_of_primary(&self) -> bool {
        self.number.is_some() && self.has_been_primary && self.fill == FillState::Complete
    }
}

/// The overlap of a move that an abort, a rollback or a failover finished early.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    /// The slots and their two owners.
    pub moving: Moving,
    /// When the overlap ends.
    pub until: Instant,
}

impl Ownership {
    /// Whether the cluster has never had ownership numbers.
    #[must_use]
    pub const fn is_unused(&self) -> bool {
        self.latest == 0
    }

    /// Returns the slots whose number differs from that in `before`.
    pub(super) fn list_renewed_since(&self, before: &Self) -> Vec<SlotRange> {
        let mut renewed = Vec::new();
        if self.slots == before.slots {
            return renewed;
        }
        for (range, number) in self.slots.runs() {
            renewed.extend(before.slots.runs_in(range).filter(|(_, former)| *former != number).map(|(part, _)| part));
        }
        renewed
    }

    /// Records the result of a fill. Does nothing if the node has no record.
    pub(super) fn set_fill_state(&mut self, id: &NodeId, state: FillState) {
        if let Some(node) = self.nodes.get_mut(id) {
            node.fill = state;
        }
    }

    /// Skips the numbers that can have been used between the times of a backup and of its restore.
    pub(super) fn skip_lost_numbers(&mut self, saved_at: Instant, restored_at: Instant) {
        // `latest` can be ahead of the clock, and has then grown from there.
        let lead = self.latest.saturating_sub(saved_at.unix_seconds());
        self.latest = restored_at.max(saved_at).unix_seconds() + lead + SKIPPED_NUMBERS;
    }

    /// Hides every value of a cache, and ends its overlaps. The new number also exceeds that of each memcached node.
    pub(super) fn renew_all(&mut self) {
        self.latest += 1;
        self.slots.set(SlotRange::ALL, self.latest);
        self.previous = SlotNumbers::default();
        self.overlaps.clear();
    }

    /// Gives `slots` a number that none of them has had. Reusing `latest` lets the moves of a rollout share one number,
    /// which keeps the topology small.
    fn renew(&mut self, slots: &SlotSet) {
        let ranges = slots.ranges();
        let some_slot_has_latest =
            ranges.iter().flat_map(|range| self.slots.runs_in(*range)).any(|(_, number)| number == self.latest);
        if some_slot_has_latest {
            self.latest += 1;
        }
        for range in ranges {
            self.slots.set(range, self.latest);
        }
    }
}

impl Cluster {
    /// Renews the numbers that a command requires, and ends the overlaps that it makes unsafe. `before` is the cluster
    /// before the command.
    ///
    /// A moved slot belongs to another shard than before. It keeps its former number as its previous one, so that
    /// cache clients can still read its values on the previous owner. An emptied slot has values that cannot be
    /// trusted, so it gets no previous number.
    pub(super) fn update_ownership(&mut self, before: &Self) {
        // Keys that migrate with their slots need no numbers.
        if self.driver.capabilities().moves_data {
            // Keep `latest`, so that no number is used twice if the cluster becomes a cache again.
            self.ownership = Ownership { latest: self.ownership.latest, ..Ownership::default() };
            return;
        }
        let starts_afresh = self.has_new_key_layout(before);
        if starts_afresh {
            self.ownership.latest += 1;
        }
        // Start at the generation, which is a Unix time. That skips the numbers of earlier clusters.
        self.ownership.latest = self.ownership.latest.max(self.generation.0);

        // Nodes come before slots, because numbering them can raise `latest`. It visits every node, so it is skipped
        // for the many commands that only move slots.
        let may_affect_nodes = starts_afresh || !self.has_same_node_records(before);
        let primaries = if may_affect_nodes { self.number_nodes(before) } else { PrimaryChanges::default() };

        let moved = self.table.changed_since(&before.table);
        let mut emptied = self.list_outdated_slots(&primaries);
        if starts_afresh {
            emptied.insert_range(SlotRange::ALL);
        }
        let previous = self.take_previous_numbers(before, &moved, &emptied);
        let mut renewed = moved;
        for range in emptied.ranges() {
            renewed.insert_range(range);
        }
        self.ownership.renew(&renewed);

        if self.driver.capabilities().fences_owners {
            // The numbers are the fencing tokens of workers, and must only rise, so no slot may return to a former one.
            // Workers have no values to fetch either, so the previous numbers are dropped.
            return;
        }
        if !starts_afresh && !renewed.is_empty() {
            self.restore_returned_numbers(before, &primaries.replaced);
        }
        self.prune_overlaps(&renewed, &primaries.replaced, &previous);
    }

    /// Whether the cluster has no numbers yet, or its clients must hash or store their keys differently than `before`.
    fn has_new_key_layout(&self, before: &Self) -> bool {
        self.ownership.slots.is_empty()
            || self.driver != before.driver
            || self.policy.hash_tags != before.policy.hash_tags
            || self.policy.plain_keys != before.policy.plain_keys
    }

    /// Returns the slots of the shards whose new primary may have missed writes, or must fence the old one.
    fn list_outdated_slots(&self, primaries: &PrimaryChanges) -> SlotSet {
        let mut slots = SlotSet::new();
        for range in primaries.outdated.iter().flat_map(|shard| self.table.ranges_of(shard)) {
            slots.insert_range(range);
        }
        slots
    }

    /// Removes the previous numbers from the cluster, and returns them as they are after this command. `prune_overlaps`
    /// stores back those that an overlap still needs.
    fn take_previous_numbers(&mut self, before: &Self, moved: &SlotSet, emptied: &SlotSet) -> SlotNumbers {
        let mut previous = std::mem::take(&mut self.ownership.previous);
        for (range, number) in moved.ranges().into_iter().flat_map(|range| before.ownership.slots.runs_in(range)) {
            previous.set(range, number);
        }
        for range in emptied.ranges() {
            // The number 0 means none.
            previous.set(range, 0);
        }
        previous
    }
}

/// How a command changed the primaries of the shards.
#[derive(Default)]
struct PrimaryChanges {
    /// The shards that have another server or another process as their primary.
    pub replaced: BTreeSet<ShardId>,
    /// The shards among `replaced` whose slots need a new number, because the new primary may have missed writes or
    /// must fence the old one.
    pub outdated: BTreeSet<ShardId>,
}

impl Cluster {
    /// Updates the records of all nodes, and returns how the primaries have changed. A node keeps its number while
    /// clients write to it without a break. It gets a new one if they begin or resume writing to it.
    fn number_nodes(&mut self, before: &Self) -> PrimaryChanges {
        // This exceeds the number of every slot, so it changes all keys on a memcached node that gets it.
        let fresh = self.ownership.latest + 1;
        let mut changes = PrimaryChanges::default();
        let mut nodes = before.ownership.nodes.clone();
        for id in self.list_touched_nodes(before) {
            nodes.remove(id);
        }
        for shard in self.shards.values().map(|shard| &shard.value) {
            // Most shards of a large cluster are one untouched primary, which would only get the same record again.
            if shard.replicas.is_empty() && nodes.get(&shard.primary).is_some_and(NodeOwnership::is_that_of_primary) {
                continue;
            }
            for id in shard.nodes().filter(|id| self.has_joined(id)) {
                let old = self.carry_over_record(before, shard, id);
                let new = if shard.primary == *id {
                    self.note_primary_change(before, shard, old, &mut changes);
                    // A primary always has a number, and its values are by definition those of the shard.
                    let number = Some(old.number.unwrap_or(fresh));
                    NodeOwnership { number, has_been_primary: true, fill: FillState::Complete }
                } else {
                    self.number_replica(before, shard, id, old, fresh)
                };
                nodes.insert(id.clone(), new);
            }
        }
        // `latest` must stay above the number of every node. Otherwise, a slot's next number could be hidden by the
        // greater one of its node, and its keys would not change.
        if nodes.values().any(|node| node.number == Some(fresh)) {
            self.ownership.latest = fresh + 1;
        }
        self.ownership.nodes = nodes;
        changes
    }

    /// Returns the nodes whose entry, shard, visibility or process is not the same as `before`, some of them repeatedly.
    fn list_touched_nodes<'a>(&'a self, before: &'a Self) -> Vec<&'a NodeId> {
        let mut touched: Vec<_> = before.nodes.differences(&self.nodes, Arc::ptr_eq).map(|(id, ..)| id).collect();
        for (_, old, new) in before.shards.differences(&self.shards, Arc::ptr_eq) {
            touched.extend(old.into_iter().chain(new).flat_map(|shard| shard.value.nodes()));
        }
        touched.extend(before.unjoined.differences(&self.unjoined, PartialEq::eq).map(|(id, ..)| id));
        let processes = before.ownership.processes.differences(&self.ownership.processes, PartialEq::eq);
        touched.extend(processes.map(|(id, ..)| id));
        touched
    }

    /// Returns the record that the node had `before`. At another address or in another shard, the node does not have
    /// the values of its old number, so the result then has no number.
    fn carry_over_record(&self, before: &Self, shard: &Shard, id: &NodeId) -> NodeOwnership {
        let old = before.ownership.nodes.get(id).copied().unwrap_or_default();
        let is_in_same_place = before.shard_of(id).is_some_and(|former| former.value.id == shard.id)
            && before.nodes[id].value.client_address() == self.nodes[id].value.client_address();
        if is_in_same_place { old } else { NodeOwnership { number: None, ..old } }
    }

    /// Adds `shard` to `changes` if its primary is another server, or has restarted. `old` is its carried-over record.
    fn note_primary_change(&self, before: &Self, shard: &Shard, old: NodeOwnership, changes: &mut PrimaryChanges) {
        let was_written_in_shard = old.number.is_some();
        if was_written_in_shard && before.shards[&shard.id].value.primary == shard.primary {
            if self.has_new_process(before, &shard.primary) {
                changes.replaced.insert(shard.id.clone());
                // memcached starts empty, but Redis can load a snapshot with values that were replaced since.
                if !self.is_memcached(&shard.primary) {
                    changes.outdated.insert(shard.id.clone());
                }
            }
            return;
        }
        changes.replaced.insert(shard.id.clone());
        // A former primary has outdated values unless it has replicated from its successor.
        let may_have_missed_writes =
            !was_written_in_shard || (old.has_been_primary && !before.is_known_to_follow(&shard.primary));
        let must_fence_old_primary = self.driver.capabilities().fences_owners;
        if may_have_missed_writes || must_fence_old_primary {
            changes.outdated.insert(shard.id.clone());
        }
    }

    /// Returns the new record of replica `id`. It gets the number `fresh` if it cannot keep that of `old`.
    fn number_replica(
        &self,
        before: &Self,
        shard: &Shard,
        id: &NodeId,
        old: NodeOwnership,
        fresh: u64,
    ) -> NodeOwnership {
        // A replica that has restarted is empty. Its new number makes the leader fill it again.
        let kept = if self.has_memcached_restarted(before, id) { None } else { old.number };
        // Clients write to a replica only while it has a number. A replica that loses its number here misses writes,
        // and gets `fresh` when it returns.
        let is_written = self.is_in_service(id) && !self.may_be_stopped(id);
        let number = if is_written { Some(kept.unwrap_or(fresh)) } else { None };
        let fill = match kept {
            Some(_) => old.fill,
            // A shard that had no slots has no values to copy.
            None if before.table.count_of(&shard.id) == 0 => FillState::Complete,
            None => FillState::Filling,
        };
        NodeOwnership { number, fill, ..old }
    }

    /// Whether the health probes show that a replica receives its shard's writes. Clients write to every memcached node
    /// themselves, but a Redis server gets the writes only if it replicates from the primary.
    fn is_known_to_follow(&self, id: &NodeId) -> bool {
        if self.policy.health.probe == ProbeKind::Memcached || self.is_memcached(id) {
            return true;
        }
        // If the leader manages the replication of a Redis cache, the probe of an active replica also checks its link
        // to the primary.
        self.manages_replication()
            && self.nodes[id].value.state == NodeState::Active
            && self.health_status(id) == HealthStatus::Healthy
    }

    /// Whether a maintenance allows the node to stop. Clients must not write to it then, or their writes would fail.
    fn may_be_stopped(&self, id: &NodeId) -> bool {
        let mut all = self.maintenance.iter();
        all.any(|maintenance| maintenance.state == MaintenanceState::Granted && maintenance.nodes.contains(id))
    }

    /// Whether the node is neither marked as lost nor failing its probes. A node of unknown health counts as in
    /// service.
    fn is_in_service(&self, id: &NodeId) -> bool {
        self.nodes[id].value.state != NodeState::Lost && !self.health_status(id).is_in_outage()
    }

    /// Whether nothing has changed since `before` on which the numbers of the nodes depend. It compares pointers, so it
    /// can report a change where the values are equal. That only costs a needless `number_nodes`.
    fn has_same_node_records(&self, before: &Self) -> bool {
        self.nodes.differences(&before.nodes, Arc::ptr_eq).next().is_none()
            && self.shards.differences(&before.shards, Arc::ptr_eq).next().is_none()
            && self.unjoined.is_same(&before.unjoined)
            && self.health.is_same(&before.health)
            && self.ownership.processes.is_same(&before.ownership.processes)
            && self.maintenance == before.maintenance
    }
}

impl Cluster {
    /// Ends the overlaps whose previous owner is `shard`, and returns the number of their slots.
    pub(super) fn end_overlaps_with(&mut self, shard: &ShardId) -> usize {
        let mut slots = 0;
        for moving in self.published_moves() {
            if moving.from == *shard {
                self.ownership.previous.set(moving.range, 0);
                slots += moving.range.count();
            }
        }
        self.ownership.overlaps.retain(|overlap| overlap.moving.from != *shard);
        slots
    }

    /// Returns the slots for which cache clients know no previous owner.
    #[must_use]
    pub fn list_slots_without_overlap(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        slots.insert_range(SlotRange::ALL);
        let mut overlapping = SlotSet::new();
        for (range, _) in self.ownership.previous.runs() {
            overlapping.insert_range(range);
        }
        slots.remove_all(&overlapping);
        slots
    }

    /// Ends the overlaps whose previous owner is no longer readable, or whose slots were `renewed` again. Keeps the
    /// `previous` numbers only of the remaining overlaps, so one that has ended can never resume.
    fn prune_overlaps(&mut self, renewed: &SlotSet, replaced: &BTreeSet<ShardId>, previous: &SlotNumbers) {
        let is_readable = |moving: &Moving| self.is_readable(moving, replaced);
        // Cut the renewed slots out of each overlap, which can split it into several ranges.
        let mut overlaps = Vec::new();
        for overlap in self.ownership.overlaps.iter().filter(|overlap| is_readable(&overlap.moving)) {
            for range in ranges_of(overlap.moving.range.slots().filter(|slot| !renewed.contains(*slot))) {
                overlaps.push(Overlap { moving: Moving { range, ..overlap.moving.clone() }, until: overlap.until });
            }
        }
        // `self.moving` must match the actions in flight, so an unreadable move stays in it. Dropping its previous
        // numbers ends its overlap for clients.
        let in_flight = self.moving.iter().filter(|moving| is_readable(moving));
        let readable = in_flight.chain(overlaps.iter().map(|overlap| &overlap.moving));
        let runs: Vec<_> = readable.flat_map(|moving| previous.runs_in(moving.range)).collect();
        self.ownership.previous = runs.into();
        self.ownership.overlaps = overlaps;
    }

    /// Gives slots their former number if they go back to their previous owner during the overlap, as in a rollback.
    /// That makes the values on that server readable again, which avoids a wave of misses.
    ///
    /// For example, a slot had 10 on A and 11 on B, and now gets 10 again. `Ownership::renew` must have raised `latest`
    /// above 11 before, so that the slot's next move cannot reuse 11 and find old values on B.
    fn restore_returned_numbers(&mut self, before: &Self, replaced: &BTreeSet<ShardId>) {
        for moving in before.published_moves() {
            if !self.is_readable(&moving, replaced) || self.may_keep_outdated_values(&moving.from) {
                continue;
            }
            for (owner, range) in self.table.runs_in(moving.range) {
                let has_returned = owner == Some(&moving.from);
                if has_returned {
                    self.ownership.slots.set(range, before.ownership.previous.get(range.first()));
                }
            }
        }
    }

    /// Whether clients may still read the values on the previous owner of `moving`. Its primary must not be lost, and
    /// must be the same server as before, because clients have deleted the changed keys only there.
    ///
    /// Failed probes do not end an overlap. A write that cannot delete its key on the previous owner reports an error.
    fn is_readable(&self, moving: &Moving, replaced: &BTreeSet<ShardId>) -> bool {
        !replaced.contains(&moving.from)
            && self.shards.get(&moving.from).is_some_and(|shard| !self.is_lost(&shard.value.primary))
    }

    /// Whether a node of `previous_owner` may still have a value that was changed during the overlap.
    ///
    /// A client deletes a key from the previous owner before it changes the key, but only from the primary. Redis
    /// passes that on to its replicas, and memcached does not.
    fn may_keep_outdated_values(&self, previous_owner: &ShardId) -> bool {
        let has_replicas = !self.shards[previous_owner].value.replicas.is_empty();
        let is_certainly_redis = self.policy.health.probe == ProbeKind::Redis;
        has_replicas && !is_certainly_redis
    }
}

impl Cluster {
    /// Whether the leader copies the values of a shard to a replica that lacks them.
    #[must_use]
    pub const fn fills_replicas(&self) -> bool {
        self.driver.capabilities().caches_values
            && ValueHandling::fills_replicas(self.policy.plain_keys, self.policy.health.probe)
    }

    /// Returns whether a node has its shard's values. Returns `None` if clients do not write to the node, or if the
    /// leader fills no replicas.
    #[must_use]
    pub fn fill_state(&self, id: &NodeId) -> Option<FillState> {
        let node = self.ownership.nodes.get(id)?;
        (node.number.is_some() && self.fills_replicas()).then_some(node.fill)
    }

    /// Whether the node is known to have the values of its shard.
    #[must_use]
    pub fn has_all_values(&self, id: &NodeId) -> bool {
        self.fill_state(id) == Some(FillState::Complete)
    }

    /// Returns the ownership number of a replica that lacks values which its primary can provide.
    #[must_use]
    pub fn find_fill(&self, id: &NodeId) -> Option<u64> {
        if self.fill_state(id)? != FillState::Filling || !self.is_in_service(&self.shard_of(id)?.value.primary) {
            return None;
        }
        self.ownership.nodes.get(id)?.number
    }
}

impl Cluster {
    /// Returns how clients hash and store keys.
    pub(super) fn key_layout(&self) -> KeyLayout {
        let hash_tags = self.policy.hash_tags;
        let run_ids = self.publish_run_ids();
        // With plain keys, clients that do not use slotkeeper can share the cache, and they write only to primaries.
        // Replicas are then out of date. No numbers are published, which tells all clients not to use a replica as a
        // copy.
        if self.policy.plain_keys {
            return KeyLayout { hash_tags, run_ids, ..KeyLayout::default() };
        }
        let ownership = &self.ownership;
        KeyLayout {
            hash_tags,
            numbers: self.publish_numbers(),
            previous: ownership.previous.clone(),
            nodes: ownership.nodes.iter().filter_map(|(id, node)| Some((id.clone(), node.number?))).collect(),
            run_ids,
        }
    }

    /// Returns the numbers of the slots as clients see them. With the driver `none`, they include the generation, so
    /// that every fencing token after a restore from a backup exceeds those from before it.
    fn publish_numbers(&self) -> SlotNumbers {
        if !self.driver.capabilities().fences_owners {
            return self.ownership.slots.clone();
        }
        let offset = self.generation.0 * NUMBERS_PER_GENERATION;
        let mut numbers = SlotNumbers::default();
        for (range, number) in self.ownership.slots.runs() {
            numbers.set(range, offset + number);
        }
        numbers
    }

    /// Returns the moving ranges as clients see them. In a cache, these are the overlaps. They are split where the
    /// previous number changes, and adjacent ones that agree are merged.
    #[must_use]
    pub fn published_moves(&self) -> Vec<Moving> {
        if self.driver.capabilities().moves_data {
            return self.moving.clone();
        }
        let previous = &self.ownership.previous;
        let mut all: Vec<_> =
            self.moving.iter().chain(self.ownership.overlaps.iter().map(|overlap| &overlap.moving)).collect();
        all.sort_by_key(|moving| moving.range);
        let mut moves: Vec<Moving> = Vec::new();
        for moving in all {
            // This skips the slots without a previous number, whose overlap has ended.
            for (range, number) in previous.runs_in(moving.range) {
                if let Some(last) = moves.last_mut() {
                    let is_adjacent = last.range.last().index() + 1 == range.first().index();
                    let has_same_shards = last.from == moving.from && last.to == moving.to;
                    if is_adjacent && has_same_shards && previous.get(last.range.last()) == number {
                        last.range = SlotRange::new(last.range.first(), range.last()).unwrap_or(range);
                        continue;
                    }
                }
                // `Serving::To` says that the new owner already serves the range.
                moves.push(Moving { range, serving: Serving::To, ..moving.clone() });
            }
        }
        moves
    }

    /// Whether a slot that returns to a node exposes the values that the node cached earlier. That is so in a cache
    /// with plain keys.
    #[must_use]
    pub const fn can_revive_values(&self) -> bool {
        self.driver.capabilities().caches_values && self.policy.plain_keys
    }
}
