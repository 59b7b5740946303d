//! Records the leader's copying of values between the servers of a cache, and the returns of memcached
//! servers in a shard with replicas. See decision 0020.
//!
//! In a cache, a slot changes its owner at once, without its values. The leader copies values in two cases:
//!
//! - A *value move* brings over the values of moved slots that clients have not fetched. Until it ends, the slots are
//!   in `unmoved_values` of the rollout, and their overlap goes on. The leader then submits `Op::EndValueMove`, which
//!   calls `end_move`.
//! - A fill ends with `Op::EndFill`, which calls `end_fill`.
//!
//! An overlap is stored in one of two places. Normally, the plan's `MoveSlots` action stays in flight for as long as
//! its overlap lasts. If the action must finish earlier, for example to let an urgent plan begin, the rest of its
//! overlap is recorded in `cluster.ownership.overlaps`.
//!
//! memcached does not replicate, so clients write to every node of a shard. A change of roles thus needs no command to
//! a server, and loses nothing.
//!
//! A lost replica that replies again returns to service. It has missed writes, so it gets a new ownership number, and
//! its old values are never read.

use std::sync::Arc;

use slotkeeper_core::domain::{
    ActionId, ActionKind, FillState, HealingMode, HealthStatus, Moving, NodeId, NodeState, PlanId, Rejection, Shard,
    ShardId, SlotRange, SlotSet, ranges_of,
};

use super::active::{active_rollout, active_rollout_mut, end_when_idle};
use super::nodes::set_node_state;
use super::{Context, Outcome, actions};
use crate::state::{AuditEvent, Cluster, Overlap, VERSION_18};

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
/// `number` is the replica's ownership number during the fill. It changes when the replica has missed writes or
/// restarted. The values of a fill with an old number are then unreadable, so its result is ignored.
pub(super) fn end_fill(cluster: &mut Cluster, node: &NodeId, number: u64, is_complete: bool) -> Outcome {
    if cluster.find_fill(node) != Some(number) {
        return Outcome::default();
    }
    let state = if is_complete { FillState::Complete } else { FillState::Partial };
    cluster.ownership.set_fill_state(node, state);
    Outcome { audit: vec![AuditEvent::ReplicaFilled { node: node.clone(), is_complete }], ..Outcome::default() }
}

impl Cluster {
    /// Returns the lost replicas that are healthy again, and can return to service at once. Those are memcached
    /// servers, which the leader fills, and from command `version` 18 on also workers, which have no data.
    #[must_use]
    pub fn list_recovered_replicas(&self, version: u16) -> Vec<NodeId> {
        let mut recovered = Vec::new();
        let has_workers = self.probes_workers() && version >= VERSION_18;
        if !self.fills_replicas() && !has_workers {
            return recovered;
        }
        for (id, health) in &self.health {
            let shard = &self.shard_of(id).expect("every node is in a shard").value;
            // `ejected` means that an automatic failover, and not an operator, has marked the node as lost.
            let may_return = if has_workers {
                (health.has_stopped || self.policy.healing != HealingMode::Report) && !health.has_unreviewed_share
            } else {
                self.is_memcached(id)
            };
            let has_recovered = health.ejected && health.status == HealthStatus::Healthy && may_return;
            // The replica needs a primary in service, from which it is filled. It also waits while the running plan has
            // changed a node of this shard, because a rollback of that plan restores the earlier node states.
            if has_recovered && !self.is_drained(&shard.primary) && !self.changes_nodes_of(shard) {
                recovered.push(id.clone());
            }
        }
        recovered
    }

    /// Returns a replica that has all values of `shard`, and that can serve them now. Prefers one that is not drained.
    #[must_use]
    pub fn find_full_replica<'a>(&self, shard: &'a Shard) -> Option<&'a NodeId> {
        let is_ready = |id: &&NodeId| {
            self.has_all_values(id) && self.health_status(id) == HealthStatus::Healthy && !self.is_reserved(id)
        };
        shard.replicas.iter().filter(is_ready).min_by_key(|id| self.is_drained(id))
    }
}

/// Returns the nodes of [`Cluster::list_recovered_replicas`] to service.
pub(super) fn return_replicas(cluster: &mut Cluster, context: &Context<'_>) -> Outcome {
    let mut audit = Vec::new();
    for node in cluster.list_recovered_replicas(context.version) {
        set_node_state(cluster, &node, NodeState::Active);
        audit.push(AuditEvent::NodeRecovered { node });
    }
    Outcome { audit, ..Outcome::default() }
}
