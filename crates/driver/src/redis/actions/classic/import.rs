//! Sets slots to `IMPORTING` on the target, which is the first step of a classic (key-by-key) migration.
//!
//! The migration loop calls this with a *probe*, a fresh reading, of both nodes. A slot is *open* from
//! `CLUSTER SETSLOT <slot> IMPORTING` until the target *claims* it with `CLUSTER SETSLOT <slot> NODE <target>`. Open
//! slots affect clients, so this step first waits for two things that later steps need:
//!
//! - The other primaries must know that the target's config epoch exceeds the source's. If the source fails just after
//!   the claim, a replica that has missed the claim could be elected and win the slots back, and the target would
//!   delete their keys. The *veto* prevents that: the other primaries are notified of the new owner first, and then
//!   refuse to vote for that replica, but only if they know the new owner's epoch to be higher.
//! - The target's replicas must be synchronized. `MIGRATE` deletes keys on the source, so the migration regularly waits
//!   until those replicas *confirm* that they have the keys.
//!
//! `changes` records which slots this attempt has touched. `rejections` records the slots whose step has failed or was
//! postponed, with the reason for the operator. The loop tries those again after its next probe.

use slotkeeper_core::domain::{Remedy, Slot};
use tokio::time::Instant;

use super::changes::Changes;
use super::context::Context;
use super::decide::StepGroups;
use super::observe::ProbePair;
use super::problems::{Problems, Rejections};
use super::send::{SetSlotStep, require_recent, set_slots};
use super::stray_keys::describe_stray_keys;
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
        // The source's view is a cheap sign that the epoch has spread. Once a wait has begun, it is not enough, and
        // `Veto::prepare` below asks the other primaries too.
        let is_epoch_known = self.epoch_wait_since.is_none() && source.sees_as_newer(target);
        // Once a slot is open, waiting here would only keep it open for longer.
        let has_begun = changes.has_opened() || !changes.is_clean();
        // A target that is cut off from most primaries cannot spread its epoch. The checks before the claim report
        // that.
        if is_epoch_known || has_begun || target.partition_reason().is_some() {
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
        // Several actions can move slots to this target. If another one has the lock, it is spreading the epoch. The
        // lock holds the time of the last broadcast. `require_recent` fails if the probe is too old to act on.
        if let Ok(mut wait) = migrations.claim_lock(&target.id).try_lock() {
            require_recent(target)?;
            epoch::announce(pool, job, (source, target), &unready, &mut wait).await?;
        }
        Ok(true)
    }

    /// Sets `slots` to `IMPORTING` on the target, and returns those that it accepted.
    pub(super) async fn import(
        &mut self,
        (source, target): (&NodeProbe, &NodeProbe),
        mut slots: Vec<Slot>,
        changes: &mut Changes,
        problems: &mut Problems,
    ) -> Result<Vec<Slot>, NodeError> {
        let Context { pool, job, loss_check, .. } = self.context;
        let rejections = &mut problems.rejections;
        // A slot is new if the source serves it as usual, and the target has nothing of it.
        let is_new =
            |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).is_untouched();
        let new: Vec<Slot> = slots.iter().copied().filter(is_new).collect();
        // Open new slots only if their keys can be confirmed. A slot that is partly migrated must not wait, because
        // clients cannot reach its moved keys until it is open again.
        if !changes.has_opened() && !new.is_empty() && new.len() == slots.len() {
            let confirmation = self.context.confirm_keys(target).await;
            self.waits_for_replica = confirmation.is_err();
            confirmation?;
        }
        // Valkey takes ownership of an `IMPORTING` slot as soon as it sees that the source does not own it. A node that
        // loses a slot deletes its keys in it. So check, as before a claim, that no other node has such keys.
        let implicit: Vec<Slot> = slots.iter().copied().filter(|slot| !source.owns(*slot)).collect();
        authorize_claim(pool, job, target, &[source], &implicit).await?;
        // Tell the target who owns these slots, because an importing node ignores gossip about them. After a
        // failover of the source, it would keep the failed primary as the owner and report the cluster as down.
        let is_stale = |slot: &Slot| !target.sees_as_owner(&source.id, *slot);
        let stale = slots.iter().copied().filter(is_stale).collect();
        let corrected =
            set_slots(self.context, rejections, target, stale, SetSlot::Node(&source.id), SetSlotStep::Import).await?;
        // The target refuses until it has heard of the source's election. Those slots wait for the next probe.
        slots.retain(|slot| !is_stale(slot) || corrected.contains(slot));
        // The target must not have old keys in these slots. Redis 8.4 counts them only once it imports their slot, so
        // look again after `IMPORTING`. On a later attempt, keys there could be ones that this action has moved.
        let may_hide_keys = changes.is_first_attempt(job) && target.hides_unowned_keys() && !new.is_empty();
        changes.mark_opened(&slots);
        let mut imported =
            set_slots(self.context, rejections, target, slots, SetSlot::Importing(&source.id), SetSlotStep::Import)
                .await?;
        if may_hide_keys && self.reject_hidden_keys(&new, target, changes, problems).await? {
            imported.retain(|slot| !new.contains(slot));
        }
        // If the target has failed over, the keys that its replicas had not confirmed may be lost. The new primary can
        // be asked for them now that it imports their slots. Report those that neither node has.
        loss_check.transit.find_doubtful(pool, job, &[target, source]).await?;
        Ok(imported)
    }

    /// Looks for *stray keys*, which the target held before the action and which the move would show to clients again.
    /// This is for a target that counts keys only in slots that it imports, so `slots` were just set to `IMPORTING`. If
    /// there are keys, closes the slots again, marks them as needing an operator, and returns `true`.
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
