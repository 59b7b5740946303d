//! Reads live per-slot statistics from the nodes.

use slotkeeper_core::domain::{ClusterName, Instant, Sample, Slot, SlotSet, ranges_of};

use crate::controller::{ControlError, Controller};

/// Statistics for all assigned slots.
#[derive(Clone, Debug)]
pub struct LiveSlotStats {
    /// When the measurement started.
    pub taken_at: Instant,
    /// One entry per slot, in ascending order.
    pub slots: Vec<SlotStats>,
}

/// Statistics for one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotStats {
    /// The slot.
    pub slot: Slot,
    /// Number of keys.
    pub keys: u64,
    /// Memory use in bytes, reported by the node or estimated from sampled keys. `None` if neither is available.
    pub bytes: Option<u64>,
    /// Cumulative CPU time in microseconds, if the node tracks it.
    pub busy_us: Option<u64>,
}

impl Controller {
    /// Queries a cluster's primaries for per-slot statistics.
    ///
    /// # Errors
    /// Returns [`ControlError::Unavailable`] if a shard does not respond, and a conflict if the driver does not query
    /// nodes.
    pub async fn measure(&self, cluster: &ClusterName) -> Result<LiveSlotStats, ControlError> {
        let current = self.cluster(cluster)?;
        let inspector = self.require_inspector(&current)?;
        let owned: SlotSet = Slot::all().filter(|slot| current.table.owner(*slot).is_some()).collect();
        let taken_at = self.now();
        let sample = inspector.nodes().sample(&current.topology(), &owned).await;
        if !sample.errors.is_empty() {
            return Err(ControlError::Unavailable(sample.errors.join("; ")));
        }
        let uncounted = owned.iter().filter(|slot| !sample.keys.contains_key(&slot.get()));
        if let [first, ..] = ranges_of(uncounted).as_slice() {
            let reason =
                format!("the nodes returned no key counts for some slots, including {first}: run `cluster check`");
            return Err(ControlError::Unavailable(reason));
        }
        Ok(LiveSlotStats { taken_at, slots: slots(&sample) })
    }
}

fn slots(sample: &Sample) -> Vec<SlotStats> {
    let convert = |(slot, keys): (&u16, &u64)| SlotStats {
        slot: Slot::at(usize::from(*slot)),
        keys: *keys,
        bytes: sample.slot_bytes.get(slot).copied(),
        busy_us: sample.slot_busy_us.get(slot).copied(),
    };
    sample.keys.iter().map(convert).collect()
}
