//! The changes to a Raft group that an admin can request, their outcomes, and how the leader applies them.
//!
//! `Raft::change_group` repeats an attempt after a timeout or a change of leader, so every change must be safe to
//! repeat.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as CoreError};
use openraft::raft::Precondition;
use openraft::{BasicNode, ChangeMembers, EntryPayload, Membership, RaftMetrics};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::transfer::{Winner, transfer};
use crate::raft::RaftError;
use crate::raft::peer::client::PeerClient;
use crate::raft::state_machine::Core;
use crate::raft::status::{MemberStatus, is_leader, is_member, last_contact, list, successors};
use crate::raft::types::Types;

/// The time limit for a membership change, including retries on new leaders.
pub(in crate::raft) const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);

/// The time limit for one attempt at a membership change. It must cover the two commits of joint consensus.
pub(in crate::raft) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

pub(in crate::raft) const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);

/// When a member's address changes, assume that it may still be running at the old address if it responded within this
/// time.
const RECENT_CONTACT: Duration = Duration::from_secs(2);

/// A forced removal without a quorum is reported as pending after this time.
const PENDING_AFTER: Duration = Duration::from_secs(1);

// The values of openraft's argument `retain`, which says what becomes of members that stop being voters.
const KEEP_AS_LEARNERS: bool = true;

const DROP_FROM_GROUP: bool = false;

/// How long a learner may take to apply what the leader had applied when the check began.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);

const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a reachability check waits for members to acknowledge a heartbeat.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A membership or leadership change. Each is safe to retry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GroupChange {
    /// Add a non-voting member.
    AddLearner {
        /// A member ID that was never used before.
        id: MemberId,
        /// The peer address.
        address: String,
    },
    /// Promote a caught-up learner to voter.
    Promote {
        /// The learner.
        id: MemberId,
    },
    /// Remove a member, whether or not it is reachable.
    Remove {
        /// The member to remove.
        id: MemberId,
        /// Proceed even if too few of the remaining voters are reachable to form a quorum. The removal completes once
        /// enough of them return.
        force: bool,
        /// Validate the change without applying it.
        dry_run: bool,
    },
    /// Change a member's peer address. The member must already be running there.
    Move {
        /// The member to update.
        id: MemberId,
        /// The new peer address.
        address: String,
        /// Validate the change without applying it.
        dry_run: bool,
    },
    /// Transfer leadership.
    Transfer {
        /// The target voter.
        to: MemberId,
        /// Succeed even if a voter other than `to` becomes leader. Used when the current leader is stopping or being
        /// removed.
        #[serde(default)]
        or_another: bool,
    },
}

/// Why the group was not changed.
#[derive(Debug, thiserror::Error)]
pub enum GroupError {
    /// There is no such member.
    #[error("there is no member {0}")]
    NotFound(MemberId),
    /// The change is invalid or currently unsafe.
    #[error("{0}")]
    Refused(String),
    /// A forced change has started and is waiting for a quorum.
    #[error("{0}")]
    Pending(String),
    /// There is no leader or the request timed out. The change may have been applied; retrying is safe.
    #[error(transparent)]
    Raft(#[from] RaftError),
}

/// The result of one attempt at a membership or leadership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChangeOutcome {
    /// The change is committed or was already in effect, or a dry run has passed its checks.
    Done,
    /// The caller must repeat the attempt on the current leader.
    NotLeader,
    /// The group has no such member.
    NotFound,
    /// The change is invalid or unsafe for this reason, and was not started.
    Refused(String),
    /// Started, but waiting for a quorum.
    Pending(String),
    /// A transient failure or unknown outcome.
    Retry(String),
}

/// Serializes membership changes.
pub(crate) type ChangeLock = Arc<Mutex<()>>;

impl GroupChange {
    pub(crate) const fn member(&self) -> MemberId {
        match self {
            Self::AddLearner { id, .. }
            | Self::Promote { id }
            | Self::Remove { id, .. }
            | Self::Move { id, .. }
            | Self::Transfer { to: id, .. } => *id,
        }
    }
}

/// Makes one attempt to apply `change` on the leader.
///
/// Changes run one at a time. Each first checks that the group can still work afterwards, because a membership without
/// a reachable quorum could not even commit its own correction.
///
/// In openraft's metrics, `membership_config` is the latest membership in the log, even if it is not committed yet.
pub(crate) async fn apply_change(
    core: &Core,
    peers: &PeerClient,
    change_lock: &ChangeLock,
    change: &GroupChange,
    time_limit: Duration,
) -> ChangeOutcome {
    let attempt = async {
        let _guard = change_lock.lock().await;
        let metrics = core.metrics().borrow_watched().clone();
        if !is_leader(&metrics) {
            return ChangeOutcome::NotLeader;
        }
        // The checks below assume a single set of voters, so an earlier change must be completed first.
        if is_in_joint_consensus(&metrics) {
            return match finish_joint_change(core).await {
                ChangeOutcome::Done => {
                    ChangeOutcome::Retry("completed an interrupted membership change first".to_owned())
                }
                other => other,
            };
        }
        match change {
            GroupChange::AddLearner { id, address } => add_learner(core, &metrics, *id, address).await,
            GroupChange::Promote { id } => promote(core, peers, &metrics, *id).await,
            GroupChange::Remove { id, force, dry_run } => remove(core, &metrics, *id, *force, *dry_run).await,
            GroupChange::Move { id, address, dry_run } => {
                update_address(core, peers, &metrics, *id, address, *dry_run).await
            }
            GroupChange::Transfer { to, or_another } => {
                let winner = if *or_another { Winner::AnyOtherVoter } else { Winner::Target };
                transfer(core, &metrics, *to, winner).await
            }
        }
    };
    timeout(time_limit, attempt).await.unwrap_or_else(|_| ChangeOutcome::Retry("timed out".to_owned()))
}

/// Adds a non-voting member. It does not count towards the quorum, so it need not be running yet.
async fn add_learner(core: &Core, metrics: &RaftMetrics<Types>, id: MemberId, address: &str) -> ChangeOutcome {
    let membership = metrics.membership_config.membership();
    if let Some(node) = membership.get_node(&id) {
        if node.addr == address {
            return ChangeOutcome::Done;
        }
        return ChangeOutcome::Refused(format!("member {id} is at {}, not at {address}", node.addr));
    }
    if let Some((other, _)) = membership.nodes().find(|(_, node)| node.addr.eq_ignore_ascii_case(address)) {
        return ChangeOutcome::Refused(format!("member {other} already uses {address}"));
    }
    let wait_for_catch_up = false;
    to_outcome(core.add_learner(id, BasicNode::new(address), wait_for_catch_up).await)
}

/// Makes a learner a voter, if it answers a heartbeat and has applied the log as far as this leader.
async fn promote(core: &Core, peers: &PeerClient, metrics: &RaftMetrics<Types>, id: MemberId) -> ChangeOutcome {
    let Some(member) = list(metrics).into_iter().find(|member| member.id == id) else { return ChangeOutcome::NotFound };
    if member.voter {
        return ChangeOutcome::Done;
    }
    if !is_reachable(core, id).await {
        return ChangeOutcome::Refused(format!("cannot promote member {id}: it is unreachable"));
    }
    if let Err(reason) = check_learner(core, peers, &member).await {
        return ChangeOutcome::Refused(format!("cannot promote member {id}: {reason}"));
    }
    change_voters(core, metrics, metrics.membership_config.voter_ids().chain([id]).collect()).await
}

/// Removes a member. A voter is removed only if a majority of the remaining voters is reachable, unless `force` is set.
async fn remove(core: &Core, metrics: &RaftMetrics<Types>, id: MemberId, force: bool, dry_run: bool) -> ChangeOutcome {
    let membership = metrics.membership_config.membership();
    if membership.get_node(&id).is_none() {
        // The member is not in the latest membership. If `is_member` still finds it in the committed one, a new leader
        // could roll its removal back. Make the caller retry until the removal commits.
        let is_leaving = is_member(metrics, id);
        return if is_leaving {
            ChangeOutcome::Retry(format!("removal of member {id} is not committed yet"))
        } else {
            ChangeOutcome::NotFound
        };
    }
    let mut remaining: BTreeSet<MemberId> = membership.voter_ids().collect();
    let is_voter = remaining.remove(&id);
    // A learner does not count towards the quorum, so its removal needs no further checks.
    if !is_voter {
        if dry_run {
            return ChangeOutcome::Done;
        }
        return to_outcome(core.change_membership(ChangeMembers::RemoveNodes([id].into()), DROP_FROM_GROUP).await);
    }
    if remaining.is_empty() {
        return ChangeOutcome::Refused(format!("cannot remove member {id}: it is the only voter"));
    }
    let needed = remaining.len() / 2 + 1;
    let alive = count_reachable(core, &remaining, needed).await;
    let keeps_quorum = alive >= needed;
    if !keeps_quorum && !force {
        return ChangeOutcome::Refused(format!(
            "removing member {id} would lose quorum: {} voters would remain, {needed} needed, {alive} reachable",
            remaining.len()
        ));
    }
    if dry_run {
        return ChangeOutcome::Done;
    }
    if id == metrics.id {
        return step_down_for_removal(core, metrics).await;
    }
    let change = change_voters(core, metrics, remaining.clone());
    if keeps_quorum {
        return change.await;
    }
    // This forced removal lacks a quorum, so stop waiting and report it as pending. Its entry stays in the log, and a
    // leader completes the change once enough voters return.
    timeout(PENDING_AFTER, change).await.unwrap_or_else(|_| {
        ChangeOutcome::Pending(format!(
            "removal of member {id} is pending: it needs {needed} of the {} remaining voters, {alive} \
                 reachable; writes are blocked until then",
            remaining.len()
        ))
    })
}

/// Transfers leadership to the most up-to-date reachable voter. On success it returns `NotLeader`, which makes the
/// caller repeat the removal on the new leader.
async fn step_down_for_removal(core: &Core, metrics: &RaftMetrics<Types>) -> ChangeOutcome {
    let Some(successor) = successors(metrics).first().copied() else {
        return ChangeOutcome::Refused("cannot remove the leader: no other voter is reachable".to_owned());
    };
    match transfer(core, metrics, successor, Winner::AnyOtherVoter).await {
        ChangeOutcome::Done => ChangeOutcome::NotLeader,
        other => other,
    }
}

/// Records a member's new address after verifying that the member is running there.
async fn update_address(
    core: &Core,
    peers: &PeerClient,
    metrics: &RaftMetrics<Types>,
    id: MemberId,
    address: &str,
    dry_run: bool,
) -> ChangeOutcome {
    let membership = metrics.membership_config.membership();
    let Some(node) = membership.get_node(&id) else { return ChangeOutcome::NotFound };
    if let Some((other, _)) =
        membership.nodes().find(|(other, node)| **other != id && node.addr.eq_ignore_ascii_case(address))
    {
        return ChangeOutcome::Refused(format!("member {other} already uses {address}"));
    }
    // Check the committed membership, because an uncommitted change can be rolled back.
    if metrics.committed_membership_config.get_node(&id).is_some_and(|node| node.addr == address) {
        return ChangeOutcome::Done;
    }
    let recently_active = last_contact(metrics, id).is_some_and(|ago| ago < RECENT_CONTACT);
    // The process at the new address must have the data directory of this member. It must also not be a copy of a
    // process that still runs at the old address.
    if let Err(reason) = peers.verify_address(id, &node.addr, address, recently_active).await {
        return ChangeOutcome::Refused(format!(
            "cannot verify member {id} at {address}: {reason}; start it there with its data directory first"
        ));
    }
    if dry_run {
        return ChangeOutcome::Done;
    }
    set_address(core, id, address).await
}

pub(super) async fn set_address(core: &Core, id: MemberId, address: &str) -> ChangeOutcome {
    let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
    to_outcome(core.change_membership(ChangeMembers::SetNodes(nodes), KEEP_AS_LEARNERS).await)
}

/// Replaces the voters through joint consensus. openraft would change one voter with a single entry, which drops a
/// removed voter from the member list and from replication while its removal still waits for a quorum.
async fn change_voters(core: &Core, metrics: &RaftMetrics<Types>, voters: BTreeSet<MemberId>) -> ChangeOutcome {
    let current = &metrics.membership_config;
    let nodes: BTreeMap<_, _> = current.nodes().map(|(id, node)| (*id, node.clone())).collect();
    let joint = match Membership::new(vec![current.voter_ids().collect(), voters], nodes) {
        Ok(joint) => joint,
        Err(error) => return ChangeOutcome::Refused(error.to_string()),
    };
    // The caller has checked the membership in `metrics`, so fail if another one has been appended since.
    let unchanged = Precondition::LastMembershipLogId { last_membership_log_id: *current.log_id() };
    match to_outcome(core.append_membership(joint, EntryPayload::Blank, [unchanged]).await) {
        ChangeOutcome::Done => finish_joint_change(core).await,
        other => other,
    }
}

/// Whether a change of the voters has begun and is not complete, so that there are an old and a new set of them.
pub(super) fn is_in_joint_consensus(metrics: &RaftMetrics<Types>) -> bool {
    metrics.membership_config.get_joint_config().len() > 1
}

/// Leaves joint consensus. Adding no voters changes nothing, but makes openraft commit the new set on its own.
pub(super) async fn finish_joint_change(core: &Core) -> ChangeOutcome {
    to_outcome(core.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), DROP_FROM_GROUP).await)
}

/// Classifies the result of a membership change in openraft by whether another attempt can succeed.
fn to_outcome<T>(outcome: Result<T, CoreError<Types, ClientWriteError<Types>>>) -> ChangeOutcome {
    match outcome {
        Ok(_) => ChangeOutcome::Done,
        Err(CoreError::APIError(ClientWriteError::ForwardToLeader(_))) => ChangeOutcome::NotLeader,
        Err(CoreError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::EmptyMembership(_) | ChangeMembershipError::LearnerNotFound(_)),
        ))) => ChangeOutcome::Refused(error.to_string()),
        Err(error) => ChangeOutcome::Retry(error.to_string()),
    }
}

/// Waits until `learner`, which has just answered a heartbeat, has applied all entries that this leader has applied.
///
/// A member whose state machine is stuck, or whose release is too old for the group's commands, still answers
/// heartbeats. As a voter, it would count towards the quorum and could stop the group. The leader therefore asks the
/// learner for its applied index.
///
/// # Errors
/// Returns the reason if it cannot, or does not in time.
async fn check_learner(core: &Core, peers: &PeerClient, learner: &MemberStatus) -> Result<(), String> {
    // `level` is the newest version of the log commands that the learner understands. `needed` is the highest version
    // among the commands that the group has applied.
    if let Some((level, needed)) = peers.levels.find_too_low_level(learner.id) {
        return Err(format!("it supports commands up to version {level}, but the group uses {needed}; upgrade it"));
    }
    let target = core.metrics().borrow_watched().last_applied.map_or(0, |id| id.index);
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        // `"applied"` names the peer request that returns the last applied log index. It has no arguments.
        let applied = peers.forward((learner.id, &learner.address), "applied", &(), CATCH_UP_TIMEOUT).await;
        let applied: u64 = applied.map_err(|error| format!("cannot read its progress: {error}"))?;
        if applied >= target {
            return Ok(());
        }
        if Instant::now() >= deadline {
            return Err(format!("it has not caught up: it has applied {applied} of {target} log entries"));
        }
        sleep(CATCH_UP_POLL_INTERVAL).await;
    }
}

/// Returns whether member `id` answers the leader right now.
///
/// Only the responses to a new heartbeat count. A member may have died since an earlier one, and a membership change
/// that needs its vote would block the group.
pub(super) async fn is_reachable(core: &Core, id: MemberId) -> bool {
    count_reachable(core, &BTreeSet::from([id]), 1).await == 1
}

/// Sends a heartbeat and counts the `members` that acknowledge it. Stops when the count reaches `needed` or after
/// `PROBE_TIMEOUT`.
async fn count_reachable(core: &Core, members: &BTreeSet<MemberId>, needed: usize) -> usize {
    let started = Instant::now();
    if let Err(error) = core.trigger().heartbeat().await {
        tracing::warn!("failed to trigger a heartbeat: {error}");
    }
    loop {
        let metrics = core.metrics().borrow_watched().clone();
        // `last_contact` is the age of the last response, and zero for the leader itself.
        let is_reachable = |id: &&MemberId| last_contact(&metrics, **id).is_some_and(|ago| ago < started.elapsed());
        let count = members.iter().filter(is_reachable).count();
        if count >= needed || started.elapsed() >= PROBE_TIMEOUT {
            return count;
        }
        sleep(PROBE_POLL_INTERVAL).await;
    }
}
