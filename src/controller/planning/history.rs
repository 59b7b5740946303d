//! Finds out who has owned a slot before, from the finished plans that the cluster still keeps on record.
//!
//! The planner prefers to return a slot to the shard that had it, and `explain` shows a slot as an old plan saw it.

use std::cmp::Reverse;

use slotkeeper_core::domain::{ActionKind, Instant, PlanId, Slot};
use slotkeeper_planner::OwnerHistory;

use crate::controller::{Cluster, PlanRecord};

/// When something happened to a plan. At equal times, the plan that was proposed first counts as earlier.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Moment {
    time: Instant,
    plan_sequence: u64,
}

impl Moment {
    fn created(record: &PlanRecord) -> Self {
        Self { time: record.plan.created_at, plan_sequence: record.sequence }
    }

    /// Returns when the rollout of a finished plan ended, or `None` if the plan never started.
    fn ended(record: &PlanRecord) -> Option<Self> {
        Some(Self { time: record.rollout.as_ref()?.ended_at?, plan_sequence: record.sequence })
    }
}

/// Finds the previous owners of slots from finished rollouts. If `as_of` is set, uses only the rollouts that ended
/// before that plan was created.
pub fn owner_history(cluster: &Cluster, as_of: Option<&PlanRecord>) -> OwnerHistory {
    let mut finished: Vec<_> = cluster.plans.values().filter(|record| !record.state().can_act()).collect();
    if let Some(reference) = as_of {
        finished.retain(|record| Moment::ended(record) < Some(Moment::created(reference)));
    }
    // `OwnerHistory` expects the newest move first.
    finished.sort_by_key(|record| Reverse(Moment::ended(record)));
    let mut history = OwnerHistory::default();
    for record in finished {
        record_moves(&mut history, record);
    }
    history
}

/// Adds the moves that a plan has completed to `history`, the last one first.
fn record_moves(history: &mut OwnerHistory, record: &PlanRecord) {
    let Some(rollout) = &record.rollout else { return };
    for action in record.plan.body.actions.iter().rev() {
        // An abort can stop a move halfway. The completed part has only the slots that have really moved.
        let Some(completed) = rollout.completed_part(action) else { continue };
        let (Some(from), Some(to)) = (completed.kind.source(), completed.kind.target()) else { continue };
        match &completed.kind {
            ActionKind::MoveSlots { ranges, .. } => history.record_move(from, to, ranges),
            // An assignment that has a source has taken the slots from a lost shard.
            ActionKind::AssignSlots { ranges, .. } => history.record_loss(from, to, ranges),
            _ => {}
        }
    }
}

/// Returns the first other plan that moved `slot` after `reference` was created, with its action.
pub fn first_later_move<'a>(
    cluster: &'a Cluster,
    reference: &PlanRecord,
    slot: Slot,
) -> Option<(&'a PlanId, &'a ActionKind)> {
    let mut later = Vec::new();
    for record in cluster.plans.values().filter(|record| record.plan.id != reference.plan.id) {
        if let Some((moved, action)) = find_completed_move(record, slot)
            && moved > Moment::created(reference)
        {
            later.push((moved, &record.plan.id, action));
        }
    }
    let (_, plan, action) = later.into_iter().min_by_key(|(moved, ..)| *moved)?;
    Some((plan, action))
}

/// Returns when and by which action a plan has moved `slot`. A plan moves each slot at most once.
fn find_completed_move(record: &PlanRecord, slot: Slot) -> Option<(Moment, &ActionKind)> {
    let rollout = record.rollout.as_ref()?;
    let mut actions = record.plan.body.actions.iter();
    let action = actions.find(|action| action.kind.target().is_some() && action.kind.affects_slot(slot))?;
    // A single slot has no time on record, so use that of the action's last change of state.
    let time = rollout.actions.get(&action.id)?.since;
    let has_moved = rollout.completed_part(action)?.kind.affects_slot(slot);
    has_moved.then_some((Moment { time, plan_sequence: record.sequence }, &action.kind))
}
