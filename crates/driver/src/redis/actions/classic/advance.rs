//! Executes the steps that `decide` has selected from one *probe*, a fresh reading of the source and the target.
//!
//! The slots of a classic (key-by-key) migration can be at different steps at once. They are grouped by step and by
//! direction ([`Mode`]). `Forward` is the planned move. In a rollback, `Reverse` migrates a slot that the target
//! already owns with the roles swapped, and `ReturnKeys` brings back the keys of one that the source still owns. For
//! each direction, the order is:
//!
//! 1. *Hand over* the emptied slots: `SETSLOT NODE` makes the target *claim* them (step `Own`), and then the source
//!    *release* them. This comes first, because a claim needs a probe that is less than a second old.
//! 2. Clear the flags of slots that must be closed.
//! 3. Set new slots to `IMPORTING` on the target.
//! 4. Take a *turn*: set a few slots to `MIGRATING` on the source (`Migrate`), and move their keys (`MoveKeys`).
//!
//! If all slots only wait for step 1 or 4 of a forward move, those two steps run at the same time.
//!
//! Two fields of the migration serve these steps:
//!
//! - `turns` chooses the slots of each turn. To save round trips, it fetches their *listings*, the names and sizes of
//!   their first keys, during the previous turn.
//! - `early_lock` concerns the lock that lets only one action at a time claim slots on a target. That lock is normally
//!   taken just before the claim. If the wait for it has outdated a probe, the loop takes it before the next probe, and
//!   `early_lock` holds it until the claim.
//!
//! A step that is skipped or refused needs no retry here. It leaves a reason in `problems.rejections`, and the
//! migration loop selects it again from the next probe. Before the hand-over, the keys are *confirmed*: the driver
//! waits until the target's replicas have them.

use slotkeeper_core::domain::Slot;
use tokio::time::Instant;

use super::ClassicMigration;
use super::claim_checks::ClaimChecks;
use super::decide::StepGroups;
use super::hand_over::HandOver;
use super::observe::ProbePair;
use super::rollback::close_for_return;
use super::send::{SetSlotStep, set_slots};
use super::turns::LISTING_AGE_MAX;
use crate::redis::actions::claims;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::{Mode, SlotStep};
use crate::redis::setslot::SetSlot;

impl ClassicMigration<'_> {
    /// Executes as many steps as are safe without another probe. Each step is pipelined across its slots.
    pub(super) async fn advance(&mut self, pair: &ProbePair, steps: &StepGroups) -> Result<(), NodeError> {
        let context = self.context;
        // A claim needs the other primaries to know that the target's config epoch exceeds the source's. If no slot is
        // open yet, wait for that now, while it costs the clients nothing.
        if self.importer.waits_for_epoch(pair, steps, &self.changes, &mut self.problems.rejections).await? {
            return Ok(());
        }
        // Claiming slots changes the config epochs that the probe read, so only one node may claim before the next
        // probe.
        let mut has_claimed = false;
        for mode in [Mode::Forward, Mode::Reverse, Mode::ReturnKeys] {
            let (source, target) = match mode {
                Mode::Forward | Mode::ReturnKeys => (&pair.source, &pair.target),
                Mode::Reverse => (&pair.target, &pair.source),
            };
            let slots_at = |step: SlotStep| steps.get(&(mode, step)).cloned().unwrap_or_default();
            let checks = ClaimChecks { context, source, target, mode };
            let unfinished = [slots_at(SlotStep::Migrate), slots_at(SlotStep::MoveKeys)].concat();
            // After a failover, both nodes can list themselves as the owner. If the target would lose that conflict and
            // delete its keys, it goes back to importing the slot. The probe is then outdated.
            if checks.withdraw_losing_claims(&unfinished, &mut self.changes).await? {
                return Ok(());
            }

            // Step 1. `select` holds back the slots whose claim is not safe yet.
            let own = if has_claimed {
                Vec::new()
            } else {
                checks.select(slots_at(SlotStep::Own), &mut self.problems.rejections)
            };
            has_claimed |= !own.is_empty();
            // If all slots simply move forward, the next turn can begin during this hand-over.
            let is_routine = steps.keys().all(|key| matches!(key, (Mode::Forward, SlotStep::Own | SlotStep::Migrate)));
            let next = slots_at(SlotStep::Migrate);
            let claims_all_emptied = !own.is_empty() && own == slots_at(SlotStep::Own);
            if is_routine && claims_all_emptied && self.turns.can_overlap(source, &next) {
                return Box::pin(self.overlap_turns(pair, &own, next)).await;
            }
            // Otherwise use the time of the hand-over to list the keys of the next turn.
            let listing = self.turns.list_next_turn(source, next, !own.is_empty());
            let handing_over = self.hand_over((source, target), &own, slots_at(SlotStep::Release));
            let (claimed_count, listings) = futures::try_join!(handing_over, async { Ok(listing.await) })?;
            self.turns.add_listings(listings.unwrap_or_default());

            // Step 2. Closing a slot on the source hides its moved keys, so `ReturnKeys` does that below, a few slots
            // at a time. `resolve_in_doubt` deletes the stale copies that a timed-out `MIGRATE` has left on the target.
            // It recognizes such slots by their flag on the source, so it must run before that flag changes.
            if mode != Mode::ReturnKeys {
                context.resolve_in_doubt(source, target, &slots_at(SlotStep::CloseSource)).await?;
                self.set(source, slots_at(SlotStep::CloseSource), SetSlot::Stable, SetSlotStep::CloseSource).await?;
            }
            self.set(target, slots_at(SlotStep::CloseTarget), SetSlot::Stable, SetSlotStep::CloseTarget).await?;

            // Step 3. Redis 8.4 counts keys only in slots that it owns or imports. It therefore shows the keys of an
            // earlier attempt only in a probe that follows the import, and no turn may begin before that.
            // `is_first_attempt` turns false when a slot is opened, so it must be read before `import`.
            let may_hide_keys = !self.changes.is_first_attempt(context.job) && target.hides_unowned_keys();
            let imported = self
                .importer
                .import((source, target), slots_at(SlotStep::Import), &mut self.changes, &mut self.problems)
                .await?;
            if mode == Mode::ReturnKeys {
                // The source still owns these slots, so the keys move from the target to the source.
                let returning = [imported, slots_at(SlotStep::MoveKeys)].concat();
                let closing = slots_at(SlotStep::CloseSource);
                let rejections = &mut self.problems.rejections;
                let closed =
                    close_for_return(context, (source, target), closing, returning.is_empty(), rejections).await?;
                self.move_keys(target, source, &[returning, closed].concat(), mode).await?;
                continue;
            }

            // Step 4.
            let has_reliable_counts = imported.is_empty() || !may_hide_keys;
            // A new turn begins only when the earlier ones have been handed over, which keeps few slots open.
            let is_idle = slots_at(SlotStep::MoveKeys).is_empty() && claimed_count == slots_at(SlotStep::Own).len();
            let mut candidates = [imported, slots_at(SlotStep::Migrate)].concat();
            // Some clients cannot follow `ASK` to a node without slots. The first turn of such a target is therefore
            // kept small, so that the target soon owns a slot.
            if claimed_count == 0 && !target.has_slots() {
                self.turns.keep_narrowest_turn(source, &mut candidates);
            }
            let may_begin = is_idle && has_reliable_counts && self.may_begin_turn();
            // A slot that already has keys on the target is chosen even if no turn may begin, because clients miss
            // those keys until the source redirects them.
            let migrating = self.turns.choose_migrating(source, candidates, may_begin);
            self.take_turn((source, target), migrating, slots_at(SlotStep::MoveKeys), mode).await?;
        }
        Ok(())
    }

    /// Sets `migrating` to `MIGRATING`, and moves their keys and those of `open`, which have that flag already. Lists
    /// the keys of the next turn meanwhile.
    async fn take_turn(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        migrating: Vec<Slot>,
        open: Vec<Slot>,
        mode: Mode,
    ) -> Result<(), NodeError> {
        // These three calls must precede the `SETSLOT`. The first records that a failure now needs a rollback. The
        // second deletes stale copies on the target before clients are sent there. The third starts a watcher that sets
        // `MIGRATING` again if a replica of the source is promoted, because Redis does not replicate the flag.
        self.changes.mark_opened(&migrating);
        self.context.resolve_in_doubt(source, target, &migrating).await?;
        self.context.loss_check.redirects.add(source, &source.id, &target.node, &migrating);
        let opened = self.set(source, migrating, SetSlot::Migrating(&target.id), SetSlotStep::Migrate).await?;
        // Move keys only for slots that had keys at the last probe. The other slots are probed again before the
        // target takes ownership, so keys written since then are not missed.
        let non_empty = opened.into_iter().filter(|slot| source.slot_state(*slot).keys > 0).collect();
        let moving: Vec<Slot> = [non_empty, open].concat();
        let began_at = Instant::now();
        let listing = self.turns.list_during_move(source, &moving, mode);
        let (moved, listings) = futures::join!(self.move_keys(source, target, &moving, mode), listing);
        // After a slow turn, the listed keys may have grown. They are then listed again when they move.
        if began_at.elapsed() < LISTING_AGE_MAX {
            self.turns.add_listings(listings.unwrap_or_default());
        }
        moved
    }

    /// Moves the keys of `slots` with `MIGRATE`, and records in `problems` why any remain.
    async fn move_keys(
        &mut self,
        source: &NodeProbe,
        target: &NodeProbe,
        slots: &[Slot],
        mode: Mode,
    ) -> Result<(), NodeError> {
        if slots.is_empty() {
            return Ok(());
        }
        // Moving keys can take long, so do not keep other actions from claiming slots on the target meanwhile.
        self.early_lock.release();
        let listings = self.turns.take_listings();
        // If a key exists on both nodes, this tells whether the source's copy may overwrite the other.
        let trusted = self.observer.trusted_copies();
        self.key_mover.run((source, target), slots, mode, listings, trusted, &mut self.problems).await
    }

    /// Hands `own` over while the next turn of `next` moves.
    async fn overlap_turns(&mut self, pair: &ProbePair, own: &[Slot], next: Vec<Slot>) -> Result<(), NodeError> {
        let ProbePair { source, target, .. } = pair;
        // A confirmation marks all keys that the action has sent as replicated. It must end before the next turn sends
        // any, or it would also mark keys that the replicas do not have yet.
        self.context.confirm_keys(target).await?;
        // Both halves run at once and the turn borrows `self`, so the hand-over takes the lock with it.
        let mut hand_over = HandOver::new(self.context, (source, target), std::mem::take(&mut self.early_lock));
        let committing = claims::record(self.context.job, self.context.to, target, self.select_recorded(own));
        let handing_over = async {
            let result = match committing.await {
                Ok(()) => hand_over.run(own, Vec::new()).await,
                Err(error) => Err(error),
            };
            hand_over.release_early_lock();
            result
        };
        let migrating = self.turns.choose_migrating(source, next, self.may_begin_turn());
        // An error must not cancel the other half, which may have a claim or a batch in flight.
        let (claimed_count, moved) =
            futures::join!(handing_over, self.take_turn((source, target), migrating, Vec::new(), Mode::Forward));
        self.end_hand_over(hand_over, claimed_count == Ok(own.len()));
        claimed_count.and(moved)
    }

    /// Makes the target claim `own`, and the source release those slots and `release`. Returns how many were claimed.
    async fn hand_over(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        own: &[Slot],
        release: Vec<Slot>,
    ) -> Result<usize, NodeError> {
        if !own.is_empty() {
            // Both must succeed before the claim: the replicas have the keys, and the Raft log has the claim, by which
            // any later leader can notice that the target has lost the slots again.
            let committing = claims::record(self.context.job, self.context.to, target, self.select_recorded(own));
            let (confirmed, committed) = futures::join!(self.context.confirm_keys(target), committing);
            confirmed.and(committed)?;
        } else if release.is_empty() {
            return Ok(0);
        }
        let mut hand_over = HandOver::new(self.context, (source, target), std::mem::take(&mut self.early_lock));
        let claimed_count = hand_over.run(own, release).await;
        self.end_hand_over(hand_over, claimed_count == Ok(own.len()));
        claimed_count
    }

    /// Returns the slots whose claim must be committed to the Raft log. A rollback commits none, because the record
    /// lists only the slots that the action's target shard has taken.
    const fn select_recorded<'s>(&self, own: &'s [Slot]) -> &'s [Slot] {
        if self.rollback_reason.is_none() { own } else { &[] }
    }

    /// Takes back the state that `hand_over` has owned. `is_complete` means that the target has claimed all slots that
    /// it was asked to, which allows the next hand-over to overlap with a turn.
    fn end_hand_over(&mut self, hand_over: HandOver<'_>, is_complete: bool) {
        let (early_lock, rejections) = hand_over.finish();
        self.turns.record_hand_over(is_complete);
        self.early_lock = early_lock;
        self.problems.rejections.extend(rejections);
    }

    /// Sends `SETSLOT` for `slots` and returns those that the server accepted.
    async fn set(
        &mut self,
        server: &NodeProbe,
        slots: Vec<Slot>,
        state: SetSlot<'_>,
        step: SetSlotStep,
    ) -> Result<Vec<Slot>, NodeError> {
        set_slots(self.context, &mut self.problems.rejections, server, slots, state, step).await
    }
}
