//! The steps that only the rollback of a classic migration needs.
//!
//! To undo the move of a half-moved slot, the driver closes it on the source, and migrates the keys back from the
//! target. [`close_for_return`] does the first part, and [`check_returned`] checks the result when the action has
//! ended.
//!
//! A rollback must also lift the veto (see `veto`). If the slot stays on the source after all, the voters would
//! otherwise refuse a legitimate failover too.

use slotkeeper_cluster_nodes::Flag;
use slotkeeper_core::domain::{Slot, TopologyShard};

use super::Context;
use super::advance::{SetSlotStep, set_slots};
use super::problems::Rejections;
use crate::Job;
use crate::redis::actions::loss_check::LossCheck;
use crate::redis::actions::{redirects, veto};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::probe::{NodeError, NodeProbe, probe_primary};
use crate::redis::setslot::SetSlot;

/// The maximum number of keys that a rollback makes unreachable for clients at one time, unless a single slot has more.
/// Moving this many keys back to the source takes a few milliseconds.
const HIDDEN_KEYS_MAX: u64 = 200;

/// Clears the source's `MIGRATING` flag for a few of `slots` during a rollback. Returns the slots whose keys can
/// now move back from the target.
///
/// With the flag set, the source answers `ASK` for a key that it lacks, so it cannot accept returned keys. Without the
/// flag, it tells clients that the keys which are still on the target do not exist. To keep that time short, this
/// function closes only slots with `HIDDEN_KEYS_MAX` such keys in total. It closes none with keys unless `is_idle`,
/// which means that no other keys are being returned.
///
/// A slot that must wait, or whose `SETSLOT` the source refuses, gets a reason in `rejections`. The migration loop
/// tries it again after the next probe.
pub(super) async fn close_for_return(
    context: Context<'_>,
    (source, target): (&NodeProbe, &NodeProbe),
    slots: Vec<Slot>,
    is_idle: bool,
    rejections: &mut Rejections,
) -> Result<Vec<Slot>, NodeError> {
    let mut hidden = 0;
    let mut selected = Vec::new();
    for slot in slots {
        let keys = target.slot_state(slot).keys;
        // An empty slot hides nothing. The first slot with keys is taken whatever its size.
        let fits = hidden == 0 || hidden + keys <= HIDDEN_KEYS_MAX;
        if keys == 0 || (is_idle && fits) {
            hidden += keys;
            selected.push(slot);
        } else {
            rejections.insert(slot, "waiting for other slots to roll back".into());
        }
    }
    // The four steps below must all precede the `SETSLOT STABLE`.
    //
    // 1. Wait until the source's replicas have caught up. Only a limited number of keys may move to a node whose
    //    replicas lag, so the return would otherwise stall while its keys are hidden.
    if hidden > 0 {
        context.confirm_keys(source).await?;
    }
    // 2. A `MIGRATE` that timed out may have left stale copies of keys on the target. Delete them, or they would return
    //    with the other keys. Such a slot is recognized by its flag on the source, which is about to be cleared.
    context.resolve_in_doubt(source, target, &selected).await?;
    // 3. A watcher sets `MIGRATING` again on a replica of the source that is promoted. End that watch for these slots,
    //    because the new primary would then reject the returning keys.
    context.loss_check.redirects.remove(&selected);
    // 4. Warn the operator of the hidden keys now, because the command can take effect and still return an error.
    let half_moved = selected.iter().copied().filter(|slot| target.slot_state(*slot).keys > 0).collect();
    redirects::warn_of_return(context.job, &target.node, &half_moved);
    let closed = set_slots(context, rejections, source, selected, SetSlot::Stable, SetSlotStep::CloseSource).await?;
    // The target can run `MIGRATE` only for a slot that it imports. After the next probe, the loop sets a missing flag
    // or closes an empty slot.
    let can_return = |slot: &Slot| {
        let on_source = source.slot_state(*slot);
        let on_target = target.slot_state(*slot);
        let source_owns = on_source.owner.as_ref() == Some(&on_source.me);
        source_owns && on_target.keys > 0 && matches!(on_target.flag, Some(Flag::Importing(_)))
    };
    Ok(closed.into_iter().filter(can_return).collect())
}

/// Checks `slots` for lost keys after they are back on the source, and lifts their vetoes. This cannot fail, because an
/// abort must be able to finish even if the source is unreachable.
///
/// `from` and `to` are the source and target shards of the planned move. `loss_check` has the key counts from before
/// it, and reports missing keys to the rollout.
pub(in crate::redis) async fn check_returned(
    pool: &ConnectionPool,
    job: &Job,
    (from, to): (&TopologyShard, &TopologyShard),
    slots: &[Slot],
    loss_check: &LossCheck,
) {
    // Without the source, there are no keys to count, and it is unknown which slots it owns. Neither step is repeated
    // later. A veto rarely remains: the driver already lifts it when the target's `SETSLOT NODE` fails, and since Redis
    // 7.0.13 the target's next ping ends it too.
    let source = match probe_primary(pool, job.into(), from, &from.primary.id, slots).await {
        Ok(source) => source,
        Err(error) => return warn_of_unchecked_keys(job, slots, &error),
    };
    if let Err(error) = loss_check.compare(pool, job, &source).await {
        warn_of_unchecked_keys(job, slots, &error);
    }
    // A source without replicas has no election to prevent, so it never got a veto.
    if !from.replicas.is_empty() {
        veto::lift_all(pool, job, &source, to, slots).await;
    }
}

fn warn_of_unchecked_keys(job: &Job, slots: &[Slot], error: &NodeError) {
    job.warn(&format!("{}: cannot check the keys: {}", hints::format_slots(slots), error.reason().message));
}
