//! Reads per-slot statistics with `CLUSTER SLOT-STATS` (Valkey 8, Redis 8.2), or else `CLUSTER COUNTKEYSINSLOT`.
//!
//! `sample` starts its size estimate from the key counts, and `key_count` uses them to find keys in slots that a server
//! does not own.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, stream};
use redis::Value;
use slotkeeper_core::domain::{Address, Slot, Topology};

use super::client::NodeClient;
use super::{CONCURRENCY, Servers};
use crate::nodes::NodesError;
use crate::redis::conn::reply::{command, fields, list, number};

/// Commands per pipeline.
const PIPELINE_SIZE: usize = 512;
/// The number of slots per `CLUSTER SLOT-STATS` call. A larger reply could make health queries on the same connection
/// time out.
const SLOTS_PER_QUERY: u16 = 512;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotStats {
    pub keys: u64,
    /// The slot's memory usage in bytes. Reported only by Redis with `cluster-slot-stats-enabled yes`.
    pub bytes: Option<u64>,
    /// Cumulative CPU time in microseconds. Requires `cluster-slot-stats-enabled yes`.
    pub busy_us: Option<u64>,
}

/// Returns the statistics of `slots`, omitting those that the server does not report.
pub(super) async fn slot_stats(
    server: &NodeClient<'_>,
    slots: &[Slot],
) -> Result<BTreeMap<u16, SlotStats>, NodesError> {
    let mut stats = query_slot_stats(server, slots).await?;
    let missing: Vec<&Slot> = slots.iter().filter(|slot| !stats.contains_key(&slot.get())).collect();
    for slots in missing.chunks(PIPELINE_SIZE) {
        let count = |slot: &&Slot| command(&["CLUSTER", "COUNTKEYSINSLOT", &slot.to_string()]);
        let replies = server.pipeline(slots.iter().map(count).collect()).await?;
        for (slot, reply) in slots.iter().zip(replies) {
            if let Some(keys) = reply.as_ref().ok().and_then(number) {
                stats.insert(slot.get(), SlotStats { keys, ..SlotStats::default() });
            }
        }
    }
    Ok(stats)
}

/// Returns the cumulative CPU time of each slot whose primary reports it, in microseconds.
pub(super) async fn read_busy_us(servers: &Servers, topology: &Topology) -> BTreeMap<u16, u64> {
    let mut queries = Vec::new();
    for shard in &topology.shards {
        let slots: Vec<Slot> = topology.table.ranges_of(&shard.id).iter().flat_map(|range| range.slots()).collect();
        let address = Address::from(&shard.primary);
        queries.push(async move { query_slot_stats(&servers.client(&address), &slots).await.unwrap_or_default() });
    }
    let replies: Vec<_> = stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await;
    replies.into_iter().flatten().filter_map(|(slot, stats)| Some((slot, stats.busy_us?))).collect()
}

/// Runs `CLUSTER SLOT-STATS`. Returns an empty map if the server does not support it.
async fn query_slot_stats(server: &NodeClient<'_>, slots: &[Slot]) -> Result<BTreeMap<u16, SlotStats>, NodesError> {
    let mut stats = BTreeMap::new();
    let query = |first: u16| {
        let last = first + SLOTS_PER_QUERY - 1;
        command(&["CLUSTER", "SLOT-STATS", "SLOTSRANGE", &first.to_string(), &last.to_string()])
    };
    // Each query covers an aligned block: slots 3, 700 and 900 need the blocks that begin at 0 and at 512.
    let mut first_slots: Vec<u16> = slots.iter().map(|slot| slot.get() / SLOTS_PER_QUERY * SLOTS_PER_QUERY).collect();
    first_slots.dedup();
    for first in first_slots {
        // Send one query at a time instead of pipelining them, because each reply is about 40 kB.
        let replies = server.pipeline(vec![query(first)]).await?;
        let Some(Ok(reply)) = replies.first() else { break };
        stats.extend(list(reply).into_iter().flatten().filter_map(parse_entry));
    }
    let wanted: BTreeSet<u16> = slots.iter().map(|slot| slot.get()).collect();
    stats.retain(|slot, _| wanted.contains(slot));
    Ok(stats)
}

/// Parses one entry of a `CLUSTER SLOT-STATS` reply, which has the form `[slot, {key-count: …}]`.
pub(super) fn parse_entry(entry: &Value) -> Option<(u16, SlotStats)> {
    let [slot, metrics] = list(entry)? else { return None };
    let metrics = fields(metrics);
    let metric = |name: &str| metrics.get(name).and_then(|value| number(value));
    let stats = SlotStats { keys: metric("key-count")?, bytes: metric("memory-bytes"), busy_us: metric("cpu-usec") };
    Some((u16::try_from(number(slot)?).ok()?, stats))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_resp2_and_resp3_and_skips_invalid_entries() {
        let text = |text: &str| Value::BulkString(text.as_bytes().to_vec());
        let pairs = || vec![(text("key-count"), Value::Int(3)), (text("cpu-usec"), Value::Int(70))];
        let flat = pairs().into_iter().flat_map(|(name, value)| [name, value]).collect();
        let expected = Some((7, SlotStats { keys: 3, bytes: None, busy_us: Some(70) }));
        assert_eq!(parse_entry(&Value::Array(vec![Value::Int(7), Value::Array(flat)])), expected);
        assert_eq!(parse_entry(&Value::Array(vec![Value::Int(7), Value::Map(pairs())])), expected);
        for invalid in [
            Value::Nil,
            Value::Array(vec![Value::Int(7)]),
            Value::Array(vec![Value::Int(70_000), Value::Map(pairs())]),
            Value::Array(vec![Value::Int(7), Value::Map(Vec::new())]),
        ] {
            assert_eq!(parse_entry(&invalid), None, "{invalid:?}");
        }
    }
}
