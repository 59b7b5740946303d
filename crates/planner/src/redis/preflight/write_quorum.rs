//! Checks that shards keep the replicas that `min-replicas-to-write` requires. A primary with fewer rejects all writes.
//!
//! [`find_missing_replicas`] is the rule, which a maintenance shares. A plan is judged by replaying its waves, because
//! a shard can also be short for a while: a moved replica leaves at once, and its successor must first copy the data.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Condition, Finding, NodeFacts, NodeId, NodeRepair, PlanBody, ReplicaShortage, Shard, ShardId,
};

use super::{Facts, list_joining_nodes};

/// Returns what a shard lacks to accept writes if only `nodes` serve it: its primary and its synchronized replicas. Any
/// of them may become the primary, so the strictest setting counts. A node without facts requires nothing.
pub(crate) fn find_missing_replicas<'a>(
    nodes: impl IntoIterator<Item = Option<&'a NodeFacts>>,
) -> Option<ReplicaShortage> {
    let settings: Vec<u64> = nodes.into_iter().map(|node| node.map_or(0, |node| node.min_replicas)).collect();
    let required = settings.iter().copied().max()?;
    let replicas = settings.len() as u64 - 1;
    (replicas < required).then_some(ReplicaShortage { required, replicas })
}

/// Reports each shard that the plan changes, and that then has too few replicas.
///
/// The plan fails if it takes a running replica from such a shard, moves slots to it or switches it over. Any other
/// change gets a warning, because the writes have stopped already. Otherwise no plan could replace a dead primary.
pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut replay = Replay::new(body, shards, facts);
    let mut refused = BTreeMap::new();
    for wave in &body.waves {
        let actions: Vec<&ActionKind> = wave.iter().filter_map(|id| Some(&body.action(*id)?.kind)).collect();
        let strained: BTreeSet<&ShardId> = actions.iter().filter_map(|action| replay.begin(action)).collect();
        for id in strained {
            if let Some(shortage) = replay.find_shortage(id) {
                refused.insert(id, shortage);
            }
        }
        for action in actions {
            replay.finish(action);
        }
    }

    let mut findings = Vec::new();
    for shard in shards.iter().filter(|shard| replay.changed.contains(&shard.id)) {
        let lasting = replay.find_shortage(&shard.id);
        let passing = refused.get(&shard.id).copied();
        if let Some(shortage) = lasting.or(passing) {
            findings.push(Finding::TooFewReplicas {
                primary: facts.name_node(replay.shards[&shard.id].primary),
                shortage,
                is_temporary: lasting.is_none(),
                is_planned: passing.is_some(),
            });
        }
    }
    // Neighbors of the same severity share a check.
    findings.sort_by_key(Finding::severity);
    findings
}

/// A shard at some point of the plan.
struct Members<'a> {
    primary: &'a NodeId,
    slots: usize,
    /// The nodes that run as part of the shard, each with whether it is the primary or a synchronized replica.
    running: BTreeMap<&'a NodeId, bool>,
}

/// The cluster at some point of the plan.
struct Replay<'a> {
    facts: &'a Facts,
    shards: BTreeMap<&'a ShardId, Members<'a>>,
    /// The shard of each node before the plan.
    origins: BTreeMap<&'a NodeId, &'a ShardId>,
    /// The shards whose nodes have changed so far, or that have received slots.
    changed: BTreeSet<&'a ShardId>,
}

impl<'a> Replay<'a> {
    fn new(body: &'a PlanBody, shards: &'a [Shard], facts: &'a Facts) -> Self {
        let slots: BTreeMap<_, _> = body.shards.iter().map(|change| (&change.id, change.before as usize)).collect();
        let joining = list_joining_nodes(body);
        // A repair reattaches replicas before it moves slots, whatever the order of its waves.
        let repairs = body.node_repairs().filter(|(repair, _)| *repair == NodeRepair::Reattach);
        let promised: BTreeSet<&NodeId> = repairs.map(|(_, node)| node).chain(&facts.awaited).collect();

        let mut replay = Self { facts, shards: BTreeMap::new(), origins: BTreeMap::new(), changed: BTreeSet::new() };
        for shard in shards {
            let mut running = BTreeMap::new();
            for id in shard.nodes() {
                replay.origins.insert(id, &shard.id);
                if promised.contains(id) {
                    running.insert(id, true);
                } else if !joining.contains(id) {
                    running.extend(judge_node(id, shard, facts).map(|is_synchronized| (id, is_synchronized)));
                }
            }
            let slots = slots.get(&shard.id).copied().unwrap_or(0);
            replay.shards.insert(&shard.id, Members { primary: &shard.primary, slots, running });
        }
        replay
    }

    /// Applies what `action` does at once. Returns the shard that must accept writes afterwards, if there is one.
    fn begin(&mut self, action: &'a ActionKind) -> Option<&'a ShardId> {
        let (id, must_accept_writes) = match action {
            ActionKind::Remove { node } | ActionKind::SetReplicaOf { node, .. } => {
                let id = *self.origins.get(node)?;
                (id, self.shards.get_mut(id)?.running.remove(node).is_some())
            }
            ActionKind::Promote { shard, from, to } => {
                let members = self.shards.get_mut(shard)?;
                members.primary = to;
                members.running.insert(to, true);
                (shard, members.running.contains_key(from))
            }
            ActionKind::MoveSlots { to, .. } | ActionKind::AssignSlots { to, .. } => {
                self.shards.get_mut(to)?.slots += action.slots();
                (to, matches!(action, ActionKind::MoveSlots { .. }))
            }
            ActionKind::Join { .. } | ActionKind::RepairSlot { .. } | ActionKind::RepairNode { .. } => return None,
        };
        self.changed.insert(id);
        must_accept_writes.then_some(id)
    }

    /// Applies what holds only at the end of the wave of `action`.
    fn finish(&mut self, action: &'a ActionKind) {
        if let Some(source) = action.source().and_then(|id| self.shards.get_mut(id)) {
            source.slots = source.slots.saturating_sub(action.slots());
        }
        let (node, id) = match action {
            ActionKind::Join { node, .. } => (node, self.origins.get(node).copied()),
            ActionKind::SetReplicaOf { node, shard } => (node, Some(shard)),
            _ => return,
        };
        if let Some(members) = id.and_then(|id| self.shards.get_mut(id)) {
            members.running.insert(node, true);
            self.changed.extend(id);
        }
    }

    /// A shard without slots gets no writes, so it lacks nothing.
    fn find_shortage(&self, id: &ShardId) -> Option<ReplicaShortage> {
        let members = self.shards.get(id).filter(|members| members.slots > 0)?;
        let serving = members.running.iter().filter(|(_, is_synchronized)| **is_synchronized);
        find_missing_replicas(serving.map(|(node, _)| self.facts.nodes.get(*node)))
    }
}

/// Returns whether a node of `shard` is its primary or a synchronized replica, or `None` if it does not run as either.
fn judge_node(id: &NodeId, shard: &Shard, facts: &Facts) -> Option<bool> {
    let find_running = |id: &NodeId| facts.find_available(id).filter(|node| !node.lost);
    let node = find_running(id)?;
    if *id == shard.primary {
        return Some(true);
    }
    // A replica can have a link to the primary of another shard.
    let is_astray = node.diagnosis.as_ref().is_some_and(|found| found.condition == Condition::ReplicationDown);
    // The replicas of a dead primary have no link, and follow its successor.
    let is_synchronized = (node.is_linked_replica() && !is_astray) || find_running(&shard.primary).is_none();
    node.is_replica().then_some(is_synchronized)
}
