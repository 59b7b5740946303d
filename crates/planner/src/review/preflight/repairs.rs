//! The acknowledgements for what a repair does with keys that clients cannot read.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{
    ActionKind, Condition, Finding, FindingCode, NodeFacts, NodeId, NodeRepair, Payload, PlanBody, Shard, SlotSet,
};

use super::{Facts, list_promotions, name};
use crate::review::if_any;

pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::from_iter(new_identities(facts));
    findings.extend(replicas_ahead(body, shards, facts));
    findings.extend(hidden_keys(body, facts).or_else(|| stray_keys(body, facts)));
    findings.extend(keys_lost_on_promotion(body, facts));
    findings.extend(evictions(body, shards, facts));
    findings.extend(unwritable_holders(body, facts));
    findings.extend(empty_heirs(body, facts));
    findings
}

/// Fails if a slot returns to a shard whose replica may have stray keys in it. No check could find them afterwards.
fn hidden_keys(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let holder = facts.drift.iter().filter(|drift| drift.code() == FindingCode::StrayKeys).find_map(|drift| {
        let node = facts.nodes.get(drift.node.as_ref()?).filter(|node| node.is_replica_with_stray_keys())?;
        let returns_slot = body.actions.iter().any(|action| {
            let ActionKind::RepairSlot { slot, owner } = &action.kind else { return false };
            drift.shard.as_ref() == Some(owner) && node.foreign_slots.contains(*slot)
        });
        returns_slot.then_some(node)
    })?;
    Some(Finding::StrayKeysOnReplica(holder.address.clone()))
}

/// Reports the servers that join with whichever keys they have.
fn new_identities(facts: &Facts) -> Option<Finding> {
    let servers = facts.returning.iter().filter_map(|id| facts.nodes.get_key_value(id));
    let are_empty = servers.clone().all(|(_, node)| node.is_empty());
    if_any(servers.map(|(id, node)| (name(id, node), node.keys)), |servers| Finding::NewIdentities {
        servers,
        are_empty,
    })
}

/// Requires an acknowledgement if the plan connects a replica to a primary that has fewer keys.
fn replicas_ahead(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (shard, id) in shards.iter().flat_map(|shard| shard.replicas.iter().map(move |id| (shard, id))) {
        let Some((replica, primary)) = facts.nodes.get(id).zip(facts.nodes.get(&shard.primary)) else { continue };
        let connects = |(repair, node): (NodeRepair, &NodeId)| match repair {
            NodeRepair::Meet => node == id || *node == shard.primary,
            NodeRepair::Reattach => node == id,
            NodeRepair::CollectKeys | NodeRepair::DiscardKeys | NodeRepair::Forget => false,
        };
        if !body.node_repairs().any(connects) {
            continue;
        }
        if replica.is_ahead_of(primary) {
            findings.push(Finding::ReplicaAhead {
                replica: name(id, replica),
                keys: replica.keys,
                primary: primary.address.clone(),
                primary_keys: primary.keys,
            });
        } else if replica.outage().is_some() && !replica.lost && primary.is_empty() {
            findings
                .push(Finding::UnreadReplica { replica: name(id, replica), empty_primary: primary.address.clone() });
        }
    }
    findings
}

/// Reports the stray keys that the plan deletes or moves to their owners.
fn stray_keys(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let repairs = body.node_repairs().filter(|(repair, _)| repair.clears_keys());
    let holders: Vec<_> = repairs.filter_map(|(repair, id)| Some((repair, id, facts.nodes.get(id)?))).collect();
    if holders.first()?.0 == NodeRepair::DiscardKeys {
        let holders = holders
            .into_iter()
            .map(|(_, id, node)| (name(id, node), node.stray_keys.found(), node.foreign_slots.ranges()));
        return Some(Finding::DiscardedKeys {
            holders: holders.collect(),
            moves_slots: !body.moved_slots().is_empty(),
        });
    }
    let holders = holders.into_iter().map(|(_, id, node)| (name(id, node), node.stray_keys.found()));
    Some(Finding::CollectedKeys(holders.collect()))
}

/// Finds the replicas that delete their stray keys when they take over.
fn keys_lost_on_promotion(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let mut replicas = Vec::new();
    let mut can_repair = true;
    for (from, to) in list_promotions(body) {
        let Some(node) = facts.nodes.get(to).filter(|node| node.keys_lost_on_promotion.found() > 0) else { continue };
        replicas.push((node.address.clone(), node.keys_lost_on_promotion.found()));
        // No command can read the stray keys of a replica.
        can_repair &= facts.nodes.get(from).is_some_and(|primary| primary.stray_keys.found() > 0);
    }
    if_any(replicas, |replicas| Finding::KeysLostOnPromotion { replicas, can_repair })
}

/// Requires an acknowledgement if the keys that return to a primary could make it evict others.
fn evictions(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let mut evicting = Vec::new();
    for shard in shards {
        let Some(node) = facts.nodes.get(&shard.primary) else { continue };
        let payload = Payload { bytes: estimate_returning_bytes(body, shard, facts), largest_key_bytes: 0 };
        let may_evict = match &node.memory {
            Some(memory) => !memory.has_room_for(payload),
            None => node.outage().is_none(),
        };
        if payload.bytes > 0 && may_evict {
            evicting.push(name(&shard.id, node));
        }
    }
    if_any(evicting, Finding::ReturningKeysEvict)
}

/// Returns the most bytes that the repairs may send to `shard`. The slots of a node's keys are unknown, so the shard
/// may receive all stray keys, and all keys of a node that claims one of its slots or has one open.
fn estimate_returning_bytes(body: &PlanBody, shard: &Shard, facts: &Facts) -> u64 {
    let used_bytes = |node: &NodeFacts| node.memory.as_ref().map_or(u64::MAX, |memory| memory.used_bytes);
    let mut bytes_by_holder = BTreeMap::new();
    for (_, id) in body.node_repairs().filter(|(repair, _)| *repair == NodeRepair::CollectKeys) {
        let Some(node) = facts.nodes.get(id) else { continue };
        let key_bytes = used_bytes(node) / node.keys.unwrap_or(0).max(1);
        bytes_by_holder.insert(id, key_bytes.saturating_mul(node.stray_keys.found()));
    }
    let returning = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::RepairSlot { slot, owner } if *owner == shard.id => Some(*slot),
        _ => None,
    });
    let returning: SlotSet = returning.collect();
    for drift in facts.drift.iter().filter(|drift| drift.code().affects_ownership()) {
        let Some((id, node)) = drift.node.as_ref().and_then(|id| facts.nodes.get_key_value(id)) else { continue };
        if node.may_hold_keys() && drift.slots.iter().any(|slot| returning.contains(slot)) {
            bytes_by_holder.insert(id, used_bytes(node));
        }
    }
    bytes_by_holder.remove(&shard.primary);
    bytes_by_holder.into_values().fold(0, u64::saturating_add)
}

/// Fails if a node that should be a replica cannot give up its stray keys, because as a primary it demands replicas.
fn unwritable_holders(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let holders = body.node_repairs().filter(|(repair, _)| repair.clears_keys()).map(|(_, id)| id);
    let holders = holders.filter(|id| body.node_repairs().any(|other| other == (NodeRepair::Reattach, id)));
    let node = holders.filter_map(|id| facts.nodes.get(id)).find(|node| {
        node.min_replicas > 0
            && node.diagnosis.as_ref().is_some_and(|found| found.condition == Condition::RefusingWrites)
    })?;
    Some(Finding::StrayKeysNeedReplica(node.address.clone()))
}

/// Requires the acknowledgement of data loss if an empty server that is no replica takes the slots of a lost primary.
fn empty_heirs(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let heirs = body.actions.iter().filter_map(|action| {
        let ActionKind::Promote { shard, from, to } = &action.kind else { return None };
        let has_slots = body.shards.iter().any(|change| change.id == *shard && change.before > 0);
        let heir = facts
            .nodes
            .get(to)
            .filter(|node| node.outage().is_none() && !node.is_replica() && node.keys.unwrap_or(0) == 0)?;
        (has_slots && facts.nodes.get(from)?.lost).then(|| heir.address.clone())
    });
    if_any(heirs, Finding::EmptyHeirs)
}
