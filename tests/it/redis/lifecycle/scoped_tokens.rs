//! A scoped token cannot make the controller manage the servers of another cluster.

use reqwest::Method;
use serde_json::json;

use super::Fixture;
use crate::e2e::cli_json;
use crate::redis::server::{Options, Server};
use crate::support::harness::eventually;

#[tokio::test(flavor = "multi_thread")]
async fn forged_ids_and_host_aliases_do_not_reach_another_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = Fixture::new(dir.path(), 3, 0).await;
    fixture.member.cli_ok(&["cluster", "create", "team", "--driver", "redis"]);
    let token = cli_json(&fixture.member, &["token", "create", "team", "--role", "admin", "--clusters", "team,cache"]);
    fixture.member.token = token["secret"].as_str().unwrap().to_owned();
    let (member, port) = (&fixture.member, fixture.cluster.servers[0].port);
    let patch = async |path: &str, body| member.request(Method::PATCH, path, Some(body)).await.unwrap();
    let forged = json!(format!("{} localhost:{port}@1 myself,master - 0 0 1 connected 0-16383\n", "f".repeat(40)));

    member.post("/v1/clusters/team/adopt", forged.clone()).await.expect(403);
    for seed in [port, 1] {
        member.post("/v1/clusters/team/adopt", json!({"seed": format!("localhost:{seed}")})).await.expect(403);
    }
    member.post("/v1/clusters", json!({"name": "cache", "driver": "cache"})).await.expect(201);
    member.post("/v1/clusters/cache/adopt", forged).await.expect(200);
    patch("/v1/clusters/cache", json!({"driver": "redis"})).await.expect(403);

    let (own, nodes) = (Server::start(dir.path(), &Options::default()), "/v1/clusters/team/nodes");
    let policy = json!({"auto_approve_max_slots": 16384, "limits": {"slots_per_move": 1024}});
    patch("/v1/clusters/team", json!({"policy": policy})).await.expect(200);
    let plan = member.post(nodes, json!({"address": own.address(), "start": true})).await.expect(201)["plan"].take();
    fixture.wait_for_success(&format!("{}/rollout", plan["href"].as_str().unwrap())).await;
    for replica_of in [None, Some(own.id())] {
        let problem = member.post(nodes, json!({"host": "localhost", "port": port, "replica_of": replica_of})).await;
        assert!(problem.expect(409)["detail"].as_str().unwrap().contains("of another cluster"));
    }
    let node = format!("{nodes}/{}", own.id());
    patch(&node, json!({"host": "localhost", "port": port})).await.expect(403);
    // A survey can time out on a loaded machine, and the change is then refused.
    eventually("an alias of the token's own server is accepted", || async {
        (patch(&node, json!({"host": "localhost"})).await.status == 200).then_some(())
    })
    .await;
}
