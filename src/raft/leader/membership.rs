//! Changes the members of the Raft group: adds, promotes and removes a member, changes its address, or makes it the
//! leader.
//!
//! An admin's request reaches the leader as a [`GroupChange`], and [`apply_change`] makes one attempt at it. Changes
//! run one at a time. Each first checks that the group can still work afterwards, because a membership without a
//! reachable quorum could not even commit its own correction. `Raft::change_group` repeats the attempt after a timeout
//! or a change of leader, so every change must be safe to repeat.
//!
//! The set of voters changes through joint consensus, which takes two log entries. If a leader stops between them, the
//! background task [`reconcile`] of the next leader writes the second.
//!
//! *Core* is the handle of the openraft library, and its *metrics* are its view of the group. Their `membership_config`
//! is the latest membership in the log, even if it is not committed yet. The file also has [`LeaderTerm`], by which a
//! leader stops acting as soon as it begins to hand its leadership over.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError as CoreError};
use openraft::raft::Precondition;
use openraft::{BasicNode, ChangeMembers, EntryPayload, Membership, RaftMetrics};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, sleep, timeout};

use super::promotion::check_learner;
use crate::raft::RaftError;
use crate::raft::peer::client::PeerClient;
use crate::raft::state_machine::Core;
use crate::raft::status::{is_leader, is_member, last_contact, list, successors};
use crate::raft::types::{Metrics, Types};

/// When a member's address changes, assume that it may still be running at the old address if it responded within this
/// time.
const RECENT_CONTACT: Duration = Duration::from_secs(2);

/// The time limit for a membership change, including retries on new leaders.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// The time limit for one attempt at a membership change. It must cover the two commits of joint consensus.
pub(crate) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
pub(crate) const CHANGE_RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a reachability check waits for members to acknowledge a heartbeat.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A forced removal without a quorum is reported as pending after this time.
const PENDING_AFTER: Duration = Duration::from_secs(1);
/// How often `reconcile` looks for unfinished work.
const RECONCILE_INTERVAL: Duration = Duration::from_millis(500);
/// Replaces `RECONCILE_INTERVAL` while a starting member waits for its address to be recorded.
const ADDRESS_RETRY_DELAY: Duration = Duration::from_millis(5);
/// How long a leader waits for its successor to be elected.
pub(crate) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

// The values of openraft's argument `retain`, which says what becomes of members that stop being voters.
const KEEP_AS_LEARNERS: bool = true;
const DROP_FROM_GROUP: bool = false;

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

/// Sends a heartbeat and counts the `members` that acknowledge it. Stops when the count reaches `needed` or after
/// `PROBE_TIMEOUT`. Earlier responses are ignored: a member may have died since, and a membership change that needs its
/// vote would block the group.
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
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) async fn is_reachable(core: &Core, id: MemberId) -> bool {
    count_reachable(core, &BTreeSet::from([id]), 1).await == 1
}

/// Makes one attempt to apply `change` on the leader.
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
            GroupChange::Transfer { to, or_another } => transfer(core, &metrics, *to, *or_another).await,
        }
    };
    timeout(time_limit, attempt).await.unwrap_or_else(|_| ChangeOutcome::Retry("timed out".to_owned()))
}

/// Whether a change of the voters has begun and is not complete, so that there are an old and a new set of them.
fn is_in_joint_consensus(metrics: &RaftMetrics<Types>) -> bool {
    metrics.membership_config.get_joint_config().len() > 1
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
    if alive < needed && !force {
        return ChangeOutcome::Refused(format!(
            "removing member {id} would lose quorum: {} voters would remain, {needed} needed, {alive} reachable",
            remaining.len()
        ));
    }
    if dry_run {
        return ChangeOutcome::Done;
    }
    if id == metrics.id {
        // Transfer leadership first, to the most up-to-date reachable voter. `NotLeader` then makes the caller repeat
        // the removal on the new leader.
        return match successors(metrics).first() {
            Some(to) => match transfer(core, metrics, *to, true).await {
                ChangeOutcome::Done => ChangeOutcome::NotLeader,
                other => other,
            },
            None => ChangeOutcome::Refused("cannot remove the leader: no other voter is reachable".to_owned()),
        };
    }
    let change = change_voters(core, metrics, remaining.clone());
    if alive >= needed {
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

/// Leaves joint consensus. Adding no voters changes nothing, but makes openraft commit the new set on its own.
async fn finish_joint_change(core: &Core) -> ChangeOutcome {
    to_outcome(core.change_membership(ChangeMembers::AddVoterIds(BTreeSet::new()), DROP_FROM_GROUP).await)
}

/// Classifies the result of a membership change in openraft by whether another attempt can succeed.
pub(crate) fn to_outcome<T>(outcome: Result<T, CoreError<Types, ClientWriteError<Types>>>) -> ChangeOutcome {
    match outcome {
        Ok(_) => ChangeOutcome::Done,
        Err(CoreError::APIError(ClientWriteError::ForwardToLeader(_))) => ChangeOutcome::NotLeader,
        Err(CoreError::APIError(ClientWriteError::ChangeMembershipError(
            error @ (ChangeMembershipError::EmptyMembership(_) | ChangeMembershipError::LearnerNotFound(_)),
        ))) => ChangeOutcome::Refused(error.to_string()),
        Err(error) => ChangeOutcome::Retry(error.to_string()),
    }
}

/// This member's peer address from its startup configuration.
#[derive(Clone)]
pub(crate) struct OwnAddress {
    pub(crate) address: String,
    /// Whether the address comes from `--initial-members`. That list describes the group's first start, so an admin may
    /// since have changed the address with the command `member set`.
    pub(crate) listed: bool,
}

/// Whether this member is alone in its group and should replace its address in the Raft membership with the configured
/// address `own`. An address with port 0 is a placeholder, used by members without a peer listener and after a restore.
///
/// A lone member that restarts at another address has no peer to mislead, so it records that address by itself. In a
/// larger group, an admin must request [`GroupChange::Move`].
pub(crate) fn address_changed(metrics: &RaftMetrics<Types>, own: Option<&OwnAddress>) -> bool {
    let Some(own) = own else { return false };
    if is_placeholder(&own.address) {
        return false;
    }
    let mut nodes = metrics.membership_config.membership().nodes();
    // Continue only if the group has exactly one member.
    let (Some((&id, recorded)), None) = (nodes.next(), nodes.next()) else { return false };
    if id != metrics.id || recorded.addr == own.address {
        return false;
    }
    // An address from `--initial-members` must not undo a later `member set`, so it replaces only a placeholder.
    !own.listed || is_placeholder(&recorded.addr)
}

fn is_placeholder(address: &str) -> bool {
    address.ends_with(":0")
}

/// On the leader, completes interrupted joint consensus changes. In a single-member group, also writes the configured
/// peer address to the membership.
pub(crate) async fn reconcile(core: Core, change_lock: ChangeLock, mut own_address: Option<OwnAddress>) {
    loop {
        let metrics = core.metrics().borrow_watched().clone();
        // Poll more often while the membership lacks this member's configured address, because the member is not ready
        // until the address is recorded.
        let pause =
            if address_changed(&metrics, own_address.as_ref()) { ADDRESS_RETRY_DELAY } else { RECONCILE_INTERVAL };
        sleep(pause).await;
        let metrics = core.metrics().borrow_watched().clone();
        if !is_leader(&metrics) {
            continue;
        }
        // If a change is running, the joint consensus is its own and it will complete it.
        let Ok(_guard) = change_lock.try_lock() else { continue };
        let new_address = own_address.as_ref().filter(|own| address_changed(&metrics, Some(own)));
        let outcome = if is_in_joint_consensus(&metrics) {
            finish_joint_change(&core).await
        } else if let Some(own) = new_address {
            let node = BTreeMap::from([(metrics.id, BasicNode::new(&own.address))]);
            to_outcome(core.change_membership(ChangeMembers::SetNodes(node), KEEP_AS_LEARNERS).await)
        } else {
            if metrics.membership_config.membership().nodes().count() == 1 {
                // The startup address needs no further syncing. Forget it, so that it cannot overwrite an address that
                // `member set` sets later.
                own_address = None;
            }
            continue;
        };
        tracing::info!("reconciled the membership: {outcome:?}");
    }
}

/// The term in which this member may act as the leader. The work that only a leader does, such as running rollouts,
/// watches it through `Raft::leading`.
///
/// It is attached to the openraft handle as an *extension*, a value that is looked up by its type. `start_transfer` can
/// therefore clear it with only that handle.
#[derive(Clone, Default)]
pub(crate) struct LeaderTerm {
    /// `None` while this member is not the leader, or is handing its leadership over.
    current: watch::Sender<Option<u64>>,
    /// The last term in which a leadership transfer started.
    transferred: Arc<AtomicU64>,
}

impl LeaderTerm {
    /// Publishes the term in which this member leads. Once a leadership transfer has started in that term, publishes
    /// `None` instead, although openraft reports this member as leader until it sees the new one.
    pub(crate) fn publish(&self, term: Option<u64>) {
        self.current.send_if_modified(|current| {
            let term = term.filter(|term| !self.is_transferred(*term));
            // Store the term, and wake the watchers only if it has changed.
            replace(current, term) != term
        });
    }

    pub(crate) fn term(&self) -> Option<u64> {
        *self.current.borrow()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Option<u64>> {
        self.current.subscribe()
    }

    /// Whether this member has begun to hand over the leadership that it had in `term`.
    pub(crate) fn is_transferred(&self, term: u64) -> bool {
        self.transferred.load(Ordering::Acquire) == term
    }

    fn start_transfer(&self, term: u64) {
        self.transferred.store(term, Ordering::Release);
        self.publish(None);
    }
}

pub(crate) fn current_leader_term(metrics: &RaftMetrics<Types>) -> Option<u64> {
    is_leader(metrics).then_some(metrics.current_term)
}

/// Starts a leadership transfer if this member is the leader.
///
/// The target can be elected before this member's leader lease expires, so this member stops acting as leader before it
/// contacts the target.
pub(crate) async fn start_transfer(core: &Core, to: MemberId) -> Result<(), Fatal<Types>> {
    let Some(term) = current_leader_term(&core.metrics().borrow_watched()) else { return Ok(()) };
    let core = core.clone();
    // Run both steps in a separate task. Otherwise, cancelling the caller could make this member step down but never
    // start the transfer.
    let transferred = tokio::spawn(async move {
        core.extension::<LeaderTerm>().start_transfer(term);
        core.trigger().transfer_leader(to).await
    });
    transferred.await.unwrap_or(Err(Fatal::Stopped))
}

/// Transfers leadership to a reachable, caught-up voter. With `or_another`, any new leader counts as success.
pub(crate) async fn transfer(
    core: &Core,
    metrics: &RaftMetrics<Types>,
    to: MemberId,
    or_another: bool,
) -> ChangeOutcome {
    if to == metrics.id {
        return ChangeOutcome::Done;
    }
    let Some(member) = list(metrics).into_iter().find(|member| member.id == to) else { return ChangeOutcome::NotFound };
    if !member.voter {
        return ChangeOutcome::Refused(format!("member {to} is not a voter"));
    }
    // A leadership transfer stops writes and heartbeats, so first check that the target is reachable. Recent contact is
    // enough: if the target has crashed since, a normal election follows.
    let recent = Duration::from_millis(2 * core.config().heartbeat_interval);
    let has_responded_recently = last_contact(metrics, to).is_some_and(|ago| ago <= recent);
    if !has_responded_recently && !is_reachable(core, to).await {
        return ChangeOutcome::Refused(format!(
            "member {to} is unreachable and cannot become leader; member {} remains leader",
            metrics.id
        ));
    }
    let mut watched = core.metrics();
    // Wait for the target to catch up first, because the transfer request is sent only once. If catching up took longer
    // than an election timeout after the transfer started, another voter would win the election.
    let caught_up = wait_until(&mut watched, |now| {
        // Compare with the log at the start of the attempt, so that new writes do not move the goal.
        let is_behind = list(now).iter().any(|member| member.id == to && member.matched < metrics.last_log_index);
        !is_behind
    });
    let election_timeout = Duration::from_millis(core.config().election_timeout_min);
    let has_caught_up = timeout(election_timeout, caught_up).await.is_ok();
    // With `or_another`, the victory of another voter is acceptable, so the transfer starts anyway.
    if !has_caught_up && !or_another {
        return ChangeOutcome::Retry(format!("member {to} is replicating too slowly to become leader"));
    }
    if let Err(error) = start_transfer(core, to).await {
        return ChangeOutcome::Retry(error.to_string());
    }
    let leader_changed = wait_until(&mut watched, |now| match now.current_leader {
        Some(leader) if or_another => leader != metrics.id,
        Some(leader) => leader == to,
        None => false,
    });
    match timeout(TRANSFER_TIMEOUT, leader_changed).await {
        Ok(()) => ChangeOutcome::Done,
        Err(_) => ChangeOutcome::Retry(format!("timed out waiting for member {to} to become leader")),
    }
}

/// Waits until the metrics satisfy `condition`, or Raft has stopped.
async fn wait_until(metrics: &mut Metrics, condition: impl Fn(&RaftMetrics<Types>) -> bool) {
    while !condition(&metrics.borrow_watched()) {
        if metrics.changed().await.is_err() {
            return;
        }
    }
}

/// Records a member's new address after verifying that the member is running there.
pub(crate) async fn update_address(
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
    let nodes = BTreeMap::from([(id, BasicNode::new(address))]);
    to_outcome(core.change_membership(ChangeMembers::SetNodes(nodes), KEEP_AS_LEARNERS).await)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_ends_the_leader_term_immediately() {
        let leader_term = LeaderTerm::default();
        let mut current = leader_term.watch();
        leader_term.publish(Some(3));
        assert_eq!(*current.borrow_and_update(), Some(3));
        leader_term.start_transfer(3);
        assert_eq!(*current.borrow_and_update(), None);
        leader_term.publish(Some(3));
        assert!(
            leader_term.term().is_none() && !current.has_changed().unwrap(),
            "the transferred term must stay ended"
        );
        leader_term.publish(Some(5));
        assert_eq!(*current.borrow_and_update(), Some(5), "elected again");
    }
}
