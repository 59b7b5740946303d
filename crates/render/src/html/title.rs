//! The title of a plan.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{NodeId, PlanId, ShardId};
use slotkeeper_core::wire::plan::{ActionKindView, ActionView, IntentView};

use super::text::{Number, Words};
use crate::format::membership_changes;

/// Describes a plan in one sentence. `actions` may leave out those that move or assign slots.
pub fn plan_title(
    intent: &IntentView,
    reverts: Option<&PlanId>,
    actions: &[ActionView],
    name: impl Fn(&ShardId) -> String,
    node_name: impl Fn(&NodeId) -> String,
) -> String {
    let mut parts: Vec<_> = reverts.iter().map(|plan| format!("revert {plan}")).collect();
    let groups: [(&str, Vec<&ShardId>); 3] = [
        ("add", intent.add.iter().map(|entry| &entry.shard).collect()),
        ("drain", intent.drain.iter().collect()),
        ("reweight", intent.reweight.iter().map(|entry| &entry.shard).collect()),
    ];
    for (verb, ids) in groups {
        match ids.as_slice() {
            [] => {}
            [id] => parts.push(format!("{verb} {}", name(id))),
            _ => parts.push(format!("{verb} {}", ids.len().counted("shard"))),
        }
    }
    for (verb, noun, nodes) in membership_changes(intent, actions) {
        match nodes.as_slice() {
            [] => {}
            [node] => parts.push(format!("{verb} {noun} {}", node_name(node))),
            _ => parts.push(format!("{verb} {}", nodes.len().counted(noun))),
        }
    }
    if let Some(named) = &intent.move_slots {
        let count: usize = named.ranges.iter().map(|range| range.count()).sum();
        parts.push(format!("move {} to {}", count.counted("slot"), name(&named.to)));
    }
    let mut others = BTreeMap::<_, usize>::new();
    for action in actions {
        let words = match action.kind {
            ActionKindView::Promote { .. } => ("promote", "replica"),
            ActionKindView::SetReplicaOf { .. } => ("move", "replica"),
            ActionKindView::RepairSlot { .. } => ("repair", "slot"),
            ActionKindView::RepairNode { repair, .. } => (repair.describe(), "node"),
            _ => continue,
        };
        *others.entry(words).or_default() += 1;
    }
    parts.extend(others.into_iter().map(|((verb, noun), count)| format!("{verb} {}", count.counted(noun))));
    if let Some(metric) = intent.rebalance.and_then(|rebalance| rebalance.by.metric()) {
        parts.push(format!("balance {}", metric.as_str()));
    }
    match parts.as_slice() {
        [] => "Rebalance the cluster".to_owned(),
        [only] => only.sentence(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")).sentence(),
    }
}
