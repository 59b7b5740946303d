//! Reads the number of keys, the memory use and the CPU time of each slot from the primaries of a Redis cluster.
//!
//! Users view these statistics through the API, and a rebalance by load plans with them. The driver returns them as a
//! `Sample`. Sizes can be estimates from a few sampled keys, and only newer servers report CPU times, so a rebalance
//! first checks that the sample has what it needs.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{ClusterName, Instant, Rejection, Sample, Slot, SlotSet, Topology, ranges_of};
use slotkeeper_driver::NodeAdmin;
use tokio::time::sleep;

use crate::controller::{Cluster, ControlError, NodeQueries};

/// How long the recent CPU time of the slots is measured.
const RECENT_WINDOW: Duration = Duration::from_secs(2);

/// Statistics for all assigned slots.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct LiveSlotStats {
    /// When the measurement started.
    pub taken_at: Instant,
    /// One entry per slot, in ascending order.
    pub slots: Vec<SlotStats>,
}

/// Statistics for one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotStats {
    /// The slot.
    pub slot: Slot,
    /// Number of keys.
    pub keys: u64,
    /// Memory use in bytes, reported by the node or estimated from sampled keys. `None` if neither is available.
    pub bytes: Option<u64>,
    /// CPU time in microseconds, if the node tracks it.
    pub busy_us: Option<u64>,
}

impl NodeQueries<'_> {
    /// Queries a cluster's primaries for per-slot statistics. CPU times are cumulative unless `recent` is set.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] if a shard does not respond, and a conflict if the driver does not query
    /// nodes.
    pub(super) async fn measure(self, cluster: &ClusterName, recent: bool) -> Result<LiveSlotStats, ControlError> {
        let current = self.controller.cluster(cluster)?;
        let inspector = self.require_inspector(&current)?;
        let taken_at = self.controller.now();
        let sample = sample_all(inspector.nodes(), &current, recent).await;
        if !sample.errors.is_empty() {
            return Err(ControlError::Unavailable(sample.errors.join("; ")));
        }
        let uncounted = assigned_slots(&current).filter(|slot| !sample.keys.contains_key(&slot.get()));
        if let [first, ..] = ranges_of(uncounted).as_slice() {
            let reason =
                format!("the nodes returned no key counts for some slots, including {first}; check the cluster");
            return Err(ControlError::Unavailable(reason));
        }
        Ok(LiveSlotStats { taken_at, slots: list_slot_stats(&sample) })
    }
}

fn assigned_slots(cluster: &Cluster) -> impl Iterator<Item = Slot> {
    Slot::all().filter(|slot| cluster.table.owner(*slot).is_some())
}

/// Samples all assigned slots. With `recent`, the CPU times cover only [`RECENT_WINDOW`].
pub(super) async fn sample_all(nodes: &dyn NodeAdmin, cluster: &Cluster, recent: bool) -> Sample {
    let topology = cluster.topology();
    let slots: SlotSet = assigned_slots(cluster).collect();
    if !recent {
        return nodes.sample(&topology, &slots).await;
    }
    // Measure first, because a server counts the sampling of a key as load on its slot.
    let slot_busy_us = measure_recent_busy_us(nodes, &topology).await;
    Sample { slot_busy_us, ..nodes.sample(&topology, &slots).await }
}

/// Returns the CPU time that each slot uses during [`RECENT_WINDOW`]. Does not wait if no server reports CPU times.
async fn measure_recent_busy_us(nodes: &dyn NodeAdmin, topology: &Topology) -> BTreeMap<u16, u64> {
    let mut recent = BTreeMap::new();
    let before = nodes.read_busy_us(topology).await;
    if before.is_empty() {
        return recent;
    }
    sleep(RECENT_WINDOW).await;
    for (slot, total_us) in nodes.read_busy_us(topology).await {
        let Some(&earlier_us) = before.get(&slot) else { continue };
        // A counter that has decreased was reset, so all of its value is recent.
        recent.insert(slot, total_us.checked_sub(earlier_us).unwrap_or(total_us));
    }
    recent
}

/// Fails unless every shard was sampled and every slot has a size.
pub(super) fn require_sizes(sample: &Sample) -> Result<(), ControlError> {
    if !sample.errors.is_empty() {
        return Err(ControlError::NodeUnreachable(format!("cannot sample the slots: {}", sample.errors.join("; "))));
    }
    let Some(slot) = sample.keys.keys().find(|slot| !sample.slot_bytes.contains_key(slot)) else { return Ok(()) };
    Err(Rejection::conflict(format!(
        "cannot measure the keys of slot {slot}: allow MEMORY USAGE, or provide statistics"
    ))
    .into())
}

/// Fails unless every slot has a CPU time.
pub(super) fn require_busy_times(sample: &Sample) -> Result<(), ControlError> {
    let missing = sample.keys.keys().filter(|slot| !sample.slot_busy_us.contains_key(slot));
    let missing = ranges_of(missing.map(|slot| Slot::at(usize::from(*slot))));
    let Some(first) = missing.first() else { return Ok(()) };
    Err(Rejection::conflict(format!(
        "cannot balance ops: the servers report no CPU time for slots {first}; set cluster-slot-stats-enabled to yes \
         (Valkey 8) or cpu (Redis 8.2) on each server, or provide statistics"
    ))
    .into())
}

fn list_slot_stats(sample: &Sample) -> Vec<SlotStats> {
    let convert = |(slot, keys): (&u16, &u64)| SlotStats {
        slot: Slot::at(usize::from(*slot)),
        keys: *keys,
        bytes: sample.slot_bytes.get(slot).copied(),
        busy_us: sample.slot_busy_us.get(slot).copied(),
    };
    sample.keys.iter().map(convert).collect()
}
