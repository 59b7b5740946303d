//! Estimates what a plan will cost: the keys and bytes that it moves, the memory of each shard, and its duration.
//!
//! `draft` calls [`add_estimates`] once it has the plan's actions, and the reviewers of the plan see the results. The
//! sizes come from a sample of the keys on the servers, which is part of [`Facts`].

use std::collections::BTreeMap;

use slotkeeper_core::domain::{ActionKind, Limits, PlanBody, Shard, ShardId, ShardMemory};
use slotkeeper_planner::{self as planner, EtaInput, Facts};

use crate::controller::Cluster;

/// Fills in the estimates of `body`. Without `facts` from the servers, only the duration is estimated.
pub fn add_estimates(body: &mut PlanBody, cluster: &Cluster, shards: &[Shard], limits: &Limits, facts: Option<&Facts>) {
    if let Some(facts) = facts {
        estimate_moved_data(body, facts);
        estimate_memory(body, cluster, facts);
    }
    body.summary.eta_seconds = planner::eta_seconds(&EtaInput { body, limits, driver: cluster.driver, shards, facts });
}

/// Fills in the keys and bytes to move, unless the planner has already computed them from per-slot statistics.
fn estimate_moved_data(body: &mut PlanBody, facts: &Facts) {
    if body.summary.keys_est.is_some() {
        return;
    }
    let mut slots = Vec::new();
    for action in &body.actions {
        if let ActionKind::MoveSlots { ranges, .. } = &action.kind {
            slots.extend(ranges.iter().flat_map(|range| range.slots()));
        }
    }
    if body.summary.slots > 0 {
        body.summary.keys_est = facts.sample.keys_in(slots.iter().copied());
    }
    body.summary.bytes_est = if body.summary.keys_est.is_some() { facts.sample.bytes_in(slots) } else { None };
}

/// Fills in the memory that the primary of each shard uses before and after the plan.
fn estimate_memory(body: &mut PlanBody, cluster: &Cluster, facts: &Facts) {
    let mut transfers: BTreeMap<&ShardId, Transfer> = BTreeMap::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let bytes = facts.sample.bytes_in(ranges.iter().flat_map(|range| range.slots()));
        let source = transfers.entry(from).or_insert(Transfer::NONE);
        source.sent_bytes = add_if_known(source.sent_bytes, bytes);
        let target = transfers.entry(to).or_insert(Transfer::NONE);
        target.received_bytes = add_if_known(target.received_bytes, bytes);
    }
    for shard in &mut body.shards {
        let transfer = transfers.get(&shard.id).unwrap_or(&Transfer::NONE);
        shard.memory = predict_memory(cluster, facts, &shard.id, transfer);
    }
}

/// What the moves of a plan take from one shard and bring to it. One move of unknown size makes a sum unknown.
struct Transfer {
    sent_bytes: Option<u64>,
    received_bytes: Option<u64>,
}

impl Transfer {
    const NONE: Self = Self { sent_bytes: Some(0), received_bytes: Some(0) };
}

fn add_if_known(total: Option<u64>, bytes: Option<u64>) -> Option<u64> {
    Some(total?.saturating_add(bytes?))
}

/// Returns the memory of a shard's primary, or `None` if its present use or the size of its moves is unknown.
fn predict_memory(cluster: &Cluster, facts: &Facts, shard: &ShardId, transfer: &Transfer) -> Option<ShardMemory> {
    let primary = &cluster.shards.get(shard)?.value.primary;
    let memory = facts.nodes.get(primary)?.memory.as_ref()?;
    if memory.used_bytes == 0 {
        return None;
    }
    Some(ShardMemory {
        before_bytes: memory.used_bytes,
        after_bytes: memory.used_bytes.saturating_sub(transfer.sent_bytes?).saturating_add(transfer.received_bytes?),
        // A `maxmemory` of 0 means that the server has no limit.
        max_bytes: Some(memory.max_bytes).filter(|bytes| *bytes > 0),
    })
}
