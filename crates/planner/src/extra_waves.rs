//! Adds actions that move no slots, such as joins, promotions and removals, before or after the moves of a plan. They
//! are added in whole waves.

use slotkeeper_core::domain::{Action, ActionId, ActionKind, NodeId, PlanBody};

/// Prepends the non-empty waves in `leading` and renumbers the actions.
///
/// # Panics
/// Panics if an action in `leading` moves slots.
#[must_use]
pub fn with_leading_waves(mut body: PlanBody, leading: Vec<Vec<ActionKind>>) -> PlanBody {
    for kinds in leading.into_iter().rev().filter(|kinds| !kinds.is_empty()) {
        assert!(kinds.iter().all(|kind| kind.slots() == 0), "cannot prepend an action that moves slots");
        // Action IDs are consecutive from 1 in wave order, so the existing ones make room for the new wave.
        let shift = u32::try_from(kinds.len()).expect("the number of actions in a wave fits in u32");
        for action in &mut body.actions {
            action.id.0 += shift;
        }
        for id in body.waves.iter_mut().flatten() {
            id.0 += shift;
        }
        let first: Vec<Action> = (1..).zip(kinds).map(|(id, kind)| Action { id: ActionId(id), kind }).collect();
        body.waves.insert(0, first.iter().map(|action| action.id).collect());
        body.actions.splice(0..0, first);
        body.summary.waves += 1;
        body.summary.waves_lower_bound += 1;
        body.no_plan_reason = None;
    }
    body
}

/// Appends one wave per node that removes it, in the given order.
#[must_use]
pub fn with_removals(body: PlanBody, nodes: Vec<NodeId>) -> PlanBody {
    with_trailing_waves(body, nodes.into_iter().map(|node| vec![ActionKind::Remove { node }]).collect())
}

/// Appends waves of actions that move no slots. No wave may be empty.
#[must_use]
pub fn with_trailing_waves(mut body: PlanBody, trailing: Vec<Vec<ActionKind>>) -> PlanBody {
    for kinds in trailing {
        let first = body.actions.last().map_or(1, |last| last.id.0 + 1);
        let actions: Vec<Action> = (first..).zip(kinds).map(|(id, kind)| Action { id: ActionId(id), kind }).collect();
        body.waves.push(actions.iter().map(|action| action.id).collect());
        body.actions.extend(actions);
        body.summary.waves += 1;
        body.summary.waves_lower_bound += 1;
        body.no_plan_reason = None;
    }
    body
}
