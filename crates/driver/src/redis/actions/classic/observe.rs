//! The first step of each iteration of a classic (key-by-key) migration: reads the source and the target.
//!
//! A *probe* is a fresh reading of one primary, with its slot flags and its key counts. [`Observer::probe`] returns one
//! of each node, from which `decide` selects the next steps. Before that, it:
//!
//! 1. checks that both nodes are still the primaries of their shards, and in one cluster;
//! 2. reports keys that were lost or hidden since the last probe, for example in a failover;
//! 3. remembers what later steps cannot see any more: which slots are unchanged, which are *half-moved* (have keys on
//!    both nodes), and which node has the newer copy if a key exists on both.
//!
//! A slot is *clean* if it has no flag (`MIGRATING` or `IMPORTING`), and all its keys are on the source. `Changes`
//! tracks that, because only an action with clean slots may fail without a rollback. A *stable owner* owns a slot and
//! has no flag for it. A slot is *untouched* on a node that has neither the ownership, nor a flag, nor keys.
//!
//! "Source" and "target" keep their meaning in a rollback. `Destination` says toward which of them the keys move now.
//! An *attempt* is one call of the driver for the action, and has many iterations.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{NodeId, Slot, SlotSet};

use super::Destination;
use super::changes::Changes;
use super::context::Context;
use super::problems::Problems;
use super::stray_keys::find_stray_keys;
use crate::Loss;
use crate::redis::actions::{claims, redirects};
use crate::redis::keys::in_doubt;
use crate::redis::probe::{NodeError, NodeProbe, has_absorbed, member_ids, probe_primary};
use crate::redis::protocol::SlotState;

/// Concurrent probes of the source and the target.
pub(super) struct ProbePair {
    pub(super) source: NodeProbe,
    pub(super) target: NodeProbe,
    /// Slots that are redirected to a third node because a `MIGRATE` had an unknown outcome. See the `in_doubt` module.
    pub(super) redirected: BTreeSet<Slot>,
}

/// What the probes have shown about the copies of keys on both nodes. It is kept between attempts.
#[derive(Debug, Default)]
pub(super) struct KeyCopies {
    /// The slots in which the target had keys at the last probe.
    keys_on_target: BTreeSet<Slot>,
    /// Says, per slot, whether the owner's copy of a key may overwrite a copy on the other node.
    ///
    /// A key exists on both nodes if, for example, `MIGRATE` times out after the target has stored it. Clients go on
    /// using the owner's copy, because the owner sends `ASK` only for keys that it lacks. That copy is thus newer.
    ///
    /// - `Some(history)`: the other node was seen without keys in the slot. The owner's copy is the newer one as long
    ///   as the owner reports this `NodeProbe::history`, which changes with each restart and promotion.
    /// - `None`: the owner was seen without its `MIGRATING` flag while the other node had keys. Clients may have
    ///   written to both nodes, so either copy may be newer.
    /// - No entry: the probes have shown neither.
    trusted: BTreeMap<Slot, Option<String>>,
}

/// Makes the probes of one attempt.
pub(super) struct Observer<'a> {
    context: Context<'a>,
    copies: &'a mut KeyCopies,
    /// The source and target primaries at the last probe.
    last_primaries: (NodeId, NodeId),
    /// Whether both nodes are known to have only one database. Classic migration covers only database 0.
    one_database: bool,
    /// Whether a rollback came too late: the target owns the slots, and the emptied source has become a replica.
    arrived: bool,
    /// Slots with keys on both nodes. A rollback would hide some of those keys from clients for a moment, so it needs
    /// an operator's acknowledgement while this is not empty.
    half_moved: BTreeSet<Slot>,
}

impl<'a> Observer<'a> {
    pub(super) fn new(context: Context<'a>, copies: &'a mut KeyCopies) -> Self {
        // Forget for which slots the owner was known to have the newer copy of a duplicate key. Since the last attempt,
        // another leader may have cleared their `MIGRATING` state, after which either copy may be newer.
        copies.trusted.retain(|_, history| history.is_none());
        Self {
            context,
            copies,
            last_primaries: (context.from.primary.id.clone(), context.to.primary.id.clone()),
            one_database: false,
            arrived: false,
            half_moved: BTreeSet::new(),
        }
    }

    pub(super) const fn has_arrived(&self) -> bool {
        self.arrived
    }

    pub(super) fn has_half_moved(&self) -> bool {
        !self.half_moved.is_empty()
    }

    pub(super) fn slots_with_keys_on_target(&self) -> Vec<Slot> {
        self.copies.keys_on_target.iter().copied().collect()
    }

    /// Returns [`KeyCopies::trusted`].
    pub(super) const fn trusted_copies(&self) -> &BTreeMap<Slot, Option<String>> {
        &self.copies.trusted
    }

    /// Probes both primaries, and does the three steps that the module documentation lists.
    ///
    /// Returns `None` if this attempt has nothing more to send, which has two causes:
    ///
    /// - The slots have moved, and the emptied node has become a replica (`cluster-allow-replica-migration`).
    /// - The target had keys in the slots before the action began. `problems` then has that reason for every slot.
    pub(super) async fn probe(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        changes: &mut Changes,
        problems: &mut Problems,
    ) -> Result<Option<ProbePair>, NodeError> {
        let Context { pool, job, from, to, loss_check, .. } = self.context;
        let (source, target) = futures::join!(
            probe_primary(pool, job.into(), from, &self.last_primaries.0, slots),
            probe_primary(pool, job.into(), to, &self.last_primaries.1, slots),
        );
        let (source, target) = match (source, target) {
            (Ok(source), Ok(target)) => (source, target),
            (source, target) => {
                // The missing node may never return. Half-moved slots would keep an abort from beginning its rollback,
                // so forget them.
                self.half_moved.clear();
                let replies = [source.as_ref().ok(), target.as_ref().ok()];
                let is_finished = self.handle_missing_primary(slots, destination, replies, changes);
                if is_finished {
                    return Ok(None);
                }
                return Err(source.err().or_else(|| target.err()).expect("the source or target probe failed"));
            }
        };
        if source.id == target.id {
            return Err(NodeError::Permanent(format!("{} is the primary of both shards", source.node).into()));
        }
        // One of the two nodes was removed from the cluster. It may still be running, but each node rejects commands
        // that name the other.
        if !source.knows_shard(to) && !target.knows_shard(from) {
            changes.presume_clean(slots, |slot| {
                source.slot_state(slot).flag.is_none() && target.slot_state(slot).flag.is_none()
            });
            return Err(source.separation_error(&target, job.ending));
        }
        // A primary that is cut off does not know that it was replaced, so ask each node about the other.
        for (probe, other, shard) in [(&source, &target, from), (&target, &source, to)] {
            if let Some(reason) = probe.disputed_by(other, shard) {
                return Err(NodeError::Transient(reason.into()));
            }
        }
        // The first call stores the key counts against which the end of the action checks for lost keys.
        loss_check.record(pool, job, &[&source.node, &target.node], slots).await?;
        // Stray keys are on the target although this action has sent none. Opening their slot could bring back keys
        // that clients have deleted, so the action fails before it changes anything.
        if changes.is_first_attempt(job)
            && let Some(reason) = find_stray_keys(slots, &source, &target)
        {
            changes.mark_all_clean();
            problems.block(slots, &reason);
            return Ok(None);
        }
        changes.mark_probed_both();
        // When the target takes a slot with `SETSLOT NODE`, that *claim* is committed to the Raft log. Report the
        // claimed slots that it has lost again, because a node deletes its keys in a slot that it loses.
        claims::check(pool, job, &source, &target).await?;
        self.report_failover_losses(slots, destination, &source, &target).await;
        match destination {
            Destination::Target => {
                self.warn_of_hidden_keys(slots, &source, &target);
                self.report_keys_left_behind(slots, &source, &target).await?;
            }
            // The rollback takes these slots from the target on purpose, which `claims::check` must not report.
            Destination::Source => claims::withdraw(job, slots).await?,
        }
        self.last_primaries = (source.id.clone(), target.id.clone());
        self.record_target_keys(slots, &target);
        self.record_redirects(slots, &source, &target);
        self.record_slot_states(slots, &source, &target, changes);
        if !self.one_database {
            for probe in [&source, &target] {
                probe.check_single_database(&*pool.shared(&job.cluster, &probe.node).await?).await?;
            }
            self.one_database = true;
        }
        let redirected = self.find_redirected(slots, &source, &target).await;
        Ok(Some(ProbePair { source, target, redirected }))
    }

    /// Returns the slots that either node redirects to a third node.
    ///
    /// After `MIGRATE` fails with `IOERR`, the receiver may have stale copies of keys. The driver then sets the slot
    /// `MIGRATING` to a third primary, which sends clients back, until it has deleted those copies.
    async fn find_redirected(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> BTreeSet<Slot> {
        let Context { pool, migrations, job, .. } = self.context;
        let from = member_ids(self.context.from);
        let to = member_ids(self.context.to);
        let mut redirected = BTreeSet::new();
        for (owner, other) in [(source, target), (target, source)] {
            let records = &migrations.in_doubt;
            let found = in_doubt::find_redirected(pool, records, job, owner, other, [&from, &to], slots).await;
            redirected.extend(found);
        }
        redirected
    }

    /// Records which slots are in their original state, and in which the owner's copy of a key is the newer one.
    fn record_slot_states(&mut self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe, changes: &mut Changes) {
        for slot in slots {
            let on_source = source.slot_state(*slot);
            let on_target = target.slot_state(*slot);
            changes.set_clean(*slot, on_source.is_stable_owner() && on_target.is_untouched());
            let owns = |state: &SlotState<NodeId>| state.owner.as_ref() == Some(&state.me);
            // After a failover, trust a key count of zero only if the slot is `IMPORTING` or `MIGRATING`. A failover
            // can leave keys in a slot that the node neither owns nor imports, and Redis 8.4 does not count those keys.
            let has_none = |state: &SlotState<NodeId>| {
                state.keys == 0 && (state.flag.is_some() || self.context.job.failed_over.is_empty())
            };
            // While the other node has no keys, any copy that it gets later comes from the owner. The owner's `history`
            // changes when it restarts or is promoted, after which its own copy may be the older one.
            for (owner, own_state, other) in [(source, &on_source, &on_target), (target, &on_target, &on_source)] {
                if owns(own_state) && !owns(other) && has_none(other) {
                    self.copies.trusted.insert(*slot, Some(owner.history.clone()));
                } else if owns(own_state) && own_state.flag.is_none() && other.keys > 0 {
                    self.copies.trusted.insert(*slot, None);
                }
            }
        }
    }

    /// Handles a probe in which the source or target shard has no reachable primary. Returns `true` if that is because
    /// the shard has given its last slots to the other one, and its nodes have become replicas.
    ///
    /// Otherwise, the node that has replied is the only evidence of which slots are clean. `presume_clean` accepts such
    /// evidence only until this attempt has set a flag or has probed both nodes.
    fn handle_missing_primary(
        &mut self,
        slots: &[Slot],
        destination: Destination,
        [source, target]: [Option<&NodeProbe>; 2],
        changes: &mut Changes,
    ) -> bool {
        let Context { from, to, loss_check, .. } = self.context;
        if let Some(source) = source {
            // The rollback is complete if the target has returned all its slots and has become a replica.
            if destination == Destination::Source && has_absorbed(source, to, slots.iter().copied()) {
                return true;
            }
            changes.presume_clean(slots, |slot| source.slot_state(slot).is_stable_owner());
        }
        if let Some(target) = target {
            if has_absorbed(target, from, slots.iter().copied()) {
                self.arrived = destination == Destination::Source;
                return true;
            }
            self.record_target_keys(slots, target);
            if destination == Destination::Target {
                // The source is down. If its replica takes over, it must redirect the clients of the half-moved slots.
                // A new leader has not seen the source's flags, so take these slots from the target's.
                for &slot in slots {
                    if let SlotState { flag: Some(Flag::Importing(source)), keys: 1.., .. } = target.slot_state(slot) {
                        loss_check.redirects.add(target, &source, &target.node, &[slot]);
                    }
                }
            }
            changes.presume_clean(slots, |slot| target.slot_state(slot).is_untouched());
        }
        // After a controller backup is restored, one of the two shards may no longer exist. In that case, treat a slot
        // as unchanged if it is neither `MIGRATING` nor `IMPORTING` on the remaining shard.
        for (probe, peer_shard) in [(source, to), (target, from)] {
            if let Some(probe) = probe
                && !probe.knows_shard(peer_shard)
            {
                changes.presume_clean(slots, |slot| probe.slot_state(slot).flag.is_none());
            }
        }
        false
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

    /// Reports the keys that a restart or a failover of the receiving node may have lost.
    async fn report_failover_losses(
        &self,
        slots: &[Slot],
        destination: Destination,
        source: &NodeProbe,
        target: &NodeProbe,
    ) {
        let Context { pool, job, loss_check, .. } = self.context;
        // `transit` records which keys were sent to a node, and up to which replication offset its replicas have them.
        // Its `follow` compares a probe with that record, and reports the slots whose keys a new primary may lack.
        let transit = &loss_check.transit;
        // An earlier leader may have sent keys of the slots that are already open, and this one does not know them.
        let is_inherited = job.resumed && transit.is_new();
        // The target may have failed over since that leader began, without losing a write. Check that first, because
        // `follow` would report any such failover.
        transit.skip_lossless_failover(pool, job, target).await;
        let inherited =
            slots.iter().copied().filter(|slot| is_inherited && !source.slot_state(*slot).is_stable_owner());
        transit.follow(job, target, inherited);
        if destination == Destination::Source {
            transit.follow(job, source, []);
        }
    }

    /// Warns about partly migrated slots that the source no longer redirects. Redis does not replicate the `MIGRATING`
    /// state, so a promoted replica reports the keys that have already moved as missing.
    fn warn_of_hidden_keys(&self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        let is_hidden = |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).keys > 0;
        let hidden: SlotSet = slots.iter().copied().filter(is_hidden).collect();
        redirects::warn_of_hidden_keys(self.context.job, &source.node, &target.node, &hidden);
    }

    /// Reports keys that the source still holds after the target has taken their slot. They block the move only until
    /// they vanish, for example when the source becomes a replica.
    async fn report_keys_left_behind(
        &self,
        slots: &[Slot],
        source: &NodeProbe,
        target: &NodeProbe,
    ) -> Result<(), NodeError> {
        let job = self.context.job;
        let mut affected = SlotSet::new();
        for &slot in slots {
            // A target that is returning the slot has a flag, and redirects clients to these keys.
            if target.slot_state(slot).is_stable_owner() && !source.owns(slot) && source.slot_state(slot).keys > 0 {
                affected.insert(slot);
            }
        }
        // An abort or a rollback returns the slot to these keys.
        if affected.is_empty() || job.is_ending() {
            return Ok(());
        }
        let message = format!("{} still held keys after {} had taken their slots", source.node, target.node);
        let report = Loss::Possible.to_report(job.action.id, &affected, &message);
        job.progress.commit_conflict(report).await.map_err(NodeError::Transient)
    }

    /// Records which of `slots` either node redirects to the other, and which are half-moved.
    ///
    /// Redis does not replicate `MIGRATING`. A task that runs beside the action (`Redirects::watch`) polls the
    /// replicas, and uses this record to set the flag again on one that is promoted.
    fn record_redirects(&mut self, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
        let redirects = &self.context.loss_check.redirects;
        redirects.remove(slots);
        for (owner, other) in [(source, target), (target, source)] {
            let open: Vec<Slot> = slots.iter().copied().filter(|slot| owner.redirects(*slot)).collect();
            redirects.add(owner, &owner.id, &other.node, &open);
        }
        for &slot in slots {
            if source.redirects(slot) && !target.owns(slot) && target.slot_state(slot).keys > 0 {
                self.half_moved.insert(slot);
            } else {
                self.half_moved.remove(&slot);
            }
        }
    }
}
