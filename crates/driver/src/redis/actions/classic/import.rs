//! Sets slots to `IMPORTING` on the target, which is the first step of a classic (key-by-key) migration.
//!
//! `advance` calls this with a *probe*, a fresh reading, of both nodes. A slot is *open* from now until its move ends,
//! and that affects clients. This step therefore first waits for what a later step would otherwise wait for:
//!
//! - The other primaries must know that the target's config epoch exceeds the source's. The *veto*, which protects the
//!   change of owner against a failover of the source, needs that.
//! - The target's replicas must be synchronized, so that they can confirm the keys.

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

    /// Returns whether the first turn must wait until a veto is possible. It would otherwise wait with open slots.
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
        // A target that is cut off from most primaries cannot spread its epoch. The claim checks report that later.
        if is_epoch_known || has_begun || target.partition_reason().is_some() {
            return Ok(false);
        }
        let waited = self.epoch_wait_since.get_or_insert_with(Instant::now).elapsed();
        // Stop waiting well before the action would count as stalled. The hand-over makes the same check again.
        if waited >= hints::stall_timeout(pool, job) / 2 {
            return Ok(false);
        }
        // `prepare` only reads the nodes. An error of a node is not about the epoch, so it is no reason to wait.
        let unready = match Veto::prepare(pool, job, (source, target), slots[0]).await {
            Ok(_) | Err(Unready::Node(_)) => return Ok(false),
            Err(unready) => unready,
        };
        rejections.postpone(slots, &Reason::new(&unready.reason().message, Remedy::AwaitGossip));
        // Whichever action has the lock is spreading the epoch.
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
        // Valkey takes ownership of an `IMPORTING` slot as soon as it sees that the source does not own it.
        // Importing such a slot therefore needs the same safety check as an explicit claim.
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
        // Redis 8.4 shows stray keys only once it imports their slot, so the check of the probe could not see them.
        let may_hide_keys = changes.is_first_attempt(job) && target.hides_unowned_keys() && !new.is_empty();
        changes.mark_opened(&slots);
        let mut imported =
            set_slots(self.context, rejections, target, slots, SetSlot::Importing(&source.id), SetSlotStep::Import)
                .await?;
        if may_hide_keys && self.reject_hidden_keys(&new, target, changes, problems).await? {
            imported.retain(|slot| !new.contains(slot));
        }
        // After a failover of the target, look up the keys that its replicas had not confirmed, and report those that
        // neither node has.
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
