//! Answers questions about the Raft group from openraft's metrics, which are its view of the term, the members and
//! their progress. Only the leader's metrics say how far each member has replicated the log.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::{BasicNode, Instant as _, RaftMetrics, ServerState};
use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::MemberId;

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
pub(super) fn last_contact(metrics: &RaftMetrics<Types>, id: MemberId) -> Option<Duration> {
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
pub(super) fn is_member(metrics: &RaftMetrics<Types>, id: MemberId) -> bool {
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

pub(crate) fn members(metrics: &RaftMetrics<Types>) -> impl Iterator<Item = (MemberId, &BasicNode)> {
    metrics.membership_config.membership().nodes().map(|(id, node)| (*id, node))
}

pub(super) fn millis(duration: Duration) -> u64 {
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
}
