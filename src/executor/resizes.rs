//! Records on the Redis servers which shards a rollout is resizing, so that a later run can finish the work.
//!
//! Suppose that `slotkeeper apply` adds a shard, and is killed when 1000 of its 4096 slots have moved. The command is
//! repeated on another machine that has none of its state. To that run, the shard would look like one that is small on
//! purpose. A *mark* tells it that the shard was growing. The driver stores each mark as a tiny script in the script
//! cache of the servers, because applications would see a key.
//!
//! A mark is the shard's `Resize`, from the plan's scope:
//!
//! - A `Growing` shard takes slots from any shard until it has its share.
//! - A `Shrinking` shard releases slots: they must leave it, as all slots of a draining shard must.
//! - An `Inheriting` or `Replacing` shard takes only released slots. `needs_release` is true for these two.
//!
//! A plan without a scope rebalances the whole cluster. The executor calls `mark` before the first move, and `clear`
//! when the rollout ends.

use std::collections::BTreeMap;

use slotkeeper_core::domain::{Plan, Resize, Resizes, ShardId};
use slotkeeper_driver::Driver;
use tracing::info;

use crate::controller::Cluster;

/// Marks the shards whose change is the plan's purpose. A drain or a rebalance normally needs no mark, because the
/// repeated command asks for it again.
pub(super) async fn mark(cluster: &Cluster, plan: &Plan, driver: &dyn Driver) {
    let resizes = list_resizes(plan);
    let mut marks = BTreeMap::new();
    // An earlier run may have been killed after its last move, and left its marks. If this plan releases slots and is
    // then repeated, those marks would send the slots to the shards of that earlier run. So clear the marks of all
    // shards, and then set this plan's own.
    if resizes.values().any(|resize| *resize == Resize::Shrinking) {
        marks.extend(plan.body.shards.iter().map(|shard| (shard.id.clone(), None)));
    }
    marks.extend(resizes.into_iter().map(|(shard, resize)| (shard, Some(resize))));
    write(cluster, driver, marks).await;
}

/// Clears the plan's marks. A rebalance sets none, but it has brought the shards that it changed to their final size,
/// so it clears the marks that an interrupted plan may have left on them.
pub(super) async fn clear(cluster: &Cluster, plan: &Plan, driver: &dyn Driver) {
    let mut marks: BTreeMap<_, _> = list_resizes(plan).into_keys().map(|shard| (shard, None)).collect();
    if plan.intent.scope.is_none() {
        for shard in plan.body.shards.iter().filter(|shard| shard.after != shard.before) {
            marks.insert(shard.id.clone(), None);
        }
    }
    write(cluster, driver, marks).await;
}

/// Returns the marks of the plan: the shards in its scope whose number of slots changes. If one of them takes only
/// released slots, the draining shards are marked as `Shrinking` too, because those slots come from them.
fn list_resizes(plan: &Plan) -> Resizes {
    let mut resizes = plan.intent.scope.clone().unwrap_or_default();
    // `before` and `after` are the shard's slot counts.
    for unchanged in plan.body.shards.iter().filter(|shard| shard.after == shard.before) {
        resizes.remove(&unchanged.id);
    }
    if resizes.values().any(|resize| resize.needs_release()) {
        resizes.extend(plan.intent.drain.iter().map(|shard| (shard.clone(), Resize::Shrinking)));
    }
    resizes
}

/// Sets the marks, or removes those that are `None`. A failure is only logged, because this run needs no marks.
async fn write(cluster: &Cluster, driver: &dyn Driver, marks: BTreeMap<ShardId, Option<Resize>>) {
    // Only the Redis Cluster driver has this access to its servers.
    let Some(nodes) = driver.nodes() else { return };
    if marks.is_empty() {
        return;
    }
    if let Err(error) = nodes.mark_resizes(&cluster.topology(), &marks).await {
        info!(cluster = %cluster.name, %error, "could not mark the resized shards on the servers");
    }
}
