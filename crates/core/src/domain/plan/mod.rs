//! The types of a *plan*: an immutable list of actions that takes a cluster to a requested state.
//!
//! `body` has the plan itself, `goal` what it is meant to achieve, `effects` what it does, and `limits` how fast it may
//! run. `review`, `check`, `metrics` and `rollback` inform its reviewers, who approve it by its `digest`. `state` and
//! `outcome` say how far the plan and its request have come.

mod body;
mod check;
mod digest;
mod effects;
mod goal;
mod limits;
mod metrics;
mod outcome;
mod review;
mod rollback;
mod state;

pub use body::{
    Action, ActionKind, Band, Base, Certificate, NodeRepair, Plan, PlanBody, PlanNode, Quota, ShardBounds, ShardChange,
    ShardMemory, Summary,
};
pub use check::{Ack, Check, CheckLevel};
pub use effects::PairMove;
pub use goal::{Goal, Intent, LoadMetric, Resize, Resizes, SlotMove, Tolerance};
pub use limits::{Limits, Pace};
pub use metrics::{HotSlot, LoadReport, PlanMetrics, ShardLoad};
pub use outcome::{RequestStatus, Shortfall, ShortfallCode, Wait, WaitKind};
pub use rollback::Rollback;
pub use state::{PlanState, PlanVerb};
