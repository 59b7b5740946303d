//! Only the current leader sends the commands that add or remove nodes, and observes drift.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use super::CLUSTER;
use crate::e2e::cli_json;
use crate::plan_state::has_succeeded;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::event_stream::EventStream;
use crate::support::harness::{Group, GroupConfig, Member, eventually};

/// A `CLUSTER MEET` would take effect within this time.
const HANDSHAKE_TIME: Duration = Duration::from_secs(1);

/// Starts three controllers and imports the cluster. Each waits once at the failpoint until its hold file is removed.
async fn group(dir: &Path, cluster: &Cluster, failpoint: Option<&str>) -> Group {
    let mut setting = GroupConfig::direct(3);
    if let Some(failpoint) = failpoint {
        let value = format!("{failpoint}:hold={}", hold_file(dir, "{id}").display());
        setting.env.push(("SLOTKEEPER_FAILPOINT".to_owned(), value));
    }
    let group = Group::start_with(dir, &[0, 1, 2], &setting).await;
    let seed = cluster.servers[0].address().to_string();
    group.members[0].post(&format!("{CLUSTER}/adopt"), json!({"seed": seed})).await.expect(200);
    group.members[0].cli_ok(&["cluster", "set", "--approvals", "0"]);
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

/// Runs a command that proposes a plan, and starts the plan. Returns the path of its rollout.
async fn start(member: &Member, command: &[&str]) -> String {
    let path = format!("{CLUSTER}/plans/{}/rollout", cli_json(member, command)["plan"]["id"].as_str().unwrap());
    member.post(&path, json!({})).await.expect(201);
    path
}

async fn wait_for_success(member: &Member, rollout: &str) {
    eventually("the rollout succeeds", || async { has_succeeded(&member.get(rollout).await.body).then_some(()) }).await;
}

fn hold_file(dir: &Path, member: &str) -> PathBuf {
    dir.join(format!("hold-{member}"))
}

fn knows(server: &Server, id: &str) -> bool {
    server.query(&["CLUSTER", "NODES"]).text().contains(id)
}

#[tokio::test(flavor = "multi_thread")]
async fn follower_checks_and_proposes_node_changes() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
    let group = group(dir.path(), &cluster, None).await;
    let leader = group.leader().await;
    let follower = &group.members[(leader + 1) % 3];
    let server = cluster.add_server();
    let (id, address) = (cluster.servers[server].id(), cluster.servers[server].address().to_string());
    wait_for_success(follower, &start(follower, &["plan", "create", "--add", &format!("{address},weight=0")]).await)
        .await;
    assert!(cluster.servers.iter().all(|server| knows(server, &id)));
    let owner = cluster.servers[0].id();
    let refused = follower.cli(&["node", "remove", &owner, "--yes"]);
    assert_eq!(refused.status.code(), Some(3), "{refused:?}");
    cluster.servers[1].kill_9();
    let refused = follower.cli(&["node", "remove", &id, "--yes", "-o", "json"]);
    let output = String::from_utf8_lossy(&refused.stdout).into_owned();
    assert!(output.contains("could not forget") && !refused.status.success(), "{output}");
    cluster.servers[1].restart();
    cluster.wait_for_agreement();
    wait_for_success(follower, &start(follower, &["node", "remove", &id, "--yes"]).await).await;
    assert!(cluster.servers[..3].iter().all(|server| !knows(server, &id)));
}

#[tokio::test(flavor = "multi_thread")]
async fn deposed_leader_sends_no_meet_or_forget() {
    for failpoint in ["before-meet", "before-forget"] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = Cluster::start(dir.path(), 3, 0, &Options::default());
        let group = group(dir.path(), &cluster, Some(failpoint)).await;
        let server = cluster.add_server();
        let (id, address) = (cluster.servers[server].id(), cluster.servers[server].address().to_string());
        let mut rollout = start(&group.members[0], &["plan", "create", "--add", &format!("{address},weight=0")]).await;
        if failpoint == "before-forget" {
            wait_for_success(&group.members[0], &rollout).await;
            rollout = start(&group.members[0], &["node", "remove", &id, "--yes"]).await;
        }
        let leader = group.leader().await;
        let old = &group.members[leader];
        let is_held = |member: usize| hold_file(dir.path(), &(member + 1).to_string()).exists();
        eventually("the leader reaches the failpoint", || async { is_held(leader).then_some(()) }).await;
        old.signal("STOP");
        let is_resumed = || is_held((leader + 1) % 3) || is_held((leader + 2) % 3);
        eventually("a new leader reaches the failpoint", || async { is_resumed().then_some(()) }).await;
        // Release the failpoint first so that the old leader continues as soon as it resumes.
        std::fs::remove_file(hold_file(dir.path(), &(leader + 1).to_string())).unwrap();
        old.signal("CONT");
        let role = || async { old.get("/v1/status").await.body["role"].clone() };
        eventually("the old leader steps down", || async { (role().await == "follower").then_some(()) }).await;
        sleep(HANDSHAKE_TIME).await;
        // The old leader sent neither `CLUSTER MEET` nor `CLUSTER FORGET`.
        for server in &cluster.servers[..3] {
            assert_eq!(knows(server, &id), failpoint == "before-forget", "{failpoint}: {}", server.address());
        }
        // The new leader completes the action.
        tokio::select! {
            () = wait_for_success(old, &rollout) => {}
            never = release(dir.path()) => match never {},
        }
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
