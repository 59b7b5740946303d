//! Adds a server to a Redis cluster.
//!
//! [`inspect`] validates the server when a user asks to add it, and [`check`] does so again for the checks of the plan.
//! The plan's action then calls [`Servers::join`], which has these steps:
//!
//! 1. Check once more that the server is empty, unused and compatible.
//! 2. Make it and the members know each other, and make it a replica if that is planned (see `introduction`).
//! 3. Wait until it accepts clients.
//!
//! `topology` is the recorded cluster without the server. `planned` also has the server, and any others that the plan
//! adds. A *reading* is one node's `CLUSTER NODES` output with its `INFO`, and a *survey* has the reading of each node.
//! A server *knows* the nodes that its output lists.
//!
//! The function `members` returns the recorded nodes that reply with their ID and still know the cluster. `live_shards`
//! returns the shards whose primary has not been declared dead. A `LeaseGuard` confirms before each command that this
//! controller is still the leader.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Condition, NodeFacts, NodeId, Topology, TopologyShard, plural};

use super::super::method;
use super::client::to_nodes_error;
use super::introduction::{Introduction, JOIN_TIMEOUT, POLL_INTERVAL, check_primaries};
use super::members::{address_of, live_shards, members};
use super::{Servers, nodes_of};
use crate::nodes::{Candidate, Depth, LeaseGuard, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::wait::PollTimer;

/// The oldest supported major version.
const MAJOR_MIN: u32 = 4;
/// The advice for a server that is in use, but has no data.
const RESET: &str = "restart it with an empty directory first";
/// The advice for a server that may have data, and must therefore not be erased. A repair can add it with its keys.
const CHECK_ADDRESS: &str = "only an empty, unused server can join, so check the address; \
    if it was a node of this cluster, add it in a repair";

/// Checks that a server can join. `together` lists the servers that join in the same request.
pub(super) async fn inspect(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    together: &[Address],
) -> Result<Candidate, NodesError> {
    let reading = servers.client(address).status_after_handshakes().await?;
    check_duplicate(servers, topology, address, &reading).await?;
    let members: BTreeSet<&NodeId> = nodes_of(topology).map(|(id, _)| id).collect();
    let mut newcomers = BTreeSet::new();
    if reading.entries().any(|node| !node.myself && !members.contains(&node.id)) {
        // The new servers may already have been introduced to each other. Collect their IDs, so that they
        // are not mistaken for nodes of another cluster.
        for other in together.iter().filter(|other| *other != address) {
            newcomers.extend(servers.client(other).read().await?.own_id().cloned());
        }
    }
    let (id, known) = check_candidate(address, &reading, &members, &newcomers)?;
    let facts = &reading.facts;
    let mut notes = compare_with_cluster(servers, topology, address, facts).await;
    if !facts.denied_commands().is_empty() {
        notes.push(format!("the controller's user may not run {} on {address}", facts.denied_commands().join(", ")));
    }
    if known {
        notes.push(format!("{address} already knows the cluster"));
    }
    Ok(Candidate { id, address: address.clone(), notes })
}

/// Refuses a server that has the ID of a member and is not that member's process.
///
/// A server that was made from a member's disk image has its node ID, but another run ID. If the member does not reply
/// at its recorded address, nothing shows a duplicate, and the server may be the member at a new address.
pub(super) async fn check_duplicate(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    reading: &Reading,
) -> Result<(), NodesError> {
    let member = nodes_of(topology).find(|(id, _)| reading.own_id() == Some(*id));
    let Some((id, recorded)) = member else { return Ok(()) };
    let Ok(original) = servers.client(&recorded).report(Depth::Status).await else { return Ok(()) };
    if original.facts.id.as_ref() != Some(id) || original.facts.run_id == reading.facts.run_id {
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
    reading: &Reading,
    members: &BTreeSet<&NodeId>,
    newcomers: &BTreeSet<NodeId>,
) -> Result<(NodeId, bool), NodesError> {
    let refuse = |reason: String| NodesError::Refused(format!("{address} cannot join: {reason}"));
    let facts = &reading.facts;
    if facts.cluster != Some(true) {
        return Err(refuse("it is not in cluster mode (cluster-enabled no)".to_owned()));
    }
    if facts.outage().is_some_and(|outage| outage.condition == Condition::Loading) {
        return Err(NodesError::Unavailable(format!("{address} is still loading its data")));
    }
    let major = facts.version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < MAJOR_MIN) {
        return Err(refuse(format!("it runs version {:?}, but {MAJOR_MIN}.0 or later is required", facts.version)));
    }
    let Some(me) = reading.own_entry() else { return Err(refuse("it does not report its node ID".to_owned())) };
    if members.contains(&me.id) {
        return Err(refuse(format!("it is already in the cluster as node {}", me.id)));
    }
    let has_peers = check_peers(reading, me, members, newcomers).map_err(refuse)?;
    check_empty(me, facts).map_err(refuse)?;
    Ok((me.id.clone(), has_peers))
}

/// Checks that the candidate `me` knows only `members` and `newcomers`, because the join would bring any other node
/// into the cluster too. Returns whether it knows any node.
fn check_peers(
    reading: &Reading,
    me: &NodeEntry,
    members: &BTreeSet<&NodeId>,
    newcomers: &BTreeSet<NodeId>,
) -> Result<bool, String> {
    let knows_cluster = reading.entries().any(|node| members.contains(&node.id));
    let mut has_peers = false;
    for peer in reading.entries() {
        // A server that has met the cluster greets its other members, and lists each under a random ID until it
        // replies.
        if peer.myself || knows_cluster && peer.is_in_handshake() {
            continue;
        }
        if members.contains(&peer.id) || newcomers.contains(&peer.id) {
            has_peers = true;
            continue;
        }
        let unknown = &peer.id;
        if knows_cluster {
            return Err(format!("it knows this cluster and also node {unknown}, which is not a member; {RESET}"));
        }
        // Do not advise to erase a node that owns slots. Its cluster needs it, even without keys.
        let hint = if reading.facts.is_empty() && !me.has_slots() { RESET } else { CHECK_ADDRESS };
        return Err(format!("it knows node {unknown} of another cluster; {hint}"));
    }
    Ok(has_peers)
}

/// Checks that the candidate `me` has no slots, and no keys of its own.
fn check_empty(me: &NodeEntry, facts: &NodeFacts) -> Result<(), String> {
    let owned: usize = me.ranges.iter().map(|range| range.count()).sum();
    if owned > 0 || !me.open.is_empty() {
        let mut contents = Vec::new();
        let keys = facts.keys.unwrap_or(0);
        for (number, label) in [(owned as u64, "slots"), (me.open.len() as u64, "open slots"), (keys, "keys")] {
            if number > 0 {
                contents.push(format!("{number} {label}"));
            }
        }
        return Err(format!(
            "it has {}; {}",
            contents.join(", "),
            if facts.is_empty() { RESET } else { CHECK_ADDRESS }
        ));
    }
    let Some(keys) = facts.keys else { return Err("INFO does not report whether it holds keys".to_owned()) };
    // Only a primary must be empty. A replica may have synced its primary's keys during an earlier, interrupted join.
    if me.is_primary() && keys > 0 {
        return Err(format!("it holds {}; {CHECK_ADDRESS}", plural(keys, "key")));
    }
    Ok(())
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
    let reading = servers.client(&address).status_after_handshakes().await?;
    // The server may already know the members and the other new servers, because an earlier attempt introduced it.
    let known: BTreeSet<&NodeId> = nodes_of(topology).map(|(id, _)| id).collect();
    let newcomers = nodes_of(planned).map(|(id, _)| id.clone()).collect();
    let (found, _) = check_candidate(&address, &reading, &known, &newcomers)?;
    if found != *id {
        return Err(NodesError::Refused(format!(
            "{address} cannot join: it reports node ID {found}, but was added as {id}; remove it and add it again"
        )));
    }
    // `shard` is `None` if the server joins as a primary.
    let shard = planned.shards.iter().find(|shard| shard.replicas.iter().any(|replica| replica.id == *id));
    if let (None, Some(primary)) = (shard, reading.followed_primary()) {
        return Err(NodesError::Refused(format!(
            "{address} cannot join as a primary: it replicates node {primary}; add it with replica-of=, or {RESET}"
        )));
    }
    // Every primary must be reachable, so that it can learn of the new node.
    check_primaries(topology, survey)?;
    // Check the compatibility with one member of each product and version.
    let mut by_version = BTreeMap::new();
    for (id, Reading { facts, .. }) in members(topology, survey) {
        by_version.insert((&facts.server, &facts.version), survey.nodes[id].address.clone());
    }
    let mut peers: Vec<Address> = by_version.into_values().collect();
    if peers.is_empty() {
        // The first servers of a cluster must be compatible with each other.
        peers.extend(live_shards(planned).next().map(|shard| Address::from(&shard.primary)));
    }
    let primary = shard.map(|shard| Address::from(&shard.primary));
    // The outer error is a failed connection, and the inner one an incompatibility.
    let compatible = method::check_join(&servers.links, &address, &peers, primary.as_ref()).await;
    let compatible = compatible.map_err(|error| to_nodes_error(&error))?;
    compatible.map_err(|reason| NodesError::Refused(format!("{address} cannot join: {reason}")))?;
    Ok(Candidate { id: found, address, notes: Vec::new() })
}

/// What the members of a cluster know about a node that is not in its topology.
///
/// After a failed join, this tells the action how far the join has come. The variants are in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::redis) enum Standing {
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
        let candidate = check(self, topology, planned, &survey, node).await?;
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
    pub(in crate::redis) async fn find_standing(&self, topology: &Topology, node: &NodeId) -> Standing {
        let survey = survey(self, topology).await;
        // Without any reply, the join may have begun. `Unknown` would tell the caller that there is nothing to undo.
        if !topology.shards.is_empty() && survey.reports().next().is_none() {
            return Standing::Known;
        }
        let entries = members(topology, &survey).into_iter().filter_map(|(_, report)| report.entry(node));
        let standings = entries.map(|entry| if entry.has_slots() { Standing::OwnsSlots } else { Standing::Known });
        standings.max().unwrap_or(Standing::Unknown)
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
        let mut survey = survey(self, topology).await;
        Introduction { servers: self, guard, topology, planned, candidate }.run(&mut survey, replica_of).await
    }

    /// Copies the cluster's Lua function libraries (`FUNCTION DUMP`) to a new primary. Replicas get them through
    /// replication.
    pub(super) async fn copy_functions(
        &self,
        guard: &LeaseGuard,
        topology: &Topology,
        to: &Address,
    ) -> Result<(), NodesError> {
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
        // Without `min-replicas-to-write`, the primary got the functions when it joined.
        if facts.min_replicas == 0 {
            return Ok(());
        }
        let survey = self.survey_cluster(planned, Depth::Status).await;
        let replicas = planned.shards.iter().filter(|other| other.id == shard.id).flat_map(|shard| &shard.replicas);
        let linked = replicas.filter(|node| survey.report(&node.id).is_some_and(|at| at.facts.is_linked_replica()));
        if (linked.count() as u64) < facts.min_replicas {
            return Ok(());
        }
        // The primary counts a replica only after its first acknowledgement, up to a second later. Until then, its
        // diagnosis says that it refuses writes. After the timeout, the copy itself reports the error.
        while facts.diagnosis.is_some() && !timer.has_lasted(JOIN_TIMEOUT) {
            timer.pause().await;
            facts = self.client(&address).report(Depth::Status).await?.facts;
        }
        self.copy_functions(guard, planned, &address).await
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
    // The cluster counts as down if no recorded member replies, or if one reports `cluster_state:fail`.
    let is_down = |survey: &Survey| {
        let others = members(topology, survey);
        let mut others = others.iter().filter(|(id, _)| topology.nodes().any(|node| node.id == **id)).peekable();
        others.peek().is_none() || others.any(|(_, report)| report.facts.serves == Some(false))
    };
    if is_down(recent) {
        return Ok(());
    }
    let mut timer = PollTimer::start(POLL_INTERVAL);
    while servers.client(address).serves().await? == Some(false) {
        if timer.has_lasted(JOIN_TIMEOUT) {
            if is_down(&survey(servers, topology).await) {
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

/// Reads `CLUSTER NODES` and `INFO` from every node. `Depth::Full` would also read their settings and permissions.
async fn survey(servers: &Servers, topology: &Topology) -> Survey {
    servers.survey_cluster(topology, Depth::Views).await
}

#[cfg(test)]
mod tests {
    use slotkeeper_cluster_nodes::view;

    use super::*;

    const ME: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
    const OTHER: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";

    fn facts() -> NodeFacts {
        NodeFacts { cluster: Some(true), keys: Some(0), version: "7.0.15".to_owned(), ..NodeFacts::default() }
    }

    fn check(text: &str, facts: &NodeFacts, members: &[&str]) -> Result<bool, String> {
        check_together(text, facts, members, &[])
    }

    fn check_together(text: &str, facts: &NodeFacts, members: &[&str], newcomers: &[&str]) -> Result<bool, String> {
        let ids = |ids: &[&str]| ids.iter().map(|id| NodeId::new(id).unwrap()).collect::<BTreeSet<_>>();
        let (members, newcomers) = (ids(members), ids(newcomers));
        let reading = Reading::from(view(text.as_bytes(), None).unwrap()).with_facts(facts.clone());
        let result = check_candidate(&"10.0.0.9:7".parse().unwrap(), &reading, &members.iter().collect(), &newcomers);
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
            (&alone, NodeFacts { cluster: Some(false), ..facts() }, vec![], "not in cluster mode"),
            (
                &alone,
                NodeFacts { diagnosis: Some(Condition::Loading.because("40%")), ..facts() },
                vec![],
                "still loading",
            ),
            (&alone, NodeFacts { version: "3.2.12".to_owned(), ..facts() }, vec![], "3.2.12"),
            (&alone, NodeFacts { version: String::new(), ..facts() }, vec![], "version \"\""),
            (&alone, NodeFacts { keys: None, ..facts() }, vec![], "does not report whether it holds keys"),
            (&alone, facts(), vec![ME], "already in the cluster"),
            (&other, facts(), vec![], "of another cluster; restart it with an empty directory"),
            (&removed, facts(), vec![OTHER], "is not a member; restart it"),
            (&owns, facts(), vec![], "it has 10 slots; restart it"),
            (
                &owns,
                NodeFacts { keys: Some(3), ..facts() },
                vec![],
                "it has 10 slots, 3 keys; only an empty, unused server",
            ),
            (&alone, NodeFacts { keys: Some(3), ..facts() }, vec![], "it holds 3 keys"),
            (
                &other,
                NodeFacts { keys: Some(3), ..facts() },
                vec![],
                "of another cluster; only an empty, unused server",
            ),
        ] {
            let reason = check(text, &facts, &members).unwrap_err();
            assert!(reason.contains(expected) && reason.contains("10.0.0.9:7"), "{reason}");
            assert!(facts.keys == Some(0) || !reason.contains("RESET") && !reason.contains("FLUSH"), "{reason}");
        }
        let replica = format!(
            "{ME} 10.0.0.9:7@10007 myself,slave {OTHER} 0 0 0 connected\n{OTHER} 10.0.0.1:7@10007 master - 0 0 0 \
             connected\n"
        );
        assert_eq!(check(&replica, &NodeFacts { keys: Some(3), ..facts() }, &[OTHER]), Ok(true));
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
