//! Adds a server to a Redis cluster. [`Servers::join`] has these steps:
//!
//! 1. Check once more that the server is empty, unused and compatible (`candidate`).
//! 2. Make it and the members know each other, and make it a replica if that is planned (`introduction`).
//! 3. Wait until it accepts clients.
//!
//! `topology` is the recorded cluster without the server. `planned` also has the server, and any others that the plan
//! adds.

use slotkeeper_core::domain::{Address, NodeId, Topology};

use super::introduction::{Introduction, JOIN_TIMEOUT, POLL_INTERVAL};
use super::members::members;
use super::{Servers, candidate};
use crate::nodes::{Candidate, Depth, LeaseGuard, NodesError, Survey};
use crate::redis::wait::PollTimer;

/// How far a failed join has come, according to the members of the cluster. The variants are in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::redis) enum JoinProgress {
    /// No member lists the node.
    Unknown,
    /// A member lists it without slots.
    Known,
    /// A member lists it with slots, for example because the new replica has replaced its primary.
    OwnsSlots,
}

impl Servers {
    /// Joins a node of `planned` to the cluster, and waits until it accepts clients. Idempotent.
    pub(in crate::redis) async fn join(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        planned: &Topology,
        node: &NodeId,
        replica_of: Option<&NodeId>,
    ) -> Result<(), NodesError> {
        let mut survey = self.survey_cluster(topology, Depth::Full).await;
        let candidate = candidate::check(self, topology, planned, &survey, node).await?;
        // The first node has no peers to meet.
        if topology.shards.is_empty() {
            return Ok(());
        }
        Introduction { servers: self, guard, topology, planned, candidate: &candidate }
            .run(&mut survey, replica_of)
            .await?;
        wait_until_serving(self, topology, &survey, &candidate.address).await
    }

    /// Returns the most that any reachable node of the topology knows about `node`.
    pub(in crate::redis) async fn find_join_progress(&self, topology: &Topology, node: &NodeId) -> JoinProgress {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        // Without any reply, the join may have begun. `Unknown` would tell the caller that there is nothing to undo.
        if !topology.shards.is_empty() && survey.reports().next().is_none() {
            return JoinProgress::Known;
        }
        let entries = members(topology, &survey).into_iter().filter_map(|(_, report)| report.entry(node));
        let reported =
            entries.map(|entry| if entry.has_slots() { JoinProgress::OwnsSlots } else { JoinProgress::Known });
        reported.max().unwrap_or(JoinProgress::Unknown)
    }

    /// Introduces a server to the cluster, and makes it a replica if `replica_of` is set. It also meets those nodes of
    /// `planned` that are joining at the same time.
    ///
    /// Unlike [`Self::join`], this does not check that the server is empty. Repairs use it for servers that keep their
    /// keys.
    pub(in crate::redis) async fn admit(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        planned: &Topology,
        candidate: &Candidate,
        replica_of: Option<&NodeId>,
    ) -> Result<(), NodesError> {
        let mut survey = self.survey_cluster(topology, Depth::Views).await;
        Introduction { servers: self, guard, topology, planned, candidate }.run(&mut survey, replica_of).await
    }
}

/// Waits for `cluster_state:ok` on a new node, because a new primary replies `CLUSTERDOWN` for a few seconds. Succeeds
/// if the rest of the cluster is also down, which the join cannot change. `recent` is the last survey that was taken
/// while the node joined.
async fn wait_until_serving(
    servers: &Servers,
    topology: &Topology,
    recent: &Survey,
    address: &Address,
) -> Result<(), NodesError> {
    if is_cluster_down(topology, recent) {
        return Ok(());
    }
    let mut timer = PollTimer::start(POLL_INTERVAL);
    while servers.client(address).serves().await? == Some(false) {
        if timer.has_lasted(JOIN_TIMEOUT) {
            if is_cluster_down(topology, &servers.survey_cluster(topology, Depth::Views).await) {
                break;
            }
            return Err(NodesError::Unavailable(format!(
                "{address} joined, but is the only node that reports the cluster as down; check its CLUSTER INFO \
                 and log"
            )));
        }
        timer.pause().await;
    }
    Ok(())
}

/// Whether no recorded member replies, or one of them reports `cluster_state:fail`.
fn is_cluster_down(topology: &Topology, survey: &Survey) -> bool {
    let mut recorded = members(topology, survey);
    recorded.retain(|(id, _)| topology.nodes().any(|node| node.id == **id));
    recorded.is_empty() || recorded.iter().any(|(_, report)| report.facts.serves == Some(false))
}
