//! Takes a survey of all recorded nodes. The [`Depth`] says how much each node is asked:
//!
//! - `Status` reads `INFO` and `CLUSTER INFO`, and `Views` adds `CLUSTER NODES`. The leader polls the nodes at these
//!   depths.
//! - `Full` adds all other facts that the checks of a plan need.
//! - `Keys` and `ChangedKeys` also count the stray keys. The latter reuses the count of a server that shows no change.
//!
//! Queries use pooled connections, which keep working when a server no longer accepts new ones, for example at
//! `maxclients`. Some surveys therefore also try a new connection to each node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join};
use futures::stream;
use slotkeeper_core::domain::{Address, NodeId, Topology};
use tokio::time::{Instant, timeout};

use super::{CONCURRENCY, QUERY_TIMEOUT, Servers, condition, duplicates, nodes_of};
use crate::nodes::{Depth, NodeSurvey, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::conn::connection::diagnose_timeout;
use crate::redis::wait::{Interval, PollTimer};

/// A node that misses a `Full` survey can make the controller refuse a user's request. Such a survey therefore asks a
/// slow node again, until that node has not replied for this long.
pub(super) const SLOW_NODE_GRACE: Duration = Duration::from_secs(5);

/// Multiplies `SURVEY_TIMEOUT` and `QUERY_TIMEOUT` during `SLOW_NODE_GRACE`.
const SLOW_NODE_FACTOR: u32 = 3;

const RETRY_DELAY: Interval = Interval::Fixed(Duration::from_millis(200));

/// The minimum time between two attempts of the leader's polls to open a new connection to every node.
const CONNECT_INTERVAL: Duration = Duration::from_secs(10);

/// The maximum number of concurrent queries to nodes that failed the previous survey. It bounds memory use if they all
/// recover at once.
pub(super) const UNREACHABLE_CONCURRENCY: usize = 4 * CONCURRENCY;

/// The time limit for connecting to one node and reading its state during a survey, which queries all nodes.
pub(super) const SURVEY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// What the next survey of a cluster needs to know about the last one.
#[derive(Clone, Debug, Default)]
pub(super) struct PreviousSurvey {
    /// The nodes that did not reply, each with the start of the first survey that it missed.
    unreachable: BTreeMap<NodeId, Instant>,
    /// The nodes that replied on an open connection, but refused a new one.
    refusing: BTreeSet<NodeId>,
    /// The nodes whose ID a second server also has, with the address of that server.
    duplicates: BTreeMap<NodeId, Address>,
    /// When a new connection to every node was last tried.
    connected_at: Option<Instant>,
}

impl PreviousSurvey {
    /// Whether the next survey tries a new connection to every node. The leader's frequent polls use `Status` and
    /// `Views`, and must stay cheap.
    fn is_new_connection_due(&self, depth: Depth) -> bool {
        match depth {
            Depth::Status => false,
            Depth::Views => self.connected_at.is_some_and(|at| at.elapsed() >= CONNECT_INTERVAL),
            Depth::Full | Depth::Keys | Depth::ChangedKeys => true,
        }
    }
}

/// The connections on which a node is queried.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Link {
    Pooled,
    /// The pooled one, and then a new one.
    AlsoNew,
}

impl Servers {
    /// Queries every node of `topology`. A node that does not reply gets an error in the result.
    pub(in crate::redis) async fn survey_cluster(&self, topology: &Topology, depth: Depth) -> Survey {
        let previous = self.previous.lock().get(&topology.cluster_id).cloned();
        let previous = previous.unwrap_or_default();
        let tries_new_connection = previous.is_new_connection_due(depth);
        let started = Instant::now();
        let unreachable_since = |id: &NodeId| previous.unreachable.get(id).copied().unwrap_or(started);
        // Query previously unreachable nodes in a separate queue, so that their timeouts do not delay the healthy
        // nodes.
        let mut suspects = Vec::new();
        let mut others = Vec::new();
        for (id, address) in nodes_of(topology) {
            // The grace period of a slow node starts with the first survey that it missed, so that a node which hangs
            // does not delay every survey.
            let retry = matches!(depth, Depth::Full).then(|| PollTimer::start_at(unreachable_since(id), RETRY_DELAY));
            let link =
                if tries_new_connection || previous.refusing.contains(id) { Link::AlsoNew } else { Link::Pooled };
            let queue = if previous.unreachable.contains_key(id) { &mut suspects } else { &mut others };
            queue.push(self.query_node(id.clone(), address, depth, link, retry));
        }
        let others = stream::iter(others).buffer_unordered(CONCURRENCY).collect::<Vec<_>>();
        let suspects = stream::iter(suspects).buffer_unordered(UNREACHABLE_CONCURRENCY).collect::<Vec<_>>();
        let (others, suspects) = join(others, suspects).await;
        let mut survey = Survey { nodes: others.into_iter().chain(suspects).collect() };
        // Look for a second server that runs with the ID of a recorded node.
        let duplicates = duplicates::find(self, topology, &survey, previous.duplicates).await;
        for (id, address) in &duplicates {
            if let Some(Ok(report)) = survey.nodes.get_mut(id).map(|node| &mut node.report) {
                report.facts.duplicate = Some(address.clone());
            }
        }
        // Add what only a comparison of the nodes shows, such as replication lag.
        condition::complete(topology, &mut survey);
        // These nodes have replied, but would not serve a new connection. The next survey tries one at any depth,
        // because the pooled connection alone would make them look healthy again.
        let refusing = survey.reports().filter(|(_, report)| report.facts.outage().is_some());
        let next = PreviousSurvey {
            unreachable: survey.unreachable().into_iter().map(|id| (id.clone(), unreachable_since(id))).collect(),
            refusing: refusing.map(|(id, _)| id.clone()).collect(),
            duplicates,
            connected_at: match previous.connected_at {
                Some(at) if !tries_new_connection => Some(at),
                // The first survey also starts the interval, even if it has tried no new connection.
                _ => Some(Instant::now()),
            },
        };
        self.previous.lock().insert(topology.cluster_id.clone(), next);
        survey
    }

    /// Takes a `Full` survey of only these `nodes`.
    pub(super) fn survey_nodes<'a>(
        &'a self,
        topology: &'a Topology,
        nodes: &'a BTreeSet<NodeId>,
    ) -> BoxFuture<'a, Survey> {
        let query = |(id, address): (&NodeId, Address)| {
            self.query_node(id.clone(), address, Depth::Full, Link::AlsoNew, Some(PollTimer::start(RETRY_DELAY)))
        };
        let queries: Vec<_> = nodes_of(topology).filter(|(id, _)| nodes.contains(*id)).map(query).collect();
        Box::pin(async move {
            let mut survey = Survey { nodes: stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await };
            condition::complete(topology, &mut survey);
            survey
        })
    }

    /// Queries `nodes` again, and replaces their reports in `survey`.
    pub(super) async fn refresh(&self, survey: &mut Survey, nodes: &[NodeId]) {
        let mut queries = Vec::new();
        for id in nodes {
            queries.push(self.query_node(
                id.clone(),
                survey.nodes[id].address.clone(),
                Depth::Views,
                Link::Pooled,
                None,
            ));
        }
        survey.nodes.extend(stream::iter(queries).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await);
    }

    /// Asks `peers` whether they know `node`, as a replica of `primary` if that is set. Omits those that do not reply.
    pub(super) async fn ask_about(
        &self,
        (survey, peers): (&Survey, &[NodeId]),
        node: &NodeId,
        primary: Option<&NodeId>,
    ) -> BTreeMap<NodeId, bool> {
        let mut queries = Vec::new();
        for peer in peers {
            let server = self.client(&survey.nodes[peer].address).with_timeout(QUERY_TIMEOUT);
            queries.push(async move { Some((peer.clone(), server.knows(node, primary).await.ok()?)) });
        }
        let replies: Vec<_> = stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await;
        replies.into_iter().flatten().collect()
    }

    /// Queries a node. A node that accepts connections but replies too late is asked again until `retry`
    /// has lasted for [`SLOW_NODE_GRACE`].
    async fn query_node(
        &self,
        id: NodeId,
        address: Address,
        depth: Depth,
        link: Link,
        mut retry: Option<PollTimer>,
    ) -> (NodeId, NodeSurvey) {
        let may_retry = |timer: &PollTimer| !timer.has_lasted(SLOW_NODE_GRACE);
        let factor = if retry.as_ref().is_some_and(may_retry) { SLOW_NODE_FACTOR } else { 1 };
        let mut report = self.read_report(&address, depth, factor).await;
        while matches!(report, Err(NodesError::Unresponsive(_)))
            && let Some(timer) = &mut retry
            && may_retry(timer)
        {
            timer.pause().await;
            report = self.read_report(&address, depth, if may_retry(timer) { factor } else { 1 }).await;
        }
        let server = self.client(&address).with_timeout(QUERY_TIMEOUT);
        if let Ok(report) = &mut report
            && link == Link::AlsoNew
            && let Some(refusal) = server.find_connection_refusal().await
        {
            condition::add_diagnosis(&mut report.facts, refusal);
        }
        (id, NodeSurvey { address, report })
    }

    /// Reads a node's state within `factor` times the usual limits. After a timeout, the error is `Unresponsive` if the
    /// server still accepts TCP connections, and is worth asking again. It is `Unavailable` if the server does not.
    async fn read_report(&self, address: &Address, depth: Depth, factor: u32) -> Result<Reading, NodesError> {
        let time_limit = SURVEY_TIMEOUT * factor;
        let server = self.client(address).with_timeout(QUERY_TIMEOUT * factor);
        let started = Instant::now();
        let time_limit = match timeout(time_limit, server.report(depth)).await {
            // The limit for connecting can end first, and its error does not tell a slow server from a missing one.
            Ok(Err(NodesError::Unavailable(_))) if started.elapsed() >= SURVEY_TIMEOUT => SURVEY_TIMEOUT,
            Ok(report) => return report,
            Err(_) => time_limit,
        };
        // The query has timed out. A plain TCP connection tells a server that hangs from one that is gone.
        let error = diagnose_timeout(&self.links.settings(), (&address.host, address.port), time_limit).await;
        let unreachable = || NodesError::Unavailable(format!("no connection within {} ms", time_limit.as_millis()));
        Err(error.unwrap_or_else(unreachable))
    }
}
