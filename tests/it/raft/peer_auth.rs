//! Authentication and validation on the peer listener.

use std::time::Duration;

use axum::Router;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use slotkeeper::raft::{GroupChange, MemberConfig, RaftError};
use slotkeeper::state::{BASE_VERSION, Command};
use slotkeeper_test_support::http_client;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::{
    DEADLINE, GroupConfig, Member, config, create, fast_tuning, free_addresses, must_submit, names, simulated,
};

const SECRET: &str = "a long enough secret";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_listener_rejects_non_members_and_invalid_requests() {
    let dir = TempDir::new().unwrap();
    let address = free_addresses(1).await[0];
    let member = Member::start(config(dir.path(), address)).await;
    must_submit(&member.raft, &create("a")).await;
    let group = member.raft.status().group_id;
    let client = http_client().build().unwrap();
    let post = async |path: &str, group: &str, incarnation: &str, body: Vec<u8>| {
        let request = client
            .post(format!("http://{address}/raft/v{BASE_VERSION}/{path}"))
            .header("x-slotkeeper-group", group)
            .header("x-slotkeeper-member", "2")
            .header("x-slotkeeper-incarnation", incarnation);
        let response = request.body(body).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let (status, text) = post("1/read-index", &group, "first", b"null".to_vec()).await;
    assert!(status == 403 && text.contains("member 2 does not belong"), "{status} {text}");
    member.raft.change_group(GroupChange::AddLearner { id: 2, address: "127.0.0.1:9".into() }).await.unwrap();
    let (status, text) = post("1/read-index", &group, "first", b"null".to_vec()).await;
    assert!(status == 200 && text.contains("from"), "{status} {text}");
    for (path, group, incarnation, body, status, expected) in [
        ("3/read-index", &*group, "first", "null", 421, "this is member 1, not 3"),
        ("1/read-index", "another", "first", "null", 403, "wrong group ID \"another\""),
        ("1/read-index", &group, "second", "null", 409, "is using a different data directory"),
        ("1/vote", &group, "first", "{", 400, "EOF"),
        ("1/append", &group, "first", "[]", 400, "invalid length"),
        ("1/snapshot", &group, "first", "", 400, "head"),
        ("x/vote", &group, "first", "{}", 400, ""),
        ("../v1/1/vote", &group, "first", "{}", 406, "peer protocol v1, but the recipient supports only"),
        ("1/other", &group, "first", "{}", 404, "unknown peer route"),
    ] {
        let (found, text) = post(path, group, incarnation, body.as_bytes().to_vec()).await;
        assert!(found == status && text.contains(expected), "{path} {body}: {found} {text}");
        assert!(!text.contains(&member.raft.status().group_id), "the response leaks the group ID: {text}");
    }
    assert_eq!(post("1/vote", &group, "first", vec![b' '; 65 << 10]).await.0, 413);
    assert_eq!(post("1/append", &group, "first", vec![b' '; (64 << 20) + 1]).await.0, 413);

    let large = Command { reason: Some("x".repeat(16 << 20)), ..create("b") };
    assert!(matches!(member.raft.submit(large).await, Err(RaftError::TooLarge { .. })));
    member.stop().await;
}

/// The group ID is not secret, because it derives from the initial addresses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_without_the_secret_are_rejected() {
    let group = group_with_secret().await;
    let members = [group.start(0).await, group.start(1).await];
    must_submit(&members[0].raft, &create("a")).await;
    let group_id = members[0].raft.status().group_id;
    let client = http_client().build().unwrap();
    let address = &group.configs[0].peer_address;
    // Authentication runs before the body is parsed.
    for (signature, verb) in [(None, "identity"), (Some("00"), "identity"), (None, "append")] {
        let request = client
            .post(format!("http://{address}/raft/v{BASE_VERSION}/1/{verb}"))
            .header("x-slotkeeper-group", &group_id);
        let request = signature
            .into_iter()
            .fold(request, |request, signature| request.header("x-slotkeeper-signature", signature));
        let response = request.send().await.unwrap();
        let (status, text) = (response.status().as_u16(), response.text().await.unwrap());
        assert!(status == 403 && text.contains("--peer-secret-file"), "{verb}: {status} {text}");
    }
    for member in members {
        member.stop().await;
    }
}

/// The last start has the right secret. It shows that a member which is admitted catches up within the same wait.
#[tokio::test(start_paused = true)]
async fn member_reads_and_writes_only_with_the_secret() {
    let config = |id, secret: Option<&str>| MemberConfig {
        peer_secret: secret.map(str::to_owned),
        ..simulated::member_config(id, 3, fast_tuning())
    };
    let group = simulated::Group::start_with([1, 2].map(|id| config(id, Some(SECRET))), 1).await;
    let mut dir = simulated::data_dir();
    for (secret, is_admitted) in [(None, false), (Some("another long secret"), false), (Some(SECRET), true)] {
        let third = simulated::Member::start(&group.network, config(3, secret), dir, 1).await;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(names(&third.raft) == ["first"], is_admitted, "{secret:?}");
        let result = third.raft.submit(create("second")).await;
        assert_eq!(result.is_ok(), is_admitted, "{secret:?}: {result:?}");
        let leader = &group.leading().unwrap().raft;
        assert_eq!(names(leader) == ["first", "second"], is_admitted, "{secret:?}");
        assert_eq!(third.raft.state_hash() == leader.state_hash(), is_admitted, "{secret:?}");
        third.stop().await;
        dir = third.dir;
    }
    group.stop().await;
}

async fn group_with_secret() -> GroupConfig {
    let mut group = GroupConfig::new(fast_tuning()).await;
    for config in &mut group.configs {
        config.peer_secret = Some(SECRET.to_owned());
    }
    group
}

/// Listens at the address of member 3 without the secret. Responds with `status` and the request's own peer headers.
/// Yields the peer headers of each `hello` request, and stops when the receiver is dropped.
async fn start_impostor(group: &GroupConfig, status: StatusCode) -> (UnboundedReceiver<HeaderMap>, JoinHandle<()>) {
    let listener = TcpListener::bind(&group.configs[2].peer_address).await.unwrap();
    let (sender, receiver) = unbounded_channel();
    let shutdown = sender.clone();
    let router = Router::new().fallback(move |uri: Uri, mut headers: HeaderMap| {
        headers.remove("host");
        headers.remove("content-length");
        if uri.path() == format!("/raft/v{BASE_VERSION}/3/hello") {
            drop(sender.send(headers.clone()));
        }
        headers.insert("x-slotkeeper-member", HeaderValue::from_static("3"));
        std::future::ready((status, headers))
    });
    let server = axum::serve(listener, router).with_graceful_shutdown(async move { shutdown.closed().await });
    (receiver, tokio::spawn(async move { server.await.unwrap() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn captured_signature_is_invalid_for_any_other_request() {
    let group = group_with_secret().await;
    let (mut requests, impostor) = start_impostor(&group, StatusCode::SERVICE_UNAVAILABLE).await;
    let mut members = vec![group.start(0).await, group.start(1).await];
    must_submit(&members[0].raft, &create("a")).await;
    let headers = timeout(DEADLINE, requests.recv()).await.unwrap().unwrap();
    drop(requests);
    timeout(DEADLINE, impostor).await.unwrap().unwrap();
    members.push(group.start(2).await);

    let client = http_client().build().unwrap();
    let command = serde_json::to_string(&create("forged")).unwrap();
    for (id, route, body, status) in [
        (1, "submit", command.as_str(), 403_u16),
        (2, "submit", &command, 403),
        (3, "submit", &command, 403),
        (1, "hello", "null", 403),
        (3, "identity", "null", 403),
        (3, "hello", "true", 403),
        // The unchanged request shows that the captured headers are complete.
        (3, "hello", "null", 200),
    ] {
        let url = format!("http://{}/raft/v{BASE_VERSION}/{id}/{route}", group.configs[id - 1].peer_address);
        let response = client.post(&url).headers(headers.clone()).body(body.to_owned()).send().await.unwrap();
        assert_eq!(response.status().as_u16(), status, "{url} {body}");
    }
    for member in members {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forged_rejection_does_not_disable_a_member() {
    for status in [StatusCode::CONFLICT, StatusCode::GONE] {
        let group = group_with_secret().await;
        let (mut requests, _impostor) = start_impostor(&group, status).await;
        let member = group.start(0).await;
        // The second handshake starts after the member has handled the response to the first.
        for _ in 0..2 {
            timeout(DEADLINE, requests.recv()).await.unwrap().unwrap();
        }
        assert_eq!(*member.raft.removed().borrow(), None, "{status}");
        member.stop().await;
        // A store that recorded a rejection would fail to open.
        group.start(0).await.stop().await;
    }
}
