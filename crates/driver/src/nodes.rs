//! The interface through which the controller queries Redis servers, outside of running a plan.
//!
//! A driver offers [`NodeAdmin`] through [`super::Driver::nodes`]. Only the Redis driver has one. The controller uses
//! it to discover a cluster, to check plans, and to poll the nodes' status.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::BoxFuture;
use slotkeeper_cluster_nodes::ImportedCluster;
pub use slotkeeper_core::domain::Resize;
use slotkeeper_core::domain::{
    ActionKind, Address, ClusterId, ClusterName, Condition, Diagnosis, NodeId, Route, RouteMethods, Sample, ShardId,
    SlotSet, Timing, Topology,
};
use tokio::time::timeout;

use super::Lease;
use super::hold::Holder;
use super::reading::Reading;

/// Inspects data nodes. Every call has a timeout and a reply size limit.
pub trait NodeAdmin: Send + Sync {
    /// Returns the key size in bytes above which a reviewer must acknowledge the migration, because `MIGRATE` blocks
    /// both servers while it transfers a key.
    fn big_key_bytes(&self) -> u64;

    /// Returns whether a connection to `address` sends a password.
    fn sends_credentials_to(&self, address: &Address) -> bool;

    /// Discovers the cluster that `seed` belongs to. Changes nothing.
    /// Looks among `other_seeds` for nodes that have moved, and for servers that own the cluster's missing slots.
    fn discover<'a>(
        &'a self,
        seed: &'a Address,
        other_seeds: &'a [Address],
    ) -> BoxFuture<'a, Result<Discovery, NodesError>>;

    /// Returns the IP addresses of a host name, with the port. Opens no connection.
    fn resolve<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Vec<Address>, NodesError>>;

    /// Returns the node ID that the server at `address` reports. Fails if a node of `topology` is running as another
    /// process with the same ID.
    fn identify<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
    ) -> BoxFuture<'a, Result<NodeId, NodesError>>;

    /// Returns the nodes that the server at `address` knows, including itself.
    fn read_view<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<Reading, NodesError>>;

    /// Checks that the server at `address`, which is no node of the cluster, has no slots, keys or primary.
    fn check_unused<'a>(&'a self, address: &'a Address) -> BoxFuture<'a, Result<(), NodesError>>;

    /// Reads back what [`Self::mark_resizes`] has stored for `shards`. Omits the shards without a mark.
    fn read_resizes<'a>(
        &'a self,
        topology: &'a Topology,
        shards: &'a [ShardId],
    ) -> BoxFuture<'a, Result<BTreeMap<ShardId, Resize>, NodesError>>;

    /// Stores a mark on the servers of each shard, which says how a rollout is resizing it. `None` clears a mark.
    ///
    /// If `slotkeeper apply` is killed after moving 1000 of 4096 slots to a new shard, the mark tells a run on another
    /// machine that the shard was growing and is not small on purpose. A mark is an entry in the script cache, so this
    /// touches no key and no setting.
    fn mark_resizes<'a>(
        &'a self,
        topology: &'a Topology,
        marks: &'a BTreeMap<ShardId, Option<Resize>>,
    ) -> BoxFuture<'a, Result<(), NodesError>>;

    /// Describes each setting that a rollout has changed and not restored, such as `cluster-allow-replica-migration`.
    /// Looks only at the nodes that `survey` has reached.
    fn list_changed_settings<'a>(&'a self, _topology: &'a Topology, _survey: &'a Survey) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Describes each server of `survey` that announces a port of its own host which does not lead to it.
    fn list_wrong_ports<'a>(&'a self, _survey: &'a Survey) -> BoxFuture<'a, Vec<String>> {
        Box::pin(std::future::ready(Vec::new()))
    }

    /// Looks for a migration by another tool or controller on the primaries. Takes a few seconds if a migration has
    /// just ended. Changes nothing.
    fn find_other_migrations<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, OtherMigrations>;

    /// Returns another slotkeeper that is changing the cluster, according to the server at `address`.
    ///
    /// The holder keeps a named connection open to each server, which shows in `CLIENT LIST`. `own` is the cluster's ID
    /// in this controller, if it has one, and tells our connections from theirs. The call lasts more than a second if
    /// there is a holder.
    fn find_holder<'a>(&'a self, own: Option<&'a ClusterId>, address: &'a Address) -> BoxFuture<'a, Option<Holder>>;

    /// Queries every node of the cluster. Errors are recorded per node.
    fn survey<'a>(&'a self, topology: &'a Topology, depth: Depth) -> BoxFuture<'a, Survey>;

    /// Like a survey with [`Depth::Full`], but need not query more than `nodes`.
    fn survey_some<'a>(&'a self, topology: &'a Topology, _nodes: &'a BTreeSet<NodeId>) -> BoxFuture<'a, Survey> {
        self.survey(topology, Depth::Full)
    }

    /// Counts the keys in `slots` on their primaries and samples key sizes.
    fn sample<'a>(&'a self, topology: &'a Topology, slots: &'a SlotSet) -> BoxFuture<'a, Sample>;

    /// Reads the cumulative CPU time of each slot in microseconds from its primary, without touching any key. Omits the
    /// slots for which it cannot be read.
    fn read_busy_us<'a>(&'a self, topology: &'a Topology) -> BoxFuture<'a, BTreeMap<u16, u64>>;

    /// Selects how each route moves its slots, such as key by key with `MIGRATE`, by asking both primaries what they
    /// support. Changes nothing.
    fn select_methods<'a>(&'a self, topology: &'a Topology, routes: &'a BTreeSet<Route>)
    -> BoxFuture<'a, RouteMethods>;

    /// Returns whether a client reads keys from the replica at `address`, or `None` if that is unknown.
    fn has_readers<'a>(&'a self, _address: &'a Address) -> BoxFuture<'a, Option<bool>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns whether the server's ACL permits `CONFIG SET cluster-allow-replica-migration no`, or `None` if that is
    /// unknown. Without that setting, a primary that loses its last slot becomes a replica of the slot's new owner, and
    /// copies all of its data.
    fn can_suspend_replica_migration<'a>(&'a self, _address: &'a Address) -> BoxFuture<'a, Option<bool>> {
        Box::pin(std::future::ready(Some(true)))
    }

    /// Measures the round trips to the primaries of `shards`. Changes nothing.
    fn measure_timing<'a>(&'a self, topology: &'a Topology, shards: &'a BTreeSet<ShardId>) -> BoxFuture<'a, Timing>;

    /// Tests that the source of each route can reach its target, by copying one small key with `MIGRATE … COPY`.
    ///
    /// The target neither owns nor imports the slot, so it replies with a redirection and stores nothing. That reply
    /// proves that the address and the credentials work. `sample` has the key counts of the slots to move. Returns one
    /// message per source that cannot reach a target. Call this only for an approved plan, because the target sees the
    /// key.
    fn rehearse<'a>(
        &'a self,
        topology: &'a Topology,
        routes: &'a BTreeSet<Route>,
        sample: &'a Sample,
    ) -> BoxFuture<'a, Vec<String>>;

    /// Checks that a slot repair can query the primaries of `shards` and migrate keys between each `(source, target)`
    /// pair in `routes`. Returns one message per problem.
    fn check_repair<'a>(
        &'a self,
        topology: &'a Topology,
        shards: &'a BTreeSet<ShardId>,
        routes: &'a BTreeSet<Route>,
    ) -> BoxFuture<'a, Vec<String>>;

    /// Checks that a server can join. It must be empty, be in cluster mode, and know only this cluster's nodes and the
    /// servers in `together`, which join in the same request. Changes nothing.
    fn inspect<'a>(
        &'a self,
        topology: &'a Topology,
        address: &'a Address,
        together: &'a [Address],
    ) -> BoxFuture<'a, Result<Candidate, NodesError>>;

    /// Checks that the joins and removals among `actions` can run in this order. Changes nothing.
    ///
    /// `planned` is `topology` plus the nodes that have yet to join, and `survey` is a full survey of `topology`. For a
    /// join or removal that follows another kind of action, such as a slot move, this checks only what that action
    /// cannot change. Returns one error per server that cannot join or leave.
    fn check_membership<'a>(
        &'a self,
        topology: &'a Topology,
        planned: &'a Topology,
        survey: &'a Survey,
        actions: &'a [ActionKind],
    ) -> BoxFuture<'a, Vec<NodesError>>;

    /// Checks that a server which a repair takes back is as compatible with the cluster as a new one must be. The
    /// arguments are those of [`Self::check_membership`].
    fn check_returning<'a>(
        &'a self,
        topology: &'a Topology,
        planned: &'a Topology,
        survey: &'a Survey,
        node: &'a NodeId,
    ) -> BoxFuture<'a, Result<(), NodesError>>;

    /// Sends `CLUSTER MEET` to `peers`, which have an outdated address for `node`, with the address in `survey`. Does
    /// not wait for the handshake. Idempotent.
    fn introduce<'a>(
        &'a self,
        guard: &'a LeaseGuard,
        survey: &'a Survey,
        node: &'a NodeId,
        peers: &'a [&'a NodeId],
    ) -> BoxFuture<'a, Result<(), NodesError>>;
}

/// The result of [`NodeAdmin::find_other_migrations`].
#[derive(Debug, Default)]
pub struct OtherMigrations {
    /// One message per server that shows a migration.
    pub running: Vec<String>,
    /// One message per server that could not be checked for a migration.
    pub unknown: BTreeMap<Address, String>,
}

impl OtherMigrations {
    /// Returns the reasons not to change the cluster. Leaves out the servers that `survey` already shows to be
    /// unreachable or to deny commands, because other checks judge those.
    #[must_use]
    pub fn into_obstacles(mut self, survey: &Survey) -> Vec<String> {
        let is_usable = |report: &Reading| report.facts.outage().is_none() && report.facts.denied_commands().is_empty();
        let usable = survey.nodes.values().filter(|node| node.report.as_ref().is_ok_and(is_usable));
        let unknown = usable.filter_map(|node| self.unknown.remove(&node.address));
        let running = self.running.iter().map(|found| format!("{found}; wait until that migration ends, or stop it"));
        running.chain(unknown).collect()
    }
}

/// The leader's authority to change a cluster's nodes during one term.
#[derive(Clone, Debug)]
pub struct LeaseGuard {
    /// The cluster.
    pub cluster: ClusterName,
    /// The time in which this member knows that it is still the Raft leader. It is checked before every command that
    /// changes a node, so that a deposed leader sends none.
    pub lease: Lease,
}

/// How long to wait for an expired lease to be renewed.
const LEASE_TIMEOUT: Duration = Duration::from_secs(2);

impl LeaseGuard {
    /// Waits up to two seconds for a valid lease.
    ///
    /// # Errors
    /// Returns [`NodesError::Unavailable`] if the lease is not renewed in time.
    pub async fn confirm(&self) -> Result<(), NodesError> {
        timeout(LEASE_TIMEOUT, self.lease.held()).await.map_err(|_| {
            NodesError::Unavailable(format!(
                "could not confirm the leader lease within {LEASE_TIMEOUT:?}; no further commands were sent to the \
                 nodes; retry the request"
            ))
        })
    }
}

/// An error from querying or changing nodes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodesError {
    /// The state of the server or the cluster does not allow the operation.
    #[error("{0}")]
    Refused(String),
    /// The server rejected the controller's credentials or permissions.
    #[error("{0}")]
    Denied(String),
    /// The server is still loading its data. Transient.
    #[error("{0}")]
    Loading(String),
    /// The server closes new connections with an error, for example because it has too many. Transient.
    #[error("{0}")]
    Closed(String),
    /// The server accepts connections, but did not reply in time or is running a script. Transient.
    #[error("{0}")]
    Unresponsive(String),
    /// The server is unreachable, or the nodes did not converge in time. Transient.
    #[error("{0}")]
    Unavailable(String),
}

impl NodesError {
    /// Returns the condition of a server whose query failed with this error.
    #[must_use]
    pub const fn condition(&self) -> Condition {
        match self {
            Self::Refused(_) => Condition::Unknown,
            Self::Denied(_) => Condition::AuthenticationFailed,
            Self::Loading(_) => Condition::Loading,
            Self::Closed(_) => Condition::RefusingConnections,
            Self::Unresponsive(_) => Condition::Busy,
            Self::Unavailable(_) => Condition::Unreachable,
        }
    }

    /// Returns the condition, with this error as its evidence.
    #[must_use]
    pub fn diagnosis(&self) -> Diagnosis {
        self.condition().because(self.to_string())
    }
}

/// How much a survey reads from each node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Depth {
    /// Only the facts in `INFO` and `CLUSTER INFO`. The cost per node does not grow with the size of the cluster.
    Status,
    /// Also `CLUSTER NODES` and the addresses that the server announces.
    Views,
    /// Also the other settings and the ACL permissions.
    Full,
    /// Also the number of stray keys. Counting them costs each server thousands of commands.
    Keys,
    /// Like [`Self::Keys`], but reuses the last count of a server that shows no event that could have changed it.
    ChangedKeys,
}

/// A running cluster, as reported by its primaries.
#[derive(Clone, Debug)]
pub struct Discovery {
    /// The nodes, shards and slots.
    pub imported: ImportedCluster,
    /// The total number of keys on the reachable primaries.
    pub keys: u64,
    /// The nodes that have replied and belong to no other cluster.
    pub running: BTreeSet<NodeId>,
    /// The nodes in `running` that look as if they had another role before: they have forgotten peers that still list
    /// them, or hold keys without any slot. An import uses this to guess which of them were replicas.
    pub displaced: BTreeSet<NodeId>,
}

/// The results of querying every node of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// One entry per node of the topology.
    pub nodes: BTreeMap<NodeId, NodeSurvey>,
}

/// The result of querying one node.
#[derive(Clone, Debug)]
pub struct NodeSurvey {
    /// The address that was queried.
    pub address: Address,
    /// The node's report, or the reason why the query failed.
    pub report: Result<Reading, NodesError>,
}

/// Estimates how many seconds of writes a replica missed. This is how long the primary kept answering the replica's
/// cluster bus pings after the replication link broke. The true gap can be up to half of `cluster-node-timeout` longer.
///
/// `link_lost_ms` is the Unix time at which the link broke, on the replica's clock. It is `None` while the link is up,
/// and 0 if it never was.
///
/// Returns `None` if no gap is known, and [`u64::MAX`] if the replica has had no link since it started.
#[must_use]
pub fn missed_s(replica: &Reading, primary: &NodeId, link_lost_ms: Option<u64>) -> Option<u64> {
    let pong_received_ms = replica.entry(primary)?.pong_received_ms;
    let lost_ms = link_lost_ms?;
    let missed_s = if lost_ms == 0 { u64::MAX } else { pong_received_ms.saturating_sub(lost_ms) / 1000 };
    // If the link broke because the primary crashed, the link loss is later than the last pong, so there is no gap.
    (missed_s > 0).then_some(missed_s)
}

/// A server that passed inspection and can join the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The server's node ID.
    pub id: NodeId,
    /// The client address.
    pub address: Address,
    /// Warnings for the operator.
    pub notes: Vec<String>,
}

impl NodeSurvey {
    /// Returns what is wrong with the node, or `None` if it is healthy.
    #[must_use]
    pub fn diagnosis(&self) -> Option<Diagnosis> {
        match &self.report {
            Ok(report) => report.facts.diagnosis.clone(),
            Err(error) => Some(error.diagnosis()),
        }
    }

    /// Returns the node's condition.
    #[must_use]
    pub fn condition(&self) -> Condition {
        self.diagnosis().map_or(Condition::Healthy, |diagnosis| diagnosis.condition)
    }
}

impl Survey {
    /// Returns the successful reports, ordered by node ID.
    pub fn reports(&self) -> impl Iterator<Item = (&NodeId, &Reading)> {
        self.nodes.iter().filter_map(|(id, node)| Some((id, node.report.as_ref().ok()?)))
    }

    /// Returns a node's report if its query succeeded.
    #[must_use]
    pub fn report(&self, node: &NodeId) -> Option<&Reading> {
        self.nodes.get(node)?.report.as_ref().ok()
    }

    /// Returns the nodes whose query failed.
    #[must_use]
    pub fn unreachable(&self) -> BTreeSet<&NodeId> {
        self.nodes.iter().filter(|(_, node)| node.report.is_err()).map(|(id, _)| id).collect()
    }
}

#[cfg(test)]
mod tests {
    use slotkeeper_cluster_nodes::view;

    use super::*;

    #[test]
    fn replication_gap_runs_from_link_loss_to_last_pong() {
        let (old, new) = ("a".repeat(40), "b".repeat(40));
        let text = format!(
            "{new} h:2@2 myself,slave {old} 0 0 1 connected\n{old} h:1@1 master,fail - 1699999999000 1700000000000 1 \
             disconnected 0-16383\n"
        );
        let reading = Reading::from(view(text.as_bytes(), None).unwrap());
        let missed = |lost_ms| missed_s(&reading, &NodeId::new(&old).unwrap(), lost_ms);
        assert_eq!(missed(None), None, "the link is up");
        assert_eq!(missed(Some(1_700_000_000_400)), None, "the link went down with the primary");
        assert_eq!(missed(Some(1_699_999_998_500)), Some(1));
        assert_eq!(missed(Some(1_699_999_967_000)), Some(33));
        assert_eq!(missed(Some(0)), Some(u64::MAX));
        assert_eq!(missed_s(&reading, &NodeId::new("c").unwrap(), Some(0)), None, "unknown primary");
    }
}
