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
    // The bytes that each shard sends and receives. One move of unknown size makes the whole sum unknown.
    let mut sent: BTreeMap<&ShardId, Option<u64>> = BTreeMap::new();
    let mut received = BTreeMap::new();
    for action in &body.actions {
        let ActionKind::MoveSlots { from, to, ranges } = &action.kind else { continue };
        let bytes = facts.sample.bytes_in(ranges.iter().flat_map(|range| range.slots()));
        for total in [sent.entry(from).or_insert(Some(0)), received.entry(to).or_insert(Some(0))] {
            *total = total.zip(bytes).map(|(total, bytes)| total.saturating_add(bytes));
        }
    }
    for shard in &mut body.shards {
        let sent_bytes = sent.get(&shard.id).copied().unwrap_or(Some(0));
        let received_bytes = received.get(&shard.id).copied().unwrap_or(Some(0));
        shard.memory = predict_memory(cluster, facts, &shard.id, sent_bytes, received_bytes);
    }
}

/// Returns the memory of a shard's primary, or `None` if its present use or the size of its moves is unknown.
fn predict_memory(
    cluster: &Cluster,
    facts: &Facts,
    shard: &ShardId,
    sent_bytes: Option<u64>,
    received_bytes: Option<u64>,
) -> Option<ShardMemory> {
    let primary = &cluster.shards.get(shard)?.value.primary;
    let memory = facts.nodes.get(primary)?.memory.as_ref()?;
    if memory.used_bytes == 0 {
        return None;
    }
    Some(ShardMemory {
        before_bytes: memory.used_bytes,
        after_bytes: memory.used_bytes.saturating_sub(sent_bytes?).saturating_add(received_bytes?),
        // A `maxmemory` of 0 means that the server has no limit.
        max_bytes: Some(memory.max_bytes).filter(|bytes| *bytes > 0),
    })
}
