//! Probes the source and the target at the start of each iteration of a classic migration.
//!
//! [`Observer`] also remembers what later probes can no longer show, such as which node has the newer copy of a key.
//! "Source" and "target" are those of the planned move, even in a rollback.

use std::collections::BTreeSet;

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot};

use super::import::find_stray_keys;
use super::losses::{self, Changes};
use super::problems::Problems;
use super::{Context, Destination};
use crate::redis::keys::in_doubt;
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::probe::{NodeError, NodeProbe, has_absorbed, member_ids, probe_primary};
use crate::redis::protocol::SlotState;

/// Concurrent probes of the source and the target.
pub(super) struct ProbePair {
    pub(super) source: NodeProbe,
    pub(super) target: NodeProbe,
    /// Slots that are `MIGRATING` to a third node, because a `MIGRATE` had an unknown outcome. See [`in_doubt`].
    pub(super) in_doubt: BTreeSet<Slot>,
}

/// What the probes have shown about the copies of keys on both nodes. It is kept between attempts.
#[derive(Debug, Default)]
pub(super) struct KeyCopies {
    /// The slots in which the target had keys at the last probe.
    keys_on_target: BTreeSet<Slot>,
    newer: NewerCopies,
}

/// Makes the probes of one attempt.
pub(super) struct Observer<'a> {
    context: Context<'a>,
    copies: &'a mut KeyCopies,
    /// The primary of the source shard at the last probe.
    last_source: NodeId,
    /// The primary of the target shard at the last probe.
    last_target: NodeId,
    has_checked_databases: bool,
    /// Whether a rollback has found that the target owns the slots, and that the emptied source has become a replica.
    is_rollback_too_late: bool,
    /// The slots that are `MIGRATING` on the source and have keys on the target.
    half_moved: BTreeSet<Slot>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(context: Context<'a>, copies: &'a mut KeyCopies) -> Self {
        // Since the last attempt, another leader may have cleared a `MIGRATING` flag, after which either copy of a key
        // may be newer.
        copies.newer.forget_newer_owners();
        Self {
            context,
            copies,
            last_source: context.from.primary.id.clone(),
            last_target: context.to.primary.id.clone(),
            has_checked_databases: false,
            is_rollback_too_late: false,
            half_moved: BTreeSet::new(),
        }
    }

    /// Probes both primaries. Returns `None` if this attempt has nothing more to send: the slots have arrived and the
    /// emptied node has become a replica, or all slots are now blocked in `problems`.
    pub(super) async fn probe(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        changes: &mut Changes,
        problems: &mut Problems,
    ) -> Result<Option<ProbePair>, NodeError> {
        let Context { pool, job, loss_check, .. } = self.context;
        let Some((source, target)) = self.read_both(slots, destination, changes).await? else { return Ok(None) };
        self.require_valid_pair(slots, &source, &target, changes)?;
        // The first call stores the key counts against which the end of the action checks for lost keys.
        loss_check.record(pool, job, &[&source.node, &target.node], slots).await?;
        // This action has sent no keys yet, so any on the target are stray. Opening their slot could bring back keys
        // that clients have deleted, so the action fails before it changes anything.
        if changes.is_first_attempt(job)
            && let Some(reason) = find_stray_keys(slots, &source, &target)
        {
            changes.mark_all_clean();
            problems.block(slots, &reason);
            return Ok(None);
        }
        changes.mark_probed_both();
        losses::report(self.context, slots, destination, &source, &target).await?;

        self.last_source.clone_from(&source.id);
        self.last_target.clone_from(&target.id);
        self.record_target_keys(slots, &target);
        self.record_redirects(slots, &source, &target);
        for &slot in slots {
            changes
                .set_clean(slot, source.slot_state(slot).is_stable_owner() && target.slot_state(slot).is_untouched());
            self.record_half_moved(slot, &source, &target);
            self.record_newer_copy(slot, &source, &target);
            self.record_newer_copy(slot, &target, &source);
        }

        self.require_single_database(&source, &target).await?;
        let in_doubt = self.find_in_doubt(slots, &source, &target).await;
        Ok(Some(ProbePair { source, target, in_doubt }))
    }

    /// Returns the probes of the source and the target. Returns `None` if one shard has no primary any more, because it
    /// has given its last slots to the other (`cluster-allow-replica-migration`).
    async fn read_both(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        changes: &mut Changes,
    ) -> Result<Option<(NodeProbe, NodeProbe)>, NodeError> {
        let Context { pool, job, from, to, .. } = self.context;
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &self.last_source, slots),
            probe_primary(pool, job.into(), to, &self.last_target, slots),
        );
        if source.is_err() || target.is_err() {
            // The missing node may never return, and half-moved slots would keep an abort from beginning its rollback.
            self.half_moved.clear();
        }
        let is_rollback = destination == Destination::Source;
        match (source, target) {
            (Ok(source), Ok(target)) => Ok(Some((source, target))),
            (Ok(source), Err(error)) => {
                if is_rollback && has_absorbed(&source, to, slots.iter().copied()) {
                    return Ok(None);
                }
                self.record_source_alone(slots, &source, changes);
                Err(error)
            }
            (Err(error), Ok(target)) => {
                if has_absorbed(&target, from, slots.iter().copied()) {
                    self.is_rollback_too_late = is_rollback;
                    return Ok(None);
                }
                self.record_target_alone(slots, destination, &target, changes);
                Err(error)
            }
            (Err(error), Err(_)) => Err(error),
        }
    }

    /// Records which slots look unchanged on the source, while the target does not reply.
    fn record_source_alone(&self, slots: &[Slot], source: &NodeProbe, changes: &mut Changes) {
        changes.presume_clean(slots, |slot| source.slot_state(slot).is_stable_owner());
        // After a controller backup is restored, the other shard may no longer exist.
        if !source.knows_shard(self.context.to) {
            changes.presume_clean(slots, |slot| source.flag(slot).is_none());
        }
    }

    /// Records what the target shows, while the source does not reply.
    fn record_target_alone(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        target: &NodeProbe,
        changes: &mut Changes,
    ) {
        self.record_target_keys(slots, target);
        if destination == Destination::Target {
            // If the source's replica takes over, it must redirect the clients of the half-moved slots. A new leader
            // has not seen the source's flags, so take these slots from the target's.
            for &slot in slots {
                if let SlotState { flag: Some(Flag::Importing(source)), keys: 1.., .. } = target.slot_state(slot) {
                    self.context.loss_check.redirects.add(target, &source, &target.node, &[slot]);
                }
            }
        }
        changes.presume_clean(slots, |slot| target.slot_state(slot).is_untouched());
        // After a controller backup is restored, the other shard may no longer exist.
        if !target.knows_shard(self.context.from) {
            changes.presume_clean(slots, |slot| target.flag(slot).is_none());
        }
    }

    /// Checks that the two nodes are different, in one cluster, and still the primaries of their shards.
    fn require_valid_pair(
        &self,
        slots: &[Slot],
        source: &NodeProbe,
        target: &NodeProbe,
        changes: &mut Changes,
    ) -> Result<(), NodeError> {
        let Context { job, from, to, .. } = self.context;
        if source.id == target.id {
            return Err(NodeError::Permanent(format!("{} is the primary of both shards", source.node).into()));
        }
        // One of the two nodes was removed from the cluster. It may still be running, but each node rejects commands
        // that name the other.
        if !source.knows_shard(to) && !target.knows_shard(from) {
            changes.presume_clean(slots, |slot| source.flag(slot).is_none() && target.flag(slot).is_none());
            return Err(source.separation_error(target, job.ending));
        }
        // A primary that is cut off does not know that it was replaced, so ask each node about the other.
        for (probe, other, shard) in [(source, target, from), (target, source, to)] {
            if let Some(reason) = probe.disputed_by(other, shard) {
                return Err(NodeError::Transient(reason.into()));
            }
        }
        Ok(())
    }

    fn record_target_keys(&mut self, slots: &[Slot], target: &NodeProbe) {
        for slot in slots {
            if target.slot_state(*slot).keys > 0 {
                self.copies.keys_on_target.insert(*slot);
            } else {
                self.copies.keys_on_target.remove(slot);
            }
        }
    }

    /// Records which of `slots` either node has `MIGRATING` to the other. Redis does not replicate that flag, so
    /// `Redirects::watch` sets it again on a replica that is promoted.
    fn record_redirects(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        let redirects = &self.context.loss_check.redirects;
        redirects.remove(slots);
        for (owner, other) in [(source, target), (target, source)] {
            let open: Vec<Slot> = slots.iter().copied().filter(|slot| owner.redirects(*slot)).collect();
            redirects.add(owner, &owner.id, &other.node, &open);
        }
    }

    fn record_half_moved(&mut self, slot: Slot, source: &NodeProbe, target: &NodeProbe) {
        if source.redirects(slot) && !target.owns(slot) && target.slot_state(slot).keys > 0 {
            self.half_moved.insert(slot);
        } else {
            self.half_moved.remove(&slot);
        }
    }

    /// If `node` owns `slot`, records whether its copy of a key is newer than one on `other`.
    fn record_newer_copy(&mut self, slot: Slot, node: &NodeProbe, other: &NodeProbe) {
        let on_node = node.slot_state(slot);
        let on_other = other.slot_state(slot);
        // A failover can leave keys in a slot that a node neither owns nor imports, and Redis 8.4 does not count those.
        let is_count_reliable = on_other.flag.is_some() || self.context.job.failed_over.is_empty();
        let is_only_owner = on_node.is_owner() && !on_other.is_owner();
        if is_only_owner && on_other.keys == 0 && is_count_reliable {
            self.copies.newer.record_owner_is_newer(slot, &node.history);
        } else if on_node.is_stable_owner() && on_other.keys > 0 {
            self.copies.newer.record_missing_flag(slot);
        }
    }

    /// Classic migration covers only database 0. One successful check per attempt is enough.
    async fn require_single_database(&mut self, source: &NodeProbe, target: &NodeProbe) -> Result<(), NodeError> {
        let Context { pool, job, .. } = self.context;
        if !self.has_checked_databases {
            for probe in [source, target] {
                probe.check_single_database(&*pool.shared(&job.cluster, &probe.node).await?).await?;
            }
            self.has_checked_databases = true;
        }
        Ok(())
    }

    async fn find_in_doubt(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> BTreeSet<Slot> {
        let Context { pool, migrations, job, from, to, .. } = self.context;
        let from = member_ids(from);
        let to = member_ids(to);
        let mut found = BTreeSet::new();
        for (owner, other) in [(source, target), (target, source)] {
            let records = &migrations.in_doubt;
            found.extend(in_doubt::find_in_doubt(pool, records, job, owner, other, [&from, &to], slots).await);
        }
        found
    }

    pub(super) const fn is_rollback_too_late(&self) -> bool {
        self.is_rollback_too_late
    }

    pub(super) fn has_half_moved(&self) -> bool {
        !self.half_moved.is_empty()
    }

    pub(super) fn slots_with_keys_on_target(&self) -> Vec<Slot> {
        self.copies.keys_on_target.iter().copied().collect()
    }

    pub(super) const fn newer_copies(&self) -> &NewerCopies {
        &self.copies.newer
    }
}
