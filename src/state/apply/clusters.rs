//! Handles the commands that create, configure and delete a cluster.
//!
//! A cluster has two settings. Its *driver* says what kind of nodes it has and who moves their data: `redis`, `cache`,
//! `manual` (the user's own service) or `none` (only a slot table). Its *policy* has the review rules, the limits of
//! rollouts and the health checks. Not every policy suits every driver, so the two are always validated together.
//!
//! The capability `observes_nodes` is true only for the driver `redis`, `moves_data` for `redis` and `manual`,
//! `external_movers` for `manual`, and `fences_owners` for `none`.
//!
//! In a `cache` or `none` cluster, each slot has an *ownership number*, which increases when the slot gets a new owner.
//! Cache clients put it into their keys, unless the policy has `plain_keys`, so that they never read an earlier owner's
//! values. With `none`, the nodes use it as a fencing token.
//!
//! A *revision* is the number that the API returns as an `ETag`. The revisions of a new cluster start above those of
//! all deleted ones, so that an old `ETag` never matches. `revision_high` and `generation_high` remember the highest
//! values that a new cluster must exceed.

use std::sync::Arc;

use serde_json::json;
use slotkeeper_core::domain::{
    Address, BackoffLimits, ClusterId, ClusterName, DriverKind, Epoch, Generation, HealingMode, Policy, Rejection,
    SharedMap, SlotTable,
};

use super::{Context, Outcome, check_revision};
use crate::state::cluster::CLUSTERS_MAX;
use crate::state::{
    AuditEvent, Cluster, CommandReceipt, Event, Nodes, Ownership, SettingChange, Shards, State, UndoLog, invariants,
};

impl State {
    pub(super) fn create_cluster(
        &mut self,
        context: &Context<'_>,
        name: &ClusterName,
        id: &ClusterId,
        driver: DriverKind,
        policy: &Policy,
    ) -> Result<Outcome, Rejection> {
        if self.clusters.contains_key(name) {
            return Err(Rejection::Exists { what: "cluster".to_owned(), id: name.to_string() });
        }
        if self.clusters.values().any(|cluster| cluster.id == *id) {
            return Err(Rejection::Exists { what: "cluster id".to_owned(), id: id.to_string() });
        }
        if self.clusters.len() >= CLUSTERS_MAX {
            return Err(Rejection::LimitExceeded { what: "clusters".to_owned(), limit: CLUSTERS_MAX as u64 });
        }
        validate_policy(policy, driver)?;
        // The generation is the first part of the topology version. It exceeds that of every earlier cluster, so
        // clients that remember a deleted cluster of this name accept the new topology.
        let generation = Generation((self.generation_high.0 + 1).max(context.now.unix_seconds()));
        let mut cluster = Cluster {
            id: id.clone(),
            name: name.clone(),
            generation,
            epoch: Epoch(1),
            members_epoch: Epoch(1),
            revision: self.revision_high + 1,
            revision_high: self.revision_high,
            created_at: context.now,
            driver,
            policy: policy.clone(),
            nodes: Nodes::default(),
            shards: Shards::default(),
            table: SlotTable::new(),
            moving: Vec::new(),
            ownership: Ownership::default(),
            plans: SharedMap::new(),
            plans_proposed: 0,
            active: None,
            interrupted: Vec::new(),
            undo: UndoLog::default(),
            unjoined: SharedMap::new(),
            removed: Vec::new(),
            health: SharedMap::new(),
            maintenance: Vec::new(),
            departed: Vec::new(),
            rolls: SharedMap::default(),
            problems: Vec::new(),
        };
        // This gives the slots of a `cache` or `none` cluster their first ownership numbers.
        cluster.update_ownership(&cluster.clone());
        invariants::assert_cluster(&cluster);
        self.generation_high = generation;
        let version = cluster.version();
        let revision = Some(cluster.revision);
        self.clusters.insert(name.clone(), Arc::new(cluster));
        Ok(Outcome {
            cluster: Some(name.clone()),
            audit: vec![AuditEvent::ClusterCreated { driver, generation }],
            receipt: CommandReceipt { version: Some(version), revision, ..CommandReceipt::default() },
            events: vec![Event::TopologyChanged { cluster: name.clone(), version }],
            ..Outcome::default()
        })
    }

    pub(super) fn delete_cluster(&mut self, name: &ClusterName, if_match: Option<u64>) -> Result<Outcome, Rejection> {
        let cluster = self.clusters.get(name).ok_or_else(|| Rejection::not_found("cluster", name))?;
        check_revision("cluster", name, cluster.revision, if_match)?;
        cluster.ensure_no_rollout()?;
        let audit = vec![AuditEvent::ClusterDeleted { shards: cluster.shards.len(), epoch: cluster.epoch }];
        let receipt = CommandReceipt { version: Some(cluster.version()), ..CommandReceipt::default() };
        self.revision_high = self.revision_high.max(cluster.revision).max(cluster.highest_revision());
        // Cache clients put ownership numbers into their keys, and those of a new cluster start at its generation. If
        // it used the same servers and repeated a number, its clients would find this cluster's values.
        self.generation_high = self.generation_high.max(Generation(cluster.ownership.latest));
        self.clusters.remove(name);
        let events = vec![Event::ClusterDeleted { cluster: name.clone() }];
        Ok(Outcome { cluster: Some(name.clone()), audit, receipt, events, ..Outcome::default() })
    }
}

/// Audits that the controller is about to send its Redis credentials to a server outside the cluster.
pub(super) fn note_authentication(address: &Address) -> Outcome {
    let audit = vec![AuditEvent::AuthenticationAllowed { address: address.clone() }];
    Outcome { subject: Some(address.to_string()), audit, ..Outcome::default() }
}

/// Changes the driver, the policy or both.
pub(super) fn configure(
    cluster: &mut Cluster,
    if_match: Option<u64>,
    driver: Option<DriverKind>,
    policy: Option<&Policy>,
) -> Result<Outcome, Rejection> {
    check_revision("cluster", &cluster.name, cluster.revision, if_match)?;
    let new_driver = driver.unwrap_or(cluster.driver);
    let mut new_policy = policy.unwrap_or(&cluster.policy).clone();
    if policy.is_none() {
        // The default healing mode of one driver can be invalid for another, so it follows the driver.
        new_policy.healing = cluster.policy.clone().with_driver(cluster.driver, new_driver).healing;
    }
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
    cluster.driver = new_driver;
    cluster.policy = new_policy;
    let audit = vec![AuditEvent::ClusterConfigured { changes }];
    Ok(Outcome {
        audit,
        receipt: CommandReceipt { revision: Some(cluster.revision), ..CommandReceipt::default() },
        ..Outcome::default()
    })
}

/// Rejects a change of the driver that could lose data, or that the present nodes and plans do not allow.
fn check_driver_change(cluster: &Cluster, new_driver: DriverKind) -> Result<(), Rejection> {
    ensure_no_plan(cluster, "the driver")?;
    let name = &cluster.name;
    let old = cluster.driver.capabilities();
    let new = new_driver.capabilities();
    // After a change to `none`, slots would move without their data. After a change from it, the ownership numbers
    // would fall, and a database that refuses lower numbers would refuse the rightful owner.
    if new.fences_owners != old.fences_owners && !cluster.nodes.is_empty() {
        return Err(Rejection::conflict(format!(
            "cluster {name} has nodes, so its driver cannot change to or from none"
        )));
    }
    if let Some(node) = cluster.unjoined.keys().next() {
        let node = &cluster.nodes[node].value;
        let reason = format!("the driver cannot change while node {node} has not joined: remove it first");
        return Err(Rejection::conflict(reason));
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
    let (plan, state) = (&record.plan.id, record.state.as_str());
    Err(Rejection::conflict(format!("{setting} cannot change while plan {plan} is {state}: withdraw it first")))
}

/// Rejects limits that slow a rollout down when servers are under load, unless the driver can measure that load.
fn check_backoff_support(policy: &Policy, driver: DriverKind) -> Result<(), Rejection> {
    if policy.backoff == BackoffLimits::NONE || driver.capabilities().observes_nodes {
        return Ok(());
    }
    let reason = format!("the {} driver cannot enforce limits on latency, memory or replica lag", driver.as_str());
    Err(Rejection::invalid("policy", &reason))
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
            ("hash_tags", json!(policy.hash_tags)),
            ("plain_keys", json!(policy.plain_keys)),
            ("claim_timeout_ms", json!(policy.claim_timeout_ms)),
        ]
    };
    let pairs = fields(before).into_iter().zip(fields(after)).filter(|(old, new)| old != new);
    pairs.map(|((name, old), (_, new))| SettingChange::new(name, old, new)).collect()
}

/// Checks that the policy is valid, and that `driver` supports all of its settings.
fn validate_policy(policy: &Policy, driver: DriverKind) -> Result<(), Rejection> {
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
    check_backoff_support(policy, driver)?;
    let limits = policy.limits.validate();
    limits.map_err(|invalid| Rejection::invalid(&format!("policy.limits.{}", invalid.what), &invalid.reason))?;
    policy.validate().map_err(|invalid| Rejection::invalid(&format!("policy.{}", invalid.what), &invalid.reason))
}
