//! Only the current leader sends the commands that add or remove nodes, and observes drift.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tokio::time::sleep;

use super::CLUSTER;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::event_stream::EventStream;
use crate::support::harness::{Group, GroupConfig, Member, eventually};

/// How long the leader is paused. This exceeds the time that it spends trying to forward a request to a new leader.
const PAUSE: Duration = Duration::from_secs(3);

/// Starts three controllers and imports the cluster. Each waits once at the failpoint until its hold file is removed.
async fn group(dir: &Path, cluster: &Cluster, failpoint: Option<&str>) -> Group {
    let mut setting = GroupConfig::direct(3);
    if let Some(failpoint) = failpoint {
        let value = format!("{failpoint}:hold={}", hold_file(dir, "{id}").display());
        setting.env.push(("SLOTKEEPER_FAILPOINT".to_owned(), value));
    }
    let group = Group::start_with(dir, &[0, 1, 2], &setting).await;
    let seed = cluster.servers[0].address().to_string();
    group.members[0].post(&format!("{CLUSTER}/import"), json!({"seed": seed})).await.expect(200);
    group
}

/// Releases every controller that reaches the failpoint.
async fn release(dir: &Path) -> Infallible {
    loop {
        for member in ["1", "2", "3"] {
            drop(std::fs::remove_file(hold_file(dir, member)));
        }
        sleep(Duration::from_millis(20)).await;
    }
}

async fn post(member: &Member, cluster: &Cluster, server: usize) -> u16 {
    // Do not retry: the next leader would also wait at the failpoint.
    let body = Some(node_spec(cluster, server));
    member.request(reqwest::Method::POST, &format!("{CLUSTER}/nodes"), body).await.unwrap().status.as_u16()
}

async fn remove(member: &Member, id: &str) -> u16 {
    let path = format!("{CLUSTER}/nodes/{id}");
    let etag = member.get(&path).await.headers["etag"].to_str().unwrap().to_owned();
    let removed = member.request_with(reqwest::Method::DELETE, &path, None, &[("if-match", &etag)]).await;
    removed.unwrap().status.as_u16()
}

fn hold_file(dir: &Path, member: &str) -> PathBuf {
    dir.join(format!("hold-{member}"))
}

fn knows(server: &Server, id: &str) -> bool {
    server.query(&["CLUSTER", "NODES"]).text().contains(id)
}

fn node_spec(cluster: &Cluster, server: usize) -> Value {
    json!({"host": "127.0.0.1", "port": cluster.servers[server].port, "propose": false})
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_forwards_node_changes_to_leader() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let group = group(dir.path(), &cluster, None).await;
    let leader = group.leader().await;
    let follower = &group.members[(leader + 1) % 3];
    let server = cluster.add_server();
    let id = cluster.servers[server].id();
    follower.post(&format!("{CLUSTER}/nodes"), node_spec(&cluster, server)).await.expect(201);
    assert!(cluster.servers.iter().all(|server| knows(server, &id)));
    // The follower relays the leader's errors.
    let owner = cluster.servers[0].id();
    let refused = follower.cli(&["node", "remove", &owner, "--yes"]);
    assert_eq!(refused.status.code(), Some(3), "{refused:?}");
    cluster.servers[1].kill_9();
    let refused = follower.cli(&["node", "remove", &id, "--yes"]);
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(output.contains("could not forget") && !refused.status.success(), "{output}");
    cluster.servers[1].restart();
    cluster.wait_for_agreement();
    follower.cli_ok(&["node", "remove", &id, "--yes"]);
    assert!(cluster.servers[..3].iter().all(|server| !knows(server, &id)));
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_sends_no_meet_or_forget() {
    for failpoint in ["before-meet", "before-forget"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
        let group = group(dir.path(), &cluster, Some(failpoint)).await;
        let server = cluster.add_server();
        let id = cluster.servers[server].id();
        if failpoint == "before-forget" {
            group.members[0].post(&format!("{CLUSTER}/nodes"), node_spec(&cluster, server)).await.expect(201);
        }
        let leader = group.leader().await;
        let old = &group.members[leader];
        let file = hold_file(dir.path(), &(leader + 1).to_string());
        let request = async {
            if failpoint == "before-meet" { post(old, &cluster, server).await } else { remove(old, &id).await }
        };
        let depose = async {
            eventually("the leader reaches the failpoint", || async { file.exists().then_some(()) }).await;
            old.signal("STOP");
            let stopped = Instant::now();
            let others = [(leader + 1) % 3, (leader + 2) % 3];
            eventually("a new leader is elected", || async {
                for other in others {
                    let status = group.members[other].get("/v1/status").await.body;
                    if status["role"] == "leader" {
                        return Some(());
                    }
                }
                None
            })
            .await;
            sleep(PAUSE.saturating_sub(stopped.elapsed())).await;
            // Release the failpoint first so that the old leader continues as soon as it resumes.
            std::fs::remove_file(&file).unwrap();
            old.signal("CONT");
        };
        let (status, ()) = tokio::join!(request, depose);
        assert!([409, 503].contains(&status), "{failpoint}: {status}");
        // The old leader sent neither `CLUSTER MEET` nor `CLUSTER FORGET`.
        for server in &cluster.servers[..3] {
            assert_eq!(knows(server, &id), failpoint == "before-forget", "{failpoint}: {}", server.address());
        }
        // The new leader completes the operation.
        let next = group.leader().await;
        let next = &group.members[next];
        let retry = async {
            if failpoint == "before-meet" { post(next, &cluster, server).await } else { remove(next, &id).await }
        };
        let status = tokio::select! {
            status = retry => status,
            never = release(dir.path()) => match never {},
        };
        assert!([200, 201].contains(&status), "{failpoint}: {status}");
        for server in &cluster.servers[..3] {
            assert_eq!(knows(server, &id), failpoint == "before-meet", "{failpoint}: {}", server.address());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_streams_the_drift_that_the_leader_observes() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let group = group(dir.path(), &cluster, None).await;
    let mut stream = EventStream::open(&group.members[(group.leader().await + 1) % 3], "/v1/events").await;
    cluster.servers[0].query(&["CLUSTER", "SETSLOT", "866", "MIGRATING", &cluster.servers[1].id()]);
    while stream.expect("drift").await.data["drift"] != json!({"open-slot": 1}) {}
    cluster.servers[0].query(&["CLUSTER", "SETSLOT", "866", "STABLE"]);
    while stream.expect("drift").await.data["drift"] != json!({}) {}
}
