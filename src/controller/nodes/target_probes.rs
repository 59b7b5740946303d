//! Probes the cache servers and workers that are about to receive slots, both when a plan is proposed and before each
//! of its actions begins. A cluster without health checks is not probed.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_core::domain::{Action, ActionKind, Node, NodeId, PlanBody, ShardId};
use slotkeeper_driver::health::ProbeError;

use super::fitness::{ServerRole, check_servers};
use crate::controller::{Cluster, NodeQueries};

impl NodeQueries<'_> {
    /// Probes the cache servers to which `actions` of `plan` move slots, and the replicas that they promote. Returns
    /// why the actions must not begin, or `None` if they may.
    ///
    /// An `AssignSlots` action is not checked, because its slots have no working owner and so nothing to lose. A
    /// cluster whose driver copies the data (`moves_data`) is not checked here either.
    pub(crate) async fn probe_targets(self, cluster: &Cluster, plan: &PlanBody, actions: &[&Action]) -> Option<String> {
        if !cluster.policy.health.is_enabled() || cluster.driver.capabilities().moves_data {
            return None;
        }
        let prober = self.access.prober.get()?;
        let results = check_servers(prober.as_ref(), cluster, list_targets(cluster, plan, actions), None).await;
        let (node, error) = results.into_iter().find_map(|(node, result)| Some((node, result.err()?)))?;
        Some(match error {
            ProbeError::Failed(_) => format!(
                "{node} cannot take over slots, because it fails its probe ({error}); repair it, or drain it as lost"
            ),
            ProbeError::Inconclusive(_) => format!("{node} cannot take over slots, because {error}"),
        })
    }
}

/// Returns the nodes that serve the slots of the moves and promotions among `actions` once `plan` has run.
fn list_targets<'a>(
    cluster: &'a Cluster,
    plan: &'a PlanBody,
    actions: &[&'a Action],
) -> Vec<(&'a Node, ServerRole<'a>)> {
    let mut successors: BTreeMap<&ShardId, &NodeId> = BTreeMap::new();
    for action in &plan.actions {
        if let ActionKind::Promote { shard, to, .. } = &action.kind {
            successors.insert(shard, to);
        }
    }
    let mut shards = BTreeSet::new();
    for action in actions {
        if let ActionKind::MoveSlots { to: shard, .. } | ActionKind::Promote { shard, .. } = &action.kind {
            shards.insert(shard);
        }
    }
    shards.into_iter().filter_map(|shard| find_target(cluster, shard, successors.get(shard).copied())).collect()
}

/// Returns the node that will serve the slots of `shard`: the `successor` that the plan promotes, or else its
/// primary.
fn find_target<'a>(
    cluster: &'a Cluster,
    shard: &ShardId,
    successor: Option<&NodeId>,
) -> Option<(&'a Node, ServerRole<'a>)> {
    let primary_id = &cluster.shards.get(shard)?.value.primary;
    let primary = &cluster.nodes.get(primary_id)?.value;
    match successor {
        Some(id) if id != primary_id => Some((&cluster.nodes.get(id)?.value, ServerRole::SuccessorOf(primary))),
        _ => Some((primary, ServerRole::Primary)),
    }
}
