//! Recovery of slots that a former primary still owns.
//!
//! The case arises like this:
//!
//! 1. Primary A takes slot 7 at the end of a move, saves that to `nodes.conf`, and crashes before it tells any node.
//! 2. Its replica B, the *successor*, is elected. B takes all slots of A except 7, of which it has not heard.
//! 3. A restarts. It still owns slot 7, so Redis does not make it a replica. The shard now has two primaries, and only
//!    the *former primary* A serves that slot.
//!
//! The driver recovers such slots with an ordinary migration whose source is the former primary.
//!
//! Moves and slot repairs check for this case before they begin: [`Recovery::find`] looks for such a node,
//! [`Recovery::prepare`] corrects the slots' flags, the caller migrates the slots, and [`Recovery::reattach`] makes the
//! former primary a replica.

use std::time::Duration;

use redis::Cmd;
use slotkeeper_core::domain::{Node, NodeId, Slot, TopologyShard};
use tokio::time::timeout;

use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::command;
use crate::redis::deadline::send_all;
use crate::redis::hints;
use crate::redis::ownership::probe_reported_owners;
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primary};
use crate::redis::setslot::{SetSlot, set_slot};
use crate::redis::wait::{Interval, PollTimer};

/// How long `forget_leaving_slots` waits for one node. Its caller next gives the slots to the target with
/// `SETSLOT NODE`, on the basis of a probe that expires after a second.
const FORGET_TIMEOUT: Duration = Duration::from_millis(300);
const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(200));

/// A migration from a former primary of the source or target shard to the current primary of the target shard.
pub(crate) struct Recovery {
    /// The former primary, as a shard of its own.
    pub(crate) from: TopologyShard,
    /// The target shard without the former primary.
    pub(crate) to: TopologyShard,
    pub(crate) slots: Vec<Slot>,
    pub(crate) former: NodeProbe,
    target: NodeProbe,
    /// The node that replaced the former primary.
    successor: NodeId,
}

impl Recovery {
    /// Finds a former primary that owns some of `slots`. Returns `None` if there is none or a node is unreachable. An
    /// unreachable owner's keys stay safe, because `authorize_claim` refuses to take its slots.
    pub(crate) async fn find(
        pool: &ConnectionPool,
        job: &Job,
        from: &TopologyShard,
        to: &TopologyShard,
        slots: &[Slot],
    ) -> Option<Self> {
        // Without replicas, there has been no failover.
        if from.replicas.is_empty() && to.replicas.is_empty() {
            return None;
        }
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &from.primary.id, &[]),
            probe_primary(pool, job.into(), to, &to.primary.id, &[]),
        );
        let source = source.ok();
        let target = target.ok()?;
        // Continue without a source primary only if all nodes of the source shard have become replicas, which can
        // happen when a shard loses its last slot.
        if source.is_none() && !target.sees_as_replicas(from) {
            return None;
        }
        let probes: Vec<&NodeProbe> = source.iter().chain([&target]).collect();
        // A third node that the two primaries name as an owner is a former primary if it belongs to either shard.
        for former in probe_reported_owners(pool, job, &probes, slots).await {
            let is_member_of = |shard: &TopologyShard| members(shard).any(|node| node.id == former.id);
            let (shard, successor) = if is_member_of(to) {
                (to, &target)
            } else if let Some(source) = &source
                && is_member_of(from)
            {
                (from, source)
            } else {
                continue;
            };
            let slots: Vec<Slot> = slots.iter().copied().filter(|slot| former.owns(*slot)).collect();
            // During a failover, the former primary and its successor briefly claim the same slots. The servers resolve
            // that themselves, so start a recovery only if the two nodes have no slot in common.
            if slots.is_empty() || former.owned().any(|slot| successor.owns(slot)) {
                continue;
            }
            let replicas = members(to).filter(|node| node.id != former.id && node.id != target.id).cloned().collect();
            return Some(Self {
                from: TopologyShard { primary: former.node.clone(), replicas: Vec::new(), ..shard.clone() },
                to: TopologyShard { primary: target.node.clone(), replicas, ..to.clone() },
                slots,
                successor: successor.id.clone(),
                former,
                target,
            });
        }
        None
    }

    /// Corrects the imports that the failover interrupted, on the target and on the former primary.
    pub(crate) async fn prepare(&self, pool: &ConnectionPool, job: &Job) -> Result<(), NodeError> {
        send_all(pool, job, &self.target, self.redirect_imports()).await?;
        send_all(pool, job, &self.former, self.close_imports()).await
    }

    /// Returns the commands that correct the owner of the slots that an earlier attempt left `IMPORTING` on the target.
    ///
    /// An importing node ignores gossip about the slot, so it cannot learn by itself that the former primary owns it.
    /// `SETSLOT NODE` tells it, and `SETSLOT IMPORTING` then makes it import the slot from that node.
    fn redirect_imports(&self) -> Vec<Cmd> {
        let owner = &self.former.id;
        let imported = self.slots.iter().filter(|slot| self.target.imports_slot(**slot));
        imported
            .flat_map(|&slot| [set_slot(slot, SetSlot::Node(owner)), set_slot(slot, SetSlot::Importing(owner))])
            .collect()
    }

    /// Returns a `SETSLOT STABLE` for each slot that the former primary was importing when it failed. Redis clears
    /// these flags when a failover makes a node a replica, which has not happened here. They would keep the node from
    /// giving up its last slot.
    ///
    /// The moves of those slots continue with the successor as their target. It has the keys that were replicated
    /// before the failover, and the moves report any others as lost.
    fn close_imports(&self) -> Vec<Cmd> {
        self.former.imported_slots().map(|slot| set_slot(slot, SetSlot::Stable)).collect()
    }

    /// Makes the former primary a replica of its successor. The server refuses while it still has slots or keys.
    pub(crate) async fn reattach(&self, pool: &ConnectionPool, job: &Job) -> Result<(), NodeError> {
        let conn = pool.shared(&job.cluster, &self.former.node).await?;
        // Wait until this controller is sure to be the Raft leader, so that a deposed leader sends nothing.
        job.lease.held().await;
        conn.call(&command(&["CLUSTER", "REPLICATE", self.successor.as_str()])).await?;
        // Valkey becomes a replica by itself when a node of its own shard takes its last slot, and keeps that slot
        // `MIGRATING`.
        close_on_replica(pool, job, &self.former.node, &self.target.node, |slot| self.slots.contains(&slot)).await
    }
}

/// Sends `CLUSTER DELSLOTS` for `slots`, which are about to leave `shard`, to each replaced primary of the shard that
/// has not yet heard of its `successor`. Skips a node that does not reply.
///
/// A primary becomes a replica of the node that takes its last slot (`clusterUpdateSlotsConfigWith` in Redis 7.0). If
/// the replaced primary hears from the successor first and from the move's target second, it would follow the target
/// into the wrong shard. Without `slots`, it can lose its last slot only to the successor.
pub(super) async fn forget_leaving_slots(
    pool: &ConnectionPool,
    job: &Job,
    shard: &TopologyShard,
    successor: &NodeProbe,
    slots: &[Slot],
) {
    // Another node of the shard that `successor` still lists as a running primary.
    let is_replaced = |node: &&Node| {
        successor.entry(&node.id).is_some_and(|entry| !entry.myself && entry.is_primary())
            && successor.sees_as_running(&node.id)
    };
    for node in members(shard).filter(is_replaced) {
        let forget = async {
            let conn = pool.shared(&job.cluster, node).await?;
            let former = NodeProbe::fetch(&conn, node, &[]).await?;
            let (leaving, staying): (Vec<Slot>, Vec<Slot>) =
                former.owned().filter(|slot| successor.owns(*slot)).partition(|slot| slots.contains(slot));
            // A node steps down only when it loses a slot to a higher epoch. It must therefore keep one that the
            // successor can take, and have the lower epoch.
            if leaving.is_empty() || staying.is_empty() || former.config_epoch() >= successor.config_epoch() {
                return Ok(());
            }
            let commands = leaving.iter().map(|slot| command(&["CLUSTER", "DELSLOTS", &slot.to_string()]));
            send_all(pool, job, &former, commands.collect()).await
        };
        drop(timeout(FORGET_TIMEOUT, forget).await);
    }
}

/// Closes the slots that are open on `replica` but not on `primary`, if they are `selected`. A replica accepts
/// `SETSLOT` only through replication, once it is synchronized.
///
/// The command is therefore sent to `primary`, and repeated until it has reached the replica.
pub(crate) async fn close_on_replica(
    pool: &ConnectionPool,
    job: &Job,
    replica: &Node,
    primary: &Node,
    selected: impl Fn(Slot) -> bool,
) -> Result<(), NodeError> {
    let mut timer = PollTimer::start(POLL_INTERVAL);
    loop {
        let probe = NodeProbe::fetch(&*pool.shared(&job.cluster, replica).await?, replica, &[]).await?;
        let upstream = NodeProbe::fetch(&*pool.shared(&job.cluster, primary).await?, primary, &[]).await?;
        let mut slots: Vec<Slot> = probe.open_slots().map(|open| open.slot).collect();
        slots.retain(|slot| selected(*slot) && upstream.flag(*slot).is_none());
        if slots.is_empty() {
            return Ok(());
        }
        if timer.has_lasted(hints::stall_timeout(pool, job)) {
            return Err(NodeError::Transient(format!("{replica} still has open slots").into()));
        }
        send_all(pool, job, &upstream, slots.iter().map(|slot| set_slot(*slot, SetSlot::Stable)).collect()).await?;
        timer.pause().await;
    }
}
