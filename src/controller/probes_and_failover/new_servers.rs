//! Probes cache servers and workers before clients are sent to them: those that a request adds or gives a new address,
//! and those that are about to receive slots. The latter are probed when a plan is proposed, and again before each of
//! its actions begins.
//!
//! The probe is the same small request as in a health check, so a cluster without health checks is not probed. Nor is
//! anything probed in a process that has not started its health checks, and therefore has no `prober`.

use std::collections::{BTreeMap, BTreeSet};

use futures::{StreamExt as _, future, stream};
use slotkeeper_core::domain::{
    Action, ActionKind, Address, Finding, FindingCode, HealthPolicy, HealthStatus, Node, NodeId, NodeState, PlanBody,
    ProbeKind, Rejection, ShardId,
};
use slotkeeper_driver::health::{ProbeError, Prober, Protocol};

use super::probe::{CONCURRENT_PROBES_MAX, ServerRole, check_servers};
use crate::controller::nodes::address::record_authentication;
use crate::controller::nodes::credentials::Login;
use crate::controller::{Caller, Change, Cluster, ControlError, NodeQueries, Place};

impl NodeQueries<'_> {
    /// Refuses a new server, or the new address of a server, that fails the probe of its cluster or has another
    /// protocol than the other servers. A probe can send a password, so `changes` must have been authorized.
    pub(in crate::controller) async fn probe_new_addresses(
        self,
        caller: &Caller,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let mut nodes: Vec<_> =
            changes.iter().filter_map(|change| find_new_address(cluster, changes, change)).collect();
        nodes.retain(|(node, _)| !is_ejected(changes, node));
        if !cluster.policy.health.is_enabled() || nodes.is_empty() {
            return Ok(());
        }
        let Some(prober) = self.find_prober(cluster) else { return Ok(()) };
        let servers = nodes.iter().map(|(node, role)| (node, *role)).collect();
        let example = find_protocol(prober.as_ref(), cluster).await;
        for (node, result) in self.probe_requested(caller, cluster, servers, example).await? {
            result.map_err(|error| ControlError::NodeUnreachable(format!("cannot use {node}: {error}")))?;
        }
        Ok(())
    }

    /// Refuses to give up a node of the `manual` driver that passes its probe, because its data is not lost. The checks
    /// of a Redis cluster do the same. A cache may give up the values of a running server.
    pub(in crate::controller) async fn refuse_lost_nodes_that_pass(
        self,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        if !cluster.policy.health.is_enabled() || !cluster.driver.capabilities().external_movers {
            return Ok(());
        }
        let Some(prober) = self.find_prober(cluster) else { return Ok(()) };
        let mut servers = Vec::new();
        for change in changes {
            if let Change::DrainNode { node, lost: true } = change
                && cluster.nodes.contains_key(node)
                && cluster.serves_slots(node)
            {
                let node = &cluster.nodes[node].value;
                servers.push((node, ServerRole::of(cluster, node)));
            }
        }
        let mut running = Vec::new();
        for (node, result) in check_servers(prober.as_ref(), cluster, servers, None).await {
            if result.is_ok() {
                running.push(node.to_string());
            }
        }
        if running.is_empty() {
            return Ok(());
        }
        let reason = format!("{}: {}", FindingCode::LostNodeRunning, Finding::LostNodesRunning(running));
        Err(Rejection::conflict(reason).into())
    }

    /// Returns the error of each of `workers` that fails its probe. The caller must have authorized new addresses.
    ///
    /// An unhealthy worker is not probed, because a silent address would delay every request by the timeout. The leader
    /// records its first successful probe at once.
    pub(in crate::controller) async fn probe_workers(
        self,
        caller: &Caller,
        cluster: &Cluster,
        workers: &[Node],
    ) -> Result<BTreeMap<NodeId, ProbeError>, ControlError> {
        let mut errors = BTreeMap::new();
        let mut servers = Vec::new();
        for worker in workers {
            match cluster.health.get(&worker.id) {
                Some(health) if health.status == HealthStatus::Unhealthy => {
                    errors.insert(worker.id.clone(), ProbeError::Failed(health.error.clone().unwrap_or_default()));
                }
                _ => servers.push((worker, ServerRole::of(cluster, worker))),
            }
        }
        for (worker, result) in self.probe_requested(caller, cluster, servers, None).await? {
            if let Err(error) = result {
                errors.insert(worker.id.clone(), error);
            }
        }
        Ok(errors)
    }

    /// Returns those of the failing `workers` that may only be slow: they accept connections, and reply late or pass
    /// this second probe.
    pub(in crate::controller) async fn list_late_workers<'a>(
        self,
        cluster: &Cluster,
        workers: Vec<&'a Node>,
    ) -> Vec<&'a Node> {
        let Some(prober) = self.find_prober(cluster).filter(|_| cluster.hands_slots_over()) else { return Vec::new() };
        let prober = prober.as_ref();
        let policy = &cluster.policy.health;
        let connect = &HealthPolicy { probe: ProbeKind::Tcp, ..policy.clone() };
        let mut checks = Vec::new();
        for worker in workers {
            checks.push(async move {
                let address = Address::from(worker);
                let probe = prober.probe_worker(policy, &address, &cluster.id, cluster.version());
                let (reply, connection) = future::join(probe, prober.probe(connect, worker)).await;
                (reply.result.is_ok() || (reply.is_missing && connection.is_ok())).then_some(worker)
            });
        }
        stream::iter(checks).buffered(CONCURRENT_PROBES_MAX).filter_map(future::ready).collect().await
    }

    /// Runs [`check_servers`] for servers that a request names. Every probe of an address that is not on record goes
    /// through here, so that the audit log names each one that gets the password.
    async fn probe_requested<'a>(
        self,
        caller: &Caller,
        cluster: &Cluster,
        servers: Vec<(&'a Node, ServerRole<'a>)>,
        example: Option<(&'a Node, Protocol)>,
    ) -> Result<Vec<(&'a Node, Result<(), ProbeError>)>, ControlError> {
        let Some(prober) = self.find_prober(cluster) else { return Ok(Vec::new()) };
        // The changes were authorized under the latest policy, which can differ from that of `cluster`.
        let addresses = servers.iter().map(|(node, _)| Address::from(*node));
        self.authorize_addresses(caller, cluster, Login::of(cluster), addresses)?;
        for (node, _) in &servers {
            let address = Address::from(*node);
            if cluster.find_at(&address).is_none() && prober.sends_credentials_to(&cluster.policy.health, node) {
                record_authentication(self.controller, caller, &cluster.name, &address).await?;
            }
        }
        Ok(check_servers(prober.as_ref(), cluster, servers, example).await)
    }
}

/// Returns whether `changes` keep `worker` out of service until it passes its probes.
fn is_ejected(changes: &[Change], worker: &Node) -> bool {
    changes.iter().any(|change| matches!(change, Change::EjectNode { node, .. } if *node == worker.id))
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

/// Returns the first node of `cluster` that replies, with the protocol that new servers must share. Only the `auto`
/// probe needs this, because it accepts both memcached and Redis.
async fn find_protocol<'a>(prober: &dyn Prober, cluster: &'a Cluster) -> Option<(&'a Node, Protocol)> {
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

impl NodeQueries<'_> {
    /// Probes the cache servers to which `actions` of `plan` move slots, and the replicas that they promote. Returns
    /// why the actions must not begin, or `None` if they may.
    ///
    /// An `AssignSlots` action is not checked, because its slots have no working owner and so nothing to lose. A
    /// cluster whose driver copies the data (`moves_data`) is not checked here either.
    pub(crate) async fn probe_targets(self, cluster: &Cluster, plan: &PlanBody, actions: &[&Action]) -> Option<String> {
        if !cluster.policy.health.is_enabled() || cluster.driver.capabilities().moves_data {
            return None;
        }
        let prober = self.find_prober(cluster)?;
        let results = check_servers(prober.as_ref(), cluster, list_targets(cluster, plan, actions), None).await;
        let (node, error) = results.into_iter().find_map(|(node, result)| Some((node, result.err()?)))?;
        Some(match error {
            ProbeError::Failed(_) => format!(
                "{node} cannot take over slots, because it fails its probe ({error}); repair it, or drain it as lost"
            ),
            ProbeError::Inconclusive(_) | ProbeError::Stopping => {
                format!("{node} cannot take over slots, because {error}")
            }
        })
    }
}

/// Returns the nodes that serve the slots of the moves and promotions among `actions` once `plan` has run.
fn list_targets<'a>(
    cluster: &'a Cluster,
    plan: &'a PlanBody,
    actions: &[&'a Action],
) -> Vec<(&'a Node, ServerRole<'a>)> {
    let mut successors: BTreeMap<&ShardId, &NodeId> = BTreeMap::new();
    for action in &plan.actions {
        if let ActionKind::Promote { shard, to, .. } = &action.kind {
            successors.insert(shard, to);
        }
    }
    let mut shards = BTreeSet::new();
    for action in actions {
        if let ActionKind::MoveSlots { to: shard, .. } | ActionKind::Promote { shard, .. } = &action.kind {
            shards.insert(shard);
        }
    }
    shards.into_iter().filter_map(|shard| find_target(cluster, shard, successors.get(shard).copied())).collect()
}

/// Returns the node that will serve the slots of `shard`: the `successor` that the plan promotes, or else its
/// primary.
fn find_target<'a>(
    cluster: &'a Cluster,
    shard: &ShardId,
    successor: Option<&NodeId>,
) -> Option<(&'a Node, ServerRole<'a>)> {
    let primary_id = &cluster.shards.get(shard)?.value.primary;
    let primary = &cluster.nodes.get(primary_id)?.value;
    match successor {
        Some(id) if id != primary_id => Some((&cluster.nodes.get(id)?.value, ServerRole::SuccessorOf(primary))),
        _ => Some((primary, ServerRole::Primary)),
    }
}
