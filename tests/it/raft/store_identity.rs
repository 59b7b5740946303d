//! Members that restart with an empty or outdated data directory.

use std::fs;

use slotkeeper::raft::{FatalHook, MemberConfig};
use tokio::sync::mpsc::unbounded_channel;
use tokio::time::timeout;

use super::{DEADLINE, GroupConfig, Member, create, fast_tuning, leader_of, must_submit, names, wait_for_same_state};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disk_from_an_old_group_stops_only_its_own_member() {
    let group = GroupConfig::new(fast_tuning()).await;
    let members = group.start_all().await;
    for member in &members {
        must_submit(&member.raft, &create("old")).await;
    }
    for member in members {
        member.stop().await;
    }
    let last = &group.configs[2].data_dir;
    let old = last.with_extension("old");
    fs::rename(last, &old).unwrap();
    for config in &group.configs[..2] {
        fs::remove_dir_all(&config.data_dir).unwrap();
    }

    let (sender, mut fatal) = unbounded_channel();
    let start = async |number: usize| {
        let sender = sender.clone();
        let on_fatal = FatalHook::new(move |reason| drop(sender.send((number, reason.to_owned()))));
        Member::start(MemberConfig { on_fatal, ..group.configs[number].clone() }).await
    };
    let mut members = vec![start(0).await, start(1).await, start(2).await];
    for member in &members {
        must_submit(&member.raft, &create("new")).await;
    }
    members.pop().unwrap().stop().await;
    fs::remove_dir_all(last).unwrap();
    fs::rename(&old, last).unwrap();
    let outdated = start(2).await;
    let (number, reason) = timeout(DEADLINE, fatal.recv()).await.expect("no fatal error").unwrap();
    assert!(number == 2 && reason.contains("is using a different data directory"), "{number}: {reason}");
    must_submit(&members[0].raft, &create("newer")).await;
    assert_eq!(names(&members[0].raft), ["new", "newer"]);
    while let Ok((number, reason)) = fatal.try_recv() {
        assert_eq!(number, 2, "another member stopped: {reason}");
    }
    for member in members.into_iter().chain([outdated]) {
        member.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_cannot_rejoin_under_its_old_id() {
    let group = GroupConfig::new(fast_tuning()).await;
    let mut members = group.start_all().await;
    for member in &members {
        must_submit(&member.raft, &create("a")).await;
    }
    wait_for_same_state(&members).await;
    // Wipe a follower so that the leader stays the same.
    let leader = leader_of(&members).await;
    let lost = (leader + 1) % 3;
    members.remove(lost).stop().await;
    std::fs::remove_dir_all(&group.configs[lost].data_dir).unwrap();
    let (sender, mut fatal) = tokio::sync::mpsc::unbounded_channel();
    let on_fatal = FatalHook::new(move |reason| drop(sender.send(reason.to_owned())));
    let wiped = Member::start(MemberConfig { on_fatal, ..group.configs[lost].clone() }).await;

    // The member has forgotten its vote and could vote twice, so it must stop.
    let reason = timeout(DEADLINE, fatal.recv()).await.expect("no fatal error").unwrap();
    assert!(reason.contains("is using a different data directory"), "{reason}");
    assert!(wiped.raft.submit(create("c")).await.is_err());
    must_submit(&members[0].raft, &create("b")).await;
    assert_eq!(names(&members[0].raft), ["a", "b"]);
    wait_for_same_state(&members).await;
    for member in members {
        member.stop().await;
    }
    wiped.stop().await;
}
