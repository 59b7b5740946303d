//! Counts the keys in slots and samples their sizes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_core::domain::{Address, LargeKey, Sample, Slot, SlotSet, Topology};
use tokio::time::timeout;

use super::client::NodeClient;
use super::slot_stats::slot_stats;
use super::{CONCURRENCY, Servers};
use crate::nodes::NodesError;
use crate::redis::conn::connection::Connection;
use crate::redis::conn::reply::{bytes, command, field, list, number, text};
use crate::redis::info::databases;

/// The time limit for counting and sampling the keys of one server.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(4);
/// Commands per pipeline.
const PIPELINE_SIZE: usize = 512;
/// The maximum numbers of keys and slots sampled per server.
const KEYS_MAX: usize = 2_000;
const SLOTS_MAX: usize = 512;
/// The number of collection elements that `MEMORY USAGE` inspects.
const MEMORY_SAMPLES: &str = "5";
/// The number of largest keys to report, and the maximum length of their names in bytes.
const LARGEST_MAX: usize = 16;
const NAME_MAX: usize = 64;

/// The count and total bytes of the measured keys, by slot.
type Sizes = BTreeMap<u16, (u64, u64)>;

/// Counts the keys in `slots` and samples their sizes, on the primaries that own the slots according to the slot table.
pub(super) async fn sample(servers: &Servers, topology: &Topology, slots: &SlotSet) -> Sample {
    let mut requests = Vec::new();
    for shard in &topology.shards {
        let owned: Vec<Slot> = slots.iter().filter(|slot| topology.table.owner(*slot) == Some(&shard.id)).collect();
        if !owned.is_empty() {
            let is_complete = owned.len() == topology.table.count_of(&shard.id) as usize;
            requests.push((shard.id.clone(), Address::from(&shard.primary), owned, is_complete));
        }
    }
    let queries = requests.into_iter().map(|(shard, address, slots, is_complete)| async move {
        let sampled = timeout(SAMPLE_TIMEOUT, sample_node(&servers.client(&address), &slots, is_complete)).await;
        let timed_out =
            || Err(NodesError::Unavailable(format!("sampling {address} timed out after {SAMPLE_TIMEOUT:?}")));
        let (mut sample, stray_keys) = sampled.unwrap_or_else(|_| timed_out()).map_err(|error| error.to_string())?;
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

/// Samples `slots` on one server. `is_complete` means that the server owns no other slots.
async fn sample_node(server: &NodeClient<'_>, slots: &[Slot], is_complete: bool) -> Result<(Sample, u64), NodesError> {
    let mut sample = Sample::default();
    let info = read_info(server).await?;
    let stats = slot_stats(server, slots).await?;
    sample.keys = stats.iter().map(|(slot, stats)| (*slot, stats.keys)).collect();
    sample.slot_busy_us = stats.iter().filter_map(|(slot, stats)| Some((*slot, stats.busy_us?))).collect();
    let stray_keys = if is_complete && stats.len() == slots.len() {
        count_stray_keys(&info, sample.keys.values().sum(), &read_info(server).await?)
    } else {
        0
    };
    let non_empty: Vec<u16> = sample.keys.iter().filter(|(_, keys)| **keys > 0).map(|(slot, _)| *slot).collect();
    let mut databases = databases(&info);
    if databases.is_empty() {
        databases.insert(0, 1);
    }
    let total = databases.values().sum::<u64>().max(1);
    let mut sizes = Sizes::new();
    for (database, keys) in databases {
        // Give each database its share of the sample, and spread that share evenly over the slots.
        let share = |max: usize| usize::try_from(keys * max as u64 / total).unwrap_or(max).max(1);
        let step = non_empty.len().div_ceil(share(SLOTS_MAX)).max(1);
        let chosen: Vec<u16> = non_empty.iter().copied().step_by(step).collect();
        let keys_per_slot = (share(KEYS_MAX) / chosen.len().max(1)).max(1).to_string();
        let conn = match database {
            0 => server.link().await?,
            other => Arc::new(server.connect_to_database(other).await?),
        };
        for slots in chosen.chunks(PIPELINE_SIZE) {
            let names = |slot: &u16| command(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), &keys_per_slot]);
            let replies = server.pipeline_on(&conn, slots.iter().map(names).collect()).await?;
            let mut keys: Vec<(u16, Vec<u8>)> = Vec::new();
            for (slot, reply) in slots.iter().zip(replies) {
                let names = reply.ok();
                let names = names.as_ref().and_then(list).into_iter().flatten().filter_map(bytes);
                keys.extend(names.map(|name| (*slot, name.to_vec())));
            }
            measure(server, &conn, &keys, &mut sample, &mut sizes).await?;
        }
    }
    keep_largest(&mut sample.largest);
    let used_bytes = field(&info, "used_memory").and_then(|bytes| bytes.parse().ok());
    sample.slot_bytes = estimate_slot_bytes(&sample.keys, &sizes, used_bytes.unwrap_or(u64::MAX));
    // Prefer the server's exact sizes to the estimates.
    sample.slot_bytes.extend(stats.iter().filter_map(|(slot, stats)| Some((*slot, stats.bytes?))));
    Ok((sample, stray_keys))
}

async fn read_info(server: &NodeClient<'_>) -> Result<String, NodesError> {
    let reply = server.pipeline(vec![command(&["INFO"])]).await?.pop().and_then(Result::ok);
    Ok(reply.as_ref().and_then(text).unwrap_or_default().to_owned())
}

/// Returns a lower bound on the keys that a server holds in slots that it does not own. `owned` is the key count of all
/// of its own slots, which was read between the `INFO` replies `before` and `after`.
///
/// Redis 8.4 and later report no keys for a slot that they do not own, so those slots cannot be counted directly.
fn count_stray_keys(before: &str, owned: u64, after: &str) -> u64 {
    // Redis is still deleting the keys of slots that it has handed over.
    if field(before, "cluster_slot_migration_active_trim_running") == Some("1") {
        return 0;
    }
    let increase = |name| {
        let value = |info| field(info, name)?.parse::<u64>().ok();
        value(after)?.checked_sub(value(before)?)
    };
    let counters = ["rdb_changes_since_last_save", "expired_keys", "evicted_keys"];
    let Some(removed) = counters.into_iter().map(increase).sum::<Option<u64>>() else { return 0 };
    let total = |info| databases(info).values().sum::<u64>();
    total(before).min(total(after)).saturating_sub(owned).saturating_sub(removed)
}

/// Estimates each slot's size in bytes as its key count times its mean key size. For a slot that was not sampled, uses
/// the mean of all keys sampled on the server. One large key in the sample can inflate a mean many times, so the
/// estimates are scaled down to a total of at most `used_bytes`.
fn estimate_slot_bytes(keys: &BTreeMap<u16, u64>, sizes: &Sizes, used_bytes: u64) -> BTreeMap<u16, u64> {
    let scale = |value: u64, numerator: u64, denominator: u64| {
        u64::try_from(u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1))).unwrap_or(u64::MAX)
    };
    let all = sizes.values().fold((0, 0_u64), |sum, slot| (sum.0 + slot.0, sum.1.saturating_add(slot.1)));
    let estimate = |(slot, keys): (&u16, &u64)| {
        let (measured, bytes) = sizes.get(slot).copied().unwrap_or(all);
        (measured > 0 || *keys == 0).then(|| (*slot, scale(*keys, bytes, measured)))
    };
    let estimates: BTreeMap<u16, u64> = keys.iter().filter_map(estimate).collect();
    let total = estimates.values().copied().fold(0, u64::saturating_add);
    estimates.into_iter().map(|(slot, bytes)| (slot, scale(bytes, used_bytes.min(total), total))).collect()
}

async fn measure(
    server: &NodeClient<'_>,
    conn: &Connection,
    keys: &[(u16, Vec<u8>)],
    sample: &mut Sample,
    sizes: &mut Sizes,
) -> Result<(), NodesError> {
    for keys in keys.chunks(PIPELINE_SIZE) {
        let size = |(_, name): &(u16, Vec<u8>)| {
            let mut usage = command(&["MEMORY", "USAGE"]);
            usage.arg(name.as_slice()).arg("SAMPLES").arg(MEMORY_SAMPLES);
            usage
        };
        let replies = server.pipeline_on(conn, keys.iter().map(size).collect()).await?;
        for ((slot, name), reply) in keys.iter().zip(replies) {
            // The key may have been deleted since it was listed.
            let Some(bytes) = reply.ok().as_ref().and_then(number) else { continue };
            let totals = sizes.entry(*slot).or_default();
            *totals = (totals.0 + 1, totals.1 + bytes);
            sample.measured += 1;
            let prefix = &name[..name.len().min(NAME_MAX)];
            let more = if prefix.len() < name.len() { "…" } else { "" };
            sample.largest.push(LargeKey { slot: *slot, name: format!("{}{more}", prefix.escape_ascii()), bytes });
        }
        keep_largest(&mut sample.largest);
    }
    Ok(())
}

fn keep_largest(keys: &mut Vec<LargeKey>) {
    keys.sort_by(|a, b| (b.bytes, a.slot, &a.name).cmp(&(a.bytes, b.slot, &b.name)));
    keys.truncate(LARGEST_MAX);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimates_never_exceed_the_used_memory() {
        let keys = [(1, 30_000), (2, 10_000), (3, 0)].into();
        // Ten keys of slot 1 were measured, and have a mean size of 500,000 bytes.
        let sizes = [(1, (10, 5_000_000))].into();
        assert_eq!(
            estimate_slot_bytes(&keys, &sizes, u64::MAX),
            [(1, 15_000_000_000), (2, 5_000_000_000), (3, 0)].into()
        );
        assert_eq!(estimate_slot_bytes(&keys, &sizes, 8_000_000), [(1, 6_000_000), (2, 2_000_000), (3, 0)].into());
    }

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
