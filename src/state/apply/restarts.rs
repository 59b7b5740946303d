//! Records the restarts of cache servers. See decision 0020.
//!
//! A server that restarts is healthy again at once, but it is empty or has loaded a snapshot. The leader therefore
//! reads a *run ID*, which identifies the server's process. If that has changed, a memcached primary gives its role to
//! a replica here. `Cluster::update_ownership` derives the rest in the same command:
//!
//! - A memcached replica is filled again.
//! - The slots of a Redis primary get new ownership numbers.
//! - The overlaps of a previous owner end.

use slotkeeper_core::domain::{Address, CacheProcess, Cause, CauseCode, NodeId, PlanId, Shard};

use super::action_outcomes::promote;
use super::{Context, Outcome, rollout};
use crate::state::{AuditEvent, Cluster};

/// Handles `Op::ReportProcesses`.
pub(super) fn report_processes(
    cluster: &mut Cluster,
    context: &Context<'_>,
    processes: &[(Address, CacheProcess)],
) -> Outcome {
    let mut outcome = Outcome::default();
    if !cluster.tracks_processes() {
        return outcome;
    }
    let mut restarted = Vec::new();
    for (address, process) in processes {
        let Some(node) = cluster.find_at(address).cloned() else { continue };
        if cluster.process(&node).as_ref() == Some(process) {
            continue;
        }
        if process.replaces(cluster.run_id(&node)) {
            outcome.audit.push(AuditEvent::NodeRestarted { node: node.clone() });
            warn_rollouts(cluster, &node, &mut outcome);
            restarted.push(node.clone());
        } else {
            outcome.audit.push(AuditEvent::RunIdRecorded { node: node.clone() });
        }
        if let Some(health) = cluster.health.get_mut(&node) {
            health.run_id = None;
        }
        cluster.ownership.processes.insert(node, process.clone());
    }
    restarted.retain(|node| cluster.is_memcached(node));
    outcome.audit.extend(replace_empty_primaries(cluster, context, &restarted));
    outcome
}

/// Handles `Op::ReportRunIds`.
pub(super) fn report_run_ids(cluster: &mut Cluster, context: &Context<'_>, run_ids: &[(Address, String)]) -> Outcome {
    let mut audit = Vec::new();
    let mut restarted = Vec::new();
    for (address, run_id) in run_ids {
        let Some(node) = cluster.find_at(address).cloned() else { continue };
        // A node gets its health record with its first reported status. Until then, its run ID is not stored.
        let Some(health) = cluster.health.get_mut(&node) else { continue };
        match health.run_id.replace(run_id.clone()) {
            None => audit.push(AuditEvent::RunIdRecorded { node }),
            Some(earlier) if earlier != *run_id => {
                audit.push(AuditEvent::NodeRestarted { node: node.clone() });
                restarted.push(node);
            }
            Some(_) => {}
        }
    }
    audit.extend(replace_empty_primaries(cluster, context, &restarted));
    Outcome { audit, ..Outcome::default() }
}

/// Warns in each rollout that is moving values from or to `node`. A scan cannot tell a server that has lost its values
/// from one whose values have all moved.
fn warn_rollouts(cluster: &mut Cluster, node: &NodeId, outcome: &mut Outcome) {
    let shard = &cluster.shard_of(node).expect("every node is in a shard").value;
    if shard.primary != *node {
        return;
    }
    let mut moves = cluster.published_moves();
    moves.retain(|moving| moving.from == shard.id || moving.to == shard.id);
    let mut plans: Vec<PlanId> = Vec::new();
    for rollout in cluster.list_rollouts().filter_map(|record| record.rollout.as_ref()) {
        if moves.iter().any(|moving| rollout.unmoved_values.overlaps(moving.range)) {
            plans.push(rollout.plan.clone());
        }
    }
    let message =
        format!("{} restarted during the rollout, and lost the values that it had", cluster.nodes[node].value);
    let warning = Cause::new(CauseCode::ValuesLeft, message);
    for plan in &plans {
        // A rollout that takes no warning must not keep the restart from being recorded.
        if let Ok(warned) = rollout::warn(cluster, plan, &warning) {
            outcome.audit.extend(warned.audit);
            outcome.events.extend(warned.events);
        }
    }
}

/// Replaces each primary among the memcached servers that have `restarted`. A client does not ask the replicas after a
/// miss on the primary, so an empty primary would hide their values.
fn replace_empty_primaries(cluster: &mut Cluster, context: &Context<'_>, restarted: &[NodeId]) -> Vec<AuditEvent> {
    let mut audit = Vec::new();
    for node in restarted {
        let mut shard = cluster.shard_of(node).expect("every node is in a shard").value.clone();
        if shard.primary != *node {
            continue;
        }
        // A replica that has restarted too is as empty as the primary.
        shard.replicas.retain(|replica| !restarted.contains(replica));
        if let Some(successor) = find_successor(cluster, &shard) {
            promote(cluster, &shard.id, node, successor, Some(context.now));
            let (from, to) = (node.clone(), successor.clone());
            audit.push(AuditEvent::FailoverObserved { shard: shard.id.clone(), from, to });
        }
    }
    audit
}

/// Chooses the replica of `shard` that takes over from its empty primary.
fn find_successor<'a>(cluster: &Cluster, shard: &'a Shard) -> Option<&'a NodeId> {
    if let Some(full) = cluster.find_full_replica(shard) {
        return Some(full);
    }
    // No replica is known to be complete, but any to which clients write has more values than the empty primary.
    // `fill_state` is `Some` for exactly those.
    let is_written = |id: &&NodeId| cluster.fill_state(id).is_some() && !cluster.is_reserved(id);
    // Prefer a replica whose fill has ended, for which `find_fill` returns `None`, the lowest key. For the others it
    // returns the ownership number. Those numbers only rise, so the lowest belongs to the fill that began first.
    shard.replicas.iter().filter(is_written).min_by_key(|id| cluster.find_fill(id))
}
