//! Tests what `Worker::guard_or_forward` sends to an owner. `tests/clients` has the rest of forwarding.

use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::Request;
use serde_json::json;
use slotkeeper_client::{CacheOptions, Client, ForwardTls, Routed, SlotCallbacks, TopologyCache, Worker};

use super::tls::{fixture, serve};
use crate::support::mock_server::{DEADLINE, MockServer, PendingRequest, topology, within};

pub(super) const OWN_PORT: u16 = 1;

fn numbered_topology(epoch: u64, port: u16) -> serde_json::Value {
    let mut body = topology("c", 7, epoch, port);
    body["ownership"] = json!([[0, 16383, epoch]]);
    body
}

/// Returns a worker whose topology gives all slots to `port`, its controller, and its pending poll.
async fn start(port: u16) -> (Worker, MockServer, PendingRequest) {
    start_with(port, ()).await
}

pub(super) async fn start_with(port: u16, callbacks: impl SlotCallbacks) -> (Worker, MockServer, PendingRequest) {
    let mut controller = MockServer::start().await;
    let client = Client::new([&controller.address]).unwrap();
    let cache = TopologyCache::start(&client, &"default".parse().unwrap(), CacheOptions::default());
    controller.next_request().await.reply(200, &numbered_topology(5, port));
    cache.ready(DEADLINE).await.unwrap();
    let poll = controller.next_request().await;
    let worker = Worker::new(cache, format!("127.0.0.1:{OWN_PORT}").parse().unwrap()).with_callbacks(callbacks);
    controller.next_request().await.reply(200, &numbered_topology(5, port));
    (worker, controller, poll)
}

async fn start_owner() -> (MockServer, u16) {
    let owner = MockServer::start().await;
    let port = owner.address.rsplit_once(':').unwrap().1.parse().unwrap();
    (owner, port)
}

async fn read_reply(routed: Routed<Body>) -> (u16, String) {
    let Routed::Reply(response) = routed else { panic!("the worker has kept the request") };
    let status = response.status().as_u16();
    let body = to_bytes(Body::new(response.into_body()), usize::MAX).await.unwrap();
    (status, String::from_utf8(body.into()).unwrap())
}

#[tokio::test]
async fn target_is_not_normalized_and_only_the_version_is_added() {
    let (mut owner, port) = start_owner().await;
    let (worker, _controller, _poll) = start(port).await;
    let target = "/{a}/../b%2Fc?name='x'&y=%7e";
    // An HTTP/2 server puts the host in the URI.
    let request = Request::get(format!("https://service{target}")).header("te", "trailers").body(Body::empty());
    let respond = async {
        let received = owner.next_request().await;
        assert_eq!(received.target, target);
        assert_eq!((received.header("host"), received.header("slotkeeper-forwarded")), ("service", "7.5"));
        assert_eq!(received.headers.len(), 2, "{:?}", received.headers);
        received.reply_text(200, "done");
    };
    let (routed, ()) = tokio::join!(worker.guard_or_forward(b"key", request.unwrap()), respond);
    assert_eq!(read_reply(routed).await, (200, "done".to_owned()));
}

#[tokio::test]
async fn request_that_comes_back_keeps_its_body() {
    let (mut owner, port) = start_owner().await;
    let (worker, _controller, poll) = start(port).await;
    let request = Request::post("/").body(Body::from("body")).unwrap();
    let respond = async {
        owner.next_request().await.reply_with_header(421, "slotkeeper-version", "7.6");
        poll.reply(200, &numbered_topology(6, OWN_PORT));
    };
    let (routed, ()) = tokio::join!(within(worker.guard_or_forward(b"key", request)), respond);
    let Routed::Local(guard, request) = routed else { panic!("the worker has not kept the request") };
    assert_eq!(guard.ownership, 6);
    assert_eq!(to_bytes(Body::new(request.into_body()), usize::MAX).await.unwrap(), "body");
}

#[tokio::test]
async fn lasting_refusal_names_the_keys_only_at_the_same_version() {
    for (theirs, hint) in [("7.5", "; the workers may derive different keys from the request"), ("7.4", "")] {
        let (mut owner, port) = start_owner().await;
        let (worker, _controller, _poll) = start(port).await;
        let respond = async {
            owner.next_request().await.reply_with_header(421, "slotkeeper-version", theirs);
            let repeated = owner.next_request().await;
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(40)).await;
            tokio::time::resume();
            repeated.reply_with_header(421, "slotkeeper-version", theirs);
        };
        let (routed, ()) = tokio::join!(worker.guard_or_forward(b"key", Request::new(Body::empty())), respond);
        let reason = format!("127.0.0.1:{port} does not own the slot in version {theirs}{hint}");
        assert_eq!(read_reply(routed).await, (503, format!("the request was not served within 40s: {reason}\n")));
    }
}

#[tokio::test]
async fn forwarding_over_tls_presents_a_certificate() {
    let (worker, _controller, _poll) = start(serve(true).await).await;
    let read = |name| std::fs::read(fixture(name)).unwrap();
    let (authorities, identity) = (read("ca.pem"), [read("client.pem"), read("client.key")].concat());
    let worker = worker.forward_with_tls(ForwardTls { authorities: Some(&authorities), identity: Some(&identity) });
    let routed = within(worker.unwrap().guard_or_forward(b"key", Request::new(Body::empty()))).await;
    let (status, body) = read_reply(routed).await;
    assert!(status == 404 && body.contains("sent over TLS"), "{status}: {body}");
}
