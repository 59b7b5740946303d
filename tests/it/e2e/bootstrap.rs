//! Groups that start from environment variables and files alone, as they do in Kubernetes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use super::*;
use crate::support::harness::{BINARY, free_port};

pub(super) const ADMIN_TOKEN: &str = "sk_first_0123456789abcdefghijklmnopqrstuv";

/// Replaces a file atomically, with the mode of a mounted Kubernetes secret.
pub(super) fn write_secret(path: &Path, contents: &str) {
    let temporary = path.with_extension("new");
    std::fs::write(&temporary, contents).unwrap();
    std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o440)).unwrap();
    std::fs::rename(temporary, path).unwrap();
}

/// Runs `init --certs-only`.
pub(super) fn generate_certificates(dir: &Path, args: &[&str]) {
    let output = Command::new(BINARY).args(["init", "--certs-only", "--dir"]).arg(dir).args(args).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Starts `serve` without flags or a peer secret. It uses [`ADMIN_TOKEN`] and the certificates in `dir/tls`.
pub(super) fn start_member(dir: &Path, name: &str, variables: &[(&str, &str)]) -> Member {
    if !dir.join("admin.token").exists() {
        write_secret(&dir.join("admin.token"), &format!("{ADMIN_TOKEN}\n"));
    }
    let listen = format!("127.0.0.1:{}", free_port());
    let files = [
        ("SLOTKEEPER_DATA_DIR", name),
        ("SLOTKEEPER_INITIAL_ADMIN_TOKEN_FILE", "admin.token"),
        ("SLOTKEEPER_TLS_CERT_FILE", "tls/server.pem"),
        ("SLOTKEEPER_TLS_KEY_FILE", "tls/server.key"),
        ("SLOTKEEPER_PEER_TLS_CERT_FILE", "tls/peer.pem"),
        ("SLOTKEEPER_PEER_TLS_KEY_FILE", "tls/peer.key"),
        ("SLOTKEEPER_PEER_TLS_CA_FILE", "tls/ca.pem"),
    ];
    let mut env = files.map(|(name, file)| (name.to_owned(), dir.join(file).display().to_string())).to_vec();
    env.push(("SLOTKEEPER_LISTEN".to_owned(), listen.clone()));
    env.extend(variables.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())));
    let log = dir.join(format!("{name}.log"));
    let mut member = Member::spawn(vec!["serve".to_owned()], env, log, format!("http://{listen}"));
    member.use_tls(dir.join("tls/ca.pem"));
    ADMIN_TOKEN.clone_into(&mut member.token);
    member
}

pub(super) async fn wait_for_log(member: &Member, text: &str) {
    eventually(&format!("the log contains {text:?}"), || async { member.log_text().contains(text).then_some(()) })
        .await;
}

/// The resolver is slower than the heartbeat and pre-vote timeouts. Both members are needed for a quorum.
#[tokio::test(flavor = "multi_thread")]
async fn peers_may_resolve_late_and_change_their_ip_address() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/e2e/dns_shim.c");
    let shim = dir.join("dns_shim.so");
    assert!(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&shim).arg(source).status().unwrap().success());
    generate_certificates(&dir.join("tls"), &["--host", "*.peers.test"]);
    let port = free_port();
    let start = |pod: &str, ip: &str| {
        let host = format!("{pod}.peers.test");
        write_secret(&dir.join(&host), ip);
        let members = format!("1=sk-0.peers.test:{port},2=sk-1.peers.test:{port}");
        let listen = format!("{host}:{port}");
        let variables = [
            ("LD_PRELOAD", shim.to_str().unwrap()),
            ("DNS_SHIM_DIR", dir.to_str().unwrap()),
            ("DNS_SHIM_SLOW", "1"),
            ("SLOTKEEPER_MEMBER_ID", &host),
            ("SLOTKEEPER_PEER_LISTEN", &listen),
            ("SLOTKEEPER_INITIAL_MEMBERS", &members),
        ];
        start_member(dir, pod, &variables)
    };
    let first = start("sk-0", "127.0.0.2");
    wait_for_log(&first, "is unreachable").await;
    assert_eq!(first.get("/livez").await.status, 200);
    assert_eq!(first.get("/readyz/read").await.status, 503, "a member that never caught up has no topology");

    for (ip, cluster) in [("127.0.0.3", "before"), ("127.0.0.4", "after")] {
        let second = start("sk-1", ip);
        second.ready().await;
        assert_eq!(second.get("/v1/status").await.expect(200)["member_id"], 2);
        first.post("/v1/clusters", json!({"name": cluster, "driver": "cache"})).await.expect(201);
        // If heartbeats never got a connection, the follower would start an election about once per second.
        let term = || async { first.get("/v1/status").await.expect(200)["term"].as_u64().unwrap() };
        eventually("a term that lasts", || async {
            let before = term().await;
            tokio::time::sleep(std::time::Duration::from_secs(3)).await;
            (term().await == before).then_some(())
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn supplied_token_is_not_logged_and_stays_revoked() {
    let dir = tempfile::tempdir().unwrap();
    generate_certificates(&dir.path().join("tls"), &[]);
    let variables = [("SLOTKEEPER_LOG_FORMAT", "json"), ("SLOTKEEPER_LOG_LEVEL", "debug")];
    let mut member = start_member(dir.path(), "data", &variables);
    member.ready().await;
    member.token = group::token(&member, "alice", "admin").await;
    member.cli_ok(&["token", "revoke", "first", "--yes"]);
    member.terminate();
    let log = member.log_text();
    assert!(log.contains("\"INFO\"") && !log.contains("sk_first"), "{log}");
    assert!(log.lines().all(|line| serde_json::from_str::<Value>(line).is_ok()), "{log}");
    let mut events = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    assert!(events.any(|event| event["span"]["route"] == "/v1/tokens" && event["fields"]["status"] == 201), "{log}");

    member.set_env("SLOTKEEPER_LOG_LEVEL", "warn".to_owned());
    member.start();
    member.ready().await;
    assert!(!member.log_text()[log.len()..].contains("\"INFO\""));
    ADMIN_TOKEN.clone_into(&mut member.token);
    member.get("/v1/whoami").await.expect(401);
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_initial_token_exits_with_code_2() {
    let dir = tempfile::tempdir().unwrap();
    let (other_id, two_words) = (ADMIN_TOKEN.replace("first", "other"), format!("{ADMIN_TOKEN} x"));
    for (index, token) in ["", &ADMIN_TOKEN[..ADMIN_TOKEN.len() - 1], &other_id, &two_words].iter().enumerate() {
        write_secret(&dir.path().join("admin.token"), token);
        let mut member = start_member(dir.path(), &index.to_string(), &[]);
        assert_eq!(wait_for_exit(&mut member).await, 2);
        let log = member.log_text();
        assert!(log.contains("admin.token: expected sk_first_") && !log.contains("0123456789"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_new_member_needs_the_initial_token_file() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    let mut member = start_member(dir.path(), "data", &[]);
    member.ready().await;
    member.terminate();
    std::fs::remove_file(dir.path().join("admin.token")).unwrap();
    member.start();
    member.ready().await;
    member.terminate();

    std::fs::remove_dir_all(dir.path().join("data")).unwrap();
    member.start();
    assert_eq!(wait_for_exit(&mut member).await, 2);
    assert!(member.log_text().contains("admin.token: No such file"));
}

#[tokio::test(flavor = "multi_thread")]
async fn token_file_deleted_before_the_group_forms_does_not_generate_a_token() {
    let dir = tempfile::tempdir().unwrap();
    let tls = dir.path().join("tls");
    generate_certificates(&tls, &[]);
    let peers = [(); 2].map(|()| format!("127.0.0.1:{}", free_port()));
    let list = format!("1={},2={}", peers[0], peers[1]);
    let mut members = Vec::new();
    for (id, peer) in ["1", "2"].into_iter().zip(&peers) {
        let variables =
            [("SLOTKEEPER_MEMBER_ID", id), ("SLOTKEEPER_PEER_LISTEN", peer), ("SLOTKEEPER_INITIAL_MEMBERS", &list)];
        let mut member = start_member(dir.path(), id, &variables);
        wait_for_log(&member, "serving").await;
        member.terminate();
        members.push(member);
    }
    std::fs::remove_file(dir.path().join("admin.token")).unwrap();
    members.iter_mut().for_each(Member::start);
    for member in &members {
        wait_for_log(member, "restore the initial admin token file").await;
    }
    members.iter_mut().for_each(Member::kill_9);
    write_secret(&dir.path().join("admin.token"), ADMIN_TOKEN);
    members.iter_mut().for_each(Member::start);
    for member in &members {
        member.ready().await;
        assert!(!member.log_text().contains("sk_first"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_group_has_no_cluster_and_commands_use_the_only_one() {
    async fn list_clusters(member: &Member) -> Value {
        let list = || async { member.request(reqwest::Method::GET, "/v1/clusters", None).await.ok() };
        eventually("the clusters", || async { list().await?.body.get("items").cloned() }).await
    }
    let assert_fails = |member: &Member, args: &[&str], code, advice: &str| {
        let output = member.cli(args);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.code() == Some(code) && error.contains(advice), "{args:?}: {error}");
    };
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    let mut member = Member::serve_with(dir.path(), "data", &["--admin-token-file", file.to_str().unwrap()]);
    let read = || async { std::fs::read_to_string(&file).ok().filter(|text| !text.is_empty()) };
    let admin = eventually("the admin token", read).await.trim().to_owned();
    member.token.clone_from(&admin);
    list_clusters(&member).await;
    // A restart must not take the group for a new one.
    member.kill_9();
    member.start();
    assert_eq!(list_clusters(&member).await, json!([]));
    member.cli_ok(&["status"]);
    for args in [&["check"][..], &["cluster", "adopt", "--seed", "a:1"], &["apply", "--add", "a:1", "--yes"]] {
        assert_fails(&member, args, 5, "cluster create NAME");
    }

    member.cli_ok(&["cluster", "create", "east", "--driver", "cache", "--probe", "off"]);
    let nodes = format!("{} a:1@2 myself,master - 0 0 1 connected 0-16383\n", "a".repeat(40));
    member.post("/v1/clusters/east/adopt", nodes.into()).await.expect(200);
    assert!(member.cli_ok(&["plan", "create", "--add", "b:1"]).contains("--cluster east plan approve"));
    for args in [["node", "list"], ["shard", "list"], ["plan", "list"], ["topology", "show"], ["cluster", "export"]] {
        member.cli_ok(&args);
    }
    assert_fails(&member, &["node", "list", "--cluster", "default"], 5, "default");

    member.cli_ok(&["cluster", "create", "west", "--driver", "cache"]);
    assert_fails(&member, &["node", "list"], 2, "(east, west); select one with --cluster");
    member.cli_ok(&["cluster", "show", "west"]);
    member.cli_ok(&["rollout", "pause", "--all"]);
    for role in ["viewer", "client"] {
        let created = cli_json(&member, &["token", "create", role, "--role", role, "--clusters", "east"]);
        created["secret"].as_str().unwrap().clone_into(&mut member.token);
        assert!(member.cli_ok(&["topology", "show"]).contains("a:1"));
        member.token.clone_from(&admin);
    }

    member.cli_ok(&["cluster", "create", "default", "--driver", "cache"]);
    assert_eq!(cli_json(&member, &["cluster", "show"])["name"], "default");
}

/// Waits until `file` has a token that `member` accepts, and asserts that only this file reveals it.
async fn assert_token_is_private(member: &mut Member, file: &Path) {
    wait_for_log(member, &format!("first admin token of the new group to {}", file.display())).await;
    std::fs::read_to_string(file).unwrap().trim().clone_into(&mut member.token);
    eventually("the token works", || async { (member.get("/v1/tokens").await.status == 200).then_some(()) }).await;
    assert_eq!(std::fs::metadata(file).unwrap().permissions().mode() & 0o777, 0o600);
    let log = member.log_text();
    assert!(!log.contains("sk_first") && !log.contains(member.token.rsplit('_').next().unwrap()), "{log}");
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_token_goes_to_a_private_file_and_not_to_the_log() {
    let dir = tempfile::tempdir().unwrap();
    for level in ["error", "debug"] {
        let mut member = Member::serve_with(dir.path(), level, &["--log-level", level]);
        assert_token_is_private(&mut member, &dir.path().join(level).join("admin.token")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn group_waits_until_its_token_file_can_be_written() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("admin.token");
    // A directory in place of the temporary file stops even root.
    let obstacle = dir.path().join("admin.new");
    std::fs::create_dir(&obstacle).unwrap();
    let mut member = Member::serve_with(dir.path(), "data", &["--admin-token-file", file.to_str().unwrap()]);
    wait_for_log(&member, "cannot write the first admin token").await;
    std::fs::remove_dir(obstacle).unwrap();
    assert_token_is_private(&mut member, &file).await;
}
