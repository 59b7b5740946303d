//! The last step of a promotion: waits until the other nodes have accepted the new primary.

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Node, NodeId, NodeState, Remedy, TopologyShard};

use super::{Promotion, Step};
use crate::Reason;
use crate::redis::actions::replication_state::owns_for;
use crate::redis::conn::reply::command;
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primaries};

impl Promotion<'_> {
    /// Checks that the promotion is final: the other primaries attribute the slots to `new`, and the rest of the shard
    /// replicates it. A node can also call itself the primary with an outdated epoch, and is then demoted again.
    pub(super) async fn confirm(&mut self, new: &NodeProbe) -> Result<Step, NodeError> {
        let Self { shard, to, .. } = *self;
        // A replica that was reset is a primary too, but has not taken anything over.
        if !new.has_slots()
            && let Some(owner) = new.entries().find(|node| owns_for(shard, node))
        {
            let reason =
                format!("{to} is a primary without slots, and {} owns the slots of shard {}", owner.id, shard.id);
            return Err(NodeError::Permanent(Reason::new(reason, Remedy::AbortAndCheck)));
        }
        if let Some(other) = self.find_uninformed_primary(new).await {
            return Ok(Step::Wait(format!("{other} has not learned of the promotion").into()));
        }
        match self.former {
            Some(former) if former.state != NodeState::Lost && new.sees_as_running(&former.id) => {
                self.confirm_demotion(new, former).await
            }
            // A failed primary follows its successor when it returns.
            _ => Ok(Step::Done),
        }
    }

    /// Returns a reachable primary of another shard that does not attribute the slots to `new` yet. Those that do are
    /// not asked again.
    async fn find_uninformed_primary(&mut self, new: &NodeProbe) -> Option<Node> {
        let Self { pool, job, shard, .. } = *self;
        let is_pending = |other: &&TopologyShard| other.id != shard.id && !self.informed.contains(&other.primary.id);
        let pending: Vec<&TopologyShard> = job.topology.shards.iter().filter(is_pending).collect();
        let mut uninformed = None;
        for other in probe_primaries(pool, job.into(), pending, &[]).await.into_iter().flatten() {
            if knows_new_primary(&other, shard, &new.id) {
                self.informed.push(other.id);
            } else {
                uninformed.get_or_insert(other.node);
            }
        }
        uninformed
    }

    /// Checks that the running `former` primary and the shard's other replicas replicate `new`.
    async fn confirm_demotion(&self, new: &NodeProbe, former: &Node) -> Result<Step, NodeError> {
        let Self { pool, job, shard, to, .. } = *self;
        // A server with a disk error exits at the first write that it replicates. If it is being drained, the plan does
        // not need it any more, so do not wait for it.
        let is_unlinked = new.entry(&former.id).is_some_and(|entry| !entry.connected);
        let conn = match pool.shared(&job.cluster, former).await {
            Err(_) if is_unlinked && former.state == NodeState::Draining => return Ok(Step::Done),
            conn => conn?,
        };
        let demoted = NodeProbe::fetch(&conn, former, &[]).await?;
        if !demoted.sees_as_replica_of(&former.id, &to.id) {
            return Ok(Step::Wait(format!("{former} does not replicate the new primary yet").into()));
        }
        let others = members(shard).filter(|node| node.id != to.id && node.id != former.id);
        for replica in others.filter(|replica| new.sees_as_running(&replica.id)) {
            if let Some(reason) = self.redirect_replica(replica, former).await? {
                return Ok(Step::Wait(reason));
            }
        }
        // Redis 6.2.0 to 6.2.7 keep writes paused after the demotion (redis#10985).
        if demoted.stays_paused_after_switchover() {
            job.lease.held().await;
            if let Err(error) = conn.call(&command(&["CLIENT", "UNPAUSE"])).await {
                job.warn(&format!("writes that reached {former} during the switchover wait for 10 s: {error}"));
            }
        }
        Ok(Step::Done)
    }

    /// Makes `replica` follow the new primary if it still follows `former`. Returns what remains to wait for.
    ///
    /// A Redis replica changes its primary only when it sees the slots pass from one to the other. If it hears of the
    /// demotion first, it replicates the former primary for good. See `clusterUpdateSlotsConfigWith` in Redis 7.0.
    async fn redirect_replica(&self, replica: &Node, former: &Node) -> Result<Option<Reason>, NodeError> {
        let Self { pool, job, to, .. } = *self;
        // A replica that is down or loading must not hold up the promotion. Drift detection covers it.
        let Ok(conn) = pool.shared(&job.cluster, replica).await else { return Ok(None) };
        let Ok(probe) = NodeProbe::fetch(&conn, replica, &[]).await else { return Ok(None) };
        if !probe.sees_as_replica_of(&replica.id, &former.id) {
            return Ok(None);
        }
        if probe.sees_as_primary(&to.id) {
            job.lease.held().await;
            conn.call(&command(&["CLUSTER", "REPLICATE", to.id.as_str()])).await?;
        }
        Ok(Some(format!("{replica} does not replicate the new primary yet").into()))
    }
}

/// Returns whether `observer` sees `new` as a primary, and attributes no slot to another node of `shard`.
fn knows_new_primary(observer: &NodeProbe, shard: &TopologyShard, new: &NodeId) -> bool {
    let former_owners = observer.entries().filter(|node| node.id != *new && owns_for(shard, node));
    let mut stale_slots = former_owners.flat_map(NodeEntry::slots);
    // A node ignores gossip about a slot that it imports, so do not wait for that one. A repair of the slot follows.
    observer.sees_as_primary(new) && stale_slots.all(|slot| observer.imports_slot(slot))
}
