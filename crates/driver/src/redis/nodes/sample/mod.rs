//! Counts the keys in slots and estimates their sizes. Plans use the result to show how much data moves, and rollouts
//! to check that it fits into the target's memory.
//!
//! Measuring every key would take too long and slow the server down. For each server, the steps are:
//!
//! 1. Read the key count of each slot, and its size if the server reports one.
//! 2. Measure the first keys of some slots with `MEMORY USAGE`.
//! 3. Extrapolate, and compare the result with the server's used memory (see `sizes`).
//! 4. If they differ, or the caller's [`Effort`] is thorough, measure entire slots until a limit is reached.
//!
//! `Effort::Quick` skips step 4, `Estimate` takes it only if the sizes differ, and `Thorough` always takes it.
//!
//! For example, a server reports 1,000 MB of data, but its sampled keys extrapolate to only 600 MB. The other 400 MB
//! are *unexplained*. They could be one huge key in a slot that is about to move, so step 4 looks for them. What
//! remains unexplained is reported beside the slot sizes, and the memory check of a move allows for it.

mod sampler;
mod stray_bound;

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_core::domain::{Address, Sample, Slot, SlotSet, Topology};
use tokio::time::timeout;

use self::sampler::{Sampler, keep_largest};
use super::client::NodeClient;
use super::sizes::{bound_hidden_data, estimate};
use super::{CONCURRENCY, Servers};
use crate::memory::Effort;
use crate::nodes::NodesError;
use crate::redis::conn::pool::ConnectionPool;

/// The time limit for counting and sampling the keys of one server.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(4);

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
