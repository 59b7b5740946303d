//! Keeps watching for lost keys on behalf of interrupted rollouts.
//!
//! An interrupted rollout has committed a checkpoint for each shard that received its keys. The driver compares a later
//! primary with the checkpoint to tell whether the keys were lost.
//!
//! A promoted replica remembers only one earlier replication ID (`master_replid2` in `INFO`). Suppose that the
//! checkpoint was taken on A, and a rolling restart promotes B and then C. C can prove that it has the writes of B, but
//! not those of A, so the moved keys would seem lost. `check_interrupted` prevents that by committing a checkpoint on B
//! in between. The executor calls it before each rollout ends, and periodically while no rollout is active.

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
    // The record of a rollout that was restored from a backup may be outdated. `evidence` has the checkpoints and the
    // counts of moved keys, so without any there is nothing to compare.
    if record.state().is_restored() || rollout.evidence.is_empty() {
        return Ok(());
    }
    let progress = &ProgressReporter::default();
    let nodes = controller.nodes();
    let shards = RolloutShards { driver, nodes, cluster, topology: cluster.topology(), record, rollout, progress };
    // The argument lists the actions that are about to begin, and there are none. The check queues each loss in
    // `progress`, and returns new checkpoints for the shards that have had a failover or a restart.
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
