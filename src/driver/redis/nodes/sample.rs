//! Counts the keys in slots and samples their sizes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use tokio::time::timeout;

use super::client::NodeClient;
use super::slot_stats::slot_stats;
use super::{CONCURRENCY, Servers};
use crate::domain::{Address, Slot, SlotSet, Topology};
use crate::driver::nodes::{LargeKey, NodesError, Sample};
use crate::driver::redis::conn::reply::{bytes, command, list, number};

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
    let mut requests: Vec<(Address, Vec<Slot>)> = Vec::new();
    for shard in &topology.shards {
        let owned: Vec<Slot> = slots.iter().filter(|slot| topology.table.owner(*slot) == Some(&shard.id)).collect();
        if !owned.is_empty() {
            requests.push((Address::from(&shard.primary), owned));
        }
    }
    let queries = requests.into_iter().map(|(address, slots)| async move {
        let sampled = timeout(SAMPLE_TIMEOUT, sample_node(&servers.client(&address), &slots)).await;
        let timed_out =
            || Err(NodesError::Unavailable(format!("sampling {address} timed out after {SAMPLE_TIMEOUT:?}")));
        sampled.unwrap_or_else(|_| timed_out()).map_err(|error| error.to_string())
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
                sample.bytes += partial.bytes;
                sample.largest.extend(partial.largest);
            }
            Err(reason) => sample.errors.push(reason),
        }
    }
    keep_largest(&mut sample.largest);
    sample.errors.sort();
    sample
}

async fn sample_node(server: &NodeClient<'_>, slots: &[Slot]) -> Result<Sample, NodesError> {
    let mut sample = Sample::default();
    let stats = slot_stats(server, slots).await?;
    sample.keys = stats.iter().map(|(slot, stats)| (*slot, stats.keys)).collect();
    sample.slot_busy_us = stats.iter().filter_map(|(slot, stats)| Some((*slot, stats.busy_us?))).collect();
    let non_empty: Vec<u16> = sample.keys.iter().filter(|(_, keys)| **keys > 0).map(|(slot, _)| *slot).collect();
    // Spread the sample evenly over the slots.
    let step = non_empty.len().div_ceil(SLOTS_MAX).max(1);
    let chosen: Vec<u16> = non_empty.into_iter().step_by(step).collect();
    let mut sizes = Sizes::new();
    let keys_per_slot = (KEYS_MAX / chosen.len().max(1)).max(1).to_string();
    for slots in chosen.chunks(PIPELINE_SIZE) {
        let names = |slot: &u16| command(&["CLUSTER", "GETKEYSINSLOT", &slot.to_string(), &keys_per_slot]);
        let replies = server.pipeline(slots.iter().map(names).collect()).await?;
        let mut keys: Vec<(u16, Vec<u8>)> = Vec::new();
        for (slot, reply) in slots.iter().zip(replies) {
            let names = reply.ok();
            let names = names.as_ref().and_then(list).into_iter().flatten().filter_map(bytes);
            keys.extend(names.map(|name| (*slot, name.to_vec())));
        }
        measure(server, &keys, &mut sample, &mut sizes).await?;
    }
    keep_largest(&mut sample.largest);
    sample.slot_bytes = slot_bytes(&sample, &sizes);
    // Prefer the server's exact sizes to the estimates.
    sample.slot_bytes.extend(stats.iter().filter_map(|(slot, stats)| Some((*slot, stats.bytes?))));
    Ok(sample)
}

/// Estimates each slot's size in bytes as its key count times its mean key size. For a slot that was not sampled, uses
/// the mean of all keys sampled on the server.
fn slot_bytes(sample: &Sample, sizes: &Sizes) -> BTreeMap<u16, u64> {
    let all = (sample.measured, sample.bytes);
    let estimate = |(slot, keys): (&u16, &u64)| {
        let (measured, bytes) = sizes.get(slot).copied().unwrap_or(all);
        let bytes = u128::from(*keys) * u128::from(bytes) / u128::from(measured.max(1));
        (measured > 0 || *keys == 0).then(|| (*slot, u64::try_from(bytes).unwrap_or(u64::MAX)))
    };
    sample.keys.iter().filter_map(estimate).collect()
}

async fn measure(
    server: &NodeClient<'_>,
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
        let replies = server.pipeline(keys.iter().map(size).collect()).await?;
        for ((slot, name), reply) in keys.iter().zip(replies) {
            // The key may have been deleted since it was listed.
            let Some(bytes) = reply.ok().as_ref().and_then(number) else { continue };
            let totals = sizes.entry(*slot).or_default();
            *totals = (totals.0 + 1, totals.1 + bytes);
            sample.measured += 1;
            sample.bytes += bytes;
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
