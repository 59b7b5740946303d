//! Checks that a replica would take over from its running primary at once. `CLUSTER FAILOVER` pauses the shard's
//! writes, so it is sent only if the replica has caught up and would win its election.

use super::{Promotion, Step, other_primaries};
use crate::redis::actions::election;
use crate::redis::actions::replica_recall::has_migrated;
use crate::redis::actions::replication_state::replication;
use crate::redis::probe::{NodeError, NodeProbe};

/// A replica is promoted only if its replication lag is at most this many bytes, because `CLUSTER FAILOVER` pauses
/// clients until the replica has caught up.
const LAG_MAX_BYTES: u64 = 16 << 20;

impl Promotion<'_> {
    /// Returns why the replica would not take over from its running primary at once.
    pub(super) async fn find_switchover_obstacle(
        &self,
        replica: &NodeProbe,
        primary: &NodeProbe,
    ) -> Result<Option<Step>, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        let wait = |reason: String| Ok(Some(Step::Wait(reason.into())));
        if !replica.sees_as_replica_of(&to.id, &primary.id) {
            if has_migrated(pool, job, shard, to).await {
                return Ok(Some(Step::Migrated));
            }
            return wait(format!("the node is not a replica of {}", primary.node));
        }
        let state = replication(pool, job, to).await?;
        let lag = replication(pool, job, &primary.node).await?.offset.saturating_sub(state.offset);
        if !state.link_up || lag > LAG_MAX_BYTES {
            return wait(format!("the replica is {lag} bytes behind {}", primary.node));
        }
        let history = election::History {
            seen_as_replica_for: self.started_at.elapsed(),
            requested_ago: self.requested_at.map(|at| at.elapsed()),
            primary_replaced_ago: job.primary_replaced_ago.map(|ago| ago + self.started_at.elapsed()),
        };
        let conn = pool.shared(&job.cluster, to).await?;
        if let Some(cooldown) = election::read_candidate(&conn).await?.find_cooldown(&history) {
            return Ok(Some(Step::Cooldown(cooldown.describe(to, &primary.node).into())));
        }
        let voters = other_primaries(pool, job, shard).await;
        find_missing_votes(replica, primary, &voters).map_or(Ok(None), wait)
    }
}

/// Returns why `replica` would lose an election. See `clusterSendFailoverAuthIfNeeded` in Redis 7.0. `others` has the
/// reachable primaries of the other shards.
fn find_missing_votes(replica: &NodeProbe, primary: &NodeProbe, others: &[NodeProbe]) -> Option<String> {
    // The replica asks for votes with the slots and the epoch that it knows for its primary. Voters refuse stale ones.
    let claim =
        |observer: &'_ NodeProbe| observer.entry(&primary.id).map(|entry| (entry.config_epoch, entry.ranges.clone()));
    if claim(replica) != claim(primary) {
        return Some(format!("the replica has not learned which slots {} owns", primary.node));
    }
    let would_vote = |voter: &&NodeProbe| {
        voter.has_slots() && voter.sees_as_replica_of(&replica.id, &primary.id) && are_linked(voter, replica)
    };
    if !are_linked(primary, replica) {
        return Some(format!("the cluster bus link between the replica and {} is down", primary.node));
    }
    if !primary.sees_as_replica_of(&replica.id, &primary.id) {
        return Some(format!("{} has not learned of its replica", primary.node));
    }
    let votes = others.iter().chain([primary]).filter(would_vote).count();
    let total = replica.slot_owners().count();
    (2 * votes <= total)
        .then(|| format!("only {votes} of {total} primaries are reachable and know the node as a replica"))
}

/// Returns whether each node has a cluster bus link to the other. The messages of an election are not sent again.
fn are_linked(one: &NodeProbe, other: &NodeProbe) -> bool {
    one.has_link_to(&other.id) && other.has_link_to(&one.id)
}
