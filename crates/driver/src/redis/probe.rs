//! Reads the state of a node for an action of a plan.
//!
//! An action stores no progress, so that a new leader can repeat it. Instead it takes a probe before each step: one
//! pipeline that reads a node's `CLUSTER NODES` output, its replication offset and its key counts in the action's
//! slots. Actions get their probes from [`probe_primary`]. A [`NodeProbe`] dereferences to the parsed output.
//!
//! The recorded topology can lag behind a failover, so the probes also tell which node is a shard's primary now, and
//! whether it is still in contact with the rest of the cluster. A [`NodeError`] says whether a retry can help.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use redis::{Cmd, Value};
use slotkeeper_cluster_nodes::{FlagHealth, NodeEntry};
use slotkeeper_core::domain::{
    Checkpoint, ClusterName, Fork, MemoryFacts, Node, NodeFacts, NodeId, NodeState, Remedy, ShardId, Slot, Topology,
    TopologyShard,
};
use tokio::time::{Instant, timeout};

use super::conn::connection::Connection;
use super::conn::reply::{command, text};
use super::method;
use super::protocol::SlotState;
use crate::drift::{count_recorded_slots, live_shards};
use crate::reading::Reading;
use crate::redis::conn::error::{ConnectionError, Reply};
use crate::redis::conn::pool::ConnectionPool;
use crate::redis::conn::reply::{bytes, list, number};
use crate::redis::info::Info;
use crate::redis::{facts, hints};
use crate::{DriverError, Job, Reason};

/// A node that replies more slowly than this cannot take part in a migration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The commands of a probe, before its key counts. Before Redis 7, `INFO` accepts only one section.
const QUERIES: [&[&str]; 8] = [
    &["CLUSTER", "NODES"],
    &["ROLE"],
    &["INFO", "server"],
    &["INFO", "replication"],
    &["INFO", "persistence"],
    &["CONFIG", "GET", "appendfsync"],
    &["CONFIG", "GET", "tls-cluster"],
    &["INFO", "memory"],
];

/// A cluster bus ping that is outstanding for this long indicates lost contact.
const PING_OVERDUE_MS: u64 = 1000;

/// The probe timeout for a node that is expected to be down.
pub(super) const LOST_NODE_TIMEOUT: Duration = Duration::from_millis(500);

/// A fresh [`Reading`] of a node, with what only an action needs: the position of its writes and its key counts. All of
/// it is read in one pipeline.
#[derive(Clone, Debug)]
pub struct NodeProbe {
    /// The node as registered in the topology.
    pub node: Node,
    /// The id that the server reports.
    pub id: NodeId,
    /// Whether the server reports itself as a primary.
    pub is_primary: bool,
    /// A token that changes when the server restarts or is promoted, and so whenever it may have lost writes.
    ///
    /// It consists of `run_id` and `second_repl_offset`, which changes on promotion (see `shiftReplicationId` in Redis
    /// 7.0). The replication id is unsuitable, because it also changes when the first replica attaches.
    pub history: String,
    /// The server's replication ID and offset. They are read after `CLUSTER NODES`, so the offset covers every write
    /// that the server had made by then. A later checkpoint shows whether the shard still has those writes.
    pub checkpoint: Checkpoint,
    /// Whether the server connects to other nodes with TLS, if it reports `tls-cluster`.
    pub has_tls_bus: Option<bool>,
    /// Boxed, because the futures of actions hold many probes.
    reading: Box<Reading>,
    /// When the probe was sent.
    pub probed_at: Instant,
    /// The server's clock in Unix milliseconds, if reported.
    pub clock_ms: Option<u64>,
    keys: BTreeMap<Slot, u64>,
}

impl Deref for NodeProbe {
    type Target = Reading;

    fn deref(&self) -> &Reading {
        &self.reading
    }
}

impl NodeProbe {
    /// Rejects a server with several databases (`cluster-databases`, Valkey 9 and later). The driver's migration with
    /// `MIGRATE` covers only database 0 and would lose the other keys.
    pub(super) async fn check_single_database(&self, conn: &Connection) -> Result<(), NodeError> {
        if !self.is_valkey() {
            return Ok(());
        }
        method::check_single_database(conn.address(), method::count_databases(conn).await?)
            .map_err(|reason| NodeError::Permanent(Reason::new(reason, Remedy::FinishSlotsManually)))
    }

    /// Returns the state of `slot` on this node. The key count is zero for slots that were not probed.
    #[must_use]
    pub fn slot_state(&self, slot: Slot) -> SlotState<NodeId> {
        SlotState {
            me: self.id.clone(),
            owner: self.owner(slot).map(|owner| owner.id.clone()),
            flag: self.flag(slot).cloned(),
            keys: self.keys.get(&slot).copied().unwrap_or(0),
        }
    }

    /// Returns the number of keys in `slot`, or `None` if that slot was not probed.
    pub(super) fn key_count(&self, slot: Slot) -> Option<u64> {
        self.keys.get(&slot).copied()
    }

    /// Returns whether the server evicts keys at its `maxmemory`, or does not tell.
    pub(super) fn may_evict(&self) -> bool {
        self.facts.memory.as_ref().is_none_or(MemoryFacts::may_evict)
    }

    /// Returns whether the server reports zero keys for slots that it neither owns nor imports, as Redis 8.4 and later
    /// do. A server of unknown version is assumed to, so that its zero is not trusted.
    pub(super) fn hides_unowned_keys(&self) -> bool {
        self.facts.release().is_none_or(|release| !release.is_valkey && release.number >= (8, 4, 0))
    }

    /// Returns whether the server keeps writes paused for 10 s after it was demoted. See redis/redis#10985.
    pub(super) fn stays_paused_after_switchover(&self) -> bool {
        self.facts.release().is_some_and(|release| matches!(release.number, (6, 2, 0..=7)))
    }

    /// Returns whether the server deletes the keys of a slot that it has lost without telling its replicas.
    pub(super) fn deletes_slots_only_locally(&self) -> bool {
        self.facts.release().is_some_and(|release| release.number.0 <= 6)
    }

    /// Returns whether this node owns `slot` and has marked it `MIGRATING`, so that it replies `ASK` for missing keys.
    pub(super) fn redirects(&self, slot: Slot) -> bool {
        self.owns(slot) && self.migrates(slot)
    }

    /// Returns whether this node sees every node of `shard` as a replica.
    pub(super) fn sees_as_replicas(&self, shard: &TopologyShard) -> bool {
        let is_replica = |id: &NodeId| self.entry(id).is_some_and(|node| node.followed_primary().is_some());
        member_ids(shard).iter().all(is_replica)
    }

    /// Returns whether this node would have a higher config epoch than `other` after taking ownership of a slot. A node
    /// that takes a slot raises its epoch above all epochs that it knows, unless its own is already the highest
    /// (`clusterBumpConfigEpochWithoutConsensus` in Redis 7.0).
    #[must_use]
    pub fn would_win_against(&self, other: &Self) -> bool {
        // This node must know the current epoch of `other`, or it could raise its own too little. With equal epochs, it
        // might not raise its own at all.
        self.epoch_of(&other.id) >= other.config_epoch() && self.config_epoch() != other.config_epoch()
    }

    /// Returns whether this node knows that the config epoch of `other` exceeds its own.
    pub(super) fn sees_as_newer(&self, other: &Self) -> bool {
        self.epoch_of(&other.id) > self.config_epoch()
    }
}

/// Returns whether a server holds keys in any database, including slots that it does not own.
pub(super) async fn has_keys(conn: &Connection) -> Result<bool, NodeError> {
    let info = conn.call(&command(&["INFO", "keyspace"])).await?;
    Ok(text(&info).ok_or_else(|| conn.unexpected("INFO"))?.lines().any(|line| line.starts_with("db")))
}

/// Returns whether a move has completed and has dissolved its source shard, `from`: `target` owns all `slots` with no
/// migration flag left, and all nodes of `from` have become replicas. With `cluster-allow-replica-migration`, Redis
/// does that to a shard that loses its last slot. A search for the primary of `from` then fails, but that is no fault.
pub(super) fn has_absorbed(target: &NodeProbe, from: &TopologyShard, mut slots: impl Iterator<Item = Slot>) -> bool {
    slots.all(|slot| target.slot_state(slot).is_stable_owner()) && target.sees_as_replicas(from)
}

/// A failed operation on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeError {
    /// A retry may succeed, for example after a restart, a failover or gossip.
    Transient(Reason),
    /// An operator must intervene.
    Permanent(Reason),
}

impl NodeError {
    /// Returns the message and the remedy.
    #[must_use]
    pub const fn reason(&self) -> &Reason {
        match self {
            Self::Transient(reason) | Self::Permanent(reason) => reason,
        }
    }
}

impl From<ConnectionError> for NodeError {
    fn from(error: ConnectionError) -> Self {
        let reason = Reason::new(error.to_string(), hints::for_connection_error(&error));
        // The next leader repeats the action, so stepping down needs no operator.
        if error.is_transient() || error == ConnectionError::SteppedDown {
            Self::Transient(reason)
        } else {
            Self::Permanent(reason)
        }
    }
}

impl From<NodeError> for DriverError {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Transient(reason) => Self::Retry(reason),
            NodeError::Permanent(reason) => Self::Pause(reason),
        }
    }
}

impl NodeProbe {
    /// Probes a node and counts its keys in `slots`.
    ///
    /// # Errors
    /// Fails if the node is unreachable, rejects a command or sends a malformed reply.
    pub async fn fetch(conn: &Connection, node: &Node, slots: &[Slot]) -> Result<Self, NodeError> {
        let mut commands: Vec<Cmd> = QUERIES.into_iter().map(command).collect();
        for slot in slots {
            let mut count = command(&["CLUSTER", "COUNTKEYSINSLOT"]);
            count.arg(slot.get());
            commands.push(count);
        }
        let probed_at = Instant::now();
        let replies = conn.pipeline(commands, PROBE_TIMEOUT).await?;
        Self::parse(conn, node, slots, &replies, probed_at)
    }

    /// Builds a probe from the `replies` to [`QUERIES`] and to the key counts of `slots`.
    fn parse(
        conn: &Connection,
        node: &Node,
        slots: &[Slot],
        replies: &[Reply],
        probed_at: Instant,
    ) -> Result<Self, NodeError> {
        let malformed = |expected: &str| NodeError::from(conn.unexpected(expected));
        let [nodes, role, server, replication, persistence, appendfsync, tls_cluster, memory, counts @ ..] = replies
        else {
            return Err(malformed("CLUSTER NODES"));
        };
        let nodes = bytes(require_value(conn, nodes)?).ok_or_else(|| malformed("CLUSTER NODES"))?;
        // Treat a parse error as transient, because a node that is joining or leaving can briefly return invalid
        // `CLUSTER NODES` output.
        let reading = Reading::parse(nodes, &node.host).map_err(|error| {
            NodeError::Transient(format!("invalid CLUSTER NODES reply from {}: {error}", conn.address()).into())
        })?;
        let myself = reading.own_entry().ok_or_else(|| malformed("a node flagged myself"))?;
        let role =
            list(require_value(conn, role)?).and_then(|parts| text(parts.first()?)).ok_or_else(|| malformed("role"))?;

        let sections = [
            require_info(conn, server)?,
            require_info(conn, replication)?,
            // A probe can do without these two.
            require_info(conn, persistence).unwrap_or_default(),
            require_info(conn, memory).unwrap_or_default(),
        ];
        let sections = sections.join("\r\n");
        let info = Info::parse(&sections);
        let mut settings = BTreeMap::new();
        if let Some(value) = parse_setting(appendfsync) {
            settings.insert("appendfsync", value.to_owned());
        }
        let facts = NodeFacts { id: Some(myself.id.clone()), ..facts::of(&info, &settings) };
        let run_id = facts.run_id.as_ref().ok_or_else(|| malformed("run_id"))?;
        let history = format!("{run_id} {}", info.get("second_repl_offset").unwrap_or_default());
        let checkpoint = build_checkpoint(&facts, &info).ok_or_else(|| malformed("a replication ID and offset"))?;

        let mut keys = BTreeMap::new();
        for (index, slot) in slots.iter().enumerate() {
            let count = counts.get(index).ok_or_else(|| malformed("COUNTKEYSINSLOT"))?;
            keys.insert(*slot, number(require_value(conn, count)?).ok_or_else(|| malformed("a key count"))?);
        }
        Ok(Self {
            node: node.clone(),
            id: myself.id.clone(),
            is_primary: role == "master" && myself.is_primary(),
            history,
            checkpoint,
            has_tls_bus: parse_setting(tls_cluster).map(|value| value == "yes"),
            reading: Box::new(reading.with_facts(facts)),
            probed_at,
            clock_ms: info.number("server_time_usec").map(|time_us| time_us / 1000),
            keys,
        })
    }
}

/// Returns the server's replication position, from its parsed `INFO` reply. Returns `None` if a required field is
/// missing.
fn build_checkpoint(facts: &NodeFacts, info: &Info<'_>) -> Option<Checkpoint> {
    // A promoted replica begins a new replication stream. The `fork` says how much it has of its former primary's
    // stream, `master_replid2`. `second_repl_offset` is the first byte that it lacks, or -1 without a fork, which
    // `number` reads as `None`.
    let fork = info.get("master_replid2").zip(info.number("second_repl_offset"));
    Some(Checkpoint {
        node: facts.id.clone()?,
        run_id: facts.run_id.clone()?,
        replication_id: facts.replication_id.clone()?,
        offset: info.number("master_repl_offset")?,
        fork: fork.map(|(id, next)| Fork { replication_id: id.to_owned(), offset: next.saturating_sub(1) }),
        durability: facts.durability,
        uptime_ms: facts.uptime_s.unwrap_or(0).saturating_mul(1000),
        evicted_keys: None,
    })
}

fn require_value<'r>(conn: &Connection, reply: &'r Reply) -> Result<&'r Value, NodeError> {
    reply.as_ref().map_err(|error_reply| conn.reply_error(error_reply.clone()).into())
}

fn require_info<'r>(conn: &Connection, reply: &'r Reply) -> Result<&'r str, NodeError> {
    text(require_value(conn, reply)?).ok_or_else(|| conn.unexpected("INFO").into())
}

/// Returns the value in a reply to `CONFIG GET`, or `None` if the server does not tell.
fn parse_setting(reply: &Reply) -> Option<&str> {
    text(list(reply.as_ref().ok()?)?.get(1)?)
}

impl NodeProbe {
    /// Returns a message if most other primaries with slots do not reply to this node's pings. This detects a partition
    /// of the cluster bus that does not affect client connections.
    #[must_use]
    pub fn partition_reason(&self) -> Option<String> {
        self.partition_reason_without(&[])
    }

    /// Like [`Self::partition_reason`], but does not count the `lost` nodes.
    pub(super) fn partition_reason_without(&self, lost: &[NodeId]) -> Option<String> {
        let is_other_owner = |node: &&NodeEntry| node.is_primary() && !node.myself && node.has_slots();
        let should_reply = |node: &&NodeEntry| !node.has_failed() && !lost.contains(&node.id);
        let others: Vec<&NodeEntry> = self.entries().filter(is_other_owner).filter(should_reply).collect();
        let unresponsive = others.iter().filter(|node| self.is_ping_overdue(node)).count();
        (2 * unresponsive > others.len())
            .then(|| format!("{} has lost contact with {unresponsive} other primaries", self.node))
    }

    /// Returns whether `node` is healthy and replies to this node's pings.
    pub(super) fn is_in_contact(&self, node: &NodeEntry) -> bool {
        node.is_reachable() && node.pong_received_ms > 0 && !self.is_ping_overdue(node)
    }

    /// Returns whether this node has waited too long for a `PONG` from `node`. `ping_sent_ms` is 0 if no ping is
    /// pending.
    fn is_ping_overdue(&self, node: &NodeEntry) -> bool {
        self.clock_ms.is_some_and(|now| node.ping_sent_ms > 0 && node.ping_sent_ms + PING_OVERDUE_MS < now)
    }

    /// Returns whether this node was reset or joined another cluster: it owns none of its shard's recorded slots, and
    /// knows at most half of the shards that have slots.
    pub(super) fn has_left_cluster(&self, topology: &Topology) -> bool {
        if self.owns_recorded_slot(topology) {
            return false;
        }
        let owners: Vec<&TopologyShard> =
            live_shards(topology).filter(|shard| topology.table.count_of(&shard.id) > 0).collect();
        let known = owners.iter().filter(|shard| self.knows_shard(shard)).count();
        !owners.is_empty() && 2 * known <= owners.len()
    }

    /// Returns whether this node owns any slot that the topology assigns to its shard.
    fn owns_recorded_slot(&self, topology: &Topology) -> bool {
        let shard = topology.shards.iter().find(|shard| member_ids(shard).contains(&self.id));
        shard.is_some_and(|shard| self.owned().any(|slot| topology.table.owner(slot) == Some(&shard.id)))
    }

    /// Returns whether this node knows any node of `shard`.
    pub(super) fn knows_shard(&self, shard: &TopologyShard) -> bool {
        members(shard).any(|node| self.knows(&node.id))
    }

    /// Returns the error for a source and a target that are no longer in the same cluster. The advice is to abort,
    /// unless the plan is already being aborted or rolled back (`ending`).
    pub(super) fn separation_error(&self, other: &Self, ending: bool) -> NodeError {
        let reason =
            format!("{} and {} do not know each other: one was removed from the cluster", self.node, other.node);
        let remedy = if ending { None } else { Some(Remedy::AbortAndCheck) };
        NodeError::Permanent(Reason::new(reason, remedy))
    }
}

/// Returns the shard with this id, or fails the action if the topology has none.
pub(crate) fn shard<'a>(topology: &'a Topology, id: &ShardId) -> Result<&'a TopologyShard, DriverError> {
    let found = topology.shards.iter().find(|shard| shard.id == *id);
    found.ok_or_else(|| DriverError::Failed(format!("the cluster has no shard {id}").into()))
}

/// Returns the node's address, or its id if it is not in the topology.
pub(super) fn find_address(topology: &Topology, id: &NodeId) -> String {
    topology.nodes().find(|node| node.id == *id).map_or_else(|| id.to_string(), ToString::to_string)
}

/// Returns the primary and the replicas of a shard.
pub fn members(shard: &TopologyShard) -> impl Iterator<Item = &Node> {
    std::iter::once(&shard.primary).chain(&shard.replicas)
}

/// Returns the ids of a shard's nodes.
#[must_use]
pub fn member_ids(shard: &TopologyShard) -> Vec<NodeId> {
    members(shard).map(|node| node.id.clone()).collect()
}

/// The cluster in which to look for a shard's primary.
///
/// An action passes its [`Job`], which sets `cluster`. The probes then use the same connections as the action's
/// commands. Opening one also closes the connections of former Raft leaders to that server. A caller that only reads
/// passes a [`Topology`], and gets plain connections.
#[derive(Clone, Copy, Debug)]
pub struct ProbeScope<'a> {
    cluster: Option<&'a ClusterName>,
    topology: &'a Topology,
}

impl<'a> From<&'a Job> for ProbeScope<'a> {
    fn from(job: &'a Job) -> Self {
        Self { cluster: Some(&job.cluster), topology: &job.topology }
    }
}

impl<'a> From<&'a Topology> for ProbeScope<'a> {
    fn from(topology: &'a Topology) -> Self {
        Self { cluster: None, topology }
    }
}

/// Probes the current primary of a shard. That is `last_primary` if it has not been replaced. Otherwise it is the
/// shard's primary with the highest config epoch, preferring one that owns slots.
///
/// # Errors
/// Fails if no node reports itself as a primary. The message includes each node's result.
pub async fn probe_primary(
    pool: &ConnectionPool,
    ProbeScope { cluster, topology }: ProbeScope<'_>,
    shard: &TopologyShard,
    last_primary: &NodeId,
    slots: &[Slot],
) -> Result<NodeProbe, NodeError> {
    let preferred = members(shard).find(|node| node.id == *last_primary).unwrap_or(&shard.primary);
    let first = probe_member(pool, cluster, preferred, slots).await;
    if first.as_ref().is_ok_and(|probe| probe.is_primary && !probe.is_former_primary(topology, shard)) {
        return first;
    }
    let others: Vec<&Node> = members(shard).filter(|node| node.id != preferred.id).collect();
    let results = join_all(others.iter().map(|node| probe_member(pool, cluster, node, slots))).await;
    let mut primaries = Vec::new();
    let mut rest = Vec::new();
    for (node, result) in [(preferred, first)].into_iter().chain(others.into_iter().zip(results)) {
        match result {
            Ok(probe) if probe.is_primary => primaries.push(probe),
            result => rest.push((node, result)),
        }
    }
    let newest = primaries.into_iter().max_by_key(|probe| (probe.has_slots(), probe.config_epoch()));
    newest.ok_or_else(|| explain_missing_primary(topology, shard, preferred, &rest))
}

/// Probes a node, and records in `pool.outages` whether it is reachable. `pool.locate` supplies the latest address,
/// because that can change while an action runs.
async fn probe_member(
    pool: &ConnectionPool,
    cluster: Option<&ClusterName>,
    node: &Node,
    slots: &[Slot],
) -> Result<NodeProbe, NodeError> {
    let node = &cluster.map_or_else(|| node.clone(), |cluster| pool.locate(cluster, node));
    let probing = async {
        let conn = pool.shared_at(cluster, &node.host, node.port).await?;
        let mut probe = NodeProbe::fetch(&conn, node, slots).await?;
        if probe.id != node.id {
            let address = node.to_string();
            let expected = node.id.clone();
            return Err(ConnectionError::OtherNode { address, expected, found: probe.id }.into());
        }
        // A restart can lose the keys that were moved to this server. `last_keys` remembers the names of the latest
        // ones. If those exist after a restart, the append-only file has kept all earlier ones too, and `examine` notes
        // that in the checkpoint.
        if probe.is_primary {
            pool.last_keys.examine(&conn, &mut probe.checkpoint).await?;
        }
        Ok(probe)
    };
    let result = probing.await;
    if !matches!(result, Err(NodeError::Permanent(_))) {
        pool.outages.record_probe(node, result.is_ok());
    }
    result
}

/// Returns the error for a shard in which each node is a replica or has failed its probe. It is permanent only if all
/// errors are. `results` begins with `last_primary`, whose error therefore provides the remedy.
fn explain_missing_primary(
    topology: &Topology,
    shard: &TopologyShard,
    last_primary: &Node,
    results: &[(&Node, Result<NodeProbe, NodeError>)],
) -> NodeError {
    let mut messages = Vec::new();
    let mut replicas = Vec::new();
    let mut errors = Vec::new();
    for (node, result) in results {
        match result {
            Ok(replica) => {
                messages.push(format!("{node} is a replica"));
                replicas.push(replica);
            }
            Err(error) => {
                messages.push(error.reason().message.clone());
                errors.push(error);
            }
        }
    }
    // Redis never fails over a primary without slots, so waiting would not help.
    let will_not_fail_over = replicas.iter().any(|replica| follows_failed_empty_primary(replica, &last_primary.id))
        && topology.table.count_of(&shard.id) == 0;
    let remedy = if will_not_fail_over {
        Some(hints::no_failover(last_primary))
    } else if let Some(first) = errors.first() {
        first.reason().remedy.clone()
    } else {
        Some(hints::unreachable_node())
    };
    let reason = Reason::new(format!("shard {} has no reachable primary: {}", shard.id, messages.join("; ")), remedy);
    let is_permanent = replicas.is_empty() && errors.iter().all(|error| matches!(error, NodeError::Permanent(_)));
    if is_permanent { NodeError::Permanent(reason) } else { NodeError::Transient(reason) }
}

/// Returns whether `replica` follows `primary`, and lists it as unhealthy and without slots.
fn follows_failed_empty_primary(replica: &NodeProbe, primary: &NodeId) -> bool {
    let is_failed_and_empty = |entry: &NodeEntry| !entry.has_slots() && !entry.is_healthy();
    replica.follows(primary) && replica.entry(primary).is_some_and(is_failed_and_empty)
}

/// Runs [`probe_primary`] concurrently for each shard.
pub async fn probe_primaries<'a>(
    pool: &ConnectionPool,
    scope: ProbeScope<'_>,
    shards: impl IntoIterator<Item = &'a TopologyShard>,
    slots: &[Slot],
) -> Vec<Result<NodeProbe, NodeError>> {
    let mut pending: Vec<BoxFuture<'_, _>> = Vec::new();
    for shard in shards {
        let lookup = probe_primary(pool, scope, shard, &shard.primary.id, slots);
        if !members(shard).all(|node| node.state == NodeState::Lost) {
            pending.push(Box::pin(lookup));
            continue;
        }
        // The operator has declared this shard's nodes lost. Use a short timeout, because a dead host may drop packets
        // instead of refusing the connection.
        pending.push(Box::pin(async move {
            let timed_out =
                || Err(NodeError::Transient(format!("shard {} was declared lost and is unreachable", shard.id).into()));
            timeout(LOST_NODE_TIMEOUT, lookup).await.unwrap_or_else(|_| timed_out())
        }));
    }
    join_all(pending).await
}

/// Probes the primaries of all shards except `excluded`. Omits a shard if it has no slots and its primary has left the
/// cluster, because that node's `CLUSTER NODES` output describes another cluster.
pub(super) async fn probe_topology<'a>(
    pool: &ConnectionPool,
    scope: ProbeScope<'a>,
    excluded: Option<&ShardId>,
    slots: &[Slot],
) -> Vec<(&'a TopologyShard, Result<NodeProbe, NodeError>)> {
    let topology = scope.topology;
    let shards: Vec<&TopologyShard> = topology.shards.iter().filter(|shard| Some(&shard.id) != excluded).collect();
    let results = probe_primaries(pool, scope, shards.clone(), slots).await;
    let mut results: Vec<_> = shards.into_iter().zip(results).collect();
    results.retain(|(shard, result)| {
        topology.table.count_of(&shard.id) > 0 || !result.as_ref().is_ok_and(|probe| probe.has_left_cluster(topology))
    });
    results
}

/// Tells from probes whether a primary has been replaced by another node of its shard.
///
/// Of two claims for a slot, the one with the higher config epoch wins, and a promoted replica gets a new epoch. The
/// recorded slots of a shard are those that the topology assigns to it.
impl NodeProbe {
    /// Returns whether this node's own `CLUSTER NODES` output shows that it was replaced, although it is still a
    /// primary.
    ///
    /// Suppose that primary A has just received slot 7 when its replica B is promoted. B has not learned of slot 7, and
    /// takes only the other slots. A keeps slot 7, and thus stays a primary. A counts as replaced if B has at least as
    /// many of the shard's recorded slots as A. Slots that the topology does not assign to the shard yet do not count.
    fn is_former_primary(&self, topology: &Topology, shard: &TopologyShard) -> bool {
        let recorded_slots = |node: &NodeEntry| count_recorded_slots(node, topology, &shard.id);
        self.successor(self, shard)
            .is_some_and(|node| node.has_slots() && recorded_slots(node) >= self.own_entry().map_or(0, recorded_slots))
    }

    /// Returns a message if `other` reports that this node has failed or was replaced as the primary of `shard`.
    /// Another node must be asked, because a partitioned primary does not know that it was replaced.
    #[must_use]
    pub fn disputed_by(&self, other: &Self, shard: &TopologyShard) -> Option<String> {
        let entry = other.entry(&self.id)?;
        if let Some(newer) = self.successor(other, shard) {
            return Some(format!("{} reports that {} took over from {}", other.node, newer.id, self.node));
        }
        // A `fail` flag matters only if the shard has another node that could be promoted.
        let fails_over = entry.health == FlagHealth::Failed && members(shard).count() > 1;
        fails_over.then(|| format!("{} reports that {} failed", other.node, self.node))
    }

    /// Returns the node that has replaced this one according to `witness`, the `CLUSTER NODES` output of any node. That
    /// is another primary of `shard` with a higher config epoch.
    ///
    /// `CLUSTER RESET` also turns a replica into a primary, and that one can have a higher epoch too. So a primary
    /// without slots does not count if `witness` still attributes to this node all the slots that it claims.
    fn successor<'v>(&self, witness: &'v Reading, shard: &TopologyShard) -> Option<&'v NodeEntry> {
        let keeps_slots = || {
            let entries = witness.entry(&self.id).zip(self.own_entry());
            entries.is_some_and(|(seen, own)| own.has_slots() && seen.ranges == own.ranges)
        };
        witness.entries().find(|node| {
            node.is_primary()
                && node.id != self.id
                && node.config_epoch > self.config_epoch()
                && members(shard).any(|member| member.id == node.id)
                && (node.has_slots() || !keeps_slots())
        })
    }

    /// Returns whether the server has never been promoted from replica to primary since its process started.
    pub(super) fn was_never_promoted(&self) -> bool {
        // `history` ends with `second_repl_offset`, which is -1 until a promotion.
        self.history.ends_with(" -1")
    }

    /// Describes the failover or restart that has happened since `earlier`, a checkpoint of the shard's primary.
    pub(super) fn describe_change(&self, topology: &Topology, earlier: &Checkpoint) -> String {
        if self.id != earlier.node {
            format!("{} failed over to {}", find_address(topology, &earlier.node), self.node)
        } else if self.checkpoint.run_id == earlier.run_id {
            format!("{} was replaced by its replica and promoted again", self.node)
        } else {
            format!("{} restarted", self.node)
        }
    }
}
