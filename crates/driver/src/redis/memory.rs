//! Parses the memory figures of a Redis server's `INFO`.
//!
//! The executor and the driver use them to decide whether the keys of a move fit on their target without evictions.
//! `crate::memory` has the types, and decision 0011 the rule.

use slotkeeper_core::domain::{Address, MemoryFacts};

use super::info::Info;
use crate::memory::Memory;

/// The parts of `used_memory` that do not move with the keys. Fragmentation is no part of `used_memory`.
const OVERHEAD_FIELDS: [&str; 11] = [
    "used_memory_startup",
    "used_memory_scripts",
    "mem_replication_backlog",
    "mem_clients_slaves",
    "mem_clients_normal",
    "mem_cluster_links",
    "mem_aof_buffer",
    "mem_cluster_slot_import",
    "mem_cluster_slot_export",
    "mem_cluster_slot_migration_input_buffer",
    "mem_cluster_slot_migration_output_buffer",
];

/// Returns the memory of the keys, their values and their hash tables. `used_memory_dataset` omits a part of each key,
/// which is half of the memory if the values are small.
pub(super) fn parse_data_bytes(info: &Info<'_>) -> Option<u64> {
    let overheads = OVERHEAD_FIELDS.iter().filter_map(|name| info.number(name));
    Some(overheads.fold(info.number("used_memory")?, u64::saturating_sub))
}

/// Returns the number of keys with a TTL in all databases, from lines such as `db0:keys=5,expires=2,avg_ttl=0`.
pub(super) fn count_expiring_keys(info: &Info<'_>) -> u64 {
    let counters = info.numbered("db").flat_map(|counters| counters.split(','));
    counters.filter_map(|counter| counter.strip_prefix("expires=")?.parse().ok()).fold(0, u64::saturating_add)
}

/// Returns `None` if the server does not report `used_memory` or `maxmemory`. Other missing figures count as zero.
pub(super) fn parse_memory_facts(info: &Info<'_>) -> Option<MemoryFacts> {
    let number = |name| info.number(name).unwrap_or(0);
    // Arriving keys also fill the replication backlog, which can grow until it has its configured size.
    let backlog_max_bytes = if number("repl_backlog_active") > 0 { number("repl_backlog_size") } else { 0 };
    Some(MemoryFacts {
        used_bytes: info.number("used_memory")?,
        uncounted_bytes: number("mem_not_counted_for_evict"),
        data_bytes: parse_data_bytes(info)?,
        backlog_growth_bytes: backlog_max_bytes.saturating_sub(number("mem_replication_backlog")),
        max_bytes: info.number("maxmemory")?,
        host_bytes: number("total_system_memory"),
        eviction_policy: info.get("maxmemory_policy").unwrap_or_default().to_owned(),
        evicted_keys: number("evicted_keys"),
        expiring_keys: count_expiring_keys(info),
    })
}

pub(super) fn parse_memory(address: Address, info: &Info<'_>) -> Option<Memory> {
    let run_id = info.get("run_id").unwrap_or_default().to_owned();
    Some(Memory { address, run_id, facts: parse_memory_facts(info)? })
}
