//! Applies a [`GroupChange`] on the leader.
//!
//! Changes run one at a time. Each first checks that the group can still work afterwards, because a membership without
//! a reachable quorum could not even commit its own correction.
//!
//! In openraft's metrics, `membership_config` is the latest membership in the log, even if it is not committed yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError as CoreError};
use openraft::raft::Precondition;
use openraft::{BasicNode, ChangeMembers, EntryPayload, Membership, RaftMetrics};
use slotkeeper_core::domain::MemberId;
use tokio::time::timeout;

use super::membership::{ChangeLock, ChangeOutcome, GroupChange};
use super::promotion::check_learner;
use super::reachability::{count_reachable, is_reachable};
use super::transfer::{Winner, transfer};
use crate::raft::peer::client::PeerClient;
use crate::raft::state_machine::Core;
use crate::raft::status::{is_leader, is_member, last_contact, list, successors};
use crate::raft::types::Types;

/// When a member's address changes, assume that it may still be running at the old address if it responded within this
/// time.
const RECENT_CONTACT: Duration = Duration::from_secs(2);
/// A forced removal without a quorum is reported as pending after this time.
const PENDING_AFTER: Duration = Duration::from_secs(1);

// The values of openraft's argument `retain`, which says what becomes of members that stop being voters.
const KEEP_AS_LEARNERS: bool = true;
const DROP_FROM_GROUP: bool = false;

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
