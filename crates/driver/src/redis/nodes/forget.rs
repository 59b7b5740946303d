//! Makes all nodes of a cluster forget one node, with `CLUSTER FORGET`.

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_core::domain::{Address, NodeId, NodeRepair, Topology};

use super::members::has_expected_id;
use super::{CONCURRENCY, Servers, nodes_of};
use crate::drift::node_repairs;
use crate::nodes::{Depth, LeaseGuard, NodesError, Survey};
use crate::redis::wait::{Interval, PollTimer};

/// The time limit for making all nodes forget a node. It must be well below 60 s, because `CLUSTER FORGET` stops gossip
/// from adding the node back only for that long.
pub(super) const FORGET_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) const RETRY_INTERVAL: Interval =
    Interval::Growing { divisor: 4, min: Duration::from_millis(200), max: Duration::from_secs(2) };

/// Sends `CLUSTER FORGET` to the nodes that replied to `survey` until none of them knows the node.
pub(super) async fn forget_everywhere(
    servers: &Servers,
    guard: &LeaseGuard,
    topology: &Topology,
    survey: &Survey,
    id: &NodeId,
) -> Result<(), NodesError> {
    let mut timer = PollTimer::start(RETRY_INTERVAL);
    loop {
        // Send to every node in each round, so that gossip cannot reintroduce the node.
        let is_reachable = |node: &NodeId| survey.report(node).is_some_and(|report| has_expected_id(node, report));
        let others = nodes_of(topology).filter(|(node, _)| *node != id && is_reachable(node));
        let (peers, others): (Vec<NodeId>, Vec<Address>) = others.map(|(node, at)| (node.clone(), at)).unzip();
        let mut others = others.into_iter();
        // Try one node first, so that an error stops the removal early.
        if let Some(first) = others.next() {
            servers.client(&first).forget(guard, id).await?;
        }
        let results = others.map(|other| async move { servers.client(&other).forget(guard, id).await });
        let results: Vec<_> = stream::iter(results).buffer_unordered(CONCURRENCY).collect().await;
        results.into_iter().collect::<Result<(), _>>()?;
        let answers = servers.ask_about((survey, &peers), id, None).await;
        let Some((peer, _)) = answers.iter().find(|(_, knows)| **knows) else { return Ok(()) };
        if timer.has_lasted(FORGET_TIMEOUT) {
            let at = &survey.nodes[peer].address;
            return Err(NodesError::Unavailable(format!("{at} still knows node {id}")));
        }
        timer.pause().await;
    }
}

impl Servers {
    /// Sends `CLUSTER FORGET` for a ghost. Fails if the node is running again or still in use.
    pub(crate) async fn forget_ghost(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        id: &NodeId,
    ) -> Result<(), NodesError> {
        let survey = self.survey_cluster(topology, Depth::Views).await;
        // If no node knows the ID, an earlier attempt has finished.
        let is_known = survey.reports().any(|(node, report)| has_expected_id(node, report) && report.knows(id));
        let is_in_use = survey.reports().any(|(_, report)| report.depends_on(id));
        let is_still_ghost = || node_repairs(topology, &survey).contains(&(NodeRepair::Forget, id.clone()));
        if is_in_use || (is_known && !is_still_ghost()) {
            return Err(NodesError::Refused(format!("cannot forget node {id}: it is running again or still in use")));
        }
        forget_everywhere(self, guard, topology, &survey, id).await
    }
}
