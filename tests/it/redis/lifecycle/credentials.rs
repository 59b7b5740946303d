//! Which addresses get the controller's credentials, on whose request, and how that is audited.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use slotkeeper_test_support::http_client;
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpListener;

use super::{CLUSTER, Fixture, controller};
use crate::e2e::cli_json;
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, certificate};
use crate::redis::server::{Options, Server};
use crate::support::harness::{Member, eventually};

const PASSWORD: &str = "canary";
const SHARED_PASSWORD: &str = "opens-everything";

/// Writes a password file, and returns the TOML line that names it.
fn write_password(dir: &Path, name: &str, password: &str) -> String {
    let file = dir.join(format!("{name}.password"));
    std::fs::write(&file, password).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    format!("password_file = {:?}\n", file.display())
}

fn with_password(password: &str) -> Options {
    let access = Access { password: Some(password.to_owned()), ..Access::default() };
    Options { durable: false, access, ..Options::default() }
}

fn start_cache_server(dir: &Path, password: &str) -> Server {
    let extra_args = ["--cluster-enabled", "no"].map(str::to_owned).into();
    Server::start(dir, &Options { extra_args, ..with_password(password) })
}

fn create_token(member: &Member, name: &str, role: &str, clusters: &str) -> String {
    let token = cli_json(member, &["token", "create", name, "--role", role, "--clusters", clusters]);
    token["secret"].as_str().unwrap().to_owned()
}

async fn adopt(member: &Member, name: &str, cluster: &Cluster) {
    member.post("/v1/clusters", json!({"name": name, "driver": "redis"})).await.expect(201);
    let seed = json!({"seed": cluster.servers[0].address().to_string()});
    member.post(&format!("/v1/clusters/{name}/adopt"), seed).await.expect(200);
}

/// A port to which the controller must never connect. The kernel queues a connection even if it is closed again.
struct Trap(std::net::TcpListener);

impl Trap {
    fn new() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    fn address(&self) -> String {
        self.0.local_addr().unwrap().to_string()
    }

    /// Asserts that the request is refused with its way out, and without a connection.
    async fn assert_refused(&self, member: &Member, cluster: &str, (method, path, body): (Method, &str, Value)) {
        let path = format!("/v1/clusters/{cluster}{path}");
        let response = member.request(method, &path, Some(body.clone())).await.unwrap();
        assert!(self.0.accept().is_err(), "the controller has connected for {path} {body}");
        assert_eq!(response.status, 403, "{path} {body}: {}", response.body);
        let detail = response.body["detail"].as_str().unwrap();
        assert!(detail.contains(&format!("[[redis.access]] entry with clusters = [\"{cluster}\"]")), "{detail}");
        assert!(!detail.contains("prod"), "the refusal names a cluster outside the scope: {detail}");
    }
}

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
    let both = tokio::time::timeout(Duration::from_secs(60), async { tokio::join!(request, thief) });
    let (response, actors) = both.await.expect("the controller did not connect");
    assert!(!response.unwrap().status().is_success());
    actors
}

#[tokio::test(flavor = "multi_thread")]
async fn address_is_audited_before_it_receives_the_password() {
    let dir = tempfile::tempdir().unwrap();
    let extra_args = format!("--user mover on >{PASSWORD} ~* &* +@all").split(' ').map(str::to_owned).collect();
    let cluster = Cluster::start(dir.path(), 2, 0, &Options { durable: false, extra_args, ..Options::default() });
    let config = format!("[redis]\nusername = \"mover\"\n{}", write_password(dir.path(), "mover", PASSWORD));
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
    let password = write_password(dir.path(), "caches", PASSWORD);
    let member = controller(dir.path(), &format!("[[redis.access]]\nclusters = ['cache', 'none']\n{password}")).await;
    for driver in ["cache", "none"] {
        member.cli_ok(&["cluster", "create", driver, "--driver", driver, "--probe", "redis"]);
        let token = create_token(&member, driver, "operator", "cache,none");
        let operator = (&member, token.as_str());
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

#[tokio::test(flavor = "multi_thread")]
async fn shared_password_goes_to_no_address_of_a_scoped_token() {
    let dir = tempfile::tempdir().unwrap();
    let options = with_password(PASSWORD);
    let prod = Cluster::start(dir.path(), 1, 0, &options);
    let cluster = Cluster::start(dir.path(), 2, 0, &options);
    // A copy of the password in another file is still the same password.
    let shared = write_password(dir.path(), "shared", PASSWORD);
    let copy = write_password(dir.path(), "copy", PASSWORD);
    let config = format!("[redis]\n{shared}[[redis.access]]\nclusters = ['default']\n{copy}");
    let mut fixture = Fixture { cluster, member: controller(dir.path(), &config).await };
    fixture.import(0).await;
    adopt(&fixture.member, "prod", &prod).await;
    let both = create_token(&fixture.member, "both", "operator", "default,prod");
    fixture.member.token = create_token(&fixture.member, "tenant", "admin", "default");

    let trap = Trap::new();
    let at = trap.address();
    let first = &fixture.cluster.servers[0];
    let second = fixture.cluster.servers[1].address().to_string();
    let node = format!("/nodes/{}", first.id());
    let slots = json!({"ranges": [[0, 0]], "to": second});
    // The name leads to a node now, but its owner could point it elsewhere before the leader refreshes the plan.
    let alias = format!("localhost:{}", first.port);
    for request in [
        (Method::POST, "/plans?dry_run=true", json!({"add": [at]})),
        (Method::POST, "/plans", json!({"desired": {"nodes": [at, second], "replicas": 0}})),
        (Method::POST, "/plans", json!({"drain": [at]})),
        (Method::POST, "/plans", json!({"drain_shards": [at]})),
        (Method::POST, "/plans", json!({"repair": true, "add": [at]})),
        (Method::POST, "/plans", json!({"add": [alias], "move_slots": slots})),
        (Method::POST, "/nodes", json!({"address": at})),
        (Method::PATCH, node.as_str(), json!({"address": at})),
    ] {
        trap.assert_refused(&fixture.member, "default", request).await;
    }
    // The recorded addresses remain open to the token.
    fixture.propose(json!({"add": [first.address().to_string()], "move_slots": slots})).await;

    let dry_run = format!("{CLUSTER}/plans?dry_run=true");
    let add = |port| json!({"add": [format!("127.0.0.1:{port}")]});
    assert_eq!(steal_password((&fixture.member, &both), (Method::POST, &dry_run), add).await, ["both"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scoped_token_grows_a_cluster_that_has_its_own_password() {
    let dir = tempfile::tempdir().unwrap();
    let prod = Cluster::start(dir.path(), 1, 0, &with_password(SHARED_PASSWORD));
    let cluster = Cluster::start(dir.path(), 2, 0, &with_password(PASSWORD));
    // This key is in slot 0, which the first server owns.
    cluster.servers[0].query(&["SET", "{06S}", "kept"]);
    // An entry that comes first and matches every address does not apply to a cluster with its own entry.
    let shared = write_password(dir.path(), "shared", SHARED_PASSWORD);
    let shared = format!("[redis]\n{shared}[[redis.access]]\nservers = ['127.0.0.0/8']\n{shared}");
    let own = format!("[[redis.access]]\nclusters = ['default']\n{}", write_password(dir.path(), "own", PASSWORD));
    let mut fixture = Fixture { cluster, member: controller(dir.path(), &shared).await };
    adopt(&fixture.member, "prod", &prod).await;
    let seed = json!({"seed": fixture.cluster.servers[0].address().to_string()});
    fixture.member.post(&format!("{CLUSTER}/adopt"), seed.clone()).await.expect(409);

    std::fs::write(fixture.member.argument("--config"), shared + &own).unwrap();
    fixture.member.signal("HUP");
    eventually("the reload", || async { fixture.member.log_text().contains("reloaded the Redis access") }).await;
    fixture.import(0).await;
    let tenant = create_token(&fixture.member, "tenant", "operator", "default");
    let dry_run = format!("{CLUSTER}/plans?dry_run=true");
    let add = |port| json!({"add": [format!("127.0.0.1:{port}")]});
    assert_eq!(steal_password((&fixture.member, &tenant), (Method::POST, &dry_run), add).await, ["tenant"]);

    let added = fixture.cluster.add_server();
    let address = fixture.cluster.servers[added].address().to_string();
    let admin = std::mem::replace(&mut fixture.member.token, tenant);
    let slots = json!({"ranges": [[0, 0]], "to": address});
    let plan = fixture.propose(json!({"add": [address], "move_slots": slots})).await;
    fixture.member.token = admin;
    fixture.execute(&plan).await;
    fixture.wait_for_drift(&[]).await;
    assert_eq!(fixture.cluster.servers[added].query(&["GET", "{06S}"]).text(), "kept");
    assert_eq!(fixture.member.get("/v1/clusters/prod/drift").await.expect(200)["drift"], json!([]));
    // Redis logs each wrong password.
    assert!(fixture.cluster.servers[added].query(&["ACL", "LOG"]).array().is_empty());
    assert!(prod.servers[0].query(&["ACL", "LOG"]).array().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn probes_of_a_scoped_token_use_only_its_own_password() {
    let dir = tempfile::tempdir().unwrap();
    let shared = write_password(dir.path(), "shared", SHARED_PASSWORD);
    let own = write_password(dir.path(), "own", PASSWORD);
    // The cluster `default` uses the shared password too.
    let mut member =
        controller(dir.path(), &format!("[redis]\n{shared}[[redis.access]]\nclusters = ['own']\n{own}")).await;
    for (name, driver) in [("cache", "cache"), ("workers", "none"), ("own", "cache")] {
        member.cli_ok(&["cluster", "create", name, "--driver", driver, "--probe", "redis", "--approvals", "0"]);
    }
    let existing = start_cache_server(dir.path(), SHARED_PASSWORD);
    member.cli_ok(&["apply", "--cluster", "cache", "--add", &existing.address().to_string(), "--yes"]);
    member.token = create_token(&member, "tenant", "admin", "cache,workers,own");

    let trap = Trap::new();
    let at = trap.address();
    let text = json!(format!("{} {at}@1 myself,master - 0 0 1 connected 0-16383\n", "f".repeat(40)));
    let node = format!("/nodes/{}", existing.address());
    for (cluster, request) in [
        ("cache", (Method::POST, "/plans?dry_run=true", json!({"add": [at]}))),
        ("cache", (Method::POST, "/nodes", json!({"address": at}))),
        ("cache", (Method::PATCH, node.as_str(), json!({"address": at}))),
        ("workers", (Method::POST, "/plans", json!({"desired": {"nodes": [at]}}))),
        ("workers", (Method::POST, "/adopt", text)),
    ] {
        trap.assert_refused(&member, cluster, request).await;
    }

    let servers = [start_cache_server(dir.path(), PASSWORD), start_cache_server(dir.path(), PASSWORD)];
    let addresses = servers.each_ref().map(|server| server.address().to_string());
    member.cli_ok(&["apply", "--cluster", "own", "--add", &addresses[0], "--yes"]);
    servers[0].query(&["SET", "key", "value"]);
    member.cli_ok(&["apply", "--cluster", "own", "--add", &addresses[1], "--drain", &addresses[0], "--yes"]);
    let stats = servers[0].query(&["INFO", "commandstats"]).text();
    assert!(stats.contains("cmdstat_scan:"), "the leader has not looked for values to move: {stats}");
    // Redis logs each wrong password.
    assert!(servers.iter().all(|server| server.query(&["ACL", "LOG"]).array().is_empty()));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_is_guarded_like_a_password() {
    let dir = tempfile::tempdir().unwrap();
    let key = dir.path().join("client.key");
    std::fs::copy(certificate("client.key"), &key).unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let ca = format!("tls.ca = {:?}\n", certificate("ca.pem").display());
    let identity = format!("tls.cert = {:?}\ntls.key = {:?}\n", certificate("client.pem").display(), key.display());
    // The cluster `default` uses the certificate too.
    let config = format!("[redis]\n{ca}{identity}[[redis.access]]\nclusters = ['own']\n{ca}");
    let mut member = controller(dir.path(), &config).await;
    member.cli_ok(&["cluster", "create", "team", "--driver", "redis"]);
    member.cli_ok(&["cluster", "create", "workers", "--driver", "none", "--probe", "https"]);
    member.token = create_token(&member, "tenant", "admin", "team,workers,later,own");

    let trap = Trap::new();
    let https = json!({"health": {"probe": "https"}});
    let create = |name: &str| json!({"name": name, "driver": "none", "policy": https});
    member.post("/v1/clusters", create("later")).await.expect(403);
    member.post("/v1/clusters", create("own")).await.expect(201);
    member.post("/v1/clusters", json!({"name": "later", "driver": "none"})).await.expect(201);
    for (cluster, request) in [
        ("team", (Method::POST, "/plans?dry_run=true", json!({"add": [trap.address()]}))),
        ("workers", (Method::POST, "/plans?dry_run=true", json!({"add": [trap.address()]}))),
        ("later", (Method::PATCH, "", json!({"policy": https}))),
    ] {
        trap.assert_refused(&member, cluster, request).await;
    }
    // A change that keeps the probe sends the certificate to no further address.
    member.patch("/v1/clusters/workers", json!({"policy": {"approvals": 2}})).await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn server_gets_no_other_password_by_reporting_an_address() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(dir.path(), 3, 0, &Options { durable: false, ..Options::default() });
    cluster.skip_final_check("a server announces a wrong port");
    // The servers have no password, and every other address gets one.
    let listed: Vec<String> = cluster.addresses().iter().map(ToString::to_string).collect();
    let shared = write_password(dir.path(), "shared", SHARED_PASSWORD);
    let member = controller(dir.path(), &format!("[redis]\n{shared}[[redis.access]]\nservers = {listed:?}\n")).await;
    let seed = json!({"seed": listed[0]});
    member.post(&format!("{CLUSTER}/adopt"), seed).await.expect(200);

    let other = Server::start(dir.path(), &with_password(PASSWORD));
    cluster.servers[2].query(&["CONFIG", "SET", "cluster-announce-port", &other.port.to_string()]);
    let announced = format!(":{}@", other.port);
    let is_listed = |server: &Server| server.query(&["CLUSTER", "NODES"]).text().contains(&announced);
    eventually("the peers list the announced port", || async { cluster.servers.iter().all(is_listed) }).await;
    // This looks for a duplicate at the port, and checks whether the port leads to the server.
    member.get(&format!("{CLUSTER}/drift")).await.expect(200);

    // The server leaves its port and keeps its bus, so the leader looks for it where the peers list it.
    cluster.servers[2].kill_9();
    cluster.servers[2].port = slotkeeper_test_support::free_port();
    cluster.servers[2].restart();
    cluster.servers[2].query(&["CONFIG", "SET", "cluster-announce-port", &other.port.to_string()]);
    eventually("the peers list the announced port", || async { cluster.servers.iter().all(is_listed) }).await;
    // Each poll of a cluster this small reads the views.
    let count_polls = || {
        let stats = cluster.servers[0].query(&["INFO", "commandstats"]).text();
        let calls = stats.split_once("cmdstat_cluster|nodes:calls=").unwrap().1;
        calls.split_once(',').unwrap().0.parse::<u64>().unwrap()
    };
    let before = count_polls();
    eventually("the leader has polled again", || async { count_polls() >= before + 4 }).await;
    // Redis logs each wrong password.
    assert!(other.query(&["ACL", "LOG"]).array().is_empty());
}
