//! Three-member groups: bootstrap, request forwarding, leader failover and loss of quorum.

use serde_json::json;

use super::*;
use crate::support::harness::Group;

#[tokio::test(flavor = "multi_thread")]
async fn rollout_continues_after_leader_crash() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [2, 0, 1]).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let survivor = (leader + 2) % 3;

    // Send every request to a follower to exercise forwarding.
    let member = &group.members[follower];
    import(member, "01-3m3r.nodes.txt").await;
    set_limits(member, json!({"slots_per_second": 1000})).await;
    let drained = "3ff99ba2b5e26e3974d67804ec06fc2106c86fea";
    let request = json!({
        "add": [
            {"name": "new-1", "host": "127.0.0.1", "port": 21003},
            {"name": "new-2", "host": "127.0.0.1", "port": 21004},
        ],
        "drain_shards": [drained],
        "keep": true,
    });
    let plan = propose(member, request).await;
    let approver = token(member, "alice", "approver").await;
    let urls = group.members.iter().map(|member| member.url.clone()).collect();
    let watcher = Watcher::start(urls, group.members[0].token.clone());
    let admin = group.members[follower].token.clone();
    group.members[follower].token = approver;
    let approval = json!({"digest": plan["digest"], "acks": acks(&plan)});
    let path = format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap());
    group.members[follower].post(&format!("{path}/approvals"), approval).await.expect(200);
    group.members[follower].token = admin;
    group.members[follower].post(&format!("{path}/rollout"), json!({})).await.expect(201);

    wait_for_slots_done(&group.members[follower], &plan, 500).await;
    group.members[leader].kill_9();
    wait_for_state(&group.members[survivor], &plan, "done").await;
    assert_eq!(slot_counts(&group.members[follower]).await, target_counts(&plan));
    assert_eq!(target_counts(&plan)[drained], 0);

    // The killed member restarts and converges on the same state.
    group.members[leader].start();
    group.members[leader].ready().await;
    eventually("all members have the same state", || async {
        let mut hashes = Vec::new();
        for member in &group.members {
            let status = member.request(Method::GET, "/v1/status", None).await.ok()?.body;
            hashes.push((status["state_hash_index"].as_u64()?, status["state_hash"].as_str()?.to_owned()));
        }
        hashes.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    })
    .await;
    let versions = watcher.finish();
    assert!(versions.len() > 10, "{versions:?}");
    for member in &group.members {
        verify_audit_log(member).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_group_crash_keeps_writes_and_needs_quorum_to_resume() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    for number in 0..5 {
        let body = json!({"name": format!("c{number}"), "driver": "cache"});
        group.members[number % 3].post("/v1/clusters", body).await.expect(201);
    }
    for member in &mut group.members {
        member.kill_9();
    }
    group.members[1].start();
    let response = eventually("the member responds", || async {
        group.members[1].request(Method::POST, "/v1/clusters", Some(json!({"name": "x", "driver": "cache"}))).await.ok()
    })
    .await;
    assert_eq!(response.status, 503, "no quorum: {}", response.body);
    assert!(response.headers.contains_key("retry-after"));
    group.members[0].start();
    group.members[2].start();
    for member in &group.members {
        member.ready().await;
        let clusters = member.get("/v1/clusters").await.expect(200);
        let names: Vec<&str> =
            clusters["items"].as_array().unwrap().iter().map(|c| c["name"].as_str().unwrap()).collect();
        for expected in ["c0", "c1", "c2", "c3", "c4"] {
            assert!(names.contains(&expected), "{expected} in {names:?}");
        }
    }
}

/// The survivor is the former leader, which never learns of a higher term.
#[tokio::test(flavor = "multi_thread")]
async fn member_without_quorum_reports_no_leader_and_serves_topology() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let (killed, other) = ((leader + 1) % 3, (leader + 2) % 3);
    group.members[leader].ready().await;
    group.members[killed].kill_9();
    group.members[other].kill_9();
    let survivor = &group.members[leader];
    eventually("the member is not ready", || async { (survivor.get("/readyz").await.status == 503).then_some(()) })
        .await;
    let status = survivor.get("/v1/status").await.expect(200);
    assert_eq!((&status["leader"], &status["ready"]), (&Value::Null, &json!(false)), "{status}");
    let topology = survivor.get("/v1/clusters/default/topology").await;
    assert_eq!(topology.status, 200);
    assert!(!topology.headers.contains_key("slotkeeper-leader"));
    assert!(topology.headers.contains_key("slotkeeper-stale-ms"));
    assert_eq!(survivor.get("/livez").await.status, 200);
    assert_eq!(survivor.get("/readyz/read").await.status, 200);

    // The CLI reports the missing quorum regardless of which endpoint it tries last.
    let stdout = survivor.cli_ok(&["status"]);
    assert!(stdout.contains("leader none") && stdout.contains("NOT READY") && stdout.contains("default"), "{stdout}");
    let dead = group.members[killed].url.clone();
    // Each command retries for ten seconds, so they run side by side.
    let commands = [
        &["cluster", "list"][..],
        &["cluster", "list", "--endpoint", &dead],
        &["cluster", "create", "x", "--driver=cache"],
    ]
    .map(|args| survivor.command(args));
    for child in commands.map(|mut command| command.stderr(std::process::Stdio::piped()).spawn().unwrap()) {
        let rejected = child.wait_with_output().unwrap();
        let stderr = String::from_utf8_lossy(&rejected.stderr);
        assert!(
            rejected.status.code() == Some(6) && stderr.contains("no leader: a majority of the Raft members"),
            "{stderr}"
        );
    }

    // Membership changes have a longer timeout, but without a quorum they must fail as fast as writes.
    for change in ["promote", "transfer-leadership"] {
        let started = std::time::Instant::now();
        let path = format!("/v1/members/{}/{change}", other + 1);
        let response = survivor.request(Method::POST, &path, None).await.unwrap();
        let took = started.elapsed();
        assert!(response.status == 503 && took.as_secs() < 5, "{change}: {} after {took:?}", response.body);
    }

    // Each peer is logged once when it becomes unreachable and once when it recovers.
    let lines = |needle: &str| survivor.log_text().lines().filter(|line| line.contains(needle)).count();
    eventually("both peers are logged as unreachable", || async { (lines("is unreachable") == 2).then_some(()) }).await;
    // Without suppression, openraft would have logged about a dozen lines per second.
    assert!(lines("openraft::") < 20, "{}", survivor.log_text());
    group.members[killed].start();
    let survivor = &group.members[leader];
    eventually("the recovery is logged", || async { survivor.log_text().contains("is reachable again").then_some(()) })
        .await;
    let warnings = survivor.log_text().lines().filter(|line| line.contains("is unreachable")).count();
    assert_eq!(warnings, 2, "{}", survivor.log_text());
}

/// An outdated store lacks entries that the member has acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn member_with_outdated_store_is_rejected() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    group.members[follower].terminate();
    let (dir, old) = (group.members[follower].data_dir(), temp_dir.path().join("old"));
    copy_dir(&dir, &old);
    group.members[follower].start();
    group.members[follower].ready().await;
    for number in 0..5 {
        let body = json!({"name": format!("c{number}"), "driver": "cache"});
        group.members[follower].post("/v1/clusters", body).await.expect(201);
    }
    group.members[follower].terminate();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(&old, &dir);
    group.members[follower].start();

    let code = eventually("the outdated member exits", || {
        let exit_code = group.members[follower].exit_code();
        async move { exit_code }
    })
    .await;
    assert_eq!(code, 10);
    assert!(group.members[follower].log_text().contains("rejected this member"));
    for index in [leader, other] {
        assert_eq!(group.members[index].exit_code(), None, "healthy members must keep running");
    }
    group.members[other].post("/v1/clusters", json!({"name": "after", "driver": "cache"})).await.expect(201);
    let clusters = group.members[other].get("/v1/clusters").await.expect(200);
    assert_eq!(clusters["items"].as_array().unwrap().len(), 7, "{clusters}");
}

pub fn copy_dir(from: &std::path::Path, to: &std::path::Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

pub(super) async fn token(member: &Member, name: &str, role: &str) -> String {
    let response = member.post("/v1/tokens", json!({"name": name, "role": role})).await.expect(201);
    response["secret"].as_str().unwrap_or_else(|| panic!("{response}")).to_owned()
}

pub(super) fn acks(plan: &Value) -> Vec<&Value> {
    plan["checks"].as_array().unwrap().iter().filter(|c| c["needs_ack"] == true).map(|c| &c["code"]).collect()
}
