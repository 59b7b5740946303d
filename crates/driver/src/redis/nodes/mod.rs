//! Node administration for Redis and Valkey: what the controller asks of the servers besides moving slots.
//!
//! [`Servers`] implements [`NodeAdmin`], mostly by calling one submodule for each task, such as `discover`, `join`,
//! `leave` and `sample`. The trait documents those methods. The submodules share these terms:
//!
//! - A *cluster member* is a recorded node that replies with its recorded ID and still knows the cluster. Where a
//!   server joins or leaves, "member" means this and not a controller.
//! - A slot is *foreign* to a node that should have no keys in it. A slot that the node is still importing from its
//!   owner is not foreign.
//! - A `report` is a node's reading in a survey.
//! - A `guard` confirms before each command that this controller is still the leader.

mod announced_port;
mod candidate;
mod client;
mod condition;
mod discover;
mod duplicates;
mod endpoints;
mod forget;
mod functions;
mod identity;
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
mod removable;
mod sample;
mod sizes;
mod slot_stats;
mod stray_keys;
mod survey;
mod temporary_changes;
mod timing;
mod vitals;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream;
use parking_lot::Mutex;
use slotkeeper_core::domain::{
    ActionKind, Address, ClusterId, NodeId, Route, RouteMethods, Sample, ShardId, SlotSet, Timing, Topology,
};

use self::client::NodeClient;
pub(super) use self::condition::diagnose_memory;
pub(super) use self::join::JoinProgress;
pub(super) use self::leave::start_removal;
pub(super) use self::memory::read_memory;
pub(super) use self::sample::sample_server;
use self::survey::PreviousSurvey;
pub(super) use self::vitals::read_vitals;
use super::config::MethodSetting;
use super::conn::pool::ConnectionPool;
use super::keys::rehearsal;
use super::method;
use crate::hold::Holder;
use crate::nodes::{Candidate, Depth, Discovery, LeaseGuard, NodeAdmin, NodesError, OtherMigrations, Resize, Survey};
use crate::reading::Reading;

/// The only server setting that slotkeeper changes. While it is on, a primary that gives away its last slot turns into
/// a replica.
pub(super) const REPLICA_MIGRATION: &str = "cluster-allow-replica-migration";
/// The time limit for one query of a survey.
const QUERY_TIMEOUT: Duration = Duration::from_millis(1_200);
/// The maximum number of nodes queried concurrently.
const CONCURRENCY: usize = 64;
/// Implements [`NodeAdmin`] for Redis and Valkey.
#[derive(Debug)]
pub struct Servers {
    links: Arc<ConnectionPool>,
    previous: Mutex<BTreeMap<ClusterId, PreviousSurvey>>,
    /// Recent counts of stray keys, which are keys in slots that their server does not own.
    counts: key_count::KnownCounts,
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
        Box::pin(identity::resolve(address))
    }

    fn identify<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
    ) -> BoxFuture<'a, Result<NodeId, NodesError>> {
        Box::pin(identity::identify(self, topology, address))
    }

    fn read_view<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Reading, NodesError>> {
        Box::pin(Self::read_view(self, address))
    }

    fn check_unused<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(identity::check_unused(self, address))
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

    fn list_wrong_ports<'a>(&'a self, survey: &'a Survey) -> BoxFuture<'a, Vec<String>> {
        Box::pin(announced_port::list_faults(self, survey))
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
        self.survey_nodes(topology, nodes)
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
        Box::pin(candidate::inspect(self, topology, address, together))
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
            let anticipated = removable::anticipate_gossip(survey, None);
            let mut joins = Vec::new();
            let mut removed = Vec::new();
            let mut errors = Vec::new();
            let mut changes_roles_or_slots = false;
            for action in actions {
                match action {
                    ActionKind::Join { node, .. } => {
                        joins.push(candidate::check(self, topology, planned, survey, node));
                    }
                    ActionKind::Remove { node } => {
                        let result = if changes_roles_or_slots {
                            // The survey does not show yet which slots and replicas the earlier actions take away.
                            removable::check_peers_can_forget(topology, &anticipated, node, &removed)
                        } else {
                            removable::check_unneeded(topology, &anticipated, node, &removed)
                        };
                        errors.extend(result.err());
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

    fn check_returning<'a>(
        &'a self,
        topology: &'a Topology,
        planned: &'a Topology,
        survey: &'a Survey,
        node: &'a NodeId,
    ) -> BoxFuture<'a, Result<(), NodesError>> {
        Box::pin(candidate::check_returning(self, topology, planned, survey, node))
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
