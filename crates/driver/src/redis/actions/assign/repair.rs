//! The steps of `RepairSlot`, which brings a slot in any state back to one owner, the *target*, that has all its keys.
//!
//! The parent module calls `repair_once` until it succeeds. Each call takes a *survey* of the slot on every primary,
//! and then the first step that applies:
//!
//! 1. If two nodes *claim* the slot, that is, list themselves as its owner, the older claim is withdrawn.
//! 2. If another node has keys of the slot, they move to the target.
//! 3. If another node owns the slot, it stops accepting new keys, and the target then claims the slot.
//! 4. All `MIGRATING` and `IMPORTING` flags are cleared.
//!
//! A step that has changed something returns a transient error, which is no failure: it asks for another survey.

use std::sync::atomic::Ordering;

use redis::Cmd;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Ack, Slot};

use super::slot_survey::{RepairStep, SlotSurvey};
use super::{NOTIFY_MAX, SlotAssignment};
use crate::drift::has_lost_redirect;
use crate::redis::actions::stray_keys::discard;
use crate::redis::actions::{detour, redirects};
use crate::redis::conn::reply::{command, number};
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, member_ids};
use crate::redis::setslot::{SetSlot, set_slot};

impl SlotAssignment<'_> {
    /// Reads the slot's state from all primaries and takes one step. Returns a transient error unless the slot is
    /// repaired, because the next step needs a fresh survey.
    pub(super) async fn repair_once(&self, slot: Slot) -> Result<(), NodeError> {
        let survey = self.survey_slot(slot).await?;
        let target = &survey.target;
        // Each of these ends the step if it has had to change something.
        self.update_importers(&survey).await?;
        self.discard_stray_keys(&survey).await?;
        self.restore_redirect(&survey).await?;

        self.record_key_counts(&survey).await?;
        let next_step = survey.next_step();
        // Redis 8.4 hides the keys of a slot that it neither owns nor imports. Every step but a withdrawal relies on
        // the counts.
        if !matches!(next_step, RepairStep::Withdraw { .. }) {
            self.check_no_uncounted_keys(&survey).await?;
        }
        // A detour finishes an interrupted move instead of undoing it, so that clients never miss the moved keys.
        if survey.is_detour {
            self.prepare_detour(&survey).await?;
        }
        match next_step {
            RepairStep::Withdraw { older, newer } => self.withdraw(slot, older, newer).await,
            RepairStep::Fetch(other) => {
                let fetched = self.fetch(slot, other, target).await;
                fetched.map_err(|error| if survey.is_detour { self.handle_detour_error(error) } else { error })?;
                Err(NodeError::Transient(
                    format!("waiting to confirm that {} has migrated its keys", other.node).into(),
                ))
            }
            RepairStep::Open(owner) => {
                // Stop the owner from accepting new keys first. It would delete them when it learns of the target's
                // claim.
                self.open(slot, owner, target).await?;
                let reason = format!("waiting to confirm that {} accepts no new keys in slot {slot}", owner.node);
                Err(NodeError::Transient(reason.into()))
            }
            RepairStep::Claim { .. } => self.claim_exclusively(slot).await,
            RepairStep::Close => self.close_everywhere(&survey).await,
        }
    }

    /// Tells a node the new owner of the slots that it imports from a failed primary. An importing node misses the
    /// failover, and rejects `MIGRATE` for every slot while it lists a failed owner for any. Returns a transient error
    /// if it had to tell one.
    async fn update_importers(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let topology = &self.job.topology;
        // Name only a slot's recorded owner. Any other owner could be about to lose the slot to a concurrent repair.
        let find_successor = |slot: Slot| {
            let shard = topology.shards.iter().find(|shard| topology.table.owner(slot) == Some(&shard.id))?;
            survey.all().find(|probe| probe.owns(slot) && member_ids(shard).contains(&probe.id))
        };
        for importer in survey.all() {
            let stale =
                importer.imported_slots().filter(|slot| importer.owner(*slot).is_some_and(NodeEntry::has_failed));
            let updates = stale.filter_map(|slot| {
                let successor = find_successor(slot).filter(|new| importer.sees_as_running(&new.id))?;
                Some(set_slot(slot, SetSlot::Node(&successor.id)))
            });
            let updates: Vec<Cmd> = updates.take(NOTIFY_MAX).collect();
            if !updates.is_empty() {
                self.execute(importer, updates).await?;
                return Err(NodeError::Transient(format!("{} has missed a failover", importer.node).into()));
            }
        }
        Ok(())
    }

    /// Deletes a batch of *stray* keys, which are on a node that does not own the slot, if the plan says to discard
    /// them instead of moving them. Returns a transient error if there was a batch.
    async fn discard_stray_keys(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        let mut holders = survey.others.iter().filter(|other| !other.owns(slot) && other.slot_state(slot).keys > 0);
        let Some(holder) = holders.find(|holder| self.discards(holder, slot)) else { return Ok(()) };
        let Some(owner) = survey.all().find(|probe| probe.owns(slot)) else { return Ok(()) };
        self.execute(holder, vec![set_slot(slot, SetSlot::Importing(&owner.id))]).await?;
        discard(self.pool, self.job, holder, &[slot]).await?;
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("{} has stray keys in slot {slot}", holder.node).into()))
    }

    /// Reopens a half-moved slot whose source has failed over. The promoted replica has no `MIGRATING` flag, so it
    /// reports the moved keys as missing instead of replying with `ASK`. Returns a transient error if it reopened the
    /// slot.
    async fn restore_redirect(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let SlotSurvey { slot, target: owner, .. } = survey;
        let mut holders = survey.others.iter().filter(|other| owner.owns(*slot) && other.slot_state(*slot).keys > 0);
        let Some(receiver) = holders.find(|other| has_lost_redirect(owner, other, *slot)) else {
            return Ok(());
        };
        redirects::warn_of_hidden_keys(self.job, &owner.node, &receiver.node, &[*slot].into_iter().collect());
        self.open(*slot, owner, receiver).await?;
        Err(NodeError::Transient(format!("waiting to confirm that slot {slot} is open").into()))
    }

    /// Records the state against which the end of the repair checks for lost keys.
    async fn record_key_counts(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        let mut involved = Vec::new();
        for probe in survey.all() {
            let has_wanted_keys = probe.slot_state(slot).keys > 0 && !self.discards(probe, slot);
            if probe.id == survey.target.id || has_wanted_keys || probe.redirects(slot) {
                involved.push(&probe.node);
            }
        }
        self.loss_check.record(self.pool, self.job, &involved, &[slot]).await?;
        // Report a possible loss if the target has restarted or failed over since this repair sent it keys.
        self.loss_check.transit.follow(self.job, &survey.target, []);
        Ok(())
    }

    /// Makes sure that the other nodes are really empty if they all report no keys. Returns a transient error if one
    /// has keys. The slot then stays `IMPORTING` there, so the next step sees the keys and moves them.
    async fn check_no_uncounted_keys(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        if survey.key_holder().is_some() || survey.is_closed() {
            return Ok(());
        }
        match self.find_uncounted_keys(&survey.others, &[slot], &survey.target).await? {
            Some((other, _)) => Err(NodeError::Transient(format!("{} has keys in slot {slot}", other.node).into())),
            None => Ok(()),
        }
    }

    /// Checks that the detour is safe: the receiver must have memory for the rest of the slot, and no key may be so
    /// large that it blocks the servers. Does nothing once the receiver is the only owner.
    async fn prepare_detour(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        let receiver = &survey.target;
        let Some(owner) = survey.others.iter().find(|other| other.owns(slot)) else { return Ok(()) };
        // Restore the flags before the check, so that clients reach the moved keys even if the slot cannot move on.
        if receiver.flag(slot).is_none() || owner.flag(slot) != Some(&Flag::Migrating(receiver.id.clone())) {
            self.open(slot, owner, receiver).await?;
            return Err(NodeError::Transient(format!("waiting to confirm that slot {slot} is open").into()));
        }
        let checked = detour::check(self.pool, self.job, slot, owner, receiver).await;
        checked.map_err(|error| self.handle_detour_error(error))
    }

    /// Handles a detour that cannot continue. The keys can instead return directly, which hides them from clients for a
    /// moment. This switches to that if the operator has acknowledged `hidden-keys`, and otherwise offers it.
    fn handle_detour_error(&self, error: NodeError) -> NodeError {
        match error {
            // The operator must decide something first, and the direct return would need the same decision.
            NodeError::Permanent(reason) if reason.needs_decision() => NodeError::Permanent(reason),
            error if self.job.has_ack(&Ack::HiddenKeys) => {
                self.returns_directly.store(true, Ordering::Relaxed);
                NodeError::Transient(error.reason().clone())
            }
            NodeError::Permanent(reason) => NodeError::Permanent(hints::offer_return(&reason)),
            NodeError::Transient(reason) => NodeError::Transient(hints::offer_return(&reason)),
        }
    }

    /// Clears the slot's flags on all primaries, and checks that they all know its owner.
    async fn close_everywhere(&self, survey: &SlotSurvey) -> Result<(), NodeError> {
        let slot = survey.slot;
        let target = &survey.target;
        for probe in survey.all().filter(|probe| probe.slot_state(slot).flag.is_some()) {
            // `all` yields the target last, so its `MIGRATING` flag is still set and sends clients to this node. One of
            // them may have created a key here since the survey.
            if target.migrates(slot) && probe.imports_slot(slot) {
                self.close_empty_import(slot, probe, target).await?;
            } else {
                self.execute(probe, vec![set_slot(slot, SetSlot::Stable)]).await?;
            }
        }
        self.check_propagated(target, &[slot], self.reachable_primaries(&[slot]).await).await
    }

    /// Closes `slot` on a node to which `owner` still sends clients. Opens it again if a client has just created a key
    /// there.
    async fn close_empty_import(&self, slot: Slot, importer: &NodeProbe, owner: &NodeProbe) -> Result<(), NodeError> {
        let conn = self.pool.shared(&self.job.cluster, &importer.node).await?;
        let count = command(&["CLUSTER", "COUNTKEYSINSLOT", &slot.to_string()]);
        // Count both before and after `SETSLOT STABLE`. Redis 8.4 reports 0 for a closed slot, so it needs the first
        // count. Valkey serves clients while it closes a slot, so it needs the second. The `OK` in between is no
        // number, and passes the test below.
        let commands = vec![count.clone(), set_slot(slot, SetSlot::Stable), count];
        self.job.lease.held().await;
        let replies = conn.pipeline(commands, conn.timeout()).await?;
        if replies.iter().all(|reply| reply.as_ref().is_ok_and(|value| number(value).is_none_or(|keys| keys == 0))) {
            return Ok(());
        }
        self.execute(importer, vec![set_slot(slot, SetSlot::Importing(&owner.id))]).await?;
        Err(NodeError::Transient(format!("{} may have keys in slot {slot}", importer.node).into()))
    }

    /// After a failed repair, some of the slot's keys may remain on other nodes, where clients cannot find them. This
    /// marks the slot on its owner as `MIGRATING` to the importing node with the most keys, so that clients get `ASK`
    /// redirects to that node.
    pub(super) async fn redirect_to_remaining_keys(&self, slot: Slot) {
        let probes = self.reachable_primaries(&[slot]).await;
        let Some(target) = probes.iter().find(|probe| member_ids(self.to).contains(&probe.id)) else { return };
        let state = target.slot_state(slot);
        let serves = |other: &&NodeProbe| {
            let other_state = other.slot_state(slot);
            other_state.keys > 0 && matches!(other_state.flag, Some(Flag::Importing(_))) && !self.discards(other, slot)
        };
        if state.is_stable_owner()
            && let Some(other) = probes.iter().filter(serves).max_by_key(|other| other.slot_state(slot).keys)
            && let Err(error) = self.execute(target, vec![set_slot(slot, SetSlot::Migrating(&other.id))]).await
        {
            self.job.warn(&format!(
                "slot {slot}: its keys on {} read as missing, because {} could not be made to redirect clients: {}",
                other.node,
                target.node,
                error.reason().message
            ));
        }
    }
}
