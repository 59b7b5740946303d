//! Finds the shards that are about to run out of memory, and whether a rebalance would help them.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Finding, MemoryUsage, NodeFacts, NodeId, ShardId, ShardState, Topology};

/// A rebalance is suggested for a full shard only if every shard could still grow by a tenth afterwards.
const HEADROOM_DIVISOR: u64 = 10;

/// Returns a finding for each shard whose primary will soon refuse writes for lack of memory. The shards in
/// `reported` have had such a finding, and must fall further to lose it.
#[must_use]
pub fn find_full_shards(
    topology: &Topology,
    nodes: &BTreeMap<NodeId, NodeFacts>,
    reported: &BTreeSet<ShardId>,
) -> BTreeMap<ShardId, Finding> {
    let mut findings = BTreeMap::new();
    for shard in &topology.shards {
        let Some(node) = nodes.get(&shard.primary.id) else { continue };
        let Some(memory) = &node.memory else { continue };
        // `counted_bytes` is the memory that counts against `maxmemory`. A server that can evict keys is never full.
        let (bytes, keys) = (memory.counted_bytes(), node.keys.unwrap_or(0));
        let is_full = memory.is_nearly_full_at(bytes, keys)
            || (reported.contains(&shard.id) && memory.stays_nearly_full_at(bytes, keys));
        if !is_full || topology.table.count_of(&shard.id) == 0 {
            continue;
        }
        let usage = MemoryUsage {
            node: shard.primary.to_string(),
            bytes: memory.counted_bytes(),
            capacity_bytes: memory.capacity_bytes(),
            is_host_memory: memory.max_bytes == 0,
        };
        let can_rebalance = has_room_after_rebalance(topology, nodes).unwrap_or(false);
        findings.insert(shard.id.clone(), Finding::NearlyFull { usage, can_rebalance });
    }
    findings
}

/// Returns whether every shard has room once it holds its weighted share of the data, or `None` if that is unknown.
fn has_room_after_rebalance(topology: &Topology, nodes: &BTreeMap<NodeId, NodeFacts>) -> Option<bool> {
    let mut total_bytes = 0_u128;
    let mut total_weight = 0_u128;
    let mut receivers = Vec::new();
    for shard in &topology.shards {
        let node = nodes.get(&shard.primary.id)?;
        let memory = node.memory.as_ref()?;
        if topology.table.count_of(&shard.id) > 0 {
            total_bytes += u128::from(memory.data_bytes);
        }
        if shard.state == ShardState::Active {
            total_weight += u128::from(shard.weight.get());
            receivers.push((shard.weight, memory, node.keys?));
        }
    }
    for (weight, memory, keys) in receivers {
        let share_bytes = u64::try_from((total_bytes * u128::from(weight.get())).checked_div(total_weight)?).ok()?;
        // The memory that is not data, such as buffers, stays on the server whatever slots it has.
        let overhead_bytes = memory.counted_bytes().saturating_sub(memory.data_bytes);
        let bytes = share_bytes.saturating_add(share_bytes / HEADROOM_DIVISOR).saturating_add(overhead_bytes);
        if memory.is_nearly_full_at(bytes, keys) {
            return Some(false);
        }
    }
    Some(true)
}
