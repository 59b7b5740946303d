//! The settings with which `Raft::open` starts a member, and the size and time limits that several Raft modules share.
//! `app` builds the [`MemberConfig`] from the command line and the configuration file.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::http::Extensions;
use slotkeeper_core::domain::MemberId;

use super::FatalHook;
use crate::state::COMMAND_VERSION;
use crate::tls::ReloadableTls;

/// Maximum size of an `AppendEntries` request.
pub(super) const ENTRIES_MAX_BYTES: usize = 64 << 20;
/// The lowest bandwidth between members that timeouts allow for.
const MIN_BYTES_PER_SECOND: u64 = 64 << 10;

/// Time for a follower to persist what it has received.
const PERSIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Transfer time at the minimum supported bandwidth.
pub(super) const fn transfer_time(bytes: usize) -> Duration {
    Duration::from_millis(bytes as u64 * 1000 / MIN_BYTES_PER_SECOND)
}

/// Time limit for a request whose `bytes` a follower must persist: log entries or a snapshot chunk.
pub(super) const fn replication_timeout(bytes: usize) -> Duration {
    PERSIST_TIMEOUT.saturating_add(transfer_time(bytes))
}

/// Initial delay before retrying a request to a peer.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Configuration of a Raft member.
#[derive(Clone)]
pub struct MemberConfig {
    /// The data directory. Only one process can use it at a time.
    pub data_dir: PathBuf,
    /// This member's ID. Defaults to the ID of `peer_address` in `initial_members`, or to 1 if that map is empty.
    pub member_id: Option<MemberId>,
    /// Peer addresses (`host:port`) of a new group, identical on each member. Empty for a single member.
    pub initial_members: BTreeMap<MemberId, String>,
    /// The advertised `host:port` of this member's peer listener.
    pub peer_address: String,
    /// Shared secret that authenticates peers. Without it or mutual TLS, any client of the peer routes has admin
    /// rights.
    pub peer_secret: Option<String>,
    /// Mutual TLS for outgoing connections. The caller must serve the peer routes with it too.
    pub tls: Option<Arc<ReloadableTls>>,
    /// Called with the extensions of each authenticated peer request, before its body is read.
    pub on_authenticated: fn(&Extensions),
    /// The existing group to join. Ignored if the data directory already belongs to a member.
    pub join: Option<Join>,
    /// The highest command version that this member tells its peers it supports. Only tests set a value other than
    /// [`COMMAND_VERSION`].
    pub level: u16,
    /// Raft timeouts, snapshot frequency and log retention.
    pub tuning: Tuning,
    /// Called on an unrecoverable error, such as a failed store write or a violated invariant.
    pub on_fatal: FatalHook,
}

/// The group's response to a join request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// The group ID.
    pub group_id: String,
    /// The ID assigned to this member.
    pub member_id: MemberId,
    /// The members with their peer addresses.
    pub members: BTreeMap<MemberId, String>,
}

/// Raft timeouts, snapshot frequency and log retention. `docs/decisions` explains the default values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// Heartbeat interval. A follower must reply to a heartbeat within 2.25 intervals.
    pub heartbeat_ms: u64,
    /// Minimum election timeout.
    pub election_min_ms: u64,
    /// Maximum election timeout.
    pub election_max_ms: u64,
    /// The number of new log entries that triggers a snapshot.
    pub snapshot_every: u64,
    /// The number of log entries to keep although the latest snapshot covers them, so that lagging followers can catch
    /// up without a snapshot.
    pub entries_kept: u64,
    /// Log size limit in bytes. A snapshot is taken early if the entries since the last snapshot exceed this size. It
    /// also caps the total size of the entries that `entries_kept` retains.
    pub log_bytes: u64,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            snapshot_every: 10_000,
            entries_kept: 10_000,
            log_bytes: 64 << 20,
        }
    }
}

impl Tuning {
    /// Halves the timeouts, for tests that need more elections.
    #[must_use]
    pub fn fast_lan() -> Self {
        Self { heartbeat_ms: 50, election_min_ms: 150, election_max_ms: 300, ..Self::default() }
    }
}

impl MemberConfig {
    /// Configures a single-member group. A fatal error exits the process with code 10.
    #[must_use]
    pub fn new(data_dir: &Path, peer_address: &str) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            member_id: None,
            initial_members: BTreeMap::new(),
            join: None,
            peer_address: peer_address.to_owned(),
            peer_secret: None,
            tls: None,
            on_authenticated: |_| {},
            level: COMMAND_VERSION,
            tuning: Tuning::default(),
            on_fatal: FatalHook::exit(),
        }
    }
}

impl fmt::Debug for MemberConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Config")
            .field("data_dir", &self.data_dir)
            .field("member_id", &self.member_id)
            .field("initial_members", &self.initial_members)
            .field("peer_address", &self.peer_address)
            .field("tuning", &self.tuning)
            .finish_non_exhaustive()
    }
}
