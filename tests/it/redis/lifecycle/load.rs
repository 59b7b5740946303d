//! The load of nodes and shards, the memory and duration in a review, and the data that a rollout has moved.

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

const KEYS: u64 = 4_000;
const VALUE_BYTES: u64 = 1_000;

/// Starts two primaries with the default settings of a server, and fills slot 0.
async fn start(dir: &std::path::Path, flavor: Flavor, replicas: usize, config: &str) -> Fixture {
    let arguments = "--cluster-allow-replica-migration yes --rdbcompression no --maxmemory 100mb";
    let extra_args = arguments.split(' ').map(str::to_owned).collect();
    let options = Options { binary: flavor.binary(), durable: false, extra_args, ..Options::default() };
    let cluster = Cluster::start(dir, 2, replicas, &options);
    let fill =
        format!("for n = 1, {KEYS} do redis.call('set', KEYS[1] .. n, string.rep('x', {VALUE_BYTES})) end return 1");
    cluster.servers[0].query(&["EVAL", &fill, "1", "{06S}"]);
    let fixture = Fixture { member: controller(dir, config).await, cluster };
    fixture.import(0).await;
    fixture
}

fn used_bytes(server: &Server) -> u64 {
    let info = server.query(&["INFO", "memory"]).text();
    info.lines().find_map(|line| line.strip_prefix("used_memory:")).unwrap().parse().unwrap()
}

/// A server's memory includes buffers and tables that vary by a megabyte or two.
#[track_caller]
fn assert_near(bytes: &Value, expected: u64) {
    assert!(bytes.as_u64().unwrap().abs_diff(expected) < 2 << 20, "{bytes} is not near {expected}");
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_show_the_load_of_their_servers() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), Flavor::Redis7, 1, "").await;
    let (member, servers) = (&fixture.member, &fixture.cluster.servers);
    let load = async || {
        member.get(&format!("{CLUSTER}/shards/{}", servers[0].id())).await.expect(200)["status"]["load"].clone()
    };
    let idle = eventually("no lag", || async { Some(load().await).filter(|load| load["lag_bytes"] == 0) }).await;
    assert_eq!((&idle["keys"], &idle["max_bytes"]), (&json!(KEYS), &json!(100 << 20)));
    assert_near(&idle["used_bytes"], used_bytes(&servers[0]));
    let history = member.get(&format!("{CLUSTER}/load")).await.expect(200);
    let total = &history["samples"][0]["load"];
    assert_eq!((&total["keys"], &total["max_bytes"]), (&json!(KEYS), &json!(200 << 20)), "replicas do not count");

    // A paused replica stays connected and applies nothing.
    servers[2].query(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    servers[0].query(&["SET", "{06S}large", &"x".repeat(1 << 20)]);
    eventually("lag", || async { (load().await["lag_bytes"].as_u64()? >= 1 << 20).then_some(()) }).await;
    servers[2].query(&["CLIENT", "UNPAUSE"]);

    servers[3].query(&["CLUSTER", "REPLICATE", &servers[0].id()]);
    let path = format!("{CLUSTER}/nodes/{}", servers[3].id());
    let status = eventually("the replica follows another shard", || async {
        let status = member.get(&path).await.expect(200)["status"].clone();
        (status["detail"] == "it replicates another primary").then_some(status)
    })
    .await;
    assert_eq!(
        (&status["condition"], &status["server"]["load"]["lag_bytes"]),
        (&json!("replication-down"), &Value::Null)
    );

    for server in [&servers[0], &servers[2]] {
        member.cli_ok(&["node", "set", &server.id(), "--zone", "east"]);
    }
    fixture.remove(&servers[3].id()).await;
    let list = member.cli_ok(&["shard", "list"]);
    let rows: Vec<&str> = list.lines().skip(1).collect();
    assert!(rows[0].ends_with("one-zone") && rows[0].contains(" 4k ") && rows[1].ends_with("no-replica"), "{list}");
    let check = member.cli_ok(&["check"]);
    let zone = format!("warn  zone-single: all nodes of {} are in one zone", servers[0].address());
    let single = format!("warn  single-node-shard: no replica could take over the slots of {}", servers[1].address());
    assert!(check.contains(&zone) && check.contains(&single) && check.contains("persistence is off"), "{check}");
    fixture.cluster.skip_final_check("a server was removed");
}

test_on!(routine_plan_has_no_warnings_and_predicts_memory: redis8; matrix: valkey);
async fn routine_plan_has_no_warnings_and_predicts_memory(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), flavor, 0, "").await;
    fixture.cluster.add_server();
    let (member, servers) = (&fixture.member, &fixture.cluster.servers);
    let before: Vec<u64> = servers.iter().map(used_bytes).collect();
    let add = json!([{"host": "127.0.0.1", "port": servers[2].port}]);
    let plan = fixture.propose(json!({"add": add, "drain": [servers[0].id()], "keep": true})).await;
    assert!(plan["checks"].as_array().unwrap().iter().all(|check| check["level"] == "ok"), "{:#}", plan["checks"]);
    assert!(plan["summary"]["eta_seconds"][1].as_u64().unwrap() > 0);
    let memory = |index: usize| {
        &plan["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == servers[index].id()).unwrap()["memory"]
    };
    for (index, expected) in
        [before[0] - KEYS * VALUE_BYTES, before[1], before[2] + KEYS * VALUE_BYTES].into_iter().enumerate()
    {
        assert_near(&memory(index)["before_bytes"], before[index]);
        assert_near(&memory(index)["after_bytes"], expected);
    }
    let title = format!("Add {} and drain {}", servers[2].address(), servers[0].address());
    assert!(member.cli_ok(&["plan", "list", "-o", "wide"]).contains(&title));
    // The rollout would otherwise turn replica migration off.
    servers[0].query(&["ACL", "SETUSER", "default", "-config|set"]);
    fixture.execute(&plan).await;
    // The drained primary now replicates another shard. Its keys must not count twice.
    eventually("the total of the shards", || async {
        let shards = member.get(&format!("{CLUSTER}/shards")).await.expect(200);
        let loads = shards["items"].as_array().unwrap().iter().map(|shard| &shard["status"]["load"]);
        let keys: Vec<u64> = loads.filter_map(|load| load["keys"].as_u64()).collect();
        (keys.len() == 2 && keys.iter().sum::<u64>() == KEYS).then_some(())
    })
    .await;
    fixture.wait_for_state(&format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap()), "done").await;
    let summary = member.cli_ok(&["rollout", "show"]);
    assert!(summary.contains("done, 8192/8192 slots, 4k keys, ") && summary.contains(" MiB, took "), "{summary}");
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_counts_keys_within_one_slot_and_across_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = start(dir.path(), Flavor::Redis7, 0, "").await;
    let source = fixture.cluster.servers[0].id();
    fixture.member.cli_ok(&["cluster", "set", "--slots-per-move", "1024"]);
    let plan = fixture.propose(json!({"reweight": {source: 0}, "limits": {"bytes_per_second": 400_000}})).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    fixture.member.post(&path, json!({})).await.expect(201);
    let partial = eventually("some of the slot's keys", || async {
        let moved = fixture.member.get(&path).await.expect(200)["progress"]["keys_moved"].as_u64().unwrap();
        (moved >= KEYS / 4).then_some(moved)
    })
    .await;
    assert!(partial < KEYS, "the count must advance while the slot moves");
    fixture.member.kill_9();
    let arrived = u64::try_from(fixture.cluster.servers[1].query(&["DBSIZE"]).number()).unwrap();
    fixture.member.start();
    fixture.member.ready().await;
    let watched = fixture.member.cli_ok(&["rollout", "watch", "-o", "json"]);
    let progress = &serde_json::from_str::<Value>(&watched).unwrap()["progress"];
    let moved = progress["keys_moved"].as_u64().unwrap();
    // The crash loses the count since the last commit, and that of one batch in flight.
    assert!(moved <= KEYS && moved + 200 >= KEYS - (arrived - partial), "{moved} after {partial} and {arrived}");
    assert_near(&progress["bytes_moved"], moved * VALUE_BYTES);
    assert_eq!(fixture.member.cli_ok(&["rollout", "watch", "-o", "json"]), watched, "the last rollout stays visible");
}
