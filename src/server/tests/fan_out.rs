//! One change for many waiting clients, who ask for it in different forms.

use std::io::Read as _;

use serde_json::Value;
use slotkeeper_core::domain::Role;
use slotkeeper_test_support::{eventually, http_client};

use super::fixture::Server;

const CLUSTER: &str = "/v1/clusters/default";
/// Enough for a batch on each of several threads.
const CLIENTS: usize = 160;

async fn start() -> (Server, u64, u64) {
    let server = Server::start().await;
    server.require_approvals(0).await;
    let (generation, epoch) = server.import_published().await;
    (server, generation, epoch)
}

fn get(server: &Server, http: &reqwest::Client, role: Role, path: &str) -> reqwest::RequestBuilder {
    http.get(format!("http://{}{CLUSTER}{path}", server.address)).bearer_auth(server.token(role))
}

async fn wait_for_clients(server: &Server, count: usize) {
    eventually("the clients wait", || async { (server.controller.publisher().waiting() == count).then_some(()) }).await;
}

/// Adds a node without slots, and waits until that version is published.
async fn add_node(server: &Server, number: u64) {
    let node = format!(r#"{{"host":"10.0.1.{number}","port":7000,"weight":0}}"#);
    assert_eq!(200, server.post(&format!("{CLUSTER}/nodes"), &node).await.status);
    assert_eq!(200, server.get(&format!("{CLUSTER}/topology?consistency=linearizable")).await.status);
}

/// Reads a stream up to the end of the first event that contains `text`, and returns the data of all events until then.
async fn read_events_until(stream: &mut reqwest::Response, text: &str) -> Vec<Value> {
    let mut received = String::new();
    while !(received.contains(text) && received.ends_with("\n\n")) {
        received += str::from_utf8(&stream.chunk().await.unwrap().expect("the stream goes on")).unwrap();
    }
    received.lines().filter_map(|line| line.strip_prefix("data: ")).map(|data| data.parse().unwrap()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_poll_gets_its_own_form_and_request_id() {
    let (server, generation, epoch) = start().await;
    let http = http_client().no_gzip().build().unwrap();
    let send = |number: usize| {
        let path = format!("/topology?after={generation}.{epoch}&wait=50s&delta={}", number % 2 == 1);
        let request = get(&server, &http, Role::Client, &path).header("x-request-id", format!("poll-{number}"));
        let request = request.header("accept-encoding", if number.is_multiple_of(3) { "gzip" } else { "identity" });
        request.header("connection", if number.is_multiple_of(5) { "close" } else { "keep-alive" }).send()
    };
    let polls: Vec<_> = (0..CLIENTS).map(|number| tokio::spawn(send(number))).collect();
    wait_for_clients(&server, CLIENTS).await;
    add_node(&server, 1).await;

    let full = server.get(&format!("{CLUSTER}/topology")).await.body;
    let delta = server.get(&format!("{CLUSTER}/topology?after={generation}.{epoch}&delta=true")).await.body;
    assert_ne!(full, delta);
    for (number, poll) in polls.into_iter().enumerate() {
        let response = poll.await.unwrap().unwrap();
        let ids: Vec<_> = response.headers().get_all("x-request-id").iter().collect();
        assert_eq!([&format!("poll-{number}")], *ids);
        assert_eq!(number.is_multiple_of(3), response.headers().contains_key("content-encoding"));
        let mut body = response.bytes().await.unwrap().to_vec();
        if number.is_multiple_of(3) {
            flate2::read::GzDecoder::new(std::mem::take(&mut body).as_slice()).read_to_end(&mut body).unwrap();
        }
        assert_eq!(if number % 2 == 1 { &delta } else { &full }, &body, "{number}");
    }
    // The metric also counts the three reads of this test, and the one of `start`.
    let counted = format!(r#"route="/v1/clusters/{{cluster}}/topology",status="200"}} {}"#, CLIENTS + 4);
    eventually("all polls are counted", || async {
        String::from_utf8(server.get("/metrics").await.body).unwrap().contains(&counted).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_that_open_during_changes_get_an_unbroken_chain_of_deltas() {
    let (server, generation, epoch) = start().await;
    let http = http_client().build().unwrap();
    let path = format!("/topology/events?after={generation}.{epoch}&heartbeat=100ms");
    let last_id = format!("id: {generation}.{}\n", epoch + 8);
    let mut readers = Vec::new();
    for number in 1..=8 {
        for _ in 0..CLIENTS / 8 {
            let (stream, last_id) = (get(&server, &http, Role::Client, &path).send(), last_id.clone());
            readers.push(tokio::spawn(async move { read_events_until(&mut stream.await.unwrap(), &last_id).await }));
        }
        add_node(&server, number).await;
    }
    for reader in readers {
        let mut has = epoch;
        for event in reader.await.unwrap() {
            let is_delta = event["kind"] == "delta";
            assert!(!is_delta || event["from"] == has, "{event} after {has}");
            let next = event[if is_delta { "to" } else { "epoch" }].as_u64().unwrap();
            assert!(next > has, "{event} after {has}");
            has = next;
        }
        assert_eq!(epoch + 8, has);
    }
}

#[tokio::test]
async fn stream_of_a_revoked_token_gets_no_later_version_and_the_others_do() {
    let (server, generation, epoch) = start().await;
    let http = http_client().build().unwrap();
    let path = format!("/topology/events?after={generation}.{epoch}");
    let mut kept = get(&server, &http, Role::Admin, &path).send().await.unwrap();
    let revoked = get(&server, &http, Role::Client, &path).send().await.unwrap();
    wait_for_clients(&server, 2).await;
    let token = format!("/v1/tokens/{}", server.token(Role::Client).split('_').nth(1).unwrap());
    assert_eq!(200, server.send(Role::Admin, "DELETE", &token, &[], b"").await.status);
    add_node(&server, 1).await;
    let text = revoked.text().await.unwrap();
    assert!(text.contains("unauthenticated") && !text.contains("event: topology"), "{text}");
    assert_eq!(epoch + 1, read_events_until(&mut kept, "event: topology").await[0]["to"]);
}

#[tokio::test]
async fn deletion_of_the_cluster_ends_polls_and_streams() {
    let (server, generation, epoch) = start().await;
    let http = http_client().build().unwrap();
    let send = |path: String| tokio::spawn(get(&server, &http, Role::Client, &path).send());
    let poll = send(format!("/topology?after={generation}.{epoch}&wait=50s"));
    let stream = send(format!("/topology/events?after={generation}.{epoch}"));
    wait_for_clients(&server, 2).await;
    let revision = format!("if-match: {}", server.get(CLUSTER).await.header("etag").unwrap());
    let deleted = server.send(Role::Admin, "DELETE", CLUSTER, &[&revision], b"").await;
    assert_eq!(200, deleted.status, "{}", deleted.json());
    assert_eq!(404, poll.await.unwrap().unwrap().status());
    assert!(stream.await.unwrap().unwrap().text().await.unwrap().contains("not-found"));
}
