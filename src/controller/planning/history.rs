//! Derives the previous owners of slots from the retained plans.

use slotkeeper_core::domain::{ActionKind, PlanId, Slot};
use slotkeeper_planner::OwnerHistory;

use crate::controller::{Cluster, PlanRecord};

/// Finds the previous owners of slots from finished rollouts. If `as_of` is set, uses only the rollouts that ended
/// before that plan was created.
pub fn owner_history(cluster: &Cluster, as_of: Option<&PlanRecord>) -> OwnerHistory {
    let ended = |record: &PlanRecord| (record.rollout.as_ref().and_then(|rollout| rollout.ended_at), record.sequence);
    let is_included = |record: &PlanRecord| {
        as_of.is_none_or(|reference| ended(record) < (Some(reference.plan.created_at), reference.sequence))
    };
    let mut finished: Vec<&PlanRecord> = cluster
        .plans
        .values()
        .map(|record| &**record)
        .filter(|record| record.state.is_final() && record.rollout.is_some() && is_included(record))
        .collect();
    finished.sort_by_key(|record| std::cmp::Reverse(ended(record)));
    let mut memory = OwnerHistory::default();
    for record in finished {
        let rollout = record.rollout.as_ref().expect("`finished` holds only plans that have a rollout");
        for action in record.plan.body.actions.iter().rev() {
            if let Some(action) = rollout.completed_part(action)
                && matches!(action.kind, ActionKind::MoveSlots { .. } | ActionKind::AssignSlots { .. })
                && let (Some(from), Some(to)) = (action.kind.source(), action.kind.target())
            {
                match &action.kind {
                    ActionKind::AssignSlots { ranges, .. } => memory.record_loss(from, to, ranges),
                    kind => memory.record_move(from, to, kind.ranges()),
                }
            }
        }
    }
    memory
}

/// Returns the first other plan that moved `slot` after `reference` was created, with its action.
pub fn first_later_move<'a>(
    cluster: &'a Cluster,
    reference: &PlanRecord,
    slot: Slot,
) -> Option<(&'a PlanId, &'a ActionKind)> {
    let others = cluster.plans.values().filter(|record| record.plan.id != reference.plan.id);
    let later = others.filter_map(|record| {
        let moves = |kind: &ActionKind| kind.target().is_some() && kind.affects_slot(slot);
        let action = record.plan.body.actions.iter().find(|action| moves(&action.kind))?;
        let rollout = record.rollout.as_ref()?;
        let progress = rollout.actions.get(&action.id)?;
        let has_moved = rollout.completed_part(action)?.kind.affects_slot(slot);
        // If two timestamps are equal, the plan that was proposed first counts as earlier.
        let when = (progress.since, record.sequence);
        let is_later = has_moved && when > (reference.plan.created_at, reference.sequence);
        is_later.then_some((when, &record.plan.id, &action.kind))
    });
    later.min_by_key(|(when, ..)| *when).map(|(_, plan, kind)| (plan, kind))
}
