//! The section of the JSON plan document that says how fast the plan may be executed.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Limits, Pace, Window};
#[cfg(feature = "openapi")]
use crate::wire::schema;

/// Concurrency and rate limits of a rollout.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LimitsView {
    /// Maximum concurrent actions per source shard.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_source: u32,
    /// Maximum concurrent actions per target shard.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub moves_per_target: u32,
    /// Maximum slots per action.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1024))]
    pub slots_per_move: u32,
    /// Slot rate limit across all actions. `null` means unlimited.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 1_000_000))]
    pub slots_per_second: Option<u32>,
    /// Byte rate limit across all actions. `null` means unlimited.
    #[cfg_attr(feature = "openapi", schema(minimum = 1))]
    pub bytes_per_second: Option<u64>,
    /// With the `cache` driver, how long a slot range stays in the topology's `moving` list after its owner changes.
    /// During this time, clients can fetch missing values from the previous owner. At most `1d`.
    #[serde(rename = "overlap", with = "crate::wire::duration")]
    #[cfg_attr(feature = "openapi", schema(value_type = schema::DurationText))]
    pub overlap_ms: u64,
    /// The size of the batches of a classic migration. With `fast`, a failover of a target can lose keys.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::pace))]
    pub pace: Pace,
    /// Weekly UTC time windows in which actions may start. An empty list allows any time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<schema::WindowText>, inline, max_items = 32))]
    pub windows: Vec<Window>,
}

impl From<&Limits> for LimitsView {
    fn from(limits: &Limits) -> Self {
        Self {
            moves_per_source: limits.moves_per_source,
            moves_per_target: limits.moves_per_target,
            slots_per_move: limits.slots_per_move,
            slots_per_second: limits.slots_per_second,
            bytes_per_second: limits.bytes_per_second,
            overlap_ms: limits.overlap_ms,
            pace: limits.pace,
            windows: limits.windows.clone(),
        }
    }
}
