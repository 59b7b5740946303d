//! The background loops that run only on the Raft leader. They execute rollouts and watch the data nodes.
//!
//! For each action of a rollout, the executor commits the intent, calls the cluster's driver to change the servers, and
//! commits the outcome. A new leader continues from that replicated record.
//!
//! Atomic moves on the same route can be *merged* into one transfer. They then begin and end together, and the ID of
//! the first stands for all of them. A *job* is one driver call: an action in flight, or several merged moves.
//!
//! The application starts each of these loops once, and they stay idle while this member is a follower:
//!
//! | Function | What it does |
//! |---|---|
//! | [`spawn`] | Runs the rollouts: `scheduler` chooses each step, and `runner` performs it |
//! | [`observe`] | Polls the nodes of each cluster |
//! | [`heal`] | Reports lasting problems, and proposes plans that fix them |
//! | [`check_health`] | Probes the servers of clusters that rely on the controller for failover |
//! | [`move_values`] | Moves the values of a cache after its slots have moved |
//!
//! This file has the first loop, which starts one runner for each cluster with an unfinished rollout.

mod admission;
mod backoff;
mod claims;
mod evictions;
mod healing;
mod in_flight;
mod interrupted;
mod memory;
mod movers;
mod observer;
mod probes;
mod rate_limit;
mod readers;
mod resizes;
mod runner;
mod scheduler;
mod shards;
mod values;
mod while_leader;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::ClusterName;
use slotkeeper_driver::Driver;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use tracing::{debug, warn};

pub use self::backoff::LoadLimits;
pub use self::healing::heal;
pub use self::observer::observe;
pub use self::probes::check_health;
use self::runner::RolloutRunner;
pub use self::values::move_values;
pub use self::while_leader::run_while_leader;
use crate::controller::{Caller, ControlError, Controller, Drivers, Op, keep_holds};

/// Minimum time between two scans for new rollouts.
const SCAN_INTERVAL: Duration = Duration::from_millis(10);
const TERM_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Indexes drivers by their kind.
#[must_use]
pub fn drivers(drivers: impl IntoIterator<Item = Arc<dyn Driver>>) -> Drivers {
    drivers.into_iter().map(|driver| (driver.kind(), driver)).collect()
}

/// Executes rollouts while this member is the leader. On every member, it also runs `keep_holds`, which locks each
/// cluster that has a rollout or a maintenance against changes by another slotkeeper installation.
///
/// Runs until `stop` becomes true or its sender is dropped.
#[must_use = "the handle is awaited at shutdown"]
pub fn spawn(controller: Controller, drivers: Drivers, stop: watch::Receiver<bool>) -> JoinHandle<()> {
    spawn_with_limits(controller, drivers, None, stop)
}

/// Like [`spawn`], and slows every rollout down while its servers exceed `load_limits`.
#[must_use = "the handle is awaited at shutdown"]
pub fn spawn_with_limits(
    controller: Controller,
    drivers: Drivers,
    load_limits: Option<LoadLimits>,
    mut stop: watch::Receiver<bool>,
) -> JoinHandle<()> {
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = keep_holds(&controller) => {}
            () = run(controller.clone(), drivers, load_limits) => {}
        }
    })
}

async fn run(controller: Controller, drivers: Drivers, load_limits: Option<LoadLimits>) {
    // When this member loses its leadership, the drivers close their connections to the servers.
    let step_down = || {
        for driver in drivers.values() {
            driver.step_down();
        }
        controller.nodes().step_down();
    };
    run_while_leader(&controller, |term| run_term(&controller, &drivers, load_limits, term), step_down).await;
}

/// Returns the drivers that have the credentials of `cluster`.
fn narrow_drivers(controller: &Controller, drivers: &Drivers, cluster: &ClusterName) -> Drivers {
    drivers.iter().map(|(kind, driver)| (*kind, controller.nodes().narrow_driver(driver, cluster))).collect()
}

/// Runs one task for each cluster that has an unfinished rollout.
async fn run_term(controller: &Controller, drivers: &Drivers, load_limits: Option<LoadLimits>, term: u64) {
    while let Err(error) = begin_term(controller, term).await {
        if matches!(error, ControlError::Unavailable(_)) {
            // A new leader cannot commit until a quorum has acknowledged it.
            debug!(term, "executor is waiting for a quorum");
        } else {
            warn!(term, %error, "could not start the executor; retrying");
        }
        sleep(TERM_RETRY_DELAY).await;
    }
    debug!(term, "executor started");
    let mut applied = controller.applied();
    let mut running: BTreeSet<ClusterName> = BTreeSet::new();
    let mut tasks = JoinSet::new();
    loop {
        applied.borrow_and_update();
        for cluster in controller.clusters() {
            if cluster.has_rollout() && running.insert(cluster.name.clone()) {
                let runner = RolloutRunner::new(
                    controller.clone(),
                    Arc::new(narrow_drivers(controller, drivers, &cluster.name)),
                    load_limits,
                    cluster.name.clone(),
                    term,
                );
                let name = cluster.name.clone();
                tasks.spawn(async move {
                    runner.run().await;
                    name
                });
            }
        }
        tokio::select! {
            changed = applied.changed() => {
                if changed.is_err() {
                    return;
                }
                // A busy rollout commits often. The pause lets one scan cover many commits.
                sleep(SCAN_INTERVAL).await;
            }
            Some(ended) = tasks.join_next() => {
                running.remove(&ended.expect("the rollout task does not panic"));
            }
        }
    }
}

/// Makes the state machine reject the commands of executors from earlier terms. Then waits until everything that they
/// have committed is applied on this member.
async fn begin_term(controller: &Controller, term: u64) -> Result<(), ControlError> {
    controller.submit_in(term, &Caller::system("executor"), Op::Lead { term }).await?;
    controller.linearize().await
}

#[cfg(test)]
mod tests;
