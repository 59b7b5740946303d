//! Reverts the desired-state changes of a rejected or withdrawn plan.
//!
//! A change is kept if the value was modified later, another open plan needs it, or a rollout has already implemented
//! it. Earlier changes that are part of the plan's intent, such as a node added without a plan, are reverted under the
//! same rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::change::{check_some_active, check_some_weight};
use super::{ChangeLog, nodes};
use crate::domain::{ActionKind, NodeId, NodeState, Plan, Rejection, Shard, ShardId, ShardState};
use crate::state::{AuditEvent, BeforeAfter, Cluster, KeepReason, KeptItem, PlanRecord, StagedChanges, StagedSettings};

/// Maximum number of events in each list of a [`RevertReport`].
const EVENTS_MAX: usize = 64;

#[derive(Default)]
pub(super) struct RevertReport {
    pub reverted: Vec<AuditEvent>,
    pub kept: Vec<AuditEvent>,
}

/// Reverts as much of the plan's intent as possible.
pub(super) fn revert(cluster: &mut Cluster, plan: &Plan) -> Result<RevertReport, Rejection> {
    let staged = StagedChanges::clone(&cluster.record(&plan.id)?.staged);
    let others = cluster.plans.values().filter(|record| record.plan.id != plan.id && !record.state.is_final());
    let others = others.cloned().collect();
    let mut reverter = Reverter {
        plan,
        staged,
        others,
        completed_drains: completed_drains(cluster, plan),
        log: ChangeLog::default(),
        kept: Vec::new(),
    };
    reverter.revert_states(cluster);
    reverter.revert_settings(cluster);
    reverter.remove_added_nodes(cluster);
    reverter.transfer_to_other_plans(cluster);
    nodes::prune_staged_changes(cluster, &reverter.log);
    check_some_active(cluster)?;
    check_some_weight(cluster)?;
    Ok(RevertReport {
        reverted: AuditEvent::limit(reverter.log.audit, EVENTS_MAX),
        kept: AuditEvent::limit(reverter.kept, EVENTS_MAX),
    })
}

/// Returns the nodes that stay draining because another rollout has already emptied or replaced them.
fn completed_drains(cluster: &Cluster, plan: &Plan) -> BTreeMap<NodeId, KeepReason> {
    let drained = plan.intent.drain.iter().filter_map(|id| cluster.shards.get(id)).map(|shard| &shard.value);
    let is_empty = |shard: &&Shard| shard.state == ShardState::Draining && cluster.table.count_of(&shard.id) == 0;
    let emptied = drained.filter(is_empty).flat_map(Shard::nodes).map(|node| (node.clone(), KeepReason::AlreadyEmpty));
    let replaced = plan.body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::Promote { from, .. } if !is_primary(cluster, from) => {
            Some((from.clone(), KeepReason::AlreadyReplaced))
        }
        _ => None,
    });
    emptied.chain(replaced).collect()
}

struct Reverter<'a> {
    plan: &'a Plan,
    staged: StagedChanges,
    /// The other open plans.
    others: Vec<Arc<PlanRecord>>,
    completed_drains: BTreeMap<NodeId, KeepReason>,
    log: ChangeLog,
    kept: Vec<AuditEvent>,
}

impl Reverter<'_> {
    fn keep(&mut self, item: KeptItem, reason: KeepReason) {
        self.kept.push(AuditEvent::ChangeKept { item, reason });
    }

    /// Returns a reason to keep a change if `needs_it` is true for another open plan.
    fn required_by(&self, needs_it: impl Fn(&PlanRecord) -> bool) -> Option<KeepReason> {
        self.others.iter().find(|record| needs_it(record)).map(|record| KeepReason::RequiredBy(record.plan.id.clone()))
    }

    /// Reverts node states and the shard states that follow from them.
    fn revert_states(&mut self, cluster: &mut Cluster) {
        let mut before: BTreeMap<ShardId, ShardState> = BTreeMap::new();
        let changes: Vec<_> = self.staged.states.iter().filter(|(_, change)| change.from != change.to).collect();
        let changes: Vec<_> = changes.into_iter().map(|(node, change)| (node.clone(), change.clone())).collect();
        for (node, change) in changes {
            let Some(current) = cluster.nodes.get(&node).map(|node| node.value.state) else { continue };
            let item = KeptItem::NodeState { node: node.clone(), state: current };
            if current != change.to {
                self.keep(item, KeepReason::ChangedLater);
            } else if current == NodeState::Lost {
                self.keep(item, KeepReason::NodeLost);
            } else if let Some(reason) =
                self.completed_drains.get(&node).cloned().filter(|_| current == NodeState::Draining)
            {
                self.keep(item, reason);
            } else if let Some(reason) =
                self.required_by(|other| other.staged.states.get(&node).is_some_and(|s| s.to == current))
            {
                self.keep(item, reason);
            } else {
                let Shard { id: shard, state, .. } =
                    cluster.shard_of(&node).expect("every node is in a shard").value.clone();
                nodes::set_node_state(cluster, &node, change.from);
                if cluster.shards[&shard].value.nodes().count() > 1 {
                    self.log.audit.push(AuditEvent::NodeStateChanged {
                        node,
                        shard: shard.clone(),
                        state: change.from,
                    });
                }
                before.entry(shard).or_insert(state);
            }
        }
        for (id, before) in before {
            let current = cluster.shards[&id].value.state;
            if current != before {
                self.log.audit.push(nodes::shard_state_event(cluster, &id));
            }
        }
        for id in &self.plan.intent.drain {
            self.undrain(cluster, id);
        }
        for action in &self.plan.body.actions {
            if let ActionKind::Promote { from, .. } = &action.kind {
                self.undrain_primary(cluster, from);
            }
        }
    }

    /// Reactivates a shard that the plan would empty but that was drained before the plan.
    fn undrain(&mut self, cluster: &mut Cluster, id: &ShardId) {
        let Some(shard) = cluster.shards.get(id).map(|shard| shard.value.clone()) else { return };
        if shard.state == ShardState::Active || shard.nodes().any(|node| self.was_drained_by_plan(node)) {
            return;
        }
        let item = KeptItem::ShardDrain(id.clone());
        let needs_it = |other: &PlanRecord| {
            other.plan.intent.drain.contains(id) || shard.nodes().any(|node| other.staged.states.contains_key(node))
        };
        if shard.nodes().all(|node| cluster.nodes[node].value.state == NodeState::Lost) {
            self.keep(item, KeepReason::ShardLost);
        } else if let Some(reason) = self.completed_drains.get(&shard.primary).cloned() {
            self.keep(item, reason);
        } else if let Some(reason) = self.required_by(needs_it) {
            self.keep(item, reason);
        } else {
            nodes::undrain_shard(cluster, id, &mut self.log).expect("at least one node is not lost");
        }
    }

    /// Reactivates a draining primary that the plan would replace. Placement plans are skipped because they also
    /// replace active primaries, which may have been drained later.
    fn undrain_primary(&mut self, cluster: &mut Cluster, node: &NodeId) {
        let is_draining = cluster.nodes.get(node).is_some_and(|node| node.value.state == NodeState::Draining);
        if !is_draining || self.plan.intent.placement.is_some() || self.was_drained_by_plan(node) {
            return;
        }
        let replaces = |kind: &ActionKind| matches!(kind, ActionKind::Promote { from, .. } if from == node);
        let needs_it = |other: &PlanRecord| {
            other.staged.states.contains_key(node)
                || other.plan.body.actions.iter().any(|action| replaces(&action.kind))
        };
        let item = KeptItem::NodeState { node: node.clone(), state: NodeState::Draining };
        if let Some(reason) = self.completed_drains.get(node).cloned() {
            self.keep(item, reason);
        } else if let Some(reason) = self.required_by(needs_it) {
            self.keep(item, reason);
        } else {
            nodes::undrain(cluster, node, &mut self.log).expect("the node exists");
        }
    }

    /// Passes the original values to other open plans that request the same change, so that reverting the last of them
    /// restores the original. Completed drains are excluded.
    fn transfer_to_other_plans(&self, cluster: &mut Cluster) {
        for other in &self.others {
            let mut staged = StagedChanges::clone(&other.staged);
            for (node, own) in self.staged.states.iter().filter(|(node, _)| !self.completed_drains.contains_key(*node))
            {
                inherit(staged.states.get_mut(node), Some(own));
            }
            for (shard, own) in &self.staged.shards {
                let Some(settings) = staged.shards.get_mut(shard) else { continue };
                inherit(settings.weight.as_mut(), own.weight.as_ref());
                inherit(settings.min_slots.as_mut(), own.min_slots.as_ref());
                inherit(settings.max_slots.as_mut(), own.max_slots.as_ref());
                inherit(settings.pinned.as_mut(), own.pinned.as_ref());
            }
            if staged != *other.staged {
                let record = cluster.record_mut(&other.plan.id).expect("the plan exists");
                record.staged = Arc::new(staged);
            }
        }
    }

    /// Whether the plan staged the node's drain, in which case [`Self::revert_states`] has already handled it.
    fn was_drained_by_plan(&self, node: &NodeId) -> bool {
        self.staged.states.get(node).is_some_and(|change| change.from != change.to && change.to != NodeState::Active)
    }

    /// Reverts weights, slot bounds and pins.
    fn revert_settings(&mut self, cluster: &mut Cluster) {
        for (id, staged) in self.staged.shards.clone() {
            let Some(current) = cluster.shards.get(&id).map(|shard| shard.value.clone()) else { continue };
            let mut value = current.clone();
            let kept = [
                self.revert_setting(&id, staged.weight.as_ref(), &mut value.weight, "weight", |s| s.weight.as_ref()),
                self.revert_setting(&id, staged.min_slots.as_ref(), &mut value.min_slots, "min_slots", |s| {
                    s.min_slots.as_ref()
                }),
                self.revert_setting(&id, staged.max_slots.as_ref(), &mut value.max_slots, "max_slots", |s| {
                    s.max_slots.as_ref()
                }),
                self.revert_setting(&id, staged.pinned.as_ref(), &mut value.pinned, "pinned", |s| s.pinned.as_ref()),
            ];
            if let Err(error) = nodes::check_shard_settings(&value, &cluster.table) {
                self.keep(KeptItem::ShardSettings(id), KeepReason::InvalidSettings(error));
                continue;
            }
            for (item, reason) in kept.into_iter().flatten() {
                self.keep(item, reason);
            }
            if value != current {
                self.log.audit.push(nodes::shard_settings_event(&current, &value));
                cluster.shards.set(value);
            }
        }
    }

    /// Reverts one setting in `value`, or returns the reason to keep it.
    fn revert_setting<T: Clone + PartialEq>(
        &self,
        id: &ShardId,
        staged: Option<&BeforeAfter<T>>,
        value: &mut T,
        name: &str,
        of: impl Fn(&StagedSettings) -> Option<&BeforeAfter<T>>,
    ) -> Option<(KeptItem, KeepReason)> {
        let staged = staged.filter(|change| change.from != change.to)?;
        let item = KeptItem::ShardSetting { shard: id.clone(), name: name.to_owned() };
        if *value != staged.to {
            return Some((item, KeepReason::ChangedLater));
        }
        let same =
            |other: &PlanRecord| other.staged.shards.get(id).and_then(&of).is_some_and(|change| change.to == staged.to);
        if let Some(reason) = self.required_by(same) {
            return Some((item, reason));
        }
        value.clone_from(&staged.from);
        None
    }

    /// Removes the nodes added with the plan and the empty shards in its intent.
    fn remove_added_nodes(&mut self, cluster: &mut Cluster) {
        let (primaries, replicas): (Vec<NodeId>, Vec<NodeId>) =
            self.staged.nodes.iter().cloned().partition(|node| is_primary(cluster, node));
        for node in replicas.into_iter().chain(primaries) {
            let Some(shard) = cluster.shard_of(&node).map(|shard| shard.value.clone()) else { continue };
            if let Some(reason) = self.node_required_by(&node, &shard) {
                self.keep(KeptItem::Node(node), reason);
            } else if let Err(blocker) = nodes::try_remove(cluster, &node, &mut self.log) {
                self.keep(KeptItem::Node(node), KeepReason::NotRemovable(blocker));
            } else {
                nodes::add_tombstone(cluster, &node);
                self.note_cluster_membership(cluster, &node);
            }
        }
        for (id, _) in &self.plan.intent.add {
            self.remove_empty(cluster, id);
        }
    }

    /// Returns a reason to keep `node` if another open plan depends on it.
    fn node_required_by(&self, node: &NodeId, shard: &Shard) -> Option<KeepReason> {
        let needs_it = |other: &PlanRecord| {
            let of_shard = shard.primary == *node && other.staged.shards.contains_key(&shard.id);
            other.staged.nodes.contains(node) || other.staged.states.contains_key(node) || of_shard
        };
        self.required_by(needs_it)
    }

    /// Removes an empty shard that the plan would fill but that was added before the plan.
    fn remove_empty(&mut self, cluster: &mut Cluster, id: &ShardId) {
        let Some(shard) = cluster.shards.get(id).map(|shard| shard.value.clone()) else { return };
        if self.staged.removed_shards.contains(id) || shard.nodes().any(|node| self.staged.nodes.contains(node)) {
            return;
        }
        let needs_it = |other: &PlanRecord| {
            let of_node = |node: &NodeId| other.staged.nodes.contains(node) || other.staged.states.contains_key(node);
            let intended = other.plan.intent.add.iter().any(|(other, _)| other == id);
            intended || other.staged.shards.contains_key(id) || shard.nodes().any(of_node)
        };
        if cluster.table.count_of(id) > 0 {
            self.keep(KeptItem::Shard(id.clone()), KeepReason::OwnsSlots);
        } else if let Some(reason) = self.required_by(needs_it) {
            self.keep(KeptItem::Shard(id.clone()), reason);
        } else {
            for node in shard.nodes() {
                cluster.remove_node(node);
                nodes::add_tombstone(cluster, node);
                self.log.removed_nodes.insert(node.clone());
                self.note_cluster_membership(cluster, node);
            }
            cluster.remove_shard(id);
            self.log.removed_shards.insert(id.clone());
            self.log.audit.push(AuditEvent::EmptyShardRemoved { shard: id.clone() });
        }
    }

    /// Reports that a removed node is still part of the Redis cluster, since reverting sends no `CLUSTER FORGET`.
    fn note_cluster_membership(&mut self, cluster: &Cluster, node: &NodeId) {
        if cluster.driver.capabilities().observes_nodes {
            self.kept.push(AuditEvent::NodeNotForgotten { node: node.clone() });
        }
    }
}

/// Copies the original value from `first` if `second` requested the same value and was therefore a no-op.
fn inherit<T: Clone + PartialEq>(second: Option<&mut BeforeAfter<T>>, first: Option<&BeforeAfter<T>>) {
    if let (Some(second), Some(first)) = (second, first)
        && second.from == second.to
        && second.to == first.to
    {
        second.from.clone_from(&first.from);
    }
}

fn is_primary(cluster: &Cluster, node: &NodeId) -> bool {
    cluster.shard_of(node).is_some_and(|shard| shard.value.primary == *node)
}
