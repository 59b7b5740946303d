//! Checks that the actions of a proposed plan are well formed. The state machine does not trust the planner.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{Action, ActionKind, Plan, Rejection, SlotSet};

/// Checks the plan's structure: consecutive action ids, action sizes, no repeated slots and one wave per action.
pub(super) fn check_actions(plan: &Plan) -> Result<(), Rejection> {
    let actions = &plan.body.actions;
    let mut seen_slots = SlotSet::new();
    let mut seen_keys = BTreeSet::new();
    for (number, action) in (1..).zip(actions) {
        if action.id.0 != number {
            return Err(invalid_actions(&format!("expected a-{number}, found {}", action.id)));
        }
        check_action_slots(plan, action, &mut seen_slots)?;
        // Two actions with the same key would change the same thing twice.
        let key = match &action.kind {
            ActionKind::Join { node, .. } | ActionKind::Remove { node } => format!("membership {node}"),
            ActionKind::Promote { shard, .. } => format!("promote {shard}"),
            ActionKind::SetReplicaOf { node, .. } => format!("replica {node}"),
            ActionKind::RepairSlot { slot, .. } => format!("repair {slot}"),
            ActionKind::RepairNode { node, repair } => format!("{} {node}", repair.as_str()),
            kind if kind.slots() == 0 => return Err(invalid_actions(&format!("{} moves no slot", action.id))),
            // Moves and assignments need no key, because their slots were checked above.
            _ => continue,
        };
        if !seen_keys.insert(key) {
            return Err(invalid_actions(&format!("{} duplicates an earlier action", action.id)));
        }
    }
    check_slot_repairs(actions)?;
    check_waves(plan)
}

/// Checks the slots of one action, and adds them to `seen_slots`, which has those of the earlier actions.
fn check_action_slots(plan: &Plan, action: &Action, seen_slots: &mut SlotSet) -> Result<(), Rejection> {
    let id = action.id;
    let slots = action.kind.slots();
    let limit = plan.limits.slots_per_move;
    let is_limited = matches!(action.kind, ActionKind::MoveSlots { .. }) || plan.driver.capabilities().external_movers;
    if is_limited && slots > limit as usize {
        return Err(invalid_actions(&format!("{id} moves {slots} slots, but slots_per_move is {limit}")));
    }
    if action.kind.source().is_some() && action.kind.source() == action.kind.target() {
        return Err(invalid_actions(&format!("{id} has the same source and target")));
    }
    let ranges = action.kind.ranges();
    let is_sorted = ranges.is_sorted_by(|a, b| a.last() < b.first());
    // `insert` adds the slot, and returns `false` if it was there already.
    let has_only_new_slots = ranges.iter().flat_map(|range| range.slots()).all(|slot| seen_slots.insert(slot));
    if !is_sorted || !has_only_new_slots {
        return Err(invalid_actions(&format!("{id} repeats a slot or has unsorted ranges")));
    }
    Ok(())
}

/// Checks that no unassigned slot has both an assignment and a repair, which could give it different owners.
fn check_slot_repairs(actions: &[Action]) -> Result<(), Rejection> {
    let without_source = actions.iter().filter(|action| action.kind.source().is_none());
    let assigned: SlotSet =
        without_source.flat_map(|action| action.kind.ranges()).flat_map(|range| range.slots()).collect();
    for action in actions {
        if let ActionKind::RepairSlot { slot, .. } = &action.kind
            && assigned.contains(*slot)
        {
            return Err(invalid_actions(&format!("{} repairs a slot that the plan moves", action.id)));
        }
    }
    Ok(())
}

/// Checks that each action is in exactly one wave. A wave is a group of actions that can run concurrently.
fn check_waves(plan: &Plan) -> Result<(), Rejection> {
    let mut listed: Vec<_> = plan.body.waves.iter().flatten().map(|id| id.0).collect();
    listed.sort_unstable();
    // The caller has checked that the actions are numbered in ascending order.
    if listed.into_iter().ne(plan.body.actions.iter().map(|action| action.id.0)) {
        return Err(Rejection::invalid("plan.waves", &"the waves do not list each action exactly once"));
    }
    Ok(())
}

fn invalid_actions(reason: &str) -> Rejection {
    Rejection::invalid("plan.actions", &reason)
}
