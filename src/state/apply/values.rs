//! Updates the Raft state when the leader has finished copying values between the servers of a cache.
//!
//! In a cache, a slot changes its owner at once, without its values. For a limited time, the *overlap*, a client that
//! misses on the new owner also tries the previous one. The leader copies values in two cases:
//!
//! - A *value move* brings over the values of moved slots that clients have not fetched. Until it ends, the slots are
//!   in `unmoved_values` of the *rollout*, the running plan, and their overlap goes on. The leader then submits
//!   `Op::EndValueMove`, which calls `end_move`.
//! - A *fill* copies the values of a memcached primary to a replica that lacks them. The leader then submits
//!   `Op::EndFill`, which calls `end_fill`.
//!
//! An overlap is stored in one of two places. Normally, the plan's `MoveSlots` action stays unfinished (*in flight*)
//! for as long as its overlap lasts. If the action must finish earlier, for example to let an urgent plan begin, the
//! rest of its overlap is recorded in `cluster.ownership.overlaps`.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, ActionKind, FillState, Moving, NodeId, PlanId, Rejection, ShardId, SlotRange, SlotSet, ranges_of,
};

use super::active::{active_rollout, active_rollout_mut, end_when_idle};
use super::{Context, Outcome, actions};
use crate::state::{AuditEvent, Cluster, Overlap};

impl Cluster {
    /// Whether the leader has yet to move the values of a slot in `range`.
    #[must_use]
    pub fn awaits_values(&self, range: SlotRange) -> bool {
        let mut rollouts = self.list_rollouts().filter_map(|record| record.rollout.as_ref());
        rollouts.any(|rollout| rollout.unmoved_values.overlaps(range))
    }
}

/// Ends the value move for some slots of the plan `id`. The leader has copied all values of the `moved` slots, so their
/// overlap ends now. It has given up on the `left` slots, so their overlap lasts for its full time, in which clients
/// can still fetch the values. Slots that are not in `unmoved_values` are ignored.
pub(super) fn end_move(
    cluster: &mut Cluster,
    context: &Context<'_>,
    id: &PlanId,
    moved: &SlotSet,
    left: &SlotSet,
) -> Result<Outcome, Rejection> {
    let unmoved = &active_rollout(cluster, id, "record moved values")?.unmoved_values;
    let moved: SlotSet = moved.iter().filter(|slot| unmoved.contains(*slot)).collect();
    let left: SlotSet = left.iter().filter(|slot| unmoved.contains(*slot)).collect();
    if moved.is_empty() && left.is_empty() {
        return Ok(Outcome::default());
    }
    let mut audit = vec![AuditEvent::ValuesMoved { slots: moved.len(), left_slots: left.len() }];

    // Finish the actions whose values have all arrived. Do that before their slots leave `unmoved_values`: `finish`
    // ends an aborted rollout that has no work left, and the steps below need the rollout to be running.
    let finished = list_actions_within(cluster, id, &moved);
    if !finished.is_empty() {
        audit.extend(actions::finish(cluster, context, id, &finished, None, &[])?.audit);
    }
    end_overlaps(cluster, &moved);

    let last_overlap_end = cluster.ownership.overlaps.iter().map(|overlap| overlap.until).max();
    let rollout = active_rollout_mut(cluster, id)?;
    for slot in moved.iter().chain(left.iter()) {
        rollout.unmoved_values.remove(slot);
    }
    // The rollout does not complete before `overlap_ends_at`. Some overlaps have just ended, so bring that forward to
    // the end of the last remaining one. If none is left, `min` clears it, because `None` is less than any `Some`.
    rollout.overlap_ends_at = rollout.overlap_ends_at.min(last_overlap_end);
    // Complete a pause, an abort or a rollback that was waiting only for these slots.
    Ok(end_when_idle(cluster, context, id, audit))
}

/// Returns the moves in flight that have no other slots than `slots`.
fn list_actions_within(cluster: &Cluster, id: &PlanId, slots: &SlotSet) -> Vec<ActionId> {
    let record = Arc::clone(&cluster.plans[id]);
    let rollout = record.rollout.as_ref().expect("the caller has found the rollout");
    let mut within = Vec::new();
    for action in rollout.in_flight().filter_map(|action| record.plan.body.action(action)) {
        let ActionKind::MoveSlots { ranges, .. } = &action.kind else { continue };
        if ranges.iter().flat_map(|range| range.slots()).all(|slot| slots.contains(slot)) {
            within.push(action.id);
        }
    }
    within
}

/// Removes `slots` from the recorded overlaps. An overlap is split if only a part of its range is removed.
fn end_overlaps(cluster: &mut Cluster, slots: &SlotSet) {
    let mut remaining = Vec::new();
    for Overlap { moving, until } in &cluster.ownership.overlaps {
        for range in ranges_of(moving.range.slots().filter(|slot| !slots.contains(*slot))) {
            remaining.push(Overlap { moving: Moving { range, ..moving.clone() }, until: *until });
        }
    }
    cluster.ownership.overlaps = remaining;
}

/// Ends the overlaps whose previous owner is `shard`. The values that are still there are lost.
pub(super) fn give_up_previous_owner(cluster: &mut Cluster, shard: &ShardId) -> Outcome {
    let slots = cluster.end_overlaps_with(shard);
    if slots == 0 {
        return Outcome::default();
    }
    Outcome { audit: vec![AuditEvent::OverlapEnded { slots }], ..Outcome::default() }
}

/// Records whether a fill has copied all values to the replica `node`.
///
/// `number` is the replica's *ownership number* during the fill. Clients put that number into their keys, and it
/// changes when the replica has missed writes or restarted. The values of a fill with an old number are then
/// unreadable, so its result is ignored.
pub(super) fn end_fill(cluster: &mut Cluster, node: &NodeId, number: u64, is_complete: bool) -> Outcome {
    if cluster.find_fill(node) != Some(number) {
        return Outcome::default();
    }
    let state = if is_complete { FillState::Complete } else { FillState::Partial };
    cluster.ownership.set_fill_state(node, state);
    Outcome { audit: vec![AuditEvent::ReplicaFilled { node: node.clone(), is_complete }], ..Outcome::default() }
}
