//! Finds the nodes of a migration's source shard that have missed the target's *claim*, with which it has made itself
//! the owner of the slots.
//!
//! If such a node is promoted, it announces the slots with a higher config epoch, and the target deletes their keys. A
//! move therefore waits for these nodes before it ends.

use futures::future::join_all;
use slotkeeper_core::domain::{Node, Slot, TopologyShard};

use super::query::{OPTIONAL_REPLY_TIMEOUT, read_view, send};
use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::ownership::is_loss_acknowledged;
use crate::redis::probe::{NodeProbe, members};

/// A node of the source's shard that has not learned of a claim.
pub(crate) struct Straggler<'a> {
    pub(crate) node: &'a Node,
    /// Whether it is a primary with at least the target's config epoch, and could thus win the slots back by gossip.
    pub(crate) outranks_target: bool,
    /// The slots that it would claim if it were promoted.
    inherited: Vec<Slot>,
}

impl<'a> Straggler<'a> {
    /// Returns the nodes of the source's shard `from` that do not yet see `target` as the owner of all `slots`.
    ///
    /// A shard without replicas cannot fail over, and has no stragglers. A node that does not reply is left out,
    /// because the veto (see the parent module) keeps it from being elected.
    pub(crate) async fn find_all(
        pool: &ConnectionPool,
        job: &Job,
        from: &'a TopologyShard,
        target: &NodeProbe,
        slots: &[Slot],
    ) -> Vec<Self> {
        let mut pending = Vec::new();
        for node in members(from).filter(|node| !from.replicas.is_empty() && target.sees_as_running(&node.id)) {
            pending.push(async move {
                let reading = read_view(pool, job, node, OPTIONAL_REPLY_TIMEOUT)
                    .await
                    .filter(|_| !is_loss_acknowledged(job, &node.id))?;
                // A node that was reset will never learn of the claim.
                if !reading.knows(&target.id) || slots.iter().all(|slot| reading.sees_as_owner(&target.id, *slot)) {
                    return None;
                }
                let me = reading.own_entry()?;
                let is_inherited =
                    |slot: &Slot| me.followed_primary().is_some_and(|id| reading.sees_as_owner(id, *slot));
                Some(Self {
                    node,
                    outranks_target: me.is_primary() && me.config_epoch >= target.config_epoch(),
                    inherited: slots.iter().copied().filter(is_inherited).collect(),
                })
            });
        }
        join_all(pending).await.into_iter().flatten().collect()
    }

    /// Makes a replica forget who owns the slots, with `CLUSTER DELSLOTS`, because a replica accepts no `SETSLOT`. It
    /// then no longer asks for them, so it can be elected again. Even `CLUSTER FAILOVER TAKEOVER` cannot win them back.
    pub(crate) async fn disinherit(&self, pool: &ConnectionPool, job: &Job) {
        if self.inherited.is_empty() {
            return;
        }
        let mut forget = command(&["CLUSTER", "DELSLOTS"]);
        for slot in &self.inherited {
            forget.arg(slot.get());
        }
        job.lease.held().await;
        drop(send(pool, job, self.node, vec![forget]).await);
    }
}
