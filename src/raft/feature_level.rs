//! Lets members of two slotkeeper releases work together during a rolling upgrade.
//!
//! Each command in the Raft log has a version, and a member's *feature level* is the highest version that it can apply.
//! Members advertise their level in every request and response. The leader proposes a command only if all members
//! support its version ([`FeatureLevels::group_level`]), because their states could otherwise diverge. A follower that
//! still receives a newer command refuses it, with an error that asks for an upgrade ([`read_entries`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::http::HeaderMap;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use serde::Deserialize;
use slotkeeper_core::domain::MemberId;

use super::protocol::AppendRequest;
use super::request::parse_message;
use super::state_machine::{AppliedState, Core};
use super::store::codec::required_level;
use super::types::Types;
use crate::state::BASE_VERSION;

/// The header that carries the sender's feature level: the highest command version that it supports.
pub(super) const LEVEL_HEADER: &str = "x-slotkeeper-level";

/// The highest command version (feature level) that this member and each of its peers support.
pub(crate) struct FeatureLevels {
    own: u16,
    /// The level that each peer last advertised. A peer that has not responded to this process has no entry.
    peers: Mutex<BTreeMap<MemberId, u16>>,
    state: Arc<AppliedState>,
}

impl FeatureLevels {
    pub(crate) fn new(own: u16, state: Arc<AppliedState>) -> Self {
        Self { own, peers: Mutex::default(), state }
    }

    pub(crate) const fn own(&self) -> u16 {
        self.own
    }

    /// Records the highest command version that `member` supports, from the headers of its response. Without a
    /// valid header, assumes `BASE_VERSION`, which every member supports.
    pub(crate) fn record(&self, member: MemberId, headers: &HeaderMap) {
        let level = headers.get(LEVEL_HEADER).and_then(|value| value.to_str().ok()?.parse().ok());
        self.peers.lock().insert(member, level.unwrap_or(BASE_VERSION));
    }

    /// Returns `(level of the member, version in use)` if `member` is known to be too old for the replicated state. The
    /// version in use is the highest among the commands that have been applied.
    pub(super) fn find_too_low_level(&self, member: MemberId) -> Option<(u16, u16)> {
        let in_use = self.state.read(|state, _| state.version.0);
        let level = *self.peers.lock().get(&member)?;
        (level < in_use).then_some((level, in_use))
    }

    /// Returns the highest command version that all voters and learners support, but at least the one that the
    /// state already uses. A member cannot catch up without that version, so the group gains nothing by avoiding it.
    ///
    /// For example, with members at levels 3, 3 and 2, the result is 2 until the last member is upgraded.
    ///
    /// A member that has not responded yet could run the old release, so it counts as the version in use. In a new
    /// group it counts as this member's level instead, so that the group starts at the level of its own release.
    pub(super) fn group_level(&self, core: &Core) -> u16 {
        let in_use = self.state.read(|state, _| state.version.0);
        let unknown_level = if self.is_new_group(core) { self.own } else { in_use };
        let metrics = core.metrics();
        let metrics = metrics.borrow_watched();
        let peers = self.peers.lock();
        let own_id = metrics.id;
        let members = metrics.membership_config.membership().nodes().map(|(id, _)| *id);
        let levels =
            members.map(|id| if id == own_id { self.own } else { peers.get(&id).copied().unwrap_or(unknown_level) });
        levels.min().unwrap_or(self.own).max(in_use)
    }

    /// Returns whether this leader knows that its Raft group is new: no user has created an API token or registered a
    /// Redis cluster yet. `core` is the handle of the local openraft node.
    fn is_new_group(&self, core: &Core) -> bool {
        // The state of an existing group can also be empty, until its leader has applied the log of earlier terms.
        let has_caught_up = {
            let metrics = core.metrics();
            let metrics = metrics.borrow_watched();
            // The last applied entry is from the current term.
            metrics.last_applied.is_some_and(|id| **id.committed_leader_id() == metrics.current_term)
        };
        has_caught_up && !self.state.read(|state, _| state.is_bootstrapped())
    }
}

/// Parses an `AppendEntries` request. If a command's version is above `own`, this member's feature level, the error
/// asks for an upgrade, even if the command also fails to parse.
pub(super) fn read_entries(body: &[u8], own: u16) -> Result<AppendEntriesRequest<Types>, String> {
    let newer = |found: u16| {
        format!("the leader sent an entry of version {found}, but this member supports up to {own}; upgrade it")
    };
    let request: AppendRequest = parse_message(body).map_err(|error| match max_command_version(body) {
        Some(found) if found > own => newer(found),
        _ => error.to_string(),
    })?;
    let request = AppendEntriesRequest::<Types>::try_from(request)?;
    match request.entries.iter().map(required_level).find(|&needs| needs > own) {
        Some(found) => Err(newer(found)),
        None => Ok(request),
    }
}

/// Extracts the version of a command that a follower has forwarded to the leader. Does not parse the rest, which this
/// release may not know. Returns `None` if the body is not JSON with a version.
pub(super) fn read_command_version(body: &[u8]) -> Option<u16> {
    #[derive(Deserialize)]
    struct RawCommand {
        version: u16,
    }
    serde_json::from_slice(body).ok().map(|command: RawCommand| command.version)
}

/// Extracts the highest command version without parsing the commands.
fn max_command_version(body: &[u8]) -> Option<u16> {
    #[derive(Deserialize)]
    struct Request {
        entries: Vec<RawEntry>,
    }
    #[derive(Deserialize)]
    struct RawEntry {
        payload: serde_json::Value,
    }
    let request: Request = serde_json::from_slice(body).ok()?;
    let version = |entry: &RawEntry| entry.payload.get("command")?.get("version")?.as_u64();
    request.entries.iter().filter_map(version).max().map(|version| u16::try_from(version).unwrap_or(u16::MAX))
}
