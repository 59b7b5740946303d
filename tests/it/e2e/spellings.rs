//! Requests that name one server by several addresses, on a controller whose DNS the test controls.

use std::path::Path;
use std::process::Command;

use axum::http::{HeaderMap, StatusCode};
use serde_json::{Value, json};
use slotkeeper_test_support::free_port;
use tempfile::TempDir;
use tokio::net::TcpListener;

use crate::support::harness::{Member, Response, eventually};
use crate::support::nodes_text::node_id;

const CLUSTER: &str = "/v1/clusters/default";
const PLANS: &str = "/v1/clusters/default/plans";

struct Fleet {
    member: Member,
    dir: TempDir,
}

impl Fleet {
    /// Starts an empty cluster without reviews. The hosts `a`, `b` and `c` each have a second name in `.test`.
    async fn start(driver: &str, probe: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/e2e/dns_shim.c");
        let shim = dir.path().join("dns_shim.so");
        assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&shim).arg(source).status().unwrap().success());
        let path = dir.path().to_str().unwrap();
        let listen = format!("127.0.0.1:{}", free_port());
        let args = ["dev", "--data-dir", &format!("{path}/dev"), "--listen", &listen, "--driver", driver];
        let env = [("LD_PRELOAD", shim.to_str().unwrap()), ("DNS_SHIM_DIR", path)];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned())).into();
        let log = dir.path().join("dev.log");
        let member = Member::spawn(args.map(str::to_owned).into(), env, log, format!("http://{listen}"));
        member.ready().await;
        let health = json!({"probe": probe, "interval": "200ms", "timeout": "20s"});
        member.patch(CLUSTER, json!({"policy": {"approvals": 0, "health": health}})).await.expect(200);
        let fleet = Self { member, dir };
        for (host, ip) in [("a", "127.0.0.2"), ("b", "127.0.0.3"), ("c", "127.0.0.4")] {
            fleet.name(host, ip);
            fleet.name(&format!("{host}.test"), ip);
        }
        fleet
    }

    fn name(&self, host: &str, ips: &str) {
        std::fs::write(self.dir.path().join(host), ips).unwrap();
    }

    fn count_lookups(&self) -> usize {
        std::fs::read_to_string(self.dir.path().join("lookups.log")).unwrap_or_default().lines().count()
    }

    async fn apply(&self, mut request: Value) -> Value {
        request["start"] = json!(true);
        let response = self.member.post(PLANS, request.clone()).await;
        assert!(response.status.is_success(), "{request}: {}", response.body);
        if let Some(plan) = response.body["plan"]["id"].as_str() {
            self.member.cli_ok(&["rollout", "watch", plan]);
        }
        response.body
    }

    /// Sends a request that must change nothing, and returns its notes.
    async fn repeat(&self, request: Value) -> String {
        let response = self.member.post(PLANS, request.clone()).await.expect(200);
        assert!(response["plan"].is_null(), "{request}: {response}");
        assert!(response["changes"].as_array().is_none_or(Vec::is_empty), "{request}: {response}");
        response["notes"].to_string()
    }

    async fn refuse(&self, request: Value, reason: &str) {
        let problem = self.member.post(PLANS, request.clone()).await.expect(409);
        assert!(problem["detail"].as_str().unwrap().contains(reason), "{request}: {problem}");
    }

    /// Imports two shards. Unlike a plan, that needs no mover.
    async fn adopt(&self, first: &str, second: &str) -> Response {
        let line =
            |number, address, slots| format!("{} {address}@2 master - 0 0 1 connected {slots}\n", node_id(number));
        let text = line(1, first, "0-8191") + &line(2, second, "8192-16383");
        self.member.post(&format!("{CLUSTER}/adopt"), Value::String(text)).await
    }

    async fn list_hosts(&self) -> Vec<String> {
        let nodes = self.member.get(&format!("{CLUSTER}/nodes")).await.expect(200);
        let nodes = nodes["items"].as_array().unwrap();
        let addresses = nodes.iter().map(|node| node["address"].as_str().unwrap());
        let mut hosts: Vec<String> = addresses.map(|address| address.split(':').next().unwrap().to_owned()).collect();
        hosts.sort();
        hosts
    }
}

fn list_of(hosts: &[impl AsRef<str>], port: u16) -> Value {
    let nodes: Vec<_> = hosts.iter().map(|host| format!("{}:{port}", host.as_ref())).collect();
    json!({"desired": {"nodes": nodes, "prune": true}, "rebalance": {"by": "slots"}})
}

/// Serves HTTP at the IP address of `a`, and returns the port. `answer` gets the host of each request, and the port.
async fn serve(answer: fn(&str, &str) -> (StatusCode, String)) -> u16 {
    let listener = TcpListener::bind("127.0.0.2:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let handler = move |headers: HeaderMap| {
        let (host, port) = headers["host"].to_str().unwrap().split_once(':').unwrap();
        std::future::ready(answer(host, port))
    };
    let router = axum::Router::new().route("/", axum::routing::get(handler));
    tokio::spawn(async move { axum::serve(listener, router).await.unwrap() });
    port
}

#[tokio::test]
async fn second_spelling_means_the_node_with_each_driver() {
    for driver in ["cache", "none", "manual"] {
        let fleet = Fleet::start(driver, "off").await;
        fleet.adopt("a:1", "b:1").await.expect(200);
        fleet.refuse(json!({"add": [{"address": "a:1", "replica_of": "a:1"}]}), "a:1 cannot be its own replica").await;
        for spelling in ["a.test:1", "A.Test:1", "a.:1", "127.0.0.2:1", "[::ffff:127.0.0.2]:1"] {
            let both = &format!("{} is the same server as a:1", spelling.to_lowercase());
            assert!(fleet.repeat(json!({"add": [spelling]})).await.contains(both), "{driver}: {spelling}");
            let file = json!({"shards": [{"nodes": [spelling]}, {"nodes": ["b.test:1"]}], "prune": true});
            assert!(fleet.repeat(json!({"desired": file})).await.contains(both), "{driver}: {spelling}");
            fleet.refuse(json!({"add": [{"address": spelling, "replica_of": "a:1"}]}), both).await;
            fleet.refuse(json!({"add": [{"address": "a:1", "replica_of": spelling}]}), both).await;
            fleet.refuse(json!({"add": [spelling], "drain": ["a:1"]}), both).await;
            fleet.refuse(json!({"desired": {"shards": [{"nodes": ["a:1", spelling]}]}}), both).await;
            let moved = fleet.member.patch(&format!("{CLUSTER}/nodes/b:1"), json!({"address": spelling})).await;
            assert_eq!(moved.expect(409)["detail"], *both);
        }
        fleet.refuse(json!({"add": ["c:1", "c.test:1"]}), "c.test:1 is the same server as c:1").await;
        fleet.apply(json!({"desired": {"nodes": ["a.test:1", "b:1"], "zones": {"east": ["a.test:1"]}}})).await;
        let node = fleet.member.get(&format!("{CLUSTER}/nodes/a.test:1")).await.expect(200);
        assert_eq!((&node["address"], &node["zone"]), (&json!("a:1"), &json!("east")));
        fleet.member.patch(&format!("{CLUSTER}/nodes/127.0.0.2:1"), json!({"host": "a.test"})).await.expect(200);
        assert_eq!(fleet.list_hosts().await, ["a.test", "b"]);
    }
}

#[tokio::test]
async fn drain_follows_a_spelling_but_not_a_reused_ip_address() {
    let fleet = Fleet::start("none", "off").await;
    fleet.apply(json!({"add": ["a:1", "b:1"]})).await;
    fleet.apply(json!({"drain": ["a.test:1"]})).await;
    fleet.repeat(json!({"drain": ["a.test:1"]})).await;
    fleet.name("new", "127.0.0.2");
    fleet.apply(json!({"add": ["new:1"]})).await;
    fleet.repeat(json!({"drain": ["a:1"]})).await;
    assert_eq!(fleet.list_hosts().await, ["b", "new"]);
}

#[tokio::test]
async fn distinct_servers_are_not_merged() {
    let fleet = Fleet::start("none", "off").await;
    fleet.name("service", "127.0.0.2 127.0.0.3");
    fleet.apply(json!({"add": ["service:1", "a:2", "unknown:1", "gone:1"]})).await;
    assert_eq!(fleet.list_hosts().await, ["a", "gone", "service", "unknown"]);
    fleet.refuse(json!({"add": ["b:1"]}), "b:1 can lead to the same server as service:1").await;
    fleet.member.post(PLANS, json!({"drain": ["b:1"]})).await.expect(404);
    fleet.apply(list_of(&["a", "b"], 1)).await;
    assert_eq!(fleet.list_hosts().await, ["a", "b"]);
}

#[tokio::test]
async fn new_server_replaces_a_lost_node_whose_name_is_stale() {
    let fleet = Fleet::start("cache", "off").await;
    fleet.apply(json!({"add": ["a:1", "b:1"]})).await;
    fleet.name("new", "127.0.0.2");
    fleet.apply(json!({"add": ["new:1"], "drain": ["a:1"], "lost": true})).await;
    assert_eq!(fleet.list_hosts().await, ["b", "new"]);
}

#[tokio::test]
async fn import_with_two_spellings_is_refused() {
    let fleet = Fleet::start("cache", "off").await;
    let problem = fleet.adopt("a:1", "a.test:1").await.expect(409);
    assert_eq!(problem["detail"], "a.test:1 is the same server as a:1");
}

#[tokio::test]
async fn two_open_plans_do_not_add_a_server_twice() {
    let fleet = Fleet::start("none", "off").await;
    fleet.apply(json!({"add": ["a:1"]})).await;
    fleet.member.patch(CLUSTER, json!({"policy": {"approvals": 1}})).await.expect(200);
    let mut plans = Vec::new();
    for address in ["b:1", "b.test:1"] {
        let plan = fleet.member.propose(CLUSTER, json!({"add": [{"address": address, "replica_of": "a:1"}]})).await;
        let id = plan["id"].as_str().unwrap();
        fleet.member.post(&format!("{PLANS}/{id}/approvals"), json!({"digest": plan["digest"]})).await;
        plans.push(id.to_owned());
    }
    fleet.member.cli_ok(&["plan", "start", &plans[0], "--yes", "--watch"]);
    assert!(!fleet.member.cli(&["plan", "start", &plans[1], "--yes"]).status.success());
    let problem = fleet.member.post(&format!("{PLANS}/{}/refresh", plans[1]), json!({})).await.expect(409);
    assert_eq!(problem["detail"], "b.test:1 is the same server as b:1");
    assert_eq!(fleet.list_hosts().await, ["a", "b"]);
}

#[tokio::test]
async fn list_of_workers_neither_drains_nor_repeats_a_worker() {
    let fleet = Fleet::start("none", "off").await;
    fleet.apply(list_of(&["a", "a.test", "b"], 1)).await;
    fleet.repeat(list_of(&["a.test", "127.0.0.3"], 1)).await;
    fleet.name("a.test", "");
    fleet.repeat(list_of(&["a.test", "127.0.0.3"], 1)).await;
    fleet.apply(list_of(&["b.test", "b", "c"], 1)).await;
    assert_eq!(fleet.list_hosts().await, ["b", "c"]);
}

#[tokio::test]
async fn unchanged_list_needs_no_lookups() {
    let fleet = Fleet::start("none", "off").await;
    let [first, second] = ["w", "worker"].map(|prefix| (1..=120).map(|n| format!("{prefix}{n}")).collect::<Vec<_>>());
    for (index, host) in first.iter().enumerate().chain(second.iter().enumerate()) {
        fleet.name(host, &format!("127.0.1.{index}"));
    }
    fleet.apply(list_of(&first, 1)).await;
    let before = fleet.count_lookups();
    fleet.repeat(list_of(&first, 1)).await;
    assert_eq!(fleet.count_lookups(), before);
    fleet.repeat(list_of(&second, 1)).await;
    assert_eq!(fleet.count_lookups(), before + 240);
    // On a busy machine, the answers can expire between two requests.
    eventually("a repeated list needs no lookup", || async {
        let before = fleet.count_lookups();
        fleet.repeat(list_of(&second, 1)).await;
        (fleet.count_lookups() == before).then_some(())
    })
    .await;
}

#[tokio::test]
async fn http_probe_tells_a_second_name_from_a_server_behind_a_proxy() {
    let fleet = Fleet::start("none", "http").await;
    let plain = serve(|_, _| (StatusCode::OK, String::new())).await;
    fleet.apply(list_of(&["a", "a.test"], plain)).await;
    fleet.repeat(list_of(&["a.test"], plain)).await;
    assert_eq!(fleet.list_hosts().await, ["a"]);

    let fleet = Fleet::start("none", "http").await;
    let worker = serve(|host, port| match host {
        "a.test" => (StatusCode::OK, String::new()),
        _ => (StatusCode::SERVICE_UNAVAILABLE, format!("the address of this worker is a.test:{port}")),
    })
    .await;
    fleet.apply(list_of(&["a", "127.0.0.2", "a.test"], worker)).await;
    fleet.repeat(list_of(&["a"], worker)).await;
    fleet.repeat(json!({"add": [format!("a:{worker}")]})).await;
    assert_eq!(fleet.list_hosts().await, ["a.test"]);

    let fleet = Fleet::start("none", "http").await;
    let proxy = serve(|host, _| match host {
        "a" | "a.test" => (StatusCode::OK, String::new()),
        _ => (StatusCode::NOT_FOUND, String::new()),
    })
    .await;
    fleet.apply(list_of(&["a", "a.test"], proxy)).await;
    assert_eq!(fleet.list_hosts().await, ["a", "a.test"]);
}

#[tokio::test]
async fn new_worker_takes_over_the_ip_address_of_a_dead_one() {
    let fleet = Fleet::start("none", "http").await;
    let port = serve(|host, _| (if host == "a" { StatusCode::OK } else { StatusCode::NOT_FOUND }, String::new())).await;
    // The worker on record fails its probe, as a former pod at that IP address would.
    fleet.member.cli_ok(&["cluster", "set", "--probe", "off", "--yes"]);
    fleet.apply(list_of(&["127.0.0.2"], port)).await;
    fleet.member.cli_ok(&["cluster", "set", "--probe", "http", "--yes"]);
    eventually("the worker is unhealthy", || async {
        let node = fleet.member.get(&format!("{CLUSTER}/nodes/127.0.0.2:{port}")).await.expect(200);
        (node["health"]["status"] == "unhealthy").then_some(())
    })
    .await;
    fleet.apply(list_of(&["a"], port)).await;
    assert_eq!(fleet.list_hosts().await, ["a"]);
}
