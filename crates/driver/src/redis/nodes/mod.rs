//! Node administration for Redis and Valkey: what the controller asks of the servers besides moving slots.
//!
//! [`Servers`] implements [`NodeAdmin`], mostly by calling one submodule for each task, such as `discover`, `join`,
//! `leave` and `sample`. The trait documents those methods. This file itself takes the *survey*: it queries all nodes
//! that slotkeeper has recorded, and returns the parsed reply (the *report*) or the error of each. The [`Depth`] says
//! how much each node is asked:
//!
//! - `Status` reads `INFO` and `CLUSTER INFO`, and `Views` adds `CLUSTER NODES`. The controller that leads the Raft
//!   group polls the nodes at these depths.
//! - `Full` adds all other facts that the checks of a plan need.
//! - `Keys` and `ChangedKeys` also count the keys in slots that their server does not own. The latter reuses the count
//!   of a server that shows no change.
//!
//! Queries use pooled connections, which keep working when a server no longer accepts new ones, for example at
//! `maxclients`. Some surveys therefore also try a new connection to each node.

mod client;
mod condition;
mod discover;
mod duplicates;
mod endpoints;
mod introduction;
mod join;
mod key_count;
mod leave;
pub(super) mod marks;
mod meet;
mod members;
mod memory;
mod other_migrations;
mod rejoin;
mod sample;
mod sizes;
mod slot_stats;
mod stray_keys;
mod temporary_changes;
mod timing;
mod vitals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join};
use futures::stream;
use parking_lot::Mutex;
use slotkeeper_core::domain::{
    ActionKind, Address, ClusterId, NodeId, Route, RouteMethods, Sample, ShardId, SlotSet, Timing, Topology,
};
use tokio::time::{Instant, timeout};

use self::client::NodeClient;
pub(super) use self::condition::diagnose_memory;
pub(super) use self::join::Standing;
pub(super) use self::leave::start_removal;
pub(super) use self::memory::read_memory;
pub(super) use self::sample::sample_server;
pub(super) use self::vitals::read_vitals;
use super::config::MethodSetting;
use super::conn::connection::diagnose_timeout;
use super::conn::pool::ConnectionPool;
use super::keys::rehearsal;
use super::method;
use super::wait::{Interval, PollTimer};
use crate::hold::Holder;
use crate::nodes::{
    Candidate, Depth, Discovery, LeaseGuard, NodeAdmin, NodeSurvey, NodesError, OtherMigrations, Resize, Survey,
};
use crate::reading::Reading;

/// The only server setting that slotkeeper changes. While it is on, a primary that gives away its last slot turns into
/// a replica.
pub(super) const REPLICA_MIGRATION: &str = "cluster-allow-replica-migration";
/// The time limit for connecting to one node and reading its state during a survey, which queries all nodes.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The time limit for one query of a survey.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_200);
/// A node that misses a `Full` survey can make the controller refuse a user's request. Such a survey therefore asks a
/// slow node again, until that node has not replied for this long.
const SLOW_NODE_GRACE: Duration = Duration::from_secs(5);
/// Multiplies `SURVEY_TIMEOUT` and `QUERY_TIMEOUT` during `SLOW_NODE_GRACE`.
const SLOW_NODE_FACTOR: u32 = 3;
const RETRY_DELAY: Interval = Interval::Fixed(Duration::from_millis(200));
/// The minimum time between two attempts of the leader's polls to open a new connection to every node.
const CONNECT_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of nodes queried concurrently.
const CONCURRENCY: usize = 64;
/// The maximum number of concurrent queries to nodes that failed the previous survey. It bounds memory use if they all
/// recover at once.
const UNREACHABLE_CONCURRENCY: usize = 4 * CONCURRENCY;

/// Implements [`NodeAdmin`] for Redis and Valkey.
#[derive(Debug)]
pub struct Servers {
    links: Arc<ConnectionPool>,
    previous: Mutex<BTreeMap<ClusterId, PreviousSurvey>>,
    /// Recent counts of stray keys, which are keys in slots that their server does not own.
    counts: key_count::KnownCounts,
}

/// What the next survey of a cluster needs to know about the last one.
#[derive(Clone, Debug, Default)]
struct PreviousSurvey {
    /// The nodes that did not reply, each with the start of the first survey that it missed.
    unreachable: BTreeMap<NodeId, Instant>,
    /// The nodes that replied on an open connection, but refused a new one.
    refusing: BTreeSet<NodeId>,
    /// The nodes whose ID a second server also has, with the address of that server.
    duplicates: BTreeMap<NodeId, Address>,
    /// When a new connection to every node was last tried.
    connected_at: Option<Instant>,
}

impl Servers {
    /// Creates an instance that uses the given connection pool.
    #[must_use]
    pub const fn new(links: Arc<ConnectionPool>) -> Self {
        Self { links, previous: Mutex::new(BTreeMap::new()), counts: Mutex::new(BTreeMap::new()) }
    }

    fn client<'a>(&'a self, address: &'a Address) -> NodeClient<'a> {
        NodeClient::new(&self.links, address)
    }

    /// Queries every node of `topology`. A node that does not reply gets an error in the result.
    pub(super) async fn survey_cluster(&self, topology: &Topology, depth: Depth) -> Survey {
        let previous = self.previous.lock().get(&topology.cluster_id).cloned();
        let previous = previous.unwrap_or_default();
        // The leader's frequent polls use `Status` and `Views`, and must stay cheap. Checks use the other depths.
        let tries_new_connection = match depth {
            Depth::Status => false,
            Depth::Views => previous.connected_at.is_some_and(|at| at.elapsed() >= CONNECT_INTERVAL),
            Depth::Full | Depth::Keys | Depth::ChangedKeys => true,
        };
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
            let tries_new_connection = tries_new_connection || previous.refusing.contains(id);
            let queue = if previous.unreachable.contains_key(id) { &mut suspects } else { &mut others };
            queue.push(self.query_node(id.clone(), address, depth, tries_new_connection, retry));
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

    /// Queries `nodes` again, and replaces their reports in `survey`.
    async fn refresh(&self, survey: &mut Survey, nodes: &[NodeId]) {
        let mut queries = Vec::new();
        for id in nodes {
            queries.push(self.query_node(id.clone(), survey.nodes[id].address.clone(), Depth::Views, false, None));
        }
        survey.nodes.extend(stream::iter(queries).buffer_unordered(CONCURRENCY).collect::<Vec<_>>().await);
    }

    /// Asks `peers` whether they know `node`, as a replica of `primary` if that is set. Omits those that do not reply.
    async fn ask_about(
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

    /// Queries a node on its pooled connection, and also on a new one if `tries_new_connection` is set. A node that
    /// accepts connections but replies too late is asked again until `retry` has lasted for [`SLOW_NODE_GRACE`].
    async fn query_node(
        &self,
        id: NodeId,
        address: Address,
        depth: Depth,
        tries_new_connection: bool,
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
            report = self.read_report(&address, depth, factor).await;
        }
        let server = self.client(&address).with_timeout(QUERY_TIMEOUT);
        if let Ok(report) = &mut report
            && tries_new_connection
            && let Some(refusal) = server.find_connection_refusal().await
        {
            condition::add_diagnosis(&mut report.facts, refusal);
        }
        (id, NodeSurvey { address, report })
    }
}

impl NodeAdmin for Servers {
    fn big_key_bytes(&self) -> u64 {
        self.links.settings().big_key_bytes
    }

    fn sends_credentials_to(&self, address: &Address) -> bool {
        let settings = self.links.settings();
        let (credentials, _) = settings.access(&address.host, address.port);
        credentials.is_some()
    }

    fn discover<'a>(
        &'a self,
        seed: &'a Address,
        other_seeds: &'a [Address],
    ) -> BoxFuture<'a, Result<Discovery, NodesError>> {
        Box::pin(discover::discover(self, seed, other_seeds))
    }

    fn resolve<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Vec<Address>, NodesError>> {
        Box::pin(discover::resolve(address))
    }

    fn identify<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
    ) -> BoxFuture<'a, Result<NodeId, NodesError>> {
        Box::pin(discover::identify(self, topology, address))
    }

    fn read_view<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Reading, NodesError>> {
        Box::pin(Self::read_view(self, address))
    }

    fn check_unused<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(discover::check_unused(self, address))
    }

    fn read_resizes<'a>(
        &'a self,
        topology: &'a Topology,
        shards: &'a [ShardId],
    ) -> BoxFuture<'a, Result<BTreeMap<ShardId, Resize>, NodesError>> {
        Box::pin(marks::read(self, topology, shards))
    }

    fn mark_resizes<'a>(
        &'a self,
        topology: &'a Topology,
        marks: &'a BTreeMap<ShardId, Option<Resize>>,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(marks::write(self, topology, marks))
    }

    fn find_holder<'a>(&'a self, own: Option<&'a ClusterId>, address: &'a Address) -> BoxFuture<'a, Option<Holder>> {
        Box::pin(other_migrations::find_holder(self, own, address))
    }

    fn list_changed_settings<'a>(&'a self, topology: &'a Topology, survey: &'a Survey) -> BoxFuture<'a, Vec<String>> {
        Box::pin(temporary_changes::list_changed_settings(self, topology, survey))
    }

    fn find_other_migrations<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, OtherMigrations> {
        let primaries: Vec<Address> = members::live_shards(topology).map(|shard| (&shard.primary).into()).collect();
        Box::pin(async move { other_migrations::find(self, Some(&topology.cluster_id), &primaries).await })
    }

    fn survey<'a>(&'a self, topology: &'a Topology, depth: Depth) -> BoxFuture<'a, Survey> {
        if matches!(depth, Depth::Keys | Depth::ChangedKeys) {
            Box::pin(self.survey_keys(topology, depth))
        } else {
            Box::pin(self.survey_cluster(topology, depth))
        }
    }

    fn survey_some<'a>(&'a self, topology: &'a Topology, nodes: &'a BTreeSet<NodeId>) -> BoxFuture<'a, Survey> {
        let query = |(id, address): (&NodeId, Address)| {
            self.query_node(id.clone(), address, Depth::Full, true, Some(PollTimer::start(RETRY_DELAY)))
        };
        let queries: Vec<_> = nodes_of(topology).filter(|(id, _)| nodes.contains(*id)).map(query).collect();
        Box::pin(async move {
            let mut survey = Survey { nodes: stream::iter(queries).buffer_unordered(CONCURRENCY).collect().await };
            condition::complete(topology, &mut survey);
            survey
        })
    }

    fn sample<'a>(&'a self, topology: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        Box::pin(sample::sample(self, topology, slots))
    }

    fn read_busy_us<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, BTreeMap<u16, u64>> {
        Box::pin(slot_stats::read_busy_us(self, topology))
    }

    fn select_methods<'a>(
        &'a self,
        topology: &'a Topology,
        routes: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, RouteMethods> {
        Box::pin(method::select_for_routes(&self.links, topology, routes))
    }

    fn has_readers<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Option<bool>> {
        Box::pin(async move { self.client(address).has_readers().await })
    }

    fn can_suspend_replica_migration<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Option<bool>> {
        Box::pin(async move { self.client(address).may_run(&["CONFIG", "SET", REPLICA_MIGRATION, "no"]).await })
    }

    fn measure_timing<'a>(&'a self, topology: &'a Topology, shards: &'a BTreeSet<ShardId>) -> BoxFuture<'a, Timing> {
        Box::pin(timing::measure(&self.links, topology, shards))
    }

    fn rehearse<'a>(
        &'a self,
        topology: &'a Topology,
        routes: &'a BTreeSet<Route>,
        sample: &'a Sample,
    ) -> BoxFuture<'a, Vec<String>> {
        // A rehearsal tries each pair of source and target with `MIGRATE ... COPY`. That says nothing about atomic
        // migration, in which the servers connect to the addresses that they announce.
        if self.links.settings().migration_method == MethodSetting::Atomic {
            return Box::pin(std::future::ready(Vec::new()));
        }
        Box::pin(rehearsal::rehearse(&self.links, topology, routes, sample))
    }

    fn check_repair<'a>(
        &'a self,
        topology: &'a Topology,
        shards: &'a BTreeSet<ShardId>,
        routes: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, Vec<String>> {
        Box::pin(method::check_repair(&self.links, topology, shards, routes))
    }

    fn inspect<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
        together: &'a [Address],
    ) -> BoxFuture<'a, Result<Candidate, NodesError>> {
        Box::pin(join::inspect(self, topology, address, together))
    }

    fn check_membership<'a>(
        &'a self,
        topology: &'a Topology,
        planned: &'a Topology,
        survey: &'a Survey,
        actions: &'a [ActionKind],
    ) -> BoxFuture<'a, Vec<NodesError>> {
        Box::pin(async move {
            // Just after a failover, some nodes still list the old roles. Judge the nodes as if gossip had reached them
            // all, because the removal itself waits for that.
            let settled = leave::anticipate_gossip(survey, None);
            let mut joins = Vec::new();
            let mut removed = Vec::new();
            let mut errors = Vec::new();
            let mut changes_roles_or_slots = false;
            for action in actions {
                match action {
                    ActionKind::Join { node, .. } => joins.push(join::check(self, topology, planned, survey, node)),
                    ActionKind::Remove { node } => {
                        // `check_after` requires a node without slots and replicas. If an earlier action of the plan
                        // takes those away, the survey does not show that yet. `check_others` then checks only that the
                        // remaining nodes can be sent `CLUSTER FORGET`.
                        let check = if changes_roles_or_slots { leave::check_others } else { leave::check_after };
                        errors.extend(check(topology, &settled, node, &removed).err());
                        removed.push(node);
                    }
                    _ => changes_roles_or_slots = true,
                }
            }
            let joins: Vec<_> = stream::iter(joins).buffered(CONCURRENCY).collect().await;
            errors.extend(joins.into_iter().filter_map(Result::err));
            errors.dedup();
            errors
        })
    }

    fn introduce<'a>(
        &'a self,
        guard: &'a LeaseGuard,
        survey: &'a Survey,
        node: &'a NodeId,
        peers: &'a [&'a NodeId],
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(self.send_meet(guard, survey, node, peers))
    }
}

/// Returns all nodes with their addresses, each shard's primary first.
fn nodes_of(topology: &Topology) -> impl Iterator<Item = (&NodeId, Address)> {
    topology.nodes().map(|node| (&node.id, Address::from(node)))
}

#[cfg(test)]
mod tests;
