//! Nodes of a live cluster come and go.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use reqwest::Method;
use serde_json::{Value, json};

use super::{CLUSTER, Stage, controller};
use crate::harness::eventually;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server, until};
use crate::test_support::{Flavor, test_on};

/// Removes a node by its id.
async fn remove(stage: &Stage, id: &str) -> crate::harness::Answer {
    let path = format!("{CLUSTER}/nodes/{id}");
    let found = stage.member.get(&path).await;
    let etag = found.headers["etag"].to_str().unwrap().to_owned();
    stage.member.request_with(Method::DELETE, &path, None, &[("if-match", &etag)]).await.unwrap()
}

fn knows(server: &Server, id: &str) -> bool {
    server.ask(&["CLUSTER", "NODES"]).text().contains(id)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_becomes_a_node_and_a_replica_and_is_forgotten_again() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 0).await;
    let shard = stage.cluster.servers[0].id();
    let primary = stage.cluster.add_server();
    let said = stage.member.cli_ok(&["node", "add", &stage.cluster.servers[primary].address().to_string()]);
    let id = stage.cluster.servers[primary].id();
    assert!(said.contains("4096 slots move"), "{said}");
    let node = stage.member.get(&format!("{CLUSTER}/nodes/{id}")).await.expect(200);
    assert_eq!(node["shard"], id, "the server's own id is the node's: {node}");
    for server in &stage.cluster.servers {
        assert!(knows(server, &id), "{}", server.address());
    }
    // A master calls the cluster down for two seconds after its start, and longer after it has joined: a plan would say so.
    let info = stage.cluster.servers[primary].ask(&["CLUSTER", "INFO"]).text();
    assert!(info.contains("cluster_state:ok"), "{info}");
    let replica = stage.cluster.add_server();
    let address = stage.cluster.servers[replica].address();
    let body = json!({"host": "127.0.0.1", "port": address.port(), "replica_of": shard});
    // A shard by the beginning of its name, as lists show it.
    let answer = stage.member.cli_ok(&["node", "add", &address.to_string(), "--replica-of", &shard[..8], "-o", "json"]);
    let answer: Value = serde_json::from_str(&answer).unwrap();
    let copy = stage.cluster.servers[replica].id();
    assert_eq!((&answer["node"]["id"], &answer["shard"]), (&json!(copy), &json!(shard)));
    for server in &stage.cluster.servers {
        let text = server.ask(&["CLUSTER", "NODES"]).text();
        let line = text.lines().find(|line| line.starts_with(&copy)).unwrap();
        assert!(line.contains(&format!("slave {shard}")), "{}: {line}", server.address());
    }
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
    let twice = stage.member.post(&format!("{CLUSTER}/nodes"), body).await.expect(409);
    assert_eq!(twice["code"], "exists", "{twice}");

    let removed = remove(&stage, &copy).await.expect(200);
    assert_eq!(removed["removed"], copy);
    // A slot on its way there would be closed without a word, with its keys out of reach.
    let (old, new) = (&stage.cluster.servers[0], &stage.cluster.servers[primary]);
    new.ask(&["CLUSTER", "SETSLOT", "5", "IMPORTING", &shard]);
    old.ask(&["CLUSTER", "SETSLOT", "5", "MIGRATING", &id]);
    for half_open in [new, old] {
        let open = remove(&stage, &id).await.expect(409);
        assert!(open["detail"].as_str().unwrap().contains("slot 5 is open"), "{open}");
        half_open.ask(&["CLUSTER", "SETSLOT", "5", "STABLE"]);
    }
    let removed = remove(&stage, &id).await.expect(200);
    assert_eq!(removed["removed"], id);
    for server in &stage.cluster.servers[..3] {
        assert!(!knows(server, &id) && !knows(server, &copy), "{}", server.address());
    }
    for server in &stage.cluster.servers[3..] {
        assert_eq!(server.ask(&["CLUSTER", "NODES"]).text().lines().count(), 1, "it knows nobody any more");
    }
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
    let owner = remove(&stage, &shard).await.expect(409);
    assert!(owner["detail"].as_str().unwrap().contains("5462 slots"), "{owner}");
    assert!(knows(&stage.cluster.servers[1], &shard), "nobody was told to forget it");

    // Somebody brings it back behind the controller's back, as another node: it is told, and may be added again.
    let back = &stage.cluster.servers[primary];
    assert_ne!(back.id(), id);
    stage.cluster.servers[0].ask(&["CLUSTER", "MEET", "127.0.0.1", &back.port.to_string(), &back.bus_port.to_string()]);
    eventually("it is told", || async {
        let (drift, new) = (stage.drift().await, back.id());
        drift.iter().any(|item| item["kind"] == "unknown-node" && item["node"] == new.as_str()).then_some(())
    })
    .await;
    stage.member.cli_ok(&["node", "add", &back.address().to_string(), "--no-propose"]);
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}

/// Whether every server has heard of every other one since, by what it prints.
fn all_heard_since(servers: &[Server], since_ms: u64) -> bool {
    let heard_ms = |line: &str| line.split(' ').nth(5).unwrap().parse::<u64>().unwrap();
    let heard = |line: &str| line.contains("myself") || heard_ms(line) > since_ms;
    servers.iter().all(|server| server.ask(&["CLUSTER", "NODES"]).text().lines().all(heard))
}

/// Redis from 7.2 on and Valkey tell each other whom they were told to forget, for a minute.
async fn a_server_that_was_removed_is_added_again_at_once_and_stays(flavor: Flavor) {
    let binary = flavor.binary();
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path(), 3, 0, &Options { binary, ..Options::default() });
    let mut stage = Stage { member: controller(folder.path(), "").await, cluster };
    stage.adopt(0).await;
    let added = stage.cluster.add_server();
    let address = stage.cluster.servers[added].address().to_string();
    let add = ["node", "add", &address, "--no-propose"];
    stage.member.cli_ok(&add);
    remove(&stage, &stage.cluster.servers[added].id()).await.expect(200);
    stage.member.cli_ok(&add);
    // Each asks another one every second.
    let later = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(3);
    let later_ms = u64::try_from(later.as_millis()).unwrap();
    eventually("each has heard of the ban", || async {
        all_heard_since(&stage.cluster.servers, later_ms).then_some(())
    })
    .await;
    let id = stage.cluster.servers[added].id();
    assert!(stage.cluster.servers.iter().all(|server| knows(server, &id)));
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}
test_on!(a_server_that_was_removed_is_added_again_at_once_and_stays: redis8, valkey);

#[tokio::test(flavor = "multi_thread")]
async fn a_server_that_cannot_join_is_refused_before_anybody_meets_it() {
    let folder = tempfile::tempdir().unwrap();
    let stage = Stage::new(folder.path(), 3, 0).await;
    let add = |address: std::net::SocketAddr, name: Option<&'static str>| {
        let stage = &stage;
        async move {
            let body = json!({"host": address.ip().to_string(), "port": address.port(), "name": name});
            stage.member.post(&format!("{CLUSTER}/nodes"), body).await
        }
    };
    let single = Options { more: vec!["--cluster-enabled".to_owned(), "no".to_owned()], ..Options::default() };
    let single = Server::start(folder.path(), &single);
    let full = Server::start(folder.path(), &Options::default());
    full.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    until("it serves", || match full.call(&["SET", "k", "v"]) {
        Ok(crate::redis::resp::Reply::Simple(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let other = Server::start(folder.path(), &Options::default());
    full.ask(&["CLUSTER", "MEET", "127.0.0.1", &other.port.to_string(), &other.bus_port.to_string()]);
    until("they know each other", || if knows(&other, &full.id()) { Ok(()) } else { Err("not yet".to_owned()) });
    for (server, words) in
        [(&single, "not in cluster mode"), (&full, "of another cluster"), (&other, "of another cluster")]
    {
        let refused = add(server.address(), None).await.expect(409);
        let detail = refused["detail"].as_str().unwrap();
        assert!(detail.contains(words) && detail.contains(&server.address().to_string()), "{refused}");
    }
    // It would follow the other one to where that goes, and bring its slots.
    drop(full);
    other.ask(&["CLUSTER", "RESET"]);
    let named = add(other.address(), Some("n-7")).await.expect(422);
    assert_eq!(named["field"], "name", "{named}");
    assert_eq!(stage.cluster.view(0).len(), 3, "nobody was met");
    let body = json!({"add": [{"host": "127.0.0.1", "port": other.port}]});
    let plan = stage.member.post(&format!("{CLUSTER}/plans"), body).await.expect(201);
    assert_eq!(plan["plan"]["summary"]["slots"], 4096);
    assert_eq!(stage.cluster.view(0).len(), 4, "a plan that adds a node makes it a member");
}

#[tokio::test(flavor = "multi_thread")]
async fn what_stopped_halfway_goes_on_and_the_dead_are_forgotten() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 0).await;
    // Met by an attempt that ended before the table had it, and made a replica.
    let added = stage.cluster.add_server();
    stage.cluster.meet_last();
    let (shard, id) = (stage.cluster.servers[1].id(), stage.cluster.servers[added].id());
    stage.cluster.servers[added].ask(&["CLUSTER", "REPLICATE", &shard]);
    let drift = stage.until_drift(&["unknown-node"]).await;
    assert_eq!(drift[0]["node"], id);
    let port = stage.cluster.servers[added].port;
    let body = json!({"host": "127.0.0.1", "port": port, "replica_of": shard});
    stage.member.post(&format!("{CLUSTER}/nodes"), body).await.expect(201);
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
    // One of them has forgotten it already, and it is dead.
    stage.cluster.servers[added].kill_9();
    stage.cluster.servers[0].ask(&["CLUSTER", "FORGET", &id]);
    let removed = remove(&stage, &id).await.expect(200);
    assert!(removed["notes"][0].as_str().unwrap().contains("was not reset"), "{removed}");
    for server in &stage.cluster.servers[..3] {
        assert!(!knows(server, &id), "{}", server.address());
    }
    // Somebody who cannot be told would bring a node back: nothing is done then.
    let other = stage.cluster.add_server();
    let address = stage.cluster.servers[other].address();
    let body = json!({"host": "127.0.0.1", "port": address.port(), "propose": false});
    stage.member.post(&format!("{CLUSTER}/nodes"), body).await.expect(201);
    let id = stage.cluster.servers[other].id();
    stage.cluster.servers[2].kill_9();
    let refused = remove(&stage, &id).await.expect(409);
    let dead = stage.cluster.servers[2].address().to_string();
    assert!(refused["detail"].as_str().unwrap().contains(&format!("{dead} could not forget")), "{refused}");
    assert!(knows(&stage.cluster.servers[0], &id));
    stage.cluster.servers[2].restart();
    stage.cluster.until_agreed();
    remove(&stage, &id).await.expect(200);
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn two_servers_that_an_attempt_has_met_before_the_table_had_them_are_added_by_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 0).await;
    let mut add = Vec::new();
    for _ in 0..2 {
        let added = stage.cluster.add_server();
        stage.cluster.meet_last();
        add.push(json!({"host": "127.0.0.1", "port": stage.cluster.servers[added].port}));
    }
    stage.until_drift(&["unknown-node", "unknown-node"]).await;
    let plan = stage.propose(json!({"add": add})).await;
    assert_eq!(plan["intent"]["add"].as_array().unwrap().len(), 2, "{}", plan["intent"]);
    assert_eq!(stage.until_drift(&[]).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_joins_while_a_replica_is_dead() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 1).await;
    let dead = stage.cluster.servers[3].id();
    stage.cluster.servers[3].kill_9();
    let new = stage.cluster.add_server();
    let address = stage.cluster.servers[new].address().to_string();
    stage.member.cli_ok(&["node", "add", &address, "--no-propose"]);
    // It hears of the dead one from the others, and never whose replica that was.
    eventually("the new one has it marked fail", || async {
        let text = stage.cluster.servers[new].ask(&["CLUSTER", "NODES"]).text();
        text.lines().any(|line| line.starts_with(&dead) && line.contains("slave,fail - ")).then_some(())
    })
    .await;
    let drift = stage.until_drift(&["unreachable"]).await;
    assert_eq!(drift[0]["node"], dead, "{drift:?}");
    let other_folder = tempfile::tempdir().unwrap();
    let other = controller(other_folder.path(), "").await;
    let adopted = other.post(&format!("{CLUSTER}/import"), json!({"seed": address})).await.expect(200);
    assert_eq!((&adopted["cluster"]["nodes"], &adopted["cluster"]["shards"]), (&json!(7), &json!(4)), "{adopted}");
    // A shard by the address of one of its nodes.
    let copy = stage.cluster.add_server();
    let (copy, primary) = (&stage.cluster.servers[copy], &stage.cluster.servers[1]);
    let (copied, by) = (primary.address().to_string(), copy.address().to_string());
    let said = stage.member.cli_ok(&["node", "add", &by, "--replica-of", &copied, "-o", "json"]);
    assert_eq!(serde_json::from_str::<Value>(&said).unwrap()["shard"], primary.id(), "{said}");
}

/// Made to meet the new one, it would join the two clusters.
#[tokio::test(flavor = "multi_thread")]
async fn a_stranger_at_the_address_of_a_dead_replica_meets_nobody() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 1).await;
    let friend = Server::start(folder.path(), &Options::default());
    let stranger = stage.cluster.servers.last_mut().unwrap();
    stranger.kill_9();
    std::fs::remove_file(stranger.folder.join("nodes.conf")).unwrap();
    stranger.restart();
    let (port, bus) = (friend.port.to_string(), friend.bus_port.to_string());
    stranger.ask(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    let (address, friend_id) = (stranger.address(), friend.id());
    until("the strangers know each other", || {
        let stranger = stage.cluster.servers.iter().find(|server| server.address() == address).unwrap();
        if knows(stranger, &friend_id) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let new = stage.cluster.add_server();
    stage.member.cli_ok(&["node", "add", &stage.cluster.servers[new].address().to_string(), "--no-propose"]);
    let id = stage.cluster.servers[new].id();
    assert!(knows(&stage.cluster.servers[0], &id));
    let text = stage.cluster.servers[new].ask(&["CLUSTER", "NODES"]).text();
    assert!(!text.contains(&friend_id) && !knows(&friend, &id), "{text}");
    // Nor can it be told to forget anybody in place of the dead one, which would bring the node back.
    let refused = remove(&stage, &id).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("another node answers there"), "{refused}");
    assert!(knows(&stage.cluster.servers[0], &id));
}

/// It has the id that the table knows: made to meet the new one, it would join the two clusters.
#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_went_to_another_cluster_meets_nobody_and_stays_there() {
    let folder = tempfile::tempdir().unwrap();
    let mut stage = Stage::new(folder.path(), 3, 1).await;
    let other = Server::start(folder.path(), &Options::default());
    other.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let (port, bus) = (other.port.to_string(), other.bus_port.to_string());
    // As redis-cli --cluster del-node and add-node do it.
    let (moved, members) = stage.cluster.servers.split_last().unwrap();
    let (moved_id, other_id) = (moved.id(), other.id());
    for server in members {
        server.ask(&["CLUSTER", "FORGET", &moved_id]);
    }
    moved.ask(&["CLUSTER", "RESET", "SOFT"]);
    moved.ask(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    until("it knows the other cluster", || {
        if knows(moved, &other_id) && knows(&other, &moved_id) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let moved = stage.cluster.servers.len() - 1;
    let new = stage.cluster.add_server();
    stage.member.cli_ok(&["node", "add", &stage.cluster.servers[new].address().to_string(), "--no-propose"]);
    let id = stage.cluster.servers[new].id();
    assert!(knows(&stage.cluster.servers[0], &id));
    for server in [&other, &stage.cluster.servers[moved]] {
        assert!(!knows(server, &id), "{}", server.address());
    }
    assert!(!knows(&stage.cluster.servers[new], &moved_id));
    let removed = remove(&stage, &moved_id).await.expect(200);
    assert!(removed["notes"][0].as_str().unwrap().contains("left as it is"), "{removed}");
    assert!(knows(&stage.cluster.servers[moved], &other_id), "it was not reset");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_servers_of_a_cluster_come_in_one_step_and_know_each_other() {
    let folder = tempfile::tempdir().unwrap();
    let member = controller(folder.path(), "").await;
    member.post("/v1/clusters", json!({"name": "new", "driver": "redis"})).await.expect(201);
    let servers: Vec<Server> = (0..3).map(|_| Server::start(folder.path(), &Options::default())).collect();
    let add = json!([
        {"host": "127.0.0.1", "port": servers[0].port, "shard": "one"},
        {"host": "127.0.0.1", "port": servers[1].port},
        {"host": "127.0.0.1", "port": servers[2].port, "replica_of": "one"},
    ]);
    let planned = member.post("/v1/clusters/new/plans", json!({"add": add})).await;
    assert!(planned.status.is_success(), "{}", planned.body);
    let ids: Vec<String> = servers.iter().map(Server::id).collect();
    for server in &servers {
        let text = server.ask(&["CLUSTER", "NODES"]).text();
        assert!(ids.iter().all(|id| text.contains(id)), "{text}");
        let copy = text.lines().find(|line| line.starts_with(&ids[2])).unwrap();
        assert!(copy.contains(&format!("slave {}", ids[0])), "{text}");
    }
}
