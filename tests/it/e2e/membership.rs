//! Membership changes, rolling restarts and leadership transfers under load.

use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::json;
use slotkeeper_client::{ApiRequest, Client};
use slotkeeper_core::wire::ClusterCreate;

use super::*;
use crate::support::harness::{Group, free_port};

/// Clients that create and delete clusters through the SDK until they are stopped.
struct Load {
    stop: Arc<AtomicBool>,
    written: Arc<AtomicU64>,
    clients: Vec<tokio::task::JoinHandle<Vec<String>>>,
}

impl Load {
    fn start(urls: &[String], token: &str) -> Self {
        let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
        let clients = (0..3)
            .map(|number: usize| {
                // Each client prefers a different member.
                let urls: Vec<String> = (0..urls.len()).map(|n| urls[(n + number) % urls.len()].clone()).collect();
                let client = Client::builder(urls).token(token).timeout(Duration::from_secs(20)).build().unwrap();
                let (stop, written) = (Arc::clone(&stop), Arc::clone(&written));
                tokio::spawn(async move {
                    let mut errors = Vec::new();
                    let name = format!("load-{number}");
                    while !stop.load(Ordering::Relaxed) {
                        let body: ClusterCreate =
                            serde_json::from_value(json!({"name": name, "driver": "cache"})).unwrap();
                        match client.create_cluster(&body).await {
                            Err(error) => errors.push(format!("create: {error}")),
                            Ok(created) => {
                                let delete = ApiRequest::delete(format!("/v1/clusters/{name}"));
                                let delete = delete.if_match(created.revision);
                                if let Err(error) = client.send(delete).await {
                                    errors.push(format!("delete: {error}"));
                                }
                            }
                        }
                        written.fetch_add(2, Ordering::Relaxed);
                    }
                    errors
                })
            })
            .collect();
        Self { stop, written, clients }
    }

    async fn wait_for_writes(&self, writes: u64) {
        let target = self.written.load(Ordering::Relaxed) + writes;
        eventually("more writes complete", || async { (self.written.load(Ordering::Relaxed) >= target).then_some(()) })
            .await;
    }

    /// Stops the clients, asserts that no write failed after SDK retries, and returns the number of writes.
    async fn finish(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for client in self.clients {
            let errors = client.await.unwrap();
            assert!(errors.is_empty(), "{errors:?}");
        }
        self.written.load(Ordering::Relaxed)
    }
}

/// Returns a stopped member that is configured to join through `join_url`, and its peer address.
pub(super) fn prepare_joiner(temp_dir: &Path, name: &str, join_url: &str, token: &str, port: u16) -> (Member, String) {
    let peer = format!("127.0.0.1:{port}");
    let token_file = temp_dir.join(format!("{name}.join"));
    let args = ["--peer-listen", &peer, "--join", join_url, "--join-token-file", token_file.to_str().unwrap()];
    let mut member = Member::serve_with(temp_dir, name, &args);
    // The member cannot run without a join token. The caller restarts it once the token exists.
    member.kill_9();
    token.clone_into(&mut member.token);
    (member, peer)
}

/// Runs `member add --voter` and starts `joining` once its token is written. Returns the new member ID.
pub(super) async fn add_voter(member: &Member, joining: &mut Member, peer: &str) -> u64 {
    let token_file = joining.argument("--join-token-file");
    let args =
        ["member", "add", "--voter", "--advertise-peer-address", peer, "-o", "json", "--join-token-file", &token_file];
    let mut command = member.command(&args);
    // On a busy machine, an election can outlast the default.
    command.env("SLOTKEEPER_TIMEOUT", "60s");
    let child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the join token", || async { std::fs::read_to_string(&token_file).ok().filter(|t| t.contains('\n')) })
        .await;
    joining.start();
    let output = tokio::task::spawn_blocking(move || child.wait_with_output().unwrap()).await.unwrap();
    let (out, err) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{}\n{out}\n{err}", output.status);
    assert!(err.contains("is now a voter"), "{err}");
    serde_json::from_str::<Value>(&out).unwrap()["member_id"].as_u64().unwrap()
}

/// Returns `(id, role, is_leader)` for each member.
pub(super) async fn list_members(member: &Member) -> Vec<(u64, String, bool)> {
    let response = member.get("/v1/members").await.expect(200);
    let items = response["items"].as_array().unwrap().iter();
    items
        .map(|item| {
            let role = item["role"].as_str().unwrap().to_owned();
            (item["id"].as_u64().unwrap(), role, item["leader"].as_bool().unwrap())
        })
        .collect()
}

pub(super) async fn voters(member: &Member) -> Vec<u64> {
    list_members(member).await.into_iter().filter(|(_, role, _)| role == "voter").map(|(id, _, _)| id).collect()
}

async fn leader_id(member: &Member) -> u64 {
    eventually("a leader", || async {
        list_members(member).await.into_iter().find(|(_, _, is_leader)| *is_leader).map(|(id, _, _)| id)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn group_grows_and_shrinks_without_failed_writes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let token_file = temp_dir.path().join("admin.token");
    let mut first = Member::serve_with(temp_dir.path(), "m1", &["--admin-token-file", token_file.to_str().unwrap()]);
    let token = eventually("the first admin token", || async {
        std::fs::read_to_string(&token_file).ok().filter(|token| token.ends_with('\n'))
    })
    .await;
    token.trim().clone_into(&mut first.token);
    first.ready().await;
    let rejected = first.post("/v1/members", json!({"peer_address": "127.0.0.1:9"})).await;
    assert!(
        rejected.status == 409 && rejected.body["detail"].as_str().unwrap().contains("peer_listen"),
        "{rejected:?}"
    );

    // A single member needs a peer listener before others can join.
    assert!(first.terminate().success());
    let peer = format!("127.0.0.1:{}", free_port());
    first.add_args(&["--peer-listen", &peer]);
    first.start();
    first.ready().await;
    // The peer address must be registered by the time the member is ready.
    let members = first.get("/v1/members").await.expect(200);
    assert_eq!(members["items"][0]["peer_address"], peer.as_str());
    let mut joiners = Vec::new();
    for name in ["m2", "m3", "m4", "m5", "m6"] {
        joiners.push(prepare_joiner(temp_dir.path(), name, &first.url, &first.token, free_port()));
    }
    let urls: Vec<String> =
        [first.url.clone()].into_iter().chain(joiners.iter().map(|(member, _)| member.url.clone())).collect();
    let load = Load::start(&urls, &first.token);

    for ((joining, peer), number) in joiners[..4].iter_mut().zip(2..) {
        assert_eq!(add_voter(&first, joining, peer).await, number);
        load.wait_for_writes(10).await;
    }
    assert_eq!(voters(&first).await, [1, 2, 3, 4, 5]);
    for (member, _) in &joiners[..4] {
        member.ready().await;
        // Every member serves lease reads.
        eventually("a lease read succeeds", || async {
            (member.get("/v1/clusters/default?consistency=lease").await.status == 200).then_some(())
        })
        .await;
    }

    // Replace a dead member. Its ID is not reused.
    joiners[3].0.kill_9();
    first.cli_ok(&["member", "remove", "5", "--yes"]);
    let (joining, peer) = &mut joiners[4];
    assert_eq!(add_voter(&first, joining, peer).await, 6);
    load.wait_for_writes(10).await;
    assert_eq!(voters(&first).await, [1, 2, 3, 4, 6]);

    // Transfer leadership to a specific member.
    joiners[0].0.cli_ok(&["member", "transfer", "3"]);
    assert_eq!(leader_id(&first).await, 3);
    load.wait_for_writes(10).await;

    // Remove the leader, then all other members but one. Each removed member exits.
    let third = &joiners[1].0;
    third.cli_ok(&["member", "remove", "3", "--yes", "--reason", "smaller"]);
    assert_eq!(wait_for_exit(&mut joiners[1].0).await, 11);
    assert!(joiners[1].0.log_text().contains("was removed from the group"), "{}", joiners[1].0.log_text());
    joiners[1].0.start();
    assert_eq!(wait_for_exit(&mut joiners[1].0).await, 11, "a removed member must not restart");
    for id in ["2", "4", "1"] {
        joiners[4].0.cli_ok(&["member", "remove", id, "--yes"]);
        load.wait_for_writes(10).await;
    }
    assert_eq!(voters(&joiners[4].0).await, [6]);
    for member in [&mut first].into_iter().chain(joiners.iter_mut().take(3).step_by(2).map(|(member, _)| member)) {
        assert_eq!(wait_for_exit(member).await, 11, "{}", member.log_text());
    }
    let survivor = &joiners[4].0;
    let last = survivor.cli(&["member", "remove", "6", "--yes"]);
    let stderr = String::from_utf8_lossy(&last.stderr).into_owned();
    assert!(last.status.code() == Some(3) && stderr.contains("only voter"), "{stderr}");

    assert!(load.finish().await >= 100);
    let audit = verify_audit_log(survivor).await;
    let count = |action: &str| audit.iter().filter(|record| record["action"] == action).count();
    assert_eq!((count("member.add"), count("member.promote"), count("member.remove")), (5, 5, 5));
}

#[tokio::test(flavor = "multi_thread")]
async fn removal_that_would_lose_quorum_is_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let (dead, other) = ((leader + 1) % 3, (leader + 2) % 3);
    group.members[dead].kill_9();
    let number = |index: usize| (index + 1).to_string();
    let rejected = eventually("the leader detects the dead member", || async {
        let output = group.members[leader].cli(&["member", "remove", &number(other), "--yes"]);
        assert!(!output.status.success(), "the removal would leave one live voter of two");
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        stderr.contains("would remain, 2 needed").then_some((output.status.code(), stderr))
    })
    .await;
    assert!(rejected.0 == Some(3) && rejected.1.contains("1 reachable"), "{rejected:?}");
    let promoted = group.members[leader].cli(&["member", "promote", "9"]);
    assert_eq!(promoted.status.code(), Some(5), "{promoted:?}");
    let dead_leader = group.members[leader].cli(&["member", "transfer", &number(dead)]);
    assert_eq!(dead_leader.status.code(), Some(3), "{dead_leader:?}");
    // Removing the dead member preserves the quorum.
    group.members[leader].cli_ok(&["member", "remove", &number(dead), "--yes"]);
    group.members[other].post("/v1/clusters", json!({"name": "after", "driver": "cache"})).await.expect(201);
    // The removed member learns of its removal when it restarts, and exits.
    group.members[dead].start();
    assert_eq!(wait_for_exit(&mut group.members[dead]).await, 11);
    assert!(group.members[dead].log_text().contains("was removed"), "{}", group.members[dead].log_text());
}

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_fails_no_request_after_retry() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let urls: Vec<String> = group.members.iter().map(|member| member.url.clone()).collect();
    let load = Load::start(&urls, &group.members[0].token);
    load.wait_for_writes(20).await;
    for index in 0..3 {
        let before = group.leader().await;
        let status = group.members[index].terminate();
        assert!(status.success(), "{status}");
        load.wait_for_writes(5).await;
        if before == index {
            let text = group.members[index].log_text();
            assert!(text.contains("leadership transfer to member"), "{text}");
        }
        group.members[index].start();
        group.members[index].ready().await;
        load.wait_for_writes(10).await;
    }
    load.finish().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_runs_each_action_once_across_leader_changes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    // The overlap is longer than the time between two actions, so each leader change meets an action in flight.
    let plan = start_slow_rollout(&group.members[0], "600ms").await;

    for round in 1..=6 {
        let leader = group.leader().await;
        let next = (leader + 1) % 3;
        wait_for_progress(&group.members[next], &plan).await;
        let before = rollout(&group.members[next], &plan).await;
        let term = term_of(&group.members[next]).await;
        match round % 3 {
            0 => {
                group.members[leader].kill_9();
                group.members[leader].start();
                group.members[leader].ready().await;
            }
            1 => {
                let path = format!("/v1/members/{}/transfer-leadership", next + 1);
                group.members[leader].post(&path, json!({})).await.expect(200);
            }
            _ => {
                group.members[leader].signal("STOP");
                eventually("another leader", || async {
                    let status = group.members[next].get("/v1/status").await.expect(200);
                    (status["leader"].as_u64()? != leader as u64 + 1).then_some(())
                })
                .await;
                group.members[leader].signal("CONT");
            }
        }
        // Confirm that the term changed while the rollout was running.
        assert_eq!(before["state_reason"], "moving");
        eventually("another term", || async { (term_of(&group.members[next]).await > term).then_some(()) }).await;
        // A resumed leader reports itself as the leader until it sees the new term.
        eventually("the step-down", || async { (term_of(&group.members[leader]).await > term).then_some(()) }).await;
    }
    finish_slow_rollout(&group.members[0], &plan).await;

    let audit = verify_audit_log(&group.members[0]).await;
    assert_actions_ran_once(&group.members[0], &plan).await;
    let is_step = |record: &&Value| record["action"] == "action.begin" || record["action"] == "action.finish";
    let moves_slots = |record: &Value| record["events"].as_array().unwrap().iter().any(|e| e["event"] == "slots_moved");
    assert_eq!(audit.iter().filter(is_step).find(|record| !moves_slots(record)), None, "the audit log omits progress");
}

/// Asserts that each action of the plan has begun once and is done.
pub(super) async fn assert_actions_ran_once(member: &Member, plan: &Value) {
    let path = format!("{CLUSTER}/plans/{}/actions?limit=1000", plan["id"].as_str().unwrap());
    let page = member.get(&path).await.expect(200);
    let actions = page["items"].as_array().unwrap();
    assert_eq!(actions.len(), plan["actions"].as_array().unwrap().len());
    for action in actions {
        assert_eq!((&action["state"], &action["attempts"]), (&json!("done"), &json!(1)), "{action}");
    }
}

async fn term_of(member: &Member) -> u64 {
    member.get("/v1/status").await.expect(200)["term"].as_u64().unwrap()
}
