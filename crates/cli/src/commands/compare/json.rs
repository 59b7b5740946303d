//! The JSON output of `slotkeeper compare`.
//!
//! That command simulates a change of nodes under several *hash families*, which are ways to place keys on nodes, such
//! as a ring or slots. The `slotkeeper_hashing` crate computes and documents the figures. It keeps ratios as integer
//! millionths and times as picoseconds, which this file converts to plain numbers and nanoseconds.

use serde_json::{Value, json};
use slotkeeper_hashing::{Comparison, FamilyMetrics, FamilyOutcome, Millionths, PlacedNode};

pub fn comparison(comparison: &Comparison) -> Value {
    let hot = &comparison.hot;
    json!({
        "event": comparison.event,
        "before": comparison.before.iter().map(node).collect::<Value>(),
        "after": comparison.after.iter().map(node).collect::<Value>(),
        "keys": comparison.keys,
        "requests": comparison.requests,
        "requests_per_second": comparison.requests_per_second,
        "slots_per_second": comparison.slots_per_second,
        "least_keys": comparison.least_keys,
        "families": comparison.outcomes.iter().map(family).collect::<Value>(),
        "chi_per_slot": ratio(comparison.evenness.per_slot),
        "chi_per_shard": comparison.evenness.per_shard.map(ratio),
        "hot": {
            "hottest": ratio(hot.hottest),
            "keys": hot.keys,
            "arity": hot.arity,
            "requests": hot.requests,
            "owner_alone": ratio(hot.owner_alone),
            "nodes_climb": ratio(hot.nodes_climb),
            "clients_climb_cold": ratio(hot.clients_climb_cold),
            "bound": ratio(hot.bound),
        },
        "hints": comparison.advice,
    })
}

fn node(node: &PlacedNode) -> Value {
    let mut value = json!({"name": node.name, "weight": node.weight});
    if let Some(zone) = &node.zone {
        value["zone"] = json!(zone);
    }
    value
}

fn family(outcome: &FamilyOutcome) -> Value {
    let family = outcome.family.as_str();
    match &outcome.figures {
        Ok(figures) => json!({"family": family, "metrics": metrics(figures)}),
        Err(reason) => json!({"family": family, "refused": reason}),
    }
}

fn metrics(metrics: &FamilyMetrics) -> Value {
    let FamilyMetrics { balance, views, takeover, copies, misses, .. } = metrics;
    json!({
        "keys_moved": metrics.keys_moved,
        "moved_to_least": metrics.moved_to_least.map(ratio),
        "stray_moves": metrics.stray_moves,
        "heaviest": ratio(balance.heaviest),
        "lightest": ratio(balance.lightest),
        "variation": ratio(balance.variation),
        "heaviest_requests": ratio(metrics.heaviest_requests),
        "spread_max": views.spread_max,
        "spread_mean": ratio(views.spread_mean),
        "view_load_max": ratio(views.load_max),
        "receivers": takeover.map(|takeover| takeover.receivers),
        "receiver_growth": takeover.and_then(|takeover| takeover.receiver_growth).map(ratio),
        "copies": {
            "copies": copies.copies,
            "on_distinct_nodes": ratio(copies.distinct_nodes),
            "in_distinct_zones": copies.distinct_zones.map(ratio),
            "moved": ratio(copies.moved),
        },
        "lookup_ns": metrics.lookup_ps as f64 / 1000.0,
        "memory_bytes": metrics.memory_bytes,
        "metadata_bytes": metrics.metadata_bytes,
        "misses": {
            "step_ms": misses.step_ms,
            "per_step": misses.misses,
            "peak_per_second": misses.peak_per_second,
            "total": misses.total,
        },
    })
}

fn ratio(ratio: Millionths) -> f64 {
    ratio.0 as f64 / 1e6
}
