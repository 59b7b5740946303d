//! Preflight checks that the servers are up, agree with the slot table and accept the plan's commands.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Condition, Finding, NodeFacts, NodeId, Operation, PlanBody, PlanEffects, ServerVersion, Shard, ShardId,
    ShardState,
};

use super::{Facts, Participants, list_joining_nodes, list_promotions, name, refuses_writes};
use crate::review::if_any;

/// Reports the unavailable primaries of the whole cluster. If there are none, reports the unavailable replicas of the
/// shards that the plan involves.
pub(super) fn reachable(participants: &Participants<'_>, shards: &[Shard], facts: &Facts) -> Finding {
    // A lost node is expected to be down, so its outage is no obstacle.
    let outage = |node: &NodeId| {
        let node = facts.nodes.get(node).filter(|node| !node.lost)?;
        Some((node.address.clone(), node.outage()?.clone()))
    };
    let nodes: Vec<_> = shards.iter().filter_map(|shard| outage(&shard.primary)).collect();
    if !nodes.is_empty() {
        // A draining shard is being taken out of service. The finding notes whether such a shard is among them.
        let is_drained = |shard: &Shard| shard.state == ShardState::Draining && outage(&shard.primary).is_some();
        return Finding::UnavailablePrimaries { nodes, includes_drained: shards.iter().any(is_drained) };
    }
    let involved = participants.all();
    let replicas = shards.iter().filter(|shard| involved.contains_key(&shard.id)).flat_map(|shard| &shard.replicas);
    if_any(replicas.filter_map(outage), Finding::UnavailableReplicas).unwrap_or(Finding::AllReachable)
}

/// Finds nodes that are marked as lost but are running. No plan may run then, because every other check, and the
/// driver, disregards the keys of a lost node.
pub(super) fn running_lost_nodes(facts: &Facts) -> Option<Finding> {
    // `alive` is set only for a node that is marked as lost.
    let running = facts.nodes.values().filter(|node| node.alive);
    if_any(running.map(|node| node.address.clone()), Finding::LostNodesRunning).or_else(|| frozen_lost_nodes(facts))
}

fn frozen_lost_nodes(facts: &Facts) -> Option<Finding> {
    let mut frozen = Vec::new();
    for node in facts.nodes.values().filter(|node| node.lost) {
        if node.outage().is_some_and(|outage| outage.condition == Condition::Busy) {
            frozen.push(node.address.clone());
        }
    }
    if_any(frozen, Finding::LostNodesFrozen)
}

/// Reports the drift that affects the plan, unless the plan itself fixes it. For example, a slot that was left
/// `MIGRATING` blocks a plan that does not repair it.
pub(super) fn agreement(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Finding {
    let effects = PlanEffects::of(body, shards);
    let blocking = facts.drift.iter().filter(|drift| drift.blocks(Operation::Start(&effects)));
    if_any(blocking.cloned(), Finding::BlockingDrift).unwrap_or(Finding::NoDrift)
}

/// Reports whether the controller's ACL user may run the commands that it needs on the plan's primaries.
pub(super) fn permissions(participants: &Participants<'_>) -> Vec<Finding> {
    let nodes = participants.all();
    let restricted = nodes.values().filter(|node| !node.denied_commands().is_empty());
    let denied: Vec<Finding> = restricted
        .map(|node| Finding::CommandsDenied {
            node: node.address.clone(),
            user: node.user.clone(),
            commands: node.denied_commands().to_vec(),
        })
        .collect();
    if !denied.is_empty() {
        return denied;
    }
    // The controller learns the denied commands through `ACL DRYRUN`.
    let lacks_dry_run = |node: &NodeFacts| node.release().is_some_and(ServerVersion::lacks_acl_dry_run);
    let has_failed_dry_run = |node: &NodeFacts| node.denied.is_none() && !lacks_dry_run(node);
    if nodes.values().any(|node| has_failed_dry_run(node)) {
        return vec![Finding::PermissionsHidden];
    }
    if nodes.values().any(|node| lacks_dry_run(node)) {
        // This is no warning, because the operator cannot change it. The start of the plan also tries a migration from
        // each source to its targets, which reveals a missing permission.
        return vec![Finding::PermissionsUncheckable];
    }
    vec![Finding::AllPermitted]
}

/// Reports whether the servers can join and leave, if the plan changes the members.
pub(super) fn membership(body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    if !body.actions.iter().any(|action| action.kind.changes_membership()) {
        return Vec::new();
    }
    // Without errors, the findings differ only in their text. The plan only removes nodes, or removes them after its
    // other actions, or only adds nodes.
    match facts.membership_errors.as_slice() {
        [] if body.is_removal() => vec![Finding::NodesCanLeave],
        [] if body.removed_nodes().next().is_some() => vec![Finding::NodesLeaveLast],
        [] => vec![Finding::ServersCanJoin],
        errors => errors.iter().cloned().map(Finding::MembershipError).collect(),
    }
}

/// Finds the primaries that reject all writes, if keys must move from or to them.
/// `MIGRATE` is a write on both servers.
pub(super) fn writable(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Vec<Finding> {
    let migrating = list_shards_with_moving_keys(body, facts);
    let joining = list_joining_nodes(body);
    let mut findings = Vec::new();
    for (id, primary) in participants.all() {
        let Some(diagnosis) = &primary.diagnosis else { continue };
        if diagnosis.condition != Condition::RefusingWrites || !migrating.contains(id) {
            continue;
        }
        // A primary also rejects writes while it has fewer replicas than `min-replicas-to-write`. New replicas join
        // before any slot moves, so the plan itself may end that in time.
        if !gains_enough_replicas(primary, participants.replicas_of(id), &joining, facts) {
            findings.push(Finding::RejectsWrites { node: primary.address.clone(), detail: diagnosis.detail.clone() });
        }
    }
    findings
}

/// Returns the sources and targets of all moves, except those whose slots are known to be empty.
fn list_shards_with_moving_keys<'a>(body: &'a PlanBody, facts: &Facts) -> BTreeSet<&'a ShardId> {
    let mut shards = BTreeSet::new();
    for action in &body.actions {
        if let ActionKind::MoveSlots { from, to, ranges } = &action.kind
            && facts.sample.keys_in(ranges.iter().flat_map(|range| range.slots())) != Some(0)
        {
            shards.extend([from, to]);
        }
    }
    shards
}

/// Returns whether `primary` has too few linked replicas to accept writes now, but enough once `joining` have joined.
fn gains_enough_replicas(primary: &NodeFacts, replicas: &[NodeId], joining: &BTreeSet<&NodeId>, facts: &Facts) -> bool {
    // A replica is linked while its connection to its primary is up.
    let mut linked = 0;
    let mut arriving = 0;
    for id in replicas {
        if facts.nodes.get(id).is_some_and(NodeFacts::is_linked_replica) {
            linked += 1;
        } else if joining.contains(id) {
            arriving += 1;
        }
    }
    linked < primary.min_replicas && primary.min_replicas <= linked + arriving
}

/// Finds a primary that gets a new replica but refuses writes after a disk error. It would also reject the replica's
/// handshake.
pub(super) fn refused_replicas(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    // A replica copies the node that is the primary at its point in the plan, so follow the promotions.
    let mut promoted = BTreeMap::new();
    for action in &body.actions {
        match &action.kind {
            ActionKind::Promote { shard, to, .. } => _ = promoted.insert(shard, to),
            ActionKind::Join { replica_of: Some(shard), .. } | ActionKind::SetReplicaOf { shard, .. } => {
                let Some(recorded) = participants.primary_of(shard) else { continue };
                let id = promoted.get(shard).copied().unwrap_or(recorded);
                let Some(primary) = facts.nodes.get(id) else { continue };
                if primary.has_disk_error && refuses_writes(primary) {
                    return Some(Finding::RejectsReplica(primary.address.clone()));
                }
            }
            _ => {}
        }
    }
    None
}

/// Finds a node that will receive slots or be promoted, and whose stray keys could not be counted. If it has stray keys
/// in a slot that it comes to own, clients could see outdated values.
pub(super) fn uncounted_keys(participants: &Participants<'_>, body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let routes = body.routes();
    let targets = routes.iter().filter_map(|(_, to)| participants.primary_of(to));
    let mut nodes = targets.chain(list_promotions(body).map(|(_, to)| to)).filter_map(|id| facts.nodes.get(id));
    nodes.find_map(NodeFacts::find_uncounted_keys)
}

/// Finds keys that would stay behind on a source that loses all of its slots. Only keys in a node's own slots migrate.
pub(super) fn stray_keys(participants: &Participants<'_>, facts: &Facts) -> Option<Finding> {
    // The sample has this count only for shards of which it covers all slots, so no test for that is needed here.
    let counts = facts.sample.stray_keys.iter();
    let sources = counts.filter_map(|(shard, keys)| Some((name(shard, participants.sources.get(shard)?), *keys)));
    if_any(sources, Finding::StrayKeysOnSources)
}
