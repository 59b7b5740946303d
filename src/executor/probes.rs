//! Runs one health checker for each cluster whose policy enables health probes, while this member is the leader.
//!
//! Cache servers and workers have no failover of their own. The controller's `HealthChecker` probes them and records
//! their failures. This file only starts and stops those tasks as clusters and their policies change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{ClusterId, HealthPolicy};
use slotkeeper_driver::health::Prober;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::sleep;

use super::while_leader::run_while_leader;
use crate::controller::{Controller, HealthChecker};

const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Checks cache nodes while this member is the leader, until `stop` becomes true or its sender is dropped.
#[must_use = "the handle is awaited at shutdown"]
pub fn check_health(
    controller: Controller,
    prober: Arc<dyn Prober>,
    mut stop: watch::Receiver<bool>,
) -> JoinHandle<()> {
    controller.nodes().set_prober(Arc::clone(&prober));
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = run_while_leader(&controller, |term| run_term(&controller, &prober, term), || ()) => {}
        }
    })
}

/// Runs one health checker for each cluster that has probes enabled, and restarts it when the health policy changes.
async fn run_term(controller: &Controller, prober: &Arc<dyn Prober>, term: u64) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<ClusterId, (HealthPolicy, AbortHandle)>::new();
    loop {
        let mut clusters = controller.clusters();
        clusters.retain(|cluster| cluster.policy.health.is_enabled());
        // Stop the checkers whose cluster is gone or whose policy has changed. A later round restarts the latter.
        running.retain(|id, (policy, task)| {
            if !clusters.iter().any(|cluster| cluster.id == *id && cluster.policy.health == *policy) {
                task.abort();
            }
            !task.is_finished()
        });
        for cluster in clusters {
            running.entry(cluster.id.clone()).or_insert_with(|| {
                let prober = prober.for_cluster(&cluster.name);
                let checker = HealthChecker::new(controller.clone(), prober, cluster.name.clone(), term);
                (cluster.policy.health.clone(), tasks.spawn(checker.run()))
            });
        }
        // A `JoinSet` keeps each finished task until it is joined.
        while tasks.try_join_next().is_some() {}
        sleep(SCAN_INTERVAL).await;
    }
}
