//! Checks cache servers, workers and other servers outside Redis Cluster before clients are sent to them.
//!
//! The `redis` driver checks its servers itself. For the other drivers, the controller sends a *probe*, which is the
//! same small request as in a health check. The cluster's health policy says which kind, and without one nothing is
//! probed. There are three checks:
//!
//! - A request must not list one server under two addresses ([`NodeQueries::refuse_second_names`]).
//! - A server that a request adds, or gives a new address, must pass its probe ([`NodeQueries::probe_new_addresses`]).
//! - A server that is about to receive slots must pass its probe, both when the plan is proposed and before the action
//!   begins ([`NodeQueries::probe_targets`]).
//!
//! `fitness` decides whether a reply is good enough for the role of the server.
//!
//! `NodeQueries` is the controller's access to the servers. Its `prober` is set when the process starts its health
//! checks. Without one, all three checks pass.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use futures::{StreamExt as _, future, stream};
use slotkeeper_core::domain::{
    Action, ActionKind, Host, Node, NodeId, NodeState, PlanBody, ProbeKind, Rejection, ShardId,
};
use slotkeeper_driver::health::{ProbeError, Prober, Protocol, lookup_ips};

use super::fitness::{CONCURRENT_PROBES_MAX, ServerRole, check_servers};
use crate::controller::{Change, Cluster, ControlError, NodeQueries, Place};

impl NodeQueries<'_> {
    /// Refuses `changes` that would list one server both by its IP address and by a host name, such as `10.0.0.5:11211`
    /// and `cache-1:11211`. Two host names may share an IP address, because a proxy can route by name.
    ///
    /// `before` is the cluster without the changes. A Redis Cluster (`observes_nodes`) is not checked here, because its
    /// driver compares node IDs instead.
    pub(in crate::controller) async fn refuse_second_names(
        self,
        before: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let compares_node_ids = before.driver.capabilities().observes_nodes;
        if changes.is_empty() || compares_node_ids || self.access.prober.get().is_none() {
            return Ok(());
        }
        let after = before.with_changes(changes)?;
        let is_new = |node: &Node| before.nodes.at(&node.host, node.port).is_none();
        let (by_ip, by_name): (Vec<&Node>, Vec<&Node>) =
            after.nodes.values().map(|node| &node.value).partition(|node| node.host.as_str().parse::<IpAddr>().is_ok());

        // Resolve a name only if a node with an IP address has the same port, and one of the two nodes is new.
        let ports: BTreeSet<u16> = by_ip.iter().map(|node| node.port).collect();
        let new_ports: BTreeSet<u16> = by_ip.iter().filter(|node| is_new(node)).map(|node| node.port).collect();
        let mut lookups = Vec::new();
        for node in by_name {
            let may_be_new_duplicate = new_ports.contains(&node.port) || (is_new(node) && ports.contains(&node.port));
            if may_be_new_duplicate {
                lookups.push(async move { (node, lookup_ips(&before.policy.health, node.host.as_str()).await) });
            }
        }
        for (named, ips) in stream::iter(lookups).buffered(CONCURRENT_PROBES_MAX).collect::<Vec<_>>().await {
            // The name of a dead node may no longer resolve, and that must not prevent its replacement.
            for ip in ips.into_iter().flatten() {
                let Ok(host) = Host::new(&ip.to_string()) else { continue };
                let Some(id) = after.nodes.at(&host, named.port) else { continue };
                let other = &after.nodes[id].value;
                if other.id != named.id && (is_new(named) || is_new(other)) {
                    return Err(Rejection::conflict(format!("{named} and {other} are the same server")).into());
                }
            }
        }
        Ok(())
    }

    /// Refuses a new server, or the new address of a server, that fails the probe of its cluster or has another
    /// protocol than the other servers. A probe can send a password, so `changes` must have been authorized.
    pub(in crate::controller) async fn probe_new_addresses(
        self,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let nodes: Vec<_> = changes.iter().filter_map(|change| find_new_address(cluster, changes, change)).collect();
        if !cluster.policy.health.is_enabled() || nodes.is_empty() {
            return Ok(());
        }
        let Some(prober) = self.access.prober.get() else { return Ok(()) };
        let servers = nodes.iter().map(|(node, role)| (node, *role)).collect();
        let example = find_protocol(prober, cluster).await;
        for (node, result) in check_servers(prober, cluster, servers, example).await {
            result.map_err(|error| ControlError::NodeUnreachable(format!("cannot use {node}: {error}")))?;
        }
        Ok(())
    }

    /// Probes the cache servers to which `actions` of `plan` move slots, and the replicas that they promote. Returns
    /// why the actions must not begin, or `None` if they may.
    ///
    /// An `AssignSlots` action is not checked, because its slots have no working owner and so nothing to lose. A
    /// cluster whose driver copies the data (`moves_data`) is not checked here either.
    pub(crate) async fn probe_targets(self, cluster: &Cluster, plan: &PlanBody, actions: &[&Action]) -> Option<String> {
        if !cluster.policy.health.is_enabled() || cluster.driver.capabilities().moves_data {
            return None;
        }
        let prober = self.access.prober.get()?;
        let results = check_servers(prober, cluster, list_targets(cluster, plan, actions), None).await;
        let (node, error) = results.into_iter().find_map(|(node, result)| Some((node, result.err()?)))?;
        Some(match error {
            ProbeError::Failed(_) => format!(
                "{node} cannot take over slots, because it fails its probe ({error}); repair it, or drain it as lost"
            ),
            ProbeError::Inconclusive(_) => format!("{node} cannot take over slots, because {error}"),
        })
    }
}

/// Returns the first node of `cluster` that replies, with the protocol that new servers must share. Only the `auto`
/// probe needs this, because it accepts both memcached and Redis.
async fn find_protocol<'a>(prober: &Prober, cluster: &'a Cluster) -> Option<(&'a Node, Protocol)> {
    let policy = &cluster.policy.health;
    if policy.probe != ProbeKind::Auto {
        return None;
    }
    let mut checks = Vec::new();
    for node in cluster.nodes.values().map(|node| &node.value).filter(|node| node.state != NodeState::Lost) {
        checks.push(async move {
            let server = prober.probe_cache(policy, node).await.ok().flatten()?;
            Some((node, server.protocol))
        });
    }
    stream::iter(checks).buffer_unordered(CONCURRENT_PROBES_MAX).filter_map(future::ready).next().await
}

/// Returns the node that `change` adds or gives another address. An import only records what already exists.
fn find_new_address<'a>(
    cluster: &'a Cluster,
    changes: &'a [Change],
    change: &Change,
) -> Option<(Node, ServerRole<'a>)> {
    match change {
        Change::AddNode { node, place: Place::NewShard { .. } } => Some((node.clone(), ServerRole::Primary)),
        Change::AddNode { node, place: Place::ReplicaOf { shard } } => {
            let primary = find_remaining_primary(cluster, changes, shard);
            Some((node.clone(), primary.map_or(ServerRole::Replica, ServerRole::NewReplicaOf)))
        }
        Change::SetNode { node, host, port, .. } => {
            let old = &cluster.nodes.get(node)?.value;
            let host = host.clone().unwrap_or_else(|| old.host.clone());
            let new = Node { host, port: port.unwrap_or(old.port), ..old.clone() };
            let role = ServerRole::of(cluster, old);
            (new != *old).then_some((new, role))
        }
        _ => None,
    }
}

/// Returns the primary of `shard`, which `changes` may add. Returns `None` if the primary leaves, because its
/// replacement need not replicate from it.
fn find_remaining_primary<'a>(cluster: &'a Cluster, changes: &'a [Change], shard: &ShardId) -> Option<&'a Node> {
    let Some(existing) = cluster.shards.get(shard) else {
        return changes.iter().find_map(|change| match change {
            Change::AddNode { node, place: Place::NewShard { shard: added, .. } } if added == shard => Some(node),
            _ => None,
        });
    };
    let primary = &cluster.nodes.get(&existing.value.primary)?.value;
    let is_drained =
        changes.iter().any(|change| matches!(change, Change::DrainNode { node, .. } if *node == primary.id));
    (primary.state == NodeState::Active && !is_drained).then_some(primary)
}

/// Returns the nodes that serve the slots of the moves and promotions among `actions` once `plan` has run.
fn list_targets<'a>(
    cluster: &'a Cluster,
    plan: &'a PlanBody,
    actions: &[&'a Action],
) -> Vec<(&'a Node, ServerRole<'a>)> {
    let mut promoted: BTreeMap<&ShardId, &NodeId> = BTreeMap::new();
    for action in &plan.actions {
        if let ActionKind::Promote { shard, to, .. } = &action.kind {
            promoted.insert(shard, to);
        }
    }
    let mut shards = BTreeSet::new();
    for action in actions {
        if let ActionKind::MoveSlots { to: shard, .. } | ActionKind::Promote { shard, .. } = &action.kind {
            shards.insert(shard);
        }
    }
    shards.into_iter().filter_map(|shard| find_target(cluster, shard, promoted.get(shard).copied())).collect()
}

/// Returns the node that will serve the slots of `shard`: the replica that the plan has `promoted`, or else its
/// primary.
fn find_target<'a>(
    cluster: &'a Cluster,
    shard: &ShardId,
    promoted: Option<&NodeId>,
) -> Option<(&'a Node, ServerRole<'a>)> {
    let primary_id = &cluster.shards.get(shard)?.value.primary;
    let primary = &cluster.nodes.get(primary_id)?.value;
    match promoted {
        Some(id) if id != primary_id => Some((&cluster.nodes.get(id)?.value, ServerRole::SuccessorOf(primary))),
        _ => Some((primary, ServerRole::Primary)),
    }
}
