//! The main workflow on a single member: import, plan, approve and roll out.

use reqwest::Method;
use serde_json::{Value, json};

use super::*;

/// The `cache` driver would report success on a Redis cluster without moving a key.
#[tokio::test(flavor = "multi_thread")]
async fn cache_driver_is_never_the_default() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev_with(temp_dir.path(), &[]);
    member.ready().await;
    assert_eq!(member.get(CLUSTER).await.expect(200)["driver"], "redis");
    let problem = member.post("/v1/clusters", json!({"name": "eu"})).await.expect(422);
    assert_eq!(problem["field"], "driver");
    let output = member.cli(&["cluster", "create", "eu"]);
    let error = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(2) && error.contains("--driver <cache|manual|redis|none>"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_changes_the_driver_only_while_the_default_cluster_is_empty() {
    let temp_dir = tempfile::tempdir().unwrap();
    let runs = [(&["--driver", "manual"][..], "manual"), (&["--sample"], "cache"), (&["--driver", "redis"], "cache")];
    for (index, (args, driver)) in runs.into_iter().enumerate() {
        let member = Member::dev_with(temp_dir.path(), args);
        let banners = || member.log_text().matches("Press Ctrl-C").count();
        eventually("the banner", || async { (banners() > index).then_some(()) }).await;
        assert_eq!(member.get(CLUSTER).await.expect(200)["driver"], driver, "{args:?}");
        assert_eq!(member.log_text().contains("it has nodes and uses the cache driver"), args.contains(&"redis"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_succeeds_and_publishes_incremental_topologies() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_second": 4000})).await;

    let add = json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}], "reason": "capacity"});
    let plan = propose(&member, add).await;
    // Growing from three shards to four moves at least 16384 / 4 slots.
    assert_eq!((&plan["summary"]["slots"], &plan["summary"]["lower_bound"]), (&json!(4096), &json!(4096)));
    assert_eq!(plan["state"], "proposed");

    let topology_path = format!("{CLUSTER}/topology?consistency=linearizable");
    let before = member.get(&topology_path).await;
    let etag = before.headers["etag"].to_str().unwrap().to_owned();
    let unchanged = member.request_with(Method::GET, &topology_path, None, &[("if-none-match", &etag)]).await.unwrap();
    assert_eq!(unchanged.status, 304);

    let watcher = Watcher::start(vec![member.url.clone()], String::new());
    approve_and_start(&member, &member, &plan).await;
    wait_for_state(&member, &plan, "done").await;
    let end = topology(&member).await;
    assert_eq!(slot_counts_in(&end), target_counts(&plan));
    let last = (end["generation"].as_u64().unwrap(), end["epoch"].as_u64().unwrap());
    eventually("the client has the last epoch", || async {
        (watcher.versions.lock().unwrap().last() == Some(&last)).then_some(())
    })
    .await;
    assert!(watcher.finish().len() > 10, "expected incremental topology updates");

    let shown = member.get(&format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap())).await.expect(200);
    assert_eq!(shown["state"], "done");
    let audit = verify_audit_log(&member).await;
    let actions: Vec<&str> = audit.iter().map(|record| record["action"].as_str().unwrap()).collect();
    for action in ["plan.approve", "rollout.start"] {
        assert!(actions.contains(&action), "{action} in {actions:?}");
    }
    assert!(audit.iter().all(|record| record["by"]["name"].is_string() && record["at"].is_string()));
}

#[tokio::test(flavor = "multi_thread")]
async fn pause_resume_and_rollback_leave_no_slot_open() {
    let temp_dir = tempfile::tempdir().unwrap();
    let member = Member::dev(temp_dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    let original = slot_counts(&member).await;
    set_limits(&member, json!({"slots_per_second": 1000, "overlap": "50ms"})).await;
    super::configure(&member, json!({"policy": {"plain_keys": true}})).await;
    let plan = propose(&member, json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}]})).await;
    approve_and_start(&member, &member, &plan).await;
    wait_for_slots_done(&member, &plan, 200).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());

    member.post(&format!("{path}/pause"), json!({"reason": "look"})).await.expect(200);
    eventually("nothing is in flight", || async {
        (rollout(&member, &plan).await["progress"]["slots_in_flight"] == 0).then_some(())
    })
    .await;
    let paused = rollout(&member, &plan).await;
    assert_eq!(paused["state_reason"], "paused");
    let done = paused["progress"]["slots_done"].as_u64().unwrap();
    assert!((200..4096).contains(&done), "{done}");

    member.post(&format!("{path}/resume"), json!({})).await.expect(200);
    wait_for_slots_done(&member, &plan, done + 100).await;
    let rejected = member.post(&format!("{path}/rollback"), json!({})).await.expect(409);
    assert_eq!(rejected["code"], "acknowledgement-missing", "a rollback exposes stale cached values");
    member.post(&format!("{path}/rollback"), json!({"acks": ["stale-cache"]})).await.expect(200);
    wait_for_state(&member, &plan, "rolled_back").await;
    let end = topology(&member).await;
    assert_eq!(end["moving"], json!([]));
    assert_eq!(slot_counts_in(&end), original, "the added shard is removed");
}

#[tokio::test(flavor = "multi_thread")]
async fn external_mover_executes_a_manual_plan() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let policy = json!({"author_may_approve": true, "limits": {"slots_per_move": 1024}});
    let body = json!({"name": "hand", "driver": "manual", "policy": policy});
    member.post("/v1/clusters", body).await.expect(201);
    let cluster = "/v1/clusters/hand";
    let fresh = member.get(&format!("{cluster}/topology")).await;
    assert_eq!(fresh.status, 200, "the read must wait for a new cluster to be published: {}", fresh.body);
    member
        .post(&format!("{cluster}/adopt"), Value::String(fixture("04a-hostname-set-pref-ip.nodes.txt")))
        .await
        .expect(200);
    let request = json!({"add": [{"name": "new-1", "host": "127.0.0.1", "port": 21003}]});
    let plan = member.propose(cluster, request).await;
    let looser = json!({"add": [{"host": "127.0.0.1", "port": 21004}], "limits": {"moves_per_source": 1000}});
    let dry = member.post(&format!("{cluster}/plans?dry_run=true"), looser.clone()).await;
    let real = member.post(&format!("{cluster}/plans"), looser).await;
    assert_eq!((dry.status.as_u16(), &dry.body["code"]), (422, &real.body["code"]), "{}", dry.body);
    let path = format!("{cluster}/plans/{}", plan["id"].as_str().unwrap());
    let acks: Vec<&Value> =
        plan["checks"].as_array().unwrap().iter().filter(|c| c["needs_ack"] == true).map(|c| &c["code"]).collect();
    let approval = json!({"digest": plan["digest"], "acks": acks});
    member.post(&format!("{path}/approvals"), approval).await.expect(200);
    member.post(&format!("{path}/rollout"), json!({})).await.expect(201);

    let first = plan["waves"][0][0].as_str().unwrap();
    let early = member.post(&format!("{path}/rollout/actions/{first}/done"), json!({})).await;
    assert_eq!(early.status, 409, "the action has not started: {}", early.body);
    let mut movers = Vec::new();
    for name in ["mover-1", "mover-2"] {
        let created = member.post("/v1/tokens", json!({"name": name, "role": "mover"})).await.expect(201);
        movers.push(created["secret"].as_str().unwrap().to_owned());
    }
    let leased = format!("{path}/rollout/actions/{first}");
    member.token.clone_from(&movers[0]);
    let begun = member.post(&format!("{leased}/begin"), json!({})).await.expect(200);
    member.token.clone_from(&movers[1]);
    for verb in ["begin", "done"] {
        let rejected = member.post(&format!("{leased}/{verb}"), json!({})).await.expect(409);
        assert!(rejected["detail"].as_str().unwrap().contains("already started by mover-1"), "{rejected}");
    }
    member.token.clone_from(&movers[0]);
    assert_eq!(member.post(&format!("{leased}/done"), json!({})).await.body["field"], "fence");
    member.post(&format!("{leased}/done"), json!({"fence": begun["rollout"]["actions"][0]["fence"]})).await.expect(200);
    member.post(&format!("{leased}/begin"), json!({})).await.expect(409);
    member.token.clear();
    for action in plan["waves"].as_array().unwrap().iter().flat_map(|wave| wave.as_array().unwrap()) {
        if action == first {
            continue;
        }
        let action = format!("{path}/rollout/actions/{}", action.as_str().unwrap());
        member.post(&format!("{action}/begin"), json!({})).await.expect(200);
        let topology = member.get(&format!("{cluster}/topology?consistency=linearizable")).await.expect(200);
        assert_eq!(topology["moving"][0]["serving"], "from", "the source serves until the move is done");
        member.post(&format!("{action}/done"), json!({})).await.expect(200);
    }
    eventually("the plan has succeeded", || async { (member.get(&path).await.body["state"] == "done").then_some(()) })
        .await;
    assert_eq!(
        slot_counts_in(&member.get(&format!("{cluster}/topology?consistency=linearizable")).await.expect(200)),
        target_counts(&plan)
    );
}
