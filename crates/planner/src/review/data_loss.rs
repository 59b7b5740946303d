//! Reviews which keys a plan gives up or puts at risk, and what a rollback cannot undo.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{ActionKind, Finding, MigrationMethod, NodeFacts, Slot, SlotSet};

use super::{ReviewInput, if_any};

/// Reports the slots of lost shards that get a new owner without their keys.
pub(super) fn find_abandoned_keys(review: &ReviewInput<'_>) -> Option<Finding> {
    let mut lost = BTreeSet::new();
    let mut slots = 0;
    for action in &review.body.actions {
        if let ActionKind::AssignSlots { from: Some(from), .. } = &action.kind
            && review.input.lost.contains(from)
        {
            lost.insert(from);
            slots += action.kind.slots();
        }
    }
    let shards = lost.into_iter().map(|shard| review.name_shard(shard));
    if review.driver.capabilities().moves_data {
        if_any(shards, |shards| Finding::AbandonedKeys { slots, shards })
    } else if review.driver.capabilities().caches_values {
        if_any(shards, |shards| Finding::EmptyCache { slots, shards })
    } else {
        None
    }
}

/// Reports the slots whose migration to a shard was cut short by that shard's death. The repair returns them to their
/// owner, without the keys that had already moved.
pub(super) fn find_lost_moved_keys(review: &ReviewInput<'_>) -> Option<Finding> {
    let repaired = review.body.repaired_slots();
    let returned: SlotSet = review.facts?.entering_lost_shards.iter().filter(|slot| repaired.contains(*slot)).collect();
    if_any(returned.ranges(), Finding::MovedKeysLost)
}

/// Reports the slots that the plan assigns although no known node has them, in a cluster that has keys. They may belong
/// to a running primary that the others have dropped with `CLUSTER FORGET`. That primary deletes its keys when it hears
/// of the new owner, so a reviewer must accept the risk.
pub(super) fn find_unknown_owners(review: &ReviewInput<'_>) -> Option<Finding> {
    // A cluster without keys has nothing to lose.
    let facts = review.facts.filter(|facts| facts.nodes.values().any(NodeFacts::may_hold_keys))?;
    // The table has no owner for the slot, and no drift about its ownership explains why.
    let is_unknown = |slot: &Slot| {
        review.input.table.owner(*slot).is_none()
            && !facts.drift.iter().any(|drift| drift.code().affects_ownership() && drift.slots.contains(*slot))
    };
    let slots: SlotSet =
        review.body.moved_slots().iter().chain(review.body.repaired_slots().iter()).filter(is_unknown).collect();
    if_any(slots.ranges(), Finding::UnknownOwner)
}

/// Warns if a shard will temporarily have no in-sync replica: all of its replicas are replaced, and no new one joins
/// before the last old one leaves.
pub(super) fn find_replica_gaps(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().moves_data {
        return None;
    }
    // Replay the waves. `origins` has each node's present shard, and `replicas` counts each shard's in-sync replicas.
    let mut origins = BTreeMap::new();
    let mut replicas = BTreeMap::new();
    for shard in review.input.shards {
        origins.extend(shard.nodes().map(|node| (node, &shard.id)));
        replicas.insert(&shard.id, shard.replicas.len());
    }
    let mut unreplicated = BTreeSet::new();
    for wave in &review.body.waves {
        let mut targets = Vec::new();
        for action in wave.iter().filter_map(|id| review.body.action(*id)) {
            let ActionKind::SetReplicaOf { node, shard } = &action.kind else { continue };
            targets.push(shard);
            let Some(&origin) = origins.get(node) else { continue };
            let left = replicas.entry(origin).or_default();
            *left = left.saturating_sub(1);
            if *left == 0 {
                unreplicated.insert(origin);
            }
        }
        // A replica leaves at once, but counts in its new shard only after a full sync.
        for target in targets {
            *replicas.entry(target).or_default() += 1;
        }
    }
    // A shard that ends without any replica has a lasting risk, which `result` reports.
    let shards = unreplicated.into_iter().filter(|id| replicas[id] > 0).map(|id| review.name_shard(id));
    if_any(shards, Finding::AllReplicasReplaced)
}

/// Warns if the driver keeps no copies of the moving keys at the plan's pace. A failover of a target can then lose
/// those that its replicas have not confirmed.
pub(super) fn find_uncopied_keys(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().counts_bytes || review.limits.pace.keeps_copies() {
        return None;
    }
    let mut methods = Vec::new();
    for action in &review.body.actions {
        let ActionKind::MoveSlots { from, to, .. } = &action.kind else { continue };
        let has_replicas = review.input.shards.iter().any(|shard| shard.id == *to && !shard.replicas.is_empty());
        let is_classic = review.facts.is_none_or(|facts| facts.is_classic(&(from.clone(), to.clone())));
        let method = if is_classic { MigrationMethod::Classic } else { MigrationMethod::Atomic };
        if has_replicas && !methods.contains(&method) {
            methods.push(method);
        }
    }
    (!methods.is_empty()).then_some(Finding::NoKeyCopies(methods))
}

/// Lists the actions that a rollback cannot undo. This is no warning, because the request has asked for them.
pub(super) fn find_irreversible_actions(review: &ReviewInput<'_>) -> Option<Finding> {
    if !review.driver.capabilities().observes_nodes {
        return None;
    }
    let mut assigned_slots = 0;
    let mut repaired_slots = 0;
    let mut repaired_nodes = 0;
    for action in &review.body.actions {
        match &action.kind {
            ActionKind::AssignSlots { .. } => assigned_slots += action.kind.slots(),
            ActionKind::RepairSlot { .. } => repaired_slots += 1,
            ActionKind::RepairNode { .. } => repaired_nodes += 1,
            _ => {}
        }
    }
    let removed_nodes = if review.body.is_removal() { review.body.actions.len() } else { 0 };
    let has_any = assigned_slots + repaired_slots + repaired_nodes + removed_nodes > 0;
    has_any.then_some(Finding::Irreversible { assigned_slots, repaired_slots, repaired_nodes, removed_nodes })
}
