//! Records the leader's progress in copying the values of a cache. See decision 0020. There are two such jobs:
//!
//! - A *value move* follows a slot move. A cache slot changes its owner at once, and the leader then brings over the
//!   values that clients have not fetched. Until it is done, the slots are in `Rollout::unmoved_values`, and their
//!   *overlap* lasts: the time in which clients that miss also try the previous owner.
//! - A *fill* copies the values of a memcached shard to a replica that lacks them.
//!
//! The leader submits `Op::EndValueMove` or `Op::EndFill` when a job ends.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, ActionKind, FillState, Moving, NodeId, PlanId, Rejection, SlotRange, SlotSet, ranges_of,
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

/// Ends the leader's work on some slots. The values of `moved` have all arrived, so their overlap ends now. Those of
/// `left` are left to the clients, so their overlap lasts for its full time. Slots that have no such work are ignored.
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

    // A move stays in flight for its overlap. That is over for the moves whose values have all arrived, so finish them.
    // Their slots must still be in `unmoved_values` here. Otherwise, `finish` could end an aborted rollout before the
    // steps below have run.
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
    // The rollout waits until `overlap_ends_at` before it ends. Bring that forward to the end of the last remaining
    // overlap. If none is left, `min` gives `None`.
    rollout.overlap_ends_at = rollout.overlap_ends_at.min(last_overlap_end);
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

/// Ends the overlaps of `slots` that have outlasted their actions.
fn end_overlaps(cluster: &mut Cluster, slots: &SlotSet) {
    let mut remaining = Vec::new();
    for Overlap { moving, until } in &cluster.ownership.overlaps {
        for range in ranges_of(moving.range.slots().filter(|slot| !slots.contains(*slot))) {
            remaining.push(Overlap { moving: Moving { range, ..moving.clone() }, until: *until });
        }
    }
    cluster.ownership.overlaps = remaining;
}

/// Records the result of a fill. `number` is the replica's ownership number during the fill. A replica gets a new
/// number when it has missed writes or restarted, and a report with the old one is then ignored.
pub(super) fn end_fill(cluster: &mut Cluster, node: &NodeId, number: u64, is_complete: bool) -> Outcome {
    if cluster.find_fill(node) != Some(number) {
        return Outcome::default();
    }
    let state = if is_complete { FillState::Complete } else { FillState::Partial };
    cluster.ownership.set_fill_state(node, state);
    Outcome { audit: vec![AuditEvent::ReplicaFilled { node: node.clone(), is_complete }], ..Outcome::default() }
}
