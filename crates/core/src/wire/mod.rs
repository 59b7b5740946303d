//! Request and response bodies of the HTTP API, their schemas, and conversions to and from domain types.
//!
//! IDs, slots, ranges and weights use domain types, so deserialization validates them. Requests reject unknown and
//! duplicate fields. Responses ignore unknown fields because `/v1` may add more.
//!
//! Doc comments on schema types become descriptions in the `OpenAPI` document.

mod audit;
mod cluster;
mod desired;
mod drift;
mod duration;
mod finding;
mod health;
mod adopt;
mod known_acks;
mod list;
mod live_statistics;
mod maintenance;
mod member;
mod node;
mod node_status;
mod distinct_keys;
pub mod plan;
mod plan_state;

mod policy;
mod problem;
mod propose;
mod outcome;
mod review;
mod revision;
mod remedy;
mod rollout;
mod cause;
#[cfg(feature = "openapi")]
pub mod schema;
mod shard;
mod slot;
mod snapshot;
mod statistics;
mod text;
pub mod timestamp;
mod token;
mod topology;
mod worker;

pub use crate::domain::{NodeRef, ShardRef};
pub use adopt::{AdoptRequest, AdoptResponse};
pub use audit::AuditView;
pub use cause::{CauseView, DataLossView};
pub use cluster::{ClusterCreate, ClusterPatch, ClusterView, Receipt, RolloutBrief};
pub use desired::{DesiredShard, DesiredState};
pub use drift::DriftView;
pub use finding::{FindingView, NodeNames};
pub use health::{ClusterHealthView, HealthPolicyBody, HealthPolicyPatch, NodeHealthView};
pub use list::Page;
pub use live_statistics::{LiveSlotView, LiveStatisticsView};
pub use maintenance::{
    MaintenanceBegin, MaintenanceEnd, MaintenanceEnded, MaintenanceGrant, MaintenanceSelector, MaintenanceView,
};
pub use member::{
    DriftSummary, JoinResponse, MemberAdded, MemberRequest, MemberRole, MemberView, PeerView, StatusView,
};
pub use node::{DrainRequest, NodeAdd, NodePatch, NodeRole, NodeSpec, NodeView};
pub use node_status::{LoadHistoryView, LoadSample, NodeStatusView, ServerView, ShardStatusView};
pub use outcome::{FailureView, OutcomeView, WaitView};
pub use plan::{FieldDiff, PlanDiff, PlanView, ShardCount};
pub use plan_state::{StateName, StateView};
pub use policy::{LimitsPatch, PolicyBody, PolicyPatch};
pub use problem::{FieldError, PROBLEM_TYPE_PREFIX, Problem};
pub use propose::{PlanItem, PlanRequest, PlanResponse, SlotMoveRequest, SwitchoverRequest};
pub use remedy::{RemedyChoice, RemedyRequest, RemedyView};
pub use review::ApprovalRequest;
pub use revision::Revision;
pub use rollout::{
    ActionStatus, DoneRequest, FailedRequest, Fence, LeaseResponse, ProgressBody, ReasonRequest, RenewRequest,
    RolloutAction, RolloutView, SteerRequest, ThrottleRequest, UnhealthyNode,
};
pub use shard::{BoundsPatch, ElectionReport, ShardView};
pub use slot::{ExplainView, KeySlotView, NodeAddress, SlotMoveView, SlotView};
pub use snapshot::{SnapshotSummary, SnapshotTaken};
pub use statistics::{SlotStatistics, StatisticsFile, StatisticsView};
pub use text::Text;
pub use timestamp::Timestamp;
pub use token::{SignInBegin, SignInBegun, SignInFinish, TokenCreate, TokenCreated, TokenResponse, TokenView, WhoAmI};
pub use topology::{
    DeltaKind, HASH_TAG, KEY_HASH, MovingBody, OwnedRange, ReleasingBody, ShardChangeBody, TopologyBody, TopologyDelta,
    TopologyKind, TopologyNodeBody, TopologyResponse, TopologyShardBody,
};
pub use worker::{CLUSTER_HEADER, NODE_HEADER, VERSION_HEADER, WORKER_REPORT_TYPE, WorkerReport};
