//! Verifies the actions of a plan that repairs a cluster. Such a plan must not change the owner of any assigned slot.

use std::collections::BTreeSet;

use slotkeeper_core::domain::{ActionKind, NodeId, NodeRepair, PlanBody, Shard, ShardId};

use super::{Input, Violations};

/// Reports each action that a repair plan may not contain.
pub(super) fn check_actions(input: &Input<'_>, body: &PlanBody, violations: &mut Violations) {
    let mut repaired = BTreeSet::new();
    for action in &body.actions {
        match &action.kind {
            ActionKind::RepairSlot { slot, owner } => {
                if input.table.owner(*slot).is_some_and(|recorded| recorded != owner) {
                    violations.add(format_args!("{}: slot {slot} is not owned by {owner}", action.id));
                } else if !repaired.insert(*slot) {
                    violations.add(format_args!("slot {slot} is repaired twice"));
                }
            }
            ActionKind::RepairNode { node, repair } => {
                if !may_repair_node(input, node, *repair) {
                    violations.add(format_args!("{}: cannot {} node {node} in its role", action.id, repair.as_str()));
                }
            }
            ActionKind::Promote { shard, from, to } => {
                if !may_promote(input, shard, from, to) {
                    violations.add(format_args!("{}: {to} is not a replica of {from} in shard {shard}", action.id));
                }
            }
            ActionKind::Remove { node } => {
                if !may_remove(input, node) {
                    violations.add(format_args!("{}: node {node} is unknown or serves slots", action.id));
                }
            }
            _ => violations.add(format_args!("{} is not a repair", action.id)),
        }
    }
}

fn may_repair_node(input: &Input<'_>, node: &NodeId, repair: NodeRepair) -> bool {
    match repair {
        NodeRepair::Meet | NodeRepair::CollectKeys | NodeRepair::DiscardKeys => find_shard_of(input, node).is_some(),
        NodeRepair::Reattach => input.shards.iter().any(|shard| shard.replicas.contains(node)),
        // Only a node that is not part of the cluster may be forgotten.
        NodeRepair::Forget => find_shard_of(input, node).is_none(),
    }
}

fn may_promote(input: &Input<'_>, id: &ShardId, from: &NodeId, to: &NodeId) -> bool {
    let Some(shard) = input.shards.iter().find(|shard| shard.id == *id) else { return false };
    shard.primary == *from && shard.replicas.contains(to)
}

/// Returns whether `node` is a replica, or the primary of a shard without slots.
fn may_remove(input: &Input<'_>, node: &NodeId) -> bool {
    let Some(shard) = find_shard_of(input, node) else { return false };
    shard.primary != *node || input.table.count_of(&shard.id) == 0
}

fn find_shard_of<'a>(input: &Input<'a>, node: &NodeId) -> Option<&'a Shard> {
    input.shards.iter().find(|shard| shard.nodes().any(|id| id == node))
}
