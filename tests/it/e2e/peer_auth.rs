//! The peer port must not grant access without the peer secret.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::json;
use slotkeeper::state::BASE_VERSION;
use slotkeeper_test_support::http_client;

use crate::support::harness::{BINARY, Group, Member, free_port};

const PEER_ROUTES: &[&str] = &[
    "append",
    "applied",
    "change-group",
    "clock",
    "leader-call",
    "hello",
    "identity",
    "members",
    "pre-vote",
    "read-index",
    "snapshot",
    "submit",
    "transfer-leader",
    "vote",
];

/// Runs `serve` in `dir` until it exits or initializes its data directory. Returns the exit code (`None` if it was
/// still running) and stderr.
fn try_serve(dir: &Path, args: &[&str]) -> (Option<i32>, String) {
    let mut child = Command::new(BINARY)
        .args(["serve", "--data-dir", "data", "--listen", "127.0.0.1:0"])
        .args(args)
        .current_dir(dir)
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let deadline = Instant::now() + Duration::from_secs(60);
    while child.try_wait().unwrap().is_none() && !is_initialized(dir) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(20));
    }
    child.kill().unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

fn is_initialized(dir: &Path) -> bool {
    dir.join("data/slotkeeper.member").exists()
}

#[test]
fn peer_listener_without_secret_exits_with_code_2() {
    let dir = tempfile::tempdir().unwrap();
    let peer = format!("127.0.0.1:{}", free_port());
    let members = format!("1={peer}");
    std::fs::write(dir.path().join("config.toml"), format!("peer_listen = {peer:?}")).unwrap();
    for args in [
        &["--peer-listen", &peer][..],
        &["--peer-listen", &peer, "--allow-plaintext"],
        &["--peer-listen", &peer, "--member-id", "1", "--initial-members", &members],
        &["--peer-listen", &peer, "--join", "http://127.0.0.1:9", "--join-token-file", "join.token"],
        &["--config", "config.toml"],
    ] {
        let (code, stderr) = try_serve(dir.path(), args);
        assert!(code == Some(2) && stderr.contains("--peer-secret-file"), "{args:?}: {code:?} {stderr}");
        assert!(!dir.path().join("data").exists(), "{args:?} created the data directory");
    }
}

#[test]
fn printed_command_creates_a_usable_secret() {
    let dir = tempfile::tempdir().unwrap();
    let peer = format!("127.0.0.1:{}", free_port());
    let (code, stderr) = try_serve(dir.path(), &["--peer-listen", &peer]);
    assert_eq!(code, Some(2), "{stderr}");
    let command = stderr.lines().last().unwrap();
    assert!(Command::new("sh").args(["-c", command]).current_dir(&dir).status().unwrap().success());
    let (code, stderr) = try_serve(dir.path(), &["--peer-listen", &peer, "--peer-secret-file", "peer.secret"]);
    assert!(code.is_none() && is_initialized(dir.path()), "{stderr}");
}

#[test]
fn insecure_dev_and_single_member_need_no_secret() {
    let peer = format!("127.0.0.1:{}", free_port());
    for args in [&["--insecure-dev", "--peer-listen", &peer][..], &[]] {
        let dir = tempfile::tempdir().unwrap();
        let (code, stderr) = try_serve(dir.path(), args);
        assert!(code.is_none() && is_initialized(dir.path()), "{args:?}: {stderr}");
    }
}

#[tokio::test]
async fn single_member_has_no_peer_routes_and_explains_member_add() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::serve(&dir.path().join("data"), &[], Vec::new());
    member.ready().await;
    for route in PEER_ROUTES {
        member.post(&format!("/raft/v{BASE_VERSION}/1/{route}"), json!({})).await.expect(404);
    }
    let problem = member.post("/v1/members", json!({"peer_address": "127.0.0.1:9"})).await.expect(409).to_string();
    assert!(problem.contains("peer_listen") && problem.contains("peer_secret_file"), "{problem}");
}

/// The attacker knows the group ID, as every viewer does. The forged incarnation would produce a 409, which carries
/// the member's identity headers, if it were checked before the secret.
#[tokio::test]
async fn peer_routes_reject_a_wrong_secret_and_leak_no_identity() {
    let dir = tempfile::tempdir().unwrap();
    let group = Group::start(dir.path(), [0, 1, 2]).await;
    let status = group.members[0].get("/v1/status").await.expect(200);
    let client = http_client().build().unwrap();
    for (id, member) in (1..).zip(&group.members) {
        for route in PEER_ROUTES.iter().chain(&["no-such-route"]) {
            for signature in [None, Some(String::new()), Some("0".repeat(64))] {
                let mut request = client
                    .post(format!("http://{}/raft/v{BASE_VERSION}/{id}/{route}", member.argument("--peer-listen")))
                    .header("x-slotkeeper-group", status["group_id"].as_str().unwrap())
                    .header("x-slotkeeper-member", id % 3 + 1)
                    .header("x-slotkeeper-incarnation", "forged");
                if let Some(signature) = signature {
                    request = request.header("x-slotkeeper-signature", signature);
                }
                let response = request.send().await.unwrap();
                assert_eq!(response.status(), 403, "{route}");
                let headers = response.headers();
                assert!(!headers.keys().any(|name| name.as_str().starts_with("x-slotkeeper-")), "{route}: {headers:?}");
                assert!(response.text().await.unwrap().contains("--peer-secret-file"), "{route}");
            }
        }
    }
}
