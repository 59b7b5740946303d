//! The safety checks before the last step of a classic (key-by-key) migration, in which the target takes over the slots
//! whose keys have all moved.
//!
//! A node *claims* a slot by assigning it to itself with `SETSLOT NODE`. If two nodes claim one slot, the higher config
//! epoch wins, and the loser deletes its keys. The module `advance` runs these checks after each *probe*, a fresh
//! reading of both nodes. A slot that must wait gets a reason in [`Rejections`], and is considered again after the next
//! probe.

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

    /// Returns those of `slots` that the target may claim now.
    pub(super) fn select(&self, slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        let mut slots = self.require_winning_epoch(slots, rejections);
        if self.mode == Mode::Reverse {
            slots = self.require_no_opposite_moves(slots, rejections);
        }
        slots = self.retain_last_slot(slots, rejections);
        // A primary that loses all its slots at once to an empty node becomes that node's replica, regardless of
        // `cluster-allow-replica-migration`. An empty target therefore claims one slot first, and the others after the
        // next probe.
        if !self.target.has_slots() {
            slots.truncate(1);
        }
        slots
    }

    /// Returns `slots` if the target can claim them with a higher config epoch than the source's. Otherwise records why
    /// they must wait and returns no slots.
    ///
    /// A claim raises the target's epoch above those that it knows. If the source is at 9 and the target knows only of
    /// 7, it claims with 8, and delayed gossip from the source makes it delete the keys. The target must not be
    /// partitioned either, because its replica could be promoted with an equal epoch.
    fn require_winning_epoch(&self, slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        let Self { source, target, .. } = *self;
        if let Some(reason) = target.partition_reason() {
            return rejections.postpone(&slots, &reason.into());
        }
        if !target.would_win_against(source) {
            let reason = format!("{} has not learned the config epoch of {} yet", target.node, source.node);
            return rejections.postpone(&slots, &reason.into());
        }
        slots
    }

    /// Defers a reverse migration while either node has another action's slot open in the opposite direction.
    ///
    /// Claiming a slot raises the node's config epoch, which applies to every slot that the node thinks it owns.
    /// Suppose that A takes slot 1 back, while another action has just given its slot 2 to C. If A has not heard of
    /// that yet, it wins slot 2 back too, and C deletes the keys. Plans never make a node import and export at the same
    /// time, but a rollback can.
    fn require_no_opposite_moves(&self, slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        let Self { source, target, .. } = *self;
        let Context { migrations, job, from, .. } = self.context;
        // Finds a slot of another action that the node imports, or that it migrates if `is_importing` is false.
        let find_opposite = |probe: &NodeProbe, is_importing: bool| {
            let is_other = |open: &&Open| {
                matches!(open.flag, Flag::Importing(_)) == is_importing && !job.action.kind.affects_slot(open.slot)
            };
            let slot = probe.open_slots().find(is_other)?.slot;
            let reason = format!("{} has slot {slot} open in the opposite direction", probe.node);
            Some(Reason::new(reason, hints::for_open_slot(job, slot)))
        };
        // In a reverse migration, `from` is the shard of `target`. An action that moves slots away from it counts even
        // while it has none open.
        let is_exporting = migrations.is_exporting(job, &from.id);
        let export = is_exporting.then(|| format!("another action is moving slots away from {}", target.node).into());
        let Some(reason) = find_opposite(source, true).or_else(|| find_opposite(target, false)).or(export) else {
            return slots;
        };
        rejections.postpone(&slots, &reason)
    }

    /// Holds back one of `slots` if the source is importing other slots and could otherwise be left without any. Slots
    /// that concurrent rollbacks take from the source are taken into account.
    ///
    /// A primary without slots becomes a replica (`cluster-allow-replica-migration`) and discards imported keys. A slot
    /// is held back only if the source could run out of slots. Waiting whenever the source imports would deadlock two
    /// nodes that import from each other.
    fn retain_last_slot(&self, mut slots: Vec<Slot>, rejections: &mut Rejections) -> Vec<Slot> {
        let Self { context, source, mode, .. } = *self;
        let owned_count = source.slot_count();
        let imports = source.open_slots().find(|open| matches!(open.flag, Flag::Importing(_)));
        let limits = &context.job.limits;
        let concurrency = limits.moves_per_source.saturating_add(limits.moves_per_target);
        // The rollbacks of other actions may take slots from the same node. `others` is the most slots that they can
        // take: the number of actions that can involve one node at a time, times the slots per action.
        let others = if mode == Mode::Reverse { concurrency.saturating_mul(limits.slots_per_move) as usize } else { 0 };
        if let Some(open) = imports
            && owned_count <= slots.len() + others
            && let Some(last) = slots.pop()
        {
            let reason = format!(
                "{} has slot {} open and would become a replica if it lost its last slot",
                source.node, open.slot
            );
            rejections.insert(last, Reason::new(reason, hints::for_open_slot(context.job, open.slot)));
        }
        slots
    }
}
