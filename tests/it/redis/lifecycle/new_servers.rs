//! What an abort or a rollback does to new servers, and how address changes are verified.

use serde_json::{Value, json};

use super::{CLUSTER, Fixture, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

fn known_nodes(server: &Server) -> usize {
    server.query(&["CLUSTER", "NODES"]).text().lines().count()
}

async fn assert_servers_left(fixture: &Fixture, servers: &[&Server]) {
    assert!(servers.iter().all(|server| known_nodes(server) == 1), "the servers were reset");
    assert_eq!(fixture.cluster.servers.iter().map(known_nodes).collect::<Vec<_>>(), [3; 3]);
    assert_eq!(fixture.topology().await["shards"].as_array().unwrap().len(), 3);
    fixture.wait_for_drift(&[]).await;
}

/// Starts a slow rollout that adds `nodes`, and returns its path once slots have moved.
async fn start_scale_out(fixture: &Fixture, nodes: Value) -> String {
    let plan = fixture.propose(json!({"add": nodes, "limits": {"slots_per_second": 16, "slots_per_move": 16}})).await;
    let path = fixture.start(&plan).await;
    let slots_done = || async { fixture.member.get(&path).await.expect(200)["progress"]["slots_done"].clone() };
    eventually("slots have moved", || async { (slots_done().await != 0).then_some(()) }).await;
    path
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_leave_during_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let [primary, replica] = [(); 2].map(|()| Server::start(dir.path(), &Options::default()));
    // With this default of Redis, the server becomes a replica when it loses its last slot.
    primary.query(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    let nodes = json!([
        {"host": "127.0.0.1", "port": primary.port},
        {"host": "127.0.0.1", "port": replica.port, "replica_of": primary.id()},
    ]);
    let path = start_scale_out(&fixture, nodes).await;
    fixture.member.post(&format!("{path}/rollback"), json!({})).await.expect(200);
    fixture.wait_for_state(&path, "rolled_back").await;
    assert_servers_left(&fixture, &[&primary, &replica]).await;
    assert_eq!(fixture.member.get(CLUSTER).await.expect(200)["nodes"], 3);
    // The same server can be added again at once.
    fixture.join(&primary).await;
}

fn list_replicas(fixture: &Fixture, primary: usize) -> Vec<u16> {
    let upstream = format!("master_port:{}\r", fixture.cluster.servers[primary].port);
    let follows = |server: &&Server| server.query(&["INFO", "replication"]).text().contains(&upstream);
    fixture.cluster.servers.iter().filter(follows).map(|server| server.port).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn spare_replica_returns_from_a_shard_that_is_rolled_back() {
    const HOME: usize = 0;
    const SPARE: usize = 3;
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let second = fixture.cluster.add_server();
    let servers = &fixture.cluster.servers;
    let add = format!("{},replica-of={}", servers[second].address(), servers[HOME].id());
    fixture.apply(&["plan", "create", "--add", &add]).await;
    let before = list_replicas(&fixture, HOME);

    // The slots come from another shard than that of the spare, which would follow the last of them back there.
    let new = Server::start(dir.path(), &Options::default());
    let plan = json!({
        "add": [{"host": "127.0.0.1", "port": new.port}],
        "move_slots": {"ranges": [[16000, 16383]], "to": new.address()},
        "limits": {"slots_per_second": 2, "slots_per_move": 2},
    });
    let path = fixture.start(&fixture.propose(plan).await).await;
    eventually("slots have moved", || async {
        fixture.member.get(&path).await.expect(200)["progress"]["slots_done"] != 0
    })
    .await;
    // Redis would do the same after some seconds, with whichever spare has the lower ID.
    servers[SPARE].query(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    servers[SPARE].query(&["CLUSTER", "REPLICATE", &new.id()]);
    eventually("the new primary has the spare", || async {
        new.query(&["CLUSTER", "NODES"]).text().contains(&format!("slave {}", new.id()))
    })
    .await;

    fixture.member.post(&format!("{path}/rollback"), json!({})).await.expect(200);
    fixture.wait_for_state(&path, "rolled_back").await;
    assert_eq!(list_replicas(&fixture, HOME), before);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollback_keeps_a_server_with_keys_until_it_is_empty_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let server = Server::start(dir.path(), &Options::default());
    let path = start_scale_out(&fixture, json!([{"host": "127.0.0.1", "port": server.port}])).await;
    fixture.member.post(&format!("{path}/pause"), json!({})).await.expect(200);
    // Strand the key "hello" of slot 866, which the plan does not move, on the new server.
    let source = &fixture.cluster.servers[0];
    source.query(&["SET", "hello", "world"]);
    server.query(&["CLUSTER", "SETSLOT", "866", "IMPORTING", &source.id()]);
    source.query(&["MIGRATE", "127.0.0.1", &server.port.to_string(), "hello", "0", "30000"]);
    server.query(&["CLUSTER", "SETSLOT", "866", "STABLE"]);

    fixture.member.post(&format!("{path}/rollback"), json!({})).await.expect(200);
    let is_refused = || async { fixture.member.get(&path).await.body["cause"].to_string().contains("it holds 1 key") };
    eventually("the removal is refused", || async { is_refused().await.then_some(()) }).await;
    assert_eq!(known_nodes(source), 4);
    fixture.member.kill_9();
    server.query(&["FLUSHALL"]);
    fixture.member.start();
    fixture.member.ready().await;
    fixture.wait_for_state(&path, "rolled_back").await;
    assert_servers_left(&fixture, &[&server]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_removes_a_replica_that_cannot_sync() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let (server, primary) = (Server::start(dir.path(), &Options::default()), &fixture.cluster.servers[0]);
    let added = cli_json(
        &fixture.member,
        &["plan", "create", "--add", &format!("{},replica-of={}", server.address(), primary.id())],
    );
    primary.query(&["CONFIG", "SET", "repl-diskless-sync", "yes", "repl-diskless-sync-delay", "3600"]);
    primary.query(&["CONFIG", "SET", "repl-diskless-sync-max-replicas", "0"]);
    let path = fixture.start(&added["plan"]).await;
    let is_replica = || server.query(&["CLUSTER", "NODES"]).text().contains("myself,slave");
    eventually("the server has met the cluster", || async { is_replica().then_some(()) }).await;
    fixture.wait_for_drift(&[]).await;
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    fixture.wait_for_state(&path, "aborted").await;
    assert_servers_left(&fixture, &[&server]).await;
    // The node has not joined, so its removal needs no plan.
    let removed = cli_json(&fixture.member, &["node", "remove", &server.address().to_string(), "--yes"]);
    assert_eq!(removed["plan"], Value::Null, "{removed}");
}

#[tokio::test(flavor = "multi_thread")]
async fn approved_plan_does_not_join_another_server_at_the_address() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let server = Server::start(dir.path(), &Options::default());
    let plan = cli_json(&fixture.member, &["plan", "create", "--add", &server.address().to_string()])["plan"].clone();
    fixture.approve(&plan).await;
    server.query(&["CLUSTER", "RESET", "HARD"]);
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    let refused = fixture.member.post(&path, json!({})).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains(&format!("it reports node ID {}", server.id())), "{refused}");
    assert_eq!(known_nodes(&server), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_changes_an_address_only_to_the_same_server() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    // The leader would otherwise correct the address before the operator does.
    let mut fixture = Fixture { member: controller(dir.path(), "[redis]\nobserve_interval = '1m'").await, cluster };
    fixture.import(0).await;
    let (id, port) = (fixture.cluster.servers[0].id(), fixture.cluster.servers[0].port.to_string());
    let mut impostor = Server::start(dir.path(), &Options::default());
    let (file, own_id) = (impostor.dir.join("nodes.conf"), impostor.id());
    impostor.kill_9();
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap().replace(&own_id, &id)).unwrap();
    impostor.restart();
    assert_eq!(impostor.id(), id);

    let other = fixture.cluster.servers.iter().find(|server| server.id() != id).unwrap().port.to_string();
    let refusal = fixture.member.cli(&["node", "set", &id, "--host", "localhost", "--port", &other]);
    assert!(String::from_utf8_lossy(&refusal.stderr).contains("is the same server as"), "{refusal:?}");

    fixture.member.cli_ok(&["node", "set", &id, "--port", "1"]);
    let token = cli_json(&fixture.member, &["token", "create", "ops", "--role", "operator"]);
    fixture.member.token = token["secret"].as_str().unwrap().to_owned();
    let set = |flag: &str, value: &str| fixture.member.cli(&["node", "set", &id, flag, value]).status.code();
    // A survey can time out on a loaded machine, and the change is then refused.
    eventually("the peers confirm the address", || async { (set("--port", &port) == Some(0)).then_some(()) }).await;
    assert_eq!(set("--port", &impostor.port.to_string()), Some(4));
    assert_eq!(set("--port", "1"), Some(4));
    eventually("the run id matches", || async { (set("--host", "localhost") == Some(0)).then_some(()) }).await;
}
