//! The ownership numbers of `cache` and `none` clusters, and the overlaps of a cache. See decisions 0020 and 0025.
//!
//! Both are derived from the difference between the cluster before and after each command, so no command can give a
//! server a slot without a new number.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{
    FillState, HealthStatus, Instant, KeyLayout, MaintenanceState, Moving, NodeId, NodeState, ProbeKind, Serving,
    Shard, ShardId, SharedMap, SlotNumbers, SlotRange, SlotSet, ValueHandling, ranges_of,
};

use super::Cluster;

/// What each generation adds to the published numbers of the driver `none`. A restore raises the generation to the Unix
/// time, and thereby skips far more numbers than a group can have used since. The sum stays below 2^53, so that JSON
/// parsers read it exactly.
const NUMBERS_PER_GENERATION: u64 = 1_000_000;

/// The ownership numbers of a cluster. If its driver moves data, it keeps only `latest`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ownership {
    /// No slot has ever had a higher number, and every node has a lower one.
    pub latest: u64,
    slots: SlotNumbers,
    /// The former number of each slot whose previous owner clients may read.
    previous: SlotNumbers,
    nodes: SharedMap<NodeId, NodeOwnership>,
    /// The overlaps that outlast their actions.
    pub overlaps: Vec<Overlap>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct NodeOwnership {
    /// `None` while clients do not write to the node.
    number: Option<u64>,
    has_been_primary: bool,
    /// Whether the node has its shard's values under `number`. This means nothing for Redis.
    fill: FillState,
}

/// The overlap of a move that an abort, a rollback or a failover finished early.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Overlap {
    /// The slots and their two owners.
    pub moving: Moving,
    /// When the overlap ends.
    pub until: Instant,
}

/// How a command changed the primaries of the shards.
#[derive(Default)]
struct PrimaryChanges {
    /// The shards that have another server as their primary.
    replaced: BTreeSet<ShardId>,
    /// Those whose slots need a new number, because the new primary may have missed writes or must fence the old one.
    outdated: BTreeSet<ShardId>,
}

impl Ownership {
    /// Whether the cluster has never had ownership numbers.
    #[must_use]
    pub const fn is_unused(&self) -> bool {
        self.latest == 0
    }

    pub(super) fn set_fill_state(&mut self, id: &NodeId, state: FillState) {
        if let Some(node) = self.nodes.get_mut(id) {
            node.fill = state;
        }
    }

    /// Gives `slots` a number that none of them has had. Reusing `latest` lets the moves of a rollout share one number,
    /// which keeps the topology small.
    fn renew(&mut self, slots: &SlotSet) {
        let ranges = slots.ranges();
        let mut runs = ranges.iter().flat_map(|range| self.slots.runs_in(*range));
        let is_taken = runs.any(|(_, number)| number == self.latest);
        drop(runs);
        self.latest += u64::from(is_taken);
        for range in ranges {
            self.slots.set(range, self.latest);
        }
    }
}

impl Cluster {
    /// Whether a slot that returns to a node exposes the values that the node cached earlier.
    #[must_use]
    pub const fn can_revive_values(&self) -> bool {
        self.driver.capabilities().caches_values && self.policy.plain_keys
    }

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

    /// Renews the numbers that the change from `before` requires, and ends the overlaps that it makes unsafe.
    pub(super) fn update_ownership(&mut self, before: &Self) {
        if self.driver.capabilities().moves_data {
            self.ownership = Ownership { latest: self.ownership.latest, ..Ownership::default() };
            return;
        }
        let changes_layout = self.ownership.slots.is_empty()
            || self.driver != before.driver
            || self.policy.hash_tags != before.policy.hash_tags
            || self.policy.plain_keys != before.policy.plain_keys;
        // The generation is a Unix time. It skips the numbers that were used after the backup of a restored cluster.
        let floor = self.generation.0.max(self.ownership.latest + u64::from(changes_layout));
        self.ownership.latest = floor;
        let has_same_nodes = self.nodes.differences(&before.nodes, Arc::ptr_eq).next().is_none()
            && self.shards.differences(&before.shards, Arc::ptr_eq).next().is_none()
            && self.unjoined.is_same(&before.unjoined)
            && self.health.is_same(&before.health)
            && self.maintenance == before.maintenance;
        let primaries =
            if has_same_nodes && !changes_layout { PrimaryChanges::default() } else { self.number_nodes(before) };

        let moved = self.table.changed_since(&before.table);
        let mut emptied = SlotSet::new();
        if changes_layout {
            emptied.insert_range(SlotRange::ALL);
        }
        for range in primaries.outdated.iter().flat_map(|shard| self.table.ranges_of(shard)) {
            emptied.insert_range(range);
        }
        let mut previous = std::mem::take(&mut self.ownership.previous);
        for (range, number) in moved.ranges().into_iter().flat_map(|range| before.ownership.slots.runs_in(range)) {
            previous.set(range, number);
        }
        let mut renewed = moved;
        for range in emptied.ranges() {
            previous.set(range, 0);
            renewed.insert_range(range);
        }
        self.ownership.renew(&renewed);
        if self.driver.capabilities().fences_owners {
            // Without overlaps, no slot can return to a former number.
            self.ownership.overlaps.clear();
            return;
        }
        if !changes_layout && !renewed.is_empty() {
            self.undo_overlaps(before, &primaries.replaced);
        }
        self.prune_overlaps(&renewed, &primaries.replaced, &previous);
    }

    /// Gives slots their former number if they go back to their previous owner during the overlap. Clients have removed
    /// every changed key from that server, so its remaining values are current. They have not done so on its memcached
    /// replicas.
    fn undo_overlaps(&mut self, before: &Self, replaced: &BTreeSet<ShardId>) {
        let is_current = |moving: &Moving| {
            self.is_readable(moving, replaced)
                && (self.shards[&moving.from].value.replicas.is_empty() || self.policy.health.probe == ProbeKind::Redis)
        };
        let mut returned = Vec::new();
        for moving in before.published_moves().iter().filter(|moving| is_current(moving)) {
            let runs = self.table.runs_in(moving.range).filter(|(owner, _)| *owner == Some(&moving.from));
            returned.extend(runs.map(|(_, range)| (range, before.ownership.previous.get(range.first()))));
        }
        // `renew` has already raised `latest` above the number that these slots give up.
        for (range, number) in returned {
            self.ownership.slots.set(range, number);
        }
    }

    /// Whether the previous owner is in service, and is the server on which clients have invalidated its values.
    fn is_readable(&self, moving: &Moving, replaced: &BTreeSet<ShardId>) -> bool {
        !replaced.contains(&moving.from)
            && self.shards.get(&moving.from).is_some_and(|shard| self.is_in_service(&shard.value.primary))
    }

    /// Gives a new number to each node that enters a preference list.
    fn number_nodes(&mut self, before: &Self) -> PrimaryChanges {
        let fresh = self.ownership.latest + 1;
        let mut changes = PrimaryChanges::default();
        let mut nodes = SharedMap::new();
        for shard in self.shards.values().map(|shard| &shard.value) {
            for id in shard.nodes().filter(|id| self.has_joined(id)) {
                let old = before.ownership.nodes.get(id).copied().unwrap_or_default();
                let is_primary = shard.primary == *id;
                // The new number of a restarted replica makes the leader fill it again.
                let is_same = self.is_same_member(before, shard, id) && (is_primary || !self.has_restarted(before, id));
                let kept = if is_same { old.number } else { None };
                let is_written = is_primary || self.is_in_service(id) && !self.may_be_stopped(id);
                let number = is_written.then(|| kept.unwrap_or(fresh));
                let fill = match kept {
                    _ if is_primary => FillState::Complete,
                    Some(_) => old.fill,
                    // A shard that had no slots has no values to copy.
                    None if before.table.count_of(&shard.id) == 0 => FillState::Complete,
                    None => FillState::Filling,
                };
                let has_been_primary = old.has_been_primary || is_primary;
                nodes.insert(id.clone(), NodeOwnership { number, has_been_primary, fill });

                let stays_primary = kept.is_some() && before.shards[&shard.id].value.primary == *id;
                if is_primary && !stays_primary {
                    changes.replaced.insert(shard.id.clone());
                    let has_missed_writes = kept.is_none() || old.has_been_primary && !before.is_known_to_follow(id);
                    if has_missed_writes || self.driver.capabilities().fences_owners {
                        changes.outdated.insert(shard.id.clone());
                    }
                }
            }
        }
        if nodes.values().any(|node| node.number == Some(fresh)) {
            self.ownership.latest = fresh + 1;
        }
        self.ownership.nodes = nodes;
        changes
    }

    /// Whether the probes show that a replica receives its shard's writes. Clients write to every memcached node, but a
    /// former Redis primary may not replicate.
    fn is_known_to_follow(&self, id: &NodeId) -> bool {
        self.policy.health.probe == ProbeKind::Memcached
            || self.run_id(id).is_some()
            || self.manages_replication()
                && self.nodes[id].value.state == NodeState::Active
                && self.health_status(id) == HealthStatus::Healthy
    }

    /// Whether the node had the same address and shard in `before`.
    fn is_same_member(&self, before: &Self, shard: &Shard, id: &NodeId) -> bool {
        before.shard_of(id).is_some_and(|old| old.value.id == shard.id)
            && before.nodes[id].value.client_address() == self.nodes[id].value.client_address()
    }

    fn has_restarted(&self, before: &Self, id: &NodeId) -> bool {
        before.run_id(id).zip(self.run_id(id)).is_some_and(|(old, new)| old != new)
    }

    /// Whether a maintenance allows the node to stop. Clients must not write to it then, or their writes would fail.
    fn may_be_stopped(&self, id: &NodeId) -> bool {
        let mut all = self.maintenance.iter();
        all.any(|maintenance| maintenance.state == MaintenanceState::Granted && maintenance.nodes.contains(id))
    }

    fn is_in_service(&self, id: &NodeId) -> bool {
        self.nodes[id].value.state != NodeState::Lost && self.health_status(id) != HealthStatus::Unhealthy
    }

    /// Keeps the overlaps that are readable. One that has ended never resumes, because its entry in `previous` is gone.
    fn prune_overlaps(&mut self, renewed: &SlotSet, replaced: &BTreeSet<ShardId>, previous: &SlotNumbers) {
        let is_readable = |moving: &Moving| self.is_readable(moving, replaced);
        let mut overlaps = Vec::new();
        for overlap in self.ownership.overlaps.iter().filter(|overlap| is_readable(&overlap.moving)) {
            for range in ranges_of(overlap.moving.range.slots().filter(|slot| !renewed.contains(*slot))) {
                overlaps.push(Overlap { moving: Moving { range, ..overlap.moving.clone() }, until: overlap.until });
            }
        }
        let in_flight = self.moving.iter().filter(|moving| is_readable(moving));
        let readable = in_flight.chain(overlaps.iter().map(|overlap| &overlap.moving));
        let runs: Vec<_> = readable.flat_map(|moving| previous.runs_in(moving.range)).collect();
        self.ownership.previous = runs.into();
        self.ownership.overlaps = overlaps;
    }

    /// Returns the moving ranges as clients see them. Each overlap has one previous number, and adjacent ones are
    /// merged.
    #[must_use]
    pub fn published_moves(&self) -> Vec<Moving> {
        if self.driver.capabilities().moves_data {
            return self.moving.clone();
        }
        let previous = &self.ownership.previous;
        let mut all: Vec<_> = self.moving.iter().chain(self.ownership.overlaps.iter().map(|o| &o.moving)).collect();
        all.sort_by_key(|moving| moving.range);
        let mut moves: Vec<Moving> = Vec::new();
        for moving in all {
            for (range, number) in previous.runs_in(moving.range) {
                let continues = |last: &&mut Moving| {
                    last.range.last().index() + 1 == range.first().index()
                        && (&last.from, &last.to, previous.get(last.range.last())) == (&moving.from, &moving.to, number)
                };
                match moves.last_mut().filter(continues) {
                    Some(last) => last.range = SlotRange::new(last.range.first(), range.last()).unwrap_or(range),
                    None => moves.push(Moving { range, serving: Serving::To, ..moving.clone() }),
                }
            }
        }
        moves
    }

    /// Returns the numbers of the slots as clients see them.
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

    /// Returns how clients hash and store keys.
    pub(super) fn key_layout(&self) -> KeyLayout {
        let hash_tags = self.policy.hash_tags;
        // The other clients of a cluster with plain keys write only to primaries, so its replicas are not copies.
        if self.policy.plain_keys {
            return KeyLayout { hash_tags, ..KeyLayout::default() };
        }
        let ownership = &self.ownership;
        KeyLayout {
            hash_tags,
            numbers: self.publish_numbers(),
            previous: ownership.previous.clone(),
            nodes: ownership.nodes.iter().filter_map(|(id, node)| Some((id.clone(), node.number?))).collect(),
        }
    }
}
