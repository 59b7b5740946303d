//! Servers leave again when their plan is discarded, and address changes are verified.

use serde_json::{Value, json};

use super::{CLUSTER, Fixture, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

/// Adds a server and returns the id of the plan.
fn add(fixture: &Fixture, server: &Server, flags: &[&str]) -> String {
    let added = cli_json(&fixture.member, &[&["node", "add", &server.address().to_string()], flags].concat());
    added["plan"]["id"].as_str().unwrap().to_owned()
}

fn known_nodes(server: &Server) -> usize {
    server.query(&["CLUSTER", "NODES"]).text().lines().count()
}

async fn leaving(fixture: &Fixture) -> Value {
    fixture.member.get(CLUSTER).await.expect(200)["leaving_nodes"].clone()
}

async fn assert_servers_leave(fixture: &Fixture, servers: &[&Server]) {
    eventually("the servers leave", || async { leaving(fixture).await.is_null().then_some(()) }).await;
    assert!(servers.iter().all(|server| known_nodes(server) == 1), "the servers were reset");
    assert_eq!(fixture.cluster.servers.iter().map(known_nodes).collect::<Vec<_>>(), [3; 3]);
    assert_eq!(fixture.topology().await["shards"].as_array().unwrap().len(), 3);
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_of_a_rejected_plan_leave_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let [primary, replica] = [(); 2].map(|()| Server::start(dir.path(), &Options::default()));
    fixture.member.cli_ok(&["plan", "withdraw", &add(&fixture, &primary, &[])]);
    // The same server can be added again at once.
    add(&fixture, &primary, &[]);
    let plan = add(&fixture, &replica, &["--replica-of", &primary.id()]);
    assert_eq!(known_nodes(&fixture.cluster.servers[0]), 5);
    fixture.member.cli_ok(&["plan", "reject", &plan]);
    assert_servers_leave(&fixture, &[&primary, &replica]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_does_not_stay_joined_if_its_plan_is_invalid() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let (server, peer) = (Server::start(dir.path(), &Options::default()), &fixture.cluster.servers[0]);
    let (path, id) = (format!("{CLUSTER}/plans"), server.id());
    let request = json!({"add": [{"host": "127.0.0.1", "port": server.port}], "limits": {"slots_per_second": 100}});
    let set_policy = |rate| fixture.member.cli_ok(&["cluster", "configure", "--slots-per-second", rate]);
    set_policy("10");
    fixture.member.post(&path, request.clone()).await.expect(422);
    assert_eq!((known_nodes(&server), server.id()), (1, id), "the server never joined");

    // A join waits for all handshakes, so an unanswered one delays it until the policy has changed.
    set_policy("100");
    peer.query(&["CONFIG", "SET", "cluster-node-timeout", "600000"]);
    peer.query(&["CLUSTER", "MEET", "127.0.0.1", "1", "1"]);
    let nodes = peer.query(&["CLUSTER", "NODES"]).text();
    let handshake = &nodes.lines().find(|line| line.contains("127.0.0.1:1@")).unwrap()[..40];
    let (response, ()) = tokio::join!(fixture.member.post(&path, request), async {
        eventually("the server joins", || async { (known_nodes(&server) > 1).then_some(()) }).await;
        set_policy("10");
        peer.query(&["CLUSTER", "FORGET", handshake]);
    });
    response.expect(422);
    assert_servers_leave(&fixture, &[&server]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_leaves_after_a_rollback() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let server = Server::start(dir.path(), &Options::default());
    // With this default of Redis, the server becomes a replica when it loses its last slot.
    server.query(&["CONFIG", "SET", "cluster-allow-replica-migration", "yes"]);
    let request = json!({"add": [{"host": "127.0.0.1", "port": server.port}], "limits": {"slots_per_second": 16, "slots_per_move": 16}});
    let plan = fixture.propose(request).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.member.post(&path, json!({})).await.expect(201);
    let rollout = || async { fixture.member.get(&path).await.expect(200) };
    eventually("slots have moved", || async { (rollout().await["progress"]["slots_done"] != 0).then_some(()) }).await;
    fixture.member.post(&format!("{path}/rollback"), json!({})).await.expect(200);
    eventually("the rollback ends", || async { (rollout().await["state"] == "rolled_back").then_some(()) }).await;
    assert_servers_leave(&fixture, &[&server]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn server_with_keys_stays_until_empty_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let server = Server::start(dir.path(), &Options::default());
    let plan = add(&fixture, &server, &[]);
    // Strand the key "hello" of slot 866 on the new server.
    let source = &fixture.cluster.servers[0];
    source.query(&["SET", "hello", "world"]);
    server.query(&["CLUSTER", "SETSLOT", "866", "IMPORTING", &source.id()]);
    source.query(&["MIGRATE", "127.0.0.1", &server.port.to_string(), "hello", "0", "30000"]);
    server.query(&["CLUSTER", "SETSLOT", "866", "STABLE"]);

    fixture.member.cli_ok(&["plan", "reject", &plan]);
    let is_refused = || async { fixture.member.log_text().contains("it holds 1 key;").then_some(()) };
    eventually("the removal is refused", is_refused).await;
    assert_eq!((leaving(&fixture).await, known_nodes(source)), (json!([server.address().to_string()]), 4));
    fixture.member.kill_9();
    server.query(&["FLUSHALL"]);
    fixture.member.start();
    fixture.member.ready().await;
    assert_servers_leave(&fixture, &[&server]).await;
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
