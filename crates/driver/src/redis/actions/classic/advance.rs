//! Executes the steps that one iteration of a classic (key-by-key) migration has selected for its slots.
//!
//! The slots are at different steps, because only a few of them, a *turn*, are `MIGRATING` at a time. With slots 0-3
//! emptied and 4-63 waiting, `advance` hands 0-3 over to the target, and moves the keys of 4-7.
//!
//! A step that is skipped or refused needs no retry here. It leaves a reason in `problems`, and the next iteration
//! selects it again from a new *probe*, a fresh reading of both nodes.

use slotkeeper_core::domain::Slot;
use tokio::time::Instant;

use super::ClassicMigration;
use super::claim_checks::ClaimChecks;
use super::decide::StepGroups;
use super::observe::ProbePair;
use super::rollback::close_for_return;
use super::send::{SetSlotStep, set_slots};
use super::turns::LISTING_AGE_MAX;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::{Mode, SlotStep};
use crate::redis::setslot::SetSlot;

/// The slots that move in the same direction, or [`Mode`]. Only a rollback has other modes than `Forward`.
#[derive(Clone, Copy)]
struct ModeGroup<'p> {
    mode: Mode,
    /// In [`Mode::Reverse`], `source` and `target` are those of the planned move with their roles swapped.
    source: &'p NodeProbe,
    target: &'p NodeProbe,
    /// The steps of all modes.
    steps: &'p StepGroups,
}

impl ModeGroup<'_> {
    /// Returns the slots whose next step is `step`.
    fn slots_at(&self, step: SlotStep) -> Vec<Slot> {
        self.steps.get(&(self.mode, step)).cloned().unwrap_or_default()
    }
}

impl ClassicMigration<'_> {
    /// Executes as many steps as are safe without another probe. Each step is pipelined across its slots.
    pub(super) async fn advance(&mut self, pair: &ProbePair, steps: &StepGroups) -> Result<(), NodeError> {
        // The hand-over needs the other primaries to know that the target's config epoch exceeds the source's. If no
        // slot is open yet, wait for that now, while it costs the clients nothing.
        if self.importer.waits_for_epoch(pair, steps, &self.changes, &mut self.problems.rejections).await? {
            return Ok(());
        }
        // A hand-over changes the config epochs that the probe has read, so only one mode may have one.
        let mut has_handed_over = false;
        for mode in [Mode::Forward, Mode::Reverse, Mode::ReturnKeys] {
            let (source, target) = match mode {
                Mode::Forward | Mode::ReturnKeys => (&pair.source, &pair.target),
                Mode::Reverse => (&pair.target, &pair.source),
            };
            let group = ModeGroup { mode, source, target, steps };
            let checks = ClaimChecks { context: self.context, source, target, mode };

            // After a failover, both nodes can list themselves as the owner. If the target would lose that conflict and
            // delete its keys, it goes back to importing the slot. The probe is then outdated.
            let unfinished = [group.slots_at(SlotStep::Migrate), group.slots_at(SlotStep::MoveKeys)].concat();
            if checks.withdraw_losing_claims(&unfinished, &mut self.changes).await? {
                return Ok(());
            }

            // The hand-over comes first, because it needs a probe that is less than a second old.
            let ready = if has_handed_over {
                Vec::new()
            } else {
                checks.select(group.slots_at(SlotStep::Own), &mut self.problems.rejections)
            };
            has_handed_over |= !ready.is_empty();
            let next = group.slots_at(SlotStep::Migrate);
            if self.can_overlap_turns(group, &ready, &next) {
                return Box::pin(self.hand_over_and_move_next(pair, &ready, next)).await;
            }
            let unreleased = group.slots_at(SlotStep::Release);
            let handed_over_count =
                Box::pin(self.hand_over_and_list_next((source, target), &ready, unreleased, next)).await?;

            self.clear_flags(group).await?;
            match mode {
                Mode::Forward | Mode::Reverse => Box::pin(self.continue_move(group, handed_over_count)).await?,
                Mode::ReturnKeys => Box::pin(self.return_keys(group)).await?,
            }
        }
        Ok(())
    }

    /// Returns whether a turn of `next` may begin during the hand-over of `ready`.
    fn can_overlap_turns(&self, group: ModeGroup<'_>, ready: &[Slot], next: &[Slot]) -> bool {
        let has_no_other_steps =
            group.steps.keys().all(|key| matches!(key, (Mode::Forward, SlotStep::Own | SlotStep::Migrate)));
        let hands_over_all_emptied = !ready.is_empty() && ready == group.slots_at(SlotStep::Own).as_slice();
        has_no_other_steps && hands_over_all_emptied && self.turns.can_overlap(group.source, next)
    }

    /// Sends `SETSLOT STABLE` for the slots that must no longer be `MIGRATING` or `IMPORTING`.
    async fn clear_flags(&mut self, group: ModeGroup<'_>) -> Result<(), NodeError> {
        let ModeGroup { mode, source, target, .. } = group;
        // `return_keys` clears the source's flags itself, a few at a time, because that hides the keys on the target.
        if mode != Mode::ReturnKeys {
            let on_source = group.slots_at(SlotStep::CloseSource);
            // A timed-out `MIGRATE` can have left stale copies on the target. Only the flag shows that, so delete them
            // first.
            self.context.resolve_in_doubt(source, target, &on_source).await?;
            self.set_slots(source, on_source, SetSlot::Stable, SetSlotStep::CloseSource).await?;
        }
        let on_target = group.slots_at(SlotStep::CloseTarget);
        self.set_slots(target, on_target, SetSlot::Stable, SetSlotStep::CloseTarget).await?;
        Ok(())
    }

    /// Sets new slots to `IMPORTING`, and continues the present turn or begins the next. `handed_over_count` is the
    /// number of slots that the target has just taken.
    async fn continue_move(&mut self, group: ModeGroup<'_>, handed_over_count: usize) -> Result<(), NodeError> {
        let ModeGroup { mode, source, target, .. } = group;
        // Read this first, because the import ends the first attempt.
        let may_have_moved_keys = !self.changes.is_first_attempt(self.context.job);
        let imported = self.import(group).await?;
        // Redis 8.4 counts keys only in slots that it owns or imports. It therefore shows the keys of an earlier
        // attempt only in a probe that follows the import.
        let needs_recount = may_have_moved_keys && target.hides_unowned_keys() && !imported.is_empty();

        let mut candidates = [imported, group.slots_at(SlotStep::Migrate)].concat();
        // Some clients cannot follow `ASK` to a node without slots. The first turn of such a target is therefore kept
        // small, so that the target soon owns a slot.
        let is_target_without_slots = handed_over_count == 0 && !target.has_slots();
        if is_target_without_slots {
            self.turns.keep_narrowest_turn(source, &mut candidates);
        }

        let open = group.slots_at(SlotStep::MoveKeys);
        let has_last_turn_ended = open.is_empty() && handed_over_count == group.slots_at(SlotStep::Own).len();
        let may_begin = has_last_turn_ended && !needs_recount && self.may_begin_turn();
        // A slot that already has keys on the target is chosen even if no turn may begin, because clients miss those
        // keys until the source redirects them.
        let migrating = self.turns.choose_migrating(source, candidates, may_begin);
        self.take_turn((source, target), migrating, open, mode).await
    }

    /// Rolls back slots that the source still owns, by moving their keys from the target to the source.
    async fn return_keys(&mut self, group: ModeGroup<'_>) -> Result<(), NodeError> {
        let ModeGroup { mode, source, target, .. } = group;
        let imported = self.import(group).await?;
        let returning = [imported, group.slots_at(SlotStep::MoveKeys)].concat();
        let closing = group.slots_at(SlotStep::CloseSource);
        let is_idle = returning.is_empty();
        let closed =
            close_for_return(self.context, (source, target), closing, is_idle, &mut self.problems.rejections).await?;
        self.move_keys(target, source, &[returning, closed].concat(), mode).await
    }

    /// Sets the slots that need it to `IMPORTING` on the target, and returns those that it accepted.
    async fn import(&mut self, group: ModeGroup<'_>) -> Result<Vec<Slot>, NodeError> {
        let slots = group.slots_at(SlotStep::Import);
        self.importer.import((group.source, group.target), slots, &mut self.changes, &mut self.problems).await
    }

    /// Sets `migrating` to `MIGRATING`, and moves their keys and those of `open`, which have that flag already. Lists
    /// the keys of the next turn meanwhile.
    pub(super) async fn take_turn(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        migrating: Vec<Slot>,
        open: Vec<Slot>,
        mode: Mode,
    ) -> Result<(), NodeError> {
        // From here on, a failure needs a rollback.
        self.changes.mark_opened(&migrating);
        // Delete stale copies on the target before clients are sent there.
        self.context.resolve_in_doubt(source, target, &migrating).await?;
        // Redis does not replicate `MIGRATING`, so a watcher sets it again if a replica of the source is promoted.
        self.context.loss_check.redirects.add(source, &source.id, &target.node, &migrating);
        let opened = self.set_slots(source, migrating, SetSlot::Migrating(&target.id), SetSlotStep::Migrate).await?;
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
        let newer_copies = self.observer.newer_copies();
        self.key_mover.run((source, target), slots, mode, listings, newer_copies, &mut self.problems).await
    }

    /// Sends `SETSLOT` for `slots` and returns those that the server accepted.
    async fn set_slots(
        &mut self,
        server: &NodeProbe,
        slots: Vec<Slot>,
        state: SetSlot<'_>,
        step: SetSlotStep,
    ) -> Result<Vec<Slot>, NodeError> {
        set_slots(self.context, &mut self.problems.rejections, server, slots, state, step).await
    }
}
