//! Changes a whole shard in the cluster's record: its settings, or the state of all its nodes. No server is contacted.

use slotkeeper_core::domain::{NodeState, Rejection, SLOT_COUNT, Shard, ShardId, ShardState, SlotSet, SlotTable};

use super::{set_state, set_subject, shard_of, shard_state_event, sync_shard_state};
use crate::state::apply::{ChangeLog, check_revision};
use crate::state::{AuditEvent, Change, Cluster, SettingChange};

/// Changes the weight, the slot limits or the pinned slots of a shard.
pub(in crate::state::apply) fn set_shard(
    cluster: &mut Cluster,
    change: &Change,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    let Change::SetShard { shard: id, if_match, weight, min_slots, max_slots, pinned } = change else {
        unreachable!("only called for Change::SetShard")
    };
    let current = shard_of(cluster, id)?;
    check_revision("shard", id, current.revision, *if_match)?;
    let mut value = current.value.clone();
    value.weight = weight.unwrap_or(value.weight);
    value.min_slots = min_slots.unwrap_or(value.min_slots);
    value.max_slots = max_slots.unwrap_or(value.max_slots);
    if let Some(ranges) = pinned {
        value.pinned = SlotSet::from_ranges(ranges.iter().copied())
            .map_err(|invalid| Rejection::invalid("pinned", &invalid.reason))?;
        check_pins(&value, &cluster.table)?;
    }
    check_bounds(&value)?;
    let changes = SettingChange::between(&(&current.value).into(), &(&value).into());
    log.audit.push(AuditEvent::ShardConfigured { shard: id.clone(), changes });
    let revision = cluster.shards.set(value);
    set_subject(log, None, Some(id), revision);
    Ok(())
}

pub(in crate::state::apply) fn drain_shard(
    cluster: &mut Cluster,
    id: &ShardId,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    let nodes: Vec<_> = shard_of(cluster, id)?.value.nodes().cloned().collect();
    for node in &nodes {
        if cluster.nodes[node].value.state == NodeState::Active {
            set_state(cluster, node, NodeState::Draining)?;
        }
    }
    // Any node identifies the shard, and a shard always has a primary.
    sync_shard_state(cluster, &nodes[0]);
    log.audit.push(shard_state_event(cluster, id));
    set_subject(log, None, Some(id), cluster.shards[id].revision);
    Ok(())
}

/// Reactivates the shard's draining nodes. Lost nodes stay lost.
pub(in crate::state::apply) fn undrain_shard(
    cluster: &mut Cluster,
    id: &ShardId,
    log: &mut ChangeLog,
) -> Result<(), Rejection> {
    let nodes: Vec<_> = shard_of(cluster, id)?.value.nodes().cloned().collect();
    for node in &nodes {
        if cluster.nodes[node].value.state == NodeState::Draining {
            set_state(cluster, node, NodeState::Active)?;
        }
    }
    if sync_shard_state(cluster, &nodes[0]).state == ShardState::Draining {
        return Err(Rejection::conflict(format!(
            "every node of shard {id} is lost: undrain a node that has recovered"
        )));
    }
    log.audit.push(shard_state_event(cluster, id));
    set_subject(log, None, Some(id), cluster.shards[id].revision);
    Ok(())
}

pub(in crate::state::apply) fn check_shard_settings(shard: &Shard, table: &SlotTable) -> Result<(), Rejection> {
    check_bounds(shard)?;
    check_pins(shard, table)
}

fn check_bounds(shard: &Shard) -> Result<(), Rejection> {
    for (field, bound) in [("min_slots", shard.min_slots), ("max_slots", shard.max_slots)] {
        if let Some(bound) = bound.filter(|&bound| usize::from(bound) > SLOT_COUNT) {
            return Err(Rejection::invalid(field, &format!("{bound} is not in 0..={SLOT_COUNT}")));
        }
    }
    match (shard.min_slots, shard.max_slots) {
        (Some(min), Some(max)) if min > max => {
            Err(Rejection::invalid("min_slots", &format!("{min} is above max_slots {max}")))
        }
        _ => Ok(()),
    }
}

fn check_pins(shard: &Shard, table: &SlotTable) -> Result<(), Rejection> {
    match shard.pinned.iter().find(|slot| table.owner(*slot) != Some(&shard.id)) {
        None => Ok(()),
        Some(slot) => Err(Rejection::invalid("pinned", &format!("slot {slot} is not owned by shard {}", shard.id))),
    }
}
