//! Copied, outdated, emptied and truncated stores must be rejected without disrupting healthy members.

use serde_json::json;

use super::group::copy_dir;
use super::*;
use crate::harness::{Group, free_port};
use crate::network::{Network, Recorded};

/// Corrupts a store, given the paths of its database and WAL.
type Damage = fn(&std::path::Path, &std::path::Path);

async fn create(member: &Member, name: &str) {
    member.post("/v1/clusters", json!({"name": name, "driver": "flip"})).await.expect(201);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_runs_elsewhere_is_refused_and_the_original_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let mut group = Group::start(folder.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let copy_at = folder.path().join("copy");
    copy_dir(&group.members[follower].data_dir(), &copy_at);
    let list = group.members[follower].argument("--initial-members");
    let (peer, id) = (format!("127.0.0.1:{}", free_port()), (follower + 1).to_string());
    let args = ["--peer-listen", &peer, "--member-id", &id, "--initial-members", &list];
    let mut copy = Member::serve_with(folder.path(), "copy", &args);
    assert_eq!(end_of(&mut copy).await, 10, "{}", copy.log_text());
    assert!(copy.log_text().contains("outdated or copied data directory"), "{}", copy.log_text());
    // The rejection is persisted, so the next start fails without contacting peers.
    copy.start();
    assert_eq!(end_of(&mut copy).await, 10);
    assert!(copy.log_text().contains("can no longer be used"), "{}", copy.log_text());

    for member in &group.members {
        create(member, &format!("by-{}", member.url.rsplit(':').next().unwrap())).await;
    }
    for member in &mut group.members {
        assert_eq!(member.ended(), None);
    }
}

/// The member does not restart between the copy and the rollback, so only its acknowledged log index reveals it.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_put_back_behind_what_it_acknowledged_is_refused_by_a_leader_that_lives() {
    let folder = tempfile::tempdir().unwrap();
    let mut group = Group::start(folder.path(), [0, 1, 2]).await;
    let leader = group.leader().await;
    let follower = (leader + 1) % 3;
    let (dir, old) = (group.members[follower].data_dir(), folder.path().join("old"));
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
    assert_eq!(end_of(&mut group.members[follower]).await, 10, "{}", group.members[follower].log_text());
    assert!(group.members[follower].log_text().contains("rejected this member"));
    for index in [leader, (leader + 2) % 3] {
        assert_eq!(group.members[index].ended(), None, "healthy members must keep running");
        create(&group.members[index], &format!("after-{index}")).await;
    }
    let text = group.members[leader].log_text();
    assert!(!text.contains("panicked"), "{text}");
}

/// Returns whether `from` has reported to `to` that its log is committed and durable up to `index`.
fn has_told(network: &Network, from: usize, to: usize, index: u64) -> bool {
    let between = |one: &&Recorded| one.from == from && one.to == to;
    network.recorded().iter().filter(between).any(|one| {
        let head = String::from_utf8_lossy(&one.bytes).to_ascii_lowercase();
        let reach = head.lines().find_map(|line| line.strip_prefix("x-slotkeeper-watermark: ")?.split_once('/'));
        reach.is_some_and(|(_, durable)| durable.parse::<u64>().unwrap() >= index)
    })
}

/// Neither the leader's replication state nor the boot history reveals this rollback. Only the watermark does.
#[tokio::test(flavor = "multi_thread")]
async fn a_store_put_back_while_the_leader_changes_is_refused_by_whoever_heard_how_far_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let network = Network::start(3).await;
    let mut group = Group::start_with(folder.path(), &[0, 1, 2], network.setting()).await;
    let leader = group.leader().await;
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    let (dir, old) = (group.members[follower].data_dir(), folder.path().join("old"));
    group.members[follower].signal("STOP");
    copy_dir(&dir, &old);
    group.members[follower].signal("CONT");
    for number in 0..5 {
        create(&group.members[follower], &format!("c{number}")).await;
    }
    let applied = group.members[follower].get("/v1/status").await.expect(200)["applied"].as_u64().unwrap();
    network.record();
    eventually("both peers receive the watermark", || async {
        [leader, other].iter().all(|&to| has_told(&network, follower, to, applied)).then_some(())
    })
    .await;
    group.members[follower].kill_9();
    group.members[leader].kill_9();
    std::fs::remove_dir_all(&dir).unwrap();
    copy_dir(&old, &dir);
    // After the leader restarts, no member has an acknowledgement from the follower in the current term.
    group.members[leader].start();
    group.members[follower].start();
    assert_eq!(end_of(&mut group.members[follower]).await, 10, "{}", group.members[follower].log_text());
    assert!(group.members[follower].log_text().contains("outdated or copied data directory"));
    for index in [leader, other] {
        create(&group.members[index], &format!("after-{index}")).await;
        assert_eq!(group.members[index].ended(), None, "healthy members must keep running");
        for number in 0..5 {
            group.members[index].get(&format!("/v1/clusters/c{number}")).await.expect(200);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_or_cut_store_is_not_taken_for_a_new_one() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::dev(folder.path());
    member.ready().await;
    create(&member, "kept").await;
    // Before the first checkpoint, almost all data is in the WAL.
    member.kill_9();
    let (database, log) = (member.data_dir().join("slotkeeper.db"), member.data_dir().join("slotkeeper.db-wal"));
    let whole = (std::fs::read(&database).unwrap(), std::fs::read(&log).unwrap());
    assert!(whole.1.len() > whole.0.len(), "{} {}", whole.0.len(), whole.1.len());
    let damages: [(&str, Damage); 3] = [
        ("WAL removed", |_, log| std::fs::remove_file(log).unwrap()),
        ("database emptied", |database, log| {
            std::fs::write(database, "").unwrap();
            std::fs::remove_file(log).unwrap();
        }),
        ("database removed", |database, log| {
            std::fs::remove_file(database).unwrap();
            std::fs::remove_file(log).unwrap();
        }),
    ];
    for (what, damage) in damages {
        damage(&database, &log);
        member.start();
        assert_eq!(end_of(&mut member).await, 10, "{what}: {}", member.log_text());
        let text = member.log_text();
        let last = text.lines().last().unwrap_or_default();
        assert!(last.contains("slotkeeper.db") && last.contains("slotkeeper.member"), "{what}: {last}");
        for (path, bytes) in [(&database, &whole.0), (&log, &whole.1)] {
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
async fn a_member_alone_that_lost_its_write_ahead_log_is_refused_also_when_the_database_is_nearly_whole() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::dev(folder.path());
    member.ready().await;
    let (database, log) = (member.data_dir().join("slotkeeper.db"), member.data_dir().join("slotkeeper.db-wal"));
    let young = std::fs::metadata(&database).unwrap().len();
    let mut written = 0;
    while std::fs::metadata(&database).unwrap().len() <= young {
        super::group::token(&member, &format!("t-{written}"), "viewer").await;
        written += 1;
        assert!(written < 1000, "no checkpoint ran");
    }
    create(&member, "last").await;
    member.kill_9();
    let whole = (std::fs::read(&database).unwrap(), std::fs::read(&log).unwrap());
    let shm = member.data_dir().join("slotkeeper.db-shm");
    for left in [None, Some(0), Some(32)] {
        match left {
            None => std::fs::remove_file(&log).unwrap(),
            Some(bytes) => std::fs::write(&log, &whole.1[..bytes]).unwrap(),
        }
        drop(std::fs::remove_file(&shm));
        // Start twice, because a failed start must not make the store appear valid.
        for _ in 0..2 {
            member.start();
            assert_eq!(end_of(&mut member).await, 10, "{left:?}: {}", member.log_text());
            let text = member.log_text();
            let last = text.lines().last().unwrap_or_default();
            assert!(last.contains("slotkeeper.db-wal, the write-ahead log: file is "), "{left:?}: {last}");
        }
        let dir = member.data_dir();
        let force = ["force-new-group", "--data-dir", dir.to_str().unwrap(), "--confirm-data-loss", "--reason", "x"];
        let forced = std::process::Command::new(crate::harness::BINARY).args(force).output().unwrap();
        assert_eq!(forced.status.code(), Some(10), "{forced:?}");
        std::fs::write(&database, &whole.0).unwrap();
        std::fs::write(&log, &whole.1).unwrap();
    }
    member.start();
    member.ready().await;
    member.get("/v1/clusters/last").await.expect(200);

    // No WAL is expected after a clean shutdown, or after `force-new-group` on a crashed store.
    assert!(member.terminate().success());
    assert!(!log.exists());
    member.start();
    member.ready().await;
    member.kill_9();
    let dir = member.data_dir();
    let force = ["force-new-group", "--data-dir", dir.to_str().unwrap(), "--confirm-data-loss", "--reason", "x"];
    let forced = std::process::Command::new(crate::harness::BINARY).args(force).output().unwrap();
    assert!(forced.status.success(), "{forced:?}");
    member.start();
    member.ready().await;
    member.get("/v1/clusters/last").await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_killed_while_it_starts_or_ends_is_never_refused_for_its_log() {
    let folder = tempfile::tempdir().unwrap();
    let mut member = Member::dev(folder.path());
    member.ready().await;
    member.kill_9();
    for turn in 0..40_u64 {
        member.start();
        if turn % 2 == 1 {
            member.ready().await;
            member.signal("TERM");
        }
        // Vary the point at which the process is killed.
        std::thread::sleep(std::time::Duration::from_millis(turn * 2));
        match member.ended() {
            Some(code) => assert_eq!(code, 0, "round {turn}: {}", member.log_text()),
            None => member.kill_9(),
        }
    }
    member.start();
    member.ready().await;
}
