//! Crash recovery and shutdown of a single-member group.

use serde_json::json;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn rollout_survives_crashes_and_epochs_never_decrease() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_second": 1000, "overlap": "20ms"})).await;
    let add = json!({"add": [
        {"name": "new-1", "host": "127.0.0.1", "port": 21003},
        {"name": "new-2", "host": "127.0.0.1", "port": 21004},
    ]});
    let plan = propose(&member, add).await;
    let watcher = Watcher::start(vec![member.url.clone()], String::new());
    approve_and_start(&member, &member, &plan).await;

    let total = plan["summary"]["slots"].as_u64().unwrap();
    for part in 1..=3 {
        wait_for_slots_done(&member, &plan, total * part / 4).await;
        member.kill_9();
        member.start();
        member.ready().await;
    }
    wait_for_state(&member, &plan, "done").await;
    assert_eq!(slot_counts(&member).await, target_counts(&plan));
    let versions = watcher.finish();
    assert!(versions.len() > 10, "{versions:?}");
    verify_audit_log(&member).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_write_and_idempotency_key_survive_a_crash() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let body = json!({"name": "kept", "driver": "cache"});
    let key = [("idempotency-key", "create-kept")];
    let path = "/v1/clusters";
    let first = member.request_with(Method::POST, path, Some(body.clone()), &key).await.unwrap().expect(201);
    member.kill_9();
    member.start();
    member.ready().await;
    let retry = member.request_with(Method::POST, path, Some(body.clone()), &key).await.unwrap();
    assert!(retry.status.is_success(), "{retry:?}");
    assert_eq!(retry.body["generation"], first["generation"]);
    let other = json!({"name": "kept", "driver": "manual"});
    let rejected = member.request_with(Method::POST, path, Some(other), &key).await.unwrap();
    assert_eq!(rejected.status, 422, "{}", rejected.body);
    let without_key = member.post(path, body).await;
    assert_eq!(without_key.status, 409, "{}", without_key.body);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_shuts_down_cleanly() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let status = member.terminate();
    assert!(status.success(), "{status}\n{}", member.log_text());
    member.start();
    member.ready().await;
}
