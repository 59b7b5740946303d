//! Tokens that are limited to named clusters.

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper::server::routes::{ROUTES, RouteAccess};
use tempfile::TempDir;

use super::{cli_json, verify_audit_log};
use crate::support::harness::{Member, eventually};
use crate::support::nodes_text;

/// The token's cluster. Its name is a prefix of [`HIDDEN`], to catch prefix comparisons.
const OWN: &str = "team";
const HIDDEN: &str = "team-hidden";

/// The routes without a cluster in the path that a scoped admin may use. All others must be forbidden.
const SHARED_ROUTES: &[&str] = &[
    "GET /",
    "GET /metrics",
    "GET /v1/whoami",
    "POST /v1/sessions",
    "DELETE /v1/sessions/current",
    "GET /v1/status",
    "GET /v1/members",
    "GET /v1/audit",
    "GET /v1/events",
    "GET /v1/clusters",
    "POST /v1/clusters",
];

/// A member whose requests use a scoped admin token. That token has the same name as the unscoped one.
struct Fixture {
    member: Member,
    unscoped: String,
    _dir: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let dir = TempDir::new().unwrap();
        let file = dir.path().join("admin.token");
        let mut member = Member::serve_with(dir.path(), "member", &["--admin-token-file", file.to_str().unwrap()]);
        let read = || async { std::fs::read_to_string(&file).ok().filter(|text| !text.is_empty()) };
        let unscoped = eventually("the admin token", read).await.trim().to_owned();
        member.token.clone_from(&unscoped);
        member.ready().await;
        for name in [HIDDEN, OWN] {
            let (body, key) = (super::unprobed_cache(name), [("idempotency-key", name)]);
            member.request_with(Method::POST, "/v1/clusters", Some(body), &key).await.unwrap().expect(201);
            member.post(&format!("/v1/clusters/{name}/adopt"), nodes_text::generate(2).into()).await.expect(200);
            let drain = json!({"drain_shards": [nodes_text::node_id(0)]});
            member.post(&format!("/v1/clusters/{name}/plans"), drain).await.expect(201);
            // The fast path serves only published topologies.
            member.get(&format!("/v1/clusters/{name}/topology?consistency=linearizable")).await.expect(200);
        }
        let created = cli_json(&member, &["token", "create", "admin", "--role", "admin", "--clusters", "team,future"]);
        assert_eq!(created["token"]["grants"], json!([{"role": "admin", "clusters": ["future", "team"]}]));
        created["secret"].as_str().unwrap().clone_into(&mut member.token);
        Self { member, unscoped, _dir: dir }
    }

    /// Switches between the scoped and the unscoped token.
    fn swap_tokens(&mut self) {
        std::mem::swap(&mut self.member.token, &mut self.unscoped);
    }
}

/// Fills in a path template. Event streams get a timeout so that they end.
fn path_for(template: &str, cluster: &str) -> String {
    let path = template.replace("{cluster}", cluster);
    let segments: Vec<_> = path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
    segments.join("/") + if path.ends_with("/events") { "?timeout=1s" } else { "" }
}

#[tokio::test]
async fn every_route_respects_the_scope() {
    let mut fixture = Fixture::start().await;
    fixture.swap_tokens();
    let before = verify_audit_log(&fixture.member).await.len();
    fixture.swap_tokens();
    for route in ROUTES.iter().filter(|route| route.access != RouteAccess::Open) {
        let name = format!("{} {}", route.method, route.path);
        let send = async |cluster: &str| {
            // The body is invalid, so an authorized write changes nothing.
            let body = (route.method != "GET").then(|| json!({"unknown": 1}));
            fixture.member.request(route.method.parse().unwrap(), &path_for(route.path, cluster), body).await.unwrap()
        };
        let (response, has_cluster) = (send(OWN).await, route.path.contains("{cluster}"));
        let is_allowed = has_cluster || SHARED_ROUTES.contains(&name.as_str());
        assert_eq!(response.status != 403, is_allowed, "{name}: {}", response.body);
        assert!(!response.body.to_string().contains(HIDDEN), "{name}: {}", response.body);
        if has_cluster {
            // The response must not reveal whether a cluster exists.
            let missing = send("missing").await.expect(403);
            for cluster in [HIDDEN, "team%2Dhidden", "team%2F..%2Fteam-hidden", "TEAM"] {
                assert_eq!(send(cluster).await.expect(403)["detail"], missing["detail"], "{name} {cluster}");
            }
        } else if is_allowed && route.method == "GET" {
            response.expect(200);
        }
    }
    fixture.swap_tokens();
    assert_eq!(verify_audit_log(&fixture.member).await.len(), before);
}

#[tokio::test]
async fn shared_routes_show_only_the_clusters_in_scope() {
    let fixture = Fixture::start().await;
    let member = &fixture.member;
    assert_eq!(member.cli_ok(&["whoami"]).trim(), "admin (admin on future,team)");
    assert_eq!(member.get("/v1/status").await.expect(200)["clusters"], 1);
    let page = member.get("/v1/clusters?limit=1").await.expect(200);
    assert_eq!((&page["items"][0]["name"], &page["next"]), (&json!(OWN), &Value::Null));
    let metrics = member.get("/metrics").await.expect(200);
    assert!(metrics.as_str().unwrap().contains(r#"cluster="team""#), "{metrics}");
    let events = member.get("/v1/events?timeout=3s").await.expect(200);
    assert!(events.as_str().unwrap().contains(r#""cluster":"team""#), "{events}");
    member.get(&format!("/v1/events?timeout=1s&cluster={HIDDEN}")).await.expect(404);

    let first = member.get("/v1/audit?limit=2").await.expect(200);
    let last = member.get(&format!("/v1/audit?limit=2&cursor={}", first["next"].as_str().unwrap())).await.expect(200);
    assert_eq!(last["next"], Value::Null);
    let records: Vec<_> = [&first, &last].iter().flat_map(|page| page["items"].as_array().unwrap()).collect();
    assert!(records.iter().all(|record| record["cluster"] == OWN), "{records:?}");
    let actions: Vec<_> = records.iter().map(|record| record["action"].as_str().unwrap()).collect();
    assert_eq!(actions, ["cluster.create", "cluster.adopt", "plan.propose"]);
    assert_eq!(member.get("/v1/audit?cluster=default").await.expect(200)["items"], json!([]));
    assert!(member.cli_ok(&["audit", "list", "--cluster", OWN]).contains("cluster.create"));
    assert!(!member.cli_ok(&["audit", "list", "--cluster", "default"]).contains("cluster.create"));
    let listed = member.cli(&["audit", "list"]);
    assert!(
        listed.status.success() && super::has_only_progress(&String::from_utf8_lossy(&listed.stderr)),
        "{listed:?}"
    );
}

#[tokio::test]
async fn scoped_admin_creates_only_its_own_clusters() {
    let mut fixture = Fixture::start().await;
    fixture.member.kill_9();
    fixture.member.start();
    fixture.swap_tokens();
    fixture.member.ready().await;
    fixture.swap_tokens();
    let member = &fixture.member;
    // The first request repeats one of the unscoped admin, with the same principal name and idempotency key.
    for (name, status) in [(HIDDEN, 403), ("other", 403), ("future", 201)] {
        let (body, key) = (super::unprobed_cache(name), [("idempotency-key", name)]);
        let response = member.request_with(Method::POST, "/v1/clusters", Some(body), &key).await.unwrap();
        assert_eq!(response.expect(status)["epoch"].is_null(), status == 403, "{name}");
    }
    let imported = member.post("/v1/clusters/future/adopt", nodes_text::generate(2).into()).await.expect(200);
    let notes = imported["notes"].to_string();
    assert!(notes.contains("cluster team has the same nodes") && !notes.contains(HIDDEN), "{notes}");
}

#[tokio::test]
async fn only_an_unscoped_token_chooses_servers_that_may_be_flushed() {
    let mut fixture = Fixture::start().await;
    fixture.swap_tokens();
    let policy = json!({"health": {"probe": "redis", "flush_on_return": true}});
    fixture
        .member
        .post("/v1/clusters", json!({"name": "future", "driver": "cache", "policy": policy}))
        .await
        .expect(201);
    let (nodes, host) = ("/v1/clusters/future/nodes", "127.0.0.1");
    let id = "a".repeat(40);
    let text = format!("{id} {host}:1@2 myself,master - 0 0 1 connected\n");
    fixture.member.post("/v1/clusters/future/adopt", text.into()).await.expect(200);
    for status in [403, 409] {
        fixture.swap_tokens();
        let member = &fixture.member;
        // Only a permitted request gets as far as the probe.
        member.post(nodes, json!({"host": host, "port": 4})).await.expect(status);
        member.request(Method::PATCH, &format!("{nodes}/{id}"), Some(json!({"port": 3}))).await.unwrap().expect(status);
    }
    fixture.member.post("/v1/clusters", json!({"name": "data", "driver": "redis"})).await.expect(201);
}

#[tokio::test]
async fn invalid_scope_creates_no_token() {
    let mut fixture = Fixture::start().await;
    fixture.swap_tokens();
    let member = &fixture.member;
    let too_many: Vec<_> = (0..257).map(|number| format!("c-{number}")).collect();
    for clusters in [json!([]), json!(["*"]), json!("team"), json!(too_many)] {
        let body = json!({"name": "ci", "role": "viewer", "clusters": clusters});
        let problem = member.post("/v1/tokens", body).await.expect(422);
        assert!(problem["field"].as_str().unwrap().starts_with("clusters"), "{problem}");
    }
    let mistyped = member.cli(&["token", "create", "ci", "--role", "viewer", "--cluster", "default"]);
    assert!(String::from_utf8_lossy(&mistyped.stderr).contains("--clusters default"), "{mistyped:?}");
    let table = member.cli_ok(&["token", "list"]);
    assert!(table.lines().count() == 3 && table.contains("future,team"), "{table}");
}
