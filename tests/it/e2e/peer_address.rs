//! Changing a member's peer address.

use super::membership::list_members;
use super::*;
use crate::support::harness::{Group, free_port};

#[tokio::test(flavor = "multi_thread")]
async fn member_rejoins_after_its_peer_address_is_updated() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let (moved, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let id = (moved + 1).to_string();
    let address = format!("127.0.0.1:{}", free_port());
    let update = ["member", "set", &id, "--advertise-peer-address", &address, "--reason", "another rack"];

    // The update is rejected until the member listens on the new address.
    let rejected = group.members[other].cli(&update);
    let stderr = String::from_utf8_lossy(&rejected.stderr).into_owned();
    assert!(
        rejected.status.code() == Some(3) && stderr.contains(&format!("cannot verify member {id} at {address}")),
        "{stderr}"
    );
    assert!(group.members[moved].terminate().success());
    group.members[moved].set_argument("--peer-listen", &address);
    group.members[moved].start();
    assert_eq!(
        group.members[other].cli(&["member", "set", "9", "--advertise-peer-address", &address]).status.code(),
        Some(5)
    );
    eventually("the update succeeds", || async { group.members[other].cli(&update).status.success().then_some(()) })
        .await;
    group.members[moved].ready().await;
    let peers = group.members[moved].get("/v1/members").await.expect(200);
    assert_eq!(peers["items"][moved]["peer_address"], address.as_str(), "{peers}");

    // With the third member down, a write commits only if the existing leader uses the new address.
    group.members[other].kill_9();
    group.members[leader].post("/v1/clusters", json!({"name": "after", "driver": "cache"})).await.expect(201);
    assert_eq!(group.leader().await, leader);
    // The third member uses the new address after a restart, and the moved member can become leader.
    group.members[other].start();
    group.members[other].ready().await;
    group.members[other].cli_ok(&["member", "transfer", &id]);
    assert_eq!(group.leader().await, moved);
    group.members[leader].kill_9();
    group.members[other].post("/v1/clusters", json!({"name": "last", "driver": "cache"})).await.expect(201);
    assert_eq!(list_members(&group.members[other]).await.len(), 3);

    group.members[other].cli_ok(&update);
    let audit = verify_audit_log(&group.members[other]).await;
    let updates: Vec<&Value> = audit.iter().filter(|record| record["action"] == "member.update").collect();
    assert_eq!(updates.len(), 1, "a no-op update must not be audited: {updates:?}");
    assert_eq!((&updates[0]["subject"], &updates[0]["reason"]), (&json!(id), &json!("another rack")));
}
