//! Topology reads and long polling.

use std::time::Duration;

use slotkeeper_core::domain::Role;
use slotkeeper_test_support::use_idle_clock;
use tokio::time::Instant;

use super::fixture::{Server, TestResponse};

const PATH: &str = "/v1/clusters/default/topology";

fn version(response: &TestResponse) -> (u64, u64) {
    let number = |name: &str| response.header(name).unwrap().parse().unwrap();
    (number("slotkeeper-generation"), number("slotkeeper-epoch"))
}

#[tokio::test]
async fn topology_has_version_headers_and_supports_etags() {
    let server = Server::start().await;
    let (g, e) = server.import_published().await;
    let full = server.send(Role::Client, "GET", PATH, &[], b"").await;
    assert_eq!((200, (g, e)), (full.status, version(&full)));
    let body = full.json();
    assert_eq!(("full", e), (body["kind"].as_str().unwrap(), body["epoch"].as_u64().unwrap()));
    assert_eq!(format!("{g}.{e}"), body["version"]);
    assert_eq!(serde_json::json!([[0, 8191]]), body["shards"][0]["ranges"]);
    assert_eq!(body["cluster_id"].as_str(), full.header("slotkeeper-cluster"));
    assert_eq!(
        (Some("leader"), Some("1"), Some("0")),
        (full.header("slotkeeper-role"), full.header("slotkeeper-leader"), full.header("slotkeeper-stale-ms"),)
    );
    assert_eq!(Some("no-cache"), full.header("cache-control"));
    assert_eq!(Some("accept, accept-encoding"), full.header("vary"));
    let tag = format!("if-none-match: {}", full.header("etag").unwrap());
    let same = server.send(Role::Client, "GET", PATH, &[&tag], b"").await;
    assert_eq!((304, 0, (g, e)), (same.status, same.body.len(), version(&same)));
    assert_eq!(full.header("etag"), same.header("etag"));
    let zipped = server.send(Role::Client, "GET", PATH, &["accept-encoding: gzip"], b"").await;
    assert_eq!(Some("gzip"), zipped.header("content-encoding"));
    assert_ne!(full.header("etag"), zipped.header("etag"));
    let mut plain = Vec::new();
    std::io::Read::read_to_end(&mut flate2::read::GzDecoder::new(&zipped.body[..]), &mut plain).unwrap();
    assert_eq!(full.body, plain);
}

#[tokio::test]
async fn poll_returns_only_versions_newer_than_after() {
    let server = Server::start().await;
    let (g, e) = server.import_published().await;
    for after in [format!("{g}.0"), format!("{}.999", g - 1), "0.0".to_owned()] {
        let response = server.get(&format!("{PATH}?after={after}&wait=50s")).await;
        assert_eq!((200, (g, e)), (response.status, version(&response)), "{after}");
    }
    for ahead in [format!("{g}.{e}"), format!("{g}.{}", e + 9), format!("{g}.{}", u64::MAX)] {
        let started = Instant::now();
        let response = server.get(&format!("{PATH}?after={ahead}&wait=160ms")).await;
        assert_eq!((204, 0, (g, e)), (response.status, response.body.len(), version(&response)), "{ahead}");
        assert!(started.elapsed() >= Duration::from_millis(150), "{ahead}: {:?}", started.elapsed());
        let response = server.get(&format!("{PATH}?after={ahead}")).await;
        assert_eq!(204, response.status, "{ahead}: a poll without `wait` returns immediately");
    }
    let poll = format!("{PATH}?after={g}.{e}&wait=20ms");
    let tag = format!("if-none-match: {}", server.get(PATH).await.header("etag").unwrap());
    for (condition, status) in [(&*tag, 304), ("if-none-match: \"x\"", 204)] {
        let response = server.send(Role::Client, "GET", &poll, &[condition], b"").await;
        assert_eq!(status, response.status, "{condition}");
    }
    let response =
        server.send(Role::Client, "GET", &format!("{PATH}?after={g}.{e}"), &["prefer: wait=0.02"], b"").await;
    assert_eq!(204, response.status);
}

#[tokio::test]
async fn long_poll_returns_the_next_epoch() {
    let server = Server::start().await;
    server.require_approvals(0).await;
    let (g, e) = server.import_published().await;
    let poll = server.request(Role::Client, "GET", &format!("{PATH}?after={g}.{e}&wait=50s"), &[], b"");
    let waiting = server.exchange(&poll);
    let changing = async {
        server.wait_for_long_poll().await;
        let added = server.post("/v1/clusters/default/nodes", r#"{"host":"10.0.0.3","port":7000,"weight":0}"#).await;
        assert_eq!(200, added.status, "{}", added.json());
    };
    let (received, ()) = tokio::join!(waiting, changing);
    let response = TestResponse::parse(&received);
    assert_eq!((200, (g, e + 1)), (response.status, version(&response)));
    assert_eq!(3, response.json()["shards"].as_array().unwrap().len());
}

#[tokio::test]
async fn long_poll_fails_when_the_member_becomes_stale() {
    use_idle_clock();
    let server = Server::start().await;
    let (g, e) = server.import_published().await;
    let poll = format!("{PATH}?after={g}.{e}&wait=50s&max_stale=300ms");
    let make_stale = async {
        server.wait_for_long_poll().await;
        server.group.set_stale_ms(301);
    };
    let started = Instant::now();
    let (response, ()) = tokio::join!(server.get(&poll), make_stale);
    assert_eq!("stale-member", response.problem(503));
    assert!(started.elapsed() < Duration::from_secs(10), "{:?}", started.elapsed());
}

/// The delta for one changed node is smaller than the full topology; the delta for an import is not.
#[tokio::test]
async fn delta_is_returned_only_when_smaller() {
    let server = Server::start().await;
    let (g, e) = server.import_published().await;
    let full = server.get(PATH).await.json();
    let node = full["shards"][0]["primary"]["id"].as_str().unwrap().to_owned();
    let tag = server.get(&format!("/v1/clusters/default/nodes/{node}")).await.header("etag").unwrap().to_owned();
    let (path, tag) = (format!("/v1/clusters/default/nodes/{node}"), format!("if-match: {tag}"));
    let changed =
        server.send(Role::Admin, "PATCH", &path, &[&tag, "content-type: application/json"], br#"{"zone":"z9"}"#).await;
    assert_eq!(200, changed.status, "{}", changed.json());
    let since = server.get(&format!("{PATH}?after={g}.{e}&delta=true&wait=5s")).await;
    assert_eq!((200, (g, e + 1)), (since.status, version(&since)));
    let delta = since.json();
    assert_eq!(
        ("delta", Some(e), Some(e + 1)),
        (delta["kind"].as_str().unwrap(), delta["from"].as_u64(), delta["to"].as_u64())
    );
    assert_eq!((&delta["shards"][0]["primary"]["zone"], &delta["ranges"]), (&"z9".into(), &serde_json::json!([])));
    assert!(since.body.len() < server.get(PATH).await.body.len());
    for (after, kind) in [(format!("{g}.0"), "full"), (format!("{}.9", g - 1), "full")] {
        assert_eq!(kind, server.get(&format!("{PATH}?after={after}&delta=true")).await.json()["kind"], "{after}");
    }
    assert_eq!("full", server.get(&format!("{PATH}?after={g}.{e}&delta=false")).await.json()["kind"]);
    assert_eq!(204, server.get(&format!("{PATH}?after={g}.{}&delta=true", e + 1)).await.status);
}

#[tokio::test]
async fn min_version_returns_own_writes_or_503() {
    let server = Server::start().await;
    server.require_approvals(0).await;
    let (g, e) = server.import_published().await;
    let added = server.post("/v1/clusters/default/nodes", r#"{"host":"10.0.0.3","port":7000,"weight":0}"#).await.json();
    assert_eq!((g, e + 1), (added["generation"].as_u64().unwrap(), added["epoch"].as_u64().unwrap()));
    let response = server.get(&format!("{PATH}?min_version={g}.{}", e + 1)).await;
    assert_eq!((200, (g, e + 1)), (response.status, version(&response)));
    let response = server.get(&format!("{PATH}?min_version={g}.{}", e + 2)).await;
    assert_eq!("behind", response.problem(503));
    assert_eq!(Some("1"), response.header("retry-after"));
    assert_eq!(200, server.get(&format!("{PATH}?consistency=linearizable")).await.status);
}

#[tokio::test]
async fn full_member_closes_the_connection_and_still_serves_watchers() {
    let config = crate::server::ServerConfig { clients_max: 0, ..crate::server::ServerConfig::default() };
    let server = Server::start_with(config, slotkeeper_core::domain::DriverKind::Cache).await;
    server.import_published().await;
    let token = server.token(slotkeeper_core::domain::Role::Client);
    let keep_alive =
        format!("GET {PATH}/events HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {token}\r\n\r\n", server.address);
    let refused = server.raw(keep_alive.as_bytes()).await;
    assert_eq!((refused.status, refused.header("connection")), (429, Some("close")));
    assert_eq!(200, server.get("/v1/events?timeout=0s").await.status);
    let metrics = server.get("/metrics").await.body;
    assert!(String::from_utf8_lossy(&metrics).contains("\nslotkeeper_topology_waiters_limit 0\n"));
}

#[tokio::test]
async fn waiters_are_capped() {
    let config =
        crate::server::ServerConfig { clients_max: 0, watchers_max: 0, ..crate::server::ServerConfig::default() };
    let server = Server::start_with(config, slotkeeper_core::domain::DriverKind::Cache).await;
    let (g, e) = server.import_published().await;
    let response = server.get(&format!("{PATH}?after={g}.{e}&wait=1s")).await;
    assert_eq!("too-many-waiters", response.problem(429));
    assert_eq!(Some("1"), response.header("retry-after"));
    for path in ["/v1/events", "/v1/clusters/default/topology/events"] {
        assert_eq!("too-many-waiters", server.get(path).await.problem(429), "{path}");
    }
}
