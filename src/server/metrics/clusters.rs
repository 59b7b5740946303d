//! The Prometheus metrics that have a `cluster` label: topology, nodes, maintenance, rollouts and migrated data.
//!
//! Each `/metrics` request creates a `ClusterCollector` with the clusters that its token may see, and the values are
//! computed from their current state.
//!
//! Every member exports the metrics that derive from the replicated state, even when their value is zero, so that alert
//! rules need not handle missing data. Drift and node statuses come from the leader, and are missing without one.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use slotkeeper_core::domain::{
    ClusterName, HealthStatus, Instant, LoadFigures, NodeId, NodeStatus, PlanState, Rollout,
};
use slotkeeper_core::wire::ProgressBody;

use super::encode::{Labels, gauges};
use crate::controller::{Cluster, ClusterStatus, Controller};

/// Collects per-cluster metrics for one `/metrics` request. `clusters` holds those that the caller's token may access.
pub(super) struct ClusterCollector {
    pub controller: Controller,
    pub clusters: Vec<Arc<Cluster>>,
    /// What the leader's polls of the Redis nodes have found.
    pub statuses: BTreeMap<ClusterName, ClusterStatus>,
}

impl fmt::Debug for ClusterCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterCollector").finish_non_exhaustive()
    }
}

impl Collector for ClusterCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        self.encode_topology(&mut encoder)?;
        let polled_nodes = self.list_polled_nodes();
        self.encode_node_health(&mut encoder, &polled_nodes)?;
        encode_node_load(&mut encoder, &polled_nodes)?;
        self.encode_maintenance(&mut encoder)?;
        self.encode_rollouts(&mut encoder)?;
        self.encode_migrations(&mut encoder)
    }
}

impl ClusterCollector {
    fn encode_topology(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        // The epoch rises with each change of the topology, and the generation with each restore from a backup.
        gauges(encoder, "cluster_epoch", "Current topology epoch", self.series(|cluster| cluster.epoch.0))?;
        gauges(
            encoder,
            "cluster_generation",
            "Generation of the cluster",
            self.series(|cluster| cluster.generation.0),
        )?;
        gauges(encoder, "cluster_shards", "Shards", self.series(|cluster| cluster.shards.len() as u64))?;
        gauges(encoder, "cluster_nodes", "Nodes", self.series(|cluster| cluster.nodes.len() as u64))?;
        let unassigned = self.series(|cluster| cluster.table.unassigned().len() as u64);
        gauges(encoder, "cluster_unassigned_slots", "Slots without an owner", unassigned)?;

        let drift = self.series_by("kind", |cluster| {
            let items = self.statuses.get(&cluster.name).into_iter().flat_map(|status| &status.drift);
            items.map(|(kind, count)| (kind.as_str(), *count)).collect::<Vec<_>>()
        });
        gauges(encoder, "cluster_drift", "Topology drift observed by the leader, by kind", drift)?;

        let mut problems = BTreeMap::<Labels, u64>::new();
        for cluster in &self.clusters {
            for problem in &cluster.problems {
                let labels = vec![("cluster", cluster.name.to_string()), ("kind", problem.finding.name.to_string())];
                *problems.entry(labels).or_default() += 1;
            }
        }
        gauges(encoder, "cluster_problems", "Problems that have outlasted the grace period, by kind", problems)?;

        let losses = self.series(|cluster| cluster.key_losses);
        gauges(encoder, "cluster_key_losses", "Times that a primary has run without the keys of its shard", losses)?;

        let timeouts = self.series(|cluster| cluster.release_timeouts);
        gauges(encoder, "cluster_release_timeouts", "Times that a worker has not released slots in time", timeouts)?;

        // The leader stops ejecting nodes if many seem down, because it may itself be cut off.
        let suspended = self.series(|cluster| cluster.is_failover_suspended().into());
        gauges(encoder, "cluster_failover_suspended", "1 if too many nodes are down to eject one", suspended)
    }

    /// Returns the Redis nodes, with the status that the leader's polls have found.
    fn list_polled_nodes(&self) -> Vec<(Labels, &NodeStatus)> {
        let mut nodes = Vec::new();
        for cluster in &self.clusters {
            let Some(cluster_status) = self.statuses.get(&cluster.name) else { continue };
            for (id, status) in &cluster_status.nodes {
                if let Some(labels) = node_labels(cluster, id) {
                    nodes.push((labels, status));
                }
            }
        }
        nodes
    }

    /// Returns 1 or 0 for each node whose health probes have a result. Probes check the nodes of clusters other than
    /// Redis Cluster, such as cache servers.
    fn list_probed_nodes(&self) -> Vec<(Labels, u64)> {
        let mut series = Vec::new();
        // Only the leader exports the results of its health checks.
        if self.controller.leading().borrow().is_none() {
            return series;
        }
        for cluster in &self.clusters {
            for (id, health) in cluster.health.iter().filter(|(_, health)| health.status != HealthStatus::Unknown) {
                if let Some(labels) = node_labels(cluster, id) {
                    series.push((labels, u64::from(health.status == HealthStatus::Healthy)));
                }
            }
        }
        series
    }

    fn encode_node_health(&self, encoder: &mut DescriptorEncoder, polled: &[(Labels, &NodeStatus)]) -> fmt::Result {
        let mut up = Vec::new();
        let mut conditions = Vec::new();
        for (labels, status) in polled {
            let condition = status.condition();
            up.push((labels.clone(), u64::from(condition.is_available())));
            let mut labels = labels.clone();
            labels.push(("condition", condition.as_str().to_owned()));
            conditions.push((labels, 1));
        }
        up.extend(self.list_probed_nodes());
        gauges(encoder, "node_up", "1 if the node passes the leader's checks, otherwise 0", up)?;
        gauges(encoder, "node_condition", "1 for the condition of the node", conditions)
    }

    fn encode_maintenance(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let nodes = self.clusters.iter().flat_map(|cluster| {
            // A node in maintenance can have become a primary through a failover. Its outage must then raise an alert.
            let nodes = cluster.reserved_nodes().into_iter().filter(|id| cluster.may_be_down(id));
            nodes.filter_map(|id| Some((node_labels(cluster, &id)?, 1)))
        });
        gauges(encoder, "node_maintenance", "1 for a node that is in maintenance and serves no slots", nodes)?;
        let now = self.controller.now();
        let overdue =
            self.series(|cluster| cluster.maintenance.iter().filter(|record| record.due_at <= now).count() as u64);
        gauges(encoder, "maintenance_overdue", "Maintenances that have outlasted their duration", overdue)
    }

    fn encode_rollouts(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let mut plans = Vec::new();
        for cluster in &self.clusters {
            for state in PlanState::list_all() {
                let labels = vec![
                    ("cluster", cluster.name.to_string()),
                    ("state", state.as_str().to_owned()),
                    ("reason", state.reason().unwrap_or_default().to_owned()),
                ];
                plans.push((labels, cluster.plans.values().filter(|record| record.state() == state).count() as u64));
            }
        }
        gauges(encoder, "plans", "Retained plans, by state and reason", plans)?;

        let now = self.controller.now();
        let waiting = self.series(|cluster| {
            cluster.plans.values().filter(|record| cluster.find_course(record, now).needs_person()).count() as u64
        });
        gauges(encoder, "plans_needing_person", "Plans that cannot go on without a person", waiting)?;

        let slots = self.series_by("state", |cluster| {
            let ProgressBody { slots_total, slots_done, slots_in_flight, .. } = progress(cluster);
            split_progress(slots_total, slots_done, slots_in_flight)
        });
        gauges(encoder, "rollout_slots", "Slots of the active rollout, by state", slots)?;

        let actions = self.series_by("state", |cluster| {
            let ProgressBody {
                actions_total, actions_done, actions_skipped, actions_in_flight, actions_failed, ..
            } = progress(cluster);
            let others =
                split_progress(actions_total - actions_skipped - actions_failed, actions_done, actions_in_flight);
            others.into_iter().chain([("failed", u64::from(actions_failed))])
        });
        gauges(encoder, "rollout_actions", "Actions of the active rollout, by state", actions)?;

        let closed = self.series(|cluster| is_outside_windows(cluster, now).into());
        gauges(encoder, "rollout_window_closed", "1 if the active rollout is outside its time windows", closed)?;
        let overlap = self.series(|cluster| is_in_overlap(cluster, now).into());
        gauges(encoder, "rollout_in_overlap", "1 if cache moves of the active rollout are in their overlap", overlap)?;
        let help = "Reports of lost keys in the retained rollouts";
        gauges(encoder, "rollout_data_loss_reports", help, self.series(data_loss_reports))
    }

    fn encode_migrations(&self, encoder: &mut DescriptorEncoder) -> fmt::Result {
        let counters = self.controller.counters();
        let keys = self.series(|cluster| counters.migration(&cluster.name).keys.load(Relaxed));
        let bytes = self.series(|cluster| counters.migration(&cluster.name).bytes.load(Relaxed));
        for (name, help, series) in [
            ("migrated_keys", "Keys that this member moved as the leader", keys),
            ("migrated_bytes", "Estimated memory usage of the moved keys", bytes),
        ] {
            let mut metric = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (labels, value) in series {
                ConstCounter::new(value).encode(metric.encode_family(&labels)?)?;
            }
        }
        Ok(())
    }

    /// Returns one series per cluster.
    fn series(&self, value: impl Fn(&Cluster) -> u64) -> Vec<(Labels, u64)> {
        self.clusters.iter().map(|cluster| (vec![("cluster", cluster.name.to_string())], value(cluster))).collect()
    }

    /// Returns time series with two labels, `cluster` and `label`. For each cluster, `values` yields the
    /// `(label value, metric value)` pairs.
    fn series_by<'n, I: IntoIterator<Item = (&'n str, u64)>>(
        &self,
        label: &'static str,
        values: impl Fn(&Cluster) -> I,
    ) -> Vec<(Labels, u64)> {
        let mut series = Vec::new();
        for cluster in &self.clusters {
            for (name, value) in values(cluster) {
                series.push((vec![("cluster", cluster.name.to_string()), (label, name.to_owned())], value));
            }
        }
        series
    }
}

fn encode_node_load(encoder: &mut DescriptorEncoder, polled: &[(Labels, &NodeStatus)]) -> fmt::Result {
    type Figure = fn(LoadFigures) -> Option<u64>;
    let figures: [(&str, &str, Figure); 5] = [
        ("node_memory_used_bytes", "Memory that the server uses", |load| Some(load.used_bytes)),
        ("node_memory_max_bytes", "The server's maxmemory, if it is set", |load| load.max_bytes),
        ("node_keys", "Keys in all databases", |load| Some(load.keys)),
        ("node_ops_per_second", "Commands per second", |load| Some(load.ops_per_second)),
        ("node_replication_lag_bytes", "Replication stream that a replica has not applied", |load| load.lag_bytes),
    ];
    for (name, help, figure) in figures {
        let series =
            polled.iter().filter_map(|(labels, status)| Some((labels.clone(), figure(status.current_load()?)?)));
        gauges(encoder, name, help, series)?;
    }
    Ok(())
}

fn node_labels(cluster: &Cluster, id: &NodeId) -> Option<Labels> {
    let role = if cluster.shard_of(id)?.value.primary == *id { "primary" } else { "replica" };
    Some(vec![
        ("cluster", cluster.name.to_string()),
        ("node", id.to_string()),
        ("address", cluster.nodes.get(id)?.value.to_string()),
        ("role", role.to_owned()),
    ])
}

fn rollouts(cluster: &Cluster) -> impl Iterator<Item = &Rollout> {
    cluster.plans.values().filter_map(|record| record.rollout.as_ref())
}

/// Returns whether the active rollout may run only at certain times, and `now` is not one of them.
fn is_outside_windows(cluster: &Cluster, now: Instant) -> bool {
    cluster.first_rollout().is_some_and(|record| cluster.find_windows(record).opens_at(now).is_some())
}

/// Returns whether clients of a cache can still fetch values from the previous owners of moved slots.
fn is_in_overlap(cluster: &Cluster, now: Instant) -> bool {
    let overlap_end = cluster.first_rollout().and_then(|record| record.find_overlap_end());
    overlap_end.is_some_and(|end| end > now)
}

fn data_loss_reports(cluster: &Cluster) -> u64 {
    rollouts(cluster).map(|rollout| rollout.data_loss.reports.len() as u64).sum()
}

/// Returns the progress of the active rollout, or zeros if there is none. While none is active, `first_rollout` returns
/// the interrupted rollout that continues next, if any.
fn progress(cluster: &Cluster) -> ProgressBody {
    let active = cluster.first_rollout();
    active.and_then(|record| Some(ProgressBody::new(&record.plan.body, record.rollout.as_ref()?))).unwrap_or_default()
}

fn split_progress(total: u32, done: u32, in_flight: u32) -> [(&'static str, u64); 3] {
    [("pending", (total - done - in_flight).into()), ("in_flight", in_flight.into()), ("done", done.into())]
}
