//! Measures the keys of one server with `MEMORY USAGE`, in pipelines that each block it for about a millisecond.
//!
//! [`Sampler::start`] counts the keys of each slot, and measures the first keys of some. [`Sampler::measure_further`]
//! then measures entire slots. A [`Tally`] has a slot's number of measured keys, their bytes, and its number of
//! unmeasured keys.

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{LargeKey, Sample, Slot};

use super::stray_bound::count_stray_keys;
use crate::memory::Effort;
use crate::nodes::NodesError;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::error::Reply;
use crate::redis::conn::reply::{bytes, command, list, number};
use crate::redis::info::{Info, databases};
use crate::redis::memory::{count_expiring_keys, parse_data_bytes};
use crate::redis::nodes::client::NodeClient;
use crate::redis::nodes::memory::read_info;
use crate::redis::nodes::sizes::{Tally, Totals};
use crate::redis::nodes::slot_stats::slot_stats;

/// Commands per pipeline.
const PIPELINE_SIZE: usize = 512;
/// The maximum number of keys in the first sample of a server.
const KEYS_MAX: u64 = 2_000;
/// The maximum number of slots from which those keys come.
const SLOTS_MAX: u64 = 512;
/// Replaces [`KEYS_MAX`] for `Quick`, which must be cheap, and for `Thorough`, which measures the keys again later.
/// This is about one key per sampled slot.
const FEW_KEYS_MAX: u64 = SLOTS_MAX;
/// The number of collection elements that `MEMORY USAGE` inspects.
const MEMORY_SAMPLES: &str = "128";
/// `MEMORY USAGE` is exact up to this size: such a key has at most [`MEMORY_SAMPLES`] elements, or is one allocation.
const EXACT_BYTES_MAX: u64 = 2 << 10;
/// The estimated bytes that one pipeline inspects, which takes a server about a millisecond.
const INSPECTED_BYTES_MAX: u64 = 256 << 10;
/// A key counts with at most this size towards [`INSPECTED_BYTES_MAX`], because the server inspects only
/// [`MEMORY_SAMPLES`] of its elements.
const SAMPLED_BYTES_MAX: u64 = 4 << 10;
/// The most keys that one pipeline lists, which also takes about a millisecond.
const LISTED_KEYS_MAX: u64 = 4_000;
/// The number of largest keys to report.
const LARGEST_MAX: usize = 16;
/// The maximum length of a reported key name, in bytes.
const NAME_MAX: usize = 64;

impl Effort {
    /// Returns the count for `CLUSTER GETKEYSINSLOT` and the `SAMPLES` for `MEMORY USAGE` for entire slots. Neither
    /// command can resume where it stopped, so higher limits block the server for longer. Only the thorough check,
    /// which prevents evictions, may block it for some milliseconds.
    const fn command_limits(self) -> (u64, &'static str) {
        match self {
            Self::Quick | Self::Estimate => (LISTED_KEYS_MAX, "6000"),
            Self::Thorough => (10_000, "50000"),
        }
    }
}

/// The measurements of one server.
pub(super) struct Sampler<'a> {
    server: &'a NodeClient<'a>,
    /// A connection to each database that has keys.
    connections: Vec<Arc<Connection>>,
    /// The measurements of each requested slot.
    pub(super) tallies: BTreeMap<u16, Tally>,
    /// The slots whose size the server reports in `CLUSTER SLOT-STATS`, which Redis does with
    /// `cluster-slot-stats-enabled yes`.
    pub(super) reported: BTreeMap<u16, Tally>,
    /// The server's memory and key counts from `INFO`.
    pub(super) totals: Totals,
    /// The result so far, without the slot sizes.
    pub(super) sample: Sample,
    pub(super) stray_keys: u64,
}

impl<'a> Sampler<'a> {
    /// Counts the keys of `slots`, and takes the first sample.
    pub(super) async fn start(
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
        let mut sampler =
            Self { server, connections: Vec::new(), tallies: BTreeMap::new(), reported, totals, sample, stray_keys };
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
    pub(super) async fn measure_further(&mut self, keys_max: u64, effort: Effort) -> Result<(), NodesError> {
        let (keys_per_slot, elements) = effort.command_limits();
        for slots in self.group_slots(keys_max, keys_per_slot) {
            let mut tallies = BTreeMap::new();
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
        conn: &Connection,
        slots: &[u16],
        keys_per_slot: u64,
        elements: Option<&str>,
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
            let queries = keys.iter().map(|(_, name)| query_size(name, MEMORY_SAMPLES));
            let mut replies = self.server.pipeline_on(conn, queries.collect()).await?;
            let sizes = replies.iter().flatten().filter_map(number);
            bytes_per_key = sizes.map(|bytes| bytes.min(SAMPLED_BYTES_MAX)).sum::<u64>() / keys.len() as u64;
            if let Some(elements) = elements {
                inspect_large_keys(self.server, conn, keys, elements, &mut replies).await?;
            }
            record_sizes(keys, replies, tallies, &mut self.sample.largest);
        }
        Ok(())
    }
}

/// Adds the `replies` to `MEMORY USAGE` for `keys` to the tallies of their slots, and to the `largest` keys.
fn record_sizes(
    keys: &[(u16, Vec<u8>)],
    replies: Vec<Reply>,
    tallies: &mut BTreeMap<u16, Tally>,
    largest: &mut Vec<LargeKey>,
) {
    // `largest` is sorted and full if this entry exists, so only a larger key can enter it.
    let threshold_bytes = largest.get(LARGEST_MAX - 1).map_or(0, |key| key.bytes);
    for ((slot, name), reply) in keys.iter().zip(replies) {
        let tally = tallies.entry(*slot).or_default();
        tally.unmeasured_keys += u64::from(reply.is_err());
        // The key may have been deleted since it was listed.
        let Some(bytes) = reply.ok().as_ref().and_then(number) else { continue };
        tally.measured_keys += 1;
        tally.measured_bytes = tally.measured_bytes.saturating_add(bytes);
        if bytes > threshold_bytes {
            let prefix = &name[..name.len().min(NAME_MAX)];
            let more = if prefix.len() < name.len() { "…" } else { "" };
            largest.push(LargeKey { slot: *slot, name: format!("{}{more}", prefix.escape_ascii()), bytes });
        }
    }
    keep_largest(largest);
}

fn query_size(name: &[u8], elements: &str) -> redis::Cmd {
    let mut usage = command(&["MEMORY", "USAGE"]);
    usage.arg(name).arg("SAMPLES").arg(elements);
    usage
}

/// Measures each key above [`EXACT_BYTES_MAX`] again with `elements` elements, and replaces its entry in `sizes`. The
/// first measurement extrapolates from [`MEMORY_SAMPLES`] elements, and can miss a few large ones in a collection.
async fn inspect_large_keys(
    server: &NodeClient<'_>,
    conn: &Connection,
    keys: &[(u16, Vec<u8>)],
    elements: &str,
    sizes: &mut [Reply],
) -> Result<(), NodesError> {
    let mut batch = Vec::new();
    let mut batch_bytes = 0_u64;
    for index in 0..sizes.len() {
        if let Some(bytes) = sizes[index].as_ref().ok().and_then(number).filter(|bytes| *bytes > EXACT_BYTES_MAX) {
            batch.push(index);
            batch_bytes = batch_bytes.saturating_add(bytes);
        }
        let is_last = index + 1 == sizes.len();
        if batch_bytes >= INSPECTED_BYTES_MAX || (is_last && !batch.is_empty()) {
            let queries = batch.iter().map(|index| query_size(&keys[*index].1, elements)).collect();
            let replies = server.pipeline_on(conn, queries).await?;
            for (index, reply) in std::mem::take(&mut batch).into_iter().zip(replies) {
                sizes[index] = reply;
            }
            batch_bytes = 0;
        }
    }
    Ok(())
}

pub(super) fn keep_largest(keys: &mut Vec<LargeKey>) {
    keys.sort_by(|a, b| (b.bytes, a.slot, &a.name).cmp(&(a.bytes, b.slot, &b.name)));
    keys.dedup();
    keys.truncate(LARGEST_MAX);
}
