//! Preflight checks of the migration method, its effects on clients, rollback support and known server bugs.
//!
//! For each route, the driver has chosen a method (atomic or classic) or reported why none works.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Finding, MethodChoice, Named, NodeId, PlanBody, Route, ServerVersion, Shard, SlotSet,
};

use super::{Facts, name};
use crate::review::if_any;

pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let routes = body.routes();
    let mut findings = methods(&routes, facts);
    findings.extend(replica_reads(facts));
    findings.extend(subscribers(&routes, shards, facts));
    findings.extend(rollback(&routes, facts));
    findings.extend(slot_loss_bug(body, shards, facts));
    findings
}

/// Reports the methods that the routes use. If any route or repair has no working method, reports only that.
fn methods(routes: &BTreeSet<Route>, facts: &Facts) -> Vec<Finding> {
    let mut errors: BTreeSet<String> = facts.repair_errors.iter().cloned().collect();
    let mut choices: BTreeMap<&MethodChoice, usize> = BTreeMap::new();
    for result in routes.iter().filter_map(|route| facts.methods.get(route)) {
        match result {
            Ok(choice) => *choices.entry(choice).or_default() += 1,
            Err(error) => _ = errors.insert(error.to_string()),
        }
    }
    if !errors.is_empty() {
        return errors.into_iter().map(Finding::NoMethod).collect();
    }
    // A choice is unverified if some prerequisite of its method could not be checked.
    let is_verified = choices.keys().all(|choice| choice.verified);
    let all_routes = routes.len();
    let report = |(choice, routes): (&MethodChoice, usize)| Finding::Method {
        choice: choice.clone(),
        routes,
        all_routes,
        is_verified,
    };
    choices.into_iter().map(report).collect()
}

/// Reports whether clients that read from replicas (`READONLY`) could get nil for existing keys during the rollout. Two
/// kinds of server can cause that:
///
/// - `sources`: replicas of a source shard that do not redirect a read of a key that has moved. They have replicated
///   its deletion, and answer nil.
/// - `emptied`: servers that may become replicas of another shard once theirs has no slots. They lack its keys until
///   their sync has ended.
///
/// `has_readers` is `None` if it is unknown whether any client reads from replicas.
fn replica_reads(facts: &Facts) -> Option<Finding> {
    let reads = &facts.replica_reads;
    if reads.has_readers == Some(false) {
        // Tell the reviewer that the risk exists on these servers, but that no client is exposed to it.
        return (!reads.sources.is_empty()).then_some(Finding::NoReplicaReaders);
    }
    if reads.sources.is_empty() && reads.emptied.is_empty() {
        return None;
    }
    let names = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| facts.name_node(id)).collect();
    let has_readers = reads.has_readers == Some(true);
    Some(Finding::ReplicaReads { has_readers, sources: names(&reads.sources), emptied: names(&reads.emptied) })
}

/// Finds the clients of a source whose subscriptions a move disturbs:
///
/// - With `CLIENT TRACKING`, a cached nil for a key of a moved slot is never invalidated.
/// - Keyspace notifications can report the moved keys as deleted.
/// - An `SSUBSCRIBE` ends when the slot of its channel moves.
fn subscribers(routes: &BTreeSet<Route>, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let sources: BTreeSet<_> = routes.iter().map(|(from, _)| from).collect();
    let ids = shards.iter().filter(|shard| sources.contains(&shard.id)).flat_map(Shard::nodes);
    let mut with_caching_clients = Vec::new();
    let mut with_keyspace_subscribers = Vec::new();
    let mut with_sharded_channels = Vec::new();
    for node in ids.filter_map(|id| facts.nodes.get(id)) {
        if node.tracking_clients > 0 {
            with_caching_clients.push(node.address.clone());
        }
        // The flags `K` and `E` of `notify-keyspace-events` turn the two kinds of notification channel on.
        let sends_events = node.keyspace_events.as_ref().is_some_and(|classes| classes.contains(['K', 'E']));
        if sends_events && node.subscriptions > 0 {
            with_keyspace_subscribers.push(node.address.clone());
        }
        if node.sharded_channels > 0 {
            with_sharded_channels.push(node.address.clone());
        }
    }
    let findings = [
        if_any(with_caching_clients, Finding::CachingClients),
        if_any(with_keyspace_subscribers, Finding::KeyspaceSubscribers),
        if_any(with_sharded_channels, Finding::ShardedChannels),
    ];
    findings.into_iter().flatten().collect()
}

/// Finds the routes that work, but not in the opposite direction, which a rollback would need.
fn rollback(routes: &BTreeSet<Route>, facts: &Facts) -> Vec<Finding> {
    let mut errors = BTreeSet::new();
    for route @ (from, to) in routes {
        if let Some(Ok(_)) = facts.methods.get(route)
            && let Some(Err(error)) = facts.methods.get(&(to.clone(), from.clone()))
        {
            errors.insert(error.to_string());
        }
    }
    errors.into_iter().map(Finding::NoWayBack).collect()
}

/// Warns if the plan can trigger redis#12564, in which case the approver must accept the risk. In Redis 7.0.13 to
/// 7.0.15 and 7.2.0 to 7.2.3, a delayed cluster bus message can make a node delete the keys of a slot that it has owned
/// or imported before, and now gets back.
fn slot_loss_bug(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let mut returning = find_slots_moving_again(body, facts);
    for slot in find_reclaimed_slots(body, shards, facts).iter() {
        returning.insert(slot);
    }
    if returning.is_empty() {
        return None;
    }
    if_any(list_slot_loss_nodes(facts), |nodes| Finding::SlotLossBug { nodes, returning: returning.ranges() })
}

/// Returns the slots that move again after an aborted move, in which a node has already imported them.
fn find_slots_moving_again(body: &PlanBody, facts: &Facts) -> SlotSet {
    // The slots of a lost shard were not rolled back, and their keys are gone already.
    let of_lost_shards = body.reassigned_slots();
    let mut slots = SlotSet::new();
    for slot in body.moved_slots().iter() {
        if facts.aborted_slots.contains(slot) && !of_lost_shards.contains_key(&slot) {
            slots.insert(slot);
        }
    }
    slots
}

/// Returns the slots that a node of another shard claims, and that a repair returns to an owner that may have the bug.
/// Only the owner's release matters, because it is the node that would delete the keys.
fn find_reclaimed_slots(body: &PlanBody, shards: &[Shard], facts: &Facts) -> SlotSet {
    let mut repaired = SlotSet::new();
    for action in &body.actions {
        let ActionKind::RepairSlot { slot, owner } = &action.kind else { continue };
        let shard = shards.iter().find(|shard| shard.id == *owner);
        let release = shard.and_then(|shard| facts.nodes.get(&shard.primary)?.release());
        let may_have_bug = release.is_none_or(ServerVersion::has_slot_loss_bug);
        if may_have_bug {
            repaired.insert(*slot);
        }
    }
    let claims = facts.drift.iter().filter(|drift| matches!(drift.finding, Finding::ForeignClaim { .. }));
    claims.flat_map(|drift| drift.slots.iter()).filter(|slot| repaired.contains(*slot)).collect()
}

/// Returns the nodes whose release can drop a slot that returns to them.
pub(crate) fn list_slot_loss_nodes(facts: &Facts) -> Vec<Named<NodeId>> {
    let affected = facts.nodes.iter().filter(|(_, node)| node.release().is_some_and(ServerVersion::has_slot_loss_bug));
    affected.map(|(id, node)| name(id, node)).collect()
}
