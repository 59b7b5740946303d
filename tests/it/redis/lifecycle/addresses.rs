//! Servers that restart at other addresses, and the addresses that servers announce to clients.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, TIMEOUT, free_port, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::plan_state::{has_succeeded, state_of};
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

/// One key per slot on average, so that every action moves some.
const KEYS: usize = 16_384;

/// Imports three filled primaries. The controller may connect to 127.0.0.0/24.
async fn setup(dir: &Path, flavor: Flavor, replicas: usize) -> Fixture {
    // Without failovers, no acknowledged write can be lost. Protected mode accepts only 127.0.0.1.
    let extra_args = ["--protected-mode", "no", "--cluster-replica-no-failover", "yes"].map(str::to_owned).into();
    let options = Options { binary: flavor.binary(), extra_args, ..Options::default() };
    let cluster = Cluster::start(dir, 3, replicas, &options);
    assert!(for_each_key(&cluster, |key| vec!["SET", key, key]).iter().all(|(_, reply)| reply == "OK"));
    let fixture = Fixture { member: controller(dir, "[redis]\nallow_networks = ['127.0.0.0/24']").await, cluster };
    fixture.import(0).await;
    fixture
}

/// Sends a command for every key to the primary that owns it. Returns each key with its reply.
fn for_each_key(cluster: &Cluster, command: impl Fn(&str) -> Vec<&str>) -> Vec<(String, String)> {
    let mut replies = Vec::new();
    for (index, line) in cluster.primaries() {
        let keys = (0..KEYS).map(|number| format!("key:{number}"));
        let keys: Vec<String> = keys.filter(|key| line.slots.contains(&slot_of(key.as_bytes()))).collect();
        let commands: Vec<Vec<&str>> = keys.iter().map(|key| command(key)).collect();
        let mut connection = cluster.servers[index].connect().unwrap();
        connection.send(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap();
        replies.extend(keys.into_iter().map(|key| (key, connection.receive().unwrap().text())));
    }
    assert_eq!(replies.len(), KEYS);
    replies
}

/// Stops all servers of `moves`, then starts each at the given IP address, port and bus port.
fn restart_at(fixture: &mut Fixture, moves: &[(usize, (Ipv4Addr, u16, u16))]) {
    for (index, _) in moves {
        let server = &mut fixture.cluster.servers[*index];
        if server.is_running() {
            server.kill_9();
        }
    }
    for (index, address) in moves {
        let server = &mut fixture.cluster.servers[*index];
        (server.ip, server.port, server.bus_port) = *address;
        server.restart();
    }
}

fn new_address(index: usize) -> (Ipv4Addr, u16, u16) {
    (Ipv4Addr::new(127, 0, 0, 20 + u8::try_from(index).unwrap()), free_port(), free_port())
}

fn address_of(fixture: &Fixture, index: usize) -> (Ipv4Addr, u16, u16) {
    let server = &fixture.cluster.servers[index];
    (server.ip, server.port, server.bus_port)
}

/// Returns the `host:port` that topology clients get for a node.
async fn published(fixture: &Fixture, id: &str) -> String {
    let topology = fixture.topology().await;
    let shards = topology["shards"].as_array().unwrap().iter();
    let mut nodes = shards.flat_map(|shard| shard["replicas"].as_array().unwrap().iter().chain([&shard["primary"]]));
    let node = nodes.find(|node| node["id"] == id).unwrap();
    format!("{}:{}", node["host"].as_str().unwrap(), node["port"])
}

async fn wait_for_address(fixture: &Fixture, server: &Server, address: &str) {
    let is_published = || async { (published(fixture, &server.id()).await == address).then_some(()) };
    eventually(&format!("{address} is published"), is_published).await;
}

async fn wait_until_followed(fixture: &Fixture) {
    for server in fixture.cluster.servers.iter().filter(|server| server.is_running()) {
        wait_for_address(fixture, server, &server.address().to_string()).await;
    }
}

async fn assert_healthy(fixture: &Fixture) {
    wait_until_followed(fixture).await;
    fixture.cluster.wait_for_agreement();
    fixture.wait_for_drift(&[]).await;
    for (key, value) in for_each_key(&fixture.cluster, |key| vec!["GET", key]) {
        assert_eq!(value, key);
    }
}

/// Starts to move `slots` slots to server 1, and waits until the controller stops in the middle of the first action.
/// Returns the URL path of the rollout, and the file whose removal lets the action continue.
async fn start_rollout(fixture: &mut Fixture, dir: &Path, flavor: Flavor, slots: u32) -> (String, PathBuf) {
    let (failpoint, hold) = (if flavor == Flavor::Redis7 { "after-migrate" } else { "after-ask" }, dir.join("hold"));
    fixture.member.kill_9();
    fixture.member.set_env("SLOTKEEPER_FAILPOINT", format!("{failpoint}:hold={}", hold.display()));
    fixture.member.start();
    fixture.member.ready().await;
    // Merged actions could move all slots at once.
    let policy = json!({"policy": {"max_transfer_bytes": 0}});
    fixture.member.request(reqwest::Method::PATCH, CLUSTER, Some(policy)).await.unwrap().expect(200);
    let request = json!({
        "reweight": {(fixture.cluster.servers[1].id()): 2},
        "rebalance": {"max_moves": slots},
        "limits": {"slots_per_move": 16, "moves_per_target": 1},
    });
    let plan = fixture.propose(request).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.member.post(&path, json!({})).await.expect(201);
    eventually("the first action is in progress", || async { hold.exists().then_some(()) }).await;
    (path, hold)
}

async fn wait_for_rollout(fixture: &Fixture, path: &str, condition: &str, is_met: impl Fn(&Value) -> bool) {
    eventually(condition, || async { is_met(&fixture.member.get(path).await.expect(200)).then_some(()) }).await;
}

async fn wait_for_state(fixture: &Fixture, path: &str, state: &str) {
    wait_for_rollout(fixture, path, state, |rollout| state_of(rollout) == state).await;
}

async fn repair(fixture: &Fixture, stale_nodes: usize) {
    let drift = fixture.wait_for_drift(&vec!["stale-address"; stale_nodes]).await;
    assert!(drift[0]["remedy"]["hint"].as_str().unwrap().contains("propose a repair"), "{drift:?}");
    fixture.execute(&fixture.propose(json!({"repair": true})).await).await;
}

test_on!(rollout_survives_restart_of_every_server_at_a_new_address: redis7, redis8; matrix: valkey);
/// The throttle only keeps the rollout running until the last restart.
async fn rollout_survives_restart_of_every_server_at_a_new_address(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), flavor, 1).await;
    let (path, hold) = start_rollout(&mut fixture, dir.path(), flavor, 1024).await;
    fixture.member.cli_ok(&["rollout", "throttle", "--slots-per-second", "4"]);
    for index in [1, 0, 2, 3, 4, 5] {
        restart_at(&mut fixture, &[(index, new_address(index))]);
        if index == 1 {
            std::fs::remove_file(&hold).unwrap();
        }
        wait_until_followed(&fixture).await;
        let done = fixture.member.get(&path).await.expect(200)["progress"]["slots_done"].clone();
        wait_for_rollout(&fixture, &path, "more slots move", |rollout| rollout["progress"]["slots_done"] != done).await;
    }
    fixture.member.cli_ok(&["rollout", "throttle", "--slots-per-second", "none"]);
    // Each step has its own deadline, because a loaded machine can take minutes for all of them.
    for slots in (0..1024).step_by(64) {
        let has_moved = |rollout: &Value| rollout["progress"]["slots_done"].as_u64().unwrap() > slots;
        wait_for_rollout(&fixture, &path, "more slots move", has_moved).await;
    }
    wait_for_rollout(&fixture, &path, "the rollout succeeds", has_succeeded).await;
    assert_healthy(&fixture).await;
    assert_eq!(fixture.cluster.primaries()[1].1.slots.len(), 5461 + 1024);
}

/// The held action has probed both nodes, and its next command would go to the wrong one.
#[tokio::test(flavor = "multi_thread")]
async fn source_and_target_swap_addresses_during_a_rollout() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let (path, hold) = start_rollout(&mut fixture, dir.path(), Flavor::Redis7, 64).await;
    let mut primaries = fixture.cluster.primaries().into_iter();
    let (source, _) = primaries.find(|(index, line)| *index != 1 && !line.open.is_empty()).unwrap();
    let moves = [(source, address_of(&fixture, 1)), (1, address_of(&fixture, source))];
    restart_at(&mut fixture, &moves);
    std::fs::remove_file(hold).unwrap();
    wait_for_rollout(&fixture, &path, "the rollout succeeds", has_succeeded).await;
    assert_healthy(&fixture).await;
    let target_commands = fixture.cluster.servers[1].query(&["INFO", "commandstats"]).text();
    assert!(!target_commands.contains("cmdstat_migrate:"), "{target_commands}");
}

#[tokio::test(flavor = "multi_thread")]
async fn node_takes_the_address_of_a_stopped_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let (stopped, vacated) = (fixture.cluster.servers[1].id(), fixture.cluster.servers[0].address());
    let moves = [(0, address_of(&fixture, 1))];
    fixture.cluster.servers[1].kill_9();
    fixture.cluster.skip_final_check("one server is stopped");
    restart_at(&mut fixture, &moves);
    wait_until_followed(&fixture).await;
    assert_eq!(published(&fixture, &stopped).await, vacated.to_string());
}

test_on!(repair_reconnects_nodes_after_all_addresses_change: redis7; matrix: redis8, valkey);
async fn repair_reconnects_nodes_after_all_addresses_change(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), flavor, 0).await;
    move_all_servers(&mut fixture);
    repair(&fixture, 3).await;
    assert_healthy(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn list_of_new_addresses_reconnects_the_nodes_after_a_review() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let moves: Vec<_> = (0..fixture.cluster.servers.len()).map(|index| (index, new_address(index))).collect();
    restart_at(&mut fixture, &moves);
    let nodes: Vec<_> = fixture.cluster.servers.iter().map(Server::address).collect();
    let plan = fixture.propose(json!({"desired": {"nodes": nodes}})).await;
    assert_eq!(plan["state"], "proposed");
    fixture.execute(&plan).await;
    assert_healthy(&fixture).await;
}

fn move_all_servers(fixture: &mut Fixture) {
    let moves: Vec<_> = (0..fixture.cluster.servers.len()).map(|index| (index, new_address(index))).collect();
    restart_at(fixture, &moves);
    let check = String::from_utf8(fixture.member.cli(&["check"]).stdout).unwrap();
    assert!(check.contains("--repair --add HOST:PORT"), "{check}");
    for server in &fixture.cluster.servers {
        let (host, port) = (server.ip.to_string(), server.port.to_string());
        fixture.member.cli_ok(&["node", "set", &server.id(), "--host", &host, "--port", &port]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn abort_ends_after_all_addresses_change() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let (path, hold) = start_rollout(&mut fixture, dir.path(), Flavor::Redis7, 64).await;
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    move_all_servers(&mut fixture);
    std::fs::remove_file(hold).unwrap();
    wait_for_state(&fixture, &path, "aborted").await;
    assert_healthy(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_does_not_reconnect_a_replica_to_an_emptied_primary() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 1).await;
    let (path, hold) = start_rollout(&mut fixture, dir.path(), Flavor::Redis7, 64).await;
    fixture.cluster.wait_for_replication(2);
    fixture.cluster.skip_final_check("the nodes stay disconnected");
    let keys = fixture.cluster.servers[5].query(&["DBSIZE"]).number();
    assert!(keys > 0);
    fixture.cluster.servers.iter_mut().for_each(Server::kill_9);
    std::fs::remove_dir_all(fixture.cluster.servers[2].dir.join("appendonlydir")).unwrap();
    move_all_servers(&mut fixture);
    std::fs::remove_file(hold).unwrap();
    let has_refused = || async { fixture.member.log_text().contains("that replica would delete any keys") };
    eventually("the leader refuses to reconnect the nodes", has_refused).await;
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    // The abort waits for the cluster to come up, which leaves too little of one timeout on a slow machine.
    tokio::time::sleep(TIMEOUT / 2).await;
    wait_for_state(&fixture, &path, "aborted").await;
    assert_eq!(fixture.cluster.servers[5].query(&["DBSIZE"]).number(), keys);
    let plan = fixture.propose(json!({"repair": true})).await;
    assert!(plan["required_acks"].as_array().unwrap().contains(&json!("replica-ahead")), "{plan}");
}

/// The bus ports are new, so no node reaches another and none can confirm an address.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_all_exchange_addresses_are_followed() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let next = |index: usize| (Ipv4Addr::LOCALHOST, fixture.cluster.servers[(index + 1) % 3].port, free_port());
    let moves = [0, 1, 2].map(|index| (index, next(index)));
    restart_at(&mut fixture, &moves);
    wait_until_followed(&fixture).await;
    repair(&fixture, 3).await;
    assert_healthy(&fixture).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn address_outside_the_allowed_networks_is_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = setup(dir.path(), Flavor::Redis7, 0).await;
    let (path, hold) = start_rollout(&mut fixture, dir.path(), Flavor::Redis7, 64).await;
    let recorded = fixture.cluster.servers[1].address().to_string();
    restart_at(&mut fixture, &[(1, (Ipv4Addr::new(127, 0, 1, 1), free_port(), free_port()))]);
    std::fs::remove_file(hold).unwrap();
    let names_address = |item: &Value| {
        item["remedy"]["hint"]
            .as_str()
            .is_some_and(|hint| hint.contains("allow_networks") && hint.contains("127.0.1.1"))
    };
    eventually("the hint names the address", || async { fixture.drift().await.into_iter().find(names_address) }).await;
    wait_for_state(&fixture, &path, "blocked").await;
    let commands = fixture.cluster.servers[1].query(&["INFO", "commandstats"]).text();
    assert!(!commands.contains("cmdstat_cluster"), "the controller queried the server: {commands}");
    assert_eq!(published(&fixture, &fixture.cluster.servers[1].id()).await, recorded);

    // The blocked rollout resumes without an operator.
    restart_at(&mut fixture, &[(1, new_address(1))]);
    wait_for_rollout(&fixture, &path, "the rollout succeeds", has_succeeded).await;
    assert_healthy(&fixture).await;
}

test_on!(clients_get_announced_host_names_and_ports: valkey; matrix: redis7, redis8);
/// The announced name does not resolve, so the controller must keep using the recorded address.
async fn clients_get_announced_host_names_and_ports(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = setup(dir.path(), flavor, 0).await;
    let server = &fixture.cluster.servers[0];
    let set = |name: &str, value: &str| server.query(&["CONFIG", "SET", name, value]);
    set("cluster-announce-hostname", "a.example.test");
    set("cluster-announce-port", "7");
    wait_for_address(&fixture, server, "127.0.0.1:7").await;
    let report = fixture.member.get(&format!("{CLUSTER}/drift")).await.expect(200);
    assert!(report["warnings"].as_array().unwrap().iter().any(|item| item["code"] == "server-settings"), "{report}");
    set("cluster-preferred-endpoint-type", "hostname");
    wait_for_address(&fixture, server, "a.example.test:7").await;
    let node = fixture.member.get(&format!("{CLUSTER}/nodes/{}", server.id())).await.expect(200);
    assert_eq!((&node["address"], &node["announced"]), (&json!(server.address()), &json!("a.example.test:7")));
    fixture.wait_for_drift(&[]).await;
    set("cluster-announce-port", "0");
    wait_for_address(&fixture, server, &format!("a.example.test:{}", server.port)).await;
    set("cluster-preferred-endpoint-type", "ip");
    if flavor == Flavor::Valkey {
        set("cluster-announce-client-ipv4", "127.0.0.9");
        set("cluster-announce-client-port", "9");
        wait_for_address(&fixture, server, "127.0.0.9:9").await;
        set("cluster-announce-client-ipv4", "");
        set("cluster-announce-client-port", "0");
    }
    assert_healthy(&fixture).await;
}
