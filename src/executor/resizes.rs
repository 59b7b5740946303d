//! Marks the shards that a rollout resizes, for a retry that has lost the state. See decision 0058.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Plan, ShardId};
use slotkeeper_driver::Driver;
use slotkeeper_driver::nodes::Resize;
use tracing::info;

use crate::controller::Cluster;

/// Marks the shards whose change is the plan's purpose. A retry names a drain or a rebalance again by itself.
pub(super) async fn mark(cluster: &Cluster, plan: &Plan, driver: &dyn Driver) {
    if plan.intent.scope.is_some() {
        write(cluster, driver, list_resizes(plan).map(|(shard, resize)| (shard, Some(resize))).collect()).await;
    }
}

/// Clears the plan's marks. A rebalance also clears those of an earlier, interrupted plan.
pub(super) async fn clear(cluster: &Cluster, plan: &Plan, driver: &dyn Driver) {
    write(cluster, driver, list_resizes(plan).map(|(shard, _)| (shard, None)).collect()).await;
}

fn list_resizes(plan: &Plan) -> impl Iterator<Item = (ShardId, Resize)> {
    let is_in_scope = |id: &ShardId| plan.intent.scope.as_ref().is_none_or(|scope| scope.contains(id));
    let resized = plan.body.shards.iter().filter(|shard| shard.after != shard.before && shard.after > 0);
    resized
        .filter(move |shard| shard.before == 0 || is_in_scope(&shard.id))
        .map(|shard| (shard.id.clone(), if shard.after > shard.before { Resize::Growing } else { Resize::Shrinking }))
}

async fn write(cluster: &Cluster, driver: &dyn Driver, marks: BTreeMap<ShardId, Option<Resize>>) {
    let Some(nodes) = driver.nodes().filter(|_| !marks.is_empty()) else { return };
    if let Err(error) = nodes.mark_resizes(&cluster.topology(), &marks).await {
        info!(cluster = %cluster.name, %error, "could not mark the resized shards on the servers");
    }
}
