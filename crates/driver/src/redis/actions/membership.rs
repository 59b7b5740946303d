//! Executes the plan actions that add a server to a Redis cluster or remove one: `Join`, its rollback, `Remove`, and
//! the repair that makes nodes meet again.
//!
//! `Servers` sends the commands, such as `CLUSTER MEET`, `CLUSTER RESET` and `CLUSTER FORGET`. This file adds what a
//! rollout needs around them: retries, the wait for a replica's data or for a node's clients, and the choice of the
//! error. [`DriverError::Failed`] ends the action and means that it changed nothing. [`DriverError::Incomplete`] keeps
//! it in flight, for another attempt. `DriverError::Retry` is a temporary error, such as a timeout.
//!
//! `job.topology` has the cluster's present nodes, and `job.planned` also those that the plan adds.

use std::sync::Arc;
use std::time::Duration;

use slotkeeper_core::domain::{
    Ack, ActionKind, Address, Cause, CauseCode, Node, NodeId, NodeState, Remedy, Risk, ShardId, SlotSet, Topology,
};
use tokio::time::Instant;

use super::clients;
use super::last_replica::wait_for_other_copy;
use super::replica_recall::{begin_recall, recall_replicas};
use super::roles;
use crate::drift::{has_expected_id, runs};
use crate::nodes::{Depth, LeaseGuard, NodesError};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::hints;
use crate::redis::nodes::{JoinProgress, Servers, start_removal};
use crate::redis::probe::{find_address, probe_primary, shard};
use crate::redis::wait::{Interval, PollTimer};
use crate::{DriverError, Job, Reason};

/// A join that fails halfway stops the whole rollout. One late reply should not cause that, so a join is repeated.
const JOIN_ATTEMPTS_MAX: u32 = 3;
const MEET_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(500));
/// How long a repair repeats `CLUSTER MEET`. After `CLUSTER FORGET`, a node ignores the forgotten one for 60 s. Since
/// Redis 7.2, gossip spreads that ban, so peers can drop a node that they have just met. The timeout outlasts it.
const MEET_TIMEOUT: Duration = Duration::from_secs(90);
/// If the nodes still know each other this long after `CLUSTER MEET`, no such ban has undone the meeting.
const MEET_SETTLE_TIME: Duration = Duration::from_secs(4);

/// Joins a new server to the cluster. A replica's join is done once it has its primary's data. For an urgent
/// plan it stops before that: the node is then a member whose copy goes on, and the next attempt only waits for it.
///
/// A failed join leaves the server outside the cluster. While other nodes know it, the action stays in flight, and an
/// abort or a rollback makes them forget it.
pub(in crate::redis) async fn join(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
    node: &NodeId,
    replica_of: Option<&ShardId>,
) -> Result<(), DriverError> {
    let mut attempts = 1;
    let error = loop {
        match try_join(pool, servers, job, node, replica_of).await {
            Ok(()) => return Ok(()),
            Err(DriverError::Retry(_)) if attempts < JOIN_ATTEMPTS_MAX && !job.is_ending() && !job.must_make_way() => {
                attempts += 1;
            }
            Err(error) => break error,
        }
    };
    if job.has_joined(node) {
        // The node is on record already, so the action can stop again. A rollback then makes the node leave.
        if job.is_ending() || job.must_make_way() {
            job.progress.record_unmoved(job.action.id, SlotSet::new());
            return Ok(());
        }
        return Err(DriverError::Incomplete(error.reason().clone()));
    }
    let reason = error.reason().clone();
    // The join has failed. The result depends on what the members of the cluster know about the new server.
    match servers.find_join_progress(&job.topology, node).await {
        // No member knows it, so nothing has changed.
        JoinProgress::Unknown => Err(error),
        // The primary failed after the first sync, and the new replica has replaced it.
        JoinProgress::OwnsSlots if replica_of.is_some() => Ok(()),
        // The rollout is being aborted or rolled back, so undo the join. That involves the present nodes and the new
        // one, but no other node that the plan adds.
        JoinProgress::Known if job.is_ending() => {
            let is_involved = |id: &NodeId| id == node || job.has_joined(id);
            let members = Topology::clone(&job.planned).without(|id| !is_involved(id));
            match leave(pool, servers, job, members, node).await {
                Ok(()) => {}
                // A node that is down cannot forget the replica. It goes on record, so that a rollback waits for it.
                Err(NodesError::Unavailable(_)) if replica_of.is_some() => {
                    job.progress.record_unmoved(job.action.id, SlotSet::new());
                    return Ok(());
                }
                Err(error) => job.warn(&format!("the other nodes still know node {node}: {error}; check the cluster")),
            }
            Err(DriverError::Failed(reason))
        }
        JoinProgress::Known | JoinProgress::OwnsSlots => Err(DriverError::Incomplete(reason)),
    }
}

/// Makes one attempt to join `node`, as a primary or as a replica of the shard `replica_of`.
async fn try_join(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
    node: &NodeId,
    replica_of: Option<&ShardId>,
) -> Result<(), DriverError> {
    // A former node can come back with a new ID and its old keys, for example after it has lost its `nodes.conf`. An
    // ordinary join would refuse it. The plan's checks mark every such server with `Risk::NewIdentity`. `job.acks` is
    // no substitute: if the server is empty, the operator has no risk to accept, so it is not listed there.
    if job.checks.iter().any(|check| check.risks.contains(&Risk::NewIdentity(node.clone()))) {
        // Later actions decide what becomes of its keys and which role it gets.
        servers.join_with_keys(&guard(job), &job.topology, &job.planned, node).await?;
        return Ok(());
    }
    let Some(shard) = replica_of.map(|id| shard(&job.topology, id)).transpose()? else {
        return Ok(servers.join(&guard(job), &job.topology, &job.planned, node, None).await?);
    };
    // The shard may have failed over since the topology was read.
    let primary = probe_primary(pool, job.into(), shard, &shard.primary.id, &[]).await?;
    if !job.has_joined(node) {
        servers.join(&guard(job), &job.topology, &job.planned, node, Some(&primary.id)).await?;
    } else if primary.id == *node {
        // The replica has been elected since its join stopped.
        return Ok(());
    }
    // Wait for the first sync. `set_replica_of` looks the node up in the topology, so give it one that has the node.
    let joined = Job { topology: Arc::clone(&job.planned), ..job.clone() };
    roles::set_replica_of(pool, &joined, node, shard).await?;
    // A shard without slots is new, and needs the cluster's Redis functions before it gets any. They are normally
    // copied when its primary joins. With `min-replicas-to-write`, a primary refuses that write until it has enough
    // replicas, so try the copy now that it has one more.
    if job.topology.table.count_of(&shard.id) == 0 && !job.progress.has_stopped(job.action.id) {
        servers.copy_deferred_functions(&guard(job), &job.planned, shard).await?;
    }
    Ok(())
}

/// Makes a recorded node and its peers know each other at their current addresses.
pub(in crate::redis) async fn meet(servers: &Servers, job: &Job, node: &NodeId) -> Result<(), DriverError> {
    let guard = guard(job);
    servers.reconnect(&guard, &job.topology, node).await?;
    let mut timer = PollTimer::start(MEET_INTERVAL);
    let mut last_attempt = None::<Instant>;
    loop {
        // The repair is done when no `CLUSTER MEET` has been needed for `MEET_SETTLE_TIME`, or from the start.
        let all_had_met = servers.check_or_meet_peers(&guard, &job.topology, node).await?;
        if !all_had_met {
            last_attempt = Some(Instant::now());
            let reason =
                Reason::from(format!("not all nodes know node {node}; they ignore a forgotten node for a minute"));
            if job.is_ending() || timer.has_lasted(MEET_TIMEOUT) {
                return Err(DriverError::Failed(reason));
            }
            job.progress.set_waiting(job.action.id, timer.has_lasted(hints::REPORT_AFTER).then_some(reason));
        }
        if last_attempt.is_none_or(|at| at.elapsed() >= MEET_SETTLE_TIME) {
            return Ok(());
        }
        timer.pause().await;
    }
}

/// Rolls back a join. If it has founded a shard, the whole shard leaves, whichever nodes and roles it has by now.
pub(in crate::redis) async fn undo_join(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
) -> Result<(), DriverError> {
    let mut topology = Topology::clone(&job.topology);
    for node in job.list_leaving_nodes() {
        // The node may be the last copy of its shard, until a replica that it has displaced is back.
        if let Err(error) = recall_replicas(pool, job, node).await {
            job.warn(&format!("a replica has migrated to another shard: {error}; check the cluster"));
        }
        if let Err(error) = leave(pool, servers, job, topology.clone(), node).await {
            let error = match error {
                NodesError::Unavailable(reason) => {
                    DriverError::Retry(Reason::new(reason, advise_on_dead_node(servers, &topology).await))
                }
                error => error.into(),
            };
            return Err(error.to_failed_undo(advise_on_failed_undo(job)));
        }
        topology = topology.without(|id| id == node);
    }
    Ok(())
}

fn advise_on_failed_undo(job: &Job) -> Remedy {
    if let ActionKind::Join { node, replica_of: Some(_) } = &job.action.kind
        && let Some(shard) = job.topology.shards.iter().find(|shard| shard.primary.id == *node)
        && job.topology.table.count_of(&shard.id) > 0
    {
        return Remedy::SwitchOverOrAbort(Address::from(&shard.primary));
    }
    Remedy::AbortKeepingServer
}

/// Takes the node `id` out of the cluster again. `topology` has that node and those that must forget it.
async fn leave(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
    topology: Topology,
    id: &NodeId,
) -> Result<(), NodesError> {
    let topology = mark_lost_nodes(servers, job, topology).await;
    let node = topology.nodes().find(|node| node.id == *id);
    let node = node.ok_or_else(|| NodesError::Refused(format!("the cluster has no node {id}")))?;
    for warning in servers.undo_join(&guard(job), &topology, node).await? {
        job.warn(&warning);
    }
    begin_recall(pool, job, id).await;
    Ok(())
}

/// Resets a server once its clients have left, and makes the other nodes forget it.
///
/// The node has no slots, so it answers its clients with `MOVED`, which makes them reload their slot map. After the
/// reset, it would answer `CLUSTERDOWN`. The wait for those clients counts from `redirecting_since`.
pub(in crate::redis) async fn remove(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
    node: &NodeId,
    redirecting_since: Instant,
) -> Result<(), DriverError> {
    let topology = mark_lost_nodes(servers, job, Topology::clone(&job.topology)).await;
    if let Some(server) = find_running(&topology, node) {
        clients::wait_for_departure(pool, job, server, redirecting_since).await?;
    }
    // With `cluster-allow-replica-migration`, Redis moves a replica away from a primary that has a spare one. It may
    // have counted the leaving node as that spare, so bring such a replica back to its recorded shard.
    recall_replicas(pool, job, node).await?;
    wait_for_other_copy(pool, job, &topology, node).await?;
    match Box::pin(reset_and_forget(pool, servers, job, &topology, node)).await {
        Ok(warnings) => {
            for warning in warnings {
                job.warn(&warning);
            }
        }
        Err(NodesError::Unavailable(reason)) => {
            return Err(DriverError::Retry(Reason::new(reason, advise_on_dead_node(servers, &topology).await)));
        }
        Err(error) => return Err(error.into()),
    }
    // Until the servers have forgotten the node, they count it as a replica, and may move a real one to another shard.
    // Check for that again. The removal itself is final, so a failure is only a warning.
    if let Err(error) = recall_replicas(pool, job, node).await {
        job.warn(&format!("a replica has migrated to another shard: {error}; check the cluster"));
    }
    Ok(())
}

fn find_running<'t>(topology: &'t Topology, id: &NodeId) -> Option<&'t Node> {
    topology.nodes().find(|node| node.id == *id && node.state != NodeState::Lost)
}

/// Resets the server, makes the other nodes forget it, and disconnects its clients. Returns warnings for the operator.
async fn reset_and_forget(
    pool: &ConnectionPool,
    servers: &Servers,
    job: &Job,
    topology: &Topology,
    node: &NodeId,
) -> Result<Vec<String>, NodesError> {
    let guard = guard(job);
    // This resets the server. `removal.forget()` below sends `CLUSTER FORGET` to the others.
    let removal = start_removal(servers, &guard, topology, node).await?;
    let server = find_running(topology, node);
    // The stranded clients of the reset server reload their slot map only if it goes down. Unless `job.shutdown` stops
    // it anyway, `imitate_outage` disconnects them for a few seconds. The other nodes forget the node meanwhile, so
    // that the new map does not list it.
    //
    // Look for those clients before `CLUSTER FORGET`. Once the node is forgotten, the removal counts as done, so an
    // interrupted action would not be repeated and the clients would stay stranded.
    let stranded = match server {
        Some(server) if !job.shutdown => clients::report_stranded(pool, job, server).await,
        _ => None,
    };
    let ((), forgotten) = futures::join!(clients::imitate_outage(job, stranded), removal.forget());
    forgotten?;
    let warnings = removal.confirm().await?;
    if !job.shutdown {
        return Ok(warnings);
    }
    if let Some(server) = server {
        clients::shut_down(pool, job, server).await;
    } else {
        let message = format!("{} was not stopped, because it is declared lost", find_address(topology, node));
        job.warn_of(Cause::new(CauseCode::ShutdownFailed, message));
    }
    Ok(warnings)
}

/// Returns the advice for the operator if a node is down: start it, or declare it lost, which makes the removal skip
/// it. Every other node must forget the removed one, so no removal succeeds until then. Returns `None` if all nodes
/// run.
async fn advise_on_dead_node(servers: &Servers, topology: &Topology) -> Option<Remedy> {
    let survey = servers.survey_cluster(topology, Depth::Views).await;
    let runs = runs(topology, &survey);
    let dead = topology.nodes().find(|node| node.state != NodeState::Lost && !runs(&node.id))?;
    Some(Remedy::SkipOrStartNode(Box::new(dead.clone())))
}

/// Marks the nodes that an operator has declared lost during the rollout, so that a removal does not wait for them.
/// A node that replies again is treated as planned, with all the checks for a running node.
async fn mark_lost_nodes(servers: &Servers, job: &Job, mut topology: Topology) -> Topology {
    if !job.acks.iter().any(|ack| matches!(ack, Ack::LostNode(_))) {
        return topology;
    }
    let survey = servers.survey_cluster(&topology, Depth::Views).await;
    for shard in &mut topology.shards {
        for node in std::iter::once(&mut shard.primary).chain(&mut shard.replicas) {
            let replies = survey.report(&node.id).is_some_and(|report| has_expected_id(&node.id, report));
            if job.acks.contains(&Ack::LostNode(node.id.clone())) && !replies {
                node.state = NodeState::Lost;
            }
        }
    }
    topology
}

/// Returns the proof that this controller is still the Raft leader, which `Servers` checks before it sends commands. It
/// is no lock, so it can be created and dropped at any time.
pub(in crate::redis) fn guard(job: &Job) -> LeaseGuard {
    LeaseGuard { cluster: job.cluster.clone(), lease: job.lease.clone() }
}

impl From<NodesError> for DriverError {
    fn from(error: NodesError) -> Self {
        match error {
            NodesError::Refused(reason) | NodesError::Denied(reason) => Self::Failed(reason.into()),
            other => Self::Retry(other.to_string().into()),
        }
    }
}
