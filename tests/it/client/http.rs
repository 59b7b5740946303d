//! Tests the SDK's HTTP client against a mock server.

use std::time::Duration;

use serde_json::{Value, json};
use slotkeeper_client::{Client, ClientError};
use slotkeeper_core::domain::{ClusterName, NodeId, PlanId};
use slotkeeper_core::wire::{AdoptRequest, DrainRequest, PlanRequest, ReasonRequest, Revision, Text};
use slotkeeper_test_support::use_idle_clock;
use tokio::time::Instant;

use crate::support::mock_server::{MockServer, topology, unused_address, within};

fn default() -> ClusterName {
    ClusterName::new("default").unwrap()
}

fn receipt() -> Value {
    json!({"generation": 7, "epoch": 5})
}

#[test]
fn one_string_can_list_several_endpoints() {
    let client = Client::new(["http://127.0.0.1:1,http://127.0.0.1:2", " 127.0.0.1:3 , 127.0.0.1:4,"]).unwrap();
    assert_eq!(client.endpoints(), [1, 2, 3, 4].map(|port| format!("http://127.0.0.1:{port}")));
}

#[tokio::test]
async fn empty_token_is_not_sent() {
    for token in ["", " \n"] {
        let mut server = MockServer::start().await;
        let client = Client::builder([&server.address]).token(token).build().unwrap();
        let plan = client.cluster(&default()).plan(&PlanId::new("p-1").unwrap());
        tokio::spawn(async move { plan.withdraw(&ReasonRequest::default()).await });
        assert_eq!(server.next_request().await.headers.get("authorization"), None);
    }
}

#[tokio::test]
async fn conflict_response_is_not_retried() {
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let client = Client::new([&*first.address, &*second.address]).unwrap();
    let plan = client.cluster(&default()).plan(&PlanId::new("p-1").unwrap());
    let call = tokio::spawn(async move { plan.withdraw(&ReasonRequest::default()).await });
    let request = first.next_request().await;
    assert_eq!((request.method.as_str(), &*request.target), ("POST", "/v1/clusters/default/plans/p-1/withdrawal"));
    assert_eq!(request.header("content-type"), "application/json");
    request.reply_problem(409, "invalid-plan-state");
    let error = within(call).await.unwrap().unwrap_err();
    assert_eq!((error.status(), error.code()), (Some(409), Some("invalid-plan-state")));
    assert_eq!(error.to_string(), "invalid-plan-state! (invalid-plan-state)");
    assert!(!first.has_request() && !second.has_request());
}

#[tokio::test]
async fn write_fails_over_with_the_same_idempotency_key() {
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let endpoints = [format!("http://{}/", first.address), second.address.clone()];
    let client = Client::builder(endpoints).token("sk_t_secret").build().unwrap();
    let cluster = client.cluster(&default()).with_reason(Text::new("no longer needed").unwrap());
    let delete = || {
        let cluster = cluster.clone();
        tokio::spawn(async move { cluster.delete(Revision(3)).await })
    };
    let call = delete();
    let request = first.next_request().await;
    let key = request.header("idempotency-key").to_owned();
    assert_eq!(key.len(), 32);
    request.reply_problem(503, "unavailable");
    let request = second.next_request().await;
    assert_eq!(
        (request.method.as_str(), &*request.target),
        ("DELETE", "/v1/clusters/default?reason=no%20longer%20needed")
    );
    assert_eq!(request.header("idempotency-key"), key);
    assert_eq!(request.header("authorization"), "Bearer sk_t_secret");
    assert_eq!(request.header("if-match"), "\"r3\"");
    assert!(request.body.is_empty());
    request.reply(200, &receipt());
    assert_eq!(within(call).await.unwrap().unwrap().epoch, 5);

    let call = delete();
    let request = second.next_request().await;
    assert_ne!(request.header("idempotency-key"), key, "each write needs a new key");
    request.reply(200, &receipt());
    within(call).await.unwrap().unwrap();
    assert!(!first.has_request(), "the last working endpoint must be tried first");
}

#[tokio::test]
async fn bad_gateway_response_is_retried() {
    let mut first = MockServer::start().await;
    let address = first.address.clone();
    let client = Client::new([&*address]).unwrap();
    let call = tokio::spawn(async move { client.clusters().await });
    let request = first.next_request().await;
    assert_eq!(request.target, "/v1/clusters?limit=1000");
    request.reply_text(502, "<html>a proxy without its server</html>");
    first.next_request().await.reply(200, &json!({"items": []}));
    assert_eq!(within(call).await.unwrap().unwrap(), []);
}

#[tokio::test]
async fn hanging_endpoint_leaves_time_for_the_next() {
    use_idle_clock();
    let (mut first, mut second) = (MockServer::start().await, MockServer::start().await);
    let client = Client::builder([&*first.address, &*second.address]).timeout(Duration::from_secs(2)).build().unwrap();
    let call = tokio::spawn(async move { client.clusters().await });
    let hanging = first.next_request().await;
    second.next_request().await.reply(200, &json!({"items": []}));
    within(call).await.unwrap().unwrap();
    hanging.wait_for_cancel().await;
}

#[tokio::test]
async fn node_query_selects_a_live_endpoint_first() {
    use_idle_clock();
    let (mut silent, mut other) = (MockServer::start().await, MockServer::start().await);
    let client = Client::builder([&*silent.address, &*other.address]).timeout(Duration::from_secs(4)).build().unwrap();
    let cluster = client.cluster(&default());
    let call = tokio::spawn(async move { cluster.drift().await });
    let hanging = silent.next_request().await;
    assert_eq!(hanging.target, "/livez");
    let request = other.next_request().await;
    assert_eq!(request.target, "/livez");
    request.reply(200, &json!({"status": "ok"}));
    let request = other.next_request().await;
    assert_eq!(request.target, "/v1/clusters/default/drift");
    request.reply_problem(409, "conflict");
    assert_eq!(within(call).await.unwrap().unwrap_err().code(), Some("conflict"));
    hanging.wait_for_cancel().await;
    assert!(!silent.has_request());
}

#[tokio::test]
async fn topology_read_prefers_a_fresh_member() {
    const FRESH: &str = "/v1/clusters/default/topology?max_stale=10s";
    let (mut isolated, mut other) = (MockServer::start().await, MockServer::start().await);
    let cluster = Client::new([&*isolated.address, &*other.address]).unwrap().cluster(&default());
    let map = topology("c", 7, 6, 2);
    let call = tokio::spawn({
        let cluster = cluster.clone();
        async move { cluster.topology().await }
    });
    let request = isolated.next_request().await;
    assert_eq!(request.target, FRESH);
    request.reply_problem(503, "stale-member");
    other.next_request().await.reply(200, &map);
    assert_eq!(within(call).await.unwrap().unwrap().version.to_string(), "7.6");

    // If every member is stale, the client accepts a stale topology.
    let call = tokio::spawn(async move { cluster.topology_body().await });
    for server in [&mut other, &mut isolated] {
        let request = server.next_request().await;
        assert_eq!(request.target, FRESH);
        request.reply_problem(503, "stale-member");
    }
    let request = other.next_request().await;
    assert_eq!(request.target, "/v1/clusters/default/topology");
    request.reply(200, &map);
    assert_eq!(within(call).await.unwrap().unwrap().epoch, 6);
}

#[tokio::test]
async fn unreachable_error_lists_every_endpoint() {
    let (first, second) = (unused_address().await, unused_address().await);
    let client = Client::new([&*first, &*second]).unwrap();
    let error = within(client.whoami()).await.unwrap_err();
    assert!(matches!(&error, ClientError::Unreachable { tried } if tried.len() == 2), "{error}");
    for endpoint in [first, second] {
        assert!(error.to_string().contains(&format!("http://{endpoint}: Connection refused")), "{error}");
    }
}

#[tokio::test]
async fn missing_response_is_a_timeout_error() {
    use_idle_clock();
    let mut server = MockServer::start().await;
    let client = Client::builder([&*server.address]).timeout(Duration::from_millis(200)).build().unwrap();
    let call = tokio::spawn(async move { client.whoami().await });
    server.next_request().await.wait_for_cancel().await;
    let error = within(call).await.unwrap().unwrap_err();
    assert!(matches!(error, ClientError::Timeout { .. }), "{error}");
}

async fn seconds_until_timeout<T>(call: impl Future<Output = Result<T, ClientError>>) -> u64 {
    let start = Instant::now();
    assert!(matches!(call.await, Err(ClientError::Timeout { .. })));
    start.elapsed().as_secs()
}

#[tokio::test(start_paused = true)]
async fn node_queries_default_to_a_60_second_timeout() {
    // Accepts connections but never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    let cluster = Client::new([&*address]).unwrap().cluster(&default());
    let plan = cluster.plan(&PlanId::new("p-1").unwrap());
    let node = NodeId::new("n").unwrap();
    assert_eq!(
        [
            seconds_until_timeout(cluster.show()).await,
            seconds_until_timeout(plan.withdraw(&ReasonRequest::default())).await
        ],
        [10; 2]
    );
    let timeouts = [
        seconds_until_timeout(cluster.drift()).await,
        seconds_until_timeout(cluster.statistics()).await,
        seconds_until_timeout(cluster.adopt(&AdoptRequest::default())).await,
        seconds_until_timeout(cluster.propose(&PlanRequest::default(), false)).await,
        seconds_until_timeout(plan.refresh(&ReasonRequest::default())).await,
        seconds_until_timeout(plan.start(&ReasonRequest::default())).await,
        seconds_until_timeout(cluster.drain_node(&node, &DrainRequest::default())).await,
    ];
    assert_eq!(timeouts, [60; 7]);
    let configured = Client::builder([&*address]).timeout(Duration::from_secs(5)).build().unwrap();
    assert_eq!(seconds_until_timeout(configured.cluster(&default()).drift()).await, 5);
}

/// Returns the error of a call whose attempts receive `statuses` in order. Status 0 means no response.
async fn final_error(write: bool, statuses: &[(u16, &str)]) -> ClientError {
    let mut server = MockServer::start().await;
    let client = Client::builder([&*server.address]).timeout(Duration::from_millis(1500)).build().unwrap();
    let cluster = client.cluster(&default());
    let call = tokio::spawn(async move {
        if write { cluster.delete(Revision(1)).await.map(drop) } else { client.clusters().await.map(drop) }
    });
    for (status, code) in statuses {
        let request = server.next_request().await;
        if *status == 0 { request.wait_for_cancel().await } else { request.reply_problem(*status, code) }
    }
    within(call).await.unwrap().unwrap_err()
}

#[tokio::test]
async fn retries_return_the_most_informative_error() {
    use_idle_clock();
    let (no_leader, unknown) = ((503, "unavailable"), (503, "outcome-unknown"));
    let read = final_error(false, &[no_leader, (0, "")]).await;
    assert_eq!(read.code(), Some("unavailable"), "{read}");
    // A write without a response has an unknown outcome.
    let write = final_error(true, &[no_leader, (0, "")]).await;
    assert!(matches!(write, ClientError::Timeout { .. }), "{write}");
    assert!(write.to_string().ends_with("ms; an earlier attempt failed with: unavailable! (unavailable)"), "{write}");
    let write = final_error(true, &[unknown, no_leader, no_leader, no_leader]).await;
    assert_eq!(write.code(), Some("outcome-unknown"), "{write}");

    // An unreachable endpoint must not hide the error from a reachable one.
    let (mut server, unreachable) = (MockServer::start().await, unused_address().await);
    let reachable = server.address.clone();
    for endpoints in [[&reachable, &unreachable], [&unreachable, &reachable]] {
        let client = Client::new(endpoints.map(String::as_str)).unwrap();
        let call = tokio::spawn(async move { client.clusters().await });
        for _ in 0..4 {
            server.next_request().await.reply_problem(503, "unavailable");
        }
        let error = within(call).await.unwrap().unwrap_err();
        assert_eq!(error.code(), Some("unavailable"), "{error}");
    }
}

#[tokio::test]
async fn non_api_response_is_a_protocol_error() {
    let mut server = MockServer::start().await;
    let client = Client::new([&*server.address]).unwrap();
    for (status, body) in [(200, "<html>hello</html>"), (404, "not here"), (302, "")] {
        let call = tokio::spawn({
            let client = client.clone();
            async move { client.whoami().await }
        });
        server.next_request().await.reply_text(status, body);
        let error = within(call).await.unwrap().unwrap_err();
        assert!(matches!(error, ClientError::Protocol { .. }), "{status}: {error}");
    }
}

#[tokio::test]
async fn list_reads_every_page() {
    let mut server = MockServer::start().await;
    let client = Client::new([&*server.address]).unwrap();
    let call = tokio::spawn(async move { client.tokens().await });
    let token = |id: &str| {
        json!({"id": id, "principal": {"kind": "program", "name": "ops"}, "grants": [{"role": "viewer"}],
            "is_session": false, "created_at": "2026-03-02T14:05:00Z", "expires_at": null, "later": 1})
    };
    server.next_request().await.reply(200, &json!({"items": [token("a")], "next": "61"}));
    let request = server.next_request().await;
    assert_eq!(request.target, "/v1/tokens?limit=1000&cursor=61");
    request.reply(200, &json!({"items": [token("b")]}));
    let ids: Vec<String> = within(call).await.unwrap().unwrap().iter().map(|token| token.id.to_string()).collect();
    assert_eq!(ids, ["a", "b"]);
}

#[tokio::test]
async fn binary_keys_are_percent_encoded() {
    let mut server = MockServer::start().await;
    let cluster = Client::new([&*server.address]).unwrap().cluster(&default());
    let call = tokio::spawn(async move { cluster.key_slot(b"a b{\0\xff}&=%").await });
    let request = server.next_request().await;
    assert_eq!(request.target, "/v1/clusters/default/keyslot?key=a%20b%7B%00%FF%7D%26%3D%25");
    request.reply_problem(404, "not-found");
    within(call).await.unwrap().unwrap_err();
}

#[test]
fn invalid_client_settings_are_rejected() {
    let error_for = |endpoints: &[&str]| Client::new(endpoints.iter().copied()).unwrap_err().to_string();
    assert_eq!(error_for(&[]), "endpoint: at least one is required");
    for bad in ["", "http://", "ftp://h:1", "http://user:pw@h:1", "http://h:1/?a=b", "http://h:1/#x", "h:99999"] {
        assert!(error_for(&["h:1", bad]).starts_with("endpoint: "), "{bad}");
    }
    assert!(!error_for(&["http://user:pw@h:1"]).contains("pw"));
    assert!(Client::builder(["h:1"]).token("a\nb").build().is_err());
    assert!(Client::builder(["h:1"]).authorities("no certificate").identity("none").build().is_err());
    let client = Client::builder(["h:1", "http://[::1]:7/"]).token("sk_t_secret").build().unwrap();
    assert_eq!(client.endpoints(), ["https://h:1", "http://[::1]:7"]);
    assert!(!format!("{client:?}").contains("secret"));
}

/// Reads the kernel's keepalive timer for a connection with a pending request.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn tcp_keepalive_starts_within_five_seconds() {
    let mut server = MockServer::start().await;
    let client = Client::new([&*server.address]).unwrap();
    let call = tokio::spawn(async move { client.whoami().await });
    let _pending = server.next_request().await;
    // The retransmission timer is active until the request is acknowledged.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let port: u16 = server.address.rsplit_once(':').unwrap().1.parse().unwrap();
    let table = std::fs::read_to_string("/proc/net/tcp").unwrap();
    let line = table.lines().map(|line| line.split_whitespace().collect::<Vec<_>>());
    let line = line.into_iter().find(|line| line[2].ends_with(&format!(":{port:04X}"))).expect("open connection");
    // proc(5): timer type (2 is keepalive) and remaining time in hundredths of a second.
    let (kind, left) = line[5].split_once(':').unwrap();
    assert_eq!(kind, "02", "{line:?}");
    assert!(u32::from_str_radix(left, 16).unwrap() <= 500, "{line:?}");
    call.abort();
}
