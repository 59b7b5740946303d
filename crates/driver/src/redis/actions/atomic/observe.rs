//! Reads the source and the target for one poll of an atomic migration: who owns the slots, and which tasks are
//! running.

use slotkeeper_core::domain::{Node, Slot, SlotSet};

use super::{AtomicMigration, PollState, cancel};
use crate::redis::actions::claims;
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{NodeError, NodeProbe, has_absorbed, member_ids, probe_primary};
use crate::redis::protocol::atomic::{Dialect, MigrationTask, PendingSlots};
use crate::redis::tasks::{self, TaskList};

/// The result of polling the source and the target.
pub(super) struct Observation {
    pub(super) source: NodeProbe,
    pub(super) target: NodeProbe,
    /// The slots that have not fully moved. In `remaining`, both nodes still name the source as the owner. In
    /// `unconfirmed`, one of them names the target.
    pub(super) pending: PendingSlots,
    /// The tasks on the node that drives them, newest first. That is the source on Valkey, and the target on Redis.
    pub(super) tasks: Vec<MigrationTask>,
    /// Whether the target cannot accept another task now.
    pub(super) busy: bool,
}

impl Observation {
    /// Returns whether moving all remaining slots at once would turn the source into a replica. Redis does that if an
    /// empty node takes a primary's last slots, regardless of `cluster-allow-replica-migration`.
    pub(super) fn would_demote_source(&self) -> bool {
        !self.target.has_slots() && self.source.owned().collect::<SlotSet>() == self.pending.remaining
    }
}

impl AtomicMigration<'_> {
    /// Polls both nodes. Returns `None` if the slots have moved and the emptied source has become a replica.
    pub(super) async fn observe(
        &self,
        slots: &SlotSet,
        state: &mut PollState,
    ) -> Result<Option<Observation>, NodeError> {
        let pool = self.pool;
        // Read tasks before ownership, so that a task that ends in between appears to be running and is polled again.
        let task_list = self.list_tasks(&state.task_runner).await;
        let (source, target) = futures::join!(
            probe_primary(pool, self.job.into(), self.from, &state.last_source, &[]),
            probe_primary(pool, self.job.into(), self.to, &state.last_target, &[])
        );
        let (source, target) = match (source, target) {
            // The source shard has no primary, because its nodes have become replicas after losing their last slot.
            (Err(_), Ok(target)) if has_absorbed(&target, self.from, slots.iter()) => {
                self.loss_check.transit.follow(self.job, &target, slots.iter());
                cancel::report_for_shard(self.dialect, pool, self.job, (self.from, &target.node), slots).await;
                return Ok(None);
            }
            (source, target) => (source?, target?),
        };
        // A primary that is cut off does not know that it was replaced, so ask each node about the other.
        for (probe, other, shard) in [(&source, &target, self.from), (&target, &source, self.to)] {
            if let Some(reason) = probe.disputed_by(other, shard) {
                return Err(NodeError::Transient(reason.into()));
            }
        }
        self.check_for_losses(slots, &source, &target).await?;
        state.last_source.clone_from(&source.id);
        state.last_target.clone_from(&target.id);
        // After a failover, the task list above came from the wrong node, so the poll must be repeated.
        let runner = if self.dialect == Dialect::Valkey { &source } else { &target };
        if runner.node != state.task_runner {
            state.task_runner = runner.node.clone();
            return Err(NodeError::Transient(format!("{} has become primary", runner.node).into()));
        }
        let pending = self.list_pending(slots, &source, &target).await?;
        let TaskList { tasks, busy, .. } = task_list?;
        Ok(Some(Observation { source, target, pending, tasks, busy }))
    }

    pub(super) async fn list_tasks(&self, server: &Node) -> Result<TaskList, NodeError> {
        tasks::list_tasks(self.dialect, self.pool, self.job, server).await
    }

    /// Reports the slots whose keys the target may have lost since the last poll, and records what later checks need.
    async fn check_for_losses(&self, slots: &SlotSet, source: &NodeProbe, target: &NodeProbe) -> Result<(), NodeError> {
        let Self { pool, job, loss_check, .. } = *self;
        // The first poll stores the key counts against which the end of the action checks for lost keys.
        let nodes = [&source.node, &target.node];
        let all_slots: Vec<Slot> = slots.iter().collect();
        loss_check.record(pool, job, &nodes, &all_slots).await?;
        let claimed: Vec<Slot> = slots.iter().filter(|slot| target.owns(*slot)).collect();
        // `follow` reports a possible loss if the target has restarted or failed over since it received the slots. The
        // call before it excuses a failover whose new primary provably has every write.
        loss_check.transit.skip_lossless_failover(pool, job, target).await;
        loss_check.transit.follow(job, target, claimed.iter().copied());
        // The target can lose a slot again, for example to a replica of the source that is promoted without having
        // heard of the hand-over. The target then deletes its keys, and the servers look as if nothing had moved.
        // `record` therefore commits the target's slots to the Raft log, and `check` reports those that it has lost
        // since. The check comes first, because the new record can drop the lost slots.
        claims::check(pool, job, source, target).await?;
        claims::record(job, self.to, target, &claimed).await?;
        // Clients already miss the keys that a new primary lacks. If it refuses them, the completion tries again.
        loss_check.transit.restore(pool, job, target, None).await?;
        Ok(())
    }

    /// Returns the slots that the source or the target does not attribute to the target yet. Fails if a third node owns
    /// one.
    async fn list_pending(
        &self,
        slots: &SlotSet,
        source: &NodeProbe,
        target: &NodeProbe,
    ) -> Result<PendingSlots, NodeError> {
        let mut pending = PendingSlots::default();
        for slot in slots.iter() {
            let owners = [target, source].map(|probe| probe.owner(slot).map(|owner| &owner.id));
            if let Some(other) = owners.into_iter().flatten().find(|owner| ![&source.id, &target.id].contains(owner)) {
                if member_ids(self.to).contains(other) {
                    // A former primary of the target shard owns the slot. `authorize_claim` changes nothing. It is
                    // called for its error, which tells the operator what to do if that node is unreachable and may
                    // have keys.
                    let contested: Vec<Slot> = slots.iter().filter(|slot| !source.owns(*slot)).collect();
                    authorize_claim(self.pool, self.job, target, &[source], &contested).await?;
                }
                // If a failover caused the unexpected owner, gossip corrects it. If another tool moved the slot, this
                // error repeats until the attempt times out.
                return Err(NodeError::Transient(
                    format!("slot {slot} is owned by node {other}, not by the source or target").into(),
                ));
            }
            match owners.map(|owner| owner == Some(&target.id)) {
                [true, true] => {}
                [false, false] => _ = pending.remaining.insert(slot),
                _ => _ = pending.unconfirmed.insert(slot),
            }
        }
        Ok(pending)
    }
}
