//! Counts the keys in slots and estimates their sizes. Plans use the result to show how much data moves, and rollouts
//! to check that it fits into the target's memory.
//!
//! Measuring every key would take too long and slow the server down. For each server, the steps are:
//!
//! 1. Read the key count of each slot, and its size if the server reports one.
//! 2. Measure the first keys of some slots with `MEMORY USAGE`.
//! 3. Extrapolate, and compare the result with the server's used memory (see `sizes`).
//! 4. If they differ, or the caller's [`Effort`] is thorough, measure entire slots until a limit is reached.
//! 5. If so much is still missing that a measured collection could be a big key, inspect all of their elements.
//!
//! `Effort::Quick` skips steps 4 and 5. `Estimate` takes step 4 only if the sizes differ, and `Thorough` always.
//!
//! For example, a server reports 1,000 MB of data, but its sampled keys extrapolate to only 600 MB. The other 400 MB
//! are *unexplained*. They could be one huge key in a slot that is about to move, so step 4 looks for them. What
//! remains unexplained is reported beside the slot sizes, and the memory check of a move allows for it. The key counts
//! also give a lower bound on a server's stray keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, LargeKey, Sample, Slot, SlotSet, Topology};
use tokio::time::timeout;

use super::client::NodeClient;
use super::sizes::{bound_hidden_data, estimate};
use super::{CONCURRENCY, Servers};
use crate::memory::Effort;
use crate::nodes::NodesError;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, command, field, list, number};
use crate::redis::info::{Info, databases};
use crate::redis::keys::listing::safe_key_bytes;
use crate::redis::keys::sizes::{ALL_SAMPLES, FIRST_SAMPLES, group_inexact, is_exact, query_size};
use crate::redis::memory::{count_expiring_keys, parse_data_bytes};
use crate::redis::nodes::memory::read_info;
use crate::redis::nodes::sizes::{Tally, Totals};
use crate::redis::nodes::slot_stats::slot_stats;

/// The time limit for counting and sampling the keys of one server.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The time limit for inspecting all elements of the measured collections.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(2);

/// Commands per pipeline.
const PIPELINE_SIZE: usize = 512;

/// The maximum number of keys in the first sample of a server.
const KEYS_MAX: u64 = 2_000;

/// The maximum number of slots from which those keys come.
const SLOTS_MAX: u64 = 512;

/// Replaces [`KEYS_MAX`] for `Quick`, which must be cheap, and for `Thorough`, which measures the keys again later.
/// This is about one key per sampled slot.
const FEW_KEYS_MAX: u64 = SLOTS_MAX;

/// The estimated bytes that one pipeline inspects, which takes a server about a millisecond.
const INSPECTED_BYTES_MAX: u64 = 256 << 10;

/// A key counts with at most this size towards [`INSPECTED_BYTES_MAX`], because the server inspects only
/// [`FIRST_SAMPLES`] of its elements.
const SAMPLED_BYTES_MAX: u64 = 4 << 10;

/// The most keys that one pipeline lists, which also takes about a millisecond.
const LISTED_KEYS_MAX: u64 = 4_000;

/// The number of largest keys to report.
const LARGEST_MAX: usize = 16;

/// The maximum length of a reported key name, in bytes.
const NAME_MAX: usize = 64;

impl Effort {
    /// Returns the most keys that step 4 measures on one server, and the most time that it takes.
    const fn limits(self) -> (u64, Duration) {
        match self {
            Self::Quick => (0, Duration::ZERO),
            Self::Estimate => (100_000, Duration::from_secs(2)),
            Self::Thorough => (1_000_000, Duration::from_secs(10)),
        }
    }
}
/// Counts the keys in `slots` and samples their sizes, on the primaries that own the slots according to the slot table.
pub(super) async fn sample(servers: &Servers, topology: &Topology, slots: &SlotSet) -> Sample {
    let mut requests = Vec::new();
    for shard in &topology.shards {
        let owned: Vec<Slot> = slots.iter().filter(|slot| topology.table.owner(*slot) == Some(&shard.id)).collect();
        if !owned.is_empty() {
            requests.push((shard.id.clone(), Address::from(&shard.primary), owned));
        }
    }
    let queries = requests.into_iter().map(|(shard, address, slots)| async move {
        let owned_slots = topology.table.count_of(&shard).into();
        let sampled = sample_node(&servers.links, &address, &slots, Some(owned_slots), Effort::Estimate).await;
        let (mut sample, stray_keys) = sampled.map_err(|error| error.to_string())?;
        sample.stray_keys.extend((stray_keys > 0).then_some((shard, stray_keys)));
        Ok(sample)
    });
    let results: Vec<Result<Sample, String>> = stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await;
    let mut sample = Sample::default();
    for partial in results {
        match partial {
            Ok(partial) => {
                sample.keys.extend(partial.keys);
                sample.slot_bytes.extend(partial.slot_bytes);
                sample.slot_busy_us.extend(partial.slot_busy_us);
                sample.unexplained.extend(partial.unexplained);
                sample.measured += partial.measured;
                sample.largest.extend(partial.largest);
                sample.stray_keys.extend(partial.stray_keys);
            }
            Err(reason) => sample.errors.push(reason),
        }
    }
    keep_largest(&mut sample.largest);
    sample.errors.sort();
    sample
}

/// Like [`sample`], on the server at `address`.
pub(in crate::redis) async fn sample_server(
    pool: &ConnectionPool,
    address: &Address,
    slots: &SlotSet,
    effort: Effort,
) -> Result<Sample, NodesError> {
    let slots: Vec<Slot> = slots.iter().collect();
    let (sample, _stray_keys) = Box::pin(sample_node(pool, address, &slots, None, effort)).await?;
    Ok(sample)
}

/// Samples `slots` on one server. `owned_slots` is the number of slots that it owns, if known. Also returns a lower
/// bound on its keys in slots that it does not own, which is 0 unless `slots` are all of its slots.
async fn sample_node(
    pool: &ConnectionPool,
    address: &Address,
    slots: &[Slot],
    owned_slots: Option<u64>,
    effort: Effort,
) -> Result<(Sample, u64), NodesError> {
    let server = NodeClient::new(pool, address);
    let timed_out = |_| NodesError::Unavailable(format!("sampling {address} timed out after {SAMPLE_TIMEOUT:?}"));
    let mut sampler =
        timeout(SAMPLE_TIMEOUT, Sampler::start(&server, slots, owned_slots, effort)).await.map_err(timed_out)??;
    if effort == Effort::Quick {
        // A small sample can miss large keys. So report as unexplained all the data that would remain if every key had
        // the size of the ordinary sampled ones, plus a margin.
        let worst_case = bound_hidden_data(&sampler.tallies, sampler.totals, &sampler.sample.largest);
        sampler.tallies.append(&mut sampler.reported);
        let slot_bytes = estimate(&sampler.tallies, sampler.totals).slot_bytes;
        let unexplained = [(address.clone(), worst_case)].into();
        return Ok((Sample { slot_bytes, unexplained, ..sampler.sample }, sampler.stray_keys));
    }
    let is_thorough = effort == Effort::Thorough;
    let has_measured_keys = sampler.sample.measured > 0;
    if has_measured_keys && (is_thorough || !estimate(&sampler.tallies, sampler.totals).is_consistent) {
        let (keys_max, time_limit) = effort.limits();
        // The keys that are left at the time limit stay unmeasured.
        timeout(time_limit, sampler.measure_further(keys_max, effort)).await.unwrap_or(Ok(()))?;
    }
    let inspection = sampler.find_hidden_big_keys(pool.settings().big_key_bytes);
    timeout(INSPECTION_TIMEOUT, inspection).await.unwrap_or(Ok(()))?;
    // The sizes that the server reports are exact, so they replace the measurements of the same slots.
    sampler.tallies.append(&mut sampler.reported);
    let sizes = estimate(&sampler.tallies, sampler.totals);
    let mut sample = Sample { slot_bytes: sizes.slot_bytes, ..sampler.sample };
    let may_be_in_requested_slots = !sizes.unexplained.shares.is_empty();
    // `Estimate` ignores an unexplained amount within the tolerance, but `Thorough` must not.
    if may_be_in_requested_slots && (is_thorough || !sizes.is_consistent) {
        sample.unexplained.insert(address.clone(), sizes.unexplained);
    }
    Ok((sample, sampler.stray_keys))
}

impl Effort {
    /// Returns the count for `CLUSTER GETKEYSINSLOT` and the `SAMPLES` for `MEMORY USAGE` for entire slots. Neither
    /// command can resume where it stopped, so higher limits block the server for longer. Only the thorough check,
    /// which prevents evictions, may block it for some milliseconds.
    const fn command_limits(self) -> (u64, u64) {
        match self {
            Self::Quick | Self::Estimate => (LISTED_KEYS_MAX, 6_000),
            Self::Thorough => (10_000, 50_000),
        }
    }
}

/// A measured key that may have more elements than the server has inspected.
struct InexactKey {
    /// The connection to its database.
    conn: Arc<Connection>,
    name: Vec<u8>,
    bytes: u64,
}

/// The measurements of one server.
struct Sampler<'a> {
    server: &'a NodeClient<'a>,
    /// A connection to each database that has keys.
    connections: Vec<Arc<Connection>>,
    /// The measurements of each requested slot.
    tallies: BTreeMap<u16, Tally>,
    /// The slots whose size the server reports in `CLUSTER SLOT-STATS`, which Redis does with
    /// `cluster-slot-stats-enabled yes`.
    reported: BTreeMap<u16, Tally>,
    /// For each slot, the keys whose sizes in `tallies` are only estimates.
    inexact: BTreeMap<u16, Vec<InexactKey>>,
    /// The server's memory and key counts from `INFO`.
    totals: Totals,
    /// The result so far, without the slot sizes.
    sample: Sample,
    stray_keys: u64,
}

impl<'a> Sampler<'a> {
    /// Counts the keys of `slots`, and takes the first sample.
    async fn start(
        server: &'a NodeClient<'a>,
        slots: &[Slot],
        owned_slots: Option<u64>,
        effort: Effort,
    ) -> Result<Self, NodesError> {
        let info = read_info(server).await?;
        let stats = slot_stats(server, slots).await?;
        let mut sample = Sample::default();
        let mut reported = BTreeMap::new();
        for (slot, stats) in &stats {
            sample.keys.insert(*slot, stats.keys);
            sample.slot_busy_us.extend(stats.busy_us.map(|busy_us| (*slot, busy_us)));
            if let Some(measured_bytes) = stats.bytes {
                reported.insert(*slot, Tally { measured_keys: stats.keys, measured_bytes, unmeasured_keys: 0 });
            }
        }
        let counted_keys = sample.keys.values().sum();
        let databases = databases(&info);
        // If all of the server's slots were counted, any further key in its total is a stray key.
        let has_all_own_slots = owned_slots == Some(stats.len() as u64);
        let stray_keys =
            if has_all_own_slots { count_stray_keys(&info, counted_keys, &read_info(server).await?) } else { 0 };
        let fields = Info::parse(&info);
        let totals = Totals {
            data_bytes: parse_data_bytes(&fields),
            // These are the keys outside `slots`. Their memory is part of `data_bytes` too.
            other_keys: if has_all_own_slots {
                stray_keys
            } else {
                databases.values().sum::<u64>().saturating_sub(counted_keys)
            },
            expiring_keys: count_expiring_keys(&fields),
            owned_slots: owned_slots.unwrap_or_else(|| Slot::all().count() as u64),
        };
        let mut sampler = Self {
            server,
            connections: Vec::new(),
            tallies: BTreeMap::new(),
            reported,
            inexact: BTreeMap::new(),
            totals,
            sample,
            stray_keys,
        };
        let keys_max = if effort == Effort::Estimate { KEYS_MAX } else { FEW_KEYS_MAX };
        sampler.measure_first_keys(databases, keys_max).await?;
        Ok(sampler)
    }

    /// Measures the first keys of some slots. `databases` has the key count of each database.
    async fn measure_first_keys(&mut self, mut databases: BTreeMap<u32, u64>, keys_max: u64) -> Result<(), NodesError> {
        let non_empty: Vec<u16> =
            self.sample.keys.iter().filter(|(_, keys)| **keys > 0).map(|(slot, _)| *slot).collect();
        // `INFO` omits empty databases. Keys may have arrived since, so still sample database 0.
        if databases.is_empty() {
            databases.insert(0, 1);
        }
        let total = databases.values().sum::<u64>().max(1);
        let mut tallies = BTreeMap::new();
        for (database, keys) in databases {
            // Give each database its share of the sample, and spread that share evenly over the slots.
            let share = |max: u64| (keys.saturating_mul(max) / total).max(1);
            let step = non_empty.len().div_ceil(usize::try_from(share(SLOTS_MAX)).unwrap_or(1)).max(1);
            let chosen: Vec<u16> = non_empty.iter().copied().step_by(step).collect();
            let keys_per_slot = (share(keys_max) / chosen.len().max(1) as u64).max(1);
            let conn = match database {
                0 => self.server.link().await?,
                other => Arc::new(self.server.connect_to_database(other).await?),
            };
            for slots in chosen.chunks(PIPELINE_SIZE) {
                self.measure(&conn, slots, keys_per_slot, None, &mut tallies).await?;
            }
            self.connections.push(conn);
        }
        for (slot, keys) in &self.sample.keys {
            let tally = tallies.entry(*slot).or_default();
            tally.unmeasured_keys = keys.saturating_sub(tally.measured_keys);
            self.sample.measured += tally.measured_keys;
        }
        self.tallies = tallies;
        Ok(())
    }

    /// Measures entire slots, up to `keys_max` keys. The results so far are kept if the future is dropped.
    async fn measure_further(&mut self, keys_max: u64, effort: Effort) -> Result<(), NodesError> {
        let (keys_per_slot, elements) = effort.command_limits();
        for slots in self.group_slots(keys_max, keys_per_slot) {
            let mut tallies = BTreeMap::new();
            for slot in &slots {
                self.inexact.remove(slot);
            }
            for conn in self.connections.clone() {
                self.measure(&conn, &slots, keys_per_slot, Some(elements), &mut tallies).await?;
            }
            for (slot, mut tally) in tallies {
                let earlier = self.tallies.entry(slot).or_default();
                // The new tally replaces the earlier one. A complete listing is also newer than the earlier count.
                let is_listing_cut_off = tally.keys() >= keys_per_slot || earlier.keys() > keys_per_slot;
                if is_listing_cut_off {
                    tally.unmeasured_keys = earlier.keys().saturating_sub(tally.measured_keys);
                }
                self.sample.measured += tally.measured_keys.saturating_sub(earlier.measured_keys);
                *earlier = tally;
            }
        }
        Ok(())
    }

    /// Divides the slots that have keys into pipelines, which list at most `keys_left` keys in total.
    fn group_slots(&self, mut keys_left: u64, keys_per_slot: u64) -> Vec<Vec<u16>> {
        let mut groups: Vec<Vec<u16>> = Vec::new();
        let mut group_keys = 0;
        for (slot, tally) in self.tallies.iter().filter(|(_, tally)| tally.keys() > 0) {
            let keys = tally.keys().min(keys_per_slot);
            let Some(rest) = keys_left.checked_sub(keys) else { break };
            keys_left = rest;
            group_keys += keys;
            match groups.last_mut() {
                Some(group) if group.len() < PIPELINE_SIZE && group_keys <= LISTED_KEYS_MAX => group.push(*slot),
                _ => {
                    groups.push(vec![*slot]);
                    group_keys = keys;
                }
            }
        }
        groups
    }

    /// Measures the first `keys_per_slot` keys of each of `slots`, adds them to `tallies`, and updates the largest
    /// keys. If `elements` is given, large keys are measured a second time with that many of their elements.
    async fn measure(
        &mut self,
        conn: &Arc<Connection>,
        slots: &[u16],
        keys_per_slot: u64,
        elements: Option<u64>,
        tallies: &mut BTreeMap<u16, Tally>,
    ) -> Result<(), NodesError> {
        let count = keys_per_slot.to_string();
        let list_keys = |slot: &u16| command(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), &count]);
        let replies = self.server.pipeline_on(conn, slots.iter().map(list_keys).collect()).await?;
        let mut keys: Vec<(u16, Vec<u8>)> = Vec::new();
        for (slot, reply) in slots.iter().zip(replies) {
            let names = reply.as_ref().ok().and_then(list).into_iter().flatten().filter_map(bytes);
            keys.extend(names.map(|name| (*slot, name.to_vec())));
        }
        let mut rest = keys.as_slice();
        let mut bytes_per_key = SAMPLED_BYTES_MAX;
        while !rest.is_empty() {
            // Size each pipeline by the keys of the previous one. The first assumes the largest keys.
            let length = usize::try_from(INSPECTED_BYTES_MAX / bytes_per_key.max(1)).unwrap_or(PIPELINE_SIZE);
            let keys;
            (keys, rest) = rest.split_at(length.min(PIPELINE_SIZE).min(rest.len()));
            let queries = keys.iter().map(|(_, name)| query_size(name, FIRST_SAMPLES));
            let mut replies = self.server.pipeline_on(conn, queries.collect()).await?;
            let sizes = replies.iter().flatten().filter_map(number);
            bytes_per_key = sizes.map(|bytes| bytes.min(SAMPLED_BYTES_MAX)).sum::<u64>() / keys.len() as u64;
            if let Some(elements) = elements {
                inspect_large_keys(self.server, conn, keys, elements, &mut replies).await?;
            }
            for ((slot, name), reply) in keys.iter().zip(&replies) {
                if let Some(bytes) = parse_size(reply)
                    && !is_exact(bytes, elements.unwrap_or(FIRST_SAMPLES))
                {
                    let key = InexactKey { conn: Arc::clone(conn), name: name.clone(), bytes };
                    self.inexact.entry(*slot).or_default().push(key);
                }
            }
            record_sizes(keys, &replies, tallies, &mut self.sample.largest);
        }
        Ok(())
    }

    /// Inspects all elements of the keys that have only an estimate, as long as the server's unexplained data could
    /// make one of them a big key. That blocks the server for longer than the other steps, so the keys with the fewest
    /// elements go first. The results so far are kept if the future is dropped.
    async fn find_hidden_big_keys(&mut self, big_key_bytes: u64) -> Result<(), NodesError> {
        let mut unexplained_bytes = estimate(&self.tallies, self.totals).unexplained.bytes;
        let mut keys = Vec::new();
        for (slot, inexact) in std::mem::take(&mut self.inexact) {
            keys.extend(inexact.into_iter().map(|key| (slot, key)));
        }
        if unexplained_bytes == 0 || keys.is_empty() {
            return Ok(());
        }
        let safe_bytes = safe_key_bytes(&keys[0].1.conn).await;
        let limit_bytes = big_key_bytes.min(safe_bytes.unwrap_or(u64::MAX));
        keys.sort_by_key(|(_, key)| key.bytes);
        for (slot, key) in keys {
            // The unexplained amount is itself an estimate, so half of the limit is suspicious enough.
            let may_be_big = key.bytes.saturating_add(unexplained_bytes) > limit_bytes / 2;
            if unexplained_bytes == 0 || key.bytes > limit_bytes || !may_be_big {
                continue;
            }
            let replies = self.server.pipeline_on(&key.conn, vec![query_size(&key.name, ALL_SAMPLES)]).await?;
            let Some(bytes) = replies.first().and_then(parse_size) else { continue };
            let tally = self.tallies.entry(slot).or_default();
            tally.measured_bytes = tally.measured_bytes.saturating_add(bytes).saturating_sub(key.bytes);
            unexplained_bytes = unexplained_bytes.saturating_sub(bytes.saturating_sub(key.bytes));
            self.sample.largest.push(describe_key(slot, &key.name, bytes));
            keep_largest(&mut self.sample.largest);
        }
        Ok(())
    }
}

/// Adds the `replies` to `MEMORY USAGE` for `keys` to the tallies of their slots, and to the `largest` keys.
fn record_sizes(
    keys: &[(u16, Vec<u8>)],
    replies: &[Reply],
    tallies: &mut BTreeMap<u16, Tally>,
    largest: &mut Vec<LargeKey>,
) {
    // `largest` is sorted and full if this entry exists, so only a larger key can enter it.
    let threshold_bytes = largest.get(LARGEST_MAX - 1).map_or(0, |key| key.bytes);
    for ((slot, name), reply) in keys.iter().zip(replies) {
        let tally = tallies.entry(*slot).or_default();
        tally.unmeasured_keys += u64::from(reply.is_err());
        // The key may have been deleted since it was listed.
        let Some(bytes) = parse_size(reply) else { continue };
        tally.measured_keys += 1;
        tally.measured_bytes = tally.measured_bytes.saturating_add(bytes);
        if bytes > threshold_bytes {
            largest.push(describe_key(*slot, name, bytes));
        }
    }
    keep_largest(largest);
}

fn parse_size(reply: &Reply) -> Option<u64> {
    number(reply.as_ref().ok()?)
}

fn describe_key(slot: u16, name: &[u8], bytes: u64) -> LargeKey {
    let prefix = &name[..name.len().min(NAME_MAX)];
    let more = if prefix.len() < name.len() { "…" } else { "" };
    LargeKey { slot, name: format!("{}{more}", prefix.escape_ascii()), bytes }
}

/// Measures the keys whose first measurement may be too low again with `elements` elements, and replaces their entries
/// in `sizes`.
async fn inspect_large_keys(
    server: &NodeClient<'_>,
    conn: &Connection,
    keys: &[(u16, Vec<u8>)],
    elements: u64,
    sizes: &mut [Reply],
) -> Result<(), NodesError> {
    let estimates = sizes.iter().map(|reply| parse_size(reply).unwrap_or(0));
    // No key is left out for its size, because `elements` limits the time that it takes.
    for group in group_inexact(estimates, u64::MAX, INSPECTED_BYTES_MAX) {
        let queries = group.iter().map(|index| query_size(&keys[*index].1, elements)).collect();
        for (index, reply) in group.into_iter().zip(server.pipeline_on(conn, queries).await?) {
            sizes[index] = reply;
        }
    }
    Ok(())
}

fn keep_largest(keys: &mut Vec<LargeKey>) {
    keys.sort_by(|a, b| (b.bytes, a.slot, &a.name).cmp(&(a.bytes, b.slot, &b.name)));
    // A key can be measured several times, with different results.
    let mut seen = BTreeSet::new();
    keys.retain(|key| seen.insert((key.slot, key.name.clone())));
    keys.truncate(LARGEST_MAX);
}

/// Returns a lower bound on the keys that a server holds in slots that it does not own. `owned` is the key count of all
/// of its own slots, which was read between the `INFO` replies `before` and `after`.
///
/// For example, `INFO` shows 1,000 keys both times, and the owned slots have 900. If 30 writes, expirations and
/// evictions happened in between, each may have removed a key before it was counted. At least 70 keys are then stray.
///
/// Redis 8.4 and later report no keys for a slot that they do not own, so those slots cannot be counted directly.
fn count_stray_keys(before: &str, owned: u64, after: &str) -> u64 {
    // After an atomic migration, Redis deletes the source's keys in the background. Those are not stray keys.
    if field(before, "cluster_slot_migration_active_trim_running") == Some("1") {
        return 0;
    }
    let increase = |name| {
        let value = |info| field(info, name)?.parse::<u64>().ok();
        value(after)?.checked_sub(value(before)?)
    };
    let counters = ["rdb_changes_since_last_save", "expired_keys", "evicted_keys"];
    // If a counter is missing, or a save has reset it, the only safe lower bound is 0.
    let Some(removed) = counters.into_iter().map(increase).sum::<Option<u64>>() else { return 0 };
    let total = |info| databases(info).values().sum::<u64>();
    total(before).min(total(after)).saturating_sub(owned).saturating_sub(removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_removals_are_not_stray_keys() {
        let info = |changes: u64, expired: u64| {
            format!(
                "rdb_changes_since_last_save:{changes}\r\nexpired_keys:{expired}\r\nevicted_keys:0\r\n\
                 db0:keys=90,expires=0\r\ndb2:keys=10,expires=0\r\n"
            )
        };
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(7, 1)), 40);
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(37, 5)), 6);
        assert_eq!(count_stray_keys(&info(7, 1), 100, &info(7, 1)), 0);
        // A snapshot has reset the change counter.
        assert_eq!(count_stray_keys(&info(7, 1), 60, &info(0, 1)), 0);
    }
}
