//! Describes an action of a plan in one sentence, for the web console.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{NodeId, ShardId};
use slotkeeper_core::wire::PlanView;
use slotkeeper_core::wire::plan::{ActionKindView, ActionView};

use super::text::{Number, Words};

/// What a plan's `Remove` actions do to the servers, which the actions themselves do not say.
#[derive(Default)]
pub(super) struct Removals<'a> {
    stops_servers: bool,
    /// The node IDs whose servers have come back under a new ID. Removing such an ID does not touch the server.
    replaced: BTreeSet<&'a NodeId>,
}

impl<'a> Removals<'a> {
    pub(super) fn of_plan(plan: &'a PlanView) -> Self {
        let nodes = plan.shards.iter().flat_map(|shard| shard.nodes.iter().zip(&shard.addresses));
        // A node has a "former" address if another node ID has taken over its real one.
        let replaced = nodes.filter(|(_, address)| address.is_former()).map(|(node, _)| node).collect();
        Self { stops_servers: plan.intent.shutdown, replaced }
    }
}

/// `shard_name` and `node_name` return the text to show for an ID.
pub(super) fn describe_action(
    action: &ActionView,
    removals: &Removals<'_>,
    shard_name: impl Fn(&ShardId) -> String,
    node_name: impl Fn(&NodeId) -> String,
) -> String {
    match &action.kind {
        ActionKindView::Join { node: id, replica_of: None } => format!("Join {} to the cluster", node_name(id)),
        ActionKindView::Join { node: id, replica_of: Some(shard) } => {
            format!("Join {} as a replica of {}", node_name(id), shard_name(shard))
        }
        ActionKindView::Remove { node: id } if removals.replaced.contains(id) => {
            format!("Make the cluster forget the node ID of {}", node_name(id))
        }
        ActionKindView::Remove { node: id } if removals.stops_servers => {
            format!("Reset {}, remove it from the cluster and stop it", node_name(id))
        }
        ActionKindView::Remove { node: id } => format!("Reset {} and remove it from the cluster", node_name(id)),
        ActionKindView::MoveSlots { from, to, ranges } => {
            let slots: usize = ranges.iter().map(|range| range.count()).sum();
            format!("Move {} from {} to {}", slots.counted("slot"), shard_name(from), shard_name(to))
        }
        ActionKindView::AssignSlots { to, .. } => format!("Assign slots to {} without their keys", shard_name(to)),
        ActionKindView::Promote { from, to, .. } => {
            format!("Promote {} in place of {}", node_name(to), node_name(from))
        }
        ActionKindView::SetReplicaOf { node: id, shard } => {
            format!("Make {} a replica of {}", node_name(id), shard_name(shard))
        }
        ActionKindView::RepairNode { node: id, repair } => {
            format!("{} node {}", repair.describe(), node_name(id)).sentence()
        }
        ActionKindView::RepairSlot { slot, owner } => format!("Repair slot {slot} at {}", shard_name(owner)),
    }
}
