//! A member whose build applies a command differently.

use std::os::unix::fs::PermissionsExt as _;

use super::monitoring::{accept_until, webhook_env};
use super::*;
use crate::support::harness::{BINARY, Group, GroupConfig};
use crate::support::mock_server::MockServer;

const EXIT_REFUSED: i32 = 11;

/// Writes a copy of the binary in which one word of an audit record differs. It stands for any changed rule.
fn write_changed_binary(path: &std::path::Path) {
    let word = b"cluster.configure";
    let mut program = std::fs::read(BINARY).unwrap();
    let offsets: Vec<usize> = memchr::memmem::find_iter(&program, word).collect();
    assert!(!offsets.is_empty());
    for offset in offsets {
        program[offset + word.len() - 1] = b'x';
    }
    std::fs::write(path, program).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o755)).unwrap();
}

/// The member that differs is the leader, so it must find fault with itself.
#[tokio::test(flavor = "multi_thread")]
async fn member_in_the_minority_is_named_and_stops_for_good() {
    let (dir, mut receiver) = (tempfile::tempdir().unwrap(), MockServer::start().await);
    let config = GroupConfig { env: webhook_env(dir.path(), &receiver.address), ..GroupConfig::direct(3) };
    let mut group = Group::start_with(dir.path(), &[0, 1, 2], &config).await;
    let [changed, other, _] = &mut group.members[..] else { unreachable!() };
    assert!(changed.terminate().success());
    changed.binary = dir.path().join("changed");
    write_changed_binary(&changed.binary);
    changed.start();
    changed.ready().await;
    other.post("/v1/members/1/transfer-leadership", json!({})).await.expect(200);
    other.skip_reviews().await;

    let (_, message) = accept_until(&mut receiver, "member.diverged").await.pop().unwrap();
    assert_eq!((&message["data"]["member"], &message["data"]["stopped"]), (&json!(1), &json!(true)));
    assert_eq!(wait_for_exit(changed).await, EXIT_REFUSED);
    changed.start();
    assert_eq!(wait_for_exit(changed).await, EXIT_REFUSED);
    let mut force = std::process::Command::new(BINARY);
    force.args(["force-new-group", "--reason=test", "--confirm-data-loss", "--data-dir"]).arg(changed.data_dir());
    assert_eq!(force.output().unwrap().status.code(), Some(EXIT_REFUSED));

    let series = |id: u8| format!("slotkeeper_raft_member_diverged{{member=\"{id}\"}} ");
    let metrics = other.get("/metrics").await.expect(200);
    assert!(metrics.as_str().unwrap().contains(&(series(1) + "1\n")), "{metrics}");
    assert!(metrics.as_str().unwrap().contains(&(series(2) + "0\n")), "{metrics}");
    let status = other.get("/v1/status").await.expect(200);
    assert!(status["warnings"].to_string().contains(&changed.argument("--peer-listen")), "{status}");

    other.cli_ok(&["member", "remove", "1", "--yes"]);
    eventually("the warning has ended", || async {
        let status = other.get("/v1/status").await.expect(200);
        status["warnings"].as_array().is_none_or(Vec::is_empty).then_some(())
    })
    .await;
}
