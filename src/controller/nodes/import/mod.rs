//! Imports ("adopts") a running Redis cluster: records its nodes, shards and slots as the topology of a cluster.
//!
//! The API calls this when a user adopts a cluster, and the command `apply --seed` calls it to learn the cluster that
//! it is to change. The input is either the text of `CLUSTER NODES`, or the address of a *seed*, which is any node from
//! which the others are found. An import changes nothing on the servers.
//!
//! In this file, a [`Cluster`] is the controller's record, and `before` is that record before the import. Adopting a
//! cluster again (`replace`) updates the record, for example after another tool has moved slots.
//!
//! Both kinds of input end in [`adopt`], which takes these steps:
//!
//! 1. If the import replaces a topology, check that it describes the same Redis cluster.
//! 2. Add what the servers do not know: zones, weights, drains, and replicas that are stopped for maintenance.
//! 3. Commit the result as one change, unless this is a dry run.

mod identity;
mod roles;
pub(super) mod settings;

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_cluster_nodes::{self as cluster_nodes, ImportedCluster, ParseError};
use slotkeeper_core::domain::{Address, ClusterName, DriverKind, Host, Permission, Rejection, Weight, Zones, plural};
use slotkeeper_driver::nodes::Discovery;

use self::identity::{check_same_cluster, overlap_warnings};
use self::roles::{attach_empty_primaries, keep_failed_primaries, keep_reserved_replicas};
use self::settings::{assign_weights, preserve_settings};
use crate::controller::{Caller, Change, Cluster, CommandReceipt, ControlError, Controller, Op};

/// Options for importing a cluster.
#[derive(Clone, Debug, Default)]
#[expect(clippy::struct_excessive_bools, reason = "the options are independent")]
pub struct ImportOptions {
    /// How to assign zones to the nodes.
    pub zones: Zones,
    /// The weight of each shard, by the ID or address of any of its nodes.
    pub weights: BTreeMap<String, Weight>,
    /// Whether to replace an existing slot table.
    pub replace: bool,
    /// Whether an import from a seed only computes its result.
    pub dry_run: bool,
    /// Servers to ask for the nodes and slots that a seed does not lead to.
    pub other_seeds: Vec<Address>,
    /// Failed primaries without slots to record, so that a plan can remove them.
    pub keep_failed: Vec<Address>,
    /// Whether to record running primaries without slots as replicas of the shards that lack one.
    pub infer_replicas: bool,
    /// Whether to trust the recorded roles: a former replica that now runs as an empty primary is then recorded in its
    /// old shard again. False for the temporary controller inside `apply --seed`, whose record can be outdated.
    pub has_history: bool,
}

/// The result of an import.
#[derive(Clone, Debug)]
pub struct ImportResult {
    /// The receipt of the commit. `None` for a dry run.
    pub receipt: Option<CommandReceipt>,
    /// The cluster after the import.
    pub cluster: Arc<Cluster>,
    /// Notes for the operator, one sentence each.
    pub notes: Vec<String>,
}

/// Imports the nodes, shards and slots in `CLUSTER NODES` output as one new version of the topology. The cluster must
/// be empty unless `options.replace` is set. `default_host` is used for a node that does not report its own host.
///
/// # Errors
/// Returns [`Rejection::Invalid`] for malformed text, [`Rejection::Conflict`] if a slot is migrating or importing,
/// and the errors of [`Requests::change`](crate::controller::Requests::change).
pub async fn import_nodes_text(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    text: &[u8],
    default_host: Option<&Host>,
    options: &ImportOptions,
) -> Result<ImportResult, ControlError> {
    let mut replaced = None;
    if options.replace {
        if let Some(earlier) = previous_import(controller, caller, cluster).await? {
            return Ok(earlier);
        }
        replaced = Some(controller.cluster(cluster)?);
    }
    let imported = cluster_nodes::adopt(text, default_host).map_err(|error| match error {
        ParseError::Malformed { .. } => Rejection::invalid("nodes_text", &error),
        ParseError::OpenSlot { .. } => Rejection::conflict(format!("{error}; adopt from a seed instead")),
    })?;
    adopt(controller, caller, cluster, imported, options, replaced).await
}

/// Imports the Redis cluster that `seed` belongs to, even if its nodes do not fully agree. If the destination
/// `cluster` is empty, it is switched to the Redis driver.
///
/// # Errors
/// Fails if the seed is unreachable or does not belong to the cluster of its peers. Also returns the errors of
/// [`Requests::change`](crate::controller::Requests::change).
pub async fn import_seed(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    seed: &Address,
    options: &ImportOptions,
) -> Result<ImportResult, ControlError> {
    if let Some(earlier) = previous_import(controller, caller, cluster).await? {
        return Ok(earlier);
    }
    // Reject a token that is limited to certain clusters before contacting the seed. The state machine would reject it
    // too, but a discovery error could first reveal details of other clusters' servers.
    let scope = controller.tokens().scope(&caller.actor, Permission::Administer);
    if !scope.is_all() {
        let action = format!("adopt Redis servers: the role is limited to clusters {scope}");
        return Err(Rejection::Forbidden { role: caller.actor.role.to_string(), action }.into());
    }
    let before = controller.cluster(cluster)?;
    check_destination(&before, options)?;
    let Some(inspector) = controller.nodes().inspector(DriverKind::Redis) else {
        return Err(Rejection::conflict("cannot adopt from a seed: the redis driver is not available").into());
    };
    for address in options.other_seeds.iter().filter(|other| *other != seed).chain([seed]) {
        super::address::authorize_connection(controller, caller, inspector.nodes(), cluster, address).await?;
    }

    let mut discovery = inspector.nodes().discover(seed, &options.other_seeds).await?;
    attach_empty_primaries(&mut discovery, &before, options);
    let Discovery { mut imported, keys, .. } = discovery;
    if imported.table.range_count() == 0 && before.table.range_count() > 0 {
        let reason = format!("{seed} knows no slot owner, so it may have been reset: use another node as the seed");
        return Err(Rejection::conflict(reason).into());
    }
    keep_failed_primaries(inspector.nodes(), &mut imported, &options.keep_failed).await;
    imported.notes.push(format!("the primaries hold {}", plural(keys, "key")));

    let mut caller = caller.clone();
    if before.driver != DriverKind::Redis && !options.dry_run {
        imported.notes.push(format!("changed the driver from {} to redis", before.driver.as_str()));
        // Switching the driver changes the cluster's revision, so check `If-Match` on this commit and not on the import
        // that follows. The idempotency key stays with the import, whose result a repeated request must get.
        let caller = Caller { idempotency: None, precondition: caller.precondition.take(), ..caller.clone() };
        controller.submit(&caller, switch_to_redis(&before)).await?;
    }
    let replaced = options.replace.then_some(before);
    adopt(controller, &caller, cluster, imported, options, replaced).await
}

/// Refuses an import from a seed into a cluster that has shards, unless it is a Redis cluster and is to be replaced.
fn check_destination(before: &Cluster, options: &ImportOptions) -> Result<(), ControlError> {
    let name = &before.name;
    let shards = before.shards.len();
    let driver = before.driver;
    if shards > 0 && !options.replace {
        let reason = format!(
            "cluster {name} already has {}: adopt into an empty cluster or set the option `replace`",
            plural(shards, "shard")
        );
        return Err(Rejection::conflict(reason).into());
    }
    if shards > 0 && !driver.capabilities().observes_nodes {
        let reason = format!("cluster {name} uses driver {}: set its driver to redis first", driver.as_str());
        return Err(Rejection::conflict(reason).into());
    }
    Ok(())
}

/// Returns the result of an earlier request with the same idempotency key.
async fn previous_import(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
) -> Result<Option<ImportResult>, ControlError> {
    controller.linearize().await?;
    let Some(receipt) = controller.previous_receipt(caller, cluster)? else { return Ok(None) };
    Ok(Some(ImportResult { receipt: Some(receipt), cluster: controller.cluster(cluster)?, notes: Vec::new() }))
}

/// Completes the `imported` topology and commits it. `before` is the cluster whose topology it replaces, if any.
async fn adopt(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    imported: ImportedCluster,
    options: &ImportOptions,
    before: Option<Arc<Cluster>>,
) -> Result<ImportResult, ControlError> {
    let ImportedCluster { mut nodes, names, mut shards, mut table, mut notes, .. } = imported;
    // A cluster without shards has nothing to compare or preserve, so it accepts any import.
    let before = before.filter(|before| !before.shards.is_empty());
    let others = controller.clusters_in(&controller.tokens().scope(&caller.actor, Permission::Administer));
    if let Some(before) = &before {
        check_same_cluster(&others, before, &nodes, &shards, &table)?;
        keep_reserved_replicas(before, &mut nodes, &mut shards, &mut table);
    }
    notes.extend(options.zones.assign(&mut nodes, &names));
    notes.extend(overlap_warnings(&others, cluster, &nodes));
    if before.is_some() {
        // Copy the settings from the latest state instead of `before`. A shard's `min_slots` and `max_slots` may
        // have changed since, and the version check on commit would not detect that.
        notes.extend(preserve_settings(&*controller.cluster(cluster)?, &mut nodes, &mut shards));
    }
    notes.extend(assign_weights(&options.weights, &nodes, &mut shards)?);
    let replaces = before.map(|before| before.version());
    let change = Change::Import { nodes, shards, table, replaces };
    let changed = controller.requests().change(caller, cluster, vec![change], options.dry_run).await?;
    Ok(ImportResult { receipt: changed.receipt, cluster: changed.cluster, notes })
}

/// Builds the operation that switches an empty cluster to the Redis driver. Rollout limits that were left at the old
/// driver's defaults change to the Redis driver's defaults.
fn switch_to_redis(cluster: &Cluster) -> Op {
    let driver = DriverKind::Redis;
    let policy = Some(cluster.policy.clone().with_driver(cluster.driver, driver));
    let name = cluster.name.clone();
    let if_match = Some(cluster.revision);
    Op::ConfigureCluster { name, if_match, driver: Some(driver), policy }
}
