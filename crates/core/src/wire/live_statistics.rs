//! The keys, bytes and operations of each slot, as the controller has collected them from the data nodes.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use super::timestamp::Timestamp;
use crate::domain::Slot;

/// Per-slot statistics collected from the primaries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LiveStatisticsView {
    /// Measurement time.
    #[cfg_attr(feature = "openapi", schema(value_type = String, format = DateTime))]
    pub taken_at: Timestamp,
    /// Assigned slots in ascending order.
    #[cfg_attr(feature = "openapi", schema(max_items = 16384))]
    pub slots: Vec<LiveSlotView>,
}

/// The measured metrics of one slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LiveSlotView {
    /// Slot number.
    #[cfg_attr(feature = "openapi", schema(value_type = u16, maximum = 16383))]
    pub slot: Slot,
    /// Number of keys.
    pub keys: u64,
    /// Memory usage, reported by the node or estimated by sampling keys. Omitted if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// CPU time in microseconds: with `recent`, during the measurement, and otherwise since the server started. Omitted
    /// unless the node has `cluster-slot-stats-enabled` set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub busy_us: Option<u64>,
}
