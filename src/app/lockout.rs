//! Checks that new Redis access settings, such as a password, would not cut a running rollout off from its nodes.
//!
//! `reload` calls this before it uses the settings. Clusters without a rollout are not checked, because it must be
//! possible to withdraw access.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use slotkeeper_core::domain::{Address, ClusterName, DriverKind};
use slotkeeper_driver::redis::{ConnectionPool, RedisSettings, Servers};

use crate::controller::Controller;

const CONCURRENT_QUERIES: usize = 32;

#[derive(Debug, thiserror::Error)]
#[error("cluster {cluster} has a rollout, and the new settings would cut it off from {address}: {reason}")]
pub(super) struct Lockout {
    cluster: ClusterName,
    address: Address,
    reason: String,
}

/// Fails if a node of a cluster with a rollout allows a command with the `old` settings, but not with the `new` ones.
pub(super) async fn check_rollouts(
    controller: &Controller,
    old: &RedisSettings,
    new: &RedisSettings,
) -> Result<(), Box<Lockout>> {
    let clusters = controller.clusters();
    let busy = clusters.iter().filter(|cluster| cluster.driver == DriverKind::Redis && cluster.has_rollout());
    let busy: Vec<_> =
        busy.map(|cluster| (cluster, old.for_cluster(&cluster.name), new.for_cluster(&cluster.name))).collect();
    let mut queries = Vec::new();
    for (cluster, old, new) in &busy {
        let is_affected = |Address { host, port }: &Address| {
            old.networks != new.networks || old.access(host, *port) != new.access(host, *port)
        };
        let addresses = cluster.nodes.values().map(|node| Address::from(&node.value));
        queries.extend(addresses.filter(is_affected).map(|address| check_node(&cluster.name, address, old, new)));
    }
    let results: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
    results.into_iter().collect()
}

/// Logs in to one node, and compares which of the commands that a rollout needs are denied with each of the settings.
async fn check_node(
    cluster: &ClusterName,
    address: Address,
    old: &RedisSettings,
    new: &RedisSettings,
) -> Result<(), Box<Lockout>> {
    // The queries use connections of their own, so that they cannot disturb those of the rollout.
    let servers = |settings: &RedisSettings| Servers::new(Arc::new(ConnectionPool::new(settings.clone())));
    let denied_after = servers(new).list_denied_commands(&address).await;
    if denied_after.as_ref().is_ok_and(Vec::is_empty) {
        return Ok(());
    }
    // If the old settings do not work either, for example because the node is down, the new ones lose nothing.
    let Ok(denied_before) = servers(old).list_denied_commands(&address).await else { return Ok(()) };
    let reason = match denied_after {
        Ok(mut denied) => {
            denied.retain(|command| !denied_before.contains(command));
            if denied.is_empty() {
                return Ok(());
            }
            format!("the user may not run {}", denied.join(", "))
        }
        Err(error) => error.to_string(),
    };
    Err(Box::new(Lockout { cluster: cluster.clone(), address, reason }))
}
