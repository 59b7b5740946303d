//! Leadership transfer to a stopped member.

use super::{GroupConfig, create, eventually, fast_tuning, leader_of, must_submit};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_transfer_steps_down_and_elects_a_new_leader() {
    let group = GroupConfig::new(fast_tuning()).await;
    let mut members = group.start_all().await;
    must_submit(&members[0].raft, &create("before")).await;
    let leader = leader_of(&members).await;
    let successor = members.remove((leader + 1) % 3);
    let to = successor.raft.status().id;
    successor.stop().await;

    let leader = leader_of(&members).await;
    let old = &members[leader].raft;
    let term = old.status().term;
    old.transfer_leader(to).await.unwrap();
    // The member steps down immediately, because it may not learn of a new leader in time.
    assert_eq!(*old.leading().borrow(), None);
    must_submit(old, &create("after")).await;
    eventually("a leader in a later term", || async {
        members.iter().any(|member| member.raft.leading().borrow().is_some_and(|now| now > term))
    })
    .await;
    for member in members {
        member.stop().await;
    }
}
