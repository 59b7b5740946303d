//! The two methods by which Redis servers migrate slots, and what the driver has found out about them for a plan.
//!
//! The driver chooses a method for each route of a plan, or reports why none works. The plan's checks and its estimated
//! duration use the results.

use std::collections::{BTreeMap, BTreeSet};

use crate::domain::{ActionKind, PlanBody, ShardId};

/// The `cluster-node-timeout` assumed when it cannot be read: the shortest value that preflight accepts.
pub const ASSUMED_NODE_TIMEOUT_MS: u64 = 2_000;

/// How the keys of a slot are transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationMethod {
    /// The servers transfer complete slots (Valkey 9, Redis 8.4).
    Atomic,
    /// The driver transfers batches of keys with `MIGRATE`.
    Classic,
}

/// A selected migration method.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MethodChoice {
    /// The method to use.
    pub method: MigrationMethod,
    /// Why it was selected.
    pub reason: String,
    /// Whether all prerequisites of the method could be checked. If not, the method is still safe to try, but the
    /// rollout may become blocked.
    pub verified: bool,
}

/// Why no migration method was selected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RouteError {
    /// No permitted method works between the two servers.
    #[error("{0}")]
    Unsupported(String),
    /// A server could not be probed.
    #[error("{0}")]
    ProbeFailed(String),
}

/// A source shard and a target shard, in that order.
pub type Route = (ShardId, ShardId);

/// For each `(source, target)` pair of shards, the selected migration method or the reason why there is none.
pub type RouteMethods = BTreeMap<Route, Result<MethodChoice, RouteError>>;

/// What the duration of a migration depends on, apart from the data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Timing {
    /// The round trip from the controller to each primary that has replied, in microseconds.
    pub round_trips_us: BTreeMap<ShardId, u64>,
    /// The driver's `max_block_time` in microseconds, if it has one.
    pub max_block_us: Option<u64>,
}

impl PlanBody {
    /// Returns the `(source, target)` pairs of shards between which this plan moves slots.
    #[must_use]
    pub fn routes(&self) -> BTreeSet<Route> {
        let routes = self.actions.iter().filter_map(|action| match &action.kind {
            ActionKind::MoveSlots { from, to, .. } => Some((from.clone(), to.clone())),
            _ => None,
        });
        routes.collect()
    }
}
