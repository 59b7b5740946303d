//! The one-sentence title of a plan, such as "Add 10.0.4.15:6379 and drain 2 shards", as the web console and the API
//! show it.
//!
//! The title has two sources:
//!
//! - The plan's intent is what the user has asked for: to add, drain or reweight a shard, or to move certain slots.
//! - The actions count if they change nodes or repair slots.
//!
//! If neither gives anything to name, the plan only evens out the slots, and its title is "Rebalance the cluster".

use std::collections::BTreeMap;

use slotkeeper_core::domain::{DriverKind, NodeId, Plan, PlanId, ShardId};
use slotkeeper_core::wire::plan::{ActionKindView, ActionView, IntentView};

use super::text::{Number, Words};
use crate::format::{describe_promotions, membership_changes};
use crate::short_ids::ShortIds;

/// Describes a stored plan in one sentence. Names shards by the address that their primary had at planning time.
#[must_use]
pub fn stored_plan_title(plan: &Plan) -> String {
    // `plan.nodes` lists the nodes of each shard, with the primary first.
    let shard_name = |id: &ShardId| match plan.nodes.get(id).and_then(|nodes| nodes.first()) {
        Some(primary) => primary.address.to_string(),
        None => ShortIds::of([id.as_str()]).show(id.as_str()).to_owned(),
    };
    let node_name = |id: &NodeId| {
        let node = plan.nodes.values().flatten().find(|node| node.id == *id);
        node.map_or_else(|| id.to_string(), |node| node.address.to_string())
    };
    // The title does not need the many actions that move or assign slot ranges, so they are not converted.
    let others = plan.body.actions.iter().filter(|action| action.kind.ranges().is_empty());
    let others: Vec<ActionView> = others.map(Into::into).collect();
    let is_failover = plan.author.is_system() && !plan.driver.capabilities().observes_nodes;
    if is_failover && let Some(title) = describe_failover(&(&plan.intent).into(), &others, shard_name, node_name) {
        return title;
    }
    let is_empty = plan.body.actions.is_empty();
    plan_title(&(&plan.intent).into(), plan.reverts.as_ref(), &others, is_empty, plan.driver, shard_name, node_name)
}

/// Describes a plan of the leader for caches or workers, unless it returns nodes to service.
pub(super) fn describe_failover(
    intent: &IntentView,
    actions: &[ActionView],
    shard_name: impl Fn(&ShardId) -> String,
    node_name: impl Fn(&NodeId) -> String,
) -> Option<String> {
    let mut dead: Vec<String> = intent.drain.iter().map(shard_name).collect();
    for action in actions {
        if let ActionKindView::Promote { from, .. } = &action.kind {
            dead.push(node_name(from));
        }
    }
    match dead.as_slice() {
        [] => None,
        _ if !intent.add.is_empty() => None,
        [node] => Some(format!("Failover of {node}")),
        _ => Some(format!("Failover of {}", dead.len().counted("node"))),
    }
}

/// Describes a plan in one sentence. `actions` may leave out those that move or assign slots, so `is_empty` says
/// whether the plan has no action at all.
///
/// `reverts` is the earlier plan that this one undoes, if any. `shard_name` and `node_name` return the text to show for
/// an ID.
pub(super) fn plan_title(
    intent: &IntentView,
    reverts: Option<&PlanId>,
    actions: &[ActionView],
    is_empty: bool,
    driver: DriverKind,
    shard_name: impl Fn(&ShardId) -> String,
    node_name: impl Fn(&NodeId) -> String,
) -> String {
    let mut parts: Vec<_> = reverts.iter().map(|plan| format!("revert {plan}")).collect();
    parts.extend(describe_shard_changes(intent, driver, &shard_name));
    // The nodes that join or leave, in three groups: "add node", "add replica" and "remove node".
    for (verb, noun, nodes) in membership_changes(intent, actions) {
        match nodes.as_slice() {
            [] => {}
            [node] => parts.push(format!("{verb} {noun} {}", node_name(node))),
            _ => parts.push(format!("{verb} {}", nodes.len().counted(noun))),
        }
    }
    if let Some(named) = &intent.move_slots {
        let count: usize = named.ranges.iter().map(|range| range.count()).sum();
        parts.push(format!("move {} to {}", count.counted("slot"), shard_name(&named.to)));
    }
    parts.extend(describe_promotions(actions, &node_name));
    parts.extend(count_other_actions(actions));
    // A rebalance by load adds a part such as "balance bytes". A rebalance by the number of slots has no metric, and
    // adds nothing.
    if let Some(metric) = intent.rebalance.and_then(|rebalance| rebalance.by.metric()) {
        parts.push(format!("balance {}", metric.as_str()));
    }
    match parts.as_slice() {
        [] if is_empty => "Update the cluster without moving slots".to_owned(),
        [] => "Rebalance the cluster".to_owned(),
        [only] => only.sentence(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")).sentence(),
    }
}

/// Returns phrases such as "drain 2 shards".
fn describe_shard_changes(
    intent: &IntentView,
    driver: DriverKind,
    shard_name: &impl Fn(&ShardId) -> String,
) -> Vec<String> {
    let noun = if driver == DriverKind::None { "node" } else { "shard" };
    let mut parts = Vec::new();
    let groups: [(&str, Vec<&ShardId>); 3] = [
        ("add", intent.add.iter().map(|entry| &entry.shard).collect()),
        ("drain", intent.drain.iter().collect()),
        ("reweight", intent.reweight.iter().map(|entry| &entry.shard).collect()),
    ];
    for (verb, ids) in groups {
        match ids.as_slice() {
            [] => {}
            [id] => parts.push(format!("{verb} {}", shard_name(id))),
            _ => parts.push(format!("{verb} {}", ids.len().counted(noun))),
        }
    }
    parts
}

/// Returns phrases such as "move 2 replicas", for the replica moves and repairs.
fn count_other_actions(actions: &[ActionView]) -> Vec<String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for action in actions {
        let words = match action.kind {
            ActionKindView::SetReplicaOf { .. } => ("move", "replica"),
            ActionKindView::RepairSlot { .. } => ("repair", "slot"),
            ActionKindView::RepairNode { repair, .. } => (repair.describe(), "node"),
            _ => continue,
        };
        *counts.entry(words).or_default() += 1;
    }
    counts.into_iter().map(|((verb, noun), count)| format!("{verb} {}", count.counted(noun))).collect()
}
