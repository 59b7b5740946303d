//! API workflows, from importing a cluster to completing a rollout. The tests act as the mover: the external program
//! that moves the data under the `manual` driver.

use serde_json::{Value, json};
use slotkeeper_core::domain::{ActionProgress, ActionState, DriverKind, Role, is_open};

use super::fixture::Server;

const CLUSTER: &str = "/v1/clusters/default";

async fn propose_plan(server: &Server) -> (String, Value) {
    let body = json!({"add": [{"host": "10.0.0.3", "port": 7000, "name": "cache-3"}], "reason": "growth"}).to_string();
    let dry = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/plans?dry_run=true"), &body).await;
    assert_eq!(200, dry.status, "{}", dry.json());
    assert_eq!(0, server.get(&format!("{CLUSTER}/plans")).await.json()["items"].as_array().unwrap().len());
    let response = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/plans"), &body).await;
    assert_eq!(201, response.status, "{}", response.json());
    let plan = response.json()["plan"].clone();
    assert_eq!(dry.json()["plan"]["summary"], plan["summary"]);
    let href = format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap());
    assert_eq!(Some(href.as_str()), response.header("location"));
    let document = server.get(&href).await.json();
    (href, document)
}

/// Proposes and approves a plan.
async fn approve_plan(server: &Server) -> (String, Value) {
    let (href, plan) = propose_plan(server).await;
    let approval = json!({"digest": plan["digest"]}).to_string();
    let response = server.as_role(Role::Approver, "POST", &format!("{href}/approvals"), &approval).await;
    assert_eq!("approved", response.json()["state"]);
    (href, plan)
}

#[tokio::test]
async fn plan_is_proposed_approved_and_executed_by_a_mover() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, plan) = propose_plan(&server).await;
    // 16384 = 5461 + 5461 + 5462. The minimal plan gives the new shard 5461 slots.
    let slots = plan["summary"]["slots"].as_u64().unwrap();
    assert!(slots == 5461 && plan["summary"]["minimal"] == true, "{}", plan["summary"]);
    assert_eq!("cache-3", plan["intent"]["add"][0]["shard"]);
    let digest = plan["digest"].as_str().unwrap();

    let early = server.as_role(Role::Operator, "POST", &format!("{href}/rollout"), "").await;
    assert_eq!("invalid-plan-state", early.problem(409));
    assert!(early.json()["epoch"].as_u64().is_some());
    let wrong = json!({"digest": format!("sha256:{}", "0".repeat(64))}).to_string();
    let rejected = server.as_role(Role::Approver, "POST", &format!("{href}/approvals"), &wrong).await;
    assert_eq!("digest-mismatch", rejected.problem(409));
    assert_eq!(digest, rejected.json()["digest"]);
    let approval = json!({"digest": digest}).to_string();
    let approved = server.as_role(Role::Approver, "POST", &format!("{href}/approvals"), &approval).await;
    assert_eq!("approved", approved.json()["state"]);
    let started = server.as_role(Role::Operator, "POST", &format!("{href}/rollout"), "").await;
    assert_eq!((201, "running"), (started.status, started.json()["state"].as_str().unwrap()));

    let paused =
        server.as_role(Role::Operator, "POST", &format!("{href}/rollout/pause"), r#"{"reason":"lunch"}"#).await;
    assert_eq!("paused", paused.json()["state_reason"]);
    let again = server.as_role(Role::Operator, "POST", &format!("{href}/rollout/pause"), "").await;
    assert_eq!("invalid-plan-state", again.problem(409));
    server.as_role(Role::Operator, "POST", &format!("{href}/rollout/resume"), "").await;

    let all = server.get(&format!("{href}/actions?limit=1000")).await.json();
    let actions = all["items"].as_array().unwrap().clone();
    assert_eq!(plan["actions"].as_array().unwrap().len(), actions.len());
    for (index, action) in actions.iter().enumerate() {
        let step = format!("{href}/rollout/actions/{}", action["id"].as_str().unwrap());
        let mut begun = server.as_role(Role::Mover, "POST", &format!("{step}/begin"), "").await;
        assert_eq!(200, begun.status, "{}", begun.json());
        if index == 0 {
            let body = json!({"fence": begun.json()["rollout"]["actions"][0]["fence"], "error": "disk full"});
            let failed = server.as_role(Role::Mover, "POST", &format!("{step}/failed"), &body.to_string()).await;
            assert_eq!("failed", failed.json()["rollout"]["actions"][0]["state"]);
            let error = &failed.json()["rollout"]["actions"][0]["error"];
            assert_eq!((&json!("mover-failed"), &json!("disk full")), (&error["code"], &error["message"]));
            begun = server.as_role(Role::Mover, "POST", &format!("{step}/begin"), "").await;
            assert_eq!(200, begun.status, "{}", begun.json());
        }
        let body = json!({"fence": begun.json()["rollout"]["actions"][0]["fence"]});
        let done = server.as_role(Role::Mover, "POST", &format!("{step}/done"), &body.to_string()).await;
        assert_eq!((200, "done"), (done.status, done.json()["rollout"]["actions"][0]["state"].as_str().unwrap()));
    }
    let rollout = server.get(&format!("{href}/rollout")).await.json();
    assert_eq!(json!(slots), rollout["progress"]["slots_done"]);
    let shard = server.get(&format!("{CLUSTER}/shards/cache-3")).await.json();
    assert_eq!(json!(slots), shard["slots"]);
    let audit = server.get("/v1/audit?limit=1000").await.json();
    let by_mover = audit["items"].as_array().unwrap().iter().filter(|record| record["by"]["name"] == "mover");
    let has_move = |record: &&serde_json::Value| record["events"][1]["event"] == "slots_moved";
    let by_mover: Vec<_> = by_mover.filter(|record| !has_move(record)).map(|record| &record["action"]).collect();
    assert_eq!(by_mover, ["action.fail"], "the audit log has the moves and the failure, and no other step");
}

#[tokio::test]
async fn nodes_are_added_drained_and_removed_with_their_plans() {
    let server = Server::start().await;
    server.import_two().await;
    let added = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes"), r#"{"host":"h","port":1}"#).await;
    assert_eq!((201, Some("\"r1\"")), (added.status, added.header("etag")));
    let body = added.json();
    let path = format!("{CLUSTER}/nodes/h:1");
    assert_eq!(body["plan"]["href"], added.header("location").unwrap());
    server.get(&path).await.problem(404);
    assert_eq!(5461, body["plan"]["slots"]);
    let plan = server.get(body["plan"]["href"].as_str().unwrap()).await.json();
    assert_eq!(body["plan"]["digest"], plan["digest"]);
    let duplicate =
        server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes"), r#"{"host":"h","port":1}"#).await;
    assert_eq!((200, &plan["id"]), (duplicate.status, &duplicate.json()["plan"]["id"]));
    // A node without weight needs no action, and so it needs a plan only for its review.
    let spare = r#"{"host":"h","port":1,"weight":0}"#;
    let reviewed = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes?dry_run=true"), spare).await.json();
    assert_eq!(
        (Some(0), Some(1)),
        (reviewed["plan"]["slots"].as_u64(), reviewed["plan"]["approvals_required"].as_u64())
    );
    server.require_approvals(0).await;
    let spare = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes"), spare).await;
    assert_eq!((200, &Value::Null), (spare.status, &spare.json()["plan"]));
    server.require_approvals(1).await;
    let shard = server.get(&path).await.json()["shard"].as_str().unwrap().to_owned();
    let heavier = r#"{"host":"h","port":1,"weight":2}"#;
    let heavier = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes?dry_run=true"), heavier).await;
    assert_eq!(8192, heavier.json()["plan"]["slots"]);
    let renamed = r#"{"host":"h","port":1,"name":"other"}"#;
    server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/nodes"), renamed).await.problem(409);
    let drain = format!("{path}/drain");
    let drained = server.as_role(Role::Operator, "POST", &drain, r#"{"keep":true}"#).await;
    assert_eq!((200, &Value::Null), (drained.status, &drained.json()["plan"]));
    assert_eq!("draining", server.get(&path).await.json()["state"]);
    let undrained = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/plans"), r#"{"undrain":["h:1"]}"#).await;
    assert_eq!("active", server.get(&path).await.json()["state"], "{}", undrained.json());
    let revision = server.get(&path).await.header("etag").unwrap().to_owned();
    let headers = [format!("if-match: {revision}"), "content-type: application/json".to_owned()];
    let headers: Vec<&str> = headers.iter().map(String::as_str).collect();
    let patched = server.send(Role::Operator, "PATCH", &path, &headers, br#"{"zone":"z1"}"#).await;
    assert_eq!("z1", patched.json()["zone"], "{}", patched.json());
    let stale = server.send(Role::Operator, "PATCH", &path, &headers, br#"{"zone":null}"#).await;
    assert_eq!("revision-mismatch", stale.problem(412));
    let revision = format!("if-match: {}", patched.header("etag").unwrap());
    let busy = format!("{CLUSTER}/nodes/{}", "a".repeat(40));
    let planned = server.send(Role::Operator, "POST", &format!("{busy}/drain"), &["if-match: \"r1\""], b"").await;
    assert_eq!((201, &json!(8192)), (planned.status, &planned.json()["plan"]["slots"]));
    assert_eq!("active", server.get(&busy).await.json()["state"]);
    let removed = server.send(Role::Operator, "POST", &drain, &[&revision], b"").await;
    assert_eq!((200, &Value::Null), (removed.status, &removed.json()["plan"]));
    assert_eq!("not-found", server.get(&format!("{CLUSTER}/shards/{shard}")).await.problem(404));
}

#[tokio::test]
async fn empty_plan_has_a_reason_and_lists_are_paginated() {
    let server = Server::start().await;
    server.import_two().await;
    let empty = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/plans"), "{}").await;
    assert_eq!((200, &Value::Null), (empty.status, &empty.json()["plan"]));
    assert!(!empty.json()["no_plan_reason"].as_str().unwrap().is_empty());
    let first = server.get(&format!("{CLUSTER}/nodes?limit=1")).await.json();
    let next = first["next"].as_str().unwrap();
    let second = server.get(&format!("{CLUSTER}/nodes?limit=1&cursor={next}")).await.json();
    assert_eq!(("b".repeat(40), None), (second["items"][0]["id"].as_str().unwrap().to_owned(), second.get("next")));
}

#[tokio::test]
async fn dry_run_reports_the_current_version() {
    let server = Server::start().await;
    let (generation, epoch) = server.import_published().await;
    let path = format!("{CLUSTER}/plans?dry_run=true");
    let dry = server.as_role(Role::Operator, "POST", &path, r#"{"add":[{"host":"h","port":1}]}"#).await;
    assert_eq!(5461, dry.json()["plan"]["summary"]["slots"], "{}", dry.json());
    assert_eq!(json!(epoch), dry.json()["plan"]["freshness"]["epoch"]);
    assert_eq!((json!(generation), json!(epoch)), (dry.json()["generation"].clone(), dry.json()["epoch"].clone()));
}

#[tokio::test]
async fn insecure_dev_allows_self_approval_by_default() {
    for (insecure_dev, body, expected) in [
        (true, r#"{"name":"x","driver":"cache"}"#, true),
        (true, r#"{"name":"x","driver":"cache","policy":{"approvals":2}}"#, true),
        (true, r#"{"name":"x","driver":"cache","policy":{"author_may_approve":false}}"#, false),
        (false, r#"{"name":"x","driver":"cache"}"#, false),
    ] {
        let config = crate::server::ServerConfig { insecure_dev, ..crate::server::ServerConfig::default() };
        let server = Server::start_with(config, DriverKind::Cache).await;
        let created = server.post("/v1/clusters", body).await;
        assert_eq!(201, created.status, "{}", created.json());
        assert_eq!(json!(expected), created.json()["policy"]["author_may_approve"], "{body}");
    }
}

#[tokio::test]
async fn request_metrics_are_labelled_by_method() {
    let server = Server::start().await;
    server.get("/v1/clusters").await;
    let metrics = server.get("/metrics").await;
    let text = String::from_utf8_lossy(&metrics.body);
    assert!(
        text.contains("slotkeeper_http_requests_total{method=\"GET\",route=\"/v1/clusters\",status=\"200\"} 1\n"),
        "{text}"
    );
}

#[tokio::test]
async fn idempotent_replay_returns_the_original_result() {
    let server = Server::start().await;
    server.import_two().await;
    let headers = ["content-type: application/json", "idempotency-key: order-66"];
    let add = |body: &'static [u8]| server.send(Role::Operator, "POST", "/v1/clusters/default/nodes", &headers, body);
    let first = add(br#"{"host":"h","port":1}"#).await;
    let second = add(br#"{"host":"h","port":1}"#).await;
    assert_eq!((201, 201), (first.status, second.status), "{}", second.json());
    assert_eq!(first.json()["plan"], second.json()["plan"]);
    let other = add(br#"{"host":"h","port":2}"#).await;
    assert_eq!("idempotency-mismatch", other.problem(422));
    assert_eq!(1, server.get("/v1/clusters/default/plans").await.json()["items"].as_array().unwrap().len());
    for bad in ["idempotency-key: ", &format!("idempotency-key: {}", "x".repeat(129))] {
        let headers = ["content-type: application/json", bad];
        let response = server.send(Role::Operator, "POST", "/v1/clusters/default/nodes", &headers, b"{}").await;
        assert_eq!("malformed", response.problem(400), "{bad}");
    }
}

#[tokio::test]
async fn each_cluster_has_its_own_idempotency_keys() {
    let server = Server::start().await;
    assert_eq!(
        201,
        server.as_role(Role::Admin, "POST", "/v1/clusters", r#"{"name":"eu","driver":"cache"}"#).await.status
    );
    let headers = ["content-type: application/json", "idempotency-key: ticket-42"];
    for _attempt in 0..2 {
        for path in ["/v1/clusters/default/nodes", "/v1/clusters/eu/nodes"] {
            let added = server.send(Role::Operator, "POST", path, &headers, br#"{"host":"h","port":1}"#).await;
            assert_eq!(201, added.status, "{}", added.json());
            assert_eq!(1, server.get(&path.replace("nodes", "plans")).await.json()["items"].as_array().unwrap().len());
        }
    }
}

#[tokio::test]
async fn null_stands_only_for_an_optional_body() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, _) = propose_plan(&server).await;
    let approval = server.as_role(Role::Approver, "POST", &format!("{href}/approvals"), "null").await;
    assert_eq!(422, approval.status, "{}", approval.json());
    // Go's JSON encoder ends every value with a newline.
    let rejection = server.as_role(Role::Approver, "POST", &format!("{href}/rejection"), "null\n").await;
    assert_eq!("rejected", rejection.json()["state_reason"], "{}", rejection.json());
}

#[tokio::test]
async fn plans_are_refreshed_compared_and_ended() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, plan) = propose_plan(&server).await;
    let refreshed = server.as_role(Role::Operator, "POST", &format!("{href}/refresh"), "").await;
    assert_eq!(201, refreshed.status, "{}", refreshed.json());
    let successor = refreshed.json()["plan"].clone();
    assert_eq!(plan["id"], successor["supersedes"]);
    assert_eq!("superseded", server.get(&href).await.json()["state_reason"]);
    let diff = server.get(&format!("{href}/diff/{}", successor["id"].as_str().unwrap())).await.json();
    assert_eq!(
        (json!([]), json!([]), json!([])),
        (diff["only_in_first"].clone(), diff["only_in_second"].clone(), diff["shards"].clone(),)
    );
    let href = format!("{CLUSTER}/plans/{}", successor["id"].as_str().unwrap());
    let body = r#"{"reason":"no"}"#;
    let rejected = server.as_role(Role::Approver, "POST", &format!("{href}/rejection"), body).await;
    assert_eq!(
        ("rejected", "no"),
        (rejected.json()["state_reason"].as_str().unwrap(), rejected.json()["ended"]["reason"].as_str().unwrap(),)
    );
    let twice = server.as_role(Role::Operator, "POST", &format!("{href}/withdrawal"), "").await;
    assert_eq!("invalid-plan-state", twice.problem(409));
    assert_eq!("rejected", twice.json()["state_reason"]);
}

#[tokio::test]
async fn slots_and_keys_are_looked_up() {
    let server = Server::start().await;
    server.import_two().await;
    let slot = server.send(Role::Client, "GET", &format!("{CLUSTER}/slots/8192"), &[], b"").await.json();
    assert_eq!(
        ("b".repeat(40), "10.0.0.2:7000"),
        (slot["shard"].as_str().unwrap().to_owned(), slot["primary"]["address"].as_str().unwrap(),)
    );
    // The expected slots follow the Redis Cluster specification, as computed by `redis-cli cluster keyslot`.
    for (key, expected) in [("123456789", 12739), ("foo", 12182), ("%7Bfoo%7Dbar", 12182), ("a%00b", u64::MAX)] {
        let response = server.get(&format!("{CLUSTER}/keyslot?key={key}")).await.json();
        if expected != u64::MAX {
            assert_eq!(expected, response["slot"]["slot"].as_u64().unwrap(), "{key}");
        }
    }
    let explanation = server.get(&format!("{CLUSTER}/explain?slot=1")).await.json();
    assert!(!explanation["explanation"].as_array().unwrap().is_empty());
}

#[tokio::test]
async fn a_plan_is_explained_per_slot_and_per_shard() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, _) = propose_plan(&server).await;
    let path = format!("{CLUSTER}/explain?plan={}", href.rsplit('/').next().unwrap());
    let slot = server.get(&format!("{path}&slot=1")).await.json();
    assert_eq!(1, slot["slot"]);
    assert!(slot["explanation"][0].as_str().unwrap().starts_with("slot 1 "), "{slot}");
    let shard = server.get(&format!("{path}&shard={}", "a".repeat(40))).await.json();
    assert!(shard["explanation"][0].as_str().unwrap().contains(" of 16384 slots, its band "), "{shard}");
    assert_eq!("not-found", server.get(&format!("{path}&shard=unknown")).await.problem(404));
    for query in ["", "&slot=1&shard=a", "&slot=01", "&slot=16384", "&plan=1"] {
        let response = server.get(&format!("{path}{query}")).await;
        assert!(matches!(response.status, 400 | 422), "{query}: {}", response.status);
    }
}

#[tokio::test]
async fn mover_requests_require_the_manual_driver() {
    let server = Server::start_with(crate::server::ServerConfig::default(), DriverKind::Cache).await;
    server.import_two().await;
    let (href, _) = propose_plan(&server).await;
    let response = server.as_role(Role::Mover, "POST", &format!("{href}/rollout/actions/a-1/done"), "").await;
    assert_eq!("conflict", response.problem(409));
    for (action, field) in [("1", "action"), ("a-x", "action"), ("a--1", "action"), ("a-01", "action")] {
        let response = server.as_role(Role::Mover, "POST", &format!("{href}/rollout/actions/{action}/done"), "").await;
        assert_eq!("invalid-argument", response.problem(422));
        assert_eq!(field, response.json()["field"]);
    }
}

#[tokio::test]
async fn invalid_member_ids_and_addresses_return_422() {
    let server = Server::start().await;
    for number in ["01", "+1", "x", "18446744073709551616"] {
        let response = server.as_role(Role::Admin, "POST", &format!("/v1/members/{number}/promote"), "").await;
        assert_eq!(
            ("invalid-argument", "member"),
            (response.problem(422).as_str(), response.json()["field"].as_str().unwrap())
        );
    }
    for address in ["", "x", ":1", "x:0", "x:65536", "x:080", "x:+80"] {
        let body = json!({"peer_address": address}).to_string();
        for (method, path) in [("POST", "/v1/members"), ("PATCH", "/v1/members/1")] {
            let response = server.as_role(Role::Admin, method, path, &body).await;
            let named = (response.problem(422), response.json()["field"].clone());
            assert_eq!(("invalid-argument", "peer_address"), (named.0.as_str(), named.1.as_str().unwrap()));
        }
    }
}

/// By default the cache driver is limited to 64 slots per second and the Redis driver is unlimited.
#[tokio::test]
async fn driver_change_updates_only_a_default_rate_limit() {
    let server = Server::start().await;
    let configure = async |revision: &str, patch: Value| {
        let head = ["content-type: application/json", revision];
        let response = server.send(Role::Admin, "PATCH", CLUSTER, &head, patch.to_string().as_bytes()).await;
        let cluster = response.json();
        (cluster["policy"]["approvals"].clone(), cluster["policy"]["limits"]["slots_per_second"].clone())
    };
    // A cache has a default rate limit only if the controller cannot move its values.
    let plain_cache = json!({"driver": "cache", "policy": {"plain_keys": true}});
    assert_eq!((json!(1), json!(64)), configure("if-match: \"r1\"", plain_cache).await);
    let both = json!({"driver": "redis", "policy": {"approvals": 2}});
    assert_eq!((json!(2), Value::Null), configure("if-match: \"r2\"", both).await);
    assert_eq!((json!(2), json!(64)), configure("if-match: \"r3\"", json!({"driver": "cache"})).await);
    let chosen = json!({"policy": {"limits": {"slots_per_second": 7}}});
    assert_eq!((json!(2), json!(7)), configure("if-match: \"r4\"", chosen).await);
    assert_eq!((json!(2), json!(7)), configure("if-match: \"r5\"", json!({"driver": "redis"})).await);
}

#[tokio::test]
async fn rollout_waits_for_the_next_time_window() {
    let server = Server::start().await;
    server.import_two().await;
    // Choose a window that stays closed for at least a day.
    let is_early_in_week = is_open(&["mon-wed 00:00-24:00".parse().unwrap()], server.controller.now());
    let closed = if is_early_in_week { "sat 00:00-00:01" } else { "tue 00:00-00:01" };
    let patch = |windows: Value| json!({"policy": {"limits": {"windows": windows}}}).to_string();
    let configure = async |revision: &str, windows: Value| {
        let head = ["content-type: application/json", revision];
        server.send(Role::Admin, "PATCH", CLUSTER, &head, patch(windows).as_bytes()).await
    };
    let bad = configure("if-match: \"r2\"", json!(["mon 25:00-26:00"])).await;
    assert_eq!("invalid-argument", bad.problem(422));
    assert_eq!("policy.limits.windows[0]", bad.json()["field"]);
    let set = configure("if-match: \"r2\"", json!([closed])).await.json();
    assert_eq!(json!([closed]), set["policy"]["limits"]["windows"]);
    // A plan cannot run outside the time windows of the cluster's policy. An empty list would allow any time.
    let wider = json!({"add": [{"host": "10.0.0.4", "port": 7000}], "limits": {"windows": []}}).to_string();
    let rejected = server.as_role(Role::Operator, "POST", &format!("{CLUSTER}/plans"), &wider).await;
    assert_eq!("limits.windows", {
        rejected.problem(422);
        rejected.json()["field"].clone()
    });

    let (href, plan) = approve_plan(&server).await;
    assert_eq!(json!([closed]), plan["limits"]["windows"]);
    let started = server.as_role(Role::Operator, "POST", &format!("{href}/rollout"), "").await;
    assert_eq!(201, started.status, "a rollout may start outside its windows");
    let until = started.json()["next_window_at"].as_str().unwrap().to_owned();
    assert!(until.ends_with("T00:00:00Z"), "{until}");
    let begin = format!("{href}/rollout/actions/a-1/begin");
    let early = server.as_role(Role::Mover, "POST", &begin, "").await;
    assert_eq!("action-refused", early.problem(409));
    assert!(early.json()["detail"].as_str().unwrap().contains("time windows"), "{}", early.json());
    assert_eq!("running", server.get(&format!("{href}/rollout")).await.json()["state"]);

    // Once all actions have begun, the rollout no longer waits for a window.
    let cluster = server.controller.cluster(&"default".parse().unwrap()).unwrap();
    let record = cluster.active_plan().unwrap();
    let mut rollout = record.rollout.clone().unwrap();
    let (state, since) = (ActionState::Begun, rollout.started_at);
    for action in &record.plan.body.actions {
        let view = crate::server::views::rollout(&cluster, record, &rollout, since, None, |_| false);
        assert!(view.next_window_at.is_some(), "{} is still pending", action.id);
        let progress = ActionProgress {
            moved: slotkeeper_core::domain::SlotSet::new(),
            state,
            since,
            attempts: 1,
            error: None,
            came_from: None,
            merged_into: None,
            fence: None,
            by: None,
        };
        rollout.actions.insert(action.id, progress);
    }
    assert_eq!(None, crate::server::views::rollout(&cluster, record, &rollout, since, None, |_| false).next_window_at);
}

#[tokio::test]
async fn delayed_done_request_does_not_complete_a_rollback() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, _) = approve_plan(&server).await;
    server.as_role(Role::Operator, "POST", &format!("{href}/rollout"), "").await;
    let step = async |verb: &str, body: &str| {
        let response = server.as_role(Role::Mover, "POST", &format!("{href}/rollout/actions/a-1/{verb}"), body).await;
        (response.status, response.json())
    };
    let state = |response: &(u16, Value)| response.1["rollout"]["actions"][0]["state"].clone();
    let report = |lease: &(u16, Value), undone: Option<bool>| {
        json!({"fence": lease.1["rollout"]["actions"][0]["fence"], "undone": undone}).to_string()
    };
    let execution = step("begin", "").await;
    assert_eq!(json!("begun"), state(&execution));
    assert_eq!(json!("done"), state(&step("done", &report(&execution, Some(false))).await));
    server.as_role(Role::Operator, "POST", &format!("{href}/rollout/rollback"), "").await;
    let revert = step("begin", "").await;
    assert_eq!(json!("reverting"), state(&revert));
    for body in [report(&execution, None), report(&revert, Some(false))] {
        let (status, late) = step("done", &body).await;
        assert_eq!((409, &json!("action-refused")), (status, &late["code"]));
    }
    assert_eq!(200, step("done", &report(&revert, Some(true))).await.0);
    let rollout = server.get(&format!("{href}/rollout")).await.json();
    assert_eq!(json!("rolled_back"), rollout["state"]);
}

#[tokio::test]
async fn stricter_policy_requires_refreshing_the_plan() {
    let server = Server::start().await;
    server.import_two().await;
    let (href, _) = approve_plan(&server).await;
    let policy = json!({"policy": {"approvals": 2, "limits": {"slots_per_second": 7}}}).to_string();
    let head = ["content-type: application/json", "if-match: \"r2\""];
    assert_eq!(200, server.send(Role::Admin, "PATCH", CLUSTER, &head, policy.as_bytes()).await.status);
    let started = server.as_role(Role::Operator, "POST", &format!("{href}/rollout"), "").await;
    assert_eq!("plan-stale", started.problem(409));
    assert_eq!(json!(false), server.get(&href).await.json()["freshness"]["fresh"]);
    let refreshed = server.as_role(Role::Operator, "POST", &format!("{href}/refresh"), "").await;
    assert_eq!(201, refreshed.status, "{}", refreshed.json());
    let plan = refreshed.json()["plan"].clone();
    assert_eq!((json!(2), json!(7)), (plan["approvals_required"].clone(), plan["limits"]["slots_per_second"].clone()));
}

#[tokio::test]
async fn audit_log_is_filtered_by_cluster() {
    let server = Server::start().await;
    for name in ["one", "two"] {
        let body = format!(r#"{{"name":"{name}","driver":"none"}}"#);
        assert_eq!(201, server.as_role(Role::Admin, "POST", "/v1/clusters", &body).await.status);
    }
    let page = server.get("/v1/audit?cluster=one&limit=1").await.json();
    assert_eq!("one", page["items"][0]["cluster"]);
    assert!(page["next"].is_null(), "{page}");
}

#[tokio::test]
async fn short_response_has_only_the_shards_that_gain_or_lose_slots() {
    let server = Server::start().await;
    server.import_two().await;
    let body = json!({"add": [{"host": "10.0.0.3", "port": 7000, "name": "cache-3"}], "move_slots": {
        "ranges": [[0, 9]], "to": "cache-3",
    }});
    let short = server.post(&format!("{CLUSTER}/plans?short=true"), &body.to_string()).await;
    assert_eq!(201, short.status, "{}", short.json());
    let short = short.json()["plan"].clone();
    let mut expected = server.get(short["href"].as_str().unwrap()).await.json();
    assert_eq!(3, expected["shards"].as_array().unwrap().len());

    let owner = server.get(&format!("{CLUSTER}/slots/0")).await.json()["shard"].clone();
    let is_involved = |id: &Value| *id == owner || id == "cache-3";
    expected["shards"].as_array_mut().unwrap().retain(|shard| is_involved(&shard["id"]));
    expected["certificate"]["bands"].as_array_mut().unwrap().retain(|band| is_involved(&band["shard"]));
    expected.as_object_mut().unwrap().remove("request").unwrap();
    assert_eq!(2, short["shards"].as_array().unwrap().len());
    assert_eq!(expected, short);
}

#[tokio::test]
async fn list_can_replace_workers_at_the_limit_but_not_exceed_it() {
    let server = Server::start_with(crate::server::ServerConfig::default(), DriverKind::None).await;
    server.require_approvals(0).await;
    let post = async |numbers: std::ops::Range<usize>| {
        let nodes: Vec<_> = numbers.map(|number| format!("127.0.0.1:{}", 1 + number)).collect();
        let body = json!({"desired": {"nodes": nodes, "prune": true}, "start": true});
        server.post(&format!("{CLUSTER}/plans?short"), &body.to_string()).await
    };
    for numbers in [0..4096, 8..4104] {
        assert_eq!("done", post(numbers).await.json()["plan"]["state"]);
    }
    assert_eq!(404, server.get(&format!("{CLUSTER}/nodes/127.0.0.1:8")).await.status);
    assert_eq!(200, server.get(&format!("{CLUSTER}/nodes/127.0.0.1:4104")).await.status);
    let refusal = post(16..4113).await.json();
    assert_eq!("limit-exceeded", refusal["code"], "{refusal}");
}
