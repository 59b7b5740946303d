//! Changes the two settings of a cluster: its driver and its policy. Not every policy suits every driver, so the two
//! are always validated together.

use serde_json::json;
use slotkeeper_core::domain::{BackoffLimits, DriverKind, HealingMode, Policy, Preparation, Rejection, Window};

use super::{Outcome, check_revision};
use crate::state::{AuditEvent, Cluster, CommandReceipt, SettingChange};

/// Changes the driver, the policy or both.
pub(super) fn configure(
    cluster: &mut Cluster,
    if_match: Option<u64>,
    driver: Option<DriverKind>,
    policy: Option<&Policy>,
) -> Result<Outcome, Rejection> {
    check_revision("cluster", &cluster.name, cluster.revision, if_match)?;
    let new_driver = driver.unwrap_or(cluster.driver);
    let new_policy = match policy {
        Some(policy) => policy.clone(),
        // The defaults of one driver can be invalid for another, so they follow the driver.
        None => cluster.policy.clone().with_driver(cluster.driver, new_driver),
    };
    validate_policy(&new_policy, new_driver)?;
    let mut changes = Vec::new();
    if new_driver != cluster.driver {
        check_driver_change(cluster, new_driver)?;
        changes.push(SettingChange::new("driver", cluster.driver.as_str(), new_driver.as_str()));
    }
    if new_policy.hash_tags != cluster.policy.hash_tags {
        ensure_no_plan(cluster, "hash_tags")?;
    }
    if new_policy.plain_keys != cluster.policy.plain_keys {
        ensure_no_plan(cluster, "plain_keys")?;
    }
    changes.extend(policy_changes(&cluster.policy, &new_policy));
    if !changes.is_empty() {
        cluster.revision += 1;
    }
    update_windows(cluster, &new_policy.limits.windows)?;
    cluster.driver = new_driver;
    cluster.policy = new_policy;
    let audit = vec![AuditEvent::ClusterConfigured { changes }];
    Ok(Outcome {
        audit,
        receipt: CommandReceipt { revision: Some(cluster.revision), ..CommandReceipt::default() },
        ..Outcome::default()
    })
}

/// Passes a change of the policy's time windows on to the unfinished plans that have a copy of them.
fn update_windows(cluster: &mut Cluster, windows: &[Window]) -> Result<(), Rejection> {
    let former = &cluster.policy.limits.windows;
    if former == windows || former.is_empty() {
        return Ok(());
    }
    let mut plans = Vec::new();
    for record in cluster.plans.values() {
        if record.state().can_act() && !record.follows_policy && record.copied_windows() == former {
            plans.push(record.plan.id.clone());
        }
    }
    for id in &plans {
        cluster.record_mut(id)?.later_windows = Some(windows.to_vec());
    }
    Ok(())
}

/// Checks that the policy is valid, and that `driver` supports all of its settings.
pub(super) fn validate_policy(policy: &Policy, driver: DriverKind) -> Result<(), Rejection> {
    if policy.health.is_enabled() && driver.capabilities().observes_nodes {
        return Err(Rejection::invalid("policy.health.probe", &"must be off with the redis driver"));
    }
    if !policy.hash_tags && driver.capabilities().moves_data {
        return Err(Rejection::invalid("policy.hash_tags", &"must be true unless the driver is cache or none"));
    }
    if policy.healing != HealingMode::Report && driver.capabilities().external_movers {
        let reason = "must be report with the manual driver, because only the servers know which copy is current";
        return Err(Rejection::invalid("policy.healing", &reason));
    }
    if policy.plain_keys && driver.capabilities().fences_owners {
        return Err(Rejection::invalid("policy.plain_keys", &"must be false with the driver none"));
    }
    if policy.auto_approve_workers.is_some() && !(driver.capabilities().fences_owners && policy.health.is_enabled()) {
        let reason = "needs the driver none and a probe, which checks each listed address";
        return Err(Rejection::invalid("policy.auto_approve_workers", &reason));
    }
    check_backoff_support(policy, driver)?;
    let limits = policy.limits.validate().and(policy.limits.check_support(driver));
    limits.map_err(|invalid| Rejection::invalid(&format!("policy.limits.{}", invalid.what), &invalid.reason))?;
    policy.validate().map_err(|invalid| Rejection::invalid(&format!("policy.{}", invalid.what), &invalid.reason))
}

/// Rejects limits that slow a rollout down when servers are under load, unless the driver can measure that load.
fn check_backoff_support(policy: &Policy, driver: DriverKind) -> Result<(), Rejection> {
    if policy.backoff == BackoffLimits::NONE || driver.capabilities().observes_nodes {
        return Ok(());
    }
    let reason = format!("the {} driver cannot enforce limits on latency, memory or replica lag", driver.as_str());
    Err(Rejection::invalid("policy", &reason))
}

/// Rejects a change of the driver that could lose data, or that the present nodes and plans do not allow.
fn check_driver_change(cluster: &Cluster, new_driver: DriverKind) -> Result<(), Rejection> {
    ensure_no_plan(cluster, "the driver")?;
    let name = &cluster.name;
    let old = cluster.driver.capabilities();
    let new = new_driver.capabilities();
    // After a change to `none`, slots would move without their data. After a change from it, the ownership numbers
    // would fall, so a database that refuses lower numbers would refuse the rightful owner.
    let changes_to_or_from_none = new.fences_owners != old.fences_owners;
    if changes_to_or_from_none && !cluster.nodes.is_empty() {
        return Err(Rejection::conflict(format!(
            "cluster {name} has nodes, so its driver cannot change to or from none"
        )));
    }
    if let Some(node) = cluster.unjoined.keys().next() {
        let node = &cluster.nodes[node].value;
        let reason = format!("the driver cannot change while node {node} has not joined: remove it first");
        return Err(Rejection::conflict_until(reason, Preparation::RemoveNode));
    }
    // Later plans would reassign slots, leave their data behind, and report success.
    let stops_moving_data = old.moves_data && !new.moves_data;
    if stops_moving_data && cluster.table.range_count() > 0 {
        return Err(Rejection::conflict(format!(
            "cluster {name} has assigned slots, so its driver cannot change to {}, which moves no data",
            new_driver.as_str()
        )));
    }
    Ok(())
}

/// Rejects a change of `setting` while a plan that was reviewed under its old value is unfinished.
fn ensure_no_plan(cluster: &Cluster, setting: &str) -> Result<(), Rejection> {
    cluster.ensure_no_rollout()?;
    let Some(record) = cluster.open_plans().next() else { return Ok(()) };
    let (plan, state) = (&record.plan.id, record.state().as_str());
    Err(Rejection::conflict_until(
        format!("{setting} cannot change while plan {plan} is {state}: withdraw it first"),
        Preparation::WithdrawPlan(plan.clone()),
    ))
}

/// Lists the settings that differ, for the audit record.
fn policy_changes(before: &Policy, after: &Policy) -> Vec<SettingChange> {
    let fields = |policy: &Policy| {
        let limits = &policy.limits;
        let health = &policy.health;
        [
            ("approvals", json!(policy.approvals)),
            ("author_may_approve", json!(policy.author_may_approve)),
            ("tokens_may_approve", json!(policy.tokens_may_approve)),
            ("ttl_ms", json!(policy.ttl_ms)),
            ("auto_approve_max_slots", json!(policy.auto_approve_max_slots)),
            ("auto_approve_workers", json!(policy.auto_approve_workers.map(|count| count.to_string()))),
            ("moves_per_source", json!(limits.moves_per_source)),
            ("moves_per_target", json!(limits.moves_per_target)),
            ("slots_per_move", json!(limits.slots_per_move)),
            ("slots_per_second", json!(limits.slots_per_second)),
            ("bytes_per_second", json!(limits.bytes_per_second)),
            ("overlap_ms", json!(limits.overlap_ms)),
            ("pace", json!(limits.pace)),
            ("windows", json!(limits.windows)),
            ("max_transfer_bytes", json!(policy.max_transfer_bytes)),
            ("max_node_latency_ms", json!(policy.backoff.node_latency_ms)),
            ("max_target_memory_percent", json!(policy.backoff.target_memory_percent)),
            ("max_replica_lag_bytes", json!(policy.backoff.replica_lag_bytes)),
            ("healing", json!(policy.healing)),
            ("health.probe", json!(health.probe)),
            ("health.http_path", json!(health.http_path)),
            ("health.interval_ms", json!(health.interval_ms)),
            ("health.timeout_ms", json!(health.timeout_ms)),
            ("health.failures", json!(health.failures)),
            ("health.recovery_ms", json!(health.recovery_ms)),
            ("health.max_ejected_percent", json!(health.max_ejected_percent)),
            ("health.flush_on_return", json!(health.flush_on_return)),
            ("health.release_timeout_ms", json!(health.release_timeout_ms)),
            ("hash_tags", json!(policy.hash_tags)),
            ("plain_keys", json!(policy.plain_keys)),
            ("lease_timeout_ms", json!(policy.lease_timeout_ms)),
        ]
    };
    let pairs = fields(before).into_iter().zip(fields(after)).filter(|(old, new)| old != new);
    pairs.map(|((name, old), (_, new))| SettingChange::new(name, old, new)).collect()
}
