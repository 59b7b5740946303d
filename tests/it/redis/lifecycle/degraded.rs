//! Adopting and repairing broken clusters with only the commands that slotkeeper prints.

use std::path::Path;
use std::process::{Command, Stdio};

use serde_json::json;
use slotkeeper_test_support::{Flavor, free_port, test_on, until};

use super::{CLUSTER, Fixture, controller};
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::resp::Reply;
use crate::redis::server::{Options, Server};
use crate::support::harness::{Member, eventually};

fn options(flavor: Flavor) -> Options {
    Options { binary: flavor.binary(), durable: false, ..Options::default() }
}

async fn start(dir: &Path, flavor: Flavor, primaries: usize, replicas: usize) -> Fixture {
    Fixture { cluster: Cluster::start(dir, primaries, replicas, &options(flavor)), member: controller(dir, "").await }
}

/// Starts three primaries, of which the last owns only ten slots, so that reassigning them is quick.
async fn start_with_small_shard(dir: &Path, flavor: Flavor) -> Fixture {
    let mut fixture = start(dir, flavor, 2, 0).await;
    fixture.cluster.add_server();
    fixture.cluster.meet_last();
    let small = &fixture.cluster.servers[2];
    // The new server has the highest config epoch, so its claim wins.
    for slot in 0..10 {
        small.query(&["CLUSTER", "SETSLOT", &slot.to_string(), "NODE", &small.id()]);
    }
    fixture.cluster.wait_for_agreement();
    fixture
}

fn import(member: &Member, seed: &Server) -> String {
    member.cli_ok(&["cluster", "adopt", "--seed", &seed.address().to_string()])
}

fn check_output(member: &Member) -> String {
    String::from_utf8(member.cli(&["check"]).stdout).unwrap()
}

/// Runs the first complete command in a hint or `Next:` line of `output`, and returns its output.
fn run_printed(member: &Member, output: &str) -> Option<String> {
    let output = output.replace("\\\n", "");
    let lines = output.lines().map(str::trim).filter(|line| line.starts_with("hint:") || line.starts_with("Next:"));
    let commands = lines.flat_map(|line| line.split("slotkeeper ").skip(1));
    let command =
        commands.filter_map(|rest| rest.split(['`', '#']).next()).find(|command| !command.contains("HOST:PORT"))?;
    let command = command.replace(&format!("--endpoint {}", member.url), "");
    let result = member.cli(&command.split_whitespace().chain(["--yes"]).collect::<Vec<_>>());
    let output = String::from_utf8_lossy(&result.stdout).into_owned();
    let has_failed_check = output.contains("the plan cannot be approved") || output.contains("\n  FAIL ");
    assert_eq!(result.status.code(), Some(if has_failed_check { 3 } else { 0 }), "{command}: {result:?}");
    println!("$ slotkeeper {command}\n{output}");
    Some(output)
}

/// Runs one printed command after another until a rollout has succeeded.
fn follow(member: &Member, mut output: String) {
    println!("{output}");
    for _ in 0..6 {
        output = run_printed(member, &output).unwrap_or_else(|| panic!("no command in: {output}"));
        if output.lines().last().is_some_and(|line| line.starts_with("done, ")) {
            return;
        }
    }
    panic!("the commands did not lead to a successful rollout: {output}");
}

fn wait_for_reply(server: &Server, command: &[&str], expected: &str) {
    until(expected, || {
        let text = server.query(command).text();
        if text.contains(expected) { Ok(()) } else { Err(text) }
    });
}

fn wait_until_replicating(replica: &Server, primary: &Server) {
    let expected = format!("master_port:{}\r\nmaster_link_status:up", primary.port);
    wait_for_reply(replica, &["INFO", "replication"], &expected);
}

/// Sends the command for each key to the primary that claims its slot, and checks the reply.
fn for_each_key(cluster: &Cluster, keys: &[String], command: fn(&str) -> Vec<&str>, expected: fn(&str) -> Reply) {
    let mut count = 0;
    for (index, line) in cluster.primaries() {
        let mut connection = cluster.servers[index].connect().unwrap();
        let owned: Vec<&String> = keys.iter().filter(|key| line.slots.contains(&slot_of(key.as_bytes()))).collect();
        for chunk in owned.chunks(1000) {
            let commands: Vec<Vec<&str>> = chunk.iter().map(|key| command(key)).collect();
            connection.send(&commands.iter().map(Vec::as_slice).collect::<Vec<_>>()).unwrap();
            for key in chunk {
                assert_eq!(connection.receive().unwrap(), expected(key), "{key}");
            }
        }
        count += owned.len();
    }
    assert_eq!(count, keys.len());
}

test_on!(killed_reshard_is_adopted_and_repaired: redis7; matrix: redis8, valkey);
async fn killed_reshard_is_adopted_and_repaired(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), flavor, 3, 0).await;
    let (cluster, source, target) = (&fixture.cluster, &fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    // The reshard moves slots 0-19. Slot 10 takes 100,000 round trips, so the kill arrives while it is open.
    let tag = (0..u32::MAX).map(|n| n.to_string()).find(|tag| slot_of(tag.as_bytes()) == 10).unwrap();
    let keys: Vec<String> = (0..50_000).flat_map(|n| [format!("key:{n}"), format!("{{{tag}}}:{n}")]).collect();
    for_each_key(cluster, &keys, |key| vec!["SET", key, key], |_| Reply::Simple("OK".to_owned()));
    let mut reshard = Command::new("redis-cli")
        .args(["--cluster", "reshard", &source.address().to_string(), "--cluster-slots", "20", "--cluster-yes"])
        .args(["--cluster-from", &source.id(), "--cluster-to", &target.id(), "--cluster-pipeline", "1"])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let count = |server: &Server| server.query(&["CLUSTER", "COUNTKEYSINSLOT", "10"]).number();
    until("some keys have moved", || if count(target) >= 200 { Ok(()) } else { Err(count(target).to_string()) });
    reshard.kill().unwrap();
    reshard.wait().unwrap();
    cluster.wait_for_agreement();
    assert!(count(source) > 0 && cluster.open_slots().len() == 2, "{:?}", cluster.open_slots());

    let before = cluster.primaries();
    let output = import(&fixture.member, target);
    assert!(output.contains("degraded") && output.contains("open-slot: slot 10"), "{output}");
    assert_eq!(cluster.primaries(), before, "the import changes nothing");
    follow(&fixture.member, output);

    fixture.wait_for_drift(&[]).await;
    for_each_key(cluster, &keys, |key| vec!["GET", key], |key| Reply::Bulk(key.into()));
    assert_eq!(cluster.servers.iter().map(|server| server.query(&["DBSIZE"]).number()).sum::<i64>(), 100_000);
    assert!((0..10).all(|slot| cluster.primaries()[1].1.slots.contains(&slot)), "completed moves stay");
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_owner_is_adopted_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), Flavor::Redis7, 3, 0).await;
    let servers = &mut fixture.cluster.servers;
    servers[2].kill_9();
    wait_for_reply(&servers[0], &["CLUSTER", "NODES"], "master,fail ");
    let output = import(&fixture.member, &servers[0]);
    for expected in ["3 nodes in 3 shards", "degraded", &format!("--repair --lost --drain {}", servers[2].address())] {
        assert!(output.contains(expected), "{expected}: {output}");
    }
    servers[2].restart();
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn migration_to_a_lost_owner_is_closed_by_the_plan_that_reassigns_its_slots() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start_with_small_shard(dir.path(), Flavor::Redis7).await;
    let (member, servers) = (&fixture.member, &mut fixture.cluster.servers);
    servers[0].query(&["SET", "hello", "world"]);
    servers[0].query(&["CLUSTER", "SETSLOT", "866", "MIGRATING", &servers[2].id()]);
    servers[2].kill_9();
    for server in &servers[..2] {
        wait_for_reply(server, &["CLUSTER", "NODES"], "master,fail ");
    }
    follow(member, import(member, &servers[0]));
    assert_eq!(servers[0].query(&["GET", "hello"]).text(), "world");
}

test_on!(reshard_whose_source_failed_over_is_repaired: redis7; matrix: redis8);
/// Valkey is left out because it updates open slots after a failover.
async fn reshard_whose_source_failed_over_is_repaired(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), flavor, 3, 1).await;
    let (source, target) = (&fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    source.query(&["MSET", "{hello}moved", "1", "{hello}left", "2"]);
    target.query(&["CLUSTER", "SETSLOT", "866", "IMPORTING", &source.id()]);
    source.query(&["CLUSTER", "SETSLOT", "866", "MIGRATING", &target.id()]);
    source.query(&["MIGRATE", "127.0.0.1", &target.port.to_string(), "{hello}moved", "0", "30000"]);
    fixture.cluster.wait_for_replication(0);
    let (member, servers) = (&fixture.member, &mut fixture.cluster.servers);
    servers[0].kill_9();
    servers[3].query(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    for (index, server) in servers.iter().enumerate().skip(1) {
        // The importing node keeps the dead source as the owner of the open slot.
        let slots = if index == 1 { " 866" } else { "connected" };
        until("the failover is known", || {
            let text = server.query(&["CLUSTER", "NODES"]).text();
            let is_known = text.lines().any(|line| line.contains("master,fail ") && line.ends_with(slots));
            if is_known { Ok(()) } else { Err(text) }
        });
    }

    let output = import(member, &servers[3]);
    let rebalance = member.post(&format!("{CLUSTER}/plans"), json!({})).await.expect(200);
    assert!(rebalance["plan"].is_null(), "the former primary is not a new shard: {rebalance}");
    let output = run_printed(member, &output).unwrap();
    assert!(output.contains(&format!("mark node {} as lost", servers[0].address())), "{output}");
    follow(member, output);
    assert_eq!(["{hello}moved", "{hello}left"].map(|key| servers[3].query(&["GET", key]).text()), ["1", "2"]);
    fixture.wait_for_drift(&[]).await;
}

test_on!(owner_without_address_is_adopted_and_replaced: valkey; matrix: redis7);
async fn owner_without_address_is_adopted_and_replaced(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start_with_small_shard(dir.path(), flavor).await;
    let servers = &mut fixture.cluster.servers;
    servers[0].query(&["SET", "hello", "world"]);
    // The server returns without its volume, and therefore with a new ID.
    servers[2].kill_9();
    std::fs::remove_file(servers[2].dir.join("nodes.conf")).unwrap();
    servers[2].restart();
    for server in &servers[..2] {
        wait_for_reply(server, &["CLUSTER", "NODES"], "noaddr");
    }
    let output = import(&fixture.member, &servers[0]);
    assert!(output.contains("its 10 slots are unavailable"), "{output}");
    follow(&fixture.member, output);
    assert_eq!(servers[0].query(&["GET", "hello"]).text(), "world");
    fixture.wait_for_drift(&[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn disputed_slot_is_imported_and_reported() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), Flavor::Redis7, 2, 0).await;
    fixture.cluster.skip_final_check("the cluster bus is partitioned");
    let servers = &mut fixture.cluster.servers;
    // With new bus ports, gossip cannot resolve the dispute.
    servers.iter_mut().for_each(Server::kill_9);
    for server in servers.iter_mut() {
        server.bus_port = free_port();
        server.restart();
    }
    servers[1].query(&["CLUSTER", "SETSLOT", "7", "NODE", &servers[1].id()]);
    let output = import(&fixture.member, &servers[0]);
    assert!(output.contains("two-owners: slot 7"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_replaces_an_owner_without_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), Flavor::Redis7, 3, 1).await;
    fixture.cluster.servers[0].query(&["SET", "hello", "world"]);
    fixture.cluster.wait_for_replication(0);
    let servers = &mut fixture.cluster.servers;
    // The wrong password keeps the replica from copying the empty server at its primary's address.
    servers[3].query(&["CONFIG", "SET", "cluster-replica-no-failover", "yes", "masterauth", "wrong"]);
    servers[0].kill_9();
    std::fs::remove_file(servers[0].dir.join("nodes.conf")).unwrap();
    servers[0].restart();
    for server in &servers[1..] {
        wait_for_reply(server, &["CLUSTER", "NODES"], "noaddr");
    }
    follow(&fixture.member, import(&fixture.member, &servers[1]));
    assert_eq!(servers[3].query(&["GET", "hello"]).text(), "world");
}

test_on!(repair_forgets_only_dead_nodes: redis7; matrix: redis8, valkey);
async fn repair_forgets_only_dead_nodes(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), flavor, 3, 0).await;
    fixture.import(0).await;
    let ghost = fixture.cluster.add_server();
    fixture.cluster.meet_last();
    let running = fixture.member.post(&format!("{CLUSTER}/plans"), json!({"repair": true})).await.expect(200);
    assert!(running["plan"].is_null(), "{running}");
    fixture.cluster.servers[ghost].kill_9();
    for server in &fixture.cluster.servers[..ghost] {
        wait_for_reply(server, &["CLUSTER", "NODES"], "master,fail ");
    }
    let plan = fixture.propose(json!({"repair": true})).await;
    assert_eq!(super::check(&plan, "one-way")["message"], "1 node is repaired: a rollback does not undo that");
    follow(&fixture.member, check_output(&fixture.member));
    assert_eq!([0, 1, 2].map(|index| fixture.cluster.view(index).len()), [3; 3]);
    fixture.wait_for_drift(&[]).await;
}

test_on!(repair_reattaches_an_empty_former_primary: valkey; matrix: redis7, redis8);
async fn repair_reattaches_an_empty_former_primary(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), flavor, 2, 1).await;
    fixture.import(0).await;
    let ids: Vec<String> = fixture.cluster.servers.iter().map(Server::id).collect();
    fixture.cluster.servers[0].query(&["SET", "hello", "world"]);
    fixture.cluster.wait_for_replication(0);
    fixture.cluster.servers[0].kill_9();
    fixture.cluster.servers[2].query(&["CLUSTER", "FAILOVER", "TAKEOVER"]);
    eventually("the failover is recorded", || async {
        (fixture.topology().await["shards"][0]["primary"]["id"] == ids[2]).then_some(())
    })
    .await;
    // Whether a server reaches this state depends on the order of gossip, so write it to the configuration.
    let file = fixture.cluster.servers[0].dir.join("nodes.conf");
    let text = std::fs::read_to_string(&file).unwrap().replace(" 0-8191", &format!(" [5->-{}]", ids[1]));
    let promote = |line: &str| match line.split_once(&format!("slave {}", ids[0])) {
        Some((start, end)) => format!("{start}master -{end} 0-8191\n"),
        None => format!("{line}\n"),
    };
    std::fs::write(&file, text.lines().map(promote).collect::<String>()).unwrap();
    fixture.cluster.servers[0].restart();
    fixture.cluster.wait_for_agreement();

    let output = check_output(&fixture.member);
    assert!(output.contains("but is a primary"), "{output}");
    follow(&fixture.member, output);
    wait_until_replicating(&fixture.cluster.servers[0], &fixture.cluster.servers[2]);
    assert_eq!(fixture.cluster.servers[0].query(&["DBSIZE"]).number(), 1);
    fixture.wait_for_drift(&[]).await;

    // With `cluster-allow-replica-migration yes`, the former primary follows another shard instead.
    fixture.cluster.servers[0].query(&["CLUSTER", "REPLICATE", &ids[1]]);
    fixture.cluster.wait_for_agreement();
    follow(&fixture.member, check_output(&fixture.member));
    wait_until_replicating(&fixture.cluster.servers[0], &fixture.cluster.servers[2]);
}

#[tokio::test(flavor = "multi_thread")]
async fn repair_keeps_the_keys_of_a_detached_replica() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), Flavor::Redis7, 1, 1).await;
    fixture.import(0).await;
    let (member, primary, replica) = (&fixture.member, &fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    replica.query(&["CLUSTER", "RESET"]);
    replica.query(&["CLUSTER", "MEET", "127.0.0.1", &primary.port.to_string(), &primary.bus_port.to_string()]);
    fixture.cluster.wait_for_agreement();
    replica.query(&["CLUSTER", "SETSLOT", "866", "IMPORTING", &primary.id()]);
    let mut connection = replica.connect().unwrap();
    connection.call(&["ASKING"]).unwrap();
    connection.call(&["SET", "hello", "world"]).unwrap();
    replica.query(&["CLUSTER", "SETSLOT", "866", "STABLE"]);
    let plan = fixture.propose(json!({"repair": true})).await;
    fixture.approve(&plan).await;
    member.cli_ok(&["plan", "start", plan["id"].as_str().unwrap(), "--yes", "--watch"]);
    assert_eq!(primary.query(&["GET", "hello"]).text(), "world");
    fixture.wait_for_drift(&[]).await;
}

test_on!(one_plan_creates_a_cluster_with_replicas: redis7; matrix: redis8, valkey);
async fn one_plan_creates_a_cluster_with_replicas(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    member.cli_ok(&["cluster", "set", "--driver", "redis", "--yes"]);
    let servers: Vec<Server> = (0..6).map(|_| Server::start(dir.path(), &options(flavor))).collect();
    let mut args = vec!["plan".to_owned(), "create".to_owned()];
    for pair in servers.chunks(2) {
        let (primary, replica) = (pair[0].address(), pair[1].address());
        args.extend([format!("--add={replica},replica-of={primary}"), format!("--add={primary}")]);
    }
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let refused = String::from_utf8(member.cli(&args[..5]).stderr).unwrap();
    assert!(refused.contains(&servers[2].address().to_string()), "a primary is missing: {refused}");
    assert_eq!(servers[0].query(&["CLUSTER", "NODES"]).text().lines().count(), 1);
    follow(&member, member.cli_ok(&args));
    for pair in servers.chunks(2) {
        wait_until_replicating(&pair[1], &pair[0]);
        for expected in ["cluster_state:ok", "cluster_size:3"] {
            wait_for_reply(&pair[0], &["CLUSTER", "INFO"], expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_server_is_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let (member, server) = (controller(dir.path(), "").await, Server::start(dir.path(), &Options::default()));
    follow(&member, import(&member, &server));
    server.query(&["GET", "hello"]);
    server.query(&["CLUSTER", "RESET"]);
    let body = json!({"seed": server.address().to_string(), "replace": true});
    let refused = member.post(&format!("{CLUSTER}/adopt"), body).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("knows no slot owner"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_is_added_with_its_replica_then_kept_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), Flavor::Redis7, 2, 0).await;
    fixture.import(0).await;
    let added = [fixture.cluster.add_server(), fixture.cluster.add_server()];
    let (member, [primary, replica]) = (&fixture.member, added.map(|index| &fixture.cluster.servers[index]));
    let address = primary.address().to_string();
    let spec = format!("{},replica-of={address}", replica.address());
    follow(member, member.cli_ok(&["plan", "create", "--add", &address, "--add", &spec, "--max-moves", "1"]));
    wait_until_replicating(replica, primary);

    fixture.cluster.wait_for_agreement();
    follow(member, member.cli_ok(&["plan", "create", "--drain-shard", &address, "--keep"]));
    // Replica migration does this on its own, but its target varies.
    for server in [replica, primary] {
        server.query(&["CLUSTER", "REPLICATE", &fixture.cluster.servers[0].id()]);
    }
    fixture.cluster.wait_for_agreement();
    member.cli_ok(&["check"]);
    follow(member, member.cli_ok(&["plan", "create", "--drain-shard", &address]));
    assert_eq!(fixture.cluster.view(0).len(), 2);
}
