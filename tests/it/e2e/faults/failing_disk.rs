//! Failed syncs, a full disk and corruption on one of three members, under client load.

use super::*;
use crate::e2e::end_of;
use crate::e2e::faults::registers::Registers;
use crate::e2e::faults::slow_disks::on_disks;
use crate::e2e::membership::{add_voter, joiner};

/// A cluster name that appears only in the log and audit rows of the store.
const WRITTEN: &str = "written-and-damaged";

/// Waits for the member to exit with a storage error, and asserts that it logged `reason`.
async fn gives_up(trial: &mut Trial, index: usize, why: &str) {
    let member = &mut trial.group.members[index];
    assert_eq!(end_of(member).await, 10, "{}", member.log_text());
    let log = member.log_text();
    assert!(log.contains(why), "{why}: {log}");
    trial.note(format!("member {} exited: {why}", index + 1));
}

/// Stops the member and changes one byte of a row in its database.
async fn damage(trial: &mut Trial, index: usize) {
    let member = &mut trial.group.members[index];
    member.post("/v1/clusters", json!({"name": WRITTEN, "driver": "flip"})).await.expect(201);
    assert!(member.terminate().success(), "{}", member.log_text());
    let database = member.data_dir().join("slotkeeper.db");
    let mut bytes = std::fs::read(&database).unwrap();
    let at = bytes.windows(WRITTEN.len()).position(|text| text == WRITTEN.as_bytes()).expect("a row with the name");
    bytes[at] ^= 1;
    std::fs::write(&database, bytes).unwrap();
    trial.note(format!("corrupted byte {at} in the database of member {}", index + 1));
}

/// Follows the documented procedure: removes the member, then adds one with a new ID and an empty data directory.
async fn replace(trial: &mut Trial, index: usize) {
    let asked = trial.member((index + 1) % 3);
    asked.cli_ok(&["member", "remove", &(index + 1).to_string(), "--yes"]);
    let address = trial.member(index).argument("--peer-listen");
    let port = address.rsplit(':').next().unwrap().parse().unwrap();
    let (mut new, peer) = joiner(trial.folder.path(), "replacement", &asked.url, &asked.token, port);
    let number = add_voter(asked, &mut new, &peer).await;
    trial.note(format!("member {} is replaced by member {number}", index + 1));
    trial.group.members[index] = new;
}

#[tokio::test(flavor = "multi_thread")]
async fn whatever_one_disk_does_the_clients_see_one_history() {
    let disks = tempfile::tempdir().unwrap();
    let mut trial = on_disks(&disks).await;
    let registers = Registers::start(&trial, 3).await;
    registers.go_on(&trial, 10).await;

    // Pick the leader, so that the first fault also forces an election.
    let (struck, _) = trial.leader().await;
    let disk = disks.path().join((struck + 1).to_string());
    for (fault, why) in [("eio", "disk I/O error"), ("full", "database or disk is full")] {
        trial.note(format!("disk fault on member {}: {fault}", struck + 1));
        std::fs::write(&disk, fault).unwrap();
        gives_up(&mut trial, struck, &format!("failed to write to the store: {why}")).await;
        registers.go_on(&trial, 10).await;
        std::fs::write(&disk, "").unwrap();
        trial.restart(struck);
        trial.member(struck).ready().await;
    }

    damage(&mut trial, struck).await;
    trial.restart(struck);
    gives_up(&mut trial, struck, "slotkeeper.db, raft_").await;
    registers.go_on(&trial, 10).await;
    replace(&mut trial, struck).await;
    trial.member(struck).ready().await;

    for index in 0..3 {
        trial.note(format!("restart {}", index + 1));
        let status = trial.group.members[index].terminate();
        assert!(status.success(), "{status}");
        registers.go_on(&trial, 5).await;
        trial.restart(index);
        trial.member(index).ready().await;
    }
    registers.finish(&trial).await;
}
