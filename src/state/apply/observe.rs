//! Recording failovers that the data nodes performed on their own.

use std::collections::BTreeSet;

use super::Outcome;
use super::effect::promote;
use super::nodes::set_node_state;
use crate::domain::{Instant, NodeId, NodeState, Rejection, ShardState};
use crate::state::{AuditEvent, Cluster, Failover};

/// Applies all `failovers` atomically in one epoch and skips those that are already recorded.
///
/// Fails if an in-flight action changes the role of an affected node. In-flight slot moves do not prevent a failover.
pub(super) fn observe(cluster: &mut Cluster, now: Instant, failovers: &[Failover]) -> Result<Outcome, Rejection> {
    if !cluster.driver.capabilities().observes_nodes {
        let reason = format!("driver {} does not support observing nodes", cluster.driver.as_str());
        return Err(Rejection::conflict(reason));
    }
    let mut audit = Vec::new();
    let mut shards = BTreeSet::new();
    for Failover { shard: id, from, to } in failovers {
        if !shards.insert(id) {
            return Err(Rejection::invalid("failovers", &format!("shard {id} is listed twice")));
        }
        let shard = cluster.shards.get(id).ok_or_else(|| Rejection::not_found("shard", id))?;
        if shard.value.primary == *to {
            continue;
        }
        if shard.value.primary != *from {
            let now = &shard.value.primary;
            return Err(Rejection::conflict(format!("the primary of shard {id} is {now}, not {from}")));
        }
        if !shard.value.replicas.contains(to) {
            return Err(Rejection::conflict(format!("node {to} is not a replica of shard {id}")));
        }
        if let Some(action) = in_flight_role_change(cluster, &[from, to]) {
            return Err(Rejection::conflict(format!("{action} is changing node roles in shard {id}")));
        }
        promote(cluster, id, from, to, Some(now));
        audit.push(AuditEvent::FailoverObserved { shard: id.clone(), from: from.clone(), to: to.clone() });
        if cluster.nodes[to].value.state == NodeState::Lost {
            clear_lost(cluster, to);
            audit.push(AuditEvent::NodeRecovered { node: to.clone() });
        }
    }
    let subject = if let [failover] = failovers { Some(failover.shard.to_string()) } else { None };
    Ok(Outcome { subject, audit, ..Outcome::default() })
}

/// Clears the lost flag of a node that became primary. The node is set to draining if its shard is being drained.
fn clear_lost(cluster: &mut Cluster, id: &NodeId) {
    let shard = &cluster.shard_of(id).expect("every node is in a shard").value;
    let is_draining = |node: &NodeId| cluster.nodes[node].value.state == NodeState::Draining;
    let drains = shard.state == ShardState::Draining && shard.nodes().any(is_draining);
    set_node_state(cluster, id, if drains { NodeState::Draining } else { NodeState::Active });
    // The node is alive, so discarding a plan must not mark it as lost again.
    let current = cluster.nodes[id].value.state;
    if cluster.undo.states.get(id).is_some_and(|from| [current, NodeState::Lost].contains(from)) {
        cluster.undo.states.remove(id);
    }
}

/// Describes an in-flight action that changes the role of one of `nodes`.
fn in_flight_role_change(cluster: &Cluster, nodes: &[&NodeId]) -> Option<String> {
    let record = cluster.active_plan()?;
    let rollout = record.rollout.as_ref()?;
    let mut actions = rollout.in_flight().filter_map(|id| record.plan.body.action(id));
    let action = actions.find(|action| action.kind.nodes().iter().any(|node| nodes.contains(node)))?;
    Some(format!("action {} of plan {}", action.id, record.plan.id))
}
