//! Checks that a server, the *candidate*, is empty, unused and compatible, so that it can join a cluster.
//!
//! [`inspect`] runs when a user asks to add the server. [`check`] runs for the checks of the plan, and once more before
//! the join.

use std::collections::{BTreeMap, BTreeSet};

use slotkeeper_cluster_nodes::NodeEntry;
use slotkeeper_core::domain::{Address, Condition, NodeFacts, NodeId, Topology, plural};

use super::client::to_nodes_error;
use super::introduction::check_primaries;
use super::members::{address_of, live_shards, members};
use super::{Servers, announced_port, nodes_of};
use crate::nodes::{Candidate, Depth, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::method;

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
    let (id, has_peers) = check_candidate(address, &reading, &members, &newcomers)?;
    announced_port::check(servers, address, &reading).await?;
    let facts = &reading.facts;
    let mut notes = compare_with_cluster(servers, topology, address, facts).await;
    if !facts.denied_commands().is_empty() {
        notes.push(format!("the controller's user may not run {} on {address}", facts.denied_commands().join(", ")));
    }
    if has_peers {
        notes.push(format!("{address} already knows the cluster"));
    }
    Ok(Candidate { id, address: address.clone(), notes })
}

/// Checks that node `id` can join now. `topology` is the cluster without it, and `survey` is a full survey of that.
/// `planned` also has the node, and any others that the plan adds.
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
            "{address} cannot join: it reports node ID {found}, but was added as {id}; abort, and repeat the request"
        )));
    }
    announced_port::check(servers, &address, &reading).await?;
    let replica_of = planned.shards.iter().find(|shard| shard.replicas.iter().any(|replica| replica.id == *id));
    let joins_as_primary = replica_of.is_none();
    if joins_as_primary && let Some(primary) = reading.followed_primary() {
        return Err(NodesError::Refused(format!(
            "{address} cannot join as a primary: it replicates node {primary}; add it with replica-of=, or {RESET}"
        )));
    }
    // Every primary must be reachable, so that it can learn of the new node.
    check_primaries(topology, survey)?;
    let peers = list_one_per_version(topology, planned, survey);
    let primary = replica_of.map(|shard| Address::from(&shard.primary));
    check_compatible(servers, &address, &peers, primary.as_ref()).await?;
    Ok(Candidate { id: found, address, notes: Vec::new() })
}

/// Like [`check`], for a server that a repair takes back. It may have keys, and its primary may be gone.
pub(super) async fn check_returning(
    servers: &Servers,
    topology: &Topology,
    planned: &Topology,
    survey: &Survey,
    id: &NodeId,
) -> Result<(), NodesError> {
    let address = address_of(planned, id)?;
    let reading = servers.client(&address).read().await?;
    announced_port::check(servers, &address, &reading).await?;
    let running = members(topology, survey);
    if running.is_empty() {
        return Ok(());
    }
    let shard = planned.shards.iter().find(|shard| shard.replicas.iter().any(|replica| replica.id == *id));
    let primary = shard.map(|shard| &shard.primary).filter(|primary| running.iter().any(|(id, _)| **id == primary.id));
    let peers = list_one_per_version(topology, planned, survey);
    check_compatible(servers, &address, &peers, primary.map(Address::from).as_ref()).await
}

async fn check_compatible(
    servers: &Servers,
    address: &Address,
    peers: &[Address],
    primary: Option<&Address>,
) -> Result<(), NodesError> {
    // The outer error is a failed connection, and the inner one an incompatibility.
    let compatible = method::check_join(&servers.links, address, peers, primary).await;
    let compatible = compatible.map_err(|error| to_nodes_error(&error))?;
    compatible.map_err(|reason| NodesError::Refused(format!("{address} cannot join: {reason}")))
}

/// Returns one member of each product and version, with which the candidate must be compatible.
fn list_one_per_version(topology: &Topology, planned: &Topology, survey: &Survey) -> Vec<Address> {
    let mut by_version = BTreeMap::new();
    for (id, Reading { facts, .. }) in members(topology, survey) {
        by_version.insert((&facts.server, &facts.version), survey.nodes[id].address.clone());
    }
    let mut peers: Vec<Address> = by_version.into_values().collect();
    if peers.is_empty() {
        // The first servers of a cluster must be compatible with each other.
        peers.extend(live_shards(planned).next().map(|shard| Address::from(&shard.primary)));
    }
    peers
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
