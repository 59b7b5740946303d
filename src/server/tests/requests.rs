//! Who owns a plan, how calls add up to one, and what a repeated call does.

use serde_json::{Value, json};
use slotkeeper_core::domain::Role::{self, Admin, Approver, Operator};
use slotkeeper_test_support::eventually_every;

use super::fixture::{Server, TestResponse};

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
        let (path, text) = (format!("{CLUSTER}/import"), [1, 2, 3, 4].map(line).concat());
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
        if plan.is_null() { Value::Null } else { self.show(plan).await }
    }

    async fn show(&self, plan: &Value) -> Value {
        self.0.get(&format!("{CLUSTER}/{}", path_of(plan, ""))).await.json()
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
async fn plan_of_a_colleague_stays_unless_it_is_named() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    team.approve(&plan).await;
    let plan = team.show(&plan).await;
    for (path, body) in [
        ("nodes", json!({"host": "10.0.0.5", "port": 7000})),
        ("nodes", json!({"host": "10.0.0.5", "port": 7000, "propose": false})),
        ("nodes/10.0.0.1:7000/drain", json!({"start": true})),
        ("shards/10.0.0.2:7000/drain", json!({})),
        ("plans", json!({})),
        ("plans?dry_run=true", json!({"reweight": {"10.0.0.2:7000": 2}})),
        ("plans", json!({"desired": {"drain": ["10.0.0.1:7000"]}})),
        ("plans", json!({"desired": {"nodes": ["10.0.0.1:7000"]}})),
    ] {
        let refused = team.post(Admin, path, body).await;
        assert_eq!((refused.problem(409).as_str(), &refused.json()["plan"]), ("plan-open", &plan["id"]), "{path}");
    }
    for role in [Admin, Operator] {
        assert!(team.ask(role, "nodes", json!({"host": "10.0.0.2", "port": 7000, "start": true})).await.is_null());
        assert!(
            team.ask(role, "plans", json!({"desired": {"nodes": ["10.0.0.2:7000"]}, "start": true})).await.is_null()
        );
    }
    assert_eq!(team.show(&plan).await, plan);

    team.ask(Admin, &path_of(&plan, "/refresh"), json!({})).await;
    assert_eq!(team.post(Admin, "shards/10.0.0.2:7000/drain", json!({})).await.problem(409), "plan-open");
    let both = team.ask(Operator, "shards/10.0.0.2:7000/drain", json!({})).await;
    assert_eq!(both["intent"]["remove"], list_ids(&[1, 2]));
}

#[tokio::test]
async fn pending_changes_of_a_colleague_are_not_inherited() {
    let team = Team::start().await;
    team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({"propose": false})).await;
    assert_eq!(team.post(Admin, "nodes/10.0.0.2:7000/drain", json!({})).await.problem(409), "plan-open");
    assert_eq!(team.ask(Admin, "plans", json!({})).await["intent"]["remove"], list_ids(&[1]));
}

#[tokio::test]
async fn whole_goal_replaces_the_earlier_plan() {
    let team = Team::start().await;
    let add = json!([{"host": "10.0.0.5", "port": 7000}]);
    let typo = json!({"add": add, "drain": ["10.0.0.1:7000"], "reweight": {"10.0.0.3:7000": 3}, "reason": "typo"});
    team.ask(Operator, "plans", typo).await;
    let goal = json!({"desired": {"drain": ["10.0.0.2:7000"]}});
    let plan = team.ask(Operator, "plans", goal.clone()).await;
    let intent = &plan["intent"];
    assert_eq!((&plan["summary"]["slots"], &intent["remove"]), (&json!(4096), &list_ids(&[2])));
    assert_eq!([&intent["add"], &intent["reweight"], &intent["reason"]], [&json!([]), &json!([]), &json!("")]);
    assert_eq!(team.ask(Operator, "plans", goal).await["id"], plan["id"]);

    assert!(team.ask(Operator, "plans", json!({"desired": {"nodes": ["10.0.0.2:7000"]}})).await.is_null());
    assert_eq!(team.show(&plan).await["state"], "withdrawn");
}

#[tokio::test]
async fn later_calls_keep_what_earlier_ones_asked_for() {
    let team = Team::start().await;
    let limits = json!({"slots_per_second": 5, "slots_per_move": 32});
    let goal = json!({"kind": "budget", "max_moves": 12288});
    let first = json!({"drain": ["10.0.0.1:7000"], "keep": true, "limits": limits, "goal": goal});
    let first = team.ask(Operator, "plans", first).await;
    team.ask(Operator, "nodes/10.0.0.2:7000/drain", json!({})).await;
    let faster = json!({"drain": ["10.0.0.3:7000"], "limits": {"slots_per_second": 500}});
    let last = team.ask(Operator, "plans", faster).await;
    assert_eq!((&last["limits"], &last["intent"]["goal"]), (&first["limits"], &goal));
    assert_eq!((&last["intent"]["drain"], &last["intent"]["remove"]), (&list_ids(&[1, 2, 3]), &list_ids(&[2, 3])));
    assert_eq!(team.post(Operator, "plans", json!({"goal": {"kind": "balance"}})).await.problem(409), "plan-open");
}

#[tokio::test]
async fn plan_starts_on_its_approval() {
    let team = Team::start().await;
    let add = || team.ask(Operator, "nodes", json!({"host": "10.0.0.5", "port": 7000, "start": true}));
    let plan = add().await;
    assert_eq!((&plan["state"], &plan["starts_on_approval"]), (&json!("proposed"), &json!(true)));
    assert_eq!(add().await["id"], plan["id"]);
    team.approve(&plan).await;
    eventually_every(10, "the plan starts", || async { team.show(&plan).await["state"] == "running" }).await;
    assert_eq!(add().await["id"], plan["id"]);
    assert_eq!(team.post(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await.problem(409), "rollout-active");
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
    let body = json!({"add": [{"host": "10.0.0.5", "port": 7000}], "drain": ["10.0.0.1:7000"]});
    let plan = team.ask(Operator, "plans", body).await;
    let audit = team.0.get("/v1/audit").await.json();
    for (method, path, body, has_plan) in [
        ("POST", "nodes", r#"{"host": "10.0.0.6", "port": 7000, "start": true}"#, true),
        ("POST", "nodes/10.0.0.2:7000/drain", "", true),
        ("POST", "shards/10.0.0.2:7000/drain", "", true),
        ("PATCH", "shards/10.0.0.2:7000", r#"{"weight": 3}"#, true),
        ("DELETE", "nodes/10.0.0.1:7000/drain", "", true),
        ("DELETE", "shards/10.0.0.1:7000/drain", "", true),
        ("DELETE", "nodes/10.0.0.5:7000", "", false),
        ("POST", &path_of(&plan, "/refresh"), "", true),
    ] {
        let response = team.0.as_role(Operator, method, &format!("{CLUSTER}/{path}?dry_run=true"), body).await;
        assert_eq!((response.status, response.json()["plan"].is_object()), (200, has_plan), "{method} {path}");
    }
    assert_eq!((team.show(&plan).await, team.0.get("/v1/audit").await.json()), (plan, audit));
}

#[tokio::test]
async fn open_plan_can_be_scheduled() {
    let team = Team::start().await;
    let plan = team.ask(Operator, "nodes/10.0.0.1:7000/drain", json!({})).await;
    assert_eq!(team.ask(Operator, &path_of(&plan, "/schedule"), json!({})).await["starts_on_approval"], true);
    team.ask(Operator, &path_of(&plan, "/withdrawal"), json!({})).await;
    team.post(Operator, &path_of(&plan, "/schedule"), json!({})).await.problem(409);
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
    let approved = team.ask(Admin, &path_of(&new, "/approvals"), json!({"digest": new["digest"]})).await;
    assert_eq!(approved["state"], "approved");
}

#[tokio::test]
async fn drain_without_a_plan_can_be_repeated() {
    let team = Team::start().await;
    team.ask(Operator, "nodes", json!({"host": "10.0.0.5", "port": 7000})).await;
    for path in ["nodes/10.0.0.5:7000/drain", "nodes/10.0.0.5:7000/drain", "shards/10.0.0.5:7000/drain"] {
        assert_eq!(team.ask(Operator, path, json!({})).await, Value::Null);
    }
    let node = format!("{CLUSTER}/nodes/10.0.0.5:7000");
    assert_eq!(team.0.get(&node).await.status, 404);
    assert_eq!(team.0.as_role(Operator, "DELETE", &node, "").await.status, 200);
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
        assert_eq!(team.post(Operator, "plans", other).await.problem(409), "plan-open");
    }
    assert_eq!(team.ask(Operator, &path_of(&plan, "/refresh"), json!({})).await["moves"], plan["moves"]);
}
