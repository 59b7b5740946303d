//! Sets slots to `IMPORTING` on the target, which is the first step of a classic migration, unless the target has stray
//! keys in them.
//!
//! An open slot affects clients. Before it opens the first slot, a migration therefore waits for two things that later
//! steps need:
//!
//! - The other primaries must know that the target's config epoch exceeds the source's. See `veto`.
//! - The target's replicas must be in sync, because they must confirm the keys that `MIGRATE` deletes on the source.

use slotkeeper_core::domain::{Remedy, Slot, plural};
use tokio::time::Instant;

use super::Context;
use super::advance::{SetSlotStep, require_recent, set_slots};
use super::drive::StepGroups;
use super::losses::Changes;
use super::observe::ProbePair;
use super::problems::{Problems, Rejections};
use crate::Reason;
use crate::redis::actions::epoch;
use crate::redis::actions::veto::{Unready, Veto};
use crate::redis::hints;
use crate::redis::ownership::authorize_claim;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::{Mode, SlotStep};
use crate::redis::setslot::SetSlot;

/// Opens slots on the target.
pub(super) struct Importer<'a> {
    context: Context<'a>,
    /// Whether the last attempt to open the slots was postponed because a replica did not confirm.
    waits_for_replica: bool,
    /// When this attempt began to wait for the target's epoch to spread.
    epoch_wait_since: Option<Instant>,
}

impl<'a> Importer<'a> {
    pub(super) const fn new(context: Context<'a>) -> Self {
        Self { context, waits_for_replica: false, epoch_wait_since: None }
    }

    /// Returns whether the slots could not be opened because a replica of the target lags or is down.
    pub(super) const fn waits_for_replica(&self) -> bool {
        self.waits_for_replica
    }

    /// Returns `true` if no slot should be opened yet, because the other primaries do not know the target's higher
    /// epoch. In that case, it also raises and broadcasts that epoch. `steps` has the slots, grouped by their next
    /// step.
    pub(super) async fn waits_for_epoch(
        &mut self,
        pair: &ProbePair,
        steps: &StepGroups,
        changes: &Changes,
        rejections: &mut Rejections,
    ) -> Result<bool, NodeError> {
        let Context { pool, migrations, job, .. } = self.context;
        let ProbePair { source, target, .. } = pair;
        let Some(slots) = steps.get(&(Mode::Forward, SlotStep::Import)) else { return Ok(false) };
        if !self.may_need_epoch_wait(pair, changes) {
            return Ok(false);
        }
        let waited = self.epoch_wait_since.get_or_insert_with(Instant::now).elapsed();
        // Stop waiting well before the action would count as stalled. That is safe, because the veto is checked again
        // before the claim.
        if waited >= hints::stall_timeout(pool, job) / 2 {
            return Ok(false);
        }
        // `prepare` only reads the nodes. An error of a node is not about the epoch, so it is no reason to wait.
        let unready = match Veto::prepare(pool, job, (source, target), slots[0]).await {
            Ok(_) | Err(Unready::Node(_)) => return Ok(false),
            Err(unready) => unready,
        };
        rejections.postpone(slots, &Reason::new(&unready.reason().message, Remedy::AwaitGossip));
        // If another action has the target's lock, that action is spreading the epoch.
        if let Ok(mut epoch_wait) = migrations.claim_lock(&target.id).try_lock() {
            require_recent(target)?;
            epoch::announce(pool, job, (source, target), &unready, &mut epoch_wait).await?;
        }
        Ok(true)
    }

    /// Returns `false` if the probe alone shows that a wait for the epoch is needless or useless.
    fn may_need_epoch_wait(&self, pair: &ProbePair, changes: &Changes) -> bool {
        let ProbePair { source, target, .. } = pair;
        // The source's view is a cheap sign that the epoch has spread. Once a wait has begun, it is not enough.
        let is_waiting = self.epoch_wait_since.is_some();
        if !is_waiting && source.sees_as_newer(target) {
            return false;
        }
        // Once a slot is open, waiting would only keep it open for longer.
        if changes.has_opened() || !changes.is_clean() {
            return false;
        }
        // A target that is cut off from most primaries cannot spread its epoch. `ClaimChecks` reports that.
        target.partition_reason().is_none()
    }

    /// Sets `slots` to `IMPORTING` on the target, and returns those that it accepted.
    pub(super) async fn import(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        slots: Vec<Slot>,
        changes: &mut Changes,
        problems: &mut Problems,
    ) -> Result<Vec<Slot>, NodeError> {
        let Context { pool, job, loss_check, .. } = self.context;
        let rejections = &mut problems.rejections;
        let is_untouched =
            |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).is_untouched();
        let untouched: Vec<Slot> = slots.iter().copied().filter(is_untouched).collect();

        // A half-moved slot must not wait for replicas, because clients cannot reach its moved keys until it is open.
        let are_all_untouched = !slots.is_empty() && untouched.len() == slots.len();
        if are_all_untouched && !changes.has_opened() {
            let confirmation = self.context.confirm_keys(target).await;
            self.waits_for_replica = confirmation.is_err();
            confirmation?;
        }

        // Valkey takes ownership of an `IMPORTING` slot as soon as it sees that the source does not own it. A node that
        // loses a slot deletes its keys in it. So check, as before a claim, that no other node has such keys.
        let claimed_by_import: Vec<Slot> = slots.iter().copied().filter(|slot| !source.owns(*slot)).collect();
        authorize_claim(pool, job, target, &[source], &claimed_by_import).await?;
        let slots = self.correct_owner((source, target), slots, rejections).await?;

        // Only on the first attempt are keys on the target certain not to be ones that this action has moved.
        // `mark_opened` ends the first attempt, so decide this before it.
        let may_hide_stray_keys = changes.is_first_attempt(job) && target.hides_unowned_keys() && !untouched.is_empty();
        changes.mark_opened(&slots);
        let mut imported =
            set_slots(self.context, rejections, target, slots, SetSlot::Importing(&source.id), SetSlotStep::Import)
                .await?;
        if may_hide_stray_keys && self.reject_hidden_keys(&untouched, target, changes, problems).await? {
            imported.retain(|slot| !untouched.contains(slot));
        }

        // The target has failed over, and can take the keys that it lacks now that it imports their slots. The next
        // probe puts them back, before the source sends clients there.
        if loss_check.transit.has_doubtful(&imported) {
            return Err(NodeError::Transient(format!("{} may lack keys that have moved", target.node).into()));
        }
        Ok(imported)
    }

    /// Tells the target that the source owns `slots`, where it does not know that. Returns those for which it now does.
    ///
    /// An importing node ignores gossip about the slot. After a failover of the source, it would keep the failed
    /// primary as the owner and report the cluster as down.
    async fn correct_owner(
        &self,
        (source, target): (&NodeProbe, &NodeProbe),
        mut slots: Vec<Slot>,
        rejections: &mut Rejections,
    ) -> Result<Vec<Slot>, NodeError> {
        let is_stale = |slot: &Slot| !target.sees_as_owner(&source.id, *slot);
        let stale = slots.iter().copied().filter(is_stale).collect();
        let corrected =
            set_slots(self.context, rejections, target, stale, SetSlot::Node(&source.id), SetSlotStep::Import).await?;
        // The target refuses until it has heard of the source's election. Those slots wait for the next probe.
        slots.retain(|slot| !is_stale(slot) || corrected.contains(slot));
        Ok(slots)
    }

    /// Looks for the stray keys that a probe of closed slots does not show. Redis 8.4 counts such keys only in slots
    /// that it imports, so `slots` must have been set to `IMPORTING`. If there are keys, closes the slots again, marks
    /// them as needing an operator, and returns `true`.
    async fn reject_hidden_keys(
        &self,
        slots: &[Slot],
        target: &NodeProbe,
        changes: &mut Changes,
        problems: &mut Problems,
    ) -> Result<bool, NodeError> {
        let conn = self.context.pool.shared(&self.context.job.cluster, &target.node).await?;
        let counted = NodeProbe::fetch(&conn, &target.node, slots).await?;
        let Some(reason) = describe_stray_keys(slots, &counted) else { return Ok(false) };
        let rejections = &mut problems.rejections;
        let closed =
            set_slots(self.context, rejections, target, slots.to_vec(), SetSlot::Stable, SetSlotStep::CloseTarget)
                .await?;
        for slot in closed {
            changes.set_clean(slot, true);
        }
        problems.block(slots, &reason);
        Ok(true)
    }
}

/// Returns the reason to refuse the move of `slots` if the target has stray keys in them.
///
/// `None` means that there are none, or that a migration of `slots` has already begun.
///
/// Suppose that an abandoned move has left `user:1` on the target, and a client has since deleted that key on the
/// source. If slot migration began again, the source would redirect `GET user:1` to the target with `ASK`, and the
/// deleted value would be back. The driver therefore calls this before it first sets a batch of slots to `IMPORTING`.
pub(super) fn find_stray_keys(slots: &[Slot], source: &NodeProbe, target: &NodeProbe) -> Option<Reason> {
    // If the source has flagged a slot or no longer owns it, a migration has begun. The keys on the target may then be
    // the moved ones, which are valid.
    if !slots.iter().all(|slot| source.slot_state(*slot).is_stable_owner()) {
        return None;
    }
    // Keys in a slot that the target imports or owns are not stray.
    let is_closed = |slot: &Slot| target.flag(*slot).is_none() && !target.owns(*slot);
    describe_stray_keys(&slots.iter().copied().filter(is_closed).collect::<Vec<_>>(), target)
}

/// Returns an error message about the keys that `target` holds in `slots`, with the advice to abort and run a repair.
/// Returns `None` if it holds none. The caller must pass only slots in which the target should have no keys.
fn describe_stray_keys(slots: &[Slot], target: &NodeProbe) -> Option<Reason> {
    let stray: Vec<Slot> = slots.iter().copied().filter(|slot| target.slot_state(*slot).keys > 0).collect();
    if stray.is_empty() {
        return None;
    }
    let keys: u64 = stray.iter().map(|slot| target.slot_state(*slot).keys).sum();
    let message = format!(
        "{} already holds {} in {} without owning it, and the move could bring back deleted keys",
        target.node,
        plural(keys, "key"),
        hints::format_slots(&stray)
    );
    Some(Reason::new(message, Remedy::AbortAndRepair))
}
