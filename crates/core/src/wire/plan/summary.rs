//! The main figures in the JSON plan document, and the proof of how many slots any plan for its goal must move.
//!
//! The doc comments of the JSON types become descriptions in the `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Band, Certificate, PlanBody, ShardId};

/// Summary statistics of a plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SummaryView {
    /// Number of slots that change owner.
    pub slots: u32,
    /// Number of previously unassigned slots that get an owner.
    #[serde(default)]
    pub assigned: u32,
    /// Number of contiguous slot ranges before the plan.
    pub ranges_before: u32,
    /// Number of contiguous slot ranges after the plan.
    pub ranges_after: u32,
    /// No plan can reach this goal with fewer slot moves. If `load.hot` lists slots that are too busy for any shard,
    /// the bound applies only to plans that put those slots on the same shards as this plan does.
    pub lower_bound: u32,
    /// Whether the plan reaches its goal and `slots` equals `lower_bound`.
    pub minimal: bool,
    /// Number of waves. A wave is a group of actions that may run concurrently.
    pub waves: u32,
    /// Lower bound on the number of waves for these actions and limits.
    pub waves_lower_bound: u32,
    /// Estimated number of keys to move, if known.
    pub keys_est: Option<u64>,
    /// Estimated number of bytes to move, if known.
    pub bytes_est: Option<u64>,
    /// Estimated duration in seconds, as `[min, max]`, if known.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<Vec<u64>>))]
    pub eta_seconds: Option<(u64, u64)>,
    /// Largest difference between any shard's slot count and its weighted share of the slots.
    pub worst_deviation: DeviationView,
}

impl From<&PlanBody> for SummaryView {
    fn from(body: &PlanBody) -> Self {
        let summary = &body.summary;
        Self {
            slots: summary.slots,
            assigned: summary.assigned,
            ranges_before: summary.ranges_before,
            ranges_after: summary.ranges_after,
            lower_bound: summary.lower_bound,
            minimal: body.is_minimal(),
            waves: summary.waves,
            waves_lower_bound: summary.waves_lower_bound,
            keys_est: summary.keys_est,
            bytes_est: summary.bytes_est,
            eta_seconds: summary.eta_seconds,
            worst_deviation: DeviationView { before: summary.worst_before, after: summary.worst_after },
        }
    }
}

/// A shard's slot count minus its weighted share of the slots. Negative if the shard has too few.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DeviationView {
    /// Deviation before the plan.
    pub before: i64,
    /// Deviation after the plan.
    pub after: i64,
}

/// The numbers that prove the lower bound: every plan must move at least `max(surplus, deficit - unassigned, 0)` slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CertificateView {
    /// Total number of slots by which shards exceed their `max` in `bands` before the plan.
    pub surplus: u32,
    /// Total number of slots by which shards fall short of their `min` in `bands` before the plan.
    pub deficit: u32,
    /// Number of unassigned slots.
    pub unassigned: u32,
    /// The minimum and maximum number of slots that each shard may own after the plan, sorted by shard ID.
    pub bands: Vec<BandView>,
}

impl CertificateView {
    pub(super) fn new(certificate: &Certificate, is_listed: impl Fn(&ShardId) -> bool) -> Self {
        let band = |band: &Band| BandView { shard: band.shard.clone(), min: band.lo, max: band.hi };
        Self {
            surplus: certificate.surplus,
            deficit: certificate.deficit,
            unassigned: certificate.unassigned,
            bands: certificate.bands.iter().filter(|band| is_listed(&band.shard)).map(band).collect(),
        }
    }
}

/// The minimum and maximum number of slots that a shard may own after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BandView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
    /// Minimum number of slots.
    pub min: u32,
    /// Maximum number of slots.
    pub max: u32,
}
