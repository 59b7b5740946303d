//! Changes that cannot work are refused before they affect the cluster.

use std::path::Path;

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, test_on};

use super::{CLUSTER, Fixture, check, controller};
use crate::e2e::cli_json;
use crate::plan_state::state_of;
use crate::redis::client::slot_of;
use crate::redis::cluster::Cluster;
use crate::redis::server::{Options, Server};
use crate::support::harness::{Member, eventually};

fn options(flavor: Flavor, arguments: &[&str]) -> Options {
    let extra_args = arguments.iter().map(ToString::to_string).collect();
    Options { binary: flavor.binary(), durable: false, extra_args, ..Options::default() }
}

async fn two_primaries(dir: &Path, options: &Options, config: &str) -> Fixture {
    let fixture = Fixture { cluster: Cluster::start(dir, 2, 0, options), member: controller(dir, config).await };
    fixture.import(0).await;
    fixture
}

/// Proposes to move all slots of server 0 to the other servers.
async fn propose_drain(fixture: &Fixture) -> Value {
    fixture.propose(json!({"reweight": {(fixture.cluster.servers[0].id()): 0}})).await
}

/// Proposes to move 512 slots from server 0 to the other servers.
async fn propose_move(fixture: &Fixture) -> Value {
    let goal = json!({"max_moves": 512});
    fixture.propose(json!({"reweight": {(fixture.cluster.servers[0].id()): 0}, "rebalance": goal})).await
}

fn rollout_path(plan: &Value) -> String {
    format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap())
}

async fn wait_for_state(fixture: &Fixture, path: &str, state: &str) {
    eventually(state, || async { (state_of(&fixture.member.get(path).await.expect(200)) == state).then_some(()) })
        .await;
}

#[track_caller]
fn assert_check(plan: &Value, name: &str, level: &str, text: &str) {
    let check = check(plan, name);
    assert!(check["level"] == level && check["message"].as_str().unwrap().contains(text), "{check}");
}

#[track_caller]
fn assert_refused(fixture: &Fixture, arguments: &[&str], text: &str) {
    let output = fixture.member.cli(arguments);
    let message = String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(output.status.code() == Some(3) && message.contains(text), "{output:?}");
}

#[track_caller]
fn assert_cannot_join(fixture: &Fixture, server: &Server, spec_options: &str, text: &str) {
    assert_refused(fixture, &["plan", "create", "--add", &format!("{}{spec_options}", server.address())], text);
    assert_eq!(server.query(&["CLUSTER", "NODES"]).text().lines().count(), 1, "the server was introduced");
}

test_on!(plan_shows_method_and_needs_a_writable_target: redis7, redis8; matrix: valkey);
async fn plan_shows_method_and_needs_a_writable_target(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = two_primaries(dir.path(), &options(flavor, &[]), "").await;
    let plan = propose_move(&fixture).await;
    assert_check(&plan, "migration-method", "ok", if flavor == Flavor::Redis7 { "classic" } else { "atomic:" });
    for check in plan["checks"].as_array().unwrap() {
        assert!(
            check["needs_ack"] != true && check["code"] != "no-rollback" && check["code"] != "unknown-facts",
            "{check}"
        );
    }
    fixture.approve(&plan).await;
    fixture.cluster.servers[1].query(&["CONFIG", "SET", "min-replicas-to-write", "1"]);
    assert_refused(&fixture, &["plan", "start", plan["id"].as_str().unwrap(), "--yes"], "NOREPLICAS");
}

#[tokio::test(flavor = "multi_thread")]
async fn disabled_commands_are_reported_at_review() {
    let dir = tempfile::tempdir().unwrap();
    let disabled = ["MIGRATE", "CONFIG", "ACL", "MEMORY"].map(|name| ["--rename-command", name, ""]).concat();
    let fixture = two_primaries(dir.path(), &options(Flavor::Redis7, &disabled), "").await;
    fixture.cluster.servers[0].query(&["SET", "b", "value"]);
    let plan = propose_drain(&fixture).await;
    assert_check(&plan, "migration-method", "fail", "MIGRATE is disabled");
    assert_check(&plan, "unknown-facts", "warn", "cluster-node-timeout");
    assert_check(&plan, "unknown-facts", "warn", "appendfsync");
    assert_check(&plan, "acl-permissions", "warn", "+acl|dryrun");
    assert_check(&plan, "big-key", "warn", "MEMORY USAGE");
}

#[tokio::test(flavor = "multi_thread")]
async fn atomic_setting_fails_review_without_server_support() {
    let dir = tempfile::tempdir().unwrap();
    let fixture =
        two_primaries(dir.path(), &options(Flavor::Redis7, &[]), "[redis]\nmigration_method = \"atomic\"").await;
    assert_check(&propose_drain(&fixture).await, "migration-method", "fail", "migration_method");
}

test_on!(repair_with_several_databases_fails_review: valkey);
async fn repair_with_several_databases_fails_review(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let arguments = ["--cluster-databases", "4", "--rename-command", "CONFIG", ""];
    let fixture = two_primaries(dir.path(), &options(flavor, &arguments), "").await;
    let servers = &fixture.cluster.servers;
    servers[1].query(&["CLUSTER", "SETSLOT", "5", "IMPORTING", &servers[0].id()]);
    assert_check(&fixture.propose(json!({"repair": true})).await, "migration-method", "fail", "4 databases");
    servers[1].query(&["CLUSTER", "SETSLOT", "5", "STABLE"]);
}

test_on!(memory_check_covers_all_databases: valkey);
async fn memory_check_covers_all_databases(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = two_primaries(dir.path(), &options(flavor, &["--cluster-databases", "4"]), "").await;
    let mut source = fixture.cluster.servers[0].connect().unwrap();
    for (database, size) in [("0", "1"), ("2", "200000")] {
        source.call(&["SELECT", database]).unwrap();
        for key in (0..200).map(|number| number.to_string()).filter(|key| slot_of(key.as_bytes()) < 8192) {
            source.call(&["SETRANGE", &key, size, "x"]).unwrap().number();
        }
    }
    fixture.cluster.servers[1].query(&["CONFIG", "SET", "maxmemory", "10mb"]);
    assert_check(&propose_drain(&fixture).await, "memory", "fail", "would use");
}

test_on!(drain_of_a_node_with_stray_keys_needs_an_ack: redis7, valkey; matrix: redis8);
async fn drain_of_a_node_with_stray_keys_needs_an_ack(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = two_primaries(dir.path(), &options(flavor, &[]), "").await;
    let (holder, owner) = (&fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    let slot = slot_of(b"a").to_string();
    let import = ["CLUSTER", "SETSLOT", &slot, "IMPORTING", &owner.id()];
    holder.query(&["SET", "b", "in its own slot"]);
    owner.query(&["SET", "a", "value"]);
    holder.query(&import);
    owner.query(&["MIGRATE", "127.0.0.1", &holder.address().port().to_string(), "a", "0", "10000"]);
    holder.query(&["CLUSTER", "SETSLOT", &slot, "STABLE"]);
    let plan = propose_drain(&fixture).await;
    assert_check(&plan, "stray-keys", "warn", &format!("{} (at least 1)", holder.address()));
    assert_eq!(check(&plan, "stray-keys")["needs_ack"], true);

    holder.query(&import);
    fixture.execute(&fixture.propose(json!({"repair": true})).await).await;
    assert_eq!(owner.query(&["GET", "a"]).text(), "value");
    assert!(!propose_drain(&fixture).await["checks"].to_string().contains("stray-keys"));
}

#[tokio::test(flavor = "multi_thread")]
async fn new_server_is_compared_with_the_members() {
    let dir = tempfile::tempdir().unwrap();
    let member_settings = [
        "--user",
        "webshop",
        "on",
        ">secret",
        "--maxmemory",
        "1gb",
        "--maxmemory-policy",
        "allkeys-lru",
        "--notify-keyspace-events",
        "xE",
    ];
    let mut fixture = two_primaries(dir.path(), &options(Flavor::Redis7, &member_settings), "").await;
    fixture.cluster.servers.push(Server::start(dir.path(), &options(Flavor::Redis7, &["--proto-max-bulk-len", "1mb"])));
    let new = &fixture.cluster.servers[2];
    let output = fixture.member.cli(&["plan", "create", "--add", &new.address().to_string()]);
    let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let said = said.split_whitespace().collect::<Vec<_>>().join(" ");
    for difference in [
        "lacks the ACL user \"webshop\"",
        "has maxmemory 0 instead of 1073741824",
        "has maxmemory-policy \"noeviction\" instead of \"allkeys-lru\"",
        "has proto-max-bulk-len 1048576 instead of 536870912",
        "has notify-keyspace-events \"\" instead of \"xE\"",
    ] {
        assert!(said.contains(&format!("{} {difference}", new.address())), "{said}");
    }
    let plan = &cli_json(&fixture.member, &["plan", "create", "--add", &new.address().to_string()])["plan"];
    assert_check(plan, "server-settings", "warn", "lacks the ACL user \"webshop\"");

    new.query(&["CONFIG", "SET", "notify-keyspace-events", "xE"]);
    new.query(&["ACL", "SETUSER", "webshop", "on", ">secret"]);
    new.query(&["CONFIG", "SET", "maxmemory", "2gb", "maxmemory-policy", "allkeys-lru", "proto-max-bulk-len", "1gb"]);
    let checks = fixture.propose(json!({"add": [new.address()], "replaces": plan["id"]})).await["checks"].to_string();
    assert!(!checks.contains("server-settings"), "{checks}");
}

test_on!(incompatible_server_is_refused_before_meet: redis8; matrix: valkey);
async fn incompatible_server_is_refused_before_meet(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = two_primaries(dir.path(), &options(flavor, &[]), "").await;
    let as_replica = format!(",replica-of={}", fixture.cluster.servers[0].id());
    let older = Server::start(dir.path(), &options(Flavor::Redis7, &[]));
    assert_cannot_join(&fixture, &older, "", "data format");
    assert_cannot_join(&fixture, &older, &as_replica, "data format");
    let wrong_password = Server::start(dir.path(), &options(flavor, &["--masterauth", "wrong"]));
    assert_cannot_join(&fixture, &wrong_password, &as_replica, "replication credentials");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "requires Valkey 9"]
async fn redis8_cannot_join_valkey() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = two_primaries(dir.path(), &options(Flavor::Valkey, &[]), "").await;
    assert_cannot_join(&fixture, &Server::start(dir.path(), &options(Flavor::Redis8, &[])), "", "cluster bus");
}

test_on!(rollback_to_older_servers_is_refused: valkey; matrix: redis8);
async fn rollback_to_older_servers_is_refused(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let mut fixture = two_primaries(dir.path(), &options(Flavor::Redis7, &[]), "").await;
    fixture.cluster.servers.push(Server::start(dir.path(), &options(flavor, &[])));
    let new = fixture.cluster.servers[2].address();
    let plan = fixture.propose(json!({"add": [new], "limits": {"slots_per_second": 64}})).await;
    assert_check(&plan, "no-rollback", "warn", "data format");
    fixture.approve(&plan).await;
    let path = rollout_path(&plan);
    fixture.member.post(&path, json!({})).await.expect(201);
    assert_refused(&fixture, &["rollout", "rollback", plan["id"].as_str().unwrap(), "--yes"], "cannot roll back");
    assert_eq!(fixture.member.get(&path).await.expect(200)["state_reason"], "moving");
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    wait_for_state(&fixture, &path, "aborted").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn moving_aborted_slots_needs_an_ack_on_affected_versions() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::start(dir.path(), 2, 0, &options(Flavor::Redis7, &[]));
    let hold = dir.path().join("hold");
    let env = vec![("SLOTKEEPER_FAILPOINT".to_owned(), format!("before-import:hold={}", hold.display()))];
    let fixture = Fixture { cluster, member: Member::serve(&dir.path().join("member"), &[], env) };
    fixture.member.ready().await;
    let source = &fixture.cluster.servers[0];
    let info = source.query(&["INFO", "server"]).text();
    let affected = ["7.0.13", "7.0.14", "7.0.15", "7.2.0", "7.2.1", "7.2.2", "7.2.3"]
        .iter()
        .any(|version| info.contains(&format!("redis_version:{version}\r")));
    let needs_ack = |plan: &Value| {
        let mut checks = plan["checks"].as_array().unwrap().iter();
        checks.find(|check| check["code"] == "slot-loss-bug").map(|check| check["needs_ack"] == true)
    };
    assert_eq!(fixture.import(0).await["notes"].to_string().contains("redis#12564"), affected);
    let plan = propose_move(&fixture).await;
    let last_slot = &plan["actions"].as_array().unwrap().last().unwrap()["ranges"][0][0];
    let key =
        (0..1_000_000).map(|number| number.to_string()).find(|key| *last_slot == slot_of(key.as_bytes())).unwrap();
    assert_eq!(needs_ack(&plan), None);
    let report = fixture.member.get(&format!("{CLUSTER}/drift")).await.expect(200);
    let mut risks = report["warnings"].as_array().unwrap().iter();
    assert_eq!(risks.any(|risk| risk["code"] == "slot-loss-bug"), affected);

    fixture.approve(&plan).await;
    let path = rollout_path(&plan);
    fixture.member.post(&path, json!({})).await.expect(201);
    // An oversized key that appears after preflight makes its action fail.
    eventually("the first action starts", || async { hold.exists().then_some(()) }).await;
    source.query(&["SETRANGE", &key, "20000000", "x"]);
    std::fs::remove_file(&hold).unwrap();
    wait_for_state(&fixture, &path, "blocked").await;
    fixture.member.post(&format!("{path}/abort"), json!({})).await.expect(200);
    wait_for_state(&fixture, &path, "aborted").await;
    assert_eq!(needs_ack(&propose_drain(&fixture).await), affected.then_some(true));
}
