//! The replica placement section of the plan document.

use serde::{Deserialize, Serialize};

use crate::domain::{Host, Invalid, NodeId, PlacedHost, PlacedShard, Placement, PlacementGoal, ShardId, Spread, Zone};

/// The failure domain across which a shard's nodes are spread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SpreadView {
    /// Use distinct zones where possible, and always distinct hosts.
    Zone,
    /// Use distinct hosts.
    Host,
}

/// How many replicas every active shard should have, and whether to spread its nodes across zones or hosts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PlacementGoalView {
    /// Replicas per shard, excluding the primary.
    #[cfg_attr(feature = "openapi", schema(minimum = 1, maximum = 64))]
    pub replicas: u16,
    /// Failure domain to spread across.
    pub spread: SpreadView,
}

/// Node placement after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacementView {
    /// Requested placement.
    pub goal: PlacementGoalView,
    /// Number of nodes that change shard.
    pub changes: u32,
    /// No plan can reach `goal` by moving fewer nodes between shards.
    pub lower_bound: u32,
    /// Number of shards that change primary.
    pub failovers: u32,
    /// Lower bound on `failovers` for any plan that spreads the primaries as evenly as this one.
    pub failovers_lower_bound: u32,
    /// Maximum number of nodes of the same shard in any one zone.
    pub per_zone: u32,
    /// Draining or lost nodes that were excluded from the placement, sorted by ID.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub left_out: Vec<NodeId>,
    /// Active shards, sorted by ID.
    pub shards: Vec<PlacedShardView>,
    /// The hosts of the nodes listed in `shards`, sorted by zone and name.
    pub hosts: Vec<PlacedHostView>,
}

/// The nodes of a shard after the plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacedShardView {
    /// Shard ID.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub shard: ShardId,
    /// Primary node.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub primary: NodeId,
    /// Replica nodes, sorted by ID.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<String>))]
    pub replicas: Vec<NodeId>,
}

/// Node counts of a host after the plan. A host is identified by its zone and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PlacedHostView {
    /// Failure domain.
    #[cfg_attr(feature = "openapi", schema(value_type = Option<String>))]
    pub zone: Option<Zone>,
    /// Host name or IP address.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub host: Host,
    /// Number of nodes on this host, counting both primaries and replicas.
    pub copies: u32,
    /// Number of primaries.
    pub primaries: u32,
    /// Minimum number of primaries on this host if primaries are spread evenly across hosts.
    pub min: u32,
    /// Maximum number of primaries on this host if primaries are spread evenly across hosts.
    pub max: u32,
}

impl PlacementGoalView {
    /// Maximum value of `replicas`.
    pub const REPLICAS_MAX: u16 = 64;
}

impl From<PlacementGoal> for PlacementGoalView {
    fn from(goal: PlacementGoal) -> Self {
        let spread = match goal.spread {
            Spread::Zone => SpreadView::Zone,
            Spread::Host => SpreadView::Host,
        };
        Self { replicas: goal.replicas, spread }
    }
}

impl TryFrom<PlacementGoalView> for PlacementGoal {
    type Error = Invalid;
    fn try_from(goal: PlacementGoalView) -> Result<Self, Invalid> {
        if !(1..=PlacementGoalView::REPLICAS_MAX).contains(&goal.replicas) {
            return Err(Invalid::new("replicas", format!("must be between 1 and 64, got {}", goal.replicas)));
        }
        let spread = match goal.spread {
            SpreadView::Zone => Spread::Zone,
            SpreadView::Host => Spread::Host,
        };
        Ok(Self { replicas: goal.replicas, spread })
    }
}

impl From<&Placement> for PlacementView {
    fn from(placement: &Placement) -> Self {
        let shard = |placed: &PlacedShard| PlacedShardView {
            shard: placed.shard.clone(),
            primary: placed.primary.clone(),
            replicas: placed.replicas.clone(),
        };
        let host = |host: &PlacedHost| PlacedHostView {
            zone: host.zone.clone(),
            host: host.host.clone(),
            copies: host.copies,
            primaries: host.primaries,
            min: host.lo,
            max: host.hi,
        };
        Self {
            goal: placement.goal.into(),
            changes: placement.changes,
            lower_bound: placement.lower_bound,
            failovers: placement.failovers,
            failovers_lower_bound: placement.failovers_lower_bound,
            per_zone: placement.per_zone,
            left_out: placement.left_out.clone(),
            shards: placement.shards.iter().map(shard).collect(),
            hosts: placement.hosts.iter().map(host).collect(),
        }
    }
}

impl TryFrom<PlacementView> for Placement {
    type Error = Invalid;
    fn try_from(view: PlacementView) -> Result<Self, Invalid> {
        let shard = |placed: PlacedShardView| PlacedShard {
            shard: placed.shard,
            primary: placed.primary,
            replicas: placed.replicas,
        };
        let host = |host: PlacedHostView| PlacedHost {
            zone: host.zone,
            host: host.host,
            copies: host.copies,
            primaries: host.primaries,
            lo: host.min,
            hi: host.max,
        };
        Ok(Self {
            goal: view.goal.try_into()?,
            changes: view.changes,
            lower_bound: view.lower_bound,
            failovers: view.failovers,
            failovers_lower_bound: view.failovers_lower_bound,
            per_zone: view.per_zone,
            left_out: view.left_out,
            shards: view.shards.into_iter().map(shard).collect(),
            hosts: view.hosts.into_iter().map(host).collect(),
        })
    }
}
