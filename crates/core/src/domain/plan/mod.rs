//! The types of a plan.
//!
//! - The plan itself is in `body`. Its parts are in `goal`, `action`, `certificate`, `shard_change` and `limits`.
//! - `effects`, `review`, `check`, `metrics` and `rollback` inform its reviewers, who approve it by its `digest`.
//! - `state` and `outcome` say how far the plan has come, what it waits for and why it has failed.

mod action;
mod body;
mod certificate;
mod check;
mod digest;
mod effects;
mod goal;
mod limits;
mod metrics;
mod outcome;
mod review;
mod rollback;
mod shard_change;
mod state;

pub use action::{Action, ActionKind, NodeRepair};
pub use body::{Base, Plan, PlanBody, PlanNode, Summary};
pub use certificate::{Band, Certificate};
pub use check::{Ack, Check, CheckLevel};
pub use effects::PairMove;
pub use goal::{Goal, Intent, LoadMetric, Resize, Resizes, SlotMove, Tolerance};
pub use limits::{Limits, Pace, RequestedLimits, WINDOW_BYTES, WINDOW_KEYS};
pub use metrics::{HotSlot, LoadReport, PlanMetrics, ShardLoad};
pub use outcome::{SHORTFALLS_MAX, Shortfall, ShortfallCode, Wait, WaitKind};
pub use rollback::Rollback;
pub use shard_change::{Quota, ShardBounds, ShardChange, ShardMemory};
pub use state::{Activity, Closure, PlanState, PlanVerb, StopReason};
