//! Executes the steps that one iteration of a classic migration has selected for its slots: sends `CLUSTER SETSLOT`,
//! and moves the keys.
//!
//! The slots are at different steps, because they move in turns. With slots 0-3 emptied and 4-63 waiting, `advance`
//! hands 0-3 over to the target, and moves the keys of 4-7.
//!
//! A step that is skipped or refused needs no retry here. It leaves a reason in `problems`, and the next iteration
//! selects it again from a new probe.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use slotkeeper_cluster_nodes::Open;
use slotkeeper_core::domain::Slot;
use tokio::time::Instant;

use super::drive::StepGroups;
use super::hand_over::ClaimChecks;
use super::observe::ProbePair;
use super::problems::{Problems, Rejections};
use super::rollback::close_for_return;
use super::turns::LISTING_AGE_MAX;
use super::{ClassicMigration, Context};
use crate::redis::keys::listing::{Listings, key_size_limit};
use crate::redis::keys::migrate::{KeyMigrator, SlotOutcome};
use crate::redis::keys::newer_copies::NewerCopies;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::{Mode, SlotStep};
use crate::redis::setslot::{self, SETSLOT_COST, SetSlot, set_slot};
use crate::redis::throttle::{BatchLimits, ByteRateLimiter, pipeline_size};

/// A node may take ownership of slots only if its last probe is at most this old. A failover takes far longer than
/// this, so it cannot have invalidated such a recent probe.
pub(super) const MAX_PROBE_AGE: Duration = Duration::from_secs(1);

/// The estimated time for which a server blocks to write `nodes.conf` after a `SETSLOT` pipeline.
const CONFIG_SAVE_COST: Duration = Duration::from_micros(80);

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

/// A step that sends `SETSLOT`. It only selects the names of the two failpoints around the command.
#[derive(Clone, Copy)]
pub(super) enum SetSlotStep {
    /// `IMPORTING <source>` on the target, or the `NODE <source>` that first corrects its view of the owner.
    Import,
    /// `MIGRATING <target>` on the source.
    Migrate,
    /// `NODE <target>` on the source, after the target has become the owner.
    Release,
    /// `STABLE` on the source.
    CloseSource,
    /// `STABLE` on the target.
    CloseTarget,
}

impl SetSlotStep {
    /// Returns the names of the failpoints before and after the step.
    const fn failpoints(self) -> (&'static str, &'static str) {
        match self {
            Self::Import => ("before-import", "after-import"),
            Self::Migrate => ("before-migrate", "after-migrate"),
            Self::Release => ("before-release", "after-release"),
            Self::CloseSource => ("before-close-source", "after-close-source"),
            Self::CloseTarget => ("before-close-target", "after-close-target"),
        }
    }
}

/// Fails if `probe` is too old for its node to take ownership of slots.
pub(super) fn require_recent(probe: &NodeProbe) -> Result<(), NodeError> {
    if probe.probed_at.elapsed() > MAX_PROBE_AGE {
        return Err(NodeError::Transient("the node's state was read too long ago to assign slots safely".into()));
    }
    Ok(())
}

/// Sends `SETSLOT` for `slots`, returns those that the server accepted, and records why it rejected the others.
/// `step` selects the failpoints.
pub(super) async fn set_slots(
    context: Context<'_>,
    rejections: &mut Rejections,
    server: &NodeProbe,
    slots: Vec<Slot>,
    state: SetSlot<'_>,
    step: SetSlotStep,
) -> Result<Vec<Slot>, NodeError> {
    if slots.is_empty() {
        return Ok(slots);
    }
    let errors = send_step(context, server, &slots, state, step).await?;
    Ok(rejections.record(&slots, errors))
}

/// Like [`send_setslot`], between the failpoints of `step`.
pub(super) async fn send_step(
    context: Context<'_>,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
    step: SetSlotStep,
) -> Result<Vec<Option<String>>, NodeError> {
    let failpoints = &context.pool.settings().failpoints;
    let (before, after) = step.failpoints();
    failpoints.reach(before).await;
    let errors = send_setslot(context, server, slots, state).await?;
    failpoints.reach(after).await;
    Ok(errors)
}

/// Sends `SETSLOT` for `slots`. Returns one entry per slot, in order: `None` if the server accepted the command, or
/// else the error message.
///
/// `SETSLOT <slot> NODE <its own ID>` makes the server the owner, and raises its config epoch. If a stalled server ran
/// this after its replica had been promoted, it could win the slots back and lose the replica's writes. The server's
/// probe must therefore be recent, and the command carries a deadline after which the server rejects it. All other
/// commands go in ordinary pipelines.
pub(super) async fn send_setslot(
    context: Context<'_>,
    server: &NodeProbe,
    slots: &[Slot],
    state: SetSlot<'_>,
) -> Result<Vec<Option<String>>, NodeError> {
    let Context { pool, job, .. } = context;
    let conn = pool.shared(&job.cluster, &server.node).await?;
    // This waits until the controller is sure to be the leader. If it is deposed, the future is dropped instead.
    job.lease.held().await;
    let mut replies = Vec::with_capacity(slots.len());
    let max_block_time = BatchLimits::of(pool, job).block_time.saturating_sub(CONFIG_SAVE_COST);
    if let SetSlot::Node(owner) = state
        && *owner == server.id
    {
        require_recent(server)?;
        replies = setslot::claim_slots(&conn, server, slots, max_block_time).await?;
    } else {
        // `SETSLOT NODE` here makes the server give up the slots. Normally, first wait until it has learned the new
        // owner through gossip. Otherwise an older gossip message can arrive after the command, and make some Redis 7
        // versions delete the keys when the slot later moves back (redis#12564).
        //
        // Skip the wait if the server also imports slots for another action. Finishing that import raises its config
        // epoch. If it still listed these slots as its own then, it would win them back from their new owner.
        let is_in_action = |open: &Open| job.action.kind.affects_slot(open.slot);
        let imports_other_slots = server.imports() && !server.open_slots().all(is_in_action);
        if !imports_other_slots && let (SetSlot::Node(owner), Some(last)) = (state, slots.last()) {
            setslot::wait_for_gossip(&conn, &job.lease, *last, owner).await?;
        }
        // These `SETSLOT` commands do not assign a slot to the server itself, so they trigger no cluster bus
        // broadcast. They are cheap enough to send in ordinary pipelines.
        for chunk in slots.chunks(pipeline_size(max_block_time, SETSLOT_COST)) {
            let commands = chunk.iter().map(|slot| set_slot(*slot, state)).collect();
            replies.extend(conn.pipeline(commands, conn.timeout()).await?);
        }
    }
    let mut errors = Vec::with_capacity(slots.len());
    for reply in replies {
        match reply {
            Ok(_) => errors.push(None),
            // A missing permission affects every slot, and no retry helps.
            Err(error_reply) if error_reply.is_denied() => return Err(conn.reply_error(error_reply).into()),
            Err(error_reply) => errors.push(Some(format!("SETSLOT failed on {}: {error_reply}", server.node))),
        }
    }
    Ok(errors)
}

/// Runs a [`KeyMigrator`], which sends the `MIGRATE` commands, for each turn. Gives it the state that outlasts a turn,
/// such as the batch size that was learned for the two nodes.
pub(super) struct KeyMover<'a> {
    context: Context<'a>,
    limiter: Arc<ByteRateLimiter>,
    /// The number of batches migrated so far.
    sent: AtomicU64,
}

impl<'a> KeyMover<'a> {
    pub(super) const fn new(context: Context<'a>, limiter: Arc<ByteRateLimiter>) -> Self {
        Self { context, limiter, sent: AtomicU64::new(0) }
    }

    /// Returns the number of key batches migrated so far. An increase counts as progress.
    pub(super) fn batches_sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    /// Moves the keys of `slots` from `source` to `target`, and records in `problems` why keys remain. `listings` has
    /// the keys that were listed in advance.
    pub(super) async fn run(
        &self,
        (source, target): (&NodeProbe, &NodeProbe),
        slots: &[Slot],
        mode: Mode,
        mut listings: Listings,
        newer_copies: &NewerCopies,
        problems: &mut Problems,
    ) -> Result<(), NodeError> {
        let Context { pool, migrations, job, loss_check, .. } = self.context;
        let failpoints = pool.settings().failpoints.clone();
        failpoints.reach("before-drain").await;
        let route = [source.id.clone(), target.id.clone()];
        let mut sizer = migrations.batch_sizes.get(&route, BatchLimits::of(pool, job).block_time);
        // The window limits how many keys the target may have that its replicas lack. `transit` keeps their copies,
        // so that they can be put back after a failover.
        let window = migrations.window(&target.id);
        let migrator = KeyMigrator {
            pool,
            migrations,
            window: &window,
            transit: &loss_check.transit,
            job,
            source,
            target,
            limiter: &self.limiter,
            newer_copies,
            returns_keys: mode == Mode::ReturnKeys,
            // A rollback has no size limit, because it must not leave a slot split between two nodes.
            max_key_bytes: key_size_limit(pool, job, mode != Mode::Forward),
            sent: &self.sent,
        };
        let outcomes = Box::pin(migrator.run(slots, &mut listings, &mut sizer)).await;
        migrations.batch_sizes.insert(route, sizer);
        for (slot, outcome) in outcomes? {
            match outcome {
                SlotOutcome::Emptied => {}
                SlotOutcome::Retry(reason) => problems.rejections.insert(slot, reason),
                SlotOutcome::Blocked(reason) => problems.block(&[slot], &reason),
            }
        }
        failpoints.reach("after-drain").await;
        Ok(())
    }
}
