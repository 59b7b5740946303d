//! Earlier owners of slots, from the plans that were carried out: the latest first, as many as are kept.

use super::{Cluster, PlanRecord};
use crate::domain::{ActionKind, ActionState, PlanId, Slot};
use crate::plan::Memory;

/// What the finished plans of a cluster tell of earlier owners: all of them, or those that had ended when a plan was made.
pub fn remembered(cluster: &Cluster, when_made: Option<&PlanRecord>) -> Memory {
    let ended = |record: &PlanRecord| (record.rollout.as_ref().and_then(|rollout| rollout.ended_at), record.sequence);
    let counts =
        |record: &PlanRecord| when_made.is_none_or(|made| ended(record) < (Some(made.plan.created_at), made.sequence));
    let mut finished: Vec<&PlanRecord> = cluster
        .plans
        .values()
        .map(|record| &**record)
        .filter(|record| record.state.is_final() && record.rollout.is_some() && counts(record))
        .collect();
    finished.sort_by_key(|record| std::cmp::Reverse(ended(record)));
    let mut memory = Memory::default();
    for record in finished {
        let rollout = record.rollout.as_ref().expect("filtered above");
        for action in record.plan.body.actions.iter().rev() {
            if let (ActionKind::MoveSlots { .. } | ActionKind::AssignSlots { .. }, Some(ActionState::Done)) =
                (&action.kind, rollout.state_of(action.id))
                && let (Some(from), Some(to)) = (action.kind.source(), action.kind.target())
            {
                memory.remember(from, to, action.kind.ranges());
            }
        }
    }
    memory
}

/// The first plan that took a slot elsewhere after this one was made, and how.
pub fn moved_since<'a>(cluster: &'a Cluster, made: &PlanRecord, slot: Slot) -> Option<(&'a PlanId, &'a ActionKind)> {
    let others = cluster.plans.values().filter(|record| record.plan.id != made.plan.id);
    let later = others.filter_map(|record| {
        let moves = |kind: &ActionKind| kind.target().is_some() && kind.affects_slot(slot);
        let action = record.plan.body.actions.iter().find(|action| moves(&action.kind))?;
        let progress = record.rollout.as_ref()?.actions.get(&action.id)?;
        // Of two that are as old the one that was proposed later.
        let when = (progress.since, record.sequence);
        let is_later = progress.state == ActionState::Done && when > (made.plan.created_at, made.sequence);
        is_later.then_some((when, &record.plan.id, &action.kind))
    });
    later.min_by_key(|(when, ..)| *when).map(|(_, plan, kind)| (plan, kind))
}
