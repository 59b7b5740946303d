//! Adopting by a seed: any node leads to the whole cluster, and what is not whole is refused by name.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;

use serde_json::json;
use slotkeeper::client::{CacheOptions, Client, TopologyCache};
use slotkeeper::domain::{ClusterName, Slot};
use tokio::time::{Duration, timeout};

use super::{CLUSTER, Stage, controller};
use crate::redis::cluster::Cluster;
use crate::redis::resp::Access;
use crate::redis::server::{Options, Server, until};

#[tokio::test(flavor = "multi_thread")]
async fn any_node_leads_to_the_whole_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path(), 3, 1, &Options::default());
    let stage = Stage { member: controller(folder.path(), "").await, cluster };
    // A replica of the second primary is the seed.
    let seed = stage.cluster.servers[4].address().to_string();
    let zones = format!("host,zone\n{seed},eu-2\n127.0.0.1,eu-1\n10.9.9.9,eu-3\n");
    let file = folder.path().join("zones.csv");
    std::fs::write(&file, zones).unwrap();
    let said = stage.member.cli_ok(&["cluster", "import", "--seed", &seed, "--zones", file.to_str().unwrap()]);
    assert!(said.contains("6 nodes in 3 shards, 0 slots unassigned"), "{said}");
    assert!(said.contains("zones are told of what is no node: 10.9.9.9"), "{said}");
    assert!(said.contains("changed the driver from flip to redis"), "{said}");
    assert!(said.contains("3 masters run redis 7."), "{said}");
    let topology = stage.topology().await;
    for (index, line) in stage.cluster.primaries() {
        let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == line.id).unwrap();
        assert_eq!(shard["primary"]["port"], stage.cluster.servers[index].port);
        let replicas = shard["replicas"].as_array().unwrap();
        let expected = &stage.cluster.servers[index + 3];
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
    let again = stage.member.cli(&["cluster", "import", "--seed", &seed]);
    assert_eq!(again.status.code(), Some(3));
    assert!(String::from_utf8_lossy(&again.stderr).contains("already has 3 shards"));
    let clean = stage.member.cli_ok(&["cluster", "check"]);
    assert!(clean.contains("6 of 6 nodes reachable"), "{clean}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_password_is_the_controllers_own() {
    let folder = tempfile::tempdir().unwrap();
    let access = Access { password: Some("canary-7".to_owned()), ..Access::default() };
    let options = Options { access, durable: false, ..Options::default() };
    let cluster = Cluster::start(folder.path(), 3, 0, &options);
    let seed = json!({"seed": cluster.servers[0].address().to_string()});
    let import = format!("{CLUSTER}/import");
    let member = controller(folder.path(), "").await;
    let refused = member.post(&import, seed.clone()).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("password"), "{refused}");
    drop(member);
    for (password, status) in [("wrong", 409), ("canary-7", 200)] {
        let file = folder.path().join("password");
        std::fs::write(&file, format!("{password}\n")).unwrap();
        std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        let member = controller(folder.path(), &format!("[redis]\npassword_file = {:?}\n", file.display())).await;
        let answer = member.post(&import, seed.clone()).await.expect(status);
        let text = answer.to_string() + &member.log_text();
        assert!(!text.contains("canary-7") && !text.contains("wrong\""), "{text}");
        match status {
            200 => assert!(text.contains("lossy on crash"), "{text}"),
            _ => assert!(text.contains("credentials"), "{text}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn what_is_no_whole_cluster_is_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    let member = controller(folder.path(), "").await;
    let import = |seed: String| {
        let member = &member;
        async move {
            let answer = member.post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(409);
            answer["detail"].as_str().unwrap().to_owned()
        }
    };
    // Nobody listens; something else listens; it is not in cluster mode; it has no slots; only a part of them.
    let free = format!("127.0.0.1:{}", crate::test_support::free_port());
    assert!(import(free).await.contains("cannot be reached"));
    let other = TcpListener::bind("127.0.0.1:0").unwrap();
    let at = other.local_addr().unwrap().to_string();
    let web = std::thread::spawn(move || {
        let (mut stream, _) = other.accept().unwrap();
        let _ = stream.read(&mut [0; 512]).unwrap();
        stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").unwrap();
    });
    let why = import(at.clone()).await;
    assert!(why.contains("is it a Redis server") && why.contains(&at), "{why}");
    web.join().unwrap();
    let single = Options { more: vec!["--cluster-enabled".to_owned(), "no".to_owned()], ..Options::default() };
    let single = Server::start(folder.path(), &single);
    assert!(import(single.address().to_string()).await.contains("not in cluster mode"));
    let part = Server::start(folder.path(), &Options::default());
    assert!(import(part.address().to_string()).await.contains("slots 0-16383 are owned by no master"));
    part.ask(&["CLUSTER", "ADDSLOTSRANGE", "0", "9999"]);
    assert!(import(part.address().to_string()).await.contains("slots 10000-16383 are owned by no master"));
    // A second one joins: whoever is asked has a part of the truth, and an open slot on top.
    let second = Server::start(folder.path(), &Options::default());
    second.ask(&["CLUSTER", "ADDSLOTSRANGE", "10000", "16383"]);
    part.ask(&["CLUSTER", "MEET", "127.0.0.1", &second.port.to_string(), &second.bus_port.to_string()]);
    until("both know each other's slots", || {
        let known = [&part, &second].iter().all(|server| {
            let told = server.ask(&["CLUSTER", "INFO"]).text();
            told.contains("cluster_slots_ok:16384") && told.contains("cluster_size:2")
        });
        if known { Ok(()) } else { Err("not yet".to_owned()) }
    });
    second.ask(&["CLUSTER", "SETSLOT", "7", "IMPORTING", &part.id()]);
    let why = import(part.address().to_string()).await;
    assert!(why.contains(&format!("slot 7 is open at {}", second.address())), "{why}");
    second.ask(&["CLUSTER", "SETSLOT", "7", "STABLE"]);
    second.signal("STOP");
    let why = import(part.address().to_string()).await;
    second.signal("CONT");
    assert!(why.contains(&second.address().to_string()) && why.contains("did not answer"), "{why}");
    member.post(&format!("{CLUSTER}/import"), json!({"seed": part.address().to_string()})).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_names_one_source_only() {
    let folder = tempfile::tempdir().unwrap();
    let member = controller(folder.path(), "").await;
    for (body, field) in [
        (json!({}), "seed"),
        (json!({"seed": "127.0.0.1:1", "nodes_text": "x"}), "seed"),
        (json!({"seed": "127.0.0.1:1", "dialled": "h"}), "dialled"),
        (json!({"seed": "127.0.0.1"}), "seed"),
        (json!({"seed": "127.0.0.1:1", "password": "x"}), "password"),
        (json!({"seed": "127.0.0.1:1", "zone_pattern": "*"}), "zone_pattern"),
    ] {
        let answer = member.post(&format!("{CLUSTER}/import"), body.clone()).await.expect(422);
        assert_eq!(answer["field"], field, "{body}: {answer}");
    }
    // Where nothing of the cluster is reached, nor of the controller itself.
    for (seed, words) in [("169.254.169.254:80", "link-local"), (member.url.trim_start_matches("http://"), "itself")] {
        let answer = member.post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(409);
        assert!(answer["detail"].as_str().unwrap().contains(words), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn zones_are_told_by_the_host_names_that_servers_announce() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path(), 3, 0, &Options::default());
    let names = ["a.eu-1.example.com", "b.eu-2.example.com", "c.eu-3.example.com"];
    for (server, name) in cluster.servers.iter().zip(names) {
        server.ask(&["CONFIG", "SET", "cluster-announce-hostname", name]);
    }
    until("all know the names", || {
        let text = cluster.servers[0].ask(&["CLUSTER", "NODES"]).text();
        if names.iter().all(|name| text.contains(name)) { Ok(()) } else { Err(text) }
    });
    let stage = Stage { member: controller(folder.path(), "").await, cluster };
    let seed = stage.cluster.servers[0].address().to_string();
    // One is told by its name, the others by the pattern.
    let body = json!({"seed": seed, "zones": {"b.eu-2.example.com": "here"}, "zone_pattern": "*.{zone}.example.com"});
    let adopted = stage.member.post(&format!("{CLUSTER}/import"), body).await.expect(200);
    let topology = stage.topology().await;
    for (server, zone) in stage.cluster.servers.iter().zip(["eu-1", "here", "eu-3"]) {
        let shard = topology["shards"].as_array().unwrap().iter().find(|shard| shard["id"] == server.id()).unwrap();
        assert_eq!((&shard["primary"]["zone"], &shard["primary"]["host"]), (&json!(zone), &json!("127.0.0.1")));
    }
    assert!(!adopted["notes"].to_string().contains("zone"), "{adopted}");
    // The same nodes under another name.
    stage.member.post("/v1/clusters", json!({"name": "again", "driver": "redis"})).await.expect(201);
    let again = stage.member.post("/v1/clusters/again/import", json!({"seed": seed})).await.expect(200);
    assert!(again["notes"].to_string().contains("cluster default has the same nodes"), "{again}");
}

/// The way out where the nodes are right and the table is not: clients that hold the table go on with the new one.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_replaced_under_its_clients() {
    let folder = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(folder.path(), 3, 0, &Options::default());
    let stage = Stage { member: controller(folder.path(), "").await, cluster };
    let seed = stage.cluster.servers[0].address().to_string();
    stage.member.cli_ok(&["cluster", "import", "--seed", &seed]);
    let client = Client::new([stage.member.url.as_str()]).unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    let key =
        (0..1_000_000).map(|n: u32| n.to_string()).find(|key| Slot::of_key(key.as_bytes()) == Slot::at(0)).unwrap();
    // What was imported is published a moment after that is answered: the first map may be the one before.
    let mut versions = cache.watch();
    let imported = async {
        while cache.route(key.as_bytes()).is_none() {
            versions.changed().await.unwrap();
        }
    };
    timeout(Duration::from_secs(30), imported).await.unwrap();
    let held = cache.version().unwrap();
    let port = || cache.route(key.as_bytes()).unwrap().port;
    let (from, to) = (&stage.cluster.servers[0], &stage.cluster.servers[1]);
    let shard = from.id();
    stage.member.cli_ok(&["shard", "set", &shard, "--weight", "3", "--no-propose"]);
    stage.member.cli_ok(&["node", "drain", &stage.cluster.servers[2].address().to_string(), "--no-propose", "--yes"]);
    // Somebody gives an empty slot to another server, and the table is to follow.
    assert_eq!(port(), from.port);
    for server in [to, from, &stage.cluster.servers[2]] {
        server.ask(&["CLUSTER", "SETSLOT", "0", "NODE", &to.id()]);
    }
    stage.cluster.until_agreed();
    let refused = stage.member.cli(&["cluster", "import", "--seed", &seed, "--replace"]);
    assert_eq!(refused.status.code(), Some(8), "it asks first");
    stage.member.cli_ok(&["cluster", "import", "--seed", &seed, "--replace", "--yes"]);
    let kept = stage.topology().await;
    let newer = versions.wait_for(|now| now.is_some_and(|now| kept["epoch"] == now.epoch.0));
    let now = timeout(Duration::from_secs(30), newer).await.unwrap().unwrap().unwrap();
    assert_eq!((port(), now.generation), (to.port, held.generation));
    let weight = kept["shards"].as_array().unwrap().iter().find(|one| one["id"] == shard.as_str()).unwrap();
    assert_eq!(weight["weight"], 3, "{weight}");
    let drained = stage.member.get(&format!("{CLUSTER}/nodes/{}", stage.cluster.servers[2].id())).await.expect(200);
    assert_eq!(drained["state"], "draining", "{drained}");
    stage.member.cli_ok(&["cluster", "check"]);
}

/// Whoever names a wrong seed: clients would write to the servers of the other cluster.
#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_not_replaced_by_that_of_another_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let member = controller(folder.path(), "").await;
    let import = async |cluster: &str, text: &str| {
        let body = json!({"nodes_text": text, "replace": true});
        member.post(&format!("/v1/clusters/{cluster}/import"), body).await
    };
    let mine = include_str!("../../../fixtures/redis/01-3m3r.nodes.txt");
    // Other primaries; the replicas came from the first cluster and kept their ids.
    let other = mine.replace("256f8fad", "aaaaaaaa").replace("d4a413bf", "bbbbbbbb").replace("3ff99ba2", "cccccccc");
    let other = other.replace("127.0.0.1:21", "127.0.0.1:22");
    import("default", mine).await.expect(200);
    let refused = import("default", &other).await.expect(409);
    let why = refused["detail"].as_str().unwrap();
    for words in ["another cluster", "127.0.0.1:22000", "127.0.0.1:21000"] {
        assert!(why.contains(words), "{words}: {why}");
    }
    // One of its primaries was a node here once, and kept its id when it went there.
    let with_one = other.replace("aaaaaaaa", "256f8fad");
    import("default", &with_one).await.expect(409);
    // More of them are known to the cluster that they are of.
    member.post("/v1/clusters", json!({"name": "other", "driver": "flip"})).await.expect(201);
    import("other", &other).await.expect(200);
    let refused = import("default", &with_one).await.expect(409);
    assert!(refused["detail"].as_str().unwrap().contains("cluster other"), "{refused}");
    import("default", mine).await.expect(200);
    // Replicas have taken over from two of its own, which are gone for good.
    let stays = |line: &&str| !line.starts_with("256f8fad") && !line.starts_with("d4a413bf");
    let taken_over = mine.lines().filter(stays).map(|line| match &line[..8] {
        "58f6a492" => line.replace("slave 256f8fad71da49fc9bd8d75955ece32c6c0cd817", "master -") + " 0-5460",
        "ef0e6002" => line.replace("slave d4a413bf29e5bc388a6be4178f7bdc23d3cf0836", "master -") + " 5461-10922",
        _ => line.to_owned(),
    });
    import("default", &taken_over.collect::<Vec<_>>().join("\n")).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_table_is_replaced_where_the_same_cluster_has_other_primaries() {
    let folder = tempfile::tempdir().unwrap();
    let member = controller(folder.path(), "").await;
    // Masters by number, each with what it owns.
    let text = |masters: &[(u16, &str)]| {
        let line = |(number, slots): &(u16, &str)| {
            let (port, bus) = (21_000 + number, 31_000 + number);
            format!("{number:040} 127.0.0.1:{port}@{bus} master - 0 0 {number} connected{slots}\n")
        };
        masters.iter().map(line).collect::<Vec<_>>().concat()
    };
    let [first, second, third] = [" 0-5460", " 5461-10922", " 10923-16383"];
    let [lower, upper] = [" 0-8191", " 8192-16383"];
    for (name, before, now) in [
        // The table is that of a backup: three were added just before it, and the first three drained and removed after it.
        (
            "restored",
            text(&[(1, first), (2, second), (3, third), (4, ""), (5, ""), (6, "")]),
            text(&[(4, first), (5, second), (6, third)]),
        ),
        // Another tool has put a new server in the place of the second.
        ("replaced", text(&[(11, lower), (12, upper)]), text(&[(11, lower), (13, upper)])),
    ] {
        member.post("/v1/clusters", json!({"name": name, "driver": "flip"})).await.expect(201);
        for text in [before, now] {
            let body = json!({"nodes_text": text, "replace": true});
            member.post(&format!("/v1/clusters/{name}/import"), body).await.expect(200);
        }
    }
}
