//! Reports the drift of a Redis cluster and its lasting risks, when a user checks it and after a rollout.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Check, ClusterName, Condition, Drift, Finding, NodeId, Remedy, Version};
use slotkeeper_driver::drift;
use slotkeeper_driver::nodes::{Depth, NodeSurvey, Survey};
use slotkeeper_planner::{self as planner, Facts};
use tokio::time::sleep;

use super::compare_off_thread;
use super::facts::collect_node_facts;
use crate::controller::expected::{expected_changes_between, remove_planned_drift};
use crate::controller::healing::checkup::describe_long_copy;
use crate::controller::{ControlError, NodeQueries, ProblemSubject};

/// A replica tries to connect once per second, so it briefly has no link after a join or a failover.
const RECONNECT_DELAY: Duration = Duration::from_millis(1_200);

/// The differences between the nodes and the slot table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DriftReport {
    /// The version of the table that the nodes were compared with.
    pub version: Version,
    /// The number of nodes queried, and the number that responded.
    pub nodes: (usize, usize),
    /// The differences and the unhealthy nodes, the most urgent first.
    pub drift: Vec<Drift>,
    /// The condition of each node.
    pub conditions: BTreeMap<NodeId, Condition>,
    /// The risks that are not failures.
    pub warnings: Vec<Check>,
    /// The longest `cluster-node-timeout` of the nodes, if any has reported one.
    pub node_timeout_ms: Option<u64>,
}

impl NodeQueries<'_> {
    /// Surveys every node of a cluster and compares the replies with the slot table.
    ///
    /// # Errors
    /// Fails if the cluster does not exist or its driver does not query nodes.
    pub async fn drift(self, cluster: &ClusterName) -> Result<DriftReport, ControlError> {
        let mut report = self.read_drift(cluster, Depth::ChangedKeys).await?;
        // One look cannot tell a copy that never ends from one that has just begun, but the leader's problems can.
        let cluster = self.controller.cluster(cluster)?;
        for problem in &cluster.problems {
            if let ProblemSubject::Node(id) = &problem.subject
                && report.conditions.get(id) == Some(&Condition::Synchronizing)
                && problem.finding.remedy.as_deref() == Some(&Remedy::InspectSync)
                && let Some(shard) = cluster.shards.containing(id)
            {
                report.drift.push(describe_long_copy(&cluster.nodes[id].value, shard));
            }
        }
        Ok(report)
    }

    /// Like [`Self::drift`], with a choice of how much is read.
    pub(in crate::controller) async fn read_drift(
        self,
        cluster: &ClusterName,
        depth: Depth,
    ) -> Result<DriftReport, ControlError> {
        let before = self.controller.cluster(cluster)?;
        let inspector = self.require_inspector(&before)?;
        // A running move leaves keys outside their slots for a moment, so use a depth that does not count stray keys.
        let depth = if before.active.is_some() { Depth::Full } else { depth };
        let mut survey = inspector.nodes().survey(&before.topology(), depth).await;
        let has_broken_link = survey.nodes.values().any(|node| node.condition() == Condition::ReplicationDown);
        if has_broken_link && survey.unreachable().is_empty() {
            // All nodes are running, so the replica may only be waiting for its next attempt to connect.
            sleep(RECONNECT_DELAY).await;
            survey = inspector.nodes().survey(&before.topology(), depth).await;
        }
        // A rollout may have changed the topology during the survey. Each reply can show any state between `before` and
        // `after`, so none of those counts as drift.
        let after = self.controller.cluster(cluster)?;
        let topology = after.topology();
        let expected_changes = expected_changes_between(&before, &after);
        let nodes = (survey.nodes.len(), survey.reports().count());
        let conditions = survey.nodes.iter().map(|(id, node)| (id.clone(), node.condition())).collect();
        let version = after.version();

        // Find out whether another slotkeeper has the hold. It shows on the servers as named connections.
        let holder = match choose_node_to_ask(&survey) {
            Some(node) => inspector.nodes().find_holder(Some(&after.id), &node.address).await,
            None => None,
        };
        // A rollout changes some server settings while it runs. They are left over only if no slotkeeper is at work.
        let is_idle = holder.is_none() && !after.has_rollout();
        let leftover_settings =
            if is_idle { inspector.nodes().list_changed_settings(&topology, &survey).await } else { Vec::new() };

        let wrong_ports = inspector.nodes().list_wrong_ports(&survey).await;

        let report = compare_off_thread(move || {
            let mut drift = drift::drift(&topology, &survey, &expected_changes);
            drift.extend(drift::unhealthy_nodes(&topology, &survey, &expected_changes, &drift));
            remove_planned_drift(&after, &mut drift);
            // The warnings are about risks that last, such as a shard whose nodes share a host. None of them depends on
            // whether a lost node is in fact running, so `|_| false` skips that question.
            let facts = Facts { nodes: collect_node_facts(&after, &survey.nodes, |_| false), ..Facts::default() };
            let mut warnings = planner::standing_warnings(&topology, &facts, &after.reserved_nodes());
            warnings.extend(holder.map(|holder| Finding::HeldByOther(holder.to_string()).into()));
            warnings.extend(leftover_settings.into_iter().map(|change| Finding::LeftoverSetting(change).into()));
            warnings.extend(wrong_ports.into_iter().map(|fault| Finding::WrongPort(fault).into()));
            let node_timeout_ms = facts.nodes.values().filter_map(|node| node.node_timeout_ms).max();
            DriftReport { version, nodes, drift, conditions, warnings, node_timeout_ms }
        });
        Ok(report.await)
    }
}

/// Returns the node to ask who has the hold: one that has replied, and preferably knows peers. A server without peers
/// may have been reset, and is no member of the cluster then.
fn choose_node_to_ask(survey: &Survey) -> Option<&NodeSurvey> {
    let replied = survey.nodes.values().filter(|node| node.report.is_ok());
    replied.max_by_key(|node| node.report.as_ref().is_ok_and(|report| report.node_count() > 1))
}
