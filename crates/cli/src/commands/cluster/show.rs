//! The output of `slotkeeper cluster show`: a cluster's size and its *policy*, which has its review rules, its limits
//! for moving slots, and its health checks (*probes*).
//!
//! The cluster's *driver* says who moves its data: the servers (`redis`), the clients of a cache (`cache`), the user's
//! own program (`manual`) or no component (`none`).

use slotkeeper_core::domain::{DriverKind, ProbeKind, Window, format_millis};
use slotkeeper_core::wire::{ClusterView, HealthPolicyBody};

use super::list::{format_problems, format_rollout, format_stall};
use crate::error::CliError;
use crate::settings::Settings;
use crate::term::output::plural;

pub(super) fn show(cluster: &ClusterView, settings: &Settings) -> Result<(), CliError> {
    if !settings.output.is_human_readable() {
        return settings.output.json(cluster);
    }
    let policy = &cluster.policy;
    let limits = &cluster.policy.limits;
    let rows = [
        ("cluster", format!("{} (id {}, revision {})", cluster.name, cluster.id, cluster.revision)),
        ("version", format!("generation {}, epoch {}", cluster.generation, cluster.epoch)),
        (
            "size",
            format!(
                "{}, {}, {}",
                plural(cluster.nodes, "node"),
                plural(cluster.shards, "shard"),
                plural(cluster.unassigned, "unassigned slot")
            ),
        ),
        ("driver", cluster.driver.as_str().to_owned()),
        (
            "review",
            format!(
                "{}, author may approve: {}, tokens may approve: {}, auto-approve max slots: {}, plan TTL {} s",
                plural(policy.approvals, "approval"),
                policy.author_may_approve,
                policy.tokens_may_approve,
                format_optional(policy.auto_approve_max_slots.map(u64::from)),
                policy.ttl_ms / 1000
            ),
        ),
        ("limits", format_limits(cluster)),
        ("windows", format_windows(&limits.windows)),
        ("healing", policy.healing.as_str().to_owned()),
        ("probes", format_probes(&policy.health)),
        ("rollout", format_rollout(cluster).unwrap_or_else(|| "none".to_owned())),
    ];
    let text: Vec<String> =
        rows.iter().chain([&driver_settings(cluster)]).map(|(name, value)| format!("{name:<9}{value}\n")).collect();
    settings.output.text(&(text.concat() + &format_problems(cluster) + &format_stall(cluster, settings)))
}

fn format_limits(cluster: &ClusterView) -> String {
    if cluster.driver.capabilities().runs_at_once {
        return "none: each plan runs in one step".to_owned();
    }
    let limits = &cluster.policy.limits;
    format!(
        "slots/s {}, bytes/s {}, {} per move, {} per source, {} per target, overlap {} ms, pace {}",
        format_optional(limits.slots_per_second.map(u64::from)),
        format_optional(limits.bytes_per_second),
        plural(limits.slots_per_move, "slot"),
        plural(limits.moves_per_source, "move"),
        limits.moves_per_target,
        limits.overlap_ms,
        limits.pace.as_str()
    )
}

fn format_optional(number: Option<u64>) -> String {
    number.map_or_else(|| "none".to_owned(), |number| number.to_string())
}

fn format_windows(windows: &[Window]) -> String {
    let texts: Vec<String> = windows.iter().map(ToString::to_string).collect();
    if texts.is_empty() { "any time".to_owned() } else { format!("{} (UTC)", texts.join(", ")) }
}

fn format_probes(policy: &HealthPolicyBody) -> String {
    if policy.probe == ProbeKind::Off {
        return "off".to_owned();
    }
    let [interval, timeout, recovery] = [policy.interval_ms, policy.timeout_ms, policy.recovery_ms].map(format_millis);
    format!(
        "{} every {interval}, timeout {timeout}, unhealthy after {}, recovery {recovery}\n\
         failover at most {}% ejected, flush on return: {}",
        policy.probe.as_str(),
        plural(policy.failures, "failure"),
        policy.max_ejected_percent,
        policy.flush_on_return
    )
}

/// Formats the row of `cluster show` for the settings that only the cluster's driver has.
fn driver_settings(cluster: &ClusterView) -> (&'static str, String) {
    let policy = &cluster.policy;
    let limit = |value: Option<u64>, unit: &str| value.map_or_else(|| "none".to_owned(), |n| format!("{n}{unit}"));
    match cluster.driver {
        DriverKind::Cache => ("keys", format!("hash tags: {}, plain keys: {}", policy.hash_tags, policy.plain_keys)),
        DriverKind::None => ("keys", format!("hash tags: {}", policy.hash_tags)),
        DriverKind::Manual => ("claims", format!("time out after {}", format_millis(policy.claim_timeout_ms))),
        DriverKind::Redis => {
            let text = format!(
                "max transfer {} bytes, node latency {}, target memory {}, replica lag {}",
                policy.max_transfer_bytes,
                limit(policy.max_node_latency_ms, " ms"),
                limit(policy.max_target_memory_percent.map(u64::from), "%"),
                limit(policy.max_replica_lag_bytes, " bytes")
            );
            ("load", text)
        }
    }
}
