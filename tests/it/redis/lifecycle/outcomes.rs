//! A script follows a request from its proposal to its verdict on one URL.

use std::path::Path;

use serde_json::{Value, json};

use super::{CLUSTER, Fixture};
use crate::e2e::monitoring::{accept_until, webhook_env};
use crate::plan_state::is_in_progress;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::{Member, eventually};
use crate::support::mock_server::MockServer;

pub(super) async fn start_with_webhook(dir: &Path, primaries: usize, replicas: usize) -> (Fixture, MockServer) {
    let receiver = MockServer::start().await;
    let member = Member::serve(&dir.join("member"), &[], webhook_env(dir, &receiver.address));
    member.ready().await;
    let fixture = Fixture { member, cluster: Cluster::start(dir, primaries, replicas, &Options::default()) };
    fixture.import(0).await;
    (fixture, receiver)
}

/// Returns the data of the next `request.finished` notification.
async fn accept_result(receiver: &mut MockServer) -> Value {
    accept_until(receiver, "request.finished").await.pop().unwrap().1["data"].take()
}

/// Waits until the request of `plan` has ended or needs a person, and returns its outcome.
pub(super) async fn wait_for_outcome(fixture: &Fixture, plan: &Value) -> Value {
    let path = format!("{CLUSTER}/plans/{}/outcome?wait=2s", plan["id"].as_str().unwrap());
    eventually("the request is no longer in progress", || async {
        Some(fixture.member.get(&path).await.expect(200)).filter(|outcome| !is_in_progress(outcome))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn approval_and_scheduled_start_survive_a_failover() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), 3, 1).await;
    let servers = &fixture.cluster.servers;
    // The key is in slot 866.
    servers[0].query(&["SET", "hello", "world"]);

    // The approved plan waits behind a rollout, during which its source fails over.
    let slow = json!({"slots_per_second": 1, "slots_per_move": 1});
    let other = json!({"move_slots": {"ranges": [[16000, 16383]], "to": servers[1].id()}, "limits": slow});
    let rollout = fixture.start(&fixture.propose(other).await).await;
    fixture.member.post(&format!("{rollout}/pause"), json!({})).await.expect(200);
    let request = json!({"move_slots": {"ranges": [[866, 866]], "to": servers[1].id()}, "start": true});
    let plan = fixture.propose(request).await;
    fixture.approve(&plan).await;
    servers[3].query(&["CLUSTER", "FAILOVER"]);
    let shard = format!("{CLUSTER}/shards/{}", servers[0].id());
    eventually("the controller learns of the failover", || async {
        (fixture.member.get(&shard).await.expect(200)["primary"] == servers[3].id()).then_some(())
    })
    .await;
    fixture.member.post(&format!("{rollout}/abort"), json!({})).await.expect(200);

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["state"], "done", "{outcome}");
    assert_ne!(outcome["plan"]["id"], plan["id"]);
    let last = fixture.member.get(outcome["plan"]["href"].as_str().unwrap()).await.expect(200);
    assert_eq!(last["approvals"].as_array().unwrap().len(), 1);
    assert_eq!(servers[1].query(&["GET", "hello"]).text(), "world");
}

#[tokio::test(flavor = "multi_thread")]
async fn controller_proposes_the_second_plan_of_a_rejoin() {
    let dir = tempfile::tempdir().unwrap();
    let (fixture, mut receiver) = start_with_webhook(dir.path(), 2, 0).await;
    let servers = &fixture.cluster.servers;
    // The key is in slot 12182.
    servers[1].query(&["SET", "foo", "kept"]);
    let desired = json!({"shards": [{"nodes": [servers[0].address(), servers[1].address()]}], "prune": true});
    let plan = fixture.propose(json!({"desired": desired, "start": true})).await;
    fixture.approve(&plan).await;
    let rollout = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    eventually("the plan starts", || async { (fixture.member.get(&rollout).await.status == 200).then_some(()) }).await;
    fixture.wait_for_success(&rollout).await;

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["waiting_for"]["code"], "review", "{outcome}");
    let first = fixture.member.get(&format!("{CLUSTER}/plans/{}", plan["id"].as_str().unwrap())).await.expect(200);
    assert_eq!((&first["state"], &first["next"]), (&json!("continued"), &outcome["plan"]["id"]));
    fixture.approve(&outcome["plan"]).await;

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["state"], "done", "{outcome}");
    assert_eq!((fixture.cluster.view(0).len(), fixture.cluster.primaries().len()), (2, 1));
    assert!(servers.iter().all(|server| server.query(&["DBSIZE"]).number() == 1));
    let result = accept_result(&mut receiver).await;
    assert_eq!((&result["state"], &result["request"]), (&json!("done"), &plan["id"]));
    assert_eq!(result["plan"], outcome["plan"]["id"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn rejoin_does_not_get_the_open_plan_of_a_plain_drain() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    let index = fixture.cluster.add_server();
    let servers = &fixture.cluster.servers;
    let [first, second, third, small] = [0, 1, 2, index].map(|index| servers[index].address());
    // A shard with one slot is drained quickly. The key is in slot 866.
    servers[0].query(&["SET", "hello", "world"]);
    let growth = json!({"add": [small], "move_slots": {"ranges": [[866, 866]], "to": small}});
    let growth = fixture.propose(growth).await;
    fixture.execute(&growth).await;
    assert_eq!(wait_for_outcome(&fixture, &growth).await["state"], "done");

    let drain = fixture.propose(json!({"drain": [small]})).await;
    let shards = json!([{"nodes": [first, small]}, {"nodes": [second]}, {"nodes": [third]}]);
    let plan = fixture.propose(json!({"desired": {"shards": shards, "prune": true}, "start": true})).await;
    assert_ne!(plan["id"], drain["id"]);
    fixture.approve(&plan).await;

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["waiting_for"]["code"], "review", "{outcome}");
    let follow_up = fixture.member.get(outcome["plan"]["href"].as_str().unwrap()).await.expect(200);
    fixture.approve(&follow_up).await;
    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!(outcome["state"], "done", "{outcome}");
    let id = servers[index].id();
    let line = fixture.cluster.view(index).into_iter().find(|line| line.id == id).unwrap();
    assert_eq!(line.primary, Some(servers[0].id()));
    assert_eq!(servers[..3].iter().map(|server| server.query(&["DBSIZE"]).number()).sum::<i64>(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn request_fails_if_a_listed_node_is_down_after_the_rollout() {
    let dir = tempfile::tempdir().unwrap();
    let (mut fixture, mut receiver) = start_with_webhook(dir.path(), 3, 1).await;
    let new = fixture.cluster.add_server();
    let [primary, replica, new] = [0, 3, new].map(|index| fixture.cluster.servers[index].address());
    fixture.cluster.servers[3].kill_9();
    let desired = json!({"shards": [{"nodes": [primary, replica, new]}]});
    let plan = fixture.propose(json!({"desired": desired, "start": true})).await;
    fixture.approve(&plan).await;

    let outcome = wait_for_outcome(&fixture, &plan).await;
    assert_eq!((&outcome["state"], &outcome["plan"]["state"]), (&json!("failed"), &json!("failed")), "{outcome}");
    let codes: Vec<&Value> = outcome["failures"].as_array().unwrap().iter().map(|item| &item["code"]).collect();
    assert_eq!(codes, ["node-down"]);
    let result = accept_result(&mut receiver).await;
    assert_eq!((&result["state"], &result["failures"][0]["code"]), (&json!("failed"), &json!("node-down")));
    let watch = fixture.member.cli(&["rollout", "watch", plan["id"].as_str().unwrap()]);
    assert_eq!(watch.status.code(), Some(7), "{watch:?}");
}
