//! The path from a source to its target: the rehearsal, TLS and plain ports, and passwords that change.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::{Value, json};
use slotkeeper_test_support::{Flavor, free_port, test_on};

use super::{CLUSTER, Fixture, controller};
use crate::redis::cluster::Cluster;
use crate::redis::resp::{Access, certificate};
use crate::redis::server::{Options, Server, certificate_arguments};
use crate::support::harness::eventually;

const KEYS: i64 = 20;

fn path_of(name: &str) -> String {
    certificate(name).to_str().unwrap().to_owned()
}

/// Starts two primaries with keys in slot 0. The controller and the test use TLS if `tls` is set.
async fn start(dir: &Path, flavor: Flavor, tls: bool) -> Fixture {
    start_with(dir, flavor, tls, &[]).await
}

async fn start_with(dir: &Path, flavor: Flavor, tls: bool, arguments: &[&str]) -> Fixture {
    let mut extra_args = certificate_arguments();
    extra_args.extend(arguments.iter().map(ToString::to_string));
    let access = Access { tls, ..Access::default() };
    let options = Options { binary: flavor.binary(), access, durable: false, extra_args, ..Options::default() };
    let cluster = Cluster::start(dir, 2, 0, &options);
    fill(&cluster.servers[0]);
    let config = if tls { format!("[redis.tls]\nca = {:?}\n", path_of("ca.pem")) } else { String::new() };
    let fixture = Fixture { cluster, member: controller(dir, &config).await };
    fixture.import(0).await;
    fixture
}

fn fill(server: &Server) {
    for number in 0..KEYS {
        server.query(&["SET", &format!("{{06S}}:{number}"), "kept"]);
    }
}

/// Proposes to move all slots of server 0 in few actions.
async fn propose_drain(fixture: &Fixture) -> Value {
    let source = fixture.cluster.servers[0].id();
    fixture.member.cli_ok(&["cluster", "set", "--slots-per-move", "1024"]);
    fixture.propose(json!({"reweight": {source: 0}})).await
}

fn count_keys(fixture: &Fixture) -> Vec<i64> {
    fixture.cluster.servers.iter().map(|server| server.query(&["DBSIZE"]).number()).collect()
}

test_on!(start_is_refused_if_the_source_cannot_reach_its_target: redis7, redis8; matrix: valkey);
async fn start_is_refused_if_the_source_cannot_reach_its_target(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), flavor, true).await;
    let (source, target) = (&fixture.cluster.servers[0], &fixture.cluster.servers[1]);
    let plan = propose_drain(&fixture).await;
    fixture.approve(&plan).await;
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    let is_redirected = || target.query(&["INFO", "commandstats"]).text().contains("cmdstat_restore-asking:calls=0");
    assert!(!is_redirected(), "a proposal must not send keys");

    // The source no longer trusts the target's certificate. The links of the cluster bus stay open.
    source.query(&["CONFIG", "SET", "tls-ca-cert-file", &path_of("client.pem")]);
    let refusal = fixture.member.post(&path, json!({})).await.expect(409);
    let expected = format!("{} cannot send keys to {}", source.address(), target.address());
    assert!(refusal.to_string().contains(&expected) && refusal.to_string().contains("IOERR"), "{refusal}");
    assert_eq!(count_keys(&fixture), [KEYS, 0]);

    source.query(&["CONFIG", "SET", "tls-ca-cert-file", &path_of("ca.pem")]);
    fixture.member.post(&path, json!({})).await.expect(201);
    fixture.wait_for_success(&path).await;
    assert_eq!(count_keys(&fixture), [0, KEYS]);
}

test_on!(rehearsal_uses_a_key_of_any_database: valkey);
async fn rehearsal_uses_a_key_of_any_database(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start_with(dir.path(), flavor, true, &["--cluster-databases", "4"]).await;
    let source = &fixture.cluster.servers[0];
    source.query(&["FLUSHALL"]);
    let mut connection = source.connect().unwrap();
    connection.call(&["SELECT", "2"]).unwrap();
    connection.call(&["SET", "{06S}", "kept"]).unwrap();
    let plan = propose_drain(&fixture).await;
    fixture.approve(&plan).await;
    source.query(&["CONFIG", "SET", "tls-ca-cert-file", &path_of("client.pem")]);
    let path = format!("{CLUSTER}/plans/{}/rollout", plan["id"].as_str().unwrap());
    let refusal = fixture.member.post(&path, json!({})).await.expect(409);
    assert!(refusal.to_string().contains("cannot send keys"), "{refusal}");
}

/// The servers have both kinds of port, and use another protocol among themselves than the controller does.
async fn migrate_with_other_protocol(flavor: Flavor, controller_uses_tls: bool) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), flavor, controller_uses_tls).await;
    let (port_setting, tls_cluster) = if controller_uses_tls { ("port", "no") } else { ("tls-port", "yes") };
    for server in &fixture.cluster.servers {
        server.query(&["CONFIG", "SET", port_setting, &free_port().to_string()]);
        server.query(&["CONFIG", "SET", "tls-replication", "no", "tls-cluster", tls_cluster]);
    }
    // A repair moves keys with `MIGRATE` on every kind of server.
    let [source, target] = [0, 1].map(|index| &fixture.cluster.servers[index]);
    target.query(&["CLUSTER", "SETSLOT", "0", "IMPORTING", &source.id()]);
    let mut connection = target.connect().unwrap();
    connection.call(&["ASKING"]).unwrap();
    connection.call(&["SET", "{06S}:moved", "kept"]).unwrap();
    fixture.execute(&fixture.propose(json!({"repair": true})).await).await;
    assert_eq!(count_keys(&fixture), [KEYS + 1, 0]);

    fixture.execute(&propose_drain(&fixture).await).await;
    assert_eq!(count_keys(&fixture), [0, KEYS + 1]);
}

test_on!(keys_move_over_tls_with_a_plain_controller: redis7, valkey; matrix: redis8);
async fn keys_move_over_tls_with_a_plain_controller(flavor: Flavor) {
    migrate_with_other_protocol(flavor, false).await;
}

// Before Redis 7.2, such servers tell TLS clients their plain ports.
test_on!(keys_move_in_plain_text_with_a_tls_controller: redis8; matrix: valkey);
async fn keys_move_in_plain_text_with_a_tls_controller(flavor: Flavor) {
    migrate_with_other_protocol(flavor, true).await;
}

// Atomic migration follows `tls-replication`, so it sends plain text to the TLS port.
test_on!(tls_without_tls_replication_falls_back_to_classic: redis8);
async fn tls_without_tls_replication_falls_back_to_classic(flavor: Flavor) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = start(dir.path(), flavor, true).await;
    for server in &fixture.cluster.servers {
        server.query(&["CONFIG", "SET", "tls-replication", "no"]);
    }
    let plan = propose_drain(&fixture).await;
    fixture.execute(&plan).await;
    assert_eq!(count_keys(&fixture), [0, KEYS]);
    let shown = fixture.member.cli_ok(&["rollout", "show", plan["id"].as_str().unwrap()]);
    let shown = shown.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(shown.contains("by classic migration, because the import failed 5 times"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_password_file_is_used_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    // The test uses the default user, and the controller its own.
    let extra_args = "--user mover on >old ~* &* +@all".split(' ').map(str::to_owned).collect();
    let cluster = Cluster::start(dir.path(), 2, 0, &Options { durable: false, extra_args, ..Options::default() });
    fill(&cluster.servers[0]);
    let file = dir.path().join("password");
    std::fs::write(&file, "old\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let config = format!("[redis]\nusername = \"mover\"\npassword_file = {:?}\n", file.display());
    let fixture = Fixture { cluster, member: controller(dir.path(), &config).await };
    fixture.import(0).await;
    let wait_for_log = async |text: &str| {
        eventually(text, || async { fixture.member.log_text().contains(text).then_some(()) }).await;
    };

    std::fs::write(&file, "").unwrap();
    wait_for_log("the previous ones stay in use").await;
    let plan = propose_drain(&fixture).await;
    assert_eq!(super::check(&plan, "migration-method")["level"], "ok", "{plan}");

    std::fs::write(&file, "new\n").unwrap();
    for server in &fixture.cluster.servers {
        server.query(&["ACL", "SETUSER", "mover", ">new", "<old"]);
    }
    wait_for_log("reloaded the Redis passwords").await;
    fixture.execute(&plan).await;
    assert_eq!(count_keys(&fixture), [0, KEYS]);
}
