//! SIGHUP reloads the Redis access settings.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use serde_json::json;

use super::{Fixture, controller};
use crate::redis::cluster::{Cluster, form_cluster};
use crate::redis::resp::Access;
use crate::redis::server::Options;
use crate::support::harness::{Member, eventually};

const RELOADED: &str = "reloaded the Redis access settings";
const FAILED: &str = "failed to reload the configuration";

/// Writes a password file, and returns the TOML line that names it.
fn write_password(dir: &Path, password: &str) -> String {
    let file = dir.join(format!("{password}.password"));
    std::fs::write(&file, password).unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    format!("password_file = {:?}\n", file.display())
}

/// Starts two primaries, of which the first has 16 slots.
fn start_cluster(dir: &Path, password: &str) -> Cluster {
    let access = Access { password: Some(password.to_owned()), ..Access::default() };
    let cluster = Cluster::unformed(dir, 2, &Options { durable: false, access, ..Options::default() });
    form_cluster(&cluster.servers.iter().collect::<Vec<_>>(), 2, &[0, 16, 16384]);
    cluster
}

/// Replaces the configuration file, sends SIGHUP, and returns the line that reports the outcome.
async fn reload(member: &Member, text: &str) -> String {
    std::fs::write(member.argument("--config"), text).unwrap();
    let start = member.log_text().len();
    member.signal("HUP");
    eventually("the outcome of the reload", || async {
        let log = member.log_text();
        let position = [RELOADED, FAILED].into_iter().find_map(|message| log[start..].find(message))?;
        Some(log[start + position..].to_owned()).filter(|rest| rest.ends_with('\n'))
    })
    .await
}

async fn assert_reloads(member: &Member, text: &str) {
    let outcome = reload(member, text).await;
    assert!(outcome.starts_with(RELOADED), "{outcome}");
}

async fn assert_refuses(member: &Member, text: &str, reason: &str) {
    let outcome = reload(member, text).await;
    assert!(outcome.starts_with(FAILED) && outcome.contains(reason), "{outcome}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_with_its_own_password_is_added_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_cluster(dir.path(), "canary");
    let member = controller(dir.path(), "").await;
    let seed = cluster.servers[0].address().to_string();
    let state_dir = dir.path().to_str().unwrap();
    let adopt = || member.cli(&["cluster", "adopt", "eu", "--seed", &seed, "--state-dir", state_dir]);
    let check = || member.cli(&["check", "--cluster", "eu"]);
    // This leaves a connection without credentials in the pool.
    assert!(!adopt().status.success());

    let access = format!("[[redis.access]]\nservers = ['127.0.0.0/8']\n{}", write_password(dir.path(), "canary"));
    assert_reloads(&member, &access).await;
    let adopted = adopt();
    assert!(adopted.status.success(), "{adopted:?}");

    for (text, reason) in [
        ("[redis", "controller.toml"),
        ("[redis]\npasword_file = 'x'", "pasword_file"),
        ("[redis]\npassword_file = '/nowhere/secret'", "/nowhere/secret"),
        ("[redis]\nallow_networks = ['everywhere']", "everywhere"),
        ("[redis.tls]\nca = '/nowhere/ca'", "/nowhere/ca"),
    ] {
        assert_refuses(&member, text, reason).await;
    }
    assert!(check().status.success(), "{:?}", check());

    let narrowed = format!("max_clients = 7\n[redis]\nallow_networks = ['10.0.0.0/8']\nbig_key_bytes = 1\n{access}");
    assert_reloads(&member, &narrowed).await;
    let output = check();
    assert!(String::from_utf8_lossy(&output.stdout).contains("outside the allowed networks"), "{output:?}");
    let log = member.log_text();
    assert!(log.contains("need a restart") && log.contains("max_clients, redis.big_key_bytes"), "{log}");
    assert!(!log.contains("canary\""), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reload_does_not_let_the_password_go_anywhere() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("controller.toml");
    std::fs::write(&config, "").unwrap();
    let member = Member::serve_with(dir.path(), "member", &["--config", config.to_str().unwrap()]);
    eventually("the member serves", || async { member.log_text().contains("serving") }).await;
    let text = format!("insecure_dev = true\n[redis]\n{}", write_password(dir.path(), "canary"));
    assert_refuses(&member, &text, "set allow_networks").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rollout_keeps_its_hold_and_its_access_across_reloads() {
    const KEYS: i64 = 200;
    let dir = tempfile::tempdir().unwrap();
    let cluster = start_cluster(dir.path(), "old");
    let source = &cluster.servers[0];
    for number in 0..KEYS {
        // The hash tag `06S` is in slot 0.
        source.query(&["SET", &format!("{{06S}}{number}"), "value"]);
    }
    let config = dir.path().join("controller.toml");
    std::fs::write(&config, format!("[redis]\n{}", write_password(dir.path(), "old"))).unwrap();
    let paused = dir.path().join("paused");
    let env = vec![("SLOTKEEPER_FAILPOINT".to_owned(), format!("after-import:1:hold={}", paused.display()))];
    let member = Member::serve(&dir.path().join("member"), &["--config", config.to_str().unwrap()], env);
    member.ready().await;
    let fixture = Fixture { member, cluster };
    let Fixture { member, cluster } = &fixture;
    fixture.import(0).await;
    let plan = fixture.propose(json!({"reweight": {cluster.servers[0].id(): 0}})).await;
    let rollout = fixture.start(&plan).await;
    eventually("a move is under way", || async { paused.exists() }).await;
    let list_holds = || {
        let lists = cluster.servers.iter().map(|server| server.query(&["CLIENT", "LIST"]).text());
        let ids = lists.map(|list| {
            let line = list.lines().find(|line| line.contains("name=slotkeeper-hold:")).expect("the server is held");
            line.split(' ').next().unwrap().to_owned()
        });
        ids.collect::<Vec<_>>()
    };
    let holds = list_holds();

    let mover = format!("[redis]\nusername = 'mover'\n{}", write_password(dir.path(), "new"));
    for text in ["", &mover, "[redis]\nallow_networks = ['10.0.0.0/8']"] {
        assert_refuses(member, text, "cluster default has a rollout").await;
    }
    for server in &cluster.servers {
        server.query(&["ACL", "SETUSER", "mover", "on", ">new", "~*", "&*", "+@all", "-migrate", "-eval"]);
    }
    assert_refuses(member, &mover, "the user may not run MIGRATE, EVAL").await;
    for server in &cluster.servers {
        server.query(&["ACL", "SETUSER", "mover", "+@all"]);
    }
    assert_reloads(member, &mover).await;
    assert_eq!(list_holds(), holds);
    std::fs::remove_file(&paused).unwrap();
    eventually("a fenced connection has the new user", || async {
        let clients = cluster.servers[0].query(&["CLIENT", "LIST"]).text();
        clients.lines().any(|line| line.contains("name=slotkeeper:") && line.contains("user=mover"))
    })
    .await;
    fixture.wait_for_success(&rollout).await;
    assert_eq!(cluster.servers[1].query(&["DBSIZE"]).number(), KEYS);
    assert!(!member.log_text().contains("lost the hold"));
}
