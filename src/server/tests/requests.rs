//! How the plans of several requests relate, what a repeated call does, and the outcome of a request.

use serde_json::{Value, json};
use slotkeeper_core::domain::Role::{self, Admin, Approver, Operator};
use slotkeeper_test_support::eventually_every;

use super::fixture::{Server, TestResponse};
use crate::controller::{Caller, Op};
use crate::state::fixture::id;

const CLUSTER: &str = "/v1/clusters/default";

/// A cluster of four equal shards, at 10.0.0.1:7000 to 10.0.0.4:7000.
struct Team(Server);

impl Team {
    async fn start() -> Self {
        let server = Server::start().await;
        let line = |n: u32| {
            let flags = if n == 1 { "myself,master" } else { "master" };
            let (first, last) = (4096 * (n - 1), 4096 * n - 1);
            format!("{n:040} 10.0.0.{n}:7000@17000 {flags} - 0 0 {n} connected {first}-{last}\n")
        };
        let (path, text) = (format!("{CLUSTER}/adopt"), [1, 2, 3, 4].map(line).concat());
        assert_eq!(server.send(Admin, "POST", &path, &["content-type: text/plain"], text.as_bytes()).await.status, 200);
        Self(server)
    }

    async fn post(&self, role: Role, path: &str, body: Value) -> TestResponse {
        self.0.as_role(role, "POST", &format!("{CLUSTER}/{path}"), &body.to_string()).await
    }

    /// Returns the document of the plan that a request gets, or `null`.
    async fn ask(&self, role: Role, path: &str, body: Value) -> Value {
        let response = self.post(role, path, body).await;
        assert!(response.status < 300, "{path}: {}", response.json());
        let plan = &response.json()["plan"];
        if plan.is_object() { self.show(plan).await } else { Value::Null }
    }

    async fn show(&self, plan: &Value) -> Value {
        self.0.get(&format!("{CLUSTER}/{}", path_of(plan, ""))).await.json()
    }

    /// Returns the state of a request and its reason. If it needs a person, the code of its wait follows.
    async fn outcome(&self, plan: &Value, query: &str) -> String {
        let outcome = self.0.get(&format!("{CLUSTER}/{}{query}", path_of(plan, "/outcome"))).await.json();
        let mut words = vec![&outcome["state"], &outcome["state_reason"]];
        if outcome["needs_person"] == true {
            words.push(&outcome["waiting_for"]["code"]);
        }
        words.into_iter().filter_map(Value::as_str).collect::<Vec<_>>().join(" ")
    }

    /// Starts an approved plan, and acts as its mover and its executor.
    async fn execute(&self, plan: &Value) {
        self.ask(Operator, &path_of(plan, "/rollout"), json!({})).await;
        for action in plan["actions"].as_array().unwrap() {
            let path = path_of(plan, &format!("/rollout/actions/{}", action["id"].as_str().unwrap()));
            let begun = self.post(Role::Mover, &format!("{path}/begin"), json!({})).await.json();
            self.ask(Role::Mover, &format!("{path}/done"), json!({"fence": begun["rollout"]["actions"][0]["fence"]}))
                .await;
        }
        let complete = Op::Complete { cluster: id("default"), plan: id(plan["id"].as_str().unwrap()) };
        self.0.controller.submit(&Caller::system("executor"), complete).await.unwrap();
    }

    async fn approve(&self, plan: &Value) {
        self.ask(Approver, &path_of(plan, "/approvals"), json!({"digest": plan["digest"], "acks": []})).await;
    }
}

fn path_of(plan: &Value, rest: &str) -> String {
    format!("plans/{}{rest}", plan["id"].as_str().unwrap())
}

fn list_ids(numbers: &[u32]) -> Value {
    numbers.iter().map(|n| format!("{n:040}")).collect()
}

#[tokio::test]
async fn open_plans_affect_neither_each_other_nor_the_cluster() {
    let team = Team::start().await;
    let topology = || team.0.controller.cluster(&id("default")).unwrap().topology();
    let before = topology();
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    team.approve(&plan).await;
    let plan = team.show(&plan).await;
    for (role, path, body, drained) in [
        (Admin, "nodes", json!({"address": "10.0.0.5:7000"}), &[][..]),
        (Admin, "nodes/10.0.0.1:7000/drain", json!({"start": true}), &[1]),
        (Admin, "plans", json!({"reweight": {"10.0.0.2:7000": 2}}), &[]),
        (Operator, "plans", json!({"drain_shards": ["10.0.0.2:7000"]}), &[2]),
        (Operator, "plans", json!({"desired": {"nodes": ["10.0.0.4:7000"]}, "drain": ["10.0.0.3:7000"]}), &[3]),
    ] {
        let other = team.ask(role, path, body).await;
        assert_eq!((&other["state"], &other["intent"]["drain"]), (&json!("proposed"), &list_ids(drained)), "{path}");
    }
    for role in [Admin, Operator] {
        assert!(team.ask(role, "nodes", json!({"host": "10.0.0.2", "port": 7000, "start": true})).await.is_null());
        assert!(
            team.ask(role, "plans", json!({"desired": {"nodes": ["10.0.0.2:7000"]}, "start": true})).await.is_null()
        );
    }
    assert_eq!(team.show(&plan).await, plan);
    let open = team.0.get(&format!("{CLUSTER}/plans?state=proposed")).await.json();
    assert_eq!(open["items"].as_array().unwrap().len(), 4, "only the operator's earlier list is replaced");
    assert_eq!(topology(), before);
}

#[tokio::test]
async fn response_names_the_other_open_plans_of_the_caller() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    for (role, is_named) in [(Operator, true), (Admin, false)] {
        let response = team.post(role, "nodes/10.0.0.2:7000/drain", json!({})).await.json();
        let withdrawal = format!("withdraw plan {}", plan["id"].as_str().unwrap());
        assert_eq!(response["remedies"][0]["hint"] == withdrawal, is_named, "{response}");
        let notes = response["notes"].to_string();
        assert_eq!(notes.contains(plan["id"].as_str().unwrap()), is_named, "{notes}");
    }
}

#[tokio::test]
async fn amendment_keeps_nothing_of_the_replaced_plan() {
    let team = Team::start().await;
    let typo = json!({"add": ["10.0.0.5:7000"], "drain": ["10.0.0.1:7000"], "reweight": {"10.0.0.3:7000": 3}, "reason": "typo"});
    let typo = team.ask(Operator, "plans", typo).await;
    team.approve(&typo).await;
    let amendment = json!({"drain": ["10.0.0.2:7000"], "replaces": typo["id"]});
    assert_eq!(team.post(Admin, "plans", amendment.clone()).await.problem(403), "forbidden");
    let plan = team.ask(Operator, "plans", amendment.clone()).await;
    assert_eq!(team.ask(Operator, "plans", amendment).await["id"], plan["id"]);
    let intent = &plan["intent"];
    assert_eq!((&plan["summary"]["slots"], &intent["remove"]), (&json!(4096), &list_ids(&[2])));
    assert_eq!([&intent["add"], &intent["reweight"], &intent["reason"]], [&json!([]), &json!([]), &json!("")]);
    assert_eq!((&plan["state"], &plan["supersedes"]), (&json!("proposed"), &typo["id"]));
    assert_eq!(team.outcome(&typo, "").await, "closed superseded");
    for (replaced, status) in [(&typo["id"], 409), (&json!("p-unknown"), 404)] {
        team.post(Operator, "plans", json!({"drain": ["10.0.0.3:7000"], "replaces": replaced})).await.problem(status);
    }

    let nothing = json!({"desired": {"nodes": ["10.0.0.2:7000"]}, "replaces": plan["id"]});
    assert!(team.ask(Operator, "plans", nothing).await.is_null());
    assert_eq!(team.show(&plan).await["state_reason"], "withdrawn");
}

#[tokio::test]
async fn undrain_does_not_pretend_to_cancel_an_open_plan() {
    let team = Team::start().await;
    team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    assert_eq!(team.post(Operator, "plans", json!({"undrain": ["10.0.0.1:7000"]})).await.problem(409), "conflict");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn concurrent_additions_get_one_plan_and_one_id_for_each_address() {
    let team = Team::start().await;
    let add = async |address: &str| {
        let plan = team.ask(Operator, "nodes", json!({"address": address})).await;
        [plan["id"].clone(), plan["intent"]["add"][0]["shard"].clone()]
    };
    let added = futures::future::join_all(["h:1", "h:2", "h:1", "h:2"].map(&add)).await;
    assert_eq!(added[..2], added[2..]);
    assert!(added[0][0] != added[1][0] && added[0][1] != added[1][1], "{added:?}");
    assert_eq!(add("h:2").await, added[1]);
    assert_eq!(team.0.get(&format!("{CLUSTER}/plans")).await.json()["items"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn two_open_additions_run_in_either_order() {
    let team = Team::start().await;
    let first = team.ask(Operator, "nodes", json!({"address": "h:1"})).await;
    let second = team.ask(Admin, "nodes", json!({"address": "h:2"})).await;
    team.approve(&second).await;
    team.execute(&second).await;
    assert_eq!(team.outcome(&first, "").await, "proposed operator");
    let refreshed = team.ask(Operator, &path_of(&first, "/refresh"), json!({})).await;
    team.approve(&refreshed).await;
    team.execute(&refreshed).await;
    assert_eq!(team.outcome(&first, "").await, "done");
    for (address, node) in [("h:1", "node-1"), ("h:2", "node-2")] {
        assert_eq!(team.0.get(&format!("{CLUSTER}/nodes/{address}")).await.json()["id"], node);
    }
}

#[tokio::test]
async fn all_forms_of_an_address_name_the_same_node() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "plans", json!({"add": ["[::1]:7000"]})).await;
    for node in [json!({"address": "[::1]:7000"}), json!({"host": "::1", "port": 7000})] {
        assert_eq!(team.ask(Operator, "plans", json!({"add": [node]})).await["id"], plan["id"]);
        assert_eq!(team.ask(Operator, "nodes", node).await["id"], plan["id"]);
    }
    for (path, body, field) in [
        ("nodes", json!({}), "address"),
        ("nodes", json!({"address": "h"}), "address"),
        ("nodes", json!({"address": "h:0"}), "address"),
        ("nodes", json!({"address": "h:1", "port": 1}), "address"),
        ("nodes", json!({"port": 1}), "host"),
        ("plans", json!({"add": ["h:1", "h"]}), "add[1]"),
        ("plans", json!({"add": ["h:1"], "drain": ["h:1"]}), "add[0]"),
        ("plans", json!({"repair": true, "add": [{"address": "h:1", "zone": "a"}]}), "add[0]"),
        (
            "plans",
            json!({"add": [{"address": "10.0.0.1:7000", "weight": 2}], "reweight": {"10.0.0.1:7000": 3}}),
            "reweight",
        ),
        ("plans", json!({"add": ["h:1", {"host": "h"}]}), "add[1].port"),
    ] {
        let refused = team.post(Operator, path, body.clone()).await;
        refused.problem(422);
        assert_eq!(refused.json()["field"], field, "{body}");
    }
    let path = format!("{CLUSTER}/nodes/10.0.0.1:7000");
    team.0.as_role(Admin, "PATCH", &path, r#"{"address": "h:1", "host": "h"}"#).await.problem(422);
    let moved = team.0.as_role(Admin, "PATCH", &path, r#"{"address": "h:1"}"#).await.json();
    assert_eq!(moved["address"], "h:1");
}

#[tokio::test]
async fn outcome_follows_the_review_and_the_rollout() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    assert_eq!(team.outcome(&plan, "?wait=10ms").await, "proposed review");
    team.approve(&plan).await;
    assert_eq!(team.outcome(&plan, "").await, "approved start");
    for (path, expected) in
        [("/rollout", "running moving"), ("/rollout/pause", "stopped paused operator"), ("/rollout/abort", "aborted")]
    {
        team.ask(Operator, &path_of(&plan, path), json!({})).await;
        assert_eq!(team.outcome(&plan, "").await, expected);
        let shown = team.show(&plan).await;
        for resource in ["/rollout", "/outcome"] {
            let other = team.0.get(&format!("{CLUSTER}/{}", path_of(&plan, resource))).await.json();
            for field in ["state", "state_reason", "needs_person"] {
                assert_eq!(other[field], shown[field], "{resource} {field}");
            }
        }
    }
    let rejected = team.ask(Operator, "nodes/10.0.0.2:7000/drain", json!({})).await;
    team.ask(Approver, &path_of(&rejected, "/rejection"), json!({})).await;
    assert_eq!(team.outcome(&rejected, "?wait=55s").await, "closed rejected");
    team.0.get(&format!("{CLUSTER}/plans/p-unknown/outcome?wait=55s")).await.problem(404);
}

#[tokio::test]
async fn refused_request_keeps_the_advice_of_its_refusal() {
    let team = Team::start().await;
    let mut moves = Vec::new();
    for to in ["10.0.0.2:7000", "10.0.0.3:7000"] {
        let plan = team.ask(Operator, "plans", json!({"move_slots": {"ranges": [[0, 9]], "to": to}})).await;
        team.approve(&plan).await;
        team.execute(&plan).await;
        moves.push(plan["id"].clone());
    }
    let refusal = team.post(Operator, "plans", json!({"revert": moves[0]})).await.json();
    assert_eq!(refusal["remedy"]["hint"], "request a move of the slots", "{refusal}");
}

#[tokio::test]
async fn throttle_that_movers_would_ignore_is_refused() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    team.post(Approver, &path_of(&plan, "/approvals"), json!({"digest": plan["digest"]})).await;
    team.post(Operator, &path_of(&plan, "/rollout"), json!({})).await;
    let refusal =
        team.post(Operator, &path_of(&plan, "/rollout/throttle"), json!({"slots_per_second": 1})).await.json();
    assert_eq!((&refusal["code"], &refusal["field"]), (&json!("invalid-argument"), &json!("slots_per_second")));
}

#[tokio::test]
async fn writes_return_their_resource_with_its_revision_and_epoch() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    let rival = team.ask(Operator, "nodes/10.0.0.2:7000/drain", json!({})).await;
    let [plan_path, rival_path] = [&plan, &rival].map(|plan| format!("/{}", path_of(plan, "")));
    let rollout = format!("{plan_path}/rollout");
    for (role, method, resource, operation, body) in [
        (Role::Admin, "PATCH", "/nodes/10.0.0.2:7000", "", json!({"zone": "b"})),
        (Operator, "POST", &rival_path, "/withdrawal", json!({})),
        (Approver, "POST", &plan_path, "/approvals", json!({"digest": plan["digest"]})),
        (Operator, "POST", &rollout, "", json!({})),
        (Operator, "POST", &rollout, "/pause", json!({})),
        (Operator, "POST", &rollout, "/throttle", json!({"slots_per_second": null})),
        (Operator, "POST", &rollout, "/abort", json!({})),
        (Role::Admin, "PATCH", "", "", json!({"policy": {"approvals": 2}})),
    ] {
        let path = format!("{CLUSTER}{resource}");
        let written = team.0.as_role(role, method, &format!("{path}{operation}"), &body.to_string()).await;
        assert_eq!(written.json(), team.0.get(&path).await.json(), "{path}{operation}");
        let epoch = team.0.get(CLUSTER).await.json()["epoch"].to_string();
        assert_eq!(written.header("slotkeeper-epoch"), Some(epoch.as_str()), "{path}{operation}");
        assert!(written.header("etag").unwrap().starts_with("\"r"), "{path}{operation}");
    }
}

#[tokio::test]
async fn superseded_plan_and_its_refusals_name_the_successor() {
    let team = Team::start().await;
    let old = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"start": true})).await;
    let new = team.ask(Operator, "plans", json!({"drain": ["10.0.0.2:7000"], "replaces": old["id"]})).await;
    assert_eq!(team.show(&old).await["next"], new["id"]);
    for refusal in [
        team.post(Approver, &path_of(&old, "/approvals"), json!({"digest": old["digest"]})).await,
        team.post(Approver, &path_of(&old, "/rejection"), json!({})).await,
        team.post(Operator, &path_of(&old, "/rollout"), json!({})).await,
        team.post(Operator, &path_of(&old, "/refresh"), json!({})).await,
        team.0.get(&format!("{CLUSTER}/{}", path_of(&old, "/rollout"))).await,
    ] {
        assert_eq!(refusal.problem(409), "invalid-plan-state");
        let problem = refusal.json();
        assert_eq!((&problem["state_reason"], &problem["next"]), (&json!("superseded"), &new["id"]), "{problem}");
    }
}

#[tokio::test]
async fn one_wait_covers_the_review_and_the_rollout() {
    let team = Team::start().await;
    let body = json!({"move_slots": {"ranges": [[1, 1]], "to": "10.0.0.2:7000"}, "start": true});
    let plan = team.ask(Operator, "plans", body).await;
    let work = async {
        team.approve(&plan).await;
        eventually_every(10, "the plan starts", || async { team.show(&plan).await["state_reason"] == "moving" }).await;
        team.execute(&plan).await;
    };
    let (outcome, ()) = tokio::join!(team.outcome(&plan, "?wait=55s"), work);
    assert_eq!(outcome, "done");
}

#[tokio::test]
async fn plan_starts_on_its_approval() {
    let team = Team::start().await;
    let add = || team.ask(Operator, "nodes", json!({"host": "10.0.0.5", "port": 7000, "start": true}));
    let plan = add().await;
    assert_eq!((&plan["state"], &plan["starts_on_approval"]), (&json!("proposed"), &json!(true)));
    assert_eq!(add().await["id"], plan["id"]);
    team.approve(&plan).await;
    eventually_every(10, "the plan starts", || async { team.show(&plan).await["state_reason"] == "moving" }).await;
    assert_eq!(add().await["id"], plan["id"]);

    let drain = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"start": true})).await;
    assert_eq!(drain["waiting_for"]["code"], "review");
    team.approve(&drain).await;
    let wait = &team.show(&drain).await["waiting_for"];
    assert_eq!((&wait["code"], &wait["plan"]), (&json!("request"), &plan["id"]));
}

#[tokio::test]
async fn plan_does_not_start_in_the_name_of_a_revoked_token() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"start": true})).await;
    let token = team.0.token(Operator).split('_').nth(1).unwrap();
    assert!(team.0.as_role(Admin, "DELETE", &format!("/v1/tokens/{token}"), "").await.status < 300);
    let shown = team.show(&plan).await;
    assert!(shown["starts_on_approval"].is_null() && shown["start_failure"].is_string(), "{shown}");
    team.approve(&plan).await;
    team.0.get(&format!("{CLUSTER}/{}", path_of(&plan, "/rollout?wait=15s"))).await.problem(409);
    let plan = team.show(&plan).await;
    assert!(plan["state"] == "approved" && plan["start_failure"].is_string(), "{plan}");
}

#[tokio::test]
async fn dry_run_changes_nothing_on_any_route() {
    let team = Team::start().await;
    let drain = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"keep": true})).await;
    team.approve(&drain).await;
    team.execute(&drain).await;
    let plan = team.ask(Operator, "plans", json!({"add": ["10.0.0.5:7000"]})).await;
    let audit = team.0.get("/v1/audit").await.json();
    for (path, body, has_plan) in [
        ("nodes", json!({"host": "10.0.0.6", "port": 7000, "start": true}), true),
        ("nodes/10.0.0.2:7000/drain", json!({}), true),
        ("plans", json!({"drain_shards": ["10.0.0.2:7000"]}), true),
        ("plans", json!({"reweight": {"10.0.0.2:7000": 3}}), true),
        ("plans", json!({"bounds": {"10.0.0.2:7000": {"max_slots": 9000}}}), false),
        ("plans", json!({"undrain": ["10.0.0.1:7000"]}), true),
        ("nodes/10.0.0.1:7000/drain", json!({}), false),
        (&path_of(&plan, "/refresh"), json!({}), true),
    ] {
        let response = team.post(Operator, &format!("{path}?dry_run=true"), body.clone()).await;
        assert_eq!((response.status, response.json()["plan"].is_object()), (200, has_plan), "{path} {body}");
    }
    assert_eq!((team.show(&plan).await, team.0.get("/v1/audit").await.json()), (plan, audit));
}

#[tokio::test]
async fn start_can_wait_for_the_approval_of_an_open_plan() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    let start = path_of(&plan, "/rollout?on_approval=true");
    assert_eq!(team.post(Operator, &start, json!({})).await.status, 202);
    assert_eq!(team.show(&plan).await["starts_on_approval"], true);
    team.ask(Operator, &path_of(&plan, "/withdrawal"), json!({})).await;
    team.post(Operator, &start, json!({})).await.problem(409);
}

#[tokio::test]
async fn repeated_decisions_change_nothing() {
    let team = Team::start().await;
    let rejected = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    let approval = json!({"digest": rejected["digest"]});
    for (path, body) in [("/approvals", approval.clone()), ("/rejection", json!({}))] {
        let first = team.ask(Approver, &path_of(&rejected, path), body.clone()).await;
        assert_eq!(team.ask(Approver, &path_of(&rejected, path), body).await, first);
    }
    team.post(Approver, &path_of(&rejected, "/approvals"), approval).await.problem(409);

    let plan = team.ask(Operator, "nodes/10.0.0.2:7000/drain", json!({})).await;
    team.approve(&plan).await;
    team.post(Admin, &path_of(&plan, "/approvals"), json!({"digest": plan["digest"]})).await.problem(409);
    for status in [201, 200] {
        assert_eq!(team.post(Operator, &path_of(&plan, "/rollout"), json!({})).await.status, status);
    }
    team.post(Operator, &path_of(&rejected, "/rollout"), json!({})).await.problem(409);

    let listed = &team.0.get(&format!("{CLUSTER}/plans?state=running")).await.json()["items"];
    assert_eq!((&listed[0]["id"], &listed[1]), (&plan["id"], &Value::Null));
    assert_eq!(listed[0]["approvals"], team.show(&plan).await["approvals"]);
}

#[tokio::test]
async fn reviewer_can_approve_the_plan_that_they_have_refreshed() {
    let team = Team::start().await;
    let old = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    let new = team.ask(Admin, &path_of(&old, "/refresh"), json!({})).await;
    assert_eq!((&new["supersedes"], &new["author"]), (&old["id"], &old["author"]));
    let approved = team.post(Admin, &path_of(&new, "/approvals"), json!({"digest": new["digest"]})).await.json();
    assert_eq!(approved["state"], "approved");
}

#[tokio::test]
async fn drain_without_a_plan_can_be_repeated() {
    let team = Team::start().await;
    team.0.require_approvals(0).await;
    assert!(team.ask(Operator, "nodes", json!({"address": "10.0.0.5:7000", "weight": 0})).await.is_null());
    team.0.require_approvals(1).await;
    for _ in 0..2 {
        assert_eq!(team.ask(Operator, "nodes/10.0.0.5:7000/drain", json!({})).await, Value::Null);
        assert_eq!(team.0.get(&format!("{CLUSTER}/nodes/10.0.0.5:7000")).await.status, 404);
    }
    assert_eq!(team.ask(Operator, "plans", json!({"drain_shards": ["10.0.0.5:7000"]})).await, Value::Null);
}

#[tokio::test]
async fn named_slots_get_one_plan_of_their_own() {
    let team = Team::start().await;
    let ask = |ranges: Value, to: &str| json!({"move_slots": {"ranges": ranges, "to": to}});
    let hot = |to: &str| ask(json!([[866, 866]]), to);
    let mut with_drain = hot("10.0.0.2:7000");
    with_drain["drain"] = json!(["10.0.0.3:7000"]);
    for (body, status, field) in [
        (ask(json!([]), "10.0.0.2:7000"), 422, "move_slots.ranges"),
        (ask(json!([[1, 5], [5, 6]]), "10.0.0.2:7000"), 422, "move_slots.ranges"),
        (with_drain, 422, "move_slots"),
        (hot("10.0.0.9:7000"), 404, "move_slots.to"),
        (hot("nowhere"), 404, "move_slots.to"),
    ] {
        let refused = team.post(Operator, "plans", body).await;
        refused.problem(status);
        assert_eq!(refused.json()["field"], field);
    }
    assert!(team.ask(Operator, "plans", hot("10.0.0.1:7000")).await.is_null());

    let target = format!("{:040}", 2);
    let plan = team.ask(Operator, "plans", hot("10.0.0.2:7000")).await;
    assert_eq!((&plan["summary"]["slots"], &plan["intent"]["move_slots"]), (&json!(1), &hot(&target)["move_slots"]));
    assert_eq!(team.ask(Operator, "plans", hot(&target)).await["id"], plan["id"]);
    assert!(team.ask(Admin, "plans", hot("10.0.0.1:7000")).await.is_null());
    for other in [hot("10.0.0.3:7000"), json!({"drain": ["10.0.0.3:7000"]})] {
        assert_ne!(team.ask(Operator, "plans", other).await["id"], plan["id"]);
    }
    assert_eq!(team.ask(Operator, &path_of(&plan, "/refresh"), json!({})).await["moves"], plan["moves"]);
}

#[tokio::test]
async fn request_can_be_stopped_by_the_id_of_its_first_plan() {
    let team = Team::start().await;
    let first = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"start": true})).await;
    let second = team.ask(Admin, &path_of(&first, "/refresh"), json!({})).await;
    team.ask(Approver, &path_of(&first, "/rejection"), json!({})).await;
    assert_eq!(team.show(&second).await["state_reason"], "rejected");
}

#[tokio::test]
async fn list_item_is_a_strict_subset_of_the_plan() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"reason": "old hardware"})).await;
    team.approve(&plan).await;
    let document = team.show(&plan).await;
    let list = team.0.get(&format!("{CLUSTER}/plans")).await.json();
    let item = list["items"][0].as_object().unwrap();
    for (field, value) in item {
        assert_eq!(document.get(field), Some(value), "{field}");
    }
    assert!(item.contains_key("title") && item.contains_key("href"), "{list}");
    assert!(document["actions"].is_array() && !item.contains_key("actions"), "{list}");
    let outcome = team.0.get(&format!("{CLUSTER}/{}", path_of(&plan, "/outcome"))).await.json();
    assert_eq!(outcome["plan"], list["items"][0]);
}

#[tokio::test]
async fn proposing_routes_answer_in_one_form() {
    let mut forms = std::collections::BTreeSet::new();
    for (path, body) in [
        ("nodes", json!({"address": "10.0.0.5:7000"})),
        ("nodes/10.0.0.1:7000/drain", json!({})),
        ("plans", json!({"reweight": {"10.0.0.2:7000": 2}})),
    ] {
        let team = Team::start().await;
        let created = team.post(Operator, path, body.clone()).await;
        let response = created.json();
        assert_eq!(created.status, 201, "{path}: {response}");
        let stored = team.0.get(created.header("location").unwrap()).await;
        assert_eq!(response["plan"], stored.json(), "{path}");
        assert_eq!(created.header("etag").unwrap(), stored.header("etag").unwrap(), "{path}");
        forms.insert(response.as_object().unwrap().keys().cloned().collect::<Vec<_>>());

        let repeated = team.post(Operator, path, body).await;
        assert_eq!((repeated.status, &repeated.json()["plan"]), (200, &response["plan"]), "{path}");
    }
    assert_eq!(forms.len(), 1, "{forms:?}");
}

#[tokio::test]
async fn request_of_a_plan_returns_that_plan() {
    let team = Team::start().await;
    for (path, body) in [
        ("nodes", json!({"address": "10.0.0.5:7000", "weight": 2, "zone": "z1"})),
        ("nodes", json!({"address": "10.0.0.6:7000", "replica_of": "10.0.0.2:7000"})),
        ("nodes/10.0.0.1:7000/drain", json!({"keep": true})),
        ("nodes/10.0.0.1:7000/drain", json!({"lost": true})),
        ("plans", json!({"drain_shards": ["10.0.0.2:7000"], "limits": {"slots_per_move": 8}})),
        ("plans", json!({"reweight": {"10.0.0.3:7000": 2}, "rebalance": {"max_moves": 100}})),
        ("plans", json!({"bounds": {"10.0.0.3:7000": {"max_slots": 4000}}})),
        ("plans", json!({"desired": {"nodes": ["10.0.0.1:7000", "10.0.0.7:7000"], "prune": true}})),
        ("plans", json!({"move_slots": {"ranges": [[1, 1]], "to": "10.0.0.2:7000"}})),
    ] {
        let plan = team.ask(Operator, path, body.clone()).await;
        let request = &plan["request"];
        assert!(request.is_object(), "{path} {body}");
        let repeated = team.post(Operator, "plans", request.clone()).await;
        assert_eq!((repeated.status, &repeated.json()["plan"]["id"]), (200, &plan["id"]), "{request}");
    }
}

#[tokio::test]
async fn plan_from_uploaded_statistics_cannot_be_refreshed() {
    let team = Team::start().await;
    // Only the first shard has keys.
    let slots: Vec<_> =
        (0..16384).map(|slot| json!({"slot": slot, "bytes": if slot < 4096 { 1000 } else { 0 }})).collect();
    let now = humantime::format_rfc3339_seconds(std::time::SystemTime::now()).to_string();
    let request = json!({"rebalance": {"by": "memory"}, "statistics": {"taken_at": now, "slots": slots}});
    let plan = team.ask(Operator, "plans", request).await;
    assert!(plan["slots"].as_u64().unwrap() > 0);
    team.post(Operator, &path_of(&plan, "/refresh"), json!({})).await.problem(409);
    assert_eq!(team.show(&plan).await, plan);
    assert_eq!(team.outcome(&plan, "").await, "proposed review");
}

#[tokio::test]
async fn dry_run_reports_a_zone_change() {
    let team = Team::start().await;
    let node = format!("{CLUSTER}/nodes/10.0.0.1:7000");
    for (zone, request) in [
        ("z1", json!({"desired": {"nodes": ["10.0.0.1:7000"], "zones": {"z1": ["10.0.0.1:7000"]}}})),
        ("z2", json!({"add": [{"address": "10.0.0.1:7000", "zone": "z2"}]})),
    ] {
        let preview = team.post(Operator, "plans?dry_run=true", request.clone()).await.json();
        assert!(preview["plan"].is_null() && preview["changes"].to_string().contains(zone), "{preview}");
        assert_ne!(team.0.get(&node).await.json()["zone"], zone);

        let applied = team.post(Operator, "plans", request.clone()).await.json();
        assert_eq!(applied["changes"], preview["changes"]);
        assert_eq!(team.0.get(&node).await.json()["zone"], zone);

        let repeated = team.post(Operator, "plans?dry_run=true", request).await;
        assert_eq!((repeated.status, &repeated.json()["changes"][0]), (200, &Value::Null));
    }
}
