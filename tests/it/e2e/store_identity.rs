//! Copied, outdated, emptied and truncated stores must be rejected without disrupting healthy members.

use serde_json::json;

use super::group::copy_dir;
use super::*;
use crate::support::harness::{Group, free_port};
use crate::support::network::{Network, RecordedRequest};

/// Corrupts a store, given the paths of its database and WAL.
type Damage = fn(&std::path::Path, &std::path::Path);

async fn create(member: &Member, name: &str) {
    member.post("/v1/clusters", json!({"name": name, "driver": "cache"})).await.expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_store_is_rejected_and_the_original_continues() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let copy_path = temp_dir.path().join("copy");
    copy_dir(&group.members[follower].data_dir(), &copy_path);
    let list = group.members[follower].argument("--initial-members");
    let (peer, id) = (format!("127.0.0.1:{}", free_port()), (follower + 1).to_string());
    let args = ["--peer-listen", &peer, "--member-id", &id, "--initial-members", &list];
    let mut copy = Member::serve_with(temp_dir.path(), "copy", &args);
    assert_eq!(wait_for_exit(&mut copy).await, 10, "{}", copy.log_text());
    assert!(copy.log_text().contains("outdated or copied data directory"), "{}", copy.log_text());
    // The rejection is persisted, so the next start fails without contacting peers.
    copy.start();
    assert_eq!(wait_for_exit(&mut copy).await, 11);
    assert!(copy.log_text().contains("can no longer be used"), "{}", copy.log_text());

    for member in &group.members {
        create(member, &format!("by-{}", member.url.rsplit(':').next().unwrap())).await;
    }
    for member in &mut group.members {
        assert_eq!(member.exit_code(), None);
    }
}

/// The member does not restart between the copy and the rollback, so only its acknowledged log index reveals it.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_store_is_rejected_by_the_same_leader() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut group = Group::start(temp_dir.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let (dir, old) = (group.members[follower].data_dir(), temp_dir.path().join("old"));
    group.members[follower].signal("STOP");
    copy_dir(&dir, &old);
    group.members[follower].signal("CONT");
    for number in 0..5 {
        create(&group.members[follower], &format!("c{number}")).await;
    }
    assert_eq!(group.leader().await, leader, "this scenario requires a stable leader");
    group.members[follower].kill_9();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(&old, &dir);
    group.members[follower].start();
    assert_eq!(wait_for_exit(&mut group.members[follower]).await, 10, "{}", group.members[follower].log_text());
    assert!(group.members[follower].log_text().contains("rejected this member"));
    for index in [leader, (leader + 2) % 3] {
        assert_eq!(group.members[index].exit_code(), None, "healthy members must keep running");
        create(&group.members[index], &format!("after-{index}")).await;
    }
    let text = group.members[leader].log_text();
    assert!(!text.contains("panicked"), "{text}");
}

/// Returns whether `from` has reported to `to` that its log is committed and durable up to `index`.
fn has_sent_watermark(network: &Network, from: usize, to: usize, index: u64) -> bool {
    let between = |request: &&RecordedRequest| request.from == from && request.to == to;
    network.recorded().iter().filter(between).any(|request| {
        let head = String::from_utf8_lossy(&request.bytes).to_ascii_lowercase();
        let watermark = head.lines().find_map(|line| line.strip_prefix("x-slotkeeper-watermark: ")?.split_once('/'));
        watermark.is_some_and(|(_, durable)| durable.parse::<u64>().unwrap() >= index)
    })
}

/// Neither the leader's replication state nor the boot history reveals this rollback. Only the watermark does.
#[tokio::test(flavor = "multi_thread")]
async fn rolled_back_store_is_rejected_after_a_leader_change() {
    let temp_dir = tempfile::tempdir().unwrap();
    let network = Network::start(3).await;
    let mut group = Group::start_with(temp_dir.path(), &[0, 1, 2], network.config()).await;
    let leader = group.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (dir, old) = (group.members[follower].data_dir(), temp_dir.path().join("old"));
    group.members[follower].signal("STOP");
    copy_dir(&dir, &old);
    group.members[follower].signal("CONT");
    for number in 0..5 {
        create(&group.members[follower], &format!("c{number}")).await;
    }
    let applied = group.members[follower].get("/v1/status").await.expect(200)["applied"].as_u64().unwrap();
    network.record();
    eventually("both peers receive the watermark", || async {
        [leader, other].iter().all(|&to| has_sent_watermark(&network, follower, to, applied)).then_some(())
    })
    .await;
    group.members[follower].kill_9();
    group.members[leader].kill_9();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(&old, &dir);
    // After the leader restarts, no member has an acknowledgement from the follower in the current term.
    group.members[leader].start();
    group.members[follower].start();
    assert_eq!(wait_for_exit(&mut group.members[follower]).await, 10, "{}", group.members[follower].log_text());
    assert!(group.members[follower].log_text().contains("outdated or copied data directory"));
    for index in [leader, other] {
        // The other member can have rejected the follower before the leader listens again.
        group.members[index].ready().await;
        create(&group.members[index], &format!("after-{index}")).await;
        assert_eq!(group.members[index].exit_code(), None, "healthy members must keep running");
        for number in 0..5 {
            group.members[index].get(&format!("/v1/clusters/c{number}")).await.expect(200);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_store_is_not_treated_as_new() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    create(&member, "kept").await;
    // Before the first checkpoint, almost all data is in the WAL.
    member.kill_9();
    let (database, wal) = (member.data_dir().join("slotkeeper.db"), member.data_dir().join("slotkeeper.db-wal"));
    let intact = (std::fs::read(&database).unwrap(), std::fs::read(&wal).unwrap());
    assert!(intact.1.len() > intact.0.len(), "{} {}", intact.0.len(), intact.1.len());
    let damages: [(&str, Damage); 3] = [
        ("WAL removed", |_, wal| std::fs::remove_file(wal).unwrap()),
        ("database emptied", |database, wal| {
            std::fs::write(database, "").unwrap();
            std::fs::remove_file(wal).unwrap();
        }),
        ("database removed", |database, wal| {
            std::fs::remove_file(database).unwrap();
            std::fs::remove_file(wal).unwrap();
        }),
    ];
    for (scenario, damage) in damages {
        damage(&database, &wal);
        member.start();
        assert_eq!(wait_for_exit(&mut member).await, 10, "{scenario}: {}", member.log_text());
        let text = member.log_text();
        let last = text.lines().last().unwrap_or_default();
        assert!(last.contains("slotkeeper.db") && last.contains("slotkeeper.member"), "{scenario}: {last}");
        for (path, bytes) in [(&database, &intact.0), (&wal, &intact.1)] {
            std::fs::write(path, bytes).unwrap();
        }
        drop(std::fs::remove_file(member.data_dir().join("slotkeeper.db-shm")));
    }
    member.start();
    member.ready().await;
    assert_eq!(member.get("/v1/clusters/kept").await.status, 200, "the intact store must be usable");
}

/// After a checkpoint, the database without its WAL looks like a valid but slightly older store.
#[tokio::test(flavor = "multi_thread")]
async fn missing_wal_is_detected_after_a_checkpoint() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    let (database, wal) = (member.data_dir().join("slotkeeper.db"), member.data_dir().join("slotkeeper.db-wal"));
    let initial_size = std::fs::metadata(&database).unwrap().len();
    let mut written = 0;
    while std::fs::metadata(&database).unwrap().len() <= initial_size {
        super::group::token(&member, &format!("t-{written}"), "viewer").await;
        written += 1;
        assert!(written < 1000, "no checkpoint ran");
    }
    create(&member, "last").await;
    member.kill_9();
    let intact = (std::fs::read(&database).unwrap(), std::fs::read(&wal).unwrap());
    let shm = member.data_dir().join("slotkeeper.db-shm");
    for wal_len in [None, Some(0), Some(32)] {
        match wal_len {
            None => std::fs::remove_file(&wal).unwrap(),
            Some(bytes) => std::fs::write(&wal, &intact.1[..bytes]).unwrap(),
        }
        drop(std::fs::remove_file(&shm));
        // Start twice, because a failed start must not make the store appear valid.
        for _ in 0..2 {
            member.start();
            assert_eq!(wait_for_exit(&mut member).await, 10, "{wal_len:?}: {}", member.log_text());
            let text = member.log_text();
            let last = text.lines().last().unwrap_or_default();
            assert!(last.contains("slotkeeper.db-wal, the write-ahead log: file is "), "{wal_len:?}: {last}");
        }
        let dir = member.data_dir();
        let force = ["force-new-group", "--data-dir", dir.to_str().unwrap(), "--confirm-data-loss", "--reason", "x"];
        let output = std::process::Command::new(crate::support::harness::BINARY).args(force).output().unwrap();
        assert_eq!(output.status.code(), Some(10), "{output:?}");
        std::fs::write(&database, &intact.0).unwrap();
        std::fs::write(&wal, &intact.1).unwrap();
    }
    member.start();
    member.ready().await;
    member.get("/v1/clusters/last").await.expect(200);

    // No WAL is expected after a clean shutdown, or after `force-new-group` on a crashed store.
    assert!(member.terminate().success());
    assert!(!wal.exists());
    member.start();
    member.ready().await;
    member.kill_9();
    let dir = member.data_dir();
    let force = ["force-new-group", "--data-dir", dir.to_str().unwrap(), "--confirm-data-loss", "--reason", "x"];
    let output = std::process::Command::new(crate::support::harness::BINARY).args(force).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    member.start();
    member.ready().await;
    member.get("/v1/clusters/last").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn crash_during_startup_or_shutdown_leaves_a_usable_store() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut member = Member::dev(temp_dir.path());
    member.ready().await;
    member.kill_9();
    for round in 0..40_u64 {
        member.start();
        if round % 2 == 1 {
            member.ready().await;
            member.signal("TERM");
        }
        // Vary the point at which the process is killed.
        std::thread::sleep(std::time::Duration::from_millis(round * 2));
        match member.exit_code() {
            Some(code) => assert_eq!(code, 0, "round {round}: {}", member.log_text()),
            None => member.kill_9(),
        }
    }
    member.start();
    member.ready().await;
}
