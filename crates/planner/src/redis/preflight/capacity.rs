//! Preflight checks that the nodes have enough memory for the keys that they get, and that no key is too big to migrate
//! safely.
//!
//! The sizes come from a sample of the keys, which can miss large ones. If a source reports 10 GB of data and its
//! measured keys suggest 8 GB, then 2 GB are *unexplained*. The expected size of a move has only a part of those 2 GB,
//! and its worst case has all of them.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ASSUMED_NODE_TIMEOUT_MS, ActionKind, Finding, LargeKey, MemoryFacts, MemoryUsage, NodeFacts, Payload, PlanBody,
    Sample, ShardId, Slot, SlotCounts, SlotSet, max_safe_key_bytes,
};

use super::{Facts, Participants, list_promotions};
use crate::review::if_any;

/// Checks that each target stays within `maxmemory`, or within the host's memory if that is not set. Returns only the
/// most severe findings.
pub(super) fn memory(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (id, moves) in group_moves_by_target(participants, body) {
        if let Some(target) = participants.targets.get(id) {
            findings.extend(check_target(id, target, &moves, &facts.sample));
        }
    }
    let worst = findings.iter().map(Finding::severity).max();
    findings.retain(|finding| Some(finding.severity()) == worst);
    findings.dedup();
    findings
}

fn group_moves_by_target<'a>(
    participants: &Participants<'a>,
    body: &'a PlanBody,
) -> BTreeMap<&'a ShardId, Vec<Move<'a>>> {
    let changes: BTreeMap<_, _> = body.shards.iter().map(|change| (&change.id, change)).collect();
    let mut incoming: BTreeMap<&ShardId, Vec<Move<'_>>> = BTreeMap::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let source_before = changes.get(from).map_or(0, |change| change.before);
        let target_after = changes.get(to).map_or(0, |change| change.after);
        incoming.entry(to).or_default().push(Move {
            source: participants.sources.get(from).copied(),
            slots: ranges.iter().flat_map(|range| range.slots()).collect(),
            // No slot has moved yet, so the source still has all its slots.
            counts: SlotCounts { source_before, source_now: source_before, target_after },
        });
    }
    incoming
}

/// A move to the target that is being checked.
struct Move<'a> {
    /// `None` if the source is unavailable.
    source: Option<&'a NodeFacts>,
    slots: Vec<Slot>,
    /// How many slots the source and the target own in all, for comparing their `maxmemory` per slot.
    counts: SlotCounts,
}

impl Move<'_> {
    /// Returns the estimated bytes of the move, and the size of its largest measured key.
    fn payload(&self, sample: &Sample) -> Payload {
        // `sample.largest` is in descending order of size.
        let largest = sample.largest.iter().find(|key| self.slots.iter().any(|slot| slot.get() == key.slot));
        let bytes = sample.bytes_in(self.slots.iter().copied()).unwrap_or(0);
        Payload { bytes, largest_key_bytes: largest.map_or(0, |key| key.bytes) }
    }
}

/// Predicts the memory of the target `node` after `moves`. Returns `None` if it has no known limit, or if the size of
/// `moves` is unknown.
fn check_target(shard: &ShardId, node: &NodeFacts, moves: &[Move<'_>], sample: &Sample) -> Option<Finding> {
    let Some(memory) = &node.memory else { return Some(Finding::UnknownMemory(node.address.clone())) };
    let capacity_bytes = memory.capacity_bytes();
    if capacity_bytes == 0 {
        return None;
    }
    let slots: SlotSet = moves.iter().flat_map(|next| &next.slots).copied().collect();
    let incoming_bytes = sample.bytes_in(slots.iter())?;
    let unexplained_bytes = sample.worst_bytes_in(&slots)?.saturating_sub(incoming_bytes);
    // Without `maxmemory`, the limit is the host's memory, against which everything counts. `counted_bytes` leaves out
    // the buffers that Redis does not count against `maxmemory`.
    let is_host_memory = memory.max_bytes == 0;
    let used_bytes = if is_host_memory { memory.used_bytes } else { memory.counted_bytes() };
    let final_bytes = used_bytes.saturating_add(incoming_bytes);
    // A move needs temporary buffers besides its keys. On a server that evicts, even that short peak would cost keys.
    let needed_bytes =
        if memory.may_evict() { final_bytes.max(predict_peak_bytes(memory, moves, sample)) } else { final_bytes };
    let usage = MemoryUsage { node: node.address.clone(), bytes: needed_bytes, capacity_bytes, is_host_memory };

    let evictable_bytes = estimate_evictable_bytes(node, memory, moves, sample);
    let would_reject_writes = final_bytes.saturating_sub(evictable_bytes) > capacity_bytes;
    if would_reject_writes {
        return Some(Finding::OutOfMemory(usage));
    }
    if needed_bytes > capacity_bytes {
        return Some(Finding::Eviction { usage, shard: shard.clone() });
    }
    let worst_bytes = needed_bytes.saturating_add(unexplained_bytes);
    if worst_bytes > capacity_bytes {
        return Some(Finding::LittleMemory { usage, worst_bytes: Some(worst_bytes) });
    }
    let is_nearly_full = needed_bytes > capacity_bytes / 10 * 9;
    if is_nearly_full {
        return Some(Finding::LittleMemory { usage, worst_bytes: None });
    }
    Some(Finding::EnoughMemory)
}

/// Returns the lowest `maxmemory` with which each of `moves` can begin. A rollout waits until the target has room for a
/// move's keys and its temporary buffers.
fn predict_peak_bytes(target: &MemoryFacts, moves: &[Move<'_>], sample: &Sample) -> u64 {
    let mut target = target.clone();
    let mut peak_bytes = 0;
    for next in moves {
        let payload = next.payload(sample);
        let source = next.source.and_then(|source| source.memory.as_ref());
        // If the source is a cache that is already at `maxmemory`, clients will fill the target too, and evictions are
        // normal. A rollout then demands no free memory, provided that the target has at least as much `maxmemory`
        // per slot as the source had.
        let evictions_are_normal = source.is_some_and(|source| source.is_relieved_by(&target, next.counts));
        if payload.bytes > 0 && !evictions_are_normal {
            peak_bytes = peak_bytes.max(target.counted_bytes().saturating_add(target.needed_bytes_to_begin(payload)));
        }
        target.add_keys(payload.bytes);
    }
    peak_bytes
}

/// Returns how much the target can free by evictions after `moves`. If that is too little, it rejects writes.
fn estimate_evictable_bytes(node: &NodeFacts, memory: &MemoryFacts, moves: &[Move<'_>], sample: &Sample) -> u64 {
    if !memory.may_evict() {
        return 0;
    }
    if !memory.evicts_only_expiring_keys() {
        return u64::MAX;
    }
    let mut bytes = estimate_expiring_bytes(node, memory.data_bytes);
    for next in moves {
        if let Some(source) = next.source {
            bytes = bytes.saturating_add(estimate_expiring_bytes(source, next.payload(sample).bytes));
        }
    }
    bytes
}

/// Returns the part of `bytes` that belongs to keys with an expiry, by their share of the keys of `node`.
fn estimate_expiring_bytes(node: &NodeFacts, bytes: u64) -> u64 {
    let (Some(memory), Some(keys)) = (&node.memory, node.keys) else { return 0 };
    u64::try_from(u128::from(bytes) * u128::from(memory.expiring_keys) / u128::from(keys.max(1))).unwrap_or(bytes)
}

/// Finds the replicas to promote that have too little memory for the data of their primary.
pub(super) fn promotion_memory(body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let find_shortage = |(from, to)| facts.nodes.get(to)?.find_memory_shortage(facts.nodes.get(from)?);
    list_promotions(body).filter_map(find_shortage).collect()
}

/// Reports the gaps in the sample, which make the findings about key sizes and memory less certain.
pub(super) fn unsampled(facts: &Facts) -> impl Iterator<Item = Finding> {
    let errors = if_any(facts.sample.errors.clone(), Finding::SampleErrors);
    let unexplained = facts.sample.unexplained.iter().map(|(address, memory)| (address.clone(), memory.bytes));
    errors.into_iter().chain(if_any(unexplained, Finding::UnexplainedMemory))
}

/// Finds keys that exceed `big_key_bytes` or could block a node for half of its `cluster-node-timeout`. Judges by a
/// sample of the moving keys.
pub(super) fn big_keys(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    // `MIGRATE` blocks both servers, so the shortest timeout among the sources and targets decides.
    let node_timeout_ms =
        participants.all().values().map(|node| node.node_timeout_ms.unwrap_or(ASSUMED_NODE_TIMEOUT_MS)).min();
    let limit_bytes = facts.big_key_bytes.min(node_timeout_ms.map_or(u64::MAX, max_safe_key_bytes));
    let sample = &facts.sample;
    let keys: Vec<LargeKey> = sample.largest.iter().filter(|key| key.bytes > limit_bytes).cloned().collect();
    if !keys.is_empty() {
        let sources = list_sources_of(&keys, body);
        return Some(Finding::BigKeys { keys, node_timeout_ms, sources });
    }
    if sample.measured > 0 {
        return Some(Finding::NoBigKeys { measured: sample.measured, limit_bytes });
    }
    let has_unmeasured_keys = sample.keys.values().any(|keys| *keys > 0);
    if has_unmeasured_keys {
        let sources = participants.sources.keys().copied().cloned().collect();
        return Some(Finding::UnknownKeySizes { limit_bytes, sources });
    }
    // No keys were found, but a client may write a big one before the move. An operator can allow big keys only by
    // acknowledging a finding, so the plan needs one even now.
    let mut kinds = body.actions.iter().map(|action| &action.kind);
    let sends_keys = kinds.any(|kind| matches!(kind, ActionKind::MoveSlots { .. } | ActionKind::RepairSlot { .. }));
    sends_keys.then_some(Finding::NoKeysSampled { limit_bytes })
}

/// Returns the source of each action that moves one of `keys`.
fn list_sources_of(keys: &[LargeKey], body: &PlanBody) -> Vec<ShardId> {
    let has_key = |slot: Slot| keys.iter().any(|key| key.slot == slot.get());
    let mut sources = Vec::new();
    for action in &body.actions {
        if action.kind.ranges().iter().flat_map(|range| range.slots()).any(has_key) {
            sources.extend(action.kind.source().cloned());
        }
    }
    sources
}
