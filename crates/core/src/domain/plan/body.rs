//! The stored form of a plan: an immutable list of actions that takes a cluster to a requested state.
//!
//! The planner computes the [`PlanBody`]. The controller wraps it in a [`Plan`], which adds the request, the results of
//! the checks and the limits. People review and approve that.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::domain::{
    Action, ActionId, Address, Certificate, Check, ClusterId, DriverKind, Fingerprint, Instant, Intent, Limits, NodeId,
    PlanId, PlanMetrics, Principal, ShardChange, ShardId, Version,
};

/// An immutable plan. Its state, approvals and rollout are stored separately.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The id.
    pub id: PlanId,
    /// The plan this one replaces.
    pub supersedes: Option<PlanId>,
    /// The plan this one undoes.
    pub reverts: Option<PlanId>,
    /// The goal and the desired-state changes.
    pub intent: Intent,
    /// The cluster state at planning time.
    pub base: Base,
    /// The driver that executes the actions. It determines whether keys move with their slots.
    pub driver: DriverKind,
    /// The nodes of each shard at planning time, primary first.
    pub nodes: BTreeMap<ShardId, Vec<PlanNode>>,
    /// The actions, and the proof of how many slots must move.
    pub body: PlanBody,
    /// What the checks of the plan and of the servers have found.
    pub checks: Vec<Check>,
    /// Concurrency and rate limits for the rollout.
    pub limits: Limits,
    /// Approvals needed, `0..=2`.
    pub approvals_required: u8,
    /// Whether the author's approval counts.
    pub author_may_approve: bool,
    /// Whether an approval that is made with an API token counts.
    pub tokens_may_approve: bool,
    /// The user, API token or controller that proposed the plan.
    pub author: Principal,
    /// Creation time.
    pub created_at: Instant,
    /// Deadline for approving and starting the plan.
    pub expires_at: Instant,
}

/// The cluster state from which a plan was computed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Base {
    /// The cluster id.
    pub cluster_id: ClusterId,
    /// The topology version at planning time.
    pub version: Version,
    /// Hash of the state that must not change before the rollout starts.
    pub fingerprint: Fingerprint,
}

/// A node as it was when a plan was proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanNode {
    /// The id.
    pub id: NodeId,
    /// The address that the controller connects to.
    pub address: Address,
}

/// The planner's output: a plan without its author, timestamps and policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanBody {
    /// The main figures, such as the number of moved slots.
    pub summary: Summary,
    /// Proof of the lower bound on the number of moved slots.
    pub certificate: Certificate,
    /// Every shard, sorted by id.
    pub shards: Vec<ShardChange>,
    /// The actions in the order of their IDs: `a-1`, `a-2` and so on.
    pub actions: Vec<Action>,
    /// Ordered groups of actions that may run concurrently. Each action appears exactly once.
    pub waves: Vec<Vec<ActionId>>,
    /// The shards' load before and after, if the plan balances load.
    #[serde(default, skip_serializing_if = "PlanMetrics::is_empty")]
    pub figures: PlanMetrics,
    /// Explains why `actions` is empty.
    pub no_plan_reason: Option<String>,
}

/// The main figures of a plan. The estimates among them are not part of the plan digest.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Summary {
    /// Slots that change their owner.
    pub slots: u32,
    /// Unassigned slots that get an owner.
    pub assigned: u32,
    /// Number of contiguous ranges in the slot table before the rollout.
    pub ranges_before: u32,
    /// Number of contiguous ranges in the slot table after the rollout.
    pub ranges_after: u32,
    /// Any plan that reaches the same goal must move at least this many slots.
    pub lower_bound: u32,
    /// Number of waves.
    pub waves: u32,
    /// Any schedule of these actions within the concurrency limits needs at least this many waves.
    pub waves_lower_bound: u32,
    /// Keys in the moved slots, if statistics are available.
    pub keys_est: Option<u64>,
    /// Bytes in the moved slots, if statistics are available.
    pub bytes_est: Option<u64>,
    /// Minimum and maximum expected duration in seconds, if it can be estimated.
    pub eta_seconds: Option<(u64, u64)>,
    /// Before the rollout, the largest difference between a shard's slot count and its ideal count, rounded toward
    /// zero. Negative if that shard has too few slots.
    pub worst_before: i64,
    /// Like `worst_before`, but after the rollout.
    pub worst_after: i64,
}
