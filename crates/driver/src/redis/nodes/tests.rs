//! Membership, removal and survey tests. The cluster has three primaries with one replica each and one empty primary.

use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use slotkeeper_cluster_nodes::{adopt, view};
use slotkeeper_core::domain::{
    Address, ClusterId, Host, KeyLayout, Node, NodeFacts, NodeId, NodeState, ShardState, Topology, TopologyShard,
    Version, Weight,
};
use tokio::time::{Instant, sleep};

use super::members::{check_last_copy, members};
use super::removable::{anticipate_gossip, check};
use super::survey::UNREACHABLE_CONCURRENCY;
use super::{CONCURRENCY, QUERY_TIMEOUT, Servers, nodes_of};
use crate::nodes::{Depth, NodeSurvey, NodesError, Survey};
use crate::reading::Reading;
use crate::redis::config::{Credentials, RedisSettings, Secret};
use crate::redis::conn::pool::ConnectionPool;

const HEALTHY: &str = include_str!("../../../../../tests/fixtures/redis/01-3m3r.nodes.txt");
/// A replica of the primary of slots 0-5460.
const REPLICA: &str = "58f6a492148a6f0d4cd4f1d33908e7e44750ffd6";
const EMPTY: &str = "eeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeeee";
const OTHER: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

/// Returns the cluster's `CLUSTER NODES` output with extra lines appended.
fn text(more: &str) -> String {
    let healthy = HEALTHY.replace("myself,", "");
    format!("{}\n{EMPTY} 127.0.0.1:21003@31003 master - 0 0 4 connected\n{more}", healthy.trim_end())
}

fn topology() -> Topology {
    let imported = adopt(text("").as_bytes(), None).unwrap();
    let node = |id: &NodeId| -> Node { imported.nodes.iter().find(|node| node.id == *id).unwrap().clone() };
    let shards = imported.shards.iter().map(|shard| TopologyShard {
        id: shard.id.clone(),
        weight: Weight::ONE,
        state: ShardState::Active,
        primary: node(&shard.primary),
        replicas: shard.replicas.iter().map(node).collect(),
    });
    Topology {
        cluster_id: ClusterId::new("c").unwrap(),
        version: "1.1".parse::<Version>().unwrap(),
        shards: shards.collect(),
        table: imported.table.clone(),
        moving: Vec::new(),
        releasing: Vec::new(),
        keys: KeyLayout::default(),
    }
}

/// Marks the line of node `id` as `myself`.
fn printed_by(id: &str, text: &str) -> String {
    let lines = text.lines().map(|line| {
        if line.starts_with(id) {
            line.replacen(" master ", " myself,master ", 1).replacen(" slave ", " myself,slave ", 1)
        } else {
            line.to_owned()
        }
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Builds a survey in which the node with the ID `one` replies to `CLUSTER NODES` with `own`, and all others with
/// `text`.
fn survey(topology: &Topology, text: &str, (one, own): (&str, &str)) -> Survey {
    let nodes = nodes_of(topology).map(|(id, address)| {
        let text = if id.as_str() == one { own.to_owned() } else { printed_by(id.as_str(), text) };
        let facts = NodeFacts { keys: Some(0), ..NodeFacts::default() };
        let report = Ok(Reading::from(view(text.as_bytes(), None).unwrap()).with_facts(facts));
        (id.clone(), NodeSurvey { address, report })
    });
    Survey { nodes: nodes.collect() }
}

/// Returns the `CLUSTER NODES` output of a server that has joined another cluster.
fn foreign_view(id: &str) -> String {
    format!(
        "{id} 127.0.0.1:21010@31010 myself,master - 0 0 0 connected\n{} 127.0.0.1:9@10 master - 0 0 9 connected \
         0-16383\n",
        "d".repeat(40)
    )
}

/// Returns whether the node with the ID `one` counts as a cluster member if its `CLUSTER NODES` output is `own`, and
/// the total number of members.
fn is_member(topology: &Topology, one: &str, own: &str) -> (bool, usize) {
    let survey = survey(topology, &text(""), (one, own));
    let members = members(topology, &survey);
    (members.iter().any(|(id, _)| id.as_str() == one), members.len())
}

#[test]
fn node_that_joined_another_cluster_is_not_a_member() {
    let topology = topology();
    assert_eq!(is_member(&topology, REPLICA, &printed_by(REPLICA, &text(""))), (true, 7));
    let alone = format!("{REPLICA} 127.0.0.1:21010@31010 myself,master - 0 0 0 connected\n");
    for own in [foreign_view(REPLICA), foreign_view(OTHER), alone] {
        assert_eq!(is_member(&topology, REPLICA, &own), (false, 6), "{own}");
    }
}

#[test]
fn membership_is_determined_when_primaries_are_lost() {
    let mut topology = topology();
    let alone = format!("{EMPTY} 127.0.0.1:21003@31003 myself,master - 0 0 0 connected\n");
    assert_eq!(is_member(&topology, EMPTY, &alone), (false, 6));
    for shard in &mut topology.shards {
        if shard.primary.id.as_str() != EMPTY {
            shard.primary.state = NodeState::Lost;
        }
    }
    // A node that knows no other node is a member if it is the first one added after all others were lost.
    assert_eq!(is_member(&topology, EMPTY, &alone), (true, 7));
    assert_eq!(is_member(&topology, REPLICA, &foreign_view(REPLICA)), (false, 6));
    for shard in &mut topology.shards {
        shard.primary.state = NodeState::Lost;
    }
    assert_eq!(is_member(&topology, REPLICA, &foreign_view(REPLICA)), (false, 6));
}

/// Checks whether node `id` can be removed. The lines in `more` are appended to every node's `CLUSTER NODES` output.
/// `one` holds a node ID and the output that this node returns instead.
fn may_leave(id: &str, more: &str, one: (&str, &str)) -> Result<(), NodesError> {
    let (topology, id) = (topology(), NodeId::new(id).unwrap());
    check(&topology, &survey(&topology, &text(more), one), &id)
}

#[test]
fn failed_unknown_replica_does_not_block_removal() {
    let replica = |fields: &str| format!("{OTHER} {fields} {EMPTY} 0 0 4 disconnected\n");
    for gone in ["127.0.0.1:9@10 slave,fail", ":0@0 slave,noaddr"] {
        assert_eq!(may_leave(EMPTY, &replica(gone), ("", "")), Ok(()), "{gone}");
    }
    let refused = may_leave(EMPTY, &replica("127.0.0.1:9@10 slave"), ("", ""));
    assert!(matches!(&refused, Err(NodesError::Refused(reason)) if reason.contains("still replicates")), "{refused:?}");
}

#[test]
fn removal_is_planned_by_the_role_that_a_replica_reports_itself() {
    let (topology, id) = (topology(), NodeId::new(EMPTY).unwrap());
    let current = text("");
    let line = current.lines().find(|line| line.starts_with(REPLICA)).unwrap();
    let primary = line.split(' ').nth(3).unwrap();
    let chained = current.replace(line, &line.replace(primary, EMPTY));

    let has_left = survey(&topology, &chained, (REPLICA, &printed_by(REPLICA, &current)));
    assert!(!super::removable::list_lagging(&has_left, &id).is_empty(), "the removal itself waits for the other nodes");
    assert_eq!(check(&topology, &anticipate_gossip(&has_left, None), &id), Ok(()));

    let has_arrived = survey(&topology, &current, (REPLICA, &printed_by(REPLICA, &chained)));
    assert!(check(&topology, &anticipate_gossip(&has_arrived, None), &id).is_err());
}

/// Valkey 8 leaves stale `MIGRATING` flags on replicas. They must not block a removal, because a repair clears such
/// flags only on primaries.
#[test]
fn open_slot_on_a_replica_does_not_block_removal() {
    let flag = |line: &str| if line.contains("myself,") { format!("{line} [5->-{EMPTY}]") } else { line.to_owned() };
    let replica = printed_by(REPLICA, &text("")).lines().map(flag).collect::<Vec<_>>().join("\n");
    for leaving in [REPLICA, EMPTY] {
        assert_eq!(may_leave(leaving, "", (REPLICA, &replica)), Ok(()), "{leaving}");
    }
}

#[test]
fn last_copy_of_slots_cannot_be_removed() {
    const LOST: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";
    let mut topology = topology();
    for shard in topology.shards.iter_mut().filter(|shard| shard.primary.id.as_str() == LOST) {
        shard.primary.state = NodeState::Lost;
    }
    // The empty primary has automatically become a replica of the lost node.
    let emptied = format!("{EMPTY} 127.0.0.1:21003@31003");
    let owned = text("").replace(&format!("{emptied} master -"), &format!("{emptied} slave {LOST}"));
    let taken_over = owned.replace(" 0-5460", "").replace(" 5461-10922", " 0-10922");
    let check_removal = |id: &str, text: &str, reachable: bool| {
        let (id, lost) = (NodeId::new(id).unwrap(), NodeId::new(LOST).unwrap());
        let mut survey = survey(&topology, text, ("", ""));
        if !reachable {
            survey.nodes.get_mut(&lost).unwrap().report = Err(NodesError::Unavailable("connection refused".to_owned()));
        }
        check(&topology, &survey, &id)
    };
    for id in [REPLICA, EMPTY] {
        let refused = check_removal(id, &owned, false);
        let is_expected = |reason: &str| reason.contains("may have the last copy of 5461 slots");
        assert!(matches!(&refused, Err(NodesError::Refused(reason)) if is_expected(reason)), "{refused:?}");
        assert_eq!(check_removal(id, &owned, true), Ok(()), "the primary is running");
        assert_eq!(check_removal(id, &taken_over, false), Ok(()));
    }
}

#[test]
fn foreign_server_at_a_member_address_blocks_removal() {
    let refused = may_leave(EMPTY, "", (REPLICA, &foreign_view(OTHER)));
    let is_expected =
        |reason: &str| reason.contains("127.0.0.1:21010 could not forget") && reason.contains("another node is at");
    assert!(matches!(&refused, Err(NodesError::Unavailable(reason)) if is_expected(reason)), "{refused:?}");
    // Slots that a node owns in another cluster do not block its removal from this one.
    let owns_all = format!("{REPLICA} 127.0.0.1:21010@31010 myself,master - 0 0 9 connected 0-16383\n");
    assert_eq!(may_leave(REPLICA, "", (REPLICA, &owns_all)), Ok(()));
}

/// A node can be reset but still in the topology if its own removal is in progress or was interrupted.
#[test]
fn reset_node_does_not_block_other_removals() {
    let alone = format!("{OTHER} 127.0.0.1:21010@31010 myself,master - 0 0 0 connected\n");
    assert_eq!(may_leave(EMPTY, "", (REPLICA, &alone)), Ok(()));
}

/// The replica's primary is missing from the topology, as happens if an operator adds it directly with `CLUSTER MEET`.
#[test]
fn health_of_an_unknown_primary_comes_from_its_replica() {
    let (topology, emptied) = (topology(), format!("{EMPTY} 127.0.0.1:21003@31003"));
    let address: Address = "127.0.0.1:21003".parse().unwrap();
    let others = text("").replace(" 0-5460", "");
    let others = others.replace(&format!("{emptied} master -"), &format!("{emptied} slave {OTHER}"));
    let check_with = |flags: &str, link: &str| {
        let printed = format!("{others}{OTHER} 127.0.0.1:9@10 {flags} - 0 0 9 {link} 0-5460\n");
        let replica = view(printed_by(EMPTY, &printed).as_bytes(), None).unwrap();
        check_last_copy(&survey(&topology, &text(""), ("", "")), &address, &replica.into())
    };
    assert_eq!(check_with("master", "connected"), Ok(()));
    for (flags, link) in [("master,fail", "disconnected"), ("master", "disconnected"), ("master,fail?", "connected")] {
        let refused = check_with(flags, link);
        assert!(matches!(&refused, Err(NodesError::Refused(reason)) if reason.contains("5461 slots")), "{refused:?}");
    }
}

/// Creates a cluster of servers that accept connections but never reply.
fn unresponsive_cluster(servers: usize) -> (Vec<TcpListener>, Topology) {
    let listeners: Vec<TcpListener> = (0..servers).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let mut topology = topology();
    let shard = topology.shards.remove(0);
    topology.shards = (0..)
        .zip(&listeners)
        .map(|(number, server)| {
            let (host, port) = (Host::new("127.0.0.1").unwrap(), server.local_addr().unwrap().port());
            let id = NodeId::new(&format!("{number:040}")).unwrap();
            let primary = Node { id, host, port, ..shard.primary.clone() };
            TopologyShard { primary, replicas: Vec::new(), ..shard.clone() }
        })
        .collect();
    (listeners, topology)
}

/// Times two consecutive surveys of an unresponsive cluster.
async fn time_two_surveys(servers: usize) -> [Duration; 2] {
    let (listeners, topology) = unresponsive_cluster(servers);
    let servers = Servers::new(Arc::new(ConnectionPool::new(RedisSettings::default())));
    let mut durations = [Duration::ZERO; 2];
    for duration in &mut durations {
        let start = Instant::now();
        let survey = servers.survey_cluster(&topology, Depth::Views).await;
        *duration = start.elapsed();
        assert_eq!(survey.unreachable().len(), listeners.len());
    }
    durations
}

/// A duration that is longer than one survey timeout and shorter than two consecutive ones.
const ROUND_LIMIT: Duration = Duration::from_secs(2);

#[tokio::test(start_paused = true)]
async fn unreachable_nodes_get_more_concurrency_next_survey() {
    let durations = time_two_surveys(CONCURRENCY + 1).await;
    assert!(durations[0] > ROUND_LIMIT && durations[1] < ROUND_LIMIT, "{durations:?}");
}

/// The limit bounds memory use: all unreachable nodes may recover at once, and each then replies with one line per
/// node.
#[tokio::test(start_paused = true)]
async fn concurrency_for_unreachable_nodes_is_bounded() {
    let durations = time_two_surveys(UNREACHABLE_CONCURRENCY + 1).await;
    assert!(durations[1] > ROUND_LIMIT, "{durations:?}");
}

/// Two surveys share one connection, which the first closes when it times out. Both must report the server as
/// unresponsive.
#[tokio::test]
async fn hung_server_is_reported_as_unresponsive() {
    let credentials = Some(Credentials { username: None, password: Secret::new("canary") });
    for settings in [RedisSettings::default(), RedisSettings { credentials, ..RedisSettings::default() }] {
        let (_listeners, topology) = unresponsive_cluster(1);
        let servers = Servers::new(Arc::new(ConnectionPool::new(settings)));
        let later = async {
            sleep(QUERY_TIMEOUT / 2).await;
            servers.survey_cluster(&topology, Depth::Views).await
        };
        let (first, second) = join(servers.survey_cluster(&topology, Depth::Views), later).await;
        for (_, node) in [first, second].into_iter().flat_map(|survey| survey.nodes) {
            let error = node.report.unwrap_err();
            assert!(matches!(&error, NodesError::Unresponsive(text) if !text.contains("Redis server")), "{error:?}");
        }
    }
}
