//! Preflight checks of whether a plan that repairs a cluster could lose keys, or bring back deleted ones.
//!
//! A node with stray keys is their *holder*. The action `RepairSlot` returns a slot to its recorded owner, with its
//! keys. `RepairNode` does one of these:
//!
//! - `Meet` introduces a node to the other nodes, and `Forget` makes them drop it.
//! - `Reattach` makes it replicate its shard's primary again. It then replaces its data with the primary's.
//! - `CollectKeys` moves its stray keys to their owners, and `DiscardKeys` deletes them. Both *clear* its keys.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{
    ActionKind, Finding, FindingCode, NodeFacts, NodeId, NodeRepair, Payload, PlanBody, Shard, SlotSet,
};

use super::{Facts, list_promotions, name, refuses_writes};
use crate::review::if_any;

pub(super) fn findings(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::from_iter(new_identities(facts));
    findings.extend(replicas_ahead(body, shards, facts));
    findings.extend(stray_keys_on_replica(body, facts).or_else(|| cleared_keys(body, facts)));
    findings.extend(keys_lost_on_promotion(body, facts));
    findings.extend(evictions(body, shards, facts));
    findings.extend(unwritable_holders(body, facts));
    findings.extend(empty_heirs(body, shards, facts));
    findings.extend(forgotten_servers(body, shards, facts));
    findings
}

/// Fails if a slot returns to a shard whose replica may have stray keys in it. No check could find them afterwards.
///
/// Before Redis 7.2, a primary that loses a slot deletes its keys without telling its replicas, which keep them. Once
/// the slot belongs to the shard again, those keys no longer count as stray, and a failover would bring them back.
/// `foreign_slots` has the slots in which the holder's keys count as stray.
fn stray_keys_on_replica(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    for drift in facts.drift.iter().filter(|drift| drift.code() == FindingCode::StrayKeys) {
        let Some(holder) = drift.node.as_ref().and_then(|id| facts.nodes.get(id)) else { continue };
        if !holder.is_replica_with_stray_keys() {
            continue;
        }
        for action in &body.actions {
            if let ActionKind::RepairSlot { slot, owner } = &action.kind
                && drift.shard.as_ref() == Some(owner)
                && holder.foreign_slots.contains(*slot)
            {
                return Some(Finding::StrayKeysOnReplica(holder.address.clone()));
            }
        }
    }
    None
}

/// Reports the servers that were nodes of the cluster under another ID (`facts.returning`), and that join again with
/// any keys that they still have.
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
        if !reconnects(body, id, &shard.primary) {
            continue;
        }
        let may_have_last_copy = replica.outage().is_some() && !replica.lost && primary.is_empty();
        // The replica is disconnected and may have more keys, for example after its primary has restarted empty.
        if replica.is_ahead_of(primary) {
            findings.push(Finding::ReplicaAhead {
                replica: name(id, replica),
                keys: replica.keys,
                primary: primary.address.clone(),
                primary_keys: primary.keys,
            });
        } else if may_have_last_copy {
            // The replica cannot be read, and would replace any keys with the empty data of its primary.
            findings
                .push(Finding::UnreadReplica { replica: name(id, replica), empty_primary: primary.address.clone() });
        }
    }
    findings
}

/// Returns whether a repair connects `replica` to `primary`.
fn reconnects(body: &PlanBody, replica: &NodeId, primary: &NodeId) -> bool {
    body.node_repairs().any(|(repair, node)| match repair {
        NodeRepair::Meet => node == replica || node == primary,
        NodeRepair::Reattach => node == replica,
        NodeRepair::CollectKeys | NodeRepair::DiscardKeys | NodeRepair::Forget => false,
    })
}

/// Reports the stray keys that the plan deletes or moves to their owners.
fn cleared_keys(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let repairs = body.node_repairs().filter(|(repair, _)| repair.clears_keys());
    let holders: Vec<_> = repairs.filter_map(|(repair, id)| Some((repair, id, facts.nodes.get(id)?))).collect();
    // A plan either collects all stray keys or discards them all, so the first repair tells which.
    let (first_repair, ..) = *holders.first()?;
    if first_repair == NodeRepair::DiscardKeys {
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

/// Finds the replicas that delete their stray keys when they take over. `can_repair` says whether an earlier repair
/// could save those keys.
fn keys_lost_on_promotion(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    let mut replicas = Vec::new();
    let mut can_repair = true;
    for (from, to) in list_promotions(body) {
        let Some(node) = facts.nodes.get(to).filter(|node| node.keys_lost_on_promotion.found() > 0) else { continue };
        replicas.push((node.address.clone(), node.keys_lost_on_promotion.found()));
        // No command can read the stray keys of a replica, so a repair can save them only from its primary.
        can_repair &= facts.nodes.get(from).is_some_and(|primary| primary.stray_keys.found() > 0);
    }
    if_any(replicas, |replicas| Finding::KeysLostOnPromotion { replicas, can_repair })
}

/// Requires an acknowledgement if the keys that return to a primary could make it evict others.
fn evictions(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let mut evicting = Vec::new();
    for shard in shards {
        let Some(node) = facts.nodes.get(&shard.primary) else { continue };
        // No key was measured, so there is no largest one to allow for.
        let payload = Payload { bytes: estimate_returning_bytes(body, shard, facts), largest_key_bytes: 0 };
        let may_evict = match &node.memory {
            Some(memory) => !memory.has_room_for(payload),
            // The memory of a running server is unknown, so assume the worst.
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
        // The sizes of the stray keys are unknown, so use the node's average key size.
        let key_bytes = used_bytes(node) / node.keys.unwrap_or(0).max(1);
        bytes_by_holder.insert(id, key_bytes.saturating_mul(node.stray_keys.found()));
    }
    let returning = list_returning_slots(body, shard);
    for drift in facts.drift.iter().filter(|drift| drift.code().affects_ownership()) {
        let Some((id, node)) = drift.node.as_ref().and_then(|id| facts.nodes.get_key_value(id)) else { continue };
        if node.may_hold_keys() && drift.slots.iter().any(|slot| returning.contains(slot)) {
            // This replaces an estimate from the loop above, because it includes the stray keys.
            bytes_by_holder.insert(id, used_bytes(node));
        }
    }
    // The keys that are already on the shard's primary need no more memory.
    bytes_by_holder.remove(&shard.primary);
    bytes_by_holder.into_values().fold(0, u64::saturating_add)
}

fn list_returning_slots(body: &PlanBody, shard: &Shard) -> SlotSet {
    let slots = body.actions.iter().filter_map(|action| match &action.kind {
        ActionKind::RepairSlot { slot, owner } if *owner == shard.id => Some(*slot),
        _ => None,
    });
    slots.collect()
}

/// Fails if a node must give up its stray keys before it becomes a replica again, but cannot. Until then it is a
/// primary without replicas, so `min-replicas-to-write` makes it reject writes, and moving or deleting a key is one.
fn unwritable_holders(body: &PlanBody, facts: &Facts) -> Option<Finding> {
    for (_, id) in body.node_repairs().filter(|(repair, _)| repair.clears_keys()) {
        let Some(node) = facts.nodes.get(id) else { continue };
        let becomes_replica = body.node_repairs().any(|repair| repair == (NodeRepair::Reattach, id));
        if becomes_replica && node.min_replicas > 0 && refuses_writes(node) {
            return Some(Finding::StrayKeysNeedReplica(node.address.clone()));
        }
    }
    None
}

/// Requires the acknowledgement of data loss if an *heir*, the node that replaces a lost primary, has none of its keys.
fn empty_heirs(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Option<Finding> {
    let mut heirs = Vec::new();
    for action in &body.actions {
        let ActionKind::Promote { shard, from, to } = &action.kind else { continue };
        let (Some(heir), Some(shard)) = (facts.find_available(to), shards.iter().find(|known| known.id == *shard))
        else {
            continue;
        };
        let has_slots = body.shards.iter().any(|change| change.id == shard.id && change.before > 0);
        if has_slots && facts.is_lost(from) && lacks_keys_of(shard, heir, shards, facts) {
            heirs.push(heir.address.clone());
        }
    }
    if_any(heirs, Finding::EmptyHeirs)
}

/// Returns whether `heir` cannot have the keys that `shard` had. An empty replica alone does not show that, because its
/// shard may have had none.
fn lacks_keys_of(shard: &Shard, heir: &NodeFacts, shards: &[Shard], facts: &Facts) -> bool {
    let is_empty = heir.keys.unwrap_or(0) == 0;
    if !heir.is_replica() {
        return is_empty;
    }
    // A replica copies whichever server runs at its primary's address.
    let mut returning = shard.nodes().filter(|id| facts.returning.contains(*id));
    let has_copied_empty_server = is_empty && returning.any(|id| facts.nodes.get(id).is_some_and(NodeFacts::is_empty));
    // Redis has moved the replica here from another shard, and the primary has died before the copy.
    let mut others = shards.iter().filter(|other| other.id != shard.id);
    let has_foreign_copy = others.any(|other| {
        let primary = facts.find_available(&other.primary).filter(|primary| !primary.is_replica());
        primary.is_some_and(|primary| primary.replication_id.is_some() && primary.replication_id == heir.replication_id)
    });
    has_copied_empty_server || has_foreign_copy
}

/// Reports the servers that the plan takes back although all peers have forgotten them, with or without their ID.
fn forgotten_servers(body: &PlanBody, shards: &[Shard], facts: &Facts) -> Vec<Finding> {
    let mut servers = BTreeSet::new();
    for (repair, node) in body.node_repairs() {
        if repair == NodeRepair::Meet && facts.forgotten.contains(node) {
            servers.insert(node);
        }
    }
    for shard in shards {
        if shard.nodes().any(|id| facts.is_lost(id) && facts.forgotten.contains(id)) {
            servers.extend(shard.nodes().filter(|id| facts.returning.contains(*id)));
        }
    }
    servers.into_iter().map(|id| Finding::Forgotten(facts.name_node(id))).collect()
}
