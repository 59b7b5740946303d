//! Returns unconfirmed keys to the source of a classic migration whose target is down and has no successor.
//!
//! The copies normally wait for the target to return or to fail over. But Redis elects no replica of a primary without
//! slots, and an abort, a repair or the exit of `apply` discards them. Before that, the move puts the keys that no
//! replica of the target has back on the source, which owns their slots until they are confirmed.
//!
//! This is not done earlier, because the target may return with newer values.

use std::collections::BTreeSet;
use std::time::Instant;

use futures::future::join_all;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Checkpoint, Slot, SlotSet, TopologyShard, plural};

use super::copies::KeyCopy;
use super::copies::restore::{Findings, put_back_while_migrating};
use super::delivery::{Delivery, Keys};
use super::listing::list_all_names;
use crate::Job;
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::ownership::probe_node;
use crate::redis::probe::{NodeError, NodeProbe, members, probe_primary};

/// The servers of a move whose target has no primary.
pub(super) struct Retreat<'a> {
    pool: &'a ConnectionPool,
    job: &'a Job,
    source: NodeProbe,
    target: &'a TopologyShard,
    /// The replica of the target that has most of its writes, and would therefore be promoted.
    heir: Option<NodeProbe>,
}

impl<'a> Retreat<'a> {
    /// Returns `None` if the source cannot be read, or if the target may have a primary that serves clients.
    pub(super) async fn prepare(
        pool: &'a ConnectionPool,
        job: &'a Job,
        (source, target): (&TopologyShard, &'a TopologyShard),
        slots: &SlotSet,
    ) -> Option<Self> {
        let slots: Vec<Slot> = slots.iter().collect();
        let source = probe_primary(pool, job.into(), source, &source.primary.id, &[]).await.ok()?;
        let replies = join_all(members(target).map(|node| probe_node(pool, job, node, &slots))).await;
        let running: Vec<NodeProbe> = replies.into_iter().flatten().collect();
        // The target may be cut off only from slotkeeper, so the source must have lost it too.
        let is_serving = |entry: &NodeEntry| entry.is_primary() && entry.is_reachable();
        let has_primary = running.iter().any(|probe| probe.is_primary)
            || members(target).any(|node| source.entry(&node.id).is_some_and(is_serving));
        let heir = running.into_iter().max_by_key(|replica| replica.checkpoint.offset);
        (!has_primary).then_some(Self { pool, job, source, target, heir })
    }

    /// Returns how far the heir has come in the replication stream of `position`, if it follows that stream.
    pub(super) fn read_heir_offset(&self, position: &Checkpoint) -> Option<u64> {
        let heir = &self.heir.as_ref()?.checkpoint;
        (heir.replication_id == position.replication_id).then_some(heir.offset)
    }

    /// Marks each of `deliveries` as restored once its keys are on the source or on the heir, and tells the operator.
    pub(super) async fn run(&self, deliveries: &mut [Delivery]) -> Result<(), NodeError> {
        let mut findings = Findings::default();
        let result = self.return_all(deliveries, &mut findings).await;
        let event = format!("{} is down", self.target.primary);
        if findings.restored_keys > 0 {
            self.job.warn(&format!(
                "slots {}: {event}, and {} that its replicas lack went back to {} from slotkeeper's copy; writes and \
                 deletes of these keys since their move may be lost",
                findings.restored_slots,
                plural(findings.restored_keys, "key"),
                self.source.node
            ));
        }
        findings.report_losses(self.job, &event);
        result
    }

    async fn return_all(&self, deliveries: &mut [Delivery], findings: &mut Findings) -> Result<(), NodeError> {
        let Self { pool, job, source, .. } = self;
        let conn = pool.shared(&job.cluster, &source.node).await?;
        let on_heir = self.list_keys_of_heir(deliveries).await?;
        for delivery in deliveries {
            let (Keys::Batch { copies, .. }, Some(slot)) = (&delivery.keys, delivery.slots.iter().next()) else {
                continue;
            };
            let Some(Flag::Migrating(redirect)) = source.flag(slot).filter(|_| source.owns(slot)) else { continue };
            // A key that is missing from a batch which the heir has received was deleted by a client.
            let has_arrived = delivery.end.get().is_some_and(|end| self.read_heir_offset(end) >= Some(end.offset));
            if !has_arrived {
                let now = Instant::now();
                let is_needed = |key: &&KeyCopy| !on_heir.contains(&key.name) && !key.has_expired(now);
                let keys: Vec<&KeyCopy> = copies.iter().filter(is_needed).collect();
                job.lease.held().await;
                put_back_while_migrating(&conn, source, (slot, redirect), &keys, findings).await?;
            }
            delivery.is_restored = true;
        }
        Ok(())
    }

    /// Lists whole slots, because a replica redirects any query for a key in a slot that its primary does not own.
    async fn list_keys_of_heir(&self, deliveries: &[Delivery]) -> Result<BTreeSet<Vec<u8>>, NodeError> {
        let Some(heir) = &self.heir else { return Ok(BTreeSet::new()) };
        let batches = deliveries.iter().filter(|delivery| !delivery.is_transfer());
        let slots: BTreeSet<Slot> = batches.flat_map(|batch| batch.slots.iter()).collect();
        let most_keys = slots.iter().filter_map(|slot| heir.key_count(*slot)).max().unwrap_or(0);
        let conn = self.pool.shared(&self.job.cluster, &heir.node).await?;
        Ok(list_all_names(&conn, &Vec::from_iter(slots), most_keys).await?.into_iter().collect())
    }
}
