//! The controller audits every address that a request makes it send the Redis password to.

use std::os::unix::fs::PermissionsExt as _;

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_test_support::http_client;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::{CLUSTER, Fixture, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::server::Options;
use crate::support::harness::Member;

const PASSWORD: &str = "canary";

/// Returns the actor of each `server.authenticate` record about `address`.
async fn audited_actors(member: &Member, address: &str) -> Vec<String> {
    let audit = member.get("/v1/audit?limit=1000&consistency=linearizable").await.expect(200);
    let records = audit["items"].as_array().unwrap().iter();
    let about = records.filter(|record| record["action"] == "server.authenticate" && record["subject"] == address);
    about.map(|record| record["by"]["name"].as_str().unwrap().to_owned()).collect()
}

/// Sends the request that `body` builds for the port of a new listener, which must fail. Returns who the audit log
/// names for that address at the moment when the password arrives.
async fn steal_password(
    (member, token): (&Member, &str),
    (method, path): (Method, &str),
    body: impl FnOnce(u16) -> Value,
) -> Vec<String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let request = http_client().build().unwrap().request(method, format!("{}{path}", member.url));
    let request = request.bearer_auth(token).header("content-type", "application/json");
    let request = request.body(body(address.port()).to_string()).send();
    let thief = async move {
        let (mut connection, _) = listener.accept().await.unwrap();
        let mut received = Vec::new();
        while !String::from_utf8_lossy(&received).contains(PASSWORD) {
            assert_ne!(connection.read_buf(&mut received).await.unwrap(), 0, "no password arrived");
        }
        audited_actors(member, &address.to_string()).await
    };
    let both = tokio::time::timeout(std::time::Duration::from_secs(60), async { tokio::join!(request, thief) });
    let (response, actors) = both.await.expect("the controller did not connect");
    assert!(!response.unwrap().status().is_success());
    actors
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_audited_before_it_receives_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let extra_args = format!("--user mover on >{PASSWORD} ~* &* +@all").split(' ').map(str::to_owned).collect();
    let cluster = Cluster::start(dir.path(), 2, 0, &Options { durable: false, extra_args, ..Options::default() });
    let file = dir.path().join("password");
    std::fs::write(&file, PASSWORD).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let config = format!("[redis]\nusername = \"mover\"\npassword_file = {:?}\n", file.display());
    let fixture = Fixture { cluster, member: controller(dir.path(), &config).await };
    let member = &fixture.member;
    let server = &fixture.cluster.servers[0];
    fixture.import(0).await;
    assert_eq!(audited_actors(member, &server.address().to_string()).await, ["dev"]);

    let token = cli_json(member, &["token", "create", "olga", "--role", "operator", "--clusters", "default"]);
    let operator = (member, token["secret"].as_str().unwrap());
    let node = |port| json!({"host": "127.0.0.1", "port": port});
    let dry_run = format!("{CLUSTER}/plans?dry_run=true");
    let added = steal_password(operator, (Method::POST, &dry_run), |port| json!({"add": [node(port)]})).await;
    assert_eq!(added, ["olga"]);
    let added = steal_password(operator, (Method::POST, &format!("{CLUSTER}/nodes")), node).await;
    assert_eq!(added, ["olga"]);
    let moved = steal_password(operator, (Method::PATCH, &format!("{CLUSTER}/nodes/{}", server.id())), node).await;
    assert_eq!(moved, ["olga"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_audited_before_a_probe_sends_it_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("password");
    std::fs::write(&file, PASSWORD).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let member = controller(dir.path(), &format!("[redis]\npassword_file = {:?}\n", file.display())).await;
    for driver in ["cache", "none"] {
        member.cli_ok(&["cluster", "create", driver, "--driver", driver, "--probe", "redis"]);
        let token = cli_json(&member, &["token", "create", driver, "--role", "operator", "--clusters", driver]);
        let operator = (&member, token["secret"].as_str().unwrap());
        let node = |port| json!({"host": "127.0.0.1", "port": port});
        let dry_run = format!("/v1/clusters/{driver}/plans?dry_run=true");
        let added = steal_password(operator, (Method::POST, &dry_run), |port| json!({"add": [node(port)]})).await;
        assert_eq!(added, [driver]);
        let list = |port| json!({"desired": {"nodes": [format!("127.0.0.1:{port}")]}});
        assert_eq!(steal_password(operator, (Method::POST, &dry_run), list).await, [driver]);
        let nodes = format!("/v1/clusters/{driver}/nodes");
        assert_eq!(steal_password(operator, (Method::POST, &nodes), node).await, [driver]);
    }
}
