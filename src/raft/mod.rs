//! Raft replication of the controller's state. Only this module uses the openraft library.
//!
//! The rest of the process uses [`Raft`] to submit commands and to read that state. This file declares the public
//! types, and the submodules do the work:
//!
//! - `open` starts a member, `handle` and `forwarding` implement [`Raft`], and `lifecycle` has the background tasks.
//! - `store` keeps the log and the snapshots on disk, `state_machine` applies the log, and `compaction` shortens it.
//! - `peer` sends requests to other members, `rpc` answers theirs, and `protocol` defines the messages.
//! - `leader` has the operations that only the leader can perform, such as a change of the members.
//! - `identity` detects a member whose data directory was replaced, and `recovery` takes and restores backups.
//!
//! A *leader lease* is the time after a heartbeat in which a follower votes for no other candidate. An *audit record*
//! says who submitted a command. A store's *incarnation* is a random ID that it gets when it is created.

mod clocks;
mod compaction;
mod config;
mod contact;
mod election;
mod error;
mod feature_level;
mod forwarding;
mod handle;
mod identity;
mod leader;
mod lifecycle;
mod open;
mod peer;
mod protocol;
mod recovery;
mod request;
mod rpc;
mod runtime;
#[cfg(feature = "test-util")]
mod seeding;
mod settings;
mod state_hashes;
mod state_machine;
mod status;
mod store;
mod types;

use std::collections::BTreeSet;
use std::fmt;
use std::io::Write as _;
use std::sync::Arc;

use futures::future::BoxFuture;
use slotkeeper_core::domain::MemberId;

use crate::state::Applied;
pub use clocks::{ClockFn, VoterClocks};
pub use config::{Join, MemberConfig, Tuning};
pub use error::OpenError;
pub use handle::Raft;
pub use leader::change::{GroupChange, GroupError};
pub use peer::transport::{Lane, PEER_IDLE_MAX, PeerTransport, TransportError};
pub use recovery::backup::Backup;
pub use recovery::inspect::{SnapshotContents, inspect};
pub use recovery::restore::{RestoreContext, RestoreReport, force_new_group, restore};
#[cfg(feature = "test-util")]
pub(crate) use request::SharedCommand;
pub use runtime::{off_thread, run_blocking};
#[cfg(feature = "test-util")]
pub use seeding::seeded;
pub use state_hashes::StateHashes;
pub use status::MemberStatus;
#[cfg(feature = "test-util")]
pub use store::Disk;
pub use store::{BOUNDS_US, CommitLatency, check_format, has_member, make_directory};
pub use types::Freshness;

/// Maximum encoded size of a command. Importing 8192 nodes with 40-character ids takes about 2 MiB.
pub const COMMAND_MAX_BYTES: usize = 16 << 20;

/// After this long without contact, the leader is presumed lost. This is over three default election timeouts.
pub const LEADER_SILENCE_MAX_MS: u64 = 2_000;

/// The `tracing` targets under which openraft warns about every failed peer request. These warnings are redundant,
/// because this module logs each peer outage once.
pub const REPEATING_TARGETS: [&str; 3] =
    ["openraft::core::heartbeat", "openraft::replication", "openraft::engine::handler::replication_handler"];

/// Handler for [`Raft::call_leader`], with which any member runs a request on the leader without writing to the log. It
/// takes the encoded request and returns the encoded response, or `None` if this member is not the leader.
pub type LeaderCallFn = Arc<dyn Fn(String) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// A committed command that is applied locally.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The log index.
    pub index: u64,
    /// The state machine's result, which may be a rejection.
    pub applied: Applied,
}

/// Why a request failed or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RaftError {
    /// No leader within the time limit; nothing was submitted.
    #[error("no Raft leader is known")]
    NoLeader,
    /// The command was sent and may or may not be committed.
    #[error("timed out waiting for the leader; the outcome is unknown")]
    Timeout,
    /// The command exceeds the size limit; nothing was submitted.
    #[error("command too large: {bytes} bytes (limit {COMMAND_MAX_BYTES})")]
    TooLarge {
        /// The encoded size.
        bytes: usize,
    },
    /// The command does not read back equal from its encoding; nothing was submitted.
    #[error("cannot store the command {operation} in the log: {reason}")]
    Unreadable {
        /// The name of its operation.
        operation: &'static str,
        /// What went wrong when it was read back.
        reason: String,
    },
    /// A member runs a slotkeeper version that does not support the command; nothing was submitted.
    #[error("the command requires feature level {needs}, but the group is at level {group}; upgrade all members")]
    UnsupportedLevel {
        /// The feature level that the command needs. A release that adds or changes commands raises the level.
        needs: u16,
        /// The highest feature level that all members support.
        group: u16,
    },
    /// Raft has stopped and the process is about to exit.
    #[error("raft has stopped: {0}")]
    Fatal(String),
}

/// A member's view of itself and its group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// This member.
    pub id: MemberId,
    /// Identity of the group, the same on every member.
    pub group_id: String,
    /// The leader, when one is known.
    pub leader: Option<MemberId>,
    /// `leader`, `follower`, `candidate` or `learner`.
    pub role: &'static str,
    /// Current term.
    pub term: u64,
    /// Index of the last committed entry known here.
    pub committed: u64,
    /// Index of the last applied entry.
    pub applied: u64,
    /// Every member and its peer address, sorted by member ID.
    pub members: Vec<(MemberId, String)>,
    /// The voting members.
    pub voters: BTreeSet<MemberId>,
    /// Milliseconds since the applied state last matched the leader's commit index. 0 on a leader with a quorum; `None`
    /// until this member first catches up.
    pub stale_ms: Option<u64>,
    /// Milliseconds since the last leader contact. 0 on a leader with a quorum; `None` before the first contact.
    pub silent_ms: Option<u64>,
    /// Whether this member has caught up with a leader's commit index since startup.
    pub recovered: bool,
    /// Latency histogram of store commits.
    pub commit_times: CommitLatency,
}

/// The subset of [`Status`] that is cheap to read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderStatus {
    /// See [`Status::leader`].
    pub leader: Option<MemberId>,
    /// See [`Status::role`].
    pub role: &'static str,
    /// See [`Status::stale_ms`].
    pub stale_ms: Option<u64>,
    /// See [`Status::silent_ms`].
    pub silent_ms: Option<u64>,
    /// See [`Status::recovered`].
    pub recovered: bool,
}

/// Callback for unrecoverable errors.
#[derive(Clone)]
pub struct FatalHook(Arc<dyn Fn(&str) + Send + Sync>);

impl FatalHook {
    /// Creates a custom hook. It may be called from any thread and more than once.
    pub fn new(hook: impl Fn(&str) + Send + Sync + 'static) -> Self {
        Self(Arc::new(hook))
    }

    /// Logs the error and exits with code 10.
    #[must_use]
    pub fn exit() -> Self {
        Self::new(|reason| {
            if tracing::enabled!(tracing::Level::ERROR) {
                tracing::error!("fatal error: {reason}");
            } else {
                // `eprintln!` would panic if stderr is not writable.
                drop(writeln!(std::io::stderr(), "slotkeeper: fatal error: {reason}"));
            }
            std::process::exit(10);
        })
    }

    fn call(&self, reason: &str) {
        (self.0)(reason);
    }
}

impl fmt::Debug for FatalHook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("FatalHook")
    }
}
