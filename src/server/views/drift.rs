//! Summarizes what the leader's polls of a Redis cluster have found: unhealthy nodes and drift.

use slotkeeper_core::domain::{Condition, FindingCode, NodeState, Remedy};
use slotkeeper_core::wire::{DriftSummary, UnhealthyNode};

use crate::controller::{Cluster, ClusterStatus};

/// Summarizes a cluster's unhealthy nodes and drift. Returns `None` if there are none.
pub fn drift_summary(cluster: &Cluster, status: &ClusterStatus) -> Option<DriftSummary> {
    let conditions: Vec<Condition> =
        unhealthy_nodes(cluster, status).iter().map(|node| node.status.condition).collect();
    let message = summarize_problems(&conditions, cluster.nodes.len(), status.drift.keys().copied())?;
    Some(DriftSummary { cluster: cluster.name.clone(), message, hint: Remedy::CheckForDetails.to_string() })
}

/// Lists the nodes that are not healthy, most urgent first. Omits those that are marked as lost or in maintenance.
pub fn unhealthy_nodes(cluster: &Cluster, status: &ClusterStatus) -> Vec<UnhealthyNode> {
    let mut nodes = Vec::new();
    for (id, status) in &status.nodes {
        // A node without a diagnosis is healthy.
        if status.diagnosis.is_none() || cluster.may_be_down(id) {
            continue;
        }
        if let Some(node) = cluster.nodes.get(id)
            && node.value.state != NodeState::Lost
        {
            nodes.push(UnhealthyNode { address: (&node.value).into(), status: status.clone().into() });
        }
    }
    nodes.sort_by_key(|node| node.status.condition);
    nodes
}

/// Returns one sentence about the unhealthy nodes and the drift. `conditions` has one entry per unhealthy node, and
/// must be sorted.
fn summarize_problems(
    conditions: &[Condition],
    nodes: usize,
    drift: impl Iterator<Item = FindingCode>,
) -> Option<String> {
    let mut clauses = Vec::new();
    if !conditions.is_empty() {
        let counts = conditions.chunk_by(PartialEq::eq).map(|run| format!("{} {}", run.len(), run[0].as_str()));
        let counts = counts.collect::<Vec<_>>().join(", ");
        clauses.push(format!("{} of {nodes} nodes are not healthy: {counts}", conditions.len()));
    }
    // The first clause already counts the unreachable nodes.
    let mut codes: Vec<FindingCode> = drift.filter(|code| *code != FindingCode::Unreachable).collect();
    codes.sort_by_key(|code| code.rank());
    if !codes.is_empty() {
        let kinds: Vec<&str> = codes.iter().map(FindingCode::as_str).collect();
        clauses.push(format!("topology drift detected: {}", kinds.join(", ")));
    }
    if clauses.is_empty() { None } else { Some(clauses.join("; ")) }
}

#[cfg(test)]
mod tests {
    use slotkeeper_core::domain::{Condition, FindingCode};

    use super::summarize_problems;

    #[test]
    fn drift_summary_counts_nodes_by_condition() {
        let summary =
            |conditions: &[Condition], drift: &[FindingCode]| summarize_problems(conditions, 4, drift.iter().copied());
        assert_eq!(summary(&[], &[]), None);
        assert_eq!(summary(&[], &[FindingCode::OpenSlot]).unwrap(), "topology drift detected: open-slot");
        let conditions = [Condition::Unreachable, Condition::Unreachable, Condition::OutOfMemory];
        assert_eq!(
            summary(&conditions, &[FindingCode::ClusterDown, FindingCode::Unreachable, FindingCode::UnknownNode])
                .unwrap(),
            "3 of 4 nodes are not healthy: 2 unreachable, 1 out-of-memory; topology drift detected: cluster-down, \
             unknown-node"
        );
    }
}
