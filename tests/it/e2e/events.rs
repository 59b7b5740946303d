//! The topology stream and `/v1/events`.

use reqwest::Method;
use serde_json::json;

use super::{CLUSTER, approve_and_start, import, propose, set_limits, topology};
use crate::support::event_stream::EventStream;
use crate::support::harness::{Group, Member};

const TOPOLOGY: &str = "/v1/clusters/default/topology/events";

#[tokio::test]
async fn topology_stream_sends_deltas_and_resumes_on_another_member() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), [0, 1, 2]).await;
    let first = &group.members[0];
    import(first, "01-3m3r.nodes.txt").await;
    for member in &group.members {
        topology(member).await;
    }
    let mut stream = EventStream::open(first, TOPOLOGY).await;
    let full = stream.expect("topology").await;
    assert_eq!(full.data, topology(first).await);
    assert_eq!(full.id, format!("{}.{}", full.data["generation"], full.data["epoch"]));

    first.skip_reviews().await;
    let node = json!({"name": "n", "address": "h:1", "weight": 0});
    let added = first.post(&format!("{CLUSTER}/nodes"), node).await.expect(200);
    let delta = stream.expect("topology").await;
    assert_eq!(delta.id, format!("{}.{}", added["generation"], added["epoch"]));
    assert_eq!((&delta.data["kind"], &delta.data["from"]), (&json!("delta"), &full.data["epoch"]));
    assert_eq!(delta.data["shards"][0]["id"], "n");
    for member in &group.members {
        let current = topology(member).await;
        let later_epoch = format!("{}.99999", current["generation"]);
        for (query, last_id, expected) in [
            ("&after=1.1", full.id.as_str(), vec![&delta.data]),
            ("&delta=false", &full.id, vec![&current]),
            ("", "1.1", vec![&current]),
            ("", &delta.id, vec![]),
            ("", &later_epoch, vec![]),
        ] {
            let path = format!("{TOPOLOGY}?timeout=0s{query}");
            let events = EventStream::open_with(member, &member.token, &path, last_id).await.finish().await;
            assert_eq!(events.iter().map(|event| &event.data).collect::<Vec<_>>(), expected, "{path} {last_id}");
        }
    }
}

#[tokio::test]
async fn follower_streams_plans_and_rollouts_until_it_is_stale() {
    let dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(dir.path(), [0, 1, 2]).await;
    let follower = group.members.remove((group.leader().await + 1) % 3);
    let other = &group.members[0];
    import(other, "01-3m3r.nodes.txt").await;
    other.cli_ok(&["cluster", "set", "--driver", "cache", "--author-may-approve", "true"]);
    set_limits(other, json!({"slots_per_second": null, "overlap": "0s"})).await;
    let mut stream = EventStream::open(&follower, "/v1/events").await;
    let plan = propose(other, json!({"add": [{"host": "h", "port": 1}]})).await;
    let proposed = stream.expect("plan").await.data;
    assert_eq!((&proposed["plan"]["id"], &proposed["plan"]["state"]), (&plan["id"], &json!("proposed")));
    approve_and_start(other, other, &plan).await;
    while stream.expect("plan").await.data["plan"]["state"] != "done" {}
    let finished = stream.expect("rollout").await.data;
    assert_eq!(finished["rollout"]["progress"]["slots_done"], 4096);

    // A client that was disconnected learns the outcome from the initial state.
    assert_eq!(EventStream::open(&follower, "/v1/events").await.expect("rollout").await.data, finished);

    group.members.iter_mut().for_each(Member::kill_9);
    assert_eq!(stream.finish().await.pop().unwrap().data["code"], "stale-member");
    assert_eq!(follower.get("/v1/events").await.expect(503)["code"], "stale-member");
}

#[tokio::test]
async fn streams_end_on_revocation_deletion_and_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(dir.path());
    member.ready().await;
    for path in [TOPOLOGY, "/v1/events"] {
        let created = member.post("/v1/tokens", json!({"name": "v", "role": "viewer"})).await.expect(201);
        let stream = EventStream::open_with(&member, created["secret"].as_str().unwrap(), path, "").await;
        let token = format!("/v1/tokens/{}", created["token"]["id"].as_str().unwrap());
        member.request(Method::DELETE, &token, None).await.unwrap().expect(200);
        let last = stream.finish().await.pop().unwrap();
        assert_eq!((last.name.as_str(), &last.data["code"]), ("problem", &json!("unauthenticated")));
    }
    let mut topologies = EventStream::open(&member, TOPOLOGY).await;
    let mut events = EventStream::open(&member, "/v1/events").await;
    assert_eq!(events.expect("cluster").await.data["version"], topologies.expect("topology").await.id);
    topologies.expect("heartbeat").await;
    member.request(Method::DELETE, CLUSTER, None).await.unwrap().expect(200);
    assert_eq!(topologies.finish().await.pop().unwrap().data["code"], "not-found");
    assert_eq!(events.expect("cluster").await.data, json!({"cluster": "default", "version": null}));
    assert!(member.terminate().success());
    assert!(events.finish().await.is_empty());
}

#[tokio::test]
async fn events_are_filtered_by_query_and_token_scope() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(dir.path());
    member.ready().await;
    member.post("/v1/clusters", json!({"name": "east", "driver": "cache"})).await.expect(201);
    let token =
        member.post("/v1/tokens", json!({"name": "v", "role": "viewer", "clusters": ["east"]})).await.expect(201);
    let scoped = token["secret"].as_str().unwrap();
    for (token, query, expected) in
        [("", "", &["default", "east"][..]), ("", "&cluster=default", &["default"]), (scoped, "", &["east"])]
    {
        let path = format!("/v1/events?timeout=0s{query}");
        let events = EventStream::open_with(&member, token, &path, "").await.finish().await;
        let clusters: std::collections::BTreeSet<_> =
            events.iter().map(|event| event.data["cluster"].as_str().unwrap()).collect();
        assert_eq!(Vec::from_iter(clusters), expected);
    }
    scoped.clone_into(&mut member.token);
    member.get("/v1/events?cluster=default").await.expect(404);
    member.get(TOPOLOGY).await.expect(403);
}

/// Takes 30 s, the listener's TCP user timeout.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn client_that_stops_reading_is_disconnected() {
    use tokio::io::AsyncWriteExt as _;

    let dir = tempfile::tempdir().unwrap();
    let member = Member::dev(dir.path());
    member.ready().await;
    super::turn_off_probe(&member).await;
    member.post(&format!("{CLUSTER}/adopt"), crate::support::nodes_text::generate(100).into()).await.expect(200);
    topology(&member).await;
    let mut reader = EventStream::open(&member, TOPOLOGY).await;
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.set_recv_buffer_size(1024).unwrap();
    let mut stalled = socket.connect(member.argument("--listen").parse().unwrap()).await.unwrap();
    stalled.write_all(format!("GET {TOPOLOGY} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
    // Reading would unblock the server, so detect the closed connection with writes.
    let disconnected = async {
        while stalled.write_all(b"\r\n").await.is_ok() {
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    };
    tokio::time::timeout(crate::support::harness::TIMEOUT, disconnected).await.expect("the server disconnects");
    member.skip_reviews().await;
    let added = member.post(&format!("{CLUSTER}/nodes"), json!({"address": "h:1", "weight": 0})).await.expect(200);
    while reader.expect("topology").await.id != format!("{}.{}", added["generation"], added["epoch"]) {}
}
