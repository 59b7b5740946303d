//! Adding and removing the nodes of a running cluster.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on, until};

use super::{CLUSTER, Fixture, check, controller};
use crate::e2e::{approve_and_execute, cli_json};
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

/// Requests the removal of a node by its id.
async fn request_removal(fixture: &Fixture, id: &str) -> crate::support::harness::Response {
    let path = format!("{CLUSTER}/nodes/{id}");
    let found = fixture.member.get(&path).await;
    let etag = found.headers["etag"].to_str().unwrap().to_owned();
    fixture.member.request_with(Method::POST, &format!("{path}/drain"), None, &[("if-match", &etag)]).await.unwrap()
}

fn knows(server: &Server, id: &str) -> bool {
    server.query(&["CLUSTER", "NODES"]).text().contains(id)
}

#[tokio::test(flavor = "multi_thread")]
async fn primary_and_replica_can_be_added_and_removed() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let shard = fixture.cluster.servers[0].id();
    let primary = fixture.cluster.add_server();
    let id = fixture.cluster.servers[primary].id();
    fixture.join(&fixture.cluster.servers[primary]).await;
    let node = fixture.member.get(&format!("{CLUSTER}/nodes/{id}")).await.expect(200);
    assert_eq!(node["shard"], id, "the shard is named after the node id: {node}");
    for server in &fixture.cluster.servers {
        assert!(knows(server, &id), "{}", server.address());
    }
    // A new primary reports the cluster as down for a few seconds. The join must wait, or a move would fail.
    let info = fixture.cluster.servers[primary].query(&["CLUSTER", "INFO"]).text();
    assert!(info.contains("cluster_state:ok"), "{info}");
    let replica = fixture.cluster.add_server();
    let address = fixture.cluster.servers[replica].address();
    let body = json!({"host": "127.0.0.1", "port": address.port(), "replica_of": shard});
    // Select the shard by an id prefix, as shown in listings.
    let spec = format!("{address},replica-of={}", &shard[..8]);
    let plan = cli_json(&fixture.member, &["plan", "create", "--add", &spec])["plan"].take();
    let new_replica = fixture.cluster.servers[replica].id();
    assert_eq!(plan["actions"], json!([{"id": "a-1", "kind": "join", "node": new_replica, "replica_of": shard}]));
    fixture.execute(&plan).await;
    let info = fixture.cluster.servers[replica].query(&["INFO", "replication"]).text();
    assert!(info.contains("master_link_status:up"), "{info}");
    for server in &fixture.cluster.servers {
        let text = server.query(&["CLUSTER", "NODES"]).text();
        let line = text.lines().find(|line| line.starts_with(&new_replica)).unwrap();
        assert!(line.contains(&format!("slave {shard}")), "{}: {line}", server.address());
    }
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
    let twice = fixture.member.post(&format!("{CLUSTER}/nodes"), body).await.expect(200);
    assert_eq!(twice["plan"], Value::Null, "{twice}");

    let removal = request_removal(&fixture, &new_replica).await.expect(201);
    let repeated = request_removal(&fixture, &new_replica).await.expect(200);
    assert_eq!(repeated["plan"]["id"], removal["plan"]["id"], "the open plan keeps its approvals");
    let plan = cli_json(&fixture.member, &["plan", "show", removal["plan"]["id"].as_str().unwrap()]);
    assert_eq!(plan["actions"], json!([{"id": "a-1", "kind": "remove", "node": new_replica}]));
    assert_eq!(check(&plan, "single-node-shard")["level"], "warn");
    fixture.execute(&plan).await;
    // Removing the target of an open slot would make the migrated keys unreachable.
    let (old, new) = (&fixture.cluster.servers[0], &fixture.cluster.servers[primary]);
    new.query(&["CLUSTER", "SETSLOT", "5", "IMPORTING", &shard]);
    old.query(&["CLUSTER", "SETSLOT", "5", "MIGRATING", &id]);
    for half_open in [new, old] {
        let open = list_removal_failures(&fixture, &id).await;
        assert!(open.contains("slot 5 is open"), "{open}");
        half_open.query(&["CLUSTER", "SETSLOT", "5", "STABLE"]);
    }
    fixture.remove(&id).await;
    for server in &fixture.cluster.servers[..3] {
        assert!(!knows(server, &id) && !knows(server, &new_replica), "{}", server.address());
    }
    for server in &fixture.cluster.servers[3..] {
        assert_eq!(server.query(&["CLUSTER", "NODES"]).text().lines().count(), 1, "the server was reset");
    }
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
    let owner = request_removal(&fixture, &shard).await.expect(201);
    assert_eq!(owner["plan"]["slots"], 5462, "{owner}");
    fixture.member.cli_ok(&["plan", "withdraw", owner["plan"]["id"].as_str().unwrap()]);
    assert!(knows(&fixture.cluster.servers[1], &shard), "a proposed removal must not send FORGET");

    // A server that rejoins without the controller, under a new id, is reported as drift and can be added again.
    let rejoined = &fixture.cluster.servers[primary];
    assert_ne!(rejoined.id(), id);
    fixture.cluster.servers[0].query(&[
        "CLUSTER",
        "MEET",
        "127.0.0.1",
        &rejoined.port.to_string(),
        &rejoined.bus_port.to_string(),
    ]);
    eventually("the unknown node is reported", || async {
        let (drift, new) = (fixture.drift().await, rejoined.id());
        drift.iter().any(|item| item["code"] == "unknown-node" && item["nodes"][0] == new.as_str()).then_some(())
    })
    .await;
    fixture.join(rejoined).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}

/// Returns whether every server's `pong-recv` time for every other node is later than `since_ms`.
fn all_ponged_since(servers: &[Server], since_ms: u64) -> bool {
    let pong_ms = |line: &str| line.split(' ').nth(5).unwrap().parse::<u64>().unwrap();
    let is_recent = |line: &str| line.contains("myself") || pong_ms(line) > since_ms;
    servers.iter().all(|server| server.query(&["CLUSTER", "NODES"]).text().lines().all(is_recent))
}

/// Valkey and Redis 7.2 or later gossip the ids of forgotten nodes for a minute.
async fn removed_server_can_rejoin_immediately(flavor: Flavor) {
    let binary = flavor.binary();
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options { binary, ..Options::default() });
    let mut fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    fixture.import(0).await;
    let added = fixture.cluster.add_server();
    fixture.join(&fixture.cluster.servers[added]).await;
    fixture.remove(&fixture.cluster.servers[added].id()).await;
    fixture.join(&fixture.cluster.servers[added]).await;
    // Each server pings one other node per second.
    let later = SystemTime::now().duration_since(UNIX_EPOCH).unwrap() + Duration::from_secs(3);
    let later_ms = u64::try_from(later.as_millis()).unwrap();
    eventually("gossip has spread the ban", || async {
        all_ponged_since(&fixture.cluster.servers, later_ms).then_some(())
    })
    .await;
    let id = fixture.cluster.servers[added].id();
    assert!(fixture.cluster.servers.iter().all(|server| knows(server, &id)));
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}
test_on!(removed_server_can_rejoin_immediately: valkey; matrix: redis8);

#[tokio::test(flavor = "multi_thread")]
async fn unsuitable_server_is_rejected_before_meet() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let add = |address: std::net::SocketAddr, name: Option<&'static str>| {
        let fixture = &fixture;
        async move {
            let body = json!({"host": address.ip().to_string(), "port": address.port(), "name": name});
            fixture.member.post(&format!("{CLUSTER}/nodes"), body).await
        }
    };
    let single = Options { extra_args: vec!["--cluster-enabled".to_owned(), "no".to_owned()], ..Options::default() };
    let single = Server::start(dir.path(), &single);
    let full = Server::start(dir.path(), &Options::default());
    full.query(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    until("the server accepts writes", || match full.call(&["SET", "k", "v"]) {
        Ok(crate::redis::resp::Reply::Simple(_)) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let other = Server::start(dir.path(), &Options::default());
    full.query(&["CLUSTER", "MEET", "127.0.0.1", &other.port.to_string(), &other.bus_port.to_string()]);
    until("the handshake completes", || if knows(&other, &full.id()) { Ok(()) } else { Err("not yet".to_owned()) });
    for (server, expected) in
        [(&single, "not in cluster mode"), (&full, "of another cluster"), (&other, "of another cluster")]
    {
        let refused = add(server.address(), None).await.expect(409);
        let detail = refused["detail"].as_str().unwrap();
        assert!(detail.contains(expected) && detail.contains(&server.address().to_string()), "{refused}");
    }
    // Stop `full`, which would otherwise follow `other` into the cluster and bring its slots.
    drop(full);
    other.query(&["CLUSTER", "RESET"]);
    let named = add(other.address(), Some("n-7")).await.expect(422);
    assert_eq!(named["field"], "name", "{named}");
    assert_eq!(fixture.cluster.view(0).len(), 3, "no server joined");
    let body = json!({"add": [{"host": "127.0.0.1", "port": other.port}]});
    let plan = fixture.member.post(&format!("{CLUSTER}/plans"), body).await.expect(201);
    assert_eq!(plan["plan"]["summary"]["slots"], 4096);
    fixture.cluster.servers.push(other);
    fixture.execute(&plan["plan"]).await;
    assert_eq!(fixture.cluster.view(0).len(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn partly_joined_and_partly_forgotten_servers_are_completed() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    // Another tool has joined a replica.
    let added = fixture.cluster.add_server();
    fixture.cluster.meet_last();
    let (shard, id) = (fixture.cluster.servers[1].id(), fixture.cluster.servers[added].id());
    fixture.cluster.servers[added].query(&["CLUSTER", "REPLICATE", &shard]);
    let drift = fixture.wait_for_drift(&["unknown-node"]).await;
    assert_eq!(drift[0]["nodes"][0], id);
    let port = fixture.cluster.servers[added].port;
    let body = json!({"host": "127.0.0.1", "port": port, "replica_of": shard});
    fixture.execute(&fixture.member.post(&format!("{CLUSTER}/nodes"), body).await.expect(201)["plan"]).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
    // Simulate an interrupted removal of a dead node: one server has already forgotten it.
    fixture.cluster.servers[added].kill_9();
    fixture.cluster.servers[0].query(&["CLUSTER", "FORGET", &id]);
    let removed = fixture.remove(&id).await;
    assert!(removed["warnings"].to_string().contains("was not reset"), "{removed}");
    for server in &fixture.cluster.servers[..3] {
        assert!(!knows(server, &id), "{}", server.address());
    }
    // Removal is refused while a server is down, because that server would later reintroduce the node.
    let other = fixture.cluster.add_server();
    fixture.join(&fixture.cluster.servers[other]).await;
    let id = fixture.cluster.servers[other].id();
    fixture.cluster.servers[2].kill_9();
    let refused = list_removal_failures(&fixture, &id).await;
    let dead = fixture.cluster.servers[2].address().to_string();
    assert!(refused.contains(&format!("{dead} could not forget")), "{refused}");
    assert!(knows(&fixture.cluster.servers[0], &id));
    fixture.cluster.servers[2].restart();
    fixture.cluster.wait_for_agreement();
    fixture.remove(&id).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn plan_adds_servers_that_have_already_met_the_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let mut add = Vec::new();
    for _ in 0..2 {
        let added = fixture.cluster.add_server();
        fixture.cluster.meet_last();
        add.push(json!({"host": "127.0.0.1", "port": fixture.cluster.servers[added].port}));
    }
    fixture.wait_for_drift(&["unknown-node", "unknown-node"]).await;
    let plan = fixture.propose(json!({"add": add})).await;
    assert_eq!(plan["intent"]["add"].as_array().unwrap().len(), 2, "{}", plan["intent"]);
    fixture.execute(&plan).await;
    assert_eq!(fixture.wait_for_drift(&[]).await, Vec::<Value>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn server_joins_while_a_replica_is_down() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let dead = fixture.cluster.servers[3].id();
    fixture.cluster.servers[3].kill_9();
    let new = fixture.cluster.add_server();
    let address = fixture.cluster.servers[new].address().to_string();
    fixture.join(&fixture.cluster.servers[new]).await;
    // Gossip informs the new server of the dead replica, but not of its primary.
    eventually("the new server marks the replica as failed", || async {
        let text = fixture.cluster.servers[new].query(&["CLUSTER", "NODES"]).text();
        text.lines().any(|line| line.starts_with(&dead) && line.contains("slave,fail - ")).then_some(())
    })
    .await;
    let drift = fixture.wait_for_drift(&["unreachable"]).await;
    assert_eq!(drift[0]["nodes"][0], dead, "{drift:?}");
    let other_dir = tempfile::tempdir().unwrap();
    let other = controller(other_dir.path(), "").await;
    let imported = other.post(&format!("{CLUSTER}/adopt"), json!({"seed": address})).await.expect(200);
    assert_eq!((&imported["cluster"]["nodes"], &imported["cluster"]["shards"]), (&json!(7), &json!(4)), "{imported}");
    // Select the shard by the address of one of its nodes.
    let new_replica = fixture.cluster.add_server();
    let (new_replica, primary) = (&fixture.cluster.servers[new_replica], &fixture.cluster.servers[1]);
    let (primary_address, replica_address) = (primary.address().to_string(), new_replica.address().to_string());
    let spec = format!("{replica_address},replica-of={primary_address}");
    let plan = cli_json(&fixture.member, &["plan", "create", "--add", &spec])["plan"].take();
    assert!(plan["actions"].as_array().unwrap().iter().any(|action| action["replica_of"] == primary.id()), "{plan}");
}

/// Introducing the foreign server to the new node would merge the two clusters.
#[tokio::test(flavor = "multi_thread")]
async fn add_ignores_foreign_server_at_replica_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let foreign_peer = Server::start(dir.path(), &Options::default());
    let foreign = fixture.cluster.servers.last_mut().unwrap();
    foreign.kill_9();
    std::fs::remove_file(foreign.dir.join("nodes.conf")).unwrap();
    foreign.restart();
    let (port, bus) = (foreign_peer.port.to_string(), foreign_peer.bus_port.to_string());
    foreign.query(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    let (address, foreign_peer_id) = (foreign.address(), foreign_peer.id());
    until("the foreign servers know each other", || {
        let foreign = fixture.cluster.servers.iter().find(|server| server.address() == address).unwrap();
        if knows(foreign, &foreign_peer_id) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let new = fixture.cluster.add_server();
    fixture.join(&fixture.cluster.servers[new]).await;
    let id = fixture.cluster.servers[new].id();
    assert!(knows(&fixture.cluster.servers[0], &id));
    let text = fixture.cluster.servers[new].query(&["CLUSTER", "NODES"]).text();
    assert!(!text.contains(&foreign_peer_id) && !knows(&foreign_peer, &id), "{text}");
    // The foreign server cannot forget the node on behalf of the dead replica, which could still reintroduce it.
    let refused = list_removal_failures(&fixture, &id).await;
    assert!(refused.contains("another node is at that address"), "{refused}");
    assert!(knows(&fixture.cluster.servers[0], &id));
}

/// The replica keeps its id. Introducing it to the new node would merge the two clusters.
#[tokio::test(flavor = "multi_thread")]
async fn replica_moved_to_another_cluster_is_left_untouched() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 1).await;
    let other = Server::start(dir.path(), &Options::default());
    other.query(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let (port, bus) = (other.port.to_string(), other.bus_port.to_string());
    // These are the commands of `redis-cli --cluster del-node` and `add-node`.
    let (moved, members) = fixture.cluster.servers.split_last().unwrap();
    let (moved_id, other_id) = (moved.id(), other.id());
    for server in members {
        server.query(&["CLUSTER", "FORGET", &moved_id]);
    }
    moved.query(&["CLUSTER", "RESET", "SOFT"]);
    moved.query(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    until("the replica joins the other cluster", || {
        if knows(moved, &other_id) && knows(&other, &moved_id) { Ok(()) } else { Err("not yet".to_owned()) }
    });
    let moved = fixture.cluster.servers.len() - 1;
    let new = fixture.cluster.add_server();
    fixture.join(&fixture.cluster.servers[new]).await;
    let id = fixture.cluster.servers[new].id();
    assert!(knows(&fixture.cluster.servers[0], &id));
    for server in [&other, &fixture.cluster.servers[moved]] {
        assert!(!knows(server, &id), "{}", server.address());
    }
    assert!(!knows(&fixture.cluster.servers[new], &moved_id));
    let removed = fixture.remove(&moved_id).await;
    assert!(removed["warnings"].to_string().contains("needed no reset"), "{removed}");
    assert!(knows(&fixture.cluster.servers[moved], &other_id), "the server must not be reset");
}

#[tokio::test(flavor = "multi_thread")]
async fn one_plan_joins_the_first_servers_of_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    member.cli_ok(&["cluster", "set", "--driver", "redis", "--yes"]);
    let servers: Vec<Server> = (0..6).map(|_| Server::start(dir.path(), &Options::default())).collect();
    let ids: Vec<String> = servers.iter().map(Server::id).collect();
    let primary_of = |index: usize| index.checked_sub(3).map(|primary| &ids[primary]);
    let node = |at: usize| json!({"host": "127.0.0.1", "port": servers[at].port, "replica_of": primary_of(at)});
    let plan = member.propose(CLUSTER, json!({"add": (0..6).map(node).collect::<Vec<_>>()})).await;
    assert!(servers.iter().all(|server| ids.iter().filter(|id| knows(server, id)).count() == 1));
    approve_and_execute(&member, &plan);
    for server in &servers {
        let text = server.query(&["CLUSTER", "NODES"]).text();
        assert!(ids.iter().all(|id| text.contains(id)), "{text}");
    }
    for (replica, primary) in servers[3..].iter().zip(&ids) {
        let text = replica.query(&["CLUSTER", "NODES"]).text();
        assert!(text.contains(&format!("myself,slave {primary}")), "{text}");
    }
    assert_eq!(member.get(&format!("{CLUSTER}/drift")).await.expect(200)["drift"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_plan_replaces_a_primary_and_one_removes_a_shard() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 0).await;
    let (member, old) = (&fixture.member, &fixture.cluster.servers[1]);
    // The key is in slot 7365, on the second primary.
    old.query(&["SET", "c", "kept"]);
    let new = Server::start(dir.path(), &Options::default());
    let add = json!([{"host": "127.0.0.1", "port": new.port, "replica_of": old.id()}]);
    let plan = fixture.propose(json!({"add": add, "drain": [old.id()], "keep": true})).await;
    let kinds: Vec<&Value> = plan["actions"].as_array().unwrap().iter().map(|action| &action["kind"]).collect();
    assert_eq!(kinds, ["join", "promote"]);
    fixture.execute(&plan).await;
    assert_eq!(new.query(&["GET", "c"]).text(), "kept");

    let ids = [old.id(), new.id()];
    fixture.apply(&["plan", "create", "--drain-shard", &ids[0], "--keep"]).await;
    let plan = fixture.propose(json!({"drain": ids, "reason": "the hosts retire"})).await;
    fixture.execute(&plan).await;
    assert_eq!(fixture.cluster.view(0).len(), 2);
    let shown = member.cli_ok(&["plan", "show", plan["id"].as_str().unwrap()]);
    assert!(shown.contains("reason: the hosts retire") && shown.contains(&new.address().to_string()), "{shown}");
    fixture.wait_for_drift(&[]).await;
}

/// Returns the failed checks of the plan that would remove a node. They prevent its approval.
async fn list_removal_failures(fixture: &Fixture, id: &str) -> String {
    let preview = fixture.member.post(&format!("{CLUSTER}/nodes/{id}/drain?dry_run=true"), json!({})).await.expect(200);
    let checks = preview["plan"]["checks"].as_array().unwrap();
    checks.iter().filter(|check| check["level"] == "fail").map(ToString::to_string).collect()
}
