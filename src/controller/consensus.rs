//! The controller's interface to Raft.
//!
//! [`Group`] lists everything that the controller needs from its member of the group. In production it is [`Raft`], and
//! the implementation below only forwards each call. Tests substitute `InMemoryGroup`, which needs no disk and no
//! network. The methods return boxed futures, so that the controller can hold a `dyn Group`.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_core::domain::{ClusterId, MemberId, Slot};
use tokio::sync::watch;

use crate::raft::{
    Backup, ClockFn, Committed, Freshness, GroupChange, GroupError, LeaderCallFn, LeaderStatus, MemberStatus, Raft,
    RaftError, StateHashes, Status, VoterClocks,
};
use crate::state::{AuditRecord, Command, State};

/// One member's handle to the replicated state machine. See [`Raft`] for the guarantees of each method.
pub trait Group: Send + Sync {
    /// Commits a command through the leader and waits until it is applied locally.
    fn submit(&self, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>>;
    /// Commits a command only if this member is the leader in `term`.
    fn submit_in(&self, term: u64, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>>;
    /// Calls `reader` once with the applied state. `reader` must not block.
    fn read(&self, reader: &mut dyn FnMut(&State));
    /// Waits until everything committed before the call is applied locally.
    fn catch_up(&self, freshness: Freshness) -> BoxFuture<'_, Result<(), RaftError>>;
    /// Changes the group's membership or its leader.
    fn change_group(&self, change: GroupChange) -> BoxFuture<'_, Result<(), GroupError>>;
    /// Registers the handler for requests sent with `call_leader`.
    fn set_leader_call_handler(&self, handler: LeaderCallFn);
    /// Runs a request on the leader without writing it to the Raft log.
    fn call_leader(&self, request: String, within: Duration) -> BoxFuture<'_, Result<String, RaftError>>;
    /// Returns the leader's view of the members.
    fn members(&self) -> BoxFuture<'_, Vec<MemberStatus>>;
    /// Registers the wall clock that this member reports to `voter_clocks`.
    fn set_clock(&self, clock: ClockFn);
    /// Reads the wall clocks of the voters.
    fn voter_clocks(&self) -> BoxFuture<'_, VoterClocks>;
    /// Transfers leadership, if this member is the leader and another member can take over.
    fn hand_over(&self) -> BoxFuture<'_, ()>;
    /// Watches the index of the last applied entry.
    fn applied(&self) -> watch::Receiver<u64>;
    /// Returns a channel that holds the current term while this member is the leader, and `None` otherwise.
    fn leading(&self) -> watch::Receiver<Option<u64>>;
    /// Returns this member's view of the group.
    fn status(&self) -> Status;
    /// Returns the subset of the status that is cheap enough to read for every request.
    fn standing(&self) -> LeaderStatus;
    /// Returns up to `limit` audit records with a sequence number above `after`, in ascending order.
    fn audit(&self, after: u64, limit: usize) -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>>;
    /// Returns the latest `limit` audit records in the history of `slot`, newest first.
    fn moves(&self, cluster: ClusterId, slot: Slot, limit: usize)
    -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>>;
    /// Returns the applied index and the state's SHA-256 in hex.
    fn state_hash(&self) -> (u64, String);
    /// Returns hashes of the state of each member that replies.
    fn collect_state_hashes(&self) -> BoxFuture<'_, BTreeMap<MemberId, StateHashes>>;
    /// Returns the highest command version that all members support, as far as this member knows.
    fn feature_level(&self) -> u16;
    /// Writes a snapshot of the applied state and returns its index.
    fn take_snapshot(&self) -> BoxFuture<'_, Result<u64, RaftError>>;
    /// Exports a snapshot of the applied state.
    fn backup(&self) -> BoxFuture<'_, Result<Backup, RaftError>>;
    /// Writes a snapshot, and stops this member.
    fn shutdown(&self) -> BoxFuture<'_, ()>;
}

impl Group for Raft {
    fn submit(&self, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>> {
        Box::pin(Self::submit(self, command))
    }

    fn submit_in(&self, term: u64, command: Command) -> BoxFuture<'_, Result<Committed, RaftError>> {
        Box::pin(Self::submit_in(self, term, command))
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        Self::read(self, reader);
    }

    fn catch_up(&self, freshness: Freshness) -> BoxFuture<'_, Result<(), RaftError>> {
        Box::pin(Self::catch_up(self, freshness))
    }

    fn change_group(&self, change: GroupChange) -> BoxFuture<'_, Result<(), GroupError>> {
        Box::pin(Self::change_group(self, change))
    }

    fn set_leader_call_handler(&self, handler: LeaderCallFn) {
        Self::set_leader_call_handler(self, handler);
    }

    fn call_leader(&self, request: String, within: Duration) -> BoxFuture<'_, Result<String, RaftError>> {
        Box::pin(Self::call_leader(self, request, within))
    }

    fn members(&self) -> BoxFuture<'_, Vec<MemberStatus>> {
        Box::pin(Self::group_members(self))
    }

    fn set_clock(&self, clock: ClockFn) {
        Self::set_clock(self, clock);
    }

    fn voter_clocks(&self) -> BoxFuture<'_, VoterClocks> {
        Box::pin(Self::voter_clocks(self))
    }

    fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(Self::resign(self))
    }

    fn applied(&self) -> watch::Receiver<u64> {
        Self::applied(self)
    }

    fn leading(&self) -> watch::Receiver<Option<u64>> {
        Self::leading(self)
    }

    fn status(&self) -> Status {
        Self::status(self)
    }

    fn standing(&self) -> LeaderStatus {
        Self::leader_status(self)
    }

    fn audit(&self, after: u64, limit: usize) -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>> {
        Box::pin(Self::audit(self, after, limit))
    }

    fn moves(
        &self,
        cluster: ClusterId,
        slot: Slot,
        limit: usize,
    ) -> BoxFuture<'_, Result<Vec<AuditRecord>, RaftError>> {
        Box::pin(Self::moves(self, cluster, slot, limit))
    }

    fn state_hash(&self) -> (u64, String) {
        Self::state_hash(self)
    }

    fn collect_state_hashes(&self) -> BoxFuture<'_, BTreeMap<MemberId, StateHashes>> {
        Box::pin(Self::collect_state_hashes(self))
    }

    fn feature_level(&self) -> u16 {
        Self::feature_level(self)
    }

    fn take_snapshot(&self) -> BoxFuture<'_, Result<u64, RaftError>> {
        Box::pin(Self::take_snapshot(self))
    }

    fn backup(&self) -> BoxFuture<'_, Result<Backup, RaftError>> {
        Box::pin(Self::backup(self))
    }

    fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(Self::stop_with_snapshot(self))
    }
}
