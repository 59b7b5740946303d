//! Failed syncs, a full disk and corruption on one of three members, under client load.

use super::*;
use crate::e2e::faults::registers::Registers;
use crate::e2e::faults::slow_disks::start_with_disk_shim;
use crate::e2e::membership::{add_voter, prepare_joiner};
use crate::e2e::wait_for_exit;

/// A cluster name that appears only in the log and audit rows of the store.
const MARKER: &str = "written-and-damaged";

/// Waits for the member to exit with a storage error, and asserts that it logged `reason`.
async fn assert_storage_exit(testbed: &mut Testbed, index: usize, reason: &str) {
    let member = &mut testbed.group.members[index];
    assert_eq!(wait_for_exit(member).await, 10, "{}", member.log_text());
    let log = member.log_text();
    assert!(log.contains(reason), "{reason}: {log}");
    testbed.note(format!("member {} exited: {reason}", index + 1));
}

/// Stops the member and changes one byte of a row in its database.
async fn corrupt_database(testbed: &mut Testbed, index: usize) {
    let member = &mut testbed.group.members[index];
    member.post("/v1/clusters", json!({"name": MARKER, "driver": "cache"})).await.expect(201);
    assert!(member.terminate().success(), "{}", member.log_text());
    let database = member.data_dir().join("slotkeeper.db");
    let mut bytes = std::fs::read(&database).unwrap();
    let offset = bytes.windows(MARKER.len()).position(|text| text == MARKER.as_bytes()).expect("a row with the name");
    bytes[offset] ^= 1;
    std::fs::write(&database, bytes).unwrap();
    testbed.note(format!("corrupted byte {offset} in the database of member {}", index + 1));
}

/// Follows the documented procedure: removes the member, then adds one with a new ID and an empty data directory.
async fn replace(testbed: &mut Testbed, index: usize) {
    let member = testbed.member((index + 1) % 3);
    member.cli_ok(&["member", "remove", &(index + 1).to_string(), "--yes"]);
    let address = testbed.member(index).argument("--peer-listen");
    let port = address.rsplit(':').next().unwrap().parse().unwrap();
    let (mut new, peer) = prepare_joiner(testbed.temp_dir.path(), "replacement", &member.url, &member.token, port);
    let id = add_voter(member, &mut new, &peer).await;
    testbed.note(format!("member {} is replaced by member {id}", index + 1));
    testbed.group.members[index] = new;
}

#[tokio::test(flavor = "multi_thread")]
async fn history_is_linearizable_with_one_failing_disk() {
    let disks = tempfile::tempdir().unwrap();
    let mut testbed = start_with_disk_shim(&disks).await;
    let registers = Registers::start(&testbed, 3).await;
    registers.wait_for_writes(&testbed, 10).await;

    // Pick the leader, so that the first fault also forces an election.
    let (victim, _) = testbed.leader().await;
    let disk = disks.path().join((victim + 1).to_string());
    for (fault, reason) in [("eio", "disk I/O error"), ("full", "database or disk is full")] {
        testbed.note(format!("disk fault on member {}: {fault}", victim + 1));
        std::fs::write(&disk, fault).unwrap();
        assert_storage_exit(&mut testbed, victim, &format!("failed to write to the store: {reason}")).await;
        registers.wait_for_writes(&testbed, 10).await;
        std::fs::write(&disk, "").unwrap();
        testbed.restart(victim);
        testbed.member(victim).ready().await;
    }

    corrupt_database(&mut testbed, victim).await;
    testbed.restart(victim);
    assert_storage_exit(&mut testbed, victim, "slotkeeper.db, raft_").await;
    registers.wait_for_writes(&testbed, 10).await;
    replace(&mut testbed, victim).await;
    testbed.member(victim).ready().await;

    for index in 0..3 {
        testbed.note(format!("restart {}", index + 1));
        let status = testbed.group.members[index].terminate();
        assert!(status.success(), "{status}");
        registers.wait_for_writes(&testbed, 5).await;
        testbed.restart(index);
        testbed.member(index).ready().await;
    }
    registers.finish(&testbed).await;
}

/// Nobody writes to the group, so the member must find out by itself.
#[tokio::test(flavor = "multi_thread")]
async fn idle_member_exits_when_its_disk_has_stopped() {
    let disks = tempfile::tempdir().unwrap();
    let mut testbed = start_with_disk_shim(&disks).await;
    let (leader, _) = testbed.leader().await;
    let follower = (leader + 1) % 3;
    std::fs::write(disks.path().join((follower + 1).to_string()), "hang").unwrap();
    assert_storage_exit(&mut testbed, follower, "failed to write to the store").await;

    std::fs::write(disks.path().join((follower + 1).to_string()), "").unwrap();
    testbed.restart(follower);
    testbed.wait_for_convergence().await;
}
