//! Limits on the health of nodes that make a rollout wait.
//!
//! Applications keep running during a rollout. To spare servers that are already under strain, the rollout begins no
//! move while the source or the target exceeds one of these limits.

use serde::{Deserialize, Serialize};

use crate::domain::{Invalid, format_millis};

/// No slot move begins while its source or target shard exceeds one of these limits. `None` disables a limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BackoffLimits {
    /// Maximum time that a primary takes to reply to the leader, from 1 ms to 2 s.
    pub node_latency_ms: Option<u64>,
    /// Maximum memory usage of the target primary, in percent (`1..=100`) of its `maxmemory`. If `maxmemory` is not
    /// set, the percentage refers to the host's memory.
    pub target_memory_percent: Option<u32>,
    /// Maximum difference between the replication offsets of a primary and its replicas.
    pub replica_lag_bytes: Option<u64>,
}

impl BackoffLimits {
    /// All limits disabled.
    pub const NONE: Self = Self { node_latency_ms: None, target_memory_percent: None, replica_lag_bytes: None };
    /// The largest allowed value of `node_latency_ms`. A node that takes longer to reply counts as unresponsive.
    pub const LATENCY_MS_MAX: u64 = 2_000;

    /// Checks the bounds of every field.
    ///
    /// # Errors
    /// Returns [`Invalid`] for the first field that is out of range.
    pub fn validate(&self) -> Result<(), Invalid> {
        if let Some(ms) = self.node_latency_ms.filter(|ms| !(1..=Self::LATENCY_MS_MAX).contains(ms)) {
            return Err(Invalid::new("max_node_latency", format!("{} is not between 1ms and 2s", format_millis(ms))));
        }
        if let Some(percent) = self.target_memory_percent.filter(|percent| !(1..=100).contains(percent)) {
            return Err(Invalid::new("max_target_memory_percent", format!("{percent} is not in 1..=100")));
        }
        Ok(())
    }
}
