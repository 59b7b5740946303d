//! Formats one *action*, a step of a running plan, as a line of text.

use slotkeeper_core::domain::{NodeId, ShardId};
use slotkeeper_core::wire::plan::ActionKindView;
use slotkeeper_core::wire::{ActionStatus, RolloutAction};
use slotkeeper_render::addresses::Addresses;

use crate::term::output::escape;

/// Formats an action with its state and its error, such as `a-3 join 10.0.0.5:6379: failed, attempt 2: timeout`.
pub(super) fn action_line(action: &RolloutAction, addresses: &Addresses) -> String {
    let name_node = |id: &NodeId| addresses.name_node(id.as_str()).to_owned();
    let name_shard = |id: &ShardId| addresses.name_shard(id.as_str()).to_owned();
    let ranges = |ranges: &[slotkeeper_core::domain::SlotRange]| {
        ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
    };
    let description = match &action.action.kind {
        ActionKindView::MoveSlots { from, to, ranges: slots } => {
            format!("{} -> {} {}", name_shard(from), name_shard(to), ranges(slots))
        }
        // An assignment changes the owner without moving any key, and gets another arrow.
        ActionKindView::AssignSlots { from, to, ranges: slots } => {
            let from = from.as_ref().map_or_else(|| "(unassigned)".to_owned(), name_shard);
            format!("{from} => {} {}", name_shard(to), ranges(slots))
        }
        ActionKindView::Join { node, .. } => format!("join {}", name_node(node)),
        ActionKindView::Remove { node } => format!("remove {}", name_node(node)),
        ActionKindView::Promote { from, to, .. } => {
            format!("promote {} in place of {}", name_node(to), name_node(from))
        }
        ActionKindView::SetReplicaOf { node, shard } => format!("{} replica of {}", name_node(node), name_shard(shard)),
        ActionKindView::RepairNode { node, repair } => {
            format!("{} node {}", repair.describe(), name_node(node))
        }
        ActionKindView::RepairSlot { slot, owner } => format!("repair slot {slot} at {}", name_shard(owner)),
    };
    // Spell the state as the JSON API does.
    let state = serde_json::to_value(action.state).ok();
    let state = state.as_ref().and_then(serde_json::Value::as_str).unwrap_or("?").to_owned();
    let attempts = if action.attempts > 1 { format!(", attempt {}", action.attempts) } else { String::new() };
    let error = action.error.as_ref().map(|error| format!(": {}", escape(&error.message))).unwrap_or_default();
    format!("{} {description}: {state}{attempts}{error}", action.action.id.0)
}

pub(super) fn is_failed(status: ActionStatus) -> bool {
    status == ActionStatus::Failed
}
