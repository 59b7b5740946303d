//! Asking Redis and Valkey servers who they are and how they stand, and changing who belongs to a cluster.

mod agreement;
mod ask;
mod discover;
mod facts;
mod join;
mod leave;
mod members;
mod sample;
mod slot_stats;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::{BoxFuture, join};
use futures::stream;
use tokio::time::timeout;

use self::ask::Server;
pub(super) use self::facts::link_lost_ms;
use super::link::why_late;
use super::links::Links;
use super::method;
use crate::domain::{Address, ClusterId, NodeId, Route, RouteMethods, ShardId, SlotSet, Topology};
use crate::driver::nodes::{
    Answer, Candidate, Depth, Discovery, Forgotten, Mandate, Nodes, NodesError, Sample, Survey, Surveyed,
};

/// How long one server may take to be connected to and to say what it sees.
const SURVEY_TIME: Duration = Duration::from_millis(1_500);
/// What of it one question may take.
const QUESTION_TIME: Duration = Duration::from_millis(1_200);
/// Servers that are asked at the same time.
const TOGETHER: usize = 64;
/// The same of those that did not answer the last time. Where that was the network's fault all answer now, and at length.
const TOGETHER_ASIDE: usize = 4 * TOGETHER;

/// The servers of clusters.
#[derive(Debug)]
pub struct Servers {
    links: Arc<Links>,
    /// Who did not answer the last survey of each cluster.
    silent: Mutex<BTreeMap<ClusterId, BTreeSet<NodeId>>>,
}

impl Servers {
    /// Asks by these connections.
    #[must_use]
    pub const fn new(links: Arc<Links>) -> Self {
        Self { links, silent: Mutex::new(BTreeMap::new()) }
    }

    fn at<'a>(&'a self, address: &'a Address) -> Server<'a> {
        Server::new(&self.links, address)
    }

    async fn survey_of(&self, topology: &Topology, depth: Depth) -> Survey {
        let known = self.silent.lock().unwrap_or_else(PoisonError::into_inner).get(&topology.cluster_id).cloned();
        let known = known.unwrap_or_default();
        // Whoever was silent is asked beside the others: with a whole zone gone, they would wait for it in turns.
        let (mut aside, mut others) = (Vec::new(), Vec::new());
        for (id, address) in nodes_of(topology) {
            let queue = if known.contains(id) { &mut aside } else { &mut others };
            queue.push(self.surveyed(id.clone(), address, depth));
        }
        let others = stream::iter(others).buffer_unordered(TOGETHER).collect::<Vec<_>>();
        let aside = stream::iter(aside).buffer_unordered(TOGETHER_ASIDE).collect::<Vec<_>>();
        let (others, aside) = join(others, aside).await;
        let survey = Survey { nodes: others.into_iter().chain(aside).collect() };
        let silent = survey.silent().into_iter().cloned().collect();
        self.silent.lock().unwrap_or_else(PoisonError::into_inner).insert(topology.cluster_id.clone(), silent);
        survey
    }

    async fn surveyed(&self, id: NodeId, address: Address, depth: Depth) -> (NodeId, Surveyed) {
        let server = self.at(&address).within(QUESTION_TIME);
        let answer = if let Ok(answer) = timeout(SURVEY_TIME, server.answer(depth)).await {
            answer
        } else {
            let why = why_late(self.links.settings(), (&address.host, address.port), SURVEY_TIME).await;
            let why = why.unwrap_or_else(|| format!("no answer within {} ms", SURVEY_TIME.as_millis()));
            Err(NodesError::Unavailable(why))
        };
        let denies = matches!(answer, Err(NodesError::Denied(_)));
        let loading = matches!(answer, Err(NodesError::Loading(_)));
        let answer: Result<Answer, String> = answer.map_err(|error| error.to_string());
        (id, Surveyed { address, answer, denies, loading })
    }
}

impl Nodes for Servers {
    fn big_key_bytes(&self) -> u64 {
        self.links.settings().big_key_bytes
    }

    fn are_fenced(&self) -> bool {
        self.links.settings().fence_with_acl
    }

    fn discover<'a>(&'a self, seed: &'a Address) -> BoxFuture<'a, Result<Discovery, NodesError>> {
        Box::pin(discover::discover(self, seed))
    }

    fn survey<'a>(&'a self, topology: &'a Topology, depth: Depth) -> BoxFuture<'a, Survey> {
        Box::pin(self.survey_of(topology, depth))
    }

    fn sample<'a>(&'a self, topology: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample> {
        Box::pin(sample::sample(self, topology, slots))
    }

    fn select_methods<'a>(
        &'a self,
        topology: &'a Topology,
        routes: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, RouteMethods> {
        Box::pin(method::select_for_routes(&self.links, topology, routes))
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

    fn admit<'a>(
        &'a self,
        mandate: &'a Mandate,
        topology: &'a Topology,
        candidate: &'a Candidate,
        replica_of: Option<&'a NodeId>,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(join::admit(self, mandate, topology, candidate, replica_of))
    }

    fn serve<'a>(
        &'a self,
        topology: &'a Topology,
        candidates: &'a [Candidate],
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(join::serve(self, topology, candidates))
    }

    fn forget<'a>(
        &'a self,
        mandate: &'a Mandate,
        topology: &'a Topology,
        node: &'a NodeId,
    ) -> BoxFuture<'a, Result<Forgotten, NodesError>> {
        Box::pin(leave::forget(self, mandate, topology, node))
    }
}

/// Every node of a cluster, primaries first in each shard.
fn nodes_of(topology: &Topology) -> impl Iterator<Item = (&NodeId, Address)> {
    let nodes = topology.shards.iter().flat_map(|shard| std::iter::once(&shard.primary).chain(&shard.replicas));
    nodes.map(|node| (&node.id, Address::from(node)))
}

#[cfg(test)]
mod tests;
