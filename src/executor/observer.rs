//! Decides when the leader polls the nodes of each cluster.
//!
//! The controller's `Observer` performs each survey, keeps the status of the nodes in memory, and commits changes such
//! as a failover. This file only schedules the surveys. Each cluster is surveyed once per interval, and large clusters
//! less often. Surveys run concurrently, up to a limit on their total number of nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use slotkeeper_core::domain::ClusterName;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};
use tracing::debug;

use super::while_leader::run_while_leader;
use crate::controller::Controller;

/// The maximum number of nodes that are queried at once across all clusters, to bound memory use. A cluster with more
/// nodes than this is surveyed on its own.
const CONCURRENT_NODES_MAX: usize = 1000;
/// A survey that has run for this long is assumed to be waiting only for unresponsive nodes, and no longer counts
/// against `CONCURRENT_NODES_MAX`.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(2);
/// Above this many nodes, the survey interval grows in proportion to the cluster's size, because the total size of the
/// `CLUSTER NODES` replies grows quadratically.
const NODES_PER_INTERVAL: u32 = 250;

struct RunningSurvey {
    nodes: usize,
    started: Instant,
}

/// Monitors the nodes while this member is the leader, until `stop` becomes true or its sender is dropped.
#[must_use = "the handle is awaited at shutdown"]
pub fn observe(controller: Controller, interval: Duration, mut stop: watch::Receiver<bool>) -> JoinHandle<()> {
    tokio::spawn(async move {
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = run(controller, interval) => {}
        }
    })
}

async fn run(controller: Controller, interval: Duration) {
    run_while_leader(
        &controller,
        |term| run_term(&controller, interval, term),
        // The status of the nodes is outdated once the leadership has changed, so forget all of it.
        || controller.observer().observed().retain(|_| false),
    )
    .await;
}

/// Surveys clusters concurrently, so that unresponsive nodes in one cluster do not delay the others.
async fn run_term(controller: &Controller, interval: Duration, term: u64) {
    let mut surveys = FuturesUnordered::new();
    let mut in_flight = BTreeMap::<ClusterName, RunningSurvey>::new();
    let mut due = BTreeMap::<ClusterName, Instant>::new();
    loop {
        let now = Instant::now();
        let node_counts: BTreeMap<ClusterName, usize> =
            controller.clusters().iter().map(|cluster| (cluster.name.clone(), cluster.nodes.len())).collect();
        controller.observer().observed().retain(|cluster| node_counts.contains_key(cluster));
        due.retain(|name, _| node_counts.contains_key(name));

        for (name, nodes) in list_due_clusters(&node_counts, &due, now) {
            if in_flight.contains_key(name) {
                continue;
            }
            if !has_room_for(nodes, &in_flight, now) {
                break;
            }
            in_flight.insert(name.clone(), RunningSurvey { nodes, started: now });
            due.insert(name.clone(), now + scaled_interval(interval, nodes));
            let name = name.clone();
            surveys.push(async move {
                if let Err(error) = controller.observer().observe(term, &name).await {
                    debug!(cluster = %name, %error, "could not commit the survey result; retrying");
                }
                name
            });
        }
        // Set no timer for clusters whose survey is already overdue. They are considered again when a running survey
        // finishes.
        let next = due.values().copied().filter(|at| *at > now).fold(now + interval, Instant::min);
        tokio::select! {
            Some(name) = surveys.next() => drop(in_flight.remove(&name)),
            () = sleep_until(next) => {}
        }
    }
}

/// Returns the clusters whose survey is due, each with its number of nodes. The one that has waited longest comes
/// first. A new cluster is due at once.
fn list_due_clusters<'a>(
    node_counts: &'a BTreeMap<ClusterName, usize>,
    due: &BTreeMap<ClusterName, Instant>,
    now: Instant,
) -> Vec<(&'a ClusterName, usize)> {
    let due_at = |name: &ClusterName| due.get(name).copied().unwrap_or(now);
    let mut clusters = Vec::new();
    for (name, &nodes) in node_counts {
        if due_at(name) <= now {
            clusters.push((name, nodes));
        }
    }
    clusters.sort_by_key(|&(name, _)| (due_at(name), name));
    clusters
}

/// Returns whether a survey of this many nodes may start beside those in flight.
fn has_room_for(nodes: usize, in_flight: &BTreeMap<ClusterName, RunningSurvey>, now: Instant) -> bool {
    let active = in_flight.values().filter(|survey| survey.started + UNRESPONSIVE_AFTER > now);
    let active_nodes: usize = active.map(|survey| survey.nodes).sum();
    active_nodes == 0 || active_nodes + nodes <= CONCURRENT_NODES_MAX
}

/// Returns the time between two surveys of a cluster with this many nodes.
fn scaled_interval(interval: Duration, nodes: usize) -> Duration {
    interval * u32::try_from(nodes).unwrap_or(u32::MAX).max(NODES_PER_INTERVAL) / NODES_PER_INTERVAL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_clusters_are_surveyed_less_often() {
        let intervals = [0, 6, 250, 1000].map(|nodes| scaled_interval(Duration::from_secs(1), nodes).as_secs());
        assert_eq!(intervals, [1, 1, 1, 4]);
    }
}
