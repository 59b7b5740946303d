//! Reports the keys that a classic (key-by-key) migration has lost, or hidden from clients, as far as a *probe* shows.
//! A probe is a fresh reading of one primary. "Source" and "target" are those of the planned move, even in a rollback.

use slotkeeper_core::domain::{Slot, SlotSet};

use super::Destination;
use super::context::Context;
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
    report_failover_losses(context, slots, destination, source, target).await;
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

/// Reports the keys that a restart or a failover of the receiving node may have lost.
async fn report_failover_losses(
    context: Context<'_>,
    slots: &[Slot],
    destination: Destination,
    source: &NodeProbe,
    target: &NodeProbe,
) {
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
    transit.follow(job, target, inherited);
    if destination == Destination::Source {
        transit.follow(job, source, []);
    }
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
