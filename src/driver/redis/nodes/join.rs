//! A server becomes a member: it is looked at, met, and waited for until everybody knows it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use tokio::time::{Instant, sleep};

use super::super::method;
use super::ask::told;
use super::facts::KEYSPACE;
use super::members::{check_last_copy, is_itself, members, not_given_up};
use super::{Servers, TOGETHER, nodes_of};
use crate::domain::{Address, NodeId, Topology};
use crate::driver::nodes::{Answer, Candidate, Depth, Durability, Facts, Mandate, NodesError, Survey};
use crate::nodes_text::{Role, View};

/// How long nodes may take to come to know a new one, and its role.
const KNOWN_TIME: Duration = Duration::from_secs(20);
/// Pause between two looks.
const LOOK_EVERY: Duration = Duration::from_millis(100);
/// A meeting that came to nothing is asked for again after so long.
const MEET_AGAIN: Duration = Duration::from_secs(2);
/// Where the bus of a server is by default: that far above its port.
const BUS_OFFSET: u32 = 10_000;
/// The oldest servers that can be members.
const MAJOR_MIN: u32 = 4;

/// Whether a server can join a cluster, `together` with others that are to join in the same step.
pub(super) async fn inspect(
    servers: &Servers,
    topology: &Topology,
    address: &Address,
    together: &[Address],
) -> Result<Candidate, NodesError> {
    let server = servers.at(address);
    let (text, facts) = server.settled().await?;
    let view = server.view_of(&text)?;
    let members: BTreeSet<&NodeId> = nodes_of(topology).map(|(id, _)| id).collect();
    let mut newcomers = BTreeSet::new();
    if view.nodes.iter().any(|node| !node.myself && !members.contains(&node.id)) {
        // An attempt that did not come to its end may have left the others of its step known to this one.
        for other in together.iter().filter(|other| *other != address) {
            newcomers.extend(servers.at(other).view().await?.myself().map(|other| other.id.clone()));
        }
    }
    let (id, known) = fit(address, &view, &facts, &members, &newcomers)?;
    let bus_port = bus_port(&text).filter(|bus| u32::from(*bus) != u32::from(address.port) + BUS_OFFSET);
    let mut notes = remarks(address, &facts);
    if known {
        notes.push(format!("{address} knew the cluster already, from an attempt that did not come to its end"));
    }
    Ok(Candidate { id, address: address.clone(), bus_port, notes })
}

/// Whether what a server says of itself allows it to join the members, together with the newcomers: its id, and whether it
/// knows the members already.
fn fit(
    address: &Address,
    view: &View,
    facts: &Facts,
    members: &BTreeSet<&NodeId>,
    newcomers: &BTreeSet<NodeId>,
) -> Result<(NodeId, bool), NodesError> {
    let refused = |why: String| Err(NodesError::Refused(format!("{address} cannot join: {why}")));
    if !facts.cluster {
        return refused("it is not in cluster mode (cluster-enabled no)".to_owned());
    }
    if facts.loading {
        return Err(NodesError::Unavailable(format!("{address} is still loading its data")));
    }
    let major = facts.version.split('.').next().and_then(|major| major.parse::<u32>().ok());
    if major.is_none_or(|major| major < MAJOR_MIN) {
        return refused(format!("it runs version {:?}, and {MAJOR_MIN}.0 is the oldest that can", facts.version));
    }
    let Some(me) = view.myself() else { return refused("it does not say which node it is".to_owned()) };
    if members.contains(&me.id) {
        return refused(format!("it is node {} of the cluster already", me.id));
    }
    let others: Vec<&NodeId> = view.nodes.iter().filter(|node| !node.myself).map(|node| &node.id).collect();
    let expected = |node: &NodeId| members.contains(node) || newcomers.contains(node);
    let strangers: Vec<&NodeId> = others.iter().filter(|node| !expected(node)).copied().collect();
    if let Some(stranger) = strangers.first()
        && others.iter().any(|node| members.contains(*node))
    {
        let Address { host, port } = address;
        let forget: Vec<String> = strangers.iter().map(|id| format!("CLUSTER FORGET {id}")).collect();
        return refused(format!(
            "it knows this cluster, and also node {stranger}, which is not in it (any more): redis-cli -h {host} -p {port} {}, and ask again",
            forget.join(", and the same with ")
        ));
    }
    if let Some(stranger) = strangers.first() {
        return refused(format!("it knows node {stranger} of another cluster: CLUSTER RESET HARD there first"));
    }
    let owned: usize = me.ranges.iter().map(|range| range.count()).sum();
    if owned > 0 || !me.open.is_empty() {
        let mut has = Vec::new();
        for (number, what) in [(owned as u64, "slots"), (me.open.len() as u64, "open slots"), (facts.keys, "keys")] {
            if number > 0 {
                has.push(format!("{number} {what}"));
            }
        }
        return refused(format!("it has {}: empty it, then CLUSTER RESET HARD there", has.join(", ")));
    }
    if facts.unknown.contains(&KEYSPACE) {
        return refused("INFO does not report whether it holds keys".to_owned());
    }
    // A replica of a member holds its primary's keys: an attempt that did not come to its end left it so.
    if me.role == Role::Master && facts.keys > 0 {
        return refused(format!("it holds {} keys: FLUSHALL it first", facts.keys));
    }
    Ok((me.id.clone(), !others.is_empty()))
}

/// The bus port, as the server prints it of itself: `host:port@bus`.
fn bus_port(text: &[u8]) -> Option<u16> {
    let line = std::str::from_utf8(text).ok()?.lines().find(|line| line.contains("myself"))?;
    let digits = line.split(' ').nth(1)?.split('@').nth(1)?.split(',').next()?;
    digits.parse().ok().filter(|port| *port > 0)
}

fn remarks(address: &Address, facts: &Facts) -> Vec<String> {
    let mut notes = Vec::new();
    if facts.durability != Durability::Always {
        notes.push(format!("{address} is lossy on crash: {}", facts.durability.as_str()));
    }
    if facts.replica_migration == Some(true) {
        notes.push(format!(
            "{address} copies another shard by itself once empty: cluster-allow-replica-migration is on"
        ));
    }
    if !facts.denied.is_empty() {
        notes.push(format!("{address} does not allow the controller's user {}", facts.denied.join(", ")));
    }
    notes
}

/// Refuses a server that cannot work with the cluster's nodes. Runs before `CLUSTER MEET`, which is hard to undo.
async fn check_compatible(
    servers: &Servers,
    topology: &Topology,
    candidate: &Address,
    replica_of: Option<&NodeId>,
) -> Result<(), NodesError> {
    let survey = servers.survey_of(topology, Depth::Whole).await;
    let mut by_version = BTreeMap::new();
    for (id, Answer { facts, .. }) in members(topology, &survey) {
        by_version.insert((&facts.server, &facts.version), survey.nodes[id].address.clone());
    }
    let mut peers: Vec<Address> = by_version.into_values().collect();
    if peers.is_empty() {
        // An empty survey establishes nothing, so probe a primary and report its error.
        peers.extend(not_given_up(topology).next().map(|shard| Address::from(&shard.primary)));
    }
    let primary = replica_of.and_then(|id| survey.nodes.get(id)).map(|node| &node.address);
    let result = method::check_join(&servers.links, candidate, &peers, primary).await.map_err(|error| told(&error))?;
    result.map_err(|reason| NodesError::Refused(format!("{candidate} cannot join: {reason}")))
}

/// Makes a server a member, and a replica where that is asked for.
pub(super) async fn admit(
    servers: &Servers,
    mandate: &Mandate,
    topology: &Topology,
    candidate: &Candidate,
    replica_of: Option<&NodeId>,
) -> Result<(), NodesError> {
    check_compatible(servers, topology, &candidate.address, replica_of).await?;
    if replica_of.is_none() {
        let view = servers.at(&candidate.address).view().await?;
        if let Some(Role::ReplicaOf(master)) = view.myself().map(|me| &me.role) {
            let Address { host, port } = &candidate.address;
            return Err(NodesError::Refused(format!(
                "{host}:{port} copies node {master} since an attempt that did not come to its end: ask for that again (--replica-of), or redis-cli -h {host} -p {port} CLUSTER RESET HARD first"
            )));
        }
        // A replica gets them from its primary; nobody gives them to a new one.
        if let Some(shard) = not_given_up(topology).next()
            && let Some(functions) = servers.at(&Address::from(&shard.primary)).functions().await?
        {
            servers.at(&candidate.address).take_functions(mandate, &functions).await?;
        }
    }
    let (deadline, mut met) = (Instant::now() + KNOWN_TIME, Met::new());
    while let Some(Unknown { why, by }) = unknown_to(servers, topology, candidate).await? {
        if Instant::now() >= deadline {
            return Err(NodesError::Unavailable(format!(
                "{} is not known to all: {why}; ask again, or CLUSTER FORGET {} everywhere",
                candidate.address, candidate.id
            )));
        }
        // One of them first, and a primary says whether they can. Each would hear of it from the others, after a while that grows with
        // their number.
        let first = met.is_empty();
        let by: Vec<Address> = by.into_iter().take(if first { 1 } else { usize::MAX }).collect();
        let leads = |at: &Address| not_given_up(topology).any(|shard| Address::from(&shard.primary) == *at);
        let must = first && by.first().is_some_and(leads);
        let done = meet(servers, mandate, by, candidate, &mut met).await?;
        if must {
            done?;
        }
        sleep(LOOK_EVERY).await;
    }
    let Some(primary) = replica_of else { return Ok(()) };
    let deadline = Instant::now() + KNOWN_TIME;
    loop {
        let view = servers.at(&candidate.address).view().await?;
        let role = view.myself().map(|me| &me.role);
        if role == Some(&Role::ReplicaOf(primary.clone())) {
            let survey = survey(servers, topology).await;
            let role = Role::ReplicaOf(primary.clone());
            let is_told = |answer: &Answer| answer.view.node(&candidate.id).is_some_and(|seen| seen.role == role);
            let untold = members(topology, &survey).into_iter().filter(|(_, answer)| !is_told(answer));
            let untold: Vec<Address> = untold.map(|(id, _)| survey.nodes[id].address.clone()).collect();
            if untold.is_empty() {
                return Ok(());
            }
            // They would hear of it with its next sign of life, half a `cluster-node-timeout` later.
            drop(meet(servers, mandate, untold, candidate, &mut met).await?);
        } else {
            if role != Some(&Role::Master) {
                check_last_copy(&survey(servers, topology).await, &candidate.address, &view)?;
            }
            let replicate = ["CLUSTER", "REPLICATE", primary.as_str()];
            servers.at(&candidate.address).order(mandate, &replicate, "before-replicate").await?;
            met.clear();
        }
        if Instant::now() >= deadline {
            let why = format!("not every node sees {} as a replica of {primary} yet: ask again", candidate.address);
            return Err(NodesError::Unavailable(why));
        }
        sleep(LOOK_EVERY).await;
    }
}

/// A master that has just started or joined calls the cluster down for some seconds, and would answer clients so about the first slots
/// that it gets. Where others do as well, or there are none, that is not about the new one.
pub(super) async fn serve(servers: &Servers, topology: &Topology, candidates: &[Candidate]) -> Result<(), NodesError> {
    let deadline = Instant::now() + KNOWN_TIME;
    for Candidate { address, .. } in candidates {
        while servers.at(address).serves().await? == Some(false) {
            let survey = survey(servers, topology).await;
            let others = members(topology, &survey);
            if others.is_empty() || others.iter().any(|(_, answer)| answer.facts.serves == Some(false)) {
                return Ok(());
            }
            if Instant::now() >= deadline {
                return Err(NodesError::Unavailable(format!(
                    "{address} knows the cluster and calls it down, as no other node does: see CLUSTER INFO and the log there, and ask again"
                )));
            }
            sleep(LOOK_EVERY).await;
        }
    }
    Ok(())
}

async fn survey(servers: &Servers, topology: &Topology) -> Survey {
    servers.survey_of(topology, Depth::Views).await
}

/// What is missing until all know the candidate.
struct Unknown {
    /// A sentence.
    why: String,
    /// Who is to meet it: whoever does not know it, or whom it does not know well enough.
    by: Vec<Address>,
}

/// Who does not know the candidate, or whom it does not know. Primaries that are not given up must answer.
async fn unknown_to(
    servers: &Servers,
    topology: &Topology,
    candidate: &Candidate,
) -> Result<Option<Unknown>, NodesError> {
    let (survey, own) =
        futures::future::join(survey(servers, topology), async { servers.at(&candidate.address).view().await }).await;
    // A server that has just met the others prints replicas whose primaries it has not heard of: it is asked again.
    let own = match own {
        Ok(own) => own,
        Err(NodesError::Refused(why) | NodesError::Denied(why)) => return Ok(Some(Unknown { why, by: Vec::new() })),
        Err(error) => return Err(error),
    };
    let members = members(topology, &survey);
    for shard in not_given_up(topology) {
        let id = &shard.primary.id;
        let why = match survey.nodes.get(id).map(|node| &node.answer) {
            Some(Err(why)) => why.clone(),
            Some(Ok(answer)) if !is_itself(id, answer) => "another node answers there".to_owned(),
            Some(Ok(_)) if members.iter().all(|(member, _)| *member != id) => {
                "it does not know most of the other primaries: see cluster check".to_owned()
            }
            _ => continue,
        };
        let at = Address::from(&shard.primary);
        return Err(NodesError::Unavailable(format!("the primary of shard {} at {at}: {why}", shard.id)));
    }
    let is_member = |view: &View, node: &NodeId| {
        view.node(node).is_some_and(|seen| matches!(seen.role, Role::Master | Role::ReplicaOf(_)))
    };
    let is_strange =
        |(id, answer): &(&NodeId, &Answer)| !is_member(&answer.view, &candidate.id) || !is_member(&own, id);
    // Primaries first, as they are in the table.
    let primaries: BTreeSet<&NodeId> = not_given_up(topology).map(|shard| &shard.primary.id).collect();
    let mut strange: Vec<(&NodeId, &Answer)> = members.iter().copied().filter(is_strange).collect();
    strange.sort_by_key(|(id, _)| !primaries.contains(id));
    if let Some((id, _)) = strange.first() {
        let why = format!("it and {} do not know each other", survey.nodes[*id].address);
        let by = strange.iter().map(|(id, _)| survey.nodes[*id].address.clone()).collect();
        return Ok(Some(Unknown { why, by }));
    }
    // Nodes come to know each other before they know what each owns, and a plan wants to see them agree. Whoever meets it again tells it.
    let slots = |view: &View, id: &NodeId| view.node(id).map(|node| node.ranges.clone());
    let is_untold = |(id, answer): &(&NodeId, &Answer)| {
        let is_master = answer.view.node(id).is_some_and(|node| node.role == Role::Master);
        is_master && slots(&own, id) != slots(&answer.view, id)
    };
    let untold = members.iter().copied().filter(is_untold);
    let by: Vec<Address> = untold.map(|(id, _)| survey.nodes[id].address.clone()).collect();
    if let Some(at) = by.first() {
        return Ok(Some(Unknown { why: format!("it does not know the slots of {at}"), by }));
    }
    for (id, answer) in members {
        if let Some(node) = answer.view.nodes.iter().find(|node| node.role == Role::Handshake) {
            let why = format!("{} has node {} in handshake", survey.nodes[id].address, node.id);
            return Ok(Some(Unknown { why, by: Vec::new() }));
        }
    }
    Ok(None)
}

/// When servers met the candidate last.
type Met = BTreeMap<Address, Instant>;

/// Has servers meet the candidate that did not a moment ago, and tells whether they could. They take addresses only, no names: the one
/// at which it was looked at.
async fn meet(
    servers: &Servers,
    mandate: &Mandate,
    by: Vec<Address>,
    candidate: &Candidate,
    met: &mut Met,
) -> Result<Result<(), NodesError>, NodesError> {
    let waits = |at: &Address| met.get(at).is_none_or(|met| met.elapsed() >= MEET_AGAIN);
    let by: Vec<Address> = by.into_iter().filter(waits).collect();
    if by.is_empty() {
        return Ok(Ok(()));
    }
    met.extend(by.iter().map(|at| (at.clone(), Instant::now())));
    let Candidate { address, bus_port, .. } = candidate;
    let ip = servers.at(address).link().await?.ip().to_canonical();
    for at in &by {
        if servers.at(at).link().await.is_ok_and(|link| !finds(link.ip().to_canonical(), ip)) {
            return Err(NodesError::Refused(format!(
                "{address} is {ip} for the controller, and {at} would look for it on its own machine: give the address at which the others reach it"
            )));
        }
    }
    let (ip, port, bus) = (ip.to_string(), address.port.to_string(), bus_port.map(|bus| bus.to_string()));
    let mut words = vec!["CLUSTER", "MEET", &ip, &port];
    words.extend(bus.as_deref());
    let words = &words;
    let meets = by.into_iter().map(|at| async move { servers.at(&at).order(mandate, words, "before-meet").await });
    let answers: Vec<_> = stream::iter(meets).buffer_unordered(TOGETHER).collect().await;
    mandate.holds().await?;
    Ok(answers.into_iter().collect::<Result<Vec<_>, _>>().map(drop))
}

/// Whether a server that is reached at one address finds the other at the address that the controller has for it. A host's own name is
/// often one of loopback there.
const fn finds(server: IpAddr, other: IpAddr) -> bool {
    !other.is_loopback() || server.is_loopback()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nodes_text::view;

    const ME: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
    const OTHER: &str = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";

    fn facts() -> Facts {
        Facts { cluster: true, version: "7.0.15".to_owned(), ..Facts::default() }
    }

    fn verdict(text: &str, facts: &Facts, members: &[&str]) -> Result<bool, String> {
        verdict_together(text, facts, members, &[])
    }

    fn verdict_together(text: &str, facts: &Facts, members: &[&str], newcomers: &[&str]) -> Result<bool, String> {
        let ids = |ids: &[&str]| ids.iter().map(|id| NodeId::new(id).unwrap()).collect::<BTreeSet<_>>();
        let (members, newcomers) = (ids(members), ids(newcomers));
        let view = view(text.as_bytes(), None).unwrap();
        let fit = fit(&"10.0.0.9:7".parse().unwrap(), &view, facts, &members.iter().collect(), &newcomers);
        fit.map(|(_, known)| known).map_err(|error| error.to_string())
    }

    #[test]
    fn an_empty_server_that_knows_nobody_can_join() {
        let alone = format!("{ME} 10.0.0.9:7@10007 myself,master - 0 0 0 connected\n");
        let other = format!("{alone}{OTHER} 10.0.0.1:7@10007 master - 0 0 0 connected\n");
        assert_eq!(verdict(&alone, &facts(), &[OTHER]), Ok(false));
        assert_eq!(verdict(&other, &facts(), &[OTHER]), Ok(true), "an attempt before came half-way");
        let removed = format!("{other}{} 10.0.0.3:7@10007 master,fail - 0 0 0 disconnected\n", "c".repeat(40));
        let owns = alone.replace("connected", "connected 0-9");
        for (text, facts, members, words) in [
            (&alone, Facts { cluster: false, ..facts() }, vec![], "not in cluster mode"),
            (&alone, Facts { loading: true, ..facts() }, vec![], "still loading"),
            (&alone, Facts { version: "3.2.12".to_owned(), ..facts() }, vec![], "3.2.12"),
            (&alone, Facts { version: String::new(), ..facts() }, vec![], "version \"\""),
            (&alone, facts(), vec![ME], "of the cluster already"),
            (&other, facts(), vec![], "of another cluster: CLUSTER RESET HARD there first"),
            (&removed, facts(), vec![OTHER], "is not in it (any more): redis-cli -h 10.0.0.9 -p 7 CLUSTER FORGET cccc"),
            (&owns, facts(), vec![], "it has 10 slots: empty it"),
            (&owns, Facts { keys: 3, ..facts() }, vec![], "it has 10 slots, 3 keys: empty it"),
            (&alone, Facts { keys: 3, ..facts() }, vec![], "it holds 3 keys"),
        ] {
            let why = verdict(text, &facts, &members).unwrap_err();
            assert!(why.contains(words) && why.contains("10.0.0.9:7"), "{why}");
        }
        let copies = format!(
            "{ME} 10.0.0.9:7@10007 myself,slave {OTHER} 0 0 0 connected\n{OTHER} 10.0.0.1:7@10007 master - 0 0 0 connected\n"
        );
        assert_eq!(verdict(&copies, &Facts { keys: 3, ..facts() }, &[OTHER]), Ok(true));
    }

    #[test]
    fn servers_that_join_together_may_know_each_other_and_nobody_else() {
        let (second, third) = ("b".repeat(40), "c".repeat(40));
        let line = |id: &str| format!("{id} 10.0.0.2:7@10007 master - 0 0 0 connected\n");
        let alone = format!("{ME} 10.0.0.9:7@10007 myself,master - 0 0 0 connected\n");
        let met = alone.clone() + &line(OTHER) + &line(&second);
        let verdict = |text: &str, newcomers: &[&str]| verdict_together(text, &facts(), &[OTHER], newcomers);
        assert_eq!(verdict(&met, &[&second]), Ok(true));
        // The first ones of a cluster: there was no member to meet.
        let first = alone + &line(&second);
        assert_eq!(verdict(&first, &[&second]), Ok(true));
        for (text, newcomers, words) in [
            (met.clone(), vec![], "also node bbbb"),
            (met + &line(&third), vec![second.as_str()], "also node cccc"),
            (first.clone(), vec![], "of another cluster: CLUSTER RESET HARD there first"),
            (first + &line(&third), vec![second.as_str()], "knows node cccc"),
        ] {
            let why = verdict(&text, &newcomers).unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }

    #[test]
    fn a_loopback_address_is_found_from_the_same_machine_only() {
        for (server, other, found) in [
            ("10.0.0.1", "127.0.1.1", false),
            ("fd00::1", "::1", false),
            ("127.0.0.1", "127.0.1.1", true),
            ("127.0.0.1", "10.0.0.2", true),
            ("10.0.0.1", "10.0.0.2", true),
        ] {
            assert_eq!(finds(server.parse().unwrap(), other.parse().unwrap()), found, "{server} {other}");
        }
    }

    #[test]
    fn the_bus_port_is_that_of_the_server_itself() {
        let line = |address: &str| format!("x 1.1.1.1:1@2 master\n{ME} {address} myself,master - 0 0 0 connected");
        for (address, bus) in
            [("10.0.0.9:7@10007", Some(10007)), ("::1:7@99,name,shard-id=x", Some(99)), (":7@0", None), ("h:7", None)]
        {
            assert_eq!(bus_port(line(address).as_bytes()), bus, "{address}");
        }
    }
}
