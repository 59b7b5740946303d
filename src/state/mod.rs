//! The replicated state machine. It holds the clusters, plans, rollouts and tokens, and the same sequence of commands
//! produces byte-identical state on every member of the Raft group.
//!
//! The Raft layer passes each committed [`Command`] to [`State::apply`]. To read this module, start with these files:
//!
//! - `cluster` has the data, and `command` lists the operations on it.
//! - `apply` has the handler of each operation.
//! - `course` says whether a plan runs, waits or closes.
//! - `invariants` says what must hold after every command.
//!
//! The files of this module share these terms:
//!
//! - A *change* alters only the record of a node or shard, such as "set the weight to 2", and touches no server. Its
//!   *edit* is its net effect, such as "from 1 to 2".
//! - An *unjoined* node is on record, but no plan has brought it into the cluster yet.
//! - A *queued* plan is approved and asked to start. The *active* plan is the one whose rollout may act now.
//! - An action is *obsolete*, and is skipped, if urgent work has made it impossible. With the `manual` driver, it is
//!   *overtaken* if a failover has already done its work, for example by promoting the same replica.
//!
//! This module performs no I/O, uses no clock or randomness, and imports only `domain`.

mod apply;
mod audit;
mod cluster;
mod command;
mod course;
mod effects;
mod event;
#[cfg(test)]
pub(crate) mod fixture;
mod indexed;
mod invariants;
mod members;
mod ownership;
mod precondition;
mod problem;
mod processes;
mod queue;
mod record;
mod releases;
mod request;
mod restore;
mod sessions;
mod transitions;
mod undo;
mod view;
mod windows;

pub use audit::{
    ActionBatch, AuditEvent, AuditHead, AuditRecord, BrokenChain, MoveCause, MovedSlots, Moves, MovingPlan, Names,
    ProposedPlan, RestoreSource, SettingChange,
};
pub use cluster::{
    ApprovedRoll, CLUSTERS_MAX, Cluster, FINISHED_PLANS_MAX, IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_TTL_MS, KeyCount,
    NODES_MAX, NodeHealth, REMOVED_MAX, SHARDS_MAX, State, TOKENS_MAX, Token,
};
pub use command::{
    AuditOnlyOp, BASE_VERSION, COMMAND_VERSION, Change, Closing, Command, FailedProbe, Failover, HealthReport,
    Idempotency, LeaseReport, MaintenanceStep, MemberChange, ObservedAddress, Op, Place, Predecessor, ReplicaMigration,
    StateVersion, SteerVerb, VERSION_18,
};
pub use course::{Course, Ending, Obstacle, PAST_DEADLINE, Party, Step};
pub use effects::{Effects, Excess, Exposures};
pub use event::{Applied, CommandReceipt, Event};
pub use indexed::{IdempotencyCache, IdempotencyRecord, Nodes, Shards, Versioned};
pub use members::{Divergence, Invited, Members};
pub use ownership::{Overlap, Ownership};
pub use precondition::{Precondition, Resource};
pub use problem::{LastingProblem, PROBLEMS_MAX, ProblemSubject};
pub use queue::{Interruption, Precedence};
pub use record::{Approval, PlanClosure, PlanRecord, Start};
pub use releases::{Release, ReleaseReport, ReleaseResult};
pub use request::{
    Addition, BoundsChange, Departure, Derivation, DesiredNodes, Expectation, FollowUp, Layout, Patch, Previous,
    Proposal, Repair, Request, RequestKind, RequestedShard, Switchover, UnresolvedRequest,
};
pub use restore::Restoration;
pub use sessions::{Account, AccountId, Credential, Source};
pub use transitions::{StateChange, Transition, Transitions};
pub use undo::{Edit, ShardSettings, UndoLog};
pub use windows::{NO_COMMON_WINDOW, Windows};
