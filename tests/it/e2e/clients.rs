//! Tests the SDK and its read-through example against real processes.

#[expect(dead_code, reason = "the test does not call the example's `main`")]
#[path = "../../../crates/client/examples/read_through.rs"]
mod read_through;

use std::process::Stdio;

use redis::cmd;
use serde_json::json;
use slotkeeper_client::{CacheOptions, Client, Routes, TopologyCache, read_topology_file};
use slotkeeper_core::domain::{Address, ClusterName, Topology};
use slotkeeper_core::wire::TopologyBody;
use slotkeeper_test_support::free_port;

use self::read_through::{get, get_hot, invalidate, query};
use crate::support::harness::{Group, Member, eventually};
use crate::support::mock_server::topology;

/// Makes the node on `port` own every slot.
async fn route_to(member: &Member, port: u16) {
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = format!("{:040} 127.0.0.1:{port}@1{port} myself,master - 0 0 1 connected 0-16383\n", 1);
    std::fs::write(file.path(), line).unwrap();
    let args = ["cluster", "adopt", "--nodes", file.path().to_str().unwrap(), "--replace", "--yes"];
    eventually("the import succeeds", || async { member.cli(&args).status.success().then_some(()) }).await;
}

async fn wait_for_port(cache: &TopologyCache, port: u16) {
    eventually("the cache routes to the node", || async { cache.route(b"key").filter(|node| node.port == port) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_routes_through_a_leader_kill_and_a_full_outage() {
    let temp_dir = tempfile::tempdir().unwrap();
    let file = temp_dir.path().join("topology.json");
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    super::configure(&group.members[0], serde_json::json!({"driver": "cache"})).await;
    super::turn_off_probe(&group.members[0]).await;
    let leader = group.leader().await;
    // The cache polls the leader first.
    let urls = (0..3).map(|offset| &group.members[(leader + offset) % 3].url);
    let client = Client::builder(urls).token(&group.members[0].token).build().unwrap();
    let options = CacheOptions { spread: false, file: Some(file.clone()), ..CacheOptions::default() };
    let start = || TopologyCache::start(&client, &ClusterName::new("default").unwrap(), options.clone());
    let cache = start();
    route_to(&group.members[leader], 7001).await;
    wait_for_port(&cache, 7001).await;

    group.members[leader].kill_9();
    assert_eq!(cache.route(b"key").unwrap().port, 7001);
    route_to(&group.members[group.leader().await], 7002).await;
    wait_for_port(&cache, 7002).await;

    group.members.iter_mut().filter(|member| member.is_running()).for_each(Member::kill_9);
    eventually("every endpoint has failed", || async { (cache.status().failures >= 3).then_some(()) }).await;
    assert_eq!(cache.route(b"key").unwrap().port, 7002);
    eventually("the file is current", || async {
        read_topology_file(&file).ok().filter(|saved| Some(saved.version) == cache.version())
    })
    .await;
    let restarted = start();
    wait_for_port(&restarted, 7002).await;

    group.members.iter_mut().for_each(Member::start);
    route_to(&group.members[group.leader().await], 7003).await;
    wait_for_port(&cache, 7003).await;
    wait_for_port(&restarted, 7003).await;
}

#[tokio::test]
async fn read_through_example_uses_the_previous_owner() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = [free_port(), free_port()];
    let _servers = ports.map(|port| {
        let mut command = tokio::process::Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--save", "", "--port", &port.to_string()]);
        command.current_dir(temp_dir.path()).stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
    });
    let mut body = topology("c", 1, 1, ports[0]);
    let node = json!({"id": "old", "host": "127.0.0.1", "port": ports[1]});
    let shard = json!({"id": "b", "weight": 1, "state": "active", "primary": node, "replicas": [], "ranges": []});
    body["shards"].as_array_mut().unwrap().push(shard);
    body["moving"] = json!([{"range": [0, 16383], "from": "b", "to": "a", "serving": "to", "ownership": 5}]);
    body["ownership"] = json!([[0, 16383, 6]]);
    let routes = Routes::new(Topology::try_from(serde_json::from_value::<TopologyBody>(body).unwrap()).unwrap());
    let [owner, previous] = &[0, 1].map(|index| Address::from(&routes.topology().shards[index].primary));
    for node in [owner, previous] {
        eventually("Redis is up", || async { query::<()>(node, &cmd("PING")).await.ok() }).await;
    }
    let fill = cmd("SETEX").arg("5:key").arg(9000).arg("cached").clone();

    query::<()>(previous, &fill).await.unwrap();
    assert_eq!(get(&routes, "key", || "origin".to_owned()).await.unwrap(), "cached");
    assert!((8000..=9000).contains(&query::<i64>(owner, cmd("TTL").arg("6:key")).await.unwrap()));

    query::<()>(previous, &fill).await.unwrap();
    invalidate(&routes, "key").await.unwrap();
    assert_eq!(get(&routes, "key", || "origin".to_owned()).await.unwrap(), "origin");
    assert_eq!(get(&routes, "key", || "second load".to_owned()).await.unwrap(), "origin");

    // Give the second server half of the slots, so that it holds hot copies.
    let mut body = TopologyBody::from(routes.topology());
    body.moving.clear();
    (body.shards[0].ranges, body.shards[1].ranges) = (vec![[8192, 16383]], vec![[0, 8191]]);
    let routes = Routes::new(Topology::try_from(body).unwrap());
    for leaf in 0..16 {
        assert_eq!(get_hot(&routes, "key", leaf, || "third load".to_owned()).await.unwrap(), "origin");
    }
    invalidate(&routes, "key").await.unwrap();
    let copies: Vec<String> = query(previous, cmd("KEYS").arg("*key")).await.unwrap();
    assert_eq!(copies, ["hot:2:6:key"]);
    assert!(query::<i64>(previous, cmd("PTTL").arg(&copies)).await.is_ok_and(|ms| (0..=2000).contains(&ms)));

    // Another client has used a newer topology.
    query::<()>(owner, cmd("SET").arg("slotkeeper:version:c").arg("1.2 all")).await.unwrap();
    assert!(invalidate(&routes, "key").await.is_err());
    assert!(get(&routes, "key", || "origin".to_owned()).await.is_err());
}
