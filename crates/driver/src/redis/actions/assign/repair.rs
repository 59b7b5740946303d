//! The steps of `RepairSlot`, which brings a slot in any state back to one owner, the target, that has all its keys.
//!
//! `SlotAssignment::run` calls `repair_once` until it succeeds. Each call surveys the slot on every primary, and then
//! takes the first step that applies:
//!
//! 1. If two nodes claim the slot, the older claim is withdrawn.
//! 2. If another node has keys of the slot, they move to the target.
//! 3. If another node owns the slot, it stops accepting new keys, and the target then claims the slot.
//! 4. All `MIGRATING` and `IMPORTING` flags are cleared.

use std::sync::atomic::Ordering;

use redis::Cmd;
use slotkeeper_cluster_nodes::{Flag, NodeEntry};
use slotkeeper_core::domain::{Ack, Slot};
use tokio::time::Instant;

use super::slot_survey::{RepairStep, SlotSurvey};
use super::{NOTIFY_MAX, SlotAssignment, bulk_commands, claim_commands};
use crate::drift::has_lost_redirect;
use crate::redis::actions::stray_keys::discard;
use crate::redis::actions::{detour, redirects};
use crate::redis::confirm::Replicas;
use crate::redis::conn::reply::{command, number};
use crate::redis::hints;
use crate::redis::keys::in_doubt::resolve_in_doubt;
use crate::redis::keys::listing::{Listings, key_size_limit};
use crate::redis::keys::migrate::KeyMigrator;
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::ownership::{authorize_claim, withdraw_claim};
use crate::redis::probe::{NodeError, NodeProbe, member_ids};
use crate::redis::setslot::{SetSlot, set_slot, wait_for_gossip};
use crate::redis::throttle::{BatchLimits, BatchSizer};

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

    /// Deletes a batch of stray keys if the plan says to discard them instead of moving them. Returns a transient error
    /// if there was a batch.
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
        // The target may have restarted or failed over since this repair sent it keys.
        self.loss_check.transit.follow(self.job, &survey.target, []);
        self.loss_check.transit.restore(self.pool, self.job, &survey.target, survey.key_holder()).await?;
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

/// The steps that change who claims the slot.
///
/// Of two claims, the one with the higher config epoch wins through gossip, and the loser deletes its keys in the slot.
/// Both steps return a transient error even if they succeed, which makes the repair read the primaries again.
impl SlotAssignment<'_> {
    /// Executes [`RepairStep::Claim`] while holding a lock that lets only one repair per cluster claim a slot at a
    /// time.
    ///
    /// Claiming a slot raises the node's config epoch. If a concurrent repair had just taken another slot from that
    /// node without it knowing, the node would win that slot back, and the rightful owner would delete its keys. The
    /// lock is therefore held from probing the nodes until the previous owner has been notified.
    async fn claim_exclusively(&self, slot: Slot) -> Result<(), NodeError> {
        let lock = self.migrations.repair_locks.get(&self.job.cluster);
        let since = Instant::now();
        // The guard must live until this function returns. It holds the time of the cluster's last claim by a repair.
        let mut claimed_at = lock.lock().await;
        if *claimed_at > since {
            // Another repair claimed a slot while this one waited for the lock. Count that as progress, so that the
            // wait does not cause a timeout.
            self.sent.fetch_add(1, Ordering::Relaxed);
        }
        let survey = self.survey_slot(slot).await?;
        let RepairStep::Claim { claimant, owner } = survey.next_step() else {
            return Err(NodeError::Transient(format!("slot {slot} has changed since the last probe").into()));
        };
        // First resolve any slot that one of the two nodes lists as its own although a newer claim has taken it.
        for server in owner.into_iter().chain([claimant]) {
            if let Some((lost, newer)) = survey.find_superseded_claim(server) {
                return self.withdraw(lost, server, newer).await;
            }
        }
        self.claim(&survey, claimant, owner).await?;
        // The former owner no longer redirects clients, so its replica need not do so after a failover.
        self.loss_check.redirects.clear();
        *claimed_at = Instant::now();
        self.sent.fetch_add(1, Ordering::Relaxed);
        Err(NodeError::Transient(format!("waiting to confirm that {} has claimed slot {slot}", claimant.node).into()))
    }

    /// Makes `claimant` take the slot from `owner`, if that is safe.
    async fn claim(
        &self,
        survey: &SlotSurvey,
        claimant: &NodeProbe,
        owner: Option<&NodeProbe>,
    ) -> Result<(), NodeError> {
        let slot = survey.slot;
        // The claim is safe only if the claimant has not been replaced unknowingly, and no node would delete keys.
        self.check_not_partitioned(claimant)?;
        let probes: Vec<&NodeProbe> = survey.all().collect();
        authorize_claim(self.pool, self.job, claimant, &probes, &[slot]).await?;
        // A claim raises the config epoch only if the slot is `IMPORTING`. Any other node can be named as the source of
        // that import.
        let from = owner.or_else(|| survey.all().find(|other| other.id != claimant.id));
        let from = from.ok_or_else(|| NodeError::Permanent("cannot claim a slot in a single-node cluster".into()))?;
        if let Some(other) = owner.filter(|other| !claimant.would_win_against(other)) {
            // The claimant's new config epoch would not exceed the current owner's. A delayed gossip message from the
            // owner could then take the slot back, and the claimant would delete the slot's keys.
            let reason = format!("{} has not learned the config epoch of {} yet", claimant.node, other.node);
            return Err(NodeError::Transient(reason.into()));
        }

        let claim = claim_commands(slot, &from.id, &claimant.id);
        match owner {
            None => self.execute(claimant, claim).await,
            Some(owner) if owner.owned().count() == 1 => {
                self.remove_last_slot(slot, owner).await?;
                self.execute(claimant, claim).await
            }
            Some(owner) => {
                self.execute(claimant, claim).await?;
                let conn = self.pool.shared(&self.job.cluster, &owner.node).await?;
                wait_for_gossip(&conn, &self.job.lease, slot, &claimant.id).await?;
                // The next probe shows whether the former owner still claims the slot.
                drop(self.notify_owner(owner, &claimant.id, &[slot]).await);
                Ok(())
            }
        }
    }

    /// Takes its last slot from `owner` with `DELSLOTS`. If it lost that slot through gossip, it would become a replica
    /// and discard its keys, which repairs of other slots may still need.
    async fn remove_last_slot(&self, slot: Slot, owner: &NodeProbe) -> Result<(), NodeError> {
        if let Some(shard) = self.shards().find(|shard| member_ids(shard).contains(&owner.id)) {
            // Also keep the shard's nodes from becoming replicas of the claimant (`cluster-allow-replica-migration`).
            self.suspensions.suspend_shard(self.pool, self.job, shard).await;
        }
        let mut commands = bulk_commands("DELSLOTS", &[slot]);
        commands.push(set_slot(slot, SetSlot::Stable));
        self.execute(owner, commands).await
    }

    /// Resolves two claims to one slot: `older` drops its claim and marks the slot as `IMPORTING`, which preserves its
    /// keys. `newer` remains the owner and redirects clients to `older` for keys that it lacks.
    async fn withdraw(&self, slot: Slot, older: &NodeProbe, newer: &NodeProbe) -> Result<(), NodeError> {
        withdraw_claim(self.pool, self.job, older, newer, &[slot]).await?;
        // A timed-out `MIGRATE` may have left stale copies on `older`. Delete them before clients are sent there.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, newer, older, &[slot]).await?;
        if !self.discards(older, slot) {
            self.execute(newer, vec![set_slot(slot, SetSlot::Migrating(&older.id))]).await?;
        }
        Err(NodeError::Transient(
            format!("waiting to confirm that {} has released slot {slot} to {}", older.node, newer.node).into(),
        ))
    }
}

/// The step that moves keys from one primary to another.
///
/// The flags that `MIGRATE` needs depend on who owns the slot:
///
/// | Owner | Flag of the sender `from` | Flag of the receiver `to` |
/// |---|---|---|
/// | `from`, as in an ordinary move | `MIGRATING` | `IMPORTING` |
/// | `to` | `IMPORTING` | None |
/// | A third node | `IMPORTING` | `IMPORTING` |
///
/// The two nodes can disagree about the owner, so each gets the flag that fits its own view.
impl SlotAssignment<'_> {
    /// Moves the slot's keys from the primary `from` to the target `to`. If `from` does not own the slot, even keys
    /// above the key size limit are moved, because clients may be unable to reach them where they are.
    pub(super) async fn fetch(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let window = self.migrations.window(&to.id);
        // No key moves until the replicas of `to` confirm, and an open slot would fail multi-key commands meanwhile. A
        // half-moved slot must not wait, because clients cannot reach its moved keys until it is open.
        if from.slot_state(slot).is_stable_owner() && to.slot_state(slot).is_untouched() {
            window.confirm(&Replicas::of(self.pool, self.job, to)).await?;
        }
        self.open(slot, from, to).await?;
        let returns_keys = !from.slot_state(slot).is_owner();
        let migrator = KeyMigrator {
            pool: self.pool,
            migrations: self.migrations,
            window: &window,
            transit: &self.loss_check.transit,
            job: self.job,
            source: from,
            target: to,
            limiter: &self.limiter,
            // If both nodes have a key, a repair has no history from which to tell that the source's copy is newer.
            newer_copies: &NewerCopies::default(),
            returns_keys,
            // The last argument lifts the limit. It is also lifted during an abort or a rollback (`ending`).
            max_key_bytes: key_size_limit(self.pool, self.job, self.job.ending || returns_keys),
            sent: &self.sent,
        };
        let mut sizer = BatchSizer::new(BatchLimits::of(self.pool, self.job).block_time);
        let outcome = Box::pin(migrator.run(&[slot], &mut Listings::new(), &mut sizer)).await?.remove(&slot);
        outcome.map_or(Ok(()), |outcome| outcome.into_result(slot))
    }

    /// Sets the flags that let keys move from `from` to `to`.
    pub(super) async fn open(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        // `to` comes first, so that it accepts keys and clients before `from` sends any.
        let on_receiver = to.slot_state(slot);
        if !on_receiver.is_owner() {
            self.import_on_receiver(slot, from, to).await?;
        } else if on_receiver.flag.is_some() {
            self.close_on_owner(slot, from, to).await?;
        }
        // A timed-out `MIGRATE` may have left stale copies on `to`. Delete them before clients are sent there.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, from, to, &[slot]).await?;
        self.open_on_sender(slot, from, to).await
    }

    /// Sets the slot to `IMPORTING` on `to`. A node accepts migrated keys only for a slot that it owns or imports.
    async fn import_on_receiver(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let known_owner = to.slot_state(slot).owner;
        let sender_owns = from.slot_state(slot).is_owner();
        // Name the slot's actual owner. If the named node does not own the slot, Valkey takes ownership automatically.
        let owner = if sender_owns { &from.id } else { known_owner.as_ref().unwrap_or(&from.id) };
        let mut commands = Vec::new();
        if sender_owns && known_owner.as_ref() != Some(owner) {
            // Set the owner first, because a node ignores gossip about a slot while it imports that slot.
            commands.push(set_slot(slot, SetSlot::Node(owner)));
        }
        commands.push(set_slot(slot, SetSlot::Importing(owner)));
        self.execute(to, commands).await
    }

    /// Clears the flag of the slot's owner `to`, because it would reject the keys while the slot is `MIGRATING`.
    async fn close_on_owner(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        // An interrupted move in the other direction may have left copies of keys that clients have deleted since.
        resolve_in_doubt(self.pool, &self.migrations.in_doubt, self.job, to, from, &[slot]).await?;
        if to.flag(slot) == Some(&Flag::Migrating(from.id.clone())) {
            // Closing the slot on `to` hides the keys on `from` until they are back, so warn the operator.
            redirects::warn_of_return(self.job, &from.node, &[slot].into_iter().collect());
        }
        // A replica that is promoted must not get the flag back either.
        self.loss_check.redirects.clear();
        self.execute(to, vec![set_slot(slot, SetSlot::Stable)]).await
    }

    /// Sets the flag with which `from` can run `MIGRATE`. In a slot that it does not own, that is `IMPORTING`.
    async fn open_on_sender(&self, slot: Slot, from: &NodeProbe, to: &NodeProbe) -> Result<(), NodeError> {
        let on_sender = from.slot_state(slot);
        let known_owner = on_sender.owner.as_ref();
        let commands = if on_sender.is_owner() {
            // Redis does not replicate `MIGRATING`, so a watcher sets it again on a replica that is promoted.
            self.loss_check.redirects.add(from, &from.id, &to.node, &[slot]);
            vec![set_slot(slot, SetSlot::Migrating(&to.id))]
        } else if to.owns(slot) && known_owner != Some(&to.id) {
            // `from` has an outdated owner. A node that is importing a slot misses a failover of its owner, and rejects
            // `MIGRATE` while it believes that a failed node owns the slot.
            vec![set_slot(slot, SetSlot::Node(&to.id)), set_slot(slot, SetSlot::Importing(&to.id))]
        } else {
            vec![set_slot(slot, SetSlot::Importing(known_owner.unwrap_or(&to.id)))]
        };
        self.execute(from, commands).await
    }
}
