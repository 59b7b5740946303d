//! The progress of the values of a cache: those of moved slots, and those of new replicas. See decision 0020.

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

/// Ends the leader's work on the values of the slots `moved` and `left`. Slots that have no such work are ignored.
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

    // The slots still count as unmoved here, so that the end of their actions cannot end an abort yet.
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

/// Records the result of a fill, unless the replica has left its preference list or has restarted since it began.
pub(super) fn end_fill(cluster: &mut Cluster, node: &NodeId, number: u64, is_complete: bool) -> Outcome {
    if cluster.find_fill(node) != Some(number) {
        return Outcome::default();
    }
    let state = if is_complete { FillState::Complete } else { FillState::Partial };
    cluster.ownership.set_fill_state(node, state);
    Outcome { audit: vec![AuditEvent::ReplicaFilled { node: node.clone(), is_complete }], ..Outcome::default() }
}
