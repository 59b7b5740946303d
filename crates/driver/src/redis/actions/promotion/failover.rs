//! Decides whether, and how, a replica may replace a primary that does not reply.
//!
//! `CLUSTER FAILOVER FORCE` still needs an election, which the replica wins only if the other primaries have marked its
//! primary as failed. `CLUSTER FAILOVER TAKEOVER` needs no votes. A node is *lost* if an operator has declared that it
//! will not return.

use slotkeeper_core::domain::{Node, NodeState, Remedy, Risk, TopologyShard};

use super::{Mode, Promotion, other_primaries, suspects};
use crate::nodes::missed_s;
use crate::redis::actions::replication_state::{owns_for, replicates, replication};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::probe::{NodeError, NodeProbe, member_ids, members};
use crate::{Job, Reason};

impl Promotion<'_> {
    /// Returns how to replace a primary that does not reply, or `None` if the other primaries do not allow that yet.
    pub(super) async fn choose_failover(&self, replica: &NodeProbe) -> Option<Mode> {
        let Self { pool, job, shard, to, .. } = *self;
        // The servers hold no election for a primary without slots, and there is nothing to win.
        let is_lost_without_slots =
            shard.primary.state == NodeState::Lost && !replica.entries().any(|node| owns_for(shard, node));
        let may_take_over = is_lost_without_slots || job.accepts(&Risk::Takeover(to.id.clone()));
        if !may_take_over {
            return is_marked_failed(pool, job, shard).await.then_some(Mode::Force);
        }
        // Nothing else stops a takeover if the primary is alive and only cut off from some nodes.
        let others = other_primaries(pool, job, shard).await;
        if !others.iter().all(|other| suspects(other, &shard.primary.id)) {
            return None;
        }
        (is_lost_without_slots || self.have_all_owners_replied(&others)).then_some(Mode::Takeover)
    }

    /// Returns whether `replies` has a node of every other shard that owns slots and is not lost. One that has not
    /// replied might still hear from the primary.
    fn have_all_owners_replied(&self, replies: &[NodeProbe]) -> bool {
        let Self { job, shard, .. } = *self;
        for other in &job.topology.shards {
            let must_reply = other.id != shard.id
                && other.primary.state != NodeState::Lost
                && job.topology.table.count_of(&other.id) > 0;
            if must_reply && !replies.iter().any(|probe| member_ids(other).contains(&probe.id)) {
                return false;
            }
        }
        true
    }

    /// Returns why the replica should not replace its failed primary yet.
    pub(super) async fn find_failover_obstacle(&self, replica: &NodeProbe) -> Result<Option<Reason>, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        if !replicates(replica, shard) {
            // The node does not replicate this shard, so a forced failover would replace another shard's primary.
            return Ok(Some(format!("the node is not a replica of {}", shard.primary).into()));
        }
        let state = replication(pool, job, to).await?;
        // If the replication link broke before the primary failed, the replica lacks the writes of the time in between.
        if let Some(missed_s) = missed_s(replica, &shard.primary.id, state.link_lost_ms)
            && !job.accepts(&Risk::StaleReplica(to.id.clone()))
        {
            return Err(NodeError::Permanent(stale_replica_reason(&shard.primary, to, missed_s)));
        }
        // No other replica may have more data. One that does not reply is skipped only if it is known to be down.
        for other in members(shard).filter(|other| other.id != to.id) {
            let is_gone =
                other.id == shard.primary.id || other.state == NodeState::Lost || suspects(replica, &other.id);
            let other_state = match replication(pool, job, other).await {
                Err(_) if is_gone => continue,
                result => result?,
            };
            if other_state.is_replica && other_state.offset > state.offset {
                return Err(NodeError::Permanent(
                    format!("the primary failed, and {other} is more up to date than {to}").into(),
                ));
            }
        }
        Ok(None)
    }
}

/// Returns whether all other reachable primaries mark the shard's primary as `fail` or `noaddr`.
async fn is_marked_failed(pool: &ConnectionPool, job: &Job, shard: &TopologyShard) -> bool {
    let ids = member_ids(shard);
    let probes = other_primaries(pool, job, shard).await;
    let reports_failure = |probe: &NodeProbe| {
        let primaries = probe.entries().filter(|node| ids.contains(&node.id) && node.is_primary());
        let primaries: Vec<_> = primaries.filter(|node| node.id == shard.primary.id || node.has_slots()).collect();
        !primaries.is_empty() && primaries.iter().all(|node| node.has_failed())
    };
    !probes.is_empty() && probes.iter().all(reports_failure)
}

/// Explains why a forced failover needs the `stale-replica` acknowledgement.
fn stale_replica_reason(primary: &Node, to: &Node, missed_s: u64) -> Reason {
    let copy = match missed_s {
        u64::MAX => "the age of the replica's data is unknown".to_owned(),
        seconds => format!("the replica missed the last {seconds} s of writes"),
    };
    let reason = format!("cannot force a failover from {primary} to {to}: {copy}");
    let remedy = Remedy::RestartPrimary(primary.into()).or(Remedy::GiveUpPrimaryWithLoss(primary.into()));
    Reason::new(reason, remedy)
}
