//! Decides which emptied slots the target of a classic (key-by-key) migration may *claim*, that is, assign to itself
//! with `SETSLOT NODE`.
//!
//! If two nodes claim one slot, the higher config epoch wins, and the loser deletes its keys. A slot that must wait
//! gets a reason in [`Rejections`], and is considered again after the next reading (*probe*) of both nodes.

use slotkeeper_cluster_nodes::{Flag, Open};
use slotkeeper_core::domain::Slot;

use super::changes::Changes;
use super::context::Context;
use super::problems::Rejections;
use crate::Reason;
use crate::redis::hints;
use crate::redis::ownership::withdraw_claim;
use crate::redis::probe::{NodeError, NodeProbe};
use crate::redis::protocol::Mode;

/// The checks for one probe. The keys move from `source` to `target`.
///
/// [`Mode::Reverse`] is the rollback of slots that have already changed their owner. If the action was to move them
/// from A to B, `source` is then B and `target` is A.
pub(super) struct ClaimChecks<'a> {
    pub(super) context: Context<'a>,
    pub(super) source: &'a NodeProbe,
    pub(super) target: &'a NodeProbe,
    pub(super) mode: Mode,
}

impl ClaimChecks<'_> {
    /// Returns those of `slots` that the target may claim now.
    pub(super) fn select(&self, mut slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        if let Some(reason) = self.find_epoch_risk() {
            return rejections.postpone(&slots, &reason);
        }
        if self.mode == Mode::Reverse
            && let Some(reason) = self.find_opposite_move()
        {
            return rejections.postpone(&slots, &reason);
        }
        if let Some(reason) = self.find_demotion_risk(slots.len())
            && let Some(last) = slots.pop()
        {
            rejections.insert(last, reason);
        }
        // A primary that loses all its slots at once to an empty node becomes that node's replica, regardless of
        // `cluster-allow-replica-migration`. An empty target therefore claims one slot first, and the others after the
        // next probe.
        if !self.target.has_slots() {
            slots.truncate(1);
        }
        slots
    }

    /// Returns why the target's claim might not have a higher config epoch than the source's.
    ///
    /// A claim raises the target's epoch above those that it knows. If the source is at 9 and the target knows only of
    /// 7, it claims with 8, and delayed gossip from the source makes it delete the keys. The target must not be
    /// partitioned either, because its replica could be promoted with an equal epoch.
    fn find_epoch_risk(&self) -> Option<Reason> {
        let Self { source, target, .. } = *self;
        if let Some(reason) = target.partition_reason() {
            return Some(reason.into());
        }
        if !target.would_win_against(source) {
            return Some(format!("{} has not learned the config epoch of {} yet", target.node, source.node).into());
        }
        None
    }

    /// Returns a reason if another action moves slots into the source or out of the target. A rollback must then wait.
    ///
    /// Claiming a slot raises the node's config epoch, which applies to every slot that the node thinks it owns.
    /// Suppose that A takes slot 1 back, while another action has just given its slot 2 to C. If A has not heard of
    /// that yet, it wins slot 2 back too, and C deletes the keys. Plans never make a node import and export at the same
    /// time, but a rollback can.
    fn find_opposite_move(&self) -> Option<Reason> {
        let Self { source, target, .. } = *self;
        let Context { migrations, job, from, .. } = self.context;
        let describe = |probe: &NodeProbe, slot: Slot| {
            let message = format!("{} has slot {slot} open in the opposite direction", probe.node);
            Reason::new(message, hints::for_open_slot(job, slot))
        };
        let is_of_other_action = |open: &Open| !job.action.kind.affects_slot(open.slot);
        // In a rollback, `from` is the shard of `target`. An action that moves slots away from it counts even while it
        // has none open.
        let is_target_exporting = migrations.is_exporting(job, &from.id);
        if let Some(open) = source.open_slots().find(|open| is_import(open) && is_of_other_action(open)) {
            return Some(describe(source, open.slot));
        }
        if let Some(open) = target.open_slots().find(|open| !is_import(open) && is_of_other_action(open)) {
            return Some(describe(target, open.slot));
        }
        is_target_exporting.then(|| format!("another action is moving slots away from {}", target.node).into())
    }

    /// Returns a reason if the source imports a slot, and could have none of its own after it gives up `leaving_count`.
    ///
    /// A primary without slots becomes a replica (`cluster-allow-replica-migration`) and discards imported keys.
    /// Waiting whenever the source imports would deadlock two nodes that import from each other.
    fn find_demotion_risk(&self, leaving_count: usize) -> Option<Reason> {
        let Self { context, source, .. } = *self;
        let imported = source.open_slots().find(|open| is_import(open))?.slot;
        if source.slot_count() > leaving_count + self.max_slots_taken_by_others() {
            return None;
        }
        let message =
            format!("{} has slot {imported} open and would become a replica if it lost its last slot", source.node);
        Some(Reason::new(message, hints::for_open_slot(context.job, imported)))
    }

    /// Returns the most slots that the rollbacks of other actions can take from the source at the same time.
    fn max_slots_taken_by_others(&self) -> usize {
        if self.mode != Mode::Reverse {
            return 0;
        }
        let limits = &self.context.job.limits;
        let actions_per_node = limits.moves_per_source.saturating_add(limits.moves_per_target);
        actions_per_node.saturating_mul(limits.slots_per_move) as usize
    }

    /// Resolves the slots that both nodes claim, as can happen after a failover. Returns whether it has changed
    /// anything, in which case the probe is outdated.
    ///
    /// Unless the target's config epoch is higher, the source's claim would win through gossip, and the target would
    /// delete the migrated keys. The target therefore gives the slots up with `CLUSTER DELSLOTS`, which keeps their
    /// keys, and imports them again.
    pub(super) async fn withdraw_losing_claims(
        &self,
        slots: &[Slot],
        changes: &mut Changes,
    ) -> Result<bool, NodeError> {
        let Self { context, source, target, .. } = *self;
        let contested: Vec<Slot> =
            slots.iter().copied().filter(|slot| source.owns(*slot) && target.owns(*slot)).collect();
        if contested.is_empty() || target.config_epoch() > source.config_epoch() {
            return Ok(false);
        }
        // Note first that the slots may be left `IMPORTING`, even if the next call fails halfway.
        changes.mark_opened(&contested);
        withdraw_claim(context.pool, context.job, target, source, &contested).await?;
        Ok(true)
    }
}

const fn is_import(open: &Open) -> bool {
    matches!(open.flag, Flag::Importing(_))
}
