//! Keeps watching for lost keys on behalf of interrupted rollouts. See decision record 0010.
//!
//! An urgent plan, such as a switchover to a replica, *interrupts* the running rollout, which is set aside until that
//! plan has ended. The interrupted rollout has committed a *checkpoint* for each shard that received its keys: a
//! position in the primary's writes, from which the driver can tell whether they were lost.
//!
//! A primary can prove that it has the writes of its predecessor, but not those of earlier primaries. After two
//! switchovers, as in a rolling restart, the moved keys would therefore seem lost. To commit a new checkpoint in
//! between, the runner calls `check_interrupted` before each rollout ends, and periodically while no rollout is active.

use slotkeeper_driver::{Driver, ProgressReporter};
use tracing::warn;

use super::shards::RolloutShards;
use crate::controller::{Caller, Cluster, ControlError, Controller, Op, PlanRecord};

/// Checks the shards that interrupted rollouts have moved keys to, and commits new checkpoints and losses.
pub async fn check_interrupted(controller: &Controller, term: u64, cluster: &Cluster, driver: &dyn Driver) {
    for interruption in &cluster.interrupted {
        let record = &cluster.plans[&interruption.plan];
        if let Err(error) = check_rollout(controller, term, cluster, record, driver).await {
            warn!(cluster = %cluster.name, plan = %record.plan.id, %error, "could not record the state of the shards");
        }
    }
}

/// Checks the shards of one interrupted rollout, and commits what it finds.
async fn check_rollout(
    controller: &Controller,
    term: u64,
    cluster: &Cluster,
    record: &PlanRecord,
    driver: &dyn Driver,
) -> Result<(), ControlError> {
    let rollout = record.rollout.as_ref().expect("an interrupted plan has a rollout");
    // The record of a rollout that was restored from a backup may be outdated. A rollout without evidence has no
    // checkpoint and has moved no keys.
    if rollout.restored || rollout.evidence.is_empty() {
        return Ok(());
    }
    let progress = &ProgressReporter::default();
    let nodes = controller.nodes();
    let shards = RolloutShards { driver, nodes, cluster, topology: cluster.topology(), record, rollout, progress };
    // The empty list means that no action is about to begin. The check queues each loss in `progress`, and returns the
    // checkpoints of the shards that have had a failover or a restart.
    let checkpoints = shards.check(&[]).await.checkpoints;

    let name = &cluster.name;
    let plan = &record.plan.id;
    let mut ops = Vec::new();
    while let Some(report) = progress.pending_data_loss() {
        progress.pop_data_loss();
        ops.push(Op::ReportDataLoss { cluster: name.clone(), plan: plan.clone(), report });
    }
    // The losses come first, because a new checkpoint would hide them from the next check.
    if !checkpoints.is_empty() {
        ops.push(Op::AddCheckpoints { cluster: name.clone(), plan: plan.clone(), checkpoints });
    }
    for op in ops {
        controller.submit_in(term, &Caller::system("executor"), Op::InTerm { term, what: Box::new(op) }).await?;
    }
    Ok(())
}
