//! Long polls and event streams on connections that stay open, whose responses hyper does not write.

use std::fmt::Write as _;
use std::time::Duration;

use slotkeeper_core::domain::Role;
use slotkeeper_test_support::{eventually, http_client, use_idle_clock};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::fixture::{Server, TestResponse};

const TOPOLOGY: &str = "/v1/clusters/default/topology";

struct Client {
    stream: BufReader<TcpStream>,
    token: String,
}

impl Client {
    async fn connect(server: &Server) -> Self {
        let stream = BufReader::new(TcpStream::connect(server.address).await.unwrap());
        Self { stream, token: server.token(Role::Client).to_owned() }
    }

    /// Sends a request for each path, all in one write.
    async fn send(&mut self, paths: &[&str]) {
        let mut requests = String::new();
        for path in paths {
            write!(requests, "GET {path} HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {}\r\n\r\n", self.token).unwrap();
        }
        self.stream.write_all(requests.as_bytes()).await.unwrap();
    }

    async fn receive(&mut self) -> TestResponse {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            assert_ne!(0, self.stream.read_until(b'\n', &mut head).await.unwrap(), "the connection has closed");
        }
        let mut response = TestResponse::parse(&head);
        response.body = vec![0; response.header("content-length").map_or(0, |length| length.parse().unwrap())];
        self.stream.read_exact(&mut response.body).await.unwrap();
        response
    }

    async fn read_to_end(&mut self) -> String {
        let mut rest = String::new();
        self.stream.read_to_string(&mut rest).await.unwrap();
        rest
    }
}

/// Returns a server with two shards, and the path of a long poll for its next version.
async fn start() -> (Server, String) {
    let server = Server::start().await;
    server.require_approvals(0).await;
    let (generation, epoch) = server.import_published().await;
    (server, format!("{TOPOLOGY}?after={generation}.{epoch}"))
}

async fn add_nodes(server: &Server, count: u8) {
    let nodes: Vec<_> = (0..count).map(|n| format!(r#"{{"host":"10.0.1.{n}","port":7000,"weight":0}}"#)).collect();
    let added = server.post("/v1/clusters/default/plans", &format!(r#"{{"add":[{}]}}"#, nodes.join(","))).await;
    assert_eq!(200, added.status, "{}", added.json());
}

/// Checks `ours` against the response that hyper has written for an equal request with `Connection: close`.
fn assert_same(mut ours: TestResponse, mut hypers: TestResponse) {
    assert_eq!(Some("close"), hypers.headers.remove("connection").as_deref());
    for response in [&mut ours, &mut hypers] {
        httpdate::parse_http_date(&response.headers.remove("date").unwrap()).unwrap();
        assert_eq!(16, response.headers.remove("x-request-id").unwrap().len());
    }
    assert_eq!((ours.status, ours.headers, ours.body), (hypers.status, hypers.headers, hypers.body));
}

#[tokio::test]
async fn small_and_large_responses_equal_those_of_hyper() {
    for (nodes, bytes) in [(1, 0..4096), (200, 20_000..100_000)] {
        let (server, poll) = start().await;
        let poll = format!("{poll}&wait=50s");
        let mut client = Client::connect(&server).await;
        client.send(&[&poll]).await;
        server.wait_for_long_poll().await;
        add_nodes(&server, nodes).await;
        let response = client.receive().await;
        assert!(bytes.contains(&response.body.len()), "{}", response.body.len());
        assert_same(response, server.get(&poll).await);
    }
}

#[tokio::test]
async fn connection_serves_poll_after_poll_and_closes_when_it_is_idle() {
    use_idle_clock();
    let (server, poll) = start().await;
    let poll = format!("{poll}&wait=100ms");
    let mut client = Client::connect(&server).await;
    for _ in 0..3 {
        client.send(&[&poll]).await;
        let response = client.receive().await;
        assert_eq!(204, response.status);
        assert_same(response, server.get(&poll).await);
    }
    let idle_since = Instant::now();
    assert_eq!("", client.read_to_end().await);
    assert!((8..12).contains(&idle_since.elapsed().as_secs()), "{:?}", idle_since.elapsed());
}

#[tokio::test]
async fn pipelined_requests_are_answered_in_order() {
    let (server, poll) = start().await;
    let (short_poll, poll) = (format!("{poll}&wait=10ms"), format!("{poll}&wait=50s"));
    let mut client = Client::connect(&server).await;
    // The documents are more than the sockets hold, so the server must wait for the client between its writes.
    let mut paths = vec!["/openapi.json"; 60];
    paths.extend([short_poll.as_str(), &poll, "/v1/whoami"]);
    client.send(&paths).await;
    for _ in 0..60 {
        assert!(client.receive().await.json()["paths"].is_object());
    }
    assert_eq!(204, client.receive().await.status);
    server.wait_for_long_poll().await;
    client.send(&["/v1/missing"]).await;
    add_nodes(&server, 1).await;
    assert_eq!(3, client.receive().await.json()["shards"].as_array().unwrap().len());
    assert_eq!(200, client.receive().await.status);
    assert_eq!(404, client.receive().await.status);
}

#[tokio::test]
async fn client_that_disconnects_stops_waiting() {
    let (server, poll) = start().await;
    for path in [format!("{poll}&wait=50s"), format!("{TOPOLOGY}/events?heartbeat=50s")] {
        let mut client = Client::connect(&server).await;
        client.send(&[&path]).await;
        server.wait_for_long_poll().await;
        client.stream.shutdown().await.unwrap();
        let started = Instant::now();
        eventually("no client waits", || async { (server.controller.publisher().waiting() == 0).then_some(()) }).await;
        assert!(started.elapsed() < Duration::from_secs(20), "{path}");
    }
}

#[tokio::test]
async fn change_right_after_a_revocation_does_not_reach_the_revoked_token() {
    let (server, poll) = start().await;
    let mut client = Client::connect(&server).await;
    client.send(&[&format!("{poll}&wait=50s")]).await;
    server.wait_for_long_poll().await;
    let path = format!("/v1/tokens/{}", client.token.split('_').nth(1).unwrap());
    assert_eq!(200, server.send(Role::Admin, "DELETE", &path, &[], b"").await.status);
    add_nodes(&server, 1).await;
    assert_eq!("unauthenticated", client.receive().await.problem(401));
}

#[tokio::test]
async fn stale_member_closes_the_connection_after_its_error() {
    let (server, poll) = start().await;
    let mut client = Client::connect(&server).await;
    client.send(&[&format!("{poll}&wait=50s&max_stale=300ms"), "/v1/whoami"]).await;
    server.wait_for_long_poll().await;
    server.group.set_stale_ms(301);
    let response = client.receive().await;
    assert_eq!(("stale-member", Some("close")), (response.problem(503).as_str(), response.header("connection")));
    assert_eq!("", client.read_to_end().await);
}

#[tokio::test]
async fn shutdown_ends_polls_streams_and_connections_between_polls() {
    use_idle_clock();
    let (server, poll) = start().await;
    let mut idle = Client::connect(&server).await;
    idle.send(&[&format!("{poll}&wait=10ms")]).await;
    assert_eq!(204, idle.receive().await.status);
    let mut polling = Client::connect(&server).await;
    polling.send(&[&format!("{poll}&wait=50s")]).await;
    server.wait_for_long_poll().await;
    let mut streaming = Client::connect(&server).await;
    streaming.send(&[&poll.replace('?', "/events?")]).await;
    assert_eq!(Some("chunked"), streaming.receive().await.header("transfer-encoding"));

    let started = Instant::now();
    server.shut_down().await.unwrap();
    assert!(started.elapsed() < Duration::from_secs(2), "{:?}", started.elapsed());
    let response = polling.receive().await;
    assert_eq!((204, Some("close")), (response.status, response.header("connection")));
    assert_eq!("d\r\n: heartbeat\n\n\r\n0\r\n\r\n", streaming.read_to_end().await);
    assert_eq!(["", ""], [idle.read_to_end().await, polling.read_to_end().await]);
}

#[tokio::test]
async fn http_client_reads_a_large_event_and_reuses_the_connection() {
    let (server, _) = start().await;
    add_nodes(&server, 200).await;
    let expected = server.get(&format!("{TOPOLOGY}?consistency=linearizable")).await.body;
    let http = http_client().build().unwrap();
    for _ in 0..2 {
        let request = http.get(format!("http://{}{TOPOLOGY}/events?timeout=100ms", server.address));
        let events = request.bearer_auth(server.token(Role::Client)).send().await.unwrap().text().await.unwrap();
        let data: Vec<_> = events.lines().filter_map(|line| line.strip_prefix("data: ")).collect();
        assert_eq!([str::from_utf8(&expected).unwrap()], *data);
    }
}
