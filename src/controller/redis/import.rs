//! Imports a running Redis cluster: records its nodes, shards and slots as the topology of a cluster.
//!
//! The API calls this when a user adopts a cluster, and the command `apply --seed` calls it to learn the cluster that
//! it is to change. The input is either the text of `CLUSTER NODES`, or the address of a seed. An import changes
//! nothing on the servers.
//!
//! In this file, a [`Cluster`] is the controller's record, and `before` is that record before the import. Adopting a
//! cluster again (`replace`) updates the record, for example after another tool has moved slots.
//!
//! Both kinds of input end in [`adopt`], which takes these steps:
//!
//! 1. If the import replaces a topology, check that it describes the same Redis cluster.
//! 2. Add what the servers do not know: zones, weights, drains, and replicas that are stopped for maintenance.
//! 3. Commit the result as one change, unless this is a dry run.
//!
//! The roles that the servers report may need a correction. A replica that was reset or stopped can look like a primary
//! without slots. Taken as it is, it would become a shard of its own, or be left out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use slotkeeper_cluster_nodes as cluster_nodes;
use slotkeeper_cluster_nodes::{ImportedCluster, ParseError};
use slotkeeper_core::domain::{
    Address, ClusterName, DriverKind, Host, Node, NodeId, NodeState, Permission, Preparation, Rejection, Remedy, Shard,
    ShardId, SlotTable, Weight, Zones, normalize_address, plural,
};
use slotkeeper_driver::nodes::{Discovery, NodeAdmin};

use crate::controller::{Caller, Change, Cluster, CommandReceipt, ControlError, Controller, Op, Versioned};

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
    /// What the notes advise.
    pub remedies: Vec<Remedy>,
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
    let Some(inspector) = controller.nodes().find_inspector_of_kind(DriverKind::Redis, cluster) else {
        return Err(Rejection::conflict("cannot adopt from a seed: the redis driver is not available").into());
    };
    for address in options.other_seeds.iter().filter(|other| *other != seed).chain([seed]) {
        crate::controller::nodes::address::authorize_connection(
            controller,
            caller,
            inspector.nodes(),
            &before,
            address,
        )
        .await?;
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
        return Err(Rejection::conflict_until(reason, Preparation::ReplaceTable).into());
    }
    if shards > 0 && !driver.capabilities().observes_nodes {
        let reason = format!("cluster {name} uses driver {}: set its driver to redis first", driver.as_str());
        return Err(Rejection::conflict_until(reason, Preparation::SetDriver).into());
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
    Ok(Some(ImportResult {
        receipt: Some(receipt),
        cluster: controller.cluster(cluster)?,
        notes: Vec::new(),
        remedies: Vec::new(),
    }))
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
    Ok(ImportResult { receipt: changed.receipt, cluster: changed.cluster, notes, remedies: Vec::new() })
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

/// Rejects a replacement table from a different Redis cluster, which would send clients to the wrong servers. `others`
/// are the recorded clusters that the caller may administer.
fn check_same_cluster(
    others: &[Arc<Cluster>],
    before: &Cluster,
    nodes: &[Node],
    shards: &[Shard],
    table: &SlotTable,
) -> Result<(), Rejection> {
    // The import belongs to another recorded cluster if that one knows more of its primaries.
    let count_known =
        |cluster: &Cluster| shards.iter().filter(|shard| cluster.nodes.contains_key(&shard.primary)).count();
    let other = others.iter().find(|other| other.name != before.name && count_known(other) > count_known(before));
    if other.is_none() && is_same_cluster(before, nodes, shards, table) {
        return Ok(());
    }
    let origin = other.map_or_else(|| "another cluster".to_owned(), |other| format!("cluster {}", other.name));
    let imported = nodes.iter().filter(|node| shards.iter().any(|shard| shard.primary == node.id));
    let current = before.shards.values().map(|shard| &before.nodes[&shard.value.primary].value);
    Err(Rejection::conflict(format!(
        "these nodes belong to {origin}, with primaries such as {}; cluster {} has {}: use a node of the same \
         cluster, or, if most primaries were replaced, delete the cluster and adopt it again",
        sample_addresses(imported),
        before.name,
        sample_addresses(current)
    )))
}

/// Returns whether at least half of the old slot owners are among the new nodes, or at least half of the new slot
/// owners are among the old nodes.
///
/// A smaller overlap proves nothing, because a server keeps its id when it moves to another cluster.
fn is_same_cluster(before: &Cluster, nodes: &[Node], shards: &[Shard], table: &SlotTable) -> bool {
    // If no slot was assigned, all old shards count as owners.
    let owned_nothing = before.table.range_count() == 0;
    let old_shards = before.shards.values().map(|shard| &shard.value);
    let old = old_shards.filter(|shard| owned_nothing || before.table.count_of(&shard.id) > 0);
    let new = shards.iter().filter(|shard| table.count_of(&shard.id) > 0);
    let imported: BTreeSet<&NodeId> = nodes.iter().map(|node| &node.id).collect();
    at_least_half(old.map(|shard| &shard.primary), |id| imported.contains(id))
        || at_least_half(new.map(|shard| &shard.primary), |id| before.shards.containing(id).is_some())
}

fn at_least_half<'a>(nodes: impl Iterator<Item = &'a NodeId>, is_known: impl Fn(&NodeId) -> bool) -> bool {
    let (known, others): (Vec<&NodeId>, Vec<&NodeId>) = nodes.partition(|id| is_known(id));
    !known.is_empty() && known.len() >= others.len()
}

/// Formats the addresses of up to three nodes.
fn sample_addresses<'a>(nodes: impl Iterator<Item = &'a Node>) -> String {
    let addresses: Vec<String> = nodes.take(3).map(ToString::to_string).collect();
    addresses.join(", ")
}

/// Warns about other clusters that manage any of these nodes.
fn overlap_warnings(others: &[Arc<Cluster>], cluster: &ClusterName, nodes: &[Node]) -> Vec<String> {
    let mut warnings = Vec::new();
    for other in others.iter().filter(|other| other.name != *cluster) {
        if nodes.iter().any(|node| other.nodes.contains_key(&node.id)) {
            warnings.push(format!(
                "cluster {} has the same nodes: delete one of the two clusters, or their rollouts will conflict",
                other.name
            ));
        }
    }
    warnings
}

/// Records running primaries without slots as replicas, where the earlier topology or the other shards suggest that
/// they should be. A replica that has been reset looks like such a primary.
fn attach_empty_primaries(discovery: &mut Discovery, before: &Cluster, options: &ImportOptions) {
    let ImportedCluster { shards, table, .. } = &mut discovery.imported;
    for id in &discovery.running {
        let Some(index) = shards.iter().position(|shard| shard.primary == *id && is_lone_node(shard, table)) else {
            continue;
        };
        // `home` is the index of the shard that the node should replicate.
        let mut home = None;
        if options.has_history {
            home = find_former_shard(before, shards, id);
        }
        if home.is_none() && options.infer_replicas {
            // `displaced` has the servers that show signs of an earlier role: they hold keys, or have forgotten peers
            // that still list them.
            home = find_shard_in_need(shards, table, discovery.displaced.contains(id));
        }
        // The node becomes a replica in `home`, and the empty shard that it formed goes away.
        if let Some(home) = home {
            shards[home].replicas.push(id.clone());
            table.remove_shard(&shards.remove(index).id).expect("the shard has no slots");
        }
    }
}

/// Keeps each reserved replica in its shard, if the import omits it or shows it as an empty shard.
///
/// For example, a primary is made a replica with `CLUSTER FAILOVER` and stopped at once, before every peer has learned
/// its new role. Those peers still list it as a failed primary without slots, and the import would drop it or make it a
/// shard of its own.
fn keep_reserved_replicas(before: &Cluster, nodes: &mut Vec<Node>, shards: &mut Vec<Shard>, table: &mut SlotTable) {
    for id in before.reserved_nodes() {
        let Some(home) = find_former_shard(before, shards, &id) else { continue };
        let node = &before.nodes[&id].value;
        let is_replaced = nodes.iter().any(|other| other.id != id && Address::from(other) == Address::from(node));
        let current = find_shard_of(shards, &id);
        // Trust the import if another node has the address now, or if it shows the node with slots or in a shard with
        // others.
        let is_in_use = current.is_some_and(|current| !is_lone_node(&shards[current], table));
        if is_replaced || is_in_use {
            continue;
        }
        shards[home].replicas.push(id);
        match current {
            Some(current) => table.remove_shard(&shards.remove(current).id).expect("the shard has no slots"),
            None => nodes.push(node.clone()),
        }
    }
}

/// Discovery leaves out failed primaries without slots. This records those at `addresses` anyway, each as a shard that
/// can get no slots, so that a plan can remove them.
async fn keep_failed_primaries(servers: &dyn NodeAdmin, imported: &mut ImportedCluster, addresses: &[Address]) {
    let mut wanted = addresses.to_vec();
    for address in addresses {
        wanted.extend(servers.resolve(address).await.unwrap_or_default());
    }
    for node in imported.failed.extract_if(.., |node| wanted.contains(&Address::from(&*node))) {
        let id = ShardId::new(node.id.as_str()).expect("node IDs and shard IDs have the same syntax");
        if imported.table.insert_shard(id.clone()) {
            imported.shards.push(Shard { max_slots: Some(0), ..Shard::new(id, node.id.clone(), Weight::ONE) });
            imported.nodes.push(node);
        }
    }
    imported.shards.sort_by(|one, other| one.id.cmp(&other.id));
}

/// Returns whether `shard` is only a primary, without slots or replicas.
fn is_lone_node(shard: &Shard, table: &SlotTable) -> bool {
    shard.replicas.is_empty() && table.count_of(&shard.id) == 0
}

/// Returns the index of the shard that has `node` as its primary or as a replica.
fn find_shard_of(shards: &[Shard], node: &NodeId) -> Option<usize> {
    shards.iter().position(|shard| shard.nodes().any(|id| id == node))
}

/// If `node` was a replica in `before`, returns the index of the imported shard that has its former primary.
fn find_former_shard(before: &Cluster, shards: &[Shard], node: &NodeId) -> Option<usize> {
    let former_primary = &before.shard_of(node)?.value.primary;
    if former_primary == node {
        return None;
    }
    find_shard_of(shards, former_primary)
}

/// Returns the index of the slot owner with the fewest replicas, if an unused server should become its replica.
/// `had_role` says that the server shows signs of an earlier role in the cluster.
fn find_shard_in_need(shards: &[Shard], table: &SlotTable, had_role: bool) -> Option<usize> {
    let owners = shards.iter().enumerate().filter(|(_, shard)| table.count_of(&shard.id) > 0);
    let most_replicas = owners.clone().map(|(_, shard)| shard.replicas.len()).max()?;
    let (index, neediest) = owners.min_by_key(|(_, shard)| shard.replicas.len())?;
    // If all shards have equally many replicas, none is missing, and a server without an earlier role is a spare.
    if neediest.replicas.len() < most_replicas || had_role { Some(index) } else { None }
}

/// Sets the weights of the shards whose nodes `weights` names. Returns a note if it also names other servers.
pub(in crate::controller) fn assign_weights(
    weights: &BTreeMap<String, Weight>,
    nodes: &[Node],
    shards: &mut [Shard],
) -> Result<Option<String>, Rejection> {
    let mut assigned: BTreeMap<ShardId, (&Node, Weight)> = BTreeMap::new();
    let mut unknown = Vec::new();
    for (name, &weight) in weights {
        let address = normalize_address(name).parse::<Address>().ok();
        let found = nodes.iter().find(|node| node.id.as_str() == name || address == Some(Address::from(*node)));
        let Some(node) = found else {
            unknown.push(name.as_str());
            continue;
        };
        for shard in shards.iter_mut().filter(|shard| shard.nodes().any(|id| *id == node.id)) {
            let earlier = assigned.insert(shard.id.clone(), (node, weight));
            if let Some((other, other_weight)) = earlier
                && other_weight != weight
            {
                let reason = format!("{other} and {node} are in one shard, but have different weights");
                return Err(Rejection::invalid("weights", &reason));
            }
            shard.weight = weight;
        }
    }
    Ok((!unknown.is_empty()).then(|| format!("weights specified for unknown nodes: {}", unknown.join(", "))))
}

/// Copies zones, weights and draining states from `before` to the imported nodes and shards. A shard's `min_slots`,
/// `max_slots` and pinned slots, which must stay on it, are not copied. Returns a note for the operator if any shard
/// had them.
fn preserve_settings(before: &Cluster, nodes: &mut [Node], shards: &mut [Shard]) -> Option<String> {
    for node in nodes {
        let Some(Versioned { value: old, .. }) = before.nodes.get(&node.id).map(|old| &**old) else { continue };
        node.zone = node.zone.take().or_else(|| old.zone.clone());
        if node.state == NodeState::Active && old.state == NodeState::Draining {
            node.state = NodeState::Draining;
        }
    }
    for shard in shards {
        if let Some(old) = before.shards.containing(&shard.primary).and_then(|id| before.shards.get(id)) {
            shard.weight = old.value.weight;
        }
    }
    let is_bound = |shard: &Shard| shard.min_slots.or(shard.max_slots).is_some() || !shard.pinned.is_empty();
    let bound: Vec<&str> =
        before.shards.values().map(|old| &old.value).filter(|old| is_bound(old)).map(|old| old.id.as_str()).collect();
    (!bound.is_empty()).then(|| format!("dropped the slot bounds and pins of {}", bound.join(", ")))
}
