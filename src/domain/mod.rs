//! Core value types: slots, shards, topologies and plans.
//!
//! This module performs no I/O, uses no clock or randomness, and imports no other module of the crate.

mod address;
mod backoff;
mod cause;
mod comparison;
mod data_loss;
mod digest;
mod driver_kind;
pub(crate) mod double_option;
mod duration;
mod epoch;
mod goal;
mod health;
mod ids;
mod instant;
mod invalid;
mod key_size;
mod limits;
mod migration;
mod node;
mod placement;
mod plan;
mod plan_digest;
mod plan_metrics;
mod plan_state;
mod policy;
mod principal;
mod rejection;
mod rollout;
mod scope;
mod server_version;
mod shard;
mod shared_map;
mod slot;
mod slot_range;
mod slot_set;
mod slot_table;
mod statistics;
mod text;
mod topology;
pub mod tree;
mod window;
mod zone_pattern;
mod zones;

#[cfg(test)]
mod tests;

pub use address::{Address, normalize_address};
pub use backoff::BackoffLimits;
pub use cause::{Cause, CauseCode, LOST_NODE_ACK};
pub use comparison::{
    Balance, Comparison, Evenness, Family, FamilyMetrics, HotKeys, Millionths, MissCurve, Outcome, PlacedNode,
    ReplicaMetrics, Takeover, ViewMetrics,
};
pub use data_loss::{DataLoss, DataLossReport};
pub use digest::{Digest, Fingerprint, hex};
pub use driver_kind::{Capabilities, DriverKind};
pub use duration::{format_millis, parse_duration};
pub use epoch::{Epoch, Generation, Version};
pub use goal::{Goal, Intent, LoadMetric, Tolerance};
pub use health::{FailoverMode, HealthPolicy, HealthStatus, NodeHealth, ProbeKind};
pub use ids::{
    ActionId, ClusterId, ClusterName, MemberId, NAME_MAX_BYTES, NodeId, PlanId, PrincipalName, ShardId, TokenId, Zone,
    is_peer_address, is_plain_number,
};
pub use instant::Instant;
pub use invalid::Invalid;
pub use key_size::{MIGRATE_BYTES_PER_MS, max_safe_key_bytes};
pub use limits::Limits;
pub use migration::{ASSUMED_NODE_TIMEOUT_MS, MethodChoice, MigrationMethod, Route, RouteError, RouteMethods};
pub use node::{Host, Node, NodeState};
pub use placement::{PlacedHost, PlacedShard, Placement, PlacementGoal, Spread};
pub use plan::{
    Action, ActionKind, Band, Base, Certificate, Check, CheckLevel, NodeRepair, PairMove, Plan, PlanBody, Quota,
    ShardBounds, ShardChange, Summary,
};
pub use plan_metrics::{
    Cost, Costs, CurvePoint, HotSlot, LoadCost, LoadCosts, LoadReport, Objective, PlanMetrics, ShardLoad,
};
pub use plan_state::{PlanState, PlanVerb};
pub use policy::Policy;
pub use principal::{Permission, Principal, Role};
pub use rejection::Rejection;
pub use rollout::{ActionProgress, ActionState, Rollout, RolloutActions, RolloutState, RolloutVerb};
pub use scope::ClusterScope;
pub use server_version::{RdbVersion, ServerVersion};
pub use shard::{Shard, ShardState, Weight};
pub use shared_map::SharedMap;
pub use slot::{SLOT_COUNT, Slot, hash_tag};
pub use slot_range::SlotRange;
pub use slot_set::{SlotSet, ranges_of};
pub use slot_table::{SlotTable, UNASSIGNED, differing_owners, owner_runs};
pub use statistics::Statistics;
pub use text::{inflect, plural};
pub use topology::{Moving, Serving, Topology, TopologyShard};
pub use window::{WINDOWS_MAX, Window, are_within, is_open, opens_at};
pub use zone_pattern::ZonePattern;
pub use zones::Zones;
