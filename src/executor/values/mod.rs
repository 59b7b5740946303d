//! Starts the background jobs that copy cached values between servers, while this Raft member is the leader.
//!
//! Values are copied in two cases:
//!
//! - A slot has moved from server A to B. The owner changes at once, and a client that misses on B fetches the value
//!   from A. A job moves the values that no client asks for.
//! - A memcached replica is new or has restarted. A job fills it.
//!
//! If a failure ends the overlap early, the values that stay behind are *stranded*.
//!
//! A job here is a task that copies values, not a driver call. One job scans a server once for all slots that have left
//! it. The jobs therefore run beside the plan that moves the slots, instead of inside each of its moves. The replicated
//! state says what is left to do, so a new leader simply scans again.
//!
//! | Step | Module |
//! |---|---|
//! | Start a `Supervisor` task for each cache that has work | this file |
//! | Find the work in the replicated state | `work` |
//! | Make a plan wait for values, for example before it promotes a replica | `hold` |
//! | Start and stop the jobs of one cache, and commit their results | `supervisor` |
//! | Run one job, with its waits and retries | `job` |
//! | Turn the result of a job into Raft commands | `handle` |

mod handle;
mod hold;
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

pub(super) use self::hold::hold_for_values;
use self::supervisor::Supervisor;
use super::while_leader::run_while_leader;
use crate::controller::Controller;

/// How often the leader looks for caches with new work.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until `stop` becomes true or its sender is dropped.
///
/// `prober` is the client for cache servers, with their credentials and the allowed addresses. A job keeps the keys of
/// its scan in `directory`.
#[must_use = "the handle is awaited at shutdown"]
pub fn move_values(
    controller: Controller,
    prober: Arc<dyn Prober>,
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

/// Runs one supervisor for each cache that has work. This future is dropped when the Raft term ends, and dropping
/// `tasks` then aborts all supervisors.
async fn run_term(controller: &Controller, prober: &Arc<dyn Prober>, directory: &Path, term: u64) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<ClusterId, AbortHandle>::new();
    loop {
        running.retain(|_, task| !task.is_finished());
        for cluster in controller.clusters() {
            if !running.contains_key(&cluster.id) && !work::list_work(&cluster).is_empty() {
                let prober = prober.for_cluster(&cluster.name);
                let supervisor = Supervisor::new(controller.clone(), prober, directory, &cluster, term);
                running.insert(cluster.id.clone(), tasks.spawn(supervisor.run()));
            }
        }
        // Discard the results of finished tasks, which would otherwise pile up in the set.
        while tasks.try_join_next().is_some() {}
        sleep(POLL_INTERVAL).await;
    }
}
