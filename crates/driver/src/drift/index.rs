//! Answers questions about how the servers differ from what slotkeeper has recorded, such as "has this shard failed
//! over?". The other modules of `drift` turn the answers into findings, and into plans that *repair* the differences.
//!
//! The *topology* is what slotkeeper has recorded: the shards, their nodes and the slot table. A *survey* has the reply
//! of each of those nodes, and a *reading* is one node's parsed `CLUSTER NODES` output with facts from `INFO`. A node
//! *claims* a slot if it lists itself as the owner, or, if it did not reply, if most primaries list it so. A node is
//! *lost* if an operator has declared that it will not return.
//!
//! Two lookups look alike. `survey.report(id)` is the reply of whichever server is at the node's address.
//! [`SurveyIndex::reading`] has that reply only if the server reports the expected ID and still belongs to this
//! cluster.
//!
//! A server that replies can be apart from the others in these ways:
//!
//! - It is *alone* if it owns slots but knows no peer, as after a restore from a backup. It still belongs to the
//!   cluster.
//! - It has *departed* if it no longer belongs to the cluster, for example after `CLUSTER RESET HARD`.
//! - It is *isolated* if it has departed but kept its ID, and has no peers and no slots, as after `CLUSTER RESET SOFT`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use slotkeeper_cluster_nodes::{Flag, LineRole, NodeEntry};
use slotkeeper_core::domain::{
    Address, Host, NodeId, NodeState, SLOT_COUNT, ShardId, ShardState, Slot, SlotRange, SlotSet, Topology,
    TopologyShard, is_redis_id, ranges_of,
};

use super::claims::Claims;
use super::members::can_return;
use super::{ExpectedChanges, ObservedFailover, has_expected_id, members};
use crate::nodes::Survey;
use crate::reading::Reading;

/// One survey, and the topology with which it is compared.
pub(super) struct SurveyIndex<'a> {
    pub topology: &'a Topology,
    pub survey: &'a Survey,
    /// Each node's shard, its recorded address, and whether it is marked as lost.
    pub members: BTreeMap<&'a NodeId, (&'a ShardId, Address, bool)>,
    /// The parsed `CLUSTER NODES` output of each node that still belongs to the cluster, sorted by node ID.
    pub readings: Vec<(&'a NodeId, &'a Reading)>,
    /// The subset of `readings` from nodes that report the primary role.
    primaries: Vec<(&'a NodeId, &'a Reading)>,
    /// The nodes that claim each slot. `claims.runs()` yields the ranges of slots that have the same claimants.
    pub claims: Claims<'a>,
    /// The nodes that own slots but know no peer.
    alone: BTreeSet<&'a NodeId>,
}

impl<'a> SurveyIndex<'a> {
    pub fn new(topology: &'a Topology, survey: &'a Survey) -> Self {
        // `members` keeps the nodes that have their expected ID and know most of the recorded shards, or know a node
        // that does. If it finds none, the topology is outdated, so fall back to every node that has its expected ID.
        let mut reports = members(topology, survey);
        // This must precede the fallback, which would also admit servers that own the slots of another cluster.
        let alone = reports.iter().filter(|(_, report)| report.owns_slots_alone()).map(|(id, _)| *id).collect();
        if reports.is_empty() {
            reports = survey.reports().filter(|(id, report)| has_expected_id(id, report)).collect();
        }
        let mut members = BTreeMap::new();
        for shard in &topology.shards {
            for node in std::iter::once(&shard.primary).chain(&shard.replicas) {
                members.insert(&node.id, (&shard.id, Address::from(node), node.state == NodeState::Lost));
            }
        }
        let reports = reports.into_iter().filter(|(id, _)| members.contains_key(*id));
        let readings: Vec<(&NodeId, &Reading)> = reports.collect();
        let primaries: Vec<(&NodeId, &Reading)> =
            readings.iter().copied().filter(|(_, reading)| reading.has_primary_role()).collect();
        let claims = Claims::new(claims(&readings, &primaries));
        Self { topology, survey, members, readings, primaries, claims, alone }
    }

    /// Returns the recorded shard of a node, or `None` if the node is not in the topology.
    pub fn shard_of(&self, node: &NodeId) -> Option<&'a ShardId> {
        self.members.get(node).map(|(shard, ..)| *shard)
    }

    pub fn is_lost(&self, node: &NodeId) -> bool {
        self.members.get(node).is_some_and(|(.., lost)| *lost)
    }

    /// Whether the server at a node's address replies, but is outside the cluster. It either still has the node's ID,
    /// or knows no other node, as after a hard reset. Another ID with peers may only mean that addresses have changed.
    pub fn has_departed(&self, node: &NodeId) -> bool {
        let Some(report) = self.survey.report(node) else { return false };
        self.reading(node).is_none() && (has_expected_id(node, report) || report.node_count() == 1)
    }

    /// Returns the active nodes that have kept their ID but have no peers and no slots, as after a soft reset.
    pub fn list_isolated(&self) -> impl Iterator<Item = &'a NodeId> {
        let active = self.topology.nodes().filter(|node| node.state == NodeState::Active).map(|node| &node.id);
        active.filter(|node| self.is_isolated(node))
    }

    fn is_isolated(&self, node: &NodeId) -> bool {
        let report = self.survey.report(node).filter(|report| has_expected_id(node, report));
        self.reading(node).is_none() && report.is_some_and(|report| report.has_no_peers() && !report.owns_slots_alone())
    }

    /// Returns the new ID of the server at the address of `node`, if a repair can let it take that node's place. A
    /// server gets a new ID when it loses its `nodes.conf`.
    pub fn find_new_identity(&self, node: &NodeId) -> Option<&'a NodeId> {
        let reading = self.survey.report(node)?;
        let id = reading.own_id()?;
        // A recorded ID is no new identity. `can_return` rules out a server that belongs to another cluster.
        if self.shard_of(id).is_some() || !can_return(self.topology, reading) {
            return None;
        }
        // If a peer still reaches the old ID, that node is running somewhere else.
        let is_gone = self.connected_peers(node).is_empty();
        if is_gone && self.is_needed(node) { Some(id) } else { None }
    }

    /// Whether the cluster still depends on a node: it is active, or it is a replica of a draining shard that has yet
    /// to give its slots away.
    pub fn is_needed(&self, id: &NodeId) -> bool {
        for shard in &self.topology.shards {
            let Some(node) = shard.nodes().find(|node| node.id == *id) else { continue };
            return match node.state {
                NodeState::Active => true,
                // A draining node is about to be removed. A replica is still needed if its whole shard is draining,
                // because it protects the shard's keys until they have moved.
                NodeState::Draining => {
                    let is_replica = shard.primary.id != *id && shard.primary.state == NodeState::Draining;
                    is_replica && shard.state == ShardState::Draining && self.topology.table.count_of(&shard.id) > 0
                }
                NodeState::Lost => false,
            };
        }
        false
    }

    /// Whether every node of a shard is marked as lost.
    pub fn is_shard_lost(&self, shard: &ShardId) -> bool {
        self.members.values().filter(|(entry, ..)| *entry == shard).all(|(.., lost)| *lost)
    }

    /// Detects a shard that has no primary of its own and replicates from a node outside the shard. Returns
    /// `(node of this shard, its replication source)`. Checks the shard's recorded primary first.
    pub fn foreign_replication(&self, shard: &ShardId) -> Option<(&'a NodeId, &'a NodeId)> {
        let entry = self.topology.shards.iter().find(|entry| entry.id == *shard)?;
        let nodes = || std::iter::once(&entry.primary).chain(&entry.replicas).map(|node| &node.id);
        if nodes().any(|node| self.role(node) == Some(&LineRole::Master)) {
            return None;
        }
        nodes().find_map(|node| match self.role(node)? {
            LineRole::ReplicaOf(upstream) if self.shard_of(upstream) != Some(shard) => Some((node, upstream)),
            _ => None,
        })
    }

    /// Whether a node still owns slots and neither the controller nor any peer can reach it.
    pub fn is_unreachable_owner(&self, node: &NodeId) -> bool {
        self.reading(node).is_none() && self.connected_peers(node).is_empty() && self.claims.has(node)
    }

    /// Whether a node outside the topology owns slots and is marked as failed by every primary that knows it.
    pub fn is_failed_unknown_owner(&self, node: &NodeId) -> bool {
        self.shard_of(node).is_none() && self.claims.has(node) && !self.is_running_unknown_node(node)
    }

    /// Whether a node is outside the topology and some primary does not mark it as failed.
    pub fn is_running_unknown_node(&self, node: &NodeId) -> bool {
        self.shard_of(node).is_none() && self.primaries().any(|(_, reading)| reading.sees_as_running(node))
    }

    /// Returns the slots that a repair plan must skip. A repair collects keys only from the shards' primaries, so it
    /// would lose the keys of:
    ///
    /// - slots owned by a node outside the topology, even if that node is down;
    /// - slots migrating to or importing from a running node outside the topology;
    /// - slots owned by a recorded replica but not assigned to its shard.
    pub fn unrepairable_slots(&self) -> SlotSet {
        let mut slots = SlotSet::new();
        // Collect the replicas whose keys a repair would miss. Skip shards whose recorded primary no longer reports
        // that role: after a failover, the repair does read keys from the promoted replica.
        let mut replicas: BTreeMap<&NodeId, &ShardId> = BTreeMap::new();
        for shard in &self.topology.shards {
            if self.role(&shard.primary.id) == Some(&LineRole::Master) {
                replicas.extend(shard.replicas.iter().map(|node| (&node.id, &shard.id)));
            }
        }
        for (run, claimants) in self.claims.runs() {
            if claimants.iter().any(|node| self.shard_of(node).is_none()) {
                slots.insert_range(run);
                continue;
            }
            let shards: Vec<&ShardId> = claimants.iter().filter_map(|node| replicas.get(node).copied()).collect();
            // `shards` has the shards of the claimants that are recorded replicas, and is usually empty.
            let is_foreign = |slot: &Slot| shards.iter().any(|shard| self.topology.table.owner(*slot) != Some(*shard));
            for slot in run.slots().filter(|slot| !shards.is_empty() && is_foreign(slot)) {
                slots.insert(slot);
            }
        }
        let mut cache: BTreeMap<&NodeId, bool> = BTreeMap::new();
        let mut is_running_unknown =
            |node: &'a NodeId| *cache.entry(node).or_insert_with(|| self.is_running_unknown_node(node));
        for open in self.primaries().flat_map(|(_, reading)| reading.open_slots()) {
            let (Flag::Migrating(other) | Flag::Importing(other)) = &open.flag;
            if is_running_unknown(other) {
                slots.insert(open.slot);
            }
        }
        slots
    }

    /// Chooses the shard that should own a slot that is unassigned in the table. This is the shard of a reachable node
    /// that claims the slot. If no node claims it, it is the shard of `open_at`, a node that is migrating or importing
    /// it. Returns `None` if there is no such node, or if it is not in the topology.
    pub fn shard_for_unassigned(&self, slot: Slot, open_at: Option<&NodeId>) -> Option<&'a ShardId> {
        let claimants = self.claims.of(slot);
        let node = if claimants.is_empty() {
            open_at
        } else {
            claimants.iter().copied().find(|node| self.role(node).is_some())
        };
        self.shard_of(node?)
    }

    /// Whether a node is the recorded primary of a shard with slots.
    pub fn owns(&self, node: &NodeId) -> bool {
        let shard = self.topology.shards.iter().find(|shard| shard.primary.id == *node);
        shard.is_some_and(|shard| self.topology.table.count_of(&shard.id) > 0)
    }

    /// Returns the slots that are unavailable while the primary `node` is down: those of its shard that only `node`
    /// claims. If no primary is reachable, no claims are known, and all slots of the shard count.
    pub fn unavailable_slots(&self, node: &NodeId) -> SlotSet {
        let mut slots = SlotSet::new();
        if let Some(shard) = self.topology.shards.iter().find(|shard| shard.primary.id == *node) {
            let is_sole_claimant =
                |claimants: &[&NodeId]| *claimants == [node] || claimants.is_empty() && self.primaries.is_empty();
            let claimed = self.claims.runs().filter(|(_, claimants)| is_sole_claimant(claimants));
            let owned = claimed.flat_map(|(run, _)| self.topology.table.runs_in(run));
            for (_, range) in owned.filter(|(owner, _)| *owner == Some(&shard.id)) {
                slots.insert_range(range);
            }
        }
        slots
    }

    /// Whether a node reports `cluster_state:ok`, if known.
    pub fn serves(&self, node: &NodeId) -> Option<bool> {
        self.survey.nodes.get(node)?.report.as_ref().ok()?.facts.serves
    }

    /// Returns a node's address, or its ID if it is not in the topology.
    pub fn name(&self, node: &NodeId) -> String {
        self.members.get(node).map_or_else(|| node.to_string(), |(_, address, _)| address.to_string())
    }

    /// Names a shard by the address of its primary if its ID is a Redis node ID, and by that ID if a user chose it.
    pub fn name_shard(&self, id: &ShardId) -> String {
        match self.topology.shards.iter().find(|shard| shard.id == *id) {
            Some(shard) if is_redis_id(id.as_str()) => shard.primary.to_string(),
            _ => id.to_string(),
        }
    }

    pub fn names(&self, nodes: &[&NodeId]) -> Vec<String> {
        nodes.iter().map(|node| self.name(node)).collect()
    }

    /// Returns the primaries that have a healthy link to `node`, or else the replicas that have one.
    pub fn connected_peers(&self, node: &NodeId) -> Vec<&'a NodeId> {
        let is_connected = |reading: &Reading| reading.entry(node).is_some_and(NodeEntry::is_reachable);
        let find = |readings: &[(&'a NodeId, &'a Reading)]| -> Vec<&'a NodeId> {
            let connected = readings.iter().filter(|(peer, reading)| *peer != node && is_connected(reading));
            connected.map(|(peer, _)| *peer).collect()
        };
        let primaries = find(&self.primaries);
        if primaries.is_empty() { find(&self.readings) } else { primaries }
    }

    /// Whether a node owns slots but has yet to meet the others, as after a restore from a backup. Such a node and the
    /// others know nothing of each other's IDs and slots, so callers do not report each of those gaps separately.
    pub fn is_alone(&self, node: &NodeId) -> bool {
        self.alone.contains(node)
    }

    /// Returns the address that `peer` has for `node` if it differs from the address in the topology. Compares only IP
    /// addresses, and returns `None` if either host is a DNS name.
    pub fn moved(&self, node: &NodeId, peer: &NodeId) -> Option<Address> {
        let line = self.reading(peer)?.entry(node).filter(|line| line.port > 0)?;
        let (_, recorded, _) = self.members.get(node)?;
        let ip = |host: &Host| host.as_str().parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        let current = Address { host: line.host.clone()?, port: line.port };
        ((ip(&current.host)?, current.port) != (ip(&recorded.host)?, recorded.port)).then_some(current)
    }

    /// Returns the role that a node reports for itself.
    pub fn role(&self, node: &NodeId) -> Option<&'a LineRole> {
        self.reading(node)?.own_entry().map(|me| &me.role)
    }

    pub fn primaries(&self) -> impl Iterator<Item = (&'a NodeId, &'a Reading)> {
        self.primaries.iter().copied()
    }

    /// Returns the shard's failover if the promoted replica and a majority of the primaries confirm it.
    pub fn failover(&self, shard: &TopologyShard) -> Option<ObservedFailover> {
        let to = shard.replicas.iter().map(|node| &node.id).find(|node| self.is_confirmed_primary(node, shard))?;
        Some(ObservedFailover { shard: shard.id.clone(), from: shard.primary.id.clone(), to: to.clone() })
    }

    /// Whether `node`, which is recorded in another shard, has become the primary of `shard`: it claims slots of that
    /// shard, none of the shard's recorded nodes claims any slot, and most primaries confirm the change.
    pub fn has_taken_over(&self, node: &NodeId, shard: &TopologyShard) -> bool {
        let has_slots = |entry: &NodeEntry| count_recorded_slots(entry, self.topology, &shard.id) > 0;
        self.reading(node).and_then(Reading::own_entry).is_some_and(has_slots)
            && !shard.nodes().any(|member| self.claims.has(&member.id))
            && self.is_confirmed_primary(node, shard)
    }

    /// Whether `node` and a majority of the primaries say that it has replaced the recorded primary of `shard`.
    fn is_confirmed_primary(&self, node: &NodeId, shard: &TopologyShard) -> bool {
        if self.role(node) != Some(&LineRole::Master) {
            return false;
        }
        let old = &shard.primary.id;
        let agreeing = self.primaries().filter(|(_, reading)| self.shows_failover(reading, &shard.id, node, old));
        agreeing.count() * 2 > self.voters()
    }

    /// Whether `node` is a recorded replica of `shard` that owns slots while the recorded primary owns others. That
    /// happens if a replica is promoted before it has learned of its primary's newest slots.
    ///
    /// The caller has established that `node` claims slots. After a confirmed failover, the promoted replica counts as
    /// the primary. A node whose role a rollout is changing is never reported.
    pub fn is_second_primary(&self, shard: &ShardId, node: &NodeId, expected_changes: &ExpectedChanges) -> bool {
        self.topology.shards.iter().find(|known| known.id == *shard).is_some_and(|shard| {
            let primary = self.failover(shard).map_or_else(|| shard.primary.id.clone(), |failover| failover.to);
            self.shard_of(node) == Some(&shard.id)
                && *node != primary
                && !expected_changes.roles.contains(node)
                && self.role(&primary).is_some()
                && self.claims.has(&primary)
        })
    }

    /// Returns the number of primaries of which a majority must confirm a failover. It is at least the number of shards
    /// that own slots, so that a few reachable primaries cannot form a majority among themselves.
    fn voters(&self) -> usize {
        let serving = self.topology.table.counts().into_iter().filter(|count| *count > 0).count();
        self.primaries.len().max(serving)
    }

    /// Whether `reading` shows that `new` replaced `old` as the primary: `new` owns more of the shard's slots, or `old`
    /// replicates `new`. If both are primaries without slots, a node was reset, which is not a failover.
    fn shows_failover(&self, reading: &Reading, shard: &ShardId, new: &NodeId, old: &NodeId) -> bool {
        let Some(current) = reading.entry(new).filter(|node| node.is_primary()) else { return false };
        let recorded_slots = |node: &NodeEntry| count_recorded_slots(node, self.topology, shard);
        let old = reading.entry(old);
        old.is_some_and(|old| old.follows(new)) || recorded_slots(current) > old.map_or(0, recorded_slots)
    }

    /// Returns the reply of a node that has its expected ID and still belongs to the cluster.
    pub fn reading(&self, node: &NodeId) -> Option<&'a Reading> {
        find_reading(&self.readings, node)
    }

    /// Numbers the nodes that own slots, starting at 1. Returns the number of each node and, for each slot, the number
    /// of its owner. A slot that no node or several nodes claim gets 0.
    pub fn sole_owners(&self) -> (BTreeMap<&'a NodeId, u32>, Vec<u32>) {
        let mut numbers = BTreeMap::new();
        let mut owners = vec![0; SLOT_COUNT];
        for (run, claimants) in self.claims.runs() {
            if let [owner] = claimants {
                let next = u32::try_from(numbers.len() + 1).expect("at most one owner per slot");
                owners[run.first().index()..=run.last().index()].fill(*numbers.entry(*owner).or_insert(next));
            }
        }
        (numbers, owners)
    }
}

fn find_reading<'a>(readings: &[(&'a NodeId, &'a Reading)], node: &NodeId) -> Option<&'a Reading> {
    readings.binary_search_by(|(id, _)| (*id).cmp(node)).ok().map(|at| readings[at].1)
}

/// Returns the slot ranges that each node claims to own. A node that replied is taken at its word. Any other node is
/// given the slots that a majority of the primaries list for it in `CLUSTER NODES`.
fn claims<'a>(
    readings: &[(&'a NodeId, &'a Reading)],
    primaries: &[(&'a NodeId, &'a Reading)],
) -> Vec<(&'a NodeId, SlotRange)> {
    let own = readings.iter().filter_map(|(id, reading)| Some((*id, reading.own_entry()?)));
    let mut claims: Vec<(&NodeId, SlotRange)> =
        own.flat_map(|(id, me)| me.ranges.iter().map(move |range| (id, *range))).collect();
    // For each owner that did not reply: how many primaries list it for each slot.
    let mut tallies: BTreeMap<&NodeId, Vec<usize>> = BTreeMap::new();
    for line in primaries.iter().flat_map(|(_, reading)| reading.entries()) {
        if !line.has_slots() || find_reading(readings, &line.id).is_some() {
            continue;
        }
        let votes = tallies.entry(&line.id).or_insert_with(|| vec![0; SLOT_COUNT]);
        for slot in line.ranges.iter().flat_map(|range| range.slots()) {
            votes[slot.index()] += 1;
        }
    }
    for (owner, votes) in tallies {
        let slots = Slot::all().filter(|slot| votes[slot.index()] * 2 > primaries.len());
        claims.extend(ranges_of(slots).into_iter().map(|range| (owner, range)));
    }
    claims
}

/// Returns how many of the slots that `topology` gives `shard` belong to `node`.
pub(crate) fn count_recorded_slots(node: &NodeEntry, topology: &Topology, shard: &ShardId) -> usize {
    node.slots().filter(|slot| topology.table.owner(*slot) == Some(shard)).count()
}
