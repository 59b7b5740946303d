//! Lists the keys of slots with their sizes and splits them into batches.
//!
//! Classic migration works in rounds: it lists the first keys of each slot with `CLUSTER GETKEYSINSLOT`, measures them
//! with `MEMORY USAGE`, and moves them. It repeats that until a listing is complete. The sizes keep each `MIGRATE`
//! short, and reveal a big key before it blocks the servers.
//!
//! The listing itself also blocks the server, so its commands are split into pipelines that take about `max_block_time`
//! each. The constants for key counts apply to the default speed. If the user chooses `--pace fast`,
//! `BatchLimits::widen` multiplies them by 10.
//!
//! The weight of a key, which `throttle` defines, estimates the cost of migrating it.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::time::Duration;

use slotkeeper_core::domain::{self, FindingCode, Slot};

use super::sizes::{ALL_SAMPLES, FIRST_SAMPLES, INSPECTED_BYTES_PER_MS, group_inexact, query_size};
use crate::redis::conn::connection::Connection;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command, format_key, list, number, text};
use crate::redis::hints;
use crate::redis::keys::copies::dump_reply_limit;
use crate::redis::probe::NodeError;
use crate::redis::throttle::{BatchLimits, pipeline_size, weight};
use crate::{Direction, Job, Reason};

/// The approximate number of keys that one `list_keys` call lists across all slots. This bounds memory use and server
/// time.
const KEYS_PER_ROUND: usize = 2_000;
/// The bounds of the count that `list_keys` passes to `CLUSTER GETKEYSINSLOT`.
const KEYS_PER_SLOT_MIN: usize = 10;
const KEYS_PER_SLOT_MAX: usize = 500;
/// The estimated server time for one `CLUSTER GETKEYSINSLOT`, without the time per key.
const LIST_COST: Duration = Duration::from_micros(5);
const LIST_COST_PER_KEY: Duration = Duration::from_nanos(300);
/// The estimated server time for one `MEMORY USAGE`.
const MEASURE_COST: Duration = Duration::from_micros(5);
/// The assumed size of a key that cannot be measured.
const UNKNOWN_BYTES: u64 = 512;
/// The maximum number of bytes in one `MIGRATE` at any pace. A larger key is sent alone.
pub(crate) const BYTES_MAX: u64 = 1 << 20;

/// A key and its size, which is only an estimate if it exceeds the limit for big keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) name: Vec<u8>,
    pub(crate) bytes: u64,
}

/// The listed keys of one slot.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    pub(crate) keys: VecDeque<Key>,
    /// Whether `keys` held every key of the slot at the time of the listing.
    pub(crate) complete: bool,
    /// The size above which migrating a key could block the server long enough to trigger a failover. `None` if no
    /// listed key exceeds `BYTES_MAX`.
    max_safe_bytes: Option<u64>,
}

pub(crate) type Listings = BTreeMap<Slot, Listing>;

/// Lists keys of `slots` with their sizes. Set `asking` if the server imports the slots instead of owning them.
pub(crate) async fn list_keys(
    conn: &Connection,
    slots: &[Slot],
    limits: BatchLimits,
    asking: bool,
) -> Result<Listings, NodeError> {
    list_first_keys(conn, slots, limits.widen(count_per_slot(slots)), limits, asking).await
}

fn count_per_slot(slots: &[Slot]) -> usize {
    (KEYS_PER_ROUND / slots.len().max(1)).clamp(KEYS_PER_SLOT_MIN, KEYS_PER_SLOT_MAX)
}

/// Like [`list_keys`], for the keys that follow those of `moving`, which are being migrated at the same time.
///
/// The server always lists from the start of a slot, so it repeats the keys of `moving` that have not left yet. This
/// function asks for that many more, and removes them from the result.
pub(super) async fn list_next_keys(
    conn: &Connection,
    moving: &[KeyBatch],
    limits: BatchLimits,
    asking: bool,
) -> Result<Listings, NodeError> {
    let slots: Vec<Slot> = moving.iter().map(|batch| batch.slot).collect();
    let wanted = limits.widen(count_per_slot(&slots));
    let repeated = moving.iter().map(|batch| batch.keys.len()).max().unwrap_or_default();
    // One more key shows whether the slot ends here.
    let mut listings = list_names(conn, &slots, repeated + wanted + 1, limits.block_time).await?;
    let known: HashSet<&[u8]> = moving.iter().flat_map(KeyBatch::names).collect();
    for listing in listings.values_mut() {
        listing.keys.retain(|key| !known.contains(key.name.as_slice()));
        // A listing that is cut off in the next line is no longer complete.
        listing.complete &= listing.keys.len() <= wanted;
        listing.keys.truncate(wanted);
    }
    measure(conn, &mut listings, limits, asking).await?;
    Ok(listings)
}

/// Like [`list_keys`], for at most `per_slot` keys of each slot.
pub(super) async fn list_first_keys(
    conn: &Connection,
    slots: &[Slot],
    per_slot: usize,
    limits: BatchLimits,
    asking: bool,
) -> Result<Listings, NodeError> {
    let mut listings = list_names(conn, slots, per_slot, limits.block_time).await?;
    measure(conn, &mut listings, limits, asking).await?;
    Ok(listings)
}

/// Returns the names of all keys in `slots`, of which the largest is thought to have `most_keys`.
pub(super) async fn list_all_names(
    conn: &Connection,
    slots: &[Slot],
    most_keys: u64,
) -> Result<Vec<Vec<u8>>, NodeError> {
    // No command lists the rest of a slot, so ask for more keys than it has, and again if it has grown that much.
    let mut per_slot = usize::try_from(most_keys).unwrap_or(usize::MAX).saturating_add(KEYS_PER_SLOT_MAX);
    loop {
        conn.raise_reply_limit(dump_reply_limit((per_slot as u64).saturating_mul(100)));
        let listings = list_names(conn, slots, per_slot, Duration::MAX).await?;
        if listings.values().all(|listing| listing.complete) {
            return Ok(listings.into_values().flat_map(|listing| listing.keys).map(|key| key.name).collect());
        }
        per_slot = per_slot.saturating_mul(2);
    }
}

/// Lists at most `per_slot` keys of each slot. Their sizes are `UNKNOWN_BYTES` until `measure` has run.
pub(super) async fn list_names(
    conn: &Connection,
    slots: &[Slot],
    per_slot: usize,
    max_block_time: Duration,
) -> Result<Listings, NodeError> {
    let mut replies = Vec::with_capacity(slots.len());
    let cost = LIST_COST + LIST_COST_PER_KEY * u32::try_from(per_slot).expect("the per-slot key limit fits in u32");
    for chunk in slots.chunks(pipeline_size(max_block_time, cost)) {
        let commands = chunk.iter().map(|slot| {
            let mut get = command(&["CLUSTER", "GETKEYSINSLOT"]);
            get.arg(slot.get()).arg(per_slot);
            get
        });
        replies.extend(conn.pipeline(commands.collect(), conn.timeout()).await?);
    }
    let mut listings = Listings::new();
    for (slot, reply) in slots.iter().zip(replies) {
        let value = reply.map_err(|error_reply| conn.reply_error(error_reply))?;
        let names = list(&value).ok_or_else(|| conn.unexpected("list of keys"))?;
        let names: Option<Vec<&[u8]>> = names.iter().map(bytes).collect();
        let names = names.ok_or_else(|| conn.unexpected("key names"))?;
        // A key that hashes to another slot must not be migrated with this one.
        if let Some(misplaced) = names.iter().find(|name| Slot::of_key(name) != *slot) {
            let reason = format!(
                "{} lists key {} in slot {slot}, but the key hashes to another slot",
                conn.address(),
                format_key(misplaced)
            );
            return Err(NodeError::Permanent(reason.into()));
        }
        let complete = names.len() < per_slot;
        let keys = names.into_iter().map(|name| Key { name: name.to_vec(), bytes: UNKNOWN_BYTES }).collect();
        listings.insert(*slot, Listing { keys, complete, max_safe_bytes: None });
    }
    Ok(listings)
}

/// Sets the size of each listed key. If any is large, also sets `max_safe_bytes`, which costs another query.
async fn measure(
    conn: &Connection,
    listings: &mut Listings,
    limits: BatchLimits,
    asking: bool,
) -> Result<(), NodeError> {
    let mut keys: Vec<&mut Key> = listings.values_mut().flat_map(|listing| listing.keys.iter_mut()).collect();
    let indexes: Vec<usize> = (0..keys.len()).collect();
    for group in indexes.chunks(pipeline_size(limits.block_time, MEASURE_COST)) {
        read_sizes(conn, &mut keys, group, FIRST_SAMPLES, asking).await?;
    }
    let mut max_safe_bytes = read_limit_if_needed(conn, &keys).await?;

    // Inspecting a key takes a fraction of the time for which its `MIGRATE` blocks the server.
    let limit_bytes = limits.big_key_bytes.min(max_safe_bytes.unwrap_or(u64::MAX));
    let block_ms = u64::try_from(limits.block_time.as_millis()).unwrap_or(u64::MAX).max(1);
    let pipeline_bytes = block_ms.saturating_mul(INSPECTED_BYTES_PER_MS);
    for group in group_inexact(keys.iter().map(|key| key.bytes), limit_bytes, pipeline_bytes) {
        read_sizes(conn, &mut keys, &group, ALL_SAMPLES, asking).await?;
    }
    if max_safe_bytes.is_none() {
        max_safe_bytes = read_limit_if_needed(conn, &keys).await?;
    }
    for listing in listings.values_mut() {
        listing.max_safe_bytes = max_safe_bytes;
    }
    Ok(())
}

/// Measures the `keys` at the indexes `group` in one pipeline, by `samples` of their elements.
async fn read_sizes(
    conn: &Connection,
    keys: &mut [&mut Key],
    group: &[usize],
    samples: u64,
    asking: bool,
) -> Result<(), NodeError> {
    let mut commands = Vec::with_capacity(2 * group.len());
    for index in group {
        if asking {
            commands.push(command(&["ASKING"]));
        }
        commands.push(query_size(&keys[*index].name, samples));
    }
    let replies = conn.pipeline(commands, conn.timeout()).await?;
    // With `ASKING`, only every second reply is a size.
    let step = if asking { 2 } else { 1 };
    for (index, reply) in group.iter().zip(replies.into_iter().skip(step - 1).step_by(step)) {
        // Keep the former size if the key was deleted or the command is denied.
        if let Ok(value) = reply
            && let Some(bytes) = number(&value)
        {
            keys[*index].bytes = bytes;
        }
    }
    Ok(())
}

/// Returns [`safe_key_bytes`] if one of `keys` is large.
async fn read_limit_if_needed(conn: &Connection, keys: &[&mut Key]) -> Result<Option<u64>, NodeError> {
    if keys.iter().all(|key| key.bytes <= BYTES_MAX) {
        return Ok(None);
    }
    Ok(Some(safe_key_bytes(conn).await?))
}

/// Returns the size limit for migrated keys. There is none if the operator acknowledged `big-key`, or during a
/// rollback, which must not leave a slot split between two nodes.
///
/// There are two kinds of rollback. A job, which is one action of a plan, has `Direction::Back` if it undoes that
/// action. The caller sets `is_rollback` if a forward job is ending early, and sends back the keys that it has moved.
pub(crate) fn key_size_limit(pool: &ConnectionPool, job: &Job, is_rollback: bool) -> Option<u64> {
    let is_unlimited = is_rollback || job.direction == Direction::Back || job.has_ack(&FindingCode::BigKey.into());
    (!is_unlimited).then(|| pool.settings().big_key_bytes)
}

/// Returns an error reason for the first key that is larger than `limit` bytes, or large enough that migrating it could
/// trigger a failover.
pub(crate) fn find_big_key(listing: &Listing, limit: u64) -> Option<Reason> {
    let limit = listing.max_safe_bytes.map_or(limit, |max_safe_bytes| max_safe_bytes.min(limit));
    let key = listing.keys.iter().find(|key| key.bytes > limit)?;
    let reason = format!(
        "key {} uses {} bytes, more than {limit}: migrating it blocks both servers and requires the \
             {} acknowledgement",
        format_key(&key.name),
        key.bytes,
        FindingCode::BigKey
    );
    Some(Reason::new(reason, hints::big_key()))
}

/// Keys of one slot that are waiting to be migrated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct KeyBatch {
    pub(crate) slot: Slot,
    pub(crate) keys: Vec<Key>,
    /// How many times `MIGRATE` of this batch has ended with an unknown outcome, so that both nodes may have its keys.
    /// Such a batch is resent whole, and the target then reveals the duplicates with `BUSYKEY`.
    pub(super) tries: u32,
}

impl KeyBatch {
    pub(crate) fn bytes(&self) -> u64 {
        self.keys.iter().map(|key| key.bytes).sum()
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.keys.iter().map(|key| key.name.as_slice())
    }

    pub(crate) fn weight(&self) -> u64 {
        self.keys.iter().map(|key| weight(key.bytes)).sum()
    }

    /// Returns the key count and the weight of the next `MIGRATE`. Every `MIGRATE` has at least one key.
    ///
    /// The keys are split evenly, and a `MIGRATE` may exceed `weight_max` by a quarter, to save the fixed cost of
    /// another command. With a `weight_max` of 40, 50 small keys thus go in one `MIGRATE`, and 60 go in two of 30.
    pub(super) fn next_size(&self, weight_max: u64, keys_max: usize, bytes_max: u64) -> (usize, u64) {
        let total = self.weight();
        if self.tries > 0 {
            return (self.keys.len(), total);
        }
        let tolerated_weight = (weight_max * 5 / 4).max(1);
        let migrate_count = total.div_ceil(tolerated_weight).max(1);
        let share = total.div_ceil(migrate_count);
        let mut count = 0;
        let mut batch_weight = 0;
        let mut bytes = 0;
        for key in self.keys.iter().take(keys_max) {
            let next_weight = batch_weight + weight(key.bytes);
            let next_bytes = bytes + key.bytes;
            if count > 0 && (next_weight > share || next_bytes > bytes_max.min(BYTES_MAX)) {
                break;
            }
            count += 1;
            batch_weight = next_weight;
            bytes = next_bytes;
        }
        (count, batch_weight)
    }

    /// Splits off the first `count` keys.
    pub(crate) fn take(&mut self, count: usize) -> Self {
        let rest = self.keys.split_off(count);
        Self { slot: self.slot, keys: std::mem::replace(&mut self.keys, rest), tries: self.tries }
    }
}

/// Reads `cluster-node-timeout`, the silence after which other nodes consider this one failed.
pub(crate) async fn node_timeout_ms(conn: &Connection) -> Result<Option<u64>, NodeError> {
    Ok(config_value(conn, "cluster-node-timeout").await?.and_then(|text| text.parse().ok()))
}

/// Returns the largest key size whose migration blocks the servers for at most half of the node timeout.
pub(crate) async fn safe_key_bytes(conn: &Connection) -> Result<u64, NodeError> {
    Ok(domain::max_safe_key_bytes(node_timeout_ms(conn).await?.unwrap_or(domain::ASSUMED_NODE_TIMEOUT_MS)))
}

/// Reads a setting with `CONFIG GET`. Returns `None` if the server does not report it.
pub(crate) async fn config_value(conn: &Connection, name: &str) -> Result<Option<String>, NodeError> {
    let reply = conn.request(&command(&["CONFIG", "GET", name]), conn.timeout()).await?;
    let value = reply.ok();
    Ok(value.as_ref().and_then(list).and_then(|pair| text(pair.get(1)?)).map(str::to_owned))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch_sizes(bytes: &[u64], weight_max: u64) -> Vec<usize> {
        let keys = bytes.iter().map(|bytes| Key { name: b"k".to_vec(), bytes: *bytes }).collect();
        let mut batch = KeyBatch { slot: Slot::at(1), keys, tries: 0 };
        let mut sizes = Vec::new();
        while !batch.keys.is_empty() {
            let (count, batch_weight) = batch.next_size(weight_max, 100, u64::MAX);
            let front = batch.take(count);
            assert_eq!((front.keys.len(), front.weight()), (count, batch_weight));
            sizes.push(count);
        }
        sizes
    }

    #[test]
    fn slot_is_split_into_even_batches() {
        assert_eq!(batch_sizes(&[100; 61], 61), [61]);
        assert_eq!(batch_sizes(&[100; 61], 50), [61]);
        assert_eq!(batch_sizes(&[100; 61], 40), [31, 30]);
        assert_eq!(batch_sizes(&[100; 61], 20), [21, 20, 20]);
        assert_eq!(batch_sizes(&[100; 3], 1), [1, 1, 1]);
        assert_eq!(batch_sizes(&[100; 250], 1000), [100, 100, 50], "key limit");
        // An oversized key gets its own batch.
        assert_eq!(batch_sizes(&[100, 100, 5 << 20, 100], 5), [2, 1, 1]);
        assert_eq!(batch_sizes(&[600 << 10, 600 << 10, 100], 1000), [1, 2], "byte limit");
    }
}
