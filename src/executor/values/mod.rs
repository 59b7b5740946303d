//! Moves the values of each cache and fills its replicas, while this member is the leader. See decision record 0020.
//!
//! A cache is a cluster of independent memcached or Redis servers. Its rollouts change the owner of a slot at once, and
//! clients then fetch a missing value from the previous owner. The leader moves the values that no client asks for. It
//! also *fills* a new or restarted memcached replica, by copying the values of its primary.
//!
//! One job scans a server once for all slots that have left it, so the jobs run beside the rollout instead of inside
//! its actions. The replicated state says what is left to do, so a new leader simply scans again.
//!
//! | Step | Module |
//! |---|---|
//! | Start a supervisor for each cache that has work | this file |
//! | Find the work in the state | `work` |
//! | Start and stop the jobs, and commit their results | `supervisor` |
//! | Run one job, with its waits and retries | `job` |

mod job;
mod supervisor;
mod work;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::ClusterId;
use slotkeeper_driver::health::Prober;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle, JoinSet};
use tokio::time::sleep;

use self::supervisor::Supervisor;
pub(super) use self::work::hold_for_values;
use super::leadership::run_while_leader;
use crate::controller::Controller;

const SCAN_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` becomes true or its sender is dropped. Keeps the keys of a scan in `directory`.
#[must_use = "the handle is awaited at shutdown"]
pub fn move_values(
    controller: Controller,
    prober: Arc<Prober>,
    directory: PathBuf,
    mut stop: watch::Receiver<bool>,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = run_while_leader(&controller, |term| run_term(&controller, &prober, &directory, term), || ()) => {}
        }
    })
}

/// Runs one supervisor for each cache that has work.
async fn run_term(controller: &Controller, prober: &Arc<Prober>, directory: &Path, term: u64) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<ClusterId, AbortHandle>::new();
    loop {
        running.retain(|_, task| !task.is_finished());
        for cluster in controller.clusters() {
            if !running.contains_key(&cluster.id) && !work::list_work(&cluster).is_empty() {
                let supervisor = Supervisor::new(controller.clone(), Arc::clone(prober), directory, &cluster, term);
                running.insert(cluster.id.clone(), tasks.spawn(supervisor.run()));
            }
        }
        while tasks.try_join_next().is_some() {}
        sleep(SCAN_INTERVAL).await;
    }
}
