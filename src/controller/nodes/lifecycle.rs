//! Adds data nodes to a Redis cluster and removes them.
//!
//! A server joins the Redis cluster (`CLUSTER MEET`) before it is added to the topology, and leaves it
//! (`CLUSTER FORGET`) before it is removed from the topology. Interrupted requests can be retried. Only the leader
//! sends these commands to the nodes.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use slotkeeper_core::domain::{Address, ClusterName, Node, NodeId, Principal, Rejection, Topology};
use slotkeeper_driver::DriverError;
use slotkeeper_driver::nodes::{Candidate, LeaseGuard, NodesError};
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::address::authorize_connection;
use super::survey::NodeInspector;
use super::{departure, monitor, status};
use crate::controller::events::DRIFT_CALL;
use crate::controller::{Caller, Change, ChangeResult, Cluster, ControlError, Controller, Op, Place, Propose};
use crate::raft::LeaderCallFn;

/// Timeout for a request forwarded to the leader. Must exceed the time that the driver waits for `CLUSTER MEET` or
/// `CLUSTER FORGET` to take effect on all nodes.
const LEADER_CALL_TIMEOUT: Duration = Duration::from_secs(90);

/// A request that is forwarded to the leader.
#[derive(Debug, Serialize, Deserialize)]
struct NodeRequest {
    by: Principal,
    cluster: ClusterName,
    op: NodeOp,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum NodeOp {
    /// Joins the new servers in `candidates` to the Redis cluster. `changes` add them to the topology; the sender
    /// commits those afterwards.
    Admit { changes: Vec<Change>, candidates: Vec<Candidate> },
    /// Makes all other nodes forget a node.
    Forget { node: NodeId, if_match: Option<u64> },
    /// Immediately removes the servers in `Cluster::leaving` from the Redis cluster, instead of waiting for the
    /// background task to do so.
    RemoveLeaving,
}

/// The leader's response: notes for the operator, or an error.
type Outcome = Result<Vec<String>, Failure>;

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Failure {
    Rejected(Rejection),
    Unreachable(String),
    Unavailable(String),
}

impl From<ControlError> for Failure {
    fn from(error: ControlError) -> Self {
        match error {
            ControlError::Rejected(rejection) => Self::Rejected(rejection),
            ControlError::NodeUnreachable(reason) => Self::Unreachable(reason),
            other => Self::Unavailable(other.to_string()),
        }
    }
}

impl From<Failure> for ControlError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Rejected(rejection) => Self::Rejected(rejection),
            Failure::Unreachable(reason) => Self::NodeUnreachable(reason),
            Failure::Unavailable(reason) => Self::Unavailable(reason),
        }
    }
}

impl From<NodesError> for ControlError {
    fn from(error: NodesError) -> Self {
        match error {
            NodesError::Refused(reason) | NodesError::Denied(reason) => Rejection::conflict(reason).into(),
            NodesError::Unavailable(reason)
            | NodesError::Unresponsive(reason)
            | NodesError::Closed(reason)
            | NodesError::Loading(reason) => Self::NodeUnreachable(reason),
        }
    }
}

impl Controller {
    /// Checks that the server at `address` can join the cluster. `together` lists the servers that the same request
    /// adds. Returns `None` if the driver does not query nodes or the request is a retry of a completed one.
    ///
    /// # Errors
    /// Fails if the address is in use, or if the server is unreachable or cannot join.
    pub async fn candidate(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        address: &Address,
        together: &[Address],
    ) -> Result<Option<Candidate>, ControlError> {
        let current = self.cluster(cluster)?;
        let Some(inspector) = self.inspector(current.driver) else { return Ok(None) };
        if self.previous_receipt(caller, cluster)?.is_some() {
            return Ok(None);
        }
        if let Some(other) = current.nodes.at(&address.host, address.port) {
            return Err(Rejection::Exists { what: "address".to_owned(), id: format!("{address} ({other})") }.into());
        }
        authorize_connection(self, caller, inspector.nodes(), cluster, address).await?;
        // First remove the servers that are still leaving the cluster. The new server would otherwise learn of them
        // through gossip, and it may itself be one of them.
        if !current.leaving.is_empty()
            && let Err(error) = call_leader(self, caller, cluster, NodeOp::RemoveLeaving).await
            && current.leaving.iter().any(|node| Address::from(node) == *address)
        {
            return Err(error);
        }
        Ok(Some(inspector.nodes().inspect(&current.topology(), address, together).await?))
    }

    /// Like [`Self::change`], but first joins the candidates to the Redis cluster. They leave again if the request is
    /// then rejected.
    ///
    /// # Errors
    /// Fails like [`Self::change`], or if the nodes do not converge in time. A retry continues the join.
    pub async fn add_nodes(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        changes: Vec<Change>,
        candidates: &[Candidate],
        propose: Option<Propose>,
    ) -> Result<ChangeResult, ControlError> {
        let current = self.cluster(cluster)?;
        let nodes = added_nodes(&changes);
        if nodes.is_empty() || self.inspector(current.driver).is_none() {
            return self.change(caller, cluster, changes, propose, false).await;
        }
        if let Some(receipt) = self.previous_receipt(caller, cluster)? {
            return self.change_result(cluster, receipt, None, None);
        }
        // Every new node must have been inspected by `Self::candidate`, which skips retried requests and drivers that
        // do not query nodes. The counts differ if the driver or the idempotency record changed after that call.
        if candidates.len() != nodes.len() {
            return Err(Rejection::conflict("the new servers were not inspected; retry the request").into());
        }
        // The first node has no peers to meet.
        if current.shards.is_empty() && candidates.len() == 1 {
            return self.change(caller, cluster, changes, propose, false).await;
        }
        self.validate_change(caller, &current, &changes, propose.clone()).await?;
        let op = NodeOp::Admit { changes: changes.clone(), candidates: candidates.to_vec() };
        call_leader(self, caller, cluster, op).await?;
        let result = self.change(caller, cluster, changes, propose, false).await;
        if let Err(ControlError::Rejected(_) | ControlError::Planning(_) | ControlError::PlanDefect(_)) = result {
            cancel_join(self, cluster, &nodes).await;
        }
        result
    }

    /// Removes a node that serves no slots, after making the other nodes forget it if the driver supports that. Also
    /// returns notes on any manual steps that remain.
    ///
    /// # Errors
    /// Fails if the node is in use or another node could not forget it. A retry continues the removal.
    pub async fn remove_node(
        &self,
        caller: &Caller,
        cluster: &ClusterName,
        node: &NodeId,
        if_match: Option<u64>,
    ) -> Result<(ChangeResult, Vec<String>), ControlError> {
        let change = Change::RemoveNode { node: node.clone(), if_match };
        let mut notes = Vec::new();
        // Catch up with the leader first. If this request is a retry that another member has already handled,
        // `previous_receipt` must see its result.
        self.linearize().await?;
        if self.inspector(self.cluster(cluster)?.driver).is_some() && self.previous_receipt(caller, cluster)?.is_none()
        {
            let op = Op::Change { cluster: cluster.clone(), changes: vec![change.clone()], plan: None };
            self.dry_run_op(caller, op)?;
            notes = call_leader(self, caller, cluster, NodeOp::Forget { node: node.clone(), if_match }).await?;
        }
        Ok((self.change(caller, cluster, vec![change], None, false).await?, notes))
    }

    /// Registers the handler for node requests. It runs on the current runtime, to keep work off the Raft thread.
    pub(in crate::controller) fn register_leader_handler(&self) {
        // A weak reference avoids a cycle, since the controller owns the group.
        let inner = Arc::downgrade(&self.inner);
        let runtime = Handle::current();
        let handler: LeaderCallFn = Arc::new(move |text: String| {
            let inner = inner.clone();
            let runtime = runtime.clone();
            Box::pin(async move {
                let controller = Self { inner: inner.upgrade()? };
                // The `JoinSet` cancels the task if the caller is dropped.
                let mut task = JoinSet::new();
                task.spawn_on(async move { handle_leader_call(&controller, &text).await }, &runtime);
                task.join_next().await?.ok()?
            })
        });
        self.inner.group.set_leader_call_handler(handler);
    }
}

/// Schedules servers to leave in the reverse order of joining, so that replicas leave before their primaries.
async fn cancel_join(controller: &Controller, cluster: &ClusterName, joined: &[Node]) {
    let op = Op::CancelJoin { cluster: cluster.clone(), nodes: joined.iter().rev().cloned().collect() };
    if let Err(error) = controller.submit(&Caller::system("cleanup"), op).await {
        tracing::warn!(%cluster, %error, "could not remove the servers of a failed request; run `cluster check`");
    }
}

async fn call_leader(
    controller: &Controller,
    caller: &Caller,
    cluster: &ClusterName,
    op: NodeOp,
) -> Result<Vec<String>, ControlError> {
    let request = NodeRequest { by: caller.principal.clone(), cluster: cluster.clone(), op };
    let text = serde_json::to_string(&request).expect("a node request is serializable");
    let response = controller.inner.group.call_leader(text, LEADER_CALL_TIMEOUT).await?;
    let outcome: Outcome = serde_json::from_str(&response)
        .map_err(|error| ControlError::Unavailable(format!("could not parse the leader's response: {error}")))?;
    Ok(outcome?)
}

/// Handles a JSON request forwarded to the leader and returns the JSON response. Returns `None` if this member is
/// not the leader or loses leadership, which cancels the request.
async fn handle_leader_call(controller: &Controller, text: &str) -> Option<String> {
    let mut leading = controller.leading();
    let term = (*leading.borrow_and_update())?;
    if text == DRIFT_CALL {
        return serde_json::to_string(&monitor::drift_counts(controller)).ok();
    }
    if let Ok(query) = serde_json::from_str(text) {
        return status::respond(controller, &query);
    }
    let outcome: Outcome = match serde_json::from_str(text) {
        Ok(request) => tokio::select! {
            biased;
            _ = leading.wait_for(|current| *current != Some(term)) => return None,
            outcome = execute_node_request(controller, term, request) => outcome.map_err(Failure::from),
        },
        Err(error) => Err(Failure::Unavailable(format!("the leader could not parse the node request: {error}"))),
    };
    Some(serde_json::to_string(&outcome).expect("an outcome is serializable"))
}

async fn execute_node_request(
    controller: &Controller,
    term: u64,
    request: NodeRequest,
) -> Result<Vec<String>, ControlError> {
    let NodeRequest { by, cluster, op } = request;
    controller.linearize().await?;
    let current = controller.cluster(&cluster)?;
    let inspector = controller.require_inspector(&current)?;
    let caller = Caller { principal: by, reason: None, idempotency: None, precondition: None };
    let guard = LeaseGuard { cluster: cluster.clone(), lease: controller.lease(term) };
    let changes = match &op {
        NodeOp::Admit { changes, .. } => changes.clone(),
        NodeOp::Forget { node, if_match } => vec![Change::RemoveNode { node: node.clone(), if_match: *if_match }],
        NodeOp::RemoveLeaving => {
            return departure::remove_leaving(controller, term, &cluster).await.map(|()| Vec::new());
        }
    };
    controller.dry_run_op(&caller, Op::Change { cluster, changes, plan: None })?;
    guard.confirm().await?;
    inspector.fence(&guard, &current.topology()).await?;
    match op {
        NodeOp::Admit { changes, candidates } => {
            let after = current.with_changes(&changes)?;
            for (done, candidate) in candidates.iter().enumerate() {
                // Each candidate also meets those that joined before it.
                let topology = without_candidates(after.topology(), &candidates[done..]);
                let primary = primary_of(&after, &changes, candidate);
                let result = inspector.nodes().admit(&guard, &topology, candidate, primary).await;
                if done > 0 && matches!(result, Err(NodesError::Refused(_) | NodesError::Denied(_))) {
                    let mut joined = added_nodes(&changes);
                    joined.retain(|node| candidates[..done].iter().any(|candidate| candidate.id == node.id));
                    cancel_join(controller, &guard.cluster, &joined).await;
                }
                result?;
            }
            inspector.nodes().wait_until_serving(&current.topology(), &candidates).await?;
            Ok(Vec::new())
        }
        NodeOp::Forget { node, .. } => Ok(inspector.nodes().forget(&guard, &current.topology(), &node).await?.notes),
        NodeOp::RemoveLeaving => unreachable!("`RemoveLeaving` returns from the previous match"),
    }
}

impl NodeInspector {
    /// Prevents former Raft leaders from sending further commands to the data nodes, if the driver supports fencing.
    pub(super) async fn fence(&self, guard: &LeaseGuard, topology: &Topology) -> Result<(), ControlError> {
        let fenced = self.driver().fence(&guard.cluster, topology, &guard.lease).await;
        fenced.map_err(|error| match error {
            DriverError::Retry(reason) => ControlError::NodeUnreachable(reason.to_string()),
            other => Rejection::conflict(other.reason().message.as_str()).into(),
        })
    }
}

fn added_nodes(changes: &[Change]) -> Vec<Node> {
    let nodes = changes.iter().filter_map(|change| match change {
        Change::AddNode { node, .. } => Some(node.clone()),
        _ => None,
    });
    nodes.collect()
}

/// Removes the candidates from a topology.
fn without_candidates(mut topology: Topology, candidates: &[Candidate]) -> Topology {
    let has_joined = |node: &Node| candidates.iter().all(|candidate| candidate.id != node.id);
    topology.shards.retain(|shard| has_joined(&shard.primary));
    for shard in &mut topology.shards {
        shard.replicas.retain(has_joined);
    }
    topology
}

/// Returns the primary that a candidate will replicate, if it is added as a replica.
fn primary_of<'a>(cluster: &'a Cluster, changes: &[Change], candidate: &Candidate) -> Option<&'a NodeId> {
    changes.iter().find_map(|change| match change {
        Change::AddNode { node, place: Place::ReplicaOf { shard } } if node.id == candidate.id => {
            cluster.shards.get(shard).map(|shard| &shard.value.primary)
        }
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;
    use std::thread::{self, ThreadId};

    use futures::future::BoxFuture;
    use slotkeeper_core::domain::{DriverKind, Role};
    use slotkeeper_driver::{Driver, Job, NodeAdmin};

    use super::*;
    use crate::controller::{Group as _, InMemoryGroup};
    use crate::state::fixture::{create, id, principal};

    /// Records the threads that call `Driver::nodes`.
    #[derive(Default)]
    struct ThreadRecorder(Mutex<Vec<ThreadId>>);

    impl Driver for ThreadRecorder {
        fn kind(&self) -> DriverKind {
            DriverKind::Manual
        }

        fn execute<'a>(&'a self, _: &'a Job) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("nothing is moved")
        }

        fn nodes(&self) -> Option<&dyn NodeAdmin> {
            self.0.lock().unwrap().push(thread::current().id());
            None
        }

        fn verify<'a>(&'a self, _: &'a Topology) -> BoxFuture<'a, Result<(), DriverError>> {
            unreachable!("nothing is moved")
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn leader_call_does_not_run_on_the_raft_thread() {
        let (group, recorder) = (InMemoryGroup::new(), Arc::new(ThreadRecorder::default()));
        let controller = Controller::new(group.clone());
        let by = principal("root", Role::Admin);
        let caller = Caller { principal: by.clone(), reason: None, idempotency: None, precondition: None };
        controller.submit(&caller, create("main", DriverKind::Manual)).await.unwrap();
        controller.set_drivers([(DriverKind::Manual, Arc::clone(&recorder) as Arc<dyn Driver>)].into());
        let request = NodeRequest { by, cluster: id("main"), op: NodeOp::Forget { node: id("n"), if_match: None } };
        let text = serde_json::to_string(&request).unwrap();
        let raft = thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let response = runtime.block_on(group.call_leader(text, LEADER_CALL_TIMEOUT)).unwrap();
            (thread::current().id(), response)
        });
        let (raft_thread, response) = tokio::task::spawn_blocking(|| raft.join().unwrap()).await.unwrap();
        assert!(response.contains("does not query nodes"), "{response}");
        let recorder = recorder.0.lock().unwrap();
        assert!(!recorder.is_empty() && !recorder.contains(&raft_thread), "{recorder:?}, {raft_thread:?}");
    }
}
