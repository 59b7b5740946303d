//! Importing a cluster from a seed node, and replacing an imported topology.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use serde_json::json;
use slotkeeper_client::{CacheOptions, Client, TopologyCache};
use slotkeeper_core::domain::{ClusterName, Slot};
use slotkeeper_test_support::until;
use tokio::time::{Duration, timeout};

use super::{CLUSTER, Fixture, controller};
use crate::redis::cluster::Cluster;
use crate::redis::resp::Access;
use crate::redis::server::{Options, Server};

#[tokio::test(flavor = "multi_thread")]
async fn import_discovers_cluster_from_a_replica() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 1, &Options::default());
    let fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    // A replica of the second primary is the seed.
    let seed = fixture.cluster.servers[4].address().to_string();
    let zones = format!("host,zone\n{seed},eu-2\n127.0.0.1,eu-1\n10.9.9.9,eu-3\n");
    let file = dir.path().join("zones.csv");
    std::fs::write(&file, zones).unwrap();
    fixture.member.cli_ok(&["cluster", "set", "--driver", "cache"]);
    let output = fixture.member.cli_ok(&["cluster", "adopt", "--seed", &seed, "--zones", file.to_str().unwrap()]);
    assert!(output.contains("6 nodes in 3 shards, 0 slots unassigned"), "{output}");
    assert!(output.contains("zones specified for unknown nodes: 10.9.9.9"), "{output}");
    assert!(output.contains("changed the driver from cache to redis"), "{output}");
    assert!(output.contains("3 primaries run redis 7."), "{output}");
    let topology = fixture.topology().await;
    for (index, line) in fixture.cluster.primaries() {
        let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == line.id).unwrap();
        assert_eq!(shard["primary"]["port"], fixture.cluster.servers[index].port);
        let replicas = shard["replicas"].as_array().unwrap();
        let expected = &fixture.cluster.servers[index + 3];
        assert_eq!((replicas.len(), &replicas[0]["id"]), (1, &json!(expected.id())));
        let zone = if index == 1 { "eu-2" } else { "eu-1" };
        assert_eq!(replicas[0]["zone"], zone);
        assert_eq!(shard["primary"]["zone"], "eu-1");
        let ranges = shard["ranges"].as_array().unwrap().iter();
        let slots: BTreeSet<u16> = ranges
            .flat_map(|range| range[0].as_u64().unwrap()..=range[1].as_u64().unwrap())
            .map(|slot| u16::try_from(slot).unwrap())
            .collect();
        assert_eq!(slots, line.slots);
    }
    let again = fixture.member.cli(&["cluster", "adopt", "--seed", &seed]);
    assert_eq!(again.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&again.stderr).contains("already has 3 shards"));
    let clean = fixture.member.cli_ok(&["check"]);
    assert!(clean.contains("6 of 6 nodes reachable"), "{clean}");
}

#[tokio::test(flavor = "multi_thread")]
async fn import_uses_configured_password_without_leaking_it() {
    let dir = tempfile::tempdir().unwrap();
    let access = Access { password: Some("canary-7".to_owned()), ..Access::default() };
    let options = Options { access, durable: false, ..Options::default() };
    let cluster = Cluster::start(dir.path(), 3, 0, &options);
    let seed = json!({"seed": cluster.servers[0].address().to_string()});
    let import = format!("{CLUSTER}/adopt");
    let member = controller(dir.path(), "").await;
    let refused = member.post(&import, seed.clone()).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("password"), "{refused}");
    drop(member);
    for (password, status) in [("wrong", 409), ("canary-7", 200)] {
        let file = dir.path().join("password");
        std::fs::write(&file, format!("{password}\n")).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let member = controller(dir.path(), &format!("[redis]\npassword_file = {:?}\n", file.display())).await;
        let response = member.post(&import, seed.clone()).await.expect(status);
        let text = response.to_string() + &member.log_text();
        assert!(!text.contains("canary-7") && !text.contains("wrong\""), "{text}");
        match status {
            200 => assert!(text.contains("a crash can lose writes"), "{text}"),
            _ => assert!(text.contains("credentials"), "{text}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn import_rejects_invalid_seed_and_reports_unhealthy_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    let import = |seed: String| {
        let member = &member;
        async move {
            let response = member.post(&format!("{CLUSTER}/adopt"), json!({"seed": seed})).await.expect(409);
            response["detail"].as_str().unwrap().to_owned()
        }
    };
    // Try a closed port, an HTTP server and a standalone server.
    let free = format!("127.0.0.1:{}", slotkeeper_test_support::free_port());
    assert!(import(free).await.contains("cannot be reached"));
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = other.local_addr().unwrap().to_string();
    let web = std::thread::spawn(move || {
        let (mut stream, _) = other.accept().unwrap();
        let _ = stream.read(&mut [0; 512]).unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    });
    let reason = import(at.clone()).await;
    assert!(reason.contains("check that it is a Redis server") && reason.contains(&at), "{reason}");
    web.join().unwrap();
    let single = Options { extra_args: vec!["--cluster-enabled".to_owned(), "no".to_owned()], ..Options::default() };
    let single = Server::start(dir.path(), &single);
    assert!(import(single.address().to_string()).await.contains("not in cluster mode"));
    let part = Server::start(dir.path(), &Options::default());
    let adopt = || member.cli_ok(&["cluster", "adopt", "--seed", &part.address().to_string(), "--replace", "--yes"]);
    assert!(adopt().contains("unassigned: 0-16383"));
    part.query(&["CLUSTER", "ADDSLOTSRANGE", "0", "9999"]);
    assert!(adopt().contains("unassigned: 10000-16383"));
    // A second server completes the coverage. An open slot or a paused node is reported.
    let second = Server::start(dir.path(), &Options::default());
    second.query(&["CLUSTER", "ADDSLOTSRANGE", "10000", "16383"]);
    part.query(&["CLUSTER", "MEET", "127.0.0.1", &second.port.to_string(), &second.bus_port.to_string()]);
    until("both know each other's slots", || {
        let known = [&part, &second].iter().all(|server| {
            let info = server.query(&["CLUSTER", "INFO"]).text();
            info.contains("cluster_slots_ok:16384") && info.contains("cluster_size:2")
        });
        if known { Ok(()) } else { Err("not yet".to_owned()) }
    });
    second.query(&["CLUSTER", "SETSLOT", "7", "IMPORTING", &part.id()]);
    let reason = adopt();
    assert!(reason.contains(&format!("slot 7: {} is importing", second.address())), "{reason}");
    second.query(&["CLUSTER", "SETSLOT", "7", "STABLE"]);
    second.signal("STOP");
    let reason = adopt();
    second.signal("CONT");
    assert!(reason.contains(&second.address().to_string()) && reason.contains("did not reply"), "{reason}");
    member
        .post(&format!("{CLUSTER}/adopt"), json!({"seed": part.address().to_string(), "replace": true}))
        .await
        .expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn import_rejects_invalid_fields_and_forbidden_addresses() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    for (body, field) in [
        (json!({}), "seed"),
        (json!({"seed": "127.0.0.1:1", "nodes_text": "x"}), "seed"),
        (json!({"seed": "127.0.0.1:1", "default_host": "h"}), "default_host"),
        (json!({"seed": "127.0.0.1"}), "seed"),
        (json!({"seed": "127.0.0.1:1", "password": "x"}), "password"),
        (json!({"seed": "127.0.0.1:1", "zone_pattern": "*"}), "zone_pattern"),
    ] {
        let response = member.post(&format!("{CLUSTER}/adopt"), body.clone()).await.expect(422);
        assert_eq!(response["field"], field, "{body}: {response}");
    }
    // Link-local addresses and the controller's own address are forbidden.
    for (seed, expected) in [("169.254.169.254:80", "link-local"), (member.url.trim_start_matches("http://"), "itself")]
    {
        let response = member.post(&format!("{CLUSTER}/adopt"), json!({"seed": seed})).await.expect(409);
        assert!(response["detail"].as_str().unwrap().contains(expected), "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn import_derives_zones_from_announced_host_names() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let names = ["a.eu-1.example.com", "b.eu-2.example.com", "c.eu-3.example.com"];
    for (server, name) in cluster.servers.iter().zip(names) {
        server.query(&["CONFIG", "SET", "cluster-announce-hostname", name]);
    }
    until("the seed knows all host names", || {
        let text = cluster.servers[0].query(&["CLUSTER", "NODES"]).text();
        if names.iter().all(|name| text.contains(name)) { Ok(()) } else { Err(text) }
    });
    let fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    let seed = fixture.cluster.servers[0].address().to_string();
    // One zone is assigned by host name, the others by the pattern.
    let body = json!({"seed": seed, "zones": {"b.eu-2.example.com": "here"}, "zone_pattern": "*.{zone}.example.com"});
    let imported = fixture.member.post(&format!("{CLUSTER}/adopt"), body).await.expect(200);
    let topology = fixture.topology().await;
    for (server, zone) in fixture.cluster.servers.iter().zip(["eu-1", "here", "eu-3"]) {
        let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == server.id()).unwrap();
        assert_eq!((&shard["primary"]["zone"], &shard["primary"]["host"]), (&json!(zone), &json!("127.0.0.1")));
    }
    assert!(!imported["notes"].to_string().contains("zone"), "{imported}");
    // Import the same nodes into a second cluster.
    fixture.member.post("/v1/clusters", json!({"name": "again", "driver": "redis"})).await.expect(201);
    let again = fixture.member.post("/v1/clusters/again/adopt", json!({"seed": seed})).await.expect(200);
    assert!(again["notes"].to_string().contains("cluster default has the same nodes"), "{again}");
}

/// Replacing the topology is the remedy when the nodes are right and the controller is wrong.
#[tokio::test(flavor = "multi_thread")]
async fn replace_updates_clients_and_keeps_desired_state() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let fixture = Fixture { member: controller(dir.path(), "").await, cluster };
    let seed = fixture.cluster.servers[0].address().to_string();
    fixture.member.cli_ok(&["cluster", "adopt", "--seed", &seed]);
    let client = Client::new([fixture.member.url.as_str()]).unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    let key =
        (0..1_000_000).map(|n: u32| n.to_string()).find(|key| Slot::of_key(key.as_bytes()) == Slot::at(0)).unwrap();
    // The topology is published shortly after the import returns, so the cache may first get the previous version.
    let mut versions = cache.watch();
    let imported = async {
        while cache.route(key.as_bytes()).is_none() {
            versions.changed().await.unwrap();
        }
    };
    timeout(Duration::from_secs(30), imported).await.unwrap();
    let before = cache.version().unwrap();
    let port = || cache.route(key.as_bytes()).unwrap().port;
    let (from, to) = (&fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    let shard = from.id();
    let (weight, leaving) = (format!("{shard}=3"), fixture.cluster.servers[2].id());
    fixture.apply(&["plan", "create", "--weight", &weight, "--drain", &leaving, "--keep", "--max-moves", "1"]).await;
    // Reassign an empty slot without the controller.
    assert_eq!(port(), from.port);
    for server in [to, from, &fixture.cluster.servers[2]] {
        server.query(&["CLUSTER", "SETSLOT", "0", "NODE", &to.id()]);
    }
    fixture.cluster.wait_for_agreement();
    let refused = fixture.member.cli(&["cluster", "adopt", "--seed", &seed, "--replace"]);
    assert_eq!(refused.status.code(), Some(8), "confirmation is required");
    fixture.member.cli_ok(&["cluster", "adopt", "--seed", &seed, "--replace", "--yes"]);
    let kept = fixture.topology().await;
    let newer = versions.wait_for(|now| now.is_some_and(|now| kept["epoch"] == now.epoch.0));
    let now = timeout(Duration::from_secs(30), newer).await.unwrap().unwrap().unwrap();
    assert_eq!((port(), now.generation), (to.port, before.generation));
    let weight = kept["shards"].as_array().unwrap().iter().find(|one| one["id"] == shard.as_str()).unwrap();
    assert_eq!(weight["weight"], 3, "{weight}");
    let drained = fixture.member.get(&format!("{CLUSTER}/nodes/{}", fixture.cluster.servers[2].id())).await.expect(200);
    assert_eq!(drained["state"], "draining", "{drained}");
    fixture.member.cli_ok(&["check"]);
}

/// A wrong seed would otherwise direct clients to another cluster's servers.
#[tokio::test(flavor = "multi_thread")]
async fn replace_rejects_topology_of_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    let import = async |cluster: &str, text: &str| {
        let body = json!({"nodes_text": text, "replace": true});
        member.post(&format!("/v1/clusters/{cluster}/adopt"), body).await
    };
    let original = include_str!("../../../fixtures/redis/01-3m3r.nodes.txt");
    // Different primaries, with replicas that came from the first cluster and kept their ids.
    let other =
        original.replace("256f8fad", "aaaaaaaa").replace("d4a413bf", "bbbbbbbb").replace("3ff99ba2", "cccccccc");
    let other = other.replace("127.0.0.1:21", "127.0.0.1:22");
    import("default", original).await.expect(200);
    let refused = import("default", &other).await.expect(409);
    let reason = refused["detail"].as_str().unwrap();
    for expected in ["another cluster", "127.0.0.1:22000", "127.0.0.1:21000"] {
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    // One of the primaries also came from the first cluster and kept its id.
    let with_one = other.replace("aaaaaaaa", "256f8fad");
    import("default", &with_one).await.expect(409);
    // The error names the cluster that already has most of these primaries.
    member.post("/v1/clusters", json!({"name": "other", "driver": "cache"})).await.expect(201);
    import("other", &other).await.expect(200);
    let refused = import("default", &with_one).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("cluster other"), "{refused}");
    import("default", original).await.expect(200);
    // The same cluster is still recognized after replicas have replaced two primaries.
    let survives = |line: &&str| !line.starts_with("256f8fad") && !line.starts_with("d4a413bf");
    let failed_over = original.lines().filter(survives).map(|line| match &line[..8] {
        "58f6a492" => line.replace("slave 256f8fad71da49fc9bd8d75955ece32c6c0cd817", "master -") + " 0-5460",
        "ef0e6002" => line.replace("slave d4a413bf29e5bc388a6be4178f7bdc23d3cf0836", "master -") + " 5461-10922",
        _ => line.to_owned(),
    });
    import("default", &failed_over.collect::<Vec<_>>().join("\n")).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn replace_accepts_same_cluster_with_new_primaries() {
    let dir = tempfile::tempdir().unwrap();
    let member = controller(dir.path(), "").await;
    // Builds `CLUSTER NODES` output from (node number, slots) pairs.
    let text = |primaries: &[(u16, &str)]| {
        let line = |(number, slots): &(u16, &str)| {
            let (port, bus) = (21_000 + number, 31_000 + number);
            format!("{number:040} 127.0.0.1:{port}@{bus} master - 0 0 {number} connected{slots}\n")
        };
        primaries.iter().map(line).collect::<Vec<_>>().concat()
    };
    let [first, second, third] = [" 0-5460", " 5461-10922", " 10923-16383"];
    let [lower, upper] = [" 0-8191", " 8192-16383"];
    for (name, before, now) in [
        // The topology comes from a backup taken after adding three nodes and before removing the original three.
        (
            "restored",
            text(&[(1, first), (2, second), (3, third), (4, ""), (5, ""), (6, "")]),
            text(&[(4, first), (5, second), (6, third)]),
        ),
        // Another tool replaced the second server.
        ("replaced", text(&[(11, lower), (12, upper)]), text(&[(11, lower), (13, upper)])),
    ] {
        member.post("/v1/clusters", json!({"name": name, "driver": "cache"})).await.expect(201);
        for text in [before, now] {
            let body = json!({"nodes_text": text, "replace": true});
            member.post(&format!("/v1/clusters/{name}/adopt"), body).await.expect(200);
        }
    }
}
