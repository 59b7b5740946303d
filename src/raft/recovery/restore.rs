//! Offline recovery after a Raft group has lost its quorum for good. [`restore`] creates a new group from a backup, and
//! [`force_new_group`] from the data directory of one surviving member.
//!
//! Both take the same steps:
//!
//! 1. They rebuild the state and its audit records.
//! 2. They record the recovery in that state. This raises each cluster's generation, so that clients treat the restored
//!    table as newer than their cached one.
//! 3. They derive a new group ID, so that members of the old group are rejected.
//! 4. They write a data directory that has this state as its only snapshot, and an empty log.
//!
//! The new group's Raft term starts at the Unix time in seconds. A leader puts its term into the names of its Redis
//! connections, and stays away from a server to which a later term is connected. The new term must therefore exceed
//! every term of the old group. The last of those is unknown, so the time serves as an upper bound.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use openraft::vote::RaftLeaderId;
use openraft::{BasicNode, EntryPayload, Membership};
use sha2::{Digest, Sha256};
use slotkeeper_core::domain::{Actor, ClusterName, Instant, MemberId, Version, hex};

use super::inspect::{open_snapshot, versions};
use crate::raft::OpenError;
use crate::raft::identity::StoreIdentity;
use crate::raft::runtime::random_id;
use crate::raft::store::snapshot_format::{self, AuditSpan, Durability, Header, SnapshotFile};
use crate::raft::store::{DATABASE, OfflineStore, Staging, StoredData, create, reset_to_snapshot};
use crate::raft::types::{LogId, SnapshotMeta, StoredMembership, Vote};
use crate::state::{AuditRecord, Restoration, RestoreSource, State};

/// Who runs a restore, when, why and how. The new Raft group's ID is derived from these values, so they
/// must be the same for all restored members.
#[derive(Clone, Debug)]
pub struct RestoreContext {
    /// The operator.
    pub by: Actor,
    /// The time of the restore.
    pub at: Instant,
    /// The operator's reason.
    pub reason: String,
    /// Whether caches keep their ownership numbers, and with them values that may be outdated.
    pub keeps_cache_values: bool,
}

impl RestoreContext {
    fn restoration<'a>(&'a self, source: RestoreSource, members: &'a BTreeSet<MemberId>) -> Restoration<'a> {
        Restoration {
            at: self.at,
            by: &self.by,
            reason: &self.reason,
            source,
            members,
            keeps_cache_values: self.keeps_cache_values,
        }
    }
}

/// The result of `restore` or `force_new_group`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreReport {
    /// ID of the new Raft group.
    pub group_id: String,
    /// ID of the Raft group that the data came from.
    pub old_group_id: String,
    /// ID of the member whose data directory was written.
    pub member_id: MemberId,
    /// The members of the new group.
    pub members: BTreeMap<MemberId, String>,
    /// The log index at which the new group starts.
    pub index: u64,
    /// Cluster names and their new versions.
    pub clusters: Vec<(ClusterName, Version)>,
}

/// Restores a snapshot into an empty directory as member `member_id` of a new group. `members` has the peer address of
/// every member of that group. Members restored with the same snapshot, `members` and `context` get identical state.
///
/// # Errors
/// Returns [`OpenError`] if the snapshot or directory is unusable. Partial results are removed.
pub fn restore(
    snapshot: &Path,
    dir: &Path,
    member_id: MemberId,
    members: &BTreeMap<MemberId, String>,
    context: &RestoreContext,
) -> Result<RestoreReport, OpenError> {
    let (snapshot_file, mut state) = open_snapshot(snapshot)?;
    if !members.contains_key(&member_id) {
        return Err(OpenError::Config(format!("member {member_id} is not among the initial members")));
    }
    let old_group_id = snapshot_file.header.group_id.clone();
    let position = snapshot_file.header.meta.last_log_id;
    let group_id = new_group_id(&["restore", &old_group_id, &snapshot_file.sha256], members, context);
    let ids = members.keys().copied().collect();
    let source = RestoreSource::Snapshot { group: old_group_id.clone(), index: position.map_or(0, |id| id.index) };
    let (span, mut audit_lines) = read_audit(&snapshot_file, snapshot)?;
    // Raise the clusters' generations. This returns the audit record of the recovery.
    let restore_record = state.restore(&context.restoration(source, &ids));
    audit_lines.push(audit_line(&restore_record));
    // The Unix time exceeds every term of the old group.
    let term = context.at.unix_seconds();
    let group = NewGroup { group_id, member_id, members: members.clone(), position, incarnation: None, term };

    // Build the store in a subdirectory, so that a crash leaves nothing from which a member could start.
    let staging = Staging::begin(dir)?;
    let report =
        group.write(staging.path(), &state, span, audit_lines, &old_group_id).inspect_err(|_| staging.abandon())?;
    staging.finish().inspect_err(|_| staging.abandon())?;
    Ok(report)
}

/// Returns the range and the JSON text of the audit records in the snapshot file at `path`.
///
/// Unlike a backup, a snapshot copied from a data directory contains no records, although its header names a range such
/// as `1..=500`. The result is then the empty range `501..=500`, which continues the hash chain from record 500.
fn read_audit(snapshot_file: &SnapshotFile, path: &Path) -> Result<(AuditSpan, Vec<String>), OpenError> {
    let mut span = snapshot_file.header.audit.clone();
    if snapshot_file.header.records == 0 {
        span = AuditSpan { first: span.last + 1, previous: span.hash.clone(), ..span };
    }
    let mut lines = Vec::new();
    for record in snapshot_file.records() {
        let record = record.map_err(|error| OpenError::corrupt(path, "the snapshot", &error))?;
        lines.push(audit_line(&record));
    }
    Ok((span, lines))
}

/// Converts a surviving member's data directory into a new single-member Raft group. Every entry in its log is treated
/// as committed, including entries that were never acknowledged. `address` replaces the member's stored peer address.
///
/// # Errors
/// Returns [`OpenError`] if the store is missing, locked or corrupt, or if its state differs from the majority's.
pub fn force_new_group(
    dir: &Path,
    address: Option<&str>,
    context: &RestoreContext,
) -> Result<RestoreReport, OpenError> {
    if !dir.join(DATABASE).exists() {
        return Err(OpenError::Config(format!("{} holds no store", dir.display())));
    }
    let mut offline = OfflineStore::open(dir)?;
    let Some(identity) = offline.loaded.identity.clone() else {
        return Err(OpenError::Config(format!("the store in {} belongs to no group yet", dir.display())));
    };

    let Replayed { mut state, membership, position, audit: replayed_audit } = replay_log(&mut offline.loaded);

    let member_id = identity.member_id;
    if let Some(divergence) = state.members.diverged.get(&member_id)
        && divergence.is_minority
    {
        let reason = format!("{}; use another member, or restore a backup", divergence.describe(member_id));
        return Err(OpenError::Refused { path: dir.to_owned(), reason });
    }
    let known = membership.membership().get_node(&member_id).map(|node| node.addr.clone());
    let address = address.map(str::to_owned).or(known).ok_or_else(|| {
        OpenError::Config(format!("the store has no address for member {member_id}; pass --advertise-peer-address"))
    })?;
    let members = BTreeMap::from([(member_id, address)]);
    let ids = BTreeSet::from([member_id]);
    // Peers use the incarnation to notice an emptied data directory. This store continues to exist, so it keeps its
    // incarnation.
    let group_id = new_group_id(&["force", &identity.group_id, &identity.incarnation], &members, context);
    let source = RestoreSource::Store {
        member: member_id,
        group: identity.group_id.clone(),
        index: position.map_or(0, |id| id.index),
    };
    // The stored audit records, followed by those of the entries that were just applied.
    let (span, mut audit_lines) = offline.audit_until(&state, &replayed_audit)?;
    let restore_record = state.restore(&context.restoration(source, &ids));
    audit_lines.push(audit_line(&restore_record));
    let term = offline.loaded.vote.map_or(0, |vote| vote.leader_id.term).max(context.at.unix_seconds());
    let incarnation = Some(identity.incarnation);
    let group = NewGroup { group_id, member_id, members, position, incarnation, term };
    // Keep the data directory locked until the new group ID is written. Otherwise, another process could open it and
    // run as a member of the old group.
    let _lock = offline.into_lock();
    // Unlike `restore`, this can write in place. One SQLite transaction switches the store to the new group, so a crash
    // before it leaves the old group intact.
    group.write(dir, &state, span, audit_lines, &identity.group_id)
}

/// The result of applying a member's whole log to its snapshot.
struct Replayed {
    state: State,
    membership: StoredMembership,
    /// The last log entry that the state includes.
    position: Option<LogId>,
    /// The audit records of the entries that follow the snapshot.
    audit: Vec<AuditRecord>,
}

/// Takes the snapshot and the log out of `loaded`, and applies the entries that follow the snapshot.
fn replay_log(loaded: &mut StoredData) -> Replayed {
    let (meta, mut state) = loaded.snapshot.take().unwrap_or_default();
    let mut membership = meta.last_membership;
    let mut position = meta.last_log_id;
    let mut audit = Vec::new();
    for (entry, _) in std::mem::take(&mut loaded.entries).into_values() {
        if Some(entry.log_id) <= position {
            continue;
        }
        match &entry.payload {
            EntryPayload::Blank => {}
            EntryPayload::Normal(request) => audit.extend(state.apply(request.command()).audit),
            EntryPayload::Membership(found) => membership = StoredMembership::new(Some(entry.log_id), found.clone()),
        }
        position = Some(entry.log_id);
    }
    Replayed { state, membership, position, audit }
}

/// The group that a recovery creates, and the member whose data directory it writes.
struct NewGroup {
    group_id: String,
    member_id: MemberId,
    members: BTreeMap<MemberId, String>,
    /// The last log entry that the state includes.
    position: Option<LogId>,
    /// The ID of the store, if an existing one is converted. A new store gets a random ID.
    incarnation: Option<String>,
    /// The first Raft term of the new group, which must exceed every term of the old group.
    term: u64,
}

impl NewGroup {
    /// Writes the member's store in `dir`. `audit_lines` are the audit records in JSON, and `span` says where they
    /// begin.
    fn write(
        self,
        dir: &Path,
        state: &State,
        span: AuditSpan,
        audit_lines: Vec<String>,
        old_group_id: &str,
    ) -> Result<RestoreReport, OpenError> {
        // A snapshot needs a log ID. If the old group had no entry, use index 0 in term 1.
        let first = LogId::new(openraft::impls::leader_id_std::LeaderId::<u64, u64>::new(1, 1).to_committed(), 0);
        let position = self.position.unwrap_or(first);
        let voters = self.members.keys().copied().collect();
        let nodes: BTreeMap<MemberId, BasicNode> =
            self.members.iter().map(|(&id, address)| (id, BasicNode::new(address))).collect();
        let membership = Membership::new(vec![voters], nodes)
            .map_err(|error| OpenError::Config(format!("invalid membership: {error}")))?;
        let meta = SnapshotMeta {
            last_log_id: Some(position),
            last_membership: StoredMembership::new(Some(position), membership),
        };
        // `audit_head` is the number and the hash of the newest audit record, which is that of the recovery.
        let end = &state.audit_head;
        let span = AuditSpan { last: end.seq, hash: end.hash.clone(), ..span };
        let failed = |cause| OpenError::Directory { path: dir.to_owned(), cause };
        let new_snapshot = dir.join("snapshot.new");
        let header = Header::new(&self.group_id, &meta, span, audit_lines.len() as u64);
        let file = create(&new_snapshot).map_err(failed)?;
        snapshot_format::write(&file, Durability::Synced, &header, state, audit_lines.into_iter().map(Ok))
            .map_err(failed)?;
        let incarnation = self.incarnation.unwrap_or_else(random_id);
        let identity = StoreIdentity::restored(self.member_id, self.group_id.clone(), incarnation);
        let term = self.term.max(**position.committed_leader_id());
        let vote = Vote::new(term, self.member_id);
        reset_to_snapshot(dir, &new_snapshot, &identity, &vote, &position)?;
        Ok(RestoreReport {
            group_id: self.group_id,
            old_group_id: old_group_id.to_owned(),
            member_id: self.member_id,
            members: self.members,
            index: position.index,
            clusters: versions(state),
        })
    }
}

fn audit_line(record: &AuditRecord) -> String {
    serde_json::to_string(record).expect("an audit record always serializes to JSON")
}

/// Derives the group ID from the restore inputs, so that only members restored identically form a group.
fn new_group_id(from: &[&str], members: &BTreeMap<MemberId, String>, context: &RestoreContext) -> String {
    let mut sha = Sha256::new();
    let mut field = |text: &str| {
        // The length keeps different lists of fields from having the same bytes.
        sha.update((text.len() as u64).to_be_bytes());
        sha.update(text);
    };
    for text in from {
        field(text);
    }
    for (id, address) in members {
        field(&format!("{id}={address}"));
    }
    field(&context.at.0.to_string());
    field(&context.by.principal.to_string());
    field(&context.reason);
    field(if context.keeps_cache_values { "keep" } else { "renew" });
    hex(&sha.finalize()[..16])
}
