//! Conditional requests, durations, node addresses, plan formats, pagination and rollout long polls.

use std::path::Path;
use std::time::{Duration, Instant};

use futures::future::join_all;
use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper::server::routes::ROUTES;
use tokio::time::timeout;

use super::{CLUSTER, approve_and_start, cli_json, import, set_limits, topology};
use crate::support::harness::{Member, fixture};

/// A primary in `01-3m3r.nodes.txt`.
const FIRST: &str = "256f8fad71da49fc9bd8d75955ece32c6c0cd817";

/// Starts a controller with the manual driver and proposes a fourth shard. Returns the plan.
async fn proposed_plan(dir: &Path) -> (Member, Value) {
    let member = Member::dev(dir);
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    member.cli_ok(&["cluster", "set", "--driver", "manual", "--lease-timeout", "5m", "--yes"]);
    let node = json!({"name": "new-1", "host": "::1", "port": 7004, "reason": "```\n# <b>growth</b>"});
    let added = member.post(&format!("{CLUSTER}/nodes"), node).await.expect(201);
    (member, added["plan"].clone())
}

#[tokio::test]
async fn concurrent_unconditional_patches_lose_no_update() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    let fields = [("approvals", json!(2)), ("ttl", json!("30d")), ("auto_approve_max_slots", json!(7))];
    let bodies = fields.iter().map(|(key, value)| json!({"policy": {*key: value}}));
    for response in join_all(bodies.map(|patch| member.request(Method::PATCH, CLUSTER, Some(patch)))).await {
        response.unwrap().expect(200);
    }
    let patch = json!({"policy": {"limits": {"overlap": "1m30s"}}});
    let patched = member.request_with(Method::PATCH, CLUSTER, Some(patch), &[("if-match", "*")]).await.unwrap();
    let policy = &patched.expect(200)["policy"];
    assert!(fields.iter().all(|(key, value)| policy[key] == *value), "{policy}");
    assert_eq!(policy["limits"]["overlap"], "90s");
}

#[tokio::test]
async fn every_write_to_a_cluster_checks_if_match() {
    let dir = tempfile::tempdir().unwrap();
    let (member, plan) = proposed_plan(dir.path()).await;
    let (audit, id) = (member.get("/v1/audit").await.expect(200), plan["id"].as_str().unwrap());
    let names = [("cluster", "default"), ("node", FIRST), ("shard", FIRST), ("plan", id), ("action", "a-1")];
    for route in ROUTES.iter().filter(|route| route.method != "GET" && route.path.contains("{cluster}")) {
        let has_body = route.method != "DELETE" && !route.path.ends_with("/probe");
        let body = has_body.then(|| match route.path.rsplit('/').next().unwrap() {
            "adopt" => json!(fixture("01-3m3r.nodes.txt")),
            "nodes" | "{node}" => json!({"host": "h", "port": 1}),
            "approvals" => json!({"digest": plan["digest"]}),
            "throttle" => json!({"slots_per_second": 1}),
            "renew" => json!({"fence": "1.1"}),
            "primary" => json!({"from": FIRST, "to": FIRST}),
            "failed" => json!({"error": "disk full"}),
            _ if route.path.contains("/maintenance/") => json!({"target": {"node": FIRST}}),
            _ => json!({}),
        });
        let path = names.iter().fold(route.path.to_owned(), |path, (key, id)| path.replace(&format!("{{{key}}}"), id));
        let headers = [("if-match", "\"r99\"")];
        let response = member.request_with(route.method.parse().unwrap(), &path, body, &headers).await.unwrap();
        assert_eq!(response.status, 412, "{} {path}: {}", route.method, response.body);
        let (resource, _) = names[..4].iter().rfind(|(key, _)| route.path.contains(&format!("{{{key}}}"))).unwrap();
        assert!(response.body["detail"].as_str().unwrap().starts_with(resource), "{path}: {}", response.body);
    }
    assert_eq!(member.get("/v1/audit").await.expect(200), audit);

    // Without reviews, the drain of a replica needs no plan.
    member.skip_reviews().await;
    let drain = ("nodes/80ad6197a3463699a3e5cf35e01b589d759c2136".to_owned(), "drain", json!({"keep": true}), 200);
    for (resource, verb, body, status) in [(format!("plans/{id}"), "refresh", json!({}), 201), drain] {
        let current = member.get(&format!("{CLUSTER}/{resource}")).await;
        let path = format!("{CLUSTER}/{resource}/{verb}");
        let headers = [("if-match", current.headers["etag"].to_str().unwrap()), ("idempotency-key", verb)];
        // The write changes the revision, so only an idempotent retry succeeds again.
        for (count, status) in [(2, status), (2, status), (1, 412)] {
            member
                .request_with(Method::POST, &path, Some(body.clone()), &headers[..count])
                .await
                .unwrap()
                .expect(status);
        }
    }
}

#[tokio::test]
async fn cluster_defaults_match_the_command_line() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    let rest = member.post("/v1/clusters", json!({"name": "a", "driver": "cache"})).await.expect(201);
    let cli = cli_json(&member, &["cluster", "create", "b", "--driver=cache"]);
    for field in ["driver", "policy"] {
        assert_eq!(rest.get(field).unwrap(), &cli[field]);
    }
}

#[tokio::test]
async fn nodes_are_addressed_by_host_and_port() {
    let dir = tempfile::tempdir().unwrap();
    let (member, _) = proposed_plan(dir.path()).await;
    let path = format!("{CLUSTER}/nodes/%5B::1%5D:7004");
    member.get(&path).await.expect(404);
    member.skip_reviews().await;
    let spare = json!({"name": "new-1", "address": "[::1]:7004", "weight": 0});
    member.post(&format!("{CLUSTER}/nodes"), spare).await.expect(200);
    assert_eq!(member.get(&path).await.expect(200)["id"], "new-1");
    let patched = member.request(Method::PATCH, &path, Some(json!({"zone": "z"}))).await.unwrap().expect(200);
    assert_eq!((&patched["id"], &patched["zone"]), (&json!("new-1"), &json!("z")));
    member.post(&format!("{CLUSTER}/plans"), json!({"drain": ["[::1]:7004"], "keep": true})).await.expect(200);
    assert_eq!(member.get(&path).await.expect(200)["state"], "draining");
    member.post(&format!("{CLUSTER}/plans"), json!({"undrain": ["[::1]:7004"]})).await.expect(200);
    assert_eq!(member.get(&path).await.expect(200)["state"], "active");
}

#[tokio::test]
async fn spellings_of_an_address_name_the_same_node() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    super::turn_off_probe(&member).await;
    let line = |id: &str, host| format!("{} {host}:1@2 master - 0 0 1 connected\n", id.repeat(40));
    let text = line("a", "Cache.z1") + &line("b", "fd00::a").replace("master", "myself,master");
    let body = json!({"nodes_text": text, "zones": {"FD00:0::A": "z2"}, "zone_pattern": "CACHE.{zone}"});
    member.post(&format!("{CLUSTER}/adopt"), body).await.expect(200);
    for (host, address, zone) in [("cACHE.z1", "CACHE.Z1:1", "z1"), ("FD00:0::a", "[fd00::000A]:1", "z2")] {
        member.post(&format!("{CLUSTER}/nodes"), json!({"host": host, "port": 1, "name": "other"})).await.expect(409);
        assert_eq!(cli_json(&member, &["node", "show", address])["zone"], zone);
    }
}

#[tokio::test]
async fn bad_input_names_the_field_and_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (member, plan) = proposed_plan(dir.path()).await;
    let audit = member.get("/v1/audit").await.expect(200);
    for (method, path, body, status, field, expected) in [
        (Method::GET, "/plans/ID/rollout?wait=soon", None, 400, "wait", "5s"),
        (Method::GET, "/plans/ID/rollout?known_state=over", None, 400, "known_state", "rolled_back"),
        (Method::GET, "/plans/ID/actions?state=x", None, 400, "state", "pending"),
        (Method::GET, "/plans/ID?full=yes", None, 400, "full", "true or false"),
        (Method::GET, "/topology/events?timeout=999999999999y", None, 400, "timeout", "a duration"),
        (Method::GET, "/topology/events", None, 400, "Last-Event-ID", "GENERATION.EPOCH"),
        (Method::POST, "/nodes/h:0/drain", None, 422, "node", "1..=65535"),
        (Method::POST, "/nodes", Some(json!({"host": "h", "port": "1"})), 422, "port", "an integer from 1 to 65535"),
        (Method::POST, "/plans", Some(json!({"drain": ["h:1"]})), 404, "drain[0]", "h:1"),
        (Method::POST, "/plans", Some(json!({"drain": [FIRST, "x"]})), 404, "drain[1]", "x"),
        (Method::POST, "/plans", Some(json!({"drain_shards": ["x"]})), 404, "drain_shards[0]", "x"),
        (Method::POST, "/plans", Some(json!({"reweight": {"x": 2}})), 404, "reweight.x", "x"),
        (Method::POST, "/nodes", Some(json!({"host": "h", "port": 1, "replica_of": "x"})), 404, "replica_of", "PORT"),
        (Method::POST, "/nodes", Some(json!({"host": "10.0.0.256", "port": 1})), 422, "host", "an IP address"),
        (Method::POST, "/plans/ID/withdrawal?dry_run=true", Some(json!({})), 400, "dry_run", "no query"),
        (Method::PATCH, "", Some(json!({"policy": {"ttl": 5000}})), 422, "policy.ttl", "30d"),
        (Method::PATCH, "", Some(json!({"policy": {"ttl": "31d"}})), 422, "policy.ttl", "30d"),
        (Method::POST, "/plans", Some(json!({"limits": {"overlap": "2d"}})), 422, "limits.overlap", "1d"),
    ] {
        let path = format!("{CLUSTER}{}", path.replace("ID", plan["id"].as_str().unwrap()));
        let problem = member.request_with(method, &path, body, &[("last-event-id", "7")]).await.unwrap().expect(status);
        assert!(problem["field"] == field && problem["detail"].as_str().unwrap().contains(expected), "{problem}");
    }
    assert_eq!(member.get("/v1/audit").await.expect(200), audit);
}

#[tokio::test]
async fn accept_selects_the_plan_format() {
    let dir = tempfile::tempdir().unwrap();
    let (member, plan) = proposed_plan(dir.path()).await;
    let href = plan["href"].as_str().unwrap();
    let get = async |accept: &str| member.request_with(Method::GET, href, None, &[("accept", accept)]).await.unwrap();
    for (accept, expected) in [
        ("application/json, text/plain, */*", "application/json"),
        ("*/*, text/markdown", "text/markdown; charset=utf-8"),
        ("application/json;q=0.5, text/*", "text/plain; charset=utf-8"),
        ("text/*, text/plain;q=0", "text/markdown; charset=utf-8"),
    ] {
        let headers = get(accept).await.headers;
        assert!(headers["content-type"] == expected && headers["vary"] == "accept", "{accept}: {headers:?}");
    }
    assert_eq!(get("text/html").await.expect(406)["field"], "Accept");

    let without_countdown =
        |text: &str| text.split_inclusive('\n').filter(|line| !line.contains("expires in")).collect();
    let text: String = without_countdown(get("text/plain").await.body.as_str().unwrap());
    let screen = member.cli_ok(&["plan", "show", plan["id"].as_str().unwrap()]);
    let (content, next) = text.split_once("Next: ").unwrap();
    assert_eq!(content, without_countdown(screen.split_once("Next: ").unwrap().0));
    assert!(next.starts_with("POST /v1/") && !text.contains("slotkeeper ") && !text.contains(" --"), "{text}");

    let markdown = get("text/markdown").await.expect(200);
    let digest = plan["digest"].as_str().unwrap();
    for part in [
        ": add new-1\n\n````text\n",
        "| `new-1 [::1]:7004` (new) | 1 | 0 | 4096 | +4096 |",
        "| **WARN**",
        "\nchange: ",
        digest,
    ] {
        assert!(markdown.as_str().unwrap().contains(part), "{part} is not in {markdown}");
    }
}

#[tokio::test]
async fn writes_return_the_plan_and_actions_are_paginated() {
    let dir = tempfile::tempdir().unwrap();
    let (member, plan) = proposed_plan(dir.path()).await;
    let href = plan["href"].as_str().unwrap();
    let approval = json!({"digest": plan["digest"], "acks": plan["required_acks"]});
    let approved = member.post(&format!("{href}/approvals"), approval).await.expect(200);
    assert_eq!(approved["state"], "approved");
    assert_eq!(approved, member.get(href).await.expect(200));

    let mut expected = member.get(href).await.expect(200)["actions"].as_array().unwrap().clone();
    for action in &mut expected {
        (action["state"], action["attempts"]) = (json!("pending"), json!(0));
    }
    assert!(expected.len() > 50);
    let mut query = Some(String::new());
    for chunk in expected.chunks(25) {
        let page = member.get(&format!("{href}/actions?limit=25{}", query.unwrap())).await.expect(200);
        assert_eq!(page["items"], json!(chunk));
        query = page["next"].as_str().map(|cursor| format!("&cursor={cursor}"));
    }
    assert_eq!(query, None);

    member.post(&format!("{href}/rollout"), json!({})).await.expect(201);
    let begun = member.post(&format!("{href}/rollout/actions/a-1/begin"), json!({})).await.expect(200);
    assert_eq!(
        member.get(&format!("{href}/actions?state=begun")).await.expect(200)["items"],
        begun["rollout"]["actions"]
    );
    let full = cli_json(&member, &["rollout", "show", "--full"]);
    assert_eq!(full["actions"].as_array().unwrap().len(), expected.len());
}

#[tokio::test]
async fn rollout_long_poll_waits_for_a_change_of_state() {
    let dir = tempfile::tempdir().unwrap();
    let (member, plan) = proposed_plan(dir.path()).await;
    let path = format!("{}/rollout", plan["href"].as_str().unwrap());
    let poll = async |query: &str| {
        let response = timeout(Duration::from_secs(45), member.get(&format!("{path}?{query}"))).await;
        response.expect("the poll must end before its wait does")
    };
    poll("wait=55s").await.expect(404);
    approve_and_start(&member, &member, &plan).await;
    let (changed, ()) = tokio::join!(poll("wait=55s&known_state=running"), async {
        let started = Instant::now();
        assert_eq!(poll("wait=300ms").await.expect(200)["state_reason"], "moving");
        assert!(started.elapsed() >= Duration::from_millis(300));
        // Progress alone does not end the poll.
        for step in ["actions/a-1/begin", "actions/a-1/done", "pause"] {
            member.post(&format!("{path}/{step}"), json!({})).await.expect(200);
        }
    });
    assert_eq!(changed.expect(200)["state_reason"], "paused");
    assert_eq!(poll("wait=55s&known_state=running").await.expect(200)["state_reason"], "paused");
    member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    assert_eq!(poll("wait=55s&known_state=aborting").await.expect(200)["state"], "aborted");
    assert_eq!(poll("wait=55s").await.expect(200)["state"], "aborted");
}

#[tokio::test]
async fn topology_is_final_once_the_rollout_has_finished() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    import(&member, "01-3m3r.nodes.txt").await;
    set_limits(&member, json!({"slots_per_second": null})).await;
    for port in 1..=5 {
        let added = member.post(&format!("{CLUSTER}/nodes"), json!({"host": "cache", "port": port})).await.expect(201);
        approve_and_start(&member, &member, &added["plan"]).await;
        let poll = format!("{}/rollout?wait=55s&known_state=running", added["plan"]["href"].as_str().unwrap());
        assert_eq!(member.get(&poll).await.expect(200)["state"], "done");
        let local = member.get(&format!("{CLUSTER}/topology")).await.expect(200);
        assert_eq!(local["epoch"], topology(&member).await["epoch"]);
    }
}
