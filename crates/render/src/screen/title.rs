//! The title in a plan's text form. It comes from the plan's intent, which records the shards that the user wants
//! added, drained or reweighted, and from the actions that achieve it.

use slotkeeper_core::domain::ShardId;
use slotkeeper_core::wire::plan::{ActionKindView, PlanView};

use crate::format::{describe_promotions, membership_changes, only_edits_records};
use crate::short_ids::ShortIds;
use crate::text::{escape, plural};

/// Maximum number of shards that a title names after one verb.
const TITLE_SHARDS_MAX: usize = 3;

/// Says in a few words what the plan does, such as `add 10.0.4.15:6379; promote 10.0.4.12:6379`.
pub(super) fn title(plan: &PlanView, names: &ShortIds) -> String {
    let phrases = list_title_phrases(plan, names);
    if !phrases.is_empty() {
        return phrases.join("; ");
    }
    // A plan without actions has nothing else to be named after.
    if plan.actions.is_empty() && !plan.intent.reason.is_empty() {
        return describe_reason(plan, names);
    }
    if only_edits_records(plan) {
        return "update the cluster without moving slots".to_owned();
    }
    // `scope` lists the shards that grow or shrink in a plan that does not rebalance the whole cluster.
    if let Some(scope) = &plan.intent.scope
        && !scope.is_empty()
    {
        return format!("resize {}", name_shards(scope.keys().collect(), names));
    }
    let only_assigns_free_slots = !plan.moves.is_empty() && plan.moves.iter().all(|entry| entry.from.is_none());
    if only_assigns_free_slots {
        return format!("assign {}", plural(u64::from(plan.summary.assigned), "slot"));
    }
    "rebalance".to_owned()
}

/// Returns the plan's reason. That of a user stays as it is, and only the leader's can have IDs.
pub(super) fn describe_reason(plan: &PlanView, names: &ShortIds) -> String {
    let reason = escape(&plan.intent.reason);
    if plan.author.is_system() { names.shorten(&reason) } else { reason }
}

/// Returns one phrase for each kind of change that the plan makes to shards, nodes or named slots.
fn list_title_phrases(plan: &PlanView, names: &ShortIds) -> Vec<String> {
    let intent = &plan.intent;
    let mut phrases = Vec::new();
    if let Some(reverted) = &plan.reverts {
        phrases.push(format!("revert {reverted}"));
    }
    let repaired_slots = count_actions(plan, |kind| matches!(kind, ActionKindView::RepairSlot { .. }));
    if repaired_slots > 0 {
        phrases.push(format!("repair {}", plural(repaired_slots, "slot")));
    }
    let repaired_nodes = count_actions(plan, |kind| matches!(kind, ActionKindView::RepairNode { .. }));
    if repaired_nodes > 0 {
        phrases.push(format!("repair {}", plural(repaired_nodes, "node")));
    }
    let shard_changes: [(&str, Vec<&ShardId>); 3] = [
        ("add", intent.add.iter().map(|entry| &entry.shard).collect()),
        ("drain", intent.drain.iter().collect()),
        ("reweight", intent.reweight.iter().map(|entry| &entry.shard).collect()),
    ];
    for (verb, shards) in shard_changes {
        if !shards.is_empty() {
            phrases.push(format!("{verb} {}", name_shards(shards, names)));
        }
    }
    for (verb, noun, nodes) in membership_changes(intent, &plan.actions) {
        if !nodes.is_empty() {
            phrases.push(format!("{verb} {}", plural(nodes.len() as u64, noun)));
        }
    }
    if let Some(named) = &intent.move_slots {
        let count: usize = named.ranges.iter().map(|range| range.count()).sum();
        phrases.push(format!("move {} to {}", plural(count as u64, "slot"), names.shard(named.to.as_str())));
    }
    // Replicas that change their shard are named only if the title has nothing else so far.
    let moved_replicas = count_actions(plan, |kind| matches!(kind, ActionKindView::SetReplicaOf { .. }));
    if moved_replicas > 0 && phrases.is_empty() {
        phrases.push(format!("move {}", plural(moved_replicas, "replica")));
    }
    phrases.extend(describe_promotions(&plan.actions, |node| names.node(node.as_str()).to_owned()));
    phrases
}

fn count_actions(plan: &PlanView, is_counted: fn(&ActionKindView) -> bool) -> u64 {
    plan.actions.iter().filter(|action| is_counted(&action.kind)).count() as u64
}

/// Names the first few of `shards` in alphabetical order, and counts the rest.
fn name_shards(shards: Vec<&ShardId>, names: &ShortIds) -> String {
    let mut labels: Vec<&str> = shards.into_iter().map(|id| names.shard(id.as_str())).collect();
    labels.sort_unstable();
    if labels.len() <= TITLE_SHARDS_MAX {
        return labels.join(", ");
    }
    format!("{} and {} more", labels[..TITLE_SHARDS_MAX].join(", "), labels.len() - TITLE_SHARDS_MAX)
}
