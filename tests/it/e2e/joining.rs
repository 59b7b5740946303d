//! Interruptions while a member joins a group.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::membership::{list_members, prepare_joiner};
use super::*;
use crate::support::harness::{TIMEOUT, free_port};

/// Writes the member's join token file.
fn write_join_token(joining: &Member, token: &str) {
    let path = joining.argument("--join-token-file");
    std::fs::write(&path, token).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

/// Simulates a crash after the database file was created but before the store identity was written.
#[tokio::test(flavor = "multi_thread")]
async fn join_succeeds_after_an_interrupted_first_start() {
    let temp_dir = tempfile::tempdir().unwrap();
    let token_file = temp_dir.path().join("admin.token");
    let peer = format!("127.0.0.1:{}", free_port());
    let args = ["--peer-listen", &peer, "--admin-token-file", token_file.to_str().unwrap()];
    let mut first = Member::serve_with(temp_dir.path(), "m1", &args);
    let token = eventually("the first admin token", || async {
        std::fs::read_to_string(&token_file).ok().filter(|token| token.ends_with('\n'))
    })
    .await;
    token.trim().clone_into(&mut first.token);
    first.ready().await;

    let (mut joining, peer) = prepare_joiner(temp_dir.path(), "m2", &first.url, &first.token, free_port());
    let added = first.post("/v1/members", json!({"peer_address": peer})).await.expect(201);
    write_join_token(&joining, added["token"].as_str().unwrap());
    std::fs::create_dir_all(joining.data_dir()).unwrap();
    std::fs::write(joining.data_dir().join("slotkeeper.db"), "").unwrap();
    joining.start();
    // If the member had bootstrapped its own group, it would reject the admin token.
    joining.ready().await;
    let members = [(1, "voter".to_owned(), true), (2, "learner".to_owned(), false)];
    assert_eq!(list_members(&first).await, members);
}

#[tokio::test(flavor = "multi_thread")]
async fn sigterm_stops_a_member_that_is_waiting_to_join() {
    let temp_dir = tempfile::tempdir().unwrap();
    // This listener accepts connections but never responds.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let join_url = format!("http://{}", listener.local_addr().unwrap());
    let (mut joining, _) = prepare_joiner(temp_dir.path(), "m1", &join_url, "", free_port());
    write_join_token(&joining, "sk_join_secret");
    joining.start();
    let (_connection, _) = timeout(TIMEOUT, listener.accept()).await.expect("no join request arrived").unwrap();
    let status = joining.terminate();
    assert!(status.success(), "{status}: {}", joining.log_text());
}
