//! Answers questions about the Raft group from openraft's *metrics*, which are its view of the term, the members and
//! their progress. Only the leader's metrics say how far each member has replicated the log.
//!
//! The file also has [`LeaderContact`], from which a follower knows how old its copy of the state can be.
//! `Raft::status` reports that age.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::{BasicNode, Instant as _, RaftMetrics, ServerState};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;
use tokio::time::Instant;

use super::types::Types;

/// The leader does not transfer leadership to a voter that has not responded for this long.
const SUCCESSOR_MAX_SILENCE: Duration = Duration::from_secs(2);

/// A member as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStatus {
    /// The member ID.
    pub id: MemberId,
    /// The peer address.
    pub address: String,
    /// Whether the member is a voter.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The highest replicated index, if the leader reported one.
    pub matched: Option<u64>,
    /// Number of entries behind the leader.
    pub lag: Option<u64>,
    /// Milliseconds since the member last responded to the leader.
    pub last_contact_ms: Option<u64>,
}

/// Lists the members. Only a leader's metrics include replication progress.
pub(crate) fn list(metrics: &RaftMetrics<Types>) -> Vec<MemberStatus> {
    let membership = metrics.membership_config.membership();
    let voters: BTreeSet<MemberId> = membership.voter_ids().collect();
    let status = |(&id, node): (&MemberId, &BasicNode)| {
        let matched = match &metrics.replication {
            Some(_) if id == metrics.id => metrics.last_log_index,
            Some(replication) => replication.get(&id).copied().flatten().map(|id| id.index),
            None => None,
        };
        let leader_last_index = if metrics.replication.is_some() { metrics.last_log_index } else { None };
        MemberStatus {
            id,
            address: node.addr.clone(),
            voter: voters.contains(&id),
            leader: metrics.current_leader == Some(id),
            matched,
            lag: leader_last_index.map(|last| last.saturating_sub(matched.unwrap_or(0))),
            last_contact_ms: last_contact(metrics, id).map(millis),
        }
    };
    membership.nodes().map(status).collect()
}

/// Time since member `id` last responded to this leader. Zero for the leader itself, and `None` on a follower.
pub(crate) fn last_contact(metrics: &RaftMetrics<Types>, id: MemberId) -> Option<Duration> {
    let heartbeats = metrics.heartbeat.as_ref()?;
    if id == metrics.id {
        return Some(Duration::ZERO);
    }
    heartbeats.get(&id)?.as_ref().map(|at| (**at).elapsed())
}

pub(crate) fn is_leader(metrics: &RaftMetrics<Types>) -> bool {
    metrics.state == ServerState::Leader && metrics.current_leader == Some(metrics.id)
}

/// Returns true if `id` is in the committed membership, or if no membership is committed yet. A member whose removal is
/// not yet committed still counts, because the removal can be rolled back and its vote may then be needed.
pub(crate) fn is_member(metrics: &RaftMetrics<Types>, id: MemberId) -> bool {
    let members = &metrics.committed_membership_config;
    members.log_id().is_none() || members.get_node(&id).is_some()
}

/// Candidates for leadership transfer, most up to date first. Empty if this member is not the leader.
pub(crate) fn successors(metrics: &RaftMetrics<Types>) -> Vec<MemberId> {
    if !is_leader(metrics) {
        return Vec::new();
    }
    let mut others = list(metrics);
    others.retain(|member| member.voter && member.id != metrics.id);
    others.retain(|member| last_contact(metrics, member.id).is_some_and(|ago| ago < SUCCESSOR_MAX_SILENCE));
    others.sort_by_key(|member| std::cmp::Reverse(member.matched));
    others.into_iter().map(|member| member.id).collect()
}

/// Tracks when this member last heard from a leader and how stale its state is. The state counts as up to date as of a
/// heartbeat's arrival only after this member has applied the log up to that heartbeat's commit index.
#[derive(Default)]
pub(crate) struct LeaderContact(Mutex<ContactTimes>);

#[derive(Default)]
struct ContactTimes {
    /// Time of the last message from a leader.
    last: Option<Instant>,
    /// When the local state was last known to be up to date: the arrival time of a leader message whose commit index
    /// this member has applied.
    fresh: Option<Instant>,
    /// Arrival time and commit index of the oldest leader message whose commit index is not yet applied. If newer
    /// messages replaced it, a follower that always lags slightly would never reach the index and never update `fresh`.
    pending: Option<(Instant, u64)>,
}

impl LeaderContact {
    /// Records a leader message with commit index `committed`.
    pub(crate) fn record(&self, committed: u64, applied: u64) {
        let mut times = self.lock_and_refresh(applied);
        let now = Instant::now();
        times.last = Some(now);
        if committed <= applied {
            times.fresh = Some(now);
        } else {
            times.pending.get_or_insert((now, committed));
        }
    }

    /// Time since the last leader contact, if any.
    pub(crate) fn silence(&self) -> Option<Duration> {
        self.0.lock().last.map(|at| at.elapsed())
    }

    /// Returns how long ago the local state, applied up to index `applied`, was last known to be up to date. Returns
    /// `None` until this member first catches up with a leader.
    pub(crate) fn age(&self, applied: u64) -> Option<Duration> {
        self.lock_and_refresh(applied).fresh.map(|at| at.elapsed())
    }

    /// Locks the times, and moves the pending message to `fresh` if `applied` has reached its commit index.
    fn lock_and_refresh(&self, applied: u64) -> MutexGuard<'_, ContactTimes> {
        let mut times = self.0.lock();
        if let Some((at, _)) = times.pending.take_if(|(_, committed)| *committed <= applied) {
            times.fresh = times.fresh.max(Some(at));
        }
        times
    }
}

pub(crate) fn members(metrics: &RaftMetrics<Types>) -> impl Iterator<Item = (MemberId, &BasicNode)> {
    metrics.membership_config.membership().nodes().map(|(id, node)| (*id, node))
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ops::RangeInclusive;
    use std::sync::Arc;

    use openraft::Membership;
    use openraft::testing::log_id;
    use openraft::type_config::TypeConfigExt as _;
    use tokio::time::advance;

    use super::*;
    use crate::raft::types::StoredMembership;

    /// Leader 1 with voters 2 and 3 and learner 4. Member 2 lags behind member 3.
    fn metrics() -> RaftMetrics<Types> {
        let nodes: BTreeMap<MemberId, BasicNode> = (1..=4).map(|id| (id, BasicNode::new(format!("m{id}:1")))).collect();
        let membership = Membership::new(vec![[1, 2, 3].into()], nodes).unwrap();
        let mut metrics = RaftMetrics::<Types>::new_initial(1);
        metrics.state = ServerState::Leader;
        metrics.current_leader = Some(1);
        metrics.last_log_index = Some(90);
        metrics.membership_config = Arc::new(StoredMembership::new(Some(log_id::<Types>(1, 1, 1)), membership));
        let matched = |index| Some(log_id::<Types>(1, 1, index));
        metrics.replication = Some([(2, matched(70)), (3, matched(80)), (4, None)].into());
        let now = Types::now();
        metrics.heartbeat = Some([(2, Some(now.into())), (3, Some(now.into())), (4, None)].into());
        metrics
    }

    #[test]
    fn only_the_leader_reports_member_progress() {
        let listed = list(&metrics());
        let lags: Vec<_> = listed.iter().map(|member| (member.id, member.voter, member.leader, member.lag)).collect();
        let wanted = [
            (1, true, true, Some(0)),
            (2, true, false, Some(20)),
            (3, true, false, Some(10)),
            (4, false, false, Some(90)),
        ];
        assert_eq!(lags, wanted);
        assert_eq!((listed[0].last_contact_ms, listed[3].last_contact_ms), (Some(0), None));
        let follower = RaftMetrics { replication: None, heartbeat: None, ..metrics() };
        assert!(list(&follower).iter().all(|member| member.lag.is_none() && member.last_contact_ms.is_none()));
    }

    #[test]
    fn member_remains_until_its_removal_is_committed() {
        let of = |ids: RangeInclusive<MemberId>| {
            let nodes: BTreeMap<MemberId, BasicNode> = ids.map(|id| (id, BasicNode::new(format!("m{id}:1")))).collect();
            let membership = Membership::new(vec![[1, 2].into()], nodes).unwrap();
            Arc::new(StoredMembership::new(Some(log_id::<Types>(1, 1, 1)), membership))
        };
        let mut metrics = metrics();
        assert!(is_member(&metrics, 9), "nothing is known yet");
        (metrics.committed_membership_config, metrics.membership_config) = (of(1..=4), of(1..=3));
        assert!(is_member(&metrics, 4) && !is_member(&metrics, 9));
        metrics.committed_membership_config = of(1..=3);
        assert!(!is_member(&metrics, 4) && is_member(&metrics, 3));
    }

    #[test]
    fn successors_are_reachable_voters_ordered_by_progress() {
        assert_eq!(successors(&metrics()), [3, 2]);
        let mut silent = metrics();
        silent.heartbeat.as_mut().unwrap().insert(3, None);
        assert_eq!(successors(&silent), [2]);
        let follower = RaftMetrics { state: ServerState::Follower, ..metrics() };
        assert_eq!(successors(&follower), [0; 0], "a follower has no successors");
    }

    #[tokio::test(start_paused = true)]
    async fn staleness_follows_the_applied_commit_index() {
        let (contact, ms) = (LeaderContact::default(), |ms| Some(Duration::from_millis(ms)));
        assert_eq!((contact.silence(), contact.age(9)), (None, None));
        contact.record(5, 5);
        assert_eq!((contact.silence(), contact.age(5)), (ms(0), ms(0)));
        // For one second, each heartbeat advances the commit index by 20 while the follower applies nothing.
        for round in 1..=10 {
            advance(Duration::from_millis(100)).await;
            contact.record(5 + 20 * round, 5);
        }
        assert_eq!((contact.silence(), contact.age(5)), (ms(0), ms(1_000)));
        assert_eq!(contact.age(24), ms(1_000));
        assert_eq!(contact.age(25), ms(900), "the first heartbeat's commit index is applied");
        // A follower that stays one heartbeat behind the leader does not grow more stale over time.
        for round in 11..=20 {
            advance(Duration::from_millis(100)).await;
            contact.record(5 + 20 * round, 5 + 20 * (round - 1));
        }
        assert_eq!(contact.age(5 + 20 * 19), ms(100));
        assert_eq!(contact.age(5 + 20 * 20), ms(0));
    }
}
