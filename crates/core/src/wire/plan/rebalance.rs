//! The `rebalance` object, which says what a plan should even out: slot counts or load, how exactly, and with how many
//! moves at most. It appears in a request and in the resulting plan.
//!
//! These JSON types are shared by the HTTP server and its clients. Their doc comments become descriptions in the
//! `OpenAPI` document.

use serde::{Deserialize, Serialize};

use crate::domain::{Goal, Invalid, LoadMetric, Tolerance};
#[cfg(feature = "openapi")]
use crate::wire::schema;

const TOLERANCE_MAX_PPM: u32 = 1_000_000;

/// Evens out all shards, so that each gets its weighted share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct RebalanceView {
    /// What to even out. The default is `slots`.
    #[serde(default)]
    #[cfg_attr(feature = "openapi", schema(schema_with = schema::rebalance_by, required = false))]
    pub by: RebalanceBy,
    /// Allowed deviation from a shard's share, in parts per million (10000 is 1%). The default is 0 for `slots`, and
    /// 50000 otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 1_000_000))]
    pub tolerance_ppm: Option<u32>,
    /// Maximum number of slots to move. Only for `slots`, and not together with `tolerance_ppm`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(feature = "openapi", schema(maximum = 16384))]
    pub max_moves: Option<u32>,
}

/// What a rebalance evens out.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RebalanceBy {
    /// The number of slots.
    #[default]
    Slots,
    /// The number of keys.
    Keys,
    /// Bytes of memory.
    Memory,
    /// Operations per second or CPU time.
    Ops,
}

impl RebalanceBy {
    /// Returns the load to even out, or `None` for the number of slots.
    #[must_use]
    pub const fn metric(self) -> Option<LoadMetric> {
        match self {
            Self::Slots => None,
            Self::Keys => Some(LoadMetric::Keys),
            Self::Memory => Some(LoadMetric::Bytes),
            Self::Ops => Some(LoadMetric::Ops),
        }
    }
}

impl From<Goal> for RebalanceView {
    fn from(goal: Goal) -> Self {
        match goal {
            Goal::EXACT_BALANCE => Self::default(),
            Goal::Balance { tolerance } => Self { tolerance_ppm: Some(tolerance.0), ..Self::default() },
            // Only the failover of a cache has this goal, so a request cannot express it. It empties shards and moves
            // nothing for the sake of balance, which is shown as a limit of 0 moves.
            Goal::DrainOnly => Self { max_moves: Some(0), ..Self::default() },
            Goal::Budget { max_moves } => Self { max_moves: Some(max_moves), ..Self::default() },
            Goal::BalanceLoad { metric, tolerance } => {
                let by = match metric {
                    LoadMetric::Keys => RebalanceBy::Keys,
                    LoadMetric::Bytes => RebalanceBy::Memory,
                    LoadMetric::Ops => RebalanceBy::Ops,
                };
                Self { by, tolerance_ppm: Some(tolerance.0), max_moves: None }
            }
        }
    }
}

impl TryFrom<RebalanceView> for Goal {
    type Error = Invalid;
    fn try_from(view: RebalanceView) -> Result<Self, Invalid> {
        if let Some(ppm) = view.tolerance_ppm
            && ppm > TOLERANCE_MAX_PPM
        {
            return Err(Invalid::new("tolerance_ppm", format!("must be between 0 and {TOLERANCE_MAX_PPM}, got {ppm}")));
        }
        let tolerance = view.tolerance_ppm.map(Tolerance);
        match (view.by.metric(), view.max_moves) {
            (None, None) => Ok(Self::Balance { tolerance: tolerance.unwrap_or_default() }),
            (Some(metric), None) => {
                Ok(Self::BalanceLoad { metric, tolerance: tolerance.unwrap_or(Tolerance::LOAD_DEFAULT) })
            }
            (None, Some(max_moves)) if tolerance.is_none() => Ok(Self::Budget { max_moves }),
            (None, Some(_)) => Err(Invalid::new("max_moves", "cannot be combined with tolerance_ppm")),
            (Some(_), Some(_)) => Err(Invalid::new("max_moves", "can only limit a rebalance by slots")),
        }
    }
}
