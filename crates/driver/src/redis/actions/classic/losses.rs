//! Reports the keys that a classic migration has lost, or hidden from clients, as far as a probe shows. Also tracks
//! which slots an attempt may have changed.
//!
//! "Source" and "target" are those of the planned move, even in a rollback.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Slot, SlotSet};

use super::{Context, Destination};
use crate::redis::actions::{claims, redirects};
use crate::redis::probe::{NodeError, NodeProbe};
use crate::{Job, Loss};

/// Runs all checks for `slots`, which are moving to `destination`.
pub(super) async fn report(
    context: Context<'_>,
    slots: &[Slot],
    destination: Destination,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    let Context { pool, job, .. } = context;
    // Report the slots that the target has taken and lost again, because a node deletes its keys in such a slot.
    claims::check(pool, job, source, target).await?;
    handle_failovers(context, slots, destination, source, target).await?;
    match destination {
        Destination::Target => {
            warn_of_hidden_keys(job, slots, source, target);
            report_keys_left_behind(job, slots, source, target).await?;
        }
        // The rollback takes these slots from the target on purpose, which `claims::check` must not report.
        Destination::Source => claims::withdraw(job, slots).await?,
    }
    Ok(())
}

/// Puts back the keys that a restart or a failover of the receiving node has lost, or else reports them.
async fn handle_failovers(
    context: Context<'_>,
    slots: &[Slot],
    destination: Destination,
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    let Context { pool, job, loss_check, .. } = context;
    // `transit` records which keys were sent to a node, and up to which replication offset its replicas have them.
    // Its `follow` compares a probe with that record, and reports the slots whose keys a new primary may lack.
    let transit = &loss_check.transit;
    // An earlier leader may have sent keys of the slots that are already open, and this one does not know them.
    let is_inherited = job.resumed && transit.is_new();
    // The target may have failed over since that leader began, without losing a write. Check that first, because
    // `follow` would report any such failover.
    transit.skip_lossless_failover(pool, job, target).await;
    let inherited = slots.iter().copied().filter(|slot| is_inherited && !source.slot_state(*slot).is_stable_owner());
    // An atomic transfer may have failed before this migration took over.
    if !slots.iter().any(|slot| target.owns(*slot)) {
        transit.forget_transfers(source);
    }
    transit.follow(job, target, inherited);
    transit.restore(pool, job, target, Some(source)).await?;
    if destination == Destination::Source {
        transit.follow(job, source, []);
        transit.restore(pool, job, source, Some(target)).await?;
    }
    Ok(())
}

/// Warns about partly migrated slots that the source no longer redirects. Redis does not replicate the `MIGRATING`
/// state, so a promoted replica reports the keys that have already moved as missing.
fn warn_of_hidden_keys(job: &Job, slots: &[Slot], source: &NodeProbe, target: &NodeProbe) {
    let is_hidden = |slot: &Slot| source.slot_state(*slot).is_stable_owner() && target.slot_state(*slot).keys > 0;
    let hidden: SlotSet = slots.iter().copied().filter(is_hidden).collect();
    redirects::warn_of_hidden_keys(job, &source.node, &target.node, &hidden);
}

/// Reports keys that the source still holds after the target has taken their slot. They block the move only until
/// they vanish, for example when the source becomes a replica.
async fn report_keys_left_behind(
    job: &Job,
    slots: &[Slot],
    source: &NodeProbe,
    target: &NodeProbe,
) -> Result<(), NodeError> {
    let mut affected = SlotSet::new();
    for &slot in slots {
        // A target that is returning the slot has a flag, and redirects clients to these keys.
        if target.slot_state(slot).is_stable_owner() && !source.owns(slot) && source.slot_state(slot).keys > 0 {
            affected.insert(slot);
        }
    }
    // An abort or a rollback returns the slot to these keys.
    if affected.is_empty() || job.is_ending() {
        return Ok(());
    }
    let message = format!("{} still held keys after {} had taken their slots", source.node, target.node);
    let report = Loss::Possible.to_report(job.action.id, &affected, &message);
    job.progress.commit_conflict(report).await.map_err(NodeError::Transient)
}

/// What one attempt may have changed on the nodes.
///
/// A slot is *clean* if it is not open, and all its keys are on the source. If the migration stalls while all slots are
/// clean, the action can simply fail. Otherwise it must be retried or rolled back, because clients depend on a
/// half-moved slot.
///
/// The migration updates the record in this order:
///
/// 1. It begins with `assume_unclean`, because an earlier attempt may have left any slot half-moved.
/// 2. Each time it has probed both the source and the target, it calls `mark_probed_both`, and `set_clean` for each
///    slot. If it can read only one of the nodes, it calls `presume_clean` instead.
/// 3. It calls `mark_opened` before it sends `CLUSTER SETSLOT IMPORTING` or `MIGRATING`, because the command can take
///    effect even if its reply is lost.
#[derive(Default)]
pub(super) struct Changes {
    /// Whether this attempt may have set a slot to `IMPORTING` or `MIGRATING`.
    opened: bool,
    /// Whether this attempt has had a usable probe of both nodes.
    probed_both: bool,
    /// Slots that are not known to be clean.
    unclean: BTreeSet<Slot>,
}

impl Changes {
    pub(super) const fn has_opened(&self) -> bool {
        self.opened
    }

    /// Returns whether every slot is known to be clean.
    pub(super) fn is_clean(&self) -> bool {
        self.unclean.is_empty()
    }

    /// Returns whether the action cannot have sent any key to the target yet. Keys that the target has in its slots are
    /// then left over from something else.
    ///
    /// This turns false as soon as this attempt opens a slot. `job.resumed` means that the action may have run before,
    /// and `job.failed_over` lists its shards that have failed over.
    pub(super) fn is_first_attempt(&self, job: &Job) -> bool {
        !job.resumed && job.failed_over.is_empty() && !self.opened
    }

    /// Starts over with `slots`, of which none is known to be clean.
    pub(super) fn assume_unclean(&mut self, slots: &[Slot]) {
        self.unclean = slots.iter().copied().collect();
    }

    /// Records that `slots` may now be `IMPORTING` or `MIGRATING`. The next probe of both nodes shows their real state.
    pub(super) fn mark_opened(&mut self, slots: &[Slot]) {
        self.opened |= !slots.is_empty();
        self.unclean.extend(slots);
    }

    pub(super) const fn mark_probed_both(&mut self) {
        self.probed_both = true;
    }

    /// Records that the action has changed nothing. The caller uses this when a first attempt finds leftover keys on
    /// the target, and fails before it opens a slot.
    pub(super) fn mark_all_clean(&mut self) {
        self.unclean.clear();
    }

    pub(super) fn set_clean(&mut self, slot: Slot, is_clean: bool) {
        if is_clean {
            self.unclean.remove(&slot);
        } else {
            self.unclean.insert(slot);
        }
    }

    /// Marks the slots that satisfy `is_clean` as clean, without a usable probe of both nodes. For example, if the
    /// target is down and the source owns a slot that has no flag, the slot was probably never touched.
    ///
    /// Such evidence is weak, so it is ignored once this attempt has opened a slot or has probed both nodes.
    pub(super) fn presume_clean(&mut self, slots: &[Slot], is_clean: impl Fn(Slot) -> bool) {
        if !self.opened && !self.probed_both {
            for slot in slots.iter().filter(|slot| is_clean(**slot)) {
                self.unclean.remove(slot);
            }
        }
    }
}
