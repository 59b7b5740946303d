//! Saving, inspecting and restoring backups, and `force-new-group`.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};

use slotkeeper_client::{CacheOptions, Client, TopologyCache};
use slotkeeper_core::domain::ClusterName;
use slotkeeper_test_support::http_client;

use super::*;
use crate::support::harness::{BINARY, Group, TIMEOUT, free_port};

fn slotkeeper(args: &[&str]) -> Output {
    Command::new(BINARY).args(args).output().unwrap()
}

fn parse_output(output: &Output) -> Value {
    assert!(output.status.success(), "{}\n{}", output.status, String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Runs a command, asserts its exit code, and returns stderr.
fn run_failing(args: &[&str], code: i32) -> String {
    let output = slotkeeper(args);
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {stderr}");
    stderr
}

async fn version(member: &Member) -> (u64, u64) {
    let topology = member.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.expect(200);
    (topology["generation"].as_u64().unwrap(), topology["epoch"].as_u64().unwrap())
}

async fn last_audit(member: &Member) -> Value {
    let records = member.get("/v1/audit?limit=1000").await.expect(200);
    records["items"].as_array().unwrap().last().unwrap().clone()
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_is_verified_restored_and_accepted_by_clients() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut old = Member::dev(temp_dir.path());
    old.ready().await;
    import(&old, "01-3m3r.nodes.txt").await;
    let before = version(&old).await;
    let file = temp_dir.path().join("backup");

    let saved = parse_output(&old.cli(&["snapshot", "save", path_str(&file), "-o", "json"]));
    assert_eq!(saved["clusters"], json!([["default", format!("{}.{}", before.0, before.1)]]));
    assert_eq!(std::fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
    let status = old.get("/v1/status").await.expect(200);
    assert_eq!((&saved["group_id"], &saved["state_hash"]), (&status["group_id"], &status["state_hash"]));
    let again = old.cli(&["snapshot", "save", path_str(&file)]);
    assert_eq!(again.status.code(), Some(3), "an existing backup must not be overwritten");
    assert_eq!(parse_output(&slotkeeper(&["snapshot", "verify", path_str(&file), "-o", "json"])), saved);
    assert!(old.cli_ok(&["snapshot", "verify", path_str(&file)]).contains("records 1 to "));

    // The restore loses this change. A client that has cached it must still accept the restored topology.
    old.skip_reviews().await;
    old.post(&format!("{CLUSTER}/nodes"), json!({"name": "late", "address": "127.0.0.1:21009", "weight": 0}))
        .await
        .expect(200);
    let after = version(&old).await;
    assert!(after > before);
    let port = free_port();
    let client = Client::new([old.url.clone(), format!("http://127.0.0.1:{port}")]).unwrap();
    let cache = TopologyCache::start(&client, &ClusterName::new("default").unwrap(), CacheOptions::default());
    let mut cached = cache.watch();
    let newest =
        cached.wait_for(|cached| cached.is_some_and(|cached| cached.epoch.0 == after.1)).await.unwrap().unwrap();
    old.kill_9();

    let new_dir = temp_dir.path().join("new");
    let restore =
        ["snapshot", "restore", path_str(&file), "--data-dir", path_str(&new_dir), "--by", "alice", "--reason", "fire"];
    let report = parse_output(&slotkeeper(&[&restore[..], &["-o", "json"]].concat()));
    assert_ne!(report["group_id"], saved["group_id"]);
    assert!(run_failing(&restore, 2).contains("is not empty"));
    let new = Member::serve_on(port, &new_dir, &[], Vec::new());
    new.ready().await;
    let updated = cached.wait_for(|cached| cached.is_some_and(|cached| cached > newest));
    let updated = tokio::time::timeout(TIMEOUT, updated).await.expect("the cache did not update").unwrap().unwrap();
    assert_eq!((updated.generation.0, updated.epoch.0), version(&new).await);
    let restored = version(&new).await;
    assert!(restored.0 > after.0 && restored.1 == before.1, "{restored:?} after {after:?}");
    assert!(new.get(&format!("{CLUSTER}/nodes/late")).await.status == 404);
    assert_eq!(new.get("/v1/status").await.expect(200)["group_id"], report["group_id"]);
    let record = last_audit(&new).await;
    assert_eq!((&record["action"], &record["reason"]), (&json!("group.restore"), &json!("fire")));
    assert_eq!(record["by"]["name"], "alice");
    verify_audit_log(&new).await;

    // Corrupt, unsupported and missing snapshots are rejected.
    let bytes = std::fs::read(&file).unwrap();
    for at in [5, 60, bytes.len() / 3, bytes.len() - 200, bytes.len() - 40] {
        let mut corrupted = bytes.clone();
        corrupted[at] ^= 4;
        let path = temp_dir.path().join("bent");
        std::fs::write(&path, corrupted).unwrap();
        run_failing(&["snapshot", "verify", path_str(&path)], 10);
        let other = temp_dir.path().join("other");
        run_failing(&["snapshot", "restore", path_str(&path), "--data-dir", path_str(&other), "--reason", "x"], 10);
        assert!(!other.exists());
    }
    let newer = String::from_utf8(bytes).unwrap().replace("{\"slotkeeper_snapshot\":", "{\"slotkeeper_snapshot\":7");
    std::fs::write(&file, newer).unwrap();
    assert!(run_failing(&["snapshot", "verify", path_str(&file)], 10).contains("incompatible version"));
    assert!(run_failing(&["snapshot", "verify", "."], 2).contains("is a directory"));
    let stderr = run_failing(&["snapshot", "verify", path_str(&temp_dir.path().join("nowhere"))], 2);
    assert!(!stderr.contains("data directory"), "the error must refer to a file: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn restored_rollout_is_paused_with_its_actions_in_flight() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut old = Member::dev(temp_dir.path());
    old.ready().await;
    import(&old, "01-3m3r.nodes.txt").await;
    set_limits(&old, json!({"slots_per_second": 500, "overlap": "1000ms"})).await;
    let plan = propose(&old, json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}]})).await;
    approve_and_start(&old, &old, &plan).await;
    wait_for_slots_done(&old, &plan, 100).await;
    let file = temp_dir.path().join("backup");
    old.cli_ok(&["snapshot", "save", path_str(&file)]);
    old.kill_9();

    let dir = temp_dir.path().join("new");
    parse_output(&slotkeeper(&[
        "snapshot",
        "restore",
        path_str(&file),
        "--data-dir",
        path_str(&dir),
        "--reason",
        "x",
        "-o",
        "json",
    ]));
    let new = Member::serve_on(free_port(), &dir, &[], Vec::new());
    new.ready().await;
    let paused = rollout(&new, &plan).await;
    assert_eq!(paused["state_reason"], "restored");
    assert_eq!(paused["cause"]["code"], "restored", "{paused}");
    assert!(paused["cause"]["hint"].as_str().unwrap().contains("resume the rollout"), "{paused}");
    assert_ne!(paused["progress"]["slots_in_flight"], 0);
    let paused_topology = topology(&new).await;
    // Twice the overlap period, after which a running move would have finished.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(rollout(&new, &plan).await, paused);
    assert_eq!(topology(&new).await, paused_topology);

    new.cli_ok(&["rollout", "resume"]);
    wait_for_slots_done(&new, &plan, 1000).await;
    // A reimport is rejected until the rollout has ended.
    let nodes = temp_dir.path().join("nodes.txt");
    std::fs::write(&nodes, fixture("01-3m3r.nodes.txt")).unwrap();
    let import = ["cluster", "adopt", "--nodes", path_str(&nodes), "--replace", "--yes"];
    assert_eq!(new.cli(&import).status.code(), Some(3));
    new.cli_ok(&["rollout", "abort", "--yes"]);
    wait_for_state(&new, &plan, "aborted").await;
    eventually("the overlaps end", || async { (topology(&new).await["moving"] == json!([])).then_some(()) }).await;
    new.cli_ok(&import);
    assert_eq!(topology(&new).await["shards"].as_array().unwrap().len(), 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_on_demand_requires_admin() {
    let temp_dir = tempfile::tempdir().unwrap();
    let group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let follower = (group.leader().await + 1) % 3;
    let response = group.members[follower].post("/v1/snapshots", json!(null)).await;
    // The endpoint accepts no body, not even `null`.
    assert_eq!(response.status, 400);
    let member = &group.members[follower];
    let response = member.request(Method::POST, "/v1/snapshots", None).await.unwrap().expect(200);
    assert_eq!(response["member_id"], json!(follower + 1));
    let names: Vec<_> = std::fs::read_dir(member.data_dir()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    assert!(names.iter().any(|name| name == "snapshot-0000000000000001.jsonl"), "{names:?}");
    let operator = group::token(member, "bob", "operator").await;
    let request_as_operator = |method, path: &'static str| {
        let (operator, url) = (operator.clone(), member.url.clone());
        async move {
            let client = http_client().build().unwrap();
            client.request(method, format!("{url}{path}")).bearer_auth(operator).send().await.unwrap().status()
        }
    };
    assert_eq!(request_as_operator(Method::GET, "/v1/snapshots/latest").await, 403);
    assert_eq!(request_as_operator(Method::POST, "/v1/snapshots").await, 403);
}

#[tokio::test(flavor = "multi_thread")]
async fn snapshot_requested_during_another_snapshot_completes() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    // Make the state large enough that a snapshot takes longer than the writes below.
    let line =
        |n: u32| format!("{n:040x} 10.0.0.1:{}@0 master - 0 0 {n} connected {}-{}\n", n + 1, n * 16, n * 16 + 15);
    let nodes: String = (0..1024).map(line).collect();
    for number in 0..8 {
        member.post("/v1/clusters", super::unprobed_cache(&format!("c{number}"))).await.expect(201);
        member.post(&format!("/v1/clusters/c{number}/adopt"), Value::String(nodes.clone())).await.expect(200);
    }
    let take_snapshot = || async { member.request(Method::POST, "/v1/snapshots", None).await.unwrap().expect(200) };
    for number in 0..3 {
        let first = take_snapshot().await;
        assert_eq!(take_snapshot().await, first, "nothing was written since");
        group::token(&member, &format!("bob-{number}"), "viewer").await;
        assert!(take_snapshot().await["index"].as_u64() > first["index"].as_u64());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn members_form_a_group_only_if_restored_identically() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut old = Member::dev(temp_dir.path());
    old.ready().await;
    import(&old, "01-3m3r.nodes.txt").await;
    let file = temp_dir.path().join("backup");
    old.cli_ok(&["snapshot", "save", path_str(&file)]);
    let old_version = version(&old).await;
    old.kill_9();

    let peers: Vec<String> = (0..3).map(|_| format!("127.0.0.1:{}", free_port())).collect();
    let list: Vec<String> = peers.iter().enumerate().map(|(index, peer)| format!("{}={peer}", index + 1)).collect();
    let list = list.join(",");
    let dir = |id: usize| temp_dir.path().join(format!("restored-{id}"));
    let restore = |id: usize, at: Option<&str>| {
        let (dir, id) = (dir(id), id.to_string());
        let mut args = vec!["snapshot", "restore", path_str(&file), "--data-dir", path_str(&dir), "--member-id", &id];
        args.extend(["--initial-members", &list, "--by", "alice", "--reason", "fire", "-o", "json"]);
        args.extend(at.iter().flat_map(|at| ["--at", at]));
        slotkeeper(&args)
    };
    let output = restore(1, None);
    assert_eq!(output.status.code(), Some(2));
    assert!(String::from_utf8_lossy(&output.stderr).contains("--at is required"), "{output:?}");
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    let at = now.as_secs() * 1000 + 60_000;
    for invalid_time in [now.as_secs(), now.as_secs() * 1_000_000_000, at - 25 * 3_600_000, at + 25 * 3_600_000] {
        let output = restore(1, Some(&invalid_time.to_string()));
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(
            output.status.code() == Some(2) && stderr.contains(&format!("--at {invalid_time} is more than")),
            "{stderr}"
        );
        assert!(!dir(1).exists());
    }
    let report: Vec<Value> = (1..=3).map(|id| parse_output(&restore(id, Some(&at.to_string())))).collect();
    assert!(report.iter().all(|entry| entry["group_id"] == report[0]["group_id"]));
    std::fs::remove_dir_all(dir(3)).unwrap();
    let mismatched = parse_output(&restore(3, Some(&(at + 1).to_string())));
    assert_ne!(mismatched["group_id"], report[0]["group_id"]);

    let members: Vec<Member> = (1..=3)
        .map(|id| {
            let args = ["--peer-listen", &peers[id - 1], "--member-id", &id.to_string(), "--initial-members", &list];
            Member::serve(&dir(id), &args, Vec::new())
        })
        .collect();
    members[0].ready().await;
    members[1].ready().await;
    eventually("the mismatched member is rejected", || async {
        members[2].log_text().contains("rejected this member").then_some(())
    })
    .await;
    let ready = members[2].request(Method::GET, "/readyz", None).await.unwrap();
    assert_eq!(ready.status, 503);
    let statuses = [members[0].get("/v1/status").await, members[1].get("/v1/status").await];
    let generation = version(&members[0]).await.0;
    assert_eq!(generation, at / 1000);
    assert!(generation > old_version.0);
    let [first, second] = statuses.map(|response| response.body);
    assert_eq!(first["group_id"], report[0]["group_id"]);
    assert_eq!(second["group_id"], report[0]["group_id"]);
    members[1].post("/v1/clusters", json!({"name": "after", "driver": "cache"})).await.expect(201);
    verify_audit_log(&members[0]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_new_group_keeps_state_and_rejects_old_members() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    import(&group.members[0], "01-3m3r.nodes.txt").await;
    for number in 0..10 {
        let name = format!("c-{number}");
        group.members[number % 3].post("/v1/clusters", json!({"name": name, "driver": "cache"})).await.expect(201);
    }
    let before = version(&group.members[0]).await;
    let old_group = group.members[0].get("/v1/status").await.expect(200)["group_id"].clone();
    let last = group.leader().await;
    let dir = group.members[last].data_dir();
    let force = ["force-new-group", "--data-dir", path_str(&dir), "--reason", "two disks burnt", "--confirm-data-loss"];
    assert!(run_failing(&force, 2).contains("in use by another process"));
    for member in &mut group.members {
        member.kill_9();
    }
    assert!(run_failing(&force[..5], 2).contains("--confirm-data-loss"));
    // A failed attempt must leave the store usable by the old group, which may overwrite the last log entries.
    let store = rusqlite::Connection::open(dir.join("slotkeeper.db")).unwrap();
    let records = |sql: &str| {
        store.execute_batch(sql).unwrap();
        store.query_row("SELECT count(*) FROM raft_audit", [], |row| row.get::<_, i64>(0)).unwrap()
    };
    let written = records("DELETE FROM raft_audit WHERE seq = (SELECT max(seq) FROM raft_audit)");
    std::fs::create_dir(dir.join("snapshot.new")).unwrap();
    run_failing(&force, 2);
    assert_eq!(records(""), written);
    std::fs::remove_dir(dir.join("snapshot.new")).unwrap();
    // Closing the connection would delete the WAL, and the member would reject the store.
    std::mem::forget(store);
    let report = parse_output(&slotkeeper(&[&force[..], &["-o", "json"]].concat()));
    assert_eq!((&report["old_group_id"], &report["member_id"]), (&old_group, &json!(last + 1)));

    // The member restarts with its original arguments.
    group.members[last].start();
    group.members[last].ready().await;
    let member = &group.members[last];
    let after = version(member).await;
    assert!(after.0 > before.0 && after.1 == before.1, "{before:?} {after:?}");
    for number in 0..10 {
        member.get(&format!("/v1/clusters/c-{number}")).await.expect(200);
    }
    member.post("/v1/clusters", json!({"name": "alone", "driver": "cache"})).await.expect(201);
    let status = member.get("/v1/status").await.expect(200);
    assert_eq!(status["members"].as_array().unwrap().len(), 1);
    assert_eq!(status["group_id"], report["group_id"]);

    let old_member = (last + 1) % 3;
    group.members[old_member].start();
    eventually("the old member is rejected", || async {
        group.members[old_member].log_text().contains("rejected this member").then_some(())
    })
    .await;
    let member = &group.members[last];
    member.post("/v1/clusters", json!({"name": "undisturbed", "driver": "cache"})).await.expect(201);
    assert_eq!(member.get("/v1/status").await.expect(200)["term"], status["term"]);
    let records = member.get("/v1/audit?limit=1000").await.expect(200);
    let forced: Vec<&Value> =
        records["items"].as_array().unwrap().iter().filter(|record| record["action"] == "group.force_new").collect();
    assert_eq!(forced.len(), 1);
    assert_eq!(forced[0]["reason"], "two disks burnt");
    verify_audit_log(member).await;
}
