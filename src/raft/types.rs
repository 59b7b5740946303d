//! Tells the generic openraft library which types slotkeeper uses for commands, results and members, and gives short
//! names to the resulting openraft types.

use serde::{Deserialize, Serialize};

pub(crate) use super::request::SharedCommand;
use super::runtime::Runtime;
use crate::state::Applied;

/// The result of applying an entry. `None` for blank and membership entries.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Response(pub(crate) Option<Applied>);

// Use the standard Raft leader ID, which allows one leader per term; openraft's default allows several. Former leaders
// are fenced off by comparing terms, so a term must identify a single leader.
openraft::declare_raft_types!(
    pub(crate) Types:
        D = SharedCommand,
        R = Response,
        Node = openraft::BasicNode,
        AsyncRuntime = Runtime,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
);

pub(crate) type Entry = openraft::alias::EntryOf<Types>;
pub(crate) type LogId = openraft::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::alias::VoteOf<Types>;
pub(crate) type StoredMembership = openraft::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::alias::SnapshotMetaOf<Types>;
pub(crate) type Metrics = openraft::alias::WatchReceiverOf<Types, openraft::RaftMetrics<Types>>;

/// How a linearizable read confirms leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Freshness {
    /// The leader confirms its leadership with a quorum.
    #[default]
    ReadIndex,
    /// The leader relies on its lease and saves a round trip. This is safe only if clock rates are similar and no
    /// member restarts during the lease.
    Lease,
}
