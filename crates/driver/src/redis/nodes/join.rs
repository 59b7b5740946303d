//! Adds a server to a cluster: validates it, sends `CLUSTER MEET`, and waits until it and all other nodes know each
//! other.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use slotkeeper_cluster_nodes::{Health, Role, View};
use slotkeeper_core::domain::{Address, NodeFacts, NodeId, Topology, TopologyShard, plural};
use tokio::time::Instant;

use super::super::{method, peer_address};
use super::client::to_nodes_error;
use super::endpoints::{bus_port, can_reach};
use super::members::{address_of, check_last_copy, has_expected_id, live_shards, members};
use super::{CONCURRENCY, Servers, nodes_of};
use crate::nodes::{Candidate, Depth, LeaseGuard, NodeReport, NodesError, Survey};
use crate::redis::wait::{Interval, PollTimer};

/// How long the nodes may take to learn of a new node or its role.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Interval = Interval::Fixed(Duration::from_millis(100));
const MEET_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The oldest supported major version.
const MAJOR_MIN: u32 = 4;
/// The hints for a server that is in use, without and with data.
const RESET: &str = "restart it with an empty directory first";
const CHECK_ADDRESS: &str = "only an empty, unused server can join, so check the address; \
    if it was a node of this cluster, add it with --repair";

/// Checks that a server can join. `together` lists the servers that join in the same request.
pub(super) async fn inspect(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    together: &[Address],
) -> Result<Candidate, NodesError> {
    let server = servers.client(address);
    let (text, facts) = server.status_after_handshakes().await?;
    let view = server.parse_view(&text)?;
    check_duplicate(servers, topology, address, &view, &facts).await?;
    let members: BTreeSet<&NodeId> = nodes_of(topology).map(|(id, _)| id).collect();
    let mut newcomers = BTreeSet::new();
    if view.nodes.iter().any(|node| !node.myself && !members.contains(&node.id)) {
        // The new servers may already have been introduced to each other. Collect their IDs, so that they
        // are not mistaken for nodes of another cluster.
        for other in together.iter().filter(|other| *other != address) {
            newcomers.extend(servers.client(other).view().await?.myself().map(|other| other.id.clone()));
        }
    }
    let (id, known) = check_candidate(address, &view, &facts, &members, &newcomers)?;
    let mut notes = compare_with_cluster(servers, topology, address, &facts).await;
    if !facts.denied.is_empty() {
        notes.push(format!("the controller's user may not run {} on {address}", facts.denied.join(", ")));
    }
    if known {
        notes.push(format!("{address} already knows the cluster"));
    }
    Ok(Candidate { id, address: address.clone(), notes })
}

/// Refuses a server that has the ID of a member and is not that member's process.
pub(super) async fn check_duplicate(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    view: &View,
    facts: &NodeFacts,
) -> Result<(), NodesError> {
    let member = nodes_of(topology).find(|(id, _)| view.myself().is_some_and(|me| me.id == **id));
    let Some((id, recorded)) = member else { return Ok(()) };
    let Ok(original) = servers.client(&recorded).report(Depth::Status).await else { return Ok(()) };
    if original.facts.id.as_ref() != Some(id) || original.facts.run_id == facts.run_id {
        return Ok(());
    }
    Err(NodesError::Refused(format!(
        "{address} cannot join: it is a duplicate of {recorded}, which is running with the same node ID {id}; clients \
         can write to both, so stop {address} and keep its files"
    )))
}

/// Validates a candidate's state. Returns its ID and whether it already knows other nodes.
fn check_candidate(
    address: &Address,
    view: &View,
    facts: &NodeFacts,
    members: &BTreeSet<&NodeId>,
    newcomers: &BTreeSet<NodeId>,
) -> Result<(NodeId, bool), NodesError> {
    let refuse = |reason: String| Err(NodesError::Refused(format!("{address} cannot join: {reason}")));
    if !facts.cluster {
        return refuse("it is not in cluster mode (cluster-enabled no)".to_owned());
    }
    if facts.loading {
        return Err(NodesError::Unavailable(format!("{address} is still loading its data")));
    }
    let major = facts.version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < MAJOR_MIN) {
        return refuse(format!("it runs version {:?}, but {MAJOR_MIN}.0 or later is required", facts.version));
    }
    let Some(me) = view.myself() else { return refuse("it does not report its node ID".to_owned()) };
    if members.contains(&me.id) {
        return refuse(format!("it is already in the cluster as node {}", me.id));
    }
    // A server that has met the cluster greets its other members, and lists each under a random ID until it replies.
    let knows_cluster = view.nodes.iter().any(|node| members.contains(&node.id));
    let peers = view.nodes.iter().filter(|node| !(node.myself || knows_cluster && node.role == Role::Handshake));
    let others: Vec<&NodeId> = peers.map(|node| &node.id).collect();
    let expected = |node: &NodeId| members.contains(node) || newcomers.contains(node);
    let unknown_nodes: Vec<&NodeId> = others.iter().filter(|node| !expected(node)).copied().collect();
    if let Some(unknown) = unknown_nodes.first().filter(|_| knows_cluster) {
        return refuse(format!("it knows this cluster and also node {unknown}, which is not a member; {RESET}"));
    }
    let owned: usize = me.ranges.iter().map(|range| range.count()).sum();
    let is_empty = facts.is_empty();
    if let Some(unknown) = unknown_nodes.first() {
        // Another cluster needs a node that owns slots, even without keys.
        let hint = if is_empty && owned == 0 { RESET } else { CHECK_ADDRESS };
        return refuse(format!("it knows node {unknown} of another cluster; {hint}"));
    }
    if owned > 0 || !me.open.is_empty() {
        let mut contents = Vec::new();
        for (number, label) in [(owned as u64, "slots"), (me.open.len() as u64, "open slots"), (facts.keys, "keys")] {
            if number > 0 {
                contents.push(format!("{number} {label}"));
            }
        }
        return refuse(format!("it has {}; {}", contents.join(", "), if is_empty { RESET } else { CHECK_ADDRESS }));
    }
    if facts.unknown.contains(&NodeFacts::KEYSPACE) {
        return refuse("INFO does not report whether it holds keys".to_owned());
    }
    // Only a primary must be empty. A replica may have synced its primary's keys during an earlier, interrupted join.
    if me.role == Role::Master && facts.keys > 0 {
        return refuse(format!("it holds {}; {CHECK_ADDRESS}", plural(facts.keys, "key")));
    }
    Ok((me.id.clone(), !others.is_empty()))
}

/// Describes how the server at `address` differs from the first primary that owns slots.
async fn compare_with_cluster(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    facts: &NodeFacts,
) -> Vec<String> {
    let Some(shard) = live_shards(topology).find(|shard| topology.table.count_of(&shard.id) > 0) else {
        return Vec::new();
    };
    let member = Address::from(&shard.primary);
    match servers.client(&member).status().await {
        Ok((_, expected)) => {
            let differences = facts.compare_with(&expected).into_iter();
            differences.map(|difference| format!("unlike {member}, {address} {difference}")).collect()
        }
        Err(error) => vec![format!("cannot compare the settings of {address} with those of {member}: {error}")],
    }
}

/// Checks that a node of `planned` can join now. `survey` is a full survey of `topology`. Changes nothing.
pub(super) async fn check(
    servers: &Servers,
    topology: &Topology,
    planned: &Topology,
    survey: &Survey,
    id: &NodeId,
) -> Result<Candidate, NodesError> {
    let address = address_of(planned, id)?;
    let server = servers.client(&address);
    let (text, facts) = server.status_after_handshakes().await?;
    let view = server.parse_view(&text)?;
    let known: BTreeSet<&NodeId> = nodes_of(topology).map(|(id, _)| id).collect();
    let newcomers = nodes_of(planned).map(|(id, _)| id.clone()).collect();
    let (found, _) = check_candidate(&address, &view, &facts, &known, &newcomers)?;
    if found != *id {
        return Err(NodesError::Refused(format!(
            "{address} cannot join: it reports node ID {found}, but was added as {id}; remove it and add it again"
        )));
    }
    let shard = planned.shards.iter().find(|shard| shard.replicas.iter().any(|replica| replica.id == *id));
    if let (None, Some(Role::ReplicaOf(primary))) = (shard, view.myself().map(|me| &me.role)) {
        return Err(NodesError::Refused(format!(
            "{address} cannot join as a primary: it replicates node {primary}; add it with --replica-of, or {RESET}"
        )));
    }
    check_primaries(topology, survey)?;
    let mut by_version = BTreeMap::new();
    for (id, NodeReport { facts, .. }) in members(topology, survey) {
        by_version.insert((&facts.server, &facts.version), survey.nodes[id].address.clone());
    }
    let mut peers: Vec<Address> = by_version.into_values().collect();
    if peers.is_empty() {
        // The first servers of a cluster must be compatible with each other.
        peers.extend(live_shards(planned).next().map(|shard| Address::from(&shard.primary)));
    }
    let primary = shard.map(|shard| Address::from(&shard.primary));
    let compatible = method::check_join(&servers.links, &address, &peers, primary.as_ref()).await;
    let compatible = compatible.map_err(|error| to_nodes_error(&error))?;
    compatible.map_err(|reason| NodesError::Refused(format!("{address} cannot join: {reason}")))?;
    Ok(Candidate { id: found, address, notes: Vec::new() })
}

/// What the members of a cluster know about a node that is not in its topology.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::redis) enum Standing {
    Unknown,
    Known,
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
        let survey = self.survey_cluster(topology, Depth::Full).await;
        let candidate = check(self, topology, planned, &survey, node).await?;
        // The first node has no peers to meet.
        if topology.shards.is_empty() {
            return Ok(());
        }
        self.admit(guard, topology, planned, &candidate, replica_of).await?;
        wait_until_serving(self, topology, &candidate.address).await
    }

    /// Returns the most that any reachable node of the topology knows about `node`.
    pub(in crate::redis) async fn find_standing(&self, topology: &Topology, node: &NodeId) -> Standing {
        let survey = survey(self, topology).await;
        // Without any reply, the join may have begun.
        if !topology.shards.is_empty() && survey.reports().next().is_none() {
            return Standing::Known;
        }
        let entries = members(topology, &survey).into_iter().filter_map(|(_, report)| report.view.node(node));
        let standings =
            entries.map(|entry| if entry.ranges.is_empty() { Standing::Known } else { Standing::OwnsSlots });
        standings.max().unwrap_or(Standing::Unknown)
    }

    /// Introduces a server to the cluster, and makes it a replica if `replica_of` is set. It also meets those nodes of
    /// `planned` that are joining at the same time.
    pub(in crate::redis) async fn admit(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        planned: &Topology,
        candidate: &Candidate,
        replica_of: Option<&NodeId>,
    ) -> Result<(), NodesError> {
        if replica_of.is_none() {
            let shard = planned.shards.iter().find(|shard| shard.primary.id == candidate.id);
            let gains_replicas = shard.is_some_and(|shard| !shard.replicas.is_empty());
            if !gains_replicas || self.client(&candidate.address).report(Depth::Status).await?.facts.min_replicas == 0 {
                self.copy_functions(guard, topology, &candidate.address).await?;
            }
        }
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut last_meet = MeetTimes::new();
        while let Some(PendingJoin { reason, peers }) = pending_join(self, topology, planned, candidate).await? {
            if timer.has_lasted(JOIN_TIMEOUT) {
                return Err(NodesError::Refused(format!(
                    "{} did not finish joining: {reason}; check that the nodes can reach each other's cluster bus \
                     ports",
                    candidate.address
                )));
            }
            // Try one node first, so that an error from a primary stops the join early. Then send MEET to all others,
            // because gossip is slow in large clusters.
            let first = last_meet.is_empty();
            let peers: Vec<Address> = peers.into_iter().take(if first { 1 } else { usize::MAX }).collect();
            let is_primary = |at: &Address| live_shards(topology).any(|shard| Address::from(&shard.primary) == *at);
            let must_succeed = first && peers.first().is_some_and(is_primary);
            let result = meet(self, guard, peers, candidate, &mut last_meet).await?;
            if must_succeed {
                result?;
            }
            timer.pause().await;
        }
        match replica_of {
            Some(primary) => replicate(self, guard, topology, candidate, primary).await,
            None => Ok(()),
        }
    }

    /// Copies the cluster's functions to a new primary. Replicas get them through replication.
    async fn copy_functions(&self, guard: &LeaseGuard, topology: &Topology, to: &Address) -> Result<(), NodesError> {
        let owner = live_shards(topology).find(|shard| topology.table.count_of(&shard.id) > 0);
        if let Some(shard) = owner.or_else(|| live_shards(topology).next())
            && let Some(functions) = self.client(&Address::from(&shard.primary)).functions().await?
        {
            self.client(to).restore_functions(guard, &functions).await?;
        }
        Ok(())
    }

    /// Copies the functions to a new shard whose primary could not take them when it joined, because of
    /// `min-replicas-to-write`. Call this after each first sync of a replica. It does nothing while too few are linked.
    pub(in crate::redis) async fn copy_deferred_functions(
        &self,
        guard: &LeaseGuard,
        planned: &Topology,
        shard: &TopologyShard,
    ) -> Result<(), NodesError> {
        let address = Address::from(&shard.primary);
        let mut timer = PollTimer::start(POLL_INTERVAL);
        let mut facts = self.client(&address).report(Depth::Status).await?.facts;
        if facts.min_replicas == 0 {
            return Ok(());
        }
        let survey = self.survey_cluster(planned, Depth::Status).await;
        let replicas = planned.shards.iter().filter(|other| other.id == shard.id).flat_map(|shard| &shard.replicas);
        let linked = replicas.filter(|node| survey.report(&node.id).is_some_and(|at| at.facts.link_up == Some(true)));
        if (linked.count() as u64) < facts.min_replicas {
            return Ok(());
        }
        // The primary counts a replica only after its first acknowledgement, up to a second later.
        while facts.diagnosis.is_some() && !timer.has_lasted(JOIN_TIMEOUT) {
            timer.pause().await;
            facts = self.client(&address).report(Depth::Status).await?.facts;
        }
        self.copy_functions(guard, planned, &address).await
    }
}

/// Makes a server that has met the cluster a replica of `primary`, and waits until every node knows that.
async fn replicate(
    servers: &Servers,
    guard: &LeaseGuard,
    topology: &Topology,
    candidate: &Candidate,
    primary: &NodeId,
) -> Result<(), NodesError> {
    let mut timer = PollTimer::start(POLL_INTERVAL);
    let mut announced_at = None::<Instant>;
    loop {
        let view = servers.client(&candidate.address).view().await?;
        let role = view.myself().map(|me| &me.role);
        if role == Some(&Role::ReplicaOf(primary.clone())) {
            let survey = survey(servers, topology).await;
            let role = Role::ReplicaOf(primary.clone());
            let knows_role =
                |report: &NodeReport| report.view.node(&candidate.id).is_some_and(|entry| entry.role == role);
            if members(topology, &survey).into_iter().all(|(_, report)| knows_role(report)) {
                return Ok(());
            }
            if announced_at.is_none_or(|at| at.elapsed() >= MEET_RETRY_INTERVAL) {
                servers.announce_role(guard, (topology, &survey), (&candidate.address, &view)).await;
                announced_at = Some(Instant::now());
            }
        } else {
            if role != Some(&Role::Master) {
                check_last_copy(&survey(servers, topology).await, &candidate.address, &view)?;
            }
            let replicate = ["CLUSTER", "REPLICATE", primary.as_str()];
            servers.client(&candidate.address).execute(guard, &replicate, "before-replicate").await?;
        }
        if timer.has_lasted(JOIN_TIMEOUT) {
            let reason = format!("not every node sees {} as a replica of {primary} yet", candidate.address);
            return Err(NodesError::Unavailable(reason));
        }
        timer.pause().await;
    }
}

/// Waits for `cluster_state:ok` on a new node, because a new primary replies `CLUSTERDOWN` for a few seconds. Returns
/// early if the rest of the cluster is also down.
async fn wait_until_serving(servers: &Servers, topology: &Topology, address: &Address) -> Result<(), NodesError> {
    let mut timer = PollTimer::start(POLL_INTERVAL);
    while servers.client(address).serves().await? == Some(false) {
        let survey = survey(servers, topology).await;
        let others = members(topology, &survey);
        if others.is_empty() || others.iter().any(|(_, report)| report.facts.serves == Some(false)) {
            return Ok(());
        }
        if timer.has_lasted(JOIN_TIMEOUT) {
            return Err(NodesError::Unavailable(format!(
                "{address} joined, but is the only node that reports the cluster as down; check its CLUSTER INFO \
                 and log"
            )));
        }
        timer.pause().await;
    }
    Ok(())
}

async fn survey(servers: &Servers, topology: &Topology) -> Survey {
    servers.survey_cluster(topology, Depth::Views).await
}

/// Why a new node has not finished joining the cluster.
struct PendingJoin {
    reason: String,
    /// The nodes that should send `CLUSTER MEET` to the candidate.
    peers: Vec<Address>,
}

/// Returns what the join is still waiting for, or `None` once the candidate and all cluster nodes know each other.
/// Fails if a primary is unreachable and has not been declared lost.
async fn pending_join(
    servers: &Servers,
    topology: &Topology,
    planned: &Topology,
    candidate: &Candidate,
) -> Result<Option<PendingJoin>, NodesError> {
    let (survey, candidate_view) =
        futures::future::join(survey(servers, planned), async { servers.client(&candidate.address).view().await })
            .await;
    // The candidate's `CLUSTER NODES` output can be invalid just after `CLUSTER MEET`, so poll again instead of
    // failing.
    let candidate_view = match candidate_view {
        Ok(candidate_view) => candidate_view,
        Err(NodesError::Refused(reason) | NodesError::Denied(reason)) => {
            return Ok(Some(PendingJoin { reason, peers: Vec::new() }));
        }
        Err(error) => return Err(error),
    };
    check_primaries(topology, &survey)?;
    let mut members = members(topology, &survey);
    members.retain(|(id, _)| **id != candidate.id);
    let is_member = |view: &View, node: &NodeId| {
        view.node(node).is_some_and(|entry| matches!(entry.role, Role::Master | Role::ReplicaOf(_)))
    };
    let is_unmet = |(id, report): &(&NodeId, &NodeReport)| {
        // Gossip omits a primary without an address, so the candidate never learns whom its replicas follow.
        let followed = match report.view.myself().map(|me| &me.role) {
            Some(Role::ReplicaOf(primary)) => report.view.node(primary),
            _ => None,
        };
        let is_orphan =
            followed.is_some_and(|primary| primary.health != Health::Good) && candidate_view.node(id).is_some();
        !(is_member(&report.view, &candidate.id) && (is_orphan || is_member(&candidate_view, id)))
    };
    // List primaries first, so that the caller sends its first `CLUSTER MEET` to a primary.
    let primaries: BTreeSet<&NodeId> = live_shards(topology).map(|shard| &shard.primary.id).collect();
    let mut unmet: Vec<(&NodeId, &NodeReport)> = members.iter().copied().filter(is_unmet).collect();
    unmet.sort_by_key(|(id, _)| !primaries.contains(id));
    if let Some((id, _)) = unmet.first() {
        let reason = format!("the new node and {} do not know each other", survey.nodes[*id].address);
        let peers = unmet.iter().map(|(id, _)| survey.nodes[*id].address.clone()).collect();
        return Ok(Some(PendingJoin { reason, peers }));
    }
    // The candidate learns of other nodes before it learns their slots, but planning requires all nodes to agree on
    // slot ownership. Another `CLUSTER MEET` makes a primary send its slots.
    let slots = |view: &View, id: &NodeId| view.node(id).map(|node| node.ranges.clone());
    let has_unseen_slots = |(id, report): &(&NodeId, &NodeReport)| {
        let is_primary = report.view.node(id).is_some_and(|node| node.role == Role::Master);
        is_primary && slots(&candidate_view, id) != slots(&report.view, id)
    };
    let lagging = members.iter().copied().filter(has_unseen_slots);
    let peers: Vec<Address> = lagging.map(|(id, _)| survey.nodes[id].address.clone()).collect();
    if let Some(at) = peers.first() {
        return Ok(Some(PendingJoin { reason: format!("the new node has not learned which slots {at} owns"), peers }));
    }
    for (id, report) in members {
        if let Some(node) = report.view.nodes.iter().find(|node| node.role == Role::Handshake) {
            let reason = format!("{} has node {} in handshake", survey.nodes[id].address, node.id);
            return Ok(Some(PendingJoin { reason, peers: Vec::new() }));
        }
    }
    Ok(None)
}

/// Fails if a primary that is not marked as lost could not learn of a new node.
fn check_primaries(topology: &Topology, survey: &Survey) -> Result<(), NodesError> {
    let members = members(topology, survey);
    for shard in live_shards(topology) {
        let id = &shard.primary.id;
        let reason = match survey.nodes.get(id).map(|node| &node.report) {
            Some(Err(error)) => error.to_string(),
            Some(Ok(report)) if !has_expected_id(id, report) => "another node is at that address".to_owned(),
            Some(Ok(_)) if members.iter().all(|(member, _)| *member != id) => {
                "it does not know most of the other primaries: the check command shows what to do".to_owned()
            }
            _ => continue,
        };
        let at = Address::from(&shard.primary);
        return Err(NodesError::Unavailable(format!("cannot use the primary of shard {} at {at}: {reason}", shard.id)));
    }
    Ok(())
}

/// When each node was last sent `CLUSTER MEET`.
type MeetTimes = BTreeMap<Address, Instant>;

/// Sends `CLUSTER MEET` with the candidate's peer address to each peer that was not sent one recently. The outer error
/// is fatal; the inner error is that of the first failed command.
async fn meet(
    servers: &Servers,
    guard: &LeaseGuard,
    peers: Vec<Address>,
    candidate: &Candidate,
    last_meet: &mut MeetTimes,
) -> Result<Result<(), NodesError>, NodesError> {
    let is_due = |at: &Address| last_meet.get(at).is_none_or(|sent| sent.elapsed() >= MEET_RETRY_INTERVAL);
    let peers: Vec<Address> = peers.into_iter().filter(is_due).collect();
    if peers.is_empty() {
        return Ok(Ok(()));
    }
    last_meet.extend(peers.iter().map(|at| (at.clone(), Instant::now())));
    let address = &candidate.address;
    let server = servers.client(address);
    let link = server.link().await?;
    let ip = peer_address::find_ip(&servers.links.settings().networks, (&link, address.port), None).await;
    let ip = ip.map_err(|error| to_nodes_error(&error))?;
    for at in &peers {
        if servers.client(at).link().await.is_ok_and(|link| !can_reach(link.ip().to_canonical(), ip)) {
            return Err(NodesError::Refused(format!(
                "{address} resolves to the loopback address {ip}, which {at} cannot reach; use an address that the \
                 other nodes can reach"
            )));
        }
    }
    let ip = ip.to_string();
    // A server lists itself with the ports that it announces to its peers.
    let text = server.raw_nodes().await?;
    let own_port = server.parse_view(&text).ok().and_then(|view| Some(view.myself()?.port));
    let port = own_port.unwrap_or(address.port).to_string();
    let bus = bus_port(&text).map(|bus| bus.to_string());
    let mut args = vec!["CLUSTER", "MEET", &ip, &port];
    args.extend(bus.as_deref());
    let args = &args;
    let meets =
        peers.into_iter().map(|at| async move { servers.client(&at).execute(guard, args, "before-meet").await });
    let results: Vec<_> = stream::iter(meets).buffer_unordered(CONCURRENCY).collect().await;
    guard.confirm().await?;
    Ok(results.into_iter().collect::<Result<Vec<_>, _>>().map(drop))
}

#[cfg(test)]
mod tests {
    use slotkeeper_cluster_nodes::view;

    use super::*;

    const ME: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
    const OTHER: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";

    fn facts() -> NodeFacts {
        NodeFacts { cluster: true, version: "7.0.15".to_owned(), ..NodeFacts::default() }
    }

    fn check(text: &str, facts: &NodeFacts, members: &[&str]) -> Result<bool, String> {
        check_together(text, facts, members, &[])
    }

    fn check_together(text: &str, facts: &NodeFacts, members: &[&str], newcomers: &[&str]) -> Result<bool, String> {
        let ids = |ids: &[&str]| ids.iter().map(|id| NodeId::new(id).unwrap()).collect::<BTreeSet<_>>();
        let (members, newcomers) = (ids(members), ids(newcomers));
        let view = view(text.as_bytes(), None).unwrap();
        let result =
            check_candidate(&"10.0.0.9:7".parse().unwrap(), &view, facts, &members.iter().collect(), &newcomers);
        result.map(|(_, known)| known).map_err(|error| error.to_string())
    }

    #[test]
    fn only_an_empty_server_without_foreign_peers_can_join() {
        let alone = format!("{ME} 10.0.0.9:7@10007 myself,master - 0 0 0 connected\n");
        let other = format!("{alone}{OTHER} 10.0.0.1:7@10007 master - 0 0 0 connected\n");
        assert_eq!(check(&alone, &facts(), &[OTHER]), Ok(false));
        assert_eq!(check(&other, &facts(), &[OTHER]), Ok(true), "interrupted earlier attempt");
        let removed = format!("{other}{} 10.0.0.3:7@10007 master,fail - 0 0 0 disconnected\n", "c".repeat(40));
        assert_eq!(check(&removed.replace("master,fail", "handshake"), &facts(), &[OTHER]), Ok(true));
        let owns = alone.replace("connected", "connected 0-9");
        for (text, facts, members, expected) in [
            (&alone, NodeFacts { cluster: false, ..facts() }, vec![], "not in cluster mode"),
            (&alone, NodeFacts { loading: true, ..facts() }, vec![], "still loading"),
            (&alone, NodeFacts { version: "3.2.12".to_owned(), ..facts() }, vec![], "3.2.12"),
            (&alone, NodeFacts { version: String::new(), ..facts() }, vec![], "version \"\""),
            (&alone, facts(), vec![ME], "already in the cluster"),
            (&other, facts(), vec![], "of another cluster; restart it with an empty directory"),
            (&removed, facts(), vec![OTHER], "is not a member; restart it"),
            (&owns, facts(), vec![], "it has 10 slots; restart it"),
            (&owns, NodeFacts { keys: 3, ..facts() }, vec![], "it has 10 slots, 3 keys; only an empty, unused server"),
            (&alone, NodeFacts { keys: 3, ..facts() }, vec![], "it holds 3 keys"),
            (&other, NodeFacts { keys: 3, ..facts() }, vec![], "of another cluster; only an empty, unused server"),
        ] {
            let reason = check(text, &facts, &members).unwrap_err();
            assert!(reason.contains(expected) && reason.contains("10.0.0.9:7"), "{reason}");
            assert!(facts.keys == 0 || !reason.contains("RESET") && !reason.contains("FLUSH"), "{reason}");
        }
        let replica = format!(
            "{ME} 10.0.0.9:7@10007 myself,slave {OTHER} 0 0 0 connected\n{OTHER} 10.0.0.1:7@10007 master - 0 0 0 \
             connected\n"
        );
        assert_eq!(check(&replica, &NodeFacts { keys: 3, ..facts() }, &[OTHER]), Ok(true));
    }

    #[test]
    fn servers_joining_together_may_know_each_other() {
        let (second, third) = ("b".repeat(40), "c".repeat(40));
        let line = |id: &str| format!("{id} 10.0.0.2:7@10007 master - 0 0 0 connected\n");
        let alone = format!("{ME} 10.0.0.9:7@10007 myself,master - 0 0 0 connected\n");
        let joined = alone.clone() + &line(OTHER) + &line(&second);
        let check = |text: &str, newcomers: &[&str]| check_together(text, &facts(), &[OTHER], newcomers);
        assert_eq!(check(&joined, &[&second]), Ok(true));
        // In a new cluster, the joining nodes know only each other, because there is no existing member.
        let first = alone + &line(&second);
        assert_eq!(check(&first, &[&second]), Ok(true));
        for (text, newcomers, expected) in [
            (joined.clone(), vec![], "also node bbbb"),
            (joined + &line(&third), vec![second.as_str()], "also node cccc"),
            (first.clone(), vec![], "of another cluster; restart it with an empty directory"),
            (first + &line(&third), vec![second.as_str()], "knows node cccc"),
        ] {
            let reason = check(&text, &newcomers).unwrap_err();
            assert!(reason.contains(expected), "{reason}");
        }
    }
}
