//! Reads the live state of a Redis cluster's nodes for a request. Nothing here commits a command.
//!
//! A *survey* queries every node once. Its `Depth` says how much it reads, from the cheapest:
//!
//! - `Views`: each node's status and its `CLUSTER NODES`.
//! - `Full`: all facts, except for the *stray keys*, which are keys on a node that does not own their slot.
//! - `ChangedKeys`: like `Keys`, but reuses the last count of a server on which it cannot have changed.
//! - `Keys`: also counts the stray keys, which costs each server thousands of commands.
//!
//! `report` surveys for a check of the cluster, and `plan` for a plan. This file has the smaller queries.

mod collect;
mod facts;
mod plan;
mod report;

use std::collections::BTreeMap;
use std::sync::Arc;

use slotkeeper_core::domain::{
    DriverKind, Finding, FindingCode, Instant, LoadMetric, Rejection, Sample, Slot, SlotSet, Statistics,
};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::Depth;
use slotkeeper_driver::{Driver, NodeAdmin};

use self::collect::{RunningRollout, SurveyScope, collect_observations};
pub use self::report::DriftReport;
use super::slot_stats;
use crate::controller::planning::inputs::Observations;
use crate::controller::{Change, Cluster, ControlError, NodeQueries};
use crate::raft::off_thread;

/// The drivers of this controller by kind.
pub type Drivers = BTreeMap<DriverKind, Arc<dyn Driver>>;

/// A driver that is known to be able to query its nodes.
pub(in crate::controller) struct NodeInspector(pub(super) Arc<dyn Driver>);

impl NodeInspector {
    pub fn driver(&self) -> &dyn Driver {
        &*self.0
    }

    pub fn nodes(&self) -> &dyn NodeAdmin {
        self.0.nodes().expect("a `NodeInspector` only wraps drivers that can query nodes")
    }
}

impl NodeQueries<'_> {
    /// Queries the state of every node that has joined.
    pub(in crate::controller) async fn observe_nodes(
        self,
        cluster: &Cluster,
        depth: Depth,
    ) -> Result<Observations, ControlError> {
        let scope = SurveyScope { slots: SlotSet::new(), repairs: false, depth };
        let rollout = RunningRollout::of(self.controller, cluster);
        let inspector = self.require_inspector(cluster)?;
        let (observations, _) = collect_observations(&inspector, cluster, scope, rollout).await;
        Ok(observations)
    }

    /// Refuses `changes` that mark a running node as lost. Call this for changes that apply without a plan. A plan has
    /// its own check for such nodes.
    pub(in crate::controller) async fn refuse_running_lost_nodes(
        self,
        cluster: &Cluster,
        changes: &[Change],
    ) -> Result<(), ControlError> {
        let Some(inspector) = self.inspector(cluster.driver) else { return Ok(()) };
        if !changes.iter().any(|change| matches!(change, Change::DrainNode { lost: true, .. })) {
            return Ok(());
        }
        let cluster = &cluster.with_changes(changes)?;
        let topology = Arc::new(cluster.topology());
        let mut lost: Vec<_> = topology.nodes().collect();
        lost.retain(|node| changes.contains(&Change::DrainNode { node: node.id.clone(), lost: true }));
        if lost.is_empty() {
            return Ok(());
        }
        let (survey, ..) = collect::survey_until_gossip_ends(&inspector, cluster, &topology, Depth::Views, None).await;
        let runs = drift::runs(&topology, &survey);
        let running: Vec<String> = lost.iter().filter(|node| runs(&node.id)).map(ToString::to_string).collect();
        if running.is_empty() {
            return Ok(());
        }
        Err(Rejection::conflict(format!("{}: {}", FindingCode::LostNodeRunning, Finding::LostNodesRunning(running)))
            .into())
    }

    /// Reads the statistics for a rebalance by `metric`. Returns `None` if the driver does not query nodes.
    pub(in crate::controller) async fn read_statistics(
        self,
        cluster: &Cluster,
        metric: LoadMetric,
    ) -> Result<Option<Arc<Statistics>>, ControlError> {
        let Some(inspector) = self.inspector(cluster.driver) else { return Ok(None) };
        let needs_ops = metric == LoadMetric::Ops;
        let sample = slot_stats::sample_all(inspector.nodes(), cluster, needs_ops).await;
        slot_stats::require_sizes(&sample)?;
        if needs_ops {
            slot_stats::require_busy_times(&sample)?;
        }
        Ok(convert_to_statistics(&sample, needs_ops, self.controller.now()).map(Arc::new))
    }
}

/// Runs `compare` on a blocking thread, because comparing the nodes' replies with the topology can be slow: 1,000 nodes
/// return a million `CLUSTER NODES` lines.
async fn compare_off_thread<T: Send + 'static>(compare: impl FnOnce() -> T + Send + 'static) -> T {
    off_thread(compare).await.expect("the drift comparison task runs to completion")
}

/// Converts a sample to per-slot statistics. Returns `None` if any server could not be sampled.
fn convert_to_statistics(sample: &Sample, with_ops: bool, now: Instant) -> Option<Statistics> {
    if !sample.errors.is_empty() {
        return None;
    }
    let metrics: &[LoadMetric] = if with_ops {
        &[LoadMetric::Keys, LoadMetric::Bytes, LoadMetric::Ops]
    } else {
        &[LoadMetric::Keys, LoadMetric::Bytes]
    };
    let mut statistics = Statistics::new(metrics, Some(now)).ok()?;
    for (number, keys) in &sample.keys {
        // The values are in the order of `metrics`. The last one, the CPU time, stands for the operations, and is cut
        // off without `with_ops`.
        let values = [*keys, *sample.slot_bytes.get(number)?, sample.slot_busy_us.get(number).copied().unwrap_or(0)];
        statistics.add(Slot::at(usize::from(*number)), &values[..metrics.len()]).ok()?;
    }
    (!statistics.listed().is_empty()).then_some(statistics)
}
