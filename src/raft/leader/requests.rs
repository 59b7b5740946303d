//! The leader's side of writes and linearizable reads.
//!
//! [`write()`] appends a command to the Raft log and waits until it is applied. [`read_index`] returns the log index
//! that a member must have applied before it answers a read. `forwarding` calls both for the leader's own
//! requests, and `rpc` calls them for requests that a follower has forwarded. Their results are therefore serializable,
//! to be sent back to that follower.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use openraft::raft::WriteResponse;
use openraft::{Instant as _, RaftMetrics, ReadPolicy};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use crate::raft::LEADER_SILENCE_MAX_MS;
use crate::raft::feature_level::FeatureLevels;
use crate::raft::state_machine::Core;
use crate::raft::status::millis;
use crate::raft::types::{Freshness, SharedCommand, Types};
use crate::state::Applied;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SubmitOutcome {
    /// Committed at log index `index` and applied on the leader. `applied` is the state machine's result.
    Committed { index: u64, applied: Box<Applied> },
    /// Not appended: this member is not the leader, or has lost its quorum.
    NotLeader,
    /// Not appended: the command has version `needs`, but some member supports only versions up to `group`.
    UnsupportedLevel { needs: u16, group: u16 },
    /// The command may or may not be committed.
    Unknown,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReadIndex {
    /// A read is linearizable once this index is applied.
    From(u64),
    /// This member is not the leader or could not confirm its leadership.
    NotLeader,
}

/// Appends a command to the log and waits until it is applied. A large command gets more time than `time_limit`.
///
/// `term` is `None` for a client's command. It is set by the leader's own background tasks, such as the one that moves
/// slots. Their command is appended only if this member still leads in that term, since it may otherwise be outdated.
///
/// A leader that has not heard from a quorum for `LEADER_SILENCE_MAX_MS` answers clients with `NotLeader`. That tells
/// them that nothing was written, whereas appending would probably end in a timeout and `Unknown`. It still appends the
/// commands of its own tasks, because those keep running until the term ends, and the quorum may return before that.
pub(crate) async fn write(
    core: &Core,
    levels: &FeatureLevels,
    term: Option<u64>,
    request: SharedCommand,
    time_limit: Duration,
) -> SubmitOutcome {
    // During an upgrade, a member of the older release could not apply a newer command. `group_level` is the highest
    // command version that all members support.
    let needs = request.command().version;
    let group = levels.group_level(core);
    if needs > group {
        return SubmitOutcome::UnsupportedLevel { needs, group };
    }
    let unconfirmed = unconfirmed_ms(&core.metrics().borrow_watched(), core.config().election_timeout_max);
    let has_lost_quorum = unconfirmed.is_some_and(|ms| ms > LEADER_SILENCE_MAX_MS);
    if has_lost_quorum && term.is_none() {
        return SubmitOutcome::NotLeader;
    }
    let time_limit = request.scale_timeout(time_limit);
    let written = async {
        // The builder API is used for `with_leader`. Awaiting the proposal only hands it to Raft. `result` resolves
        // when the entry has been applied or refused.
        let (responder, result) = ProgressResponder::complete_only();
        let mut proposal = core.write(request).responder(responder);
        if let Some(term) = term {
            proposal = proposal.with_leader(term);
        }
        proposal.await.ok()?;
        Some(result.await.ok()?.map(WriteResponse::from))
    };
    match timeout(time_limit, written).await {
        Ok(Some(Ok(written))) => SubmitOutcome::Committed {
            index: written.log_id.index,
            applied: Box::new(written.response.0.expect("applying a command produces a result")),
        },
        Ok(Some(Err(ClientWriteError::ForwardToLeader(_)))) => SubmitOutcome::NotLeader,
        Ok(Some(Err(error))) => {
            tracing::warn!("outcome of a proposed command is unknown: {error}");
            SubmitOutcome::Unknown
        }
        // Raft has stopped or the time is up. The entry may be in the log, where a leader can still commit it.
        Ok(None) | Err(_) => SubmitOutcome::Unknown,
    }
}

/// Confirms leadership and returns an index that covers everything committed before the call. `freshness` says
/// whether to ask a quorum, or to rely on the leader's lease and save that round trip.
pub(crate) async fn read_index(core: &Core, freshness: Freshness, time_limit: Duration) -> ReadIndex {
    let policy = match freshness {
        Freshness::ReadIndex => ReadPolicy::ReadIndex,
        Freshness::Lease => ReadPolicy::LeaseRead,
    };
    match timeout(time_limit, core.get_read_linearizer(policy)).await {
        Ok(Ok(linearizer)) => ReadIndex::From(linearizer.read_log_id().index()),
        Ok(Err(_)) | Err(_) => ReadIndex::NotLeader,
    }
}

/// Returns the milliseconds since a quorum last acknowledged this leader, or 0 if that time is within `lease_ms`.
/// Returns `None` before the first acknowledgement.
///
/// Within the leader lease after an acknowledgement, the followers do not elect another leader.
pub(crate) fn unconfirmed_ms(metrics: &RaftMetrics<Types>, lease_ms: u64) -> Option<u64> {
    // A sole voter is its own quorum, so it is always confirmed. `last_quorum_acked` does not show this, because
    // openraft updates it only when a peer responds.
    let mut voters = metrics.membership_config.get_joint_config().iter().flatten();
    if voters.all(|voter| *voter == metrics.id) {
        return Some(0);
    }
    let ago = millis(metrics.last_quorum_acked?.elapsed());
    Some(if ago > lease_ms { ago } else { 0 })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use openraft::type_config::TypeConfigExt as _;
    use openraft::{BasicNode, Membership};
    use slotkeeper_core::domain::MemberId;
    use tokio::time::advance;

    use super::*;
    use crate::raft::types::StoredMembership;

    const LEASE_MS: u64 = 600;

    /// Metrics of leader 1 in a group of five with the given voters.
    fn metrics(voters: &[MemberId]) -> RaftMetrics<Types> {
        let nodes: BTreeMap<MemberId, BasicNode> = (1..=5).map(|id| (id, BasicNode::new(format!("m{id}:1")))).collect();
        let membership = Membership::new(vec![voters.iter().copied().collect()], nodes).unwrap();
        let mut metrics = RaftMetrics::<Types>::new_initial(1);
        metrics.membership_config = Arc::new(StoredMembership::new(None, membership));
        metrics
    }

    #[tokio::test(start_paused = true)]
    async fn leader_needs_quorum_contact_unless_it_is_the_only_voter() {
        let mut three = metrics(&[1, 2, 3]);
        assert_eq!(unconfirmed_ms(&three, LEASE_MS), None, "no acknowledgement yet");
        three.last_quorum_acked = Some(Types::now().into());
        let mut alone = metrics(&[1]);
        alone.last_quorum_acked = three.last_quorum_acked;
        for (after_ms, of_three) in [(0, 0), (600, 0), (1, 601), (5_000, 5_601)] {
            advance(Duration::from_millis(after_ms)).await;
            assert_eq!(unconfirmed_ms(&three, LEASE_MS), Some(of_three));
            assert_eq!(unconfirmed_ms(&alone, LEASE_MS), Some(0), "learners do not count");
        }
        let mut removed = metrics(&[2]);
        removed.last_quorum_acked = three.last_quorum_acked;
        assert_eq!(unconfirmed_ms(&removed, LEASE_MS), Some(5_601), "the only voter is another member");
    }
}
