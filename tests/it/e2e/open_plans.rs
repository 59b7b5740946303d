//! Adds, drains and shard settings have no effect until their plan starts.

use super::*;

/// The shard of slots 0 to 5460 in `01-3m3r.nodes.txt`, and its primary.
const FIRST: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";

async fn start(dir: &std::path::Path) -> Member {
    let member = Member::dev(dir);
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    member.cli_ok(&["cluster", "set", "--driver", "manual", "--yes"]);
    set_limits(&member, json!({"slots_per_move": 1024})).await;
    member
}

fn href(plan: &Value) -> String {
    format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap())
}

async fn show(member: &Member, plan: &Value) -> Value {
    member.get(&href(plan)).await.expect(200)
}

async fn add(member: &Member, port: u16) -> Value {
    member.post(&format!("{CLUSTER}/nodes"), json!({"host": "cache", "port": port})).await.expect(201)["plan"].clone()
}

async fn drain(member: &Member) -> Value {
    propose(member, json!({"drain_shards": [FIRST]})).await
}

async fn reject(member: &Member, plan: &Value) {
    member.post(&format!("{}/rejection", href(plan)), json!({})).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_has_its_own_plan_up_to_a_limit() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let before = topology(&member).await;
    let mut plans = Vec::new();
    for port in 1..=16 {
        plans.push(add(&member, port).await);
    }
    for plan in &plans {
        let plan = show(&member, plan).await;
        assert_eq!((&plan["state"], &plan["freshness"]["fresh"]), (&json!("proposed"), &json!(true)));
        assert_eq!((plan["changes"].as_array().unwrap().len(), &plan["summary"]["slots"]), (1, &json!(4096)));
    }
    let refused = member.post(&format!("{CLUSTER}/nodes"), json!({"address": "cache:17"})).await.expect(409);
    assert_eq!(refused["code"], "limit-exceeded");
    reject(&member, &plans[0]).await;
    member.cli_ok(&["plan", "create", "--drain", FIRST, "--lost"]);
    assert_eq!(topology(&member).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_drain_is_not_in_the_next_plan() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    reject(&member, &drain(&member).await).await;
    let plan = show(&member, &add(&member, 1).await).await;
    assert_eq!(plan["changes"], json!(["add node cache:1"]));
    assert_eq!(target_counts(&plan).into_values().collect::<Vec<_>>(), [4096; 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn shard_setting_keeps_the_approval_of_another_plan() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let plan = add(&member, 1).await;
    let approval = json!({"digest": plan["digest"], "acks": plan["required_acks"]});
    member.post(&format!("{}/approvals", href(&plan)), approval).await.expect(200);
    for (request, status) in [
        (json!({"bounds": {FIRST: {}}}), 200),
        (json!({"reweight": {FIRST: 1}}), 200),
        (json!({"reweight": {FIRST: 2}}), 201),
    ] {
        member.post(&format!("{CLUSTER}/plans"), request).await.expect(status);
        let plan = show(&member, &plan).await;
        assert_eq!((&plan["state"], &plan["freshness"]["fresh"]), (&json!("approved"), &json!(true)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_plan_adds_no_node() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let before = topology(&member).await;
    member.cli_ok(&["cluster", "set", "--plan-ttl", "10s"]);
    let plan = add(&member, 1).await;
    eventually("the plan expires", || async {
        (show(&member, &plan).await["state_reason"] == "expired").then_some(())
    })
    .await;
    assert_eq!(topology(&member).await["shards"], before["shards"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_changes_that_need_no_plan_are_final_at_once() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let waiting = drain(&member).await;
    member.post(&format!("{CLUSTER}/plans"), json!({"undrain": [FIRST]})).await.expect(409);
    assert_eq!(show(&member, &waiting).await["state"], "proposed");
    member.cli_ok(&["shard", "set", FIRST, "--max-slots", "9000"]);
    // A rebalance that may move no slot must not make a weight final.
    let lenient = json!({"reweight": {FIRST: 2}, "rebalance": {"max_moves": 0}});
    member.post(&format!("{CLUSTER}/plans"), lenient).await.expect(409);
    reject(&member, &add(&member, 1).await).await;
    let shard = find_shard(&member, FIRST);
    assert_eq!((&shard["weight"], &shard["max_slots"]), (&json!(1), &json!(9000)));
}

#[tokio::test(flavor = "multi_thread")]
async fn aborted_changes_continue_only_after_a_refresh() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let plan = propose(&member, json!({"drain_shards": [FIRST], "add": [{"address": "cache:1", "weight": 2}]})).await;
    approve_and_start(&member, &member, &plan).await;
    assert!(member.cli_ok(&["rollout", "abort", "--yes"]).contains("plan refresh"));
    wait_for_state(&member, &plan, "aborted").await;
    assert_eq!(member.post(&format!("{CLUSTER}/plans"), json!({})).await.expect(200)["plan"], Value::Null);

    let refresh = format!("{}/refresh", href(&plan));
    let rest = show(&member, &member.post(&refresh, json!({})).await.expect(201)["plan"]).await;
    assert_eq!((&rest["state"], target_counts(&rest)), (&json!("proposed"), target_counts(&plan)));
    assert_eq!(member.post(&refresh, json!({})).await.expect(200)["plan"]["id"], rest["id"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unrelated_add_does_not_continue_an_aborted_add() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let mut plan = show(&member, &add(&member, 1).await).await;
    // The second round aborts the plan that continues the first.
    for _ in 0..2 {
        approve_and_start(&member, &member, &plan).await;
        for step in ["actions/a-1/begin", "actions/a-1/done", "abort"] {
            member.post(&format!("{}/rollout/{step}", href(&plan)), json!({})).await.expect(200);
        }
        wait_for_state(&member, &plan, "aborted").await;
        let unrelated = show(&member, &add(&member, 2).await).await;
        assert_eq!(target_counts(&unrelated)["shard-1"], slot_counts(&member).await["shard-1"]);
        reject(&member, &unrelated).await;
        let refreshed = member.post(&format!("{}/refresh", href(&plan)), json!({})).await.expect(201);
        plan = show(&member, &refreshed["plan"]).await;
        assert_eq!(target_counts(&plan).into_values().collect::<Vec<_>>(), [4096; 4]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn amendment_replaces_the_whole_request() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let both = propose(&member, json!({"add": ["cache:1", "cache:2"]})).await;
    assert_eq!(member.cli(&["node", "remove", "cache:2", "--yes"]).status.code(), Some(5));
    member.cli_ok(&["plan", "create", "--add", "cache:1", "--replaces", both["id"].as_str().unwrap()]);
    let both = show(&member, &both).await;
    assert_eq!(both["state_reason"], "superseded");
    let rest = show(&member, &json!({"id": both["next"]})).await;
    assert_eq!(rest["changes"], json!(["add node cache:1"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_cannot_redirect_a_serving_node() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = start(dir.path()).await;
    let before = topology(&member).await;
    let token = cli_json(&member, &["token", "create", "ops", "--role", "operator"]);
    member.token = token["secret"].as_str().unwrap().to_owned();
    let set = ["node", "set", FIRST, "--host", "elsewhere"];
    let refused = member.cli(&set);
    assert_eq!(refused.status.code(), Some(4), "{refused:?}");
    assert_eq!(topology(&member).await, before);
    member.token.clear();
    assert!(cli_json(&member, &set)["address"].as_str().unwrap().starts_with("elsewhere:"));
}

/// Starts a `cache` cluster whose only node is `a`.
async fn start_cache(dir: &std::path::Path) -> Member {
    let member = Member::dev(dir);
    member.ready().await;
    super::turn_off_probe(&member).await;
    set_limits(&member, json!({"slots_per_move": 1024, "slots_per_second": null, "overlap": "0s"})).await;
    let plan = propose(&member, json!({"add": [{"name": "a", "host": "cache", "port": 1}]})).await;
    approve_and_start(&member, &member, &show(&member, &plan).await).await;
    wait_for_state(&member, &plan, "done").await;
    member
}

async fn propose_new_primary(member: &Member) -> Value {
    propose(member, json!({"add": [{"host": "elsewhere", "port": 1, "replica_of": "a"}], "drain": ["a"]})).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rejected_plan_adds_no_cache_replica() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_cache(dir.path()).await;
    let before = topology(&member).await;
    reject(&member, &propose_new_primary(&member).await).await;
    assert_eq!(topology(&member).await["shards"], before["shards"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn unverified_promotion_is_not_approved_automatically() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_cache(dir.path()).await;
    member.cli_ok(&["cluster", "set", "--auto-approve-max-slots", "1"]);
    assert_eq!(propose_new_primary(&member).await["state"], "proposed");
}

#[tokio::test(flavor = "multi_thread")]
async fn pins_do_not_make_an_unapproved_drain_final() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let before = topology(&member).await;
    let plan = propose(&member, json!({"drain_shards": [FIRST], "keep": true})).await;
    member.cli_ok(&["shard", "set", FIRST, "--pin", "0-5460"]);
    reject(&member, &plan).await;
    assert_eq!(topology(&member).await["shards"], before["shards"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_host_is_named_once_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let member = start(dir.path()).await;
    let before = topology(&member).await;
    let problem = member.post(&format!("{CLUSTER}/nodes"), json!({"host": "a b", "port": 1})).await.expect(422);
    assert_eq!(problem["detail"], r#"host: "a b" is neither a host name nor an IP address"#);
    assert_eq!(topology(&member).await, before);
}
