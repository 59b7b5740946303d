//! One of three members has a disk on which everything goes wrong, while clients write and read: syncs fail, there is no
//! space, a byte changes. The library that makes it fail is that of `e2e::disk`.

use super::*;
use crate::e2e::end_of;
use crate::e2e::faults::registers::Registers;
use crate::e2e::faults::slow_disks::on_disks;
use crate::e2e::membership::{add_voter, joiner};

/// A name that stands in the log and in the audit, and in no other row of the store.
const WRITTEN: &str = "written-and-damaged";

/// The member ends by itself with the exit code of a store that is of no use as it is, and says this.
async fn gives_up(trial: &mut Trial, index: usize, why: &str) {
    let member = &mut trial.group.members[index];
    assert_eq!(end_of(member).await, 10, "{}", member.log_text());
    let log = member.log_text();
    assert!(log.contains(why), "{why}: {log}");
    trial.note(format!("member {} has ended: {why}", index + 1));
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
    trial.note(format!("byte {at} of the database of {} is another one", index + 1));
}

/// As `docs/operations.md` says: the member goes with its number, and a new one with an empty directory takes its place.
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

    // The leader at first, so that it is also replaced.
    let (struck, _) = trial.leader().await;
    let disk = disks.path().join((struck + 1).to_string());
    for (fault, why) in [("eio", "disk I/O error"), ("full", "database or disk is full")] {
        trial.note(format!("the disk of {}: {fault}", struck + 1));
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
