//! Interruptions while a member joins a group.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use serde_json::json;
use tokio::net::TcpListener;
use tokio::time::timeout;

use super::membership::{joiner, listed};
use super::*;
use crate::harness::{PATIENCE, free_port};

/// Writes the member's join token file.
fn give_token(joining: &Member, token: &str) {
    let path = joining.argument("--join-token-file");
    std::fs::write(&path, token).unwrap();
    std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
}

/// Simulates a crash after the database file was created but before the store identity was written.
#[tokio::test(flavor = "multi_thread")]
async fn a_joiner_that_was_cut_off_in_its_first_start_joins_at_the_next() {
    let folder = tempfile::tempdir().unwrap();
    let token_file = folder.path().join("admin.token");
    let peer = format!("127.0.0.1:{}", free_port());
    let args = ["--peer-listen", &peer, "--admin-token-file", token_file.to_str().unwrap()];
    let mut first = Member::serve_with(folder.path(), "m1", &args);
    let token = eventually("the first admin token", || async {
        std::fs::read_to_string(&token_file).ok().filter(|token| token.ends_with('\n'))
    })
    .await;
    token.trim().clone_into(&mut first.token);
    first.ready().await;

    let (mut joining, peer) = joiner(folder.path(), "m2", &first.url, &first.token, free_port());
    let added = first.post("/v1/members", json!({"peer_address": peer})).await.expect(201);
    give_token(&joining, added["token"].as_str().unwrap());
    std::fs::create_dir_all(joining.data_dir()).unwrap();
    std::fs::write(joining.data_dir().join("slotkeeper.db"), "").unwrap();
    joining.start();
    // If the member had bootstrapped its own group, it would reject the admin token.
    joining.ready().await;
    let members = [(1, "voter".to_owned(), true), (2, "learner".to_owned(), false)];
    assert_eq!(listed(&first).await, members);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_process_that_waits_to_be_taken_in_ends_when_it_is_told_to() {
    let folder = tempfile::tempdir().unwrap();
    // This listener accepts connections but never responds.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let through = format!("http://{}", silent.local_addr().unwrap());
    let (mut joining, _) = joiner(folder.path(), "m1", &through, "", free_port());
    give_token(&joining, "sk_join_secret");
    joining.start();
    let (_asked, _) = timeout(PATIENCE, silent.accept()).await.expect("no join request arrived").unwrap();
    let status = joining.terminate();
    assert!(status.success(), "{status}: {}", joining.log_text());
}
