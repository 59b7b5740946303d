//! Checks the migration method, its effects on clients, rollback support and known server bugs.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Finding, MethodChoice, Named, NodeFacts, NodeId, PlanBody, Route, ServerVersion, Shard, SlotSet,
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

fn replica_reads(facts: &Facts) -> Option<Finding> {
    let reads = &facts.replica_reads;
    if reads.has_readers == Some(false) {
        return (!reads.sources.is_empty()).then_some(Finding::NoReplicaReaders);
    }
    if reads.sources.is_empty() && reads.emptied.is_empty() {
        return None;
    }
    let names = |ids: &BTreeSet<NodeId>| ids.iter().map(|id| facts.name_node(id)).collect();
    let has_readers = reads.has_readers.is_some();
    Some(Finding::ReplicaReads { has_readers, sources: names(&reads.sources), emptied: names(&reads.emptied) })
}

/// Finds the subscriptions on a source that depend on its slots. No migration takes them along.
fn subscribers(routes: &BTreeSet<Route>, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let sources: BTreeSet<_> = routes.iter().map(|(from, _)| from).collect();
    let ids = shards.iter().filter(|shard| sources.contains(&shard.id)).flat_map(Shard::nodes);
    let nodes: Vec<&NodeFacts> = ids.filter_map(|id| facts.nodes.get(id)).collect();
    let select = |is_affected: fn(&NodeFacts) -> bool| {
        nodes.iter().filter(move |node| is_affected(node)).map(|node| node.address.clone())
    };
    let sends_events = |node: &NodeFacts| {
        node.subscriptions > 0 && node.keyspace_events.as_ref().is_some_and(|classes| classes.contains(['K', 'E']))
    };
    let findings = [
        if_any(select(|node| node.tracking_clients > 0), Finding::CachingClients),
        if_any(select(sends_events), Finding::KeyspaceSubscribers),
        if_any(select(|node| node.sharded_channels > 0), Finding::ShardedChannels),
    ];
    findings.into_iter().flatten().collect()
}

fn rollback(routes: &BTreeSet<Route>, facts: &Facts) -> Vec<Finding> {
    let usable = routes.iter().filter(|route| facts.methods.get(*route).is_some_and(Result::is_ok));
    let errors = usable.filter_map(|(from, to)| facts.methods.get(&(to.clone(), from.clone()))?.as_ref().err());
    let errors: BTreeSet<String> = errors.map(ToString::to_string).collect();
    errors.into_iter().map(Finding::NoWayBack).collect()
}

/// Requires an acknowledgement if the plan can trigger the bug, which needs a slot that returns to a node.
fn slot_loss_bug(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let mut returning = SlotSet::new();
    // The slots of a lost shard were not rolled back, and their keys are gone already.
    let reassigned = body.reassigned_slots();
    for slot in body.moved_slots().iter() {
        if facts.aborted_slots.contains(slot) && !reassigned.contains_key(&slot) {
            returning.insert(slot);
        }
    }
    // The node that deletes the keys is the one that takes the slot back.
    let mut repaired = SlotSet::new();
    for action in &body.actions {
        let ActionKind::RepairSlot { slot, owner } = &action.kind else { continue };
        let shard = shards.iter().find(|shard| shard.id == *owner);
        let release = shard.and_then(|shard| facts.nodes.get(&shard.primary)?.release());
        if release.is_none_or(ServerVersion::has_slot_loss_bug) {
            repaired.insert(*slot);
        }
    }
    for drift in facts.drift.iter().filter(|drift| matches!(drift.finding, Finding::ForeignClaim { .. })) {
        for slot in drift.slots.iter().filter(|slot| repaired.contains(*slot)) {
            returning.insert(slot);
        }
    }
    if returning.is_empty() {
        return None;
    }
    if_any(list_slot_loss_nodes(facts), |nodes| Finding::SlotLossBug { nodes, returning: returning.ranges() })
}

/// Returns the nodes whose release can drop a slot that returns to them.
pub(in crate::review) fn list_slot_loss_nodes(facts: &Facts) -> Vec<Named<NodeId>> {
    let affected = facts.nodes.iter().filter(|(_, node)| node.release().is_some_and(ServerVersion::has_slot_loss_bug));
    affected.map(|(id, node)| name(id, node)).collect()
}
