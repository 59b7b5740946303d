//! Estimates, `--pace`, and the back-off without a controller group.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::Value;

use super::*;

/// Forwards a port to `server`, and delays each request.
fn start_delay_proxy(server: SocketAddr, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind((server.ip(), 0)).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(server) else { return };
            for (from, to, delay) in [(&client, &server, delay), (&server, &client, Duration::ZERO)] {
                let mut from = from.try_clone().unwrap();
                let mut to = to.try_clone().unwrap();
                to.set_nodelay(true).unwrap();
                thread::spawn(move || {
                    let mut bytes = vec![0; 1 << 20];
                    while let Ok(count @ 1..) = from.read(&mut bytes) {
                        thread::sleep(delay);
                        drop(to.write_all(&bytes[..count]));
                    }
                });
            }
        }
    });
    address
}

fn preview(user: &User, line: &str) -> Value {
    let output = user.command(&format!("{line} --dry-run -o json")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice::<Value>(&output.stdout).unwrap()["plan"].take()
}

#[test]
fn plan_measures_and_reports_the_distance_to_the_servers() {
    let user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let mut proxies = Vec::new();
    for server in &user.cluster.servers {
        let proxy = start_delay_proxy(server.address(), Duration::from_millis(50));
        server.query(&["CONFIG", "SET", "cluster-announce-port", &proxy.port().to_string()]);
        let is_known = |other: &Server| other.query(&["CLUSTER", "NODES"]).text().contains(&format!("{proxy}@"));
        until("all nodes know the proxy", || user.cluster.servers.iter().all(is_known).then_some(()));
        proxies.push(proxy);
    }
    let plan = preview(&user, &format!("apply --seed {} --drain {}", proxies[0], proxies[2]));
    // About 600 slots have keys, and each needs at least one round trip.
    assert!(plan["summary"]["eta_seconds"][0].as_u64().unwrap() >= 30, "{}", plan["summary"]);
    let warning = plan["checks"].as_array().unwrap().iter().find(|check| check["code"] == "distance");
    assert!(warning.is_some_and(|check| check["level"] == "warn"), "{}", plan["checks"]);
}

async fn drain_has_an_eta_in_the_plan_and_from_the_start(flavor: Flavor) {
    let user = User::with_cluster(3, 0, &options(flavor));
    let output = user.run(&format!("apply --seed {} --drain {} --yes", user.address(0), user.address(2)), 0);
    assert_contains(&output, "| ETA ");
    let first = output.lines().find(|line| line.starts_with("running, "));
    assert!(first.is_some_and(|line| line.contains(", ETA ")), "{output}");
}
test_on!(drain_has_an_eta_in_the_plan_and_from_the_start: redis7, valkey);

#[test]
fn pace_sets_the_moves_per_target_for_one_run() {
    let mut user = User::with_cluster(3, 0, &options(Flavor::Redis7));
    let add = format!("apply --seed {} --add {}", user.address(0), user.add_server());
    // The previews share the state that this run creates.
    user.run(&format!("apply --seed {} --pace gentle --yes", user.address(0)), 0);
    for (flags, moves) in [("--pace fast", 8), ("", 4), ("--pace gentle", 1), ("--pace gentle --moves-per-target 8", 8)]
    {
        assert_eq!(preview(&user, &format!("{add} {flags}"))["limits"]["moves_per_target"], moves, "{flags}");
    }
    user.run(&format!("{add} --pace fast --yes"), 0);
    user.assert_intact();
}

#[test]
fn apply_waits_for_a_lagging_replica_and_says_how_to_go_on() {
    let user = User::with_cluster(2, 1, &options(Flavor::Redis7));
    let source = &user.cluster.servers[0];
    let replica = &user.cluster.servers[2];
    user.cluster.wait_for_replication(0);
    replica.query(&["CLIENT", "PAUSE", "600000", "WRITE"]);
    source.query(&["SET", "bar", &"x".repeat(17 << 20)]);
    source.query(&["DEL", "bar"]);
    let line = format!("apply --seed {} --add {},weight=2 --yes", user.address(0), user.address(1));
    for (pace, is_stated) in [("fast", true), ("normal", false)] {
        let plan = preview(&user, &format!("{line} --pace {pace}"));
        assert_eq!(plan["limits"]["pace"], pace);
        assert_eq!(plan["checks"].as_array().unwrap().iter().any(|check| check["code"] == "keys-at-risk"), is_stated);
    }
    let run = user.start(&format!("{line} --slots-per-second 500"));
    run.wait_for("replica lag is");
    assert_contains(&run.wait_for("--pace fast"), &format!("waiting for {}: replica lag is", replica.address()));
    run.signal("INT");
    run.finish(130);
    let output = user.run(&format!("{line} --pace fast"), 0);
    assert!(!output.lines().any(|line| line.starts_with("running") && line.contains("replica lag is")), "{output}");
    replica.query(&["CLIENT", "UNPAUSE"]);
    user.assert_intact();
}
